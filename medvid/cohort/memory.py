"""Salted hashes of a run's cases, by which its recordings and patients are recognised later under any name.

They show whether a model is about to be scored on patients that it was trained on, without storing who these are. A run
keeps them in ``identities.json``::

    {"salt": "9f3a…",
     "cases": {"clip_01": {"recording": "5be0…", "patient": "77c1…", "study": "", "clips": 12, …}},
     "key": "…"}

To compare other cases with them, those are hashed with the same salt. Patient and study ids could be guessed, so they
are first turned into pseudonyms with the user's secret key (`medvid.cohort.pseudonyms`).
"""

import hashlib
import itertools
import json
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from json.encoder import encode_basestring_ascii as quote
from typing import Any

from medvid.cohort.near_duplicates import keep_probes
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint, pseudonyms
from medvid.cohort.recordings import is_blank, read_sample_frames
from medvid_core.data.cases import Case, replace_fields
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, restore_dataclass
from medvid_core.runs.stored import StoredRun

SYNTHETIC = "synthetic"
"""The placeholder for the key fingerprint in the `CaseMemory` of generated cases, which need no key."""

_NO_KEY = ""
"""The key fingerprint in the `CaseMemory` of a user who had no pseudonym key."""

_CASES_PER_BATCH = 2000


@dataclass(frozen=True)
class HashedCase:
    """The hashes that a run stores for one case. Those of ids can only be reproduced with the pseudonym key.

    Attributes:
        recording: the hash of the video's fingerprint; empty if there is none.
        patient: the hash of the group id.
        study: the hash of the DICOM study UID; empty if there is none.
        clips: the number of clips that the case contributes to an epoch.
        public_name: `Case.public_name`, which is not secret, and so is not hashed.
        aliases: the hashes of the patient's further identifiers, separated by spaces.
        sketch: not a hash, but up to three 16x16 grey thumbnails, by which near copies are recognised.
    """

    recording: str
    patient: str
    study: str = ""
    clips: int = 0
    public_name: str = ""
    aliases: str = ""
    sketch: str = ""


_FIELD_TYPES = tuple((name, type(value)) for name, value in vars(HashedCase(recording="", patient="")).items())
"""The name and type of each field, in order: ``(("recording", str), …, ("clips", int), …)``."""


