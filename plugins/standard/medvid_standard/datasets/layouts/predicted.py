"""The folder that ``predict`` wrote, as a data set: its masks are model-labelled, except those corrected since.

Predictions hold no path, since a path may name a patient. They know their video by its content, so it is looked for:
where ``dataset.videos`` says; else where ``paths.csv`` says, and under its name in the folders beside the predictions.
"""

import glob
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from medvid.cohort.new_data import NewData
from medvid.cohort.recordings import video_fingerprint
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import compose_data
from medvid.settings.datasets import datasets_for
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows
from medvid_core.plugins import registry
from medvid_core.remarks import Remark
from medvid_core.specs import resolve
from medvid_standard.datasets.clips import list_clips
from medvid_standard.datasets.folders import labelled_frames, list_files, list_folders, pair, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.layouts.unlabelled import listed
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import manifests_in
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.masks.mask_numbers import by_number
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, plan
from medvid_standard.datasets.masks.model_masks import are_numbered, are_predicted
from medvid_standard.datasets.stills import divide_stills

LAYOUT = "what medvid-run predict wrote: a folder for each video, with masks/ and made.json"
_ONLY_IMAGES = Remark(
    "note",
    "only the files in masks/ are read: to learn from corrections made in an annotation tool, put its export beside "
    "the videos, and train on their folder",
)
_UNRECORDED = "an earlier release predicted the masks, so corrections cannot be told: all count as model-labelled"


@dataclass(frozen=True, kw_only=True)
class PredictedConfig(MaskConfig):
    """The classes are the model's, and frames whose mask was deleted are unlabelled. See `MaskConfig`.

    Attributes:
        videos: the videos that were given to ``predict``, or a copy of them; empty: look beside the predictions.
    """

    videos: str = ""

    OF_FOLDER = frozenset(("videos", "mask_sparse", "mask_empty"))


class _Prediction(NamedTuple):
    """The folder of one video, its case id, the fingerprint of its content, and the names of the model's objects."""

    folder: Path
    name: str
    video: str
    objects: tuple[str, ...]


def can_read(root: Path) -> bool:
    """Whether the folder holds predicted masks, and no videos or table of its own."""
    if not root.is_dir():
        return False
    folders = [folder for folder in list_folders(root) if not folder.name.startswith("_")]
    if not all((folder / "made.json").is_file() or is_healthy(folder.name) for folder in folders):
        return False
    return any((folder / "masks").is_dir() for folder in folders) and not (manifests_in(root) or list_clips(root, True))


