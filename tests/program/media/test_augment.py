"""The random changes of a clip: all its parts move together, and each setting means what the manual says."""

import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image, ImageEnhance
from torchvision.transforms.v2 import functional as VF

from medvid.media.augmenting import colours, movements
from medvid.media.augmenting.changes import Pixels
from medvid.media.augmenting.clips import RandomAugmentation, build_augmentation
from medvid.media.augmenting.on_host import apply_change
from medvid.media.augmenting.settings import AUGMENT_PRESETS, AugmentConfig
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.clip import Clip


def make_clip(video, **streams):
    """Return a clip whose mask is where the video is bright, and whose streams are named after their kinds."""
    mask = (video[:, 0] > 127).byte()
    return Clip(video, mask, streams, {kind: kind for kind in streams}, {}, labelled=None, decoded=None)


def change(video, seed=0, streams=None, **settings):
    clip = make_clip(video, **streams or {})
    RandomAugmentation(AugmentConfig(**settings)).change(clip, seed)
    return clip


def coloured(frames=3):
    """Return a still video of random colours."""
    return torch.randint(256, (1, 3, 24, 20), dtype=torch.uint8, generator=torch.manual_seed(0)).repeat(frames, 1, 1, 1)


def smooth(frames=5, channels=3):
    coarse = torch.rand(frames, channels, 5, 7, generator=torch.manual_seed(0))
    return (255 * F.interpolate(coarse, (40, 56), mode="bilinear")).byte()


def is_still(frames):
    return all(torch.equal(frames[0], frame) for frame in frames)


MOVES = {"horizontal_flip": 0.5, "vertical_flip": 0.5, "rotation_deg": 40, "scale": 0.2, "translate": 0.2}


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("frames", [1, 5])
def test_video_and_mask_move_as_in_torchvision(frames, channels):
    video = smooth(frames, channels)
    clip = make_clip(video)
    how = {"angle": 17.0, "translate": [3, -2], "scale": 1.15, "shear": [0.0, 0.0]}
    their_video = VF.affine(video, **how, interpolation=VF.InterpolationMode.BILINEAR)
    their_mask = VF.affine(clip.mask, **how, fill=UNLABELLED)
    cos = math.cos(math.radians(17))
    sin = math.sin(math.radians(17))
    movements.warp(clip, movements.AffineMap(1.15 * np.array([[cos, -sin], [sin, cos]]), np.array([3.0, -2.0])))
    assert (clip.video.int() - their_video.int())[..., 8:-8, 8:-8].abs().max() <= 1
    assert (clip.mask == their_mask).float().mean() > 0.995
    assert (clip.mask == UNLABELLED).any()


def test_an_enlarged_part_is_that_part_resized():
    video = smooth()
    box = Box(4, 9, 30, 42)
    clip = make_clip(video, vector=torch.ones(5, 2, 40, 56))
    movements.ResizedCrop.from_box(box, clip.size).move(clip)
    wanted = F.interpolate(box.cut(video).float(), (40, 56), mode="bilinear")
    assert (clip.video - wanted)[..., 1:-1, 1:-1].abs().max() < 1.5
    certain = (clip.video[:, 0] - 127.5).abs() > 16
    assert torch.equal(clip.mask[certain], (clip.video[:, 0] > 127).byte()[certain])
    torch.testing.assert_close(clip.streams["vector"], torch.full((5, 2, 40, 56), 4 / 3))


@pytest.mark.parametrize(("top", "left"), [(0, 0), (3, -5), (-30, 2), (2, 25)])
def test_what_is_cut_from_outside_is_black_and_unlabelled(top, left):
    whole = make_clip(coloured())
    clip = make_clip(coloured())
    movements.crop_clip(clip, Box(top, left, 24, 20))
    in_border = Box(top + 30, left + 30, 24, 20)
    assert torch.equal(clip.video, in_border.cut(F.pad(whole.video, (30,) * 4)))
    assert torch.equal(clip.mask, in_border.cut(F.pad(whole.mask, (30,) * 4, value=UNLABELLED)))


@pytest.mark.parametrize("seed", range(6))
def test_one_draw_a_clip(seed):
    """Frames of a still clip stay equal to one another, and so do their masks."""
    clip = change(coloured(), seed, **MOVES, brightness=0.3, contrast=0.3)
    assert (clip.video.shape, clip.video.dtype) == (coloured().shape, torch.uint8)
    assert not torch.equal(clip.video, coloured())
    assert is_still(clip.video)
    assert is_still(clip.mask)


