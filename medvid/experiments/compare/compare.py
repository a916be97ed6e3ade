"""Compare models on the same test cases: their results, and how certain these are.

Runs of one model that differ only in the seed share one row: every case counts with its mean over the seeds. A
cross-validation counts as one run that has tested the cases of all folds. Intervals and tests are over patients
(`medvid.statistics.intervals`); every model is compared with the first. A model that does not beat the trivial
baselines is marked as having no result.
"""

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.folds import Folds
from medvid.evaluation.alarms import own_alarms
from medvid.evaluation.analysis.contrast import Metrics, Scores, cases_of, common_metrics
from medvid.evaluation.analysis.finished import FinishedRun, describe_flaws
from medvid.evaluation.analysis.withheld import withheld_warnings
from medvid.evaluation.results import OF_THE_MODEL, Difference, Results, Row, is_better, read_baselines, read_results
from medvid.experiments.compare.cost import Cost
from medvid.experiments.compare.differing import find_differing_settings
from medvid.experiments.showing import say_once
from medvid.formatting import counted, metric_name, number
from medvid.runs.flaws import Flaw
from medvid.runs.records import read_omitted
from medvid.statistics.intervals import RESAMPLES
from medvid.statistics.permutation import holm
from medvid_core.remarks import Remark, make_remarks


@dataclass(frozen=True)
class Defeat:
    """A trivial baseline that a model does not beat in its own test, with their values in the first metric."""

    baseline: str
    metric: str
    of_model: float
    of_baseline: float

    def __str__(self) -> str:
        return (
            f"in its own test, its {metric_name(self.metric)} of {number(self.of_model)} does not beat the "
            f"{self.baseline} ({number(self.of_baseline)})"
        )


@dataclass(frozen=True, kw_only=True)
class Entry(Row):
    """A row of a comparison: a model, with one run for each seed.

    Attributes:
        name: of the row. Its `label` adds whether it has no result.
        runs: with the cases on which they are compared; in a cross-validation, those of all folds.
        trained: the first run, or its first fold, as it was trained, with its own test.
        directory: of the first run or cross-validation, as it was trained.
        defeat: why it has no result; None if it has one.
        cost: of the first run; None if it was not measured.
    """

    name: str
    runs: Sequence[FinishedRun]
    trained: FinishedRun
    directory: Path
    defeat: Defeat | None
    cost: Cost | None = None

    def find_run(self, case_id: str) -> Path:
        """Return the folder of the first seed's run, fold or evaluation that has tested a case."""
        return next(run.directory for run in self.runs[0].trainings if case_id in run.rows)


@dataclass(frozen=True, kw_only=True)
class Comparison(Results[Entry]):
    """The results of several models on the same cases, beside the baselines that ignore the video.

    Attributes:
        reference: the name of the row with which the others are compared: the first.
        differing_settings: each setting in which the rows differ, with its value by the name of the row.
        notes: what a reader should know.
        resamples: number of resamples for bootstrap and permutations.
    """

    reference: str
    differing_settings: Mapping[str, Mapping[str, str]]
    notes: Sequence[Remark] = ()
    resamples: int

    @property
    def first_run(self) -> FinishedRun:
        """A run that stands for all of them where the data are concerned."""
        return self.rows[0].runs[0]

    @property
    def folds(self) -> int:
        """The number of folds whose test cases are pooled; 0 for a single split, and for other data."""
        return len(self.first_run.trainings) if self.first_run.stored.kind == "cv" else 0


def compare(
    groups: Mapping[str, Sequence[FinishedRun]],
    resamples: int = RESAMPLES,
    say: Callable[[str], None] = lambda line: None,
    trained: Mapping[str, Sequence[FinishedRun]] | None = None,
) -> Comparison:
    """Return the values, intervals and tests of some rows.

    Args:
        groups: the runs of each row, by its name; see `read_groups`.
        resamples: number of resamples for bootstrap and permutations.
        say: shows a line of progress.
        trained: the same runs with their own tests, if ``groups`` holds their evaluations on other data.
    """
    trained = trained or groups
    runs = [run for group in groups.values() for run in group]
    metrics = common_metrics(runs)
    directions = {metric.name: runs[0].metrics[metric.name] for metric in metrics}
    scores = {name: Scores(cases_of(group, metrics), metrics, directions, resamples) for name, group in groups.items()}
    defeats = {name: _find_defeat(group) for name, group in trained.items()}
    reference = next(iter(groups))
    say("resampling the test cases")
    differences = _correct_p_values(
        {name: scores[name].estimate_differences(scores[reference]) for name in groups if name != reference}
    )
    entries = [
        Entry(
            label=f"{name} (no result)" if defeats[name] else name,
            values=scores[name].estimate_values(),
            differences=differences.get(name, {}),
            name=name,
            runs=group,
            trained=trained[name][0].trainings[0],
            directory=trained[name][0].directory,
            defeat=defeats[name],
        )
        for name, group in groups.items()
    ]
    found = Comparison(
        rows=entries,
        baselines={name: row for name, row in read_baselines(runs[0].record).items() if name not in OF_THE_MODEL},
        metrics=directions,
        outputs=runs[0].info.outputs,
        cases=len(runs[0].rows),
        patients=runs[0].patients,
        reference=reference,
        differing_settings=find_differing_settings(trained),
        resamples=resamples,
    )
    cautions = make_remarks("caution", _list_cautions(found, metrics))
    notes = [*_list_notes(runs, metrics), *_describe_folds(found, trained)]
    return replace(found, notes=[*cautions, *make_remarks("note", notes)])


