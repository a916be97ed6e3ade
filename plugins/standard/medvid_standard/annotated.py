"""The data set ``annotated``: the folder that ``medvid-run annotate`` writes.

It holds masks only. The videos, their patients and their splits are read from the folder that was annotated, which is
found by its relative path::

    annotated.json              that path, how it is read, the classes, and a folder name for each video
    masks/VIDEO/000012.png      the class of each pixel of frame 12, counted from 0
    masks/VIDEO/record.json     which frames a person drew, and which a model labelled
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypedDict

import numpy as np

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UnannotatedError, case_notes, refuse_guesses
from medvid.cohort.pseudonyms import is_pseudonym, pseudonyms
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import compose_data
from medvid.settings.datasets import datasets_for
from medvid.system.file_names import safe_names
from medvid_core.data.cases import UNLABELLED, Case, Index, Source
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError, DataError, quoted
from medvid_core.io.json import read_json, write_json
from medvid_core.io.versions import upgraded
from medvid_core.plugins import registry
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec, resolve
from medvid_core.tasks import masks_of
from medvid_standard.datasets.folders import require_folder
from medvid_standard.datasets.layouts.healthy import add_healthy
from medvid_standard.datasets.layouts.videos import can_read as has_mask_files
from medvid_standard.datasets.listing import Listing

if TYPE_CHECKING:
    from medvid_core.specs import DatasetSpec
    from medvid_standard.annotations import AnnotatedVideo
    from medvid_standard.prompts.read import Prompt

__all__ = ["HEAD", "LEFT_OUT", "AnnotatedFolder"]

FORMAT = 1
HEAD = "annotated.json"
LAYOUT = "the folder that medvid-run annotate wrote"
LEFT_OUT = Remark(
    "doubt",
    "the masks that were made without a class are left out, because other frames show it",
    code="incomplete_masks",
)
_STALE = "drawings have changed since the masks were spread: repeat medvid-run annotate"


@dataclass(frozen=True, kw_only=True)
class AnnotatedConfig:
    """Where the videos are.

    Attributes:
        videos: the folder or file that was annotated, if it has been moved without its masks.
    """

    videos: str = ""

    OF_FOLDER = frozenset(("videos",))


class KnownVideo(TypedDict):
    """How a video of the source is recognised: by its id or, if that has changed, by the fingerprint of its content."""

    case_id: str
    recording: str


@dataclass
class AnnotatedFolder:
    """The masks of some videos, and where those videos are.

    Attributes:
        path: the folder.
        source: the folder or file that was annotated.
        settings: the words ``dataset.KEY=VALUE`` with which it is read.
        prompts: a file of prompts for it.
        classes: their names, without the background; the first has the value 1 in masks.
        model: the ``weights`` and the ``image_size`` that were last chosen; a path is saved as a relative one.
        videos: each video, by the name of its folder of masks.
        added: the classes that were added here. They are unknown on the frames that are drawn in the source.
        renamed: each name that a class had before → its name now. A model may still know it by that.
        named: the classes that the source or the prompts name, once these have been read; it is not saved.
        default_stills: the value of ``dataset.stills`` unless the settings give one. It keeps the videos of an older
            folder as they were: false up to release 0.6.0, and ``by-name`` in 0.7.0.
        keeps_folders: whether `list_source` has found that folders of several recordings were annotated whole; it is
            not saved.
    """

    path: Path
    source: Path
    settings: list[str] = field(default_factory=list)
    prompts: Path | None = None
    classes: list[str] = field(default_factory=list)
    model: dict[str, Any] = field(default_factory=dict)
    videos: dict[str, KnownVideo] = field(default_factory=dict)
    added: list[str] = field(default_factory=list)
    renamed: dict[str, str] = field(default_factory=dict)
    named: set[str] = field(default_factory=set)
    default_stills: Literal[False, "by-name"] | None = None
    keeps_folders: bool = False

    @classmethod
    def open(cls, path: Path) -> AnnotatedFolder | None:
        """Return the folder as it was saved; None if it is no such folder.

        Raises:
            DataError: its head is damaged, or of a later version.
        """
        if not can_read(path):
            return None
        path = path.resolve()
        head = upgraded("annotated", read_json(path / HEAD), FORMAT, path / HEAD, DataError)
        try:
            return cls._from_head(path, head)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise DataError(f"{path / HEAD} is damaged ({error!r}). Restore it from a copy.") from error

    @classmethod
    def _from_head(cls, path: Path, head: dict[str, Any]) -> AnnotatedFolder:
        folder = cls(
            path,
            source=(path / head["source"]).resolve(),
            settings=list(map(str, head["settings"])),
            prompts=(path / head["prompts"]).resolve() if head["prompts"] else None,
            classes=list(map(str, head["classes"])),
            model=dict(head["model"]),
            added=list(map(str, head.get("added", ()))),
            renamed={str(old): str(new) for old, new in head.get("renamed", {}).items()},
        )
        weights = str(folder.model.get("weights"))
        if weights.startswith(("./", "../")):
            folder.model["weights"] = os.path.normpath(path / weights)  # not resolved: a link keeps its name
        for name, video in head["videos"].items():
            (safe_name,) = safe_names([name])
            folder.videos[safe_name] = KnownVideo(case_id=str(video["case_id"]), recording=str(video["recording"]))
        if not head.get("knows_stills"):
            folder.default_stills = False
        elif not head.get("compares_pictures"):
            folder.default_stills = "by-name"
        return folder

    def save(self) -> None:
        """Write ``annotated.json``."""
        model = dict(self.model)
        weights = Path(str(model.get("weights", "")))
        if weights.is_absolute():
            place = self._relative(weights)  # its dots tell it from a published name
            model["weights"] = place if place.startswith("../") or Path(place).is_absolute() else f"./{place}"
        head = {
            "format": FORMAT,
            "source": self._relative(self.source),
            "prompts": self.prompts and self._relative(self.prompts),
            "settings": self.settings,
            "classes": self.classes,
            "model": model,
            "videos": self.videos,
            "added": self.added,
            "renamed": self.renamed,
            "knows_stills": self.default_stills is not False,
            "compares_pictures": self.default_stills is None,
        }
        write_json(self.path / HEAD, head)

    def _relative(self, path: Path) -> str:
        try:
            return Path(os.path.relpath(path, self.path)).as_posix()
        except ValueError:  # on another drive
            return path.as_posix()

    @NewData.read_as(None)
    def _compose_source(self) -> tuple[DatasetSpec, Path, Any]:
        """Return the source's data set, its folder and its settings; ``annotations`` reads videos in no layout."""
        words = self.settings if self._has_layout() else ["dataset=annotations", *self.settings]
        spec, root, config = compose_data(registry(), str(self.source), words)
        if spec.name == "annotated":
            raise ConfigError(f"{self.source} was itself written by annotate. To go on with it, leave out --out.")
        if getattr(config, "stills", False) is None:
            config = replace(config, stills=self.default_stills)
        return spec, Path(str(root)), config

    def _has_layout(self) -> bool:
        """Whether the settings name the source's data set, or its files show which it is."""
        if any(word.partition("=")[0] in ("dataset", "dataset.name") for word in self.settings):
            return True
        layouts = {spec.name for spec in datasets_for(registry(), self.source) if not spec.generic}
        if not (self.source / "masks").is_dir():  # the layout does not read the boxes of BUV's download
            layouts.discard("buv")
        # Masks with endings such as _seg are used only on request: the drawings may have been made without them.
        return bool(layouts - {"videos", "paired"}) or has_mask_files(self.source)

    @NewData.read_as(None)  # the folder records how its source is read
    def list_source(self) -> Index:
        """List all videos of the source, with the masks and labels that their layout gives them.

        Raises:
            DataError: there are none, or their layout is damaged.
            ConfigError: several data sets can read the source, or a setting does not fit.
        """
        spec, root, config = self._compose_source()
        self.keeps_folders = False
        try:
            index = self._list_videos(spec, root, config)
        except DataError:
            of_whole_folders = self._list_whole_folders(spec, root, config, Index(cases=(), outputs=()))
            if of_whole_folders is None:
                raise
            return of_whole_folders
        return self._list_whole_folders(spec, root, config, index) or index

    def _list_whole_folders(self, spec: DatasetSpec, root: Path, config: Any, divided: Index) -> Index | None:
        """List each folder of frames as one video, if masks were drawn on them so: these keep their frame numbers."""
        if not (missing_count := self._count_missing_videos(divided)):
            return None
        with keep_folders(), suppress(DataError):
            index = self._list_videos(spec, root, config)
            if self._count_missing_videos(index) < missing_count:
                self.keeps_folders = True
                return index
        return None

    def _count_missing_videos(self, index: Index) -> int:
        """Return how many of ``videos`` a listing lacks, under their given ids and under their pseudonyms."""
        listed = {case.case_id for case in index.cases}
        missing = {video["case_id"] for video in self.videos.values()} - listed
        if any(map(is_pseudonym, missing)):
            missing.difference_update(pseudonyms("patient", listed))
        return len(missing)

    def _list_videos(self, spec: DatasetSpec, root: Path, config: Any) -> Index:
        all_videos: Index | None = resolve(spec.unlabelled)(root, config) if spec.unlabelled else None
        if all_videos is not None and spec.name == "annotations":  # its files are read as prompts
            return all_videos
        try:
            annotated: Index = resolve(spec.index)(root, config)
        except UnannotatedError:
            if all_videos is None:
                raise
            return all_videos
        self._refuse_guesses([*annotated.notes, *case_notes(annotated.cases)], config)
        if all_videos is None and annotated.unannotated:
            all_videos = NewData.list_videos(spec, root, config)
        return annotated if all_videos is None else _add_other_videos(annotated, all_videos)

    def read_annotations(self, skipped: dict[str, str]) -> list[AnnotatedVideo] | None:
        """Return what the source's annotation files say; None if it has another layout. Errors: as in its data set."""
        from medvid_standard.annotations import dataset

        spec, _, config = self._compose_source()
        if spec.name != "annotations":
            return None
        with keep_folders(self.keeps_folders):
            videos = dataset.list_prompted_videos(self.source, config, skipped)
        self._refuse_guesses(case_notes(video.case for video in videos), config)
        return videos

    def _refuse_guesses(self, notes: Sequence[Note], config: object) -> None:
        """Refuse an ambiguous source, unless this folder already holds masks of it."""
        if not self.videos:
            refuse_guesses(notes, config)

    def read_prompts(self, cases: Sequence[Case]) -> dict[str, tuple[Prompt, ...]]:
        """Return the prompts of each case that has any; classes that only they name are added.

        Raises:
            DataError: the file is damaged, or does not fit the videos.
        """
        if self.prompts is None:
            return {}
        from medvid.measuring.names import name_key
        from medvid_standard.prompts.file import entries_in
        from medvid_standard.prompts.read import read_prompts

        given = (entry.get("class") for entry in entries_in(self.prompts) if isinstance(entry, dict))
        for name, label in self.match_labels([name for name in given if isinstance(name, str)]).items():
            if not label and not self.find_label(name) and name_key(name) not in ("", "background"):
                self.classes.append(name)
        self.classes = self.classes or ["foreground"]
        return read_prompts(self.prompts, cases, self.output())

    def find_label(self, name: str) -> int:
        """Return the value in masks of the class with this name, however it is spelt; 0 if there is none."""
        from medvid.measuring.names import name_key

        return next((label for label, own in enumerate(self.classes, 1) if name_key(own) == name_key(name)), 0)

    def match_labels(self, names: Sequence[str]) -> dict[str, int]:
        """Return `find_label` for the classes of a model or a file, which may call a structure by another name."""
        from medvid.measuring.names import match_names

        labels = {name: self.classes.index(own) + 1 for name, own in match_names(set(names), self.classes).items()}
        return {name: labels.get(name) or self.find_label(name) for name in names}

    def output(self) -> OutputSpec:
        """Return the masks as an output of a model."""
        classes = ("background", *self.classes) if len(self.classes) > 1 else tuple(self.classes)
        return OutputSpec(name="mask", task="segmentation", classes=classes)

    def place(self, cases: Sequence[Case]) -> dict[str, Case]:
        """Return the cases, with their ``recording``, by the names of their folders; new ones are added to ``videos``.

        A video that has another id now, because it was renamed or the pseudonym key differs, is known by its content.
        """
        from medvid.cohort.recordings import video_fingerprint

        ids = {case.case_id for case in cases}
        by_id = {video["case_id"]: name for name, video in self.videos.items()}
        by_content: dict[str, list[str]] = {}
        for name, video in self.videos.items():
            if video["recording"] and video["case_id"] not in ids:
                by_content.setdefault(video["recording"], []).append(name)
        taken = {name.casefold() for name in self.videos}  # some file systems ignore case
        placed = {}
        for case, new_name in zip(cases, safe_names([case.case_id for case in cases]), strict=True):
            recording = video_fingerprint(case)
            if case.case_id in by_id:
                name = by_id[case.case_id]
            elif by_content.get(recording):
                name = by_content[recording].pop(0)
            else:
                name = new_name
                while name.casefold() in taken:
                    name += "+"
            taken.add(name.casefold())
            self.videos[name] = KnownVideo(case_id=case.case_id, recording=recording)
            placed[name] = replace(case, recording=recording)
        return placed

    def mask_file(self, video: str, frame: int) -> Path:
        """Return where the mask of a frame belongs."""
        return self.path / "masks" / video / f"{frame:06d}.png"

    def record_file(self, video: str) -> Path:
        """Return the JSON file with a video's ``recording``, and its ``drawn`` and ``model_labelled`` frames.

        Its ``key`` is empty if drawings have changed since; while masks are being replaced, it is ``unfinished``.
        ``unknown`` lists the classes that nobody had looked for when they were spread. ``unknown_on`` takes its place
        on frames with a drawing.
        """
        return self.path / "masks" / video / "record.json"

    def with_masks(self, video: str, case: Case) -> Case:
        """Return a case that `place` gave, with its masks from this folder.

        Raises:
            DataError: it has none that can be used.
        """
        record = read_json(self.record_file(video))
        again = f"repeat medvid-run annotate {quoted(self.path)}"
        if record.get("unfinished"):
            raise DataError(f"its masks are not finished: {again}")
        drawn = record.get("drawn", [])
        by_model = record.get("model_labelled", [])
        if not drawn and not by_model:
            raise UnannotatedError("it has no masks yet")
        if record.get("recording") != case.recording:
            raise DataError(f"the video has changed since its masks were made: {again}")
        if not _are_frames(drawn) or not _are_frames(by_model):
            raise DataError(f"{self.record_file(video)} is damaged: remove it, and {again}")
        labelled = {*drawn, *by_model}
        paths = [str(self.mask_file(video, frame)) if frame in labelled else "" for frame in range(case.frames)]
        values = tuple(range(len(self.classes) + 1))
        source = Source(reader="frames", paths=tuple(paths), values=values, ignore=UNLABELLED)
        unknown, usable = _choose_frames(record, source)
        if not usable or len(unknown) == len(self.classes):
            raise DataError(f"each of its masks leaves out a class: accept a frame, and {again}")
        notes: list[Note] = [] if record.get("key") else [_STALE]
        for name in (self.classes[label - 1] for label in unknown):
            notes.append(f"nobody has looked for {name}, so it is neither learnt as background nor scored")
        if usable != labelled:
            notes.append(LEFT_OUT)
        return replace(
            case,
            streams={**case.streams, "mask": source},
            labelled=None if len(usable) == case.frames else tuple(sorted(usable)),
            model_labelled=tuple(sorted(usable.intersection(by_model))),
            unknown_classes=tuple(unknown),
            notes=(*case.notes, *notes),
        )


