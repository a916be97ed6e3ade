"""The geometry in a structure's box equals that of SciPy and NumPy on the whole frame."""

import numpy as np
import pytest
from scipy import ndimage

from medvid.measuring import shapes


@pytest.mark.parametrize("place", [np.s_[:, :], np.s_[:9, 20:], np.s_[7:18, 5:16], np.s_[3:4, 2:]])
@pytest.mark.parametrize("share", [0.1, 0.6, 1.0])
def test_pieces_with_holes_at_and_off_the_border(place, share):
    mask = np.zeros((24, 31), bool)
    mask[place] = np.random.default_rng(0).random(mask[place].shape) < share
    pieces, _ = ndimage.label(mask, np.ones((3, 3)))
    assert np.array_equal(shapes.keep_largest_component(mask), pieces == 1 + np.bincount(pieces.ravel())[1:].argmax())
    assert np.array_equal(shapes.fill_holes(mask), ndimage.binary_fill_holes(mask))
    assert np.array_equal(shapes.dilate_mask(mask, 3), ndimage.binary_dilation(mask, iterations=3))
    assert np.array_equal(shapes.list_rim(mask), np.argwhere(mask & ~ndimage.binary_erosion(mask)))
    points = np.argwhere(mask) * (0.3, 0.5)
    centre, covariance = shapes.measure_moments(mask, (0.3, 0.5))
    assert centre == pytest.approx(points.mean(0))
    assert covariance == pytest.approx(np.cov(points.T, bias=True))


def test_an_empty_mask_stays_empty():
    mask = np.zeros((4, 5), bool)
    assert not shapes.keep_largest_component(mask).any()
    assert not shapes.fill_holes(mask).any()
    assert shapes.list_rim(mask).shape == (0, 2)
