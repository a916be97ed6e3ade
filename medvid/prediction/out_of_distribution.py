"""Out-of-distribution detection by image statistics. No network is involved.

A video is described by 33 statistics of three frames, in four aspects: colour, brightness, layout and texture. For each
aspect, a model stores their mean and covariance over the training videos, and a limit for the Mahalanobis distance. The
limit comes from leave-one-patient-out distances, so that it is wide for varied data and for few patients. This detects
another modality, organ or screen layout. It does not detect another disease, and seldom another view. The finest detail
of any image in the stored summary is the mean brightness of 4 × 4 tiles.

- In training, `summarise_training_images` fits this *summary* (`OodStatistics`), stored as ``ModelInfo.pictures``.
- At inference, `find_ood_aspects` returns the aspects in which a video exceeds its limit.
- Separately, `summarise_length` and `warn_of_length` detect videos that are far longer than the training videos.

The clip settings ``fan_crop`` and ``black_out`` say how a model sees frames: whether they are cropped to the ultrasound
sector, and whether burned-in text is blacked out. The statistics are computed from frames that are prepared likewise.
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
from medvid_core.arrays import Array, Bools, Floats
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
"""The number of evenly spaced frames that are taken from each of these videos."""

_MAX_RARE_CLASSES = 6
"""One more frame is taken for each of this many of a video's rarest classes."""

_MIN_VIDEOS_PER_STRATUM = 3
"""This many videos of each combination of view and class are sampled before all others."""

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
"""The statistics of a video or a frame, by aspect: colour [3], brightness [6], layout [16] and texture [8]."""


def make_thumbnail(frame: Array) -> Array:
    """Resize a frame, uint8 [H,W,3], to the size at which its statistics are computed."""
    return np.asarray(Image.fromarray(frame).resize((THUMBNAIL_SIDE, THUMBNAIL_SIDE), Image.Resampling.BILINEAR))


def compute_image_statistics(frames: Iterable[Array]) -> dict[str, Floats]:
    """Return the statistics of some frames of a video, each uint8 [H,W,3], by aspect."""
    rgb = np.stack([make_thumbnail(frame) for frame in frames]) / 255
    grey = rgb @ [0.299, 0.587, 0.114]  # luma, as in ITU-R BT.601
    layout, texture = _measure_layout_and_texture(grey)
    return {
        "colour": _measure_colour(rgb),
        "brightness": np.sqrt(np.quantile(grey, [0.1, 0.3, 0.5, 0.7, 0.9, 0.99])),
        "layout": layout,
        "texture": texture,
    }


def _measure_colour(rgb: Floats) -> Floats:
    """Return the means of the two opponent colour channels and of the chroma, for thumbnails [T,64,64,3]."""
    red_green = rgb[..., 0] - rgb[..., 1]
    yellow_blue = rgb[..., :2].mean(-1) - rgb[..., 2]
    chroma = np.hypot(red_green, yellow_blue)
    return np.array([red_green.mean(), yellow_blue.mean(), chroma.mean()])


def _measure_layout_and_texture(grey: Floats) -> tuple[Floats, Floats]:
    """Return the layout [16] and the texture [8] of grey thumbnails [T,64,64], from a pyramid of standardised images.

    The texture is the log of the mean absolute gradient, vertical and horizontal, at the sides 64, 32, 16 and 8. The
    layout is the mean image at the side 4.
    """
    floor = 0.02  # keeps the division and the logarithm finite for flat images
    level = (grey - grey.mean()) / (grey.std() + floor)
    gradients = []
    for next_side in (32, 16, 8, 4):
        gradients += [np.abs(np.diff(level, axis=axis)).mean() for axis in (1, 2)]
        level = level.reshape(-1, next_side, 2, next_side, 2).mean((2, 4))  # 2 × 2 average pooling
    return level.mean(0).ravel(), np.log(np.array(gradients) + floor)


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
    box = find_crop(video, ClipConfig(fan_crop=fan_crop))
    if box:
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
    video_statistics = [statistics for _, statistics in videos_with_statistics]
    patients = [video.group_id for video, _ in videos_with_statistics]
    summary = fit_summary(video_statistics, patients)
    return replace(summary, frames=_summarise_frames(info, videos[:_NUM_VIDEOS_FOR_FRAMES]))


