"""Geometry of resizing, and normalisation."""

import math

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st

from medvid_core.data import geometry, transforms
from medvid_core.specs import ClipSpec

SIZES = st.tuples(st.integers(1, 70), st.integers(1, 70))


def plane(height, width) -> torch.Tensor:
    """Each pixel's own coordinates, [1,2,H,W]: x and y."""
    y, x = torch.meshgrid(torch.arange(height).float(), torch.arange(width).float(), indexing="ij")
    return torch.stack([x, y])[None]


@given(SIZES, SIZES)
def test_the_affine_maps_source_pixels_to_model_pixels(source, size):
    """Outer edges fall on outer edges, pixel centres are at integers."""
    affine = geometry.make_resize_affine(source, size).double()
    for corner, expected in (
        ((-0.5, -0.5), (-0.5, -0.5)),
        ((source[1] - 0.5, source[0] - 0.5), (size[1] - 0.5, size[0] - 0.5)),
    ):
        found = affine @ torch.tensor([*corner, 1.0], dtype=torch.float64)
        assert torch.allclose(found[:2], torch.tensor(expected, dtype=torch.float64), atol=1e-3)


@pytest.mark.parametrize(("source", "size"), [((64, 48), (32, 16)), ((96, 96), (24, 32)), ((30, 20), (60, 80))])
def test_the_resized_video_lies_where_the_affine_says(source, size):
    """Coordinates painted into a picture come out where they should, the border apart."""
    ramp = plane(*source) * (200 / max(source))
    resized = transforms.resize_images(ramp, size)
    inverse = torch.linalg.inv(geometry.make_resize_affine(source, size))
    points = torch.cat([plane(*size)[0], torch.ones(1, *size)]).flatten(1)
    expected = (inverse @ points)[:2].reshape(2, *size) * (200 / max(source))
    inner = (slice(None), slice(3, -3), slice(3, -3))
    assert torch.allclose(resized[0, :2][inner], expected[inner], atol=0.05)


@pytest.mark.parametrize(("source", "size"), [((64, 64), (16, 16)), ((60, 90), (20, 30)), ((1024, 768), (256, 256))])
def test_the_mask_lies_on_the_resized_video(source, size):
    """The centre of a blob is the same in both: the mask is not shifted by the choice of the nearest pixel."""
    y, x = torch.meshgrid(torch.arange(source[0]), torch.arange(source[1]), indexing="ij")
    blob = (y - source[0] / 2).pow(2) / source[0] ** 2 + (x - source[1] / 2).pow(2) / source[1] ** 2 < 0.06
    small = transforms.resize_images(blob.to(torch.uint8).mul(255).repeat(1, 3, 1, 1), size)
    mask = transforms.resize_masks(blob[None].to(torch.uint8), size)

    def centre(weights):
        weights = weights.double()
        return (plane(*size)[0].double() * weights).flatten(1).sum(1) / weights.sum()

    # between two pixels the nearest one is half a source pixel off, which is at most 1/8 model pixel here
    assert (centre(small[0, 0]) - centre(mask[0])).abs().max() < 0.13


def test_unlabelled_pixels_are_not_mixed_with_classes():
    mask = torch.randint(0, 3, (2, 37, 41), dtype=torch.uint8)
    mask[:, ::2] = 255
    small = transforms.resize_masks(mask, (16, 24))
    assert small.shape == (2, 16, 24)
    assert small.dtype == torch.uint8
    assert set(small.unique().tolist()) <= {0, 1, 2, 255}


@settings(deadline=None)
@given(SIZES, SIZES)
def test_to_source_by_the_general_path_equals_interpolation(source, size):
    """The inverse of any affine agrees with plain resizing where the affine is that of a resize."""
    maps = torch.rand(2, 3, *size, generator=torch.Generator().manual_seed(0))
    affine = geometry.make_resize_affine(source, size)
    expected = F.interpolate(maps, size=source, mode="bilinear", align_corners=False)
    assert torch.equal(geometry.resample_to_source(maps, affine, source), expected)
    nudge = 1e-4 * torch.tensor([[0.0, 0, 1], [0, 0, 1], [0, 0, 0]])  # enough to leave the quick path
    general = geometry.resample_to_source(maps, affine + nudge, source)
    assert torch.allclose(general, expected, atol=1e-3)


