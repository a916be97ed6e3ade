"""The cautions about a heart, and the reasons for which its values are withheld, are true of seeded cines."""

import functools
import math

import numpy as np
import pytest
from scipy import ndimage

from medvid.measuring import beat
from medvid.measuring.heart import measure_ventricle
from medvid.measuring.mask_quality import ClassQuality, Quality
from medvid.measuring.reasons import Reason
from medvid_core import Case, OutputSpec, PredictedMasks
from medvid_standard.phantoms.heart import volume_curve

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("lv",))
ROWS, COLUMNS = np.indices((80, 48))


@functools.cache
def draw(volume):
    width = 14 * (volume / 120) ** (1 / 3)
    return np.uint8(np.hypot((COLUMNS - 24) / width, (ROWS - 40) / (2 * width)) < 1)


@pytest.fixture(autouse=True, scope="module")
def outline_each_mask_once():
    outlines = {}
    outline = beat.measure_outline

    def recall(mask, *arguments):
        key = mask.tobytes()
        if key not in outlines:
            outlines[key] = outline(mask, *arguments)
        return outlines[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(beat, "measure_outline", recall)
        yield


def simulate(random, rate, fps, beats):
    """Return the volumes of a regular heart, as outlines that wobble by 1.5 % give them."""
    times_s = np.arange(0, beats * 60 / rate, 1 / fps) + random.random()
    wobble = ndimage.gaussian_filter1d(random.normal(size=len(times_s)), 0.7)
    return (55 + 65 * volume_curve(times_s, rate)) * (1 + 0.015 * wobble / wobble.std())


def measure(volumes, fps, doubted=(), spoil=lambda mask: mask):
    case = Case(case_id="a", group_id="a", frames=len(volumes), streams={}, fps=fps, spacing=(1.6, 1.6), view="A4C")
    doubts = tuple("it is doubted" if frame in doubted else "" for frame in range(len(volumes)))
    quality = Quality(0.9, classes=(ClassQuality((0.9,) * len(volumes), doubts),))
    masks = [spoil(draw(2 * round(volume / 2))) for volume in volumes]
    measured = measure_ventricle(PredictedMasks(case=case, output=OUTPUT, read=masks.__getitem__, quality=quality))
    return {value.name: value for value in measured.values}


@pytest.mark.parametrize("hidden_beats", [0, 0.3, 0.6, 1, 1.3])
def test_doubted_frames_make_a_regular_heart_neither_slow_nor_irregular(hidden_beats):
    given = 0
    for seed in range(12):
        random = np.random.default_rng(seed)
        rate = random.uniform(55, 110)
        volumes = simulate(random, rate, 25, random.uniform(3.5, 6))
        length = round(hidden_beats * 60 / rate * 25)
        start = random.integers(len(volumes) - length)
        heart_rate = measure(volumes, 25, range(start, start + length))["heart_rate"]
        if heart_rate.withheld:
            assert hidden_beats
            assert heart_rate.withheld.startswith("it needs two beats")
        else:
            assert (heart_rate.value, heart_rate.caution) == (pytest.approx(rate, rel=0.12), "")
            given += 1
    assert given >= 8


def contract(lengths_s, fps=25):
    """Return the volumes of beats of these lengths, each with a systole of 0.3 s."""
    phases = [np.interp(np.arange(0, length_s, 1 / fps), [0, 0.3, 0.6], [0, math.pi, 0]) for length_s in lengths_s]
    return 90 + 30 * np.cos(np.concatenate([[0] * 3, *phases]))


@pytest.mark.parametrize(
    ("lengths_s", "words"),
    [
        ([0.8, 1.0, 0.7, 0.9, 0.8], ""),
        ([0.8, 1.6, 0.8, 0.8, 0.8], "the rhythm is irregular"),
        ([1.1] * 5, ""),
        ([1.4] * 5, "every second beat"),
        ([2.2] * 5, "less than 30 times"),
    ],
)
@pytest.mark.parametrize("loses_a_beat", [False, True])
def test_the_caution_of_a_heart_rate_fits_the_rhythm(lengths_s, words, loses_a_beat):
    volumes = contract([*lengths_s, lengths_s[0]])
    systole = 3 + round(25 * (sum(lengths_s[:4]) + 0.3))
    caution = measure(volumes, 25, range(systole - 3, systole + 4) if loses_a_beat else ())["heart_rate"].caution
    assert words in caution if words else not caution


@pytest.mark.parametrize(("rate", "fps"), [(105, 10), (130, 15), (160, 15)])
def test_a_low_frame_rate_is_not_blamed_on_the_heart(rate, fps):
    for seed in range(5):
        random = np.random.default_rng(seed)
        assert measure(simulate(random, rate, fps, 6), fps)["ejection_fraction"].withheld == Reason.COARSE
        assert measure(simulate(random, rate, 50, 3), 50)["ejection_fraction"].value == pytest.approx(54, abs=4)


@pytest.mark.parametrize("fps", [10, 25])
def test_breathing_is_not_blamed_on_the_frame_rate(fps):
    volumes = 100 + 20 * np.cos(2 * math.pi * np.arange(0, 12, 1 / fps) / 6)
    assert measure(volumes, fps)["ejection_fraction"].withheld == Reason.NO_BEAT


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (np.zeros_like, Reason.MISSING),
        (lambda mask: mask * (ROWS != 40), Reason.PIECES),
        (lambda mask: mask | (ROWS + COLUMNS < 5), ""),
        (lambda mask: mask[:, 16:], Reason.CUT),
        (lambda mask: mask[:, 8:], ""),
        (lambda mask: draw(100), Reason.STILL),
    ],
    ids=["missing", "halved", "with a speck", "cut off", "near the border", "still"],
)
def test_the_reason_names_the_flaw_of_the_masks(spoil, reason):
    for seed in range(3):
        volumes = simulate(np.random.default_rng(seed), 70, 25, 2.5)
        assert measure(volumes, 25, spoil=spoil)["ejection_fraction"].withheld == reason
