"""Prediction and scoring on CUDA: the CPU's results, full batches, and few waits, bytes and launches."""

import sys
from pathlib import Path

import pytest
import torch

from tests.gpu.test_on_cuda import on_standin

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux" or not torch.version.cuda, reason="needs PyTorch for CUDA on Linux"),
]

JOBS = ("plain", "adapted", "overlapping", "temporal stage", "lesions", "validation", "test", "folder")
PIXELS, SOURCE_PIXELS, FRAMES, CASES = 48 * 64, 96 * 128, 150, 20


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inference")
    return on_standin(folder, "-m", "inferring", str(folder))


def total(job, counter):
    """Add up a count, without what moving the network's weights takes."""
    return sum(count for line, count in job[counter].items() if "predictor/__init__.py" not in line)


def assert_same_results(job, tolerance):
    assert job["foreground"] > 0.01
    assert job["other_pixels"] < tolerance
    assert job["score_difference"] < tolerance


@pytest.mark.parametrize("name", [*JOBS, "adapted without memory", "test without memory"])
def test_the_results_are_those_of_the_cpu(jobs, name):
    assert_same_results(jobs[name], 1e-5)


@pytest.mark.gpu
def test_a_real_gpu_gives_the_results_of_the_cpu(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parent)
    from inferring import compare

    for job in compare(tmp_path).values():
        assert_same_results(job, 0.002)


def test_batches_fill_the_gpu_and_their_sizes_are_powers_of_two(jobs):
    assert jobs["plain"]["sizes"] == jobs["temporal stage"]["sizes"] == [4, 128, 32]


def test_short_videos_share_a_batch(jobs):
    assert jobs["validation"]["sizes"] == jobs["test"]["sizes"] == [64]
    assert jobs["folder"]["sizes"] == [8]


@pytest.mark.parametrize("name", ["plain", "temporal stage"])
def test_a_long_video_goes_in_and_comes_back_as_bytes(jobs, name):
    job = jobs[name]
    assert total(job, "sent") < 5 * FRAMES * PIXELS  # three colours and the empty annotation, with padding
    assert total(job, "returned") < 1.1 * FRAMES * (SOURCE_PIXELS + PIXELS)  # the masks, at both sizes


def test_waits_and_launches_grow_with_the_batches_and_not_with_the_frames(jobs):
    job = jobs["plain"]
    assert total(job, "waits") + total(job, "late_waits") <= 6 * len(job["sizes"])
    assert total(job, "launches") <= 60 * len(job["sizes"])


def test_validation_brings_back_no_mask_at_the_size_of_the_video(jobs):
    job = jobs["validation"]
    assert total(job, "returned") < 1.2 * CASES * 2 * PIXELS  # the judge reads the masks at the network's size
    assert total(job, "waits") + total(job, "late_waits") <= 8 * CASES
    assert total(job, "launches") <= 100 * CASES
