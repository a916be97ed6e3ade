"""Pseudonymisation of a data set: replace patient identifiers, and the ids and paths that contain them.

Identifiers are names, record numbers and birth dates. `medvid.cohort.identifiers` takes them from file headers and from
*identifying columns* such as ``patient_name``. A pseudonym is a keyed hash (`medvid.cohort.pseudonyms`). For example::

    field                  before            after
    case id                doe_jane_1        a pseudonym, since it contains the name
    column patient_name    Jane Doe          a pseudonym
    column comment         call Mrs Doe      a pseudonym, since it contains the name
    column diagnosis       cyst              cyst
    the path, in errors    doe_jane_1.mp4    <the case's pseudonym/video>

No file is changed. Which cases belong to one patient is decided earlier, on the original values, by
`medvid.cohort.identity`. The functions here combine these modules:

- `search` finds what has to be hidden.
- `replacement` replaces it in cases and notes.
- `private_paths` hides paths in all later error messages.
"""

import os
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path

from medvid.cohort.identifiers import has_dicom_header, list_identifying_cells
from medvid.cohort.pseudonymisation.case_parts import collect_ids, list_ids, list_videos
from medvid.cohort.pseudonymisation.private_paths import find_paths, hide_paths, mark_private, mark_public
from medvid.cohort.pseudonymisation.replacement import Pseudonymiser
from medvid.cohort.pseudonymisation.search import Findings, search_identifiers
from medvid.cohort.pseudonyms import is_pseudonym, pseudonym, pseudonyms
from medvid_core.data.cases import Case, Index


def pseudonymise_id(given_id: str) -> str:
    """Return the pseudonym of an id. A patient's number gets the same one as in a DICOM header without an issuer."""
    return pseudonym("patient", given_id)


def has_identifiers(index: Index) -> bool:
    """Whether some case has a DICOM header or an identifying column."""
    videos = () if index.synthetic else list_videos(index)
    return any(has_dicom_header(video) or list_identifying_cells(video) for video in videos)


def pseudonymise_index(
    index: Index,
    root: Path | str | None = None,
    always_shown: Set[str] = frozenset(),
    always_hidden: Set[str] = frozenset(),
) -> Index:
    """Return the index with a pseudonym for everything that identifies a patient. ``paths`` maps these to their files.

    As a side effect, later error messages refer to the files of such cases by case id: see `private_paths`.

    Args:
        index: the data as their layout lists them.
        root: the folder or table that the user gave. Its own name is not pseudonymised.
        always_shown: the pseudonyms of ids that must stay unchanged, because other results show the original id.
        always_hidden: the pseudonyms of ids that must be replaced, because other results show the pseudonym.
    """
    if not has_identifiers(index):
        return index
    videos = list_videos(index)
    findings = search_identifiers(videos, root)
    new_ids = _choose_new_ids(index, findings, always_shown, always_hidden)
    paths = _register_private_paths(index, videos, findings, new_ids)
    new_cells = _make_pseudonyms(findings.identifying_cells)
    pseudonymiser = Pseudonymiser(findings, new_ids, new_cells, case_ids={*index.skipped, *findings.case_ids})
    return replace(
        index,
        cases=tuple(map(pseudonymiser.pseudonymise_case, index.cases)),
        unlabelled=tuple(map(pseudonymiser.pseudonymise_case, index.unlabelled)),
        skipped={
            new_ids.get(old_id, old_id): pseudonymiser.pseudonymise_text(reason)
            for old_id, reason in index.skipped.items()
        },
        unannotated=frozenset(new_ids.get(old_id, old_id) for old_id in index.unannotated),
        notes=tuple(map(pseudonymiser.pseudonymise_note, index.notes)),
        paths={**index.paths, **paths},
    )


def _choose_new_ids(
    index: Index, findings: Findings, always_shown: Set[str], always_hidden: Set[str]
) -> dict[str, str]:
    """Return id → pseudonym for the ids that are replaced. The arguments are those of `pseudonymise_index`."""
    new_ids = _make_pseudonyms(findings.identifying_ids | _select_skipped_ids(index.skipped, findings))
    if always_hidden:
        all_pseudonyms = _make_pseudonyms(collect_ids(index))
        new_ids |= {old_id: new_id for old_id, new_id in all_pseudonyms.items() if new_id in always_hidden}
    return {old_id: new_id for old_id, new_id in new_ids.items() if new_id not in always_shown}


def _select_skipped_ids(skipped: Iterable[str], findings: Findings) -> set[str]:
    """Return the ids of the unreadable cases that get pseudonyms. Their patients' identifiers could not be read."""
    unchecked_ids = {name for name in skipped if name not in findings.case_ids and not is_pseudonym(name)}
    if findings.has_identifying_case_ids():
        return unchecked_ids
    return set(filter(findings.has_unknown_word, unchecked_ids))


