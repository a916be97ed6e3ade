"""Read a finished run back from its folder, so that runs can be pooled and compared without predicting again.

`FinishedRun` combines these files::

    run.json      the "record": the data set, the metrics, the overall scores and the notes
    config.yaml   the settings
    cases.csv     a row per test case, with its scores, and its predictions of classes and numbers
    frames.csv    a line per frame, if some output is predicted for each frame

The folder of an evaluation has the same tables, and ``summary.json`` as its record. `stored_predictions` parses the
predictions in the tables.
"""

import dataclasses
import functools
import math
from collections import ChainMap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import Any

from medvid.evaluation.analysis.stored_predictions import read_scored_rows, read_with_alarms
from medvid.evaluation.metric_choice import find_directions
from medvid.formatting import as_float
from medvid.own.specs import shorten_name
from medvid.own.stored_fingerprints import TRAINING_COMPONENTS, have_same_code
from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.records import IS_SCORING, VALIDATED_WITH, read_validation_metric
from medvid.settings.config_file import read_config_file
from medvid.settings.defaults import list_default_settings
from medvid_core.errors import CheckpointError, DataError
from medvid_core.io import checkpoint
from medvid_core.metrics import ScoredCase
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, parse_number

_SCORE_KEYS = ("results", "live", "baselines", "studies", "alarm_thresholds")
"""The entries of a run's record that a later evaluation of its test cases replaces."""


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

    # -- Where it is stored

    @property
    def stored(self) -> StoredRun:
        """The reader of its folder."""
        return StoredRun(self.directory)

    @property
    def tables(self) -> StoredRun:
        """The reader of the folder that holds its scores."""
        return StoredRun(self.evaluation or self.directory)

    @property
    def training_runs(self) -> Sequence[FinishedRun]:
        """The runs whose networks have made the predictions: this one, or the folds of a cross-validation."""
        return (self,)

    # -- What was trained, and on which data

    @property
    def model_name(self) -> str:
        """The name of its model, without that of the distribution, and without a checksum."""
        return shorten_name(self.info.name)

    @property
    def variant(self) -> str:
        """How its network differs from the published one of its name."""
        return str(self.record.get("model", {}).get("variant", ""))

    @property
    def preset(self) -> str:
        """The preset that it was trained with."""
        return str(self.settings.get("preset", ""))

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

    def has_same_code_as(self, other: FinishedRun, kinds: Sequence[str] = TRAINING_COMPONENTS) -> bool:
        """Return whether the code of these kinds of components equals that of another run, as far as is recorded."""
        return have_same_code(self.training_runs[0].record, other.training_runs[0].record, kinds)

    # -- How the training went

    @functools.cached_property
    def steps(self) -> int | None:
        """The number of steps that it was trained for; None without a log."""
        return max((line["step"] for line in self.stored.log), default=None)

    @functools.cached_property
    def best_epoch(self) -> int | None:
        """The epoch, from 1, whose weights were kept; None if validation cases did not choose it."""
        if math.isnan(self._best_recorded_score) or not self.splits.get("val"):
            return None
        log = self.stored.log
        scores = [line.get(read_validation_metric(self.record)) for line in log if line.get("kind") == "evaluation"]
        are_all_scores_equal = len(scores) > 1 and len(set(scores)) == 1
        if are_all_scores_equal:  # the first checkpoint was kept, but it was no better than the others
            return None
        epoch_by_step = {line["step"]: int(line["epoch"]) + 1 for line in log if line.get("kind") == "train"}
        return epoch_by_step.get(self.record["best"].get("step"))

    @property
    def best_validation_score(self) -> float:
        """The first metric on the validation cases, with the weights that were kept; NaN if there are none."""
        was_validated_with_first_metric = read_validation_metric(self.record) == next(iter(self.metrics), "")
        return self._best_recorded_score if was_validated_with_first_metric else math.nan

    @property
    def _best_recorded_score(self) -> float:
        return as_float((self.record.get("best") or {}).get("value"))

    # -- Its test results

    @property
    def metrics(self) -> dict[str, bool]:
        """Whether higher is better, for each metric that it was scored with."""
        return dict(self.record.get("metrics") or {})

    @property
    def test_ids(self) -> list[str]:
        """The ids of the cases on which the result is based."""
        if self.record.get("studies"):  # the splits list videos, but studies were scored
            return [row["case_id"] for row in self.tables.table()]
        return list(self.splits.get(str(self.record.get("split")), ()))

    @property
    def patients(self) -> int:
        """The number of patients of the scored cases."""
        return len({row["group_id"] for row in self.rows.values()})

    @functools.cached_property
    def scored(self) -> Mapping[str, ScoredCase]:
        """The predictions for the scored cases other than masks, by case id."""
        return {case.case_id: case for case in read_with_alarms(self.tables.path, self.info.outputs, self.record)}

    def number(self, case_id: str, column: str) -> float:
        """Return a number of a case's row; NaN where undefined."""
        return parse_number(self.rows[case_id].get(column, ""))

    def read_evaluation(self, folder: Path) -> FinishedRun:
        """Return this run with the record, the outputs and the cases of an evaluation in place of its own."""
        evaluation = StoredRun(folder)
        outputs = tuple(map(OutputSpec.from_dict, evaluation.record["dataset"]["outputs"]))
        info = dataclasses.replace(self.info, outputs=outputs)
        rows = read_scored_rows(evaluation)
        return dataclasses.replace(
            self, directory=folder, record=evaluation.record, info=info, rows=rows, evaluation=None
        )

    def with_scores(self, folder: Path) -> FinishedRun:
        """Return this run with the scores of a later evaluation of its test cases, which is in ``folder``.

        Unlike `read_evaluation`, it keeps all that the record says about the training.
        """
        evaluated = self.read_evaluation(folder)
        return dataclasses.replace(
            evaluated,
            directory=self.directory,
            record=_merge_records(self.record, evaluated.record),
            settings={**self.settings, **_extract_scoring_settings(evaluated.record)},
            evaluation=folder,
        )


