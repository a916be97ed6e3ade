"""The data set ``annotated``: the folder that ``medvid-run annotate`` writes.

It holds masks only. The videos, their patients and their splits are read from the *source*, the folder that was
annotated::

    annotated.json              the source's relative path, how it is read, the classes, a folder name for each video
    masks/VIDEO/000012.png      the class of each pixel of frame 12, counted from 0
    masks/VIDEO/record.json     which frames a person annotated, and which a model labelled

`index` reads the data set in three steps, each a method of `AnnotatedFolder`:

1. `list_source` lists the videos of the source.
2. `assign_folders` finds each video's folder below ``masks``.
3. `with_masks` attaches the masks in that folder to the video.

A *label* is the value of a class in masks: 1 for the first class. A class is *unknown* on a frame if nobody has
annotated it there, so that it may be present although the mask does not show it.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypedDict

import numpy as np

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UnannotatedError, collect_case_notes, reject_guesses
from medvid.cohort.pseudonyms import is_pseudonym, pseudonyms
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets
from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import UNLABELLED, Case, Index, Source
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError, DataError, shell_quote
from medvid_core.io.json import read_json, write_json
from medvid_core.io.versions import upgrade_header
from medvid_core.plugins import registry
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec, resolve
from medvid_core.tasks import find_mask_output
from medvid_standard.datasets.folders import require_folder
from medvid_standard.datasets.layouts.healthy import add_healthy
from medvid_standard.datasets.layouts.videos import can_read as has_mask_files
from medvid_standard.datasets.listing import Listing

if TYPE_CHECKING:
    from medvid_core.specs import DatasetSpec
    from medvid_standard.annotations import AnnotatedVideo
    from medvid_standard.prompts.read import Prompt

__all__ = ["HEADER_FILE", "INCOMPLETE_MASKS_WARNING", "AnnotatedFolder"]

FORMAT = 1
HEADER_FILE = "annotated.json"
LAYOUT = "the folder that medvid-run annotate wrote"
INCOMPLETE_MASKS_WARNING = Remark(
    "doubt",
    "The masks that were made without a class are excluded, because other frames show that class.",
    code="incomplete_masks",
)
_STALE_MASKS_NOTE = "The annotations have changed since the masks were propagated: repeat medvid-run annotate."


@dataclass(frozen=True, kw_only=True)
class AnnotatedConfig:
    """The location of the annotated videos.

    Attributes:
        videos: the folder or file that was annotated, if it has been moved without its masks.
    """

    videos: str = ""

    OF_FOLDER = frozenset(("videos",))


class VideoIdentity(TypedDict):
    """The identity of a source video: its id and, in case that changes, the fingerprint of its content."""

    case_id: str
    recording: str


class _SourceDataset(NamedTuple):
    """The data set that reads the source, with its folder and its settings."""

    spec: DatasetSpec
    root: Path
    config: Any


@dataclass
class AnnotatedFolder:
    """An output folder of ``annotate``: the masks of some videos, and the location of those videos.

    Attributes:
        path: the folder.
        source: the folder or file that was annotated.
        settings: the overrides ``dataset.KEY=VALUE`` with which the source is read.
        prompts: a file of prompts (points, boxes, masks) for the source.
        classes: the class names, without the background; the first has the value 1 in masks.
        model: the ``weights`` and the ``image_size`` that were last chosen; a path is saved as a relative one.
        videos: each video, by the name of its folder of masks.
        added_classes: the classes that were added here. They are unknown on the frames that the source itself
            annotates.
        renamed_classes: each former class name → its current name. A model may still use the former one.
        source_class_names: the classes that the source or the prompts name, once these have been read; not saved.
        default_stills: the default of ``dataset.stills``, which decides whether a folder of images is one video or
            separate stills. A folder keeps the default of the release that created it, so that its videos stay the
            same: False up to 0.6.0, ``by-name`` in 0.7.0, and None since then.
        keeps_folders_whole: whether a folder of frames is one video even if it holds several recordings.
            `list_source` sets it if the videos were annotated that way; not saved.
    """

    path: Path
    source: Path
    settings: list[str] = field(default_factory=list)
    prompts: Path | None = None
    classes: list[str] = field(default_factory=list)
    model: dict[str, Any] = field(default_factory=dict)
    videos: dict[str, VideoIdentity] = field(default_factory=dict)
    added_classes: list[str] = field(default_factory=list)
    renamed_classes: dict[str, str] = field(default_factory=dict)
    source_class_names: set[str] = field(default_factory=set)
    default_stills: Literal[False, "by-name"] | None = None
    keeps_folders_whole: bool = False

    # -- Loading and saving annotated.json

    @classmethod
    def open(cls, path: Path) -> AnnotatedFolder | None:
        """Load a saved folder; return None if ``annotate`` did not write it.

        Raises:
            DataError: ``annotated.json`` is damaged, or of a later version.
        """
        if not can_read(path):
            return None
        path = path.resolve()
        header = upgrade_header("annotated", read_json(path / HEADER_FILE), FORMAT, path / HEADER_FILE, DataError)
        try:
            return cls._from_header(path, header)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise DataError(f"{path / HEADER_FILE} is damaged ({error!r}). Restore it from a copy.") from error

    @classmethod
    def _from_header(cls, path: Path, header: dict[str, Any]) -> AnnotatedFolder:
        folder = cls(
            path,
            source=(path / header["source"]).resolve(),
            settings=list(map(str, header["settings"])),
            prompts=(path / header["prompts"]).resolve() if header["prompts"] else None,
            classes=list(map(str, header["classes"])),
            model=dict(header["model"]),
            added_classes=list(map(str, header.get("added", ()))),
            renamed_classes={str(old): str(new) for old, new in header.get("renamed", {}).items()},
        )
        weights = str(folder.model.get("weights"))
        if weights.startswith(("./", "../")):
            folder.model["weights"] = os.path.normpath(path / weights)  # not resolved: a link keeps its name
        for name, video in header["videos"].items():
            (safe_name,) = make_safe_names([name])
            folder.videos[safe_name] = VideoIdentity(case_id=str(video["case_id"]), recording=str(video["recording"]))
        folder.default_stills = _read_default_stills(header)
        return folder

    def save(self) -> None:
        """Write ``annotated.json``."""
        model = dict(self.model)
        weights = Path(str(model.get("weights", "")))
        if weights.is_absolute():
            location = self._relative(weights)
            # The leading dots distinguish a relative path from the name of published weights.
            is_clearly_a_path = location.startswith("../") or Path(location).is_absolute()
            model["weights"] = location if is_clearly_a_path else f"./{location}"
        header = {
            "format": FORMAT,
            "source": self._relative(self.source),
            "prompts": self.prompts and self._relative(self.prompts),
            "settings": self.settings,
            "classes": self.classes,
            "model": model,
            "videos": self.videos,
            "added": self.added_classes,
            "renamed": self.renamed_classes,
            "knows_stills": self.default_stills is not False,
            "compares_pictures": self.default_stills is None,
        }
        write_json(self.path / HEADER_FILE, header)

    def _relative(self, path: Path) -> str:
        try:
            return Path(os.path.relpath(path, self.path)).as_posix()
        except ValueError:  # on another drive
            return path.as_posix()

    # -- Reading the source

    @NewData.read_as(None)  # the folder records how its source is read
    def list_source(self) -> Index:
        """List all videos of the source, with the masks and labels that their layout gives them.

        Raises:
            DataError: there are none, or their layout is damaged.
            ConfigError: several data sets can read the source, or a setting does not fit.
        """
        dataset = self._resolve_source()
        self.keeps_folders_whole = False
        try:
            index = self._list_videos(dataset)
        except DataError:
            whole_folder_index = self._retry_with_whole_folders(dataset, Index(cases=(), outputs=()))
            if whole_folder_index is None:
                raise
            return whole_folder_index
        return self._retry_with_whole_folders(dataset, index) or index

    @NewData.read_as(None)
    def _resolve_source(self) -> _SourceDataset:
        """Choose the data set that reads the source. Videos in no known layout are read as ``annotations``."""
        overrides = self.settings if self._has_layout() else ["dataset=annotations", *self.settings]
        spec, root, config = resolve_dataset_config(registry(), str(self.source), overrides)
        if spec.name == "annotated":
            raise ConfigError(f"{self.source} was itself written by annotate. To continue annotating it, omit --out.")
        if getattr(config, "stills", False) is None:
            config = replace(config, stills=self.default_stills)
        return _SourceDataset(spec, Path(str(root)), config)

    def _has_layout(self) -> bool:
        """Whether the settings name the source's data set, or its files show which it is."""
        is_dataset_named = any(override.partition("=")[0] in ("dataset", "dataset.name") for override in self.settings)
        if is_dataset_named:
            return True
        layouts = {spec.name for spec in find_matching_datasets(registry(), self.source) if not spec.generic}
        if not (self.source / "masks").is_dir():
            layouts.discard("buv")  # it reads only masks, not the boxes of its download
        # These two also match masks with suffixes such as _seg. Such masks are used only on request, because the
        # annotations may have been made without them.
        specific_layouts = layouts - {"videos", "paired"}
        return bool(specific_layouts) or has_mask_files(self.source)

    def _list_videos(self, dataset: _SourceDataset) -> Index:
        """Return the source's annotated cases, together with its videos that have no annotation."""
        spec, root, config = dataset
        all_videos: Index | None = resolve(spec.unlabelled)(root, config) if spec.unlabelled else None
        if all_videos is not None and spec.name == "annotations":  # its files are read as prompts
            return all_videos
        try:
            annotated: Index = resolve(spec.index)(root, config)
        except UnannotatedError:
            if all_videos is None:
                raise
            return all_videos
        self._reject_ambiguous_source([*annotated.notes, *collect_case_notes(annotated.cases)], config)
        if all_videos is None and annotated.unannotated:
            all_videos = NewData.list_videos(spec, root, config)
        return annotated if all_videos is None else _add_other_videos(annotated, all_videos)

    def _retry_with_whole_folders(self, dataset: _SourceDataset, usual_index: Index) -> Index | None:
        """List each folder of frames as one video; return None unless that finds more of ``videos``.

        The usual listing divides a folder of several recordings into several videos. If the folder was annotated as
        one video, that video is then missing, and the frame numbers of its masks fit none of the parts.
        """
        num_missing = self._count_missing_videos(usual_index)
        if not num_missing:
            return None
        with keep_folders(), suppress(DataError):
            index = self._list_videos(dataset)
            if self._count_missing_videos(index) < num_missing:
                self.keeps_folders_whole = True
                return index
        return None

    def _count_missing_videos(self, index: Index) -> int:
        """Return how many of ``videos`` a listing lacks, under their given ids and under their pseudonyms."""
        listed_ids = {case.case_id for case in index.cases}
        missing_ids = {video["case_id"] for video in self.videos.values()} - listed_ids
        if any(map(is_pseudonym, missing_ids)):
            missing_ids.difference_update(pseudonyms("patient", listed_ids))
        return len(missing_ids)

    def read_annotations(self, skipped: dict[str, str]) -> list[AnnotatedVideo] | None:
        """Read the source's annotation files; return None if it has another layout. Errors: as in its data set."""
        from medvid_standard.annotations import dataset

        spec, _, config = self._resolve_source()
        if spec.name != "annotations":
            return None
        with keep_folders(self.keeps_folders_whole):
            videos = dataset.list_prompted_videos(self.source, config, skipped)
        self._reject_ambiguous_source(collect_case_notes(video.case for video in videos), config)
        return videos

    def _reject_ambiguous_source(self, notes: Sequence[Note], config: object) -> None:
        """Refuse an ambiguous source, unless this folder already holds masks of it."""
        if not self.videos:
            reject_guesses(notes, config)

    # -- Prompts and classes

    def read_prompts(self, cases: Sequence[Case]) -> dict[str, tuple[Prompt, ...]]:
        """Return the prompts of each case that has any; classes that only they name are added.

        Raises:
            DataError: the file is damaged, or does not fit the videos.
        """
        if self.prompts is None:
            return {}
        from medvid_standard.prompts.file import read_prompt_entries
        from medvid_standard.prompts.read import read_prompts

        entries = read_prompt_entries(self.prompts)
        class_values = (entry.get("class") for entry in entries if isinstance(entry, dict))
        self._add_new_classes([name for name in class_values if isinstance(name, str)])
        self.classes = self.classes or ["foreground"]
        return read_prompts(self.prompts, cases, self.output())

    def _add_new_classes(self, names: Sequence[str]) -> None:
        """Append the names that match no class yet, except for the background."""
        from medvid.measuring.names import name_key

        for name, label in self.match_labels(names).items():
            # `find_label` also sees the classes that this loop has just added.
            is_new_class = not label and not self.find_label(name)
            if is_new_class and name_key(name) not in ("", "background"):
                self.classes.append(name)

    def find_label(self, name: str) -> int:
        """Return the value in masks of the class with this name, however it is spelt; 0 if there is none."""
        from medvid.measuring.names import name_key

        for label, class_name in enumerate(self.classes, 1):
            if name_key(class_name) == name_key(name):
                return label
        return 0

    def match_labels(self, names: Sequence[str]) -> dict[str, int]:
        """Return the value in masks for each class name of a model or a file, also by synonyms; 0 without a match."""
        from medvid.measuring.names import match_names

        class_by_name = match_names(set(names), self.classes)
        labels = {name: self.classes.index(class_name) + 1 for name, class_name in class_by_name.items()}
        return {name: labels.get(name) or self.find_label(name) for name in names}

    def output(self) -> OutputSpec:
        """Return the masks as an output of a model."""
        classes = ("background", *self.classes) if len(self.classes) > 1 else tuple(self.classes)
        return OutputSpec(name="mask", task="segmentation", classes=classes)

    # -- The folders of masks

    def assign_folders(self, cases: Sequence[Case]) -> dict[str, Case]:
        """Assign a mask folder to each case, and add new cases to ``videos``.

        A video whose id has changed, because it was renamed or the pseudonym key differs, is recognised by its content.

        Returns:
            The cases, each with the fingerprint ``recording``, by the names of their folders.
        """
        from medvid.cohort.recordings import video_fingerprint

        folder_by_id = {video["case_id"]: name for name, video in self.videos.items()}
        orphans_by_fingerprint = self._find_orphaned_folders(cases)
        used_names = {name.casefold() for name in self.videos}  # some file systems ignore case
        cases_by_folder = {}
        for case, new_name in zip(cases, make_safe_names([case.case_id for case in cases]), strict=True):
            fingerprint = video_fingerprint(case)
            if case.case_id in folder_by_id:
                name = folder_by_id[case.case_id]
            elif orphans_by_fingerprint.get(fingerprint):
                name = orphans_by_fingerprint[fingerprint].pop(0)
            else:
                name = _make_unused_name(new_name, used_names)
            used_names.add(name.casefold())
            self.videos[name] = VideoIdentity(case_id=case.case_id, recording=fingerprint)
            cases_by_folder[name] = replace(case, recording=fingerprint)
        return cases_by_folder

    def _find_orphaned_folders(self, cases: Sequence[Case]) -> dict[str, list[str]]:
        """Return the names of the folders whose video's id no case has any more, by the fingerprint of that video."""
        case_ids = {case.case_id for case in cases}
        folders_by_fingerprint: dict[str, list[str]] = {}
        for name, video in self.videos.items():
            if video["recording"] and video["case_id"] not in case_ids:
                folders_by_fingerprint.setdefault(video["recording"], []).append(name)
        return folders_by_fingerprint

    def mask_path(self, video: str, frame: int) -> Path:
        """Return the path of a frame's mask."""
        return self.path / "masks" / video / f"{frame:06d}.png"

    def record_path(self, video: str) -> Path:
        """Return the path of a video's JSON record, which has these keys.

        - ``recording``: the fingerprint of the video.
        - ``drawn`` and ``model_labelled``: the frames that a person annotated, and those that a model labelled.
        - ``key``: empty if the manual annotations have changed since the masks were propagated.
        - ``unfinished``: set while the masks are being replaced.
        - ``unknown``: the classes that were not annotated when the masks were propagated, and may still be present.
        - ``unknown_on``: replaces ``unknown`` on frames with a manual annotation.
        """
        return self.path / "masks" / video / "record.json"

    def with_masks(self, video: str, case: Case) -> Case:
        """Return a case that `assign_folders` gave, with its masks from this folder.

        Raises:
            DataError: it has none that can be used.
        """
        record = read_json(self.record_path(video))
        self._check_record(record, video, case)
        model_frames = record.get("model_labelled", [])
        frames_with_masks = {*record.get("drawn", []), *model_frames}
        masks = self._describe_masks(video, frames_with_masks, case.frames)
        unknown_labels, usable_frames = _choose_frames(record, masks)
        if not usable_frames or len(unknown_labels) == len(self.classes):
            raise DataError(f"each of its masks lacks a class: accept a frame, and {self._advise_repeating()}")

        are_masks_current = bool(record.get("key"))
        notes: list[Note] = [] if are_masks_current else [_STALE_MASKS_NOTE]
        for name in (self.classes[label - 1] for label in unknown_labels):
            notes.append(
                f"The class {name} has not been annotated, so it is neither trained on as background nor scored."
            )
        if usable_frames != frames_with_masks:
            notes.append(INCOMPLETE_MASKS_WARNING)
        return replace(
            case,
            streams={**case.streams, "mask": masks},
            labelled=None if len(usable_frames) == case.frames else tuple(sorted(usable_frames)),
            model_labelled=tuple(sorted(usable_frames.intersection(model_frames))),
            unknown_classes=tuple(unknown_labels),
            notes=(*case.notes, *notes),
        )

    def _check_record(self, record: dict[str, Any], video: str, case: Case) -> None:
        """Raise a `DataError` if a video's masks are unfinished, absent or outdated, or its record is damaged."""
        advice = self._advise_repeating()
        if record.get("unfinished"):
            raise DataError(f"its masks are not finished: {advice}")
        manual_frames = record.get("drawn", [])
        model_frames = record.get("model_labelled", [])
        if not manual_frames and not model_frames:
            raise UnannotatedError("it has no masks yet")
        if record.get("recording") != case.recording:
            raise DataError(f"the video has changed since its masks were made: {advice}")
        if not _is_frame_list(manual_frames) or not _is_frame_list(model_frames):
            raise DataError(f"{self.record_path(video)} is damaged: remove it, and {advice}")

    def _advise_repeating(self) -> str:
        return f"repeat medvid-run annotate {shell_quote(self.path)}"

    def _describe_masks(self, video: str, frames_with_masks: set[int], num_frames: int) -> Source:
        """Return a video's mask files as a stream, in which a frame without a mask has an empty path."""
        paths = [str(self.mask_path(video, frame)) if frame in frames_with_masks else "" for frame in range(num_frames)]
        class_values = tuple(range(len(self.classes) + 1))
        return Source(reader="frames", paths=tuple(paths), values=class_values, ignore=UNLABELLED)


