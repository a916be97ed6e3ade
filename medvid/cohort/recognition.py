"""Match the patients of a run against another data set, where an equal id alone is no proof.

Two cases are confirmed as one patient if they contain the same recording or a near copy of it, belong to one DICOM
study, or have the same DICOM id together with the same issuer, name or birth date. Two data sets are taken to use the
same ids if most of the equal ids are confirmed in that way, or if one has grown out of the other at the same path.

Any other patient with an equal id is a *namesake*: perhaps the same person, perhaps not. The user decides with
``split.same_ids``.

Terms:
    stored case: a case of the run, of which only hashes are known (`medvid.cohort.memory`).
    group: the cases of one patient in the data set, which share a ``group_id``.
    alias: a further identifier of a patient, from a column or a DICOM header (`medvid.cohort.header_aliases`).
    trait: an alias made from the name or the birth date. It only confirms an equal id.
    unissued id: for a DICOM id that names its issuer (the hospital), the same id without the issuer.
    sketch: thumbnails of a video, by which near copies are found.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass

from medvid.audience import spell_setting
from medvid.cohort.duplicate_verification.sketches import find_copied_sketches
from medvid.cohort.header_aliases import UNISSUED, list_ids, list_traits, list_unissued_ids
from medvid.cohort.identity.patient_ids import has_patient_id
from medvid.cohort.memory import CaseMemory, HashedCase
from medvid.cohort.pseudonyms import is_pseudonym, pseudonyms
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated

SAME_IDS = "split.same_ids"

type _Link = tuple[Case, HashedCase]
"""A case of the data, and a case of the run (a *stored* case) that is or may be of the same patient."""


class NamesakesError(DataError):
    """Equal ids in two data sets may or may not mean the same patients."""


@dataclass(frozen=True)
class Recognition:
    """The cases whose patients a model was trained on. Both sets contain the ids of all cases of such a patient.

    Attributes:
        known_ids: the cases of the patients that it was trained on.
        namesakes: the cases that match such a patient only by id, as long as ``split.same_ids`` is not set.
        is_data_replaced: whether the data are at the path of the training data, but share no file with them, even as a
            copy.
    """

    known_ids: Set[str] = frozenset()
    namesakes: Set[str] = frozenset()
    is_data_replaced: bool = False

    @property
    def suspected(self) -> set[str]:
        """The cases whose patients the model was, or may have been, trained on."""
        return {*self.known_ids, *self.namesakes}

    @classmethod
    def join(cls, recognitions: Sequence[Recognition]) -> Recognition:
        """Return the union of the results for several models."""
        known = {case_id for recognition in recognitions for case_id in recognition.known_ids}
        namesakes = {case_id for recognition in recognitions for case_id in recognition.namesakes}
        return cls(known, namesakes - known, any(recognition.is_data_replaced for recognition in recognitions))

    def reject_namesakes(self, tested: Iterable[Case], learner_clause: str) -> None:
        """Raise a `NamesakesError` if namesakes may be tested. ``learner_clause`` is like "RUN was trained on"."""
        if namesakes := [case for case in tested if case.case_id in self.namesakes]:
            situation = f"of these data have the same ids as patients whom {learner_clause}"
            raise explain_namesakes(
                namesakes, situation, if_others="let them be tested", if_same="keep them out of the test"
            )


def explain_namesakes(namesakes: Sequence[Case], situation: str, if_others: str, if_same: str) -> NamesakesError:
    """Return the error that asks the user to decide about namesakes.

    In the message, ``situation`` follows the number of patients, and ``if_others`` and ``if_same`` complete the advice
    for each value of ``split.same_ids``.
    """
    patients = list(dict.fromkeys(case.group_id for case in namesakes))
    return NamesakesError(
        f"{len(patients)} patient(s) {situation}: {join_truncated(patients)}. The files do not show whether they are "
        f"the same people. If they are others, set {spell_setting(SAME_IDS)}=false to {if_others}. If they are the "
        f"same, set {spell_setting(SAME_IDS)}=true to {if_same}."
    )


def recognise_patients(
    memory: CaseMemory,
    cases: Sequence[Case],
    training_ids: Iterable[str],
    is_same_location: bool,
    same_ids: bool | None,
) -> Recognition:
    """Find a run's training patients among some cases. With another pseudonym key, only recordings and copies count.

    Args:
        memory: the hashed cases of the run.
        cases: all cases of a data set.
        training_ids: the ids of the run's own cases that it was trained on.
        is_same_location: whether the cases are at the path of the run's data. If so, case names count as ids too.
        same_ids: the setting ``split.same_ids``, which decides about namesakes.
    """
    # Both map a group of the data to the hashes of the run's patients that it matches.
    file_matches = _group_links(_link_by_files(memory, cases))
    id_matches = _group_links(_link_by_ids(memory, cases, uses_case_names=is_same_location or bool(same_ids)))

    # Decide whether an equal id means the same patient in these two data sets.
    can_find_copies = any(case.sketch for case in cases) and any(case.sketch for case in memory.cases.values())
    is_replaced = is_same_location and can_find_copies and not file_matches
    is_same_dataset = is_same_location and not is_replaced
    has_same_ids = same_ids or is_same_dataset or _are_most_confirmed(id_matches, file_matches)

    training_patients = {memory.cases[name].patient for name in training_ids if name in memory.cases}
    known_groups = {group for group, patients in file_matches.items() if patients & training_patients}
    groups_with_training_id = {group for group, patients in id_matches.items() if patients & training_patients}
    namesake_groups: set[str] = set()
    if has_same_ids:
        known_groups |= groups_with_training_id
    elif same_ids is not False:
        # A patient whom the files have identified, even as a test patient of the run, is not a namesake.
        namesake_groups = groups_with_training_id - file_matches.keys()
    return Recognition(_list_cases(cases, known_groups), _list_cases(cases, namesake_groups), is_replaced)


def _are_most_confirmed(id_matches: Mapping[str, set[str]], file_matches: Mapping[str, set[str]]) -> bool:
    """Whether most groups that match a stored patient by id also match that patient by their files."""
    num_confirmed = sum(not patients.isdisjoint(file_matches.get(group, ())) for group, patients in id_matches.items())
    return 2 * num_confirmed > len(id_matches)


def _list_cases(cases: Sequence[Case], groups: Set[str]) -> set[str]:
    return {case.case_id for case in cases if case.group_id in groups}


def _group_links(links: Iterable[_Link]) -> dict[str, set[str]]:
    """Return, for each group of the cases, the hashes of the run's patients that it is linked to."""
    patients = defaultdict(set)
    for case, stored in links:
        patients[case.group_id].add(stored.patient)
    return dict(patients)


