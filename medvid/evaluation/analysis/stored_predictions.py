"""Rebuild the predictions of a run or an evaluation from the tables in its folder.

Metrics such as the AUROC can then be computed again on any subset of the cases, without the model. The tables are:

- ``cases.csv``: a "row" per case, with its scores, and its predictions and targets for the case as a whole.
- ``frames.csv``: a "line" per frame, if some output is predicted for each frame.
- ``pixels.csv``: a confusion matrix of the pixels of each case, if the model predicts masks.

Each task knows its own columns, such as ``p/<output>/<class>`` for a probability, and parses them in `Task.read`.
The columns ``weighted/<output>/<class>`` hold class-weighted probabilities; see `ScoredCase.get_weighted`.
"""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_core.errors import DataError
from medvid_core.metrics import WEIGHTED_SUFFIX, ScoredCase
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, list_non_mask_outputs, parse_number, parse_numbers, parse_previous_values, task_of

_LINES_PER_CHUNK = 5000
_FRAME_TOLERANCE = 1e-3
"""Time stamps count as evenly spaced if each is within this many frames of the time that the frame rate gives."""


class _Chunk(NamedTuple):
    """Some lines of one case in ``frames.csv``, parsed, with their frame indices."""

    frame_indices: npt.NDArray[np.int64]
    case: ScoredCase


def read_scored_rows(run: StoredRun) -> dict[str, Cells]:
    """Return, as text, the rows of the cases that had an annotation to score, by case id."""
    return {row["case_id"]: row for row in run.table() if row.get("scored_frames") != "0"}


def read_scored(directory: Path, outputs: Sequence[OutputSpec]) -> list[ScoredCase]:
    """Return a run's predictions other than masks for the scored cases, from its ``cases.csv`` and ``frames.csv``.

    Args:
        directory: the run directory, or the directory of an evaluation.
        outputs: what the model predicts; segmentations are skipped.

    Raises:
        DataError: a table is missing or damaged, or lacks a column.
    """
    run = StoredRun(directory)
    non_mask_outputs = list_non_mask_outputs(outputs)
    if not non_mask_outputs:
        return []
    frame_outputs = [output.name for output in non_mask_outputs if task_of(output).belongs_to == "frame"]
    try:
        rows = read_scored_rows(run)
        chunks_by_case = _read_frame_chunks(run, rows, non_mask_outputs) if frame_outputs else {}
        cases = []
        for case_id, row in rows.items():
            if case_id in chunks_by_case:
                cases.append(_join_chunks(chunks_by_case[case_id], frame_outputs))
            else:
                cases.append(_read_case(row, frames=(), outputs=non_mask_outputs))
        return cases
    except KeyError as error:
        raise DataError(f"The tables in {directory} lack the column {error}. {run.how_to_rescore}") from error
    except ValueError as error:
        raise DataError(f"The tables in {directory} are damaged: {error}. {run.how_to_rescore}") from error


def read_with_alarms(directory: Path, outputs: Sequence[OutputSpec], record: Mapping[str, Any]) -> list[ScoredCase]:
    """Return the result of `read_scored`, with the alarm thresholds from the record, since the tables lack them."""
    alarms = record.get("alarm_thresholds") or {}
    return [dataclasses.replace(case, alarms=alarms) for case in read_scored(directory, outputs)]


def _read_frame_chunks(
    run: StoredRun, rows: Mapping[str, Cells], outputs: Sequence[OutputSpec]
) -> dict[str, list[_Chunk]]:
    """Parse ``frames.csv`` by case id, in chunks, so that the text of a long video is never in memory at once."""
    chunks_by_case: dict[str, list[_Chunk]] = {}
    for case_id, lines in itertools.groupby(run.table(run.FRAMES), lambda line: line["case_id"]):
        if case_id not in rows:
            continue
        while chunk_lines := list(itertools.islice(lines, _LINES_PER_CHUNK)):
            frame_indices = np.array([int(line["frame"]) for line in chunk_lines])
            chunk = _Chunk(frame_indices, _read_case(rows[case_id], chunk_lines, outputs))
            chunks_by_case.setdefault(case_id, []).append(chunk)
    return chunks_by_case


