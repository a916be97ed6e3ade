"""The trivial baselines, against values worked out by hand."""

import numpy as np
import pytest
import torch
from PIL import Image

from medvid import open_dataset
from medvid.statistics.mixed_model import fit_mixed_model
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_standard.baselines.history import carry_forward, mixed_model, trend
from medvid_standard.baselines.trivial import constant, find_best_threshold, fit_constant_mask

NAN = float("nan")


def case(name: object, **known) -> Case:
    return Case(case_id=str(name), group_id=str(name), frames=4, streams={}, **known)


def constant_answer(task: str, classes: int, targets=(), frame_targets=()) -> torch.Tensor:
    """The raw answer of the constant predictor to a batch of two clips of three frames."""
    output = OutputSpec(name="y", task=task, classes=tuple("abcd"[:classes]))
    cases = [case(number, targets={"y": value}) for number, value in enumerate(targets)]
    cases += [case(number, frame_targets={"y": values}) for number, values in enumerate(frame_targets)]
    return constant([*cases, case("unknown")], (), [output], ClipConfig())({"video": torch.zeros(2, 3, 3, 8, 8)})["y"]


@pytest.mark.parametrize(
    ("found", "wanted"),
    [
        pytest.param(
            lambda: constant_answer("classification", 3, (0, 0, 1, 0)).softmax(1), [0.75, 0.25, 0], id="classes"
        ),
        pytest.param(
            lambda: constant_answer("multilabel", 2, ((1.0, 0.0), (1.0, 1.0), (0.0, NAN), (1.0, 0.0))).sigmoid(),
            [3 / 4, 1 / 3],
            id="labels, one unknown",
        ),
        pytest.param(lambda: constant_answer("ordinal", 4, (0, 1, 3, 1)).sigmoid(), [3 / 4, 1 / 4, 1 / 4], id="grades"),
        pytest.param(
            lambda: constant_answer("regression", 2, ((1.0, 10.0), (3.0, NAN), (5.0, 20.0))),
            [3, 15],
            id="numbers, one unknown",
        ),
        pytest.param(
            lambda: constant_answer("frame_classification", 2, frame_targets=((0, 0, 1, NAN), (0, 0, 0, 1))).softmax(2),
            [[5 / 7, 2 / 7]] * 3,
            id="classes of frames",
        ),
        pytest.param(lambda: constant_answer("anomaly", 1, (0, 1)), [0, 0, 0], id="anomalies"),
    ],
)
def test_the_constant_answer(found, wanted):
    """The share of each class among the known, or the mean; the same for both clips."""
    torch.testing.assert_close(found(), torch.tensor([wanted] * 2).float(), atol=1e-5, rtol=0)


def test_the_constant_region_has_the_largest_expected_dice():
    """12 pixels that a wandering target covers 4 times in 10: with them 2 · 4.8 / (12 + 4.81); one less is worse."""
    frequency = torch.zeros(10, 10)
    frequency[4:6, 2:8] = 0.4
    frequency[0, 0] = 0.01
    assert find_best_threshold(frequency) == pytest.approx(0.4)


@pytest.mark.parametrize("crop", ["none", "mask"])
def test_the_constant_mask_lies_where_the_clips_show_it(vtus, crop):
    """A target that goes down by a row per frame, in five frames: the rows it covers at least three times.

    Dice of the rows covered n times or more: 16 rows of 16 expected; n = 5: 2·12/28, 4: 2·13.6/30, 3: 2·14.8/32,
    2: 2·15.6/34, 1: 2·16/36.
    """
    root = vtus(cases=(("Train", "a"),))
    inside = np.zeros((36, 40), np.uint8)
    inside[4:34, 6:30] = 255
    Image.fromarray(inside).save(root / "Train" / "a" / "fan.png")
    index = open_dataset(root)
    size = (30, 24) if crop == "mask" else (36, 40)
    found = fit_constant_mask(index.cases, index.outputs[0], ClipConfig(size=size, fan_crop=crop))
    wanted = torch.zeros(1, 36, 40)
    wanted[0, 10:26, 10:28] = 1
    assert torch.equal(found > 0, (wanted[:, 4:34, 6:30] if crop == "mask" else wanted) > 0)


