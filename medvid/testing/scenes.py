"""Two synthetic scenes with known content, a moving disc and a walking figure, and the readers that render them.

A *stream* is one kind of data of a video, such as its images, masks or optical flow. Its `Source` names a reader, which
usually decodes a file. The ``read_…`` functions here render the requested frames instead. Those of the disc find their
`DiscScene` in ``source.options``.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from medvid_core.data.cases import Array, Point, Source
from medvid_core.specs import OutputSpec

_NUM_JOINTS = 17
_DISC_SPEED = 0.02  # per frame, to the left and downwards, as a fraction of the image's side


@dataclass(frozen=True)
class DiscScene:
    """A bright disc that moves over a dim, noisy background; with three classes, a brighter disc lies inside it.

    Attributes:
        number: the index of the case, which shifts the disc and seeds the noise.
        size: height and width.
        classes: the number of mask classes, including the background.
    """

    number: int
    size: tuple[int, int]
    classes: int

    def locate_centre(self, frame: int) -> tuple[float, float]:
        """Return the disc's centre (x, y) in a frame, as fractions of the image's width and height."""
        return 0.6 - 0.08 * self.number - _DISC_SPEED * frame, 0.4 + 0.08 * self.number + _DISC_SPEED * frame

    def draw(self, frame: int) -> tuple[Array, Array]:
        """Render the image and the class mask of one frame, each uint8 [H,W]."""
        height, width = self.size
        rng = np.random.default_rng([self.number, frame])
        y, x = np.mgrid[:height, :width]
        centre_x, centre_y = self.locate_centre(frame)
        distance = np.hypot((y - height * centre_y) / height, (x - width * centre_x) / width)
        mask = (distance < 0.3).astype(np.uint8)
        if self.classes > 2:
            mask += distance < 0.15
        image = 40 + 90 * mask + rng.integers(0, 30, self.size)
        return image.astype(np.uint8), mask


def read_video(source: Source, frames: Sequence[int]) -> Array:
    """Render the images, uint8 [T,H,W]."""
    return np.stack([source.options.draw(frame)[0] for frame in frames])


def read_mask(source: Source, frames: Sequence[int]) -> Array:
    """Render the masks, uint8 [T,H,W]."""
    return np.stack([source.options.draw(frame)[1] for frame in frames])


def read_person_mask(source: Source, frames: Sequence[int]) -> Array:
    """Render the disc as a binary mask, uint8 [T,H,W], 0 and 255."""
    return 255 * (read_mask(source, frames) > 0).astype(np.uint8)


def read_flow(source: Source, frames: Sequence[int]) -> Array:
    """Return the disc's optical flow, float32 [T,2,H,W], in pixels."""
    height, width = source.options.size
    step = np.array([-_DISC_SPEED * width, _DISC_SPEED * height], np.float32)
    inside = (read_mask(source, frames) > 0).astype(np.float32)
    return inside[:, None] * step[:, None, None]


def read_joints(source: Source, frames: Sequence[int]) -> Array:
    """Return points around the disc, float32 [T,17,2], in pixels."""
    joint_names = tuple(f"joint {index}" for index in range(_NUM_JOINTS))
    output = OutputSpec(name="joints", task="points", classes=joint_names)
    points = make_points(output, source.options, max(frames) + 1)
    return np.array([points[frame] for frame in frames], np.float32)


def make_points(output: OutputSpec, scene: DiscScene, num_frames: int) -> dict[int, tuple[Point, ...]]:
    """Return, by frame, a point (x, y) for each class: the disc's centre, and others to the right of it."""
    height, width = scene.size
    points_by_frame = {}
    for frame in range(num_frames):
        centre_x, centre_y = scene.locate_centre(frame)
        offsets = (0.1 * index for index in range(len(output.classes)))
        points_by_frame[frame] = tuple((width * (centre_x + offset), height * centre_y) for offset in offsets)
    return points_by_frame


def read_walk(source: Source, frames: Sequence[int]) -> Array:
    """Render a bright figure that crosses a static, noisy background at two pixels per frame, uint8 [T,96,160]."""
    background = np.random.default_rng(0).integers(40, 90, (96, 160)).astype(np.uint8)
    images = np.repeat(background[None], len(frames), 0)
    for image, frame in zip(images, frames, strict=True):
        image[24:84, 8 + 2 * frame : 28 + 2 * frame] = 220
    return images


def read_walking_joints(source: Source, frames: Sequence[int]) -> Array:
    """Return 17 points on the figure of `read_walk`, from top to bottom, float32 [T,17,2], in pixels."""
    y = np.linspace(26, 82, _NUM_JOINTS)
    joints = [np.stack([np.full(_NUM_JOINTS, 18.0 + 2 * frame), y], -1) for frame in frames]
    return np.stack(joints).astype(np.float32)
