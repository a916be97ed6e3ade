"""The data set ``studies``: all videos of a multi-view study (such as an echocardiogram) as a single case.

A study is presented as one long virtual video, with a fixed slot for each clip of each view.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from PIL import Image

from medvid.cohort.identity import identify_patients
from medvid_core.arrays import Array
from medvid_core.config.settings import check_setting
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_images
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated, shell_quote
from medvid_core.tasks import task_of
from medvid_standard.datasets import ManifestConfig, manifest

TABLE = "studies.csv"
PREVIEW_SIZE = 224
"""Side of the frames in reports, in pixels; the encoder reads the videos themselves."""


@dataclass(frozen=True, kw_only=True)
class StudiesConfig(ManifestConfig):
    """How the table is read, and the layout of a study; ``probe`` sets the layout from its own settings.

    Attributes:
        views: the values of the column ``view`` that are used, in order; null for all.
        clips: number of clips of each view. If a view has several videos, the clips are spread over them.
        frames: frames of a clip.
        stride: a clip takes about every n-th frame.
    """

    views: tuple[str, ...] | None = None
    clips: int = 1
    frames: int = 16
    stride: int = 1


@dataclass(frozen=True)
class Slot:
    """One clip of a study: its source video, that video's length in frames, and the indices of the frames taken."""

    source: Source
    length: int
    frames: tuple[int, ...]


@dataclass(frozen=True)
class Study:
    """The clips of a study, view by view, each of ``frames`` frames; None where a view is missing."""

    views: tuple[str, ...]
    frames: int
    stride: int
    slots: tuple[Slot | None, ...]

    def locate_frames(self, indices: Array) -> Iterator[tuple[Slot, Array, Array]]:
        """Map frame ``indices`` of the study's virtual video to its source videos.

        Yields:
            Each slot that they touch, a boolean mask of the ``indices`` in it, and their indices in its video.
        """
        for slot_index, slot in enumerate(self.slots):
            in_slot = indices // self.frames == slot_index
            if slot is not None and in_slot.any():
                yield slot, in_slot, np.array(slot.frames)[indices[in_slot] % self.frames]


def can_read(root: Path) -> bool:
    """Return whether this is a folder with a ``studies.csv`` and no manifest."""
    return (root / TABLE).is_file() and not manifest.can_read(root)


def index(root: Path | None, config: StudiesConfig) -> Index:
    """List the studies of a manifest that has the columns ``study_id`` and ``view``.

    Raises:
        DataError: as for a manifest; or a row names no study, or the rows of a study contradict each other.
        ConfigError: the views are not among those of the table.
    """
    return _group_into_studies(manifest.index(_find_table(root), config), config, _find_table(root))


def unlabelled(root: Path | None, config: StudiesConfig) -> Index:
    """List the studies to predict on, as `index` does."""
    return _group_into_studies(manifest.unlabelled(_find_table(root), config), config, _find_table(root))


def _find_table(root: Path | None) -> Path | None:
    return root / TABLE if root is not None and (root / TABLE).is_file() else root


def _group_into_studies(videos: Index, config: StudiesConfig, table: Path | None) -> Index:
    """Turn an index of single videos into an index of studies, after validating the requested views."""
    without_study = [case.case_id for case in videos.cases if not case.study_id]
    if without_study:
        raise DataError(
            f"The column study_id is empty for {join_truncated(without_study)}. Name the study of every video."
        )
    counts = Counter(case.view for case in videos.cases)
    requirement = f"a list of views in the table's column view: {', '.join(filter(None, counts)) or 'it has none'}"
    views = tuple(counts if config.views is None else config.views)
    if not views and any(counts):
        all_views = shell_quote(f"model.views=[{','.join(filter(None, counts))}]")
        raise ConfigError(
            f"No views of the studies are named. To read a study as one case, give --model probe {all_views}. Any "
            f"model can read each video as a case: dataset=manifest {shell_quote(f'dataset.root={table}')}"
        )
    check_setting(any(view in counts for view in views), "model.views", list(views), requirement)
    absent_views = [view for view in views if view not in counts]
    # External data may lack a view, but a name that differs only in case or spaces is a mistake.
    normalised_views = {view.casefold().strip() for view in counts}
    check_setting(
        not any(view.casefold().strip() in normalised_views for view in absent_views),
        "model.views",
        list(views),
        requirement,
    )
    check_setting(config.stride >= 1, "dataset.stride", config.stride, "at least 1")
    # Without a patient id, the study is the unit of splitting. Studies that share a recording are grouped together.
    grouped = (
        replace(case, group_id=case.study_id) if case.group_id == case.case_id else case for case in videos.cases
    )
    videos = identify_patients(replace(videos, cases=tuple(grouped)))
    by_study: dict[str, list[Case]] = {}
    for case in videos.cases:
        by_study.setdefault(case.study_id, []).append(case)
    empty_studies = {}
    cases = []
    for study_id, study_videos in by_study.items():
        if any(video.view in views for video in study_videos):
            cases.append(_build_study_case(study_id, study_videos, views, config))
        else:
            empty_studies[study_id] = "none of the views"
    num_used = sum(len({slot.source for slot in case.streams["video"].options.slots if slot}) for case in cases)
    view_counts = ", ".join(f"{view}: {counts[view]}" for view in views)
    note = f"{num_used} of {len(videos.cases)} videos are used; {view_counts}"
    absent_view_notes = [
        f"no study has the view {view!r}.{did_you_mean(view, set(counts) - set(views))}" for view in absent_views
    ]
    outputs = tuple(output for output in videos.outputs if task_of(output).belongs_to == "clip")
    video_paths = {path: "" for case in videos.cases for source in case.streams.values() for path in source.paths}
    skipped = {**videos.skipped, **empty_studies}
    study_index = Index(cases=tuple(cases), outputs=outputs, skipped=skipped, left_out=video_paths)
    return replace(study_index, notes=(*videos.notes, note, *absent_view_notes))


