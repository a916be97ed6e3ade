"""Group files into clips: one per video file, or one per slice of a DICOM or NIfTI cine.

A cine is a time series of images of one slice. One DICOM or NIfTI file may hold several cines, and the frames of one
cine may be spread over many DICOM files.
"""

import itertools
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path

from medvid.cohort.file_cache import SerialisableCineInfo, compute_cached
from medvid.media.files import FileVersion
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers.formats import load_format
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, retry_reads
from medvid_core.remarks import Note
from medvid_standard.datasets.divided_cases import check_frame_names
from medvid_standard.formats import cines, dicom, nifti, nrrd, series
from medvid_standard.formats.detect import clip_reader

_SEGMENTATION_ERROR = (
    "This is a DICOM Segmentation: it holds masks, and is no clip. Name it in the column mask of a manifest."
)
_LONE_FRAME_NOTE = "a frame of a cine is used alone: no other file of its folder has its SeriesInstanceUID and slice"


@dataclass(frozen=True)
class Media:
    """The files of one clip: one file with all frames, images in natural order, or one DICOM file per frame.

    Attributes:
        reader: see `Source`.
        paths: the files.
        stored: the 0-based index of each frame within its DICOM file; empty if all are 0.
        plane: the 0-based index of the slice in a NIfTI stack.
        label: distinguishes the cine from others in its file or folder, such as ``slice-03``; empty if there are none.
        is_still: see `Case.is_still`.
        notes: warnings from ordering the frames, see `Case.notes`.
        fault: an error message if the files do not form a valid clip. `read_header` raises it.
    """

    reader: str
    paths: tuple[Path, ...]
    _: KW_ONLY
    stored: tuple[int, ...] = ()
    plane: int | None = None
    label: str = ""
    is_still: bool = False
    notes: tuple[Note, ...] = ()
    fault: str = ""

    @property
    def origin(self) -> Path:
        """The clip's only file, or the folder that contains all its files."""
        if len(set(self.paths)) == 1:
            return self.paths[0]
        if self.reader != series.READER:
            return self.paths[0].parent
        return Path(os.path.commonpath(list({path.parent for path in self.paths})))

    def source(self) -> Source:
        """Return the `Source` from which the frames are read."""
        options = series.StoredIndices(self.stored) if self.plane is None else nifti.Slice((self.plane,))
        return Source(reader=self.reader, paths=tuple(map(str, self.paths)), options=options or None)

    @retry_reads
    def read_header(self) -> CineInfo:
        """Return the information in the headers of the files.

        Raises:
            DataError: if a file that holds all frames cannot be read, or the files do not form a valid clip.
        """
        if self.fault:
            raise DataError(self.fault)
        if self.reader == "frames":
            return CineInfo(len(self.paths), is_still=self.is_still, notes=self.notes)
        if self.reader in ("video", "nifti", "nrrd"):
            path = str(self.paths[0])
            probe = load_format(self.reader).probe
            header = compute_cached(
                "header", FileVersion.of(path), SerialisableCineInfo, lambda: SerialisableCineInfo.pack(probe(path))
            )
            return header.unpack(*self.notes)
        if self.reader == series.READER:
            info = series.probe(self.paths, self.stored)
        elif self.reader == nifti.SLICE_READER:
            info = nifti.probe_slice(str(self.paths[0]))
        else:
            info = load_format(self.reader).probe(str(self.paths[0]))
        if self.reader == "dicom":
            info = series.add_frame_metadata(info, dicom.read_frame_layout(str(self.paths[0])))
        return replace(info, notes=(*info.notes, *self.notes))

    def format_name(self, name: str) -> str:
        """Return the name of the clip, given that of its file or folder."""
        return f"{name}/{self.label}" if self.label else name

    def case(self, name: str, group: str = "") -> Case:
        """Return the clip as a case, given the name of its file or folder.

        The group is ``group`` if given, else the patient in the header, else ``name``. So the slices of one file
        always end up in the same split.

        Raises:
            DataError: see `read_header`.
        """
        info = self.read_header()
        case = info.case(
            case_id=self.format_name(name), group_id=group or info.patient or name, streams={"video": self.source()}
        )
        return check_frame_names(case)

    def __str__(self) -> str:
        return f"{self.origin} ({self.label})" if self.label else str(self.origin)


def list_clips(folder: Path, volumes: bool = False) -> list[Path]:
    """List the files that contain a whole clip, in natural order, without hidden files.

    NRRD files are often working copies beside the clips, so they count only with ``volumes``; NRRD masks never do.
    """
    files = [path for path in folder.iterdir() if not path.name.startswith(".") and path.is_file()]
    files = [
        path for path in files if path.suffix.lower() != ".nrrd" or (volumes and not nrrd.is_segmentation(str(path)))
    ]
    return sorted((path for path in files if clip_reader(path)), key=lambda path: natural_key(path.name))


