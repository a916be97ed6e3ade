"""Predict while the video is being recorded: frame in, score out, in constant memory and constant time per frame.

One thread takes in frames, the other predicts. Between them is a queue of fixed length: if the model is slower than the
source, either the source waits (``queue``) or the oldest waiting frame is dropped (``drop``).

```
source → Streamer.admit → queue → Streamer.analyse → a row of stream.csv, and any mask
        (`_FrameReader`)          (the calling thread, in `stream`)
```

`predict_stream` implements ``medvid-run stream``: it loads the model, opens the source and calls `stream`. A frame is
*skipped* on purpose, to keep the frame rate that the model was trained at; it is *dropped* if the queue is full.
"""

import itertools
import queue
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import IO, Any, NamedTuple

from torch import Tensor, nn

from medvid.formatting import counted
from medvid.media.video import probe_fps
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.reading import get_storage_statistics, harmonise_video
from medvid.prediction.adapting.unusable import list_input_warnings
from medvid.prediction.agreement import warn_of_measurements
from medvid.prediction.calibration import Decision
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.predictor import Predictor
from medvid.prediction.stages.base import LiveFrame
from medvid.prediction.stages.judging import ALARM_SUFFIX, STREAM_SUBJECT
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, shell_quote
from medvid_core.inference.running import CONFIDENCE_SUFFIX
from medvid_core.io.json import write_json
from medvid_core.io.tables import write_lines
from medvid_core.metrics import WEIGHTED_SUFFIX
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import StorageStatistics
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_column_suffixes, task_of
from medvid_standard.datasets.media import locate
from medvid_standard.tools.stream.latency import StreamResult
from medvid_standard.tools.stream.live import iterate_live_frames, open_cine, play_cine
from medvid_standard.tools.stream.masks import MASK_FOLDER, OVERLAY_FILE, record_lesions, record_masks
from medvid_standard.tools.stream.streamer import Streamer as Streamer

TABLE_FILE = "stream.csv"
LATENCY_FILE = "latency.json"

_MAX_CONSOLE_VALUES = 6
"""The console's status line shows at most this many values of a frame."""

