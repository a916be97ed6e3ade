"""`Session`: the settings, data and network of a training run, as post-training fits, reports and plugins see them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import nn

from medvid.cohort.split_data import SplitData
from medvid.cohort.training_clips import build_training_clips, plan_training_clips, restrict_mirroring
from medvid.evaluation.alarms import set_alarm_thresholds
from medvid.evaluation.metric_choice import find_directions, resolve_metric_names
from medvid.evaluation.scorer import Scorer, drop_extra_metrics
from medvid.own.transforms import build_transform
from medvid.prediction.capabilities import Capabilities, detect_capabilities
from medvid.prediction.studies import merge_into_studies
from medvid.settings.origins import Origin
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system.clocks import Clock
from medvid.system.progress import Progress
from medvid.system.signals.stop_request import StopRequest
from medvid_core.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem, RankBatchSampler
from medvid_core.data.training_clips import TrainingClips
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.losses.base import Loss
from medvid_core.models.info import ModelInfo
from medvid_core.models.saving import FrozenWeightsFile
from medvid_core.plugins import Registry
from medvid_core.specs import MetricSpec
from medvid_core.training.trainer import RunContext
from medvid_core.training.validate import score_and_record
from medvid_core.weights import ImportReport


@dataclass(frozen=True, kw_only=True)
class FittingOptions:
    """The choices about post-training fits that a run makes when it begins, and keeps when it is resumed.

    Attributes:
        earlier_lesions: the `ModelInfo.lesions` of the model that is fine-tuned, whose threshold may be kept.
        must_refit: whether the fits of the initial weights are repeated, even if the run takes no step.
        keeps_last: whether the last weights are kept, because a fit needs validation cases that have selected none.
    """

    earlier_lesions: Mapping[str, float]
    must_refit: bool
    keeps_last: bool

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> FittingOptions:
        """Read them from the record of a run."""
        return cls(
            earlier_lesions=record.get("earlier_lesions", {}),
            must_refit=record.get("fits_anew", False),
            keeps_last=record.get("keeps_last", False),
        )

    def to_record(self) -> dict[str, Any]:
        """Return the entries of a run's record, which lists only the options that are set."""
        entries = {"earlier_lesions": self.earlier_lesions, "fits_anew": self.must_refit, "keeps_last": self.keeps_last}
        return {key: value for key, value in entries.items() if value}


@dataclass(kw_only=True)
class FittingState:
    """What a run finds out on its way, and needs after training. All copies of a session share one such object.

    Attributes:
        initial_hashes: a hash of each child module's initial weights, if the network freezes them in phases.
        has_fitted_probe: whether this run has fitted a linear probe, now or before it was resumed.
    """

    initial_hashes: Mapping[str, str] = field(default_factory=dict)
    has_fitted_probe: bool = False

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> FittingState:
        """Read it from the record of a run that is resumed."""
        return cls(initial_hashes=record.get("frozen_parts", {}), has_fitted_probe="motion_shares" in record)


@dataclass(frozen=True, kw_only=True)
class Learner:
    """The network with its loss, optimiser and scorer: the fields of a `Session` that need no preprocessed videos."""

    network: nn.Module
    info: ModelInfo
    clips: ClipPlan
    average: nn.Module | None
    optimizer: torch.optim.Optimizer
    loss: Loss
    loss_module: nn.Module | None
    scorer: Scorer
    backend: dict[str, Any] | None
    base: FrozenWeightsFile | None
    import_report: ImportReport | None


