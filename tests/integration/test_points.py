"""Points marked in a table are learnt, found in new videos and drawn there."""

import csv
import json
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.cohort.training_clips import restrict_mirroring
from medvid.media.augmenting.settings import AugmentConfig
from medvid_core import OutputSpec, load_model
from medvid_core.tasks import task_of

FRAMES = 4


def draw(folder, number: int) -> list[tuple[int, int]]:
    """Save a clip of 60x40 pixels in which a square moves; return where its middle is."""
    folder.mkdir()
    rng = np.random.default_rng(number)
    start, places = rng.integers((10, 10), (40, 30)), []
    for frame in range(FRAMES):
        x, y = start + frame
        picture = rng.integers(0, 40, (40, 60), np.uint8)
        picture[y - 3 : y + 4, x - 3 : x + 4] = 230
        Image.fromarray(picture).save(folder / f"{frame}.png")
        places.append((int(x), int(y)))
    return places


@pytest.fixture(scope="module")
def done(medvid, tmp_path_factory):
    """A trained model, and what it says of a new video."""
    home = tmp_path_factory.mktemp("points")
    rows = ["file,points,spacing_mm"]
    for number in range(12):
        places = draw(home / f"clip{number}", number)
        lines = [f"{frame},middle,{x},{y}" for frame, (x, y) in enumerate(places)]
        (home / f"clip{number}.csv").write_text("\n".join(["frame,point,x,y", *lines]))
        rows.append(f"clip{number},clip{number}.csv,0.5")
    (home / "manifest.csv").write_text("\n".join(rows))
    training = ("preset=tiny", "clip.size=[32,48]", "train.epochs=20", "optimizer.lr=0.01", "evaluate.overlays=1")
    medvid("--model", "unet-points", "--data", home / "manifest.csv", *training, "--out", home / "run")
    (home / "new").mkdir()
    truth = draw(home / "new" / "clip", 99)
    medvid("predict", home / "run", home / "new", "--out", home / "predicted")
    return home, truth


@pytest.mark.slow
def test_they_are_learnt(done):
    """To a pixel or two, in mm; the place where they are on average is far worse."""
    record = json.loads((done[0] / "run" / "run.json").read_text("utf-8"))
    assert record["results"]["point-error"] < 1
    assert record["baselines"]["constant"]["point-error"] > 3
    assert "Distance to the true points" in (done[0] / "run" / "report.html").read_text("utf-8")


@pytest.mark.slow
def test_they_are_found_in_a_new_video(done):
    home, truth = done
    with open(home / "predicted" / "clip" / "frames.csv", newline="") as file:
        found = [[float(row[f"predicted/points/middle/{axis}"]) for axis in "xy"] for row in csv.DictReader(file)]
    np.testing.assert_allclose(found, truth, atol=2.5)


def test_they_are_drawn(done):
    import av

    with av.open(done[0] / "predicted" / "clip" / "overlay.webm") as video:
        picture = next(video.decode(video=0)).to_ndarray(format="rgb24")
    blue = (picture[..., 2].astype(int) - picture[..., 0]) > 60
    assert blue.sum() > 20


def test_a_lookalike_pulls_the_points_of_earlier_models_only(done):
    info, maps = load_model(done[0] / "run").medvid, torch.full((1, 1, 1, 20, 40), -30.0)
    maps[..., 4, 9:11], maps[..., 14, 29] = 0.0, math.log(0.5)
    new, old = (task_of(info.outputs[0]).adapt_to(each) for each in (info, replace(info, locates_peaks=False)))
    assert new.activate(maps).flatten().tolist() == pytest.approx([10 / 40, 4.5 / 20])
    assert float(new.estimate_confidence(maps)) == pytest.approx(0.8)
    assert old.activate(maps).flatten().tolist() == pytest.approx([13.9 / 40, 6.5 / 20])


@pytest.mark.parametrize(
    ("names", "share"),
    [("left_knee hip", 0), ("snout leftear", 0), ("LShoulder", 0), ("paw1LH paw4RH", 0), ("apex tip1 tip2", 0.5)],
)
def test_points_with_a_side_are_not_mirrored(names, share):
    output = OutputSpec(name="points", task="points", classes=tuple(names.split()))
    found = restrict_mirroring(AugmentConfig(horizontal_flip=0.5, vertical_flip=0.5), [output])
    assert found.horizontal_flip == found.vertical_flip == share
