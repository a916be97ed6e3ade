"""Out-of-distribution detection by image statistics. No network is involved.

A video is described by 33 statistics of three frames, in four aspects: colour, brightness, layout and texture. For each
aspect, a model stores their mean and covariance over the training videos, and a limit for the Mahalanobis distance. The
limit comes from leave-one-patient-out distances, so that it is wide for varied data and for few patients. This detects
another modality, organ or screen layout. It does not detect another disease, and seldom another view. The finest detail
of any image in the stored summary is the mean brightness of 4 × 4 tiles.

For training, `summarise_training_images` fits this summary, which the model file stores as ``ModelInfo.pictures``. At
inference, `find_ood_aspects` returns the aspects in which a video exceeds its limit. A separate check,
`warn_of_length`, detects videos that are far longer than the training videos.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np
from PIL import Image
from scipy import special

from medvid.media.fan import find_crop
from medvid.media.subsampling import subsample_videos
from medvid.system.helper_threads import measure_readable
from medvid_core.arrays import Array, Floats
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images, split_into_chunks
from medvid_core.errors import CheckpointError, DataError
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import FeatureDistribution, OodStatistics
from medvid_core.tasks import task_of

_NUM_VIDEOS_FOR_FRAMES = 24
"""The number of training videos from which single frames are summarised."""

_NUM_SPREAD_FRAMES = 6
"""The number of evenly spaced frames per video, and the largest number of frames that are added for rare classes."""

MAX_SUMMARY_VIDEOS = 128
"""The largest number of training videos that are read for a summary."""

THUMBNAIL_SIDE = 64
"""Frames are resized to a square of this many pixels before their statistics are computed."""

NEGLIGIBLE_DIFFERENCE = {"colour": 0.02, "brightness": 0.02, "layout": 0.05, "texture": 0.03}
"""For each aspect, a floor for the standard deviation, in case the training videos are nearly identical."""

FALSE_ALARM_RATE = 0.001
"""The fraction of in-distribution videos that may exceed the limit of one aspect, if distances are log-normal."""

MIN_DISTANCE_LIMIT = 2.0
"""No limit is below twice the distance of a typical training video."""

MIN_PATIENTS = 5
"""With fewer patients, the variation is unknown, and only colour is checked, against `GROSS_COLOUR_DISTANCE`."""

GROSS_COLOUR_DISTANCE = 6.0
"""A distance in colour that is always out of distribution, such as that of a red image from grey ones."""

Statistics = Mapping[str, Floats]


def make_thumbnail(frame: Array) -> Array:
    """Resize a frame, uint8 [H,W,3], to the size at which its statistics are computed."""
    return np.asarray(Image.fromarray(frame).resize((THUMBNAIL_SIDE, THUMBNAIL_SIDE), Image.Resampling.BILINEAR))


def compute_image_statistics(frames: Iterable[Array]) -> dict[str, Floats]:
    """Return the statistics of some frames of a video, each uint8 [H,W,3], by aspect."""
    rgb = np.stack([make_thumbnail(frame) for frame in frames]) / 255
    grey = rgb @ [0.299, 0.587, 0.114]  # luma, as in ITU-R BT.601
    red_green = rgb[..., 0] - rgb[..., 1]  # the two opponent colour channels
    yellow_blue = rgb[..., :2].mean(-1) - rgb[..., 2]

    # Texture is the mean absolute gradient at each level of an image pyramid. Layout is its last level, 4 × 4.
    level = (grey - grey.mean()) / (grey.std() + 0.02)
    texture = []
    for side in (32, 16, 8, 4):
        texture += [np.abs(np.diff(level, axis=axis)).mean() for axis in (1, 2)]
        level = level.reshape(-1, side, 2, side, 2).mean((2, 4))
    return {
        "colour": np.array([red_green.mean(), yellow_blue.mean(), np.hypot(red_green, yellow_blue).mean()]),
        "brightness": np.sqrt(np.quantile(grey, [0.1, 0.3, 0.5, 0.7, 0.9, 0.99])),
        "layout": level.mean(0).ravel(),
        "texture": np.log(np.array(texture) + 0.02),
    }


def compute_video_statistics(video: Case, fan_crop: str = "none", black_out: bool = True) -> dict[str, Floats]:
    """Return the statistics of a video, cropped and blacked out as for a model with these clip settings.

    Raises:
        DataError: it cannot be read.
    """
    # The middle frame of each third of the video.
    frame_indices = {video.frames * sixths // 6 for sixths in (1, 3, 5)}
    return compute_image_statistics(_read_frames(video, frame_indices, fan_crop, black_out))


def _read_frames(video: Case, frame_indices: set[int], fan_crop: str, black_out: bool) -> Iterator[Array]:
    source = video.streams["video"] if black_out else replace(video.streams["video"], as_recorded=True)
    chunks = split_into_chunks(source, sorted(frame_indices))
    frames = (frame for chunk in chunks for frame in read_images(source, chunk))
    if box := find_crop(video, ClipConfig(fan_crop=fan_crop)):
        frames = (box.cut_image(frame) for frame in frames)
    return frames


def summarise_training_images(info: ModelInfo, videos: Sequence[Case]) -> OodStatistics:
    """Return the summary of a model's training videos. Unreadable videos are skipped."""
    videos = _sample_videos(info, videos)
    videos_with_statistics = measure_readable(
        lambda video: compute_video_statistics(video, info.fan_crop, info.black_out), videos
    )
    if not videos_with_statistics:
        return OodStatistics()
    summary = fit_summary(
        [values for _, values in videos_with_statistics], [video.group_id for video, _ in videos_with_statistics]
    )
    return replace(summary, frames=_summarise_frames(info, videos[:_NUM_VIDEOS_FOR_FRAMES]))


