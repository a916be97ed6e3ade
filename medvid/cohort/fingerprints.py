"""Fingerprints (hashes) of a data set, which show whether a run's data have changed.

Each function covers another part of the data::

    function                    result              covers
    fingerprint                 one hash            ids, patients, frame counts and annotations of all cases
    fingerprint_for_training    one hash            the same, without the annotations of the test cases
    fingerprint_recordings      one hash            the content of all videos
    fingerprint_test            one hash            the test cases, with their videos and mask pixels
    fingerprint_annotations     hashes by case id   labels, masks and acquisition details, each on its own
    fingerprint_files           hashes by case id   every byte of the frames and of the fan masks

The fingerprints of single videos are in `medvid.cohort.recordings`. The ``_serialise_…`` functions assemble the JSON to
be hashed by hand, one field of many cases at a time, because `hash_value` takes ten times as long for a million cases.
"""

import functools
import hashlib
import itertools
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from json.encoder import encode_basestring_ascii as quote
from pathlib import Path
from typing import Any

import numpy as np

from medvid.cohort.contents import MAX_SCANNED_MASKS, CaseContent
from medvid.cohort.identity import restore_listed_groups
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recordings import CaseFiles, hash_files
from medvid.cohort.split_data import SplitData
from medvid.media.fan import find_fan_mask
from medvid.media.files import FileVersion
from medvid.system.hashes import hash_json_items, to_canonical_json, to_canonical_json_items
from medvid_core.data.cases import Case, Index, Source, drop_masks
from medvid_core.specs import OutputSpec

ANNOTATION_KINDS = ("labels", "masks", "spacings, frame rates, views or studies")
"""What `fingerprint_annotations` hashes, in its order. Runs store these hashes, so their values must never change."""

FILE_KINDS = ("frames", "fan masks")
"""What `fingerprint_files` hashes, in its order."""

_CASES_PER_BLOCK = 100
_pack_float64 = struct.Struct("d").pack
_EMPTY_ARRAY_JSON = to_canonical_json(np.empty(0))


