"""An in-memory cache of rendered phantom arrays, because training reads every clip in every epoch."""

import multiprocessing
import os
import random
import threading
from collections.abc import Callable
from functools import partial, wraps
from operator import attrgetter
from typing import Any, cast

import numpy as np
from cachetools import RRCache, cached
from cachetools.keys import hashkey

from medvid.system.clocks import time_cache_filling
from medvid.system.workers import HostResources

_IS_LOADER_WORKER = multiprocessing.current_process().name != "MainProcess"
_NUM_LOCAL_RANKS = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
_RESOURCES = HostResources.detect()

CACHE_BYTES = min(int(_RESOURCES.memory + _RESOURCES.used_memory) // 12, 2**31 // _NUM_LOCAL_RANKS) // (
    4 if _IS_LOADER_WORKER else 1
)
"""The cache size of one process: a twelfth of its memory, and at most 2 GiB for all ranks of a machine together.

A data loader worker gets a quarter of that.
"""


# Eviction is random: if an epoch does not fit into the cache, LRU would evict exactly what is read next.
_CACHE: Any = RRCache(CACHE_BYTES, random.Random(0).choice, attrgetter("nbytes"))
_LOCK = threading.Lock()


def cache_rendering[**P, T: np.ndarray](render: Callable[P, T]) -> Callable[P, T]:
    """Memoise a function that renders an array. Callers share the array, so it is made read-only."""

    @wraps(render)
    def render_read_only(*args: P.args, **kwargs: P.kwargs) -> T:
        with time_cache_filling():
            array = render(*args, **kwargs)
        array.setflags(write=False)
        return array

    key = partial(hashkey, f"{render.__module__}.{render.__qualname__}")
    return cast(Callable[P, T], cached(_CACHE, key, _LOCK)(render_read_only))
