"""``studies``: the videos of a study as one case, with a fixed slot for each clip of each view."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from PIL import Image

from medvid.cohort.identity import identify
from medvid_core.arrays import Array
from medvid_core.config.settings import check_setting
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_images
from medvid_core.errors import ConfigError, DataError, did_you_mean, few, quoted
from medvid_core.tasks import task_of
from medvid_standard.datasets import ManifestConfig, manifest

TABLE = "studies.csv"
SHOWN = 224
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
    """A clip of a study: its video, that video's length, and the frames taken."""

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

    def parts(self, indices: Array) -> Iterator[tuple[Slot, Array, Array]]:
        """Yield the clips that frames of the study lie in, with a mask of ``indices`` and the frames of its video."""
        for number, slot in enumerate(self.slots):
            inside = indices // self.frames == number
            if slot is not None and inside.any():
                yield slot, inside, np.array(slot.frames)[indices[inside] % self.frames]


def can_read(root: Path) -> bool:
    """Whether this is a folder with a ``studies.csv`` and no manifest."""
    return (root / TABLE).is_file() and not manifest.can_read(root)


def index(root: Path | None, config: StudiesConfig) -> Index:
    """List the studies of a manifest that has the columns ``study_id`` and ``view``.

    Raises:
        DataError: as for a manifest; or a row names no study, or the rows of a study contradict each other.
        ConfigError: the views are not among those of the table.
    """
    return _studies(manifest.index(_table(root), config), config, _table(root))


def unlabelled(root: Path | None, config: StudiesConfig) -> Index:
    """List the studies to predict on, as `index` does."""
    return _studies(manifest.unlabelled(_table(root), config), config, _table(root))


def _table(root: Path | None) -> Path | None:
    return root / TABLE if root is not None and (root / TABLE).is_file() else root


def _studies(videos: Index, config: StudiesConfig, table: Path | None) -> Index:
    if alone := [case.case_id for case in videos.cases if not case.study_id]:
        raise DataError(f"The column study_id is empty for {few(alone)}. Name the study of every video.")
    counts = Counter(case.view for case in videos.cases)
    known = f"a list of views in the table's column view: {', '.join(filter(None, counts)) or 'it has none'}"
    views = tuple(counts if config.views is None else config.views)
    if not views and any(counts):
        all_views = quoted(f"model.views=[{','.join(filter(None, counts))}]")
        raise ConfigError(
            f"No views of the studies are named. To read a study as one case, give --model probe {all_views}. Any "
            f"model can read each video as a case: dataset=manifest {quoted(f'dataset.root={table}')}"
        )
    check_setting(any(view in counts for view in views), "model.views", list(views), known)
    absent = [view for view in views if view not in counts]
    # other people's data may lack a view; another spelling is a mistake
    spelt = {view.casefold().strip() for view in counts}
    check_setting(not any(view.casefold().strip() in spelt for view in absent), "model.views", list(views), known)
    check_setting(config.stride >= 1, "dataset.stride", config.stride, "at least 1")
    # without a patient, the study is the group; studies that share a recording are joined
    grouped = (
        replace(case, group_id=case.study_id) if case.group_id == case.case_id else case for case in videos.cases
    )
    videos = identify(replace(videos, cases=tuple(grouped)))
    by_study: dict[str, list[Case]] = {}
    for case in videos.cases:
        by_study.setdefault(case.study_id, []).append(case)
    empty = {name: "none of the views" for name, own in by_study.items() if all(c.view not in views for c in own)}
    cases = tuple(_study(name, own, views, config) for name, own in by_study.items() if name not in empty)
    used = sum(len({slot.source for slot in case.streams["video"].options.slots if slot}) for case in cases)
    note = f"{used} of {len(videos.cases)} videos are used; " + ", ".join(f"{v}: {counts[v]}" for v in views)
    lacking = [f"no study has the view {view!r}.{did_you_mean(view, set(counts) - set(views))}" for view in absent]
    outputs = tuple(output for output in videos.outputs if task_of(output).belongs_to == "clip")
    listed = {path: "" for case in videos.cases for source in case.streams.values() for path in source.paths}
    found = Index(cases=cases, outputs=outputs, skipped={**videos.skipped, **empty}, left_out=listed)
    return replace(found, notes=(*videos.notes, note, *lacking))


def _study(name: str, videos: Sequence[Case], views: tuple[str, ...], config: StudiesConfig) -> Case:
    """Join the videos of a study; a label need be in only one of its rows."""
    targets = {key: value for video in videos for key, value in video.targets.items()}
    said = {"patient": {video.group_id for video in videos}, "split": {str(video.split) for video in videos}}
    said |= {key: {str(video.targets[key]) for video in videos if key in video.targets} for key in targets}
    if differs := [key for key, values in said.items() if len(values) > 1]:
        raise DataError(f"The rows of study {name} differ in {few(differs)}. Give all rows of a study the same value.")
    slots: list[Slot | None] = []
    for view in views:
        own = [video for video in videos if video.view == view][: config.clips]
        slots += [] if own else [None] * config.clips
        for number, video in enumerate(own):
            count = len(range(number, config.clips, len(own)))
            for frames in segments(video.frames, config.frames, config.stride, count).tolist():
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


def segments(length: int, frames: int, stride: int, clips: int) -> Array:
    """Return the frame numbers [clips,frames] of clips spread over a video, as V-JEPA 2 cuts them without chance.

    Clips overlap if the video is short, and repeat its last frame but one if it is shorter than a clip.
    """
    span, share = frames * stride, length // clips
    if share > span:
        first, shift = np.linspace(0, span, frames).clip(max=span - 1), share
    else:
        end = min(span, length) - 1
        first = np.concatenate([np.linspace(0, end, end // stride), np.full(frames - end // stride, end)])
        first, shift = first.clip(max=max(0, end - 1)), max(0, length - span) // max(1, clips - 1)
    return first.astype(np.int64) + shift * np.arange(clips)[:, None]


def read_study(source: Source, frames: Sequence[int]) -> Array:
    """Read the clips of a study one after another, uint8 [T,224,224,3]; missing views are black."""
    found = np.zeros((len(frames), SHOWN, SHOWN, 3), np.uint8)
    for slot, inside, own in source.options.parts(np.asarray(frames)):
        images = read_images(replace(slot.source, as_recorded=source.as_recorded), own.tolist())
        found[inside] = [np.asarray(Image.fromarray(image).resize((SHOWN, SHOWN))) for image in images]
    return found
