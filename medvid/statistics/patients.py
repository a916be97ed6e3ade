"""Group the results of cases by patient, as the bootstrap and the permutation tests take them."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from medvid.cohort.pseudonyms import is_pseudonym
from medvid_core.errors import DataError


class PatientCase(Protocol):
    """Any object with a case id and a patient id."""

    @property
    def case_id(self) -> str:
        """The id of the case."""

    @property
    def group_id(self) -> str:
        """The id of its patient."""


def group_by_patient[C: PatientCase](cases: Sequence[C]) -> dict[str, list[C]]:
    """Return the cases of every patient, in the order of their ids."""
    groups: dict[str, list[C]] = {}
    for case in sorted(cases, key=lambda case: (case.group_id, case.case_id)):
        groups.setdefault(case.group_id, []).append(case)
    return groups


def pair_by_patient[C: PatientCase](first: Sequence[C], second: Sequence[C]) -> dict[str, list[tuple[C, C]]]:
    """Return, by patient, the results of two models on the same cases.

    Raises:
        DataError: they were not scored on the same cases of the same patients, or a case occurs twice.
    """
    second_by_id = {case.case_id: case for case in second}
    first_ids = {case.case_id for case in first}
    if len(second_by_id) < len(second) or len(first_ids) < len(first):
        raise DataError("A case occurs twice among those of one model; case ids must be unique to be compared.")
    unmatched_ids = sorted(second_by_id.keys() ^ first_ids)
    if unmatched_ids:
        raise DataError(
            f"The models were scored on different cases: {len(unmatched_ids)} of one are missing from the other, the "
            f"first is {unmatched_ids[0]!r}. Evaluate both on the same split."
        )
    _require_same_patients(first, second_by_id)
    return {
        group: [(case, second_by_id[case.case_id]) for case in cases]
        for group, cases in group_by_patient(first).items()
    }


def _require_same_patients(first: Sequence[PatientCase], second_by_id: Mapping[str, PatientCase]) -> None:
    """Check that each case has the same patient for both models.

    Another pseudonymisation key gives the same patients other ids, so pseudonyms need only correspond one to one.
    """
    first_to_second: dict[str, str] = {}
    second_to_first: dict[str, str] = {}
    for case in first:
        first_patient = case.group_id
        second_patient = second_by_id[case.case_id].group_id
        expected_second = first_to_second.setdefault(first_patient, second_patient)
        expected_first = second_to_first.setdefault(second_patient, first_patient)
        is_one_to_one = expected_second == second_patient and expected_first == first_patient
        may_be_same = first_patient == second_patient or (is_pseudonym(first_patient) and is_pseudonym(second_patient))
        if not (is_one_to_one and may_be_same):
            raise DataError(
                f"Case {case.case_id!r} is of patient {first_patient!r} for one model and of "
                f"{second_patient!r} for the other. Evaluate both on the same data."
            )
