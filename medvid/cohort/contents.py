"""Find the classes that each case holds, so that a split can balance them.

For targets, the index tells. For masks, `MaskScanner` reads them and notes how much of each class they hold. The result
is a `Content`, which is remembered for as long as the files do not change.
"""

import functools
import hashlib
import itertools
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from medvid.cohort.parts import list_classes
from medvid.media.files import FileVersion
from medvid.media.sizes import frame_size
from medvid.system.hashes import hash_of, reader_name
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task, masks_of, task_of

MOST_MASKS = 500
"""At most this many masks of a case are looked at, spread evenly over it: a long video has tens of thousands."""
_SCRIBBLED_SHARE = 0.25
"""A mask with a smaller share of labelled pixels is taken for scribbles."""
_FRAMES_AT_ONCE = 32
_THREADS = 8


@dataclass(frozen=True)
class Content:
    """The classes that one case holds.

    Attributes:
        classes: names of the classes that occur in it, as ``output: class``.
        shares: for masks, share of each foreground class among the annotated pixels.
        presence: for masks, share of the annotated frames that contain each foreground class.
        annotated: number of frames with masks; 1 if no masks are predicted.
        digest: hash of the masks themselves; empty if there are none, or one cannot be read.
        key: see `Content.key_of`; empty if the index of the data set tells the content.
        problem: why a mask cannot be used; empty if all can.
        filled: for masks, share of the annotated frames that contain any foreground class; None if it was not counted.
    """

    classes: frozenset[str]
    shares: tuple[float, ...] = ()
    presence: tuple[float, ...] = ()
    annotated: int = 1
    digest: str = ""
    key: str = ""
    problem: str = ""
    filled: float | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return plain data."""
        return {**vars(self), "classes": sorted(self.classes)}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Content:
        """Restore the content from the output of `to_dict`.

        Raises:
            KeyError, TypeError: ``data`` is something else.
        """
        sequences = {name: tuple(data[name]) for name in ("shares", "presence")}
        return cls(**{**data, **sequences, "classes": frozenset(data["classes"])})

    @staticmethod
    def of(case: Case, outputs: Sequence[OutputSpec]) -> Content:
        """Return the content of a case, from its targets and from up to `MOST_MASKS` of its masks."""
        return next(Content.of_each([case], outputs))

    @staticmethod
    def of_each(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> Iterator[Content]:
        """Yield what each case holds, in order."""
        return MaskScanner(cases, outputs).scan()

    @staticmethod
    def list_optional_classes(outputs: Sequence[OutputSpec]) -> frozenset[str]:
        """Return the classes that may be missing from the training cases; see `medvid_core.tasks.Task.optional`."""
        return frozenset(f"{output.name}: {name}" for output in outputs for name in task_of(output).optional)

    @staticmethod
    def is_scribbled(mask: Array) -> bool:
        """Whether some pixels of a mask are labelled, but only a few."""
        return bool(0 < np.mean(mask != UNLABELLED) < _SCRIBBLED_SHARE)

    @staticmethod
    def key_of(case: Case, output: OutputSpec) -> str:
        """Return a hash of all that the masks of a case depend on; files by size and modification time, not content."""
        masks, video = case.streams.get("mask"), case.streams["video"]
        if masks and masks.url:  # there may be millions, and their options tell their content
            return hash_of(f"{output.classes} {case.labelled} {masks.options}")
        files = [*(masks.paths if masks else ()), *video.paths[:1]]  # the first frame gives the size
        versions = [FileVersion.of(path).stamp for path in files]
        about = replace(output, lesions=())
        return hash_of([about, case.frames, case.labelled, masks, reader_name(video.reader), files, versions])

    @staticmethod
    def remember(contents: Iterable[Content]) -> None:
        """Remember earlier results: masks whose files have not changed are not read again."""
        _SCANNED.update((content.key, content) for content in contents if content.key)

    @staticmethod
    def build_importer(output: OutputSpec) -> Callable[[Case, Mapping[str, Any]], None]:
        """Return a function that remembers what a data set has stored about a case's masks, so that they are not read.

        It takes a case and its ``shares``, ``presence``, ``annotated`` and ``digest``, and raises KeyError, TypeError
        or ValueError for anything else.
        """
        add_classes, none = _build_class_adder(output), frozenset[str]()

        def take(case: Case, data: Mapping[str, Any]) -> None:
            shares, presence = tuple(data["shares"]), tuple(data["presence"])
            content = Content(
                add_classes(none, *map(bool, presence)), shares, presence, data["annotated"], data["digest"]
            )
            _SCANNED[_compute_key(case, output)] = content

        return take


_SCANNED: dict[Hashable, Content] = {}
"""Content of masks, by `_compute_key`: a command reads them only once, however often it asks."""


def _compute_key(case: Case, output: OutputSpec) -> Hashable:
    """Return `Content.key_of` or, for packed masks, what it is the hash of: a million hashes take seconds."""
    masks = case.streams.get("mask")
    if masks and masks.url and isinstance(masks.options, tuple):
        key = output.classes, case.labelled, masks.options
        try:
            hash(key)
        except TypeError:  # a plugin has put a list there
            return Content.key_of(case, output)
        return key
    return Content.key_of(case, output)


def _build_class_adder(masks: OutputSpec) -> Callable[..., frozenset[str]]:
    """Return a function ``(classes, *occurs)`` that adds each class of the masks that occurs to a set of classes."""
    labels = list_classes([masks])

    @functools.cache
    def add_classes(classes: frozenset[str], *held: bool) -> frozenset[str]:
        return classes.union(label for label, there in zip(labels, held, strict=True) if there)

    return add_classes


class MaskScanner:
    """Finds the content of cases, and reads only the masks that have not been scanned before.

    Attributes:
        unread: the cases whose masks have to be read, by `Content.key_of`.
    """

    def __init__(self, cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
        self.cases, self.outputs, self.masks = cases, outputs, masks_of(outputs)
        self.unread: dict[str, Case] = {}
        self._found: list[Content | str] = []  # for each case, its content if that is known, else its key
        if self.masks is not None:
            for case in cases:
                content = _SCANNED.get(key := _compute_key(case, self.masks))
                if content is None or content.problem:  # the file may have been away for a moment
                    key = key if isinstance(key, str) else Content.key_of(case, self.masks)
                    if key not in _SCANNED or _SCANNED[key].problem:
                        self.unread.setdefault(key, case)
                    self._found.append(key)
                else:
                    self._found.append(content)

    def scan(self) -> Iterator[Content]:
        """Yield the content of each case, in order."""
        of_targets = _find_classes_of_each(self.cases, self.outputs)
        if self.masks is None:
            yield from map(functools.cache(Content), of_targets)
            return
        names, add_classes, unread = (
            task_of(self.masks).classes(self.masks),
            _build_class_adder(self.masks),
            set(self.unread),
        )
        each = read_in_parallel if len(unread) > 1 else map
        read = each(lambda case: _scan_masks(case, names), list(self.unread.values()))
        for found, targets in zip(self._found, of_targets, strict=True):
            if isinstance(found, str) and found in unread:
                unread.remove(found)
                _SCANNED[found] = replace(next(read), key=found)
            seen = _SCANNED[found] if isinstance(found, str) else found
            if (classes := add_classes(targets, *map(bool, seen.presence))) != seen.classes:
                known = seen.shares, seen.presence, seen.annotated, seen.digest, seen.key, seen.problem, seen.filled
                seen = Content(classes, *known)
            yield seen


def read_in_parallel[T](read: Callable[[Case], T], cases: Sequence[Case]) -> Iterator[T]:
    """Yield what a function reads of each case, in order; several are read at once, as files may be remote."""
    shared = all(_allows_threads(source) for case in cases for source in case.streams.values())
    with ThreadPoolExecutor(_THREADS if shared else 1) as pool:
        yield from pool.map(read, cases)


def has_foreign_reader(source: Source) -> bool:
    """Whether the code that reads a source comes from a user or a third party."""
    return ":" in reader_name(source.reader)


def _allows_threads(source: Source) -> bool:
    """Whether several threads may read at once: plugins' readers need not allow it, NIfTI files are unpacked whole."""
    ours = ":" in source.reader and not has_foreign_reader(source)
    return ours or source.reader in ("frames", "video", "dicom")


