"""Augmentation that imitates other scanners keeps the labels true."""

from dataclasses import replace

import numpy as np
import pytest
import torch

import medvid as api
from medvid.cohort.training_clips import build_training_clips
from medvid.media.augmenting.clips import RandomAugmentation
from medvid.media.augmenting.settings import AugmentConfig
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.clip import Clip
from medvid_core.data.sampling import ClipKey
from medvid_standard.prepare import CachedFeatures

Y, X = np.indices((96, 128))
SECTOR, DISC = (np.hypot(X - 64, Y) < 96) & (abs(X - 64) < 0.8 * Y), np.hypot(X - 64, Y - 55) < 16
VIDEO = torch.tensor(SECTOR * 30 + DISC * 220, dtype=torch.uint8).repeat(2, 3, 1, 1)
MASKS = torch.from_numpy(np.stack([DISC, np.full_like(X, UNLABELLED)]).astype(np.uint8))
MOVES = {"rotation_deg": 10, "scale": 0.12, "translate": 0.05, "wide": 1}


def change(seed, video=VIDEO, **settings):
    clip = Clip(video, MASKS, {}, {}, {}, labelled=None, decoded=None)
    RandomAugmentation(AugmentConfig(**settings)).change(clip, seed)
    return clip.video, clip.mask


@pytest.mark.parametrize("settings", [{"deform": 1}, {"deform": 1, "contraction": 0.4}, MOVES, {**MOVES, "sector": 1}])
def test_masks_move_with_the_picture(settings):
    areas = []
    for seed in range(20):
        video, masks = change(seed, **settings)
        bright, drawn = video[0, 0] > 140, masks[0] == 1
        assert (bright ^ drawn).sum() < 0.08 * drawn.sum()
        assert (masks[1] == UNLABELLED).all()
        areas.append(drawn.sum() / DISC.sum())
    assert min(areas) < 0.6 < 1.1 < max(areas)


def test_a_contraction_halves_the_width_of_the_cavity_and_keeps_its_wall():
    wall = (np.hypot(X - 64, Y - 55) < 22) & ~DISC
    video = torch.tensor(wall * 255, dtype=torch.uint8).repeat(2, 3, 1, 1)
    clips = [change(seed, video, deform=1, contraction=0.65) for seed in range(40)]
    frames, masks = min(clips, key=lambda clip: int((clip[1] == 1).sum()))
    assert (masks == 1).sum() < 0.25 * DISC.sum()
    assert float((frames[0, 0] > 127).sum() / wall.sum()) == pytest.approx(1, abs=0.35)


@pytest.mark.parametrize("seed", range(3))
def test_a_scanner_changes_only_the_picture_and_keeps_it_grey(seed):
    video, masks = change(seed, scanner=1)
    assert torch.equal(masks, MASKS)
    assert not torch.equal(video, VIDEO)
    assert torch.equal(video[:, 0], video[:, 2])
    assert torch.equal(video, change(seed, scanner=1)[0])


def test_each_variant_is_encoded_once_from_its_own_pixels(vtus, tmp_path):
    settings = {"preset": "tiny", "augment.variants": 2, "augment.brightness": 0.5, "clip.sampling": "all"}
    samples = api.clips(str(vtus()), model="unet", settings={**settings, "cache": str(tmp_path)})._samples
    encoded = []
    cache = CachedFeatures(torch.nn.Linear(1, 1), lambda video: encoded.append(1) or 2 * video, samples.clip_plan, {})
    encoded.clear()
    for epoch in range(20):
        sample = samples.load(ClipKey(epoch, 0, 0))
        assert torch.equal(cache.read_augmented(sample)["features"], 2 * sample["video"])
    assert len(encoded) == 3


def test_an_edited_encoder_does_not_get_the_features_of_the_earlier_one(vtus, tmp_path):
    samples = api.clips(str(vtus()), model="unet", settings={"preset": "tiny", "cache": str(tmp_path)})._samples
    sample = samples.load(ClipKey(0, 0, 0))
    for activation in (torch.relu, torch.tanh):
        encoder = torch.nn.PReLU()  # the same weights
        cache = CachedFeatures(encoder, activation, samples.clip_plan, {})
        assert torch.equal(cache.read_augmented(sample)["features"], activation(sample["video"]))


def test_clips_that_skip_the_encoder_are_augmented_afresh(vtus, tmp_path):
    settings = {"preset": "tiny", "clip.sampling": "all", "cache": str(tmp_path)}
    plain = api.clips(str(vtus()), model="unet", settings=settings)._samples
    cache = CachedFeatures(torch.nn.Linear(1, 1), lambda video: 2 * video, plain.clip_plan, {})
    plan = replace(cache.plan(pixels=True), augmented_features=cache.read_augmented)
    clips = build_training_clips(plain.cases, plain.items, plan, AugmentConfig(noise=0.1, skip_encoder=0.5), 0)
    samples = [clips.load(ClipKey(epoch, 0, 0)) for epoch in range(20)]
    fresh = {float(each["video"].sum()) for each in samples if not each["features"].any()}
    assert 5 < len(fresh) < 15
    assert sum(torch.equal(each["features"], 2 * each["video"]) for each in samples) == 20 - len(fresh)