def fingerprint(index: Index) -> str:
    """Return a hash of the cases: their ids, groups, frame counts and annotations.

    Paths and video content (see `fingerprint_recordings`) are excluded, so a video that is damaged between two runs
    does not change the hash. Other files, such as masks, count by their sizes.
    """
    cases = restore_listed_groups(index.cases)
    pseudonymised_cases = (case for case in reversed(cases) if case.study_uid and is_pseudonym(case.group_id))
    # A pseudonym depends on the key, so such a patient is identified by their first case instead.
    first_case_ids = {case.group_id: case.case_id for case in pseudonymised_cases}
    blocks = (cases[start : start + _CASES_PER_BLOCK] for start in range(0, len(cases), _CASES_PER_BLOCK))
    return hash_json_items(text for block in blocks for text in _serialise_cases(block, first_case_ids))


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

    Fan masks count if ``fan_crop`` uses them. Cases without files are omitted. For ``root``, see `hash_files`.
    """
    paths = {}
    for case in cases:
        fan = find_fan_mask(case) if fan_crop in ("mask", "auto") else ""
        if frames := [path for path in CaseFiles(drop_masks(case)).paths if path != fan]:
            paths[case.case_id] = frames, [fan] if fan else []
    digests = hash_files((path for kinds in paths.values() for files in kinds for path in files), root)

    def combine_digests(files: Sequence[str]) -> str:
        file_digests = [digests[path] for path in files]
        return hash_json_items(file_digests) if all(file_digests) else ""

    return {case_id: tuple(map(combine_digests, kinds)) for case_id, kinds in paths.items()}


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
    label_texts = (text for block in blocks for text in _serialise_labels(block, unused_outputs))
    hashes = {}
    first_case_id_by_study: dict[str, str] = {}
    for case, label_text, content in zip(
        index.cases, label_texts, CaseContent.scan_cases(index.cases, outputs), strict=True
    ):
        spacing = [float(size) for size in case.spacing or ()]
        # A study's id may depend on the pseudonym key, so the id of its first case stands for it.
        study = first_case_id_by_study.setdefault(case.study_id, case.case_id) if case.study_id else ""
        stated_fps, _ = case.stated_timing
        details = f"{spacing} {float(stated_fps or 0)} {case.view} {study}"
        hashes[case.case_id] = (
            f"{_compute_short_hash(label_text)},{_hash_masks(case, content)},{_compute_short_hash(details)}"
        )
    return hashes


def _serialise_labels(cases: Sequence[Case], unused_outputs: Set[str]) -> Iterator[str]:
    """Yield a text with all labels of each case, except those of the unused outputs."""

    def select[T](labels: Mapping[str, T]) -> Mapping[str, T]:
        return (
            {name: value for name, value in labels.items() if name not in unused_outputs} if unused_outputs else labels
        )

    columns = (
        _serialise_mappings([select(case.targets) for case in cases], _serialise_arrays),
        _serialise_mappings([select(case.frame_targets) for case in cases], _serialise_arrays),
        _serialise_mappings([select(case.history) for case in cases], _serialise_arrays),
        _serialise_mappings([select(case.points) for case in cases], to_canonical_json_items),
    )
    return map(";".join, zip(*columns, strict=True))


def _hash_masks(case: Case, content: CaseContent) -> str:
    if content.problem or not content.digest:
        return ""
    text = f"{content.digest} {to_canonical_json(case.labelled)}"
    if content.annotated > MAX_SCANNED_MASKS:  # the digest covers only some of them
        text += CaseFiles(replace(case, streams={"mask": case.streams["mask"]})).describe()["contents"]
    return _compute_short_hash(text)


def _compute_short_hash(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()


def _serialise_cases(cases: Sequence[Case], first_case_id_by_group: Mapping[str, str]) -> Iterator[str]:
    """Yield each case's JSON, as `to_canonical_json` writes it.

    Numbers are hashed as arrays, since formatting them as text would take seconds.
    """
    streams = [
        {name: source for name, source in case.streams.items() if name != "video" or not source.paths} for case in cases
    ]
    identities = [
        (case.case_id, first_case_id_by_group.get(case.group_id, case.group_id), case.frames, case.labelled)
        for case in cases
    ]
    columns = (
        to_canonical_json_items(identities),
        _serialise_mappings([case.frame_targets for case in cases], _serialise_arrays),
        _serialise_mappings([case.history for case in cases], _serialise_arrays),
        _serialise_mappings(streams, _serialise_file_sizes),
        _serialise_mappings(streams, to_canonical_json_items),
        _serialise_mappings([case.targets for case in cases], _serialise_arrays),
    )
    for case, names, frame_targets, history, sizes, sources, targets in zip(cases, *columns, strict=True):
        points_entry = f'"points": {to_canonical_json(case.points)}, ' if case.points else ""
        model_labelled_entry = ""
        if case.model_labelled:
            model_labelled_entry = f'"model_labelled": {to_canonical_json(case.model_labelled)}, '
        _, times_s = case.stated_timing
        yield (
            f'{{"case": {names}, "frame_targets": {{{frame_targets}}}, "history": {{{history}}}, '
            f"{model_labelled_entry}{points_entry}"
            f'"sizes": {{{sizes}}}, "streams": {{{sources}}}, "targets": {{{targets}}}, '
            f'"times_s": {_serialise_array(times_s) if len(times_s) else _EMPTY_ARRAY_JSON}}}'
        )


def _serialise_mappings[T](
    mappings: Sequence[Mapping[str, T]], serialise: Callable[[list[T]], Iterable[str]]
) -> list[str]:
    """Return the JSON of each mapping without its braces. ``serialise`` gets all values of one key in one call."""
    texts = [""] * len(mappings)
    for name in sorted(set[str]().union(*mappings)):
        key = quote(name)
        values = iter(serialise([mapping[name] for mapping in mappings if name in mapping]))
        texts = [
            f"{text}{', ' if text else ''}{key}: {next(values)}" if name in mapping else text
            for text, mapping in zip(texts, mappings, strict=True)
        ]
    return texts


def _serialise_file_sizes(sources: Iterable[Source]) -> list[str]:
    return [str([FileVersion.of(path).size for path in source.paths]) if source.paths else "[]" for source in sources]


def _serialise_arrays(values: Iterable[Any]) -> Iterable[str]:
    return map(_serialise_array, values)


def _serialise_array(value: Any) -> str:
    """Return what `to_canonical_json` gives for a value as an array of float64."""
    if type(value) is float:
        return f'["float64", [], "{hashlib.sha256(_pack_float64(value)).hexdigest()}"]'
    if type(value) is int:
        return _serialise_integer(value)
    return to_canonical_json(np.asarray(value, np.float64))


@functools.lru_cache(maxsize=4096)  # classes recur
def _serialise_integer(value: int) -> str:
    return _serialise_array(float(value))


def fingerprint_recordings(index: Index) -> str:
    """Return a hash of the content of all cases' videos."""
    return hashlib.sha256("".join(sorted(case.recording for case in index.cases)).encode()).hexdigest()
