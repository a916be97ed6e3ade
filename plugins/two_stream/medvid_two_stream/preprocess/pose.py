"""People, their masks and their joints by BlazePose (Bazarevsky et al. 2020), as MediaPipe publishes it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from medvid_core.arrays import Array
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.packages import install_command
from medvid_core.weights import downloads
from medvid_standard.prepare import Made, Work
from medvid_two_stream.config import JOINTS
from medvid_two_stream.preprocess.boxes import FITS, Boxes, boxes_within, overlaps, together
from medvid_two_stream.preprocess.config import GIVEN, GaitConfig
from medvid_two_stream.preprocess.pose_process import PoseProcess

_SEEN = 0.5
"""Smallest visibility, 0 to 1, of a joint that counts as seen."""

_AROUND = 0.25
"""Border around a person who fills the frame: without it, poses are missed."""

_LANDMARKS = (0, 11, 12, 13, 14, 15, 16, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32)
"""Numbers of `JOINTS` among BlazePose's 33 landmarks."""


@dataclass(frozen=True)
class Person:
    """A person in a frame.

    Attributes:
        box: left, top, right and bottom edge in pixels [4].
        mask: confidence that a pixel shows this person, float32 [H,W], 0 to 1.
        joints: x and y of `JOINTS` in pixels [17,2], with 0 at the centre of the first pixel; NaN where hidden.
    """

    box: Boxes
    mask: Array
    joints: Array


@dataclass
class Landmarker:
    """MediaPipe's pose landmarker.

    Attributes:
        key: the setting that names it.
        name: of its file, without ``.task``.
        instead: what to do without it, as a sentence.
    """

    key: str
    name: str
    instead: str
    needed: ClassVar[bool] = True  # as of `Published`

    def find(self) -> Path:
        """Return the published file.

        Raises:
            ConfigError: the file or the library is missing; the text says how to get them.
        """
        try:
            import mediapipe  # noqa: F401
        except ImportError as error:
            raise ConfigError(
                f"preprocess.{self.key}={self.name} needs MediaPipe: {install_command('medvid-two-stream[pose]')}. "
                f"{self.instead}"
            ) from error
        folder = downloads()
        found = folder / f"{self.name}.task"
        if found.is_file():
            return found
        raise ConfigError(
            f"preprocess.{self.key}={self.name} needs the file {found.name}, and it is not at hand. Nothing is "
            "downloaded here: get it from MediaPipe's page of the pose landmarker "
            f"(https://ai.google.dev/edge/mediapipe/solutions/vision/pose_landmarker) and put it into {folder}. "
            f"{self.instead}"
        )

    def settings(self) -> Mapping[str, Any]:
        """Return what its answers depend on: the content of the file, and the library's version.

        Raises:
            ConfigError: as `find`, or MediaPipe cannot start. CheckpointError: the file is damaged.
        """
        path = self.find()
        _start_network(path)
        with open(path, "rb") as file:
            weights = hashlib.file_digest(file, "sha256").hexdigest()
        import mediapipe

        return {"weights": weights, "mediapipe": mediapipe.__version__}

    def people(self, image: Array, around: float = 0.0) -> list[Person]:
        """Return the people in a frame, uint8 [H,W,3]; look at it with a black border of this share of its height."""
        border = round(around * image.shape[0])
        image = np.pad(image, ((border, border), (border, border), (0, 0)))
        height, width = image.shape[:2]
        try:
            found = _start_network(self.find()).detect(np.ascontiguousarray(image))
        except OSError as error:
            raise DataError(f"MediaPipe has failed on a frame ({error}). Repeat the command.") from error
        people = []
        for landmarks, sure in found:
            rows, columns = np.flatnonzero((sure > 0.5).any(1)), np.flatnonzero((sure > 0.5).any(0))
            if not len(rows):
                continue
            joints = np.array([landmarks[number][:2] for number in _LANDMARKS], np.float32)
            hidden = [landmarks[number][2] < _SEEN for number in _LANDMARKS]
            joints = joints * np.array([width, height], np.float32) - np.float32(border + 0.5)
            joints[hidden] = np.nan
            box = np.array([columns[0], rows[0], columns[-1] + 1, rows[-1] + 1], np.float64) - border
            people.append(Person(box, sure[border : height - border, border : width - border], joints))
        return people

    def followed(self, work: Work) -> Iterator[Person | None]:
        """Yield the tracked person in every frame of the prepared video; None where no pose matches."""
        boxes = boxes_within(work.details["person"], work.read([0]).shape[1])
        for frame, box in enumerate(boxes):
            people = self.people(work.read([frame])[0], around=_AROUND)
            alike = overlaps(box[None], together([person.box for person in people]))[0]
            yield people[int(alike.argmax())] if alike.max(initial=0.0) >= FITS else None


_running: dict[Path, PoseProcess] = {}


def _start_network(file: Path) -> PoseProcess:
    """Return the network with these weights; it is started only if it does not run yet."""
    try:
        if file not in _running or not _running[file].is_alive:
            _running[file] = PoseProcess(str(file))
    except OSError as error:  # on Linux, it loads those even for a CPU
        raise ConfigError(f"MediaPipe cannot start ({error}). On Linux, install libegl1 and libgles2.") from error
    except (RuntimeError, ValueError) as error:
        raise CheckpointError(f"MediaPipe cannot read {file} ({error}). Get the file again.") from error
    return _running[file]


def make_joints(config: GaitConfig, landmarker: Landmarker, work: Work) -> Made:
    """Write the stream ``joints``, float32 [17,2] per frame: `JOINTS` in pixels of the prepared video.

    Raises:
        DataError: half of the frames show no pose.
    """
    if config.joints == GIVEN:
        work.write("joints", "points", _given(work, config.size))
        return Made()
    unknown = np.full((len(JOINTS), 2), np.nan, np.float32)
    found = [person.joints if person else unknown for person in landmarker.followed(work)]
    missing = sum(bool(np.isnan(joints).all()) for joints in found)
    if missing > len(found) / 2:
        raise DataError(f"preprocess.joints={config.joints} finds no pose in {missing} of {len(found)} frames.")
    work.write("joints", "points", found)
    return Made(note=f"no pose in {missing} of {len(found)} frames" if missing else "")


def _given(work: Work, size: int) -> Sequence[Array]:
    """Return the joints that the data hold, moved from the recording into the squares that were cut out of it."""
    followed = work.details["person"]
    squares = np.array(followed["squares"])[:, None]
    given = work.read_source([int(frame) for frame in followed["frames"]], "joints")
    scale = size / (squares[..., 2:3] - squares[..., :1])
    return list(((given + 0.5 - squares[..., :2]) * scale - 0.5).astype(np.float32))
