"""Windows lacks some of Python's modules, and consoles there know few characters: every command does without."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
FILES = sorted([*ROOT.glob("medvid*/**/*.py"), *(ROOT / "plugins").glob("*/medvid_*/**/*.py")])

MODULES = ("fcntl", "grp", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty")
"""What Windows does not have."""

NAMES = {
    *("chown", "fork", "getgid", "getgroups", "getloadavg", "getuid", "killpg", "mkfifo", "nice", "O_DIRECTORY"),
    *("register_at_fork", "sched_getaffinity", "setsid", "statvfs", "sysconf", "uname"),
    *("alarm", "setitimer", "SIGALRM", "SIGCHLD", "SIGHUP", "SIGKILL", "SIGPIPE", "SIGUSR1", "SIGUSR2"),
}
"""Names of ``os`` and ``signal`` that it does not have."""

BLOCK = f"""
import os, sys, filelock, psutil  # these libraries have code of their own for Windows
sys.modules.update(dict.fromkeys({MODULES}))
del os.getuid, os.getloadavg, os.fork
"""
"""Runs as Python starts, in every process: also in those that load clips."""


def posix_only(text: str):
    """Yield what only POSIX has and is imported with the module, or used without a question."""
    asked = set(re.findall(r"hasattr\(os, ['\"](\w+)['\"]\)", text))
    tree = ast.parse(text)
    for node in ast.walk(tree) if any(f".{name}" in text for name in NAMES) else ():
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in ("os", "signal"):
            yield from {node.attr} & NAMES - asked
    for node in tree.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            named = [node.module] if isinstance(node, ast.ImportFrom) else [alias.name for alias in node.names]
            yield from {*named} & {*MODULES}


@pytest.mark.slow
def test_nothing_that_only_posix_has_is_taken_for_granted():
    assert len(FILES) > 200
    found = {str(path.relative_to(ROOT)): [*posix_only(path.read_text("utf-8"))] for path in FILES}
    assert {path: names for path, names in found.items() if names} == {}
    bad = "import resource\nos.getuid()\nhasattr(os, 'fork') and os.fork()"
    assert sorted(posix_only(bad)) == ["getuid", "resource"]


ALL = """
import contextlib, sys

def run(*words):
    print("==", *words, flush=True)
    main(words)

if __name__ == "__main__":
    import numpy as np
    import torch
    from PIL import Image
    from pathlib import Path
    from pydicom import examples

    import medvid
    from medvid_annotate.model import Sam2Loader
    from medvid.cli.main import main

    small = ("preset=tiny", "train.max_steps=1", "evaluate.overlays=1")
    heart = ("--model", "unet", *small, "dataset.cases=7", "dataset.frames=5", "dataset.size=[40,40]")
    motion = ("--model", "cnn", *small, "dataset.patients=6", "dataset.frames=12", "dataset.size=[48,48]")
    gait = ("dataset.patients=4", "dataset.frames=16", "--cache", "cache")
    mask = medvid.OutputSpec(name="mask", task="segmentation", classes=("object",))
    torch.save(medvid.create_model("vivim", outputs=[mask], preset="tiny").state_dict(), "theirs.pth")
    Path("clip").mkdir()
    for number in range(6):
        Image.fromarray(np.full((48, 48), 40 * number, np.uint8)).save(f"clip/{number}.png")

    run("plugins", "list", "--strict-plugins")
    run("data", "check", "echo-phantom", "dataset.cases=4")
    Path("export").mkdir()
    examples.ybr_color.save_as("export/cine")
    run("data", "collect", "export")
    run("train", *heart, "train.workers=1", "--out", "run")
    run("train", "--resume", "run")
    run("evaluate", "run", "--split", "all")
    run("predict", "run", "clip", "--out", "predicted")
    Path("prompts.json").write_text('{"prompts": [{"frame": 0, "class": "spot", "box": [8, 8, 30, 30]}]}')
    Sam2Loader.load = lambda self: medvid.create_model("sam2-video", outputs=[mask], preset="tiny").eval()
    run("annotate", "clip", "--prompts", "prompts.json", "--out", "annotated")
    run("train", *motion, "--out", "motion")
    run("explain", "motion", "clip", "--out", "explained")
    run("train", *motion, "dataset.question=order", "dataset.patients=16", "split.val=0.7", "--out", "order")
    run("calibrate", "order")
    run("report", "run")
    run("report", "run", "--checklist", "claim")
    Path("predictions.csv").write_text("case_id,predicted/ef\\npatient1,50")
    run("cardiobench", ".", "CAMUS/EF")
    run("stream", "motion", "clip", "--out", "streamed")
    run("compare", "run", "--out", "compared", "--resamples", "100")
    run("board", "preset=tiny", *small[1:], "--questions", "heart", "--models", "unet", "--out", "board")
    run("cv", *heart, "--folds", "2", "--max-folds", "1", "--out", "cv", "--resamples", "100")
    run("preprocess", "--model", "two-stream", "preset=tiny", *gait)
    run("import", "theirs.pth", "--model", "vivim", "--preset", "tiny", "--classes", "object")
    run("pretrain", "preset=tiny", "train.max_steps=1", "--out", "pretrained")
    run("features", "--model", "probe", *small, "model.tuning=frozen", "dataset.patients=4", "cache=features")
    run("data", "pack", "echo-phantom", "dataset.cases=2", "dataset.frames=3", "--out", "packed")
    run("data", "check", "packed")
    run("export", "run", "--out", "onnx")
    run("push", "run", "hub", "--yes")
    run("pull", "hub", "--out", "pulled")
    sys.modules["uvicorn"] = None  # it has an environment of its own, which serve explains
    with contextlib.suppress(SystemExit):
        run("serve", "pulled")
    run("doctor")
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_every_command_runs_without_what_only_posix_has(tmp_path):
    """Through the entry point, with all plugins and a loading process, on a console without ≤ and →."""
    (tmp_path / "sitecustomize.py").write_text(BLOCK)
    (tmp_path / "all.py").write_text(ALL)
    paths = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    done = subprocess.run(
        [sys.executable, "all.py"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": paths, "PYTHONIOENCODING": "cp1252", "USER": "me", "TRITON_INTERPRET": "0"},
        capture_output=True,
        encoding="cp1252",
        check=False,
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    assert "serve needs uvicorn" in done.stderr
    from medvid.cli.parser import find_commands

    assert [name for name in find_commands() if not re.search(rf"^== {name}\b", done.stdout, re.MULTILINE)] == []