def _join_chunks(chunks: Sequence[_Chunk], frame_outputs: Sequence[str]) -> ScoredCase:
    """Concatenate the chunks of a case in frame order. Time stamps are kept only if they are unevenly spaced.

    Predictions for the whole case are the same in every chunk, so they are taken from the first.
    """
    frame_order = np.concatenate([chunk.frame_indices for chunk in chunks]).argsort(kind="stable")
    parts = [chunk.case for chunk in chunks]
    first_part = parts[0]

    def join(arrays: Sequence[Any]) -> npt.NDArray[Any]:
        joined: npt.NDArray[Any] = np.concatenate(arrays)
        return joined[frame_order]

    predicted = dict(first_part.predicted)
    for name in first_part.predicted:
        if name.removesuffix(WEIGHTED_SUFFIX) in frame_outputs:
            predicted[name] = join([part.predicted[name] for part in parts])

    true_frames = {}
    for name in first_part.true_frames:
        targets = join([part.true_frames[name] for part in parts])
        if not np.isnan(targets).all():
            true_frames[name] = targets

    uneven_times_s = None
    if first_part.times_s is not None:
        times_s = join([part.times_s for part in parts])
        if not np.allclose(times_s * first_part.fps, np.arange(len(times_s)), rtol=0, atol=_FRAME_TOLERANCE):
            uneven_times_s = times_s
    return dataclasses.replace(first_part, predicted=predicted, true_frames=true_frames, times_s=uneven_times_s)


def _read_case(row: Cells, frames: Sequence[Cells], outputs: Sequence[OutputSpec]) -> ScoredCase:
    """Parse a case from its row of ``cases.csv`` and its lines of ``frames.csv``."""
    predicted = {}
    true = {}
    true_frames = {}
    for output in outputs:
        name = output.name
        predicted[name], target, frame_targets = task_of(output).read(output, row, frames)
        is_per_frame = frame_targets is not None
        weighted = _read_weighted_probabilities(frames if is_per_frame else [row], output)
        if weighted is not None:
            predicted[name + WEIGHTED_SUFFIX] = np.reshape(weighted, predicted[name].shape)
        if not np.isnan(target).all():
            true[name] = target
        if frame_targets is not None and frame_targets.size:
            true_frames[name] = frame_targets
    has_time_stamps = bool(frames and frames[0].get("time_s"))
    times_s = np.array([parse_number(line["time_s"]) for line in frames]) if has_time_stamps else None
    previous_values = {  # the targets at a patient's previous visit, for forecasts
        output.name: values for output in outputs if (values := parse_previous_values(output, row)) is not None
    }
    return ScoredCase(
        case_id=row["case_id"],
        group_id=row["group_id"],
        predicted=predicted,
        true=true,
        true_frames=true_frames,
        fps=parse_number(row.get("fps", "")),
        times_s=times_s,
        spacing=(parse_number(row.get("mm/row", "")), parse_number(row.get("mm/column", ""))),
        last=previous_values,
    )


def _read_weighted_probabilities(lines: Sequence[Cells], output: OutputSpec) -> npt.NDArray[Any] | None:
    """Return the class-weighted probabilities of a case's row or of its frames' lines; None if the table has none."""
    prefix = f"weighted/{output.name}"
    if not lines or not lines[0].get(f"{prefix}/{output.classes[0]}"):
        return None
    return np.array([parse_numbers(line, prefix, output.classes) for line in lines])


def read_pixels(directory: Path, output: OutputSpec) -> dict[str, npt.NDArray[np.int64]]:
    """Return the confusion matrix of pixels for each case, [K,K], rows true, from ``pixels.csv``.

    Raises:
        DataError: the table is missing or damaged.
    """
    run = StoredRun(directory)
    names = output.mask_classes
    matrices: dict[str, npt.NDArray[np.int64]] = {}
    try:
        for line in run.table(run.PIXELS):
            counts = matrices.setdefault(line["case_id"], np.zeros((len(names), len(names)), np.int64))
            counts[names.index(line["true"])] = [int(line[f"pixels/{name}"]) for name in names]
    except (KeyError, ValueError) as error:
        raise DataError(f"{run / run.PIXELS} is damaged: {error}. {run.how_to_rescore}") from error
    return matrices
