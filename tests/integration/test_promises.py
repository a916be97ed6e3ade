"""What could make a result wrong is told, or refused, before the first step: damaged masks, lost classes, few steps."""

import json

import numpy as np
import pytest
from PIL import Image

from medvid.cohort import contents

QUICK = ("--model", "unet", "preset=tiny", "train.max_steps=1", "evaluate.overlays=0")


def record_of(run) -> dict:
    return json.loads((run / "run.json").read_text("utf-8"))


def parts_of(run) -> dict:
    return json.loads((run / "splits.json").read_text("utf-8"))


def test_damaged_masks_cost_their_cases_before_the_first_step(medvid, vtus, tmp_path, capsys):
    """A truncated mask of a test case, and one of another size among those that are trained on."""
    root = vtus([("Train", name) for name in "abcd"] + [("Test", "e"), ("Test", "f")])
    broken = root / "Test_GT" / "e" / "004.png"
    broken.write_bytes(broken.read_bytes()[:60])
    small = root / "Train_GT" / "b" / "002.png"
    Image.new("L", (20, 18)).save(small)
    medvid(*QUICK, "--data", root, "--out", tmp_path / "run")
    assert record_of(tmp_path / "run")["dataset"]["skipped"].keys() == {"b", "e"}
    parts = parts_of(tmp_path / "run")
    assert parts["test"] == ["f"]
    assert sorted(parts["train"] + parts["val"]) == ["a", "c", "d"]
    header, _, steps = capsys.readouterr().err.partition("step 1:")
    assert steps
    assert f"note     The run excludes e: The image {broken} cannot be read" in header
    assert f"note     The run excludes b: The mask {small} is 20x18 pixels" in header


def test_settings_that_fit_no_mask_are_refused_before_the_first_step(assert_mentions, refused, medvid, vtus, tmp_path):
    """The advice of the message is followed."""
    root = vtus()
    text = refused(*QUICK, "--data", root, "dataset.mask_values=[0,1]", "--out", tmp_path / "run")
    assert_mentions(text, "masks", "all 4 cases")
    assert_mentions(text, "values 255", "0, 1", "dataset.mask_values")
    assert not any(tmp_path.glob("run/[!.]*"))
    medvid(*QUICK, "--data", root, "dataset.mask_values=[0,255]", "--out", tmp_path / "run")


def test_empty_masks_are_refused(assert_mentions, refused, vtus, tmp_path):
    root = vtus()
    for path in (root / "Train_GT").rglob("*.png"):
        Image.new("L", (40, 36)).save(path)
    text = refused(*QUICK, "--data", root, "--out", tmp_path / "run")
    assert_mentions(text, "masks", "all 2 training cases", "empty")


@pytest.fixture
def tools(tmp_path):
    """A manifest of eight patients with masks of two tools; the second is in the videos of two of them."""
    lines = ["file,mask,group_id"]
    for number in range(8):
        for t in range(3):
            mask = np.zeros((32, 32), np.uint8)
            mask[4:12, 4:12] = 1
            mask[20:28, 20:28] = 2 * (number in (2, 5))
            noise = np.random.default_rng([number, t]).integers(0, 40, mask.shape, np.uint8)  # no two are alike
            for kind, image in (("clip", 60 * mask + noise), ("mask", mask)):
                (tmp_path / f"{kind}{number}").mkdir(exist_ok=True)
                Image.fromarray(image).save(tmp_path / f"{kind}{number}" / f"{t}.png")
        lines.append(f"clip{number},mask{number},p{number}")
    (tmp_path / "manifest.csv").write_text("\n".join(lines))
    return tmp_path / "manifest.csv"


@pytest.mark.parametrize("seed", range(3))
def test_a_rare_structure_is_trained_on_and_tested(medvid, tools, tmp_path, seed, assert_mentions):
    """Two of eight patients have it: one trains, the other tests; none is left to validate on, which is told."""
    words = ("--data", tools, "dataset.classes=[background,grasper,clip]", f"split.seed={seed}")
    medvid(*QUICK, *words, "--out", tmp_path / "run")
    parts = parts_of(tmp_path / "run")
    assert len({"clip2", "clip5"} & set(parts["train"])) == len({"clip2", "clip5"} & set(parts["test"])) == 1
    (note,) = [note for note in record_of(tmp_path / "run")["notes"] if "mask: clip" in note]
    assert_mentions(note, "validation", "mask: clip", "best weights", "Add patients")


@pytest.mark.slow
def test_masks_are_read_once_in_a_start(medvid, tools, tmp_path, monkeypatch):
    """A cross-validation divides the cases, checks two folds and trains them: each mask is looked at once."""
    looked, real = [], contents._scan_masks
    monkeypatch.setattr(contents, "_scan_masks", lambda case, names: looked.append(case.case_id) or real(case, names))
    words = ("--data", tools, "dataset.classes=[background,grasper,clip]", "--folds", 2, "--resamples", 100)
    medvid("cv", *QUICK, *words, "--out", tmp_path / "cv")
    assert sorted(looked) == [f"clip{number}" for number in range(8)]


@pytest.mark.slow
def test_too_few_steps_are_told_with_the_setting_that_helps(medvid, vtus, tmp_path):
    words = ("--model", "unet", "--data", vtus(), "preset=tiny", "evaluate.overlays=0", "train.evaluate_every=99")
    medvid(*words, "train.epochs=5", "--out", tmp_path / "few")
    note = (
        "All epochs together are 25 steps, 5 each: probably too few to learn much from random weights. Set "
        "train.epochs=20 or more."
    )
    assert note in record_of(tmp_path / "few")["notes"]
    medvid(*words, "train.epochs=20", "--out", tmp_path / "enough")
    assert not [line for line in record_of(tmp_path / "enough")["notes"] if "steps" in line]
