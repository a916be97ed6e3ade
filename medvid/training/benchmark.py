"""Measure how much time and memory a run would need, so that its size can be planned before it starts.

With ``preset=auto``, `medvid.planning` chooses the network, the batch size and the number of steps to fit a time
budget. It gets its measurements from `benchmark_run`, which builds a temporary session on a few real videos, and
returns these costs, in the order in which they are measured:

    preparing_s            preprocessing a frame
    reading_s              decoding a window of a video
    encoding_s             a frozen encoder's pass over a frame
    loading_s              loading a training clip
    weights_gb, clip_gb    the fixed memory of training, and the memory per clip
    training_s             a training step, per clip
    overhead_s             the part of a micro-batch's time that does not grow with its size (GPU only)
    compiling_s            the extra time of the first steps
    forward_s              the forward pass of a window
    scoring_s, testing_s   validation and testing, per frame (GPU only)

A cost that does not apply is absent. ``encoding_bf16_s`` and ``training_bf16_s`` are the same times in bfloat16.

A benchmark leaves no trace: the network has random weights, all caches are temporary, and every random generator is
restored afterwards.
"""

import gc
import inspect
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from medvid.cohort.index import index_data
from medvid.cohort.preparation import Preparation
from medvid.cohort.split_data import SplitData
from medvid.evaluation.scorer import drop_extra_metrics
from medvid.fitting.session import Session
from medvid.own.loss_sum import copy_loss
from medvid.own.probing import copy_for_trial, preserve_random_state
from medvid.prediction.batching.sizes import choose_gpu_batch_size
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.system.bfloat16 import has_bfloat16
from medvid.system.clocks import Clock, read_steady_clock
from medvid.system.devices import create_accelerator
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.memory import measure_peak_bytes
from medvid.system.private import open_private_folder
from medvid.system.progress import Progress, announce_compiling
from medvid.system.signals import StopRequest
from medvid.training.cohort import Cohort
from medvid.training.epoch import plan_batches
from medvid.training.feeding.cuda import build_feeder, prepare_feeder, time_loading, uses_cuda_feeder
from medvid.training.inputs import build_model_info, plan_reading
from medvid.training.replay import EAGER, STEPS_UNTIL_REPLAY, open_step_replay
from medvid.training.run_setup import RunSetup
from medvid.training.scaling.strategies import enable_checkpointing
from medvid.training.setup import assemble_session, build_learner
from medvid.training.trainer import build_single_process_trainer, cache_frames, choose_method
from medvid_core.cases import Batch, Case
from medvid_core.data.batches import collate, expand_batch, select_clips, to_device
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import TrainingClips, start_loader
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import score_cases
from medvid_core.optional_methods import find_optional_methods
from medvid_core.runs.record import Run
from medvid_core.runtime.processes import Accelerator
from medvid_core.tasks import drop_unneeded_masks
from medvid_core.training.feeder import BatchFeeder
from medvid_core.training.method import TrainingMethod
from medvid_core.training.step import compute_gradients, train_step
from medvid_core.training.trainer import TrainingState
from medvid_core.training.values import StepValues

PLACEHOLDER_STEP_COUNT = 10**6
"""A placeholder for a run's number of steps, which is not yet known. A plugin may allocate an array of this length."""


_OPTIMIZER_STATE_COPIES = {"sgd": 1, "madgrad": 3}
"""The size of an optimiser's state, in copies of the weights; Adam keeps two."""

_TIMED_PIXELS = {"cpu": 100_000, "gpu": 1_000_000}
"""A frozen encoder and the forward pass are timed on about this many pixels at once. Fewer are inefficient."""

# Scoring on a GPU is timed on about this many frames, from at most this many cases.
_SCORED_FRAMES = 64
_MAX_SCORED_CASES = 16

_PREPROCESSING_TRIAL_S = 2
"""Preprocessing is timed until it has taken this long."""

_SMALL_BATCH_DIVISOR = 4
"""A GPU's step is timed again with its batch size divided by this, which reveals the fixed overhead of a step."""

_LONG_STEP_S = 0.3
"""A micro-batch that takes longer keeps a GPU busy, so that it is not worth timing as a CUDA graph."""

_ONCE = 0.0
"""The time limit with which a workload is timed a single time."""

_BFLOAT16 = partial(torch.autocast, dtype=torch.bfloat16)

