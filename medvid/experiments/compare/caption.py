"""The caption of the summary table, written for a paper: its readers do not know medvid, so it names no setting."""

from collections.abc import Iterable, Iterator

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.experiments.presentation import merge_row_phrases
from medvid.formatting import counted, joined
from medvid.reports.result_tables import describe_cases

_TOPICS = {
    "model": "network",
    "initial weights": "initial weights",
    "steps": "number of training steps",
    "seeds": "seeds",
    "preprocess": "preprocessing",
    "clip": "input clips",
    "augment": "augmentation",
    "loss": "loss",
    "optimizer": "optimiser",
    "schedule": "learning rate schedule",
    "evaluate": "scoring",
    "metrics": "scoring",
}
"""What each section of the settings is called in a paper, in the order of the caption."""

_WITHOUT_EFFECT_ON_SCORES = (
    *("evaluate.frames_alone", "evaluate.changed_cases", "evaluate.overlays"),
    *("evaluate.prevalence", "evaluate.consecutive", "evaluate.batch_size"),
)
"""Settings that only add diagnostics to a report, or divide the work. The caption leaves them out."""


def list_caption_sentences(comparison: ComparisonResults) -> Iterator[str]:
    """Yield the sentences that make the table self-contained: data, statistics, deviations and hardware."""
    run = comparison.first_run
    num_folds = comparison.folds
    test_set = f"pooled over {counted(num_folds, 'fold')}" if num_folds else f"{run.record.get('split')} split"
    seed_counts = sorted({len(row.runs) for row in comparison.rows})
    if seed_counts == [1]:
        repetitions = "one seed"
    else:
        repetitions = f"mean ± standard deviation over {' or '.join(map(str, seed_counts))} seeds"
    yield f"{describe_cases(comparison)}, {test_set}; {repetitions}."
    yield "Brackets hold 95 % intervals over patients."
    if num_compared := sum(bool(row.differences) for row in comparison.rows):
        test = "a permutation test" + (" with Holm's correction" if num_compared > 1 else "")
        yield f"Differences from {comparison.reference} are paired by patient; p is from {test}."
    if topics := _name_topics(key for key in comparison.differing_settings if key not in _WITHOUT_EFFECT_ON_SCORES):
        yield f"The rows differ in {joined(topics)}."
    deviations = {row.name: _describe_deviation(row.trained) for row in comparison.rows}
    yield from merge_row_phrases(deviations, "All rows")
    if cost := next((row.cost for row in comparison.rows if row.cost), None):
        machine = f"{cost.device}, {counted(cost.threads, 'thread')}{', not idle' if cost.was_busy else ''}"
        yield f"Operations and speed are those of a whole video ({machine})."


def format_paper_label(row: ComparisonRow) -> str:
    """Return the label of a row, with a suffix if its training deviates from the published method."""
    if _is_short_run(row.trained):
        return f"{row.label} (short run)"
    return f"{row.label} (modified)" if _describe_deviation(row.trained) else row.label


def _is_short_run(run: FinishedRun) -> bool:
    return bool(run.record.get("method") and run.settings.get("train.short_run"))


def _describe_deviation(run: FinishedRun) -> list[str]:
    """Describe how a run deviates from the published method of its model, in a list of at most one phrase."""
    method = run.record.get("method")
    if not method:
        return ["a variant, not the published network"] if run.variant else []
    if not method["differences"]:
        return []
    differences = f"{counted(len(method['differences']), 'difference')} from the method of {method['source']}"
    return [f"a short run with a recipe of its own, and {differences}" if _is_short_run(run) else differences]


def _name_topics(settings: Iterable[str]) -> list[str]:
    """Return the distinct topics (see `_TOPICS`) to which these setting keys belong."""
    sections = {setting.partition(".")[0] for setting in settings}
    topics = list(dict.fromkeys(topic for section, topic in _TOPICS.items() if section in sections))
    if sections - _TOPICS.keys():
        topics.append("other details of training" if topics else "details of training")
    return topics