Row = dict[str, Any]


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
        ConfigError: the model cannot stream, or a setting cannot be used. DataError: the source cannot be read, or
            breaks off: the frames before that are predicted, and the timing statistics are written.
    """
    if queue_size < 1 or (max_frames is not None and max_frames < 1):
        raise ConfigError("--queue and --frames must be at least 1.")
    predictor = Predictor.load(model_or_run, progress=True, precision=precision)
    if predictor.loaded and (runs := predictor.loaded.runs):
        raise ConfigError(f"A stream is predicted by one model, not by several. Name one run: {shell_quote(runs[0])}.")
    streamer = Streamer(predictor.model, predictor.device, adapt=adapt)
    _print_model_notes(predictor, streamer)

    is_stored = device_format is None and (Path(path).is_file() or Path(path).is_dir())  # unlike a pipe or a device
    # A cine (DICOM, NIfTI, NRRD) is complete on disk, so it can be normalised as a whole before it is played.
    if is_stored and (video := open_cine(Path(path), streamer.info.black_out)):
        frames = play_cine(_normalise_cine(streamer, video, predictor))
    else:
        frames = iterate_live_frames(path, device_format, idle_s)
        mask_output = find_mask_output(predictor.info.outputs)
        needs_pixel_spacing = mask_output is not None and bool(mask_output.lesions)  # to measure the lesions
        video = _probe_video(Path(path)) if is_stored and needs_pixel_spacing else None
    streamer.warm_up()
    streamer.begin(lambda remark: predictor.say(remark.kind, [remark.text]), video)

    folder = Path(out)
    console = _Console(predictor.info, predictor.progress)
    result = StreamResult()
    table = folder / TABLE_FILE
    # Partial results are removed only if the source is a file or folder: what a camera showed cannot be read again.
    with _remove_outputs_on_failure(folder) if is_stored else nullcontext():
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


def _print_model_notes(predictor: Predictor, streamer: Streamer) -> None:
    """Print what the user should know about the model before the first frame is read."""
    predictor.announce(STREAM_SUBJECT)
    if mask_output := find_mask_output(predictor.info.outputs):
        areas = [f"area/{name}" for name in mask_output.mask_classes[1:]]
        predictor.say("note", warn_of_measurements(predictor.info.agreement, areas))
    predictor.say("note", list(streamer.list_notes()))


@contextmanager
def _remove_outputs_on_failure(folder: Path) -> Iterator[None]:
    """Remove what was written before the disk or the memory ran out, so that the command can be repeated."""
    new_paths = [
        folder / name
        for name in (TABLE_FILE, LATENCY_FILE, MASK_FOLDER, OVERLAY_FILE, Lesion.TABLE)
        if not (folder / name).exists()
    ]
    try:
        yield
    except OSError, MemoryError:
        for path in filter(Path.exists, new_paths):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        raise


def _normalise_cine(streamer: Streamer, cine: Case, predictor: Predictor) -> Case:
    """Return a cine with the intensity scale and orientation of the training data; turn off the streamer's scaling."""
    info = streamer.info
    normalises = info.uses_test_time_normalisation(streamer.clip.adapt)
    # Masks and points must stay in the file's pixel coordinates, so for them only the intensities are normalised.
    keeps_coordinates = any(output.task in ("points", "segmentation") for output in info.outputs)
    with suppress(DataError):  # the frames before a damaged one are still predicted
        predictor.say("caution", list(list_input_warnings(info, cine, normalises and not keeps_coordinates)))
    if not normalises:
        return cine
    if info.form.reading:
        # The cine is scaled below. Clear the streamer's statistics, so that it does not scale each frame again.
        streamer.info = replace(info, form=replace(info.form, reading=StorageStatistics()))
    if keeps_coordinates:
        return scale_video(cine, get_storage_statistics(info).stretches)
    return harmonise_video(info, cine)[0]


def _probe_video(file: Path) -> Case | None:
    """Return a video file as a case; None for a folder, or if that would take a whole pass of decoding."""
    if not (file.is_file() and probe_fps(str(file))):
        return None
    media = locate(file.parent, file.name)
    return media.read_header().case(case_id="stream", streams={"video": media.source()})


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
    _require_unused_paths(path, writes_masks=mask_output is not None)
    result = result or StreamResult()
    arrivals = (replace(frame, arrived_s=time.perf_counter()) for frame in frames)
    reader = _FrameReader(streamer.admit(arrivals), queue_size, drop)
    reader.start()
    started_s = time.perf_counter()
    with ExitStack() as files:
        write = None  # the files are opened at the first prediction, whose row gives the columns
        try:
            for admitted in itertools.islice(reader, max_frames):
                frame, row, timing = _predict_timed(streamer, admitted)
                write = write or _open_files(files, path, list(row), mask_output)
                write(frame, row)
                result.work.add(timing.work_s)
                result.latency.add(timing.latency_s)
                result.predicted += 1
                show(frame, row)
        except KeyboardInterrupt:
            pass
        finally:
            reader.waiting.shutdown(immediate=True)
            result.seconds = time.perf_counter() - started_s
            result.dropped = reader.dropped
            result.skipped = streamer.pacer.skipped
            result.frames = reader.num_received + result.skipped
    if reader.error is not None:
        raise reader.error
    return result


def _require_unused_paths(table: Path, writes_masks: bool) -> None:
    """Raise `DataError` if an output of the stream exists already, or if its folder is a file."""
    output_paths = [table]
    if writes_masks:
        output_paths += [table.with_name(name) for name in (MASK_FOLDER, OVERLAY_FILE, Lesion.TABLE)]
    for output_path in output_paths:
        if output_path.exists():
            raise DataError(f"{output_path} is there already. Choose another --out.")
    if table.parent.exists() and not table.parent.is_dir():
        raise DataError(f"{table.parent} is a file; it must be a folder. Choose another --out.")


