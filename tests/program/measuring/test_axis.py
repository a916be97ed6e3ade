"""Faults of the wall leave the ventricle's axis alone, and what is no whole beat gives no value."""

import math

import numpy as np
import pytest
from scipy import ndimage

from medvid.measuring import gate
from medvid.measuring.base_direction import ImagingSector
from medvid.measuring.beat import find_beat
from medvid.measuring.curve_shape import beat_obstacle
from medvid.measuring.heart import measure_ventricle
from medvid.measuring.mask_quality import ClassQuality, Quality
from medvid.measuring.reasons import Reason
from medvid.measuring.surroundings import find_frame_surroundings, make_surroundings_finder
from medvid.measuring.ventricle import Surroundings, find_landmarks
from medvid.prediction.measures import measure_builtin
from medvid_core import Case, OutputSpec, PredictedMasks
from medvid_standard.phantoms.heart import volume_curve

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo", "la"))
ROWS, COLUMNS = np.indices((128, 128))
ENDS = {"ed_frame": "0", "es_frame": "1"}
SHARES = 1 - 0.55 * (1 - np.cos(2 * np.pi * (np.arange(16) - 3) / 12)) / 2
"""The volumes of a beat with an ejection fraction of 55 %, from frame 3 to frame 9."""


def draw(share=1.0, angle=0.0, valve="open", length=76, width=46):
    """Return half an ellipsoid in its wall. The middle of its base lies 30 pixels from the centre, at this angle."""
    places = (ROWS - 64 + 1j * (COLUMNS - 64)) * np.exp(-1j * angle) - 30
    is_basal = places.real > 0
    cavity = ~is_basal & (np.hypot(places.real / length / share**0.2, 2 * places.imag / width / share**0.4) < 1)
    wall = ndimage.binary_dilation(cavity, iterations=5) & (~is_basal | (valve == "closed"))
    atrium = is_basal & (abs(places - 9) < 19) & (valve == "atrium")
    return np.select([cavity, wall, atrium], [1, 2, 3]).astype(np.uint8)


def spoil(mask, rng):
    """Return a copy with a gap anywhere in the wall, and a speck of atrium anywhere on the outline."""
    cavity = mask == 1
    gap, speck = rng.choice(np.argwhere(cavity & ~ndimage.binary_erosion(cavity)), 2)
    mask = mask.copy()
    mask[(np.hypot(ROWS - gap[0], COLUMNS - gap[1]) < rng.uniform(8, 22)) & (mask == 2)] = 0
    mask[(np.hypot(ROWS - speck[0], COLUMNS - speck[1]) < 3) & ~cavity] = 3
    return mask


def make_case(frames, **fields):
    usual = {"case_id": "a", "group_id": "a", "streams": {}, "fps": 15.0, "spacing": (1.0, 1.0), "view": "A4C"}
    return Case(frames=frames, **usual | fields)


def measure(masks, **fields):
    return measure_ventricle(
        PredictedMasks(case=make_case(len(masks), **fields), output=OUTPUT, read=masks.__getitem__)
    )


def find_base(mask, around):
    return find_landmarks(mask == 1, (1, 1), around)[0].mean(0)


@pytest.mark.parametrize("valve", ["open", "closed", "atrium"])
@pytest.mark.parametrize("shares", [SHARES, SHARES[[3, 9]]], ids=["cine", "two frames"])
@pytest.mark.parametrize("seed", range(3))
def test_gaps_and_specks_change_no_value(seed, shares, valve):
    rng = np.random.default_rng(seed)
    angle = rng.uniform(0, 2 * np.pi)
    masks = [draw(share, angle, valve) for share in shares]
    metadata = ENDS if len(shares) == 2 else {}
    sound = measure(masks, metadata=metadata).columns
    found = measure([spoil(mask, rng) for mask in masks], metadata=metadata).columns
    assert found["ejection_fraction_percent"] == pytest.approx(55, abs=2)
    assert found["edv_ml"] == pytest.approx(math.pi / 6 * 76 * 46**2 / 1000, rel=0.03)
    assert found["longitudinal_strain_percent"] == pytest.approx(sound["longitudinal_strain_percent"], abs=1.5)
    assert found.get("la_volume_ml", 0) == pytest.approx(sound.get("la_volume_ml", 0), rel=0.05)


@pytest.mark.parametrize("valve", ["open", "closed", "atrium"])
def test_a_single_frame_keeps_its_base(valve):
    rng = np.random.default_rng(0)
    for angle in rng.uniform(0, 2 * np.pi, 20):
        mask = spoil(draw(1, angle, valve), rng)
        base = 64 + 30 * np.array([math.cos(angle), math.sin(angle)])
        assert find_base(mask, find_frame_surroundings(mask, OUTPUT, None)) == pytest.approx(base, abs=4)


