"""Patient identity: group the cases by patient, using file content and identifiers instead of file names.

This prevents leakage between splits. Cases belong to one patient if they share a recording or a near copy of it, a
DICOM study, or an identifier in a header or a column. These links are transitive::

    case    group_id before   evidence                    group_id after
    a.dcm   p1                                            p1
    b.dcm   p2                the same recording as a     p1
    c.dcm   p3                the same DICOM study as b   p1

- A *group* is the set of cases with one ``group_id``. A case whose patient is unknown has its own id as ``group_id``.
- A *fingerprint* is a hash that exact copies of a recording share, whatever their names, titles and headers.
- An *alias* is a further identifier of a patient, such as a cell of the column ``MRN``; see ``Case.aliases``.
- A *placeholder* is a value that looks like an identifier but is shared by unrelated patients, such as ``ANONYMOUS``.
- A *sketch* is a small summary of a video's content, by which near copies (re-encoded, resized) are found.
- *Packed* data are shards that medvid has written. Their cases have no file paths, and were grouped before packing.
"""

import dataclasses
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from medvid.cohort.duplicate_verification import find_copied_cases
from medvid.cohort.header_aliases import TRAIT, list_ids, pair_across_issuers
from medvid.cohort.identifiers import has_dicom_header, list_identifying_cells
from medvid.cohort.near_duplicates import sketch_cases
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recordings import is_blank, video_fingerprint
from medvid.runs.flaws import Flaw
from medvid_core.data.cases import Case, Index, replace_fields
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import Remark, as_remark, has_code

MAX_PATIENT_IDS_PER_STUDY = 3
"""Up to this many patient ids in a study may be spellings of one id. More mean that an anonymiser reused the study."""

_NUM_CHUNKS = 256
_MIN_PATIENTS = 3  # for training, validation and test
_GROUPED_BY_STUDY_NOTE = (
    "The PatientID is a placeholder, such as ANONYMOUS: each study counts as a patient, so one who came twice may be "
    "on both sides of a split. Name the patients in the column group_id of a manifest."
)

_PATIENT_COLUMN = re.compile(
    r"(patient|subject|participant|person|pat|subj|animal|paciente|patienten)(id|no|nr|num|number|nummer|code|name|key"
    r"|identifier)?|(medicalrecord|hospital|nhs|chart)number|pid|ptid|usubjid|recordid|idpatient|pseudonym|empi|eid"
    r"|.*(patient|subject|participant|proband|volunteer|donor|mouse|individual)(anon|study|unique|hashed)?"
    r"(id|uid|no|nr|num|number|code|hash|pseudonym|initials)|.*mrn|proband|volunteer|pt|anonid"
    r"|(anon|anonymi[sz]ed|pseudo)(patient|subject)"
)
_PLACEHOLDER_ID = re.compile(
    r"(anon(ym(ous|i[sz]ed)?)?|deidentified|unknown|unk|removed|redacted|missing|none|null|nan?|nd|tbd|pending|dummy"
    r"|not(available|applicable|known|recorded)|yes|no|true|false|ref|value|x{3,})?(patient)?(id)?"
)
"""What people, spreadsheets and anonymisers write in place of an identifier."""


def names_patients(column: str) -> bool:
    """Whether a column name suggests patient ids: ``MRN``, ``Patient ID``, ``anon_subject_no``."""
    return bool(_PATIENT_COLUMN.fullmatch(keep_alphanumeric(column)))


def is_placeholder_id(cell: str) -> bool:
    """Whether a cell of a patient column is a placeholder such as ``unknown``, which must not link cases."""
    return bool(_PLACEHOLDER_ID.fullmatch(keep_alphanumeric(cell)))


def has_patient_id(case: Case) -> bool:
    """Whether the group of a case is a patient's id, and neither the case's own name nor a placeholder."""
    return case.group_id != case.case_id and not has_code(case.notes, CineInfo.PLACEHOLDER)


def keep_alphanumeric(text: str) -> str:
    """Return the letters and digits of a text, in lower case."""
    return "".join(filter(str.isalnum, text.casefold()))


def identify_patients(index: Index) -> Index:
    """Return the index with the fingerprint of every recording, and with one ``group_id`` per patient."""
    fingerprints = _compute_fingerprints(index.cases)
    index, repeated_recordings = _assign_recordings(index, fingerprints)

    # Remove the identifiers that would link unrelated patients, and collect those of the table's columns.
    index = _drop_placeholder_studies(index)
    index = _split_placeholder_patients(index)
    index = _add_aliases(index)

    repeated_cases = [case for case in index.cases if case.recording in repeated_recordings]
    exact_copies = _pair_by_key(repeated_cases, lambda case: [case.recording])
    index = _merge_patients(index, exact_copies, "are the same recording")
    index = _merge_patients(index, _pair_by_key(index.cases, lambda case: [case.study_uid]), "are of the same study")

    # The remaining merges are recorded in ``listed_group``, so that `restore_listed_groups` can undo them.
    listed_cases = index.cases
    index = _merge_patients(index, _pair_by_key(listed_cases, list_ids), "have the same patient identifier")
    index = _merge_patients(
        index, pair_across_issuers(index.cases), "have the same PatientID, with and without an issuer"
    )
    index = _merge_near_copies(index)
    return _record_listed_groups(index, listed_cases)


