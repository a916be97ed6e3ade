"""What a run remembers of its cases, so that it recognises their recordings and patients under any name."""

import hashlib
import itertools
import json
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from json.encoder import encode_basestring_ascii as quote
from typing import Any

from medvid.cohort.copies import keep_probes
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint, pseudonyms
from medvid.cohort.recordings import is_blank, some_frames
from medvid_core.data.cases import Case, replace_fields
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, restored
from medvid_core.runs.stored import StoredRun

SYNTHETIC = "synthetic"
"""Stands in for the fingerprint of a key in the `Memory` of generated cases."""

_AT_ONCE = 2000


@dataclass(frozen=True)
class Remembered:
    """What a run remembers of one of its cases: hashes, of which those of ids can only be made with the key.

    Attributes:
        recording: of the fingerprint of the video; empty if there is none.
        patient: of the group.
        study: of the DICOM study; empty if there is none.
        clips: how many clips an epoch has of it.
        public_name: see `Case`; it is no secret, so it is not hashed.
        aliases: of each further identifier of the patient, separated by spaces.
        sketch: no hash, but up to three thumbnails of 16 by 16 grey values, by which near copies are recognised.
    """

    recording: str
    patient: str
    study: str = ""
    clips: int = 0
    public_name: str = ""
    aliases: str = ""
    sketch: str = ""


_USUAL = tuple((name, type(value)) for name, value in vars(Remembered("", "")).items())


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
    def of(cls, cases: Sequence[Case]) -> Memory:
        """Return a memory that is only compared with other cases, and never stored."""
        return cls.from_dict(parse_json("".join(cls.json_of(cases, {}))))

    @classmethod
    def json_of(
        cls,
        cases: Sequence[Case],
        clips: Mapping[str, int],
        synthetic: bool = False,
        describe_contents: Callable[[Memory], Mapping[str, Any]] | None = None,
    ) -> Iterator[str]:
        """Yield the JSON of a new memory in pieces, as there may be millions of cases. ``clips`` is by case id.

        What ``describe_contents`` returns for the new memory is stored beside it, so that no other run inherits that.
        """
        memory = cls(secrets.token_hex(32), {}, SYNTHETIC if synthetic else key_fingerprint())
        separator = ""
        numbers: dict[str, int] = {}  # without a key, only which cases share a patient is kept
        yield f'{{"salt": "{memory.salt}", "cases": {{'
        for some in itertools.batched(cases, _AT_ONCE, strict=False):
            patients = memory.hash_ids("patient", [case.group_id for case in some])
            studies = memory.hash_ids("study", [case.study_uid for case in some])
            hidden_aliases = memory._hide_aliases(some)
            for (case, recording), hidden, study in zip(memory._with_recordings(some), patients, studies, strict=True):
                patient = hidden or f"#{numbers.setdefault(case.group_id, len(numbers))}"
                aliases = " ".join(map(hidden_aliases.__getitem__, case.aliases))
                yield (
                    f'{separator}{quote(str(case.case_id))}: {{"recording": "{recording}", "patient": "{patient}", '
                    f'"study": "{study}", "clips": {clips.get(case.case_id, 0)}, '
                    f'"public_name": {quote(case.public_name or "")}, '
                    f'"aliases": "{aliases}", "sketch": "{keep_probes(case.sketch)}"}}'
                )
                separator = ", "
        entries = describe_contents(memory) if describe_contents else {}
        beside = "".join(f", {quote(name)}: {json.dumps(entry)}" for name, entry in entries.items())
        yield f'}}, "key": {json.dumps(memory.key)}{beside}}}'

    def _hide_aliases(self, cases: Sequence[Case]) -> dict[str, str]:
        """Map each alias of some cases to how it is remembered."""
        aliases = [alias for case in cases for alias in case.aliases]
        return dict(zip(aliases, self.hash_ids("patient", aliases), strict=True))

    def hash_texts(self, texts: Iterable[str]) -> list[str]:
        """Return the salted hash of each text, as this run remembers recordings; empty for an empty text."""
        keyed = hashlib.blake2b(key=bytes.fromhex(self.salt), digest_size=16)
        found = []
        for text in texts:
            if text:
                (digest := keyed.copy()).update(text.encode())
            found.append(digest.hexdigest() if text else "")
        return found

    def hash_ids(self, domain: str, names: Sequence[str]) -> list[str]:
        """Return ids as they are remembered."""
        if self.key == "":
            return [""] * len(names)
        distinct = list(dict.fromkeys(names))
        hashes = self.hash_texts(distinct if self.key in (None, SYNTHETIC) else pseudonyms(domain, distinct))
        return list(map(dict(zip(distinct, hashes, strict=True)).__getitem__, names))

    def _with_recordings(self, cases: Iterable[Case]) -> Iterator[tuple[Case, str]]:
        """Yield each case with its recording as it is remembered."""
        cases = list(cases)
        return zip(cases, self.hash_texts([case.recording for case in cases]), strict=True)

    @property
    def is_locked(self) -> bool:
        """Whether ids cannot be compared, since the run had another key, or none."""
        return self.key == "" or (self.key not in (None, SYNTHETIC) and self.key != key_fingerprint())

    def key_notes(self, cases: Sequence[Case]) -> list[str]:
        """Return a note if the run's patients cannot be recognised among these cases."""
        if not self.is_locked and not (self.key is None and any(case.study_uid for case in cases)):
            return []
        what = "only recordings are compared, so other recordings of its patients may go unnoticed"
        if not self.key:
            return [f"the run began without a pseudonym key: {what}"]
        return [
            f"the run began with another pseudonym key ({self.key}, yours is {key_fingerprint() or 'missing'}): "
            f"{what}. Set {KEY_FILE} to that key to compare patients too"
        ]

    def to_dict(self, with_sketches: bool = True) -> dict[str, Any]:
        """Return plain data."""
        dropped = {} if with_sketches else {"sketch": ""}
        return {**vars(self), "cases": {name: vars(each) | dropped for name, each in self.cases.items()}}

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
            and some_frames(case) is not None
        ]

    def select_unchanged(self, cases: Iterable[Case]) -> list[Case]:
        """Return those of the run's own cases that have the recording which they had when it began."""
        return [
            case
            for case, recording in self._with_recordings(cases)
            if case.case_id in self.cases and self.cases[case.case_id].recording == recording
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

    def restore_groups(self, cases: Sequence[Case]) -> tuple[Case, ...]:
        """Return the run's own cases joined into patients as they were when it began, and under the same names."""
        listed = [case.listed_group or case.group_id for case in cases]
        patients = [self.cases[case.case_id].patient if case.case_id in self.cases else None for case in cases]
        names = dict(zip(reversed(patients), reversed(listed), strict=True))
        names |= {hashed: group for hashed, group in zip(self.hash_ids("patient", listed), listed, strict=True)}
        groups = [group if patient is None else names[patient] for patient, group in zip(patients, listed, strict=True)]
        return tuple(
            replace_fields(case, group_id=group, listed_group="" if group == original else original)
            for case, group, original in zip(cases, groups, listed, strict=True)
        )


def _remembered(data: Any) -> Remembered:
    """Return `restored` for one of perhaps millions of cases."""
    usual = type(data) is dict and tuple(zip(data, map(type, data.values()), strict=True)) == _USUAL
    return Remembered(*data.values()) if usual else restored(Remembered, data)