_UNLABELLED_ID = "unlabelled/rehearsal"
"""With ``train.unlabelled``, every other clip of a benchmark gets this case id, and so is treated as unlabelled."""

type _LoadBatch = Callable[[], Batch]
"""Returns a micro-batch on the device."""


def benchmark_run(resolved: ResolvedConfig, cases: Sequence[Case], seconds: float) -> dict[str, float]:
    """Measure the time and memory of a run with these settings; see `medvid.planning.benchmarking.Timer`.

    The keys end in their units, such as ``training_s`` and ``clip_gb``. Each timing lasts at most about ``seconds``.
    """
    accelerator = create_accelerator(resolved.config.train.precision)
    prepare_feeder(accelerator.device, resolved.config.train.workers)  # for the run that follows
    lockstep = _Lockstep(accelerator)
    costs: dict[str, float] = {}
    try:
        with preserve_random_state(), open_private_folder(resolved.config.cache) as folder, suppress(InterruptedError):
            trial_config = _make_trial_config(resolved, cache_folder=folder)
            costs.update(_measure(build_trial_session(trial_config, cases), seconds, lockstep))
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        # Out of memory in training: report that no clip fits. If only scoring has failed, the costs so far stand,
        # because the run will divide its scoring batches.
        if "training_s" not in costs:
            costs["clip_gb"] = math.inf
    finally:
        lockstep.leave()
        _free_memory()  # the next network needs it
    return costs


def _make_trial_config(resolved: ResolvedConfig, cache_folder: Path) -> ResolvedConfig:
    # `train.save=trained` needs published weights, but a benchmark has random ones.
    train = replace(resolved.config.train, save="all")
    return replace(resolved, config=replace(resolved.config, cache=str(cache_folder), train=train))


def _free_memory() -> None:
    gc.collect()
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()  # the run records its own peak
    elif torch.backends.mps.is_available():
        torch.mps.empty_cache()


# The temporary session


def build_trial_session(resolved: ResolvedConfig, cases: Sequence[Case]) -> Session:
    """Return a single-process session on a few cases, with random weights. It prints and records nothing."""
    config = resolved.config
    accelerator = devices.create_accelerator(config.train.precision)
    index = index_data(resolved)
    info = build_model_info(resolved, index.outputs, index.cases)
    cases = [drop_unneeded_masks(case, info.outputs) for case in cases]
    clip_plan, preparation = plan_reading(resolved, info, SplitData(index, {}))
    preprocessing_speed: dict[str, float] = {}
    if preparation is not None:
        cases, preprocessing_speed = _prepare_for_trial(preparation, cases, config, accelerator.device)
    cases = [case for case in cases if _is_readable(case, clip_plan)]
    if not cases:
        raise DataError("none of the sampled videos can be read")
    setup = RunSetup(
        resolved=resolved, run=Run(Path(), main=False), accelerator=accelerator, progress=Progress(enabled=False)
    )
    data = SplitData(index, {"train": list(cases), "val": [], "test": []})
    cohort = Cohort(data, info, clip_plan, prepared=preprocessing_speed)
    learner = build_learner(setup, cohort, is_trial=True)
    learner.network.to(accelerator.device)
    session = assemble_session(setup, cohort, learner)
    enable_checkpointing(session)
    return session


def _prepare_for_trial(
    preparation: Preparation, cases: Sequence[Case], config: RunConfig, device: torch.device
) -> tuple[list[Case], dict[str, float]]:
    """Preprocess some cases; return those that succeed, and ``{"seconds_per_frame": …}`` if that could be measured.

    The first case is not timed, because its time includes loading the preprocessor.
    """
    local_accelerator = devices.create_local_accelerator(device)
    prepared_cases = list[Case]()
    seconds = 0.0
    frames = 0.0
    for case in cases:
        with suppress(DataError):
            clock = Clock()
            prepared = preparation.prepare([case], config.cache, local_accelerator, Progress(enabled=False))
            prepared_cases += prepared.select([case])
            if len(prepared_cases) > 1:
                seconds += clock.seconds()
                frames += case.frames / getattr(config.preprocess.config, "stride", 1)  # with a stride, few are kept
        if seconds > _PREPROCESSING_TRIAL_S:
            break
    speed = {"seconds_per_frame": seconds / frames} if frames else {}
    return prepared_cases, speed


