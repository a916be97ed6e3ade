"""Patient identity: group the cases by patient, using file content and identifiers instead of file names.

This prevents leakage between splits. Cases belong to one patient if they share a recording or a near copy of it, a
DICOM study, or an identifier in a header or a column. These links are transitive::

    case    group_id before   evidence                    group_id after
    a.dcm   p1                                            p1
    b.dcm   p2                the same recording as a     p1
    c.dcm   p3                the same DICOM study as b   p1

- A *group* is the set of cases with one ``group_id``. A case whose patient is unknown has its own id as ``group_id``.
- A *fingerprint* is a hash that exact copies of a recording share, whatever their names, titles and headers.
- An *alias* is a further identifier of a patient. `patient_ids` collects them, and discards values like ``ANONYMOUS``.
- A *sketch* is a small summary of a video's content, by which near copies (re-encoded, resized) are found.
- *Packed* data are shards that medvid has written. Their cases have no file paths, and were grouped before packing.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from medvid.cohort.duplicate_verification.cases import find_copied_cases
from medvid.cohort.header_aliases import list_ids, pair_across_issuers
from medvid.cohort.identity.patient_ids import (
    MIN_PATIENTS,
    add_aliases,
    drop_placeholder_studies,
    has_patient_id,
    split_placeholder_patients,
)
from medvid.cohort.near_duplicates import sketch_cases
from medvid.cohort.recordings import is_blank, video_fingerprint
from medvid.runs.flaws import Flaw
from medvid_core.data.cases import Case, Index, replace_fields
from medvid_core.remarks import Remark

_NUM_CHUNKS = 256


def identify_patients(index: Index) -> Index:
    """Return the index with the fingerprint of every recording, and with one ``group_id`` per patient."""
    fingerprints = _compute_fingerprints(index.cases)
    counts = Counter(fingerprints)
    index = _assign_recordings(index, fingerprints, counts)

    # Remove the identifiers that would link unrelated patients, and collect those of the table's columns.
    index = drop_placeholder_studies(index)
    index = split_placeholder_patients(index)
    index = add_aliases(index)

    repeated_cases = [case for case in index.cases if counts[case.recording] > 1]
    exact_copies = _pair_by_key(repeated_cases, lambda case: [case.recording])
    index = _merge_patients(index, exact_copies, "are the same recording")
    index = _merge_patients(index, _pair_by_key(index.cases, lambda case: [case.study_uid]), "are of the same study")

    # `restore_listed_groups` must be able to undo the remaining merges. So a case that they move to another group
    # keeps its present group in ``Case.listed_group``.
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


def _assign_recordings(index: Index, fingerprints: Sequence[str], counts: Counter[str]) -> Index:
    """Store each case's fingerprint as its ``recording``. ``counts`` has the number of cases with each fingerprint.

    A repeated fingerprint is not stored if it says nothing about the patient: the video is blank, or nearly the whole
    data set is that one recording.
    """
    dominant = _find_dominant_fingerprint(index.cases, counts)
    notes = index.notes
    if dominant is not None:
        note = (
            f"{counts[dominant]} of {len(fingerprints)} cases hold the same recording: "
            "the result says nothing about others."
        )
        notes = (*notes, Flaw.UNKNOWN_PATIENTS.make_warning(note))
    cases = []
    for case, fingerprint in zip(index.cases, fingerprints, strict=True):
        is_repeated = counts[fingerprint] > 1
        is_uninformative = is_repeated and (fingerprint == dominant or is_blank(case))
        recording = "" if is_uninformative else fingerprint
        cases.append(case if case.recording == recording else replace_fields(case, recording=recording))
    return dataclasses.replace(index, cases=tuple(cases), notes=notes)


def _find_dominant_fingerprint(cases: Sequence[Case], counts: Counter[str]) -> str | None:
    """Return the fingerprint of most cases, if the data have at most one other recording and no predefined splits.

    That is typical of toy data. Merging these cases would leave too few patients to split.
    """
    if len(cases) < MIN_PATIENTS or len(counts) > 2:
        return None
    if any(case.split is not None for case in cases):
        return None
    [(commonest, count)] = counts.most_common(1)
    is_majority = 2 * count > len(cases)
    return commonest if commonest and is_majority else None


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
    if _loses_too_many_patients(index, merged_index):  # typical of toy data, whose videos all look alike
        note = (
            "Nearly all cases look the same, so copies cannot be detected: the result says nothing about other videos."
        )
        return dataclasses.replace(index, notes=(*index.notes, Flaw.UNKNOWN_PATIENTS.make_warning(note)))
    return merged_index


def _loses_too_many_patients(before: Index, after: Index) -> bool:
    """Whether a merge leaves fewer than half of the patients, and too few to split."""
    num_before = len({case.group_id for case in before.cases})
    num_after = len({case.group_id for case in after.cases})
    return 2 * num_after < num_before and num_after < MIN_PATIENTS


def _merge_patients(index: Index, pairs: Iterable[tuple[Case, Case]], reason: str) -> Index:
    """Merge the two patients of each pair under the group of the first, and add a note with the reason."""
    groups = _UnionFind()
    merged_pairs = []
    for first, second in pairs:
        first_root = groups.find_root(first.group_id)
        second_root = groups.find_root(second.group_id)
        if first_root != second_root:
            groups.parents[second_root] = first_root
            merged_pairs.append(f"{first.case_id} and {second.case_id}")
    if not merged_pairs:
        return index
    more = f" (and {len(merged_pairs) - 1} more such pairs)" if len(merged_pairs) > 1 else ""
    note = Remark("note", f"The cases {merged_pairs[0]}{more} {reason}: they count as one patient.")
    cases = tuple(replace_fields(case, group_id=groups.find_root(case.group_id)) for case in index.cases)
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, note))


class _UnionFind:
    """Merged groups. ``parents`` maps a group to the one that it was merged into; a *root* has no parent."""

    def __init__(self) -> None:
        self.parents: dict[str, str] = {}

    def find_root(self, group: str) -> str:
        """Return the group into which a group has finally been merged, which may be itself."""
        while group in self.parents:
            parent = self.parents[group]
            grandparent = self.parents.get(parent, parent)
            self.parents[group] = grandparent  # keeps the chains short
            group = grandparent
        return group


def _pair_by_key(cases: Iterable[Case], list_keys: Callable[[Case], Iterable[str]]) -> Iterator[tuple[Case, Case]]:
    """Yield pairs: the first case with a key, and each later case that shares it. Empty keys do not count."""
    first_by_key: dict[str, Case] = {}
    for case in cases:
        for key in list_keys(case):
            if key and first_by_key.setdefault(key, case) is not case:
                yield first_by_key[key], case
