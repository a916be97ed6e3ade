"""A folder of video files with masks next to them.

The masks of ``name.mp4`` are ``name_mask.avi`` (a video, preferably lossless, e.g. FFV1), or a folder ``name_mask/``
with PNG files named by frame number; a TIFF stack or a NIfTI file also works. So do endings such as ``-label``,
``_seg`` and ``_gt``, and videos in NIfTI or DICOM files. Subfolders are searched too. For masks elsewhere, or with
other names, use the ``manifest`` layout.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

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
_FALLBACK_LAYOUTS = ("normal-videos", "paired")  # these give way to this layout, if it fits too
_VIDEO_READER = ("video",)  # MP4, AVI and the like
_ALL_READERS = ("video", "nifti", "dicom")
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


class _ClipFile(NamedTuple):
    """The file of a clip, and the file or folder of its masks, if there is one."""

    path: Path
    mask_path: Path | None

    @property
    def reader(self) -> str:
        return reader_by_name(self.path.name)

    @property
    def path_without_extension(self) -> Path:
        return self.path.with_name(strip_media_suffix(self.path))

    def has_certain_mask(self) -> bool:
        """Return whether its masks have one of the `MASK_SUFFIXES`, as ``a_mask`` has and ``a_seg`` has not."""
        if self.mask_path is None:
            return False
        suffix = strip_media_suffix(self.mask_path).removeprefix(strip_media_suffix(self.path))
        return suffix in MASK_SUFFIXES


def can_read(root: Path) -> bool:
    """Return whether there is a video with masks next to it, and no manifest, which would be more precise."""
    if not root.is_dir() or find_manifests(root):
        return False
    return any(file.has_certain_mask() for file in _walk_clip_files(root, _VIDEO_READER))


def recognises(root: Path) -> bool:
    """Return whether to choose this layout for a folder.

    This is wider than `can_read`: if no other layout fits, NIfTI and DICOM clips and suffixes like ``_seg`` count too.
    """
    if not root.is_dir() or not any(file.mask_path for file in _walk_clip_files(root, _ALL_READERS)):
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
    ignores_other_formats = can_read(root) and not NewData.get_current()
    readers = _VIDEO_READER if ignores_other_formats else _ALL_READERS
    for file in _drop_originals(list(_walk_clip_files(root, readers))):
        name = file.path_without_extension.relative_to(root).as_posix()
        if file.mask_path is None:
            listing.skip_unannotated(name, f"no mask beside {file.path.name}")
            continue
        for clip in group_into_clips([file.path]):  # one file may hold several clips, such as slices
            try:
                masks = locate_masks(root, str(file.mask_path.relative_to(root)))
                case = clip.case(name)
                require_readable(masks)
            except DataError as error:
                listing.skipped[clip.format_name(name)] = str(error)
                continue
            cases.append(attach_masks(case, masks, mask_plan, clip))
    return index_with_masks(listing, cases, mask_plan, config)


def _drop_originals(files: list[_ClipFile]) -> Iterator[_ClipFile]:
    """Yield the files, except NIfTI or DICOM files that seem to be the originals from which the videos were made.

    An original is named like a video file (``a.dcm`` beside ``a.mp4``), or is in a format of which no file has masks.
    """
    annotated_readers = {file.reader for file in files if file.mask_path}
    video_names = {file.path_without_extension for file in files if file.reader == "video"}
    for file in files:
        may_be_original = file.reader not in annotated_readers or file.path_without_extension in video_names
        if file.reader == "video" or not may_be_original:
            yield file


def _walk_clip_files(folder: Path, readers: tuple[str, ...], ancestors: tuple[Path, ...] = ()) -> Iterator[_ClipFile]:
    """Yield the clips in the formats of these readers, in natural order, and then those of the subfolders.

    ``ancestors`` are the folders above this one in the recursion, so that a circular link is not followed.
    """
    resolved = folder.resolve()
    if resolved in ancestors:
        return
    subfolders = list_folders(folder)
    masks_by_file = _match_masks(folder, subfolders, readers)
    all_masks = {path for mask_paths in masks_by_file.values() for path in mask_paths}
    for path, mask_paths in masks_by_file.items():
        is_mask = path in all_masks or strip_media_suffix(path).lower().endswith(MASK_SUFFIXES)
        if not is_mask:
            yield _ClipFile(path, mask_path=mask_paths[0] if mask_paths else None)
    for subfolder in subfolders:
        if subfolder not in all_masks:
            yield from _walk_clip_files(subfolder, readers, (*ancestors, resolved))


def _match_masks(folder: Path, subfolders: list[Path], readers: tuple[str, ...]) -> dict[Path, list[Path]]:
    """Return each file that these readers can open, with all that is named like its masks, the most certain first."""
    extensions = tuple(extension for reader in readers for extension in get_format_spec(reader).suffixes)
    entries = [path for path in folder.iterdir() if not path.name.startswith(".")]
    files = [path for path in entries if path.name.lower().endswith(extensions) and path.is_file()]
    if not files:
        return {}
    candidate_by_name = _index_mask_candidates(subfolders, entries)
    masks_by_file = {}
    for file in sorted(files, key=lambda path: natural_key(path.name)):
        stem = strip_media_suffix(file).lower()
        mask_names = [stem + suffix for suffix in _ALL_MASK_SUFFIXES]
        masks_by_file[file] = [candidate_by_name[name] for name in mask_names if name in candidate_by_name]
    return masks_by_file


def _index_mask_candidates(folders: list[Path], files: list[Path]) -> dict[str, Path]:
    """Map lower-case names to possible masks. Among namesakes, a folder wins, then a video, an image, a NIfTI file."""
    candidates = {path.name.lower(): path for path in folders}
    for suffix in (*get_format_spec("video").suffixes, *IMAGES, *get_format_spec("nifti").suffixes):
        files_by_name = {strip_media_suffix(path).lower(): path for path in files if path.name.lower().endswith(suffix)}
        candidates = files_by_name | candidates
    return candidates
