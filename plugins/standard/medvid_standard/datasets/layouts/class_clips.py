"""Find the clips in the folder of one class, for the layout `class_folders`.

| in the folder ``benign`` | is | its patient |
| --- | --- | --- |
| ``a.mp4`` | a video file | unknown |
| ``a_1.jpg``, ``a_2.jpg`` | a series of images | unknown |
| ``a/1.jpg``, ``a/2.jpg`` | a folder of frames | unknown |
| ``a/1.dcm``, ``a/2.dcm`` | one cine, if these are its frames | unknown |
| ``p1/a.mp4`` | a video file | ``p1`` |
| ``p1/a/1.jpg``, ``p1/a/2.jpg`` | a folder of frames | ``p1`` |

For an unknown patient, `Media.case` takes the one in the DICOM header, or else the name of the clip. Files and folders
that hold masks are no clips.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from medvid.media.frames import SUFFIXES as IMAGES
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.clip_fragments import join_folders
from medvid_standard.datasets.clips import Media, group_into_clips, list_clips
from medvid_standard.datasets.folders import list_files, list_folders
from medvid_standard.datasets.frame_series import group_series
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.media import get_relative_name, join_frames
from medvid_standard.datasets.stills import Stills, divide_stills
from medvid_standard.formats.series import READER as DICOM_SERIES_READER

_NERTHUS_VIDEO = re.compile(r"bowel_[0-9]+(?=_score_)")
"""Nerthus files the segments of one video under several grades. Their names start like ``bowel_7_score_3``,
where ``bowel_7`` is the video, and so the patient."""


class _NamedClip(NamedTuple):
    """A clip with its name, which starts with its class, and its patient; the latter is empty if it is unknown."""

    name: str
    patient: str
    media: Media


class _FolderContent(NamedTuple):
    video_files: list[Path]
    images: list[Path]
    subfolders: list[Path]


@dataclass
class ClassClipFinder:
    """A finder of the clips in class folders, which records what it skips.

    Attributes:
        includes_nrrd: whether NRRD files are clips.
        skipped: name of each clip that cannot be used → the reason.
        masks: the files and folders among the clips that hold masks.
        found_empty_folder: whether some subfolder holds neither frames nor clips.
    """

    includes_nrrd: bool = False
    skipped: dict[str, str] = field(default_factory=dict)
    masks: list[Path] = field(default_factory=list)
    found_empty_folder: bool = False

    def list_cases(self, folder: Path, stills: Stills) -> list[Case]:
        """Return the cases of one class. A clip whose images turn out to be separate stills gives one for each."""
        cases = []
        for name, patient, media in self.find_clips(folder):
            is_in_class_folder = media.origin == folder  # loose images, and not a file or subfolder of their own
            name_in_class = name.partition("/")[2]  # "p1/a" for "benign/p1/a"
            labelled_media = replace(media, label=name_in_class)
            parts = divide_stills(labelled_media, folder, stills, expects_clip=not is_in_class_folder)
            # Stills from one subfolder are of one patient; those directly in the class folder are unrelated.
            stills_patient = "" if is_in_class_folder else (patient or name)
            try:
                if len(parts) > 1:
                    cases += [still.case(get_relative_name(folder.parent, still), stills_patient) for still in parts]
                else:
                    whole_clip = replace(parts[0], label=media.label)
                    cases.append(whole_clip.case(name, patient))
            except DataError as error:
                self.skipped[media.format_name(name)] = str(error)
        return cases

    def find_clips(self, folder: Path) -> Iterator[_NamedClip]:
        """Yield the clips of one class in natural order: video files, then series of images, then subfolders."""
        content = self._list_folder(folder, includes_nrrd=self.includes_nrrd)
        for media in group_into_clips(content.video_files):
            yield _NamedClip(f"{folder.name}/{get_relative_name(folder, media)}", patient="", media=media)
        images_by_series = group_series(drop_other_streams(content.images))
        for series_name in sorted(images_by_series, key=natural_key):
            nerthus_video = _NERTHUS_VIDEO.match(series_name)
            patient = nerthus_video[0] if nerthus_video else ""
            media = Media("frames", tuple(images_by_series[series_name]))
            yield _NamedClip(f"{folder.name}/{series_name or folder.name}", patient, media)
        for subfolder in content.subfolders:
            yield from self._find_in_subfolder(f"{folder.name}/{subfolder.name}", subfolder)

    def _find_in_subfolder(self, name: str, folder: Path) -> Iterator[_NamedClip]:
        """Yield the clips of a subfolder of a class, which is either one clip or the folder of a patient."""
        content = self._list_folder(folder, includes_nrrd=self.includes_nrrd)
        if content.images:
            yield _NamedClip(name, patient="", media=join_frames(folder, content.images))
            return
        clips = group_into_clips(content.video_files)
        # A cine that consists of many files has their folder as its origin. That folder is then no patient.
        is_one_cine = all(media.origin == folder or media.error_message for media in clips)
        patient = "" if is_one_cine else folder.name
        for media in clips:
            clip_name = name if media.origin == folder else f"{name}/{get_relative_name(folder, media)}"
            yield _NamedClip(clip_name, patient, media)

        has_clips = bool(clips)
        for clip in self._find_in_patient_subfolders(name, folder, content.subfolders):
            has_clips = True
            yield clip
        if not has_clips:
            self.skipped[name] = "the folder holds neither frames nor clips"
            self.found_empty_folder = True

    def _find_in_patient_subfolders(
        self, name: str, patient_folder: Path, subfolders: list[Path]
    ) -> Iterator[_NamedClip]:
        """Yield the clips one level below a patient's folder: first the cines, then the folders of images."""
        patient = patient_folder.name
        images_by_folder = {subfolder: self._list_folder(subfolder).images for subfolder in subfolders}
        nested_clips: list[Media] = []
        for subfolder, images in images_by_folder.items():
            if not images:
                nested_clips += group_into_clips(list_clips(subfolder))
        for media in join_folders(nested_clips):
            is_one_of_several_cines = bool(media.label)  # in its file or folder, as a slice is
            if media.reader == DICOM_SERIES_READER or is_one_of_several_cines:
                yield _NamedClip(f"{name}/{get_relative_name(patient_folder, media)}", patient, media)
        for subfolder, images in images_by_folder.items():
            if images:
                yield _NamedClip(f"{name}/{subfolder.name}", patient, join_frames(subfolder, images))

    def _list_folder(self, folder: Path, *, includes_nrrd: bool = False) -> _FolderContent:
        """Return the content of a folder without its masks, which are added to `masks`."""
        video_files = list_clips(folder, volumes=includes_nrrd)
        images = list_files(folder, IMAGES)
        subfolders = list_folders(folder)
        all_paths = [*video_files, *images, *subfolders]
        masks = find_masks_among(all_paths)
        self.masks += [path for path in all_paths if path in masks]
        return _FolderContent(
            video_files=[path for path in video_files if path not in masks],
            images=[path for path in images if path not in masks],
            subfolders=[path for path in subfolders if path not in masks],
        )
