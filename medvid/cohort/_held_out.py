"""Keep the unlabelled videos of validation and test patients out of training."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from medvid.cohort.pseudonyms import is_pseudonym
from medvid_core.data.cases import Case
from medvid_core.data.readers.formats import format_named, stem
from medvid_core.errors import MedvidError


def exclude_held_out(videos: Sequence[Case], held_out: Sequence[Case], trained: Sequence[Case]) -> list[Case]:
    """Return the unlabelled videos that share neither a patient nor a file with a held-out case."""
    if not videos:
        return []
    patients, files = {case.group_id for case in held_out}, {_name_file(case) for case in held_out} - {None}
    # Loose DICOM files have the ids in their headers, which a manifest replaces.
    patients |= set(_read_dicom_patients(held_out)) - set(_read_dicom_patients(trained))
    return [case for case in videos if case.group_id not in patients and _name_file(case) not in files]


def _read_dicom_patients(cases: Iterable[Case]) -> Iterator[str]:
    """Yield the pseudonyms of the patients whom the headers of DICOM files name."""
    for case in cases:
        if case.study_uid and not is_pseudonym(case.group_id) and (paths := case.streams["video"].paths):
            with suppress(MedvidError):  # scoring names the damaged ones
                yield format_named("dicom").probe(paths[0]).patient


def _name_file(case: Case) -> Path | None:
    """Return the file of a video without its ending, which a copy in another format shares; None for other videos."""
    source = case.streams["video"]
    return path.with_name(stem(path)) if len(source.paths) == 1 and (path := Path(source.paths[0])) else None