@dataclass(frozen=True, kw_only=True)
class Session(RunContext, Learner):
    """The settings, the data and the network of one training. Each process has a session of its own.

    The hook ``medvid_method`` receives it before the first step, and a layer's ``after_training`` after the last.

    Attributes:
        clock: measures the time since the run's set-up began.
        is_resumed: whether the run has begun earlier, and is now continued or scored again.
        weights_source: the importer of the initial weights, ``composed.weights_file``; None for a model file of medvid.
        composed: the settings, the origin of each, and the plugin specs that they name. `config` is the settings alone.
        initial_origins: the origin of each setting when the run began. A resumed run reads its settings from a file.
        registry: the installed plugins.
        data: the cases (videos with their labels), under ``data.splits["train"]``, ``["val"]`` and ``["test"]``.
        training_cases: the training cases as the network reads them: harmonised, and subsampled to ``clip.rate``.
        items: the clips of one epoch. Each names a training case and, unless that is random, its first frame.
        batches: the batch sampler: which clips this process loads in each step, up to ``batches.last_step``.
        prepared: how whole videos were preprocessed before training, for the run's record.
        fitting: which post-training fits are repeated or inherited, and whether the last weights are kept.
        fitting_state: what the run has found out so far that the fits and the untrained baseline need.
        network: the PyTorch module as the plugin built it.
        info: what the network predicts and how its clips are made, as the model file will record it.
        clips: the `ClipPlan`, which defines how the frames of a video become the network's input.
        average: the exponential moving average of the network's weights; None unless ``train.ema`` is set.
        optimizer: the optimiser. Each parameter group has a factor on the learning rate, ``lr_scale``.
        loss: returns a count and a sum for each of its terms; see `medvid_core.training.step`.
        loss_module: holds the loss's parameters and buffers, which are trained and stored; None if it has none.
        scorer: the metrics and sliding-window settings with which whole videos are scored.
        backend: which kernels the network's layers use and why, for the run's record; None if they have no choice.
        base: the file that holds the frozen weights, if model files store only the trained ones.
        import_report: the report on importing the initial weights; None if none were imported.
    """

    progress: Progress
    stop: StopRequest
    clock: Clock
    is_resumed: bool
    weights_source: str | None
    composed: ResolvedConfig
    initial_origins: Mapping[str, Origin]
    registry: Registry
    data: SplitData
    training_cases: Sequence[Case]
    items: Sequence[ClipItem]
    batches: RankBatchSampler
    prepared: Mapping[str, Any]
    fitting: FittingOptions
    fitting_state: FittingState

    @property
    def config(self) -> RunConfig:
        """The settings. What users write as ``train.epochs`` is ``config.train.epochs``."""
        return self.composed.config

    @cached_property
    def abilities(self) -> Capabilities:
        """The optional capabilities of the network, detected on first access."""
        return detect_capabilities(self.network)

    @property
    def scored_network(self) -> nn.Module:
        """The network that is validated and kept: the moving average if there is one."""
        return self.network if self.average is None else self.average

    @property
    def training_clip_plan(self) -> ClipPlan:
        """How training clips are made: as the network requires, or else with cached features if the clips repeat."""
        return plan_training_clips(self.clips, self.network, self.config.augment)

    @property
    def reported_split(self) -> str:
        """The split that is scored at the end: the first of ``test``, ``val`` and ``train`` that has cases."""
        return next(split for split in ("test", "val", "train") if self.data.splits[split])

    def build_dataset(self) -> TrainingClips:
        """Return the PyTorch data set of the training clips."""
        augment = restrict_mirroring(self.config.augment, self.info.outputs)
        transform = build_transform(augment.transform, self.info)
        plan = self.training_clip_plan
        return build_training_clips(self.training_cases, self.items, plan, augment, self.config.seed, transform)

    def list_cases_to_score(self, split: str, with_omitted: bool = False) -> list[Case]:
        """Return the cases of a split. Videos that are pooled into one prediction per study are merged into a case."""
        split_cases = self.data.splits[split] if with_omitted else self.data.list_used(split)
        cases = [case for case in split_cases if case.case_id not in self.data.missing_clip_counts]
        if self.data.scores_manual_only:
            cases = [case.drop_model_labels() for case in cases]
        return merge_into_studies(cases, self.info.pooling, self.data.index.cases)

    def higher_is_better(self, metric: str) -> bool:
        """Return whether larger values of a metric are better. ``metric`` is its name in the settings or the tables."""
        directions = find_directions(resolve_metric_names(self.config.metrics, self.scorer.outputs))
        return directions[metric] if metric in directions else self.registry.get(MetricSpec, metric).higher_is_better


def score_and_summarise(
    session: Session,
    model: nn.Module,
    cases: Sequence[Case],
    description: str,
    alarms: Mapping[str, Mapping[str, float]] | None = None,
    final: bool = False,
) -> tuple[list[CaseRow], dict[str, float]]:
    """Score a model on cases; return a row of scores for each case, and their summary.

    Args:
        session: provides the scorer. Cases that cannot be read are noted in its run's record.
        model: the trained network or a baseline.
        cases: the cases to score.
        description: the label of the progress bar, such as "test cases".
        alarms: alarm thresholds that were chosen on other cases.
        final: compute every metric, including those that validation skips.
    """
    scorer = session.scorer if final else drop_extra_metrics(session.scorer, session.config.metrics)
    rows = score_and_record(session, scorer, model, cases, description)
    if alarms:
        set_alarm_thresholds(rows, alarms)
    return rows, scorer.summarise(rows)