def _link_by_files(memory: CaseMemory, cases: Sequence[Case]) -> Iterator[_Link]:
    """Yield each case with the stored cases that its files confirm to be of the same patient."""
    recordings = memory.match_recordings(cases)
    stored_by_public_name = {stored.public_name: stored for stored in memory.cases.values() if stored.public_name}
    for case in cases:
        if case.case_id in recordings:
            yield case, memory.cases[recordings[case.case_id]]
        if case.public_name in stored_by_public_name:
            yield case, stored_by_public_name[case.public_name]
    yield from _link_near_copies(memory, cases)
    if memory.lacks_matching_key:
        return
    yield from _link_by_studies(memory, cases)
    yield from _link_by_headers(memory, cases)


def _link_by_studies(memory: CaseMemory, cases: Sequence[Case]) -> Iterator[_Link]:
    """Yield one link between each two patients who share a DICOM study, however many cases it has."""
    patients_by_study: dict[str, dict[str, HashedCase]] = defaultdict(dict)
    for stored in memory.cases.values():
        if stored.study:
            patients_by_study[stored.study][stored.patient] = stored
    one_case_per_group_and_study = {(case.group_id, case.study_uid): case for case in cases if case.study_uid}.values()
    study_hashes = memory.hash_ids("study", [case.study_uid for case in one_case_per_group_and_study])
    for case, study_hash in zip(one_case_per_group_and_study, study_hashes, strict=True):
        for stored in patients_by_study.get(study_hash, {}).values():
            yield case, stored


def _link_near_copies(memory: CaseMemory, cases: Sequence[Case]) -> Iterator[_Link]:
    """Yield the links of cases whose video is a recompressed, resized or trimmed copy of a stored one."""
    stored_cases = [stored for stored in memory.cases.values() if stored.sketch]
    new_cases = [case for case in cases if case.sketch]
    if not stored_cases or not new_cases:
        return
    stored_sketches = [stored.sketch for stored in stored_cases]
    has_given_id = list(map(has_patient_id, new_cases))
    for stored_index, new_index in find_copied_sketches(stored_sketches, new_cases, has_given_id):
        yield new_cases[new_index], stored_cases[stored_index]


