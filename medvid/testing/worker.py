"""Conformance fixtures: single-threaded PyTorch, and one shared spawned process, since starting one takes seconds."""

import multiprocessing
import pickle
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import pytest

RunInSubprocess = Callable[..., Any]
"""``(function, *arguments) -> result``, computed in another process."""


@pytest.fixture(scope="session")
def single_thread() -> Iterator[None]:
    """Compute on one thread: tiny presets gain nothing from more, and wait for them on a busy machine."""
    import torch

    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(num_threads)


def _call_pickled(pickled: bytes) -> Any:
    function, arguments = pickle.loads(pickled)
    return function(*arguments)


@pytest.fixture(scope="session")
def spawned() -> Iterator[RunInSubprocess]:
    """Call functions in a spawned worker, as a loader with workers does."""
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:

        def run(function: Callable[..., Any], *arguments: Any) -> Any:
            return pool.submit(_call_pickled, pickle.dumps((function, arguments))).result()

        yield run
