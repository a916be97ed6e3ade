"""One file of a hospital's DICOM export, with what ``studies.py`` decides about it."""

from dataclasses import dataclass

from medvid_clinic.collect.records import Record
from medvid_clinic.collect.slices import SliceCine


@dataclass(slots=True)
class ExportFile:
    """A file of the export, with the decision whether to use it.

    Attributes:
        name: its path relative to the root.
        record: its summary.
        exclusion_reason: why it is excluded; empty if it is used.
        include_option: the value of ``--include`` that overrides this reason, if any.
        copy_of: for a duplicate, the file that is kept instead.
        study: pseudonym of its study.
        patient_id: pseudonym of its patient.
        cine_slice: set if this entry represents a slice instead of a whole file; ``name`` is then its first file.
    """

    name: str
    record: Record
    exclusion_reason: str = ""
    include_option: str = ""
    copy_of: str = ""
    study: str = ""
    patient_id: str = ""
    cine_slice: SliceCine | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """The paths of all files that this entry represents."""
        return self.cine_slice.files if self.cine_slice else (self.name,)