def _summarise_frames(info: ModelInfo, videos: Sequence[Case]) -> OodStatistics | None:
    """Summarise single frames of every class, since one phase may look very different from a whole video's mean."""
    # A ``located`` task predicts points.
    labels_frames = any(task.belongs_to == "frame" and not task.located for task in map(task_of, info.outputs))
    if not labels_frames:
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
        rarest_first = classes[counts.argsort(kind="stable")]
        for rare_class in rarest_first[:_MAX_RARE_CLASSES]:
            frames_of_class = np.nonzero(labels == rare_class)[0]
            chosen.add(int(frames_of_class[len(frames_of_class) // 2]))
    return chosen


def _sample_videos(info: ModelInfo, videos: Sequence[Case]) -> list[Case]:
    """Sample up to `MAX_SUMMARY_VIDEOS` videos. A *stratum* is a combination of view and video-level classes.

    The videos are shuffled, and then sorted by these priorities:

    1. The first few videos of each stratum come before all others, so that rare strata count.
    2. Every patient's first video comes before any patient's second, and so on.
    """
    video_outputs = [output for output in info.outputs if task_of(output).belongs_to == "clip"]
    shuffled_indices = np.random.default_rng(0).permutation(len(videos))[: 100 * MAX_SUMMARY_VIDEOS].tolist()
    stratum_counts = Counter[tuple[str, ...]]()
    patient_counts = Counter[str]()
    sort_keys = {}
    for index in shuffled_indices:
        video = videos[index]
        stratum = (video.view, *(task_of(output).stratum(video, output) for output in video_outputs))
        is_stratum_covered = stratum_counts[stratum] >= _MIN_VIDEOS_PER_STRATUM
        sort_keys[index] = (is_stratum_covered, patient_counts[video.group_id])
        stratum_counts[stratum] += 1
        patient_counts[video.group_id] += 1
    sorted_indices = sorted(shuffled_indices, key=lambda index: sort_keys[index])
    return [videos[index] for index in sorted_indices[:MAX_SUMMARY_VIDEOS]]


def fit_summary(video_statistics: Sequence[Statistics], patients: Sequence[str]) -> OodStatistics:
    """Fit the distribution of each aspect to the statistics of at least one video, given the patient of each."""
    patient_ids = np.array(patients)
    patient_masks = [patient_ids == patient for patient in dict.fromkeys(patients)]
    aspects = list(NEGLIGIBLE_DIFFERENCE) if len(patient_masks) >= MIN_PATIENTS else ["colour"]
    distributions = {}
    for aspect in aspects:
        values = np.array([statistics[aspect] for statistics in video_statistics])
        limit = _choose_limit(aspect, values, patient_masks)
        mean, whitening = _fit_whitening(values, NEGLIGIBLE_DIFFERENCE[aspect])
        distributions[aspect] = FeatureDistribution(
            mean=tuple(mean.round(3).tolist()),
            whitening=tuple(map(tuple, whitening.round(3).tolist())),
            limit=round(limit, 2),
        )
    return OodStatistics(distributions)


def _choose_limit(aspect: str, values: Floats, patient_masks: Sequence[Bools]) -> float:
    """Return the distance limit of an aspect, given its values [N,D] and a mask [N] of each patient's videos."""
    if len(patient_masks) < MIN_PATIENTS:
        return GROSS_COLOUR_DISTANCE
    held_out_distances = []
    for is_held_out in patient_masks:
        mean, whitening = _fit_whitening(values[~is_held_out], NEGLIGIBLE_DIFFERENCE[aspect])
        held_out_distances.append(_compute_distances(values[is_held_out], mean, whitening))
    limit = _estimate_limit(held_out_distances)
    return min(limit, GROSS_COLOUR_DISTANCE) if aspect == "colour" else limit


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

    It is the largest of:

    1. Student's one-sided prediction bound for log(1 + distance) and n patients: mean + t · SD · √(1 + 1/n).
    2. 1.25 times the second largest of the patients' maximum distances, so that a minority, such as colour Doppler
       among grey clips, gives no warning.
    3. `MIN_DISTANCE_LIMIT`.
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
    """Return the 99th percentile of the videos' lengths, such as ``{"frames": 250.0, "seconds": 5.1}``.

    It is rounded to two digits, so that it identifies no recording. It is empty unless the model predicts a number for
    a whole video. The result is stored as `OodStatistics.longest`.
    """
    lengths = [_measure_length(video) for video in videos if not video.history]
    if not lengths or not any(task.numeric and task.belongs_to == "clip" for task in map(task_of, info.outputs)):
        return {}
    shared_units = [unit for unit in lengths[0] if all(unit in length for length in lengths)]
    percentiles = {unit: np.quantile([length[unit] for length in lengths], 0.99) for unit in shared_units}
    return {unit: float(f"{percentile:.2g}") for unit, percentile in percentiles.items()}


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