@dataclass(frozen=True)
class CaseMemory:
    """The hashed identities of a run's cases, used to detect them in other data, whatever they are called there.

    It is stored only in the run's folder (``identities.json``). Model files and tables contain none of it.

    Attributes:
        salt: random and unique to this run, so that the hashes of two runs cannot be matched. Recordings cannot be
            guessed and need no further secret, so they are recognised with any key.
        cases: the hashes, by case id.
        key: how patient and study ids were hashed. It is one of these:

            - the fingerprint of a pseudonym key: their pseudonyms under that key were hashed;
            - `_NO_KEY` (empty): the user had no key, so no id was hashed;
            - None, in runs from before keys, or `SYNTHETIC`, for generated data: the ids themselves were hashed.
    """

    salt: str
    cases: Mapping[str, HashedCase]
    key: str | None = None

    # -- Writing and reading

    @classmethod
    def from_cases(cls, cases: Sequence[Case]) -> CaseMemory:
        """Return a memory that is only compared with other cases, and never stored."""
        return cls.from_dict(parse_json("".join(cls.stream_json(cases, clip_counts={}))))

    @classmethod
    def stream_json(
        cls,
        cases: Sequence[Case],
        clip_counts: Mapping[str, int],
        synthetic: bool = False,
        describe_contents: Callable[[CaseMemory], Mapping[str, Any]] | None = None,
    ) -> Iterator[str]:
        """Yield the JSON of a new memory in chunks, as there may be millions of cases. ``clip_counts`` is by case id.

        The entries that ``describe_contents`` returns are written to the same JSON object. They are not fields of the
        memory, so other runs do not inherit them.
        """
        memory = cls(salt=secrets.token_hex(32), cases={}, key=SYNTHETIC if synthetic else key_fingerprint())
        yield f'{{"salt": "{memory.salt}", "cases": {{'
        separator = ""
        for entry in memory._format_cases(cases, clip_counts):
            yield separator + entry
            separator = ", "
        entries = describe_contents(memory) if describe_contents else {}
        extra_json = "".join(f", {quote(name)}: {json.dumps(entry)}" for name, entry in entries.items())
        yield f'}}, "key": {json.dumps(memory.key)}{extra_json}}}'

    def _format_cases(self, cases: Sequence[Case], clip_counts: Mapping[str, int]) -> Iterator[str]:
        """Yield ``"case id": {…}`` for each case, with the fields of `HashedCase` as JSON."""
        patient_numbers: dict[str, int] = {}  # without a key, patients are stored as #0, #1, … in place of hashes
        for batch in itertools.batched(cases, _CASES_PER_BATCH, strict=False):
            patients = self.hash_ids("patient", [case.group_id for case in batch])
            studies = self.hash_ids("study", [case.study_uid for case in batch])
            alias_hashes = self._hash_aliases(batch)
            recordings = self.hash_texts([case.recording for case in batch])
            for case, recording, patient_hash, study in zip(batch, recordings, patients, studies, strict=True):
                patient = patient_hash
                if not patient_hash:
                    patient = f"#{patient_numbers.setdefault(case.group_id, len(patient_numbers))}"
                aliases = " ".join(map(alias_hashes.__getitem__, case.aliases))
                yield (
                    f'{quote(str(case.case_id))}: {{"recording": "{recording}", "patient": "{patient}", '
                    f'"study": "{study}", "clips": {clip_counts.get(case.case_id, 0)}, '
                    f'"public_name": {quote(case.public_name or "")}, '
                    f'"aliases": "{aliases}", "sketch": "{keep_probes(case.sketch)}"}}'
                )

    def _hash_aliases(self, cases: Sequence[Case]) -> dict[str, str]:
        """Return the hash of each alias of some cases."""
        aliases = [alias for case in cases for alias in case.aliases]
        return dict(zip(aliases, self.hash_ids("patient", aliases), strict=True))

    def to_dict(self, with_sketches: bool = True) -> dict[str, Any]:
        """Return plain data."""
        dropped = {} if with_sketches else {"sketch": ""}
        return {**vars(self), "cases": {name: vars(case) | dropped for name, case in self.cases.items()}}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> CaseMemory:
        """Restore a memory from the output of `to_dict`.

        Raises:
            DataError: ``data`` is something else.
        """
        try:
            bytes.fromhex(data["salt"])  # raises if the salt is damaged
            cases = {name: _parse_hashed_case(entry) for name, entry in data["cases"].items()}
            return cls(data["salt"], cases, data.get("key"))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise DataError(f"The run's {StoredRun.IDENTITIES} is damaged ({error!r}): restore it.") from error

    # -- Hashing

    def hash_texts(self, texts: Iterable[str]) -> list[str]:
        """Return the salted hash of each text; empty for an empty text."""
        salted = hashlib.blake2b(key=bytes.fromhex(self.salt), digest_size=16)
        hashes = []
        for text in texts:
            if text:
                digest = salted.copy()
                digest.update(text.encode())
                hashes.append(digest.hexdigest())
            else:
                hashes.append("")
        return hashes

    def hash_ids(self, domain: str, names: Sequence[str]) -> list[str]:
        """Return the stored form of each id: the salted hash of its pseudonym; empty if the run had no key.

        ``domain`` is the kind of id: ``patient`` or ``study``.
        """
        if self.key == _NO_KEY:
            return [""] * len(names)
        distinct = list(dict.fromkeys(names))
        hashes = self.hash_texts(distinct if self.hashes_plain_ids else pseudonyms(domain, distinct))
        hash_by_name = dict(zip(distinct, hashes, strict=True))
        return list(map(hash_by_name.__getitem__, names))

    @property
    def hashes_plain_ids(self) -> bool:
        """Whether the ids themselves were hashed, and not their pseudonyms."""
        return self.key in (None, SYNTHETIC)

    @property
    def lacks_matching_key(self) -> bool:
        """Whether ids cannot be compared, since the run had another key, or none."""
        if self.hashes_plain_ids:
            return False
        return self.key == _NO_KEY or self.key != key_fingerprint()

    def describe_key_mismatch(self, cases: Sequence[Case]) -> list[str]:
        """Return a note if the run's patients cannot be recognised among these cases."""
        predates_pseudonyms = self.key is None and any(case.study_uid for case in cases)
        if not self.lacks_matching_key and not predates_pseudonyms:
            return []
        consequence = "only recordings are compared, so other recordings of its patients may go unnoticed"
        if not self.key:
            return [f"The run began without a pseudonym key: {consequence}."]
        return [
            f"The run began with another pseudonym key ({self.key}, yours is {key_fingerprint() or 'missing'}): "
            f"{consequence}. Set {KEY_FILE} to that key to compare patients too."
        ]

    # -- Comparing with the present cases

    def find_changed_ids(self, cases: Iterable[Case]) -> list[str]:
        """Return the ids of the run's own cases whose recording has changed since it began, except damaged ones."""
        changed_ids = []
        for case, recording in self._pair_with_recording_hashes(cases):
            stored_recording = self.cases[case.case_id].recording if case.case_id in self.cases else ""
            has_changed = recording and stored_recording and recording != stored_recording
            if has_changed and read_sample_frames(case) is not None:  # None: the video is damaged
                changed_ids.append(case.case_id)
        return changed_ids

    def select_unchanged(self, cases: Iterable[Case]) -> list[Case]:
        """Return those of the run's own cases that have the recording which they had when it began."""
        return [
            case
            for case, recording in self._pair_with_recording_hashes(cases)
            if self._has_case(case.case_id, recording)
        ]

    def match_recordings(self, cases: Iterable[Case]) -> dict[str, str]:
        """Map the id of each case whose recording the run has to the run's case id for that recording."""
        stored_id_by_recording = {stored.recording: name for name, stored in self.cases.items() if stored.recording}
        matches = {}
        for case, recording in self._pair_with_recording_hashes(cases):
            if recording not in stored_id_by_recording:
                continue
            if self._has_case(case.case_id, recording):
                matches[case.case_id] = case.case_id
            elif not is_blank(case):  # blank videos of different patients have the same fingerprint
                matches[case.case_id] = stored_id_by_recording[recording]
        return matches

    def find_former_ids(self, cases: Sequence[Case]) -> dict[str, str]:
        """Find renamed cases: map each id that the run does not know to the id that its recording had in the run.

        Only an id that is no longer among ``cases`` can be a former id, and each is used once.
        """
        present_ids = {case.case_id for case in cases}
        missing_ids_by_recording: dict[str, list[str]] = {}
        for run_id, hashed_case in self.cases.items():
            if hashed_case.recording and run_id not in present_ids:
                missing_ids_by_recording.setdefault(hashed_case.recording, []).append(run_id)
        former_ids = {}
        for case, recording in self._pair_with_recording_hashes(cases):
            candidates = missing_ids_by_recording.get(recording)
            if candidates and case.case_id not in self.cases:
                former_ids[case.case_id] = candidates.pop(0)
        return former_ids

    def restore_groups(self, cases: Sequence[Case]) -> tuple[Case, ...]:
        """Return the run's own cases with the patient groups, and the group names, that they had when it began.

        A case's *listed* group is the one that the data set gives it, before any groups are merged.
        """
        listed_groups = [case.listed_group or case.group_id for case in cases]
        # The run has only a hash of each group's name. Take the listed name that has this hash, or else the listed
        # name of the group's first case.
        group_by_hash = dict(zip(self.hash_ids("patient", listed_groups), listed_groups, strict=True))
        restored_cases = []
        for case, listed_group in zip(cases, listed_groups, strict=True):
            stored = self.cases.get(case.case_id)
            group = listed_group if stored is None else group_by_hash.setdefault(stored.patient, listed_group)
            was_merged = group != listed_group
            restored_cases.append(replace_fields(case, group_id=group, listed_group=listed_group if was_merged else ""))
        return tuple(restored_cases)

    def _pair_with_recording_hashes(self, cases: Iterable[Case]) -> Iterator[tuple[Case, str]]:
        """Yield each case with the salted hash of its recording."""
        cases = list(cases)
        return zip(cases, self.hash_texts([case.recording for case in cases]), strict=True)

    def _has_case(self, case_id: str, recording_hash: str) -> bool:
        """Whether the run has a case with both this id and this recording."""
        return case_id in self.cases and self.cases[case_id].recording == recording_hash


def _parse_hashed_case(data: Any) -> HashedCase:
    """Parse one stored case.

    With exactly the current fields, it skips `restore_dataclass`, which is slow for millions.
    """
    has_current_fields = type(data) is dict and tuple(zip(data, map(type, data.values()), strict=True)) == _FIELD_TYPES
    return HashedCase(*data.values()) if has_current_fields else restore_dataclass(HashedCase, data)