def _correct_p_values(rows: Mapping[str, Mapping[str, Difference]]) -> dict[str, dict[str, Difference]]:
    """Return the differences of the rows, with each metric's p-values corrected for several rows."""

    def correct(row: str, name: str) -> Difference:
        p_values = {other: found[name].p_value for other, found in rows.items() if name in found}
        return replace(rows[row][name], p_holm=holm(p_values)[row])

    return {row: {name: correct(row, name) for name in found} for row, found in rows.items()}


def _find_defeat(group: Sequence[FinishedRun]) -> Defeat | None:
    """Return a trivial baseline that a model does not beat in its first metric, as the report of a run does."""
    first = read_results(group[0].record, group[0].metrics, group[0].info.outputs, ())
    name = first.headline
    results = [run.record.get("results", {}).get(name) for run in group]
    if None in results:
        return None
    result = statistics.fmean(results)
    for kind, baseline in first.baselines.items():
        is_trivial = kind not in OF_THE_MODEL or (kind == "untrained" and group[0].trainings[0].steps)
        value = baseline[name].value
        if is_trivial and baseline[name].is_defined and not is_better(result, value, first.is_higher_better(name)):
            return Defeat(baseline.label, name, result, value)
    return None


def _list_cautions(found: Comparison, metrics: Metrics) -> Iterator[str]:
    """Yield what may make the comparison deceive."""
    runs = [run for entry in found.rows for run in entry.runs]
    part = str(runs[0].record.get("split"))
    if part != "test":
        yield f"There were no test cases: these are the {part} cases, and the results are too optimistic."
    if any(len({run.rows[case_id].get("scored_frames") for run in runs}) > 1 for case_id in runs[0].rows):
        yield "The rows were not scored on the same frames. A frame that gives a model its prompt is not scored."
    yield from describe_flaws(runs, (Flaw.STRADDLING, Flaw.LEARNT_BEFORE, Flaw.MODEL_LABELLED, Flaw.SCRIBBLES))
    yield from describe_flaws(runs[:1], (Flaw.UNTESTED_CLASSES,))
    yield from say_once({entry.name: _list_doubts(found, entry, metrics, part) for entry in found.rows}, "All rows")


def _list_doubts(found: Comparison, entry: Entry, metrics: Metrics, part: str) -> Iterator[str]:
    if defeat := entry.defeat:
        rival = f"{defeat.baseline} ({metric_name(defeat.metric)} {number(defeat.of_baseline)})"
        yield f"no result: the {rival} is at least as good in the run's own test"
    elif (baseline := found.strongest_baseline) and (doubt := found.doubt_lead(entry, baseline)):
        yield f"{doubt} the {baseline.label} ({number(baseline[found.headline].value)})"
    for run in entry.runs:
        for fold in run.trainings:
            if remark := own_alarms(metrics, run.info.outputs, fold.record.get("alarm_thresholds") or {}, part):
                yield remark
        yield from withheld_warnings(run.rows.values())


def _describe_folds(found: Comparison, trained: Mapping[str, Sequence[FinishedRun]]) -> Iterator[str]:
    """Say what the rows stand for if they are cross-validations."""
    first = trained[found.reference][0].stored
    if first.kind != "cv":
        return
    division = Folds.read(first.folds_file)
    if not found.folds:
        yield "Each row is the ensemble of the models of its folds."
    else:
        count = f"{found.folds} of {len(division.test)}" if found.folds < len(division.test) else found.folds
        yield f"The test cases of {count} folds are pooled. The trivial baselines are means over these folds."
        if division.held_out:
            yield f"The separate test set of {counted(len(division.held_out), 'case')} is in no fold, and not scored."
    for name, group in trained.items():
        if grid := group[0].stored.record.get("grid"):
            yield f"{name}: its settings are the best of {len(grid)} on the validation cases."


def _list_training_cases(run: FinishedRun) -> frozenset[str]:
    return frozenset(run.splits.get("train", ())) - read_omitted(run.stored)


def _list_notes(runs: Sequence[FinishedRun], metrics: Metrics) -> Iterator[str]:
    if left_out := sorted({name for run in runs for name in run.metrics} - {metric.name for metric in metrics}):
        yield f"Left out, because not every run was scored with it: {', '.join(left_out)}."
    if learnt := max(run.record.get("dataset", {}).get("left_out_as_learnt", 0) for run in runs):
        yield f"{learnt} case(s) are not scored, as the models have learnt from them or from their patients."
    if studies := sum((each.record.get("studies") or {}).get("studies", 0) for each in runs[0].trainings):
        yield f"A case is a study: {len(runs[0].rows)} of {studies} were answered and scored."
    if len({tuple(map(_list_training_cases, run.trainings)) for run in runs}) > 1:
        yield "The runs were not trained on the same cases."
    versions_of_data = {(run.data.get("fingerprint"), run.data.get("recordings")) for run in runs}
    if len(versions_of_data) > len({run.data.get("fingerprint") for run in runs}):
        yield "Some recordings were damaged, repaired or replaced between the runs."
    versions = {str((run.record.get("versions") or {}).get("torch")) for run in runs}
    if len(versions) > 1:
        yield f"The runs were trained with different versions of PyTorch: {', '.join(sorted(versions))}."
