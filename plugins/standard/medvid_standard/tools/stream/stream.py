"""Predict while the video is being recorded: frame in, score out, in constant memory and constant time per frame.

One thread takes in frames, the other predicts. Between them is a queue of fixed length: if the model is slower than the
source, either the source waits (``queue``) or the oldest waiting frame is dropped (``drop``).

```
source → Streamer.admit → queue → Streamer.analyse → a row of stream.csv, and any mask
        (`FrameProducer`)         (the calling thread, in `stream`)
```

`predict_stream` implements ``medvid-run stream``: it loads the model, opens the source and calls `stream`. A frame is
*skipped* on purpose, to keep the frame rate that the model was trained at; it is *dropped* if the queue is full.
"""

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from torch import nn

from medvid.prediction.agreement import warn_of_measurements
from medvid.prediction.predictor import Predictor
from medvid.prediction.stages.base import LiveFrame
from medvid.prediction.stages.judging import STREAM_SUBJECT
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, shell_quote
from medvid_core.tasks import find_mask_output
from medvid_standard.tools.stream.console import StreamConsole
from medvid_standard.tools.stream.frame_producer import FrameProducer
from medvid_standard.tools.stream.latency import StreamResult
from medvid_standard.tools.stream.live import is_stored_source, iterate_live_frames, open_cine, play_cine
from medvid_standard.tools.stream.outputs import (
    TABLE_FILE,
    Row,
    open_output_files,
    remove_outputs_on_failure,
    require_unused_paths,
    tabulate_frame,
)
from medvid_standard.tools.stream.stored_sources import normalise_cine, probe_video
from medvid_standard.tools.stream.streamer import Streamer


def predict_stream(
    model_or_run: nn.Module | Path | str,
    path: str,
    out: Path | str = "predictions",
    *,
    device_format: str | None = None,
    drop: bool = False,
    queue_size: int = 8,
    max_frames: int | None = None,
    idle_s: float = 5.0,
    adapt: bool | None = None,
    precision: str = "float32",
) -> None:
    """Run the command: predict on a file, a growing folder or a device, and write into the folder ``out``.

    For the other arguments, see `iterate_live_frames`, `stream`, `Streamer` and `Predictor.load`.

    Raises:
        ConfigError: the model cannot stream, or a setting cannot be used.
        DataError: the source cannot be read, or breaks off. The frames before that are predicted, and the timing
            statistics are written.
    """
    if queue_size < 1 or (max_frames is not None and max_frames < 1):
        raise ConfigError("--queue and --frames must be at least 1.")
    predictor = Predictor.load(model_or_run, progress=True, precision=precision)
    ensemble_runs = predictor.loaded.runs if predictor.loaded else ()
    if ensemble_runs:
        raise ConfigError(
            f"A stream is predicted by one model, not by several. Name one run: {shell_quote(ensemble_runs[0])}."
        )
    streamer = Streamer(predictor.model, predictor.device, adapt=adapt)
    _print_model_notes(predictor, streamer)

    is_stored = is_stored_source(path, device_format)
    if is_stored:
        frames, header = _open_stored_source(predictor, streamer, path, idle_s)
    else:
        frames = iterate_live_frames(path, device_format, idle_s)
        header = None
    streamer.warm_up()
    streamer.begin(say=lambda remark: predictor.say(remark.kind, [remark.text]), video=header)

    folder = Path(out)
    console = StreamConsole(predictor.info, predictor.progress)
    result = StreamResult()  # `stream` fills it, so that the statistics survive an error
    table = folder / TABLE_FILE
    # Partial results are removed only if the source is a file or folder: what a camera showed cannot be read again.
    cleanup = remove_outputs_on_failure(folder) if is_stored else nullcontext()
    with cleanup:
        try:
            with predictor.progress:
                stream(
                    streamer,
                    frames,
                    table,
                    result,
                    drop=drop,
                    queue_size=queue_size,
                    max_frames=max_frames,
                    show=console.show,
                )
        except DataError:
            console.finish(result, folder)
            raise
        console.finish(result, folder)


