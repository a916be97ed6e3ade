"""Runs on shards equal runs on the original: from a folder, and over HTTP with workers, a kill and an outage."""

import http.server
import json
import threading
import time
from unittest import mock

import psutil
import pytest
from safetensors.numpy import load_file

from medvid_core.training import loop
from medvid_standard.shards import layout, store

pytestmark = pytest.mark.slow

CASES = [*(("Train", name) for name in "abcde"), ("Test", "f"), ("Test", "g")]
WORDS = ("--model", "unet", "preset=tiny", "train.max_steps=24", "train.batch_size=2", "evaluate.overlays=1")


class Store(http.server.BaseHTTPRequestHandler):
    """Serves ranges of the files in ``server.folder``; after ``server.left`` requests for shards, it is down."""

    def do_GET(self):
        self.server.left -= self.path.endswith(".tar")
        if self.server.left < 0:
            return self.send_error(503)
        content = (self.server.folder / self.path.rpartition("/")[2]).read_bytes()
        if asked := self.headers["Range"]:
            first, last = map(int, asked.removeprefix("bytes=").split("-"))
            content = content[first : last + 1]
        self.send_response(206 if asked else 200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass


@pytest.fixture
def served(tmp_path, monkeypatch):
    monkeypatch.setenv(store.RETRY_TIMEOUT_VARIABLE, "0.5")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Store) as server:
        server.folder, server.left = tmp_path / "packed", 10**9
        server.url = f"http://127.0.0.1:{server.server_port}/echo"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def original(vtus, medvid, tmp_path, monkeypatch):
    """Pack a folder of frames, and train on the folder."""
    monkeypatch.chdir(tmp_path)
    medvid("data", "pack", vtus(CASES), "--out", "packed", "--cases-per-shard", 3)
    medvid(*WORDS, "--data", "vtus", "--out", "original")
    return tmp_path / "original"


def result(run):
    weights = {name: array.tobytes() for name, array in load_file(run / "model.safetensors").items()}
    log = [json.loads(line) for line in (run / "metrics.jsonl").read_text("utf-8").splitlines()]
    tables = {path.name: path.read_text("utf-8") for path in (*run.glob("*.csv"), run / "splits.json")}
    assert "cases.csv" in tables
    return weights, [line.get("loss") for line in log], tables, record(run)["baselines"]


def record(run, name="run.json"):
    return json.loads((run / name).read_text("utf-8"))


def test_every_command_gives_what_it_gives_on_the_original(original, served, medvid, tmp_path):
    medvid(*WORDS, "--data", "packed", "--out", "local")
    assert result(tmp_path / "local") == result(original)
    for run, data in (("original", served.url), ("local", "vtus")):  # each knows its recordings in the other form
        out = tmp_path / f"scored-{run}"
        medvid("evaluate", run, "--data", data, "--out", out)
        assert (out / "cases.csv").read_text("utf-8") == (original / "cases.csv").read_text("utf-8")
        assert record(out, "summary.json")["dataset"]["of_the_run"]
    medvid("evaluate", "original", "--data", served.url, "--split", "all", "--out", "all")
    assert len(record(tmp_path / "all", "summary.json")["dataset"]["learnt_by_the_run"]) == 5
    masks = []
    for name, data in (("theirs", "vtus"), ("ours", served.url)):
        medvid("predict", "original", data, "--no-video", "--out", name)
        masks.append([path.read_bytes() for path in sorted((tmp_path / name).glob("*/masks/*.png"))])
    assert masks[0] == masks[1]
    assert len(masks[0]) == 35
    medvid("data", "check", served.url, "--out", "check")
    assert len((tmp_path / "check" / "cases.csv").read_text("utf-8").splitlines()) == 8


def kill(process, when):
    """Kill a process with its workers as soon as something is true."""
    while not when():
        assert process.poll() is None
        time.sleep(0.005)
    for each in (*psutil.Process(process.pid).children(recursive=True), psutil.Process(process.pid)):
        each.kill()
    process.wait()


@pytest.mark.exhaustive
def test_a_kill_and_an_outage_change_nothing(original, served, forked, medvid, refused, tmp_path):
    run = tmp_path / "remote"
    words = [*WORDS, "--data", served.url, "--out", run, "train.workers=1", "train.save_every_s=0"]
    kill(forked.Child("-m", "medvid", *words), (run / "checkpoints" / "last.safetensors").exists)
    assert record(run)["status"] == "running"
    served.left = 9
    said = refused("train", "--resume", run, "train.workers=1")
    assert "503" in said
    assert "No case is counted as damaged" in said
    assert "medvid-run train --resume" in said
    assert "damaged" not in record(run)
    served.left = 10**9
    medvid("train", "--resume", run, "train.workers=0")
    assert result(run) == result(original)


@pytest.mark.exhaustive
def test_an_outage_saves_the_run_and_an_altered_case_is_left_out(original, served, medvid, refused, tmp_path, capsys):
    def step_and_go_down(*arguments, step=loop.train_step):
        served.left = 0
        return step(*arguments)

    with mock.patch.object(loop, "train_step", step_and_go_down):
        refused(*WORDS, "--data", served.url, "--out", "run")
    steps = len((tmp_path / "run" / "metrics.jsonl").read_text("utf-8").splitlines())
    shard = tmp_path / "packed" / layout.format_shard_name(0)
    shard.write_bytes(shard.read_bytes().replace(b"IDAT", b"IDAX"))
    medvid("train", "--resume", "run", "--data", "packed")
    assert f"resumes  at step {steps}" in capsys.readouterr().err
    assert "has been altered" in next(iter(record(tmp_path / "run")["damaged"].values()))


@pytest.mark.exhaustive
def test_two_processes_and_a_killed_one_pack_the_same_bytes(forked, medvid, tmp_path):
    words = ["data", "pack", "echo-phantom", "dataset.cases=12", "dataset.size=[64,64]", "--cases-per-shard", "1"]
    medvid(*words, "--out", tmp_path / "one")
    command = ("-m", "medvid", *words, "--out", tmp_path / "two")
    kill(forked.Child(*command), (tmp_path / "two" / layout.format_shard_name(2)).exists)
    assert not (tmp_path / "two" / layout.HEADER_FILE).exists()
    done = forked.run_two(*command)
    assert "12 shards, 2 processes" in done.stderr
    assert "kept " in done.stderr
    one, two = ({path.name: path.read_bytes() for path in (tmp_path / name).iterdir()} for name in ("one", "two"))
    assert one == two
