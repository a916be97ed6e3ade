"""Pseudonymisation of a data set: replace patient identifiers, and the ids and paths that contain them.

Identifiers are names, record numbers and birth dates. `medvid.cohort.identifiers` takes them from file headers and from
*identifying columns* such as ``patient_name``. A pseudonym is a keyed hash (`medvid.cohort.pseudonyms`). For example::

    field                  before            after
    case id                doe_jane_1        a pseudonym, since it repeats the name
    column patient_name    Jane Doe          a pseudonym
    column comment         call Mrs Doe      a pseudonym, since it repeats the name
    column diagnosis       cyst              cyst
    the path, in errors    doe_jane_1.mp4    <the case's pseudonym/video>

It takes two steps: `_IdentifierSearch` finds what has to be replaced, and `_Pseudonymiser` replaces it. No file is
changed. Which cases belong to one patient is decided earlier, on the original values, by `medvid.cohort.identity`.
"""

import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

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
    split_words,
)
from medvid.cohort.identity.patient_ids import is_placeholder_id
from medvid.cohort.private_paths import (
    find_paths,
    hide_paths,
    list_last_words,
    mark_private,
    mark_public,
    replace_phrases,
)
from medvid.cohort.pseudonyms import is_pseudonym, pseudonym, pseudonyms
from medvid_core.data.cases import Case, Index, replace_fields
from medvid_core.remarks import Note, Remark, has_code

ID_FIELDS = ("case_id", "group_id", "listed_group", "study_id")
"""The fields of a `Case` that identify it, its patient and its study in outputs."""

_FILE_NAME = re.compile(r"""(?<![^\s,:;()'"])[^\s,:;()'"<>]*\w[./\\_^]\w[^\s,:;()'"<>]*""")
"""A token of a message that may be a file name: its words are joined by a dot, a slash, ``_`` or ``^``."""
_SETTING_OR_COLUMN = re.compile(r"(dataset|split|train)\.\w+(=|\.?$)|[a-z]+_id\.?$")
"""Tokens such as ``split.seed`` and ``group_id``, which match `_FILE_NAME` but are never hidden."""
_NON_DICOM_EXTENSION = re.compile(r"\.(?!dcm|dicom|ima)[a-z]\w*$")
_NAMED_IMAGES = Remark(
    "note", "The names of the images identify the patient, so predicted masks are named by number.", code="named_images"
)


def pseudonymise_id(given_id: str) -> str:
    """Return the pseudonym of an id. A patient's number gets the same one as in a DICOM header without an issuer."""
    return pseudonym("patient", given_id)


def has_identifiers(index: Index) -> bool:
    """Whether some case has a DICOM header or an identifying column."""
    videos = () if index.synthetic else _list_videos(index)
    return any(has_dicom_header(video) or list_identifying_cells(video) for video in videos)


def pseudonymise_index(
    index: Index,
    root: Path | str | None = None,
    always_shown: Set[str] = frozenset(),
    always_hidden: Set[str] = frozenset(),
) -> Index:
    """Return the index with a pseudonym for everything that identifies a patient. ``paths`` maps these to their files.

    As a side effect, later error messages refer to the files of such cases by case id: see
    `medvid.cohort.private_paths`.

    Args:
        index: the data as their layout lists them.
        root: the folder or table that the user gave. Its own name is not pseudonymised.
        always_shown: the pseudonyms of ids that must stay unchanged, because other results show the original id.
        always_hidden: the pseudonyms of ids that must be replaced, because other results show the pseudonym.
    """
    if not has_identifiers(index):
        return index
    videos = _list_videos(index)
    search = _IdentifierSearch.run(videos, _find_data_folder(videos, root))
    new_ids = _make_pseudonyms(search.ids | _select_skipped_ids(index.skipped, search))  # id → its pseudonym
    if always_hidden:
        all_pseudonyms = _make_pseudonyms(_collect_ids(index))
        new_ids |= {old_id: new_id for old_id, new_id in all_pseudonyms.items() if new_id in always_hidden}
    new_ids = {old_id: new_id for old_id, new_id in new_ids.items() if new_id not in always_shown}
    paths = _register_private_paths(index, videos, search, new_ids)
    pseudonymiser = _Pseudonymiser(search, new_ids, _make_pseudonyms(search.cells), {*index.skipped, *search.case_ids})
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


