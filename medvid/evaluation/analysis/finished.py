"""Read a finished run back from its folder, so that runs can be pooled and compared without predicting again.

`FinishedRun` combines these files::

    run.json      the "record": the data set, the metrics, the overall scores and the notes
    config.yaml   the settings
    cases.csv     a row per test case, with its scores, and its predictions of classes and numbers
    frames.csv    a line per frame, if some output is predicted for each frame

The folder of an evaluation has the same tables, and ``summary.json`` as its record. `read_scored` rebuilds the
predictions from the tables, so that metrics such as the AUROC can be computed again on any subset of the cases.
"""

import dataclasses
import functools
import itertools
import math
from collections import ChainMap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from medvid.evaluation.metric_choice import find_directions
from medvid.formatting import as_float
from medvid.own.specs import shorten_name
from medvid.own.stored_fingerprints import TRAINING_COMPONENTS, have_same_code
from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.records import IS_SCORING, VALIDATED_WITH, read_validation_metric
from medvid.settings.defaults import list_default_settings
from medvid.settings.parsing import read_config_file
from medvid_core.errors import CheckpointError, DataError
from medvid_core.io import checkpoint
from medvid_core.metrics import WEIGHTED_SUFFIX, ScoredCase
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, list_non_mask_outputs, parse_number, parse_numbers, parse_previous_values, task_of

_SCORE_KEYS = ("results", "live", "baselines", "studies", "alarm_thresholds")
"""The entries of a run's record that a later evaluation of its test cases replaces."""

_LINES_PER_CHUNK = 5000
_FRAME_TOLERANCE = 1e-3
"""Time stamps count as evenly spaced if each is within this many frames of the time that the frame rate gives."""


class _Chunk(NamedTuple):
    """Some lines of one case in ``frames.csv``, parsed, with their frame indices."""

    frame_indices: npt.NDArray[np.int64]
    case: ScoredCase


