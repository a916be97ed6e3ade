"""Recognise the patients of one data set in another, where an equal id alone proves nothing.

The files show that two cases are of one patient if they hold the same recording or a near copy of it, belong to one
DICOM study, or have the same DICOM id with the same issuer, name or birth date. Two data sets use the same ids if the
files confirm most of the equal ones, or if one has grown out of the other in the same place. Whoever else has an equal
id is a namesake, and only ``split.same_ids`` can say who that is.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass

from medvid.cohort.header_aliases import UNISSUED, list_ids, list_traits, list_unissued_ids
from medvid.cohort.identity import names_its_patient
from medvid.cohort.memory import SYNTHETIC, Memory, Remembered
from medvid.cohort.pseudonyms import is_pseudonym, pseudonyms
from medvid.cohort.subjects import find_copied_sketches
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, few

SAME_IDS = "split.same_ids"

type _Link = tuple[Case, Remembered]


class NamesakesError(DataError):
    """Equal ids in two data sets may or may not mean the same patients."""


@dataclass(frozen=True)
class Recognition:
    """Whom a model knows among some cases. Both sets hold the ids of all cases of a patient.

    Attributes:
        known: the cases of the patients that it has learnt from.
        namesakes: the cases that only have the id of such a patient, as long as ``split.same_ids`` is not set.
        is_replaced: whether the data lie where the model's did, but share no file with them, not even as a copy.
    """

    known: Set[str] = frozenset()
    namesakes: Set[str] = frozenset()
    is_replaced: bool = False

    @property
    def suspected(self) -> set[str]:
        """The cases that the model may know."""
        return {*self.known, *self.namesakes}

    @classmethod
    def join(cls, recognitions: Sequence[Recognition]) -> Recognition:
        """Return whom any of several models knows."""
        known = {case_id for recognition in recognitions for case_id in recognition.known}
        namesakes = {case_id for recognition in recognitions for case_id in recognition.namesakes}
        return cls(known, namesakes - known, any(recognition.is_replaced for recognition in recognitions))

    def refuse_namesakes(self, tested: Iterable[Case], whom: str) -> None:
        """Raise a `NamesakesError` if namesakes may be tested. ``whom`` is a clause such as "RUN has learnt from"."""
        if namesakes := [case for case in tested if case.case_id in self.namesakes]:
            situation = f"of these data have the same ids as patients whom {whom}"
            raise explain_namesakes(namesakes, situation, "let them be tested", "keep them out of the test")


def explain_namesakes(namesakes: Sequence[Case], situation: str, if_others: str, if_same: str) -> NamesakesError:
    """Return the question about some namesakes. The ``situation`` follows their number; the rest ends each advice."""
    patients = list(dict.fromkeys(case.group_id for case in namesakes))
    return NamesakesError(
        f"{len(patients)} patient(s) {situation}: {few(patients)}. The files do not show whether they are the same "
        f"people. If they are others, set {SAME_IDS}=false to {if_others}. If they are the same, set {SAME_IDS}=true "
        f"to {if_same}."
    )


def recognise_patients(
    memory: Memory, cases: Sequence[Case], learnt: Iterable[str], is_same_place: bool, same_ids: bool | None
) -> Recognition:
    """Return whom a run knows among some cases. With another pseudonym key, only recordings and copies count.

    Args:
        memory: of the run.
        cases: all cases of a data set.
        learnt: ids of the run's own cases that it has learnt from.
        is_same_place: whether the cases lie where those of the run did. Then a case's own name counts as an id too.
        same_ids: the setting, which decides about namesakes.
    """
    by_files = _group_links(_link_by_files(memory, cases))
    by_ids = _group_links(_link_by_ids(memory, cases, names_count=is_same_place or bool(same_ids)))
    can_find_copies = any(case.sketch for case in cases) and any(case.sketch for case in memory.cases.values())
    is_replaced = is_same_place and can_find_copies and not by_files
    confirmed = sum(not patients.isdisjoint(by_files.get(group, ())) for group, patients in by_ids.items())
    has_same_ids = same_ids or (is_same_place and not is_replaced) or 2 * confirmed > len(by_ids)

    learnt_patients = {memory.cases[name].patient for name in learnt if name in memory.cases}
    known = {group for group, patients in by_files.items() if patients & learnt_patients}
    namesakes = {group for group, patients in by_ids.items() if patients & learnt_patients}
    if has_same_ids:
        known |= namesakes
    # Whom the files have identified, also as a test patient of the run, is nobody's namesake.
    namesakes = set() if has_same_ids or same_ids is False else namesakes - by_files.keys()
    return Recognition(_list_cases(cases, known), _list_cases(cases, namesakes), is_replaced)


def _list_cases(cases: Sequence[Case], groups: Set[str]) -> set[str]:
    return {case.case_id for case in cases if case.group_id in groups}


def _group_links(links: Iterable[_Link]) -> dict[str, set[str]]:
    """Return the remembered patients to which each group of the cases is linked."""
    patients = defaultdict(set)
    for case, remembered in links:
        patients[case.group_id].add(remembered.patient)
    return dict(patients)


def _link_by_files(memory: Memory, cases: Sequence[Case]) -> Iterator[_Link]:
    """Yield each case with the remembered ones that the files show to be of its patient."""
    recordings = memory.same_recordings(cases)
    published = {known.public_name: known for known in memory.cases.values() if known.public_name}
    for case in cases:
        if case.case_id in recordings:
            yield case, memory.cases[recordings[case.case_id]]
        if case.public_name in published:
            yield case, published[case.public_name]
    yield from _link_near_copies(memory, cases)
    if memory.is_locked:
        return
    yield from _link_by_studies(memory, cases)
    yield from _link_by_headers(memory, cases)


def _link_by_studies(memory: Memory, cases: Sequence[Case]) -> Iterator[_Link]:
    """Yield one link between each two patients who share a DICOM study, however many cases it has."""
    patients_by_study: dict[str, dict[str, Remembered]] = defaultdict(dict)
    for known in memory.cases.values():
        if known.study:
            patients_by_study[known.study][known.patient] = known
    examples = list({(case.group_id, case.study_uid): case for case in cases if case.study_uid}.values())
    for case, study in zip(examples, memory.hash_ids("study", [case.study_uid for case in examples]), strict=True):
        yield from ((case, known) for known in patients_by_study.get(study, {}).values())


def _link_near_copies(memory: Memory, cases: Sequence[Case]) -> Iterator[_Link]:
    theirs = [known for known in memory.cases.values() if known.sketch]
    ours = [case for case in cases if case.sketch]
    if theirs and ours:
        is_named = list(map(names_its_patient, ours))
        for one, other in find_copied_sketches([known.sketch for known in theirs], ours, is_named):
            yield ours[other], theirs[one]


def _link_by_headers(memory: Memory, cases: Sequence[Case]) -> Iterator[_Link]:
    """Yield the cases whose DICOM id was remembered with the same issuer, name or birth date."""
    described = [case for case in cases if list_traits(case) or list_unissued_ids(case)]
    for case, known, alias in _match_aliases(memory, described):
        has_same_issuer = is_pseudonym(alias) and alias in case.aliases and bool(list_unissued_ids(case))
        traits = set(memory.hash_ids("patient", list_traits(case)))
        if has_same_issuer or traits.intersection(known.aliases.split()):
            yield case, known


def _link_by_ids(memory: Memory, cases: Sequence[Case], names_count: bool) -> Iterator[_Link]:
    """Yield each case with the remembered ones whose patient has the same id, in a column, a folder or a header."""
    if memory.is_locked:
        return
    yield from ((case, known) for case, known, _ in _match_aliases(memory, cases))
    patients = {known.patient: known for known in memory.cases.values()}
    case_ids = {case.case_id for case in cases}
    groups = [case.group_id for case in cases]
    # Either data set may have replaced the id by its pseudonym: see `conceal_id`.
    concealed = pseudonyms("patient", groups) if memory.key not in (None, SYNTHETIC) else groups
    hashes = memory.hash_ids("patient", groups), memory.hash_texts(groups), memory.hash_ids("patient", concealed)
    for case, as_it_is, concealed_here, concealed_there in zip(cases, *hashes, strict=True):
        exists = case.streams["video"].paths or case.streams["video"].url  # generated patients do not
        is_named = exists and case.group_id not in case_ids and names_its_patient(case)
        spellings = [as_it_is, concealed_there] if names_count or is_named else []
        if is_pseudonym(case.group_id) and names_its_patient(case):
            spellings.append(concealed_here)
        yield from ((case, patients[hashed]) for hashed in spellings if hashed in patients)


def _match_aliases(memory: Memory, cases: Sequence[Case]) -> Iterator[tuple[Case, Remembered, str]]:
    """Yield each case with the remembered ones that share an id, and with that alias. One side may lack the issuer."""
    if not cases:
        return
    by_alias: dict[str, dict[tuple[str, str], Remembered]] = defaultdict(dict)
    for known in memory.cases.values():
        for hashed in known.aliases.split():
            by_alias[hashed][known.patient, known.aliases] = known
    spellings = [(case, alias) for case in cases for alias in _list_spellings(case)]
    hashes = memory.hash_ids("patient", [alias for _, alias in spellings])
    for (case, alias), hashed in zip(spellings, hashes, strict=True):
        for known in by_alias.get(hashed, {}).values():
            yield case, known, alias


def _list_spellings(case: Case) -> list[str]:
    """Return the aliases that another case of this patient may have."""
    ids = list_ids(case)
    return [*ids, *list_unissued_ids(case), *(UNISSUED + alias for alias in ids if is_pseudonym(alias))]