def _open_stored_source(
    predictor: Predictor, streamer: Streamer, path: str, idle_s: float
) -> tuple[Iterator[LiveFrame], Case | None]:
    """Return the frames of a file or a folder and, if it is needed and can be read, its header as a case."""
    # A cine (DICOM, NIfTI, NRRD) is complete on disk, so it can be normalised as a whole before it is played.
    if cine := open_cine(Path(path), streamer.info.black_out):
        return play_cine(normalise_cine(streamer, cine, predictor)), cine
    frames = iterate_live_frames(path, device_format=None, idle_s=idle_s)
    mask_output = find_mask_output(predictor.info.outputs)
    needs_pixel_spacing = mask_output is not None and bool(mask_output.lesions)  # to measure the lesions
    header = probe_video(Path(path)) if needs_pixel_spacing else None
    return frames, header


def _print_model_notes(predictor: Predictor, streamer: Streamer) -> None:
    """Print what the user should know about the model before the first frame is read."""
    predictor.announce(STREAM_SUBJECT)
    if mask_output := find_mask_output(predictor.info.outputs):
        foreground_classes = mask_output.mask_classes[1:]
        areas = [f"area/{name}" for name in foreground_classes]
        predictor.say("note", warn_of_measurements(predictor.info.agreement, areas))
    predictor.say("note", list(streamer.list_notes()))


def stream(
    streamer: Streamer,
    frames: Iterator[LiveFrame],
    path: Path,
    result: StreamResult | None = None,
    *,
    drop: bool = False,
    queue_size: int = 8,
    max_frames: int | None = None,
    show: Callable[[LiveFrame, Row], None] = lambda frame, row: None,
) -> StreamResult:
    """Predict frame by frame, and write a line of CSV as soon as each is done.

    The table is created with the first line: a source without frames leaves nothing behind. Masks go into the folder
    ``masks`` beside it, their overlay into ``overlay.webm``, and any lesions into ``lesions.csv``.

    Args:
        streamer: the model.
        frames: in the order they arrive.
        path: the table to write: frame, time_s, the predictions and decisions, work_ms, latency_ms, cautions.
        result: receives the statistics, which are then available even if the source breaks off.
        drop: drop the oldest waiting frame if the queue is full, instead of making the source wait.
        queue_size: length of the queue, in frames.
        max_frames: stop after so many predictions.
        show: called with each analysed frame and its line.

    Returns:
        The frame counts and timing statistics, even if the stream was interrupted by Ctrl-C.

    Raises:
        DataError: the table already exists; or a frame could not be read: all frames before it are predicted and
            written.
    """
    mask_output = find_mask_output(streamer.info.outputs)
    require_unused_paths(path, writes_masks=mask_output is not None)
    result = result or StreamResult()
    arrivals = (replace(frame, arrived_s=time.perf_counter()) for frame in frames)
    producer = FrameProducer(streamer.admit(arrivals), queue_size, drop)
    producer.start()
    started_s = time.perf_counter()
    with ExitStack() as files:
        write = None  # the files are opened at the first prediction, whose row gives the columns
        try:
            for admitted in itertools.islice(producer, max_frames):
                frame, row, timing = _predict_timed(streamer, admitted)
                if write is None:
                    write = open_output_files(files, path, columns=list(row), mask_output=mask_output)
                write(frame, row)
                result.work.add(timing.work_s)
                result.latency.add(timing.latency_s)
                result.predicted += 1
                show(frame, row)
        except KeyboardInterrupt:
            pass  # Ctrl-C is a regular end of a stream
        finally:
            producer.waiting.shutdown(immediate=True)  # closing the queue stops the producer's thread
            result.seconds = time.perf_counter() - started_s
            result.dropped = producer.dropped
            result.skipped = streamer.pacer.skipped
            result.frames = producer.num_received + result.skipped
    if producer.error is not None:
        raise producer.error
    return result


class _FrameLatency(NamedTuple):
    """Seconds for one frame: ``work_s`` to predict it, and ``latency_s`` from its arrival to its prediction."""

    work_s: float
    latency_s: float


def _predict_timed(streamer: Streamer, frame: LiveFrame) -> tuple[LiveFrame, Row, _FrameLatency]:
    """Predict one frame; return it with its predictions, its complete row of ``stream.csv``, and its timing."""
    started_s = time.perf_counter()
    frame = streamer.analyse(frame)
    row = tabulate_frame(streamer, frame)
    work_s = time.perf_counter() - started_s
    latency_s = started_s + work_s - frame.arrived_s
    row |= {"work_ms": round(1e3 * work_s, 3), "latency_ms": round(1e3 * latency_s, 3)}
    if frame.cautions is not None:
        row["cautions"] = frame.cautions
    return frame, row, _FrameLatency(work_s, latency_s)
