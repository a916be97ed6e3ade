"""A jackknife t-test of an improvement in any metric, for few patients.

A permutation test over G patients cannot give a p-value below 2^-G, however large the effect. Student's test can.
"""

import math
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
from scipy import special

from medvid.statistics.permutation import ROUNDING_TOLERANCE
from medvid_core.arrays import Integers


def compute_gain_p_value(patients: npt.ArrayLike, measure_gain: Callable[[Integers], float]) -> float:
    """Return the one-sided p-value of a gain above 0, by Student's test with the jackknife's standard error.

    For a mean with one case per patient, this is the t-test. A gain that stays the same whichever patient is held out
    has no standard error, and gets the p-value of the sign test.

    Args:
        patients: the patient of each case.
        measure_gain: returns the gain in the cases at some indices.

    Returns:
        1 if there is no gain, if there is one patient, or if the gain is undefined without one of them.
    """
    patient_ids, patient_indices = np.unique(np.asarray(patients), return_inverse=True)
    num_patients = len(patient_ids)
    if num_patients < 2:
        return 1.0
    gain = measure_gain(np.arange(len(patient_indices)))
    jackknife_gains = np.array(
        [measure_gain(np.flatnonzero(patient_indices != held_out)) for held_out in range(num_patients)]
    )
    if not (0 < gain < math.inf and np.isfinite(jackknife_gains).all()):
        return 1.0
    standard_error = math.sqrt((num_patients - 1) * jackknife_gains.var())
    if standard_error <= ROUNDING_TOLERANCE * gain:
        return 0.5**num_patients
    return float(special.stdtr(num_patients - 1, -gain / standard_error))
