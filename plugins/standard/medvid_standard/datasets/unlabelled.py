"""Find videos of any supported kind to predict on, in no data set's layout; some may have masks next to them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from dataclasses import replace
from pathlib import Path

from medvid_core.compose import datasets_for
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers import frames
from medvid_core.data.readers.formats import stem
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.pseudonyms import pseudonym
from medvid_core.remedies import for_path
from medvid_standard.datasets.folders import list_files, list_folders, require_folder
from medvid_standard.datasets.media import Media, clip_reader, is_cine, list_clips, locate, require_one_kind
from medvid_standard.datasets.ovarian import list_frames
from medvid_standard.datasets.videos import LAYOUT, MARKS, VideosConfig
from medvid_standard.formats import series


def index(root: Path | None, config: VideosConfig) -> Index:
    """List the videos of a folder and its subfolders, with or without masks next to them: see `find_cases`.

    Raises:
        DataError: there are no videos.
    """
    return listed(require_folder(root, LAYOUT), nested=True)


def is_loose(path: Path, settings: Sequence[str]) -> bool:
    """Whether something is there whose layout no data set knows, and no setting ``dataset…`` says how to read it."""
    named = any(word.startswith("dataset") for word in settings)
    return not named and path.exists() and not datasets_for(registry(), path)


def listed(path: Path, nested: bool = False) -> Index:
    """List what `find_cases` finds, with DICOM under pseudonyms: exports name files and folders after patients.

    A pseudonym stands for the study and the path within ``path``, so it stays the same if the folder is moved.
    """
    found, unreadable = find_cases(path, nested)
    base = path if path.is_dir() else path.parent
    cases, skipped, paths = [], {}, {}

    def conceal(file: Path, study: str = "") -> str:
        name = pseudonym("file", f"{study}/{file.relative_to(base).as_posix()}")
        paths[name] = str(file.absolute())
        return name

    for case in found:
        source = case.streams["video"]
        if source.reader in series.DICOM_READERS:
            name = conceal(Path(source.paths[0]), case.study_uid)
            case = replace(case, case_id=name, group_id=name if case.group_id == case.case_id else case.group_id)
        cases.append(case)
    for name, reason in unreadable.items():
        file = path / name
        if _is_dicom(file) or (file.is_dir() and any(map(_is_dicom, list_clips(file)))):
            name = conceal(file)
            reason = "its folder cannot be read as one cine: give its files one by one" if file.is_dir() else reason
        skipped[name] = reason
    return Index(cases=tuple(cases), outputs=(), skipped=skipped, paths=paths)


def find_cases(path: Path, nested: bool = False) -> tuple[list[Case], dict[str, str]]:
    """Find what is at a path: a video, DICOM or NIfTI file, a folder of frames, or a folder of any of these.

    Every DICOM file is a case, however many are in a folder, unless they are the frames of one cine. The group of a
    case is the patient if the file names one (a pseudonym, see `medvid_core.pseudonyms`), else
    the case. Masks are not videos: files named ``a_mask`` or ``a_gt`` next to ``a``, and images next to those called
    ``…_frame`` in the same folder. On a disc from a hospital, or if nothing else is found, the DICOM files of all
    subfolders are listed, and nothing else: a disc also holds the pictures of its viewer.

    Args:
        path: where to look.
        nested: also search subfolders, whose names become part of the case names; images next to videos are then
            ignored.

    Returns:
        The cases, and the reason for each one that cannot be read.

    Raises:
        DataError: nothing exists there, or nothing readable.
    """
    if not path.exists():
        raise DataError(f"{for_path(path, 'Check the path.')} There is no file or folder {path} to predict on.")
    disc = _is_disc(path)
    if path.is_file() or is_cine(path) or (not nested and not disc and list_files(path, frames.SUFFIXES)):
        return [_case(path, _name(path))], {}
    found = [] if disc else list(_videos(path, nested))
    if not found:
        found = [item for item in _videos(path, nested=True) if _is_dicom(item)]
    if not found:
        raise DataError(
            f"Give a video (such as MP4, AVI, DICOM or NIfTI), or its folder: {path} holds no video and no folder of "
            "frames to predict on."
        )
    cases, skipped = [], {}
    for item in found:
        inside = item.relative_to(path)
        try:
            cases.append(_case(item, inside.with_name(_name(item)).as_posix()))
        except DataError as error:
            skipped[inside.as_posix()] = str(error)
    return cases, skipped


def _videos(folder: Path, nested: bool, above: tuple[Path, ...] = ()) -> Iterator[Path]:
    """Yield the videos and folders of frames that are not masks, subfolders last; circular links are not followed."""
    here = folder.resolve()
    if here in above:
        return
    folders = list_folders(folder)
    of_frames = [
        p for p in folders if is_cine(p) or (list_files(p, frames.SUFFIXES) and not (nested and list_clips(p)))
    ]
    found = [*list_clips(folder), *of_frames]
    names = {_name(item) for item in found}
    yield from (item for item in found if not _is_mask(_name(item), names))
    if nested:
        for inside in folders:
            if inside not in of_frames and not _is_mask(inside.name, names):
                yield from _videos(inside, nested, (*above, here))


def _is_disc(path: Path) -> bool:
    """Whether this is a disc from a hospital, or a copy of one."""
    return path.is_dir() and any(inside.name.upper() == "DICOMDIR" for inside in path.iterdir())


def _is_dicom(path: Path) -> bool:
    """Whether this is a DICOM file, or a folder with one for each frame."""
    return is_cine(path) if path.is_dir() else clip_reader(path) == "dicom"


def _name(path: Path) -> str:
    return stem(path) if path.is_file() else path.name


def _is_mask(name: str, names: Set[str]) -> bool:
    """Whether something is named like the masks of another of these."""
    return any(name.endswith(mark) and name.removesuffix(mark) in names for mark in (*MARKS, "_gt"))


def _case(path: Path, name: str) -> Case:
    if path.is_dir():
        require_one_kind(path)
        if chosen := list_frames(path):
            return Media("frames", tuple(chosen)).case(name)
    return locate(path.parent, path.name).case(name)
