"""The warning on a slope names the fault that the predictions have, and its examples show that fault."""

import re

import numpy as np
import pytest

from medvid.evaluation.analysis.measurements import analyse_measurements
from medvid.reports.measurements import measurement_warnings
from medvid_core import OutputSpec

from .simulated import draw_noise, draw_patients, rate


def warn(patients, **pairs):
    """Return the warnings as one text, given the true and the predicted values of each number."""
    rows = [{"group_id": f"p{patient}"} for patient in patients]
    for name, (true, predicted) in pairs.items():
        for row, *values in zip(rows, true, predicted, strict=True):
            row |= dict(zip((f"true/{name}", f"predicted/{name}"), values, strict=True))
    outputs = [OutputSpec(name=name, task="regression", classes=(name,)) for name in pairs]
    return " ".join(measurement_warnings(analyse_measurements(rows, outputs)))


def simulate(random, count, slope, bias=0, numbers=1):
    patients = draw_patients(random, count)
    truths = {f"n{number}": 12 * draw_noise(random, patients) for number in range(numbers)}
    errors = {name: bias + 5 * draw_noise(random, patients) for name in truths}
    return warn(patients, **{name: (52 + true, 52 + slope * true + errors[name]) for name, true in truths.items()})


@pytest.mark.parametrize("count", [2, 5, 20, 60])
@pytest.mark.parametrize(("bias", "numbers"), [(0, 1), (-9, 1), (0, 6)])
def test_a_faithful_slope_is_rarely_warned_of(count, bias, numbers):
    assert rate(lambda random: simulate(random, count, 1, bias, numbers), 60) <= 0.1


@pytest.mark.parametrize(
    ("slope", "bias", "claim"),
    [
        (0.5, 0, "extremes are pulled to the mean"),
        (0, 0, "extremes are pulled to the mean"),
        (0.7, -9, "predictions rise less than the true value"),
        (0.7, 9, "predictions rise less than the true value"),
        (-1, 0, "predictions fall as the true value rises"),
    ],
)
def test_a_fault_is_found_and_named(slope, bias, claim):
    assert rate(lambda random: claim in simulate(random, 60, slope, bias), 40) >= 0.9


def test_the_examples_support_the_claim():
    """At any scale, with skewed and tied truths, missing predictions, and any slope and bias."""
    claims = set()
    for seed in range(500):
        random = np.random.default_rng(seed)
        patients = draw_patients(random, random.integers(2, 50))
        true = random.choice([np.asarray, np.exp, np.round, np.sign])(draw_noise(random, patients))
        predicted = random.uniform(-1.2, 1.2) * true + random.normal(0, 0.5) + 0.3 * draw_noise(random, patients)
        predicted[random.random(len(true)) < 0.1] = np.nan
        offset, scale = random.choice([0, -50, 10_000]), 10.0 ** random.integers(-3, 4)
        text = warn(patients, x=(scale * (offset + true), scale * (offset + predicted)))
        if "True values" not in text:
            continue
        numbers = [float(number) for number in re.findall(r"-?\d+(?:\.\d+)?(?:e[-+]\d+)?", text)]
        low, at_low, high, at_high = numbers[-4:]
        claims.add(claim := re.search("pulled|fall|rise less", text)[0])
        assert at_high - at_low < (0 if claim == "fall" else high - low), text
        if claim == "pulled":
            mean = numbers[0]
            assert abs(at_low - mean) < mean - low, text
            assert abs(at_high - mean) < high - mean, text
    assert len(claims) == 3


def test_many_cases_of_two_patients_prove_nothing():
    true = np.linspace(20, 80, 100)
    assert not warn(np.arange(100) // 50, x=(true, np.full(100, 50.0)))
