"""The fast conversion of YBR gives the very pixels of pydicom."""

import numpy as np
import pytest
from pydicom.pixels import convert_color_space

from medvid_standard.formats.dicom_storage import ybr_to_rgb


@pytest.mark.parametrize("luminances", [(0, 33, 128, 255), pytest.param(range(256), marks=pytest.mark.slow)])
def test_ybr_becomes_the_rgb_of_pydicom(luminances):
    cb, cr = np.mgrid[:256, :256]
    for y in luminances:
        pixels = np.stack([np.full_like(cb, y), cb, cr], -1).astype(np.uint8)
        assert np.array_equal(ybr_to_rgb(pixels), convert_color_space(pixels, "YBR_FULL", "RGB"))


@pytest.mark.parametrize("size", [(201, 173), (4, 1), (1, 4), (1, 1)])
def test_ybr_may_be_stored_in_planes(size):
    pixels = np.random.default_rng(0).integers(0, 256, (3, *size), np.uint8).transpose(1, 2, 0)
    assert np.array_equal(ybr_to_rgb(pixels), convert_color_space(pixels, "YBR_FULL", "RGB"))
