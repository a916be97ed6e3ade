"""What is said about a walk is true of seeded walkers, whose joints jitter as those of a pose network do."""

import importlib.util
from pathlib import Path

import numpy as np
import pytest

from medvid_two_stream.preprocess.assessment import _Person, _warn_of_others
from medvid_two_stream.walk.measures import FrameTimes, explain_no_walk, measure_walk
from medvid_two_stream.walk.steps import find_steps

_SPEC = importlib.util.spec_from_file_location("two_stream_walkers", Path(__file__).with_name("walkers.py"))
walkers = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(walkers)

TIMES_S = np.arange(0, 8, 1 / 25)


@pytest.mark.parametrize("heading_deg", [0, 40, 90, -90])
@pytest.mark.parametrize("cycles_s", [(0.9, 1.4), (1.7, 2.4)], ids=["usual", "slow"])
def test_a_steady_walk_gets_no_finding_and_only_its_view_withholds_an_angle(heading_deg, cycles_s):
    for seed in range(8):
        random = np.random.default_rng(seed)
        joints = walkers.film(walkers.stride(TIMES_S, random.uniform(*cycles_s), random.uniform(0, 0.04)), heading_deg)
        joints[..., 0] += np.sin(np.radians(heading_deg)) * 100 * TIMES_S[:, None]
        joints += random.normal(0, 2, joints.shape)
        joints[random.random(len(joints)) < 0.05] = np.nan
        walk = find_steps(TIMES_S, joints, np.ones(joints.shape[:2]))
        measured = measure_walk(walk, range(len(TIMES_S)))
        values = {value.name: value for value in measured.values}
        assert not measured.findings
        assert not explain_no_walk(walk)
        assert not values["step_time_asymmetry"].withheld
        assert not values["trunk_lean"].caution
        assert not any("slopes" in caveat for caveat in values["trunk_lean"].caveats)
        assert bool(values["trunk_lean"].withheld) == (abs(heading_deg) != 90)
        assert bool(values["trunk_sway"].withheld) == (heading_deg != 0)


def film_person(random, span_s, walks):
    joints = walkers.stride(TIMES_S, random.uniform(0.9, 1.3)) if walks else walkers.stand(len(TIMES_S))
    joints = walkers.film(joints) + random.normal(0, 1.5, (len(TIMES_S), 17, 2))
    is_seen = (span_s[0] <= TIMES_S) & (span_s[1] > TIMES_S)
    joints[~is_seen] = np.nan
    sighting = {"places": np.flatnonzero(is_seen).tolist(), "joints": joints[is_seen]}
    return _Person(sighting, find_steps(TIMES_S, joints, np.ones(joints.shape[:2])))


@pytest.mark.parametrize(
    ("patient_walks", "span_s", "walks", "words"),
    [
        (True, (1, 6), True, "Several people walk: another one from 1.0 to 6.0 s"),
        (True, (5, 8), True, "The walk from 5.0 to 8.0 s may be another person's"),
        (True, (0, 8), False, ""),
        (True, (2, 2.5), True, ""),
        (False, (0, 8), False, "may be the patient"),
    ],
    ids=["beside", "afterwards", "a bystander", "a glimpse", "both stand"],
)
def test_another_person_gets_a_caution_only_if_it_may_be_the_patient(patient_walks, span_s, walks, words):
    clock = FrameTimes(TIMES_S, range(len(TIMES_S)), is_timed=True)
    for seed in range(8):
        random = np.random.default_rng(seed)
        patient = film_person(random, (0, 4), patient_walks)
        cautions = _warn_of_others(patient, [film_person(random, span_s, walks)], clock)
        assert [words in caution for caution in cautions] == [True] * bool(words)