def courses():
    """Drawn measurements of 40 patients at 1 to 5 visits."""
    rng = np.random.default_rng(0)
    for _ in range(40):
        visits = int(rng.integers(1, 6))
        days = np.cumsum(rng.uniform(80, 270, visits)) - 80
        level, slope = rng.normal([60, -0.011], [9, 0.02])
        values = level + slope * days + rng.normal(0, 4, visits)
        yield [(round(float(day), 1), round(float(value), 1)) for day, value in zip(days, values, strict=True)]


def test_the_mixed_model_is_that_of_statsmodels():
    """As statsmodels 0.14 fits them (MixedLM with random levels and slopes, REML), whatever the unit of time."""
    fitted = fit_mixed_model(list(courses()))
    assert fitted.mean == pytest.approx([60.32349, -0.0160482], rel=1e-4)
    assert fitted.effects_covariance == pytest.approx(
        np.array([[85.4451, 0.0322716], [0.0322716, 3.152386e-4]]), rel=1e-3
    )
    assert fitted.noise_variance == pytest.approx(18.43368, rel=1e-4)
    seconds = fit_mixed_model([[(86_400 * day, value) for day, value in course] for course in courses()])
    course = [(0.0, 60.0), (180.0, 50.0)]
    ahead = seconds.forecast([(86_400 * day, value) for day, value in course], 86_400 * 400)
    assert fitted.forecast(course, 400) == pytest.approx(ahead, rel=1e-3)
    assert fit_mixed_model(list(courses())[:9]) is None


@pytest.mark.parametrize("seed", range(4))
def test_the_mixed_model_of_patients_who_follow_straight_lines(seed):
    rng = np.random.default_rng(seed)
    lines = [rng.normal([60, -5], [9, 4]) for _ in range(30)]
    fitted = fit_mixed_model([[(t, round(float(a + b * t), 1)) for t in range(5)] for a, b in lines])
    assert fitted.forecast([(0, 50), (1, 45), (2, 40)], 4) == pytest.approx(30, abs=0.3)


@pytest.mark.slow
def test_the_mixed_model_foresees_better_than_the_last_value():
    index = open_dataset("motion-phantom", question="progression", patients=400)
    training, scored, name = index.cases[:200], index.cases[200:], index.outputs[0].name
    errors = []
    for build in (carry_forward, mixed_model):
        baseline = build(training, scored, index.outputs, ClipConfig())
        errors.append(np.mean([abs(float(baseline.answer(case)[name]) - case.targets[name]) for case in scored]))
    assert errors[1] < 0.93 * errors[0]
    assert mixed_model(training[:5], scored, index.outputs, ClipConfig()) is None


def test_what_earlier_visits_foresee():
    """Carried forward: the last value. Trend: the line of least squares, which for three visits misses all of them."""
    output = OutputSpec(name="ef", task="regression", classes=("ef",))
    histories = {
        ((0.0, 60.0), (10.0, 50.0), (20.0, 46.0)): (46.0, 38.0),  # 52 - 0.7 (t - 10) at t = 30
        ((0.0, 40.0), (10.0, 45.0)): (45.0, 55.0),
        ((0.0, 30.0),): (30.0, 30.0),
    }
    for history, wanted in histories.items():
        known = case("known", visit_time="30", history={"ef": history})
        found = [build((), [known], [output], ClipConfig()) for build in (carry_forward, trend)]
        assert [float(baseline.answer(known)["ef"]) for baseline in found] == pytest.approx(wanted)
    assert carry_forward((), [known, case("new")], [output], ClipConfig()) is None
