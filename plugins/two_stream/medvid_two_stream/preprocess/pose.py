"""People, their masks and their joints by BlazePose (Bazarevsky et al. 2020), as MediaPipe publishes it."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import cv2
import numpy as np

from medvid.system.packages import install_command
from medvid_core.arrays import Array
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.weights import downloads
from medvid_standard.prepare import Made, Work
from medvid_two_stream.config import JOINTS
from medvid_two_stream.parts import POSE_ADDRESS
from medvid_two_stream.preprocess.boxes import FITS, Boxes, boxes_within, crop, overlaps
from medvid_two_stream.preprocess.config import GIVEN, GaitConfig
from medvid_two_stream.preprocess.pose_process import PoseProcess
from medvid_two_stream.preprocess.poses import LANDMARKS
from medvid_two_stream.preprocess.weights import advise_fetching

_SEEN = 0.5
"""Smallest visibility, 0 to 1, of a joint that counts as seen."""

_AROUND = 0.25
"""Border around a person who fills the frame: without it, poses are missed."""

_SIDE = 256
"""The side of the square in which the pose of a tracked person is found, however small the prepared video is."""

_FINER = 3  # masks are drawn so many times as large, for soft edges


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
        found = downloads() / f"{self.name}.task"
        if found.is_file():
            return found
        raise ConfigError(
            f"preprocess.{self.key}={self.name} needs the file {found.name}. "
            f"{advise_fetching(POSE_ADDRESS.format(self.name), found)} {self.instead}"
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

    def detect(self, image: Array, tracker: int | None = None) -> list[tuple[Any, Array]]:
        """Call `PoseProcess.detect`. DataError: MediaPipe has failed."""
        try:
            return _start_network(self.find()).detect(np.ascontiguousarray(image), tracker)
        except OSError as error:
            raise DataError(f"MediaPipe has failed on a frame ({error}). Repeat the command.") from error

    def people(self, image: Array, around: float = 0.0) -> list[Person]:
        """Return the people in a frame, uint8 [H,W,3]; look at it with a black border of this share of its height."""
        border = round(around * image.shape[0])
        image = np.pad(image, ((border, border), (border, border), (0, 0)))
        height, width = image.shape[:2]
        people = []
        for landmarks, sure in self.detect(image):
            rows, columns = np.flatnonzero((sure > 0.5).any(1)), np.flatnonzero((sure > 0.5).any(0))
            if not len(rows):
                continue
            joints = np.array([landmarks[number][:2] for number in LANDMARKS], np.float32)
            hidden = [landmarks[number][2] < _SEEN for number in LANDMARKS]
            joints = joints * np.array([width, height], np.float32) - np.float32(border + 0.5)
            joints[hidden] = np.nan
            box = np.array([columns[0], rows[0], columns[-1] + 1, rows[-1] + 1], np.float64) - border
            people.append(Person(box, sure[border : height - border, border : width - border], joints))
        return people

    def followed(self, work: Work) -> Iterator[Person | None]:
        """Yield the tracked person in every frame of the prepared video; None where no pose matches."""
        followed, size = work.details["person"], work.read([0]).shape[1]
        side = max(size, _SIDE)
        for frame, square, box in zip(
            followed["frames"], followed["squares"], boxes_within(followed, side), strict=True
        ):
            people = self.people(crop(work.read_source([frame])[0], np.array(square), side), around=_AROUND)
            alike = overlaps(box[None], np.reshape([person.box for person in people], (-1, 4)))[0]
            if alike.max(initial=0.0) < FITS:
                yield None
                continue
            person, scale = people[int(alike.argmax())], size / side
            mask = cv2.resize(person.mask, (size, size), interpolation=cv2.INTER_AREA)
            yield Person(person.box * scale, mask, (person.joints + 0.5) * scale - 0.5)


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


def recall_patient(work: Work) -> Iterator[Person | None]:
    """Yield what `Landmarker.followed` would, from the poses by which the patient has been followed."""
    followed, patient, size = work.details["person"], work.details["walk"], work.read([0]).shape[1]
    known = np.array(patient["frames"])
    usual_gap = np.median(np.diff(known))
    for frame, square, box in zip(followed["frames"], followed["squares"], boxes_within(followed, size), strict=True):
        place = int(abs(known - frame).argmin())
        if abs(known[place] - frame) >= usual_gap:
            yield None
            continue
        corner, scale = np.array(square[:2]), size / (square[2] - square[0])
        joints = ((patient["joints"][place] - corner) * scale - 0.5).astype(np.float32)
        joints[np.less(patient["visibility"][place], _SEEN)] = np.nan
        outlines = [(np.reshape(each, (-1, 2)) - corner) * scale * _FINER - 0.5 for each in patient["outlines"][place]]
        mask = np.zeros((size * _FINER,) * 2, np.float32)
        cv2.fillPoly(mask, [each.round().astype(np.int32) for each in outlines], (1.0,))
        yield Person(box, cv2.resize(mask, (size, size), interpolation=cv2.INTER_AREA), joints)


def make_joints(config: GaitConfig, landmarker: Landmarker, work: Work) -> Made:
    """Write the stream ``joints``, float32 [17,2] per frame: `JOINTS` in pixels of the prepared video.

    Raises:
        DataError: half of the frames show no pose.
    """
    if config.joints == GIVEN:
        work.write("joints", "points", _given(work, config.size))
        return Made()
    unknown = np.full((len(JOINTS), 2), np.nan, np.float32)
    people = recall_patient(work) if config.joints == config.person else landmarker.followed(work)
    found = [person.joints if person else unknown for person in people]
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
