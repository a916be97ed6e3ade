"""A program's transform changes frames and masks together, follows the seed, and is checked."""

import pickle
import random
import threading
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torchvision.transforms import v2

import medvid
from medvid import ConfigError, OutputSpec
from medvid.own import transforms
from medvid.own.sketches import run_probe, take_sketches
from medvid.own.specs import register_temporarily
from medvid.own.stored_fingerprints import find_differing_aspect
from medvid.own.transforms import ClipTransform
from medvid.training.feeding.deferred import can_defer

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b"))
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))
OWN_GENERATOR = np.random.default_rng(0)
ZOOM = v2.Compose([v2.CenterCrop((24, 32)), v2.Resize((48, 64))])


@pytest.fixture(autouse=True)
def few_trials(monkeypatch):
    monkeypatch.setattr(transforms.trials, "_TRIAL_PIXELS", 16 * 2 * 48 * 64)


def describe(output=MASK, frames=2):
    return SimpleNamespace(outputs=(output,), frames=frames, size=(48, 64))


def check(function, output=MASK, frames=2):
    with register_temporarily("transform", "own-it", function):
        transforms.check_transform("own-it", describe(output, frames))


def make_clip(**others):
    video = torch.randint(256, (2, 3, 48, 64), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    mask = torch.stack([torch.ones(48, 64), torch.full((48, 64), 255)]).byte()
    return SimpleNamespace(video=video, mask=mask, **({"points": {}, "streams": {}} | others))


@pytest.mark.parametrize(
    "function",
    [
        v2.Compose([v2.RandomResizedCrop((48, 64)), v2.RandomHorizontalFlip(), v2.RandomRotation(30)]),
        v2.Compose([v2.RandomEqualize(), v2.RandomInvert(), v2.GaussianBlur(9, (0.1, 4)), v2.RandomErasing()]),
        v2.Compose([v2.ToDtype(torch.float32, scale=True), v2.GaussianNoise(), v2.Grayscale()]),
        lambda video, mask: (np.flip(video.numpy(), -1), np.flip(mask.numpy(), -1)),
        ZOOM,
        lambda video: video * (torch.arange(48) > 15)[:, None],
        lambda video, gain=0.5: video / 255 * gain * random.random(),
    ],
)
@pytest.mark.filterwarnings("ignore:RandomErasing")
def test_usual_transforms_pass(function):
    check(function)
    clip = make_clip()
    pickle.loads(pickle.dumps(ClipTransform(function, 2)))(clip, seed=3)
    assert (clip.video.dtype, clip.video.shape) == (torch.uint8, (2, 3, 48, 64))
    assert not clip.video.equal(make_clip().video)
    assert clip.mask[1].eq(255).all()


@pytest.mark.parametrize(
    ("function", "said"),
    [
        (lambda video, mask: video, r"returns an array of shape \[2, 3, 48, 64\]. It gets \(video, mask\)"),
        (lambda video, mask: (None, mask), "returns None as the video"),
        (v2.Resize((32, 32)), r"video of shape \[2, 3, 32, 32\] for one of \[2, 3, 48, 64\]"),
        (lambda video: (video / 255 - 0.5) / 0.25, "from -2 to 2.*Leave Normalize out"),
        (lambda video: video / 255 * torch.nan, "from nan to nan"),
        (lambda video, mask: (video, mask[:, None]), "mask of shape"),
        (lambda video, mask: (video, mask / 2), "the value 0.5"),
        (lambda video, mask: (video, mask * 7), "the value 7. Masks hold the classes 0 to 2"),
        (lambda video: ZOOM(video), "does not move the masks"),
        (lambda video: video.flip(-1), "does not move the masks"),
        (lambda video, mask: (v2.RandomRotation(20)(video), v2.RandomRotation(20)(mask)), "does not move the masks"),
        (lambda video, mask: (video.flip(0), mask.flip(0)), "moves frames in time"),
        (lambda video: video / 255 * OWN_GENERATOR.random(), "different results for one seed"),
        (lambda sample: sample["image"], "transform fails on a synthetic clip"),
    ],
)
def test_faults_are_named(function, said):
    with pytest.raises(ConfigError, match=said):
        check(function)


def test_without_masks_the_video_may_move_alone_but_not_away_from_points():
    check(lambda video: video.flip(-1), LABEL)
    check(v2.RandAugment(), LABEL)
    ClipTransform(v2.GaussianBlur(9, 4), 0)(make_clip(points={"apex": None}), seed=0)
    for moving in (v2.RandomHorizontalFlip(1), ZOOM):
        with pytest.raises(ConfigError, match="cannot move apex with them"):
            ClipTransform(moving, 0)(make_clip(points={"apex": None}), seed=0)


def test_the_first_frame_may_be_blanked_but_not_skipped():
    check(lambda video: video * (torch.arange(4) > 0)[:, None, None, None], frames=4)
    with pytest.raises(ConfigError, match="moves frames in time"):
        check(lambda video: video[[1, 2, 3, 3]], frames=4)


def test_the_seed_alone_decides_and_the_callers_generators_stay():
    def draw():
        return random.random() * np.random.rand() * float(torch.rand(()))

    def read_states():
        return random.getstate(), np.random.get_state()[1:3], torch.get_rng_state().tolist()

    clips, before = [make_clip() for _ in range(3)], read_states()
    for clip, seed in zip(clips, (1, 1, 2), strict=True):
        ClipTransform(lambda video: video / 255 * draw(), 0)(clip, seed)
    assert [clips[0].video.equal(clip.video) for clip in clips] == [True, True, False]
    np.testing.assert_equal(read_states(), before)


def test_what_no_worker_can_get_is_refused():
    lock = threading.Lock()
    with pytest.raises(ConfigError, match=r"cannot be copied.*train\.workers=0"):
        pickle.dumps(ClipTransform(lambda video: lock and video, 0))


@pytest.mark.parametrize(
    ("other", "is_edited"),
    [(lambda video, mask: v2.RandomRotation(10)(video, mask), False), (v2.RandomRotation(11), True)],
)
def test_an_edit_shows_in_what_it_computes(other, is_edited):
    probe = partial(transforms.probe_transform, "own-it", describe())
    with register_temporarily("transform", "own-it", v2.RandomRotation(10)):
        stored = take_sketches(probe)
    with register_temporarily("transform", "own-it", other):
        assert bool(find_differing_aspect(stored, run_probe(probe))) == is_edited


def test_clips_show_it_in_training_only_and_no_gpu_skips_it(vtus):
    make = partial(medvid.clips, vtus(), "unet", {"preset": "tiny", "augment.preset": "none"})
    plain, flipped = make(), make(transform=v2.RandomVerticalFlip(1))
    for key in ("video", "mask"):
        assert flipped[0][key].equal(plain[0][key].flip(-2))
        assert not flipped[0][key].equal(plain[0][key])
    assert make(split="test", transform=v2.RandomVerticalFlip(1))[0]["video"].equal(make(split="test")[0]["video"])
    plain._samples.compact = flipped._samples.compact = True
    assert can_defer(plain._samples)
    assert not can_defer(flipped._samples)
