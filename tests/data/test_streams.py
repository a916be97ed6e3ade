"""Streams beside the video: every change of the picture acts on them as it should."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from medvid.media.augmenting import movements
from medvid.media.augmenting.clips import RandomAugmentation
from medvid.media.augmenting.settings import AugmentConfig
from medvid_core.config.settings import ClipConfig
from medvid_core.data import transforms
from medvid_core.data.cases import Case, Source
from medvid_core.data.clip import Clip
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import get_window_indices
from medvid_core.errors import DataError
from medvid_core.specs import ClipSpec

SIZE = (48, 64)
SPEC = ClipSpec(streams=("video", "person_mask", "flow"), mean=(0, 0, 0), std=(1, 1, 1))


def field(matrix, shift, size=SIZE) -> torch.Tensor:
    """The flow [1,2,H,W] of a picture whose points p move to matrix p + shift, origin at the picture's middle."""
    y, x = torch.meshgrid(torch.arange(size[0]).double(), torch.arange(size[1]).double(), indexing="ij")
    points = torch.stack([x - (size[1] - 1) / 2, y - (size[0] - 1) / 2])
    moved = torch.einsum("ij,jhw->ihw", torch.as_tensor(matrix, dtype=torch.float64), points)
    return (moved + torch.tensor(shift, dtype=torch.float64)[:, None, None] - points)[None].float()


def turned(degrees: float, scale: float = 1.0) -> np.ndarray:
    """Clockwise, y pointing down."""
    cos, sin = math.cos(math.radians(degrees)), math.sin(math.radians(degrees))
    return scale * np.array([[cos, -sin], [sin, cos]])


def with_flow(flow) -> Clip:
    """A black clip with this flow, and with a stream that covers all pixels."""
    video = torch.zeros(1, 3, *SIZE, dtype=torch.uint8)
    streams = {"flow": flow, "covered": torch.ones(1, 1, *SIZE)}
    return Clip(video, video[:, 0], streams, {"flow": "vector", "covered": "mask"}, {}, labelled=None, decoded=None)


MOTIONS = st.tuples(st.floats(-8, 8), st.floats(-0.05, 0.05), st.tuples(st.floats(-4, 4), st.floats(-4, 4)))


def motion(drawn) -> tuple[np.ndarray, np.ndarray]:
    degrees, growth, shift = drawn
    return turned(degrees, 1 + growth), np.array(shift)


@settings(max_examples=25, deadline=None)
@given(MOTIONS)
def test_mirrored_flow_is_the_flow_of_mirrored_frames(drawn):
    """Horizontally dx changes its sign, vertically dy."""
    matrix, shift = motion(drawn)
    for axis, mirror in ((-1, np.diag([-1, 1])), (-2, np.diag([1, -1]))):
        clip = with_flow(field(matrix, shift))
        movements.mirror(clip, axis)
        expected = field(mirror @ matrix @ mirror, mirror @ shift)
        torch.testing.assert_close(clip.streams["flow"], expected, atol=1e-4, rtol=0)


@settings(max_examples=25, deadline=None)
@given(MOTIONS, st.floats(-40, 40), st.floats(0.7, 1.4), st.tuples(st.integers(-5, 5), st.integers(-5, 5)))
def test_turned_flow_is_the_flow_of_turned_frames(drawn, degrees, scale, by):
    matrix, shift = motion(drawn)
    clip = with_flow(field(matrix, shift))
    change, moved = turned(degrees, scale), np.array(by, float)
    movements.warp(clip, movements.AffineMap(change, moved))
    within = change @ matrix @ np.linalg.inv(change)  # p' -> change (matrix (change^-1 (p' - moved)) + shift) + moved
    expected = field(within, change @ shift + moved - within @ moved)
    inside = (clip.streams["covered"] > 0.999).expand(-1, 2, -1, -1)
    assert inside.any()
    torch.testing.assert_close(
        clip.streams["flow"][inside], expected[inside], atol=1e-2, rtol=0
    )  # pixels; a filter of few taps has its own rounding


@settings(max_examples=25, deadline=None)
@given(MOTIONS, st.sampled_from([(24, 32), (96, 128), (24, 128), (31, 45)]))
def test_resized_flow_is_the_flow_of_resized_frames(drawn, size):
    matrix, shift = motion(drawn)
    found = transforms.resize_vectors(field(matrix, shift), size)
    scale = np.diag([size[1] / SIZE[1], size[0] / SIZE[0]])
    expected = field(scale @ matrix @ np.linalg.inv(scale), scale @ shift, size)
    border = (slice(None), slice(None), slice(4, -4), slice(4, -4))
    torch.testing.assert_close(
        found[border], expected[border], atol=1e-2, rtol=0
    )  # pixels; a filter of few taps has its own rounding


def read(source: Source, frames) -> np.ndarray:
    """A bar that moves right by two pixels per frame, its mask, and its flow."""
    out = []
    for frame in frames:
        bar = np.zeros(SIZE, bool)
        bar[10:38, 10 + 2 * frame : 20 + 2 * frame] = True
        if source.options == "corners":
            out.append([[9.5 + 2 * frame, 9.5], [19.5 + 2 * frame, 37.5], [np.nan, np.nan]])
        elif source.options == "flow":
            out.append(np.stack([2.0 * bar, np.zeros(SIZE)]).astype(np.float32))
        else:
            out.append((200 if source.options == "video" else 255) * bar.astype(np.uint8))
    return np.array(out, np.float32 if source.options == "corners" else None)


