"""Start the data loader's workers quickly: on Linux, they are forked from a server that has imported PyTorch.

The server is a new process that never touches CUDA or a decoder, so forking it is safe.
"""

import functools
import multiprocessing
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from multiprocessing.context import BaseContext

from medvid_core.runtime.stopping import end_with_parent

_PRELOADED = ["medvid.training.feeding.parcels", "medvid.media.video"]
"""Modules that import what most workers need."""


def prepare_workers() -> BaseContext:
    """Return the context that starts workers. Call this early too: the server then imports while the run is set up."""
    if sys.platform == "linux":
        from multiprocessing import forkserver

        with suppress(OSError):  # its socket needs a temporary folder with a short path
            forkserver.set_forkserver_preload(_PRELOADED)
            forkserver.ensure_running()
            return multiprocessing.get_context("forkserver")
    return multiprocessing.get_context("spawn")


def make_worker_setup() -> Callable[[int], None]:
    """Return a ``worker_init_fn`` that gives a worker the present environment, in place of that of the server."""
    return functools.partial(_set_up_worker, dict(os.environ))


def _set_up_worker(environment: Mapping[str, str], worker_id: int) -> None:
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment)
    end_with_parent()
