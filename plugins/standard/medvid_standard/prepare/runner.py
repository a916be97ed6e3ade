"""Takes one case through the stages of a preprocessor, and reads each result from the cache if it is there.

`medvid_standard.prepare.stages` defines a stage. The cache key of its result is the hash of:

- the preprocessor's version, and the stage's name, version and settings;
- the keys of the earlier stages whose streams or ``details`` it reads;
- the content of the data set's streams that it reads (`describe_content`).

So a changed setting invalidates its stage and those that depend on it, and a file that is moved invalidates nothing.

A result is a cache `Entry`: a folder with the files of the streams, and ``content``, which is the stage's `Made` as
plain data (see `_compute_stage`). For example::

    {"streams": {"video": {"kind": "image", "file": "video.frames"}}, "frames": [0, 2], "times_s": [0.0, 0.08],
     "details": {}, "note": "every second frame was kept", "refusal": "", "cautions": [], "findings": [], ...}
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from medvid.system.hashes import hash_value, to_plain_data
from medvid_core import Value
from medvid_core.data.cases import Assessment, Case, Source
from medvid_core.data.readers import read_images, read_stream
from medvid_core.errors import DataError
from medvid_core.io.json import write_json
from medvid_standard.formats import stored
from medvid_standard.prepare.cache import Cache, Entry
from medvid_standard.prepare.stages import Stage, Work

_READER_VERSIONS = {"frames": 2, "dicom": 3}
"""Version of each file reader: increase it whenever the same file gives different pixels."""

_DISPLAY_FILE = "display.json"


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
    history = _StageHistory()
    for stage in stages:
        details = history.get_visible_details(stage)
        key = history.make_key(stage, case, cache, version)
        entry = cache.get(key, partial(_compute_stage, stage, current_case, case, details, device))
        current_case = _apply_entry(current_case, entry)
        history.add(stage, key, entry)
        if entry.content.get("refusal"):
            break
    entries = history.entries
    computed_entries = [entry for entry in entries if entry.computed]
    return PreparedCase(
        case=replace(current_case, assessment=_gather_assessment(case, entries)),
        computed=len(computed_entries),
        seconds=sum((entry.seconds for entry in computed_entries), 0.0),
        notes=tuple(note for entry in entries for note in _list_notes(entry)),
        keys=history.keys,
    )


class _StageHistory:
    """The results of the stages that a case has passed so far, on which the key of the next stage depends."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.keys: dict[str, str] = {}  # by the name of the stage
        self.details: dict[str, Mapping[str, Any]] = {}  # by the name of the stage
        self.writers: dict[str, str] = {}  # stream → the name of the stage that last wrote it

    def add(self, stage: Stage, key: str, entry: Entry) -> None:
        self.entries.append(entry)
        self.keys[stage.name] = key
        self.details[stage.name] = entry.content["details"]
        self.writers |= dict.fromkeys(entry.content["streams"], stage.name)

    def get_visible_details(self, stage: Stage) -> dict[str, Mapping[str, Any]]:
        """Return the details that a stage may read: of the stages that it names, or else of all earlier ones."""
        if stage.details_of is None:
            return self.details
        return {name: self.details[name] for name in stage.details_of}

    def make_key(self, stage: Stage, original_case: Case, cache: Cache, preprocessor_version: str) -> str:
        """Return the cache key of the next stage's result."""
        streams_from_stages = [name for name in stage.requires if name in self.writers]
        streams_from_data = [name for name in stage.requires if name not in self.writers]
        return hash_value(
            {
                "preprocessor": preprocessor_version,
                "stage": [stage.name, stage.version, stage.settings],
                "reads": {name: self.keys[self.writers[name]] for name in streams_from_stages},
                "details": [self.keys[name] for name in self.get_visible_details(stage)],
                "data": describe_content(original_case, streams_from_data, cache),
            }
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
    findings += [_format_note(result) for result in results if result["note"]]
    refusal = next((result["refusal"] for result in results if result.get("refusal")), "")
    if refusal:
        cautions.insert(0, refusal)
    display_files = (entry.folder / _DISPLAY_FILE for entry in entries)
    display = next((str(path) for path in display_files if path.is_file()), "")
    if not (measurements or findings or cautions or display or tables):
        return None
    return Assessment(
        recording=original_case,
        measurements=measurements,
        findings=tuple(findings),
        cautions=tuple(cautions),
        refusal=refusal,
        display=display,
        values=tuple(values),
        tables=tables,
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
    makes_new_video = result.frames is not None
    input_times_s = work.times_s() if makes_new_video else []
    return {
        "streams": work.written,
        "frames": result.frames,
        "times_s": [input_times_s[frame] for frame in result.frames or ()],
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
