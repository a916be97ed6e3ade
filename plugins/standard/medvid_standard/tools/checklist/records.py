"""Read a run together with the evaluations of its model: the evidence from which a reporting checklist is filled."""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from medvid.cohort.memory import CaseMemory
from medvid.evaluation.analysis.case_results import collect_case_results
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import FinishedRun, read_finished
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.results import MetricValue
from medvid.prediction.predictor import Predictor
from medvid.runs.records import read_identities
from medvid.runs.weights import hash_weights
from medvid.system.progress import Progress
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec

RESAMPLES = 1000  # of the bootstrap over patients


@dataclass(frozen=True)
class Evaluation:
    """The scores of a run's model on one set of cases: the run's own result, or that of a later evaluation.

    Attributes:
        name: its number and kind. It contains no path, since a path may name a person.
        as_run: the run, with the record and the per-case results of this evaluation in place of its own.
        is_external: whether it used other data than the run.
    """

    name: str
    as_run: FinishedRun
    is_external: bool = False

    @property
    def record(self) -> Mapping[str, Any]:
        """The record of the run or evaluation."""
        return self.as_run.record

    @property
    def dataset_record(self) -> Mapping[str, Any]:
        """The part of the record that describes the data set."""
        return self.as_run.data

    @property
    def scored_cases(self) -> Mapping[str, Mapping[str, str]]:
        """The row of ``cases.csv`` of each case that has a score, by case id."""
        return self.as_run.rows

    @functools.cached_property
    def metrics(self) -> dict[str, MetricValue]:
        """Every metric of every output, with its 95 % interval over patients, as ``compare`` computes it."""
        Progress().say(f"resampling the patients of {self.name}")
        outputs = self.as_run.info.outputs
        metrics = build_metrics(list(self.record["metrics"]), outputs)
        higher_is_better = {spec.name: spec.higher_is_better for spec in registry().specs(MetricSpec)}
        estimates = ModelScores(
            collect_case_results([self.as_run], metrics), metrics, higher_is_better, RESAMPLES
        ).estimate_values()
        # Keep the overall metrics and, with several outputs, those named ``metric/output``; drop all finer ones.
        output_names = {"", *(output.name for output in outputs if len(outputs) > 1)}
        return {name: value for name, value in estimates.items() if name.partition("/")[2] in output_names}


@dataclass(frozen=True)
class RunEvidence:
    """A run, and the results of its model: first the run's own, then those of evaluations."""

    run: FinishedRun
    evaluations: Sequence[Evaluation]

    @functools.cached_property
    def patients(self) -> dict[str, set[str]]:
        """The patients of each split; empty if the run did not record them."""
        stored = read_identities(self.run.stored)
        if not stored:
            return {}
        cases = CaseMemory.from_dict(stored).cases
        return {split: {cases[name].patient for name in ids if name in cases} for split, ids in self.run.splits.items()}


def read_evidence(directory: Path, extra_folders: Sequence[Path]) -> RunEvidence:
    """Read a run, the evaluations in its folder, and those in ``extra_folders``; log the name given to each.

    Raises:
        DataError: the run has not finished, or a named folder holds no evaluation of its weights.
    """
    run = read_finished(directory)
    progress = Progress()
    requested_folders = [folder.resolve() for folder in extra_folders]
    inner_folders = sorted(path.parent.resolve() for path in directory.glob(f"*/{StoredRun.SUMMARY}"))
    folders = dict.fromkeys([*inner_folders, *requested_folders])
    weights = hash_weights(Predictor.load(directory, device="cpu").model) if folders else ""
    evaluations = [Evaluation(f"the run ({run.record['split']} cases)", run)]
    for folder in folders:
        record = StoredRun(folder).evaluation_record
        if record.get("weights_hash") == weights:
            evaluations.append(_read_evaluation(run, folder, record, len(evaluations)))
            progress.say(f"read     {folder} as {evaluations[-1].name}")
        elif folder in requested_folders:
            raise DataError(f"{folder} records no evaluation of the weights of {directory}. Evaluate that run again.")
        else:
            progress.note(f"The folder {folder} is excluded: it records no evaluation of the run's final weights.")
    return RunEvidence(run, evaluations)


def _read_evaluation(run: FinishedRun, folder: Path, record: Mapping[str, Any], number: int) -> Evaluation:
    data = record["dataset"]
    kind = f"{data['name']}, {data['split']} cases{', calibrated' if record['model'].get('calibration') else ''}"
    return Evaluation(f"evaluation {number} ({kind})", run.read_evaluation(folder), is_external=not data["of_the_run"])
