"""External validation: evaluate the runs of a comparison on another data set, such as that of another hospital."""

import itertools
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.audience import take_settings_with
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import score_model
from medvid.evaluation.metric_choice import find_directions, resolve_metric_names
from medvid.evaluation.plan import check_other_data
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.evaluations import record_evaluation
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.experiments.compare.checks import check_comparable
from medvid.formatting import counted
from medvid.measuring.ventricle import find_left_ventricle_class
from medvid.reports.show import show_scored
from medvid.settings.parsing import format_override, parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import broadcast_from_main
from medvid.system.hashes import hash_value
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output, list_non_mask_outputs

FOLDER = "test-data"
"""The subfolder of a comparison that holds the external evaluations and their tables."""


@dataclass(frozen=True)
class ExternalTestData:
    """An external test set: its path or name, and the ``key=value`` overrides that ``evaluate`` needs for it."""

    location: str
    settings: Sequence[str]

    def check(self, info: ModelInfo) -> Index:
        """Return the index of the test set. Raises an error if this model cannot be evaluated on it."""
        return check_other_data(info, self.location, self.settings)

    def check_before_training(self, info: ModelInfo, training: ResolvedConfig) -> None:
        """Raise an error if a model trained with the config ``training`` could not be evaluated on this test set."""
        with _suggest_test_setting():
            check_other_data(info, self.location, self.settings, training)

    def score_all(self, runs: Sequence[FinishedRun], out: Path, log: Callable[[str], None]) -> dict[Path, Path]:
        """Evaluate every run, and return the evaluation folders by run folder.

        An existing evaluation with the same model files, data and settings is reused.

        A cross-validation is scored as the ensemble of its folds.
        """
        evaluations = {run.directory: self._score(run, out) for run in runs}
        if num_reused := sum(is_reused for _, is_reused in evaluations.values()):
            log(f"reusing  {num_reused} of {counted(len(runs), 'evaluation')} on the test data")
        return {directory: folder for directory, (folder, _) in evaluations.items()}

    def _score(self, run: FinishedRun, out: Path) -> tuple[Path, bool]:
        """Return the folder of a run's evaluation, and whether it was there before."""
        consistency_metrics = ["temporal-consistency"] if _segments_left_ventricle(run.info) else []
        default_metrics = list(dict.fromkeys([*run.record["metrics"], *consistency_metrics]))
        settings = [format_override("metrics", default_metrics), *self.settings]  # the user's metrics take precedence
        folder_name = name_evaluation(run, settings)
        index = self.check(run.info)
        data = CurrentData(index, list_non_mask_outputs(index.outputs))  # masks are compared by their files
        metric_setting = parse_overrides(settings)["metrics"]
        metric_names = [metric_setting] if isinstance(metric_setting, str) else metric_setting
        metrics = resolve_metric_names(metric_names, run.info.outputs, index.cases)
        inputs = ResultInputs(data=data, metrics=metrics, outputs=run.info.outputs)
        folder, is_reused = broadcast_from_main(
            create_accelerator(), lambda: choose_evaluation_folder(out / FOLDER / folder_name, inputs)
        )
        if not is_reused:
            with _suggest_test_setting():
                score_model(run.directory, self.location, split=None, out=folder, settings=settings, show=show_scored)
        return folder, is_reused


def _suggest_test_setting() -> AbstractContextManager[None]:
    """Make the advice of a `NamesakesError` use ``--test-setting``, which is how ``compare`` takes that setting."""
    return take_settings_with("--test-setting")


def _segments_left_ventricle(info: ModelInfo) -> bool:
    """Return whether a model segments the left ventricle. Temporal consistency is defined only for that structure."""
    if (masks := find_mask_output(info.outputs)) is None:
        return False
    try:
        find_left_ventricle_class(masks)
    except ConfigError:
        return False
    return True


def name_evaluation(run: FinishedRun, settings: Sequence[str]) -> str:
    """Return the folder name for evaluating these model files with these settings, such as ``unet-seed0-1a2b3c4d``."""
    directory = run.directory.resolve()
    model_version = (str(directory), *(training.stored.model_file.stat().st_mtime_ns for training in run.training_runs))
    return f"{directory.parent.name}-{run.directory.name}-{hash_value([model_version, settings])[:8]}"


def choose_evaluation_folder(default_folder: Path, inputs: ResultInputs) -> tuple[Path, bool]:
    """Return the folder for an evaluation of ``inputs``, and whether it already holds the finished evaluation.

    It is the first of ``default_folder``, ``default_folder-1``, … that holds no results for different inputs.
    """
    folders = (
        default_folder.with_name(f"{default_folder.name}-{number}") if number else default_folder
        for number in itertools.count()
    )
    folder = next(folder for folder in folders if check_result(folder, inputs))
    is_finished = StoredRun(folder).finished
    if not is_finished:
        record_evaluation(folder, inputs)
    return folder, is_finished


def read_evaluations(
    runs_by_row: Mapping[str, Sequence[FinishedRun]], folders: Mapping[Path, Path]
) -> dict[str, list[FinishedRun]]:
    """Return the runs of each row as they were evaluated, given the folder of each run's evaluation."""
    evaluated = {
        name: [_read_evaluated(run, folders[run.directory]) for run in runs] for name, runs in runs_by_row.items()
    }
    check_comparable([run for runs in evaluated.values() for run in runs])
    return evaluated


def _read_evaluated(run: FinishedRun, folder: Path) -> FinishedRun:
    """Return a run with the cases and results of its evaluation in place of those of its own test."""
    evaluated = replace(run.training_runs[0], info=run.info).read_evaluation(folder)
    record = evaluated.record
    results = {key: record[key] for key in ("dataset", "baselines", "flaws", "studies", "alarm_thresholds")}
    return replace(
        evaluated,
        record={**run.record, **results, "metrics": find_directions(record["metrics"]), "split": "test"},
        settings={**run.settings, "metrics": record["metrics"]},
        splits={**evaluated.splits, "test": list(evaluated.rows)},
    )
