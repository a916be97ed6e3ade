"""Replace the identifiers that `search` has found, in cases and in the messages about them.

For example, if the case id ``doe_1`` has the pseudonym ``3f9c…``::

    before    Case doe_1 has 12 frames, but doe_1_mask.avi has 11.
    after     Case 3f9c… has 12 frames, but ... has 11.

A *naming word* could be a name or a record number, unlike a single letter or a counter.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from medvid.cohort.identifiers import is_identifying, list_naming_words, split_words
from medvid.cohort.identity.patient_ids import is_placeholder_id
from medvid.cohort.pseudonymisation.case_parts import ID_FIELDS, list_ids, list_image_names
from medvid.cohort.pseudonymisation.file_names import NAMED_IMAGES
from medvid.cohort.pseudonymisation.private_paths import hide_paths
from medvid.cohort.pseudonymisation.search import Findings, strip_data_folder
from medvid.cohort.pseudonymisation.text_spans import list_last_words, replace_phrases
from medvid_core.data.cases import Case, replace_fields
from medvid_core.remarks import Note, has_code

_FILE_NAME = re.compile(
    r"""
    (?<![^\s,:;()'"])    # the start of a token
    [^\s,:;()'"<>]*
    \w[./\\_^]\w         # two words, joined by a dot, a slash, _ or ^
    [^\s,:;()'"<>]*
    """,
    re.VERBOSE,
)
"""A token of a message that may be a file name, such as ``doe.mp4``, ``videos/doe`` or ``DOE^JANE``."""

_SETTING_OR_COLUMN = re.compile(r"(dataset|split|train)\.\w+(=|\.?$)|[a-z]+_id\.?$")
"""Tokens such as ``split.seed`` and ``group_id``, which match `_FILE_NAME` but are never hidden."""


@dataclass(frozen=True)
class Pseudonymiser:
    """Replaces the identifiers that a search has found, in cases, notes and messages.

    Attributes:
        findings: what has to be hidden.
        new_ids: id → its replacement.
        new_cells: cell value → its replacement.
        case_ids: the ids of all cases, including the skipped ones.
    """

    findings: Findings
    new_ids: Mapping[str, str]
    new_cells: Mapping[str, str]
    case_ids: set[str]

    @cached_property
    def _last_words(self) -> set[str]:
        return list_last_words([*self.new_ids, *self.new_cells])

    def pseudonymise_case(self, case: Case) -> Case:
        """Replace a case's ids and cells, and note if the name of one of its images identifies a patient."""
        notes = (*case.notes, NAMED_IMAGES) if self._has_named_images(case) else case.notes
        old_ids = {id_field: getattr(case, id_field) for id_field in ID_FIELDS}
        id_fields = {id_field: self.new_ids.get(old_id, old_id) for id_field, old_id in old_ids.items()}
        metadata = {column: self._pseudonymise_cell(case, column, cell) for column, cell in case.metadata.items()}
        clips = tuple(map(self.pseudonymise_case, case.clips))
        return replace_fields(case, notes=notes, **id_fields, metadata=metadata, clips=clips)

    def pseudonymise_note(self, note: Note) -> Note:
        """Replace the paths, ids and cells that a note quotes."""
        if isinstance(note, str):
            return self.pseudonymise_text(note)
        cases = tuple(self.new_ids.get(case_id) or self.pseudonymise_text(case_id) for case_id in note.cases)
        return replace(note, text=self.pseudonymise_text(note.text), cases=cases)

    def pseudonymise_text(self, text: str) -> str:
        """Replace the paths, ids and cells in a message, and keep its ordinary words and its counts."""
        text = replace_phrases(hide_paths(text), self._pseudonymise_phrase, self._last_words)
        return _FILE_NAME.sub(self._hide_file_name, text)

    def _pseudonymise_phrase(self, phrase: str, is_quoted: bool) -> str | None:
        """Return the replacement of some words of a message; None to keep them.

        A quoted phrase is also hidden if it is another spelling of an identifier, such as ``'JANE-DOE'``. An unquoted
        one is kept if it could be ordinary text.
        """
        replacement = self.new_ids.get(phrase) or self.new_cells.get(phrase)
        if is_quoted:
            normalised_phrase = "".join(split_words(phrase)).lstrip("0")
            is_identifier_variant = normalised_phrase in self.findings.spellings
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
        name = strip_data_folder(token, self.findings.data_folder) if os.path.isabs(token) else token
        is_private = not _SETTING_OR_COLUMN.match(name) and self.findings.contains_identifier(name)
        return "..." if is_private else token

    def _pseudonymise_cell(self, case: Case, column: str, cell: str) -> str:
        if is_identifying(column):
            # a pseudonym of "unknown" would pass for the id of one patient when a copy of the data is read
            return "" if is_placeholder_id(cell) else self.new_cells.get(cell, cell)
        if (column, cell) in self.findings.leaking_cells:
            return self.new_cells[cell]
        repeats_replaced_id = cell in self.new_ids and cell in list_ids(case)
        if repeats_replaced_id and list_naming_words(cell):  # a counter or a single letter stays
            return self.new_ids[cell]
        return cell

    def _has_named_images(self, case: Case) -> bool:
        """Whether the file names of a case's frames may identify its patient, and the case has no such note yet."""
        images = list_image_names(case)
        if not images or has_code(case.notes, NAMED_IMAGES.code):
            return False
        if any(map(self.findings.contains_identifier, images)):
            return True
        # An id that is replaced although it has no known identifier may be the name in an unrecognised spelling.
        may_id_be_unknown_name = case.case_id in self.new_ids and not self.findings.contains_identifier(case.case_id)
        if not may_id_be_unknown_name:
            return False
        id_words = list_naming_words(case.case_id)
        last_part_of_id = Path(case.case_id).name
        return any(image == last_part_of_id or id_words & list_naming_words(image) for image in images)
