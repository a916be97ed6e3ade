"""Instants come out as one time each and are scored within a tolerance; rare events are sampled."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment

from medvid.prediction.timelines import make_timelines
from medvid.reports.render.segment_cards import render_cards
from medvid.reports.render.timeline import render_timeline
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.sampling import draw_rare_start, get_window_indices
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.metrics.events import CountError, InstantF1, count_matches

STEPS = OutputSpec(name="steps", task="instants", classes=("background", "strike"))
BOUTS = OutputSpec(name="steps", task="frame_classification", classes=("background", "tremor"))


def mark(true, predicted, fps=50.0):
    labels, found = (np.isin(np.arange(200), frames).astype(int) for frames in (true, predicted))
    return ScoredCase(
        case_id="a",
        group_id="a",
        predicted={"steps": np.eye(2)[found]},
        true={},
        true_frames={"steps": labels.astype(float)},
        fps=fps,
    )


def summarise(kind, output, *cases):
    metric = kind((output,))
    metric.name = "score"
    return metric.summarise(cases)


@pytest.mark.parametrize("spread", [0.3, 1, 6])
def test_a_peak_of_any_width_gives_one_instant_and_a_faint_one_none(spread):
    curve = np.zeros(200)
    for frame, probability in ((40, 1.0), (100, 0.3), (160, 0.9)):
        hill = np.exp(-0.5 * ((np.arange(200) - frame) / spread) ** 2)
        curve += probability * hill / hill.sum()
    found = task_of(STEPS).conclude(np.stack([1 - curve, curve], 1))
    assert np.flatnonzero(found.argmax(1)).tolist() == [40, 160]
    np.testing.assert_allclose(found.sum(1), 1)


def test_a_long_doubt_is_no_instant():
    assert not task_of(STEPS).conclude(np.tile([0.97, 0.03], (100, 1))).argmax(1).any()


def test_close_instants_stay_apart_also_at_the_ends():
    curve = np.array([0.7, 0.25, 0.05, 0.25, 0.5, 0.25, 0.05, 0.25, 0.7])
    assert np.flatnonzero(task_of(STEPS).conclude(np.stack([1 - curve, curve], 1)).argmax(1)).tolist() == [0, 4, 8]


def test_each_tolerance_has_its_score():
    frames = [10, 60, 120], [11, 65, 140]
    found = summarise(InstantF1, STEPS, mark(*frames))
    assert found == pytest.approx({"score": 2 / 3, "score/one-frame": 1 / 3, "score/one-second": 1})
    assert summarise(InstantF1, STEPS, mark(*frames, fps=np.nan))["score/one-second"] == pytest.approx(1 / 3)


@pytest.mark.parametrize("seed", range(5))
def test_matching_equals_the_best_assignment(seed):
    rng = np.random.default_rng(seed)
    true, predicted = (rng.choice(200, count, replace=False) for count in (25, 20))
    is_near = abs(true[:, None] - predicted) <= 5
    best = is_near[linear_sum_assignment(is_near, maximize=True)].sum()
    assert count_matches(mark(true, predicted), STEPS).tolist() == [[best, 20, 25]]


def test_an_instant_in_unlabelled_time_is_not_false():
    case = mark([10], [10, 150])
    case.true_frames["steps"][100:] = np.nan
    assert count_matches(case, STEPS).tolist() == [[1, 1, 1]]


def test_bouts_are_counted_also_in_a_video_without_any():
    assert summarise(CountError, BOUTS, mark([3, 4, 5], [3, 5, 50]), mark([], [7, 8]))["score"] == 1.5


@pytest.mark.parametrize("frames", [[], [25, 100]])
def test_a_timeline_has_one_row_for_each_instant(frames):
    (timeline,) = make_timelines(mark([25], frames), [STEPS], {})
    assert [(row["class"], row["start_s"]) for row in timeline.list_rows()] == [("strike", n / 50) for n in frames]
    assert timeline.totals == {"count/steps/strike": len(frames)}
    assert f"{len(frames)} times" in render_timeline(timeline)
    assert render_cards(timeline).count("<button") == len(frames)


@pytest.mark.parametrize(("frames", "first"), [(60_000, 0), (60_000, 31_000), (60_000, 59_875), (40, 39)])
def test_sampling_finds_five_seconds_in_forty_minutes(frames, first):
    labels, clip, rng = np.zeros(frames), ClipConfig(frames=32, stride=2), np.random.default_rng(0)
    labels[first : first + 125] = 1
    streams = {"video": Source(reader="video")}
    case = Case(case_id="a", group_id="a", frames=frames, streams=streams, frame_targets={"a": tuple(labels)})
    windows = [get_window_indices(draw_rare_start(case, clip, rng), frames, clip) for _ in range(30)]
    assert sum(labels[indices[real]].any() for indices, real in windows) >= 25


@pytest.mark.parametrize("classes", [("background", "tremor"), ("absent", "present")])
def test_a_second_in_forty_minutes_shows_as_one_bout(classes):
    output = replace(BOUTS, classes=classes)
    labels = (np.arange(60_000) // 25 == 1200).astype(int)
    case = replace(mark([], []), predicted={"steps": np.eye(2)[labels]}, true_frames={})
    page = render_timeline(*make_timelines(case, [output], {}), has_lanes=False)
    assert ">1 bout<" in page
    assert page.index("M0 0H1000") < page.index("M500 0H502")
    assert "count-error" in task_of(output).further_metrics(output, [])
