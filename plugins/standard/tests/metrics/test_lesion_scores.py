"""The scores of lesions, and their threshold."""

import itertools
import math
from unittest import mock

import numpy as np
import pytest
import torch

from medvid.components import build_metric
from medvid.evaluation.analysis.withheld import list_withheld_warnings
from medvid.fitting.lesions import LevelCurves, choose_level, choose_threshold
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.lesions.following import THRESHOLDS, LesionFollower
from medvid.prediction.stages.restoring import restore_block
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredFrames
from medvid_core.plugins import registry
from medvid_core.specs import MetricSpec, OutputSpec
from medvid_standard.metrics.lesion_matching import match_components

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
    assert row["false-alarms-a-minute/count"] == len(follower.kept_tracks) == count


def test_the_scores_share_one_matching():
    frames = ScoredFrames(torch.ones(1, 1, 4, 4), torch.ones(1, 4, 4), torch.ones(1, dtype=bool))
    with mock.patch("medvid_standard.metrics.lesion_matching.match_components", wraps=match_components) as matching:
        for name in ("lesions-found", "false-alarms-a-minute", "empty-frames-marked"):
            build_metric(registry().get(MetricSpec, name), (OUTPUT,)).per_frame(frames)
    assert matching.call_count == 1


def test_what_lies_outside_a_sector_is_no_candidate():
    detections = {0: (torch.ones(1, 8, 8), np.eye(3))}
    block = FrameBlock([0], torch.ones(1, 1, 8, 8), torch.eye(3), (8, 8), detections=detections)
    restored = restore_block(block, Adaptation(outline=((0, 0), (3, 0), (3, 7), (0, 7))))
    assert restored.detections[0][0][0].tolist() == restored.classes(0).tolist() == [[1] * 4 + [0] * 4] * 8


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
    matches = match_components(drawn, marked, marked * 0.9)
    assert (matches.annotated[:, 0].sum(), (matches.candidates[:, 2] == 0).sum()) == (found, false)


def test_the_threshold_rises_only_while_it_removes_false_alarms_and_keeps_the_lesions():
    found = np.array([40, 40, 39, 38, 30])
    assert choose_threshold(found, np.array([9, 5, 3, 1, 0])) == 3
    assert choose_threshold(found, np.array([9, 2, 2, 2, 0])) == 1
    assert choose_threshold(found, np.zeros(5)) == 0


def test_the_threshold_gives_up_no_more_lesions_than_it_removes_false_alarms():
    found = np.array([127, 127, 125, 123, 121])
    assert choose_threshold(found, np.array([11, 2, 2, 1, 0])) == 1
    assert choose_threshold(found, np.array([30, 20, 18, 10, 9])) == 3


@pytest.mark.parametrize("seed", range(10))
def test_the_curve_foretells_every_threshold(seed):
    rng = np.random.default_rng(seed)
    true, maps = np.zeros((8, 24, 48), np.uint8), np.zeros((8, 1, 24, 48), np.float32)
    true[2:7, 2:10, 2:20] = true[1:4, 14:22, 26:44] = 1
    for left, top in itertools.product(range(2, 44, 8), (2, 14)):
        peaks = (1 - rng.uniform(0, 0.7) ** 2 * rng.random(8)) * (rng.random(8) < 0.5)
        maps[:, 0, top : top + 8, left : left + rng.integers(2, 7)] = peaks[:, None, None]

    def score_at(threshold, name):
        follower = LesionFollower([1], threshold, gap_s=0.1, level=0.8)
        decided = follower.follow((frame, frame / 10, own, None) for frame, own in enumerate(maps))
        return score(name, true, np.array([scores for _, scores in decided]), max(threshold, 1e-9))

    for name in ("lesions-found", "false-alarms-a-minute", "empty-frames-marked"):
        curve = score_at(0, name)[f"{name}/curve"]
        assert [score_at(THRESHOLDS[place], name)[f"{name}/count"] for place in (3, 9, 14)] == [*curve[[3, 9, 14]]]


def test_the_surest_part_of_a_lesion_is_its_match():
    true, confidence = np.zeros((1, 8, 32), np.uint8), np.zeros((1, 8, 32))
    true[:, :, :30], confidence[:, :, :16], confidence[:, :, 22:30] = 1, 0.7, 0.99
    assert score("lesions-found", true, confidence, 0.5)["lesions-found/curve"][THRESHOLDS.searchsorted(0.9)] == 1


@pytest.mark.parametrize(("side", "speck", "lesions"), [(48, 1, 1), (48, 3, 2), (800, 6, 1), (800, 12, 2)])
def test_specks_are_named_and_are_no_missed_lesions(side, speck, lesions):
    true = np.zeros((1, side, side), np.uint8)
    true[:, : side // 3, : side // 3] = 1
    found = true.astype(float)
    true[:, -speck:, -speck:] = 1
    row = score("lesions-found", true, found, 0.5)
    assert row["lesions-found/total"] == lesions
    assert sum("stray pixels" in line for line in list_withheld_warnings([row])) == 2 - lesions


def test_healthy_frames_keep_only_a_few_numbers():
    frames = ScoredFrames(torch.zeros(16, 1, 8, 8), torch.zeros(16, 8, 8), torch.ones(16, dtype=bool))
    names = ("lesions-found", "false-alarms-a-minute", "empty-frames-marked")
    columns = [build_metric(registry().get(MetricSpec, name), (OUTPUT,)).per_frame(frames) for name in names]
    assert sum(column.numel() for own in columns for column in own.values()) <= 8 * 16


def test_the_level_removes_false_pieces_as_long_as_the_dice_stays():
    true, maps = torch.zeros(3, 8, 8), torch.zeros(3, 1, 8, 8)
    true[:2, :4], maps[0, 0, :4], maps[1, 0, :4], maps[2, 0, :4] = 1, 0.99, 0.9, 0.7
    frames = ScoredFrames(maps, true, torch.ones(3, dtype=bool))
    metric = LevelCurves((OUTPUT,))
    dice, false, _ = metric.per_case({"levels": metric.per_frame(frames)["levels"].numpy()})["levels/curve"]
    places = THRESHOLDS.searchsorted([0, 0.8, 0.95])
    assert (dice[places].tolist(), false[places].tolist()) == ([1, 1, 0.5], [1, 0, 0])
    assert choose_level(dice, false) == THRESHOLDS.searchsorted(0.7)
