"""Find the videos for which ``predict`` wrote its predictions.

A prediction does not store the path of its video, which may identify a patient, but a *fingerprint*: a hash of the
content. So candidate videos are listed, and their fingerprints compared. ``root`` is the folder that ``predict`` wrote.
The video of a prediction is looked for:

1. at ``dataset.videos``, if that is set, and then nowhere else;
2. in the two folders above the path that ``root/paths.csv`` records for it. The row ``a,/data/videos/a.mp4`` (columns
   ``case_id`` and ``path``) leads to ``/data/videos`` and ``/data``;
3. without such a row, by name, next to ``root``: ``videos/a.mp4`` for the case ``a``.

A fingerprint depends on how files were grouped into videos: a folder of images may be one video, or many stills. So
each path is listed in every way in which ``predict`` may have read it. Each resulting list of videos is a *listing*.
"""

import functools
import glob
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from medvid.cohort.recordings import video_fingerprint
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.tables import read_rows
from medvid_core.plugins import registry
from medvid_core.specs import resolve
from medvid_standard.datasets.folders import list_folders
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.stills import divide_stills

_PREDICTED_LAYOUT = "medvid_standard.datasets.layouts.predicted:index"  # it lists predictions, not videos
_CINE_LABEL = re.compile(r" \([^()]*\)$")  # the end of "scan.dcm (slice-03)"


class PredictionFolder(NamedTuple):
    """The description of the prediction for one video. The fingerprint is empty if none was stored."""

    folder: Path
    case_id: str
    fingerprint: str
    foreground_classes: tuple[str, ...]


def find_videos(root: Path, predictions: Sequence[PredictionFolder], videos_setting: str) -> dict[str, Case]:
    """Return, by case id, the video of each prediction whose video can be found."""
    matcher = _VideoMatcher(predictions)
    if videos_setting:
        matcher.search(_resolve_videos_path(root, videos_setting))
    else:
        _search_nearby(root, matcher)
    return matcher.videos


class _VideoMatcher:
    """A search for the videos of predictions, by fingerprint.

    Attributes:
        predictions: the predictions whose videos are wanted.
        videos: case id of a prediction → its video, for those found so far.
    """

    def __init__(self, predictions: Sequence[PredictionFolder]) -> None:
        self.predictions = predictions
        self.videos: dict[str, Case] = {}

    @property
    def is_complete(self) -> bool:
        """Whether every prediction has its video."""
        return len(self.videos) == len(self.predictions)

    def search(self, path: Path, ignored_errors: tuple[type[Exception], ...] = ()) -> None:
        """Add the matching videos at a path to `videos`. One of ``ignored_errors`` in listing them ends the search."""
        for listing in _iter_listings(path, ignored_errors):
            self._match(listing)
            if self.is_complete:
                return

    def _match(self, candidates: Sequence[Case]) -> None:
        """Give each prediction the candidate with its fingerprint. Among copies, the one with its id is preferred."""
        by_fingerprint: dict[str, list[Case]] = {}
        for candidate in candidates:
            by_fingerprint.setdefault(video_fingerprint(candidate), []).append(candidate)
        for prediction in self.predictions:
            copies = by_fingerprint.get(prediction.fingerprint)
            if prediction.fingerprint and copies:
                video = next((copy for copy in copies if copy.case_id == prediction.case_id), copies[0])
                self.videos.setdefault(prediction.case_id, video)


def _resolve_videos_path(root: Path, videos_setting: str) -> Path:
    """Return the path of ``dataset.videos``, which may also be relative to the folder that holds the predictions."""
    setting_path = Path(videos_setting).expanduser()
    for path in (setting_path, root.parent / setting_path):
        if not path.exists():
            continue
        if path.resolve() == root.resolve():
            break  # these are the predictions themselves
        return path.resolve()
    raise DataError(f"dataset.videos={videos_setting} names no videos. Give the path that was given to predict.")