@pytest.mark.parametrize("seed", range(6))
def test_the_mask_follows_the_video(seed):
    """A mask drawn on the picture still fits it after flips, rotation, zoom and shift."""
    still = torch.zeros(1, 3, 64, 64, dtype=torch.uint8)
    still[:, :, 12:40, 20:52] = 255
    still[:, :, 12:20, 20:26] = 0  # so that no flip or turn maps it to itself
    clip = change(still, seed, **MOVES)
    assert ((clip.video[:, 0] > 127) == (clip.mask == 1))[clip.mask != UNLABELLED].float().mean() > 0.99
    assert (clip.mask == 1).sum() > 200


@pytest.mark.parametrize(("sector", "lowest", "highest"), [(0, 200, 200), (0.5, 0, 60)])
def test_what_comes_in_from_outside_is_unlabelled(sector, lowest, highest):
    """Rotation brings in corners that nobody saw. They repeat the border, or are black around an ultrasound sector."""
    clip = change(torch.full((2, 3, 32, 32), 200, dtype=torch.uint8), 2, rotation_deg=45, sector=sector)
    assert set(clip.mask.unique().tolist()) == {1, UNLABELLED}
    assert lowest <= clip.video[:, 0][clip.mask == UNLABELLED].float().mean() <= highest


def test_augmentation_is_a_function_of_its_seed_and_leaves_the_global_generator_alone():
    video = coloured()
    settings = {**MOVES, "brightness": 0.3, "noise": 0.1}
    state = torch.get_rng_state()
    first = change(video, 7, **settings)
    assert torch.equal(torch.get_rng_state(), state)
    torch.manual_seed(99)
    again = change(video, 7, **settings)
    assert torch.equal(first.video, again.video)
    assert torch.equal(first.mask, again.mask)
    assert not torch.equal(first.video, change(video, 8, **settings).video)
    assert torch.equal(video, coloured())


def test_noise_differs_from_frame_to_frame_and_spares_the_mask():
    clip = change(coloured(), noise=0.05)
    assert not torch.equal(clip.video[0], clip.video[1])
    assert (clip.video - coloured() / 255).std() == pytest.approx(0.05, rel=0.2)
    assert torch.equal(clip.mask, make_clip(coloured()).mask)


def test_no_augmentation_is_none():
    assert build_augmentation(AugmentConfig()) is None
    assert build_augmentation(AugmentConfig(rotation_deg=10, affine=0)) is None


ONE_BY_ONE = {
    "horizontal_flip": 1.0,
    "vertical_flip": 1.0,
    "crop": 1.0,
    "rotation_deg": 30.0,
    "scale": 0.3,
    "translate": 0.3,
    "brightness": 0.3,
    "contrast": 0.3,
    "saturation": 0.3,
    "sharpness": 0.3,
    "gamma": 1.0,
    "blur": 1.0,
    "noise": 0.1,
}
OF_ANOTHER = {
    "affine": ({"rotation_deg": 30.0}, 0.0),
    "crop_side": ({"crop": 1.0}, (0.3, 0.4)),
    "colour_per_frame": ({"brightness": 0.3}, True),
    "gamma_range": ({"gamma": 1.0}, (2.0, 3.0)),
    "blur_sigma": ({"blur": 1.0}, (2.0, 3.0)),
}


def test_every_setting_is_tried():
    elsewhere = ("wide", "sector", "deform", "scanner", "variants", "skip_encoder", "contraction", "preset", "pad")
    elsewhere += ("transform",)
    assert {*ONE_BY_ONE, *OF_ANOTHER, *elsewhere} == {*vars(AugmentConfig())}


@pytest.mark.parametrize("name", ONE_BY_ONE)
def test_each_setting_changes_the_clip(name):
    found = [change(coloured(), seed, **{name: ONE_BY_ONE[name]}).video for seed in range(3)]
    assert not all(torch.equal(video, coloured()) for video in found)