def _is_readable(case: Case, clip_plan: ClipPlan) -> bool:
    with suppress(DataError):  # the run itself reports damaged cases
        return bool(clip_plan.read(case, *clip_plan.window(case)))
    return False


# The costs, in the order in which they are measured


def _measure(session: Session, seconds: float, lockstep: _Lockstep) -> Iterator[tuple[str, float]]:
    """Yield each cost by name as soon as it is measured, so that the earlier ones survive an out-of-memory error.

    The training steps are timed for about ``seconds``, and the other costs for a fraction of that each.
    """
    if session.prepared:
        yield "preparing_s", session.prepared["seconds_per_frame"]
    cases = session.training_cases
    frame_plan = session.scorer.clip_plan  # reads frames, never cached features
    device = session.accelerator.device
    window = frame_plan.read(cases[0], *frame_plan.window(cases[0]))
    yield "reading_s", _time_reading(frame_plan, cases, seconds / 15)

    if session.config.train.unlabelled:
        session = _add_unlabelled_placeholder(session)
    step = TrialStep(session, with_method=True)
    dataset = step.trainer.dataset
    scoring_plan = frame_plan.adapt_to(session.network.eval())
    if isinstance(scoring_plan.features, _FeatureCache):
        feature_caches = [plan.features for plan in (scoring_plan, dataset.clip_plan)]
        yield from _time_encoder(window["video"][None].to(device), feature_caches, seconds / 2)

    with cache_frames(step.local_session, dataset) as (caching_dataset, _):
        feeder = _build_labelled_feeder(step, caching_dataset)
        batch, loading_s = _time_loading(feeder, seconds)
    yield "loading_s", loading_s
    if session.config.train.unlabelled:
        _mark_half_as_unlabelled(batch)

    load = partial(_send_to_device, batch, feeder, dataset, frame_plan)
    yield from _time_steps(step, load, seconds, lockstep)
    yield "forward_s", _time_forward(session, scoring_plan, seconds / 10)
    if device.type != "cpu" and session.scorer.masks is not None:
        yield from _time_scoring(session, scoring_plan)


def _add_unlabelled_placeholder(session: Session) -> Session:
    """Return the session with one unlabelled case, so that it takes semi-supervised steps."""
    placeholder = replace(session.training_cases[0], case_id=_UNLABELLED_ID)
    return replace(session, data=replace(session.data, unlabelled=[placeholder]))


def _build_labelled_feeder(step: TrialStep, dataset: TrainingClips) -> BatchFeeder:
    """Return a feeder of labelled clips only, since the unlabelled case of a benchmark is a placeholder."""
    trainer = replace(step.trainer, dataset=dataset, state=TrainingState(), method=TrainingMethod())
    return build_feeder(trainer)


def _mark_half_as_unlabelled(batch: Batch) -> None:
    case_ids = batch["case_id"]
    batch["case_id"] = [_UNLABELLED_ID if position % 2 else case_id for position, case_id in enumerate(case_ids)]


def _send_to_device(batch: Batch, feeder: BatchFeeder, dataset: TrainingClips, frame_plan: ClipPlan) -> Batch:
    """Return a loaded batch as the network receives it."""
    on_device = feeder.send(batch)  # a GPU may augment it
    if dataset.compact:  # the batch holds uint8 frames, which are normalised on the device
        return expand_batch(on_device, dataset.clip_plan.spec, frame_plan.config.padding)
    return on_device


def _time_reading(clip_plan: ClipPlan, cases: Sequence[Case], seconds: float) -> float:
    """Return the seconds that reading one window of a video takes, without its masks."""
    case_cycle = itertools.cycle(cases)

    def read_next_case() -> object:
        case = next(case_cycle)
        return clip_plan.read(case, *clip_plan.window(case), masks=False)

    return _time(read_next_case, seconds)


@runtime_checkable
class _FeatureCache(Protocol):
    """The cache of a frozen encoder's features, which a plugin may provide as `ClipPlan.features`.

    Attributes:
        encode: the encoder, from a video [B,T,C,H,W] to its features [B,T',...].
        window: the number of frames that the encoder takes together; 1 for an image encoder.
    """

    encode: Callable[[Tensor], Tensor]
    window: int


