"""Whom a trail follows, with a stand-in for the pose network that takes coloured bars for people."""

import numpy as np
import pytest
from scipy import ndimage

from medvid_two_stream.preprocess.pose_tracking import track_poses
from medvid_two_stream.preprocess.poses import LANDMARK_INDICES, VIEW_SIDE, cut_view

TIMES_S = [frame / 10 for frame in range(30)]
LEVELS = [0.05, *np.repeat([0.2, 0.35, 0.5, 0.49, 0.73, 0.98, 1, 1], 2)]


def detect(image, tracker):
    """Like the real network, it misses small people, and its tracker takes the clearest one."""
    found = []
    for channel in range(3):
        mask = (image[..., channel] > 200) & (image.sum(-1, dtype=int) < 400)
        rows, columns = np.nonzero(mask)
        if len(rows) and np.ptp(rows) > 0.3 * len(image) and rows.min() > 0 and rows.max() < len(image) - 1:
            landmarks = np.ones((33, 3))
            landmarks[:, 0] = columns.mean() / len(image)
            landmarks[list(LANDMARK_INDICES), 1] = (rows.min() + np.ptp(rows) * np.array(LEVELS)) / len(image)
            found.append((landmarks, mask.astype(np.float32)))
    return sorted(found, key=lambda each: -each[1].sum())[: 4 if tracker is None else 1]


def follow(*people):
    """Follow bars, each given by its channel and by a function from the time to its middle and height."""

    def draw(place):
        image = np.full((240, 400, 3), 90, np.uint8)
        for channel, locate in people:
            x, height = locate(TIMES_S[place])
            columns = slice(max(0, round(x - height / 8)), max(0, round(x + height / 8)))
            image[round(120 - height / 2) : round(120 + height / 2), columns] = 255 * np.eye(3)[channel]
        return image

    return track_poses(detect, draw, TIMES_S)


def measure_error(trail, locate):
    return max(abs(pose.centre[0] - locate(time_s)[0]) for time_s, pose in trail.poses.items())


@pytest.mark.parametrize("side", [100, 700, 2000])
def test_a_view_shows_each_point_where_its_window_says(side):
    image, window = np.zeros((2200, 2200, 3), np.uint8), np.array([30.4, 10.7, 30.4 + side, 10.7 + side])
    image[50:90, 60:100] = 255
    image[:150, :150] = ndimage.gaussian_filter(image[:150, :150], (3, 3, 0))
    found = np.array(ndimage.center_of_mass(cut_view(image, window)[..., 0])[::-1]) + 0.5
    assert window[:2] + found * side / VIEW_SIDE == pytest.approx([80, 70], abs=0.1)


def test_a_skeleton_beside_its_mask_is_nobody():
    def detect_faces(image, tracker):
        return [(landmarks, np.roll(mask, 100, axis=1)) for landmarks, mask in detect(image, tracker)]

    image = np.full((240, 400, 3), 90, np.uint8)
    image[40:200, 180:220] = (255, 0, 0)
    assert [len(track_poses(each, lambda _: image, TIMES_S[:6])) for each in (detect, detect_faces)] == [1, 0]


@pytest.mark.parametrize(
    "locate",
    [lambda s: (60 + 40 * s, 45), lambda s: (200, 40 * 1.7**s), lambda s: (200 + 8 * np.sin(20 * s), 150)],
    ids=["distant", "comes nearer", "shaking camera"],
)
def test_one_person_is_followed_from_the_first_frame_to_the_last(locate):
    (trail,) = follow((0, locate))
    assert list(trail.poses) == TIMES_S
    assert measure_error(trail, locate) < 3


def test_somebody_who_enters_is_followed_back_to_the_edge():
    (trail,) = follow((0, lambda s: (60 * (s - 1.1), 50)))
    assert min(trail.poses) <= 1.2


def test_a_trail_never_passes_to_somebody_who_crosses_in_front():
    walks = [lambda s: (80 + 80 * s, 130), lambda s: (320 - 80 * s, 150)]
    trails = sorted(follow(*enumerate(walks)), key=lambda trail: trail.poses[0.0].centre[0])
    assert [max(trail.poses) for trail in trails] == [TIMES_S[-1]] * 2
    assert max(map(measure_error, trails, walks, strict=False)) < 20


def test_somebody_in_other_clothes_does_not_continue_a_trail():
    trails = follow((0, lambda s: (200, 140 * (s < 1.5))), (2, lambda s: (200, 140 * (s >= 1.5))))
    assert [(min(trail.poses), max(trail.poses)) for trail in trails] == [(0, 1.4), (1.5, 2.9)]
