"""The `Record`: a summary of one file of an export, which holds no name, id, path or date and can therefore be cached.

An *export* is a folder of DICOM files from a hospital's archive, in which ``data collect`` looks for usable *cines*
(videos). ``inspection.py`` makes a record of each file. The reasons to exclude the file are in ``exclusions``::

    {}                                              a usable cine
    {"colour": "colour Doppler, by its pixels"}     used only with --include colour
    {"": "not a DICOM file"}                        never used; the key is `ALWAYS_EXCLUDED`
"""

from dataclasses import dataclass, field, replace

from medvid.cohort.pseudonyms import pseudonym
from medvid_clinic.collect.reports import ReportMeasurement
from medvid_core.data.cases import Region
from medvid_core.errors import DataError

VERSION = 5
"""Version of the cache. Increase it whenever the same file would get a different record."""

ID_ELEMENTS = {"uid": "StudyInstanceUID", "accession": "AccessionNumber", "patient": "PatientID"}
"""Kind of join key → the DICOM element that holds it."""

LOOSE_PREFIX = "~"
"""Prefix for a key of `ID_ELEMENTS`; it marks the variant of the id that ignores case and leading zeros."""

ALWAYS_EXCLUDED = ""
"""The key in `Record.exclusions` of a reason that no value of ``--include`` overrides."""


@dataclass(slots=True)
class Record:
    """The pseudonymised summary of one file. Empty values are unknown.

    Attributes:
        kind: such as ``cine``, ``colour``, ``still`` or ``report``.
        exclusions: the reasons to exclude the file. The key is the value of ``--include`` that overrides the reason, or
            `ALWAYS_EXCLUDED` if none does.
        patient: the pseudonym of the patient.
        patient_without_issuer: the pseudonym that the patient has in files without IssuerOfPatientID.
        id_and_birth_date: a pseudonym of PatientID and birth date, regardless of the issuer.
        study: the pseudonym of the StudyInstanceUID.
        instance: the pseudonym of the SOPInstanceUID.
        stage: the pseudonym of the stage of a stress protocol.
        ids: the values by which the file is matched with a row of the user's labels, hashed by `hash_join_key`. The
            keys are ``uid``, ``accession``, ``patient``, ``date``, ``~accession`` and ``~patient``.
        day: the date of the study, in days since an origin that depends on the pseudonym key.
        series: the SeriesNumber.
        pixel_hash: hash of the image size and the stored pixels; empty unless the file may be used as a cine.
        frames: the number of frames.
        fps: frames per second.
        spacing: height and width of a pixel in mm.
        times_s: the time of each frame, if the frame rate varies.
        view: the view that the header states.
        metadata: vendor, machine, sex and age band.
        measurements: the measurements of a structured report.
        has_frame_positions: whether the header gives the position or cardiac phase of the frames. They may then be
            regrouped into cines across files: see `medvid_clinic.collect.slices`.
        is_mr: whether the modality is MR.
        regions: the ultrasound regions, as in `medvid_core.data.cases.Case`.
    """

    kind: str
    exclusions: dict[str, str]
    patient: str = ""
    patient_without_issuer: str = ""
    id_and_birth_date: str = ""
    study: str = ""
    instance: str = ""
    stage: str = ""
    ids: dict[str, str] = field(default_factory=dict)
    day: int | None = None
    series: float = 0
    pixel_hash: str = ""
    frames: int = 0
    fps: float | None = None
    spacing: tuple[float, float] | None = None
    times_s: tuple[float, ...] = ()
    view: str = ""
    metadata: dict[str, str] = field(default_factory=dict)
    measurements: tuple[ReportMeasurement, ...] = ()
    has_frame_positions: bool = False
    is_mr: bool = False
    regions: tuple[Region, ...] = ()

    @property
    def is_always_excluded(self) -> bool:
        """Whether the file is excluded whatever the value of ``--include``."""
        return ALWAYS_EXCLUDED in self.exclusions

    @property
    def is_under_stress(self) -> bool:
        """Whether the file was recorded in a stage of a stress protocol other than rest."""
        return "stress" in self.exclusions


def make_excluded_record(kind: str, reason: str) -> Record:
    """Return the record of a file that is never used, and of which nothing else is known."""
    return Record(kind, exclusions={ALWAYS_EXCLUDED: reason})


def hash_join_key(text: str) -> str:
    """Return the keyed hash of an id or a date, by which files and table rows are matched."""
    return pseudonym("join", text)


def mark_damaged(record: Record, error: DataError) -> Record:
    """Return a copy of a record that is excluded as damaged, with the error as the reason."""
    return replace(
        record, kind="damaged", exclusions={ALWAYS_EXCLUDED: str(error)}, pixel_hash="", has_frame_positions=False
    )
