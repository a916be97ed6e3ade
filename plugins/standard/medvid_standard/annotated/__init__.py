"""The data set ``annotated``: the folder that ``medvid-run annotate`` writes.

It holds masks only. The videos, their patients and their splits are read from the *source*, the folder that was
annotated::

    annotated.json              the source's relative path, how it is read, the classes, a folder name for each video
    masks/VIDEO/000012.png      the class of each pixel of frame 12, counted from 0
    masks/VIDEO/record.json     which frames a person annotated, and which a model labelled

`index` reads the data set in three steps, each a method of `AnnotatedFolder` (in ``folder.py``):

1. `list_source` lists the videos of the source, with ``source.py``.
2. `assign_folders` finds each video's folder below ``masks``.
3. `with_masks` attaches the masks in that folder to the video, with ``masks.py``.
"""

from dataclasses import dataclass, replace
from pathlib import Path

from medvid_core.data.cases import Index
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_standard.annotated.folder import HEADER_FILE, AnnotatedFolder
from medvid_standard.annotated.masks import INCOMPLETE_MASKS_WARNING
from medvid_standard.datasets.folders import require_folder
from medvid_standard.datasets.layouts.healthy import add_healthy
from medvid_standard.datasets.listing import Listing

__all__ = ["HEADER_FILE", "INCOMPLETE_MASKS_WARNING", "AnnotatedFolder"]

LAYOUT = "the folder that medvid-run annotate wrote"


@dataclass(frozen=True, kw_only=True)
class AnnotatedConfig:
    """The location of the annotated videos.

    Attributes:
        videos: the folder or file that was annotated, if it has been moved without its masks.
    """

    videos: str = ""

    OF_FOLDER = frozenset(("videos",))


def can_read(root: Path) -> bool:
    """Whether ``annotate`` has written to this folder."""
    return (root / HEADER_FILE).is_file()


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


def _combine_outputs(mask_output: OutputSpec, source_outputs: tuple[OutputSpec, ...]) -> tuple[OutputSpec, ...]:
    """Return the mask output, then the source's other outputs. With equal classes, the source's own spec is used."""
    source_mask_output = find_mask_output(source_outputs)
    other_outputs = [output for output in source_outputs if output is not source_mask_output]
    if source_mask_output is not None and source_mask_output.mask_classes[1:] == mask_output.mask_classes[1:]:
        return (source_mask_output, *other_outputs)
    return (mask_output, *other_outputs)
