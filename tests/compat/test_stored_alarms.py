"""Stored models with a memory, alarms or a forecast give the answers that they gave."""

import json
import runpy
import tarfile
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.6.0"])
def test_the_model_files_give_their_answers(release, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with tarfile.open(HERE / "stored" / "alarms" / f"{release}.tar.xz") as archive:
        archive.extractall(filter="data")
    found = runpy.run_path(str(HERE / "make_alarms.py"))["compute_answers"]()
    for name, stored in json.loads(Path("answers.json").read_text()).items():
        assert stored
        assert found[name] == pytest.approx(stored, rel=1e-3, abs=1e-2)
