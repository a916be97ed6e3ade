"""Group files into clips: one per video file, or one per slice of a DICOM or NIfTI cine.

A *clip* (`Media`) is the file or files of one video, before anything but headers is read. A *cine* is a time series
of images of one slice. Files and cines need not correspond one to one:

| files | clips |
| --- | --- |
| ``a.mp4``, or an ultrasound ``a.dcm`` with 60 frames | one |
| ``a.nii`` with 10 slices of 25 frames | ten, labelled ``slice-01`` to ``slice-10`` |
| 250 DICOM files of one frame each, in 10 slices | ten, of 25 files each |

`group_into_clips` groups the files of one folder. `clip_fragments` then joins cines that span several folders.

A clip's *reader* names the code that decodes it: ``video``, ``frames`` (image files), ``nrrd``, ``nifti`` or ``dicom``
for whole files, `nifti.SLICE_READER` for one slice of a stack, and `series.READER` for a list of DICOM frames.

Files that form no valid clip are listed all the same, with an ``error_message`` (a `Cine` calls it its ``fault``).
The error is raised only when the header of that clip is read.
"""

import os
from collections.abc import Collection, Iterator, Sequence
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
_LONE_FRAME_NOTE = "A frame of a cine is used alone: no other file of its folder has its SeriesInstanceUID and slice."


@dataclass(frozen=True)
class Media:
    """The files of one clip: one file with all frames, images in natural order, or one DICOM file per frame.

    Attributes:
        reader: the name of the code that decodes the files.
        paths: the files.
        frame_indices: for each frame of the clip, its 0-based index within its DICOM file; empty if all are 0.
        slice_index: the 0-based index of the slice in a NIfTI stack.
        label: distinguishes the cine from others in its file or folder, such as ``slice-03``; empty if there are none.
        is_still: whether the clip is a single image, unrelated to the images beside it.
        notes: warnings from ordering the frames, see `Case.notes`.
        error_message: why the files do not form a valid clip; empty if they do. `read_header` raises it.
    """

    reader: str
    paths: tuple[Path, ...]
    _: KW_ONLY
    frame_indices: tuple[int, ...] = ()
    slice_index: int | None = None
    label: str = ""
    is_still: bool = False
    notes: tuple[Note, ...] = ()
    error_message: str = ""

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
        paths = tuple(map(str, self.paths))
        if self.slice_index is not None:
            return Source(reader=self.reader, paths=paths, options=nifti.SliceOptions((self.slice_index,)))
        if self.frame_indices:
            return Source(reader=self.reader, paths=paths, options=series.StoredIndices(self.frame_indices))
        return Source(reader=self.reader, paths=paths, options=None)

    @retry_reads
    def read_header(self) -> CineInfo:
        """Return the information in the headers of the files.

        Raises:
            DataError: if a file that holds all frames cannot be read, or the files do not form a valid clip.
        """
        if self.error_message:
            raise DataError(self.error_message)
        if self.reader == "frames":
            return CineInfo(len(self.paths), is_still=self.is_still, notes=self.notes)
        if self.reader in ("video", "nifti", "nrrd"):
            return self._probe_with_cache().unpack(*self.notes)
        info = self._probe()
        return replace(info, notes=(*info.notes, *self.notes))

    def _probe_with_cache(self) -> SerialisableCineInfo:
        """Read the header of the only file, or take it from the cache if the file is unchanged."""
        path = str(self.paths[0])
        probe = load_format(self.reader).probe
        return compute_cached(
            "header", FileVersion.of(path), SerialisableCineInfo, lambda: SerialisableCineInfo.pack(probe(path))
        )

    def _probe(self) -> CineInfo:
        """Read the headers from the files."""
        if self.reader == series.READER:
            return series.probe(self.paths, self.frame_indices)
        path = str(self.paths[0])
        if self.reader == nifti.SLICE_READER:
            return nifti.probe_slice(path)
        info = load_format(self.reader).probe(path)
        if self.reader == "dicom":
            return series.add_frame_metadata(info, dicom.read_frame_layout(path))
        return info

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
    dicom_files = [path for path in files if readers[path] == "dicom"]
    nifti_files = [path for path in files if readers[path] == "nifti"]
    video_files = [path for path in files if readers[path] not in ("dicom", "nifti")]
    has_several_files = len(files) > 1

    dicom_cines, dicom_files_without_cine = series.arrange(dicom_files)
    clips = []
    for path in dicom_files_without_cine:
        is_mask = has_several_files and dicom.is_segmentation(str(path))
        clips.append(Media(readers[path], (path,), error_message=_SEGMENTATION_ERROR if is_mask else ""))
    clips += [Media(readers[path], (path,)) for path in video_files]
    clips += _list_nifti_clips(nifti_files)
    clips += _list_dicom_clips(dicom_cines, has_several_files)

    # A clip of several files has their folder as its origin, and so comes last.
    file_order = {path: index for index, path in enumerate(files)}
    return sorted(clips, key=lambda clip: file_order.get(clip.origin, len(files)))


