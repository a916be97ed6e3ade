"""A plugin whose model reads a covariate, whose loss reads another, and which learns from videos without annotation."""

import csv
import json
import os
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from safetensors.torch import load_file

from medvid.testing.installed import install

pytestmark = pytest.mark.slow

HERE = Path(__file__).with_name("teacher")
COMMANDS = """
from medvid.cli.main import main
main(["--model", "mean-teacher", "--data", "data", "dataset.covariates=[side,trust]", "evaluate.overlays=0",
      "train.batch_size=4", "--out", "run"])
main(["predict", "run", "new", "--out", "predictions"])
"""
LABELLED, BARE, TESTED, FRAMES = 6, 6, 4, 2


def draw(folder: Path, name: str, masks: bool, side: int) -> None:
    """Save a video of two bright squares; the mask shows the one on the left (-1) or on the right (1)."""
    for frame in range(FRAMES):
        noise = np.random.default_rng([*name.encode(), frame])
        picture, mask = noise.integers(0, 60, (16, 16)).astype(np.uint8), np.zeros((16, 16), np.uint8)
        picture[4 + frame : 10 + frame, 1:7] = picture[4 + frame : 10 + frame, 9:15] = 220
        columns = slice(1, 7) if side < 0 else slice(9, 15)
        mask[4 + frame : 10 + frame, columns] = 255
        for kind, image in ((name, picture), *([(f"{name}_mask", mask)] if masks else [])):
            (folder / kind).mkdir(parents=True, exist_ok=True)
            Image.fromarray(image).save(folder / kind / f"{frame}.png")


def write(folder: Path, rows: list[dict[str, object]]) -> None:
    with open(folder / "manifest.csv", "w", newline="") as file:
        table = csv.DictWriter(file, list(rows[0]))
        table.writeheader()
        table.writerows(rows)


@pytest.fixture(scope="module")
def done(tmp_path_factory, forked) -> Path:
    """The folder in which the commands have run."""
    home = tmp_path_factory.mktemp("teacher")
    rows = []
    for number in range(LABELLED + BARE + TESTED):
        name, side, annotated = f"v{number}", 1 - 2 * (number % 2), not LABELLED <= number < LABELLED + BARE
        draw(home / "data", name, annotated, side)
        split = "train" if number < LABELLED + BARE else "val" if number == LABELLED + BARE else "test"
        mask = f"{name}_mask" if annotated else ""
        rows.append({"file": name, "mask": mask, "group_id": name, "split": split, "side": side, "trust": 1})
    draw(home / "data", "apart", False, 1)  # meant for the test: nothing is learnt from it
    rows.append({"file": "apart", "mask": "", "group_id": "apart", "split": "test", "side": 1, "trust": 1})
    write(home / "data", rows)
    for name, side in (("left", -1), ("right", 1)):
        draw(home / "new", name, False, side)
    write(home / "new", [{"file": name, "side": side, "trust": ""} for name, side in (("left", -1), ("right", 1))])
    install(home / "site", "medvid-teacher", {}, {"teacher": "medvid_teacher.plugin"})
    path = os.pathsep.join([str(HERE), str(home / "site"), os.environ.get("PYTHONPATH", "")])
    forked.run("-c", COMMANDS, cwd=home, env={"PYTHONPATH": path})
    return home


def test_videos_without_annotation_are_drawn_and_said(done):
    parts = json.loads((done / "run" / "splits.json").read_text("utf-8"))
    assert len(parts["train"]) == LABELLED + BARE
    notes = json.loads((done / "run" / "run.json").read_text("utf-8"))["notes"]
    (note,) = [note for note in notes if "without annotation" in note]
    assert note.startswith(f"{BARE} training case(s) without annotation are used for training anyway: v6, v7")


def test_a_covariate_decides_what_is_found(done):
    """Without it, nobody can tell which of two equal squares is meant."""
    assert json.loads((done / "run" / "run.json").read_text("utf-8"))["results"]["dice"] > 0.95
    for name, columns in (("left", slice(1, 7)), ("right", slice(9, 15))):
        (mask,) = (done / "predictions").glob(f"{name}/**/*0.png")
        found = np.asarray(Image.open(mask)) > 0
        assert found[:, columns].sum() > 30
        assert found.sum() == found[:, columns].sum()


def test_the_teacher_follows_its_student(done):
    tensors = load_file(done / "run" / "model.safetensors")
    student, teacher = (tensors[f"{who}.0.weight"] for who in ("student", "teacher"))
    assert 0 < (student - teacher).abs().max() < 0.5


def test_the_untrained_baseline_has_no_trained_teacher(done):
    record = json.loads((done / "run" / "run.json").read_text("utf-8"))
    assert record["baselines"]["untrained"]["dice"] < 0.8
