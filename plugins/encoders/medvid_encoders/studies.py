"""The data set ``studies``: all videos of a multi-view study (such as an echocardiogram) as a single case.

A study is presented as one long virtual video, with a fixed slot for each clip of each view. The table ``studies.csv``
is a manifest with the extra columns ``study_id`` and ``view``. With ``views=[A4C,A2C]``, ``clips=2`` and ``frames=16``,
the virtual video of every study has 64 frames::

    frames    0-15        16-31       32-47       48-63
    slot      A4C clip 1  A4C clip 2  A2C clip 1  A2C clip 2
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
    """One clip of a study.

    Attributes:
        source: the video that it is taken from.
        length: the number of frames in that video.
        frames: the indices of the clip's frames in that video.
    """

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
    """Turn an index of single videos into an index of studies. A study that has none of the views is skipped."""
    _require_study_ids(videos)
    view_counts = Counter(case.view for case in videos.cases)
    views = _select_views(config, view_counts, table)
    check_setting(config.stride >= 1, "dataset.stride", config.stride, "at least 1")
    videos = _assign_split_groups(videos)

    videos_by_study: dict[str, list[Case]] = {}
    for video in videos.cases:
        videos_by_study.setdefault(video.study_id, []).append(video)
    study_cases = []
    skipped = dict(videos.skipped)
    for study_id, study_videos in videos_by_study.items():
        if any(video.view in views for video in study_videos):
            study_cases.append(_build_study_case(study_id, study_videos, views, config))
        else:
            skipped[study_id] = "none of the views"

    clip_outputs = tuple(output for output in videos.outputs if task_of(output).belongs_to == "clip")
    video_paths = [path for video in videos.cases for source in video.streams.values() for path in source.paths]
    return Index(
        cases=tuple(study_cases),
        outputs=clip_outputs,
        skipped=skipped,
        left_out=dict.fromkeys(video_paths, ""),
        notes=(*videos.notes, *_describe_view_usage(study_cases, views, view_counts)),
    )


def _require_study_ids(videos: Index) -> None:
    """Raise a `DataError` if a video belongs to no study."""
    without_study = [case.case_id for case in videos.cases if not case.study_id]
    if without_study:
        raise DataError(
            f"The column study_id is empty for {join_truncated(without_study)}. Name the study of every video."
        )


def _select_views(config: StudiesConfig, view_counts: Counter[str], table: Path | None) -> tuple[str, ...]:
    """Return the views to use, in order. ``view_counts`` holds the number of videos of each view in the table.

    Raises:
        ConfigError: no view is requested, none of them is in the table, or one is misspelt.
    """
    views = tuple(view_counts if config.views is None else config.views)
    table_views = [view for view in view_counts if view]
    if table_views and not views:
        all_views = shell_quote(f"model.views=[{','.join(table_views)}]")
        raise ConfigError(
            f"No views of the studies are named. To read a study as one case, give --model probe {all_views}. Any "
            f"model can read each video as a case: dataset=manifest {shell_quote(f'dataset.root={table}')}"
        )
    has_known_view = any(view in view_counts for view in views)
    # External data may lack a view, but a name that differs only in case or spaces is a mistake.
    absent_views = [view for view in views if view not in view_counts]
    normalised_views = {view.casefold().strip() for view in view_counts}
    has_misspelt_view = any(view.casefold().strip() in normalised_views for view in absent_views)
    requirement = f"a list of views in the table's column view: {', '.join(table_views) or 'it has none'}"
    check_setting(has_known_view and not has_misspelt_view, "model.views", list(views), requirement)
    return views


def _assign_split_groups(videos: Index) -> Index:
    """Set each video's ``group_id``, the unit of splitting: its patient or, without a patient id, its study.

    Studies that share a recording are put into one group.
    """
    cases = []
    for video in videos.cases:
        has_patient_id = video.group_id != video.case_id
        cases.append(video if has_patient_id else replace(video, group_id=video.study_id))
    return identify_patients(replace(videos, cases=tuple(cases)))


def _describe_view_usage(study_cases: Sequence[Case], views: tuple[str, ...], view_counts: Counter[str]) -> list[str]:
    """Return notes on how many videos are used, and on each requested view that the table lacks."""
    studies: list[Study] = [case.streams["video"].options for case in study_cases]
    num_used = sum(len({slot.source for slot in study.slots if slot}) for study in studies)
    videos_per_view = ", ".join(f"{view}: {view_counts[view]}" for view in views)
    notes = [f"The studies use {num_used} of {view_counts.total()} videos ({videos_per_view})."]
    unused_views = set(view_counts) - set(views)
    for view in views:
        if view not in view_counts:
            notes.append(f"No study has the view {view!r}.{did_you_mean(view, unused_views)}")
    return notes


def _build_study_case(study_id: str, videos: Sequence[Case], views: tuple[str, ...], config: StudiesConfig) -> Case:
    """Combine the videos of a study into one case. A label needs to be in only one of its rows."""
    targets = {key: value for video in videos for key, value in video.targets.items()}
    _require_consistent_rows(study_id, videos, list(targets))
    slots = tuple(slot for view in views for slot in _fill_view_slots(videos, view, config))
    paths = tuple(dict.fromkeys(path for slot in slots if slot for path in slot.source.paths))
    study = Study(views, config.frames, config.stride, slots)
    first = videos[0]
    shared_metadata = {
        key: value for key, value in first.metadata.items() if all(video.metadata.get(key) == value for video in videos)
    }
    return Case(
        case_id=study_id,
        study_id=study_id,
        group_id=first.group_id,
        split=first.split,
        stratum=first.stratum,
        study_uid=first.study_uid,
        frames=len(slots) * config.frames,
        streams={"video": Source(reader=f"{__name__}:read_study", paths=paths, options=study)},
        targets=targets,
        metadata=shared_metadata,
    )


def _require_consistent_rows(study_id: str, videos: Sequence[Case], target_names: Sequence[str]) -> None:
    """Raise a `DataError` if the videos of a study differ in their patient, their split or a label."""
    values_by_column = {
        "patient": {video.group_id for video in videos},
        "split": {str(video.split) for video in videos},
    }
    for name in target_names:
        values_by_column[name] = {str(video.targets[name]) for video in videos if name in video.targets}
    conflicting = [column for column, values in values_by_column.items() if len(values) > 1]
    if conflicting:
        raise DataError(
            f"The rows of study {study_id} differ in {join_truncated(conflicting)}. "
            "Give all rows of a study the same value."
        )


def _fill_view_slots(videos: Sequence[Case], view: str, config: StudiesConfig) -> list[Slot | None]:
    """Return the ``config.clips`` slots of one view, divided evenly among its videos; all None if it has no video."""
    view_videos = [video for video in videos if video.view == view][: config.clips]
    if not view_videos:
        return [None] * config.clips
    clips_per_video, remainder = divmod(config.clips, len(view_videos))
    slots: list[Slot | None] = []
    for video_index, video in enumerate(view_videos):
        num_clips = clips_per_video + 1 if video_index < remainder else clips_per_video
        for frame_indices in spread_clip_indices(video.frames, config.frames, config.stride, num_clips).tolist():
            slots.append(Slot(video.streams["video"], video.frames, tuple(frame_indices)))
    return slots


def spread_clip_indices(length: int, frames: int, stride: int, clips: int) -> Array:
    """Return the frame indices [clips,frames] of clips spread over a video, as in V-JEPA 2's deterministic sampling.

    Clips overlap if the video is short. If it is shorter than a clip, its last frame but one is repeated. Two clips of
    4 frames at stride 2 are [0 2 5 7] and [50 52 55 57] in a video of 100 frames.

    Args:
        length: number of frames in the video.
        frames: number of frames in a clip.
        stride: a clip takes about every n-th frame.
        clips: number of clips.
    """
    clip_span = frames * stride
    segment_length = length // clips
    if segment_length > clip_span:  # each clip starts its own segment of the video
        offsets = np.linspace(0, clip_span, frames).clip(max=clip_span - 1)
        clip_spacing = segment_length
    else:  # the clips are spread from the first frame to the last, and may overlap
        last_frame = min(clip_span, length) - 1
        num_sampled = last_frame // stride
        padding = np.full(frames - num_sampled, last_frame)
        offsets = np.concatenate([np.linspace(0, last_frame, num_sampled), padding])
        offsets = offsets.clip(max=max(0, last_frame - 1))
        clip_spacing = max(0, length - clip_span) // max(1, clips - 1)
    return offsets.astype(np.int64) + clip_spacing * np.arange(clips)[:, None]


def read_study(source: Source, frames: Sequence[int]) -> Array:
    """Read the clips of a study one after another, uint8 [T,224,224,3]; missing views are black."""
    study_frames = np.zeros((len(frames), PREVIEW_SIZE, PREVIEW_SIZE, 3), np.uint8)
    for slot, in_slot, video_indices in source.options.locate_frames(np.asarray(frames)):
        images = read_images(replace(slot.source, as_recorded=source.as_recorded), video_indices.tolist())
        study_frames[in_slot] = [
            np.asarray(Image.fromarray(image).resize((PREVIEW_SIZE, PREVIEW_SIZE))) for image in images
        ]
    return study_frames
