"""The archives of ``make_stored.py``, unpacked in another place than where they were made."""

import json
import shutil
import tarfile
from pathlib import Path

import pytest

ARCHIVES = sorted(Path(__file__).with_name("stored").glob("*.tar.xz"))
_IN_BETWEEN = [pytest.param(path, marks=pytest.mark.slow) for path in ARCHIVES[1:-1]]


@pytest.fixture(
    scope="session",
    params=[ARCHIVES[0], *_IN_BETWEEN, ARCHIVES[-1]],
    ids=lambda path: path.name.removesuffix(".tar.xz"),
)
def unpacked(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(request.param) as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.fixture
def stored(unpacked, tmp_path, monkeypatch):
    """A copy that the test may change, as the working folder."""
    folder = shutil.copytree(unpacked, tmp_path / "stored")
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def checks(stored):
    """Name → the ``words`` of a command, and the folder that it ``writes``."""
    return json.loads((stored / "checks.json").read_text("utf-8"))
