"""Whose recordings are these? Decided by the content of files, not by their names.

Exact copies of a recording have one fingerprint, whatever their names, titles and headers say. Cases belong to one
patient if they share a recording or a near copy of it, a DICOM study, or an identifier in a header or a column.
"""

import dataclasses
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from medvid.cohort.copies import sketch_cases
from medvid.cohort.header_aliases import TRAIT, list_ids, pair_across_issuers
from medvid.cohort.identifiers import has_dicom_header, list_identifying_cells
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recordings import is_blank, video_fingerprint
from medvid.cohort.subjects import find_copied_cases
from medvid.runs.flaws import Flaw
from medvid_core.data.cases import Case, Index, replace_fields
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import Remark, as_remark, has_code

MOST_SPELLINGS = 3
"""More patient ids in one study are not spellings of one id: an anonymiser has written the same study everywhere."""

_PORTIONS = 256
_FEWEST_PATIENTS = 3  # for training, validation and test
_BY_STUDY = (
    "the PatientID is a placeholder, such as ANONYMOUS: each study counts as a patient, so one who came twice may be "
    "on both sides of a split. Name the patients in the column group_id of a manifest"
)

_PATIENT_COLUMN = re.compile(
    r"(patient|subject|participant|person|pat|subj|animal|paciente|patienten)(id|no|nr|num|number|nummer|code|name|key"
    r"|identifier)?|(medicalrecord|hospital|nhs|chart)number|pid|ptid|usubjid|recordid|idpatient|pseudonym|empi|eid"
    r"|.*(patient|subject|participant|proband|volunteer|donor|mouse|individual)(anon|study|unique|hashed)?"
    r"(id|uid|no|nr|num|number|code|hash|pseudonym|initials)|.*mrn|proband|volunteer|pt|anonid"
    r"|(anon|anonymi[sz]ed|pseudo)(patient|subject)"
)
_NOBODY = re.compile(
    r"(anon(ym(ous|i[sz]ed)?)?|deidentified|unknown|unk|removed|redacted|missing|none|null|nan?|nd|tbd|pending|dummy"
    r"|not(available|applicable|known|recorded)|yes|no|true|false|ref|value|x{3,})?(patient)?(id)?"
)
"""What people, spreadsheets and anonymisers write in place of an identifier."""


def names_patients(column: str) -> bool:
    """Whether a column is named like one of patients: ``MRN``, ``Patient ID``, ``anon_subject_no``."""
    return bool(_PATIENT_COLUMN.fullmatch(keep_letters(column)))


def names_nobody(cell: str) -> bool:
    """Whether a cell of a patient column says that the patient is unknown, so that it joins no cases."""
    return bool(_NOBODY.fullmatch(keep_letters(cell)))


def names_its_patient(case: Case) -> bool:
    """Whether the group of a case is a patient's id, and neither the case's own name nor a placeholder."""
    return case.group_id != case.case_id and not has_code(case.notes, CineInfo.PLACEHOLDER)


def keep_letters(text: str) -> str:
    """Return the letters and digits of a text, in lower case."""
    return "".join(filter(str.isalnum, text.casefold()))


def identify(index: Index) -> Index:
    """Return the data set with the fingerprint of every recording, and each patient under one group."""
    with ThreadPoolExecutor() as pool:  # files may be remote; copies bring their fingerprints, and may be millions
        each = map if all(case.recording for case in index.cases) else pool.map
        size = 1 + len(index.cases) // _PORTIONS  # handing a case to a thread takes longer than recalling it
        portions = (index.cases[start : start + size] for start in range(0, len(index.cases), size))
        found = [key for keys in each(lambda cases: list(map(video_fingerprint, cases)), portions) for key in keys]
    count, notes = Counter(found), index.notes
    commonest, most = count.most_common(1)[0] if found else ("", 0)
    nearly_all_alike = 2 * most > len(found) > 2 and len(count) <= 2
    if commonest and nearly_all_alike and all(case.split is None for case in index.cases):
        # as one patient, they would leave too few patients to divide, as in data made up for trials
        count[commonest] = 0
        note = f"{most} of {len(found)} cases hold the same recording: the result says nothing about others"
        notes = (*notes, Flaw.UNKNOWN_PATIENTS.mark(note))
    cases, doubtful = [], {key: number for key, number in count.items() if number != 1}
    for case, key in zip(index.cases, found, strict=True):
        recording = "" if key in doubtful and (not doubtful[key] or is_blank(case)) else key
        cases.append(case if case.recording == recording else replace_fields(case, recording=recording))
    index = dataclasses.replace(index, cases=tuple(cases), notes=notes)
    index = _add_aliases(_without_false_patients(_without_false_studies(index)))
    exact_copies = _pair_up([case for case in index.cases if case.recording in doubtful], lambda case: [case.recording])
    index = _join(index, exact_copies, "are the same recording")
    index = _join(index, _pair_up(index.cases, lambda case: [case.study_uid]), "are of the same study")
    listed = index.cases
    index = _join(index, _pair_up(listed, list_ids), "have the same patient identifier")
    index = _join(index, pair_across_issuers(index.cases), "have the same PatientID, with and without an issuer")
    index = _join_near_copies(index)
    if index.cases is listed:
        return index
    cases = [
        now if now.group_id == then.group_id else replace_fields(now, listed_group=then.listed_group or then.group_id)
        for now, then in zip(index.cases, listed, strict=True)
    ]
    return dataclasses.replace(index, cases=tuple(cases))


