"""Score the validation cases during training, and keep the best weights.

The first of the run's metrics decides which weights are the best. They are written to the model file
``checkpoints/best.safetensors``. If nothing can decide, because there are no validation cases or none can be scored,
that file gets the latest weights instead, so that a run always ends with a model. With ``trainer.keeps_last``, it
always gets the latest weights, and the scores are only reported.

Scoring gives one *row* for each case, and a *summary* of all rows::

    rows       [{"case_id": "a", "dice": 0.91}, {"case_id": "b", "problem": "…why it cannot be read…"}]
    summary    {"dice": 0.91}
"""

import math
from collections.abc import Sequence

from torch import nn

from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import BaseScorer, CaseRow, score_cases
from medvid_core.models.saving import save_model
from medvid_core.runs.stored import StoredRun
from medvid_core.training.trainer import RunContext, Trainer, TrainingState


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
    problem_by_case = {row["case_id"]: row["problem"] for row in rows if "problem" in row}
    # A case that training has excluded stays on the run's list of unreadable cases, even if it was read here.
    ids_to_clear = {row["case_id"] for row in rows} - context.state.damaged.keys()
    context.run.add_damaged(problem_by_case, readable=ids_to_clear)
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
        _continue_without_scores(trainer, network, error)
        return None
    trainer.run.log(kind="evaluation", split="val", step=state.step, **summary)
    trainer.observers.notify(
        "medvid_evaluated", run=trainer.run, step=state.step, final=False, rows=rows, summary=summary
    )
    return summary


def _continue_without_scores(trainer: Trainer, network: nn.Module, error: DataError) -> None:
    """Report a failed validation. Save the current weights, unless an earlier validation has selected others."""
    if _has_best_score(trainer.state) and not trainer.keeps_last:
        trainer.note(f"Validation is not possible, so those of earlier steps stay the best: {error}")
    else:
        trainer.note(f"Validation is not possible, so the last weights are kept: {error}")
        save_best_weights(trainer, network)


def _compare_with_best(trainer: Trainer, network: nn.Module, summary: dict[str, float]) -> None:
    """Keep the weights if the first metric has improved; otherwise, count towards an early stop."""
    state = trainer.state
    metric = trainer.scorer.metrics[0]
    score = metric.criterion(summary)  # the metric's value, with a penalty if it failed on some cases
    if math.isnan(score):
        consequence = "the best so far is kept" if _has_best_score(state) else "the last is kept"
        trainer.note(
            f"The {metric.name} of the validation cases is not defined, so it cannot choose a checkpoint: "
            f"{consequence}. Choose another first metric (metrics=[…]), or more validation cases (split.val)."
        )
    if _replaces_best(trainer, score):
        state.best = score
        state.best_step = state.step
        state.without_improvement = 0
        save_best_weights(trainer, network)
    else:
        state.without_improvement += 1
    _show_score(trainer, metric.name, score, unpenalised_score=summary.get(metric.name, math.nan))


def _has_best_score(state: TrainingState) -> bool:
    return not math.isnan(state.best)


def _replaces_best(trainer: Trainer, score: float) -> bool:
    """Return whether weights with this score replace the stored ones. A score of NaN beats no other."""
    if trainer.keeps_last or not _has_best_score(trainer.state):
        return True
    best = trainer.state.best
    return score > best if trainer.higher_is_better else score < best


def _show_score(trainer: Trainer, name: str, score: float, unpenalised_score: float) -> None:
    """Show a line such as ``step 200: validation dice 0.8912 (best 0.9034 at step 150)``."""
    state = trainer.state
    has_penalty = abs(score - unpenalised_score) > 0  # unlike !=, this is false if either is NaN
    penalty_text = " with failed cases" if has_penalty else ""
    best_text = f"best {state.best:.4f} at step {state.best_step}"
    trainer.progress.say(f"step {state.step}: validation {name} {score:.4f}{penalty_text} ({best_text})", "detail")
    trainer.progress.show_score(name, score)


def save_best_weights(trainer: Trainer, network: nn.Module) -> None:
    """Store the network as the best so far."""
    if trainer.run.main:
        with trainer.stop.writing():
            save_model(network, trainer.run.directory / StoredRun.BEST, base=trainer.base)
