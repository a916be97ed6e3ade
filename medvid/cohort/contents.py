"""Per-case class statistics, which stratified splits are balanced by.

The classes of labels are taken from the index. For masks, `MaskScanner` reads the files and measures how much of each
class they contain. The result is a `CaseContent`, which is cached for as long as the files do not change.

For example, a case has ten masks of an output ``mask``, and in five of them a lesion covers 4% of the pixels. Then its
``classes`` are ``{"mask: lesion"}``, its ``presence`` is ``(0.5,)``, and its ``shares`` are ``(0.02,)``.

*Packed* masks are those inside a shard (an archive of many cases). They have a URL instead of files, and their
statistics are stored with them.
"""

import functools
import hashlib
import itertools
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from medvid.cohort.split_data import list_classes
from medvid.media.files import FileVersion
from medvid.media.sizes import frame_size
from medvid.system.hashes import get_stable_reader_name, hash_value
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task, find_mask_output, task_of

MAX_SCANNED_MASKS = 500
"""The maximum number of masks read per case, evenly spaced. A long video can have tens of thousands."""
_MAX_SCRIBBLE_FRACTION = 0.25
"""A mask with a smaller fraction of labelled pixels is treated as scribbles."""
_FRAMES_PER_CHUNK = 32
_NUM_THREADS = 8


@dataclass(frozen=True)
class CaseContent:
    """The classes that occur in one case, with statistics of its masks.

    Attributes:
        classes: names of the classes that occur in it, as ``output: class``.
        shares: for masks, the fraction of annotated pixels in each foreground class.
        presence: for masks, the fraction of annotated frames that contain each foreground class.
        annotated: number of frames with masks; 1 if no masks are predicted.
        digest: hash of the mask pixels; empty if there are no masks, or one cannot be read.
        key: the cache key, see `CaseContent.compute_cache_key`; empty if the content comes from the index of the data
            set.
        problem: the error of a mask that cannot be used; empty if all can.
        filled: for masks, the fraction of annotated frames with any foreground; None if it was not counted.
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
    def from_dict(cls, data: Mapping[str, Any]) -> CaseContent:
        """Restore the content from the output of `to_dict`.

        Raises:
            KeyError, TypeError: ``data`` is something else.
        """
        sequences = {name: tuple(data[name]) for name in ("shares", "presence")}
        return cls(**{**data, **sequences, "classes": frozenset(data["classes"])})

    @staticmethod
    def from_case(case: Case, outputs: Sequence[OutputSpec]) -> CaseContent:
        """Return the content of a case, from its targets and from up to `MAX_SCANNED_MASKS` of its masks."""
        return next(CaseContent.scan_cases([case], outputs))

    @staticmethod
    def scan_cases(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> Iterator[CaseContent]:
        """Yield the content of each case, in order."""
        return MaskScanner(cases, outputs).scan()

    @staticmethod
    def list_optional_classes(outputs: Sequence[OutputSpec]) -> frozenset[str]:
        """Return the classes that may be missing from the training cases; see `medvid_core.tasks.Task.optional`."""
        return frozenset(f"{output.name}: {name}" for output in outputs for name in task_of(output).optional)

    @staticmethod
    def is_scribbled(mask: Array) -> bool:
        """Whether some pixels of a mask are labelled, but only a few."""
        return bool(0 < np.mean(mask != UNLABELLED) < _MAX_SCRIBBLE_FRACTION)

    @staticmethod
    def compute_cache_key(case: Case, output: OutputSpec) -> str:
        """Return a hash of everything that a case's masks depend on. Files count by size and modification time."""
        masks = case.streams.get("mask")
        video = case.streams["video"]
        if masks and masks.url:  # packed masks: there may be millions, and their options identify their content
            return hash_value(f"{output.classes} {case.labelled} {masks.options}")
        files = [*(masks.paths if masks else ()), *video.paths[:1]]  # the first frame gives the size
        versions = [FileVersion.of(path).stamp for path in files]
        output_without_lesions = replace(output, lesions=())
        reader_name = get_stable_reader_name(video.reader)
        return hash_value([output_without_lesions, case.frames, case.labelled, masks, reader_name, files, versions])

    @staticmethod
    def add_to_cache(contents: Iterable[CaseContent]) -> None:
        """Cache earlier results, so that masks whose files have not changed are not read again."""
        _SCAN_CACHE.update((content.key, content) for content in contents if content.key)

    @staticmethod
    def build_importer(output: OutputSpec) -> Callable[[Case, Mapping[str, Any]], None]:
        """Return a function that caches the mask statistics stored with a data set, so that its masks are not read.

        The function takes a case and a mapping with its ``shares``, ``presence``, ``annotated`` and ``digest``. It
        raises KeyError, TypeError or ValueError if the mapping is malformed.
        """
        add_classes = _build_class_adder(output)
        no_classes = frozenset[str]()

        def import_content(case: Case, data: Mapping[str, Any]) -> None:
            pixel_fractions = tuple(data["shares"])
            presence = tuple(data["presence"])
            classes = add_classes(no_classes, *map(bool, presence))
            content = CaseContent(classes, pixel_fractions, presence, data["annotated"], data["digest"])
            _SCAN_CACHE[_compute_key(case, output)] = content

        return import_content


