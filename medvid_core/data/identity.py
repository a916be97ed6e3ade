"""Whose recordings are these? Decided by the content of files, not by their names.

Copies of a recording have one fingerprint, whatever their names, titles and headers say. Cases that share a recording
or a DICOM study belong to one patient, however the patient's id is spelt.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import operator
import os
import secrets
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from medvid_core.data.cases import Array, Case, Index, altered
from medvid_core.data.hashes import hash_of, reader_name
from medvid_core.data.notes import Remark
from medvid_core.data.pseudonyms import KEY_FILE, is_pseudonym, key_fingerprint, pseudonyms
from medvid_core.data.readers import read_images
from medvid_core.data.readers.formats import format_named, formats
from medvid_core.data.readers.info import CineInfo, spread
from medvid_core.errors import DataError, quoted
from medvid_core.io.json import restored
from medvid_core.runs.stored import StoredRun

MOST_SPELLINGS = 3
"""More patient ids in one study are not spellings of one id: an anonymiser has written the same study everywhere."""

_FEWEST_PATIENTS = 3  # for training, validation and test
_BY_STUDY = (
    "the PatientID is a placeholder, such as ANONYMOUS: each study counts as a patient, so one who came twice may be "
    "on both sides of a split. Name the patients in the column group_id of a manifest"
)

PATIENT_COLUMNS = (
    *(
        f"{who}{what}"
        for who in ("patient", "subject", "participant", "person", "pat", "subj", "animal", "paciente", "patienten")
        for what in ("", "id", "no", "nr", "num", "number", "nummer", "code", "name", "key", "identifier")
    ),
    *("mrn", "medicalrecordnumber", "hospitalnumber", "nhsnumber", "pid", "ptid", "usubjid", "recordid", "idpatient"),
    *("pseudonym", "patientmrn", "empi", "eid"),
)
"""Names, ignoring case and separators, of a column that identifies the patient."""


def identify(index: Index) -> Index:
    """Return the data set with the fingerprint of every recording, and each patient under one group."""
    with ThreadPoolExecutor() as pool:  # files may be remote; copies bring their fingerprints, and may be millions
        each = map if all(case.recording for case in index.cases) else pool.map
        found = list(each(video_fingerprint, index.cases))
    count, notes = Counter(found), index.notes
    commonest, most = count.most_common(1)[0] if found else ("", 0)
    nearly_all_alike = 2 * most > len(found) > 2 and len(count) <= 2
    if commonest and nearly_all_alike and all(case.split is None for case in index.cases):
        # as one patient, they would leave too few patients to divide, as in data made up for trials
        count[commonest] = 0
        notes = (*notes, f"{most} of {len(found)} cases hold the same recording: the result says nothing about others")
    cases, doubtful = [], {key: number for key, number in count.items() if number != 1}
    for case, key in zip(index.cases, found, strict=True):
        recording = "" if key in doubtful and (not doubtful[key] or is_blank(case)) else key
        cases.append(case if case.recording == recording else altered(case, recording=recording))
    index = dataclasses.replace(index, cases=tuple(cases), notes=notes)
    return _joined(_without_false_patients(_without_false_studies(index)))


def video_fingerprint(case: Case) -> str:
    """Return a hash of the content of a case's video: of its stored pictures, without decoding them.

    For files, some of the bytes count; for drawn videos, what they are drawn from. Empty if a file cannot be read.
    """
    if case.clips:
        return hash_of([video_fingerprint(clip) for clip in case.clips])
    source = case.streams["video"]
    if source.url and case.recording:  # that of the original
        return case.recording
    head = hash_of([reader_name(source.reader), source.options, case.frames]).encode()
    if not source.paths:
        return hashlib.sha256(head).hexdigest()
    reader = getattr(source.options, "file_format", source.reader)  # a reader of parts of files names their format
    chosen = dict.fromkeys(source.paths[place] for place in (0, len(source.paths) // 2, -1))
    try:
        parts = [_sample(reader, path, *_version(path)) for path in chosen if path]
    except (OSError, DataError):
        return ""
    return hashlib.sha256(head + b"".join(parts)).hexdigest()


def is_keyed(case: Case) -> bool:
    """Whether the patient of a case is named by a pseudonym, which another key would change."""
    return bool(case.study_uid) and is_pseudonym(case.group_id)


def stable_groups(cases: Sequence[Case]) -> list[str]:
    """Return a name for the patient of each case that is the same with every key, as splits must be.

    A pseudonym is replaced by the least of the patient's case ids or, if these are pseudonyms too, recordings.
    """
    names: dict[str, str] = {}
    for case in filter(is_keyed, cases):
        name = "~" + (case.recording if case.recording and is_pseudonym(case.case_id) else case.case_id)
        names[case.group_id] = min(name, names.get(case.group_id, name))
    return [names.get(case.group_id, case.group_id) for case in cases]


def is_blank(case: Case) -> bool:
    """Whether a video shows nothing that distinguishes it from others: every frame looked at has a single colour."""
    images = _some_frames(case)
    return images is None or bool((images.max((1, 2)) == images.min((1, 2))).all())


def _some_frames(case: Case) -> Array | None:
    """Return the frames of a video from which its fingerprint is taken, uint8 [T,H,W,3]; None if it is damaged."""
    try:
        return read_images(case.streams["video"], sorted({0, case.frames // 2, case.frames - 1}))
    except DataError:
        return None


def _version(path: str) -> tuple[int, int]:
    status = os.stat(path)
    return status.st_size, status.st_mtime_ns


@functools.lru_cache(maxsize=65536)
def _sample(reader: str, path: str, size: int, changed: int) -> bytes:
    """Return a hash of part of a file's content, without the header, which may name a patient or title.

    Raises:
        OSError, DataError: it cannot be read.
    """
    if reader in formats() and hasattr(module := format_named(reader), "recording"):
        told: bytes = module.recording(path)
        return told
    with open(path, "rb") as file:
        return spread(file)


def _without_false_studies(index: Index) -> Index:
    """Forget a study that an anonymiser has written into the recordings of many patients."""
    patients: dict[str, set[str]] = {}
    for case in index.cases:
        if case.study_uid and case.group_id != case.case_id:
            patients.setdefault(case.study_uid, set()).add(case.group_id)
    false = {study: len(groups) for study, groups in patients.items() if len(groups) > MOST_SPELLINGS}
    if not false:
        return index
    cases = tuple(altered(case, study_uid="") if case.study_uid in false else case for case in index.cases)
    told = f"{max(false.values())} patients have the same StudyInstanceUID, which is not taken for one study"
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, Remark(told)))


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
        if CineInfo.PLACEHOLDER in case.notes:
            paths = case.streams["video"].paths
            files = os.path.commonpath(paths) if paths else case.case_id  # the slices of a stack share it
            notes = tuple(_BY_STUDY if note == CineInfo.PLACEHOLDER else note for note in case.notes)
            group = firsts.setdefault(case.study_uid or files, case.case_id)
            case = dataclasses.replace(case, group_id=group, notes=notes)
        cases.append(case)
    return dataclasses.replace(index, cases=tuple(cases))


def _joined(index: Index) -> Index:
    """Give cases that share a recording or a study the group of the first of them."""
    groups: dict[str, str] = {}  # group → the group that it is the same as

    def of(group: str) -> str:
        while group in groups:
            group = groups[group]
        return group

    notes: list[str] = []
    for what, shared in (("the same recording", "recording"), ("of the same study", "study_uid")):
        joined = []
        for first, case in _pairs(index.cases, shared):
            one, other = of(first.group_id), of(case.group_id)
            if one != other:
                groups[other] = one
                joined.append(f"{first.case_id} and {case.case_id}")
        if joined:
            more = f" (and {len(joined) - 1} more such pairs)" if len(joined) > 1 else ""
            notes.append(Remark(f"{joined[0]}{more} are {what}: they count as one patient"))
    if not groups:
        return index
    cases = tuple(altered(case, group_id=of(case.group_id)) for case in index.cases)
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, *notes))


def _pairs(cases: Sequence[Case], shared: str) -> Iterator[tuple[Case, Case]]:
    """Yield pairs: the first case with a value, and each later case that shares it."""
    first: dict[str, Case] = {}
    for case, value in zip(cases, map(operator.attrgetter(shared), cases), strict=True):
        if value and first.setdefault(value, case) is not case:
            yield first[value], case


SYNTHETIC = "synthetic"
"""Stands in for the fingerprint of a key in the `Memory` of generated cases."""


@dataclass(frozen=True)
class Remembered:
    """What a run remembers of one of its cases: hashes, of which those of ids can only be made with the key.

    Attributes:
        recording: of the fingerprint of the video; empty if there is none.
        patient: of the group.
        study: of the DICOM study; empty if there is none.
        clips: how many clips an epoch has of it.
        public_name: see `Case`; it is no secret, so it is not hashed.
    """

    recording: str
    patient: str
    study: str = ""
    clips: int = 0
    public_name: str = ""

    def to_dict(self) -> dict[str, Any]:
        """Return plain data."""
        return {
            "recording": self.recording,
            "patient": self.patient,
            "study": self.study,
            "clips": self.clips,
            "public_name": self.public_name,
        }


_USUAL = tuple((name, type(value)) for name, value in Remembered("", "").to_dict().items())


@dataclass(frozen=True)
class Memory:
    """What a run remembers of its cases, so that it recognises them under any name, and distinguishes them from others.

    It stays in the run's folder (``identities.json``): neither model files nor tables hold any of it.

    Attributes:
        salt: random and unique to this run: hashes of two runs cannot be matched. Recordings need no other
            secret, as nobody can guess one: they are recognised with every key.
        cases: by case id.
        key: fingerprint of the key under which ids were hashed; empty if there was none, so that no id was. None for
            runs from before keys, which used the salt alone. `SYNTHETIC` if there are no patients to protect.
    """

    salt: str
    cases: Mapping[str, Remembered]
    key: str | None = None

    @classmethod
    def of(cls, cases: Iterable[Case], clips: Mapping[str, int], synthetic: bool = False) -> Memory:
        """Remember the cases of a run, and how many clips an epoch has of each, by case id."""
        memory = cls(secrets.token_hex(32), {}, SYNTHETIC if synthetic else key_fingerprint())
        cases = list(cases)
        recordings = _salted(memory.salt, [case.recording for case in cases])
        patients = memory._hidden("patient", [case.group_id for case in cases])
        studies = memory._hidden("study", [case.study_uid for case in cases])
        numbers: dict[str, int] = {}  # without a key, only which cases share a patient is kept
        found = {
            case.case_id: Remembered(
                recording,
                patient or f"#{numbers.setdefault(case.group_id, len(numbers))}",
                study,
                clips.get(case.case_id, 0),
                case.public_name,
            )
            for case, recording, patient, study in zip(cases, recordings, patients, studies, strict=True)
        }
        return dataclasses.replace(memory, cases=found)

    def _hidden(self, domain: str, names: Sequence[str]) -> list[str]:
        """Return ids as they are remembered."""
        if self.key == "":
            return [""] * len(names)
        distinct = list(dict.fromkeys(names))
        hashes = _salted(self.salt, distinct if self.key in (None, SYNTHETIC) else pseudonyms(domain, distinct))
        return list(map(dict(zip(distinct, hashes, strict=True)).__getitem__, names))

    def _with_recordings(self, cases: Iterable[Case]) -> Iterator[tuple[Case, str]]:
        """Yield each case with its recording as it is remembered."""
        cases = list(cases)
        return zip(cases, _salted(self.salt, [case.recording for case in cases]), strict=True)

    @property
    def _locked(self) -> bool:
        return self.key == "" or (self.key not in (None, SYNTHETIC) and self.key != key_fingerprint())

    def key_notes(self, cases: Sequence[Case]) -> list[str]:
        """Return a note if the run's patients cannot be recognised among these cases."""
        if not self._locked and not (self.key is None and any(case.study_uid for case in cases)):
            return []
        what = "only recordings are compared, so other recordings of its patients may go unnoticed"
        if not self.key:
            return [f"the run began without a pseudonym key: {what}"]
        return [
            f"the run began with another pseudonym key ({self.key}, yours is {key_fingerprint() or 'missing'}): "
            f"{what}. Set {KEY_FILE} to that key to compare patients too"
        ]

    def to_dict(self) -> dict[str, Any]:
        """Return plain data."""
        return {**vars(self), "cases": {name: each.to_dict() for name, each in self.cases.items()}}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Memory:
        """Restore a memory from the output of `to_dict`.

        Raises:
            DataError: ``data`` is something else.
        """
        try:
            bytes.fromhex(data["salt"])
            cases = {name: _remembered(each) for name, each in data["cases"].items()}
            return cls(data["salt"], cases, data.get("key"))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise DataError(f"The run's {StoredRun.IDENTITIES} is damaged ({error!r}): restore it.") from error

    def changed(self, cases: Iterable[Case]) -> list[str]:
        """Return the ids of the run's own cases whose recording has changed since it began, except damaged ones."""
        return [
            case.case_id
            for case, recording in self._with_recordings(cases)
            if recording
            and case.case_id in self.cases
            and self.cases[case.case_id].recording not in ("", recording)
            and _some_frames(case) is not None
        ]

    def same_recordings(self, cases: Iterable[Case]) -> dict[str, str]:
        """Map each case that holds a recording of the run to the run's own case with that recording."""
        known = {each.recording: name for name, each in self.cases.items() if each.recording}
        found = {}
        for case, recording in self._with_recordings(cases):
            if recording in known:
                own = case.case_id in self.cases and self.cases[case.case_id].recording == recording
                if own or not is_blank(case):
                    found[case.case_id] = case.case_id if own else known[recording]
        return found

    def former_ids(self, cases: Sequence[Case]) -> dict[str, str]:
        """Map the id of each unknown case to that of a missing case of the run with the same recording, one to one."""
        present, missing = {case.case_id for case in cases}, dict[str, list[str]]()
        for name, each in self.cases.items():
            if each.recording and name not in present:
                missing.setdefault(each.recording, []).append(name)
        return {
            case.case_id: names.pop(0)
            for case, recording in self._with_recordings(cases)
            if case.case_id not in self.cases and (names := missing.get(recording))
        }

    def same_patients(self, cases: Sequence[Case], learnt: Iterable[str], named: bool) -> set[str]:
        """Return the ids of the cases whose patients the run has learnt from; none with another key.

        Args:
            cases: any.
            learnt: ids of the run's own cases that it has learnt from.
            named: whether a case's name identifies its patient, as in the run's own data. In other data, ``patient01``
                is somebody else: there, only the ids of patients and studies count.
        """
        if self._locked:
            return set()
        known = [self.cases[name] for name in learnt if name in self.cases]
        patients, studies = {each.patient for each in known}, {each.study for each in known if each.study}
        names = set() if named else {case.case_id for case in cases}
        their_studies = self._hidden("study", [case.study_uid for case in cases])
        their_patients = self._hidden("patient", [case.group_id for case in cases])
        return {
            case.case_id
            for case, study, patient in zip(cases, their_studies, their_patients, strict=True)
            if study in studies
            or (
                (named or case.streams["video"].paths or case.streams["video"].url)  # drawn patients do not exist
                and case.group_id not in names
                and patient in patients
            )
        }