def _compute_fingerprints(cases: Sequence[Case]) -> list[str]:
    """Return the `video_fingerprint` of each case, in order."""
    with ThreadPoolExecutor() as pool:
        # Threads help with remote files. Packed data already have their fingerprints, and may have millions of cases.
        map_chunks = map if all(case.recording for case in cases) else pool.map
        chunk_size = 1 + len(cases) // _NUM_CHUNKS  # one task per case would cost more than a cache lookup
        chunks = (cases[start : start + chunk_size] for start in range(0, len(cases), chunk_size))
        fingerprints_by_chunk = map_chunks(lambda chunk: list(map(video_fingerprint, chunk)), chunks)
        return [fingerprint for fingerprints in fingerprints_by_chunk for fingerprint in fingerprints]


def _assign_recordings(index: Index, fingerprints: Sequence[str]) -> tuple[Index, set[str]]:
    """Store each case's fingerprint as its ``recording``. Also return the fingerprints that occur more than once.

    A repeated fingerprint is not stored if it says nothing about the patient: the video is blank, or nearly the whole
    data set is that one recording.
    """
    counts = Counter(fingerprints)
    repeated_fingerprints = {fingerprint for fingerprint, count in counts.items() if count > 1}
    commonest, commonest_count = counts.most_common(1)[0] if fingerprints else ("", 0)
    is_majority = 2 * commonest_count > len(fingerprints)
    are_nearly_all_alike = is_majority and len(fingerprints) > 2 and len(counts) <= 2
    ignored_fingerprint = None
    notes = index.notes
    if commonest and are_nearly_all_alike and all(case.split is None for case in index.cases):
        # Typical of toy data. Merging these cases would leave too few patients to split.
        ignored_fingerprint = commonest
        note = (
            f"{commonest_count} of {len(fingerprints)} cases hold the same recording: "
            "the result says nothing about others."
        )
        notes = (*notes, Flaw.UNKNOWN_PATIENTS.make_warning(note))
    cases = []
    for case, fingerprint in zip(index.cases, fingerprints, strict=True):
        is_repeated = fingerprint in repeated_fingerprints
        is_uninformative = is_repeated and (fingerprint == ignored_fingerprint or is_blank(case))
        recording = "" if is_uninformative else fingerprint
        cases.append(case if case.recording == recording else replace_fields(case, recording=recording))
    return dataclasses.replace(index, cases=tuple(cases), notes=notes), repeated_fingerprints


def _record_listed_groups(index: Index, listed_cases: Sequence[Case]) -> Index:
    """Store the former group in ``listed_group`` of each case whose group differs from that in ``listed_cases``."""
    if index.cases is listed_cases:
        return index
    cases = []
    for case, listed_case in zip(index.cases, listed_cases, strict=True):
        if case.group_id != listed_case.group_id:
            case = replace_fields(case, listed_group=listed_case.listed_group or listed_case.group_id)
        cases.append(case)
    return dataclasses.replace(index, cases=tuple(cases))


def restore_listed_groups(cases: Iterable[Case]) -> tuple[Case, ...]:
    """Return the cases with their groups as in releases up to 0.8.0, which did not merge by aliases or near copies."""
    return tuple(replace_fields(case, group_id=case.listed_group) if case.listed_group else case for case in cases)


def may_depend_on_key(cases: Sequence[Case]) -> bool:
    """Whether some ids may be pseudonyms, which depend on the user's secret key.

    In data without DICOM headers or identifying columns, an id that looks like a pseudonym is an ordinary id.
    """
    if not any(is_pseudonym(case.case_id) or is_pseudonym(case.group_id) for case in cases):
        return False
    videos = (video for case in cases for video in (case, *case.clips))
    return any(video.study_uid or has_dicom_header(video) or list_identifying_cells(video) for video in videos)


def name_cases_stably(cases: Sequence[Case]) -> list[str]:
    """Return a name for each case that is independent of the pseudonym key, as splits must be. It is never shown.

    A pseudonym is replaced by the case's recording, which shards keep too, or by its index if that is unknown.
    """
    if not may_depend_on_key(cases):
        return [case.case_id for case in cases]
    return [
        (case.recording or f"~{index:012d}") if is_pseudonym(case.case_id) else case.case_id
        for index, case in enumerate(cases)
    ]


