"""The stages (pipeline steps) of a preprocessor: each processes a whole video once, and its result is cached.

An expensive preprocessor declares ``stages``: a function ``(config) -> Sequence[Stage]``. Three classes define a stage:

- `Stage`: its name, the streams that it reads and writes, and its function ``run``;
- `Work`: the argument of ``run``, through which it reads the output of earlier stages and writes streams;
- `Made`: what ``run`` returns: the metadata of its result, such as notes and measurements.

For example, a stage that writes the first frame as a new video::

    def run(work: Work) -> Made:
        first_frame = work.read([0])[0]
        work.write("video", "image", [first_frame.transpose(2, 0, 1)])
        return Made(frames=(0,))

    Stage(name="first-frame", requires=("video",), provides=("video",), run=run)

A *stream* is a named sequence with one item for each frame, such as ``video``, a mask or optical flow. `prepare_case`
takes one case through the stages, and `medvid_standard.prepare.staged` does so for a data set. The cache key of a
result is the hash of:

- the preprocessor's version, and the stage's name, version and settings;
- the keys of the earlier stages whose streams or ``details`` it reads;
- the content of the data set's streams that it reads (`describe_content`).

So a changed setting invalidates its stage and those that depend on it, and a file that is moved invalidates nothing.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import numpy as np
import torch

from medvid.system.hashes import hash_value, to_plain_data
from medvid_core import Measurements, Value
from medvid_core.arrays import Array
from medvid_core.data.cases import Assessment, Case, Source
from medvid_core.data.readers import read_images, read_stream
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.json import write_json
from medvid_standard.formats import stored
from medvid_standard.prepare.cache import Cache, Entry
from medvid_standard.shards.times import frame_times

__all__ = ["Made", "Stage", "Work", "to_plain_data"]


_READER_VERSIONS = {"frames": 2, "dicom": 3}
"""Version of each file reader: increase it whenever the same file gives different pixels."""

_DISPLAY_FILE = "display.json"


class PageContent(TypedDict):
    """What a page shows of some frames of a recording, as plain data."""

    frames: list[int]
    numbers: list[tuple[str, str]]  # the name of each measurement, and its value as text
    lines: list[list[tuple[str, Any]]]  # for each frame: a name, and the points to connect
    classes: Sequence[str]
    activities: Sequence[str]  # one of the classes for each frame
    events: list[tuple[str, int, float]]  # the class, the frame and the seconds of each
    curves: dict[str, dict[str, list[float]]]  # by the label of an axis and by name: a value for each frame, or NaN
    colours: NotRequired[list[str]]  # the names of lines and classes in an order that all videos share


@dataclass(frozen=True, kw_only=True)
class Made:
    """The result of a stage, apart from the streams that it has written.

    Attributes:
        frames: for a stage that makes a new video: the input frame that each new frame shows, ascending. All streams of
            the input are then dropped. None: the streams it wrote are added to the existing ones.
        details: plain data (JSON) for later stages and for people, e.g. the boxes that were cut out.
        note: one line for readers of the result; empty for none. A prediction repeats it among its findings.
        measurements: columns for the video's row, in ``predict`` and ``preprocess``.
        findings: whole sentences for that row and for the page, such as the reason why a value is withheld.
        cautions: warnings, as whole sentences on why a prediction for this video may be wrong.
        refusal: why the video is rejected: no model predicts it, later stages are skipped, and training excludes it.
        display: what the page shows of the recording; `PageContent` in this module lists the keys.
        measured: values with their units, events and findings. They reach the tables, the page and ``serve``.
    """

    frames: tuple[int, ...] | None = None
    details: Mapping[str, Any] = field(default_factory=dict)
    note: str = ""
    measurements: Mapping[str, Any] = field(default_factory=dict)
    findings: Sequence[str] = ()
    cautions: Sequence[str] = ()
    refusal: str = ""
    display: PageContent | None = None
    measured: Measurements = field(default_factory=Measurements)


@dataclass(frozen=True, kw_only=True)
class Stage:
    """One step of a preprocessor.

    Attributes:
        name: unique within the preprocessor.
        provides: streams it writes.
        requires: streams it reads; those that no earlier stage provides come from the data.
        run: does the work for one case. `DataError`: this case cannot be prepared, and is skipped. Its text is cached
            and shown to anyone with the same content: it must not name a file, case or patient.
        settings: everything besides the input that the result depends on, as plain data.
        ready: called before anything is computed, and only if the stage is needed; returns further settings, such as
            the hash of a file of weights. `ConfigError`: something is not available.
        version: change it whenever the same input and settings give a different result.
        details_of: earlier stages whose ``details`` it reads; those of others are hidden from it, so that changes there
            leave its result valid. None: those of every earlier stage.
    """

    name: str
    provides: tuple[str, ...]
    requires: tuple[str, ...]
    run: Callable[[Work], Made]
    settings: Mapping[str, Any] = field(default_factory=dict)
    ready: Callable[[], Mapping[str, Any]] | None = None
    version: str = "1"
    details_of: tuple[str, ...] | None = None


@dataclass(frozen=True, kw_only=True)
class Work:
    """The input and context of a stage, for one case.

    Attributes:
        case: the case left by earlier stages.
        source: the original case of the data set.
        details: ``details`` of earlier stages, by name: those that the stage requested (`Stage.details_of`).
        folder: where to write files of the result.
        device: where to compute.
        written: kind and file of the streams written so far, by name.
    """

    case: Case
    source: Case
    details: Mapping[str, Mapping[str, Any]]
    folder: Path
    device: torch.device
    written: dict[str, dict[str, str]] = field(default_factory=dict)

    def read(self, frames: Sequence[int], stream: str = "video") -> Array:
        """Read frames of a stream as earlier stages left it: video uint8 [T,H,W,3], others as from `read_stream`."""
        return _read_frames(self.case, frames, stream)

    def read_source(self, frames: Sequence[int], stream: str = "video") -> Array:
        """Read frames of one of the data set's original streams, as `read`."""
        return _read_frames(self.source, frames, stream)

    def times_s(self) -> list[float]:
        """Return when each frame of ``case`` was taken, in seconds; frame numbers if no rate is known."""
        with _prevent_caching_errors():
            return frame_times(self.case)

    def write(self, stream: str, kind: str, frames: Iterable[Array]) -> None:
        """Write a stream.

        Args:
            stream: its name.
            kind: ``image`` (uint8 [3,H,W] each), ``mask`` (uint8 [1,H,W], 255 is certain), ``vector`` (float [2,H,W]:
                dx, dy in pixels) or ``points`` (float [K,2]: x, y in pixels, NaN where unknown), see `Source.kind`.
            frames: one after another; only points are kept in memory.

        Raises:
            DataError: there are no frames, they differ in shape, or a vector is too long to be stored.
        """
        if kind == "points":
            name = f"{stream}.npy"
            stored.write_points(self.folder / name, list(frames))
        else:
            name = f"{stream}.frames"
            stored.write(self.folder / name, frames)
        self.written[stream] = {"kind": kind, "file": name}