class _FrameTiming(NamedTuple):
    """Seconds for one frame: ``work_s`` to predict it, and ``latency_s`` from its arrival to its prediction."""

    work_s: float
    latency_s: float


def _predict_timed(streamer: Streamer, frame: LiveFrame) -> tuple[LiveFrame, Row, _FrameTiming]:
    """Predict one frame; return it with its predictions, its complete row of ``stream.csv``, and its timing."""
    started_s = time.perf_counter()
    frame = streamer.analyse(frame)
    row = _tabulate(streamer, frame)
    work_s = time.perf_counter() - started_s
    latency_s = started_s + work_s - frame.arrived_s
    row |= {"work_ms": round(1e3 * work_s, 3), "latency_ms": round(1e3 * latency_s, 3)}
    if frame.cautions is not None:
        row["cautions"] = frame.cautions
    return frame, row, _FrameTiming(work_s, latency_s)


class _FrameReader(threading.Thread):
    """A producer thread that reads frames into a bounded queue. Iterating yields them until the source ends."""

    def __init__(self, frames: Iterator[LiveFrame], queue_size: int, drop: bool) -> None:
        super().__init__(daemon=True, name="medvid-intake")
        self._frames = frames
        self._drop = drop
        self.waiting = queue.Queue[LiveFrame](queue_size)
        self.num_received = 0
        self.dropped = 0
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            for frame in self._frames:
                self.num_received += 1
                if self._drop and self.waiting.full():
                    with suppress(queue.Empty):
                        self.waiting.get_nowait()
                        self.dropped += 1
                self.waiting.put(frame)
        except queue.ShutDown:  # nobody waits for more frames
            pass
        except BaseException as error:  # `stream` raises it in its own thread, after the waiting frames are predicted
            self.error = error
        self.waiting.shutdown()

    def __iter__(self) -> Iterator[LiveFrame]:
        with suppress(queue.ShutDown):
            while True:
                yield self.waiting.get()


def _tabulate(streamer: Streamer, frame: LiveFrame) -> Row:
    """Return the predictions for a frame as a row of ``stream.csv``.

    The columns are ``<output>/<class>``, or ``<output>`` for one number; a mask gives ``area_pixels/<class>``. Alarms,
    decisions and the reasons why a value is withheld have columns of their own.
    """
    predictions = frame.predictions
    row: Row = {"frame": frame.number, "time_s": "" if frame.time_s is None else round(frame.time_s, 6)}
    for output in streamer.info.outputs:
        if task_of(output).belongs_to == "pixel":
            row |= {f"area_pixels/{name}": area for name, area in streamer.measure_areas(predictions).items()}
        else:
            row |= _tabulate_output(output, predictions)
    for decision in Decision.all_for(streamer.info, predictions):
        row |= decision.columns
    # The first row fixes the table's columns, so every regressed value gets a column ``withheld/``, even if empty.
    regressed_names = [
        name for output in streamer.info.outputs if output.task == "regression" for name in list_column_suffixes(output)
    ]
    return row | {f"withheld/{name}": frame.withheld.get(name, "") for name in (*regressed_names, *frame.withheld)}


def _tabulate_output(output: OutputSpec, predictions: Mapping[str, Tensor]) -> Row:
    """Return the columns of an output that is not a mask: its values, and any alarm, weighted values or confidences."""
    numbers = predictions[output.name].reshape(-1).tolist()
    names = [f"{output.name}/{label}" for label in task_of(output).labels(output)]
    row: Row = dict(zip(names if len(numbers) > 1 else [output.name], numbers, strict=True))
    if output.name + ALARM_SUFFIX in predictions:
        row[f"alarm/{output.name}"] = int(predictions[output.name + ALARM_SUFFIX])
    for prefix, suffix in (("weighted", WEIGHTED_SUFFIX), ("confidence", CONFIDENCE_SUFFIX)):
        if (values := predictions.get(output.name + suffix)) is not None:
            names = [f"{prefix}/{output.name}/{name}" for name in output.classes]
            row |= zip(names, values.flatten().tolist(), strict=True)
    return row