def test_to_source_inverts_a_shift():
    """A crop's offset is undone."""
    maps = plane(20, 20)
    affine = torch.tensor([[1.0, 0, -4], [0, 1, 3], [0, 0, 1]])
    back = geometry.resample_to_source(maps, affine, (12, 16))
    inner = (slice(None), slice(None), slice(0, 12), slice(4, 16))
    expected = plane(12, 16) + torch.tensor([-4.0, 3]).view(1, 2, 1, 1)
    assert torch.allclose(back[inner], expected[inner], atol=1e-4)


def boxes(height, width):
    """Rectangles within a picture, from a pixel to the whole."""

    def box(top, left):
        sizes = st.tuples(st.integers(1, height - top), st.integers(1, width - left))
        return sizes.map(lambda size: geometry.Box(top, left, *size))

    return st.tuples(st.integers(0, height - 1), st.integers(0, width - 1)).flatmap(lambda corner: box(*corner))


@settings(deadline=None)
@given(st.data(), SIZES, SIZES)
def test_a_crop_is_told_by_its_map(data, source, size):
    """Odd sizes, crops at the border, of one pixel, of all: the affine alone says what was cut out."""
    box = data.draw(boxes(*source))
    assert geometry.recover_crop_box(geometry.make_crop_affine(box, size), size, source) == box


def test_a_crop_is_told_by_its_map_in_large_pictures():
    for box in ((0, 0, 2160, 3840), (1077, 1919, 1083, 1921), (3, 3001, 777, 601)):
        affine = geometry.make_crop_affine(geometry.Box(*box), (256, 224))
        assert geometry.recover_crop_box(affine, (256, 224), (2160, 3840)) == box


@settings(deadline=None)
@given(st.data(), SIZES)
def test_a_crop_comes_back_to_its_place_exact_to_the_pixel(data, source):
    """Cut out and not resized, every pixel lands where it was; outside there is background."""
    box = data.draw(boxes(*source))
    classes = torch.randint(0, 3, source, generator=torch.Generator().manual_seed(0))
    seen = F.one_hot(box.cut(classes), 3).permute(2, 0, 1)[None].float()
    size = (box.height, box.width)
    back = geometry.resample_to_source(seen, geometry.make_crop_affine(box, size), source)
    expected = torch.zeros_like(classes)
    box.cut(expected)[:] = box.cut(classes)
    assert torch.equal(back.argmax(1)[0], expected)
    assert torch.equal(back.sum(1), torch.ones(1, *source))
    one = geometry.resample_to_source(torch.ones(1, 1, *size), geometry.make_crop_affine(box, size), source)
    assert int(one.sum()) == box.height * box.width


@settings(deadline=None)
@given(st.data(), SIZES, SIZES)
def test_a_resized_crop_comes_back_as_from_a_video_of_the_crop(data, source, size):
    """To crop first, or to be given the cropped video: the same inside."""
    box = data.draw(boxes(*source))
    maps = torch.rand(2, 3, *size, generator=torch.Generator().manual_seed(0))
    back = geometry.resample_to_source(maps, geometry.make_crop_affine(box, size), source)
    alone = (box.height, box.width)
    assert torch.equal(
        box.cut(back), geometry.resample_to_source(maps, geometry.make_resize_affine(alone, size), alone)
    )


@given(st.data(), SIZES, SIZES)
def test_the_affine_of_a_crop_maps_its_corners_to_the_corners_of_the_clip(data, source, size):
    box = data.draw(boxes(*source))
    affine = geometry.make_crop_affine(box, size).double()
    corners = [(box.left - 0.5, box.top - 0.5), (box.left + box.width - 0.5, box.top + box.height - 0.5)]
    for (x, y), expected in zip(corners, ((-0.5, -0.5), (size[1] - 0.5, size[0] - 0.5)), strict=True):
        found = affine @ torch.tensor([x, y, 1.0], dtype=torch.float64)
        assert found[:2].tolist() == pytest.approx(expected, abs=1e-3)


def test_normalise_is_zero_mean_and_unit_deviation_of_the_specs_numbers():
    spec = ClipSpec(mean=(0.5, 0.25, 0.0), std=(0.5, 0.25, 2.0))
    clip = torch.tensor([255, 0, 51], dtype=torch.uint8).view(1, 3, 1, 1)
    found = transforms.normalise(clip, spec)
    assert found.flatten().tolist() == pytest.approx([1.0, -1.0, 0.1])
    grey = transforms.normalise(clip, ClipSpec(channels=1, mean=(0.0,), std=(1.0,)))
    assert grey.shape == (1, 1, 1, 1)
    assert float(grey) == pytest.approx(0.299 + 0.114 * 0.2)
    wide = transforms.normalise(clip.float() / 255, spec)
    assert torch.allclose(wide, found)
    assert not math.isnan(float(grey))