@dataclass(frozen=True)
class FinishedRun:
    """A run directory whose training has ended.

    Attributes:
        directory: where it is.
        record: see `StoredRun.record`.
        settings: see `read_settings`.
        splits: split → case ids.
        info: the model's metadata.
        rows: the text of ``cases.csv`` for the scored cases, by case id.
        evaluation: the folder of a later evaluation whose scores replace the run's; see `with_scores`. Usually None.
    """

    directory: Path
    record: Mapping[str, Any]
    settings: Mapping[str, Any]
    splits: Mapping[str, Sequence[str]]
    info: ModelInfo
    rows: Mapping[str, Cells]
    evaluation: Path | None = dataclasses.field(default=None, kw_only=True)

    @property
    def tables(self) -> StoredRun:
        """The reader of the folder that holds its scores."""
        return StoredRun(self.evaluation or self.directory)

    @property
    def stored(self) -> StoredRun:
        """The reader of its folder."""
        return StoredRun(self.directory)

    @property
    def training_runs(self) -> Sequence[FinishedRun]:
        """The runs whose networks have made the predictions: this one, or the folds of a cross-validation."""
        return (self,)

    @property
    def seed(self) -> int:
        """The seed of its training."""
        return int(self.settings.get("seed", 0))

    @property
    def data(self) -> Mapping[str, Any]:
        """The record's entry on the data set."""
        dataset: Mapping[str, Any] = self.record.get("dataset") or {}
        return dataset

    @property
    def data_name(self) -> str:
        """The data set's name in titles: the name of its folder, or else that of the built-in data set."""
        root = str(self.data.get("root") or "")
        path = PureWindowsPath(root)  # it splits at the separators of all systems
        is_file = path.suffix[1:].isalpha() and not Path(root).is_dir()  # such as a manifest; it may be gone by now
        folder_name = path.parent.name if is_file else path.name
        return folder_name or path.name or str(self.data.get("name"))

    @property
    def metrics(self) -> dict[str, bool]:
        """Whether higher is better, for each metric that it was scored with."""
        return dict(self.record.get("metrics") or {})

    @property
    def patients(self) -> int:
        """The number of patients of the scored cases."""
        return len({row["group_id"] for row in self.rows.values()})

    @property
    def best_validation_score(self) -> float:
        """The first metric on the validation cases, with the weights that were kept; NaN if there are none."""
        was_validated_with_first_metric = read_validation_metric(self.record) == next(iter(self.metrics), "")
        return self._best_value if was_validated_with_first_metric else math.nan

    @property
    def _best_value(self) -> float:
        return as_float((self.record.get("best") or {}).get("value"))

    @functools.cached_property
    def best_epoch(self) -> int | None:
        """The epoch, from 1, whose weights were kept; None if validation cases did not choose it.

        That happens without validation cases, or if all validations were equal: then the first was kept, not the best.
        """
        if math.isnan(self._best_value) or not self.splits.get("val"):
            return None
        log = self.stored.log
        scores = [line.get(read_validation_metric(self.record)) for line in log if line.get("kind") == "evaluation"]
        if len(scores) > 1 and len(set(scores)) == 1:
            return None
        epoch_by_step = {line["step"]: int(line["epoch"]) + 1 for line in log if line.get("kind") == "train"}
        return epoch_by_step.get(self.record["best"].get("step"))

    @functools.cached_property
    def steps(self) -> int | None:
        """The number of steps that it was trained for; None without a log."""
        return max((line["step"] for line in self.stored.log), default=None)

    @property
    def model_name(self) -> str:
        """The name of its model, without that of the distribution, and without a checksum."""
        return shorten_name(self.info.name)

    def has_same_code_as(self, other: FinishedRun, kinds: Sequence[str] = TRAINING_COMPONENTS) -> bool:
        """Return whether the code of these kinds of components equals that of another run, as far as is recorded."""
        return have_same_code(self.training_runs[0].record, other.training_runs[0].record, kinds)

    @property
    def preset(self) -> str:
        """The preset that it was trained with."""
        return str(self.settings.get("preset", ""))

    @property
    def variant(self) -> str:
        """How its network differs from the published one of its name."""
        return str(self.record.get("model", {}).get("variant", ""))

    @property
    def test_ids(self) -> list[str]:
        """The ids of the cases on which the result is based."""
        if self.record.get("studies"):  # the splits list videos, but studies were scored
            return [row["case_id"] for row in self.tables.table()]
        return list(self.splits.get(str(self.record.get("split")), ()))

    @functools.cached_property
    def scored(self) -> Mapping[str, ScoredCase]:
        """The predictions for the scored cases other than masks, by case id."""
        return {case.case_id: case for case in read_with_alarms(self.tables.path, self.info.outputs, self.record)}

    def read_evaluation(self, folder: Path) -> FinishedRun:
        """Return this run with the record, the outputs and the cases of an evaluation in place of its own."""
        evaluation = StoredRun(folder)
        outputs = tuple(map(OutputSpec.from_dict, evaluation.record["dataset"]["outputs"]))
        info = dataclasses.replace(self.info, outputs=outputs)
        rows = _read_rows(evaluation)
        return dataclasses.replace(
            self, directory=folder, record=evaluation.record, info=info, rows=rows, evaluation=None
        )

    def with_scores(self, folder: Path) -> FinishedRun:
        """Return this run with the scores of a later evaluation of its test cases, which is in ``folder``.

        Unlike `read_evaluation`, it keeps all that the record says about the training.
        """
        evaluated = self.read_evaluation(folder)
        evaluation_record = evaluated.record
        # Flaws are warnings about a result's validity. Whether model-labelled masks were scored is decided anew.
        flaws = {flaw: notes for flaw, notes in read_flaws(self.record).items() if flaw != Flaw.MODEL_LABELLED}
        record = {
            **self.record,
            **{key: evaluation_record.get(key, {}) for key in _SCORE_KEYS},
            "metrics": find_directions(evaluation_record["metrics"]),
            "flaws": flaws | read_flaws(evaluation_record),
            "notes": list(dict.fromkeys([*self.record.get("notes", ()), *evaluation_record["notes"]])),
            "fingerprints": {**self.record.get("fingerprints", {}), "metrics": {}},  # scored by the current code
            VALIDATED_WITH: {"metric": read_validation_metric(self.record)},
        }
        settings = {
            **self.settings,
            **{f"evaluate.{key}": value for key, value in evaluation_record["evaluate"].items()},
            "clip.overlap": evaluation_record["overlap"],
            "metrics": evaluation_record["metrics"],
        }
        return dataclasses.replace(
            evaluated, directory=self.directory, record=record, settings=settings, evaluation=folder
        )

    def number(self, case_id: str, column: str) -> float:
        """Return a number of a case's row; NaN where undefined."""
        return parse_number(self.rows[case_id].get(column, ""))