def _add_other_videos(annotated: Index, all_videos: Index) -> Index:
    """Return an index that also holds the videos without annotation."""
    ids = {case.case_id for case in annotated.cases}
    sources = {case.streams["video"] for case in annotated.cases}
    others = [case for case in all_videos.cases if case.case_id not in ids and case.streams["video"] not in sources]
    if not any(case.split for case in annotated.cases):  # the split is drawn, though unlabelled videos may name one
        others = [replace(case, split=None) for case in others]
    now_listed = annotated.unannotated.intersection(case.case_id for case in others)
    return replace(
        annotated,
        cases=(*annotated.cases, *others),
        paths={**all_videos.paths, **annotated.paths},
        skipped={name: reason for name, reason in annotated.skipped.items() if name not in now_listed},
        unannotated=annotated.unannotated - now_listed,
    )


def _are_frames(value: object) -> bool:
    return type(value) is list and all(type(frame) is int for frame in value)


def _choose_frames(record: dict[str, Any], masks: Source) -> tuple[list[int], set[int]]:
    """Return the classes that are unknown in a video, and the frames whose masks can be used.

    A class that has been drawn on some frames is known. The masks that were made without it are then left out.
    """
    unknown_on = {frame: set(record.get("unknown", ())) for frame in record.get("model_labelled", ())}
    unknown_on |= {frame: set() for frame in record.get("drawn", ())}
    of_drawings = {int(frame): set(labels) for frame, labels in record.get("unknown_on", {}).items()}
    frames_with_drawing = unknown_on.keys() & of_drawings.keys()
    unknown_on |= {frame: of_drawings[frame] for frame in frames_with_drawing}
    unknown = set[int]().union(*unknown_on.values())
    for frame in frames_with_drawing:
        if unknown:
            unknown -= set(np.unique(read_masks(masks, [frame])).tolist())
    return sorted(unknown), {frame for frame, labels in unknown_on.items() if labels <= unknown}


