"""Read a run together with the evaluations of its model."""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from medvid.cohort.memory import Memory
from medvid.evaluation.analysis.contrast import Scores, cases_of
from medvid.evaluation.analysis.finished import FinishedRun, read_finished
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.results import Value
from medvid.prediction.predictor import Predictor
from medvid.runs.records import read_identities
from medvid.runs.weights import weights_hash
from medvid.system.progress import Progress
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec

RESAMPLES = 1000


@dataclass(frozen=True)
class Scoring:
    """The result of the run itself, or of one evaluation.

    Attributes:
        name: its number and kind; no path, which may name a person.
        tables: its record and cases.
        other: whether its data are not the run's.
    """

    name: str
    tables: FinishedRun
    other: bool = False

    @property
    def record(self) -> Mapping[str, Any]:
        """The record of the run or evaluation."""
        return self.tables.record

    @functools.cached_property
    def values(self) -> dict[str, Value]:
        """Every metric of every output, with its 95 % interval over patients, as ``compare`` computes it."""
        Progress().say(f"resampling the patients of {self.name}")
        outputs = self.tables.info.outputs
        metrics = build_metrics(list(self.record["metrics"]), outputs)
        higher = {spec.name: spec.higher_is_better for spec in registry().specs(MetricSpec)}
        found = Scores(cases_of([self.tables], metrics), metrics, higher, RESAMPLES).estimate_values()
        wanted = {"", *(output.name for output in outputs if len(outputs) > 1)}
        return {name: value for name, value in found.items() if name.partition("/")[2] in wanted}


@dataclass(frozen=True)
class Records:
    """A run, and the results of its model: first the run's own, then those of evaluations."""

    run: FinishedRun
    scorings: Sequence[Scoring]

    @functools.cached_property
    def patients(self) -> dict[str, set[str]]:
        """The patients of each part; empty if the run does not remember them."""
        stored = read_identities(self.run.stored)
        if not stored:
            return {}
        cases = Memory.from_dict(stored).cases
        return {part: {cases[name].patient for name in ids if name in cases} for part, ids in self.run.splits.items()}


def read_records(directory: Path, elsewhere: Sequence[Path]) -> Records:
    """Read a run, the evaluations in its folder, and those ``elsewhere``; say which is which.

    Raises:
        DataError: the run has not finished, or a named folder holds no evaluation of its weights.
    """
    run, progress = read_finished(directory), Progress()
    named = [folder.resolve() for folder in elsewhere]
    folders = dict.fromkeys(
        [*sorted(path.parent.resolve() for path in directory.glob(f"*/{StoredRun.SUMMARY}")), *named]
    )
    weights = weights_hash(Predictor.load(directory, device="cpu").model) if folders else ""
    scorings = [Scoring(f"the run ({run.record['split']} cases)", run)]
    for folder in folders:
        record = StoredRun(folder).evaluation_record
        if record.get("weights_hash") == weights:
            scorings.append(_evaluation(run, folder, record, len(scorings)))
            progress.say(f"read     {folder} as {scorings[-1].name}")
        elif folder in named:
            raise DataError(f"{folder} records no evaluation of the weights of {directory}. Evaluate that run again.")
        else:
            progress.note(f"left out {folder}: it records no evaluation of the run's final weights")
    return Records(run, scorings)


def _evaluation(run: FinishedRun, folder: Path, record: Mapping[str, Any], number: int) -> Scoring:
    data = record["dataset"]
    kind = f"{data['name']}, {data['split']} cases{', calibrated' if record['model'].get('calibration') else ''}"
    return Scoring(f"evaluation {number} ({kind})", run.read_evaluation(folder), other=not data["of_the_run"])