def _read_default_stills(header: dict[str, Any]) -> Literal[False, "by-name"] | None:
    """Return `AnnotatedFolder.default_stills`, which the header stores as two flags."""
    if not header.get("knows_stills"):
        return False
    if not header.get("compares_pictures"):
        return "by-name"
    return None


def _make_unused_name(name: str, used_names: set[str]) -> str:
    """Append ``+`` until a name is free: "Echo" → "Echo+" if "echo" is used. ``used_names`` are case-folded."""
    while name.casefold() in used_names:
        name += "+"
    return name


def _add_other_videos(annotated: Index, all_videos: Index) -> Index:
    """Return an index that also holds the videos without annotation."""
    ids = {case.case_id for case in annotated.cases}
    sources = {case.streams["video"] for case in annotated.cases}
    other_cases = [
        case for case in all_videos.cases if case.case_id not in ids and case.streams["video"] not in sources
    ]
    # If the split is sampled at random, the splits that unlabelled videos name must not take effect.
    if not any(case.split for case in annotated.cases):
        other_cases = [replace(case, split=None) for case in other_cases]
    now_listed = annotated.unannotated.intersection(case.case_id for case in other_cases)
    return replace(
        annotated,
        cases=(*annotated.cases, *other_cases),
        paths={**all_videos.paths, **annotated.paths},
        skipped={name: reason for name, reason in annotated.skipped.items() if name not in now_listed},
        unannotated=annotated.unannotated - now_listed,
    )