def can_read(root: Path) -> bool:
    """Whether ``annotate`` has written to this folder."""
    return (root / HEAD).is_file()


def _open_with_videos(root: Path | None, config: AnnotatedConfig) -> AnnotatedFolder:
    if (folder := AnnotatedFolder.open(require_folder(root, LAYOUT))) is None:
        raise DataError(f"{root} has no {HEAD}. Expected: {LAYOUT}.")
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
    source = folder.list_source()
    recorded = dict(folder.videos)
    placed = folder.place(source.cases)
    listing = Listing(folder.path, LAYOUT, notes=list(source.notes), paths=dict(source.paths))
    cases = []
    for name, case in placed.items():
        with listing.skipping(case.case_id):
            cases.append(folder.with_masks(name, case))
    for name, video in recorded.items():
        if name not in placed and folder.record_file(name).is_file():
            listing.skipped[video["case_id"]] = source.skipped.get(video["case_id"], "its video is no longer there")
    masks = folder.output()
    of_source = masks_of(source.outputs)
    if of_source is not None and of_source.mask_classes[1:] == masks.mask_classes[1:]:
        masks = of_source
    outputs = (masks, *(output for output in source.outputs if output is not of_source))
    return replace(listing.make_index(add_healthy(cases, outputs, listing), outputs), synthetic=source.synthetic)
