"""Find the clips in a folder that has no known layout. A clip (`Media`) is the file or files of one video, unread.

| in the folder                    | result                                                        |
| -------------------------------- | ------------------------------------------------------------- |
| ``a.mp4``                        | a clip                                                        |
| ``a_mask.mp4``                   | nothing: it is the mask of ``a.mp4``                          |
| ``b/1.png``, ``b/2.png``         | one clip: ``b`` is a *frame folder*, with one file per frame  |
| ``c/1.dcm``, ``c/2.dcm``         | one clip, if these are the frames of one cine                 |
| ``2024/d.mp4``                   | a clip only if ``nested``, which means: search all subfolders |
| ``a.nrrd``                       | a clip only if ``volumes``, or if there is no other clip      |
| the output folder of a command   | nothing                                                       |
"""

from collections.abc import Iterator
from pathlib import Path

from medvid.media import frames
from medvid_standard.datasets.clips import Media, group_into_clips, list_clips
from medvid_standard.datasets.folders import is_output_folder, list_files, list_folders
from medvid_standard.datasets.layouts.ovarian import list_frames
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.media import are_dicom, join_frames
from medvid_standard.formats import series


def search_folder(folder: Path, nested: bool, volumes: bool) -> list[Media]:
    """Return the clips in a folder. If there are none, DICOM files at any depth are tried, and then NRRD files."""
    clips = list(walk_clips(folder, nested, volumes))
    # This looks like a hospital's export, which may have further DICOM files at any depth.
    has_only_dicom_in_subfolders = all(is_dicom(clip) and clip.paths[0].parent != folder for clip in clips)
    if not clips or has_only_dicom_in_subfolders:
        clips = list_nested_dicom_clips(folder)
    if not clips and not volumes:
        clips = list(walk_clips(folder, nested, volumes=True))
    return clips


def list_nested_dicom_clips(folder: Path) -> list[Media]:
    """Return the DICOM clips of a folder and all its subfolders."""
    return [clip for clip in walk_clips(folder, nested=True) if is_dicom(clip)]


def walk_clips(folder: Path, nested: bool, volumes: bool = False, ancestors: tuple[Path, ...] = ()) -> Iterator[Media]:
    """Yield the clips in a folder, without masks: its video files, its folders of frames, and then any deeper clips.

    ``ancestors`` are the folders above this one in the recursion, so that a circular link is not followed.
    """
    resolved_folder = folder.resolve()
    if resolved_folder in ancestors:
        return
    subfolders = list_input_folders(folder)
    video_files = list_clips(folder, volumes)
    frame_clips = {subfolder: _list_clips_of_frame_folder(subfolder, nested, volumes) for subfolder in subfolders}
    masks = find_masks_among([*video_files, *subfolders])
    subfolders = [subfolder for subfolder in subfolders if subfolder not in masks]

    yield from group_into_clips([file for file in video_files if file not in masks])
    for subfolder in subfolders:
        yield from frame_clips[subfolder]
    if not nested:
        return
    for subfolder in subfolders:
        is_image_folder = any(clip.reader == "frames" for clip in frame_clips[subfolder])
        if is_image_folder:  # it is one video, so nothing below it is searched
            continue
        is_dicom_folder = bool(frame_clips[subfolder])
        for clip in walk_clips(subfolder, nested, volumes, (*ancestors, resolved_folder)):
            is_already_listed = is_dicom_folder and clip.paths[0].parent == subfolder
            if not is_already_listed:
                yield clip


def _list_clips_of_frame_folder(folder: Path, nested: bool, volumes: bool) -> list[Media]:
    """Return the clips of a folder that has one file per frame, as images or DICOM; empty for any other folder."""
    if list_files(folder, frames.SUFFIXES):
        are_images_beside_videos = nested and list_clips(folder, volumes)
        return [] if are_images_beside_videos else [make_frames_clip(folder)]
    files = list_clips(folder)
    dicom_clips = group_into_clips(files) if are_dicom(files) else []
    has_multi_file_clip = any(clip.origin == folder for clip in dicom_clips)
    return dicom_clips if has_multi_file_clip else []


def list_input_folders(folder: Path) -> list[Path]:
    """List the subfolders, except those of earlier results, whose overlays would be mistaken for videos."""
    return [subfolder for subfolder in list_folders(folder) if not is_output_folder(subfolder)]


def make_frames_clip(folder: Path) -> Media:
    """Return the images of a folder as a clip, without the masks among them, unless all look like masks."""
    images = list_frames(folder) or list_files(folder, frames.SUFFIXES)
    masks = find_masks_among(images)
    return join_frames(folder, [image for image in images if image not in masks] or images)


def is_dicom(clip: Media) -> bool:
    """Return whether a clip is stored in one or more DICOM files."""
    return clip.reader in series.DICOM_READERS
