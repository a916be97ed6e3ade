"""What a run starts from, what it works with, and how its processes train one network together."""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import DistributedDataParallelKwargs
from torch import Tensor, distributed, nn

from medvid_core.config.resolved import Composed
from medvid_core.data.cases import Case
from medvid_core.data.loader import Augmentation, ClipPlan
from medvid_core.data.parts import Data
from medvid_core.data.sampling import ClipItem, RankBatches, limited, steps_per_epoch
from medvid_core.data.training_clips import TrainingClips
from medvid_core.evaluation.scoring import Scorer, metric_names
from medvid_core.inference.pooling import as_studies
from medvid_core.losses.base import Loss
from medvid_core.models.build import Base
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import Observers, Registry
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import Accelerator
from medvid_core.runtime.progress import Progress
from medvid_core.runtime.stopping import StopRequest
from medvid_core.specs import MetricSpec
from medvid_core.training import checkpoint
from medvid_core.weights import ImportReport


@dataclass
class State:
    """The plain values of a training checkpoint.

    Attributes:
        damaged: ids of training cases that could not be read → the reason; they are left out from then on.
        validation_due: whether the run was stopped between this step and the end of its validation.
    """

    step: int = 0
    best: float = math.nan
    best_step: int = 0
    without_improvement: int = 0
    seconds: float = 0.0
    scaler: dict[str, Any] = field(default_factory=dict)
    damaged: dict[str, str] = field(default_factory=dict)
    validation_due: bool = False


@dataclass
class Session:
    """Everything the loop works with; ``model`` is the ``network`` as the ``strategy`` wrapped it for training."""

    composed: Composed
    registry: Registry
    accelerator: Accelerator
    run: Run
    data: Data
    items: Sequence[ClipItem]
    network: nn.Module
    info: ModelInfo
    clips: ClipPlan
    average: nn.Module | None
    optimizer: torch.optim.Optimizer
    loss: Loss
    scorer: Scorer
    observers: Observers
    progress: Progress
    backend: dict[str, str] | None
    base: Base | None
    begun: ImportReport | None
    prepared: Mapping[str, Any]
    notes: list[str]
    state: State = field(default_factory=State)
    stop: StopRequest = field(default_factory=StopRequest, init=False)
    strategy: Strategy = field(init=False)
    batches: RankBatches = field(init=False)
    model: nn.Module = field(init=False)

    @property
    def evaluated(self) -> nn.Module:
        """The network that is evaluated and kept: the moving average if there is one."""
        return self.network if self.average is None else self.average

    @cached_property
    def parameters(self) -> list[nn.Parameter]:
        """The parameters of ``model``, listed once: walking through a large network takes as long as a small step."""
        return list(self.model.parameters())

    @property
    def training_clips(self) -> ClipPlan:
        """How training clips are made: features of augmented ones cannot be cached."""
        return self.clips if Augmentation.of(self.composed.config.augment) else self.clips.of(self.network)

    def training_set(self) -> TrainingClips:
        """Return the data set from which training loads its clips."""
        config = self.composed.config
        return TrainingClips(self.data.splits["train"], self.items, self.training_clips, config.augment, config.seed)

    def plan_batches(self, batch_size: int, rank: int, processes: int) -> RankBatches:
        """Return the batches of all epochs that one of the processes trains on."""
        config, items = self.composed.config, self.items
        numerosity = limited(items, self.data.splits["train"], config.clip) if config.clip.max_numerosity else None
        clips = len(items if numerosity is None else numerosity)
        total = config.train.epochs * steps_per_epoch(clips, batch_size)
        last = total if config.train.max_steps is None else min(total, config.train.max_steps)
        return RankBatches(
            config.seed, clips, batch_size, config.train.accumulate, rank, processes, 0, last, numerosity
        )

    @property
    def reported(self) -> str:
        """The part whose cases are scored at the end."""
        return next(part for part in ("test", "val", "train") if self.data.splits[part])

    def studies(self, part: str) -> list[Case]:
        """Return the cases of a part as they are scored: one per study if answers are pooled."""
        there = [case for case in self.data.splits[part] if case.case_id not in self.data.absent]
        there = [case.drawn() for case in there] if self.data.drawn_only else there
        return as_studies(there, self.info.pooling, self.data.index.cases)

    def note(self, line: str) -> None:
        """Say a line once, and keep it in the record."""
        notes = self.run.record["notes"]
        if line not in notes:
            self.progress.say(line)
            self.run.update(notes=[*notes, line])

    def save(self) -> None:
        """Write the checkpoint from which the run can resume."""
        if self.accelerator.scaler is not None:
            self.state.scaler = self.accelerator.scaler.state_dict()
        path = self.run.directory / StoredRun.LAST
        with self.stop.writing():
            self.strategy.save(path)
        self.observers.notify("medvid_checkpoint_saved", run=self.run, path=path)

    def higher_is_better(self, metric: str) -> bool:
        """Whether larger values of a metric are better."""
        built = [built.name for built in self.scorer.metrics]
        names = metric_names(self.composed.config.metrics, self.scorer.outputs)
        return self.registry.get(MetricSpec, dict(zip(built, names, strict=False)).get(metric, metric)).higher_is_better


