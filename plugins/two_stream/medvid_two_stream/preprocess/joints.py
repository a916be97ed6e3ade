"""The patient's pose in each frame of the prepared video, and the pipeline step ``joints``, which stores its joints.

The prepared video consists of square crops of the recording. The earlier step ``person`` has stored, for each crop, the
frame of the recording (``frames``), the cropped square (``squares``) and the patient's box (``boxes``).

Squares and boxes have 0 at the edge of the first pixel, and the stream ``joints`` has 0 at its centre: hence the 0.5.
"""

from collections.abc import Iterator, Sequence

import cv2
import numpy as np

from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.prepare import Made, Work
from medvid_two_stream.config import JOINTS
from medvid_two_stream.preprocess.boxes import MIN_MATCH_IOU, compute_iou, crop, map_boxes_to_crops
from medvid_two_stream.preprocess.config import DATASET_JOINTS, GaitConfig
from medvid_two_stream.preprocess.landmarker import MIN_VISIBILITY, DetectedPerson, Landmarker

_BORDER_FRACTION = 0.25
"""The black border around a crop, as a fraction of its height. Without it, people who fill the crop are missed."""

_MIN_CROP_SIDE = 256
"""The smallest side of the crop in which a tracked person's pose is estimated, however small the prepared video is."""

_MASK_SUPERSAMPLING = 3  # masks are rendered this many times as large and then downscaled, for soft edges


def make_joints(config: GaitConfig, landmarker: Landmarker, work: Work) -> Made:
    """Write the stream ``joints``, float32 [17,2] per frame: `JOINTS` in pixels of the prepared video.

    Raises:
        DataError: half of the frames show no pose.
    """
    if config.joints == DATASET_JOINTS:
        work.write("joints", "points", _read_dataset_joints(work, config.size))
        return Made()
    unknown = np.full((len(JOINTS), 2), np.nan, np.float32)
    reuses_poses = config.joints == config.person  # the same network has already tracked the patient
    people = load_patient_poses(work) if reuses_poses else detect_patient(landmarker, work)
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
    squares = np.array(person_details["squares"])[:, None]  # [T,1,4], to broadcast over the joints
    joints = work.read_source([int(frame) for frame in person_details["frames"]], "joints")
    corners = squares[..., :2]
    scale = size / (squares[..., 2:3] - squares[..., :1])
    cropped_joints = (joints + 0.5 - corners) * scale - 0.5
    return list(cropped_joints.astype(np.float32))


def detect_patient(landmarker: Landmarker, work: Work) -> Iterator[DetectedPerson | None]:
    """Run the pose network on every crop, and yield the patient; None where no pose matches the patient's box."""
    person_details = work.details["person"]
    size = work.read([0]).shape[1]
    detection_size = max(size, _MIN_CROP_SIDE)
    boxes = map_boxes_to_crops(person_details, detection_size)
    for frame, square, box in zip(person_details["frames"], person_details["squares"], boxes, strict=True):
        cropped_image = crop(work.read_source([frame])[0], np.array(square), detection_size)
        people = landmarker.detect_people(cropped_image, border_fraction=_BORDER_FRACTION)
        detected_boxes = np.reshape([person.box for person in people], (-1, 4))
        ious = compute_iou(box[None], detected_boxes)[0]
        if ious.max(initial=0.0) < MIN_MATCH_IOU:
            yield None
            continue
        person = people[int(ious.argmax())]
        scale = size / detection_size
        mask = cv2.resize(person.mask, (size, size), interpolation=cv2.INTER_AREA)
        yield DetectedPerson(person.box * scale, mask, (person.joints + 0.5) * scale - 0.5)


def load_patient_poses(work: Work) -> Iterator[DetectedPerson | None]:
    """Yield the patient in every prepared frame, from the nearest pose that the step ``walk`` has stored, or None."""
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
        joints[np.less(patient["visibility"][nearest], MIN_VISIBILITY)] = np.nan
        outlines = [(np.reshape(outline, (-1, 2)) - corner) * scale for outline in patient["outlines"][nearest]]
        yield DetectedPerson(box, _render_mask(outlines, size), joints)


def _render_mask(outlines: Sequence[Array], size: int) -> Array:
    """Fill polygons [N,2] into a mask with soft edges, float32 [size,size]."""
    polygons = [(outline * _MASK_SUPERSAMPLING - 0.5).round().astype(np.int32) for outline in outlines]
    large_mask = np.zeros((size * _MASK_SUPERSAMPLING,) * 2, np.float32)
    cv2.fillPoly(large_mask, polygons, color=(1.0,))
    return cv2.resize(large_mask, (size, size), interpolation=cv2.INTER_AREA)
