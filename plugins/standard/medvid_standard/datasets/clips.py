"""Which clips some files hold: a video each, or the slices of DICOM and NIfTI cines."""

import itertools
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path

from medvid.cohort.known_files import PlainInfo, recall
from medvid.media.files import FileVersion
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers.formats import format_named
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, retry_reads
from medvid_core.remarks import Note
from medvid_standard.datasets.divided_cases import check_frame_names
from medvid_standard.formats import cines, dicom, nifti, nrrd, series
from medvid_standard.formats.detect import clip_reader

_MASKS = "This is a DICOM Segmentation: it holds masks, and is no clip. Name it in the column mask of a manifest."
_LONE = "a frame of a cine is used alone: no other file of its folder has its SeriesInstanceUID and slice"


@dataclass(frozen=True)
class Media:
    """Files of one stream: one file with all frames, images in natural order, or the DICOM file of each frame.

    Attributes:
        reader: see `Source`.
        paths: the files.
        stored: the number of each frame in its DICOM file, from 0; empty if each is the first.
        plane: the number of its slice in a NIfTI stack, from 0.
        label: tells the cine from the others of its file or folder, such as ``slice-03``; empty if there are none.
        is_still: see `Case.is_still`.
        notes: what arranging its frames left in doubt, see `Case.notes`.
        fault: why its frames are no clip, if so; `measure` raises it.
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
        """Its one file, or the folder that holds all its files."""
        if len(set(self.paths)) == 1:
            return self.paths[0]
        if self.reader != series.READER:
            return self.paths[0].parent
        return Path(os.path.commonpath(list({path.parent for path in self.paths})))

    def source(self) -> Source:
        """The stream."""
        options = series.Stored(self.stored) if self.plane is None else nifti.Slice((self.plane,))
        return Source(reader=self.reader, paths=tuple(map(str, self.paths)), options=options or None)

    @retry_reads
    def measure(self) -> CineInfo:
        """Return the information in the headers of the files.

        Raises:
            DataError: if a file that holds all frames cannot be read, or the frames are no clip.
        """
        if self.fault:
            raise DataError(self.fault)
        if self.reader == "frames":
            return CineInfo(len(self.paths), is_still=self.is_still, notes=self.notes)
        if self.reader in ("video", "nifti", "nrrd"):
            path, probe = str(self.paths[0]), format_named(self.reader).probe
            header = recall("header", FileVersion.of(path), PlainInfo, lambda: PlainInfo.pack(probe(path)))
            return header.unpack(*self.notes)
        if self.reader == series.READER:
            info = series.probe(self.paths, self.stored)
        elif self.reader == nifti.SLICE_READER:
            info = nifti.probe_slice(str(self.paths[0]))
        else:
            info = format_named(self.reader).probe(str(self.paths[0]))
        if self.reader == "dicom":
            info = series.refined(info, dicom.layout(str(self.paths[0])))
        return replace(info, notes=(*info.notes, *self.notes))

    def named(self, name: str) -> str:
        """Return the name of the clip, given that of its file or folder."""
        return f"{name}/{self.label}" if self.label else name

    def case(self, name: str, group: str = "") -> Case:
        """Return the clip as a case, given the name of its file or folder.

        Its group is the given one, else the patient named in the file, else that name: slices stay together.

        Raises:
            DataError: see `measure`.
        """
        info = self.measure()
        case = info.case(
            case_id=self.named(name), group_id=group or info.patient or name, streams={"video": self.source()}
        )
        return check_frame_names(case)

    def __str__(self) -> str:
        return f"{self.origin} ({self.label})" if self.label else str(self.origin)


def list_clips(folder: Path, volumes: bool = False) -> list[Path]:
    """List the files that contain a whole clip, in natural order; hidden files are left out.

    NRRD files are often working copies beside the clips, so they count only with ``volumes``; NRRD masks never do.
    """
    found = [path for path in folder.iterdir() if not path.name.startswith(".") and path.is_file()]
    found = [p for p in found if p.suffix.lower() != ".nrrd" or (volumes and not nrrd.is_segmentation(str(p)))]
    return sorted((path for path in found if clip_reader(path)), key=lambda path: natural_key(path.name))


def clips_of(files: Sequence[Path]) -> list[Media]:
    """Return the clips in files that `list_clips` has found, in the order of the files.

    A file is a clip, except that each slice of DICOM or of a NIfTI stack is one, in however many files it is.
    """
    readers = {path: clip_reader(path) for path in files}
    arranged, others = series.arrange([path for path in files if readers[path] == "dicom"])
    masks = {path for path in others if len(files) > 1 and dicom.is_segmentation(str(path))}
    whole = (*others, *(path for path in files if readers[path] not in ("dicom", "nifti")))
    found = [Media(readers[path], (path,), fault=_MASKS if path in masks else "") for path in whole]
    found += _of_nifti([path for path in files if readers[path] == "nifti"])
    joined = any(cine.timed and not cine.fault and cine.frames[0].path != cine.frames[-1].path for cine in arranged)
    for cine in arranged:
        first = cine.frames[0]
        alone = cine.fault == cines.SINGLE and len(dicom.layout(first.path)) == 1 and not (joined and first.position)
        if alone or (not cine.timed and not any(frame.stored for frame in cine.frames)):  # pictures, not frames
            notes = (_LONE,) if len(files) > 1 and first.position and first.trigger_ms else ()
            found += [Media("dicom", (Path(frame.path),), notes=notes) for frame in cine.frames]
        else:
            found.append(of_cine(cine))
    places = {path: place for place, path in enumerate(files)}
    return sorted(found, key=lambda media: places.get(media.origin, len(files)))


def join_folders(clips: Sequence[Media]) -> list[Media]:
    """Join the DICOM cines whose frames, a file each, lie in several folders, as on discs; other clips stay."""
    numbers = itertools.count(1)
    return _joined(_joined(clips, numbers, phases=False), numbers, phases=True)


def _joined(clips: Sequence[Media], numbers: Iterator[int], phases: bool) -> list[Media]:
    """Join the parts of each series or, with ``phases``, the volumes and single pictures of each scan."""
    of_series: dict[str, list[Media]] = {}
    for media in clips:
        with suppress(DataError):
            frames = dicom.layout(str(media.paths[0])) if media.reader in series.DICOM_READERS else ()
            still = len(media.paths) == 1 or media.fault == cines.VOLUME
            if len(frames) == 1 and frames[0].position and (still or not phases):
                of_series.setdefault(frames[0].scan if phases else frames[0].series, []).append(media)
    replaced: dict[Media, list[Media]] = {}
    for parts in of_series.values():
        one_series = phases and len({dicom.layout(str(media.paths[0]))[0].series for media in parts}) == 1
        if one_series or len({media.paths[0].parent for media in parts}) == 1:
            continue
        longest_first = sorted(parts, key=lambda media: (-len(media.paths), media.paths[0]))
        paths = (path for media in longest_first for path in media.paths)
        if found := series.across_folders([frame for path in paths for frame in dicom.layout(str(path))]):
            prefix = f"series-{number}-" if (number := next(numbers)) > 1 else ""
            replaced |= {media: [] for media in parts}
            replaced[parts[0]] = [replace(of_cine(cine), label=(prefix + cine.label).strip("-")) for cine in found]
    return [each for media in clips for each in replaced.get(media, [media])]


def _of_nifti(paths: Sequence[Path]) -> Iterator[Media]:
    """Yield each file, or each slice of a stack. Beside a stack, a file of the shape of its volumes is such a one."""
    counts = {path: nifti.count_cines(str(path)) for path in paths}
    volumes = {(*nifti.layout(str(path)).shape[:3], 1) for path, count in counts.items() if count > 1}
    for path, count in counts.items():
        if count > 1:
            yield from (Media(nifti.SLICE_READER, (path,), plane=n, label=f"slice-{n + 1:02}") for n in range(count))
            continue
        fault = ""
        with suppress(DataError):  # `measure` raises it
            fault = cines.VOLUME if volumes and nifti.layout(str(path)).shape in volumes else ""
        yield Media("nifti", (path,), fault=fault)


def of_cine(cine: cines.Cine) -> Media:
    """Return arranged DICOM frames as a clip."""
    paths, stored = tuple(Path(frame.path) for frame in cine.frames), tuple(frame.stored for frame in cine.frames)
    found = Media(series.READER, paths, label=cine.label, notes=cine.notes, fault=cine.fault)
    if len(set(paths)) == 1 and len(stored) == len(dicom.layout(str(paths[0]))) and stored == tuple(sorted(stored)):
        return replace(found, reader="dicom", paths=paths[:1])
    return replace(found, stored=stored if any(stored) else ())
