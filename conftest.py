"""All tests, and the commands they start, use a pseudonym key of their own: never the user's."""

import importlib.util
import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import pytest


def pytest_configure(config):
    folder, patch = tempfile.TemporaryDirectory(prefix="medvid-key-"), pytest.MonkeyPatch()
    key = Path(folder.name, "key")
    key.write_text("0b" * 32)
    patch.setenv("MEDVID_KEY_FILE", str(key))
    config.add_cleanup(folder.cleanup)
    config.add_cleanup(patch.undo)


@pytest.fixture
def change_key(monkeypatch, tmp_path_factory):
    """Switch to another key, as on a colleague's machine."""

    def change(digits="c3"):
        key = tmp_path_factory.mktemp("key") / "key"
        key.write_text(digits * 32)
        monkeypatch.setenv("MEDVID_KEY_FILE", str(key))

    return change


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config):
    """Run the whole suite in up to four processes, unless -n says otherwise. Named files and -k run in one."""
    option = config.option
    chosen = config.args_source is pytest.Config.ArgsSource.ARGS or option.keyword
    if chosen or config.getoption("--medvid-plugin", None) or option.collectonly or option.help or option.version:
        return
    if sys.dont_write_bytecode and not Path(importlib.util.find_spec("torch").cached).exists():
        # uv compiles nothing, and each process that a test starts would spend half a minute on PyTorch
        subprocess.call([sys.executable, "-m", "compileall", "-qq", "-j0", sysconfig.get_path("purelib")])
    watched = option.usepdb or option.trace or option.capture == "no"
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    if getattr(option, "numprocesses", 0) is None and cores > 1 and not watched and not hasattr(config, "workerinput"):
        option.numprocesses = min(cores, 4)
        option.dist = "loadfile" if option.dist == "no" else option.dist
