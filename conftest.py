"""What holds for all tests: a pseudonym key of their own, one thread each, small data and one trained tiny run."""

import functools
import gc
import importlib.util
import multiprocessing
import os
import re
import runpy
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import settings

os.environ.setdefault("OMP_NUM_THREADS", "1")  # tiny networks gain nothing from more; pytest -n uses the other cores
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # threads that spin as they wait slow other processes down by half
os.environ["MEDVID_VERBOSE"] = "1"  # tests read details; tests/program/cli/test_console.py has the quiet default
os.environ["MEDVID_KEEP_CHECKPOINTS"] = "1"  # tests compare optimisers; test_finished_runs.py has the default
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
# compiled kernels stay where they are when a test moves XDG_CACHE_HOME
os.environ.setdefault("NUMBA_CACHE_DIR", os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))

settings.register_profile("medvid", deadline=None, derandomize=True)  # a busy machine is no fault, nor is chance
settings.load_profile("medvid")

TINY = (
    "preset=tiny",
    "dataset.cases=7",
    "dataset.frames=6",
    "dataset.size=[48,48]",
    "train.max_steps=4",
    "evaluate.overlays=1",
)
"""Settings under which training takes seconds."""

LONGEST = (
    "tests/program/training/scaling/test_hosts.py",
    "tests/integration/test_default_run.py",
    "tests/benchmarks/",
    "plugins/scan/",
    "tests/packaging/",
    "tests/plugins/test_conformance.py",
    "plugins/two_stream/",
    "plugins/deploy/",
    "plugins/encoders/",
    "plugins/vivim/",
    "tests/gpu/",
    "plugins/standard/tests/tools/",
    "tests/program/experiments/",
)
"""These start first, so that no worker is left alone with one of them at the end."""


def pytest_configure(config):
    """Give all tests, and the commands they start, their own key: never the user's."""
    config.option.loadscopereorder = False  # xdist would start with the files that have the most tests
    gc.set_threshold(20_000)
    config.add_cleanup(gc.unfreeze)  # else Triton reports its objects as leaked
    folder, patch = tempfile.TemporaryDirectory(prefix="medvid-key-"), pytest.MonkeyPatch()
    key = Path(folder.name, "key")
    key.write_text("0b" * 32)
    patch.setenv("MEDVID_KEY_FILE", str(key))
    config.add_cleanup(folder.cleanup)
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from the imported libraries: it would walk through them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_runtest_setup(item):
    if os.name == "nt" and item.get_closest_marker("posix"):
        pytest.skip("needs signals, forks, links or permissions as POSIX has them")
    if item.get_closest_marker("gpu") and not importlib.import_module("torch").cuda.is_available():
        pytest.skip("needs a CUDA GPU")


def pytest_collection_modifyitems(config, items):
    if hasattr(config, "workerinput"):  # under pytest -n
        items.sort(key=lambda item: [*map(item.nodeid.startswith, LONGEST), True].index(True))


@pytest.fixture(scope="module", autouse=True)
def quick_reports():
    """Leave out learning curves and the fitting of margins, which are slow. The tests of reports have them whole."""
    from matplotlib.figure import Figure

    from medvid.reports import curves

    choose = Figure.set_layout_engine
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Figure, "set_layout_engine", lambda figure, layout=None: choose(figure, "none"))
        patch.setattr(
            curves, "plot_learning", functools.wraps(curves.plot_learning)(lambda run: curves.LearningCurves())
        )
        yield


def _two_threads():
    """Compute on two threads, for tests of the kernels' threads and for results that depend on the order of sums."""
    import torch

    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


two_threads = pytest.fixture(_two_threads, name="two_threads")
two_threads_in_module = pytest.fixture(_two_threads, name="two_threads_in_module", scope="module")


@pytest.fixture(scope="session")
def forked():
    """The functions of ``tests/forked.py``, which start Python processes quickly."""
    yield SimpleNamespace(**runpy.run_path(str(Path(__file__).parent / "tests" / "forked.py")))
    for left in multiprocessing.active_children():
        left.kill()


@pytest.fixture
def change_key(monkeypatch, tmp_path_factory):
    """Switch to another key, as on a colleague's machine."""

    def change(digits="c3"):
        key = tmp_path_factory.mktemp("key") / "key"
        key.write_text(digits * 32)
        monkeypatch.setenv("MEDVID_KEY_FILE", str(key))

    return change


@pytest.fixture(scope="session")
def medvid() -> Callable[..., None]:
    """Run the command in this process; a failure is `SystemExit`."""
    from medvid.cli.main import main

    return lambda *words: main([str(word) for word in words])


@pytest.fixture
def refused(medvid, capsys) -> Callable[..., str]:
    """Run a command that must fail: exit code 2, nothing on stderr but one message, which is returned."""

    def run(*words) -> str:
        with pytest.raises(SystemExit) as exit_info:
            medvid(*words)
        text = capsys.readouterr().err
        assert exit_info.value.code == 2, text
        assert "Traceback" not in text
        found = re.search(r"medvid-run[a-z /-]*: error: (.*)", text, re.DOTALL)  # argparse names the command
        assert found, text
        return found[1].strip()

    return run


@pytest.fixture(scope="session")
def tiny_run(medvid, tmp_path_factory) -> Path:
    """The directory of one finished training run of the baseline."""
    out = tmp_path_factory.mktemp("runs") / "tiny"
    medvid("--model", "unet", *TINY, "--out", out)
    return out


@pytest.fixture
def vtus(tmp_path) -> Callable[..., Path]:
    """Make a folder in the VTUS layout: three training cases and one test case of five 40x36 frames."""
    import numpy as np
    from PIL import Image

    def make(cases=(("Train", "a"), ("Train", "b"), ("Train", "c"), ("Test", "d")), frames=5, seed=0) -> Path:
        root = tmp_path / "vtus"
        rng = np.random.default_rng(seed)
        for part, name in cases:
            for kind in (part, f"{part}_GT"):
                (root / kind / name).mkdir(parents=True)
            for t in range(frames):
                mask = np.zeros((36, 40), np.uint8)
                mask[8 + t : 24 + t, 10:28] = 255
                image = (rng.integers(0, 60, (36, 40)) + 0.6 * mask).astype(np.uint8)
                Image.fromarray(image).save(root / part / name / f"{t:03d}.jpg")
                Image.fromarray(mask).save(root / f"{part}_GT" / name / f"{t:03d}.png")
        return root

    return make


@pytest.fixture(scope="session")
def command() -> tuple[str, ...]:
    """The words that start the command in a process of its own."""
    return (sys.executable, "-m", "medvid")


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
