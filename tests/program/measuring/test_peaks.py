"""The peaks of a curve of volumes are those that SciPy finds."""

import numpy as np
from scipy import signal

from medvid.measuring.contractions import find_peaks


def test_peaks_equal_those_of_scipy():
    random = np.random.default_rng(0)
    for length in range(1, 200):
        curve = random.normal(size=length).cumsum().round(length % 3)  # whole numbers make plateaus and ties
        for least in (0, 1, 2.5):
            assert find_peaks(curve, least).tolist() == signal.find_peaks(curve, prominence=least)[0].tolist()
