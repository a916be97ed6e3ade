"""The objects that the training loop works with.

- `Trainer` holds the clips, the network, the loss, the optimiser and the scorer.
- `RunContext`, its base class, holds the device, the output folder and the display.
- `TrainingState` is the trainer's progress, which checkpoints store beside the weights.
- `Strategy` is the interface to distributed training.

The package ``medvid`` builds a `Trainer` from a run's settings, and passes it to
`medvid_core.training.loop.train_loop`. The trainer itself is mostly data: the functions of this package do the work.

A *run* is one training with its output folder, a *case* is one video with its annotation, and a *clip* is a few frames
cut from it. A *step* is one update of the weights; its batch may be divided into *micro-batches* to save memory.
"""

import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.cases import Case
from medvid_core.config.settings import LoopConfig
from medvid_core.data.sampling import RankBatchSampler
from medvid_core.data.training_clips import TrainingClips
from medvid_core.evaluation.scoring import BaseScorer
from medvid_core.losses.base import Loss
from medvid_core.models.saving import FrozenWeightsFile
from medvid_core.observers import Observers
from medvid_core.optional_methods import OptionalMethods
from medvid_core.remarks import Note, Remark
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.display import Display, LineKind
from medvid_core.runtime.processes import Accelerator
from medvid_core.runtime.stopping import StopControl
from medvid_core.specs import OutputSpec
from medvid_core.training import checkpoint
from medvid_core.training.method import TrainingMethod


@dataclass
class TrainingState:
    """The progress of a training, as a checkpoint stores it.

    Attributes:
        step: the number of optimiser steps that are finished.
        best: the best validation score of the first metric so far; NaN before there is one.
        best_step: the step at which that score was reached.
        without_improvement: the number of validations since then.
        seconds: the time spent on training, also before the run was resumed.
        scaler: the state of the gradient scaler; empty unless the precision is fp16.
        damaged: the training cases that could not be read, as case id → reason. Training ignores their clips.
        unavailable: those of them whose failure lies with the file system. They are used again once they can be read.
        validation_due: whether the run was stopped before it finished the validation that follows ``step``.
        is_ended_early: whether training ends after ``step`` because `Trainer.between_steps` has asked for that, as it
            does for a user's callback.
    """

    step: int = 0
    best: float = math.nan
    best_step: int = 0
    without_improvement: int = 0
    seconds: float = 0.0
    scaler: dict[str, Any] = field(default_factory=dict)
    damaged: dict[str, str] = field(default_factory=dict)
    validation_due: bool = False
    unavailable: tuple[str, ...] = ()
    is_ended_early: bool = False


class Strategy:
    """The training strategy for a single process. Subclasses add DDP or sharding; all processes call them together.

    Attributes:
        is_sharded: whether each process holds only a shard of the weights and their gradients.
    """

    is_sharded = False

    def __init__(self, accelerator: Accelerator) -> None:
        self.accelerator = accelerator

    def backward(self, loss: Tensor) -> None:
        """Add the gradients of one micro-batch."""
        self.accelerator.backward(loss)

    def sync_gradients(self) -> None:
        """All-reduce those gradients of a step that `backward` has not synchronised."""

    def gather_weights(self, network: nn.Module) -> nn.Module:
        """Return the network with unsharded weights, so that each process can run it alone."""
        return network

    def should_save(self, due: bool) -> bool:
        """Return whether to save after this step. ``due`` says whether it is time by this process's own clock."""
        return due

    def gather_checkpoint(self, trainer: Trainer) -> tuple[nn.Module, torch.optim.Optimizer, nn.Module | None]:
        """Return the network, the optimiser and the moving average. The main process must get them unsharded."""
        return trainer.network, trainer.optimizer, trainer.average


@dataclass(frozen=True, kw_only=True)
class RunContext:
    """The device, output folder, display and progress of one process of a run.

    Attributes:
        accelerator: Accelerate's interface to the device and to the other processes.
        run: writes the run's folder. Only the main process really writes; there, ``run.main`` is true.
        progress: shows the progress and the messages.
        stop: handles Ctrl-C and SIGTERM. ``stop.is_requested`` is true once one has arrived; the loop then finishes its
            step, saves and ends. Code inside ``stop.waiting()`` changes no weights, so a run with a single process is
            interrupted there at once. Code inside ``stop.writing()`` is given time to finish its file.
        state: the progress so far.
    """

    accelerator: Accelerator
    run: Run
    progress: Display = field(default_factory=Display)
    stop: StopControl = field(default_factory=StopControl)
    state: TrainingState = field(default_factory=TrainingState)

    def note(self, line: Note, kind: LineKind = "message") -> None:
        """Show a message and keep it in the run's record, unless it is there already."""
        text = str(line)
        recorded_notes = self.run.record.get("notes", [])
        if text in recorded_notes:
            return
        self.progress.note(Remark("note", text) if kind == "detail" else line)
        self.run.update(notes=[*recorded_notes, text])


