"""Cautions about a video's rate, length and frames, and about units and pooling, appear exactly where they hold."""

from dataclasses import replace

import numpy as np
import pytest

import medvid
from medvid.evaluation.mapping.units import NumberValues, find_unit_conversion
from medvid.prediction.adapting.unusable import list_input_warnings
from medvid.prediction.arrays import as_case
from medvid.prediction.frame_rates import note_frame_rate_mismatch
from medvid.prediction.out_of_distribution import summarise_length, warn_of_length
from medvid.prediction.studies import StudyConfig, warn_of_other_views, warn_of_pooling_choice
from medvid_core import Case

from .simulated import LABEL, NUMBER, rate


@pytest.fixture(scope="module")
def info():
    return replace(medvid.create_model("cnn-mamba", outputs=[NUMBER], preset="tiny").medvid, frames=8, stride=1)


def make_case(name="a", **fields):
    return Case(**{"case_id": name, "group_id": name, "frames": 50, "streams": {}, **fields})


@pytest.mark.parametrize(
    ("fps", "adapts", "is_far"),
    [(25, False, False), (60, False, False), (200, False, True), (200, True, False), (5, False, True), (5, True, True)],
)
def test_a_frame_rate_is_far_from_those_of_training(info, fps, adapts, is_far):
    notes = note_frame_rate_mismatch(
        replace(info, fps=(25.0, 50.0)), [make_case("usual", fps=30.0), make_case(fps=fps)], adapts
    )
    assert [f"25 to 50 fps, far from the rate of a ({fps})" in note for note in notes] == [True] * is_far


@pytest.mark.parametrize(("factor", "fps", "least", "most"), [(1, 30, 0, 0.02), (1, 120, 0, 0.02), (8, 30, 0.9, 1)])
def test_a_video_is_long_by_its_seconds(info, factor, fps, least, most):
    def draw(random, fps, factor=1):
        return make_case(frames=round(factor * fps * random.lognormal(1, 0.3)), fps=fps)

    def is_cautioned(random):
        longest = summarise_length(info, [draw(random, 30) for _ in range(30)])
        trained = replace(info, pictures=replace(info.pictures, longest=longest))
        return list(warn_of_length(trained, draw(random, fps, factor)))

    assert least <= rate(is_cautioned) <= most


@pytest.mark.parametrize(
    ("brightest", "black", "words"),
    [
        (255, slice(0), ""),
        (12, slice(0), ""),
        (255, slice(10), "Some frames are black"),
        (255, slice(5, 40), "Most frames are black"),
        (255, slice(40), "The frames are black"),
    ],
)
def test_dark_frames_are_not_called_black(info, brightest, black, words):
    frames = np.random.default_rng(0).integers(0, brightest + 1, (40, 24, 32), np.uint8)
    frames[black] = 0
    with as_case(frames) as video:
        assert [words in caution for caution in list_input_warnings(info, video, False)] == [True] * bool(words)


@pytest.mark.parametrize(("shape", "is_said"), [((20, 48, 64), False), ((200, 64, 48), False), ((64, 64, 20), True)])
def test_the_time_axis_may_be_the_last(info, shape, is_said):
    with as_case(np.random.default_rng(0).integers(0, 256, shape, np.uint8)[:, None]) as video:
        assert any("Its axes may be" in caution for caution in list_input_warnings(info, video, False)) == is_said


@pytest.mark.parametrize(("factor", "least", "most"), [(1, 0, 0), (2, 0, 0), (10, 0.95, 1), (0.1, 0.95, 1)])
def test_numbers_without_a_unit_are_doubted_if_their_size_is_another(factor, least, most):
    def is_doubted(random):
        values = factor * 20 * random.lognormal(0, 0.4, 5)
        data = NumberValues("data", "gap", {str(number): (value, "") for number, value in enumerate(values)})
        factors, notes = find_unit_conversion(NumberValues("model", "gap", {"": (21.0, "")}), data, str)
        assert not factors
        assert all(f"averages {values.mean():.3g} here, but 21 in training" in note for note in notes)
        return notes

    assert least <= rate(is_doubted) <= most


@pytest.mark.parametrize(("views", "count"), [(("A4C", "a2c"), 0), (("a4c", "plax"), 1), (("", "plax"), 2)])
def test_videos_of_other_views_are_counted(views, count):
    cases = [make_case(str(number), view=view) for number, view in enumerate(views)]
    notes = warn_of_other_views({"views": ["a4c", "A2C"]}, cases)
    assert [f"{count} video(s) name no such view" in note for note in notes] == [True] * bool(count)


@pytest.mark.parametrize(("labels", "is_said"), [((0, 0, 1, 1), False), ((0, 0, 0, 1), True)])
def test_the_videos_of_a_study_differ_in_their_label(labels, is_said):
    cases = [
        make_case(str(number), group_id=study, study_id=study, targets={"label": label})
        for number, (study, label) in enumerate(zip("sstt", labels, strict=True))
    ]
    notes = warn_of_pooling_choice(StudyConfig(), cases, [LABEL])
    assert ["study t differ in label" in note for note in notes] == [True] * is_said