def _make_pseudonyms(names: set[str]) -> dict[str, str]:
    return dict(zip(names, pseudonyms("patient", names), strict=True))


def _register_private_paths(
    index: Index, videos: Sequence[Case], findings: Findings, new_ids: Mapping[str, str]
) -> dict[str, str]:
    """Hide identifying paths from all later error messages (`mark_private`).

    Returns:
        New case id → its file, or else its old id. The user looks pseudonyms up in this table (``paths.csv``).
    """
    paths = {new_ids[old_id]: old_id for old_id in index.skipped if old_id in new_ids}
    for video in videos:
        case_id = new_ids.get(video.case_id, video.case_id)
        if video.case_id in new_ids:
            paths[case_id] = next(iter(video.streams["video"].paths), video.case_id)
        if is_pseudonym(case_id) or video.case_id in findings.cases_with_identifying_paths:
            mark_private(_label_files(video, case_id, findings))
    for old_id, reason in index.skipped.items():  # the files of a skipped case are known only from its error message
        case_id = new_ids.get(old_id, old_id)
        files = [file for file in find_paths(reason) if findings.may_name_patient(file, is_pseudonym(case_id))]
        if files:
            mark_private(dict.fromkeys(files, f"<{case_id}/file>"))
            paths[case_id] = index.paths.get(case_id) or os.path.abspath(files[0])
    return paths


def _label_files(case: Case, case_id: str, findings: Findings) -> dict[str, str]:
    """Return path → label in error messages, for a case's files and for folders that contain only its frames.

    A video file or a folder of frames gets ``<ID/video>``, and its frame 7 gets ``<ID/video/7>``.
    """
    labels = {}
    for stream, source in case.streams.items():
        if len(source.paths) == 1:
            labels[source.paths[0]] = f"<{case_id}/{stream}>"
            continue
        for frame, path in enumerate(source.paths):
            if path:
                labels.setdefault(path, f"<{case_id}/{stream}/{frame}>")
        folder = os.path.dirname(next(filter(None, source.paths), ""))
        # Each stream of this case may start in the folder. Any further stream is another case's.
        is_own_folder = findings.streams_per_folder[folder] <= len(case.streams)
        if is_own_folder and findings.may_name_patient(folder, is_pseudonymised=True):
            labels[folder] = f"<{case_id}/{stream}>"
    return labels


def pseudonymise_consistently(other_index: Index, index: Index, root: Path | str | None = None) -> Index:
    """Pseudonymise another index of the same data. An id that both have gets a pseudonym in both, or in neither."""
    if not has_identifiers(other_index):
        return other_index
    ids = collect_ids(index)
    hidden_ids = set(filter(is_pseudonym, ids))
    pseudonyms_of_shown_ids = set(pseudonyms("patient", ids - hidden_ids))
    return pseudonymise_index(other_index, root, always_shown=pseudonyms_of_shown_ids, always_hidden=hidden_ids)


def pseudonymise_message(text: str, cases_by_label: Mapping[str, Case], root: Path) -> str:
    """Remove patient identifiers from the error message of a data set that cannot be opened.

    No ``paths.csv`` will exist to look pseudonyms up in, so each case is labelled by its key in ``cases_by_label``,
    such as ``row 3``.
    """
    videos = list(cases_by_label.values())
    if not has_identifiers(Index(cases=tuple(videos), outputs=())):
        return text
    findings = search_identifiers(videos, root)
    has_identifying_case_ids = findings.has_identifying_case_ids()
    id_labels = dict[str, str]()
    cell_labels = dict[str, str]()
    file_labels = dict[str, str]()
    for key, case in cases_by_label.items():
        label = f"<{key}>"
        for case_or_group_id in list_ids(case):
            if case_or_group_id in findings.identifying_ids:
                id_labels.setdefault(case_or_group_id, label)
        for cell in case.metadata.values():
            if cell in findings.identifying_cells:
                cell_labels.setdefault(cell, label)
        if has_identifying_case_ids:  # the header of this case may be unreadable, so all are treated alike
            id_labels[case.case_id] = label
        if findings.cases_with_identifying_paths:
            file_labels |= {os.path.abspath(path): name for path, name in _label_files(case, key, findings).items()}
    pseudonymiser = Pseudonymiser(findings, id_labels, cell_labels, findings.case_ids)
    return pseudonymiser.pseudonymise_text(hide_paths(text, file_labels))


def reveal_paths(index: Index) -> Index:
    """Return the index unchanged, and let error messages show its paths again if an earlier call has hidden them."""
    mark_public(path for video in list_videos(index) for source in video.streams.values() for path in source.paths)
    mark_public(path for reason in index.skipped.values() for path in find_paths(reason))
    return index
