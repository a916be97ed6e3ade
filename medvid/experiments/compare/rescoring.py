"""Re-evaluate finished runs with additional metrics or other evaluation settings, without changing their folders.

``medvid-run compare runs/a runs/b metrics=[hd95] --out study`` evaluates each run that lacks ``hd95`` on its own test
cases again. The new scores go to a subfolder of ``study/scores/``, where a repeated command finds and reuses them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.fingerprints import fingerprint_test_annotations
from medvid.cohort.index import index_data
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import score_model
from medvid.evaluation.metric_choice import find_directions, resolve_metric_names
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.experiments.compare.external_test import choose_evaluation_folder, name_evaluation
from medvid.experiments.cv.joining import JoinedFolds, replace_folds
from medvid.own.specs import DISTRIBUTION, find_plugin_successor, get_registered_objects, is_custom_name
from medvid.reports.show import show_scored
from medvid.settings.composition import resolve_config
from medvid.settings.parsing import format_override, format_value, parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import broadcast_from_main
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_non_mask_outputs

FOLDER = "scores"
"""The subfolder of a comparison that holds these evaluations."""


@dataclass(frozen=True)
class Rescoring:
    """The re-evaluation of all runs of a comparison.

    Attributes:
        settings: ``key=value`` overrides of the metrics and the evaluation settings.
        out: the folder of the comparison.
        log: receives each line of progress.
    """

    settings: Sequence[str]
    out: Path
    log: Callable[[str], None]

    def apply(self, run: FinishedRun) -> FinishedRun:
        """Return a run or cross-validation scored with the overrides. Its original metrics are kept, and come first."""
        if not self.settings:
            return run
        trainings = [self._score(training) for training in run.training_runs]
        if not any(training.evaluation for training in trainings):
            return run
        return replace_folds(run, trainings) if isinstance(run, JoinedFolds) else trainings[0]

    def _score(self, run: FinishedRun) -> FinishedRun:
        """Evaluate one training run again, unless it has the requested scores or an earlier evaluation has them."""
        overrides = parse_overrides(self.settings)
        metric_setting = overrides.pop("metrics", ())
        metric_names = metric_setting if isinstance(metric_setting, list | tuple) else [metric_setting]
        requested_metrics = resolve_metric_names(metric_names, run.info.outputs)
        changed_settings = {
            key: value for key, value in overrides.items() if format_value(value) != format_value(run.settings[key])
        }
        missing_metrics = [name for name in requested_metrics if not _has_metric(run, name)]
        if not missing_metrics and not changed_settings:
            return run
        available_metrics = [
            name for name in run.metrics if not is_custom_name(name) or name in get_registered_objects("metric")
        ]
        metrics = [*available_metrics, *missing_metrics] or ["auto"]
        arguments = [format_override(key, value) for key, value in {"metrics": metrics, **changed_settings}.items()]
        split = str(run.record.get("split"))
        inputs = _list_evaluation_inputs(run, split, metrics)
        default_folder = self.out / FOLDER / name_evaluation(run, arguments)
        folder, is_reused = broadcast_from_main(
            create_accelerator(), lambda: choose_evaluation_folder(default_folder, inputs)
        )
        if is_reused:
            self.log(f"kept     the scores of {run.directory}: {folder}")
        else:
            self.log(f"scoring  {run.directory} again, for {', '.join([*missing_metrics, *changed_settings])}")
            score_model(run.directory, data=None, split=split, out=folder, settings=arguments, show=show_scored)
            create_accelerator().wait_for_everyone()  # the main process writes the tables
        return run.with_scores(folder)


def _has_metric(run: FinishedRun, name: str) -> bool:
    """Return whether a run was scored with a metric. `find_directions` gives the name under which it is stored."""
    return all(stored_name in run.metrics for stored_name in find_directions([name]))


def _list_evaluation_inputs(run: FinishedRun, split: str, metrics: Sequence[str]) -> ResultInputs:
    """Return the current cases of a run's split, its metrics and its outputs, which a stored evaluation must match."""
    resolved = _load_run_config(run)
    index = index_data(resolved)
    _require_same_annotations(run, index, resolved.outputs(index.outputs))
    case_ids = set(run.splits[split])
    index = replace(index, cases=tuple(case for case in index.cases if case.case_id in case_ids))
    data = CurrentData(index, list_non_mask_outputs(index.outputs))  # masks are compared by their files
    return ResultInputs(data=data, metrics=resolve_metric_names(metrics, run.info.outputs), outputs=run.info.outputs)


def _require_same_annotations(run: FinishedRun, index: Index, outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if the test annotations have changed, since other runs keep their scores on the old ones."""
    stored_fingerprint = run.data.get("test_annotations")
    test_ids = set(run.splits.get("test", ()))
    has_all_test_cases = test_ids <= {case.case_id for case in index.cases}
    if not stored_fingerprint or not has_all_test_cases:
        return
    if stored_fingerprint != fingerprint_test_annotations(index, outputs, test_ids):
        raise DataError(
            f"The annotations of the test cases of {run.directory} have changed, so its new scores cannot be compared "
            "with stored ones. Restore them, or score each run on its own with medvid-run evaluate."
        )


def _load_run_config(run: FinishedRun) -> ResolvedConfig:
    """Return the resolved config of a run.

    Raises:
        ConfigError: its network was defined in a user's script, whose code is not stored with the run.
    """
    if run.info.name.startswith(DISTRIBUTION) and not find_plugin_successor(run.info.name):
        raise ConfigError(
            f"{run.directory} must be scored again, but its network is code of your own. Repeat the cross_validate or "
            "compare that trained it with these metrics and settings, which trains nothing."
        )
    return resolve_config(registry(), config_file=run.stored.config_file, is_resumed=True)
