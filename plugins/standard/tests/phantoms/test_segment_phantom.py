"""Hearts of which one segment stands still: it does, the others move, and one frame says little about which."""

import numpy as np
import pytest

from medvid import open_dataset
from medvid_core.data.readers import read_images, read_masks
from medvid_standard.phantoms.segments import CLASSES, SEGMENTS, SegmentPhantomConfig, sample_segmented_ventricle


def radii(ventricle, activation: float) -> np.ndarray:
    """Of the cavity in the middle of each segment, in mm."""
    level = np.tile((np.arange(3, dtype=np.float32) + 0.5) / 3, 2)
    return ventricle.radius(level, np.repeat([False, True], 3), np.full(1, activation, np.float32))


@pytest.mark.parametrize("still", range(len(SEGMENTS)))
def test_one_segment_stands_still(still):
    ventricle = sample_segmented_ventricle(np.random.default_rng(still), still)
    moved = 1 - radii(ventricle, 1.0) / radii(ventricle, 0.0)
    assert moved[still] == 0
    np.testing.assert_allclose(np.delete(moved, still), ventricle.contraction, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_what_stands_still_is_as_wide_and_thick_as_the_others_are_on_average():
    """Over many patients; else its size would betray it."""
    rng, ratios = np.random.default_rng(0), []
    for _ in range(3000):
        ventricle = sample_segmented_ventricle(rng, 1)
        over_beat = np.mean([np.log(radii(ventricle, a)) for a in np.linspace(0, 1, 5)], 0)
        ratios.append(over_beat[1] - np.delete(over_beat, 1).mean())
    assert abs(np.mean(ratios)) < 0.05 < np.std(ratios)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_masks_name_the_segment():
    index = open_dataset("segment-phantom", cases=12, frames=12, size=(64, 64), hidden=0.25)
    assert index.outputs[0].classes == CLASSES
    ill = 0
    for case in index.cases:
        masks = read_masks(case.streams["mask"], range(12))
        frames = read_images(case.streams["video"], range(12)).mean((1, 2, 3))
        hidden = list(case.streams["video"].options.hidden)
        assert ((masks == 3).any((1, 2)) == (case.metadata["abnormal_wall"] != "none")).all()
        assert (masks == 1).any((1, 2)).all(), "also where nothing is seen"
        assert frames[hidden].max() < 0.7 * np.delete(frames, hidden).min()
        ill += bool(case.targets["wall_motion"])
    assert ill == 7


def test_the_share_of_hidden_frames_is_checked():
    with pytest.raises(Exception, match=r"hidden=0\.9 is out of range; allowed: 0\.0 to 0\.5"):
        SegmentPhantomConfig(hidden=0.9)
