"""The data set ``studies``: all videos of a multi-view study (such as an echocardiogram) as a single case.

A study is presented as one long virtual video, with a fixed slot for each clip of each view. The table ``studies.csv``
is a manifest with the extra columns ``study_id`` and ``view``. With ``views=[A4C,A2C]``, ``clips=2`` and ``frames=16``,
the virtual video of every study has 64 frames::

    frames    0-15        16-31       32-47       48-63
    slot      A4C clip 1  A4C clip 2  A2C clip 1  A2C clip 2

A `Case` is the record of one sample, and an `Index` lists the cases of a data set. The manifest's index has a case for
each video, and this module merges those into a case for each study. medvid calls `can_read`, `index`, `unlabelled` and
`read_study` by their names.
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
from medvid_core.errors import DataError, join_truncated
from medvid_core.tasks import task_of
from medvid_encoders.clip_sampling import spread_clip_indices
from medvid_encoders.study_views import describe_view_usage, select_views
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
    """The layout of a study's virtual video. It is stored in ``case.streams["video"].options``.

    Attributes:
        views: the names of the views, in order.
        frames: the number of frames in each slot.
        stride: a clip takes about every n-th frame of its video.
        slots: the clips, view by view; None for the clips of a view that the study lacks.
    """

    views: tuple[str, ...]
    frames: int
    stride: int
    slots: tuple[Slot | None, ...]

    def locate_frames(self, indices: Array) -> Iterator[tuple[Slot, Array, Array]]:
        """Map frame ``indices`` of the study's virtual video to its source videos.

        Yields:
            Each slot that they touch, a boolean mask of the ``indices`` in it, and their indices in its video.
        """
        slot_of_frame, position_in_slot = np.divmod(indices, self.frames)
        for slot_index, slot in enumerate(self.slots):
            in_slot = slot_of_frame == slot_index
            if slot is not None and in_slot.any():
                video_indices = np.array(slot.frames)[position_in_slot[in_slot]]
                yield slot, in_slot, video_indices


def can_read(root: Path) -> bool:
    """Return whether this is a folder with a ``studies.csv`` and no manifest."""
    return (root / TABLE).is_file() and not manifest.can_read(root)


def index(root: Path | None, config: StudiesConfig) -> Index:
    """List the studies of a manifest that has the columns ``study_id`` and ``view``.

    Raises:
        DataError: as for a manifest; or a row names no study, or the rows of a study contradict each other.
        ConfigError: the views are not among those of the table.
    """
    table = _find_table(root)
    return _group_into_studies(manifest.index(table, config), config, table)


def unlabelled(root: Path | None, config: StudiesConfig) -> Index:
    """List the studies to predict on, as `index` does."""
    table = _find_table(root)
    return _group_into_studies(manifest.unlabelled(table, config), config, table)


def _find_table(root: Path | None) -> Path | None:
    """Return the ``studies.csv`` in a folder; any other path is returned as it is."""
    return root / TABLE if root is not None and (root / TABLE).is_file() else root


def _group_into_studies(videos: Index, config: StudiesConfig, table: Path | None) -> Index:
    """Turn an index of single videos into an index of studies. A study that has none of the views is skipped."""
    _require_study_ids(videos)
    view_counts = Counter(case.view for case in videos.cases)
    views = select_views(config.views, view_counts, table)
    check_setting(config.stride >= 1, "dataset.stride", config.stride, "at least 1")
    videos = _assign_split_groups(videos)

    study_cases = []
    skipped = dict(videos.skipped)
    for study_id, study_videos in _group_by_study_id(videos.cases).items():
        if any(video.view in views for video in study_videos):
            study_cases.append(_build_study_case(study_id, study_videos, views, config))
        else:
            skipped[study_id] = "none of the views"

    view_notes = describe_view_usage(views, view_counts, num_used=sum(map(_count_used_videos, study_cases)))
    clip_outputs = tuple(output for output in videos.outputs if task_of(output).belongs_to == "clip")
    video_paths = [path for video in videos.cases for source in video.streams.values() for path in source.paths]
    return Index(
        cases=tuple(study_cases),
        outputs=clip_outputs,
        skipped=skipped,
        left_out=dict.fromkeys(video_paths, ""),  # with an empty reason, no note reports an unused video as unread
        notes=(*videos.notes, *view_notes),
    )


def _group_by_study_id(videos: Sequence[Case]) -> dict[str, list[Case]]:
    videos_by_study: dict[str, list[Case]] = {}
    for video in videos:
        videos_by_study.setdefault(video.study_id, []).append(video)
    return videos_by_study


def _count_used_videos(study_case: Case) -> int:
    study: Study = study_case.streams["video"].options
    return len({slot.source for slot in study.slots if slot})


def _require_study_ids(videos: Index) -> None:
    """Raise a `DataError` if a video belongs to no study."""
    without_study = [case.case_id for case in videos.cases if not case.study_id]
    if without_study:
        raise DataError(
            f"The column study_id is empty for {join_truncated(without_study)}. Name the study of every video."
        )


def _assign_split_groups(videos: Index) -> Index:
    """Set each video's ``group_id``, the unit of splitting: its patient or, without a patient id, its study.

    Studies that share a recording are put into one group.
    """
    cases = []
    for video in videos.cases:
        has_patient_id = video.group_id != video.case_id  # without one, a video is its own group
        cases.append(video if has_patient_id else replace(video, group_id=video.study_id))
    return identify_patients(replace(videos, cases=tuple(cases)))


def _build_study_case(study_id: str, videos: Sequence[Case], views: tuple[str, ...], config: StudiesConfig) -> Case:
    """Combine the videos of a study into one case. A label needs to be in only one of its rows."""
    targets = {key: value for video in videos for key, value in video.targets.items()}
    _require_consistent_rows(study_id, videos, list(targets))
    slots: list[Slot | None] = []
    for view in views:
        slots += _fill_view_slots(videos, view, config)
    study = Study(views=views, frames=config.frames, stride=config.stride, slots=tuple(slots))
    filled_slots = [slot for slot in slots if slot is not None]
    unique_paths = tuple(dict.fromkeys(path for slot in filled_slots for path in slot.source.paths))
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
        streams={"video": Source(reader=f"{__name__}:read_study", paths=unique_paths, options=study)},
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
        clips = spread_clip_indices(length=video.frames, frames=config.frames, stride=config.stride, clips=num_clips)
        for frame_indices in clips.tolist():
            slots.append(Slot(source=video.streams["video"], length=video.frames, frames=tuple(frame_indices)))
    return slots


def read_study(source: Source, frames: Sequence[int]) -> Array:
    """Read the clips of a study one after another, uint8 [T,224,224,3]; missing views are black."""
    study_frames = np.zeros((len(frames), PREVIEW_SIZE, PREVIEW_SIZE, 3), np.uint8)
    study: Study = source.options
    for slot, in_slot, video_indices in study.locate_frames(np.asarray(frames)):
        images = read_images(replace(slot.source, as_recorded=source.as_recorded), video_indices.tolist())
        study_frames[in_slot] = [
            np.asarray(Image.fromarray(image).resize((PREVIEW_SIZE, PREVIEW_SIZE))) for image in images
        ]
    return study_frames
