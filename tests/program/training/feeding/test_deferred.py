"""Which clips a GPU augments, and what a worker remembers of them."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.cohort.training_clips import build_training_clips
from medvid.media.augmenting.settings import AugmentConfig
from medvid.training.feeding import deferred
from medvid.training.feeding.budget import Budget
from medvid.training.feeding.cache import DiskCache
from medvid.training.feeding.cuda import time_loading
from medvid.training.feeding.deferred import DeferredClips, can_defer
from medvid_core.cases import Case, Source
from medvid_core.config.settings import ClipConfig
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ChosenClip, ClipItem, ClipKey, RankBatchSampler
from medvid_core.specs import ClipSpec

PLAN = ClipPlan(ClipConfig(frames=1, size=(16, 16)), ClipSpec())
KEY = ClipKey(0, 0, 0)


def write_case(path, level):
    Image.fromarray(np.full((16, 16 + level), level, np.uint8)).save(path)
    return Case(case_id="a", group_id="a", frames=1, streams={"video": Source(reader="frames", paths=(str(path),))})


def build(case, plan=PLAN, **settings):
    dataset = build_training_clips([case], [ClipItem(0, 0)], plan, AugmentConfig(gamma=1, **settings), seed=0)
    dataset.compact = not plan.has_preprocessors
    return dataset


@pytest.fixture
def case(tmp_path):
    return write_case(tmp_path / "a.png", 10)


@pytest.fixture
def cached_plan(tmp_path):
    budget = Budget(tmp_path / "cache", 10**8)
    budget.create()
    return replace(PLAN, frame_cache=DiskCache(budget))


def test_workers_augment_all_but_plain_videos_with_their_masks(case):
    def with_stream(kind):
        streams = {**case.streams, "other": Source(reader="frames", kind=kind)}
        return build(replace(case, streams=streams), replace(PLAN, spec=ClipSpec(streams=("video", "other"))))

    assert can_defer(build(case))
    assert can_defer(with_stream("numbers"))
    for dataset in (
        with_stream("vector"),
        build(replace(case, points={"apex": {0: ((1.0, 2.0),)}})),
        build(case, noise=0.1),
        build(case, pad=2),
        build(case, replace(PLAN, steps=(dict,))),
        build(case, replace(PLAN, features=lambda *_: {})),
        build(case, replace(PLAN, spec=ClipSpec(channels=1, mean=(0.5,), std=(0.5,)))),
        build(case, replace(PLAN, config=replace(PLAN.config, patch=(8, 8)))),
        build(case, replace(PLAN, config=ClipConfig(frames=64, size=(512, 512)))),
    ):
        assert not can_defer(dataset)


def test_a_changed_file_is_noticed_once_the_kept_clips_have_expired(case, cached_plan, tmp_path, monkeypatch):
    clips = DeferredClips(build(case, cached_plan))
    assert clips[KEY]["video"].shape == (1, 1, 16, 16)
    write_case(tmp_path / "a.png", 200)
    assert clips[KEY]["video"].max() == 10
    later = deferred.time.monotonic() + deferred.LIFETIME_S + 1
    monkeypatch.setattr(deferred.time, "monotonic", lambda: later)
    assert clips[KEY]["video"].max() == 200


def test_nothing_is_kept_beyond_the_budget_or_without_a_cache_of_frames(case, cached_plan, tmp_path, monkeypatch):
    uncached = DeferredClips(build(case))
    monkeypatch.setattr(deferred, "MEMORY_CACHE_BYTES", 0)
    full = DeferredClips(build(case, cached_plan))
    assert uncached[KEY]["video"].max() == full[KEY]["video"].max() == 10
    write_case(tmp_path / "a.png", 200)
    assert uncached[KEY]["video"].max() == full[KEY]["video"].max() == 200


def test_a_chosen_video_with_the_same_id_is_not_taken_for_the_kept_one(case, cached_plan, tmp_path):
    clips = DeferredClips(build(case, cached_plan))
    usual = clips[KEY]
    chosen = clips[replace(KEY, chosen=ChosenClip(write_case(tmp_path / "b.png", 99), (0,), is_augmented=False))]
    assert (chosen["video"].max(), chosen[deferred.CHANGES]) == (99, [])
    assert torch.equal(clips[KEY]["video"], usual["video"])
    assert len(usual[deferred.CHANGES]) == 1


@pytest.mark.parametrize("noise", [0, 0.1])
def test_loading_is_timed_on_both_routes(case, cached_plan, noise):
    assert time_loading(build(case, cached_plan, noise=noise), RankBatchSampler(0, 1, 2, 1, 0, 1, 0, 10**6), 0.0) > 0