_SCAN_CACHE: dict[Hashable, CaseContent] = {}
"""The content of masks, so that a command reads each mask only once.

The key is `CaseContent.compute_cache_key`. Only the statistics that a shard supplies are under `_get_packed_key`.
"""


def _compute_key(case: Case, output: OutputSpec) -> Hashable:
    """Return the key of a case's masks in `_SCAN_CACHE`."""
    return _get_packed_key(case, output) or CaseContent.compute_cache_key(case, output)


def _get_packed_key(case: Case, output: OutputSpec) -> Hashable | None:
    """Return a plain tuple that identifies packed masks; None if the case has no such masks.

    It saves `CaseContent.compute_cache_key`, which takes seconds for a million cases.
    """
    masks = case.streams.get("mask")
    if not (masks and masks.url and isinstance(masks.options, tuple)):
        return None
    key = output.classes, case.labelled, masks.options
    try:
        hash(key)
    except TypeError:  # a plugin has put a list there
        return None
    return key


def _build_class_adder(mask_output: OutputSpec) -> Callable[..., frozenset[str]]:
    """Return a function that adds the classes of a case's masks to a set. It is cached, so equal sets are shared.

    For the mask classes liver and lesion, ``add_classes({"view: A"}, False, True)`` is ``{"view: A", "mask: lesion"}``.
    """
    labels = list_classes([mask_output])

    @functools.cache
    def add_classes(classes: frozenset[str], *is_present: bool) -> frozenset[str]:
        return classes.union(label for label, occurs in zip(labels, is_present, strict=True) if occurs)

    return add_classes


