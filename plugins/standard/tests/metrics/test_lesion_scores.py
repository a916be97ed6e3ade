"""The scores of lesions, and their threshold."""

import math
from unittest import mock

import numpy as np
import pytest
import torch

from medvid_core.data import Adaptation, Case
from medvid_core.inference import FrameBlock, restore_block
from medvid_core.metrics import ScoredFrames
from medvid_core.metrics.base import build_metric
from medvid_core.plugins import registry
from medvid_core.specs import MetricSpec, OutputSpec
from medvid_standard._fitting.lesions import choose_threshold
from medvid_standard._lesions.following import LesionFollower
from medvid_standard.metrics._lesions import THRESHOLDS, match_pieces

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("polyp",), lesions=("polyp",))


def score(name, true, confidence, threshold, fps=10):
    """Return the row of a video."""
    metric, count = build_metric(registry().get(MetricSpec, name), (OUTPUT,)), len(true)
    video = Case(case_id="a", group_id="a", frames=count, streams={}, fps=fps)
    marked = torch.tensor(confidence >= threshold).float()[:, None]
    frames = ScoredFrames(marked, torch.tensor(true), torch.ones(count, dtype=bool), None, range(count), video)
    frames.detections = {frame: (torch.tensor(own)[None], np.eye(3)) for frame, own in enumerate(confidence)}
    return metric.per_case({key: value.numpy() for key, value in metric.per_frame(frames).items()})


@pytest.mark.parametrize(
    ("name", "value", "counts"),
    [
        ("lesions-found", 1 / 2, [2, 1, 1]),
        ("false-alarms-a-minute", 10, [1, 1, 0]),
        ("empty-frames-marked", 4 / 50, [6, 4, 1]),
    ],
)
def test_a_video_by_hand(name, value, counts):
    true, confidence = np.zeros((60, 20, 20), np.uint8), np.zeros((60, 20, 20))
    true[5:10, :5, :5] = true[30:35, 12:, 12:] = 1
    confidence[8:11, :5, :5] = 0.99  # found late, and marked one frame too long
    confidence[30:37, 12:, 12:] = 0.6  # found, but too faint
    confidence[50:53, :5, 12:] = 0.9  # a false alarm
    row = score(name, true, confidence, threshold=0.8)
    assert row[name] == pytest.approx(value)
    assert row[f"{name}/curve"][THRESHOLDS.searchsorted([0, 0.8, 0.95])].tolist() == counts


def test_a_lesion_is_counted_once_however_far_apart_its_frames_lie():
    assert (
        score("lesions-found", np.ones((4, 4, 4), np.uint8), np.ones((4, 4, 4)), 0.5, fps=0.2)["lesions-found/total"]
        == 1
    )


@pytest.mark.parametrize(("between", "count"), [(0.3, 1), (0.1, 2)])
def test_false_alarms_are_counted_as_they_are_listed(between, count):
    follower = LesionFollower([1], threshold=0.5, gap_s=math.inf)
    _, confidence = follower.decide(follower.observe(0, 0, np.array([[[0.9, between, 0.8]]])))
    row = score("false-alarms-a-minute", np.zeros((1, 1, 3), np.uint8), confidence[None], 0.5)
    assert row["false-alarms-a-minute/count"] == len(follower.kept) == count


def test_the_scores_share_one_matching():
    frames = ScoredFrames(torch.ones(1, 1, 4, 4), torch.ones(1, 4, 4), torch.ones(1, dtype=bool))
    with mock.patch("medvid_standard.metrics._lesions.match_pieces", wraps=match_pieces) as matching:
        for name in ("lesions-found", "false-alarms-a-minute", "empty-frames-marked"):
            build_metric(registry().get(MetricSpec, name), (OUTPUT,)).per_frame(frames)
    assert matching.call_count == 1


def test_what_lies_outside_a_sector_is_no_candidate():
    detections = {0: (torch.ones(1, 8, 8), np.eye(3))}
    block = FrameBlock([0], torch.ones(1, 1, 8, 8), torch.eye(3), (8, 8), detections=detections)
    restored = restore_block(block, Adaptation(outline=((0, 0), (3, 0), (3, 7), (0, 7))))
    assert restored.detections[0][0][0].tolist() == restored.classes([0])[0].tolist() == [[1] * 4 + [0] * 4] * 8


def test_a_still_has_false_alarms_but_no_minutes():
    row = score("false-alarms-a-minute", np.zeros((1, 4, 4), np.uint8), np.ones((1, 4, 4)), 0.5)
    assert row["false-alarms-a-minute/count"] == 1
    assert math.isnan(row["false-alarms-a-minute"])


@pytest.mark.parametrize(
    ("drawn", "marked", "found", "false"),
    [
        ("xxxx.xxxx...", "xxxxxxxxx...", 1, 0),
        ("xxxxxxxxx...", "xxxx.xxxx...", 1, 0),
        ("xxxxxxxxxx..", "x...........", 1, 0),
        ("xxxxxxxxxxx.", "x...........", 0, 1),
    ],
)
def test_pieces_match_one_to_one_from_a_tenth_of_overlap(drawn, marked, found, false):
    drawn, marked = (np.array([list(row)]) == "x" for row in (drawn, marked))
    drawn, marked = (np.repeat(each, 4, axis=0) for each in (drawn, marked))
    matches = match_pieces(drawn, marked, marked * 0.9)
    assert (matches.drawn[:, 0].sum(), (matches.candidates[:, 2] == 0).sum()) == (found, false)


def test_the_threshold_rises_only_while_it_removes_false_alarms_and_keeps_the_lesions():
    found = np.array([40, 40, 39, 38, 30])
    assert choose_threshold(found, np.array([9, 5, 2, 1, 0])) == 3
    assert choose_threshold(found, np.array([9, 2, 2, 2, 0])) == 1
    assert choose_threshold(found, np.zeros(5)) == 0
