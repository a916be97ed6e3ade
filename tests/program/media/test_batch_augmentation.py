"""A whole batch, changed in PyTorch, equals its clips changed one by one in OpenCV."""

import cv2
import numpy as np
import pytest
import torch
import torch.nn.functional as F

from medvid.media.augmenting import on_device, on_host, packing, sampling
from medvid.media.augmenting.changes import Pixels
from medvid.media.augmenting.clips import RandomAugmentation
from medvid.media.augmenting.settings import AugmentConfig
from medvid.training.feeding.augmenter import BatchAugmenter
from medvid.training.feeding.deferred import _UnaugmentedClip
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.clip import Clip

Y, X = np.indices((48, 64))
SECTOR, DISC = (np.hypot(X - 32, Y) < 46) & (abs(X - 32) < 0.8 * Y), np.hypot(X - 32, Y - 28) < 8
MOVES = {"rotation_deg": 10, "scale": 0.12, "translate": 0.05}
SETTINGS = {
    "view": {"horizontal_flip": 0.5, "vertical_flip": 0.5, "crop": 0.5, "affine": 0.5, **MOVES},
    "deformation": {"deform": 1},
    "contraction": {"deform": 1, "contraction": 0.6},
    "sector": {**MOVES, "wide": 0.8, "sector": 0.8, "horizontal_flip": 0.5, "deform": 0.3},
    "scanner": {"scanner": 0.4},
    "colour": {"brightness": 0.3, "contrast": 0.3, "gamma": 0.5, "saturation": 0.5, "blur": 0.5},
    "colour per frame": {"contrast": 0.5, "saturation": 1, "sharpness": 2, "colour_per_frame": True},
    "wider blur than the frame": {"blur": 1, "blur_sigma": (15, 25)},
}


def make_clip(seed, has_colour):
    """Return a sector with a label beside it. One frame has no mask, and every fourth clip shows no structure."""
    coarse = torch.rand(2, 3 if has_colour else 1, 6, 8, generator=torch.Generator().manual_seed(seed))
    video = ((40 + 200 * F.interpolate(coarse, Y.shape, mode="bilinear")) * torch.from_numpy(SECTOR)).byte()
    video[..., 1:4, 1:7] = 230
    masks = np.stack([DISC * (1 + (X > 34)) * (seed % 4 > 0), np.full_like(X, UNLABELLED)]).astype(np.uint8)
    return Clip(video.expand(-1, 3, -1, -1), torch.from_numpy(masks), {}, {}, {}, labelled=None, decoded=None)


def pack(clips, config):
    videos = [sampling.drop_equal_channels(clip.video) for clip in clips]
    changes = [
        _UnaugmentedClip(None, {"video": video, "mask": clip.mask}).sample_augmentations(config, seed)
        for seed, (video, clip) in enumerate(zip(videos, clips, strict=True))
    ]
    buffer = np.full(2**22, 255, np.uint8)
    layout = packing.pack_clips(videos, [clip.mask for clip in clips], changes, lambda size: buffer[:size])
    return torch.from_numpy(buffer), layout


def assert_changed_alike(clips, config, videos, masks):
    for seed, (clip, video, mask) in enumerate(zip(clips, videos.cpu(), masks.cpu(), strict=True)):
        RandomAugmentation(config).change(clip, seed)
        differences = (clip.video.int() - video).abs().float()
        assert differences.mean() < (2 if config.sector else 0.3)
        assert (differences > 3).float().mean() < (0.05 if config.sector else 0.002)  # its edge may shift by a pixel
        assert (clip.mask != mask).float().mean() < 0.002


@pytest.mark.parametrize("colours", [(False,), (True, False)], ids=["grey", "mixed"])
@pytest.mark.parametrize("name", SETTINGS)
def test_a_batch_is_changed_as_its_clips_are(name, colours):
    config = AugmentConfig(**SETTINGS[name])
    clips = [make_clip(seed, colours[seed % len(colours)]) for seed in range(19)]
    videos, masks = BatchAugmenter(torch.device("cpu"), use_graphs=False).augment(*pack(clips, config))
    assert videos.shape[2] == (3 if any(colours) else 1)
    assert_changed_alike(clips, config, videos, masks)


@pytest.mark.gpu
@pytest.mark.parametrize("name", SETTINGS)
def test_replayed_graphs_change_a_batch_as_its_clips_are(name):
    config = AugmentConfig(**SETTINGS[name])
    clips = [make_clip(seed, seed % 2) for seed in range(19)]
    augmenter = BatchAugmenter(torch.device("cuda", 0), use_graphs=True)
    with torch.cuda.stream(torch.cuda.Stream()):
        augmenter.augment(*pack(clips[::-1], config))
        first, again = (augmenter.augment(*pack(clips, config)) for _ in range(2))
        torch.testing.assert_close(first, again, rtol=0, atol=0)
        assert_changed_alike(clips, config, *again)


def test_the_settings_above_draw_every_kind_of_change():
    clips = [make_clip(seed, seed % 2 == 0) for seed in range(19)]
    layouts = [pack(clips, AugmentConfig(**settings))[1] for settings in SETTINGS.values()]
    assert {group.kind for layout in layouts for group in layout.groups} == set(sampling.ORDER)


def test_small_groups_give_the_same_batch(monkeypatch):
    config = AugmentConfig(**SETTINGS["sector"], **SETTINGS["scanner"])
    clips = [make_clip(seed, False) for seed in range(9)]
    augmenter = BatchAugmenter(torch.device("cpu"), use_graphs=False)
    whole_videos, whole_masks = augmenter.augment(*pack(clips, config))
    monkeypatch.setattr(packing, "MAX_GROUP_PIXELS", 2 * clips[0].mask.numel())
    buffer, layout = pack(clips, config)
    assert max(group.fields[0].shape for group in layout.groups) == (2,)
    videos, masks = augmenter.augment(buffer, layout)
    assert (videos.int() - whole_videos).abs().max() <= 1
    assert torch.equal(masks, whole_masks)


def test_distances_are_those_of_opencv():
    is_outside = np.random.default_rng(0).random((1, 1, 1, 30, 45)) > 0.003
    distance = on_device.measure_distance(torch.from_numpy(is_outside))
    assert distance.numpy() == pytest.approx(on_host.measure_distance(is_outside), abs=0.02)


@pytest.mark.parametrize("corners", [[], [(5, 7)], [(3, 9), (30, 9)], [(20, 1), (2, 22), (15, 28), (41, 24), (20, 12)]])
def test_the_hull_of_the_lit_pixels_is_that_of_opencv(corners):
    frames = np.zeros((1, 1, 1, 30, 45), np.uint8)
    if corners:
        cv2.polylines(frames[0, 0, 0], [np.array(corners)], False, (200,))
    region = torch.ones(frames.shape, dtype=torch.uint8)
    hull = on_device.find_lit_pixels(Pixels(torch.from_numpy(frames), region=region)).numpy()
    wanted = on_host.find_lit_pixels(Pixels(frames))
    assert (hull != wanted).sum() <= 0.02 * wanted.sum()
