"""A stranger's command like ``explain``: built and installed outside the repository, with public names only."""

import ast
import csv
import importlib
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from medvid import Predictor
from medvid_core import OutputSpec, create_model, save_model

SOURCE = Path(__file__).parents[1] / "plugins" / "acme_occlude"
FRAMES = np.random.default_rng(0).integers(40, 255, (2, 6, 32, 40, 3), np.uint8)


def test_it_uses_public_names_only():
    nodes = [node for path in SOURCE.rglob("*.py") for node in ast.walk(ast.parse(path.read_text("utf-8")))]
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and node.module.startswith("medvid_")]
    assert {node.module for node in imports} == {"medvid_core", "medvid_core.specs"}
    public = {*importlib.import_module("medvid_core").__all__, "CommandSpec"}
    assert {alias.name for node in imports for alias in node.names} <= public
    assert not [a.name for node in nodes if isinstance(node, ast.Import) for a in node.names if "medvid" in a.name]
    assert not [node.attr for node in nodes if isinstance(node, ast.Attribute) and node.attr.startswith("_")]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stranger")
    project = shutil.copytree(SOURCE, folder / "project", ignore=shutil.ignore_patterns("__pycache__"))
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel"], cwd=project, check=True)
    (wheel,) = project.glob("dist/*.whl")
    with zipfile.ZipFile(wheel) as archive:  # what pip does with a wheel of pure Python
        archive.extractall(folder / "site")
    return folder / "site"


@pytest.fixture
def occlude(site, forked, tmp_path):
    """Run the command in ``tmp_path``, where ``clips`` holds the videos ``a`` and ``b``."""
    for name, frames in zip("ab", FRAMES, strict=True):
        (tmp_path / "clips" / name).mkdir(parents=True)
        for number, frame in enumerate(frames):
            Image.fromarray(frame).save(tmp_path / "clips" / name / f"{number}.png")
    path = os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])
    how = {"cwd": tmp_path, "env": {"PYTHONPATH": path}}
    return lambda *words, check=True: forked.run("-m", "medvid", "occlude", *words, check=check, **how)


def assert_changes(folder, frames, column, answer):
    """Each row is what a prediction for frames that were blackened by hand gives."""
    with open(folder / "occlusion.csv", newline="", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    assert [row["kind"] for row in rows] == 4 * ["tile"] + 2 * ["span"]
    for row in rows:
        hidden = frames.copy()
        ends = (("start", "stop"), ("top", "bottom"), ("left", "right"))
        hidden[tuple(slice(int(row[begin]), int(row[end])) for begin, end in ends)] = 0
        assert (hidden == 0).mean() == (0.25 if row["kind"] == "tile" else 0.5)
        assert float(row[column]) == pytest.approx(answer(hidden) - answer(frames), abs=1e-7)
    assert max(abs(float(row[column])) for row in rows) > 1e-5
    with Image.open(folder / "occlusion.png") as picture:
        assert picture.size == (40, 32 + 8)


@pytest.mark.slow
def test_masks_of_a_run_and_a_repeated_command(occlude, tiny_run, tmp_path):
    words = (tiny_run, "clips", "--tiles", 2, "--spans", 2, "--device", "cpu")
    assert "caution" in occlude(*words).stderr  # the run has learnt from a phantom
    predictor = Predictor.load(tiny_run, device="cpu")

    def area(frames):
        return predictor(frames, mask_probabilities=True).mask_probabilities[:, 0].mean(dtype=np.float64)

    assert_changes(tmp_path / "occlusions/b", FRAMES[1], "area/0", area)

    first, second = (tmp_path / "occlusions" / name / "occlusion.csv" for name in "ab")
    written, table = first.stat().st_mtime_ns, second.read_text("utf-8")
    shutil.rmtree(second.parent)
    occlude(*words)
    assert (first.stat().st_mtime_ns, second.read_text("utf-8")) == (written, table)


@pytest.mark.slow
def test_probabilities_of_a_model_file(occlude, tmp_path):
    torch.manual_seed(0)
    output = OutputSpec(name="label", task="classification", classes=("normal", "abnormal"))
    save_model(create_model("cnn-mamba", outputs=[output], preset="tiny"), tmp_path / "model.safetensors")
    occlude("model.safetensors", "clips/a", "--tiles", 2, "--spans", 2, "--device", "cpu")
    predictor = Predictor.load(tmp_path / "model.safetensors", device="cpu")

    def abnormal(frames):
        return predictor(frames).probabilities["label"]["abnormal"]

    assert_changes(tmp_path / "occlusions/a", FRAMES[0], "label/abnormal", abnormal)


@pytest.mark.slow
def test_its_errors_are_shown_like_those_of_any_command(occlude):
    done = occlude("run", "clips", "--tiles", 0, check=False)
    assert done.returncode == 2
    assert done.stderr.strip() == "medvid-run: error: --tiles and --spans must be at least 1, not 0 and 4."
