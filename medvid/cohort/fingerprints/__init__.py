"""Fingerprints (hashes) of a data set, which show whether a run's data have changed.

Each function covers another part of the data::

    function                    result              covers
    fingerprint                 one hash            ids, patients, frame counts and annotations of all cases
    fingerprint_for_training    one hash            the same, without the annotations of the test cases
    fingerprint_recordings      one hash            the content of all videos
    fingerprint_test            one hash            the test cases, with their videos and mask pixels
    fingerprint_annotations     hashes by case id   labels, masks and acquisition details, each on its own
    fingerprint_files           hashes by case id   every byte of the frames and of the fan masks

The fingerprints of single videos are in `medvid.cohort.recordings`.
"""

import hashlib
import itertools
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path

from medvid.cohort.contents import MAX_SCANNED_MASKS, CaseContent
from medvid.cohort.fingerprints.serialising import serialise_cases, serialise_labels
from medvid.cohort.identity import restore_listed_groups
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recordings import CaseFiles, hash_files
from medvid.cohort.split_data import SplitData
from medvid.media.fan import find_fan_mask
from medvid.system.hashes import hash_json_items, to_canonical_json
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.specs import OutputSpec

ANNOTATION_KINDS = ("labels", "masks", "spacings, frame rates, views or studies")
"""What `fingerprint_annotations` hashes, in its order. Runs store these hashes, so their values must never change."""

FILE_KINDS = ("frames", "fan masks")
"""What `fingerprint_files` hashes, in its order."""

_CASES_PER_BLOCK = 100


def fingerprint(index: Index) -> str:
    """Return a hash of the cases: their ids, groups, frame counts and annotations.

    Paths and video content (see `fingerprint_recordings`) are excluded, so a video that is damaged between two runs
    does not change the hash. Other files, such as masks, count by their sizes.
    """
    cases = restore_listed_groups(index.cases)
    # A pseudonym depends on the user's secret key, so the id of the patient's first case stands for it.
    first_case_ids: dict[str, str] = {}
    for case in cases:
        if case.study_uid and is_pseudonym(case.group_id):
            first_case_ids.setdefault(case.group_id, case.case_id)
    blocks = (cases[start : start + _CASES_PER_BLOCK] for start in range(0, len(cases), _CASES_PER_BLOCK))
    return hash_json_items(text for block in blocks for text in serialise_cases(block, first_case_ids))


def fingerprint_recordings(index: Index) -> str:
    """Return a hash of the content of all cases' videos."""
    return hashlib.sha256("".join(sorted(case.recording for case in index.cases)).encode()).hexdigest()


def fingerprint_test(data: SplitData, outputs: Sequence[OutputSpec]) -> str:
    """Return a hash of the test cases, with their recordings and the masks that are scored; empty if there are none.

    It depends neither on the other cases, nor on the files in which the masks are stored.
    """
    test_ids = {case.case_id for case in data.splits["test"]}
    cases = sorted((case for case in data.index.cases if case.case_id in test_ids), key=lambda case: case.case_id)
    cases = [case.drop_model_labels() for case in cases] if data.scores_manual_only else cases
    mask_digests = [content.digest for content in CaseContent.scan_cases(cases, outputs)]
    test_index = Index(cases=tuple(map(drop_masks, cases)), outputs=())
    if not cases:
        return ""
    return hash_json_items([fingerprint(test_index), fingerprint_recordings(test_index), *mask_digests])


def fingerprint_for_training(index: Index, training_ids: Set[str]) -> str:
    """Like `fingerprint`, but with the annotations of ``training_ids`` only: the training and validation cases."""
    cases = tuple(case if case.case_id in training_ids else _drop_annotations(case) for case in index.cases)
    return fingerprint(Index(cases=cases, outputs=()))


def _drop_annotations(case: Case) -> Case:
    return replace(drop_masks(case), targets={}, frame_targets={}, history={}, points={})


def fingerprint_test_annotations(index: Index, outputs: Sequence[OutputSpec], test_ids: Set[str]) -> str:
    """Return one hash of the `fingerprint_annotations` of some cases."""
    cases = sorted((case for case in index.cases if case.case_id in test_ids), key=lambda case: case.case_id)
    return hash_json_items(fingerprint_annotations(Index(cases=tuple(cases), outputs=index.outputs), outputs).values())


