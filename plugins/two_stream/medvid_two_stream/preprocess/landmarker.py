"""Person masks and joints from MediaPipe's BlazePose (Bazarevsky et al. 2020), and the pipeline step ``joints``."""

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
from medvid_core.weights import get_download_folder
from medvid_standard.prepare import Made, Work
from medvid_two_stream.config import JOINTS
from medvid_two_stream.preprocess.boxes import MIN_MATCH_IOU, Boxes, compute_iou, crop, map_boxes_to_crops
from medvid_two_stream.preprocess.config import DATASET_JOINTS, GaitConfig
from medvid_two_stream.preprocess.pose_process import PoseProcess
from medvid_two_stream.preprocess.poses import LANDMARK_INDICES
from medvid_two_stream.preprocess.weights import advise_fetching
from medvid_two_stream.pretrained import POSE_URL_TEMPLATE

_MIN_VISIBILITY = 0.5
"""The smallest visibility, 0 to 1, at which a joint counts as visible."""

_BORDER_FRACTION = 0.25
"""The black border around a crop, as a fraction of its height. Without it, people who fill the crop are missed."""

_MIN_CROP_SIDE = 256
"""The smallest side of the crop in which a tracked person's pose is estimated, however small the prepared video is."""

_MASK_SUPERSAMPLING = 3  # masks are rendered this many times as large and then downscaled, for soft edges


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
        """Call `PoseProcess.detect`. DataError: MediaPipe has failed."""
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
            joint_landmarks = [landmarks[index] for index in LANDMARK_INDICES]
            joints = np.array([(x, y) for x, y, _ in joint_landmarks], np.float32)  # as fractions of the padded image
            is_hidden = [visibility < _MIN_VISIBILITY for _, _, visibility in joint_landmarks]
            joints = joints * np.array([width, height], np.float32) - np.float32(border + 0.5)
            joints[is_hidden] = np.nan
            box = np.array([columns[0], rows[0], columns[-1] + 1, rows[-1] + 1], np.float64) - border
            people.append(DetectedPerson(box, confidence[border : height - border, border : width - border], joints))
        return people

    def detect_patient(self, work: Work) -> Iterator[DetectedPerson | None]:
        """Yield the tracked person in every frame of the prepared video; None where no pose matches."""
        person_details = work.details["person"]
        size = work.read([0]).shape[1]
        side = max(size, _MIN_CROP_SIDE)
        boxes = map_boxes_to_crops(person_details, side)
        for frame, square, box in zip(person_details["frames"], person_details["squares"], boxes, strict=True):
            cropped_image = crop(work.read_source([frame])[0], np.array(square), side)
            people = self.detect_people(cropped_image, border_fraction=_BORDER_FRACTION)
            ious = compute_iou(box[None], np.reshape([person.box for person in people], (-1, 4)))[0]
            if ious.max(initial=0.0) < MIN_MATCH_IOU:
                yield None
                continue
            person = people[int(ious.argmax())]
            scale = size / side
            mask = cv2.resize(person.mask, (size, size), interpolation=cv2.INTER_AREA)
            yield DetectedPerson(person.box * scale, mask, (person.joints + 0.5) * scale - 0.5)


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


def load_patient_poses(work: Work) -> Iterator[DetectedPerson | None]:
    """Yield the same as `Landmarker.detect_patient`, but from the stored poses of the step ``walk``."""
    person_details = work.details["person"]
    patient = work.details["walk"]
    size = work.read([0]).shape[1]
    pose_frames = np.array(patient["frames"])
    median_gap = np.median(np.diff(pose_frames))
    boxes = map_boxes_to_crops(person_details, size)
    for frame, square, box in zip(person_details["frames"], person_details["squares"], boxes, strict=True):
        nearest = int(abs(pose_frames - frame).argmin())
        if abs(pose_frames[nearest] - frame) >= median_gap:
            yield None
            continue
        corner = np.array(square[:2])
        scale = size / (square[2] - square[0])
        joints = ((patient["joints"][nearest] - corner) * scale - 0.5).astype(np.float32)
        joints[np.less(patient["visibility"][nearest], _MIN_VISIBILITY)] = np.nan
        outlines = [(np.reshape(outline, (-1, 2)) - corner) * scale for outline in patient["outlines"][nearest]]
        yield DetectedPerson(box, _render_mask(outlines, size), joints)


def _render_mask(outlines: Sequence[Array], size: int) -> Array:
    """Fill polygons [N,2] into a mask with soft edges, float32 [size,size]."""
    polygons = [(outline * _MASK_SUPERSAMPLING - 0.5).round().astype(np.int32) for outline in outlines]
    large_mask = np.zeros((size * _MASK_SUPERSAMPLING,) * 2, np.float32)
    cv2.fillPoly(large_mask, polygons, color=(1.0,))
    return cv2.resize(large_mask, (size, size), interpolation=cv2.INTER_AREA)


def make_joints(config: GaitConfig, landmarker: Landmarker, work: Work) -> Made:
    """Write the stream ``joints``, float32 [17,2] per frame: `JOINTS` in pixels of the prepared video.

    Raises:
        DataError: half of the frames show no pose.
    """
    if config.joints == DATASET_JOINTS:
        work.write("joints", "points", _read_dataset_joints(work, config.size))
        return Made()
    unknown = np.full((len(JOINTS), 2), np.nan, np.float32)
    people = load_patient_poses(work) if config.joints == config.person else landmarker.detect_patient(work)
    frame_joints = [person.joints if person else unknown for person in people]
    num_missing = sum(bool(np.isnan(joints).all()) for joints in frame_joints)
    if num_missing > len(frame_joints) / 2:
        raise DataError(
            f"preprocess.joints={config.joints} finds no pose in {num_missing} of {len(frame_joints)} frames."
        )
    work.write("joints", "points", frame_joints)
    return Made(note=f"no pose in {num_missing} of {len(frame_joints)} frames" if num_missing else "")


def _read_dataset_joints(work: Work, size: int) -> Sequence[Array]:
    """Return the data set's joints, transformed from pixels of the recording to pixels of the square crops."""
    person_details = work.details["person"]
    squares = np.array(person_details["squares"])[:, None]
    joints = work.read_source([int(frame) for frame in person_details["frames"]], "joints")
    scale = size / (squares[..., 2:3] - squares[..., :1])
    return list(((joints + 0.5 - squares[..., :2]) * scale - 0.5).astype(np.float32))
