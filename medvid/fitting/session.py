"""The session of a training: what the steps of fitting, the reports and plugins get to know about a run."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import nn

from medvid.cohort.parts import Data
from medvid.cohort.training_clips import build_training_clips, plan_training_clips, restrict_mirroring
from medvid.evaluation.alarms import set_alarms
from medvid.evaluation.metric_choice import find_directions, metric_names
from medvid.evaluation.scorer import Scorer, without_further_metrics
from medvid.own.transforms import build_transform
from medvid.prediction.abilities import Abilities, find_abilities
from medvid.prediction.studies import merge_into_studies
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system.progress import Progress
from medvid_core.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem, RankBatches
from medvid_core.data.training_clips import TrainingClips
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.losses.base import Loss
from medvid_core.models.build import Base
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import Registry
from medvid_core.specs import MetricSpec
from medvid_core.training.trainer import RunContext
from medvid_core.training.validate import score_and_record
from medvid_core.weights import ImportReport


@dataclass(frozen=True, kw_only=True)
class Session(RunContext):
    """The settings, the data and the network of one training. Each process has a session of its own.

    The hook ``medvid_method`` receives it before the first step, and a layer's ``after_training`` after the last.

    Attributes:
        composed: the settings, where each came from, and the specs that they name. `config` is the settings alone.
        registry: the installed plugins.
        data: the cases (videos with their labels), under ``data.splits["train"]``, ``["val"]`` and ``["test"]``.
        training_cases: the training cases as the network reads them: harmonised, and thinned to ``clip.rate``.
        items: the clips of one epoch. Each names a training case and, unless that is random, its first frame.
        batches: which clips this process loads in each step, up to ``batches.last_step``.
        prepared: for the record, how whole videos were preprocessed before training.
        network: the PyTorch module as the plugin built it.
        info: what the network predicts and how its clips are made, as the model file will record it.
        clips: the `ClipPlan`, which says how the frames of a video become the network's input.
        average: the moving average of the network's weights; None unless ``train.ema`` is set.
        optimizer: the optimiser. Each parameter group has a factor on the learning rate, ``lr_scale``.
        loss: gives a count and a sum for each of its parts; see `medvid_core.training.step`.
        loss_module: holds the loss's parameters and buffers, which are trained and stored; None if it has none.
        scorer: the metrics and window settings with which whole videos are scored.
        backend: for the record, which kernels the network's layers chose and why; None if they have no choice.
        base: the file that holds the frozen weights, if model files store only the trained ones.
        begun: the report on importing the initial weights; None if none were imported.
    """

    progress: Progress
    composed: ResolvedConfig
    registry: Registry
    data: Data
    training_cases: Sequence[Case]
    items: Sequence[ClipItem]
    batches: RankBatches
    prepared: Mapping[str, Any]
    network: nn.Module
    info: ModelInfo
    clips: ClipPlan
    average: nn.Module | None
    optimizer: torch.optim.Optimizer
    loss: Loss
    loss_module: nn.Module | None
    scorer: Scorer
    backend: dict[str, Any] | None
    base: Base | None
    begun: ImportReport | None

    @property
    def config(self) -> RunConfig:
        """The settings. What users write as ``train.epochs`` is ``config.train.epochs``."""
        return self.composed.config

    @cached_property
    def abilities(self) -> Abilities:
        """What the network can do, found when first asked for."""
        return find_abilities(self.network)

    @property
    def scored_network(self) -> nn.Module:
        """The network that is validated and kept: the moving average if there is one."""
        return self.network if self.average is None else self.average

    @property
    def training_clip_plan(self) -> ClipPlan:
        """How training clips are made: as the network says, or else with cached features if the clips repeat."""
        return plan_training_clips(self.clips, self.network, self.config.augment)

    @property
    def reported_split(self) -> str:
        """The split that is scored at the end: ``test``, or ``val`` or ``train`` if there is nothing better."""
        return next(split for split in ("test", "val", "train") if self.data.splits[split])

    def build_dataset(self) -> TrainingClips:
        """Return the PyTorch data set of the training clips."""
        augment = restrict_mirroring(self.config.augment, self.info.outputs)
        transform = build_transform(augment.transform, self.info)
        plan = self.training_clip_plan
        return build_training_clips(self.training_cases, self.items, plan, augment, self.config.seed, transform)

    def list_cases_to_score(self, part: str, with_omitted: bool = False) -> list[Case]:
        """Return the cases of the split named ``part``, with one case for each study if its videos share an answer."""
        listed = self.data.splits[part] if with_omitted else self.data.list_used(part)
        cases = [case for case in listed if case.case_id not in self.data.absent]
        if self.data.drawn_only:
            cases = [case.drop_model_labels() for case in cases]
        return merge_into_studies(cases, self.info.pooling, self.data.index.cases)

    def higher_is_better(self, metric: str) -> bool:
        """Whether larger values of a metric are better. ``metric`` is its name in the settings or in the tables."""
        named = find_directions(metric_names(self.config.metrics, self.scorer.outputs))
        return named[metric] if metric in named else self.registry.get(MetricSpec, metric).higher_is_better


def score(
    session: Session,
    model: nn.Module,
    cases: Sequence[Case],
    what: str,
    alarms: Mapping[str, Mapping[str, float]] | None = None,
    final: bool = False,
) -> tuple[list[CaseRow], dict[str, float]]:
    """Score cases with alarm thresholds that were chosen on other cases; ``final``: with every metric."""
    scorer = session.scorer if final else without_further_metrics(session.scorer, session.config.metrics)
    rows = score_and_record(session, scorer, model, cases, what)
    if alarms:
        set_alarms(rows, alarms)
    return rows, scorer.summarise(rows)