def restore_listed_groups(cases: Iterable[Case]) -> tuple[Case, ...]:
    """Return cases with the groups by which releases up to 0.8.0 know them: not joined by aliases or near copies."""
    return tuple(replace_fields(case, group_id=case.listed_group) if case.listed_group else case for case in cases)


def may_depend_on_key(cases: Sequence[Case]) -> bool:
    """Whether ids that look like pseudonyms may be some. In data without identifiers, they are the user's own codes."""
    videos = (video for case in cases for video in (case, *case.clips))
    return any(is_pseudonym(case.case_id) or is_pseudonym(case.group_id) for case in cases) and any(
        video.study_uid or has_dicom_header(video) or list_identifying_cells(video) for video in videos
    )


def name_cases_stably(cases: Sequence[Case]) -> list[str]:
    """Return a name for each case that is the same with every key, as splits must be. It reaches no output.

    A pseudonym is replaced by the case's recording, which shards keep too, or by its index if that is unknown.
    """
    if not may_depend_on_key(cases):
        return [case.case_id for case in cases]
    return [
        (case.recording or f"~{index:012d}") if is_pseudonym(case.case_id) else case.case_id
        for index, case in enumerate(cases)
    ]


def name_groups_stably(cases: Sequence[Case]) -> list[str]:
    """Return each case's group. A pseudonym is replaced by the least stable name of the patient's cases."""
    if not may_depend_on_key(cases):
        return [case.group_id for case in cases]
    least: dict[str, str] = {}
    for case, name in zip(cases, name_cases_stably(cases), strict=True):
        least[case.group_id] = min(name, least.get(case.group_id, name))
    return ["~" + least[case.group_id] if is_pseudonym(case.group_id) else case.group_id for case in cases]


def _without_false_studies(index: Index) -> Index:
    """Forget a study that an anonymiser has written into the recordings of many patients."""
    patients: dict[str, set[str]] = {}
    for case in index.cases:
        if case.study_uid and case.group_id != case.case_id:
            patients.setdefault(case.study_uid, set()).add(case.group_id)
    false = {study: len(groups) for study, groups in patients.items() if len(groups) > MOST_SPELLINGS}
    if not false:
        return index
    cases = tuple(replace_fields(case, study_uid="") if case.study_uid in false else case for case in index.cases)
    told = f"{max(false.values())} patients have the same StudyInstanceUID, which is not taken for one study"
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, Remark("note", told)))


def _without_false_patients(index: Index) -> Index:
    """Take each study for a patient if a placeholder for their ids leaves too few patients to divide.

    Otherwise all who have the placeholder stay one patient, which keeps every one of them on one side of a split.
    """
    patients: set[str] = set()
    for case in index.cases:
        patients.add(case.group_id)
        if len(patients) >= _FEWEST_PATIENTS:
            return index
    cases, firsts = [], dict[object, str]()
    for case in index.cases:
        if has_code(case.notes, CineInfo.PLACEHOLDER):
            paths = case.streams["video"].paths
            files = os.path.commonpath(paths) if paths else case.case_id  # the slices of a stack share it
            notes = tuple(_BY_STUDY if as_remark(note).code == CineInfo.PLACEHOLDER else note for note in case.notes)
            group = firsts.setdefault(case.study_uid or files, case.case_id)
            case = dataclasses.replace(case, group_id=group, notes=notes)
        cases.append(case)
    return dataclasses.replace(index, cases=tuple(cases))