def name_groups_stably(cases: Sequence[Case]) -> list[str]:
    """Return each case's group name. A pseudonym is replaced by the smallest stable name of the patient's cases."""
    if not may_depend_on_key(cases):
        return [case.group_id for case in cases]
    smallest_names: dict[str, str] = {}
    for case, name in zip(cases, name_cases_stably(cases), strict=True):
        smallest_names[case.group_id] = min(name, smallest_names.get(case.group_id, name))
    return ["~" + smallest_names[case.group_id] if is_pseudonym(case.group_id) else case.group_id for case in cases]


def _drop_placeholder_studies(index: Index) -> Index:
    """Clear a study UID that an anonymiser has written into the recordings of many patients."""
    patients_by_study: dict[str, set[str]] = {}
    for case in index.cases:
        if case.study_uid and case.group_id != case.case_id:
            patients_by_study.setdefault(case.study_uid, set()).add(case.group_id)
    placeholder_studies = {
        study: len(groups) for study, groups in patients_by_study.items() if len(groups) > MAX_PATIENT_IDS_PER_STUDY
    }
    if not placeholder_studies:
        return index
    cases = tuple(
        replace_fields(case, study_uid="") if case.study_uid in placeholder_studies else case for case in index.cases
    )
    num_patients = max(placeholder_studies.values())
    message = f"{num_patients} patients have the same StudyInstanceUID, so it is ignored as a placeholder."
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, Remark("note", message)))


def _split_placeholder_patients(index: Index) -> Index:
    """Treat each study as a patient if a placeholder patient id leaves too few patients to split.

    Otherwise all who have the placeholder stay one patient, which keeps every one of them on one side of a split.
    """
    patients: set[str] = set()
    for case in index.cases:
        patients.add(case.group_id)
        if len(patients) >= _MIN_PATIENTS:
            return index
    cases = []
    first_case_ids: dict[object, str] = {}
    for case in index.cases:
        if has_code(case.notes, CineInfo.PLACEHOLDER):
            paths = case.streams["video"].paths
            files = os.path.commonpath(paths) if paths else case.case_id  # the slices of a stack share it
            notes = tuple(
                _GROUPED_BY_STUDY_NOTE if as_remark(note).code == CineInfo.PLACEHOLDER else note for note in case.notes
            )
            group = first_case_ids.setdefault(case.study_uid or files, case.case_id)
            case = dataclasses.replace(case, group_id=group, notes=notes)
        cases.append(case)
    return dataclasses.replace(index, cases=tuple(cases))


def _add_aliases(index: Index) -> Index:
    """Add the cells of patient columns to the aliases, and drop placeholders: aliases that most patients share.

    The data set's own name for a patient is an alias too, so that a run recognises it in a column of other data.
    """
    columns = sorted(filter(names_patients, set[str]().union(*(case.metadata for case in index.cases))))
    has_patient_ids = any(case.group_id != case.case_id for case in index.cases)
    aliases_by_case = [_list_aliases(case, columns, has_patient_ids) for case in index.cases]
    placeholders = _find_placeholder_aliases(index.cases, aliases_by_case, has_patient_ids)
    cases = tuple(
        replace_fields(case, aliases=tuple(sorted(case_aliases - placeholders))) if case_aliases else case
        for case, case_aliases in zip(index.cases, aliases_by_case, strict=True)
    )
    notes = index.notes
    has_placeholder_ids = not all(alias.startswith(TRAIT) for alias in placeholders)
    if has_placeholder_ids:
        message = "Most patients have the same identifier in a header or column, so it is ignored as a placeholder."
        notes = (*notes, Remark("note", message))
    return dataclasses.replace(index, cases=cases, notes=notes)