def _register_private_paths(
    index: Index, videos: Sequence[Case], search: _IdentifierSearch, new_ids: Mapping[str, str]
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
        if is_pseudonym(case_id) or video.case_id in search.cases_with_identifying_paths:
            mark_private(_label_files(video, case_id, search))
    for old_id, reason in index.skipped.items():  # the files of a skipped case are known only from its error message
        case_id = new_ids.get(old_id, old_id)
        files = [file for file in find_paths(reason) if search.may_name_patient(file, is_pseudonym(case_id))]
        if files:
            mark_private(dict.fromkeys(files, f"<{case_id}/file>"))
            paths[case_id] = index.paths.get(case_id) or os.path.abspath(files[0])
    return paths


def pseudonymise_consistently(other_index: Index, index: Index, root: Path | str | None = None) -> Index:
    """Pseudonymise another index of the same data. An id that both have gets a pseudonym in both, or in neither."""
    if not has_identifiers(other_index):
        return other_index
    ids = _collect_ids(index)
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
    search = _IdentifierSearch.run(videos, _find_data_folder(videos, root))
    has_identifying_case_ids = search.has_identifying_case_ids()
    id_labels = dict[str, str]()
    cell_labels = dict[str, str]()
    file_labels = dict[str, str]()
    for key, case in cases_by_label.items():
        label = f"<{key}>"
        for case_or_group_id in _list_ids(case):
            if case_or_group_id in search.ids:
                id_labels.setdefault(case_or_group_id, label)
        for cell in case.metadata.values():
            if cell in search.cells:
                cell_labels.setdefault(cell, label)
        if has_identifying_case_ids:  # the header of this case may be unreadable, so all are treated alike
            id_labels[case.case_id] = label
        if search.cases_with_identifying_paths:
            file_labels |= {os.path.abspath(path): name for path, name in _label_files(case, key, search).items()}
    pseudonymiser = _Pseudonymiser(search, id_labels, cell_labels, search.case_ids)
    return pseudonymiser.pseudonymise_text(hide_paths(text, file_labels))


def reveal_paths(index: Index) -> Index:
    """Return the index unchanged, and let error messages show its paths again if an earlier call has hidden them."""
    mark_public(path for video in _list_videos(index) for source in video.streams.values() for path in source.paths)
    mark_public(path for reason in index.skipped.values() for path in find_paths(reason))
    return index


def name_frames(case: Case) -> list[str]:
    """Return the names for a case's masks: those of its image files if they are unique and safe, else frame numbers."""
    names = [] if has_code(case.notes, _NAMED_IMAGES.code) else _list_image_names(case)
    return names if len({name.lower() for name in names}) == case.frames else number_frames(case.frames)


def number_frames(count: int) -> list[str]:
    """Return zero-padded frame numbers, the names of masks that are not named after images."""
    return [f"{frame:05d}" for frame in range(count)]


def may_name_files(videos: Sequence[Case], files: Iterable[str]) -> bool:
    """Whether a report may show the names of further files.

    It may if the case ids already show file names, and there is no sign of identifiers: no DICOM file, study UID or
    identifying column.
    """
    are_all_non_dicom = all(_NON_DICOM_EXTENSION.search(file.lower()) for file in files)
    return are_all_non_dicom and all(map(_is_openly_named_after_file, videos))


def _is_openly_named_after_file(video: Case) -> bool:
    """Whether a case's id is taken from its path, and it has neither a study UID nor an identifying column."""
    first_path = "".join(video.streams["video"].paths[:1])
    is_named_after_file = video.case_id.split("/")[0] in first_path
    return is_named_after_file and not (video.study_uid or list_identifying_cells(video))


@dataclass
class _IdentifierSearch:
    """The ids, table cells and paths of a data set that contain a patient identifier.

    A *spelling* is an identifier without case, accents and separators, or one of its words: ``Doe, Jane`` has the
    spellings ``doejane``, ``janedoe``, ``doe`` and ``jane``. It is *distinctive* if it is too long to occur by chance.

    `run` fills the attributes in three passes over the cases:

    1. `_search_case`: which ids, paths and cells of a case repeat its own patient's identifiers?
    2. `_add_related_ids`: which further ids must be replaced, judging by those of the other cases?
    3. `_classify_paths`: which paths must be hidden, and which words are harmless?

    Attributes:
        folder: the absolute path of the data. Only path components below it are searched.
        case_ids: the ids of all cases.
        ids: the case, patient and study ids that get pseudonyms.
        cells: the cell values that get pseudonyms, in any column.
        repeating_cells: (column, value) of the cells that contain an identifier outside the identifying columns.
        spellings: the distinctive spellings of all identifying cells, and of the DICOM tags found in an id or path.
        cases_with_identifying_paths: the ids of the cases whose paths contain an identifier.
        harmless_words: the words in the ids and paths of all other cases.
        folder_counts: by folder, the number of sources whose first file is in it.
    """

    folder: str
    case_ids: set[str]
    ids: set[str] = field(default_factory=set)
    cells: set[str] = field(default_factory=set)
    repeating_cells: set[tuple[str, str]] = field(default_factory=set)
    spellings: set[str] = field(default_factory=set)
    cases_with_identifying_paths: set[str] = field(default_factory=set)
    harmless_words: set[str] = field(default_factory=set)
    folder_counts: Counter[str] = field(default_factory=Counter)

    @classmethod
    def run(cls, videos: Sequence[Case], folder: str) -> _IdentifierSearch:
        """Search each case for its own patient's identifiers, then extend the findings to the other cases."""
        search = cls(folder, {video.case_id for video in videos})
        harmless_cells = set[tuple[str, str]]()
        for video in videos:
            harmless_cells |= search._search_case(video)
        # A value that is harmless in any case stays: a patient may be called like a hospital or a diagnosis.
        search.repeating_cells -= harmless_cells
        search.cells.update(cell for _, cell in search.repeating_cells)
        search._add_related_ids(videos)
        for video in videos:
            search._classify_paths(video)
        return search

    def has_identifying_case_ids(self) -> bool:
        """Whether any case id gets a pseudonym."""
        return not self.ids.isdisjoint(self.case_ids)

    def contains_identifier(self, text: str) -> bool:
        """Whether a text contains an identifier that was found in any case."""
        return bool(self.spellings) and not self.spellings.isdisjoint(list_phrases(text))

    def has_unknown_word(self, text: str) -> bool:
        """Whether a text has a word outside ``harmless_words``, which may be the name of an unknown patient."""
        return not list_naming_words(text) <= self.harmless_words

    def may_name_patient(self, path: str, is_pseudonymised: bool) -> bool:
        """Whether a path in the error of an unreadable case must be hidden. The data folder and manifest never are."""
        path = os.path.abspath(path)
        if Path(self.folder).is_relative_to(path) or Path(path).stem.lower() == "manifest":
            return False
        return is_pseudonymised or self.has_unknown_word(self.make_relative(path))

    def _search_case(self, case: Case) -> set[tuple[str, str]]:
        """Record where a case repeats its identifiers. Return (column, value) of its cells that are free of them."""
        identifying_cells = list_identifying_cells(case)
        if not case.streams["video"].paths:  # packed data, such as a shard, were pseudonymised when they were written
            identifying_cells = [cell for cell in identifying_cells if not is_pseudonym(cell)]

        # The texts to search.
        all_ids = _list_ids(case)
        ids = [name for name in all_ids if name in identifying_cells or not is_pseudonym(name)]
        files = self._list_files(case)
        other_cells = {(column, cell) for column, cell in case.metadata.items() if not is_identifying(column)}
        searched_texts = [*ids, *files, *sorted(cell for _, cell in other_cells)]

        # The identifiers to search for: those of the table, and those of the DICOM header that a text repeats.
        spellings = set[str]().union(*map(list_spellings, identifying_cells))
        self.spellings.update(filter(is_distinctive, spellings))
        has_numeric_id = any(map(str.isdigit, all_ids))
        if has_dicom_header(case) and (ids or has_numeric_id):
            spellings |= find_header_spellings(case, [*all_ids, *searched_texts])
            # A record number of 16 digits looks like a pseudonym, and so is not yet among the ids.
            ids += [name for name in all_ids if name.lstrip("0") in spellings]
        self.cells.update(filter(None, identifying_cells))
        if not spellings:
            return other_cells

        self._record_identifying_names(case.case_id, ids, files, spellings)
        repeating_cells = _select_repeating_cells(other_cells, spellings)
        self.repeating_cells |= repeating_cells
        return other_cells - repeating_cells

    def _record_identifying_names(self, case_id: str, ids: list[str], files: list[str], spellings: set[str]) -> None:
        """Record the ids and files of a case that repeat a spelling, as ``doe_1.mp4`` repeats ``doe``."""
        identifying_ids = {name for name in ids if select_repeated(spellings, name)}
        self.ids |= identifying_ids
        if any(select_repeated(spellings, file) for file in files):
            self.cases_with_identifying_paths.add(case_id)
        distinctive_spellings = set(filter(is_distinctive, spellings))
        for name in (*identifying_ids, *files):
            self.spellings |= select_repeated(distinctive_spellings, name)

    def _add_related_ids(self, videos: Sequence[Case]) -> None:
        """Add the ids that probably identify a patient, although `_search_case` has found no identifier in them.

        - An id contains the identifier of another case.
        - Most ids of its field are identifying: if ``doe_1`` and ``roe_1`` are, ``poe_1`` is assumed to be too.
        - Some case ids are identifying, and this case cannot be checked, because its identifying cell is blank.
        """
        for id_field in ID_FIELDS:
            field_ids = {getattr(video, id_field) for video in videos} - {""}
            original_ids = {name for name in field_ids if name in self.ids or not is_pseudonym(name)}
            self.ids.update(filter(self.contains_identifier, original_ids - self.ids))
            if id_field != "case_id":  # a case without a known patient or study has its own id there
                original_ids -= self.case_ids
            are_most_identifying = 2 * len(original_ids & self.ids) > len(original_ids)
            if are_most_identifying:  # assume that the others are too
                self.ids |= original_ids
        if self.has_identifying_case_ids():
            ids_with_blank_cells = (video.case_id for video in videos if "" in list_identifying_cells(video))
            self.ids.update(name for name in ids_with_blank_cells if not is_pseudonym(name))

    def _classify_paths(self, case: Case) -> None:
        """Record whether a case's paths identify a patient, or else that their words are harmless."""
        files = self._list_files(case)
        if case.case_id in self.ids or any(map(self.contains_identifier, files)):
            self.cases_with_identifying_paths.add(case.case_id)
        elif case.case_id not in self.cases_with_identifying_paths and not is_pseudonym(case.case_id):
            self.harmless_words |= list_naming_words(" ".join([case.case_id, *files]))
        self.folder_counts.update(os.path.dirname(path) for path in _list_first_paths(case))

    def _list_files(self, case: Case) -> list[str]:
        return [self.make_relative(path) for path in _list_first_paths(case)]

    def make_relative(self, path: str) -> str:
        """Return a path without the data's folder, and without the folders that it shares with that."""
        path = os.path.abspath(path)
        return path.removeprefix(_find_common_folder([path, self.folder]))


@dataclass(frozen=True)
class _Pseudonymiser:
    """Replaces the identifiers that a search has found, in cases, notes and messages.

    Attributes:
        search: the result of the search.
        ids: id → its pseudonym.
        cells: cell value → its pseudonym.
        case_ids: the ids of all cases, including the skipped ones.
    """

    search: _IdentifierSearch
    ids: Mapping[str, str]
    cells: Mapping[str, str]
    case_ids: set[str]

    @cached_property
    def _last_words(self) -> set[str]:
        return list_last_words([*self.ids, *self.cells])

    def pseudonymise_case(self, case: Case) -> Case:
        """Replace a case's ids and cells, and note if the name of one of its images identifies a patient."""
        notes = (*case.notes, _NAMED_IMAGES) if self._has_named_images(case) else case.notes
        old_ids = {id_field: getattr(case, id_field) for id_field in ID_FIELDS}
        new_ids = {id_field: self.ids.get(old_id, old_id) for id_field, old_id in old_ids.items()}
        metadata = {column: self._pseudonymise_cell(case, column, cell) for column, cell in case.metadata.items()}
        clips = tuple(map(self.pseudonymise_case, case.clips))
        return replace_fields(case, notes=notes, **new_ids, metadata=metadata, clips=clips)

    def pseudonymise_note(self, note: Note) -> Note:
        """Replace the paths, ids and cells that a note quotes."""
        if isinstance(note, str):
            return self.pseudonymise_text(note)
        cases = tuple(self.ids.get(case_id) or self.pseudonymise_text(case_id) for case_id in note.cases)
        return replace(note, text=self.pseudonymise_text(note.text), cases=cases)

    def pseudonymise_text(self, text: str) -> str:
        """Replace the paths, ids and cells in a message, and keep its ordinary words and its counts."""
        text = replace_phrases(hide_paths(text), self._pseudonymise_phrase, self._last_words)
        return _FILE_NAME.sub(self._hide_file_name, text)

    def _pseudonymise_phrase(self, phrase: str, is_quoted: bool) -> str | None:
        """Return the replacement of an id or cell value; None if it could also be a count or an ordinary word."""
        replacement = self.ids.get(phrase) or self.cells.get(phrase)
        if is_quoted:
            normalised_phrase = "".join(split_words(phrase)).lstrip("0")
            is_identifier_variant = normalised_phrase in self.search.spellings
            return replacement or ("..." if is_identifier_variant else None)
        if replacement and self._may_be_ordinary_text(phrase):
            return None
        return replacement

    def _may_be_ordinary_text(self, phrase: str) -> bool:
        """Whether a phrase may be ordinary text: a count below 1000, punctuation, or a word.

        If the phrase is a case id, only a single letter counts as a word: the id ``a`` stays, and ``doe`` is replaced.
        """
        is_count = re.fullmatch(r"[1-9]\d{0,2}|0", phrase)
        is_word = re.fullmatch("[A-Za-z]" if phrase in self.case_ids else "[A-Za-z]+", phrase)
        is_punctuation = not any(map(str.isalnum, phrase))
        return bool(is_count or is_word or is_punctuation)

    def _hide_file_name(self, match: re.Match[str]) -> str:
        """Return ``...`` for a match of `_FILE_NAME` that contains an identifier, and otherwise the match."""
        token = match[0]
        name = self.search.make_relative(token) if os.path.isabs(token) else token
        is_private = not _SETTING_OR_COLUMN.match(name) and self.search.contains_identifier(name)
        return "..." if is_private else token

    def _pseudonymise_cell(self, case: Case, column: str, cell: str) -> str:
        if is_identifying(column):
            # a pseudonym of "unknown" would pass for the id of one patient when a copy of the data is read
            return "" if is_placeholder_id(cell) else self.cells.get(cell, cell)
        if (column, cell) in self.search.repeating_cells:
            return self.cells[cell]
        is_replaced_id = cell in self.ids and cell in _list_ids(case)  # the column repeats one of the case's ids
        return self.ids[cell] if is_replaced_id and list_naming_words(cell) else cell

    def _has_named_images(self, case: Case) -> bool:
        """Whether the file names of a case's frames may identify its patient, and the case has no such note yet."""
        images = _list_image_names(case)
        if not images or has_code(case.notes, _NAMED_IMAGES.code):
            return False
        if any(map(self.search.contains_identifier, images)):
            return True
        if case.case_id not in self.ids or self.search.contains_identifier(case.case_id):
            return False
        words = list_naming_words(case.case_id)  # these may be the patient's name in an unrecognised spelling
        name = Path(case.case_id).name
        return any(image == name or words & list_naming_words(image) for image in images)


def _select_repeating_cells(cells: set[tuple[str, str]], spellings: set[str]) -> set[tuple[str, str]]:
    """Return (column, value) of the cells that repeat a distinctive spelling, such as ``call Jane Doe``."""
    distinctive_spellings = set(filter(is_distinctive, spellings))
    return {(column, cell) for column, cell in cells if _repeats_in_cell(distinctive_spellings, cell)}


def _repeats_in_cell(identifier_spellings: set[str], cell: str) -> bool:
    """Whether a cell repeats an identifier. A number may be a measurement, so only a long one counts."""
    return any(
        not spelling.isdigit() or list_naming_words(spelling)
        for spelling in select_repeated(identifier_spellings, cell)
    )


def _select_skipped_ids(skipped: Iterable[str], search: _IdentifierSearch) -> set[str]:
    """Return the ids of the unreadable cases that get pseudonyms. Their patients' identifiers could not be read."""
    names = {name for name in skipped if name not in search.case_ids and not is_pseudonym(name)}
    return names if search.has_identifying_case_ids() else set(filter(search.has_unknown_word, names))


def _make_pseudonyms(names: set[str]) -> dict[str, str]:
    return dict(zip(names, pseudonyms("patient", names), strict=True))


def _label_files(case: Case, case_id: str, search: _IdentifierSearch) -> dict[str, str]:
    """Return path → label in error messages, for a case's files and for folders that contain only its frames."""
    labels = {}
    for stream, source in case.streams.items():
        if len(source.paths) == 1:
            labels[source.paths[0]] = f"<{case_id}/{stream}>"
            continue
        for frame, path in enumerate(source.paths):
            if path:
                labels.setdefault(path, f"<{case_id}/{stream}/{frame}>")
        folder = os.path.dirname(next(filter(None, source.paths), ""))
        is_own_folder = search.folder_counts[folder] <= len(case.streams)
        if is_own_folder and search.may_name_patient(folder, is_pseudonymised=True):
            labels[folder] = f"<{case_id}/{stream}>"
    return labels


def _find_data_folder(videos: Sequence[Case], root: Path | str | None) -> str:
    """Return the folder of the data, or else the deepest one that holds all their files."""
    if isinstance(root, Path):
        return os.path.abspath(root if root.is_dir() else root.parent)
    paths = (os.path.abspath(path) for video in videos for path in _list_first_paths(video))
    return _find_common_folder(set(map(os.path.dirname, paths)))


def _find_common_folder(paths: Iterable[str]) -> str:
    try:
        return os.path.commonpath(list(paths))
    except ValueError:  # there are none, or they lie on several drives
        return ""


def _list_videos(index: Index) -> list[Case]:
    """Return all cases, labelled or not. A case that stands for a study is followed by the cases of its videos."""
    return [video for case in (*index.cases, *index.unlabelled) for video in (case, *case.clips)]


def _collect_ids(index: Index) -> set[str]:
    """Return all case, patient and study ids of an index, with those of the skipped cases."""
    return {*index.skipped, *(name for video in _list_videos(index) for name in _list_ids(video))}


def _list_ids(case: Case) -> list[str]:
    return [name for id_field in ID_FIELDS if (name := getattr(case, id_field))]


def _list_first_paths(case: Case) -> list[str]:
    """Return the first file of each stream that has any."""
    return [path for source in case.streams.values() if (path := next(filter(None, source.paths), ""))]


def _list_image_names(case: Case) -> list[str]:
    """Return the file names of a case's images without extensions; empty if the video is not a series of images."""
    source = case.streams["video"]
    return [Path(path).stem for path in source.paths] if source.reader == "frames" else []
