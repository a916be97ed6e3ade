"""A shape covers the pixels whose centres lie inside it."""

import numpy as np
import pytest
from matplotlib.path import Path

from medvid_standard.annotations.shapes import Clicks, Ellipse, Polygon, RotatedBox, RunLengthMask, interpolate_geometry

SIZE = (20, 30)
CENTRES = np.stack(np.meshgrid(np.arange(30) + 0.5, np.arange(20) + 0.5), -1).reshape(-1, 2)


@pytest.mark.parametrize("seed", range(20))
def test_polygons_cover_what_matplotlib_finds_inside_also_if_they_cross_themselves_or_the_edge(seed):
    points = np.random.default_rng(seed).uniform(-8, 38, (3 + seed % 7, 2))
    inside = Path(points).contains_points(CENTRES).reshape(SIZE)
    assert np.array_equal(Polygon(tuple(map(tuple, points))).rasterise(SIZE), inside)


def test_shapes_that_share_an_edge_through_pixel_centres_share_no_pixel():
    left, right = RotatedBox(2, 3, 6.5, 8).rasterise(SIZE), RotatedBox(6.5, 3, 10, 8).rasterise(SIZE)
    assert not (left & right).any()
    assert np.argwhere(left | right)[[0, -1]].tolist() == [[3, 2], [7, 9]]
    assert (left | right).sum() == 40


def test_boxes_and_ellipses_turn_clockwise_on_the_screen():
    for shape in (RotatedBox(5, 9, 25, 11, 45), Ellipse(15, 10, 10, 1.5, 45)):
        pixels = shape.rasterise(SIZE)
        assert pixels[14, 19]
        assert not pixels[5, 19]
    assert Ellipse(150, 100, 80, 50, 20).rasterise((200, 300)).sum() == pytest.approx(np.pi * 4000, rel=0.002)


@pytest.mark.parametrize("share", [0, 0.02, 0.5, 1])
def test_runs_keep_every_pixel(share):
    pixels = np.random.default_rng(0).random(SIZE) < share
    assert np.array_equal(RunLengthMask.from_pixels(pixels).rasterise(SIZE), pixels)


@pytest.mark.parametrize(("top", "left", "count"), [(-1, -2, 4), (19, 28, 2), (-5, 0, 0), (0, 40, 0)])
def test_a_mask_is_cut_off_at_the_edge(top, left, count):
    assert RunLengthMask(top, left, 3, 4, np.array([0, 12], "<u4").tobytes()).rasterise(SIZE).sum() == count


def test_shapes_between_keyframes_move_linearly_and_turn_the_shorter_way():
    assert interpolate_geometry(RotatedBox(0, 0, 4, 4, 350), RotatedBox(4, 8, 8, 20, 30), 0.5) == RotatedBox(
        2, 4, 6, 12, 10
    )
    assert interpolate_geometry(Clicks(((0, 0),)), Clicks(((4, 8),)), 0.25) == Clicks(((1, 2),))
    square = Polygon(((0, 0), (8, 0), (8, 8), (0, 8)))
    assert interpolate_geometry(square, Polygon(((4, 2), (12, 2), (12, 10), (4, 10))), 0.5).points == (
        (2, 1),
        (10, 1),
        (10, 9),
        (2, 9),
    )
    finer = Polygon(((10, 0), (13, 0), (18, 0), (18, 8), (10, 8), (10, 3)))
    for share, same in ((0, square), (1, finer)):
        assert np.array_equal(interpolate_geometry(square, finer, share).rasterise(SIZE), same.rasterise(SIZE))
