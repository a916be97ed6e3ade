"""Write the files that fix a run's settings and cases.

- The settings.
- The splits, as case ids: ``{"train": ["case1", "case4"], "val": ["case3"], "test": ["case2"]}``. Two more lists are
  added if they are not empty: ``unlabelled``, and ``omitted`` for the cases that are not used, to save time.
- The *identities*: salted hashes by which later commands recognise the run's cases and detect changes to them.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from medvid.cohort.fingerprints import (
    fingerprint_annotations,
    fingerprint_files,
    salt_annotation_hashes,
    salt_file_hashes,
)
from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonyms import write_paths
from medvid.fitting.session import Session
from medvid.settings.stored import format_config
from medvid_core.io.files import atomic_write, write_text
from medvid_core.io.json import write_json
from medvid_core.runs.stored import StoredRun


def write_settings_and_cases(session: Session, is_new: bool) -> None:
    """Write the three files. All processes call this, and the main one writes.

    A resumed run keeps its splits and identities. A new run overwrites any that a killed attempt has left.
    """
    # All processes hash the files, because the others could time out while they wait for the main one.
    file_fingerprints = _fingerprint_files(session) if is_new else {}
    if not session.run.main:
        return
    folder = session.run.directory
    session.run.checkpoints.mkdir(parents=True, exist_ok=True)
    write_text(folder / StoredRun.CONFIG, format_config(session.config))
    if is_new or not (folder / StoredRun.SPLITS).is_file():
        write_json(folder / StoredRun.SPLITS, _describe_splits(session))
    if is_new or not (folder / StoredRun.IDENTITIES).is_file():
        _write_identities(folder / StoredRun.IDENTITIES, _stream_identities(session, file_fingerprints))
    if session.data.index.paths:
        message = write_paths(folder, session.data.index.paths)
        session.progress.say(message)


def list_case_ids(session: Session) -> dict[str, list[str]]:
    """Return the case ids of the training, validation and test splits."""
    return {split: [case.case_id for case in cases] for split, cases in session.data.splits.items()}


def _describe_splits(session: Session) -> dict[str, list[str]]:
    data = session.data
    case_ids = list_case_ids(session)
    if data.unlabelled:
        case_ids["unlabelled"] = [case.case_id for case in data.unlabelled]
    if data.omitted:
        case_ids["omitted"] = sorted(data.omitted)
    return case_ids


def _fingerprint_files(session: Session) -> dict[str, tuple[str, ...]]:
    """Return hashes of the files of each case that the run uses."""
    data = session.data
    config = session.config
    used_ids = {case.case_id for cases in data.splits.values() for case in cases} - data.omitted
    cases = [case for case in data.index.cases if case.case_id in used_ids]  # as they are before any preprocessing
    return fingerprint_files(cases, config.clip.fan_crop, config.data_root)


def _write_identities(destination: Path, json_chunks: Iterator[str]) -> None:
    with atomic_write(destination, private=True) as path, open(path, "w", encoding="utf-8") as file:
        file.writelines(json_chunks)
        file.write("\n")


def _stream_identities(session: Session, file_fingerprints: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield the JSON text of the identities in chunks. It is not indented: that is slow, and only medvid reads it."""
    splits = session.data.splits
    index = session.data.index
    clips_per_case = Counter(splits["train"][item.case].case_id for item in session.items)
    annotation_hashes = fingerprint_annotations(index, session.composed.outputs(index.outputs))
    train_and_val_ids = {case.case_id for case in (*splits["train"], *splits["val"])}

    def salt_content_hashes(memory: CaseMemory) -> dict[str, object]:  # a callback, since `stream_json` has the salt
        train_and_val_cases = (case for case in index.cases if case.case_id in train_and_val_ids)
        annotations = salt_annotation_hashes(annotation_hashes, train_and_val_cases, memory.salt)
        return {"annotations": annotations, "files": salt_file_hashes(file_fingerprints, memory.salt)}

    cases = [case for split_cases in splits.values() for case in split_cases]
    if session.data.unlabelled:
        train_ids = {case.case_id for case in splits["train"]}
        cases += [case for case in session.data.unlabelled if case.case_id not in train_ids]
    yield from CaseMemory.stream_json(cases, clips_per_case, index.synthetic, salt_content_hashes)
