"""Summarise a model's training pictures, and recognise videos that are unlike them. No network is involved.

A video is described by 33 statistics of three frames, in four aspects: colour, brightness, layout and texture. For each
aspect, the summary holds their mean and covariance over training videos, and a limit for the Mahalanobis distance. The
limit comes from the distances of training patients who are left out in turn, so that it is wide for varied data and for
few patients. This finds another modality, organ or screen layout. It does not find another disease, and seldom another
view. The finest trace of any picture in the summary is the mean brightness of 4 × 4 tiles.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np
from PIL import Image
from scipy import special

from medvid.media.fan import find_crop
from medvid.media.thinning import thin_videos
from medvid.system.helpers import measure_readable
from medvid_core.arrays import Array, Floats
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import portions, read_images
from medvid_core.errors import CheckpointError, DataError
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import Distribution, PictureSummary
from medvid_core.tasks import task_of

_VIDEOS_FOR_FRAMES, _SPREAD_FRAMES = 24, 6

MOST_VIDEOS, SIDE = 128, 64
"""How many training videos are read, and the size to which their frames are reduced."""

NEGLIGIBLE = {"colour": 0.02, "brightness": 0.02, "layout": 0.05, "texture": 0.03}
"""For each aspect, a difference that means nothing, even if all training videos agree more closely."""

FALSE_ALARMS = 0.001
"""The share of videos like the training videos that may exceed the limit of one aspect, if distances are log-normal."""

NEAR = 2.0
"""No limit is below twice the distance of a typical training video."""

FEWEST_PATIENTS, GROSS = 5, 6.0
"""With fewer patients, their variety is unknown: only a gross distance in colour counts, such as red against grey."""

Statistics = Mapping[str, Floats]


def reduced(frame: Array) -> Array:
    """Return a frame, uint8 [H,W,3], at the size at which it is described."""
    return np.asarray(Image.fromarray(frame).resize((SIDE, SIDE), Image.Resampling.BILINEAR))


def statistics(frames: Iterable[Array]) -> dict[str, Floats]:
    """Return the statistics of some frames of a video, each uint8 [H,W,3], by aspect."""
    rgb = np.stack([reduced(frame) for frame in frames]) / 255
    grey, red, yellow = rgb @ [0.299, 0.587, 0.114], rgb[..., 0] - rgb[..., 1], rgb[..., :2].mean(-1) - rgb[..., 2]
    level, texture = (grey - grey.mean()) / (grey.std() + 0.02), []
    for side in (32, 16, 8, 4):
        texture += [np.abs(np.diff(level, axis=axis)).mean() for axis in (1, 2)]
        level = level.reshape(-1, side, 2, side, 2).mean((2, 4))
    return {
        "colour": np.array([red.mean(), yellow.mean(), np.hypot(red, yellow).mean()]),
        "brightness": np.sqrt(np.quantile(grey, [0.1, 0.3, 0.5, 0.7, 0.9, 0.99])),
        "layout": level.mean(0).ravel(),
        "texture": np.log(np.array(texture) + 0.02),
    }


def statistics_of(video: Case, fan_crop: str = "none", black_out: bool = True) -> dict[str, Floats]:
    """Return the statistics of a video, cropped and blacked out as for a model with these clip settings.

    Raises:
        DataError: it cannot be read.
    """
    numbers = {video.frames * sixths // 6 for sixths in (1, 3, 5)}
    return statistics(_read_frames(video, numbers, fan_crop, black_out))


def _read_frames(video: Case, wanted: set[int], fan_crop: str, black_out: bool) -> Iterator[Array]:
    source = video.streams["video"] if black_out else replace(video.streams["video"], as_recorded=True)
    parts = portions(source, sorted(wanted))
    frames = (frame for numbers in parts for frame in read_images(source, numbers))
    if box := find_crop(video, ClipConfig(fan_crop=fan_crop)):
        frames = (box.cut_image(frame) for frame in frames)
    return frames


def summarise(info: ModelInfo, videos: Sequence[Case]) -> PictureSummary:
    """Return the statistics of a model's training videos; those that cannot be read are left out."""
    videos = _sample(info, videos)
    measured = measure_readable(lambda video: statistics_of(video, info.fan_crop, info.black_out), videos)
    if not measured:
        return PictureSummary()
    summary = summary_of([values for _, values in measured], [video.group_id for video, _ in measured])
    return replace(summary, frames=_summarise_frames(info, videos[:_VIDEOS_FOR_FRAMES]))


def _summarise_frames(info: ModelInfo, videos: Sequence[Case]) -> PictureSummary | None:
    """Summarise single frames of every class: one phase may look quite unlike the mean of a whole video."""
    if not any(task.belongs_to == "frame" and not task.located for task in map(task_of, info.outputs)):
        return None
    found, patients = [], []
    for video in videos:
        with suppress(DataError):  # training has reported it
            for frame in _read_frames(video, _choose_frames(video), info.fan_crop, info.black_out):
                found.append(statistics([frame]))
                patients.append(video.group_id)
    return summary_of(found, patients) if found else None