def _build_study_case(name: str, videos: Sequence[Case], views: tuple[str, ...], config: StudiesConfig) -> Case:
    """Combine the videos of a study into one case. A label needs to be in only one of its rows."""
    targets = {key: value for video in videos for key, value in video.targets.items()}
    values_by_column = {
        "patient": {video.group_id for video in videos},
        "split": {str(video.split) for video in videos},
    }
    values_by_column |= {key: {str(video.targets[key]) for video in videos if key in video.targets} for key in targets}
    conflicting = [key for key, values in values_by_column.items() if len(values) > 1]
    if conflicting:
        raise DataError(
            f"The rows of study {name} differ in {join_truncated(conflicting)}. "
            "Give all rows of a study the same value."
        )
    slots: list[Slot | None] = []
    for view in views:
        view_videos = [video for video in videos if video.view == view][: config.clips]
        if not view_videos:
            slots += [None] * config.clips
        for video_index, video in enumerate(view_videos):
            num_clips = len(range(video_index, config.clips, len(view_videos)))  # clips are dealt out in turn
            for frames in spread_clip_indices(video.frames, config.frames, config.stride, num_clips).tolist():
                slots.append(Slot(video.streams["video"], video.frames, tuple(frames)))
    paths = tuple(dict.fromkeys(path for slot in slots if slot for path in slot.source.paths))
    study = Study(views, config.frames, config.stride, tuple(slots))
    first = videos[0]
    return Case(
        case_id=name,
        study_id=name,
        group_id=first.group_id,
        split=first.split,
        stratum=first.stratum,
        study_uid=first.study_uid,
        frames=len(slots) * config.frames,
        streams={"video": Source(reader=f"{__name__}:read_study", paths=paths, options=study)},
        targets=targets,
        metadata={
            key: value for key, value in first.metadata.items() if all(v.metadata.get(key) == value for v in videos)
        },
    )


def spread_clip_indices(length: int, frames: int, stride: int, clips: int) -> Array:
    """Return the frame indices [clips,frames] of clips spread over a video, as in V-JEPA 2's deterministic sampling.

    Clips overlap if the video is short, and repeat its last frame but one if it is shorter than a clip.
    """
    span = frames * stride
    segment_length = length // clips
    if segment_length > span:
        offsets = np.linspace(0, span, frames).clip(max=span - 1)
        shift = segment_length
    else:
        end = min(span, length) - 1
        offsets = np.concatenate([np.linspace(0, end, end // stride), np.full(frames - end // stride, end)])
        offsets = offsets.clip(max=max(0, end - 1))
        shift = max(0, length - span) // max(1, clips - 1)
    return offsets.astype(np.int64) + shift * np.arange(clips)[:, None]


def read_study(source: Source, frames: Sequence[int]) -> Array:
    """Read the clips of a study one after another, uint8 [T,224,224,3]; missing views are black."""
    study_frames = np.zeros((len(frames), PREVIEW_SIZE, PREVIEW_SIZE, 3), np.uint8)
    for slot, in_slot, video_indices in source.options.locate_frames(np.asarray(frames)):
        images = read_images(replace(slot.source, as_recorded=source.as_recorded), video_indices.tolist())
        study_frames[in_slot] = [
            np.asarray(Image.fromarray(image).resize((PREVIEW_SIZE, PREVIEW_SIZE))) for image in images
        ]
    return study_frames