@dataclass(frozen=True, kw_only=True)
class Trainer(RunContext):
    """Everything that the training loop needs. Each process has a trainer of its own.

    Data and settings:
        seed: the seed from which all random numbers of a step are derived.
        train: the settings of the loop.
        dataset: loads the training clips.
        batches: the batch sampler, which gives this process's clips for each step up to ``batches.last_step``.
        workers: the number of processes that load clips; 0 loads them in this one.

    Network:
        network: the PyTorch module as the plugin built it.
        model: the module that a step calls: ``network`` itself, or a wrapper such as DistributedDataParallel.
        outputs: what the network predicts.
        average: the exponential moving average of the network's weights, if one is kept.
        base: the file that holds the frozen weights, if model files store only the trained ones.

    Optimisation:
        loss: gives a count and a sum for each of its terms; see `medvid_core.training.step`.
        loss_name: the name of the loss, for error messages.
        loss_module: holds the loss's parameters and buffers, which are trained and stored; None if it has none.
        optimizer: the optimiser. A parameter group may have a factor on the learning rate, ``lr_scale``.
        clip_norm: the maximum gradient norm; 0 for no clipping.
        learning_rate: the schedule, which maps a step (counted from 0) to its learning rate.
        strategy: the distributed training strategy.

    Validation:
        validation_cases: the videos on which the best weights are selected. Without any, the last weights are kept.
        scorer: scores these videos. Its first metric selects the best weights.
        higher_is_better: whether larger values of that metric are better.
        keeps_last: whether the last weights are kept, so that validation only reports scores and selects none.

    Plugins:
        observers: the plugins and callbacks that are notified of each step and each validation.
        method: lets a plugin replace some of a step's clips and change its batches, as in semi-supervised training.
        listeners: the objects with ``before_step`` or ``after_step`` methods, such as the network and the loss.

    Extension points (by default, each ``run_…`` field just calls its first argument with the remaining ones):
        run_passes: is called as ``run_passes(function, micro_batches)`` for the forward and backward passes of a step.
            It may divide the micro-batches further if memory runs out.
        run_accumulation: calls the function that accumulates their gradients. It may substitute another loss.
        run_micro_batch: calls `medvid_core.training.step.backpropagate`, or replays a CUDA graph of it.
        run_update: does the same for `medvid_core.training.step.update_weights`.
        pack_optimizer: returns the entries of a checkpoint that hold the state of the optimiser.
        after_saving: is called whenever a checkpoint has been written.
        between_steps: is called before the first step and after each, with a function that logs the queued steps.
        explain_divergence: returns the likely cause of a non-finite loss or gradient at a step, counted from 1.
    """

    # Data and settings
    seed: int
    train: LoopConfig
    dataset: TrainingClips
    batches: RankBatchSampler
    workers: int = 0

    # Network
    network: nn.Module
    model: nn.Module
    outputs: tuple[OutputSpec, ...]
    average: nn.Module | None = None
    base: FrozenWeightsFile | None = None

    # Optimisation
    loss: Loss
    loss_name: str
    loss_module: nn.Module | None = None
    optimizer: torch.optim.Optimizer
    clip_norm: float
    learning_rate: Callable[[int], float]
    strategy: Strategy

    # Validation
    validation_cases: Sequence[Case]
    scorer: BaseScorer
    higher_is_better: bool
    keeps_last: bool = False

    # Plugins
    observers: Observers
    method: TrainingMethod = field(default_factory=TrainingMethod)
    listeners: Sequence[OptionalMethods] = ()

    # Extension points
    run_passes: Callable[..., Any] = operator.call
    run_accumulation: Callable[..., dict[str, Tensor]] = operator.call
    run_micro_batch: Callable[..., dict[str, Tensor]] = operator.call
    run_update: Callable[..., Tensor] = operator.call
    pack_optimizer: Callable[[torch.optim.Optimizer], dict[str, Tensor]] = checkpoint.flatten_optimizer
    after_saving: Callable[[], None] = lambda: None
    between_steps: Callable[[Trainer, Callable[[], None]], None] = lambda trainer, log_steps: None
    explain_divergence: Callable[[int], str] = lambda _: "Training has diverged."

    @property
    def scored_network(self) -> nn.Module:
        """The network that is validated and kept: the moving average if there is one."""
        return self.network if self.average is None else self.average

    @cached_property
    def parameters(self) -> list[nn.Parameter]:
        """The parameters of ``model`` and the loss, listed once: walking through a large network takes time."""
        loss_parameters = () if self.loss_module is None else self.loss_module.parameters()
        return [*self.model.parameters(), *loss_parameters]

    def save(self) -> None:
        """Write the checkpoint from which the run can resume."""
        if self.accelerator.scaler is not None:
            self.state.scaler = self.accelerator.scaler.state_dict()
        with self.stop.writing():
            network, optimizer, average = self.strategy.gather_checkpoint(self)
            if self.run.main:
                path = self.run.directory / StoredRun.LAST
                state = vars(self.state)
                checkpoint.save_training(
                    path, network, optimizer, average, state, self.loss_module, self.pack_optimizer
                )
        self.after_saving()