def _is_frame_list(value: object) -> bool:
    return type(value) is list and all(type(frame) is int for frame in value)


def _choose_frames(record: dict[str, Any], masks: Source) -> tuple[list[int], set[int]]:
    """Return the labels that are unknown in a whole video, and the frames whose masks can be used.

    Suppose that frames 0 to 9 were propagated before class 2 was annotated. The result is then [2] and all ten frames.
    Once a person annotates class 2 on frame 4, the class is known, and the other nine masks are incomplete. The result
    is then [] and frame 4 alone.
    """
    unknown_by_frame = {frame: set(record.get("unknown", ())) for frame in record.get("model_labelled", ())}
    for frame in record.get("drawn", ()):
        unknown_by_frame[frame] = set()
    # A frame with a manual annotation may have its own list of unknown classes, which overrides these defaults.
    overrides = {int(frame): set(labels) for frame, labels in record.get("unknown_on", {}).items()}
    overridden_frames = unknown_by_frame.keys() & overrides.keys()
    for frame in overridden_frames:
        unknown_by_frame[frame] = overrides[frame]

    unknown_in_video = {label for labels in unknown_by_frame.values() for label in labels}
    for frame in overridden_frames:
        if unknown_in_video:  # otherwise the mask need not be read
            labels_in_mask = np.unique(read_masks(masks, [frame])).tolist()
            unknown_in_video -= set(labels_in_mask)

    known_labels_missing = {frame: labels - unknown_in_video for frame, labels in unknown_by_frame.items()}
    usable_frames = {frame for frame, labels in known_labels_missing.items() if not labels}
    return sorted(unknown_in_video), usable_frames


