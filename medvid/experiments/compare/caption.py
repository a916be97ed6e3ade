"""The caption of the table for a paper. Its readers do not know medvid, so it names no setting."""

from collections.abc import Iterable, Iterator

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.experiments.compare.compare import Comparison, Entry
from medvid.experiments.showing import say_once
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


def write_caption(comparison: Comparison) -> Iterator[str]:
    """Yield the sentences that a reader needs who has only the table."""
    run = comparison.first_run
    folds = comparison.folds
    tested = f"pooled over {counted(folds, 'fold')}" if folds else f"{run.record.get('split')} part"
    seeds = sorted({len(entry.runs) for entry in comparison.rows})
    repeated = "one seed" if seeds == [1] else f"mean ± standard deviation over {' or '.join(map(str, seeds))} seeds"
    yield f"{describe_cases(comparison)}, {tested}; {repeated}."
    yield "Brackets hold 95 % intervals over patients."
    if compared := sum(bool(entry.differences) for entry in comparison.rows):
        test = "a permutation test" + (" with Holm's correction" if compared > 1 else "")
        yield f"Differences from {comparison.reference} are paired by patient; p is from {test}."
    if topics := _name_topics(key for key in comparison.differing_settings if key not in _WITHOUT_EFFECT_ON_SCORES):
        yield f"The rows differ in {joined(topics)}."
    departures = {entry.name: _describe_departure(entry.trained) for entry in comparison.rows}
    yield from say_once(departures, "All rows")
    if cost := next((entry.cost for entry in comparison.rows if entry.cost), None):
        machine = f"{cost.device}, {counted(cost.threads, 'thread')}{', not idle' if cost.was_busy else ''}"
        yield f"Operations and speed are those of a whole video ({machine})."


def mark_departure(entry: Entry) -> str:
    """Return the label of a row, which says if the row is not what its model's paper describes."""
    if _is_short_run(entry.trained):
        return f"{entry.label} (short run)"
    return f"{entry.label} (modified)" if _describe_departure(entry.trained) else entry.label


def _is_short_run(run: FinishedRun) -> bool:
    return bool(run.record.get("method") and run.settings.get("train.short_run"))


def _describe_departure(run: FinishedRun) -> list[str]:
    """Return how a run departs from the paper of its model; nothing if it does not, or if there is no paper."""
    method = run.record.get("method")
    if not method:
        return ["a variant, not the published network"] if run.variant else []
    if not method["differences"]:
        return []
    differences = f"{counted(len(method['differences']), 'difference')} from the method of {method['source']}"
    return [f"a short run with a recipe of its own, and {differences}" if _is_short_run(run) else differences]


def _name_topics(settings: Iterable[str]) -> list[str]:
    """Return what some settings are about, each topic once."""
    sections = {setting.partition(".")[0] for setting in settings}
    topics = list(dict.fromkeys(topic for section, topic in _TOPICS.items() if section in sections))
    if sections - _TOPICS.keys():
        topics.append("other details of training" if topics else "details of training")
    return topics