def salt_annotation_hashes(hashes: Mapping[str, str], cases: Iterable[Case], salt: str) -> dict[str, str]:
    """Return the `fingerprint_annotations` of some cases in the salted form that a run stores.

    A label has few possible values, so its plain hash could be reversed by trying them all. The salt of each case
    includes the fingerprint of its recording, which the run does not store, so only someone with the video can try.
    """
    salted_hashes = {}
    for case in cases:
        if case.case_id in hashes:
            key = f"{salt} {case.recording}"
            kind_hashes = hashes[case.case_id].split(",")
            salted_hashes[case.case_id] = _salt_hashes(kind_hashes, key)
    return salted_hashes


def fingerprint_files(cases: Sequence[Case], fan_crop: str, root: Path | str | None) -> dict[str, tuple[str, ...]]:
    """Return, by case id, a hash of every byte of each of the `FILE_KINDS`; empty if a file cannot be read.

    A fan mask outlines the ultrasound sector, and counts if ``fan_crop`` uses them. Cases without files are omitted.
    For ``root``, see `hash_files`.
    """
    files_by_case: dict[str, tuple[list[str], list[str]]] = {}
    all_files = []
    for case in cases:
        fan_mask = find_fan_mask(case) if fan_crop in ("mask", "auto") else ""
        fan_files = [fan_mask] if fan_mask else []
        frame_files = [path for path in CaseFiles(drop_masks(case)).paths if path != fan_mask]
        if frame_files:
            files_by_case[case.case_id] = (frame_files, fan_files)
            all_files += frame_files + fan_files
    digests = hash_files(all_files, root)

    def combine_digests(files: Sequence[str]) -> str:
        file_digests = [digests[path] for path in files]
        return hash_json_items(file_digests) if all(file_digests) else ""

    return {
        case_id: (combine_digests(frame_files), combine_digests(fan_files))
        for case_id, (frame_files, fan_files) in files_by_case.items()
    }


def salt_file_hashes(hashes: Mapping[str, Sequence[str]], salt: str) -> dict[str, str]:
    """Return `fingerprint_files` in the salted form that a run stores, so that two runs' hashes cannot be matched."""
    return {case_id: _salt_hashes(kind_hashes, salt) for case_id, kind_hashes in hashes.items()}


def _salt_hashes(hashes: Iterable[str], salt: str) -> str:
    """Hash each hash again with a salt, and join the results by commas. An empty hash stays empty."""
    return ",".join(_compute_short_hash(f"{salt} {digest}") if digest else "" for digest in hashes)


def fingerprint_annotations(index: Index, outputs: Sequence[OutputSpec]) -> dict[str, str]:
    """Return, by case id, a short hash of each of the `ANNOTATION_KINDS`, separated by commas.

    Only the annotations of ``outputs`` count. Masks are hashed by their pixels; the hash is empty if one is damaged.
    """
    unused_outputs = {output.name for output in index.outputs} - {output.name for output in outputs}
    blocks = itertools.batched(index.cases, _CASES_PER_BLOCK, strict=False)
    label_texts = (text for block in blocks for text in serialise_labels(block, unused_outputs))
    hashes = {}
    first_case_id_by_study: dict[str, str] = {}
    contents = CaseContent.scan_cases(index.cases, outputs)
    for case, label_text, content in zip(index.cases, label_texts, contents, strict=True):
        spacing = [float(size) for size in case.spacing or ()]
        # A study's id may depend on the pseudonym key, so the id of its first case stands for it.
        study = first_case_id_by_study.setdefault(case.study_id, case.case_id) if case.study_id else ""
        stated_fps, _ = case.stated_timing
        details = f"{spacing} {float(stated_fps or 0)} {case.view} {study}"
        kind_hashes = (_compute_short_hash(label_text), _hash_masks(case, content), _compute_short_hash(details))
        hashes[case.case_id] = ",".join(kind_hashes)
    return hashes


def _hash_masks(case: Case, content: CaseContent) -> str:
    if content.problem or not content.digest:
        return ""
    text = f"{content.digest} {to_canonical_json(case.labelled)}"
    if content.annotated > MAX_SCANNED_MASKS:  # the digest covers only some of them
        mask_files = CaseFiles(replace(case, streams={"mask": case.streams["mask"]}))
        text += mask_files.describe()["contents"]  # a hash of the files
    return _compute_short_hash(text)


def _compute_short_hash(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()
