"""Time the work of a run on a few real videos, before the run exists; see `medvid.planning.measuring.Timer`.

The network has random weights, all caches are temporary, and every random generator is restored afterwards. Each
process takes real training steps as if it were alone. All take equally many, since a network may communicate.
"""

import gc
import inspect
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from medvid.cohort.index import index_data
from medvid.cohort.parts import Data
from medvid.cohort.preparation import Preparation
from medvid.evaluation.scorer import without_further_metrics
from medvid.fitting.session import Session
from medvid.own.loss_sum import copy_loss
from medvid.own.probing import copy_for_trial, leave_no_trace
from medvid.prediction.batching.sizes import count_filling_windows
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.system.bfloat16 import has_bfloat16
from medvid.system.clocks import Clock, read_steady_clock
from medvid.system.devices import create_accelerator
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.memory import peak_bytes
from medvid.system.private import open_private_folder
from medvid.system.progress import Progress, announce_compiling
from medvid.training.cohort import Cohort
from medvid.training.epoch import plan_batches
from medvid.training.feeding.cuda import build_feeder, prepare_feeder, time_loading, uses_cuda_feeder
from medvid.training.inputs import model_info, plan_reading
from medvid.training.replay import STEPS_UNTIL_REPLAY, replay_steps
from medvid.training.scaling.strategies import enable_checkpointing
from medvid.training.setup import assemble_session, build_learner
from medvid.training.start import Start
from medvid.training.trainer import build_lone_trainer, choose_method, keep_frames
from medvid_core.cases import Batch, Case
from medvid_core.data.batches import collate, expand_batch, select_clips, to_device
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import start_loader
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import score_cases
from medvid_core.optional_methods import find_methods
from medvid_core.runs.record import Run
from medvid_core.runtime.processes import Accelerator
from medvid_core.runtime.stopping import StopControl
from medvid_core.tasks import drop_unneeded_masks
from medvid_core.training.feeder import BatchFeeder
from medvid_core.training.method import TrainingMethod
from medvid_core.training.step import compute_gradients, train_step
from medvid_core.training.trainer import State
from medvid_core.training.values import StepValues

ENDLESS = 10**6
"""Stands in for a run's number of steps, which is not yet known. A plugin may allocate an array of this length."""


_COPIES = {"sgd": 1, "madgrad": 3}
"""The size of an optimiser's state, in copies of the weights; Adam keeps two."""

_TIMED_PIXELS = {"cpu": 100_000, "gpu": 1_000_000}
"""A frozen encoder and the forward pass are timed on about so many pixels at once. Fewer take longer each."""

_SCORED_FRAMES, _MOST_SCORED_CASES = 64, 16
"""A GPU's scoring is timed on about so many frames, of no more cases than these."""

_SMALLER = 4
"""A GPU's step is timed again with this many times fewer clips, which shows its overhead."""

_LONG_STEP_S = 0.3
"""A micro-batch that takes longer keeps a GPU busy, so that it is not worth timing as a CUDA graph."""

_BFLOAT16 = partial(torch.autocast, dtype=torch.bfloat16)

_UNLABELLED_ID = "unlabelled/rehearsal"
"""With ``train.unlabelled``, every other clip of a rehearsal gets this case id, and so passes for unlabelled."""


