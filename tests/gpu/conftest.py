"""Choose the plain or the experimental paths, and run commands on this machine's real GPU."""

import contextlib
import io
import re
import shlex

import pytest

from medvid.training.replay import STEPS_UNTIL_REPLAY


@pytest.fixture(scope="session")
def enough_steps():
    """The setting with which a run also replays its step as a CUDA graph, if it can."""
    return f"train.max_steps={STEPS_UNTIL_REPLAY + 3}"


@pytest.fixture(scope="module", params=["plain", "experimental"])
def route(request):
    """The environment of a test that runs once on the default paths, and once on the experimental ones."""
    return {"MEDVID_EXPERIMENTAL_GPU": "1" if request.param == "experimental" else "0"}


@pytest.fixture
def on_card(medvid, route, monkeypatch):
    """Return a function that runs a command in a folder, and returns what it printed."""
    for name, value in route.items():
        monkeypatch.setenv(name, value)

    def run(folder, command):
        output = io.StringIO()
        try:
            with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(output):
                patch.chdir(folder)
                patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
                patch.setattr("sys.stderr", output)
                medvid(*shlex.split(command))
        finally:
            print(f"medvid-run {command}\n{output.getvalue()}")
        assert not re.search("same device|excluded [^ ]+:", output.getvalue())  # as the reason for skipping a case
        return output.getvalue()

    return run
