"""The plan measures the masks: on drawn fibres and discs, which are unlike any data that it was developed on."""

import numpy as np
import pytest
from PIL import Image, ImageDraw

from medvid.cohort.splits.opening import open_data
from medvid.planning.dataset_statistics import compute_dataset_statistics
from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid_core import plugins

SIDE = 256


def draw_fibres(draw, random):
    for ends in random.uniform(0, SIDE, (8, 4)):
        draw.line(ends.tolist(), fill=255, width=1)


def draw_disc(draw, random):
    draw.circle(random.uniform(100, 140, 2).tolist(), radius=48, fill=255)


def write_videos(folder, paint, drift=0, count=6):
    """Write videos of three frames, in which a structure moves to the right by ``drift`` pixels a frame."""
    for number in range(count):
        random, image = np.random.default_rng(number), Image.new("L", (SIDE, SIDE))
        paint(ImageDraw.Draw(image), random)
        for frame in range(3):
            mask = np.roll(np.asarray(image), drift * frame, axis=1)
            pixels = (mask // 3 + random.integers(60, 120, mask.shape)).astype(np.uint8)
            for kind, values in (("frames", pixels), ("masks", mask)):
                (folder / kind / f"video{number}").mkdir(parents=True, exist_ok=True)
                Image.fromarray(values).save(folder / kind / f"video{number}" / f"{frame}.png")
    rows = (f"frames/video{number},masks/video{number}\n" for number in range(count))
    (folder / "manifest.csv").write_text("file,mask\n" + "".join(rows))
    return folder


def measure(folder):
    return compute_dataset_statistics(resolve_config(plugins.registry(), "vivim", str(folder), plan=Plan())).detail


def test_a_disc_is_thick_and_survives_shrinking(tmp_path):
    detail = measure(write_videos(tmp_path, draw_disc, drift=24))
    assert detail.interpolate_ceiling(0.125) > 0.98
    assert detail.thickness == pytest.approx(96 / SIDE, abs=0.01)
    assert detail.extent == pytest.approx(97 / SIDE, abs=0.005)
    assert detail.stillness == pytest.approx(0.39, abs=0.02)  # the overlap of two discs that are one radius apart


def test_fibres_are_thin_and_vanish(tmp_path):
    detail = measure(write_videos(tmp_path, draw_fibres))
    assert (detail.ceilings[1.0], detail.stillness) == (1, 1)
    assert detail.ceilings[0.25] < 0.1
    assert detail.thickness < 0.02
    assert detail.extent > 0.7


def test_a_structure_that_returns_to_its_place_does_not_stand_still(tmp_path):
    assert measure(write_videos(tmp_path, draw_disc, drift=SIDE // 2)).stillness == 0


def test_test_cases_are_not_measured(tmp_path):
    draft = resolve_config(plugins.registry(), "vivim", str(write_videos(tmp_path, draw_fibres)), plan=Plan())
    tested = open_data(draft).splits["test"]
    ids = frozenset(case.case_id for case in tested)
    before = compute_dataset_statistics(draft, ids).detail
    for case in tested:
        Image.new("L", (SIDE, SIDE), 255).save(tmp_path / "masks" / case.case_id.split("/")[-1] / "0.png")
    assert compute_dataset_statistics(draft, ids).detail == before


@pytest.mark.parametrize(("paint", "is_thin"), [(draw_fibres, True), (draw_disc, False)])
def test_only_fibres_get_the_network_for_thin_structures(medvid, capsys, tmp_path, paint, is_thin):
    medvid("--model", "vivim", "--data", write_videos(tmp_path, paint), "--weights", "random", "--print-config")
    printed = capsys.readouterr().out
    assert "clip.patch=[]" not in printed
    assert ("model.full_resolution=true" in printed) == is_thin
    assert ("model.clip_maximum=true" in printed) == is_thin