def read_settings(directory: Path) -> dict[str, Any]:
    """Return a run's ``config.yaml`` by dotted key. Settings that are newer than the run have their plain defaults."""
    settings = read_config_file(directory / StoredRun.CONFIG)
    return list_default_settings(settings) | settings


def read_finished(directory: Path) -> FinishedRun:
    """Read the directory of a finished run.

    Raises:
        DataError: it is not a run directory, the run has not finished, or a file in it is damaged.
        CheckpointError: the model file is damaged.
    """
    run = StoredRun(directory).require_finished()
    if run.record.get(IS_SCORING):
        raise DataError(f"{run} was stopped while its tables were replaced. Repeat the command that scored it again.")
    _, header = checkpoint.read(run.model_file)
    if not isinstance(header.get("model"), dict):
        raise CheckpointError(f"{run.model_file} is not a model file.")
    rows = read_scored_rows(run)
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


def describe_flaws(runs: Sequence[FinishedRun], flaws: Sequence[Flaw]) -> list[str]:
    """Return the notes on each of these flaws that any run has, as the first such run recorded it."""
    recorded = ChainMap(*(read_flaws(run.record) for run in runs))
    return [note for flaw in flaws for note in recorded.get(flaw, ())]


def _merge_records(training: Mapping[str, Any], evaluation: Mapping[str, Any]) -> dict[str, Any]:
    """Return the record of a training with the scores of a later evaluation, and with the notes of both."""
    # Flaws are warnings about a result's validity. Whether model-labelled masks were scored is decided anew.
    training_flaws = {flaw: notes for flaw, notes in read_flaws(training).items() if flaw != Flaw.MODEL_LABELLED}
    return {
        **training,
        **{key: evaluation.get(key, {}) for key in _SCORE_KEYS},
        "metrics": find_directions(evaluation["metrics"]),
        "flaws": training_flaws | read_flaws(evaluation),
        "notes": list(dict.fromkeys([*training.get("notes", ()), *evaluation["notes"]])),
        # The evaluation has used the current code of the metrics, so the hashes of their earlier code are dropped.
        "fingerprints": {**training.get("fingerprints", {}), "metrics": {}},
        VALIDATED_WITH: {"metric": read_validation_metric(training)},
    }


def _extract_scoring_settings(evaluation: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings in the record of an evaluation, by dotted key."""
    return {
        **{f"evaluate.{key}": value for key, value in evaluation["evaluate"].items()},
        "clip.overlap": evaluation["overlap"],
        "metrics": evaluation["metrics"],
    }
