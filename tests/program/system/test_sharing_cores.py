"""Threads keep to the cores that are granted, and do not spin beside other jobs."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from medvid.system import spinning
from medvid.system.workers import HostResources, limit_threads

VARIABLES = ("OMP_NUM_THREADS", "OPENCV_FOR_THREADS_NUM", "NUMBA_NUM_THREADS")


def limit(granted, threads, environment):
    """Return the threads of PyTorch and OpenCV on a host with 32 physical and 64 logical cores."""
    of_torch, of_opencv = [threads[0]], [threads[1]]
    torch = SimpleNamespace(get_num_threads=lambda: of_torch[-1], set_num_threads=of_torch.append)
    cv2 = SimpleNamespace(
        getNumThreads=lambda: of_opencv[-1], setNumThreads=of_opencv.append, getNumberOfCPUs=lambda: 64
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("medvid.system.workers.sys", SimpleNamespace(modules={"torch": torch, "cv2": cv2}))
        host = SimpleNamespace(environ=environment, cpu_count=lambda: 64, process_cpu_count=lambda: 64)
        patch.setattr("medvid.system.workers.os", host)
        patch.setattr(psutil, "cpu_count", lambda **_: 32)
        patch.setattr(HostResources, "detect", lambda: HostResources(granted, 3e9))
        limit_threads()
    return of_torch[-1], of_opencv[-1]


@pytest.mark.parametrize(("granted", "expected"), [(2, 2), (2.5, 2), (0.5, 1)])
def test_all_libraries_keep_to_a_quota(granted, expected):
    environment = {}
    assert limit(granted, (32, 64), environment) == (expected, expected)
    assert environment == dict.fromkeys(VARIABLES, str(expected))


def test_nothing_changes_without_a_limit():
    environment = {}
    assert limit(64, (32, 64), environment) == (32, 64)
    assert environment == {}


def test_opencv_follows_the_threads_that_the_user_gives_pytorch():
    assert limit(64, (1, 64), {"OMP_NUM_THREADS": "1"}) == (1, 1)


def test_the_choices_of_the_user_win():
    assert limit(2, (6, 5), {}) == (6, 5)
    environment = dict.fromkeys(VARIABLES, "64")
    assert limit(2, (64, 64), environment) == (64, 64)
    assert environment == dict.fromkeys(VARIABLES, "64")


@pytest.mark.parametrize(("own", "threads", "expected"), [(3, 4, False), (2, 4, True), (2, 2, False)])
def test_only_others_on_cores_that_are_needed_crowd_a_run(monkeypatch, own, threads, expected):
    clocks = SimpleNamespace(monotonic=iter([0, 1]).__next__, process_time=iter([0, own]).__next__)
    monkeypatch.setattr(spinning, "time", clocks)
    monkeypatch.setattr(psutil, "cpu_percent", lambda *_, **__: [100, 100, 100, 10, 100, 100])
    assert spinning._is_crowded({0, 1, 2, 3}, threads) == expected


WORKER = """
import multiprocessing, cv2
from medvid_core.runtime.stopping import end_with_parent
with multiprocessing.get_context("spawn").Pool(1, end_with_parent) as pool:
    print(pool.apply(eval, ["__import__('cv2').getNumThreads()"]))
"""

WAITING = """
import time, torch
from medvid.system import spinning
crowded, values = False, torch.zeros(100_000)
spinning._is_crowded = lambda *_: time.sleep(0.05) or crowded
spinning.limit_spinning_under_load()
for crowded in (False, True, False):
    time.sleep(0.5)
    started = time.process_time()
    for _ in range(40):
        values.add_(1)
        time.sleep(0.01)
    print(time.process_time() - started)
"""


@pytest.mark.slow
def test_opencv_has_one_thread_in_a_worker():
    assert int(subprocess.check_output([sys.executable, "-c", WORKER])) == 1


@pytest.mark.slow
@pytest.mark.skipif(
    sys.platform != "linux" or HostResources.detect().cores < 2, reason="needs GNU OpenMP and two cores"
)
def test_threads_stop_spinning_beside_others_and_begin_again_when_alone():
    environment = {**os.environ, "OMP_NUM_THREADS": "2"}
    del environment["OMP_WAIT_POLICY"]
    before, crowded, after = map(
        float, subprocess.check_output([sys.executable, "-c", WAITING], env=environment).split()
    )
    if before < 0.05:
        pytest.skip("threads hardly spin on this processor")
    assert crowded < min(before, after) / 2