@NewData.read_as(None)  # the predictions name their classes, and their videos are found as before
def index(root: Path | None, config: PredictedConfig) -> Index:
    """List the predictions whose videos are found. Patients are those of the videos.

    Raises:
        DataError: there are no predicted masks, no video is found, or masks do not match their frames.
        ConfigError: class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    predictions = [_prediction(folder) for folder in list_folders(root) if (folder / "masks").is_dir()]
    videos = _videos(root, predictions, config.videos)
    if predictions and not videos:
        where = f"in {config.videos}" if config.videos else "beside it"
        raise DataError(
            f"The videos of the {counted(len(predictions), 'prediction')} in {root} were not found {where}: "
            f"{few([each.name for each in predictions])}. Name what was given to predict with dataset.videos=PATH; "
            "converted copies do not count."
        )
    files = {each.name: list_files(each.folder / "masks", SUFFIXES) for each in predictions}
    unrecorded = {
        each.name: each.objects for each in predictions if files[each.name] and not are_predicted(files[each.name])
    }
    if (objects := next(iter(unrecorded.values()), ())) and not (config.classes or config.mask_nonzero):
        config = replace(config, classes=objects if len(objects) == 1 else ("background", *objects))
    masks = plan(config)
    listing = Listing(root, LAYOUT)
    cases = []
    for each in predictions:
        if each.name not in videos:
            listing.skipped[each.name] = "its video was not found: name the videos with dataset.videos=PATH"
        elif not files[each.name]:
            listing.skip_unannotated(each.name, "it has no mask")
        else:
            cases.append(_case(each, videos[each.name], files[each.name], masks, each.name in unrecorded))
    if not any(case.split == "train" for case in cases):  # as when only a test set was predicted
        cases = [replace(case, split=None) for case in cases]
    if any(list_files(each.folder, (".xml", ".nrrd")) for each in predictions):
        listing.notes.append(_ONLY_IMAGES)
    return index_with_masks(listing, cases, masks, config)


def _prediction(folder: Path) -> _Prediction:
    table = folder / "prediction.csv"
    row = next(iter(list(read_rows(table))), {}) if table.is_file() else {}
    objects = tuple(column.removeprefix("pixels/") for column in row if column.startswith("pixels/"))
    video = str(read_json(folder / "made.json").get("video", ""))
    return _Prediction(folder, row.get("case_id") or folder.name, video, objects)


def _case(prediction: _Prediction, video: Case, files: Sequence[Path], masks: MaskPlan, unrecorded: bool) -> Case:
    """Return a video with its predicted masks, and without any annotation of its own."""
    frames = video.streams["video"]
    names = [Path(path) for path in frames.paths] if frames.reader == "frames" else []
    if len({path.stem.lower() for path in names}) == video.frames and not are_numbered(files[0], video.frames):
        paths = pair(names, files, str(prediction.folder / "masks"), sparse=True)
    else:
        paths, _ = by_number(files, video.frames, prediction.folder, sparse=True, first=0)
    source = masks.source("frames", paths)
    case = replace(
        drop_masks(video),
        case_id=prediction.name,
        group_id=prediction.name if video.group_id == video.case_id else video.group_id,
        targets={},
        frame_targets={},
        points={},
        labelled=labelled_frames(paths),
    )
    if unrecorded:
        source = replace(source, values=(), nonzero=True) if len(masks.classes) == 1 else source
        by_model = tuple(frame for frame, path in enumerate(paths) if path)
        case = replace(case, model_labelled=by_model, notes=(*case.notes, _UNRECORDED))
    return replace(case, streams={**case.streams, "mask": source})


def _videos(root: Path, predictions: Sequence[_Prediction], named: str) -> dict[str, Case]:
    """Return, by case id, the video of each prediction that has one."""
    found: dict[str, Case] = {}
    for cases in _at(_named_place(root, named)) if named else _nearby(root, predictions, found):
        by_content: dict[str, list[Case]] = {}
        for case in cases:
            by_content.setdefault(video_fingerprint(case), []).append(case)
        for each in predictions:
            if each.name not in found and each.video and (same := by_content.get(each.video)):
                found[each.name] = next((case for case in same if case.case_id == each.name), same[0])
        if len(found) == len(predictions):
            break
    return found


def _named_place(root: Path, named: str) -> Path:
    """Return the path of ``dataset.videos``, which may also be relative to the folder that holds the predictions."""
    given = Path(named).expanduser()
    place = next((path for path in (given, root.parent / given) if path.exists()), None)
    if place is None or place.resolve() == root.resolve():
        raise DataError(f"dataset.videos={named} names no videos. Give the path that was given to predict.")
    return place.resolve()


def _at(place: Path) -> Iterator[Sequence[Case]]:
    """Yield the videos at a path in each way that ``predict`` may have read them, also in earlier releases."""
    yield from _list_in_each_way(place)
    with keep_folders():
        of_whole_folders = list(_list_in_each_way(place))
    yield from of_whole_folders


def _list_in_each_way(place: Path) -> Iterator[Sequence[Case]]:
    for spec in datasets_for(registry(), place):
        if spec.index != f"{__name__}:index":
            with suppress(ConfigError, DataError):
                _, root, config = compose_data(registry(), str(place), [f"dataset={spec.name}"])
                yield resolve(spec.unlabelled or spec.index)(root, config).cases
    for nested in (False, True) if place.is_dir() else (False,):
        with suppress(DataError):
            yield listed(place, nested).cases
            yield listed(place, nested, divide=lambda media: divide_stills(media, place, stills=True)).cases


def _nearby(root: Path, predictions: Sequence[_Prediction], found: Mapping[str, Case]) -> Iterator[Sequence[Case]]:
    """Yield the videos at each place where that of a prediction may lie, unless it has been ``found`` meanwhile."""
    table, above = root / "paths.csv", root.resolve().parent
    private = {row.get("case_id"): row.get("path") or "" for row in read_rows(table)} if table.is_file() else {}
    beside = [folder for folder in list_folders(above) if folder != root.resolve()]
    seen: set[Path] = set()
    for each in predictions:
        for place in _places(each.name, private.get(each.name, ""), above, beside):
            if each.name in found:
                break
            if place not in seen:
                seen.add(place)
                with suppress(OSError):
                    yield from _at(place)


def _places(name: str, private: str, above: Path, beside: Sequence[Path]) -> Iterator[Path]:
    """Yield the files and folders that may hold a video, given its case id and its entry in ``paths.csv``."""
    if private:
        file = Path(private if Path(private).exists() else re.sub(r" \([^()]*\)$", "", private))
        yield from (file.parent, file.parent.parent) if file.exists() else ()  # a cine may span several folders
        return
    first = next(iter(PurePosixPath(name).parts), "")
    for folder in (*beside, above) if first not in ("", "/", "..") else ():
        with suppress(OSError):  # a neighbour that may not be read
            if named := [*folder.glob(glob.escape(first)), *folder.glob(f"{glob.escape(first)}.*")]:
                yield from named if folder == above else [folder]
