"""Score the runs of a comparison on other data, such as those of another hospital."""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.recognition import SAME_IDS, NamesakesError
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import score_model
from medvid.evaluation.metric_choice import find_directions, metric_names
from medvid.evaluation.plan import check_other_data
from medvid.evaluation.staleness import CurrentData, Inputs, check_result, record_evaluation
from medvid.experiments.compare.grouping import check_comparable
from medvid.formatting import counted
from medvid.measuring.ventricle import left_ventricle
from medvid.reports.show import show_scored
from medvid.settings.parsing import as_word, parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import from_main
from medvid.system.hashes import hash_of
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import masks_of, without_masks

FOLDER = "test-data"


@dataclass(frozen=True)
class OtherData:
    """Data on which no run was trained, with the ``key=value`` words that ``evaluate`` needs for them."""

    place: str
    settings: Sequence[str]

    def check(self, info: ModelInfo) -> Index:
        """Return the cases, or refuse data on which this model cannot be scored."""
        return check_other_data(info, self.place, self.settings)

    def check_before_training(self, info: ModelInfo, training: ResolvedConfig) -> None:
        """Refuse data on which this model could not be scored once it has been trained with these settings."""
        with _advising_test_settings():
            check_other_data(info, self.place, self.settings, training)

    def score_all(self, runs: Sequence[FinishedRun], out: Path, say: Callable[[str], None]) -> dict[Path, Path]:
        """Return the folder of each run's evaluation. One with the same model files, data and settings is kept.

        A cross-validation is scored as the ensemble of its folds.
        """
        evaluations = {run.directory: self._score(run, out) for run in runs}
        if kept := sum(is_kept for _, is_kept in evaluations.values()):
            say(f"reusing  {kept} of {counted(len(runs), 'evaluation')} on the test data")
        return {directory: folder for directory, (folder, _) in evaluations.items()}

    def _score(self, run: FinishedRun, out: Path) -> tuple[Path, bool]:
        """Return the folder of a run's evaluation, and whether it was there before."""
        directory = run.directory
        steadiness = ["temporal-consistency"] if _outlines_ventricle(run.info) else []
        settings = [as_word("metrics", list(dict.fromkeys([*run.record["metrics"], *steadiness]))), *self.settings]
        name = name_evaluation(run, settings)
        index = self.check(run.info)
        data = CurrentData(index, without_masks(index.outputs))  # masks are compared by their files
        named = parse_overrides(settings)["metrics"]
        metrics = metric_names([named] if isinstance(named, str) else named, run.info.outputs, index.cases)
        inputs = Inputs(data=data, metrics=metrics, outputs=run.info.outputs)
        folder, is_kept = from_main(create_accelerator(), lambda: choose_folder(out / FOLDER / name, inputs))
        if not is_kept:
            with _advising_test_settings():
                score_model(directory, self.place, None, folder, settings, show_scored)
        return folder, is_kept


@contextmanager
def _advising_test_settings() -> Iterator[None]:
    """Spell the answers to a `NamesakesError` as ``compare`` takes them."""
    try:
        yield
    except NamesakesError as error:
        raise NamesakesError(str(error).replace(SAME_IDS, f"--test-setting {SAME_IDS}")) from error


def _outlines_ventricle(info: ModelInfo) -> bool:
    """Whether a model predicts masks of the left ventricle, for which alone temporal consistency is defined."""
    if (masks := masks_of(info.outputs)) is None:
        return False
    try:
        left_ventricle(masks)
    except ConfigError:
        return False
    return True


def name_evaluation(run: FinishedRun, settings: Sequence[str]) -> str:
    """Return the name of the folder in which these model files are evaluated with these settings."""
    directory = run.directory.resolve()
    model = (str(directory), *(training.stored.model_file.stat().st_mtime_ns for training in run.trainings))
    return f"{directory.parent.name}-{run.directory.name}-{hash_of([model, settings])[:8]}"


def choose_folder(usual: Path, inputs: Inputs) -> tuple[Path, bool]:
    """Return the first of ``usual``, ``usual-1``, … without scores of other inputs, and whether it is finished."""
    folders = (usual.with_name(f"{usual.name}-{number}") if number else usual for number in itertools.count())
    folder = next(folder for folder in folders if check_result(folder, inputs))
    is_finished = StoredRun(folder).finished
    if not is_finished:
        record_evaluation(folder, inputs)
    return folder, is_finished


def read_evaluations(
    groups: Mapping[str, Sequence[FinishedRun]], folders: Mapping[Path, Path]
) -> dict[str, list[FinishedRun]]:
    """Return the runs of each row as they were evaluated, given the folder of each run's evaluation."""
    evaluated = {name: [_read_evaluated(run, folders[run.directory]) for run in runs] for name, runs in groups.items()}
    check_comparable([run for runs in evaluated.values() for run in runs])
    return evaluated


def _read_evaluated(run: FinishedRun, folder: Path) -> FinishedRun:
    """Return a run with the cases and results of its evaluation in place of those of its own test."""
    evaluated = replace(run.trainings[0], info=run.info).read_evaluation(folder)
    record = evaluated.record
    results = {key: record[key] for key in ("dataset", "baselines", "flaws", "studies", "alarm_thresholds")}
    return replace(
        evaluated,
        record={**run.record, **results, "metrics": find_directions(record["metrics"]), "split": "test"},
        settings={**run.settings, "metrics": record["metrics"]},
        splits={**evaluated.splits, "test": list(evaluated.rows)},
    )
