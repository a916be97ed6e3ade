"""Training on patches: the setting ``clip.patch``."""

import pytest
import torch

from medvid.media.augmenting.clips import RandomAugmentation
from medvid.media.augmenting.settings import AugmentConfig
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.clip import Clip

HEIGHT, WIDTH = 60, 80


def make_dot(row, column, frames=3):
    """Return a clip with one bright pixel, its mask, and its position counted from the middle of the picture."""
    mask = torch.zeros(frames, HEIGHT, WIDTH, dtype=torch.uint8)
    mask[..., row, column] = 1
    position = torch.tensor([column - (WIDTH - 1) / 2, row - (HEIGHT - 1) / 2]).expand(frames, 1, 2)
    return Clip(mask[:, None].repeat(1, 3, 1, 1), mask, {}, {}, {"dot": position}, labelled=None, decoded=None)


@pytest.mark.parametrize("config", [AugmentConfig(), AugmentConfig(horizontal_flip=0.5, vertical_flip=0.5)])
@pytest.mark.parametrize(("row", "column"), [(30, 40), (0, 79), (57, 2)])
def test_pixels_masks_and_points_stay_together_in_all_frames(row, column, config):
    patches = [make_dot(row, column) for _ in range(150)]
    for seed, patch in enumerate(patches):
        RandomAugmentation(config, (16, 24)).change(patch, seed)
        assert patch.video.shape == (3, 3, 16, 24)
        assert UNLABELLED not in patch.mask
        assert torch.equal(patch.video[:, 0], patch.mask)
        assert torch.equal(patch.mask[0], patch.mask[2])
    with_dot = [patch for patch in patches if patch.mask.any()]
    assert 0.25 < len(with_dot) / len(patches) < 0.55  # a third on purpose, and some by chance
    for patch in with_dot:
        y, x = patch.mask[0].nonzero()[0].tolist()
        assert patch.points["dot"][0, 0].tolist() == [x - 11.5, y - 7.5]


def test_a_small_class_is_at_the_centre_as_often_as_a_large_one():
    centres = []
    for seed in range(600):
        clip = make_dot(10, 10)
        clip.mask[:, 30:50, 40:70] = 2
        clip.mask[1] = UNLABELLED
        RandomAugmentation(AugmentConfig(), (8, 8)).change(clip, seed)
        centres.append(int(clip.mask[0, 4, 4]))
    assert centres.count(1) == pytest.approx(100, abs=30)


@pytest.mark.slow
def test_a_run_trains_on_patches_and_is_scored_on_whole_frames(medvid, tmp_path):
    seen = set()

    def record(module, inputs):
        if inputs and isinstance(inputs[0], dict) and "video" in inputs[0]:
            seen.add((module.training, *inputs[0]["video"].shape[-2:]))

    words = ("--model", "unet", "preset=tiny", "clip.size=[32,32]", "train.max_steps=2", "evaluate.overlays=0")
    with torch.nn.modules.module.register_module_forward_pre_hook(record):
        medvid(*words, "clip.patch=[16,16]", "--out", tmp_path / "run")
    assert seen == {(True, 16, 16), (False, 32, 32)}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--model", "unet", "clip.size=[32,32]", "clip.patch=[64,64]"), "a height and a width up to"),
        (("--model", "unet", "clip.patch=[16]"), "a height and a width up to"),
        (("--model", "cnn-mamba", "clip.patch=[16,16]"), "is only for masks"),
        (("--model", "medivista-sam", "clip.patch=[10,10]"), "give multiples of"),
    ],
)
def test_patches_that_cannot_work_are_refused(refused, tmp_path, words, message):
    assert message in refused(*words, "preset=tiny", "--out", tmp_path / "run")