def group_into_clips(files: Sequence[Path]) -> list[Media]:
    """Return the clips in files that `list_clips` has found, in the order of the files.

    Each file is one clip, except for DICOM and NIfTI stacks: there each slice is a clip, however many files it spans.
    """
    readers = {path: clip_reader(path) for path in files}
    dicom_cines, other_dicom_files = series.arrange([path for path in files if readers[path] == "dicom"])
    segmentations = {path for path in other_dicom_files if len(files) > 1 and dicom.is_segmentation(str(path))}
    single_file_clips = (*other_dicom_files, *(path for path in files if readers[path] not in ("dicom", "nifti")))
    clips = [
        Media(readers[path], (path,), fault=_SEGMENTATION_ERROR if path in segmentations else "")
        for path in single_file_clips
    ]
    clips += _list_nifti_clips([path for path in files if readers[path] == "nifti"])
    has_multi_file_cine = any(
        cine.timed and not cine.fault and cine.frames[0].path != cine.frames[-1].path for cine in dicom_cines
    )
    for cine in dicom_cines:
        first = cine.frames[0]
        is_single_frame = cine.fault == cines.SINGLE and len(dicom.read_frame_layout(first.path)) == 1
        is_standalone = is_single_frame and not (has_multi_file_cine and first.position)
        is_untimed = not cine.timed and not any(frame.stored for frame in cine.frames)
        if is_standalone or is_untimed:  # separate still images, not the frames of a cine
            notes = (_LONE_FRAME_NOTE,) if len(files) > 1 and first.position and first.trigger_ms else ()
            clips += [Media("dicom", (Path(frame.path),), notes=notes) for frame in cine.frames]
        else:
            clips.append(convert_cine(cine))
    file_order = {path: index for index, path in enumerate(files)}
    return sorted(clips, key=lambda media: file_order.get(media.origin, len(files)))


def join_folders(clips: Sequence[Media]) -> list[Media]:
    """Join DICOM cines whose single-frame files are spread over several folders, as on discs. Other clips are kept."""
    numbers = itertools.count(1)
    return _join_series(_join_series(clips, numbers, phases=False), numbers, phases=True)


def _join_series(clips: Sequence[Media], numbers: Iterator[int], phases: bool) -> list[Media]:
    """Join the fragments of each DICOM series or, with ``phases``, the volumes and single images of each scan.

    ``numbers`` is a running count of the joined series, which makes their labels unique.
    """
    by_series: dict[str, list[Media]] = {}
    for media in clips:
        with suppress(DataError):
            frames = dicom.read_frame_layout(str(media.paths[0])) if media.reader in series.DICOM_READERS else ()
            is_static = len(media.paths) == 1 or media.fault == cines.VOLUME
            if len(frames) == 1 and frames[0].position and (is_static or not phases):
                by_series.setdefault(frames[0].scan if phases else frames[0].series, []).append(media)
    replacements: dict[Media, list[Media]] = {}
    for fragments in by_series.values():
        is_one_series = (
            phases and len({dicom.read_frame_layout(str(media.paths[0]))[0].series for media in fragments}) == 1
        )
        if is_one_series or len({media.paths[0].parent for media in fragments}) == 1:
            continue
        longest_first = sorted(fragments, key=lambda media: (-len(media.paths), media.paths[0]))
        paths = (path for media in longest_first for path in media.paths)
        if joined_cines := series.arrange_across_folders(
            [frame for path in paths for frame in dicom.read_frame_layout(str(path))]
        ):
            series_number = next(numbers)
            prefix = f"series-{series_number}-" if series_number > 1 else ""
            replacements |= {media: [] for media in fragments}
            replacements[fragments[0]] = [
                replace(convert_cine(cine), label=(prefix + cine.label).strip("-")) for cine in joined_cines
            ]
    return [clip for media in clips for clip in replacements.get(media, [media])]


def _list_nifti_clips(paths: Sequence[Path]) -> Iterator[Media]:
    """Yield a clip for each NIfTI file, or for each slice of a 4D stack.

    A file with the shape of one time point of a neighbouring stack is a static volume, and is marked as invalid.
    """
    slice_counts = {path: nifti.count_cines(str(path)) for path in paths}
    volume_shapes = {(*nifti.layout(str(path)).shape[:3], 1) for path, count in slice_counts.items() if count > 1}
    for path, count in slice_counts.items():
        if count > 1:
            yield from (
                Media(nifti.SLICE_READER, (path,), plane=index, label=f"slice-{index + 1:02}") for index in range(count)
            )
            continue
        fault = ""
        with suppress(DataError):  # `measure` raises it
            fault = cines.VOLUME if volume_shapes and nifti.layout(str(path)).shape in volume_shapes else ""
        yield Media("nifti", (path,), fault=fault)


def convert_cine(cine: cines.Cine) -> Media:
    """Return arranged DICOM frames as a clip."""
    paths = tuple(Path(frame.path) for frame in cine.frames)
    stored = tuple(frame.stored for frame in cine.frames)
    clip = Media(series.READER, paths, label=cine.label, notes=cine.notes, fault=cine.fault)
    if (
        len(set(paths)) == 1
        and len(stored) == len(dicom.read_frame_layout(str(paths[0])))
        and stored == tuple(sorted(stored))
    ):
        return replace(clip, reader="dicom", paths=paths[:1])
    return replace(clip, stored=stored if any(stored) else ())
