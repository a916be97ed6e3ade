"""Find the ids, table cells and paths of a data set that contain a patient identifier.

Terms:
    identifier: a name, record number or birth date, from a DICOM header or from an *identifying column* of the data
        set's table, such as ``patient_name``.
    spelling: an identifier without case, accents and separators, or one of its words. ``Doe, Jane`` has the spellings
        ``doejane``, ``janedoe``, ``doe`` and ``jane``.
    distinctive: a spelling that is too long to occur by chance.
    leak: an id, path or cell of an ordinary column that contains a spelling, such as ``doe_1.mp4`` or ``call Mrs Doe``.
    naming word: a word that could be a name or a record number, unlike a single letter or a counter.
"""

import os
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.identifiers import (
    find_header_spellings,
    has_dicom_header,
    is_distinctive,
    is_identifying,
    list_identifying_cells,
    list_naming_words,
    list_phrases,
    list_spellings,
    select_repeated,
)
from medvid.cohort.pseudonymisation.case_parts import ID_FIELDS, list_first_paths, list_ids
from medvid.cohort.pseudonyms import is_pseudonym
from medvid_core.data.cases import Case

type _Cell = tuple[str, str]
"""A column and a value in it, such as ``("comment", "call Mrs Doe")``."""


@dataclass(frozen=True, kw_only=True)
class Findings:
    """What has to be hidden in a data set.

    Attributes:
        data_folder: the absolute path of the data. Only path components below it are searched.
        case_ids: the ids of all cases.
        identifying_ids: the case, patient and study ids that get pseudonyms.
        identifying_cells: the cell values that get pseudonyms: those of identifying columns, and of ``leaking_cells``.
        leaking_cells: the cells of ordinary columns that contain an identifier.
        spellings: the distinctive spellings of all identifying cells, and of the DICOM tags found in an id or path.
        cases_with_identifying_paths: the ids of the cases whose paths must be hidden.
        harmless_words: the naming words in the ids and paths of the cases that hide neither.
        streams_per_folder: by folder, the number of streams (videos, masks) whose first file is in it.
    """

    data_folder: str
    case_ids: set[str]
    identifying_ids: set[str]
    identifying_cells: set[str]
    leaking_cells: set[_Cell]
    spellings: set[str]
    cases_with_identifying_paths: set[str]
    harmless_words: set[str]
    streams_per_folder: Counter[str]

    def has_identifying_case_ids(self) -> bool:
        """Whether any case id gets a pseudonym."""
        return not self.identifying_ids.isdisjoint(self.case_ids)

    def contains_identifier(self, text: str) -> bool:
        """Whether a text contains an identifier that was found in any case."""
        return _contains_spelling(text, self.spellings)

    def has_unknown_word(self, text: str) -> bool:
        """Whether a text has a word outside ``harmless_words``, which may be the name of an unknown patient."""
        return not list_naming_words(text) <= self.harmless_words

    def may_name_patient(self, path: str, is_pseudonymised: bool) -> bool:
        """Whether a path in the error of an unreadable case must be hidden. The data folder and manifest never are."""
        path = os.path.abspath(path)
        if Path(self.data_folder).is_relative_to(path) or Path(path).stem.lower() == "manifest":
            return False
        return is_pseudonymised or self.has_unknown_word(strip_data_folder(path, self.data_folder))


def search_identifiers(videos: Sequence[Case], root: Path | str | None) -> Findings:
    """Search all cases of the data set at ``root``, which is the folder or table that the user gave."""
    data_folder = _find_data_folder(videos, root)
    case_ids = {video.case_id for video in videos}

    # 1. Search each case for the identifiers of its own patient.
    spellings = set[str]()
    leaking_ids = set[str]()
    leaking_cells = set[_Cell]()
    harmless_cells = set[_Cell]()
    identifying_cells = set[str]()
    cases_with_identifying_paths = set[str]()
    for video in videos:
        found = _search_case(video, data_folder)
        spellings.update(found.spellings)
        leaking_ids.update(found.leaking_ids)
        leaking_cells.update(found.leaking_cells)
        harmless_cells.update(found.harmless_cells)
        identifying_cells.update(cell for cell in found.identifying_cells if cell)
        if found.has_leaking_path:
            cases_with_identifying_paths.add(video.case_id)
    # A value that is harmless in any case stays: a patient may be called like a hospital or a diagnosis.
    leaking_cells -= harmless_cells
    identifying_cells.update(value for _, value in leaking_cells)

    # 2. Judge the remaining ids by those of the other cases.
    identifying_ids = _extend_to_related_ids(leaking_ids, videos, case_ids, spellings)

    # 3. Hide the paths that go with an identifying id, or name any patient. The words of the others are harmless.
    harmless_words = set[str]()
    for video in videos:
        files = _list_relative_paths(video, data_folder)
        if video.case_id in identifying_ids or any(_contains_spelling(file, spellings) for file in files):
            cases_with_identifying_paths.add(video.case_id)
        elif video.case_id not in cases_with_identifying_paths and not is_pseudonym(video.case_id):
            harmless_words |= list_naming_words(" ".join([video.case_id, *files]))

    return Findings(
        data_folder=data_folder,
        case_ids=case_ids,
        identifying_ids=identifying_ids,
        identifying_cells=identifying_cells,
        leaking_cells=leaking_cells,
        spellings=spellings,
        cases_with_identifying_paths=cases_with_identifying_paths,
        harmless_words=harmless_words,
        streams_per_folder=Counter(os.path.dirname(path) for video in videos for path in list_first_paths(video)),
    )


