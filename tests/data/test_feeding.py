"""The quick ways to a batch give the numbers of the plain ones, and the machine decides on the workers."""

import os
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from medvid.cohort.training_clips import choose_worker_count
from medvid.media.augmenting.clips import build_augmentation
from medvid.media.augmenting.settings import AugmentConfig
from medvid.system import workers
from medvid.system.workers import HostResources
from medvid.training.feeding.handover import pack_for_handover
from medvid_core.config.settings import ClipConfig
from medvid_core.data import batches
from medvid_core.data.batches import collate, expand_batch
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.specs import ClipSpec

GIB = 2**30


def read_noise(source, frames):
    return np.stack([np.random.default_rng(n).integers(source.options, size=(30, 40), dtype=np.uint8) for n in frames])


@pytest.mark.parametrize("padding", ["repeat", "zero"])
@pytest.mark.parametrize(("channels", "augment"), [(3, {}), (1, {}), (3, {"pad": 3}), (3, {"noise": 0.1})])
def test_compact_batches_expand_to_the_usual_ones(padding, channels, augment):
    video = Source(reader=f"{__name__}:read_noise", options=256)
    streams = {"video": video, "mask": replace(video, options=2, values=(0, 1))}
    case = Case(case_id="a", group_id="a", frames=5, streams=streams, labelled=(1, 4))
    spec = ClipSpec() if channels == 3 else ClipSpec(channels=1, mean=(0.4,), std=(0.3,))
    plan = ClipPlan(ClipConfig(frames=4, size=(16, 20), padding=padding), spec)
    drawn = (build_augmentation(AugmentConfig(**augment)), 1) if augment else None
    usual, compact = (
        collate([load_sample(case, *plan.window(case, start), plan, drawn, compact=small) for start in (0, 3)])
        for small in (False, True)
    )
    assert compact["mask"].dtype == torch.uint8
    assert (compact["video"].dtype == torch.uint8) == (channels == 3 and not augment)
    for name in ("video", "mask"):
        assert expand_batch(compact, spec, padding)[name].numpy().tobytes() == usual[name].numpy().tobytes()


def test_normalising_gives_the_same_bits_on_every_device():
    video, spec = torch.randint(256, (2, 5, 3, 200, 200), dtype=torch.uint8), ClipSpec()
    expected = (video.float() / 255 - torch.tensor(spec.mean).view(3, 1, 1)) / torch.tensor(spec.std).view(3, 1, 1)
    assert torch.equal(batches.normalise_uint8(video, spec), expected)
    assert torch.equal(batches._normalise_by_lookup(video, spec), expected)


def test_a_large_batch_is_aligned_and_can_be_handed_over():
    clips = torch.rand(2, 600_000)
    batch = collate([{"video": clip} for clip in clips])
    assert batch["video"].data_ptr() % 64 == 0
    assert torch.equal(pack_for_handover(batch)["video"], clips)


@pytest.mark.parametrize(
    ("share", "steps", "expected"),
    [
        (HostResources(12, 64 * GIB), 10**5, 11),
        (HostResources(128, 512 * GIB), 10**5, 16),
        (HostResources(0.5, 64 * GIB), 10**5, 1),
        (HostResources(12, 8 * GIB), 10**5, 3),
        (HostResources(12, GIB / 2), 10**5, 0),
        (HostResources(12, 64 * GIB, 2**26), 10**5, 2),
        (HostResources(12, 64 * GIB), 50, 4),
        (HostResources(12, 64 * GIB), 2, 2),
    ],
)
def test_the_scarcest_resource_decides_on_the_workers(share, steps, expected):
    assert share.choose_num_workers(2**25, steps) == expected
    assert choose_worker_count(torch.device("cpu")) == 0


V2 = {"job/cpu.max": "800000 100000", "job/step/cpu.max": "max 100000", "job/step/memory.max": "max"}
V2 |= {"job/memory.max": str(9 * GIB), "job/memory.stat": f"anon {GIB}\nfile {7 * GIB}"}
V1 = {"cpu,cpuacct/cpu.cfs_quota_us": "800000", "cpu,cpuacct/cpu.cfs_period_us": "100000"}
V1 |= {"cpu,cpuacct/job/cpu.cfs_quota_us": "-1", "cpu,cpuacct/job/cpu.cfs_period_us": "100000"}
V1 |= {"memory/job/memory.limit_in_bytes": str(9 * GIB), "memory/job/memory.stat": f"total_rss {GIB}"}


@pytest.mark.parametrize(("groups", "files"), [("0::/job/step", V2), ("3:cpu,cpuacct:/job\n2:memory:/job", V1)])
def test_a_job_gets_its_share_of_the_host(tmp_path, monkeypatch, groups, files):
    for name in ("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE", "SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(32), raising=False)
    monkeypatch.setattr(workers.psutil, "virtual_memory", lambda: SimpleNamespace(available=100 * GIB, total=128 * GIB))
    assert HostResources.detect(tmp_path) == HostResources(16, 50 * GIB, used_memory=14 * GIB)
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert HostResources.detect(tmp_path) == HostResources(4, 4 * GIB, used_memory=GIB / 2)
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "6")
    assert HostResources.detect(tmp_path).cores == 3
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "6")
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "1024")
    assert HostResources.detect(tmp_path) == HostResources(3, 3 * GIB)
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "2048")
    assert HostResources.detect(tmp_path) == HostResources(3, GIB)
