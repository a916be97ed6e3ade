"""List the videos of the *source*: the folder or file that ``medvid-run annotate`` was given.

The source is read by one of medvid's data sets. If its files are in no known layout, that is the data set
``annotations``, which reads plain videos and the files of annotation tools beside them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UnannotatedError, collect_case_notes, reject_guesses
from medvid.cohort.pseudonyms import is_pseudonym, pseudonyms
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.remarks import Note
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.layouts.videos import can_read

if TYPE_CHECKING:
    from medvid_standard.annotations import AnnotatedVideo


class SourceListing(NamedTuple):
    """The videos of a source, and whether each folder of frames had to be read as one video."""

    videos: Index
    keeps_folders_whole: bool


@dataclass(frozen=True)
class SourceReader:
    """A source, with the data set that reads it.

    Attributes:
        path: the source.
        spec: the data set that reads it.
        root: the path that is passed to that data set.
        config: the settings of that data set.
        recorded_ids: the case ids of the videos that already have a folder of masks.
    """

    path: Path
    spec: DatasetSpec
    root: Path
    config: Any
    recorded_ids: frozenset[str]

    def list_videos(self) -> SourceListing:
        """List all videos, divided as they were when the masks were made.

        The usual listing divides a folder of frames that holds several recordings into several videos. If the folder
        was annotated as one video, that video is then missing, and the frame numbers of its masks fit none of the
        parts. In that case, each folder of frames is listed as one video.
        """
        try:
            usual_index = self._build_index()
        except DataError:
            whole_folder_index = self._retry_with_whole_folders(Index(cases=(), outputs=()))
            if whole_folder_index is None:
                raise
            return SourceListing(whole_folder_index, keeps_folders_whole=True)
        whole_folder_index = self._retry_with_whole_folders(usual_index)
        if whole_folder_index is None:
            return SourceListing(usual_index, keeps_folders_whole=False)
        return SourceListing(whole_folder_index, keeps_folders_whole=True)

    def read_annotations(self, skipped: dict[str, str], keeps_folders_whole: bool) -> list[AnnotatedVideo] | None:
        """Read the annotation files, and add unreadable videos to ``skipped``. None if the source has a layout."""
        from medvid_standard.annotations import dataset

        if self.spec.name != "annotations":
            return None
        with keep_folders(keeps_folders_whole):
            videos = dataset.list_prompted_videos(self.path, self.config, skipped)
        self._reject_if_ambiguous(collect_case_notes(video.case for video in videos))
        return videos

    def _build_index(self) -> Index:
        """Return the source's annotated cases, together with its videos that have no annotation."""
        all_videos: Index | None = None
        if self.spec.unlabelled:  # the data set has a function that lists videos regardless of their annotation
            all_videos = resolve(self.spec.unlabelled)(self.root, self.config)
        if all_videos is not None and self.spec.name == "annotations":  # `read_annotations` reads its annotation
            return all_videos
        try:
            annotated: Index = resolve(self.spec.index)(self.root, self.config)
        except UnannotatedError:
            if all_videos is None:
                raise
            return all_videos
        self._reject_if_ambiguous([*annotated.notes, *collect_case_notes(annotated.cases)])
        if all_videos is None and annotated.unannotated:
            all_videos = NewData.list_videos(self.spec, self.root, self.config)
        return annotated if all_videos is None else _add_other_videos(annotated, all_videos)

    def _retry_with_whole_folders(self, usual_index: Index) -> Index | None:
        """List each folder of frames as one video; return None unless that finds more of the recorded videos."""
        num_missing = self._count_missing_videos(usual_index)
        if not num_missing:
            return None
        try:
            with keep_folders():
                index = self._build_index()
                finds_more = self._count_missing_videos(index) < num_missing
        except DataError:
            return None
        return index if finds_more else None

    def _count_missing_videos(self, index: Index) -> int:
        """Return how many recorded videos a listing lacks, under their given ids and under their pseudonyms."""
        listed_ids = {case.case_id for case in index.cases}
        missing_ids = self.recorded_ids - listed_ids
        if any(map(is_pseudonym, missing_ids)):
            missing_ids = missing_ids.difference(pseudonyms("patient", listed_ids))
        return len(missing_ids)

    def _reject_if_ambiguous(self, notes: Sequence[Note]) -> None:
        """Raise a `DataError` if the notes say that the data set had to guess, unless annotating has already begun."""
        if not self.recorded_ids:
            reject_guesses(notes, self.config)


@NewData.read_as(None)  # by the given settings alone, even while a model predicts on new data
def open_source(
    path: Path, settings: list[str], default_stills: Literal[False, "by-name"] | None, recorded_ids: frozenset[str]
) -> SourceReader:
    """Choose the data set that reads a source.

    Args:
        path: the source.
        settings: overrides, as ``dataset.KEY=VALUE``.
        default_stills: the value of ``dataset.stills``, if the data set has that setting and it is not set.
        recorded_ids: the case ids of the videos that already have a folder of masks.
    """
    has_layout = _names_dataset(settings) or _matches_layout(path)
    overrides = settings if has_layout else ["dataset=annotations", *settings]
    spec, root, config = resolve_dataset_config(registry(), str(path), overrides)
    if spec.name == "annotated":
        raise ConfigError(f"{path} was itself written by annotate. To continue annotating it, omit --out.")
    if hasattr(config, "stills") and config.stills is None:
        config = replace(config, stills=default_stills)
    return SourceReader(path, spec, Path(str(root)), config, recorded_ids)


def _names_dataset(settings: list[str]) -> bool:
    return any(override.partition("=")[0] in ("dataset", "dataset.name") for override in settings)


def _matches_layout(path: Path) -> bool:
    """Whether the files of a source show which data set reads it."""
    dataset_names = {spec.name for spec in find_matching_datasets(registry(), path) if not spec.generic}
    if not (path / "masks").is_dir():
        dataset_names.discard("buv")  # this data set reads only masks, not the boxes that its download comes with
    # The next two data sets also match masks with suffixes such as _seg. Such masks are used only on request, because
    # the annotations may have been made without them.
    dataset_names -= {"videos", "paired"}
    if dataset_names:
        return True
    return can_read(path)  # of the data set ``videos``, which here looks for mask files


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
