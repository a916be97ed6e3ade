"""Validation patients weigh a linear probe against the network beside it."""

from types import SimpleNamespace

import numpy as np
import pytest

from medvid.fitting.probe_blend import VideoFeatures, weigh_appearance_and_motion
from medvid.fitting.ridge import RidgeFit
from medvid_core import OutputSpec

LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))


@pytest.mark.parametrize(("patients", "is_useful", "share"), [(6, True, 0.5), (8, True, 1.0), (6, False, 1.0)])
def test_few_patients_take_at_most_half_of_the_answer_from_a_useful_probe(patients, is_useful, share):
    cases = [SimpleNamespace(case_id=f"v{n}", group_id=f"p{n}", targets={"label": n % 2}) for n in range(patients)]
    judges = [VideoFeatures(case, np.zeros(3), {"label": 3 * np.eye(2)[case.targets["label"]]}) for case in cases]
    undecided = RidgeFit(np.zeros((2, 3)), np.zeros(2), np.zeros(patients), np.zeros((patients, 2)))
    assert weigh_appearance_and_motion(LABEL, undecided, is_useful, judges, None)[0] == share
