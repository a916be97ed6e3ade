"""The output folder of ``medvid-run annotate``: its header file, its classes, and a folder of masks for each video.

The folder holds no videos. They stay in the *source*, the folder or file that was annotated. The header file is::

    {"format": 1, "source": "../echo", "prompts": null, "settings": ["dataset.fps=25"],
     "classes": ["lv", "la"], "added": ["la"], "renamed": {"ventricle": "lv"},
     "model": {"weights": "../run/model.safetensors", "image_size": 512},
     "videos": {"patient1": {"case_id": "patient1", "recording": "9f2c…"}},
     "knows_stills": true, "compares_pictures": true}

A *label* is the value of a class in masks: 1 for the first class.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from medvid.cohort.new_data import NewData
from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, shell_quote
from medvid_core.io.json import read_json, write_json
from medvid_core.io.versions import upgrade_header
from medvid_core.specs import OutputSpec
from medvid_standard.annotated.masks import VideoMasks
from medvid_standard.annotated.source import SourceReader, open_source

if TYPE_CHECKING:
    from medvid_standard.annotations import AnnotatedVideo
    from medvid_standard.prompts.read import Prompt

FORMAT = 1
HEADER_FILE = "annotated.json"


class VideoIdentity(TypedDict):
    """The identity of a source video: its id and, in case that changes, the fingerprint of its content."""

    case_id: str
    recording: str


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
        added_classes: the classes that were added here. The source's own masks do not show them, even where they
            are present.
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
        if not (path / HEADER_FILE).is_file():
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
            location = self._make_relative(weights)
            # The leading dots distinguish a relative path from the name of published weights.
            is_clearly_a_path = location.startswith("../") or Path(location).is_absolute()
            model["weights"] = location if is_clearly_a_path else f"./{location}"
        header = {
            "format": FORMAT,
            "source": self._make_relative(self.source),
            "prompts": self._make_relative(self.prompts) if self.prompts else None,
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

    def _make_relative(self, path: Path) -> str:
        try:
            return Path(os.path.relpath(path, self.path)).as_posix()
        except ValueError:  # on another drive
            return path.as_posix()

    # -- Reading the source

    @NewData.read_as(None)  # by this folder's settings alone, even while a model predicts on new data
    def list_source(self) -> Index:
        """List all videos of the source, with the masks and labels that their layout gives them.

        Raises:
            DataError: there are none, or their layout is damaged.
            ConfigError: several data sets can read the source, or a setting does not fit.
        """
        reader = self._open_source()
        self.keeps_folders_whole = False  # also if the listing fails
        listing = reader.list_videos()
        self.keeps_folders_whole = listing.keeps_folders_whole
        return listing.videos

    def read_annotations(self, skipped: dict[str, str]) -> list[AnnotatedVideo] | None:
        """Read the source's annotation files; return None if it has another layout. Errors: as in its data set."""
        return self._open_source().read_annotations(skipped, self.keeps_folders_whole)

    def _open_source(self) -> SourceReader:
        recorded_ids = frozenset(video["case_id"] for video in self.videos.values())
        return open_source(self.source, self.settings, self.default_stills, recorded_ids)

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
        """Return the label of the class with this name, however it is spelt; 0 if there is none."""
        from medvid.measuring.names import name_key

        for label, class_name in enumerate(self.classes, 1):
            if name_key(class_name) == name_key(name):
                return label
        return 0

    def match_labels(self, names: Sequence[str]) -> dict[str, int]:
        """Return the label for each class name of a model or a file, also by synonyms; 0 without a match."""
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
        """Return the path of the JSON file that says which frames of a video have masks, and who made them."""
        return self.path / "masks" / video / "record.json"

    def with_masks(self, video: str, case: Case) -> Case:
        """Return a case that `assign_folders` gave, with its masks from this folder.

        Raises:
            DataError: it has none that can be used.
        """
        masks = VideoMasks(
            record_path=self.record_path(video),
            get_mask_path=partial(self.mask_path, video),
            classes=self.classes,
            advice=f"repeat medvid-run annotate {shell_quote(self.path)}",
        )
        return masks.attach_to(case)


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