def _read_frames(case: Case, frames: Sequence[int], stream: str) -> Array:
    source = case.streams[stream]
    with _prevent_caching_errors():
        return read_images(source, frames) if stream == "video" else read_stream(source, frames)


@contextmanager
def _prevent_caching_errors() -> Iterator[None]:
    """Keep a `DataError` from being cached, by raising it again with a cause; see `Cache.get`.

    An error of reading names a file. If it were cached, it would be shown for other files with the same content.
    """
    try:
        yield
    except DataError as error:
        raise DataError(str(error)) from error


@dataclass(frozen=True)
class PreparedCase:
    """A case after all stages.

    Attributes:
        case: with its new streams, and with its `Case.assessment` if the stages reported anything.
        computed: the number of stages whose result was not in the cache.
        seconds: the time that these stages took.
        notes: the notes of the stages, and notes on cached results that were damaged.
        keys: the cache key of each stage that the case has passed, by the stage's name.
    """

    case: Case
    computed: int
    seconds: float
    notes: tuple[str, ...]
    keys: Mapping[str, str] = field(default_factory=dict)


def select_needed_stages(stages: Sequence[Stage], streams: Iterable[str]) -> list[Stage]:
    """Return, in order, the stages needed for streams: those that provide them, and those that provide their input."""
    needed_streams = set(streams)
    needed_details: set[str] = set()
    needed_stages = []
    for stage in reversed(stages):
        if needed_streams & set(stage.provides) or stage.name in needed_details:
            needed_stages.append(stage)
            needed_streams |= set(stage.requires)
            needed_details |= set(stage.details_of or ())
    return needed_stages[::-1]


