"""Fast replacements give the very pixels of the libraries that they replace."""

import numpy as np
import pytest
from pydicom.pixels import convert_color_space
from scipy import ndimage

from medvid.media import morphology
from medvid_standard.formats import ybr


@pytest.mark.parametrize("luminances", [(0, 33, 128, 255), pytest.param(range(256), marks=pytest.mark.slow)])
def test_ybr_becomes_the_rgb_of_pydicom(luminances):
    cb, cr = np.mgrid[:256, :256]
    for y in luminances:
        pixels = np.stack([np.full_like(cb, y), cb, cr], -1).astype(np.uint8)
        assert np.array_equal(ybr.to_rgb(pixels), convert_color_space(pixels, "YBR_FULL", "RGB"))


def test_ybr_may_be_stored_in_planes():
    pixels = np.random.default_rng(0).integers(0, 256, (3, 201, 173), np.uint8).transpose(1, 2, 0)
    assert np.array_equal(ybr.to_rgb(pixels), convert_color_space(pixels, "YBR_FULL", "RGB"))


@pytest.mark.parametrize("size", [1, 2, 3, 8, 9, 25, 40, (1, 10), (3, 1), (4, 7)])
def test_morphology_is_that_of_scipy(size):
    rng = np.random.default_rng(0)
    grey = rng.integers(0, 256, (33, 71), np.uint8)
    assert np.array_equal(morphology.gradient(grey, size), ndimage.morphological_gradient(grey, size=size))
    for picture in (grey, grey > 252, grey > 3):
        assert np.array_equal(morphology.dilation(picture, size), ndimage.grey_dilation(picture, size))
        assert np.array_equal(morphology.erosion(picture, size), ndimage.grey_erosion(picture, size))
        assert np.array_equal(morphology.maximum(picture, size), ndimage.maximum_filter(picture, size))
