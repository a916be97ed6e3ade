"""Flicker of any period lowers the estimate of quality, and real movement does not."""

import numpy as np
import pytest
import torch

from medvid.prediction.adapting.flicker import FlickerMeter
from medvid.prediction.adapting.quality import estimate_dice, measure_symptoms
from medvid.prediction.batching.summary import shrink_classes
from medvid.prediction.blocks import FrameBlock
from medvid_core.models.training_videos import QualityFit

FIT = QualityFit(usual=(0.0, 0.0, 0.0))


def estimate(radii, fit=FIT, side=64):
    distance = np.hypot(*(np.indices((side, side)) - side / 2)) / side
    maps = torch.from_numpy(distance < np.reshape(radii, (-1, 1, 1, 1))).float()
    return estimate_dice(
        measure_symptoms([FrameBlock([*range(len(maps))], maps, torch.eye(3), (side, side))], fit), fit
    )


@pytest.mark.parametrize("wrong", [0.0, 0.12])
@pytest.mark.parametrize(("period", "right"), [(2, 1), (3, 1), (4, 2), (6, 2), (16, 8), (64, 16)])
def test_flicker_brings_a_doubt(period, right, wrong):
    assert estimate(np.where(np.arange(3 * period) % period < right, 0.3, wrong)) < FIT.limit


def test_the_size_of_the_masks_does_not_matter():
    radii = [0.3, 0.3, 0.2, 0.2] * 3
    assert estimate(radii, side=300) == pytest.approx(estimate(radii), abs=0.01)


def test_a_model_that_always_flickers_is_not_excused():
    assert estimate([0.3, 0.1] * 5, QualityFit(usual=(0.0, 0.0, 0.9))) < FIT.limit


@pytest.mark.parametrize(
    "radii",
    [
        0.25 + 0.06 * np.sin(np.arange(60) * np.pi / 10),
        np.repeat(0.25 + 0.06 * np.sin(np.arange(60) * np.pi / 10), 2),
        np.maximum(0, 0.3 * np.sin(np.arange(120) / 10)),
        [0.3] * 10 + [0.1] * 10,
        [0.0] * 10 + [0.3] * 80 + [0.0] * 10,
    ],
    ids=["heartbeat", "repeated frames", "in and out of view", "a cut", "a visit"],
)
def test_movement_is_no_flicker(radii):
    assert estimate(radii) == pytest.approx(FIT.dice, abs=0.015)


@pytest.mark.parametrize("period", [12, 20, 30])
def test_a_thin_wall_that_beats_brings_no_doubt(period):
    distance, flicker = np.hypot(*(np.indices((96, 96)) - 48)), FlickerMeter()
    for frame in range(4 * period):
        mask = (abs(distance - 27 - 5 * np.cos(2 * np.pi * frame / period)) < 2.5).astype(np.uint8)
        flicker.add(frame, mask, shrink_classes(mask, 1))
    assert estimate_dice(np.array([0, 0, flicker.fraction]), FIT) > FIT.limit
