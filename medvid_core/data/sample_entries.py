"""Build the entries of a sample: its images and points, targets and metadata. `medvid_core.cases.Batch` lists them.

`medvid_core.data.loader.load_sample` merges the dicts that these functions return. Two arrays of the clip's length T
select the frames: ``indices`` holds their indices in the video, and ``real`` is false for frames that are padding.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Bools, Integers
from medvid_core.cases import HISTORY_LENGTH, Case, Sample
from medvid_core.config.settings import ClipConfig
from medvid_core.data import geometry, transforms
from medvid_core.data.clip import Clip
from medvid_core.data.readers import read_numbers
from medvid_core.specs import ClipSpec

_SECONDS_PER_DAY = 86_400


def convert_clip(clip: Clip, config: ClipConfig) -> tuple[Sample, dict[str, Tensor]]:
    """Return the clip as entries of a sample, and the points to be predicted.

    All points become fractions of the clip's width and height, and NaN in frames that are padding.
    """
    real = torch.from_numpy(clip.decoded.real)
    images = {"video": clip.video, **{name: clip.streams[name] for name in clip.list_image_streams()}}
    if config.padding == "zero":
        # A compact (uint8) video is skipped: `expand_batch` sets its padding to 0 after normalising it.
        for image in filter(torch.is_floating_point, images.values()):
            image[~real] = 0

    def to_fractions(points: Tensor) -> Tensor:
        return transforms.to_unit_coordinates(points, clip.size).masked_fill(~real[:, None, None], math.nan)

    input_points = {name: to_fractions(points) for name, points in clip.streams.items() if name not in images}
    target_points = {name: to_fractions(points) for name, points in clip.points.items()}
    sample = {
        **images,
        **input_points,
        "frame_real": real,
        "mask": clip.mask,
        "mask_labelled": torch.from_numpy(clip.labelled) & real,
        "affine": geometry.make_crop_affine(clip.decoded.box, config.size),
        "source_size": torch.tensor(clip.decoded.source_size),
    }
    return sample, target_points


def read_covariates(case: Case, indices: Integers, spec: ClipSpec) -> Sample:
    """Return the streams of plain numbers that the model reads, such as the patient's age or an ECG."""
    names = [name for name in spec.streams if name in case.streams and case.streams[name].kind == "numbers"]
    return {name: torch.from_numpy(read_numbers(case.streams[name], indices.tolist())) for name in names}


def collect_targets(case: Case, indices: Integers, real: Bools, points: dict[str, Tensor]) -> Sample:
    """Return the targets of the whole video and of the clip's frames.

    Unknown values of frames become 0 and are marked as not present. Unknown targets of the video are left out here, and
    `medvid_core.data.batches.collate` fills them in likewise.
    """
    frame_targets = {name: select_frame_values(values, indices, real) for name, values in case.frame_targets.items()}
    frame_targets |= points
    return {
        "targets": {name: torch.as_tensor(value) for name, value in case.targets.items()},
        "targets_present": {name: torch.tensor(True) for name in case.targets},
        "frame_targets": {name: values.nan_to_num(0) for name, values in frame_targets.items()},
        "frame_targets_present": {name: ~values.isnan() for name, values in frame_targets.items()},
    }


def collect_metadata(case: Case, indices: Integers) -> Sample:
    """Return the clip's metadata: its case and patient, timing, pixel spacing, and measurements at earlier visits."""
    frame_index = np.asarray(case.source_frames)[indices] if case.source_frames else indices
    # For a forecast from earlier visits, times count from the visit that is to be forecast.
    time_origin_s = float(case.visit_time) if case.history else 0.0
    return {
        "history": {name: pack_history(visits, float(case.visit_time)) for name, visits in case.history.items()},
        "frame_index": torch.from_numpy(frame_index),
        "case_id": case.case_id,
        "group_id": case.group_id,
        "fps": torch.tensor(case.fps if case.fps is not None else math.nan, dtype=torch.float32),
        "time_s": torch.from_numpy(case.times_of(indices)) - time_origin_s,
        "spacing": torch.tensor(case.spacing or (math.nan, math.nan), dtype=torch.float32),
    }


def pack_history(measurements: Sequence[tuple[float, float]], forecast_time_s: float) -> Tensor:
    """Return the latest measurements of earlier visits as float [8,2]; see ``history`` in `Batch`.

    Args:
        measurements: the time in seconds and the value of each measurement, the oldest first.
        forecast_time_s: the time of the visit whose value is to be forecast.
    """
    history = torch.full((HISTORY_LENGTH, 2), math.nan)
    for row, (time_s, value) in enumerate(reversed(measurements[-HISTORY_LENGTH:])):
        history[row] = torch.tensor([value, (forecast_time_s - time_s) / _SECONDS_PER_DAY])
    return history


def select_frame_values(values: Sequence[float], indices: Integers, real: Bools) -> Tensor:
    """From one value for each frame of a video, return those of a clip as float [T], with NaN for padding."""
    return torch.from_numpy(np.where(real, np.asarray(values, np.float32)[indices], np.float32(math.nan)))
