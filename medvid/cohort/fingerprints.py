"""Fingerprints of a whole data set, by which a run recognises its data. Those of videos are in ``recordings.py``.

The JSON that is hashed is written by hand, a column at a time: for a million cases, `hash_of` takes ten times as long.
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

from medvid.cohort.contents import MOST_MASKS, Content
from medvid.cohort.identity import restore_listed_groups
from medvid.cohort.parts import Data
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recordings import CaseFiles, hash_files
from medvid.media.fan import fan_mask
from medvid.media.files import FileVersion
from medvid.system.hashes import hash_of_texts, text_of, texts_of
from medvid_core.data.cases import Case, Index, Source, drop_masks
from medvid_core.specs import OutputSpec

ANNOTATION_KINDS = ("labels", "masks", "spacings, frame rates, views or studies")
"""What `fingerprint_annotations` hashes, in its order. Runs store these hashes, so their values must never change."""

FILE_KINDS = ("frames", "fan masks")
"""What `fingerprint_files` hashes, in its order."""

_AT_ONCE = 100
_FLOAT64 = struct.Struct("d").pack
_NO_NUMBERS = text_of(np.empty(0))


def fingerprint(index: Index) -> str:
    """Return a hash of the cases: ids, groups, frames and everything known about them.

    Paths and the recordings themselves (see `recordings`) do not count: if a recording is damaged between two runs, the
    data remain the same. Of files beside the videos, the sizes count.
    """
    cases = restore_listed_groups(index.cases)
    keyed = (case for case in reversed(cases) if case.study_uid and is_pseudonym(case.group_id))
    first = {case.group_id: case.case_id for case in keyed}  # whatever the key
    blocks = (cases[start : start + _AT_ONCE] for start in range(0, len(cases), _AT_ONCE))
    return hash_of_texts(text for block in blocks for text in _known(block, first))


def fingerprint_test(data: Data, outputs: Sequence[OutputSpec]) -> str:
    """Return a hash of the test cases, with their recordings and the masks that are scored; empty if there are none.

    It depends neither on the other cases, nor on the files in which the masks are stored.
    """
    tested = {case.case_id for case in data.splits["test"]}
    cases = sorted((case for case in data.index.cases if case.case_id in tested), key=lambda case: case.case_id)
    cases = [case.drop_model_labels() for case in cases] if data.drawn_only else cases
    masks = [content.digest for content in Content.of_each(cases, outputs)]
    part = Index(cases=tuple(map(drop_masks, cases)), outputs=())
    return hash_of_texts([fingerprint(part), recordings(part), *masks]) if cases else ""


def fingerprint_for_training(index: Index, learnt: Set[str]) -> str:
    """Like `fingerprint`, with only the annotations of the ``learnt`` cases: those for training and validation."""
    cases = tuple(case if case.case_id in learnt else _drop_annotations(case) for case in index.cases)
    return fingerprint(Index(cases=cases, outputs=()))


def _drop_annotations(case: Case) -> Case:
    return replace(drop_masks(case), targets={}, frame_targets={}, history={}, points={})


def fingerprint_test_annotations(index: Index, outputs: Sequence[OutputSpec], tested: Set[str]) -> str:
    """Return one hash of the `fingerprint_annotations` of some cases."""
    cases = sorted((case for case in index.cases if case.case_id in tested), key=lambda case: case.case_id)
    return hash_of_texts(fingerprint_annotations(Index(cases=tuple(cases), outputs=index.outputs), outputs).values())


def conceal_annotations(hashes: Mapping[str, str], cases: Iterable[Case], salt: str) -> dict[str, str]:
    """Return the `fingerprint_annotations` of some cases as a run stores them.

    A label has few possible values, so its plain hash would give it away. The key of each case is the fingerprint of
    its recording, which the run does not hold: only somebody who has the video can try labels.
    """
    concealed = {}
    for case in cases:
        if case.case_id in hashes:
            key = f"{salt} {case.recording}"
            kinds = hashes[case.case_id].split(",")
            concealed[case.case_id] = ",".join(kind and _hash_briefly(f"{key} {kind}") for kind in kinds)
    return concealed


def fingerprint_files(cases: Sequence[Case], fan_crop: str, root: Path | str | None) -> dict[str, tuple[str, ...]]:
    """Return, by case id, a hash of every byte of each of the `FILE_KINDS`; empty if a file cannot be read.

    Fan masks count if ``fan_crop`` uses them. Cases without files are left out. For ``root``, see `hash_files`.
    """
    paths = {}
    for case in cases:
        fan = fan_mask(case) if fan_crop in ("mask", "auto") else ""
        if frames := [path for path in CaseFiles(drop_masks(case)).paths if path != fan]:
            paths[case.case_id] = frames, [fan] if fan else []
    digests = hash_files((path for kinds in paths.values() for files in kinds for path in files), root)

    def join(files: Sequence[str]) -> str:
        parts = [digests[path] for path in files]
        return hash_of_texts(parts) if all(parts) else ""

    return {case_id: tuple(map(join, kinds)) for case_id, kinds in paths.items()}


def conceal_files(hashes: Mapping[str, Sequence[str]], salt: str) -> dict[str, str]:
    """Return `fingerprint_files` as a run stores them, so that those of two runs cannot be matched."""
    return {
        case_id: ",".join(kind and _hash_briefly(f"{salt} {kind}") for kind in kinds)
        for case_id, kinds in hashes.items()
    }


def fingerprint_annotations(index: Index, outputs: Sequence[OutputSpec]) -> dict[str, str]:
    """Return, by case id, a short hash of each of the `ANNOTATION_KINDS`, separated by commas.

    Only what these outputs are learnt from counts. Masks count by their pixels; their hash is empty if one is damaged.
    """
    unused = {output.name for output in index.outputs} - {output.name for output in outputs}
    blocks = itertools.batched(index.cases, _AT_ONCE, strict=False)
    labels = (text for block in blocks for text in _list_labels(block, unused))
    hashes = {}
    studies: dict[str, str] = {}
    for case, label_text, content in zip(index.cases, labels, Content.of_each(index.cases, outputs), strict=True):
        spacing = [float(size) for size in case.spacing or ()]
        study = studies.setdefault(case.study_id, case.case_id) if case.study_id else ""  # its id may depend on the key
        details = f"{spacing} {float(case.stated_timing[0] or 0)} {case.view} {study}"
        hashes[case.case_id] = f"{_hash_briefly(label_text)},{_hash_masks(case, content)},{_hash_briefly(details)}"
    return hashes


def _list_labels(cases: Sequence[Case], unused: Set[str]) -> Iterator[str]:
    """Yield a text with all labels of each case, except those of the unused outputs."""

    def select[T](labels: Mapping[str, T]) -> Mapping[str, T]:
        return {name: value for name, value in labels.items() if name not in unused} if unused else labels

    columns = (
        _members([select(case.targets) for case in cases], _arrays),
        _members([select(case.frame_targets) for case in cases], _arrays),
        _members([select(case.history) for case in cases], _arrays),
        _members([select(case.points) for case in cases], texts_of),
    )
    return map(";".join, zip(*columns, strict=True))


def _hash_masks(case: Case, content: Content) -> str:
    if content.problem or not content.digest:
        return ""
    text = f"{content.digest} {text_of(case.labelled)}"
    if content.annotated > MOST_MASKS:  # the digest covers only some of them
        text += CaseFiles(replace(case, streams={"mask": case.streams["mask"]})).describe()["contents"]
    return _hash_briefly(text)


def _hash_briefly(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()


def _known(cases: Sequence[Case], patients: Mapping[str, str]) -> Iterator[str]:
    """Yield the `text_of` what is known about each case; numbers as arrays, because as text they would take seconds."""
    streams = [
        {name: source for name, source in case.streams.items() if name != "video" or not source.paths} for case in cases
    ]
    columns = (
        texts_of([(c.case_id, patients.get(c.group_id, c.group_id), c.frames, c.labelled) for c in cases]),
        _members([case.frame_targets for case in cases], _arrays),
        _members([case.history for case in cases], _arrays),
        _members(streams, _sizes),
        _members(streams, texts_of),
        _members([case.targets for case in cases], _arrays),
    )
    for case, names, frame_targets, history, sizes, sources, targets in zip(cases, *columns, strict=True):
        points, times_s = f'"points": {text_of(case.points)}, ' if case.points else "", case.stated_timing[1]
        by_model = f'"model_labelled": {text_of(case.model_labelled)}, ' if case.model_labelled else ""
        yield (
            f'{{"case": {names}, "frame_targets": {{{frame_targets}}}, "history": {{{history}}}, {by_model}{points}'
            f'"sizes": {{{sizes}}}, "streams": {{{sources}}}, "targets": {{{targets}}}, '
            f'"times_s": {_array(times_s) if len(times_s) else _NO_NUMBERS}}}'
        )


def _members[T](mappings: Sequence[Mapping[str, T]], written: Callable[[list[T]], Iterable[str]]) -> list[str]:
    """Return the JSON of each mapping without its braces. The values of one key are ``written`` together."""
    texts = [""] * len(mappings)
    for name in sorted(set[str]().union(*mappings)):
        key, values = quote(name), iter(written([each[name] for each in mappings if name in each]))
        texts = [
            f"{text}{text and ', '}{key}: {next(values)}" if name in each else text
            for text, each in zip(texts, mappings, strict=True)
        ]
    return texts


def _sizes(sources: Iterable[Source]) -> list[str]:
    return [str([FileVersion.of(path).size for path in source.paths]) if source.paths else "[]" for source in sources]


def _arrays(values: Iterable[Any]) -> Iterable[str]:
    return map(_array, values)


def _array(value: Any) -> str:
    """Return the `text_of` a value as an array of float64."""
    if type(value) is float:
        return f'["float64", [], "{hashlib.sha256(_FLOAT64(value)).hexdigest()}"]'
    if type(value) is int:
        return _integer(value)
    return text_of(np.asarray(value, np.float64))


@functools.lru_cache(maxsize=4096)  # classes recur
def _integer(value: int) -> str:
    return _array(float(value))


def recordings(index: Index) -> str:
    """Return a hash of the content of all cases' videos."""
    return hashlib.sha256("".join(sorted(case.recording for case in index.cases)).encode()).hexdigest()
