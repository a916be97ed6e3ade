"""A folder of video files with masks next to them.

The masks of ``name.mp4`` are ``name_mask.avi`` (a video, preferably lossless, e.g. FFV1), or a folder ``name_mask/``
with PNG files named by frame number; a TIFF stack or a NIfTI file also works. So do endings such as ``-label``,
``_seg`` and ``_gt``, and videos in NIfTI or DICOM files. Subfolders are searched too. For masks elsewhere, or with
other names, use the ``manifest`` layout.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from medvid.cohort.new_data import NewData
from medvid.media.formats import strip_media_suffix
from medvid.media.frames import SUFFIXES as IMAGES
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers.formats import get_format_spec
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec
from medvid_standard.datasets.clips import group_into_clips
from medvid_standard.datasets.folders import fits_another_layout, list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.mask_paths import locate_masks
from medvid_standard.datasets.masks.masks import MaskConfig, make_mask_plan
from medvid_standard.datasets.masks.matching import attach_masks, require_readable
from medvid_standard.formats.detect import reader_by_name

LAYOUT = "video files name.mp4 (or another kind), each with a folder name_mask/ of PNGs or a video name_mask.avi"
MASK_SUFFIXES = ("_mask", "-mask", ".mask", "_masks", "-masks", ".masks")
"""Suffixes that masks add to the names of their videos."""
_FALLBACK_LAYOUTS = ("normal-videos", "paired")
_READERS = ("video", "nifti", "dicom")
_MASK_WORDS = ("label", "labels", "labelmap", "seg", "segmentation", "gt", "groundtruth", "annotation", "annotations")
_ALL_MASK_SUFFIXES = (*MASK_SUFFIXES, *(separator + word for word in _MASK_WORDS for separator in "_-. "))
"""All suffixes of masks, the most certain first. Other layouts also use those that are not in `MASK_SUFFIXES`."""


@dataclass(frozen=True, kw_only=True)
class VideosConfig(MaskConfig):
    """See `MaskConfig`.

    Attributes:
        stills: whether the images of a folder are separate stills, or the frames of a video. By default, this is
            inferred from their sizes, names and content. With ``by-name``, each numbered folder is a video of a
            separate patient.
    """

    stills: bool | Literal["by-name"] | None = None

    OF_FOLDER = MaskConfig.OF_FOLDER | {"stills"}


def can_read(root: Path) -> bool:
    """Return whether there is a video with masks next to it, and no manifest, which would be more precise."""
    if not root.is_dir() or find_manifests(root):
        return False
    pairs = _find_pairs(root, ("video",))
    return any(
        masks and strip_media_suffix(masks).removeprefix(strip_media_suffix(path)) in MASK_SUFFIXES
        for path, masks in pairs
    )


def recognises(root: Path) -> bool:
    """Return whether `can_read` is true, or clips have masks with any known suffix and no other layout fits."""
    if not root.is_dir() or not any(masks for _, masks in _find_pairs(root, _READERS)):
        return False
    others = (spec for spec in registry().specs(DatasetSpec) if spec.name not in _FALLBACK_LAYOUTS)
    return can_read(root) or not fits_another_layout(root, recognises, others)


def index(root: Path | None, config: VideosConfig) -> Index:
    """List the cases; the header of every video is opened. A case is its own group, unless it names a patient.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    mask_plan = make_mask_plan(config)
    cases: list[Case] = []
    listing = Listing(root, LAYOUT)
    # Next to annotated video files, files in other formats are usually their originals, and are ignored.
    has_only_video_files = can_read(root) and not NewData.get_current()
    for path, mask_path in _drop_originals(list(_find_pairs(root, ("video",) if has_only_video_files else _READERS))):
        base_path = path.with_name(strip_media_suffix(path))
        name = base_path.relative_to(root).as_posix()
        if mask_path is None:
            listing.skip_unannotated(name, f"no mask beside {path.name}")
            continue
        for clip in group_into_clips([path]):
            try:
                masks = locate_masks(root, str(mask_path.relative_to(root)))
                case = clip.case(name)
                require_readable(masks)
            except DataError as error:
                listing.skipped[clip.format_name(name)] = str(error)
                continue
            cases.append(attach_masks(case, masks, mask_plan, clip))
    return index_with_masks(listing, cases, mask_plan, config)


def _drop_originals(pairs: list[tuple[Path, Path | None]]) -> Iterator[tuple[Path, Path | None]]:
    """Yield the (clip, masks) pairs, except NIfTI or DICOM files that seem to be the originals of the videos.

    Those are named like a video file, or are in a format of which no file has masks.
    """
    used_readers = {"video", *(reader_by_name(path.name) for path, mask_path in pairs if mask_path)}
    video_names = {
        path.with_name(strip_media_suffix(path)) for path, _ in pairs if reader_by_name(path.name) == "video"
    }
    for path, mask_path in pairs:
        reader = reader_by_name(path.name)
        is_named_like_video = reader != "video" and path.with_name(strip_media_suffix(path)) in video_names
        if reader in used_readers and not is_named_like_video:
            yield path, mask_path


def _find_pairs(
    folder: Path, readers: tuple[str, ...], ancestors: tuple[Path, ...] = ()
) -> Iterator[tuple[Path, Path | None]]:
    """Yield each clip with its masks or None, in natural order, subfolders last; circular links are not followed."""
    resolved = folder.resolve()
    if resolved in ancestors:
        return
    folders = list_folders(folder)
    suffixes = tuple(suffix for reader in readers for suffix in get_format_spec(reader).suffixes)
    files = [path for path in folder.iterdir() if not path.name.startswith(".")]
    clips = [path for path in files if path.name.lower().endswith(suffixes) and path.is_file()]
    mask_candidates = _index_mask_candidates(folders, files) if clips else {}
    names = {path: strip_media_suffix(path).lower() for path in sorted(clips, key=lambda path: natural_key(path.name))}
    masks_by_clip = {
        path: [mask_candidates[name + suffix] for suffix in _ALL_MASK_SUFFIXES if name + suffix in mask_candidates]
        for path, name in names.items()
    }
    masks = {path for mask_paths in masks_by_clip.values() for path in mask_paths}
    for path, mask_paths in masks_by_clip.items():
        if path not in masks and not names[path].endswith(MASK_SUFFIXES):
            yield path, mask_paths[0] if mask_paths else None
    for subfolder in folders:
        if subfolder not in masks:
            yield from _find_pairs(subfolder, readers, (*ancestors, resolved))


def _index_mask_candidates(folders: list[Path], files: list[Path]) -> dict[str, Path]:
    """Map lower-case names to possible masks. Among namesakes, a folder wins, then a video, an image, a NIfTI file."""
    candidates = {path.name.lower(): path for path in folders}
    for suffix in (*get_format_spec("video").suffixes, *IMAGES, *get_format_spec("nifti").suffixes):
        files_by_name = {strip_media_suffix(path).lower(): path for path in files if path.name.lower().endswith(suffix)}
        candidates = files_by_name | candidates
    return candidates
