"""Score the runs of a comparison on other data, such as those of another hospital."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.fingerprints import fingerprint
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import score_model
from medvid.evaluation.metric_choice import find_directions
from medvid.evaluation.plan import check_other_data
from medvid.experiments.compare.grouping import check_comparable
from medvid.reports.show import show_scored
from medvid.settings.parsing import as_word
from medvid.system.devices import create_accelerator
from medvid.system.folder import from_main
from medvid.system.hashes import hash_of
from medvid_core.data.cases import Index
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import masks_of

FOLDER = "test-data"


@dataclass(frozen=True)
class OtherData:
    """Data on which no run was trained, with the ``key=value`` words that ``evaluate`` needs for them."""

    place: str
    settings: Sequence[str]

    def check(self, info: ModelInfo) -> Index:
        """Return the cases, or refuse data on which this model cannot be scored."""
        return check_other_data(info, self.place, self.settings)

    def score(self, run: FinishedRun, out: Path) -> Path:
        """Return the folder of a run's evaluation. One with the same model files, data and settings is kept.

        A cross-validation is scored as the ensemble of its folds.
        """
        directory = run.directory
        steadiness = ["temporal-consistency"] if masks_of(run.info.outputs) else []
        settings = [as_word("metrics", list(dict.fromkeys([*run.record["metrics"], *steadiness]))), *self.settings]
        model = (str(directory.resolve()), *(each.stored.model_file.stat().st_mtime_ns for each in run.trainings))
        digest = hash_of([model, fingerprint(self.check(run.info)), settings])
        folder = out / FOLDER / f"{directory.resolve().parent.name}-{directory.name}-{digest[:8]}"
        if not from_main(create_accelerator(), lambda: StoredRun(folder).finished):
            score_model(directory, self.place, None, folder, settings, show_scored)
        return folder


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