def can_read(root: Path) -> bool:
    """Whether ``annotate`` has written to this folder."""
    return (root / HEADER_FILE).is_file()


def _open_with_videos(root: Path | None, config: AnnotatedConfig) -> AnnotatedFolder:
    """Open the folder, and make sure that its source exists."""
    folder = AnnotatedFolder.open(require_folder(root, LAYOUT))
    if folder is None:
        raise DataError(f"{root} has no {HEADER_FILE}. Expected: {LAYOUT}.")
    if config.videos:
        folder.source = Path(config.videos).expanduser().resolve()
    if not folder.source.exists():
        raise DataError(
            f"The videos of {root} were at {folder.source}, which does not exist. Move both folders together, or say "
            "where the videos are now with dataset.videos=PATH."
        )
    return folder


def unlabelled(root: Path | None, config: AnnotatedConfig) -> Index:
    """List every video of the folder that was annotated. Errors: as in `index`."""
    return _open_with_videos(root, config).list_source()


def index(root: Path | None, config: AnnotatedConfig) -> Index:
    """List the videos that have masks.

    Raises:
        DataError: the videos are not there, or none has masks.
    """
    folder = _open_with_videos(root, config)
    source_index = folder.list_source()
    recorded_videos = dict(folder.videos)
    cases_by_folder = folder.assign_folders(source_index.cases)
    listing = Listing(folder.path, LAYOUT, notes=list(source_index.notes), real_paths=dict(source_index.paths))
    cases = []
    for name, case in cases_by_folder.items():
        with listing.skip_on_error(case.case_id):
            cases.append(folder.with_masks(name, case))
    for name, video in recorded_videos.items():
        has_lost_its_video = name not in cases_by_folder and folder.record_path(name).is_file()
        if has_lost_its_video:
            case_id = video["case_id"]
            listing.skipped[case_id] = source_index.skipped.get(case_id, "its video is no longer there")
    outputs = _combine_outputs(folder.output(), source_index.outputs)
    cases_with_healthy = add_healthy(cases, outputs, listing)
    return replace(listing.make_index(cases_with_healthy, outputs), synthetic=source_index.synthetic)


def _combine_outputs(mask_output: OutputSpec, source_outputs: tuple[OutputSpec, ...]) -> tuple[OutputSpec, ...]:
    """Return the mask output, then the source's other outputs. With equal classes, the source's own spec is used."""
    source_mask_output = find_mask_output(source_outputs)
    other_outputs = [output for output in source_outputs if output is not source_mask_output]
    if source_mask_output is not None and source_mask_output.mask_classes[1:] == mask_output.mask_classes[1:]:
        return (source_mask_output, *other_outputs)
    return (mask_output, *other_outputs)
