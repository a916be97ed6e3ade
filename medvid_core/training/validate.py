"""Score the validation cases during training, and keep the best weights.

The first of the run's metrics decides which weights are the best. They are written to the model file
``checkpoints/best.safetensors``. If nothing can decide, because there are no validation cases or none can be scored,
that file gets the latest weights instead, so that a run always ends with a model.
"""

import math
from collections.abc import Sequence

from torch import nn

from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import BaseScorer, CaseRow, score_cases
from medvid_core.models.saving import save_model
from medvid_core.runs.stored import StoredRun
from medvid_core.training.trainer import RunContext, Trainer


def score_and_record(
    context: RunContext, scorer: BaseScorer, model: nn.Module, cases: Sequence[Case], title: str
) -> list[CaseRow]:
    """Score cases under a progress bar with this ``title``, and record those that cannot be read."""
    with context.stop.waiting():
        rows = score_cases(
            model, cases, scorer, context.accelerator, lambda local_cases: context.progress.track(local_cases, title)
        )
    for line in scorer.list_problems(cases, rows):
        context.note(line)
    # Update the run's list of unreadable cases. One that training has excluded stays on it, even if it was read here.
    readable = {row["case_id"] for row in rows} - context.state.damaged.keys()
    context.run.add_damaged({row["case_id"]: row["problem"] for row in rows if "problem" in row}, readable)
    return rows


def validate(trainer: Trainer) -> None:
    """Score the validation cases, and save the weights if they are the best so far.

    ``state.validation_due`` is cleared only at the end, so that a resumed run repeats an interrupted validation.
    """
    network = trainer.strategy.gather_weights(trainer.scored_network)
    summary = _score_validation_cases(trainer, network)
    if summary is not None:
        _compare_with_best(trainer, network, summary)
    trainer.state.validation_due = False


def _score_validation_cases(trainer: Trainer, network: nn.Module) -> dict[str, float] | None:
    """Score and log the validation cases. If none can be scored, return None and fall back on the last weights."""
    state = trainer.state
    cases = trainer.validation_cases
    if not cases:
        save_best_weights(trainer, network)
        return None
    try:
        rows = score_and_record(trainer, trainer.scorer, network, cases, "validation")
        summary = trainer.scorer.summarise(rows)
    except DataError as error:  # training goes on, but no checkpoint can be selected
        has_best_weights = not math.isnan(state.best) and not trainer.keeps_last
        consequence = "those of earlier steps stay the best" if has_best_weights else "the last weights are kept"
        trainer.note(f"Validation is not possible, so {consequence}: {error}")
        if not has_best_weights:
            save_best_weights(trainer, network)
        return None
    trainer.run.log(kind="evaluation", split="val", step=state.step, **summary)
    trainer.observers.notify(
        "medvid_evaluated", run=trainer.run, step=state.step, final=False, rows=rows, summary=summary
    )
    return summary


def _compare_with_best(trainer: Trainer, network: nn.Module, summary: dict[str, float]) -> None:
    """Keep the weights if the first metric has improved; otherwise, count towards an early stop."""
    state = trainer.state
    metric = trainer.scorer.metrics[0]
    name = metric.name
    value = metric.criterion(summary)
    if math.isnan(value):
        consequence = "the last is kept" if math.isnan(state.best) else "the best so far is kept"
        trainer.note(
            f"The {name} of the validation cases is not defined, so it cannot choose a checkpoint: {consequence}. "
            "Choose another first metric (metrics=[…]), or more validation cases (split.val)."
        )
    has_improved = value > state.best if trainer.higher_is_better else value < state.best
    if has_improved or math.isnan(state.best) or trainer.keeps_last:
        state.best = value
        state.best_step = state.step
        state.without_improvement = 0
        save_best_weights(trainer, network)
    else:
        state.without_improvement += 1
    # The criterion differs from the reported metric if it has a penalty for cases on which the metric failed.
    penalty_text = " with failed cases" if abs(value - summary.get(name, math.nan)) > 0 else ""
    best_text = f"best {state.best:.4f} at step {state.best_step}"
    trainer.progress.say(f"step {state.step}: validation {name} {value:.4f}{penalty_text} ({best_text})", "detail")
    trainer.progress.show_score(name, value)


def save_best_weights(trainer: Trainer, network: nn.Module) -> None:
    """Store the network as the best so far."""
    if trainer.run.main:
        with trainer.stop.writing():
            save_model(network, trainer.run.directory / StoredRun.BEST, base=trainer.base)