class Strategy:
    """Data parallelism (DDP): each process holds the whole network. All processes call each method together."""

    def __init__(self, session: Session) -> None:
        self.session, self.front = session, session.accelerator
        names, patterns = dict(session.network.named_parameters()), session.composed.model.unused_parameters
        self.unused = [name for pattern in patterns for name in fnmatch.filter(names, pattern)]

    @cached_property
    def accelerator(self) -> Accelerator:
        """The processes and their devices. Subclasses in other packages may set this, or its older name ``front``."""
        return self.front

    def batch_size(self) -> int:
        """Return the number of clips in a step, over all processes."""
        return int(self.session.composed.config.train.batch_size)

    def prepare(self) -> nn.Module:
        """Prepare network and optimiser, after a checkpoint was loaded; return the module that training calls."""
        session = self.session
        self.accelerator.ddp_handler = DistributedDataParallelKwargs(find_unused_parameters=bool(self.unused))
        model: nn.Module
        model, session.optimizer = self.accelerator.prepare(session.network, session.optimizer)
        # prepare() makes the network itself run in mixed precision; only training should, so that scores are float32
        self.accelerator.unwrap_model(model, keep_fp32_wrapper=False)
        return model

    def backward(self, loss: Tensor) -> None:
        """Add the gradients of one micro-batch."""
        self.accelerator.backward(loss)

    def whole(self, network: nn.Module) -> nn.Module:
        """Return the network, or its average, for each process to run alone, with the main one's batch statistics."""
        for buffer in network.buffers() if self.accelerator.num_processes > 1 else ():
            shared = buffer.to(self.accelerator.device).contiguous()  # NCCL takes nothing else
            distributed.broadcast(shared, src=0)
            if shared is not buffer:
                buffer.copy_(shared)
        return network

    def save_now(self, due: bool) -> bool:
        """Return whether to save after this step, given whether it is time by this process's own clock."""
        return due

    def to_save(self) -> tuple[nn.Module, torch.optim.Optimizer, nn.Module | None]:
        """Return the network, the optimiser and the moving average; in the main process, they must be whole."""
        return self.session.network, self.session.optimizer, self.session.average

    def save(self, path: Path) -> None:
        """Write the checkpoint from which the run can resume."""
        network, optimizer, average = self.to_save()
        if self.session.run.main:
            checkpoint.save_training(path, network, optimizer, average, vars(self.session.state))


def plan_batches(session: Session, batch_size: int, rank: int, processes: int) -> RankBatches:
    """Call `Session.plan_batches`, for programs that use this name."""
    return session.plan_batches(batch_size, rank, processes)
