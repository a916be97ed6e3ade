"""What an evaluation needs before it can score: its plan and model, its scorer, and its preprocessed videos."""

from collections.abc import Sequence
from typing import NamedTuple

from torch import nn

from medvid.cohort.preparation import PreparedCases
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.plan import EvaluationPlan
from medvid.evaluation.prompting import load_prompt_module
from medvid.evaluation.reference_values.comparison import (
    PrecomputedMeasurements,
)
from medvid.evaluation.scorer import Scorer
from medvid.faults import describe_failures
from medvid.prediction.predictor import Predictor
from medvid.prediction.videos import plan_clips
from medvid.runs.flaws import Flaw
from medvid_core.data.cases import Case
from medvid_core.remarks import Note


class Evaluation(NamedTuple):
    """A plan, and the model that is scored by it.

    In a comparison with reference values, the model is a `PrecomputedMeasurements`, not a network.
    """

    plan: EvaluationPlan
    model: nn.Module

    @property
    def is_reference_comparison(self) -> bool:
        """Whether measurements are compared with reference values, in place of scoring the network's outputs."""
        return isinstance(self.model, PrecomputedMeasurements)


def prepare_scoring(plan: EvaluationPlan, predictor: Predictor) -> tuple[Scorer, Sequence[Case], PreparedCases]:
    """Build the scorer and preprocess the cases. Return the scorer, the usable cases and the preprocessing result."""
    config = plan.resolved.config
    info = plan.info
    progress = predictor.progress
    prompter = load_prompt_module(plan.resolved.model, config.evaluate)
    # The clip settings may differ from those of training.
    clip_config = info.clip_config(config.clip, frames=config.clip.frames, blend=config.clip.blend)
    clip_plan, preparation = plan_clips(info, clip_config, plan.cases, config.cache)
    metrics = build_metrics(plan.metrics, plan.outputs)
    scorer = Scorer(
        outputs=plan.outputs,
        metrics=metrics,
        clip_plan=clip_plan,
        device=predictor.device,
        settings=config.evaluate,
        prompter=prompter,
        on_progress=progress.frames,
        class_mapping=plan.class_mapping,
    )
    if preparation is None:
        return scorer, plan.cases, PreparedCases(cases={}, skipped={}, record={})
    prepared = preparation.prepare(plan.cases, config.cache, predictor.accelerator, progress)
    return scorer, prepared.select(plan.cases), prepared


def describe_preprocessing_failures(prepared: PreparedCases) -> list[Note]:
    """Return warnings about the videos that could not be preprocessed, and are therefore not scored."""
    return [
        Flaw.SKIPPED_CASES.make_warning(f"The evaluation excludes {line}")
        for line in describe_failures(prepared.skipped)
    ]