def _find_placeholder_aliases(cases: Sequence[Case], aliases: Sequence[set[str]], has_patient_ids: bool) -> set[str]:
    """Return the aliases that too many groups share to be one patient's. ``aliases`` has a set for each case.

    An id is a placeholder if all groups have it, or more than half of them and more than a few. For a name or a birth
    date (an alias that begins with `TRAIT`), more than a few are enough.
    """
    groups_by_alias: dict[str, set[str]] = {}
    for case, case_aliases in zip(cases, aliases, strict=True):
        for alias in case_aliases:
            # Without patient ids each case is its own group, so many groups may rightly share the cell of a column.
            if has_patient_ids or alias in case.aliases:
                groups_by_alias.setdefault(alias, set()).add(case.group_id)
    num_patients = len({case.group_id for case in cases})
    # Of 20 patients, up to 10 may share an id and up to 3 a trait. Of 3 patients, up to 2 may share either.
    max_plausible_groups = max(MAX_PATIENT_IDS_PER_STUDY, num_patients // 2)
    max_groups_per_id = max(1, min(num_patients - 1, max_plausible_groups))
    max_groups_per_trait = min(max_groups_per_id, MAX_PATIENT_IDS_PER_STUDY)
    return {
        alias
        for alias, groups in groups_by_alias.items()
        if len(groups) > (max_groups_per_trait if alias.startswith(TRAIT) else max_groups_per_id)
    }


def _list_aliases(case: Case, columns: Sequence[str], has_patient_ids: bool) -> set[str]:
    """Return the aliases of a case's patient: those it has already, its patient id, and its cells in ``columns``.

    For example, ``patient=p7`` is the data set's own id, and ``mrn:p 1`` is the cell ``P-01`` or ``p1`` of column MRN.
    If the data set has no patient ids, the first column takes their place.
    """
    aliases = set(case.aliases)
    if case.streams["video"].paths and not case.aliases and has_patient_id(case):
        aliases.add(f"patient={case.group_id}")
    for column in columns:
        cell = case.metadata.get(column, "")
        if not is_placeholder_id(cell):
            aliases.add(f"{keep_alphanumeric(column)}:{_normalise_id(cell)}")
            if not has_patient_ids and column == columns[0]:
                aliases.add(f"patient={cell}")
    return aliases


def _normalise_id(cell: str) -> str:
    """Return an id as its lower-case words and numbers, without leading zeros: ``P-01`` becomes ``p 1``."""
    without_decimal_zeros = re.sub(r"\.0+$", "", cell.casefold())
    words = re.findall(r"\d+|[^\W\d_]+", without_decimal_zeros)
    return " ".join(word.lstrip("0") for word in words)


def _merge_near_copies(index: Index) -> Index:
    """Merge the patients of near copies. Packed data were merged before packing, and synthetic videos have no files."""
    if index.synthetic or not any(case.streams["video"].paths for case in index.cases):
        return index
    sketches = sketch_cases(index.cases)
    cases = tuple(replace_fields(case, sketch=sketch) for case, sketch in zip(index.cases, sketches, strict=True))
    copies = find_copied_cases(cases, list(map(has_patient_id, cases)))
    if copies.ambiguous_indices:  # these sketches would also match unrelated subjects in another data set
        cases = tuple(
            replace_fields(case, sketch="") if position in copies.ambiguous_indices else case
            for position, case in enumerate(cases)
        )
    pairs = ((cases[first], cases[second]) for first, second in copies.pairs)
    merged_index = _merge_patients(dataclasses.replace(index, cases=cases), pairs, "are near copies")
    num_patients_before = len({case.group_id for case in index.cases})
    num_patients_after = len({case.group_id for case in merged_index.cases})
    leaves_too_few = num_patients_after < min(_MIN_PATIENTS, num_patients_before)
    loses_most = 2 * num_patients_after < num_patients_before
    if leaves_too_few and loses_most:  # typical of toy data, whose videos all look alike
        note = (
            "Nearly all cases look the same, so copies cannot be detected: the result says nothing about other videos."
        )
        return dataclasses.replace(index, notes=(*index.notes, Flaw.UNKNOWN_PATIENTS.make_warning(note)))
    return merged_index


def _merge_patients(index: Index, pairs: Iterable[tuple[Case, Case]], reason: str) -> Index:
    """Merge the two patients of each pair under the group of the first (union-find), and add a note with the reason."""
    parents: dict[str, str] = {}  # group → the group that it is the same as

    def find_root(group: str) -> str:
        while group in parents:
            parents[group] = parents.get(parents[group], parents[group])  # keeps the chains short
            group = parents[group]
        return group

    merged_pairs = []
    for first, case in pairs:
        if find_root(first.group_id) != find_root(case.group_id):
            parents[find_root(case.group_id)] = find_root(first.group_id)
            merged_pairs.append(f"{first.case_id} and {case.case_id}")
    if not merged_pairs:
        return index
    more = f" (and {len(merged_pairs) - 1} more such pairs)" if len(merged_pairs) > 1 else ""
    note = Remark("note", f"The cases {merged_pairs[0]}{more} {reason}: they count as one patient.")
    cases = tuple(replace_fields(case, group_id=find_root(case.group_id)) for case in index.cases)
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, note))


def _pair_by_key(cases: Iterable[Case], list_keys: Callable[[Case], Iterable[str]]) -> Iterator[tuple[Case, Case]]:
    """Yield pairs: the first case with a key, and each later case that shares it. Empty keys do not count."""
    first_by_key: dict[str, Case] = {}
    for case in cases:
        for key in list_keys(case):
            if key and first_by_key.setdefault(key, case) is not case:
                yield first_by_key[key], case
