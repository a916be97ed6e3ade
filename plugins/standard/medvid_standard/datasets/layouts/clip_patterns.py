"""Find the clips that wildcard patterns or a selection of paths stand for. Masks among them are skipped.

```text
clinic/*.mp4      → one clip for each video file
clinic/case*      → one clip for each matching folder of images
clinic/a/*.png    → one clip, with the matching images as its frames
```
"""

import glob
from collections.abc import Sequence
from pathlib import Path

from medvid.media import frames
from medvid.system.file_names import natural_key
from medvid_core.errors import DataError
from medvid_core.remedies import advise_on_path
from medvid_standard.datasets.clips import Media, group_into_clips
from medvid_standard.datasets.folders import is_output_folder, list_files
from medvid_standard.datasets.frame_order import sort_frame_paths
from medvid_standard.datasets.layouts.clip_search import make_frames_clip, walk_clips
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.stills import STILLS_NOTE
from medvid_standard.formats.detect import clip_reader


def list_matching_clips(pattern: Path) -> list[Media]:
    """Return the video files and image folders that match a pattern. If there are none, any other match is used."""
    clips, other_paths = _separate_clips([pattern])
    return list(dict.fromkeys(clips or _list_remaining_clips(other_paths)))


def list_selected_clips(patterns: Sequence[Path]) -> list[Media]:
    """Return the clips of all paths or patterns that the user selected, also single images and folders of videos."""
    clips, other_paths = _separate_clips(patterns)
    return list(dict.fromkeys([*clips, *_list_remaining_clips(other_paths)]))


def _separate_clips(patterns: Sequence[Path]) -> tuple[list[Media], list[Path]]:
    """Return the clips of the matching video files and image folders, and the matches that may hold further clips."""
    matches = dict.fromkeys(match for pattern in patterns for match in _match_pattern(pattern))
    paths = sorted(matches, key=lambda path: natural_key(str(path)))
    masks = find_masks_among(paths)
    video_files = [path for path in paths if path.is_file() and clip_reader(path) and path not in masks]
    image_folders = [
        path for path in paths if path.is_dir() and list_files(path, frames.SUFFIXES) and path not in masks
    ]
    clips = [*group_into_clips(video_files), *map(make_frames_clip, image_folders)]
    other_paths = [path for path in paths if path not in masks and path not in image_folders]
    return clips, other_paths


def _list_remaining_clips(paths: Sequence[Path]) -> list[Media]:
    """Return the clips inside the folders among some paths, and then the images, as one clip per parent folder."""
    clips: list[Media] = []
    images_by_folder: dict[Path, list[Path]] = {}
    for path in paths:
        if is_output_folder(path):
            continue
        if find_manifests(path):
            raise DataError(f"{path} has a manifest, which is not read beside other paths. Give it alone.")
        if path.is_dir():
            clips += walk_clips(path, nested=True)
        elif path.suffix.lower() in frames.SUFFIXES:
            images_by_folder.setdefault(path.parent, []).append(path)
    for images in images_by_folder.values():
        is_still = len(images) == 1
        notes = (STILLS_NOTE,) if is_still else ()
        clips.append(Media("frames", tuple(sort_frame_paths(images)), is_still=is_still, notes=notes))
    return clips


def _match_pattern(pattern: Path) -> list[Path]:
    """Return the paths that match a pattern. Wildcards are expanded here, because Windows' shells do not."""
    if pattern.exists():
        return [pattern]
    base = find_base(pattern)
    names = glob.glob(str(pattern.relative_to(base)), root_dir=base, recursive=True)
    if not names:
        raise DataError(
            f"There is no file or folder {pattern} to predict on. {advise_on_path(pattern, 'Check the path.')}"
        )
    return [base / name for name in names]


def find_base(path: Path) -> Path:
    """Return the folder to which the names of clips are relative: the path itself or its nearest existing ancestor."""
    return next((folder for folder in (path, *path.parents) if folder.is_dir()), path)
