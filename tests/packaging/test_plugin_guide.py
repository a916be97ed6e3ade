"""The plugin guide works word for word, in an environment that has only medvid's wheels and what they need."""

import os
import shutil
import sys
import tomllib
from pathlib import Path

import pytest

from medvid.testing.parity import load_module
from medvid_core.io.tables import read_rows

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]
ROOT = Path(__file__).parents[2]
guide = load_module(ROOT / "tests/docs/plugin_guide.py")


def test_the_guide_leads_to_a_wheel_that_works_without_its_source(uv, call, wheels, tmp_path, monkeypatch):
    pins = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["uv"]["constraint-dependencies"]
    (tmp_path / "pins.txt").write_text("\n".join(pins))
    monkeypatch.setenv("UV_CONSTRAINT", (tmp_path / "pins.txt").as_uri())
    call(uv, "venv", "--python", sys.executable, cwd=tmp_path)  # uv finds this .venv from the folder below it
    scripts, folder = tmp_path / ".venv" / Path(sys.executable).parent.name, tmp_path / "empty"
    monkeypatch.setenv("PATH", os.pathsep.join([str(scripts), os.environ["PATH"]]))
    folder.mkdir()
    call(uv, "pip", "install", "--find-links", wheels, "medvid-standard", cwd=folder)

    for program, *words in guide.follow_guide(folder):
        call(uv if program == "uv" else scripts / program, *words, cwd=folder)
        if words[-1].endswith(".whl"):
            shutil.rmtree(folder / "medvid-pulse")

    editable, from_wheel = (
        [float(row["distension_percent"]) for row in read_rows(folder / name / "predictions.csv")]
        for name in ("measured", "from-wheel")
    )
    assert from_wheel == editable
    assert min(from_wheel) > 0
