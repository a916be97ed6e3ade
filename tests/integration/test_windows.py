"""What a user of Windows does first, in processes of their own. On Linux, other tests cover the same."""

import importlib.util
import os
import re
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest
from PIL import Image

import medvid

pytestmark = [pytest.mark.slow, pytest.mark.windows, pytest.mark.skipif(os.name != "nt", reason="is for Windows")]
TINY = ["preset=tiny", "dataset.cases=4", "dataset.frames=6", "evaluate.overlays=1"]
PIPES = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "encoding": "utf-8"}
ANNOTATE = """
import sys
from medvid.cli.main import main
from medvid_annotate.model import Sam2Loader
Sam2Loader.load = lambda self: None
main(sys.argv[1:])
"""


def wait_until(is_true, seconds=300):
    end = time.monotonic() + seconds
    while not is_true():
        assert time.monotonic() < end
        time.sleep(0.05)


def test_the_main_job_is_killed_and_resumes(command, tmp_path):
    run = tmp_path / "超音波"
    words = ["--model", "vivim", *TINY, "train.epochs=3", "train.save_every_s=0.001", "--out", run]
    with subprocess.Popen([*command, *words], **PIPES) as process:
        wait_until(lambda: (run / "checkpoints" / "last.safetensors").exists() or process.poll() is not None)
        process.kill()
        said = process.communicate()[0]
    assert medvid.StoredRun(run).status == "running", said
    resumed = medvid.train(resume=run)
    assert "resumes  at step" in resumed.printed
    assert (run / "report.html").is_file()


def test_loader_workers_give_the_same_result(tmp_path):
    settings = [*TINY, "train.max_steps=2"]
    runs = [medvid.train("unet", None, [*settings, f"train.workers={n}"], out=tmp_path / str(n)) for n in (0, 1)]
    assert (runs[0] / "cases.csv").read_bytes() == (runs[1] / "cases.csv").read_bytes()


@pytest.mark.skipif(not importlib.util.find_spec("uvicorn"), reason="needs the dependency group serve")
@pytest.mark.parametrize("page", ["serve", "annotate"])
def test_a_server_answers_and_leaves_nothing_when_it_is_killed(tiny_run, tmp_path, page):
    for folder in ("clips/a", "temp"):
        (tmp_path / folder).mkdir(parents=True)
    Image.effect_noise((48, 48), 30).save(tmp_path / "clips" / "a" / "0.png")
    words = ["-m", "medvid", "serve", tiny_run] if page == "serve" else ["-c", ANNOTATE, "annotate", "clips", "--page"]
    environment = os.environ | dict.fromkeys(("TEMP", "TMP", "TMPDIR"), str(tmp_path / "temp"))
    with subprocess.Popen([sys.executable, *words, "--port", "0"], cwd=tmp_path, env=environment, **PIPES) as server:
        try:
            said = ""
            while not (url := re.search(r"http://127\.0\.0\.1:\S+", said)):
                said += (line := server.stdout.readline())
                assert line, said
            assert b"<html" in urllib.request.urlopen(url[0]).read()
        finally:
            server.kill()
    wait_until(lambda: not list(Path(environment["TEMP"]).glob("medvid-serve-*")), 60)