def _add_aliases(index: Index) -> Index:
    """Add the cells of patient columns to the aliases, and drop the aliases that an anonymiser has given to most.

    The data set's own name for a patient is an alias too, so that a run recognises it in a column of other data.
    """
    columns = sorted(filter(names_patients, set[str]().union(*(case.metadata for case in index.cases))))
    is_named = any(case.group_id != case.case_id for case in index.cases)
    aliases = [_list_aliases(case, columns, is_named) for case in index.cases]
    groups: dict[str, set[str]] = {}
    for case, own in zip(index.cases, aliases, strict=True):
        for alias in own:
            if is_named or alias in case.aliases:
                groups.setdefault(alias, set()).add(case.group_id)
    patients = len({case.group_id for case in index.cases})
    most = max(1, min(patients - 1, max(MOST_SPELLINGS, patients // 2)))
    most_with_trait = min(most, MOST_SPELLINGS)
    false = {
        alias for alias, own in groups.items() if len(own) > (most_with_trait if alias.startswith(TRAIT) else most)
    }
    cases = tuple(
        replace_fields(case, aliases=tuple(sorted(own - false))) if own else case
        for case, own in zip(index.cases, aliases, strict=True)
    )
    note = Remark(
        "note", "most patients have the same identifier in a header or column, which is not taken for one patient"
    )
    has_false_ids = not all(alias.startswith(TRAIT) for alias in false)
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, note) if has_false_ids else index.notes)


def _list_aliases(case: Case, columns: Sequence[str], is_named: bool) -> set[str]:
    """Return the identifiers of a case's patient. ``P-01``, ``p1`` and ``P 1.0`` in one column are the same."""
    aliases = set(case.aliases)
    if case.streams["video"].paths and not case.aliases and names_its_patient(case):
        aliases.add(f"patient={case.group_id}")
    for column in columns:
        cell = case.metadata.get(column, "")
        if not names_nobody(cell):
            words = re.findall(r"\d+|[^\W\d_]+", re.sub(r"\.0+$", "", cell.casefold()))
            aliases.add(f"{keep_letters(column)}:{' '.join(word.lstrip('0') for word in words)}")
            if not is_named and column == columns[0]:
                aliases.add(f"patient={cell}")
    return aliases


def _join_near_copies(index: Index) -> Index:
    """Sketch the videos, and join near copies. Packed data were joined before, and generated videos have no files."""
    if index.synthetic or not any(case.streams["video"].paths for case in index.cases):
        return index
    sketches = sketch_cases(index.cases)
    cases = tuple(replace_fields(case, sketch=sketch) for case, sketch in zip(index.cases, sketches, strict=True))
    copies = find_copied_cases(cases, list(map(names_its_patient, cases)))
    if copies.misleading:  # another data set could not tell its own subjects from these
        cases = tuple(
            replace_fields(case, sketch="") if place in copies.misleading else case for place, case in enumerate(cases)
        )
    pairs = ((cases[one], cases[other]) for one, other in copies.pairs)
    joined = _join(dataclasses.replace(index, cases=cases), pairs, "are near copies")
    before, after = (len({case.group_id for case in each.cases}) for each in (index, joined))
    if after < min(_FEWEST_PATIENTS, before) and 2 * after < before:  # as in data made up for trials
        note = "nearly all cases look the same, so copies cannot be told: the result says nothing about other videos"
        return dataclasses.replace(index, notes=(*index.notes, Flaw.UNKNOWN_PATIENTS.mark(note)))
    return joined


def _join(index: Index, pairs: Iterable[tuple[Case, Case]], reason: str) -> Index:
    """Give the cases of each pair, and all others of their patients, the group of the first."""
    groups: dict[str, str] = {}  # group → the group that it is the same as

    def find(group: str) -> str:
        while group in groups:
            groups[group] = groups.get(groups[group], groups[group])  # keeps the chains short
            group = groups[group]
        return group

    joined = []
    for first, case in pairs:
        if find(first.group_id) != find(case.group_id):
            groups[find(case.group_id)] = find(first.group_id)
            joined.append(f"{first.case_id} and {case.case_id}")
    if not joined:
        return index
    more = f" (and {len(joined) - 1} more such pairs)" if len(joined) > 1 else ""
    note = Remark("note", f"{joined[0]}{more} {reason}: they count as one patient")
    cases = tuple(replace_fields(case, group_id=find(case.group_id)) for case in index.cases)
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, note))


def _pair_up(cases: Iterable[Case], list_keys: Callable[[Case], Iterable[str]]) -> Iterator[tuple[Case, Case]]:
    """Yield pairs: the first case with a key, and each later case that shares it. Empty keys do not count."""
    first: dict[str, Case] = {}
    for case in cases:
        for key in list_keys(case):
            if key and first.setdefault(key, case) is not case:
                yield first[key], case