@torch.no_grad()
def _time_encoder(video: Tensor, feature_caches: Sequence[object], seconds: float) -> Iterator[tuple[str, float]]:
    """Yield the seconds per frame of the caches' frozen encoder, and replace it by a stub that repeats its output.

    A real run encodes a frame once and then reads its features from a cache. The stub keeps the encoder's time out of
    the later timings in the same way. ``video`` is one clip, [1,T,C,H,W].
    """
    caches = [cache for cache in feature_caches if isinstance(cache, _FeatureCache)]
    encode = caches[0].encode
    num_frames = caches[0].window
    if num_frames <= 1:  # an image encoder takes any number of frames at once
        num_frames = math.ceil(_TIMED_PIXELS["cpu" if video.is_cpu else "gpu"] / math.prod(video.shape[-2:]))
    video = video[:, :num_frames]
    features = encode(video)
    for cache in caches:
        cache.encode = _make_encoder_stub(features, num_encoded_frames=video.shape[1])
    workloads = {"encoding_s": lambda: encode(video)}
    if has_bfloat16(video.device):
        encode_in_bfloat16 = _BFLOAT16(video.device.type)(workloads["encoding_s"])
        if _succeeds(encode_in_bfloat16):
            workloads["encoding_bf16_s"] = encode_in_bfloat16
    for name, clip_s in _time_interleaved(workloads, seconds, video.device).items():
        yield name, clip_s / video.shape[1]


def _make_encoder_stub(features: Tensor, num_encoded_frames: int) -> Callable[[Tensor], Tensor]:
    """Return a stand-in for an encoder, which repeats ``features`` [B,T',...] to suit the length of any video."""

    def repeat_features(video: Tensor) -> Tensor:
        output_length = video.shape[1] * features.shape[1] // num_encoded_frames
        return features[:, torch.arange(output_length) % features.shape[1]]

    return repeat_features


def _time_loading(feeder: BatchFeeder, seconds: float) -> tuple[Batch, float]:
    """Return a micro-batch, and the seconds that one loader takes for a clip whose frames are in the cache."""
    dataset = feeder.trainer.dataset
    batches = feeder.trainer.batches
    is_cuda = feeder.device.type == "cuda"
    loaded = start_loader(feeder.build_loader(workers=0, pin=is_cuda))
    batch = next(loaded)
    if uses_cuda_feeder(feeder.device) and dataset.clip_plan.features is None:
        return batch, time_loading(dataset, batches, seconds / 10)
    return batch, _time(lambda: next(loaded), seconds / 10) / batches.micro_batch_size


def _time_steps(step: TrialStep, load: _LoadBatch, seconds: float, lockstep: _Lockstep) -> Iterator[tuple[str, float]]:
    """Yield the memory of training, the seconds per clip of a step, and the one-off time for compiling."""
    session = step.session
    num_clips = len(load()["case_id"])
    step.enter_last_phase()
    gradient_bytes = sum(weight.nbytes for weight in session.network.train().parameters() if weight.requires_grad)
    lockstep.synchronise()
    with announce_compiling(Progress(enabled=session.accelerator.is_main_process)):
        clock = Clock()
        peak_bytes = step.measure_bytes(load)
        yield "weights_gb", (step.held_bytes + gradient_bytes) / 1e9
        activation_bytes = max(peak_bytes - gradient_bytes, peak_bytes / 2)  # the memory that grows with the batch
        yield "clip_gb", activation_bytes / num_clips / 1e9
        lockstep.synchronise()
        step.take(load())  # the optimiser makes its state, and cuDNN chooses its kernels
        lockstep.synchronise()
    first_steps_s = clock.seconds()
    if session.accelerator.device.type == "cpu":
        times = _time_cpu_steps(step, load, seconds, lockstep)
    else:
        times = _time_gpu_steps(step, load, seconds, lockstep)
    for name, step_s in times.items():
        divisor = 1 if name == "overhead_s" else num_clips  # the overhead is per micro-batch, the rest per clip
        yield name, step_s / (session.config.train.accumulate * divisor)
    # The first two passes above took this much longer than two ordinary steps.
    yield "compiling_s", max(0.0, first_steps_s - 2 * times["training_s"])