class MaskScanner:
    """Finds the content of cases, and reads only the masks that have not been scanned before.

    The constructor looks each case up in `_SCAN_CACHE`, and collects those that are missing. `scan` then reads their
    masks, and adds the results to the cache.

    Attributes:
        unread_cases: the cases whose masks have to be read, by `CaseContent.compute_cache_key`.
    """

    def __init__(self, cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
        self.cases = cases
        self.outputs = outputs
        self.mask_output = find_mask_output(outputs)
        self.unread_cases: dict[str, Case] = {}
        # For each case: its content if that is cached, else the key under which `scan` will cache it.
        self._contents_or_keys: list[CaseContent | str] = []
        if self.mask_output is None:
            return
        for case in cases:
            content_or_key = _look_up(case, self.mask_output)
            self._contents_or_keys.append(content_or_key)
            if isinstance(content_or_key, str) and _get_cached(content_or_key) is None:
                self.unread_cases.setdefault(content_or_key, case)

    def scan(self) -> Iterator[CaseContent]:
        """Yield the content of each case, in order, with the classes of both its labels and its masks."""
        label_classes_by_case = _iterate_label_classes(self.cases, self.outputs)
        if self.mask_output is None:
            make_shared_content = functools.cache(CaseContent)  # cases with equal classes get the same object
            yield from map(make_shared_content, label_classes_by_case)
            return
        add_mask_classes = _build_class_adder(self.mask_output)
        mask_contents = self._iterate_mask_contents(self.mask_output)
        for content, label_classes in zip(mask_contents, label_classes_by_case, strict=True):
            classes = add_mask_classes(label_classes, *map(bool, content.presence))
            yield content if classes == content.classes else _replace_classes(content, classes)

    def _iterate_mask_contents(self, output: OutputSpec) -> Iterator[CaseContent]:
        """Yield the content of each case's masks, from the cache or by reading them."""
        class_names = task_of(output).classes(output)
        unread_keys = set(self.unread_cases)
        map_cases = read_in_parallel if len(unread_keys) > 1 else map
        scans = map_cases(lambda case: _scan_masks(case, class_names), list(self.unread_cases.values()))
        for content_or_key in self._contents_or_keys:
            if isinstance(content_or_key, CaseContent):
                yield content_or_key
                continue
            key = content_or_key
            if key in unread_keys:  # `unread_cases` is in the order of the cases, so the next scan is this one's
                unread_keys.remove(key)
                _SCAN_CACHE[key] = replace(next(scans), key=key)
            yield _SCAN_CACHE[key]


def _look_up(case: Case, output: OutputSpec) -> CaseContent | str:
    """Return the cached content of a case's masks, or else their `CaseContent.compute_cache_key`."""
    key = _compute_key(case, output)
    content = _get_cached(key)
    if content is not None:
        return content
    return key if isinstance(key, str) else CaseContent.compute_cache_key(case, output)


def _get_cached(key: Hashable) -> CaseContent | None:
    """Return a cached content. A failed scan does not count, as the file may have been unavailable only briefly."""
    content = _SCAN_CACHE.get(key)
    return None if content is None or content.problem else content


def _iterate_label_classes(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> Iterator[frozenset[str]]:
    """Yield the classes in the labels of each case, as ``output: class``. Equal sets share one object, for speed."""
    output_tasks = [(output, task_of(output)) for output in outputs]
    # Only a task that overrides `Task.classes_in` has classes in its labels.
    class_outputs = [(output, task) for output, task in output_tasks if type(task).classes_in is not Task.classes_in]
    if not class_outputs:
        return itertools.repeat(frozenset(), len(cases))

    @functools.cache
    def qualify_classes(*names_by_output: tuple[str, ...]) -> frozenset[str]:
        """Turn ``("A4C",), ("mild",)`` into ``{"view: A4C", "grade: mild"}``."""
        pairs = zip(class_outputs, names_by_output, strict=True)
        return frozenset(f"{output.name}: {name}" for (output, _), names in pairs for name in names)

    def iterate_names(output: OutputSpec, task: Task) -> Iterator[tuple[str, ...]]:
        return (tuple(task.classes_in(case, output)) for case in cases)

    columns = [iterate_names(output, task) for output, task in class_outputs]
    return map(qualify_classes, *columns, strict=False)


def _replace_classes(content: CaseContent, classes: frozenset[str]) -> CaseContent:
    """Return a content with other classes. This is faster than `dataclasses.replace`."""
    return CaseContent(
        classes,
        content.shares,
        content.presence,
        content.annotated,
        content.digest,
        content.key,
        content.problem,
        content.filled,
    )


def read_in_parallel[T](read: Callable[[Case], T], cases: Sequence[Case]) -> Iterator[T]:
    """Yield ``read(case)`` for each case, in order. Threads hide the latency of remote files, if readers allow them."""
    is_thread_safe = all(_allows_threads(source) for case in cases for source in case.streams.values())
    with ThreadPoolExecutor(_NUM_THREADS if is_thread_safe else 1) as pool:
        yield from pool.map(read, cases)


def has_third_party_reader(source: Source) -> bool:
    """Whether the code that reads a source comes from a user or a third party."""
    return ":" in get_stable_reader_name(source.reader)  # only their names keep the form ``module:function``


def _allows_threads(source: Source) -> bool:
    """Whether a source may be read from several threads.

    Plugins' readers may not be thread-safe, and NIfTI files are decompressed into memory as a whole.
    """
    is_builtin = ":" in source.reader and not has_third_party_reader(source)
    return is_builtin or source.reader in ("frames", "video", "dicom")


def _scan_masks(case: Case, class_names: Sequence[str]) -> CaseContent:
    """Read up to `MAX_SCANNED_MASKS` masks of a case, and count the pixels and frames of each foreground class."""
    annotated_frames = _list_annotated_frames(case)
    num_scanned = min(len(annotated_frames), MAX_SCANNED_MASKS)
    positions = np.linspace(0, len(annotated_frames) - 1, num_scanned).astype(int)
    frames = [annotated_frames[position] for position in positions]
    class_pixels = np.zeros(len(class_names))
    class_frames = np.zeros(len(class_names))
    num_labelled_pixels = 0
    num_foreground_frames = 0
    digest = hashlib.sha256()
    if num_scanned < len(annotated_frames):  # the masks that are not read enter the hash by their file sizes
        digest.update(repr([FileVersion.of(path).size for path in case.streams["mask"].paths]).encode())
    try:
        size = frame_size(case) if frames else (1, 1)
        for start in range(0, len(frames), _FRAMES_PER_CHUNK):
            masks, _ = read_case_masks(case, frames[start : start + _FRAMES_PER_CHUNK], size)
            foreground_labels = range(1, len(class_names) + 1)
            counts = np.stack([np.count_nonzero(masks == label, (1, 2)) for label in foreground_labels])  # [K,T]
            class_pixels += counts.sum(1)
            class_frames += (counts > 0).sum(1)
            num_foreground_frames += int(counts.any(0).sum())
            num_labelled_pixels += masks.size - int(np.count_nonzero(masks == UNLABELLED))
            digest.update(masks.tobytes())
    except DataError as error:  # a corrupt file makes only its own case unusable
        zeros = (0.0,) * len(class_names)
        return CaseContent(classes=frozenset(), shares=zeros, presence=zeros, annotated=0, problem=str(error))
    return CaseContent(
        classes=frozenset(),
        shares=tuple((class_pixels / max(1, num_labelled_pixels)).tolist()),
        presence=tuple((class_frames / max(1, len(frames))).tolist()),
        annotated=len(annotated_frames),
        digest=digest.hexdigest(),
        filled=num_foreground_frames / max(1, len(frames)),
    )


def _list_annotated_frames(case: Case) -> Sequence[int]:
    if "mask" not in case.streams:
        return ()
    return range(case.frames) if case.labelled is None else case.labelled


def _estimate_empty_fraction(content: CaseContent) -> float:
    """Return the fraction of empty masks. Shards store only each class's presence, which gives a lower bound."""
    if content.filled is not None:
        return 1 - content.filled
    return 1 - min(1.0, sum(content.presence))


def warn_of_empty_masks(cases: Sequence[Case], contents: Mapping[str, CaseContent], settings: object) -> list[str]:
    """Return a warning if most masks are empty, unless the data set's ``settings`` declare that this is intended."""
    scanned = [contents[case.case_id] for case in cases if case.case_id in contents]
    mask_contents = [content for content in scanned if content.presence]
    num_masks = sum(content.annotated for content in mask_contents)
    num_empty = round(sum(content.annotated * _estimate_empty_fraction(content) for content in mask_contents))
    are_most_empty = 2 * num_empty > num_masks
    is_intended = getattr(settings, "mask_empty", "") == "absent"
    if not are_most_empty or is_intended:
        return []
    is_sparse = getattr(settings, "mask_sparse", False) or any(case.labelled is not None for case in cases)
    setting = "mask_empty=unlabelled" if is_sparse else "mask_sparse=true"
    remedy = f" If those frames were not annotated, set dataset.{setting}; if it is absent, dataset.mask_empty=absent."
    message = f"{num_empty:,} of {num_masks:,} masks are empty, which means that the object is absent."
    return [message + remedy if hasattr(settings, "mask_empty") else message]