def _iter_listings(path: Path, ignored_errors: tuple[type[Exception], ...]) -> Iterator[Sequence[Case]]:
    """Yield every listing of a path. Stop silently at the first of ``ignored_errors``."""
    with suppress(*ignored_errors):
        yield from _iter_dataset_listings(path)
        yield from _iter_plain_listings(path)
        # Predictions of earlier releases treat a folder of frames as one video, even if it holds several recordings.
        # `keep_folders` lists it that way. Nothing is yielded within the block, so the caller runs without the setting.
        with keep_folders():
            whole_folder_listings = [*_iter_dataset_listings(path), *_iter_plain_listings(path)]
        yield from whole_folder_listings


def _iter_dataset_listings(path: Path) -> Iterator[Sequence[Case]]:
    """Yield one listing for each registered data set that recognises the layout of a path and can read it."""
    for dataset_spec in find_matching_datasets(registry(), path):
        if dataset_spec.index == _PREDICTED_LAYOUT:
            continue
        with suppress(ConfigError, DataError):
            _, data_root, config = resolve_dataset_config(registry(), str(path), [f"dataset={dataset_spec.name}"])
            # Both are "module:function" names. ``unlabelled``, if there is one, also lists videos without annotation.
            list_cases = resolve(dataset_spec.unlabelled or dataset_spec.index)
            yield list_cases(data_root, config).cases


def _iter_plain_listings(path: Path) -> Iterator[Sequence[Case]]:
    """Yield the listings that assume no layout: without and with subfolders; images as frames and as stills."""
    split_into_stills = functools.partial(divide_stills, root=path, stills=True)
    nested_options = (False, True) if path.is_dir() else (False,)
    for nested in nested_options:
        with suppress(DataError):
            yield list_videos_at(path, nested=nested).cases
            yield list_videos_at(path, nested=nested, divide=split_into_stills).cases


def _search_nearby(root: Path, matcher: _VideoMatcher) -> None:
    """Let the matcher search the likely paths of each prediction's video, until that video is found."""
    recorded_paths = _read_recorded_paths(root / "paths.csv")
    parent = root.resolve().parent
    siblings = [folder for folder in list_folders(parent) if folder != root.resolve()]
    searched_paths: set[Path] = set()
    for prediction in matcher.predictions:
        recorded_path = recorded_paths.get(prediction.case_id)
        if recorded_path:
            likely_paths = _list_enclosing_folders(recorded_path)
        else:
            likely_paths = _find_by_name(prediction.case_id, parent, siblings)
        for path in likely_paths:
            if prediction.case_id in matcher.videos:
                break
            if path not in searched_paths:
                searched_paths.add(path)
                matcher.search(path, ignored_errors=(OSError,))
            if matcher.is_complete:
                return


def _read_recorded_paths(table_path: Path) -> dict[str | None, str]:
    """Return case id → the path of its video, from ``paths.csv``; empty if there is no such file."""
    if not table_path.is_file():
        return {}
    return {row.get("case_id"): row.get("path") or "" for row in read_rows(table_path)}


def _list_enclosing_folders(recorded_path: str) -> Iterator[Path]:
    """Yield the two folders above an entry of ``paths.csv``, if it exists. A DICOM cine may span several folders."""
    file = Path(recorded_path)
    if not file.exists():
        file = Path(_CINE_LABEL.sub("", recorded_path))
    if file.exists():
        yield file.parent
        yield file.parent.parent


def _find_by_name(case_id: str, parent: Path, siblings: Sequence[Path]) -> Iterator[Path]:
    """Yield the paths next to the predictions that may hold a video, judging by the start of its case id.

    For the id ``a/b``, these are each sibling folder that contains ``a`` or ``a.*``, and then ``a`` and ``a.*`` in
    the parent folder itself.
    """
    first_component = next(iter(PurePosixPath(case_id).parts), "")
    if first_component in ("", "/", ".."):
        return
    pattern = glob.escape(first_component)
    for folder in (*siblings, parent):
        with suppress(OSError):  # we may lack the permission to read a sibling
            matches = [*folder.glob(pattern), *folder.glob(f"{pattern}.*")]
            if folder == parent:
                yield from matches
            elif matches:
                yield folder