def _time_cpu_steps(step: TrialStep, load: _LoadBatch, seconds: float, lockstep: _Lockstep) -> dict[str, float]:
    """Return the seconds of a step, and of one in bfloat16 if that may be faster."""
    device = step.session.accelerator.device
    workloads = {"training_s": lambda: step.take(load())}
    may_be_faster = step.session.config.train.precision == "no" and has_bfloat16(device)
    if lockstep.agree(may_be_faster):
        works_in_bfloat16 = _succeeds(lambda: step.take_in_bfloat16(load()))
        if lockstep.agree(works_in_bfloat16):
            workloads["training_bf16_s"] = lambda: step.take_in_bfloat16(load())
    return _time_interleaved(workloads, seconds, device, lockstep)


def _time_gpu_steps(step: TrialStep, load: _LoadBatch, seconds: float, lockstep: _Lockstep) -> dict[str, float]:
    """Return the seconds of a step, and its fixed overhead.

    The model is ``step time = overhead + clips × time per clip``, solved from the times of two batch sizes.
    """
    train = step.session.config.train
    may_replay = not train.compile and _time_step(step, load, _ONCE, lockstep) < _LONG_STEP_S * train.accumulate
    time_step = _time_replayed_step if may_replay else _time_step
    step_s = time_step(step, load, seconds, lockstep)

    num_clips = len(load()["case_id"])
    small_size = max(2, num_clips // _SMALL_BATCH_DIVISOR)
    if not lockstep.agree(small_size < num_clips):
        return {"training_s": step_s}
    small_batch = select_clips(load(), slice(small_size))
    step.take(small_batch)  # warm-up for the new shape
    small_step_s = time_step(step, lambda: small_batch, seconds / 3, lockstep)
    clip_s = max(0.0, step_s - small_step_s) / (num_clips - small_size)
    return {"training_s": step_s, "overhead_s": max(0.0, step_s - num_clips * clip_s)}


def _time_step(step: TrialStep, load: _LoadBatch, seconds: float, lockstep: _Lockstep) -> float:
    device = step.session.accelerator.device
    return _time_interleaved({"step": lambda: step.take(load())}, seconds, device, lockstep)["step"]


def _time_replayed_step(step: TrialStep, load: _LoadBatch, seconds: float, lockstep: _Lockstep) -> float:
    with step.replaying(load):
        return _time_step(step, load, seconds, lockstep)


@torch.no_grad()
def _time_forward(session: Session, clip_plan: ClipPlan, seconds: float) -> float:
    """Return the seconds that the network takes for a window, in a batch such as scoring makes."""
    case = session.training_cases[0]
    device = session.accelerator.device
    window_pixels = clip_plan.config.frames * math.prod(clip_plan.config.size)
    max_windows = math.ceil(_TIMED_PIXELS["cpu" if device.type == "cpu" else "gpu"] / window_pixels)
    windows_per_case = len(session.scorer.windows.group_starts(case.frames)[0])
    scoring_batch_size = max(windows_per_case, choose_gpu_batch_size(clip_plan.config, device))
    batch_size = min(max_windows, scoring_batch_size)
    window = clip_plan.read(case, *session.scorer.clip_plan.window(case))
    batch = to_device(collate([window] * batch_size), device)
    session.network.eval()(batch)  # warm-up
    return _time(lambda: session.network(batch), seconds, device) / batch_size


def _time_scoring(session: Session, clip_plan: ClipPlan) -> Iterator[tuple[str, float]]:
    """Yield the seconds per frame of validation and of testing, unless the cases' first frames have no masks."""
    short_cases = [_truncate_case(case) for case in session.training_cases]
    # An empty tuple means that no frame is annotated; None means that all are.
    short_cases = [case for case in short_cases if case.annotated != ()]
    if not short_cases:
        return
    num_cases = min(_MAX_SCORED_CASES, math.ceil(_SCORED_FRAMES / short_cases[0].frames))
    repeated_cases = itertools.islice(itertools.cycle(short_cases), num_cases)
    cases = [replace(case, case_id=f"{case.case_id}/{index}") for index, case in enumerate(repeated_cases)]
    test_scorer = replace(session.scorer, clip_plan=clip_plan)
    validation_scorer = drop_extra_metrics(test_scorer, session.config.metrics)
    with suppress(DataError):  # the run itself reports damaged cases
        score_cases(session.network, cases, test_scorer)  # loads the kernels and the libraries of the metrics
        for name, scorer in (("scoring_s", validation_scorer), ("testing_s", test_scorer)):
            score = partial(score_cases, session.network, cases, scorer)
            scoring_s = _time(score, _ONCE, session.accelerator.device)
            yield name, scoring_s / sum(case.frames for case in cases)


def _truncate_case(case: Case) -> Case:
    """Return the first `_SCORED_FRAMES` frames of a case."""
    frames = min(case.frames, _SCORED_FRAMES)
    labelled = case.labelled and tuple(frame for frame in case.labelled if frame < frames)
    targets = {name: values[:frames] for name, values in case.frame_targets.items()}
    return replace(case, frames=frames, labelled=labelled, frame_targets=targets, times_s=case.times_s[:frames])


# The training step that is measured


class TrialStep:
    """A training step in this process alone, at a learning rate of 0, to measure time or memory.

    Besides the benchmark, ``train.batch_size=auto`` uses it to find the largest batch that fits.

    Attributes:
        session: the session of the run, or of the plan that is benchmarked.
        local_session: has the same network, loss and optimiser, but no other processes, record or display.
        trainer: takes the step. It uses the run's training method only if ``with_method`` is true.
    """

    def __init__(self, session: Session, with_method: bool = False) -> None:
        self.session = session
        self.local_session = _make_local_session(session)
        method = choose_method(self.local_session) if with_method else TrainingMethod()
        self.trainer = build_single_process_trainer(self.local_session, method)
        self._pending_values: StepValues | None = None  # on a GPU: the previous step's loss, which is not yet read

    @property
    def held_bytes(self) -> float:
        """The memory held between steps: the weights, their average, the optimiser's state, and DDP's buckets."""
        config = self.session.config
        frozen_copies = 2 if config.train.ema else 1
        trained_copies = frozen_copies + _OPTIMIZER_STATE_COPIES.get(config.optimizer.name, 2)
        if self.session.accelerator.num_processes > 1:
            trained_copies += 1
        weights = self.session.network.parameters()
        return sum(weight.nbytes * (trained_copies if weight.requires_grad else frozen_copies) for weight in weights)

    def copy(self) -> TrialStep:
        """Return a step for measuring memory. It has a copy of the loss, and of a network that trains in phases."""
        network = self.session.network
        network = copy_for_trial(network) if find_optional_methods(network).has_step_hooks else network
        return TrialStep(replace(self.session, network=network, loss=copy_loss(self.session.loss)))

    def enter_last_phase(self) -> None:
        """Put the network and the loss into the training phase of the last step, which usually costs most."""
        for component in (self.session.network, inspect.unwrap(self.session.loss)):
            find_optional_methods(component).call_before_step(PLACEHOLDER_STEP_COUNT - 1, PLACEHOLDER_STEP_COUNT)

    def measure_bytes(self, load: _LoadBatch) -> float:
        """Return the peak memory of a micro-batch and its gradients; infinite if the GPU runs out of memory."""
        try:
            return measure_peak_bytes(lambda: self.compute_gradients(load()), self.session.accelerator.device)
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
        """Take a whole step, with the same clips in each of its micro-batches.

        On a GPU, the loss of a step is read only during the next call, because reading it at once would make the CPU
        wait for the GPU.

        Raises:
            MedvidError: the loss is not finite.
        """
        values, _ = train_step(self.trainer, [batch] * self.session.config.train.accumulate, lr=0.0, stop=False)
        if self.session.accelerator.device.type == "cpu":
            values.read()
            return
        previous_values = self._pending_values
        self._pending_values = values
        if previous_values is not None:
            previous_values.read()

    @contextmanager
    def replaying(self, load: _LoadBatch) -> Iterator[None]:
        """Replay the block's steps as CUDA graphs, if the run will. The steps before the capture are taken first."""
        eager_trainer = self.trainer
        with open_step_replay(self.session, eager_trainer) as runners:
            self.trainer = replace(
                eager_trainer, run_micro_batch=runners.run_micro_batch, run_update=runners.run_update
            )
            try:
                uses_cuda_graphs = runners is not EAGER
                if uses_cuda_graphs:
                    for _ in range(STEPS_UNTIL_REPLAY):
                        self.take(load())
                yield
            finally:
                self.trainer = eager_trainer

    def take_in_bfloat16(self, batch: Batch) -> None:
        """Take a step as ``train.precision=bf16`` does on a CPU."""
        # Accelerate allows only one precision per process, so its method is shadowed for the duration of this step.
        self.trainer.accelerator.autocast = partial(_BFLOAT16, "cpu")
        try:
            self.take(batch)
        finally:
            del self.trainer.accelerator.autocast


def _make_local_session(session: Session) -> Session:
    """Return a session with the same network, loss and optimiser, but no other processes, record or display."""
    process_batch_size = session.batches.batch_size // session.accelerator.num_processes
    batches = plan_batches(session.config, session.data.splits["train"], session.items, process_batch_size)
    uses_cpu = session.accelerator.device.type == "cpu"
    local_session = replace(
        session,
        accelerator=_SingleProcessAccelerator(uses_cpu, session.config.train.precision),
        run=Run(Path(), main=False),
        progress=Progress(enabled=False),
        batches=replace(batches, last_step=PLACEHOLDER_STEP_COUNT),
        stop=StopRequest(),
        # Pretend to be halfway through a run: past the checks of the first step, and a training method's warm-up.
        state=TrainingState(step=PLACEHOLDER_STEP_COUNT // 2),
    )
    local_session.accelerator.scaler = None  # the optimiser is not prepared for scaled gradients
    return local_session


class _SingleProcessAccelerator(Accelerator):
    """The device and the precision of a run, without its other processes."""

    num_processes = 1
    process_index = 0


# Timing


def _time(workload: Callable[[], object], seconds: float, device: torch.device | None = None) -> float:
    """Return the mean duration of a single workload; see `_time_interleaved`."""
    return _time_interleaved({"work": workload}, seconds, device)["work"]


def _time_interleaved(
    workloads: Mapping[str, Callable[[], object]],
    seconds: float,
    device: torch.device | None,
    lockstep: _Lockstep | None = None,
) -> dict[str, float]:
    """Repeat workloads for about ``seconds``, at least once, and return the mean duration of each.

    They are interleaved, so that other activity on the machine slows all alike. With ``lockstep``, all processes stop
    as soon as one has measured enough.
    """
    total_seconds = dict.fromkeys(workloads, 0.0)
    _wait_for_gpu(device)
    clock = Clock()
    repeats = 0
    is_done = False
    while not is_done:
        for name, workload in workloads.items():
            started_at = read_steady_clock()
            workload()
            if len(workloads) > 1:  # a single workload runs without waiting, as in a real run
                _wait_for_gpu(device)
            total_seconds[name] += read_steady_clock() - started_at
        repeats += 1
        is_done = clock.seconds() * (1 + 0.5 / repeats) >= seconds  # half of another repeat would exceed the time
        if lockstep is not None:
            is_done = lockstep.synchronise(is_done)
    # Work that is still queued on the GPU belongs to the repeats above, so wait for it and add its time.
    started_at = read_steady_clock()
    _wait_for_gpu(device)
    pending_s = read_steady_clock() - started_at
    return {name: (total + pending_s) / repeats for name, total in total_seconds.items()}


def _wait_for_gpu(device: torch.device | None) -> None:
    if device is not None and device.type != "cpu":
        torch.get_device_module(device).synchronize()


def _succeeds(workload: Callable[[], object]) -> bool:
    """Return whether a workload runs without error. A network that fails in bfloat16 stays in float32."""
    with suppress(Exception):
        workload()
        return True
    return False


class _Lockstep:
    """Makes all processes of a benchmark take equally many steps, since a network may communicate in its forward pass.

    Once one process has left, all others stop at their next synchronisation. For that, every method is the same
    collective call: a maximum over the two flags ``[is done, has left]``. A process that fails and calls `leave` thus
    completes whichever call the others are waiting in, and none of them hangs.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self._is_over = False

    def synchronise(self, is_done: bool = False) -> bool:
        """Wait for the others, and return whether any is done. Raises InterruptedError if one has left."""
        any_done, any_left = self._accelerator.reduce_max([int(is_done), 0])
        self._is_over = bool(any_left)
        if self._is_over:
            raise InterruptedError
        return bool(any_done)

    def agree(self, is_willing: bool) -> bool:
        """Wait for the others, and return whether all are willing."""
        return not self.synchronise(not is_willing)

    def leave(self) -> None:
        """Signal to the others that this process has finished or failed, unless one of them has done so first."""
        if not self._is_over:
            self._accelerator.reduce_max([0, 1])
