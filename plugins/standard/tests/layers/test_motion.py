"""The cues of motion tell the direction of a figure, whatever its contrast and the camera do."""

import pytest
import torch
import torch.nn.functional as F

from medvid_standard.layers import MotionCues


def film(contrast, speed, pan=0):
    """Return two frames [1,2,1,48,48] of a square before a textured wall."""
    wall = F.interpolate(
        0.3 * torch.randn(1, 1, 12, 12, generator=torch.Generator().manual_seed(0)), 48, mode="bicubic"
    )
    frames = torch.stack([wall, wall.roll(pan, -1)], 1)
    for number in range(2):
        left = 20 + number * (speed + pan)
        frames[0, number, :, 16:32, left : left + 10] = contrast
    return frames


@pytest.mark.parametrize("pan", [0, 1, -1])
@pytest.mark.parametrize("contrast", [-2.0, 2.0])
@pytest.mark.parametrize("speed", [-1, 1])
def test_the_flow_follows_the_figure_and_the_shift_follows_the_camera(speed, contrast, pan):
    cues, shift = MotionCues()(film(contrast, speed, pan))
    assert not cues[0, 0, :3].any()  # nothing comes before the first frame
    assert speed * cues[0, 1, 0, 18:30, 16:34].mean() > 0.03
    assert shift[0, 1].tolist() == pytest.approx([pan, 0], abs=0.3)