def read_settings(directory: Path) -> dict[str, Any]:
    """Return a run's ``config.yaml`` by dotted key. Settings that are newer than the run have their plain defaults."""
    settings = read_config_file(directory / StoredRun.CONFIG)
    return list_default_settings(settings) | settings


def read_finished(directory: Path) -> FinishedRun:
    """Read the directory of a finished run.

    Raises:
        DataError: it is not a run directory, the run has not finished, or a file in it is damaged. CheckpointError: the
            model file is damaged.
    """
    run = StoredRun(directory).require_finished()
    if run.record.get(IS_SCORING):
        raise DataError(f"{run} was stopped while its tables were replaced. Repeat the command that scored it again.")
    _, header = checkpoint.read(run.model_file)
    if not isinstance(header.get("model"), dict):
        raise CheckpointError(f"{run.model_file} is not a model file.")
    rows = _read_rows(run)
    if not rows:
        raise DataError(f"{run / run.CASES} holds no scored case, so there is nothing to compare.")
    return FinishedRun(
        directory=run.path,
        record=run.record,
        settings=read_settings(run.path),
        splits=run.splits,
        info=ModelInfo.from_header(header),
        rows=rows,
    )


def _read_rows(run: StoredRun) -> dict[str, Cells]:
    """Return, as text, the rows of the cases with an annotated frame, by case id."""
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
        rows = _read_rows(run)
        chunks_by_case = _read_frame_chunks(run, rows, non_mask_outputs) if frame_outputs else {}
        cases = []
        for case_id, row in rows.items():
            if case_id in chunks_by_case:
                cases.append(_join_chunks(chunks_by_case[case_id], frame_outputs))
            else:
                cases.append(_read_case(row, (), non_mask_outputs))
        return cases
    except KeyError as error:
        raise DataError(f"The tables in {directory} lack the column {error}. {run.how_to_rescore}") from error
    except ValueError as error:
        raise DataError(f"The tables in {directory} are damaged: {error}. {run.how_to_rescore}") from error


def read_with_alarms(directory: Path, outputs: Sequence[OutputSpec], record: Mapping[str, Any]) -> list[ScoredCase]:
    """Return the result of `read_scored`, with the alarm thresholds from the record, since the tables lack them."""
    alarms = record.get("alarm_thresholds") or {}
    return [dataclasses.replace(case, alarms=alarms) for case in read_scored(directory, outputs)]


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
    frame_indices, cases = zip(*chunks, strict=True)
    order = np.concatenate(frame_indices).argsort(kind="stable")
    first_chunk = chunks[0].case
    keys = [key for key in first_chunk.predicted if key.removesuffix(WEIGHTED_SUFFIX) in frame_outputs]
    predicted = {name: np.concatenate([case.predicted[name] for case in cases])[order] for name in keys}
    true = {name: np.concatenate([case.true_frames[name] for case in cases])[order] for name in first_chunk.true_frames}
    times_s = None if first_chunk.times_s is None else np.concatenate([case.times_s for case in cases])[order]
    is_evenly_spaced = times_s is None or np.allclose(
        times_s * first_chunk.fps, np.arange(len(order)), rtol=0, atol=_FRAME_TOLERANCE
    )
    return dataclasses.replace(
        first_chunk,
        predicted={**first_chunk.predicted, **predicted},
        true_frames={name: values for name, values in true.items() if not np.isnan(values).all()},
        times_s=None if is_evenly_spaced else times_s,
    )


def _read_case(row: Cells, frames: Sequence[Cells], outputs: Sequence[OutputSpec]) -> ScoredCase:
    """Parse a case from its row of ``cases.csv`` and its lines of ``frames.csv``."""
    predicted = {}
    true = {}
    true_frames = {}
    for output in outputs:
        name = output.name
        predicted[name], target, frame_targets = task_of(output).read(output, row, frames)
        lines = [row] if frame_targets is None else frames
        if (weighted := _read_weighted_probabilities(lines, output)) is not None:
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


def describe_flaws(runs: Sequence[FinishedRun], flaws: Sequence[Flaw]) -> list[str]:
    """Return the notes on each of these flaws that any run has, as the first such run recorded it."""
    recorded = ChainMap(*(read_flaws(run.record) for run in runs))
    return [note for flaw in flaws for note in recorded.get(flaw, ())]