def _choose_frames(video: Case) -> set[int]:
    """Return a few evenly spread frames, and the middle one of each of the rarest classes."""
    chosen = {int(video.frames * (place + 0.5) / _SPREAD_FRAMES) for place in range(_SPREAD_FRAMES)}
    for labels in map(np.asarray, video.frame_targets.values()):
        classes, counts = np.unique(labels[~np.isnan(labels)], return_counts=True)
        for rare in counts.argsort(kind="stable")[:_SPREAD_FRAMES]:
            chosen.add(int(np.nonzero(labels == classes[rare])[0][counts[rare] // 2]))
    return chosen


def _sample(info: ModelInfo, videos: Sequence[Case]) -> list[Case]:
    """Choose videos: first a few of each view and class, so that rare ones count; then of each patient in turn."""
    outputs = [output for output in info.outputs if task_of(output).belongs_to == "clip"]
    of_kind, of_patient = Counter[tuple[str, ...]](), Counter[str]()
    ranked: list[tuple[bool, int, int, Case]] = []
    for place in np.random.default_rng(0).permutation(len(videos))[: 100 * MOST_VIDEOS]:
        video = videos[place]
        kind = (video.view, *(task_of(output).stratum(video, output) for output in outputs))
        ranked.append((of_kind[kind] >= 3, of_patient[video.group_id], len(ranked), video))
        of_kind[kind] += 1
        of_patient[video.group_id] += 1
    return [video for *_, video in sorted(ranked)[:MOST_VIDEOS]]


def summary_of(videos: Sequence[Statistics], patients: Sequence[str]) -> PictureSummary:
    """Summarise the statistics of at least one video, and the patient of each."""
    whose = np.array(patients)
    each = [whose == patient for patient in dict.fromkeys(patients)]
    enough, summary = len(each) >= FEWEST_PATIENTS, {}
    for aspect in NEGLIGIBLE if enough else ["colour"]:
        values, least, limit = np.array([video[aspect] for video in videos]), NEGLIGIBLE[aspect], GROSS
        if enough:
            limit = _limit([_distances(values[own], *_fit(values[~own], least)) for own in each])
        mean, whitening = _fit(values, least)
        limit = min(limit, GROSS) if aspect == "colour" else limit
        rows = tuple(map(tuple, whitening.round(3).tolist()))
        summary[aspect] = Distribution(tuple(mean.round(3).tolist()), rows, round(limit, 2))
    return PictureSummary(summary)


def _fit(values: Floats, negligible: float) -> tuple[Floats, Floats]:
    """Return the mean [D] of values [N,D], and a matrix that makes their covariance the identity, [D,D].

    The fewer the values, the more their correlations are shrunk.
    """
    count, size = values.shape
    centred = values - values.mean(0)
    covariance, shrunk = centred.T @ centred / max(1, count - 1), size / (size + count)
    covariance = (1 - shrunk) * covariance + np.diag(shrunk * covariance.diagonal() + negligible**2)
    return values.mean(0), np.asarray(np.linalg.inv(np.linalg.cholesky(covariance)), np.float64)


def _distances(values: Floats, mean: Floats, whitening: Floats) -> Floats:
    """Return the Mahalanobis distances of values [...,D], divided by √D: about 1 for a typical video."""
    return np.asarray(np.sqrt(np.square((values - mean) @ whitening.T).mean(-1)))


def _limit(distances: Sequence[Floats]) -> float:
    """Return the distance that a new patient's video will hardly exceed, given those of each left-out patient.

    It is Student's prediction bound for their logarithms. It also lies a quarter above what two patients have reached,
    so that a minority, such as colour Doppler among grey clips, is no cause for alarm.
    """
    count, logs = len(distances), np.log1p(np.concatenate(distances))
    bound = logs.mean() + special.stdtrit(count - 1, 1 - FALSE_ALARMS) * logs.std(ddof=1) * np.sqrt(1 + 1 / count)
    return float(max(np.expm1(bound), 1.25 * sorted(own.max() for own in distances)[-2], NEAR))


def differing(pictures: PictureSummary, video: Statistics) -> list[str]:
    """Return the aspects in which a video is unlike the pictures of a summary.

    Raises:
        CheckpointError: the summary is damaged.
    """
    try:
        return [
            aspect
            for aspect, known in pictures.statistics.items()
            if _distances(video[aspect], np.array(known.mean), np.array(known.whitening)) > known.limit
        ]
    except (KeyError, ValueError) as error:
        raise CheckpointError(
            f"The model file's summary of its training pictures is damaged ({error!r}). Get the file again."
        ) from error


def unlike(info: ModelInfo, video: Case) -> list[str]:
    """Return the aspects in which a video is unlike a model's training pictures, if it has their summary.

    Raises:
        DataError: the video cannot be read. CheckpointError: the summary is damaged.
    """
    if not info.pictures.statistics:
        return []
    return differing(info.pictures, statistics_of(video, info.fan_crop, info.black_out))


def summarise_length(info: ModelInfo, videos: Sequence[Case]) -> dict[str, float]:
    """Return `PictureSummary.longest`. It has two digits, so that it cannot be traced to one recording."""
    lengths = [_measure_length(video) for video in videos if not video.history]
    if not lengths or not any(task.numeric and task.belongs_to == "clip" for task in map(task_of, info.outputs)):
        return {}
    units = [unit for unit in lengths[0] if all(unit in each for each in lengths)]
    return {unit: float(f"{np.quantile([each[unit] for each in lengths], 0.99):.2g}") for unit in units}


def warn_of_length(info: ModelInfo, video: Case) -> Iterator[str]:
    """Yield a caution if a video takes several windows, and is over twice as long as nearly all training videos."""
    (video,) = thin_videos(info, [video])  # as the training videos were
    longest = info.pictures.longest
    length = _measure_length(video)
    unit = "seconds" if "seconds" in longest and "seconds" in length else "frames"
    if unit in longest and video.frames > info.frames * info.stride and length[unit] > 2 * longest[unit]:
        yield (
            f"The video is more than twice as long as the training videos (up to about {longest[unit]:g} {unit}). "
            "Numbers are averaged over windows, so a count or a total comes out too low: for those, cut the video up."
        )


def _measure_length(video: Case) -> dict[str, float]:
    return {"frames": video.frames, **({"seconds": video.frames / video.fps} if video.fps else {})}