def _open_files(
    files: ExitStack, path: Path, columns: list[str], mask_output: OutputSpec | None
) -> Callable[[LiveFrame, Row], None]:
    """Create the files of a stream, and return a function that writes an analysed frame into them."""

    def create(file: Path) -> IO[str]:
        try:
            return files.enter_context(open(file, "x", newline="", encoding="utf-8", errors="replace"))
        except FileExistsError:  # by a stream that started meanwhile
            raise DataError(f"{file} is there already. Choose another --out.") from None

    path.parent.mkdir(parents=True, exist_ok=True)
    table = create(path)
    write_lines(table, [columns])
    recorders = [files.enter_context(record_masks(path.parent, mask_output))] if mask_output else []
    if mask_output and mask_output.lesions:
        recorders.append(files.enter_context(record_lesions(create(path.with_name(Lesion.TABLE)), mask_output)))

    def write(frame: LiveFrame, row: Row) -> None:
        for record in recorders:
            record(frame)
        write_lines(table, [[str(row.get(name, "")) for name in columns]])  # a withheld number is nan
        table.flush()  # other readers see it at once, and a kill loses nothing

    return write


class _Console:
    """Prints the latest predictions, each lesion and alarm as it begins, and the statistics at the end."""

    def __init__(self, info: ModelInfo, progress: Progress) -> None:
        self._info = info
        self._progress = progress
        self._previous_row: Row = {}
        self._num_lesions = 0

    def show(self, frame: LiveFrame, row: Row) -> None:
        time_text = f"at frame {frame.number}" + ("" if frame.time_s is None else f" ({frame.time_s:.2f} s)")
        for lesion in frame.lesions:
            if lesion.start_frame == frame.number:
                self._num_lesions += 1
                self._progress.say(f"found    {lesion.name} {time_text}, with confidence {lesion.confidence:.3f}")
        for name in self._info.alarms:
            is_on = row.get(f"alarm/{name}", 0)
            if is_on != self._previous_row.get(f"alarm/{name}", 0):
                self._progress.say(f"alarm    {name} {'begins' if is_on else 'ends'} {time_text}")
        self._previous_row = row
        self._progress.live(_describe_row(row, self._info.outputs))

    def finish(self, result: StreamResult, folder: Path) -> None:
        if not result.predicted:
            return
        write_json(folder / LATENCY_FILE, result.summarise())
        for line in result.describe():
            self._progress.say(line)
        mask_output = find_mask_output(self._info.outputs)
        beside = f", with {MASK_FOLDER} and {OVERLAY_FILE} beside it" if mask_output else ""
        self._progress.say(f"wrote    {folder / TABLE_FILE}{beside}")
        if mask_output and mask_output.lesions:
            self._progress.say(f"listed   {counted(self._num_lesions, 'lesion')} in {folder / Lesion.TABLE}")


def _describe_row(row: Mapping[str, Any], outputs: Iterable[OutputSpec]) -> str:
    """Return the console's status line for a frame: its most probable class first, then the other values."""
    numbers = {name: value for name, value in row.items() if isinstance(value, float) and name != "time_s"}
    entries = []
    for output in outputs:
        if output.task == "frame_classification" and len(output.classes) > 1:
            probability, likeliest_class = max((numbers.pop(f"{output.name}/{name}"), name) for name in output.classes)
            entries.append(f"{output.name} {likeliest_class} ({probability:.2f})")
    for name, value in numbers.items():
        if not name.startswith("threshold/"):
            entries.append(f"{name} withheld" if row.get(f"withheld/{name}") else f"{name} {value:.3f}")
    return f"frame {row['frame']}: {', '.join(entries[:_MAX_CONSOLE_VALUES])}"
