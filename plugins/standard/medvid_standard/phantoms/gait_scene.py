"""The renderer of the gait phantom: the frames of a `Walk`, and the exact joints, mask and box of its patient.

`medvid_standard.phantoms.walker` defines how a body moves. `medvid_standard.phantoms.figure` paints it, in front of a
background from `medvid_standard.phantoms.room`.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.cache import cache_rendering
from medvid_standard.phantoms.figure import Figure, Floats, project_joints
from medvid_standard.phantoms.gait import Person, Walk
from medvid_standard.phantoms.gait_curves import Joints
from medvid_standard.phantoms.room import draw_backdrop, draw_room
from medvid_standard.phantoms.walker import compute_standing_joints, joints

Bytes = npt.NDArray[np.uint8]

_FLOOR_LINE = 0.80  # where wall and floor meet, as a fraction of the image height
_ROOM_SEED_SUFFIX = 2**31  # takes the place of a video's number in the room's seed; no video has this number


def compute_body_joints(person: Person) -> Joints:
    """Joints of a person in each frame, name → [T, 2] in body heights, as in `medvid_standard.phantoms.walker`.

    x is measured from the middle of the image, along the direction of walking.
    """
    phase = np.array(person.phase)
    positions = compute_standing_joints(len(phase), person.style) if person.stands else joints(phase, person.style)
    shift = np.array([person.place_m / person.looks.height_m, 0.0])
    return {name: position + shift for name, position in positions.items()}


def compute_image_joints(walk: Walk, person: Person) -> Joints:
    """Joints of a person in pixels, name → [T, 2] (column, row)."""
    origin = (walk.size[1] / 2, person.ground)
    return project_joints(compute_body_joints(person), person.looks.height_m, walk.scale, walk.direction, origin)


STREAM_JOINTS = ("shoulder", "elbow", "wrist", "hip", "knee", "ankle", "heel", "toe")
"""Joints of either side in the stream ``joints``; before them comes the nose, then left and right of each."""


@cache_rendering
def compute_joint_stream(walk: Walk) -> Floats:
    """Return where the patient's joints are in the video, float32 [T,17,2]: x and y, 0 at the first pixel's centre."""
    positions = _get_scene(walk).patient.joints_px
    nose = (positions["crown"] + positions["chin"]) / 2
    limbs = [positions[f"{side}_{name}"] for name in STREAM_JOINTS for side in ("left", "right")]
    return np.asarray(np.stack([nose, *limbs], 1) - 0.5, np.float32)


@dataclass(frozen=True, kw_only=True)
class WalkGroundTruth:
    """The exact position of the patient in every frame.

    Attributes:
        mask: fraction of each pixel that the patient covers [T, H, W], 0 to 1.
        box: left, top, right, bottom of the pixels that are more than half covered [T, 4], right and bottom exclusive.
        joints: name → [T, 2], column and row in pixels.
    """

    mask: Floats
    box: npt.NDArray[np.int64]
    joints: Joints


def compute_ground_truth(walk: Walk) -> WalkGroundTruth:
    """Return mask, box and joints of the patient in every frame; nobody stands in front of them."""
    patient = _get_scene(walk).patient
    mask = np.zeros((walk.frames, *walk.size), np.float32)
    unused_canvas = np.zeros((*walk.size, 3), np.float32)
    for frame, coverage in enumerate(mask):
        patient.figure.paint(unused_canvas, coverage, patient.joints_px, frame)
    box = np.zeros((walk.frames, 4), np.int64)
    for frame, inside in enumerate(mask > 0.5):
        columns = np.flatnonzero(inside.any(0))
        rows = np.flatnonzero(inside.any(1))
        box[frame] = columns[0], rows[0], columns[-1] + 1, rows[-1] + 1
    return WalkGroundTruth(mask=mask, box=box, joints=patient.joints_px)


class _Actor(NamedTuple):
    """A person who is ready to be painted: their body, their joints in every frame, and the image row at their feet."""

    figure: Figure
    joints_px: Joints
    ground_row: float


def _make_actor(walk: Walk, person: Person) -> _Actor:
    bulge = 0.0 if person.stands else person.style.kyphosis
    figure = Figure(person.looks, bulge, walk.scale, walk.direction)
    return _Actor(figure, compute_image_joints(walk, person), person.ground)


def _draw_background(walk: Walk) -> Floats:
    rng = np.random.default_rng((*walk.room, _ROOM_SEED_SUFFIX))
    if walk.setting == "laboratory":
        return draw_backdrop(rng, walk.size)
    height, _ = walk.size
    return draw_room(rng, walk.size, skirting=_FLOOR_LINE * height)


class _WalkScene:
    """The renderer of one video. It holds the background, and the people from far to near."""

    def __init__(self, walk: Walk) -> None:
        self.walk = walk
        self.room = _draw_background(walk)
        assistants = [] if walk.assistant is None else [_make_actor(walk, walk.assistant)]
        self.patient = _make_actor(walk, walk.patient)
        self.actors = [*assistants, self.patient]

    def draw(self, frame: int) -> Bytes:
        """One frame [H, W, 3]."""
        canvas = self.room.copy()
        coverage = np.zeros(self.walk.size, np.float32)
        for actor in self.actors:
            self._add_shadow(canvas, actor.joints_px, actor.ground_row, frame)
        for actor in self.actors:
            actor.figure.paint(canvas, coverage, actor.joints_px, frame)
        rng = np.random.default_rng((*self.walk.stream, frame))
        camera_noise = rng.standard_normal(canvas.shape, dtype=np.float32) * np.float32(self.walk.noise / 255.0)
        canvas += camera_noise
        canvas *= np.float32(1.0 + 0.006 * rng.standard_normal())  # the lamps flicker
        return np.asarray(np.clip(canvas * 255.0 + 0.5, 0.0, 255.0), dtype=np.uint8)

    def _add_shadow(self, canvas: Floats, joints_px: Joints, ground: float, frame: int) -> None:
        """Darken the floor below hips and feet."""
        top = int(_FLOOR_LINE * self.walk.size[0])
        rows = np.arange(top, self.walk.size[0], dtype=np.float32)[:, None] - np.float32(ground)
        columns = np.arange(self.walk.size[1], dtype=np.float32)
        pixels_per_m = self.walk.scale
        shadow = np.zeros((len(rows), len(columns)), np.float32)
        for name, radius_m, strength in (("hips", 0.33, 0.22), ("right_ball", 0.13, 0.3), ("left_ball", 0.13, 0.3)):
            joint_column, joint_row = joints_px[name][frame]
            # A foot's shadow fades as the foot leaves the ground.
            contact = 1.0 if name == "hips" else float(np.exp((joint_row - ground) / (0.06 * pixels_per_m)))
            dx = (columns - joint_column) / (radius_m * pixels_per_m)
            dy = rows / (0.05 * pixels_per_m)
            squared_distance = dx**2 + dy**2
            shadow += np.float32(strength * min(contact, 1.0)) * np.exp(-squared_distance)
        canvas[top:] *= (1.0 - np.minimum(shadow, 0.6))[..., None]


_get_scene = functools.lru_cache(maxsize=32)(_WalkScene)


def render(walk: Walk, frames: Sequence[int] | None = None) -> Bytes:
    """Render the requested frames of a video (None: all) [T, H, W, 3], colours in 0 to 255.

    Frames are rendered one by one, so a short clip of a long video costs no more than its own frames.
    """
    if frames is None:
        frames = range(walk.frames)
    return np.stack([_render_frame(walk, int(frame)) for frame in frames])


@cache_rendering
def _render_frame(walk: Walk, frame: int) -> Bytes:
    return _get_scene(walk).draw(frame)