def _remembered(data: Any) -> Remembered:
    """Return `restored` for one of perhaps millions of cases."""
    usual = type(data) is dict and tuple(zip(data, map(type, data.values()), strict=True)) == _USUAL
    return Remembered(*data.values()) if usual else restored(Remembered, data)


def _salted(salt: str, texts: Iterable[str]) -> list[str]:
    """Return the keyed hash of each text; empty for an empty text."""
    keyed, found = hashlib.blake2b(key=bytes.fromhex(salt), digest_size=16), []
    for text in texts:
        if text:
            (digest := keyed.copy()).update(text.encode())
        found.append(digest.hexdigest() if text else "")
    return found


def patient_notes(cases: Sequence[Case], settable: bool) -> list[str]:
    """Return a warning if every case is a group of its own, but the metadata name fewer patients.

    Args:
        cases: of the data set.
        settable: whether it has the setting ``group_column``.
    """
    if len({case.group_id for case in cases}) < len(cases):
        return []
    for name in dict.fromkeys(name for case in cases for name in case.metadata):
        if "".join(filter(str.isalnum, name.lower())) in PATIENT_COLUMNS:
            people = {case.metadata[name] for case in cases if case.metadata.get(name)}
            if len(people) < sum(bool(case.metadata.get(name)) for case in cases):
                how = quoted(f"dataset.group_column={name}") if settable else "one group_id"
                return [
                    f"{name} names {len(people)} for {len(cases)} cases, which are divided one by one: the result may "
                    f"be too optimistic. Keep the clips of each together with {how}"
                ]
    return []