def _list_dicom_clips(dicom_cines: Sequence[cines.Cine], has_several_files: bool) -> Iterator[Media]:
    """Yield a clip for each cine of a folder. If the frames of one are really separate images, each is a clip."""
    has_multi_file_cine = any(map(_is_valid_multi_file_cine, dicom_cines))
    for cine in dicom_cines:
        if _are_separate_images(cine, is_beside_cine=has_multi_file_cine):
            first_frame = cine.frames[0]
            looks_like_cine_frame = has_several_files and first_frame.position and first_frame.trigger_ms
            notes = (_LONE_FRAME_NOTE,) if looks_like_cine_frame else ()
            yield from (Media("dicom", (Path(frame.path),), notes=notes) for frame in cine.frames)
        else:
            yield convert_cine(cine)


def _is_valid_multi_file_cine(cine: cines.Cine) -> bool:
    return cine.is_timed and not cine.fault and cine.frames[0].path != cine.frames[-1].path


def _are_separate_images(cine: cines.Cine, *, is_beside_cine: bool) -> bool:
    """Whether each frame of a cine is an image of its own. That is so in two cases:

    1. The cine is one single-frame file. The exception is a slice (a frame with a position) in a folder that also has
       a real cine (``is_beside_cine``): that slice stays a cine, and is reported as invalid.
    2. The cine consists of single-frame files that state no times.
    """
    first_frame = cine.frames[0]
    is_single_frame = cine.fault == cines.SINGLE_FRAME_FAULT and len(dicom.read_frame_layout(first_frame.path)) == 1
    is_slice_beside_cine = is_beside_cine and first_frame.position
    if is_single_frame and not is_slice_beside_cine:
        return True
    has_multi_frame_file = any(frame.stored for frame in cine.frames)  # `stored` is a frame's index in its file
    return not cine.is_timed and not has_multi_frame_file


def _list_nifti_clips(paths: Sequence[Path]) -> Iterator[Media]:
    """Yield a clip for each NIfTI file, or for each slice of a 4D stack.

    A file with the shape of one time point of a neighbouring stack is a static volume, and is marked as invalid. For
    example, a file of shape (X, Y, 10, 1) beside one of (X, Y, 10, 25) holds ten slices, not ten frames.
    """
    slice_counts = {path: nifti.count_cines(str(path)) for path in paths}
    stacks = [path for path, count in slice_counts.items() if count > 1]
    time_point_shapes = {(*nifti.read_geometry(str(path)).shape[:3], 1) for path in stacks}
    for path, count in slice_counts.items():
        if count > 1:
            for index in range(count):
                yield Media(nifti.SLICE_READER, (path,), slice_index=index, label=f"slice-{index + 1:02}")
        elif time_point_shapes and _has_nifti_shape(path, time_point_shapes):
            yield Media("nifti", (path,), error_message=cines.VOLUME_FAULT)
        else:
            yield Media("nifti", (path,))


def _has_nifti_shape(path: Path, shapes: Collection[tuple[int, ...]]) -> bool:
    try:
        return nifti.read_geometry(str(path)).shape in shapes
    except DataError:  # `Media.read_header` raises it later
        return False


def convert_cine(cine: cines.Cine) -> Media:
    """Return a cine as a clip: a plain DICOM file if it is all of one file in order, and else a list of frames."""
    paths = tuple(Path(frame.path) for frame in cine.frames)
    indices_in_files = tuple(frame.stored for frame in cine.frames)
    clip = Media(series.READER, paths, label=cine.label, notes=cine.notes, error_message=cine.fault)
    is_whole_file = len(set(paths)) == 1 and len(paths) == len(dicom.read_frame_layout(str(paths[0])))
    if is_whole_file and indices_in_files == tuple(sorted(indices_in_files)):
        return replace(clip, reader="dicom", paths=paths[:1])
    return replace(clip, frame_indices=indices_in_files if any(indices_in_files) else ())