class _CaseFindings(NamedTuple):
    """Where one case contains the identifiers of its own patient.

    Attributes:
        identifying_cells: its values in identifying columns.
        harmless_cells: its cells in ordinary columns that contain no identifier.
        leaking_cells: the other cells in ordinary columns.
        leaking_ids: its ids that contain an identifier.
        has_leaking_path: whether one of its paths contains an identifier.
        spellings: its part of `Findings.spellings`.
    """

    identifying_cells: list[str]
    harmless_cells: Set[_Cell]
    leaking_cells: Set[_Cell] = frozenset()
    leaking_ids: Set[str] = frozenset()
    has_leaking_path: bool = False
    spellings: Set[str] = frozenset()


def _search_case(case: Case, data_folder: str) -> _CaseFindings:
    """Search the ids, paths and ordinary cells of a case for the identifiers of its own patient."""
    identifying_cells = list_identifying_cells(case)
    if not case.streams["video"].paths:  # packed data, such as a shard, were pseudonymised when they were written
        identifying_cells = [cell for cell in identifying_cells if not is_pseudonym(cell)]

    # The texts to search. An id that already is a pseudonym is skipped.
    all_ids = list_ids(case)
    searched_ids = [name for name in all_ids if name in identifying_cells or not is_pseudonym(name)]
    files = _list_relative_paths(case, data_folder)
    ordinary_cells = {(column, value) for column, value in case.metadata.items() if not is_identifying(column)}

    # The spellings to search for: those of the table, and those of the DICOM header that some text contains.
    table_spellings = set[str]().union(*map(list_spellings, identifying_cells))
    spellings = table_spellings
    has_numeric_id = any(map(str.isdigit, all_ids))
    if has_dicom_header(case) and (searched_ids or has_numeric_id):
        texts = [*all_ids, *searched_ids, *files, *sorted(value for _, value in ordinary_cells)]
        spellings = table_spellings | find_header_spellings(case, texts)
        # A record number of 16 digits looks like a pseudonym, and so was skipped above.
        searched_ids += [name for name in all_ids if name.lstrip("0") in spellings]
    if not spellings:
        return _CaseFindings(identifying_cells, harmless_cells=ordinary_cells)

    distinctive_spellings = set(filter(is_distinctive, spellings))
    leaking_ids = {name for name in searched_ids if select_repeated(spellings, name)}
    leaking_cells = {(column, value) for column, value in ordinary_cells if _leaks(value, distinctive_spellings)}
    spellings_in_names = (select_repeated(distinctive_spellings, name) for name in (*leaking_ids, *files))
    return _CaseFindings(
        identifying_cells,
        harmless_cells=ordinary_cells - leaking_cells,
        leaking_cells=leaking_cells,
        leaking_ids=leaking_ids,
        has_leaking_path=any(select_repeated(spellings, file) for file in files),
        spellings=(table_spellings & distinctive_spellings).union(*spellings_in_names),
    )


def _leaks(cell_value: str, spellings: set[str]) -> bool:
    """Whether a cell contains one of the spellings. A number may be a measurement, so only a long one counts."""
    found_spellings = select_repeated(spellings, cell_value)
    return any(not spelling.isdigit() or list_naming_words(spelling) for spelling in found_spellings)


def _extend_to_related_ids(
    leaking_ids: set[str], videos: Sequence[Case], case_ids: set[str], spellings: set[str]
) -> set[str]:
    """Return the ``leaking_ids``, and the further ids that probably identify a patient.

    1. An id contains the identifier of another case.
    2. Most ids of its field are identifying: if ``doe_1`` and ``roe_1`` are, ``poe_1`` is assumed to be too.
    3. Some case ids are identifying, and this case cannot be checked, because its identifying cell is blank.
    """
    identifying_ids = set(leaking_ids)
    for id_field in ID_FIELDS:
        field_ids = {getattr(video, id_field) for video in videos} - {""}
        original_ids = {name for name in field_ids if name in identifying_ids or not is_pseudonym(name)}
        identifying_ids |= {name for name in original_ids - identifying_ids if _contains_spelling(name, spellings)}
        if id_field != "case_id":  # a case without a known patient or study has its own id there
            original_ids -= case_ids
        are_most_identifying = 2 * len(original_ids & identifying_ids) > len(original_ids)
        if are_most_identifying:
            identifying_ids |= original_ids
    if not identifying_ids.isdisjoint(case_ids):
        ids_with_blank_cells = (video.case_id for video in videos if "" in list_identifying_cells(video))
        identifying_ids.update(name for name in ids_with_blank_cells if not is_pseudonym(name))
    return identifying_ids


def _contains_spelling(text: str, spellings: set[str]) -> bool:
    return bool(spellings) and not spellings.isdisjoint(list_phrases(text))


def _list_relative_paths(case: Case, data_folder: str) -> list[str]:
    return [strip_data_folder(path, data_folder) for path in list_first_paths(case)]


def strip_data_folder(path: str, data_folder: str) -> str:
    """Return a path without the folders that it shares with the data's: ``/data/doe/1.mp4`` → ``/doe/1.mp4``."""
    path = os.path.abspath(path)
    return path.removeprefix(_find_common_folder([path, data_folder]))


def _find_data_folder(videos: Sequence[Case], root: Path | str | None) -> str:
    """Return the folder of the data, or else the deepest one that holds all their files."""
    if isinstance(root, Path):
        return os.path.abspath(root if root.is_dir() else root.parent)
    paths = (os.path.abspath(path) for video in videos for path in list_first_paths(video))
    return _find_common_folder(set(map(os.path.dirname, paths)))


def _find_common_folder(paths: Iterable[str]) -> str:
    try:
        return os.path.commonpath(list(paths))
    except ValueError:  # there are none, or they lie on several drives
        return ""
