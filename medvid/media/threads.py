"""How many threads decode and convert one video."""

from __future__ import annotations

import os
import sys

_MOST = 16  # FFmpeg's own limit when it chooses


def decoding_threads() -> int:
    """Return as many as PyTorch computes with: all cores in a process that reads alone, and one in a loader's worker.

    Several threads take a third more CPU time than one, so they pay only where cores would be idle.
    """
    if count := getattr(sys.modules.get("torch"), "get_num_threads", None):  # importing it takes seconds
        return min(int(count()), _MOST)
    given = os.environ.get("OMP_NUM_THREADS", "")
    return min(max(1, int(given)) if given.isdecimal() else os.cpu_count() or 1, _MOST)