class TrialStep:
    """A training step that this process takes alone, at a learning rate of 0. The run's record does not show it.

    Attributes:
        session: that of the run, or of the plan that is rehearsed.
        alone: has the same network, loss and optimiser, but no process or listener hears of its steps.
        trainer: takes the step. Only ``with_method`` does the run's training method take part.
    """

    def __init__(self, session: Session, with_method: bool = False) -> None:
        self.session = session
        share = session.batches.batch_size // session.accelerator.num_processes
        batches = plan_batches(session.config, session.data.splits["train"], session.items, share)
        self.alone = replace(
            session,
            accelerator=_LoneAccelerator(session.accelerator.device.type == "cpu", session.config.train.precision),
            run=Run(Path(), main=False),
            progress=Progress(enabled=False),
            batches=replace(batches, last_step=ENDLESS),
            stop=StopControl(),
            state=State(step=ENDLESS // 2),  # after the checks of the first step, and after a training method's warm-up
        )
        self.alone.accelerator.scaler = None  # the optimiser is not prepared for scaled gradients
        self.trainer = build_lone_trainer(self.alone, choose_method(self.alone) if with_method else TrainingMethod())
        self._unread: StepValues | None = None

    @property
    def held_bytes(self) -> float:
        """What a process holds between steps: weights, their average, the optimiser's state, and DDP's buckets."""
        config, weights = self.session.config, self.session.network.parameters()
        copies: int = _COPIES.get(config.optimizer.name, 2) + (self.session.accelerator.num_processes > 1)
        return sum(weight.nbytes * (1 + bool(config.train.ema) + copies * weight.requires_grad) for weight in weights)

    def copy(self) -> TrialStep:
        """Return a step for measuring memory. It has a copy of the loss, and of a network that trains in stages."""
        network = self.session.network
        network = copy_for_trial(network) if find_methods(network).has_stages else network
        return TrialStep(replace(self.session, network=network, loss=copy_loss(self.session.loss)))

    def enter_last_stage(self) -> None:
        """Tell the network and the loss that the last step begins, which usually costs most."""
        for part in (self.session.network, inspect.unwrap(self.session.loss)):
            find_methods(part).announce_step(ENDLESS - 1, ENDLESS)

    def measure_bytes(self, load: Callable[[], Batch]) -> float:
        """Return the peak of what a micro-batch and its gradients take; infinite if the GPU runs out."""
        try:
            return peak_bytes(lambda: self.compute_gradients(load()), self.session.accelerator.device)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            return math.inf
        finally:
            self.session.network.zero_grad()

    def compute_gradients(self, batch: Batch) -> None:
        """Pass a micro-batch forward and backward."""
        self.trainer.run_passes(partial(compute_gradients, self.trainer), [batch])

    def take(self, batch: Batch) -> None:
        """Take a whole step, with the same clips in each of its micro-batches. A GPU's loss is read a step late.

        Raises:
            MedvidError: the loss is not finite.
        """
        values, _ = train_step(self.trainer, [batch] * self.session.config.train.accumulate, lr=0.0, stop=False)
        due: StepValues | None = values
        if self.session.accelerator.device.type != "cpu":
            due, self._unread = self._unread, values
        if due is not None:
            due.read()

    @contextmanager
    def replaying(self, load: Callable[[], Batch]) -> Iterator[None]:
        """Replay the block's steps as CUDA graphs, if the run will. The steps before the capture are taken first."""
        eager = self.trainer
        with replay_steps(self.session, eager) as self.trainer:
            try:
                for _ in range(0 if self.trainer is eager else STEPS_UNTIL_REPLAY):
                    self.take(load())
                yield
            finally:
                self.trainer = eager

    def take_in_bfloat16(self, batch: Batch) -> None:
        """Take a step as ``train.precision=bf16`` does on a CPU."""
        self.trainer.accelerator.autocast = partial(_BFLOAT16, "cpu")  # Accelerate has one precision for the process
        try:
            self.take(batch)
        finally:
            del self.trainer.accelerator.autocast


def build_trial_session(composed: ResolvedConfig, cases: Sequence[Case]) -> Session:
    """Return a session of this process alone, on a few cases and with random weights. It shows and records nothing."""
    config = composed.config
    accelerator = devices.create_accelerator(config.train.precision)
    index = index_data(composed)
    info = model_info(composed, index.outputs, index.cases)
    cases = [drop_unneeded_masks(case, info.outputs) for case in cases]
    clips, preparation = plan_reading(composed, info, Data(index, {}))
    prepared: dict[str, float] = {}
    if preparation is not None:
        cases, prepared = _prepare_for_trial(preparation, cases, config, accelerator.device)
    if not (cases := [case for case in cases if _is_readable(case, clips)]):
        raise DataError("none of the videos that it tried can be used")
    start = Start(composed=composed, directory=Path(), accelerator=accelerator, progress=Progress(enabled=False))
    cohort = Cohort(Data(index, {"train": list(cases), "val": [], "test": []}), info, clips, prepared=prepared)
    learner = build_learner(start, cohort, is_trial=True)
    learner.network.to(accelerator.device)
    session = assemble_session(start, cohort, learner)
    enable_checkpointing(session)
    return session


class _LoneAccelerator(Accelerator):
    """The device and the precision of a run, without its other processes."""

    num_processes = 1
    process_index = 0


def _prepare_for_trial(
    preparation: Preparation, cases: Sequence[Case], config: RunConfig, device: torch.device
) -> tuple[list[Case], dict[str, float]]:
    """Return the cases that can be prepared, and the pace after the first one, which loads what all of them need."""
    alone = devices.create_local_accelerator(device)
    done = list[Case]()
    seconds = frames = 0.0
    for case in cases:
        with suppress(DataError):
            clock = Clock()
            done += preparation.prepare([case], config.cache, alone, Progress(enabled=False)).of([case])
            if len(done) > 1:
                seconds += clock.seconds()
                frames += case.frames / getattr(config.preprocess.config, "stride", 1)  # read, but not all kept
        if seconds > 2:  # long enough to know the pace
            break
    return done, {"seconds_per_frame": seconds / frames} if frames else {}


def _is_readable(case: Case, clips: ClipPlan) -> bool:
    with suppress(DataError):  # training names the damaged ones
        return bool(clips.read(case, *clips.window(case)))
    return False


class _Lockstep:
    """Keeps the processes of a rehearsal together: all of them end at the next meeting once one has given up."""

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator, self._is_over = accelerator, False

    def meet(self, is_done: bool = False) -> bool:
        """Wait for the others, and return whether any is done. Raises InterruptedError if one has left."""
        any_done, self._is_over = map(bool, self._accelerator.reduce_max([int(is_done), 0]))
        if self._is_over:
            raise InterruptedError
        return any_done

    def agree(self, is_willing: bool) -> bool:
        """Wait for the others, and return whether all are willing."""
        return not self.meet(not is_willing)

    def leave(self) -> None:
        """Tell the others that this process has finished or failed, unless one of them has said so first."""
        if not self._is_over:
            self._accelerator.reduce_max([0, 1])


def rehearse(composed: ResolvedConfig, cases: Sequence[Case], seconds: float) -> dict[str, float]:
    """Return what a run with these settings costs on this machine; see `medvid.planning.measuring.Timer`."""
    accelerator = create_accelerator(composed.config.train.precision)
    prepare_feeder(accelerator.device, composed.config.train.workers)  # for the run that follows
    lockstep, costs = _Lockstep(accelerator), dict[str, float]()
    try:
        with leave_no_trace(), open_private_folder(composed.config.cache) as folder, suppress(InterruptedError):
            train = replace(composed.config.train, save="all")
            composed = replace(composed, config=replace(composed.config, cache=str(folder), train=train))
            costs.update(_measure(build_trial_session(composed, cases), seconds, lockstep))
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        if "training_s" not in costs:  # if only scoring has failed, the run will divide its batches
            costs["clip_gb"] = math.inf
    finally:
        lockstep.leave()
        gc.collect()  # the next network needs the memory
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()  # the run records its own peak
        elif torch.backends.mps.is_available():
            torch.mps.empty_cache()
    return costs


def _measure(session: Session, seconds: float, lockstep: _Lockstep) -> Iterator[tuple[str, float]]:
    if session.prepared:
        yield "preparing_s", session.prepared["seconds_per_frame"]
    cases, plain, device = session.training_cases, session.scorer.clips, session.accelerator.device
    window, turns = plain.read(cases[0], *plain.window(cases[0])), itertools.cycle(cases)
    yield "reading_s", _time(lambda: plain.read(case := next(turns), *plain.window(case), masks=False), seconds / 15)
    if session.config.train.unlabelled:
        unlabelled = [replace(cases[0], case_id=_UNLABELLED_ID)]
        session = replace(session, data=replace(session.data, unlabelled=unlabelled))
    step = TrialStep(session, with_method=True)
    dataset = step.trainer.dataset
    for_scoring = plain.adapt_to(session.network.eval())
    if hasattr(for_scoring.features, "encode"):
        yield from _time_encoder(window["video"][None].to(device), (for_scoring, dataset.clips), seconds / 2)
    with keep_frames(step.alone, step.trainer) as caching:
        feeder = build_feeder(replace(caching, state=State(), method=TrainingMethod()))  # of labelled clips alone
        batch, loading_s = _time_loading(feeder, seconds)
    yield "loading_s", loading_s
    if session.config.train.unlabelled:
        batch["case_id"] = [_UNLABELLED_ID if place % 2 else name for place, name in enumerate(batch["case_id"])]

    def load() -> Batch:
        moved = feeder.send(batch)  # a GPU may augment it
        return expand_batch(moved, dataset.clips.spec, plain.config.padding) if dataset.compact else moved

    yield from _time_steps(step, load, seconds, lockstep)
    yield "forward_s", _time_forward(session, for_scoring, seconds / 10)
    if device.type != "cpu" and session.scorer.masks is not None:
        yield from _time_scoring(session, for_scoring)


def _time_scoring(session: Session, clips: ClipPlan) -> Iterator[tuple[str, float]]:
    """Yield the seconds for a frame in a validation and in the test, unless the first frames have no masks."""
    beginnings = [_cut_short(case) for case in session.training_cases]
    if not (beginnings := [case for case in beginnings if case.annotated != ()]):
        return
    count = min(_MOST_SCORED_CASES, math.ceil(_SCORED_FRAMES / beginnings[0].frames))
    repeated = itertools.islice(itertools.cycle(beginnings), count)
    cases = [replace(case, case_id=f"{case.case_id}/{number}") for number, case in enumerate(repeated)]
    testing = replace(session.scorer, clips=clips)
    validating = without_further_metrics(testing, session.config.metrics)
    with suppress(DataError):  # the run names the damaged ones
        score_cases(session.network, cases, testing)  # loads the kernels and the libraries of the metrics
        for name, scorer in (("scoring_s", validating), ("testing_s", testing)):
            scoring_s = _time(partial(score_cases, session.network, cases, scorer), 0.0, session.accelerator.device)
            yield name, scoring_s / sum(case.frames for case in cases)


def _cut_short(case: Case) -> Case:
    frames = min(case.frames, _SCORED_FRAMES)
    labelled = case.labelled and tuple(frame for frame in case.labelled if frame < frames)
    targets = {name: values[:frames] for name, values in case.frame_targets.items()}
    return replace(case, frames=frames, labelled=labelled, frame_targets=targets, times_s=case.times_s[:frames])


@torch.no_grad()
def _time_forward(session: Session, clips: ClipPlan, seconds: float) -> float:
    """Return the seconds that the network takes for a window, in a batch such as scoring makes."""
    case = session.training_cases[0]
    device = session.accelerator.device
    pixels = clips.config.frames * math.prod(clips.config.size)
    most = math.ceil(_TIMED_PIXELS["cpu" if device.type == "cpu" else "gpu"] / pixels)
    of_one_case = len(session.scorer.windows.group_starts(case.frames)[0])
    count = min(most, max(of_one_case, count_filling_windows(clips.config, device)))
    windows = to_device(collate([clips.read(case, *session.scorer.clips.window(case))] * count), device)
    session.network.eval()(windows)
    return _time(lambda: session.network(windows), seconds, device) / count


def _time_steps(
    step: TrialStep, load: Callable[[], Batch], seconds: float, lockstep: _Lockstep
) -> Iterator[tuple[str, float]]:
    session = step.session
    clips = len(load()["case_id"])
    step.enter_last_stage()
    gradients = sum(weight.nbytes for weight in session.network.train().parameters() if weight.requires_grad)
    lockstep.meet()
    with announce_compiling(Progress(enabled=session.accelerator.is_main_process)):
        clock, peak = Clock(), step.measure_bytes(load)
        yield "weights_gb", (step.held_bytes + gradients) / 1e9
        yield "clip_gb", max(peak - gradients, peak / 2) / clips / 1e9
        lockstep.meet()
        step.take(load())  # the optimiser makes its state, and cuDNN chooses its kernels
        lockstep.meet()
    first_steps_s = clock.seconds()
    if session.accelerator.device.type == "cpu":
        times = _time_cpu_steps(step, load, seconds, lockstep)
    else:
        times = _time_gpu_steps(step, load, seconds, lockstep)
    for name, step_s in times.items():
        yield name, step_s / (session.config.train.accumulate * (1 if name == "overhead_s" else clips))
    yield "compiling_s", max(0.0, first_steps_s - 2 * times["training_s"])


def _time_cpu_steps(
    step: TrialStep, load: Callable[[], Batch], seconds: float, lockstep: _Lockstep
) -> dict[str, float]:
    """Return the seconds of a step, and of one in bfloat16 if that may be faster."""
    device = step.session.accelerator.device
    works = {"training_s": lambda: step.take(load())}
    may_gain = step.session.config.train.precision == "no" and has_bfloat16(device)
    if lockstep.agree(may_gain) and lockstep.agree(_succeeds(lambda: step.take_in_bfloat16(load()))):
        works["training_bf16_s"] = lambda: step.take_in_bfloat16(load())
    return _time_in_turns(works, seconds, device, lockstep.meet)


def _time_gpu_steps(
    step: TrialStep, load: Callable[[], Batch], seconds: float, lockstep: _Lockstep
) -> dict[str, float]:
    """Return the seconds of a step and, from one with fewer clips, those that it would take without any."""
    device, train = step.session.accelerator.device, step.session.config.train

    def time_step(load: Callable[[], Batch], seconds: float) -> float:
        return _time_in_turns({"step": lambda: step.take(load())}, seconds, device, lockstep.meet)["step"]

    may_replay = not train.compile and time_step(load, 0.0) < _LONG_STEP_S * train.accumulate

    def time_as_in_run(load: Callable[[], Batch], seconds: float) -> float:
        with step.replaying(load) if may_replay else nullcontext():
            return time_step(load, seconds)

    step_s = time_as_in_run(load, seconds)
    clips = len(load()["case_id"])
    fewer = max(2, clips // _SMALLER)
    if not lockstep.agree(fewer < clips):
        return {"training_s": step_s}
    smaller = select_clips(load(), slice(fewer))
    step.take(smaller)
    clip_s = max(0.0, step_s - time_as_in_run(lambda: smaller, seconds / 3)) / (clips - fewer)
    return {"training_s": step_s, "overhead_s": max(0.0, step_s - clips * clip_s)}


def _succeeds(work: Callable[[], object]) -> bool:
    """Try some work in bfloat16, which also prepares its kernels. A network that fails in it stays in float32."""
    with suppress(Exception):
        work()
        return True
    return False


@torch.no_grad()
def _time_encoder(video: Tensor, plans: Sequence[ClipPlan], seconds: float) -> Iterator[tuple[str, float]]:
    """Yield the seconds that a frozen encoder takes for a frame. Afterwards, the plans only repeat its answer."""
    features = vars(plans[0].features)
    frames = math.ceil(_TIMED_PIXELS["cpu" if video.is_cpu else "gpu"] / math.prod(video.shape[-2:]))
    encode, video = features["encode"], video[:, : features["window"] if features["window"] > 1 else frames]
    answer: Tensor = encode(video)

    def repeat_answer(other: Tensor) -> Tensor:
        return answer[:, torch.arange(other.shape[1] * answer.shape[1] // video.shape[1]) % answer.shape[1]]

    for plan in plans:
        if plan.features is not None:
            vars(plan.features)["encode"] = repeat_answer
    works = {"encoding_s": lambda: encode(video)}
    if has_bfloat16(video.device) and _succeeds(in_bfloat16 := _BFLOAT16(video.device.type)(works["encoding_s"])):
        works["encoding_bf16_s"] = in_bfloat16
    for name, clip_s in _time_in_turns(works, seconds, video.device).items():
        yield name, clip_s / video.shape[1]


def _time_loading(feeder: BatchFeeder, seconds: float) -> tuple[Batch, float]:
    """Return a micro-batch, and the seconds that one loader takes for a clip whose frames are in the cache."""
    dataset, batches = feeder.trainer.dataset, feeder.trainer.batches
    is_cuda = feeder.device.type == "cuda"
    loaded = start_loader(feeder.build_loader(workers=0, pin=is_cuda))
    batch = next(loaded)
    if uses_cuda_feeder(feeder.device) and dataset.clips.features is None:
        return batch, time_loading(dataset, batches, seconds / 10)
    return batch, _time(lambda: next(loaded), seconds / 10) / batches.clips_at_once


def _time(work: Callable[[], object], seconds: float, device: torch.device | None = None) -> float:
    """Return the mean duration of a single work; see `_time_in_turns`."""
    return _time_in_turns({"work": work}, seconds, device)["work"]


def _time_in_turns(
    works: Mapping[str, Callable[[], object]],
    seconds: float,
    device: torch.device | None,
    agree: Callable[[bool], bool] = bool,
) -> dict[str, float]:
    """Repeat some works for about so many seconds, and return their mean durations without the filling of caches.

    They take turns, so that a changing load slows all. ``agree`` gets whether this process has had enough, and returns
    whether to end. A single work is not waited for between its repeats, since a run does not wait for a GPU either.
    """

    def read_clock(waits: bool) -> float:
        if waits and device is not None and device.type != "cpu":
            torch.get_device_module(device).synchronize()
        return read_steady_clock()

    spent = dict.fromkeys(works, 0.0)
    read_clock(waits=True)
    clock = Clock()
    repeats = 0
    while not repeats or not agree(clock.seconds() * (1 + 0.5 / repeats) >= seconds):
        for name, work in works.items():
            began = read_clock(waits=False)
            work()
            spent[name] += read_clock(waits=len(works) > 1) - began
        repeats += 1
    began = read_clock(waits=False)
    pending_s = read_clock(waits=True) - began
    return {name: (total + pending_s) / repeats for name, total in spent.items()}
