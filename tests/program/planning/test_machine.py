"""A plan counts on what the weakest process may use."""

from types import SimpleNamespace

import pytest
import torch

from medvid.planning.machine import Machine
from medvid.system.workers import HostResources


def test_the_limit_of_a_container_counts_however_much_of_it_is_free(monkeypatch):
    monkeypatch.setattr(HostResources, "detect", lambda: HostResources(2, 1e9, used_memory=2e9))
    machine = Machine.detect(SimpleNamespace(device=torch.device("cpu"), num_processes=1), None)
    assert (machine.memory_gb, machine.count_loaders()) == (3, 1)


def test_the_weakest_card_and_the_weakest_host_decide(monkeypatch):
    monkeypatch.setenv("MEDVID_EXPERIMENTAL_GPU", "1")
    told = []

    def describe(memory, bf16, cores):
        monkeypatch.setattr(HostResources, "detect", lambda: HostResources(cores, 64e9))
        card = SimpleNamespace(total_memory=memory, major=8 if bf16 else 7)
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: card)
        monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: bf16)
        accelerator = SimpleNamespace(
            device=torch.device("cuda"), num_processes=2, gather_objects=lambda own: told.append(own) or told
        )
        return Machine.detect(accelerator, None)

    describe(8e9, False, 6)
    machine = describe(24e9, True, 32)
    assert (machine.memory_gb, machine.precision, machine.count_loaders()) == (8, "fp16", 10)


@pytest.mark.parametrize(
    ("share", "workers", "expected"),
    [
        (HostResources(2, 64e9), None, 1),
        (HostResources(32, 64e9), None, 16),
        (HostResources(32, 64e9, shared_memory=2**26), None, 2),
        (HostResources(32, 64e9), 3, 3),
        (HostResources(32, 64e9), 0, 1),
        (HostResources(2, 64e9), 8, 2),
    ],
)
def test_a_gpu_is_fed_by_the_workers_of_the_run(share, workers, expected):
    machine = Machine(device="cuda", processes=1, cores=1, minutes=120, host_resources=share)
    assert machine.count_loaders(2**21, workers) == expected