def _link_by_headers(memory: CaseMemory, cases: Sequence[Case]) -> Iterator[_Link]:
    """Yield the links of cases whose DICOM id is stored with the same issuer, name or birth date."""
    cases_with_header_ids = [case for case in cases if list_traits(case) or list_unissued_ids(case)]
    for case, stored, alias in _match_aliases(memory, cases_with_header_ids):
        names_issuer = bool(list_unissued_ids(case))
        is_full_header_id = is_pseudonym(alias) and alias in case.aliases  # and not a variant without the issuer
        has_same_issuer = names_issuer and is_full_header_id
        trait_hashes = set(memory.hash_ids("patient", list_traits(case)))
        has_same_trait = not trait_hashes.isdisjoint(stored.aliases.split())
        if has_same_issuer or has_same_trait:
            yield case, stored


def _link_by_ids(memory: CaseMemory, cases: Sequence[Case], uses_case_names: bool) -> Iterator[_Link]:
    """Yield each case with the stored cases whose patient has the same id, in a column, a folder or a header."""
    if memory.lacks_matching_key:
        return
    for case, stored, _ in _match_aliases(memory, cases):
        yield case, stored
    yield from _link_by_group_ids(memory, cases, uses_case_names)


def _link_by_group_ids(memory: CaseMemory, cases: Sequence[Case], uses_case_names: bool) -> Iterator[_Link]:
    """Yield each case with the stored patient who has its ``group_id``.

    The run has stored ``hash(pseudonym(group id))``. Either data set may already have replaced a patient's id ``P`` by
    its pseudonym, so there are three hashes to try::

        group id here    group id in the run    the stored hash, in terms of the group id here
        P                P                      hash(pseudonym(group id))
        P                pseudonym(P)           hash(pseudonym(pseudonym(group id)))
        pseudonym(P)     P                      hash(group id)

    A group that is only named after a case, for lack of a patient id, is compared only with ``uses_case_names``.
    """
    stored_by_patient = {stored.patient: stored for stored in memory.cases.values()}
    case_ids = {case.case_id for case in cases}
    groups = [case.group_id for case in cases]
    group_pseudonyms = groups if memory.hashes_plain_ids else pseudonyms("patient", groups)
    hashes_if_unchanged = memory.hash_ids("patient", groups)
    hashes_if_pseudonymised_in_run = memory.hash_ids("patient", group_pseudonyms)
    hashes_if_pseudonymised_here = memory.hash_texts(groups)
    for index, case in enumerate(cases):
        has_files = case.streams["video"].paths or case.streams["video"].url  # generated cases have none
        has_given_id = has_files and case.group_id not in case_ids and has_patient_id(case)
        candidate_hashes = []
        if uses_case_names or has_given_id:
            candidate_hashes += [hashes_if_unchanged[index], hashes_if_pseudonymised_in_run[index]]
        if is_pseudonym(case.group_id) and has_patient_id(case):
            candidate_hashes.append(hashes_if_pseudonymised_here[index])
        for patient_hash in candidate_hashes:
            if patient_hash in stored_by_patient:
                yield case, stored_by_patient[patient_hash]


def _match_aliases(memory: CaseMemory, cases: Sequence[Case]) -> Iterator[tuple[Case, HashedCase, str]]:
    """Yield (case, stored case, alias) for each shared alias. One side may lack the issuer."""
    if not cases:
        return
    # A patient may have many stored cases with the same aliases. One of them is enough.
    stored_by_alias: dict[str, dict[tuple[str, str], HashedCase]] = defaultdict(dict)
    for stored in memory.cases.values():
        for alias_hash in stored.aliases.split():
            stored_by_alias[alias_hash][stored.patient, stored.aliases] = stored
    case_alias_pairs = [(case, alias) for case in cases for alias in _list_alias_variants(case)]
    alias_hashes = memory.hash_ids("patient", [alias for _, alias in case_alias_pairs])
    for (case, alias), alias_hash in zip(case_alias_pairs, alias_hashes, strict=True):
        for stored in stored_by_alias.get(alias_hash, {}).values():
            yield case, stored, alias


def _list_alias_variants(case: Case) -> list[str]:
    """Return the aliases that another case of this patient may have."""
    own_ids = list_ids(case)
    if_other_lacks_issuer = list_unissued_ids(case)
    if_only_other_names_issuer = [UNISSUED + alias for alias in own_ids if is_pseudonym(alias)]
    return [*own_ids, *if_other_lacks_issuer, *if_only_other_names_issuer]
