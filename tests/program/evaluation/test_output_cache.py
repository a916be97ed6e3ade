"""The cache of a network's outputs gives what the network would, and calls it as seldom as that allows."""

import copy
import shutil
from types import SimpleNamespace

import pytest
import torch

from medvid.evaluation.output_cache import OutputCache
from medvid.training.feeding.budget import RESERVED_BYTES
from medvid.training.feeding.folder import open_output_cache


class Counted(torch.nn.Module):
    """Its outputs are transposed in memory."""

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Identity()
        self.calls = []
        self.register_forward_pre_hook(lambda *_: None)  # as every network of a run has

    def forward(self, batch):
        self.calls.append(batch["case_id"])
        return {"mask": (2 * self.layer(batch["video"])).transpose(-1, -2)}


def make_batch(frames=1, **entries):
    video = torch.arange(frames * 6.0).view(1, frames, 1, 2, 3)
    return {"video": video, "case_id": ["a"], "covariates": {"age": torch.ones(1)}, **entries}


@pytest.fixture
def cache(tmp_path):
    return OutputCache(Counted(), tmp_path)


def test_another_process_finds_the_same_outputs_in_the_same_layout(cache):
    first = cache.run(cache.network, make_batch())["mask"]
    other = OutputCache(Counted(), cache.folder)
    again = other.run(copy.copy(other.network), make_batch())["mask"]
    assert other.network.calls == []
    assert (again.tolist(), again.stride()) == (first.tolist(), first.stride())


@pytest.mark.parametrize(
    "entries",
    [
        {"video": torch.zeros(1, 1, 1, 2, 3)},
        {"video": torch.arange(6.0).view(1, 1, 1, 3, 2)},
        {"covariates": {"age": torch.zeros(1)}},
        {"case_id": ["b"]},
        {"prompts": object()},
    ],
)
def test_any_other_input_is_computed(cache, entries):
    cache.run(cache.network, make_batch())
    cache.run(cache.network, make_batch(**entries))
    assert len(cache.network.calls) == 2


def test_another_model_and_a_hook_get_their_call(cache):
    cache.run(cache.network, make_batch())
    untrained = Counted()
    cache.run(untrained, make_batch())
    seen = []
    with cache.network.layer.register_forward_pre_hook(lambda *_: seen.append(1)):
        cache.run(cache.network, make_batch())
    assert (untrained.calls, seen) == ([["a"]], [1])


@pytest.mark.parametrize(("keeps_single_frames", "frames", "calls"), [(False, 1, 2), (True, 1, 1), (True, 2, 2)])
def test_a_changed_network_computes_again(cache, keeps_single_frames, frames, calls):
    cache.run(cache.network, make_batch(frames))
    cache.invalidate(keeps_single_frames)
    cache.run(cache.network, make_batch(frames))
    assert len(cache.network.calls) == calls


def test_the_reserve_of_the_disk_stays_free_for_checkpoints(tmp_path, monkeypatch):
    disk = SimpleNamespace(free=10 * RESERVED_BYTES)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: disk)
    alone = SimpleNamespace(device=torch.device("cpu"), process_index=0, num_processes=1, gather_objects=lambda x: [x])
    config = SimpleNamespace(cache=str(tmp_path), train=SimpleNamespace(cache_gb=None))
    with open_output_cache(config, Counted(), alone) as cache:
        cache.run(cache.network, make_batch(1))
        disk.free = RESERVED_BYTES  # decoded frames have taken the rest
        for frames in (1, 2, 2):
            cache.run(cache.network, make_batch(frames))
    assert len(cache.network.calls) == 3
    assert not list(tmp_path.iterdir())


def test_a_full_or_damaged_cache_only_costs_time(tmp_path):
    cache = OutputCache(Counted(), tmp_path, reserve_space=lambda size: not any(tmp_path.iterdir()))
    wanted = cache.run(cache.network, make_batch())["mask"]
    cache.run(cache.network, make_batch(2))
    (file,) = cache.folder.iterdir()
    file.write_bytes(file.read_bytes()[:-4])
    assert cache.run(cache.network, make_batch())["mask"].equal(wanted)
    cache = OutputCache(Counted(), tmp_path / "removed")
    assert cache.run(cache.network, make_batch())["mask"].equal(wanted)