def _summarise_frames(info: ModelInfo, videos: Sequence[Case]) -> OodStatistics | None:
    """Summarise single frames of every class, since one phase may look very different from a whole video's mean."""
    if not any(task.belongs_to == "frame" and not task.located for task in map(task_of, info.outputs)):
        return None
    frame_statistics = []
    patients = []
    for video in videos:
        with suppress(DataError):  # training has reported it
            for frame in _read_frames(video, _choose_frames(video), info.fan_crop, info.black_out):
                frame_statistics.append(compute_image_statistics([frame]))
                patients.append(video.group_id)
    return fit_summary(frame_statistics, patients) if frame_statistics else None


def _choose_frames(video: Case) -> set[int]:
    """Return a few evenly spread frames, and the middle one of each of the rarest classes."""
    chosen = {int(video.frames * (index + 0.5) / _NUM_SPREAD_FRAMES) for index in range(_NUM_SPREAD_FRAMES)}
    for labels in map(np.asarray, video.frame_targets.values()):
        classes, counts = np.unique(labels[~np.isnan(labels)], return_counts=True)
        for class_index in counts.argsort(kind="stable")[:_NUM_SPREAD_FRAMES]:
            frames_of_class = np.nonzero(labels == classes[class_index])[0]
            chosen.add(int(frames_of_class[counts[class_index] // 2]))
    return chosen


def _sample_videos(info: ModelInfo, videos: Sequence[Case]) -> list[Case]:
    """Sample videos: first three of each view and class, so that rare ones count; then round-robin over patients."""
    outputs = [output for output in info.outputs if task_of(output).belongs_to == "clip"]
    stratum_counts = Counter[tuple[str, ...]]()
    patient_counts = Counter[str]()
    ranked: list[tuple[bool, int, int, Case]] = []
    for index in np.random.default_rng(0).permutation(len(videos))[: 100 * MAX_SUMMARY_VIDEOS]:
        video = videos[index]
        stratum = (video.view, *(task_of(output).stratum(video, output) for output in outputs))
        # The sort key: whether its stratum has three videos already, how many its patient has, and the random order.
        ranked.append((stratum_counts[stratum] >= 3, patient_counts[video.group_id], len(ranked), video))
        stratum_counts[stratum] += 1
        patient_counts[video.group_id] += 1
    return [video for *_, video in sorted(ranked)[:MAX_SUMMARY_VIDEOS]]


def fit_summary(video_statistics: Sequence[Statistics], patients: Sequence[str]) -> OodStatistics:
    """Fit the distribution of each aspect to the statistics of at least one video, given the patient of each."""
    patient_ids = np.array(patients)
    patient_masks = [patient_ids == patient for patient in dict.fromkeys(patients)]
    has_enough_patients = len(patient_masks) >= MIN_PATIENTS
    aspects = list(NEGLIGIBLE_DIFFERENCE) if has_enough_patients else ["colour"]
    summary = {}
    for aspect in aspects:
        values = np.array([statistics[aspect] for statistics in video_statistics])
        negligible = NEGLIGIBLE_DIFFERENCE[aspect]
        limit = GROSS_COLOUR_DISTANCE
        if has_enough_patients:
            held_out_distances = [
                _compute_distances(values[mask], *_fit_whitening(values[~mask], negligible)) for mask in patient_masks
            ]
            limit = _estimate_limit(held_out_distances)
        mean, whitening = _fit_whitening(values, negligible)
        if aspect == "colour":
            limit = min(limit, GROSS_COLOUR_DISTANCE)
        rows = tuple(map(tuple, whitening.round(3).tolist()))
        summary[aspect] = FeatureDistribution(tuple(mean.round(3).tolist()), rows, round(limit, 2))
    return OodStatistics(summary)


def _fit_whitening(values: Floats, min_deviation: float) -> tuple[Floats, Floats]:
    """Return the mean [D] of values [N,D], and the whitening matrix [D,D] that makes their covariance the identity.

    The covariance is shrunk towards its diagonal, the more strongly the fewer values there are.
    """
    num_values, num_dimensions = values.shape
    centred = values - values.mean(0)
    covariance = centred.T @ centred / max(1, num_values - 1)
    shrinkage = num_dimensions / (num_dimensions + num_values)
    covariance = (1 - shrinkage) * covariance + np.diag(shrinkage * covariance.diagonal() + min_deviation**2)
    return values.mean(0), np.asarray(np.linalg.inv(np.linalg.cholesky(covariance)), np.float64)


def _compute_distances(values: Floats, mean: Floats, whitening: Floats) -> Floats:
    """Return the Mahalanobis distances of values [...,D], divided by √D: about 1 for a typical video."""
    return np.asarray(np.sqrt(np.square((values - mean) @ whitening.T).mean(-1)))


def _estimate_limit(distances: Sequence[Floats]) -> float:
    """Return the distance that a new patient's video will rarely exceed, given those of each held-out patient.

    It is Student's prediction bound for their logarithms. It also lies at least 25 % above the second largest patient's
    distance, so that a minority, such as colour Doppler among grey clips, gives no warning.
    """
    num_patients = len(distances)
    log_distances = np.log1p(np.concatenate(distances))
    t_quantile = special.stdtrit(num_patients - 1, 1 - FALSE_ALARM_RATE)
    margin = t_quantile * log_distances.std(ddof=1) * np.sqrt(1 + 1 / num_patients)
    bound = log_distances.mean() + margin
    second_largest = sorted(patient_distances.max() for patient_distances in distances)[-2]
    return float(max(np.expm1(bound), 1.25 * second_largest, MIN_DISTANCE_LIMIT))


def find_differing_aspects(summary: OodStatistics, video_statistics: Statistics) -> list[str]:
    """Return the aspects in which a video's statistics exceed the limits of a summary.

    Raises:
        CheckpointError: the summary is damaged.
    """
    try:
        return [
            aspect
            for aspect, distribution in summary.statistics.items()
            if _exceeds_limit(video_statistics[aspect], distribution)
        ]
    except (KeyError, ValueError) as error:
        raise CheckpointError(
            f"The model file's summary of its training images is damaged ({error!r}). Get the file again."
        ) from error


def _exceeds_limit(values: Floats, distribution: FeatureDistribution) -> bool:
    distance = _compute_distances(values, np.array(distribution.mean), np.array(distribution.whitening))
    return bool(distance > distribution.limit)


def find_ood_aspects(info: ModelInfo, video: Case) -> list[str]:
    """Return the aspects in which a video is out of distribution for a model; none if it has no summary.

    Raises:
        DataError: the video cannot be read.
        CheckpointError: the summary is damaged.
    """
    if not info.pictures.statistics:
        return []
    return find_differing_aspects(info.pictures, compute_video_statistics(video, info.fan_crop, info.black_out))


def summarise_length(info: ModelInfo, videos: Sequence[Case]) -> dict[str, float]:
    """Return `OodStatistics.longest`, the 99th percentile of lengths, rounded so that it identifies no recording."""
    lengths = [_measure_length(video) for video in videos if not video.history]
    if not lengths or not any(task.numeric and task.belongs_to == "clip" for task in map(task_of, info.outputs)):
        return {}
    units = [unit for unit in lengths[0] if all(unit in length for length in lengths)]
    return {unit: float(f"{np.quantile([length[unit] for length in lengths], 0.99):.2g}") for unit in units}


def warn_of_length(info: ModelInfo, video: Case) -> Iterator[str]:
    """Yield a warning if a video takes several windows, and is over twice as long as nearly all training videos."""
    (video,) = subsample_videos(info, [video])  # as the training videos were
    longest = info.pictures.longest
    length = _measure_length(video)
    unit = "seconds" if "seconds" in longest and "seconds" in length else "frames"
    needs_several_windows = video.frames > info.frames * info.stride
    if unit in longest and needs_several_windows and length[unit] > 2 * longest[unit]:
        yield (
            f"The video is more than twice as long as the training videos (up to about {longest[unit]:g} {unit}). "
            "Numbers are averaged over windows, so a count or a total comes out too low: for those, cut the video up."
        )


def _measure_length(video: Case) -> dict[str, float]:
    length: dict[str, float] = {"frames": video.frames}
    if video.fps:
        length["seconds"] = video.frames / video.fps
    return length
