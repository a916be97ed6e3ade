"""Secondary patient identifiers from DICOM headers.

They are stored with a prefix in ``Case.aliases``. Unlike other aliases, sharing one does not merge two patients.

| alias | pseudonym of | used to confirm that |
| --- | --- | --- |
| ``unissued=…`` | the id alone, if the header also names its issuer | a header without issuer is of this patient |
| ``trait=…`` | the name or the birth date | an equal id in another data set is of this patient |
"""

from collections.abc import Iterator

from medvid_core.data.cases import Case

UNISSUED = "unissued="
TRAIT = "trait="


def list_ids(case: Case) -> list[str]:
    """Return the aliases that identify the patient of a case within its data set."""
    return [alias for alias in case.aliases if not alias.startswith((UNISSUED, TRAIT))]


def list_traits(case: Case) -> list[str]:
    """Return the aliases for the name and the birth date."""
    return [alias for alias in case.aliases if alias.startswith(TRAIT)]


def list_unissued_ids(case: Case) -> list[str]:
    """Return the ids that the patient of a case has in headers that leave out the issuer."""
    return [alias.removeprefix(UNISSUED) for alias in case.aliases if alias.startswith(UNISSUED)]


def pair_across_issuers(cases: tuple[Case, ...]) -> Iterator[tuple[Case, Case]]:
    """Yield pairs of cases with the same id, of which only the second names an issuer."""
    issued = [(patient_id, case) for case in cases for patient_id in list_unissued_ids(case)]
    if not issued:
        return
    first_with_id = {alias: case for case in reversed(cases) for alias in case.aliases}
    for patient_id, case in issued:
        if patient_id in first_with_id:
            yield first_with_id[patient_id], case