def _scan_masks(case: Case, names: Sequence[str]) -> Content:
    """Read and count up to `MOST_MASKS` masks of a case; ``names`` are their foreground classes."""
    annotated = range(case.frames) if case.labelled is None else case.labelled
    if "mask" not in case.streams:
        annotated = ()
    places = np.linspace(0, len(annotated) - 1, min(len(annotated), MOST_MASKS)).astype(int)
    frames = [annotated[place] for place in places]
    pixels, present, known, filled = np.zeros(len(names)), np.zeros(len(names)), 0, 0
    digest = hashlib.sha256()
    if len(frames) < len(annotated):  # for the others, the file size counts
        digest.update(repr([FileVersion.of(path).size for path in case.streams["mask"].paths]).encode())
    try:
        size = frame_size(case) if frames else (1, 1)
        for start in range(0, len(frames), _FRAMES_AT_ONCE):
            found, _ = read_case_masks(case, frames[start : start + _FRAMES_AT_ONCE], size)
            counts = np.stack([np.count_nonzero(found == number, (1, 2)) for number in range(1, len(names) + 1)])
            pixels += counts.sum(1)
            present += (counts > 0).sum(1)
            filled += int(counts.any(0).sum())
            known += found.size - int(np.count_nonzero(found == UNLABELLED))
            digest.update(found.tobytes())
    except DataError as error:  # a corrupt file costs its case
        return Content(frozenset(), (0.0,) * len(names), (0.0,) * len(names), 0, problem=str(error))
    return Content(
        frozenset(),
        tuple((pixels / max(1, known)).tolist()),
        tuple((present / max(1, len(frames))).tolist()),
        len(annotated),
        digest.hexdigest(),
        filled=filled / max(1, len(frames)),
    )