def resolve_stage_settings(stages: Iterable[Stage]) -> tuple[Stage, ...]:
    """Call each stage's ``ready``, and return the stages with the settings that it adds.

    Raises:
        ConfigError: something that they need is not available; the text names everything that is missing.
    """
    resolved_stages = []
    errors = []
    for stage in stages:
        try:
            extra_settings = stage.ready() if stage.ready else {}
            resolved_stages.append(replace(stage, settings={**stage.settings, **extra_settings}, ready=None))
        except ConfigError as error:
            errors.append(str(error))
    if errors:
        raise ConfigError("\n".join(errors))
    return tuple(resolved_stages)


def prepare_case(
    case: Case, stages: Sequence[Stage], cache: Cache, device: torch.device, version: str = ""
) -> PreparedCase:
    """Take a case through the stages; cached results are not computed again.

    Args:
        case: as given by the data set.
        stages: in order.
        cache: where results are kept.
        device: where to compute.
        version: of the preprocessor: a part of every key.

    Raises:
        DataError: the case cannot be prepared. CacheError: the cache cannot be written to.
    """
    current_case = case
    keys: dict[str, str] = {}
    details: dict[str, Mapping[str, Any]] = {}
    producers: dict[str, str] = {}  # stream → the stage that last wrote it
    entries: list[Entry] = []
    for stage in stages:
        visible_details = details if stage.details_of is None else {name: details[name] for name in stage.details_of}
        source_streams = [name for name in stage.requires if name not in producers]
        key = hash_value(
            {
                "preprocessor": version,
                "stage": [stage.name, stage.version, stage.settings],
                "reads": {name: keys[producers[name]] for name in stage.requires if name in producers},
                "details": [keys[name] for name in visible_details],
                "data": describe_content(case, source_streams, cache),
            }
        )
        keys[stage.name] = key
        entry = cache.get(key, partial(_compute_stage, stage, current_case, case, visible_details, device))
        current_case = _apply_entry(current_case, entry)
        details[stage.name] = entry.content["details"]
        producers |= dict.fromkeys(entry.content["streams"], stage.name)
        entries.append(entry)
        if entry.content.get("refusal"):
            break
    computed_entries = [entry for entry in entries if entry.computed]
    return PreparedCase(
        case=replace(current_case, assessment=_gather_assessment(case, entries)),
        computed=len(computed_entries),
        seconds=sum((entry.seconds for entry in computed_entries), 0.0),
        notes=tuple(note for entry in entries for note in _list_notes(entry)),
        keys=keys,
    )


def _list_notes(entry: Entry) -> list[str]:
    """Return what a stage's result reports to the user: cache damage, its note, its rejection and its warnings."""
    notes = [note for note in (entry.remark, _format_note(entry.content), entry.content.get("refusal")) if note]
    return [*notes, *entry.content.get("cautions", ())]


def _format_note(result: Mapping[str, Any]) -> str:
    """Return the note of a stage's result as the user sees it; empty if it has none."""
    return f"Preparation: {result['note']}." if result["note"] else ""


