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

A *stream* is a named sequence with one item for each frame, such as ``video``, a mask or optical flow.
`medvid_standard.prepare.runner` takes one case through the stages, and `medvid_standard.prepare.staged` a data set.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import torch

from medvid.system.hashes import to_plain_data
from medvid_core import Measurements
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images, read_stream
from medvid_core.errors import ConfigError, DataError
from medvid_standard.formats import stored
from medvid_standard.shards.times import frame_times

__all__ = ["Made", "Stage", "Work", "to_plain_data"]


class PageContent(TypedDict):
    """What the HTML report (the *page*) shows of some frames of a recording, as plain data."""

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


def select_needed_stages(stages: Sequence[Stage], streams: Iterable[str]) -> list[Stage]:
    """Return, in order, the stages needed for streams: those that provide them, and those that provide their input."""
    needed_streams = set(streams)
    needed_details: set[str] = set()
    needed_stages = []
    for stage in reversed(stages):
        provides_needed_stream = bool(needed_streams & set(stage.provides))
        if provides_needed_stream or stage.name in needed_details:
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