@pytest.mark.parametrize("name", OF_ANOTHER)
def test_each_setting_of_a_change_changes_it(name):
    base, value = OF_ANOTHER[name]
    pairs = [[change(coloured(), seed, **base, **more).video for more in ({}, {name: value})] for seed in range(3)]
    assert not all(torch.equal(*pair) for pair in pairs)


PRESETS = [name for name in AUGMENT_PRESETS if name != "none"]


@pytest.mark.parametrize("name", PRESETS)
@pytest.mark.parametrize("seed", range(4))
def test_presets_are_consistent_through_the_clip_and_keep_kinds_and_shapes(name, seed):
    """One draw for all frames, for video, mask, pictures, covers and vectors alike; pictures change together."""
    streams = {"image": coloured(), "mask": coloured()[:, :1] / 255, "vector": coloured()[:, :2] / 50}
    clip = change(coloured(), seed, streams, **AUGMENT_PRESETS[name])
    for kind, stream in clip.streams.items():
        assert (stream.shape, stream.dtype) == (streams[kind].shape, streams[kind].dtype)
    assert all(map(is_still, (clip.video, clip.mask, *clip.streams.values())))
    assert torch.equal(clip.video, clip.streams["image"])


def test_heavier_presets_change_more():
    video = smooth(2)
    means = []
    for name in PRESETS:
        settings = {**AUGMENT_PRESETS[name], "horizontal_flip": 0.0}
        means.append(sum((change(video, seed, **settings).video.float() - video).abs().mean() for seed in range(60)))
    assert means == sorted(means)


def test_colour_is_drawn_for_every_frame_where_asked():
    """Of a still clip: alike in all frames, or another in each; the mask stays as it is."""
    video = coloured(frames=4)
    settings = {"brightness": 0.5, "contrast": 0.5, "saturation": 1.0, "sharpness": 2.0}
    assert is_still(change(video, 3, **settings).video)
    apart = change(video, 3, **settings, colour_per_frame=True)
    assert len({frame.numpy().tobytes() for frame in apart.video}) == 4
    assert torch.equal(apart.mask, make_clip(video).mask)


def test_the_factors_have_the_ranges_of_the_original_vivim():
    config = AugmentConfig(brightness=0.5, contrast=0.5, saturation=1.0, sharpness=2.0, colour_per_frame=True)
    tone, saturation, sharpness = colours.sample_colour_changes(config, 2000, np.random.default_rng(0))
    of_saturation = saturation.matrices[..., 0, 0] - saturation.matrices[..., 1, 0]
    of_sharpness = 1 - 13 * sharpness.kernels[..., 0, 0]
    factors = np.column_stack([values.ravel() for values in (*tone[:2], of_saturation, of_sharpness)])
    assert factors.min(0) == pytest.approx([0.5, 0.5, 0, 0], abs=0.01)
    assert factors.max(0) == pytest.approx([1.5, 1.5, 2, 3], abs=0.01)


@pytest.mark.parametrize("factor", [0.5, 1.5])
@pytest.mark.parametrize(("place", "name"), list(enumerate(["Brightness", "Contrast", "Color", "Sharpness"])))
def test_a_factor_does_what_it_does_in_pillow(place, name, factor):
    """The papers' code uses Pillow. The mean for the contrast is taken from a sample of the pixels."""
    video = smooth(1, channels=1).repeat(1, 3, 1, 1) if name == "Contrast" else coloured(1)
    factors = np.full((1, 1, 1, 1), factor)
    changes = colours.Tone(factor, 1.0, 1.0), colours.Tone(1.0, factor, 1.0)
    changes += colours.Saturation.from_factors(factors), colours.Sharpness.from_factors(factors)
    found = apply_change(changes[place], Pixels(video.numpy()[None])).frames[0, 0].transpose(1, 2, 0).astype(int)
    wanted = getattr(ImageEnhance, name)(Image.fromarray(video[0].permute(1, 2, 0).numpy())).enhance(factor)
    assert np.abs(found - wanted)[1:-1, 1:-1].max() <= (4 if name == "Contrast" else 1)


def test_vectors_grow_with_a_random_crop():
    """A part blown up by 1 / side moves so much faster."""
    flow = {"vector": torch.ones(2, 2, 40, 56)}
    found = change(smooth(2), streams=flow, crop=1.0, crop_side=(0.5, 0.5)).streams["vector"]
    torch.testing.assert_close(found, torch.full((2, 2, 40, 56), 2.0))
