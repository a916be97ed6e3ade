"""Whether an effect is more than chance, for any metric and for few patients.

A permutation test over G patients cannot give a p-value below 2^-G, however large the effect. Student's test can.
"""

import math
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
from scipy import special

from medvid.statistics.permutation import ROUNDING
from medvid_core.arrays import Integers


def find_p_of_gain(patients: npt.ArrayLike, measure_gain: Callable[[Integers], float]) -> float:
    """Return the one-sided p-value of a gain above 0, by Student's test with the jackknife's standard error.

    For a mean with one case for each patient, this is the t-test. A gain that is the same without any of the patients
    has no standard error, and gets the p-value of the sign test.

    Args:
        patients: the patient of each case.
        measure_gain: returns the gain in the cases at some indices.

    Returns:
        1 if there is no gain, if there is one patient, or if the gain is undefined without one of them.
    """
    names, numbers = np.unique(np.asarray(patients), return_inverse=True)
    count = len(names)
    if count < 2:
        return 1.0
    gain = measure_gain(np.arange(len(numbers)))
    without = np.array([measure_gain(np.flatnonzero(numbers != left_out)) for left_out in range(count)])
    if not (0 < gain < math.inf and np.isfinite(without).all()):
        return 1.0
    standard_error = math.sqrt((count - 1) * without.var())
    if standard_error <= ROUNDING * gain:
        return 0.5**count
    return float(special.stdtr(count - 1, -gain / standard_error))
