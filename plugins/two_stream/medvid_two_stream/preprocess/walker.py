"""Finds the walking patient without a pose network: people are detected, linked into tracks, and one is chosen.

Detection uses a torchvision network or background subtraction, on sampled frames that are ``step_s`` seconds apart.
A track counts these sampled frames, not those of the video. A box is (left, top, right, bottom) in pixels.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from medvid_standard.prepare import Work
from medvid_two_stream.preprocess.background import BackgroundModel
from medvid_two_stream.preprocess.boxes import Boxes, compute_iou
from medvid_two_stream.preprocess.config import GaitConfig
from medvid_two_stream.preprocess.tracks import (
    MAX_GAP_S,
    MIN_TRACK_FRAMES,
    BoxTrack,
    choose_patient_track,
    interpolate_track,
    link_detections,
    measure_distance_walked,
    stabilise_stationary_track,
)
from medvid_two_stream.preprocess.weights import TorchvisionModel

_CHUNK_FRAMES = 8  # frames in memory at once
MIN_WALK_DISTANCE = 0.5  # in body heights
MIN_WALK_DURATION_S = 1.0

_NO_WALK = "No walk is shown: nobody stays in view for a second and covers half a body height."
_STATIONARY_NOTE = "the walker stays in place, so background subtraction misses body parts that hardly move"


class Walker(NamedTuple):
    """Where the patient is in a video, and what the user should know about the tracking.

    Attributes:
        frames: the indices of the sampled frames that show the patient, in the video.
        boxes: the patient's box in each, [N,4].
        note: a remark on the tracking; empty for none.
        cautions: warnings, as whole sentences.
        refusal: why the video is rejected; empty if it is not.
    """

    frames: list[int]
    boxes: Boxes
    note: str = ""
    cautions: Sequence[str] = ()
    refusal: str = ""


def track_walker(
    config: GaitConfig, detector: TorchvisionModel, work: Work, sampled_frames: Sequence[int], step_s: float
) -> Walker:
    """Detect people with a network or by background subtraction, link them into tracks, and choose the patient's."""
    width = work.read([0]).shape[2]
    max_missing = round(MAX_GAP_S / step_s)
    uses_background = not detector.needs_weights
    if uses_background:
        detections = _detect_by_background(work, sampled_frames)
    else:
        detections = _detect_by_network(config, detector, work, sampled_frames)
    tracks = link_detections(detections, max_missing)
    if config.needs_walk and all(len(track.frames) < MIN_TRACK_FRAMES for track in tracks):
        return Walker(frames=[], boxes=np.zeros((0, 4)), refusal="No walk is shown: nobody is in view.")

    patient = choose_patient_track(tracks, config.who, len(sampled_frames), width)
    cautions = []
    if any(_is_other_walker(other, patient, step_s) for other in tracks):
        cautions.append("Several people walk. Check on the page that the patient is shown.")

    # Distance counts only with background subtraction, since only then is the camera known to be static.
    covers_no_distance = uses_background and not is_walk(patient, step_s)
    refusal = ""
    if covers_no_distance and config.needs_walk:
        refusal = _NO_WALK
    elif covers_no_distance:
        cautions.append(f"{_NO_WALK} On a treadmill, that is to be expected.")

    final_track = stabilise_stationary_track(patient, detections) if uses_background else patient
    is_stationary = final_track is not patient
    indices, boxes = interpolate_track(final_track, max_missing)
    indices, boxes = trim_truncated_frames(indices, boxes, width)
    return Walker(
        frames=[sampled_frames[index] for index in indices],
        boxes=boxes,
        note=_STATIONARY_NOTE if is_stationary else "",
        cautions=cautions,
        refusal=refusal,
    )


def _detect_by_background(work: Work, sampled_frames: Sequence[int]) -> list[Boxes]:
    """Return the boxes of moving objects in front of a still scene, frame by frame."""
    background = BackgroundModel(work.read, work.case.frames)
    detections = []
    for start in range(0, len(sampled_frames), _CHUNK_FRAMES):
        detections += [
            background.detect_people(image)
            for image in background.read_downscaled(sampled_frames[start : start + _CHUNK_FRAMES])
        ]
    return detections


def _detect_by_network(
    config: GaitConfig, detector: TorchvisionModel, work: Work, sampled_frames: Sequence[int]
) -> list[Boxes]:
    """Return the boxes of people detected with sufficient confidence, frame by frame."""
    network = detector.load_network(work.device)
    person_class = detector.get_class_index("person")
    detections = []
    for start in range(0, len(sampled_frames), _CHUNK_FRAMES):
        images = torch.from_numpy(work.read(sampled_frames[start : start + _CHUNK_FRAMES])).to(work.device)
        with torch.inference_mode():
            outputs = network(list(images.permute(0, 3, 1, 2).float() / 255))
        for output in outputs:
            is_confident = (output["labels"] == person_class) & (output["scores"] >= config.score)
            detections.append(output["boxes"][is_confident].cpu().double().numpy().reshape(-1, 4))
    return detections


def is_walk(track: BoxTrack, step_s: float) -> bool:
    """Return whether a track, seen by a static camera, is long enough in time and distance to show some steps."""
    duration_s = (track.last_frame - track.frames[0] + 1) * step_s
    return duration_s >= MIN_WALK_DURATION_S and measure_distance_walked(track) >= MIN_WALK_DISTANCE


def _is_other_walker(other: BoxTrack, patient: BoxTrack, step_s: float) -> bool:
    """Whether a track is that of another walker, and not a part of the patient."""
    if len(other.frames) < MIN_TRACK_FRAMES or not is_walk(other, step_s):
        return False
    patient_boxes = dict(zip(patient.frames, patient.boxes, strict=True))
    num_overlapping = sum(
        compute_iou(box[None], patient_boxes[frame][None]).item() > 0
        for frame, box in zip(other.frames, other.boxes, strict=True)
        if frame in patient_boxes
    )
    return num_overlapping < len(other.frames) / 2


def trim_truncated_frames(frames: list[int], boxes: Boxes, width: int) -> tuple[list[int], Boxes]:
    """Drop the frames at both ends in which the person, entering or leaving, is cut off by the side of the frame."""
    is_inside = (boxes[:, 0] > 1) & (boxes[:, 2] < width - 1)
    if not is_inside.any():
        return frames, boxes
    inside_indices = np.flatnonzero(is_inside)
    start = int(inside_indices[0])
    stop = int(inside_indices[-1]) + 1
    if stop - start < MIN_TRACK_FRAMES:
        return frames, boxes
    return frames[start:stop], boxes[start:stop]