def made(frames=8, **more) -> Case:
    kinds = {"video": "image", "person_mask": "mask", "flow": "vector", "corners": "points"}
    streams = {name: Source(reader=f"{__name__}:read", options=name, kind=kind) for name, kind in kinds.items()}
    return Case(case_id="bar", group_id="bar", frames=frames, fps=10.0, streams=streams, **more)


def sample(case=None, start=0, clip=None, augment=None, spec=SPEC):
    case, clip = case or made(), clip or ClipConfig(frames=4, size=SIZE)
    drawn = None if augment is None else (RandomAugmentation(augment), 3)
    return load_sample(case, *get_window_indices(start, case.frames, clip), ClipPlan(clip, spec), augment=drawn)


def test_streams_come_beside_the_video():
    found = sample()
    assert found["person_mask"].shape == (4, 1, *SIZE)
    assert found["flow"].shape == (4, 2, *SIZE)
    assert found["flow"].dtype == found["person_mask"].dtype == torch.float32
    bar = found["video"][:, :1] > 0.5
    assert torch.equal(found["person_mask"], bar.float())
    assert torch.equal(found["flow"][:-1, 0], 2.0 * bar[:-1, 0])
    assert not found["flow"][-1].any(), "the last frame has no next one"


def test_streams_nobody_asks_for_are_not_read():
    assert "flow" not in sample(spec=ClipSpec(streams=("video",)))


def test_flow_ends_where_frames_are_repeated():
    found = sample(start=6)
    assert found["frame_real"].tolist() == [True, True, False, False]
    assert found["flow"].flatten(1).any(1).tolist() == [True, False, False, False]
    found = sample(start=-2)
    assert found["flow"].flatten(1).any(1).tolist() == [False, False, True, False]


def test_padding_with_zeros_is_for_all_streams():
    found = sample(start=6, clip=ClipConfig(frames=4, size=SIZE, padding="zero"))
    assert not found["person_mask"][2:].any()


def test_all_streams_change_alike():
    strong = AugmentConfig(horizontal_flip=1.0, rotation_deg=20, scale=0.2, translate=0.1, brightness=0.5, noise=0.1)
    found, pad = sample(augment=strong), sample(augment=AugmentConfig(pad=6))
    for changed in (found, pad):
        bar = changed["video"].mean(1) > 0.25
        covered = changed["person_mask"][:, 0] > 0.5
        assert (bar & covered).sum() > 0.85 * (bar | covered).sum()
    assert (pad["flow"][:-1, 0] > 0).sum() == (pad["person_mask"][:-1] > 0).sum()
    assert set(pad["person_mask"].unique().tolist()) == {0.0, 1.0}, "no photometric change of a mask"
    inside = (found["person_mask"][:-1] > 0.999).expand(-1, 2, -1, -1)
    vectors = found["flow"][:-1][inside].view(-1)
    assert vectors.abs().max() > 1, "it still moves"
    still, mirrored = sample(), sample(augment=AugmentConfig(horizontal_flip=1.0))
    assert torch.equal(mirrored["flow"][:, 0], -still["flow"][:, 0].flip(-1))


@pytest.mark.parametrize(
    "change", [{}, {"horizontal_flip": 1.0}, {"rotation_deg": 10, "scale": 0.1, "translate": 0.1}, {"pad": 6}]
)
def test_points_move_with_the_picture(change):
    found = sample(start=5, augment=AugmentConfig(**change), spec=ClipSpec(streams=("video", "person_mask", "corners")))
    corners = found["corners"]
    assert corners.shape == (4, 3, 2)
    assert corners[:3, :2].isfinite().all()
    assert corners[:, 2].isnan().all()
    assert corners[3].isnan().all(), "padding"
    y, x = torch.meshgrid(*((torch.arange(side) + 0.5) / side for side in SIZE), indexing="ij")
    for mask, (first, last, _) in zip(found["person_mask"][:3, 0], corners, strict=False):
        middle = torch.stack([(mask * axis).sum() / mask.sum() for axis in (x, y)])
        torch.testing.assert_close(middle, (first + last) / 2, atol=0.01, rtol=0)


def test_a_flow_to_the_next_frame_needs_every_frame():
    with pytest.raises(DataError, match=r"clip\.stride=2 skips frames\. Set clip\.stride=1"):
        sample(clip=ClipConfig(frames=3, size=SIZE, stride=2))


def test_frame_numbers_are_those_of_the_recording():
    case = made(source_frames=tuple(range(100, 116, 2)), times_s=tuple(0.2 * k for k in range(8)))
    assert sample(case, start=2)["frame_index"].tolist() == [104, 106, 108, 110]
    assert sample(case, start=2)["time_s"].tolist() == pytest.approx([0.4, 0.6, 0.8, 1.0])


def test_a_part_of_a_case_keeps_what_is_known():
    case = made(labelled=(2, 4, 5), frame_targets={"phase": tuple(map(float, range(8)))}, spacing=(1.0, 1.0))
    part = case.select_frames([2, 4, 6], [0.2, 0.4, 0.6], {})
    assert (part.frames, part.labelled, part.fps, part.source_frames) == (3, (0, 1), 5.0, (2, 4, 6))
    assert part.frame_targets["phase"] == (2, 4, 6)
    assert (part.times_s, part.spacing) == ((0.2, 0.4, 0.6), None)
    assert part.select_frames([0, 2], [0.2, 0.6], {}).source_frames == (2, 6)
