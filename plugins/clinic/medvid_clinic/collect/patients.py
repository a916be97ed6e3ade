"""Decide which files of a hospital's DICOM export belong to the same patient.

One person may have several PatientIDs, or the same id with and without an IssuerOfPatientID. Merging them is the safe
choice: a wrong merge costs little, whereas a missed one leaks a patient across splits. All ids here are pseudonyms.
"""

from collections import Counter
from collections.abc import Sequence

from medvid_clinic.collect.export_file import ExportFile


class _DisjointSets:
    """A union-find structure over strings. Each string starts in a set of its own."""

    def __init__(self) -> None:
        self._parents: dict[str, str] = {}

    def find_root(self, name: str) -> str:
        """Return the string that represents the set of ``name``."""
        while (parent := self._parents.get(name, name)) != name:
            self._parents[name] = self._parents.get(parent, parent)  # shortens later searches
            name = parent
        return name

    def merge(self, first: str, second: str) -> None:
        """Merge the sets of two strings."""
        self._parents[self.find_root(first)] = self.find_root(second)


def assign_patients(files: Sequence[ExportFile]) -> None:
    """Set ``patient_id`` of each file to its patient's most frequent id or, if there is none, to one of the studies."""
    num_files_by_id = Counter(file.record.patient for file in files if file.record.patient)
    identities = _DisjointSets()  # each set holds the ids, studies and pixel hashes of one patient
    _merge_studies(identities, files)
    _merge_issuers(identities, files, known_ids=set(num_files_by_id))

    name_by_root: dict[str, str] = {}
    for patient_id, _ in num_files_by_id.most_common():
        name_by_root.setdefault(identities.find_root(patient_id), patient_id)
    for file in files:
        file.patient_id = name_by_root.setdefault(identities.find_root(file.study), file.study)


def _merge_studies(identities: _DisjointSets, files: Sequence[ExportFile]) -> None:
    """Merge studies that share a patient id, a PatientID with its birth date, or the pixels of a cine."""
    for file in files:
        for identifier in (file.record.patient, file.record.id_and_birth_date, file.record.pixel_hash):
            if identifier:
                identities.merge(file.study, identifier)


def _merge_issuers(identities: _DisjointSets, files: Sequence[ExportFile], known_ids: set[str]) -> None:
    """Merge an id without an issuer with that id from any issuer, unless both come with a birth date.

    If both do, `_merge_studies` has already merged them where the birth dates agree.
    """
    ids_with_birth_date = {file.record.patient for file in files if file.record.id_and_birth_date}
    for file in files:
        id_variants = {file.record.patient, file.record.patient_without_issuer}
        do_both_occur = id_variants <= known_ids
        have_both_birth_dates = id_variants <= ids_with_birth_date
        if do_both_occur and not have_both_birth_dates:
            identities.merge(file.record.patient_without_issuer, file.record.patient)
