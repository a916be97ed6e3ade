"""The files that a stream writes, and the rows of its table.

| file | content |
| --- | --- |
| ``stream.csv`` | one row per predicted frame |
| ``latency.json`` | frame counts and timing statistics |
| ``masks/``, ``overlay.webm`` | the masks, if the model segments |
| ``lesions.csv`` | the lesions, if the model lists them |
"""

import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any

from torch import Tensor

from medvid.prediction.calibration import Decision
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.stages.base import LiveFrame
from medvid.prediction.stages.judging import ALARM_SUFFIX
from medvid_core.errors import DataError
from medvid_core.inference.running import CONFIDENCE_SUFFIX
from medvid_core.io.tables import write_lines
from medvid_core.metrics import WEIGHTED_SUFFIX
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_column_suffixes, task_of
from medvid_standard.tools.stream.masks import MASK_FOLDER, OVERLAY_FILE, record_lesions, record_masks
from medvid_standard.tools.stream.streamer import Streamer

TABLE_FILE = "stream.csv"
LATENCY_FILE = "latency.json"

Row = dict[str, Any]


def require_unused_paths(table: Path, writes_masks: bool) -> None:
    """Raise `DataError` if an output of the stream exists already, or if its folder is a file."""
    output_paths = [table]
    if writes_masks:
        output_paths += [table.with_name(name) for name in (MASK_FOLDER, OVERLAY_FILE, Lesion.TABLE)]
    for output_path in output_paths:
        if output_path.exists():
            raise DataError(f"{output_path} is there already. Choose another --out.")
    if table.parent.exists() and not table.parent.is_dir():
        raise DataError(f"{table.parent} is a file; it must be a folder. Choose another --out.")


@contextmanager
def remove_outputs_on_failure(folder: Path) -> Iterator[None]:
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


def open_output_files(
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


def tabulate_frame(streamer: Streamer, frame: LiveFrame) -> Row:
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
