"""MediaPipe's BlazePose (Bazarevsky et al. 2020): finds its model file, and detects people with masks and joints."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from medvid.system.packages import install_command
from medvid_core.arrays import Array
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.weights import get_download_folder
from medvid_two_stream.preprocess.boxes import Boxes
from medvid_two_stream.preprocess.pose_process import PoseProcess
from medvid_two_stream.preprocess.poses import LANDMARK_INDICES
from medvid_two_stream.preprocess.weights import advise_fetching
from medvid_two_stream.pretrained import POSE_URL_TEMPLATE

MIN_VISIBILITY = 0.5
"""The smallest visibility, 0 to 1, at which a joint counts as visible."""


@dataclass(frozen=True)
class DetectedPerson:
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
        key: the ``preprocess`` setting that selects it, for error messages.
        name: the name of its model file, without ``.task``.
        alternative_advice: a sentence for error messages on what to do without it.
    """

    key: str
    name: str
    alternative_advice: str
    needs_weights: ClassVar[bool] = True  # whether the method needs weights, as in `TorchvisionModel`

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
                f"{self.alternative_advice}"
            ) from error
        path = get_download_folder() / f"{self.name}.task"
        if path.is_file():
            return path
        raise ConfigError(
            f"preprocess.{self.key}={self.name} needs the file {path.name}. "
            f"{advise_fetching(POSE_URL_TEMPLATE.format(self.name), path)} {self.alternative_advice}"
        )

    def settings(self) -> Mapping[str, Any]:
        """Return what its outputs depend on, for the cache key: the file's hash, and the library's version.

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
        """Return each person's 33 landmarks (x, y, visibility) and mask [H,W]; see `PoseProcess.detect`.

        Raises:
            DataError: MediaPipe has failed.
        """
        try:
            return _start_network(self.find()).detect(np.ascontiguousarray(image), tracker)
        except OSError as error:
            raise DataError(f"MediaPipe has failed on a frame ({error}). Repeat the command.") from error

    def detect_people(self, image: Array, border_fraction: float = 0.0) -> list[DetectedPerson]:
        """Return the people in a frame, uint8 [H,W,3], after padding it by ``border_fraction`` of its height."""
        border = round(border_fraction * image.shape[0])
        image = np.pad(image, ((border, border), (border, border), (0, 0)))
        height, width = image.shape[:2]
        people = []
        for landmarks, confidence in self.detect(image):
            is_foreground = confidence > 0.5
            rows = np.flatnonzero(is_foreground.any(1))
            columns = np.flatnonzero(is_foreground.any(0))
            if not len(rows):
                continue
            box = np.array([columns[0], rows[0], columns[-1] + 1, rows[-1] + 1], np.float64) - border
            mask = confidence[border : height - border, border : width - border]
            people.append(DetectedPerson(box, mask, _locate_joints(landmarks, width, height, border)))
        return people


def _locate_joints(landmarks: Any, width: int, height: int, border: int) -> Array:
    """Convert landmarks, in fractions of a padded image, to `DetectedPerson.joints` in the image without its border."""
    joint_landmarks = [landmarks[index] for index in LANDMARK_INDICES]
    fractions = np.array([(x, y) for x, y, _ in joint_landmarks], np.float32)
    is_hidden = [visibility < MIN_VISIBILITY for _, _, visibility in joint_landmarks]
    first_pixel_centre = np.float32(border + 0.5)
    joints: Array = fractions * np.array([width, height], np.float32) - first_pixel_centre
    joints[is_hidden] = np.nan
    return joints


_processes: dict[Path, PoseProcess] = {}


def _start_network(file: Path) -> PoseProcess:
    """Return the network with these weights; it is started only if it does not run yet."""
    try:
        if file not in _processes or not _processes[file].is_alive:
            _processes[file] = PoseProcess(str(file))
    except OSError as error:  # on Linux, MediaPipe loads the OpenGL libraries even when it runs on the CPU
        raise ConfigError(f"MediaPipe cannot start ({error}). On Linux, install libegl1 and libgles2.") from error
    except (RuntimeError, ValueError) as error:
        raise CheckpointError(f"MediaPipe cannot read {file} ({error}). Get the file again.") from error
    return _processes[file]