def test_the_other_frames_overrule_an_atrium_at_the_side():
    masks = [draw() for _ in range(5)]
    masks[2][(masks[2] != 1) & (COLUMNS > 70) & (abs(ROWS - 66) < 26)] = 3
    assert abs(find_frame_surroundings(masks[2], OUTPUT, None).towards_base[1]) > 0.7
    around = make_surroundings_finder(masks.__getitem__, range(5), OUTPUT, None, 1.0)(2)
    assert find_base(masks[2], around) == pytest.approx((94, 64), abs=2)


def test_a_round_ventricle_has_its_base_far_from_the_probe():
    mask = draw(valve="closed", length=58, width=64)
    mask[(mask == 2) & (COLUMNS > 80) & (ROWS < 85)] = 0
    sector = ImagingSector(mask.size, np.zeros(mask.shape, bool), np.array([1.0, 0.0]))
    assert find_base(mask, find_frame_surroundings(mask, OUTPUT, sector)) == pytest.approx((94, 64), abs=2)


def test_each_stretch_has_its_own_axis():
    masks = [*(draw(share, np.pi / 2) for share in SHARES), *[draw()] * 20]
    estimate = ClassQuality((0.9,) * len(masks), ("",) * len(masks), (len(SHARES),))
    found = gate.measure_cavity(make_case(36), masks.__getitem__, 1, "", Quality(0.9, "", (estimate,)), output=OUTPUT)
    assert found.function.edv.value == pytest.approx(math.pi / 6 * 76 * 46**2 / 1000, rel=0.03)


def test_a_beat_that_only_the_axis_makes_is_contradicted_by_the_areas():
    def survey(frame):
        return Surroundings(np.array([0.0, 1.0] if frame == 0 else [1.0, 0.0]))

    masks = [draw(share) == 1 for share in (1, 0.9)]
    found = gate.measure_lv_function(make_case(2, metadata=ENDS), masks.__getitem__, get_surroundings=survey)
    assert found.function.ef.reason == Reason.AREAS


def test_a_spur_that_lengthens_the_axis_leaves_a_beat_of_a_cine_alone():
    masks = [draw(share, length=60) == 1 for share in SHARES]
    masks[3][:40, 64] = True
    assert find_beat(masks, (1, 1), 1.0).ejection_fractions == pytest.approx([55], abs=3)


@pytest.mark.parametrize("fps", [8.0, 15.0, None])
@pytest.mark.parametrize("dip", [[0.45], [0.72, 0.45, 0.72], [0.45] * 4], ids=["one frame", "two steps", "collapse"])
def test_a_beat_of_two_frames_gives_no_value(dip, fps):
    found = measure([draw(share) for share in [0.8, 0.9, 1, *dip, 1, 0.9]], fps=fps)
    assert "ejection_fraction_percent" not in found.columns
    assert not found.events


def test_named_frames_of_a_whole_cine_are_no_neighbours():
    masks = [draw(share) for share in SHARES]
    assert measure(masks, metadata={"ed_frame": "5", "es_frame": "6"}).values[0].withheld == Reason.BRIEF
    assert measure(masks, metadata={"ed_frame": "3", "es_frame": "9"}).values[0].value == pytest.approx(55, abs=2)


@pytest.mark.parametrize("rate", [40, 70, 120])
def test_no_part_of_a_beat_passes_for_a_whole_one(rate):
    period = round(1800 / rate)
    volumes = 45 + 55 * volume_curve(np.arange(2 * period) / 30, rate)
    for start in range(period):
        for stop in range(start + 5, start + period):
            clip = volumes[start:stop]
            if not beat_obstacle(clip, (len(clip) - 1) / 30):
                assert 100 * np.ptp(clip) / clip.max() == pytest.approx(55, abs=3)


def test_a_first_beat_that_has_begun_before_the_clip_is_left_out():
    shares = 1 - 0.55 * (1 - np.cos(2 * np.pi * np.arange(3, 70) / 24)) / 2
    drawn = {share: draw(share) for share in set(shares.round(3))}
    found = measure([drawn[share] for share in shares.round(3)], fps=30.0)
    assert [beat.row["ejection_fraction_percent"] for beat in found.events] == pytest.approx([55, 55], abs=1.5)


def test_areas_stay_in_pixels_if_the_picture_changes():
    quality = Quality(0.9, "", (ClassQuality((0.9,) * 4, ("",) * 4, (2,)),) * 3)
    found = measure_builtin(
        PredictedMasks(case=make_case(4), output=OUTPUT, read=lambda frame: draw(), quality=quality)
    )
    assert (found.values[0].name, found.values[0].withheld) == ("pixel", Reason.CHANGED)
