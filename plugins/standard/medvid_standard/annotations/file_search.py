"""Find the annotation files of a data set: those that the user names, or else those that lie among the videos."""

from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from medvid.cohort.pseudonyms import pseudonym
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_standard.annotations.files import (
    FORMATS,
    RecognisedFile,
    iter_annotation_files,
    iter_candidate_files,
)
from medvid_standard.datasets.listing import Listing

RootKind = Literal["folder", "video", "annotation_file"]
"""What the user gave as the path of the data."""

_UNREADABLE_REASON = "it may hold annotations, and cannot be read: export or copy it again"


def find_annotation_files(listing: Listing, root_kind: RootKind, configured_path: str) -> list[RecognisedFile]:
    """Return the annotation files, each with the name of its format.

    Args:
        listing: its ``root`` is the path of the data. The files of a folder that cannot be used are reported to it.
        root_kind: what that path is.
        configured_path: the setting ``dataset.annotations``; empty if it is not set.
    """
    root = listing.root
    if configured_path:
        return _list_given_files(_locate_annotations(configured_path, root))
    if root_kind == "annotation_file":
        return _list_given_files(root)
    if root_kind == "video":  # the files beside it may belong to other videos, so their faults are not reported
        discarded_listing = Listing(root.parent, listing.layout)
        return _recognise_files(iter_candidate_files(root.parent, recursive=False), discarded_listing)
    return _recognise_files(iter_candidate_files(root), listing)


def _locate_annotations(text: str, root: Path) -> Path:
    """Return the file or folder that ``dataset.annotations`` names."""
    path = Path(text).expanduser()
    folder = root if root.is_dir() else root.parent
    existing = {candidate.resolve() for candidate in (folder / path, path) if candidate.exists()}
    if len(existing) > 1:
        raise ConfigError(
            f"dataset.annotations={text} may be {' or '.join(sorted(map(str, existing)))}. Give the full path."
        )
    if not existing:
        raise DataError(f"There is no file or folder {path.absolute()} with annotations. Check the path.")
    return existing.pop()


def _list_given_files(source: Path) -> list[RecognisedFile]:
    """Return the annotation files in a file, archive or folder that the user has named."""
    paths = iter_candidate_files(source, include_outputs=True) if source.is_dir() else [source]
    if files := [file for path in paths for file in iter_annotation_files(path)]:
        return files
    raise DataError(f"{source} holds no annotations in a known format ({', '.join(FORMATS)}).")


def _recognise_files(paths: Iterable[Path], listing: Listing) -> list[RecognisedFile]:
    """Return the annotation files among some paths, and report those that are unreadable or of no known format."""
    uses_pseudonyms = bool(listing.real_paths)  # as beside DICOM files, which are often named after patients
    files: list[RecognisedFile] = []
    unknown_format_paths = []
    for path in paths:
        try:
            files_in_path = list(iter_annotation_files(path))  # an archive may hold several
        except DataError as error:
            _skip_unreadable(path, error, listing, uses_pseudonyms=uses_pseudonyms)
            continue
        files += files_in_path
        if not files_in_path and path.suffix.lower() in (".json", ".xml", ".zip"):
            unknown_format_paths.append(path.relative_to(listing.root).as_posix())
    if unknown_format_paths:
        description = (
            f"{len(unknown_format_paths)} file(s)" if uses_pseudonyms else join_truncated(unknown_format_paths)
        )
        listing.inform(f"Some files are not read, since they are in no known annotation format: {description}.")
    return files


def _skip_unreadable(path: Path, error: DataError, listing: Listing, *, uses_pseudonyms: bool) -> None:
    if uses_pseudonyms:
        name = pseudonym("file", path.name)
        listing.real_paths[name] = str(path)
        listing.skipped[name] = _UNREADABLE_REASON
    else:
        is_name_taken = path.name in listing.skipped
        name = f"{path.parent.name}/{path.name}" if is_name_taken else path.name
        listing.skipped[name] = str(error)
