"""Score finished runs with the metrics that they lack, or with other settings. Their own folders stay as they are."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.fingerprints import fingerprint_test_annotations
from medvid.cohort.index import index_data
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import score_model
from medvid.evaluation.metric_choice import find_directions, metric_names
from medvid.evaluation.staleness import CurrentData, Inputs
from medvid.experiments.compare.elsewhere import choose_folder, name_evaluation
from medvid.experiments.cv.joining import JoinedFolds, replace_folds
from medvid.own.specs import DISTRIBUTION, find_successor, get_brought_names, is_own
from medvid.reports.show import show_scored
from medvid.settings.composition import compose
from medvid.settings.parsing import as_word, format_value, parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import from_main
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec
from medvid_core.tasks import without_masks

FOLDER = "scores"


@dataclass(frozen=True)
class Rescoring:
    """The ``key=value`` words of scoring for all runs, and the folder of their comparison."""

    settings: Sequence[str]
    out: Path
    say: Callable[[str], None]

    def apply(self, run: FinishedRun) -> FinishedRun:
        """Return a run or a cross-validation that is scored as asked. It keeps its own metrics, which come first."""
        if not self.settings:
            return run
        trainings = [self._score(training) for training in run.trainings]
        if not any(training.evaluation for training in trainings):
            return run
        return replace_folds(run, trainings) if isinstance(run, JoinedFolds) else trainings[0]

    def _score(self, run: FinishedRun) -> FinishedRun:
        asked = parse_overrides(self.settings)
        named = asked.pop("metrics", ())
        given = metric_names(named if isinstance(named, list | tuple) else [named], run.info.outputs)
        changed = {key: value for key, value in asked.items() if format_value(value) != format_value(run.settings[key])}
        lacking = [name for name in given if not find_directions([name]).keys() <= run.metrics.keys()]
        if not lacking and not changed:
            return run
        at_hand = [name for name in run.metrics if not is_own(name) or name in get_brought_names("metric")]
        metrics = [*at_hand, *lacking] or ["auto"]
        words = [as_word(key, value) for key, value in {"metrics": metrics, **changed}.items()]
        part = str(run.record.get("split"))
        composed = _compose_run(run)
        index = index_data(composed)
        _require_same_annotations(run, index, composed.outputs(index.outputs))
        tested = set(run.splits[part])
        index = replace(index, cases=tuple(case for case in index.cases if case.case_id in tested))
        data = CurrentData(index, without_masks(index.outputs))  # masks are compared by their files
        inputs = Inputs(data=data, metrics=metric_names(metrics, run.info.outputs), outputs=run.info.outputs)
        usual = self.out / FOLDER / name_evaluation(run, words)
        folder, is_kept = from_main(create_accelerator(), lambda: choose_folder(usual, inputs))
        if is_kept:
            self.say(f"kept     the scores of {run.directory}: {folder}")
        else:
            self.say(f"scoring  {run.directory} again, for {', '.join([*lacking, *changed])}")
            score_model(run.directory, None, part, folder, words, show_scored)
            create_accelerator().wait_for_everyone()  # the main process writes the tables
        return run.with_scores(folder)


def _require_same_annotations(run: FinishedRun, index: Index, outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if a run's test cases were edited: the runs that lack no metric keep the earlier scores."""
    recorded = run.data.get("test_annotations")
    tested = set(run.splits.get("test", ()))
    is_complete = tested <= {case.case_id for case in index.cases}
    if recorded and is_complete and recorded != fingerprint_test_annotations(index, outputs, tested):
        raise DataError(
            f"The annotations of the test cases of {run.directory} have changed, so its new scores cannot be compared "
            "with stored ones. Restore them, or score each run on its own with medvid-run evaluate."
        )


def _compose_run(run: FinishedRun) -> ResolvedConfig:
    """Return the settings of a run. ConfigError: its network is a program's, which a finished run does not bring."""
    if run.info.name.startswith(DISTRIBUTION) and not find_successor(run.info.name):
        raise ConfigError(
            f"{run.directory} must be scored again, but its network is code of your own. Repeat the cross_validate or "
            "compare that trained it with these metrics and settings, which trains nothing."
        )
    return compose(registry(), config_file=run.stored.config_file, is_resumed=True)