def _estimate_empty_share(content: Content) -> float:
    """Return the share of empty masks. Shards store only each class's presence, which gives the least it can be."""
    return 1 - (min(1.0, sum(content.presence)) if content.filled is None else content.filled)


def warn_of_empty_masks(cases: Sequence[Case], contents: Mapping[str, Content], settings: object) -> list[str]:
    """Return a warning if most masks are empty, unless the data set's ``settings`` say that this is meant."""
    seen = [contents[case.case_id] for case in cases if case.case_id in contents]
    count = sum(content.annotated for content in seen if content.presence)
    empty = round(sum(content.annotated * _estimate_empty_share(content) for content in seen if content.presence))
    if 2 * empty <= count or getattr(settings, "mask_empty", "") == "absent":
        return []
    some = getattr(settings, "mask_sparse", False) or any(case.labelled is not None for case in cases)
    remedy = (
        f". If those frames were not drawn, set dataset.{'mask_empty=unlabelled' if some else 'mask_sparse=true'}; if "
        "it is absent, dataset.mask_empty=absent"
    )
    said = f"{empty:,} of {count:,} masks are empty, which means that the object is absent"
    return [said + remedy if hasattr(settings, "mask_empty") else said]


def _find_classes_of_each(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> Iterator[frozenset[str]]:
    """Yield `find_classes` each case; equal sets are the same object."""
    asked = [(output, task) for output in outputs if type(task := task_of(output)).classes_in is not Task.classes_in]
    if not asked:
        return itertools.repeat(frozenset(), len(cases))

    @functools.cache
    def named(*held: tuple[str, ...]) -> frozenset[str]:
        return frozenset(
            f"{output.name}: {name}" for (output, _), names in zip(asked, held, strict=True) for name in names
        )

    return map(
        named,
        *(map(tuple, map(task.classes_in, cases, itertools.repeat(output))) for output, task in asked),
        strict=False,
    )