def _gather_assessment(original_case: Case, entries: Sequence[Entry]) -> Assessment | None:
    """Merge the measurements, findings and warnings of all stages; None if there are none.

    Cache entries of an earlier release have a note but none of the other keys, which are therefore optional.
    """
    results = [entry.content for entry in entries]
    measurements: dict[str, Any] = {}
    findings: list[str] = []
    cautions: list[str] = []
    values: list[Value] = []
    tables: dict[str, Any] = {}
    for result in results:
        measurements.update(result.get("measurements", {}))
        findings += result.get("findings", ())
        cautions += result.get("cautions", ())
        values += [Value(**fields) for fields in result.get("values", ())]
        tables.update(result.get("tables", {}))
    findings += filter(None, map(_format_note, results))
    refusal = next((result["refusal"] for result in results if result.get("refusal")), "")
    if refusal:
        cautions.insert(0, refusal)
    display_files = (entry.folder / _DISPLAY_FILE for entry in entries)
    display = next((str(path) for path in display_files if path.is_file()), "")
    if not (measurements or findings or cautions or display or tables):
        return None
    return Assessment(
        original_case, measurements, tuple(findings), tuple(cautions), refusal, display, tuple(values), tables
    )


def describe_content(case: Case, streams: Sequence[str], cache: Cache) -> Any:
    """Return plain data that identify the content of a case's streams, whatever the location or age of the files.

    For streams that a function generates or reads, a few frames are included, so that a changed function counts as new
    content.

    Raises:
        DataError: a file cannot be read.
    """
    description: dict[str, Any] = {"frames": case.frames, "fps": case.fps, "times_s": case.times_s}
    if case.shown_aspect != 1:
        description["aspect"] = case.shown_aspect
    for name in streams:
        if name not in case.streams:
            raise DataError(f"It has no stream {name!r}. Its streams are: {', '.join(case.streams)}.")
        source = case.streams[name]
        description[name] = [
            to_plain_data(source),
            _READER_VERSIONS.get(source.reader, 1),
            cache.file_hashes(source.paths),
        ]
        is_custom_reader = ":" in source.reader  # package:function
        if is_custom_reader:
            probe_frames = sorted({0, case.frames // 2, case.frames - 1})
            pixels = read_images(source, probe_frames) if name == "video" else read_stream(source, probe_frames)
            description[name].append(to_plain_data(np.asarray(pixels)))
    return description


def _compute_stage(
    stage: Stage,
    current_case: Case,
    original_case: Case,
    details: Mapping[str, Mapping[str, Any]],
    device: torch.device,
    folder: Path,
) -> Mapping[str, Any]:
    """Run a stage, which writes its streams into ``folder``, and return the plain data that the cache keeps with them.

    ``current_case`` is the case as earlier stages left it, and ``original_case`` is the data set's original.
    """
    work = Work(case=current_case, source=original_case, details=dict(details), folder=folder, device=device)
    result = stage.run(work)
    if result.display:
        write_json(folder / _DISPLAY_FILE, result.display)
    missing_streams = set(stage.provides) - set(work.written)
    if missing_streams and not result.refusal:
        raise DataError(f"The stage {stage.name} wrote no {', '.join(sorted(missing_streams))}.")
    times = work.times_s() if result.frames is not None else []
    return {
        "streams": work.written,
        "frames": result.frames,
        "times_s": [times[frame] for frame in result.frames or ()],
        "details": result.details,
        "note": result.note,
        "cautions": result.cautions,
        "refusal": result.refusal,
        "measurements": {**result.measurements, **result.measured.columns},
        "findings": [*result.findings, *result.measured.sentences],
        "values": [asdict(value) for value in result.measured.values],
        "tables": result.measured.tables,
    }


def _apply_entry(case: Case, entry: Entry) -> Case:
    """Return the case with the streams, and any frame selection, of a stage's cached result."""
    streams = {
        name: Source(
            reader=stored.POINTS_READER if stream["kind"] == "points" else stored.READER,
            paths=(str(entry.folder / stream["file"]),),
            kind=stream["kind"],
        )
        for name, stream in entry.content["streams"].items()
    }
    frames = entry.content["frames"]
    if frames is None:
        return replace(case, streams={**case.streams, **streams})
    return case.select_frames(frames, entry.content["times_s"], streams)
