"""Time the work of a run on a few real videos, before the run exists; see `PlanRequest.rehearse`.

The network has random weights, all caches are temporary, and every random generator is restored afterwards. Each
process rehearses alone, so that none waits for another that has failed.
"""

from __future__ import annotations

import gc
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace

import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor, nn

from medvid.own._probing import leave_no_trace
from medvid.system._memory import peak_bytes
from medvid.system._private import open_private_folder
from medvid.training._trial_session import build_trial_session
from medvid_core.config.resolved import ResolvedConfig
from medvid_core.data.batches import collate, expand_batch, to_device
from medvid_core.data.cases import Batch, Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import TrainingClips, build_loader, choose_worker_count, start_loader
from medvid_core.errors import is_out_of_memory
from medvid_core.runtime.estimate import Clock, read_steady_clock
from medvid_core.runtime.kernels import cuda_kernels
from medvid_core.training.optim import update_average
from medvid_core.training.session import Session

_COPIES = {"sgd": 1, "madgrad": 3}
"""The size of an optimiser's state, in copies of the weights; Adam keeps two."""

_ENCODED_PIXELS = {"cpu": 100_000, "gpu": 1_000_000}
"""A frozen encoder is timed on as many frames as have about so many pixels."""

_SECONDS_FOR_WORKERS = 5.0
"""A shorter rehearsal loads its clips itself, because starting workers would take longer than all the rest."""


@dataclass(frozen=True)
class TrialStep:
    """A training step that this process takes alone."""

    session: Session

    @property
    def held_bytes(self) -> float:
        """What a process holds between steps: weights, their average, the optimiser's state, and DDP's buckets."""
        config, weights = self.session.config, self.session.network.parameters()
        copies: int = _COPIES.get(config.optimizer.name, 2) + (self.session.accelerator.num_processes > 1)
        return sum(weight.nbytes * (1 + bool(config.train.ema) + copies * weight.requires_grad) for weight in weights)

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
        with self.session.accelerator.autocast():
            outputs = convert_to_fp32(self.session.network(batch))
        torch.stack(list(self.session.loss(outputs, batch).values())).sum().backward()  # type: ignore[no-untyped-call]

    def take(self, batch: Batch) -> None:
        """Do the work of a whole step, with the same clips in each of its micro-batches."""
        session = self.session
        for _ in range(session.config.train.accumulate):
            session.loss.counts(batch)
            self.compute_gradients(batch)
        nn.utils.clip_grad_norm_(session.network.parameters(), 1.0).item()
        session.optimizer.step()
        session.optimizer.zero_grad()
        if session.average is not None:
            update_average(session.average, session.network, session.config.train.ema)


def rehearse(composed: ResolvedConfig, cases: Sequence[Case], seconds: float) -> dict[str, float]:
    """Return what a run with these settings costs on this machine; see `PlanRequest.rehearse`."""
    try:
        with leave_no_trace(), open_private_folder(composed.config.cache) as folder:
            train = replace(composed.config.train, save="all", compile=False)
            composed = replace(composed, config=replace(composed.config, cache=str(folder), train=train))
            return dict(_measure(build_trial_session(composed, cases), seconds))
    finally:
        gc.collect()  # the next network needs the memory
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()  # the run records its own peak
        elif torch.backends.mps.is_available():
            torch.mps.empty_cache()


def _measure(session: Session, seconds: float) -> Iterator[tuple[str, float]]:
    if session.prepared:
        yield "preparing_s", session.prepared["seconds_per_frame"]
    cases, plain = session.training_cases, session.scorer.clips
    window, turns = plain.read(cases[0], *plain.window(cases[0])), itertools.cycle(cases)
    yield "reading_s", _time(lambda: plain.read(case := next(turns), *plain.window(case), masks=False), seconds / 15)
    dataset, for_scoring = session.build_dataset(), plain.adapt_to(session.network.eval())
    if hasattr(for_scoring.features, "encode"):
        video = window["video"][None].to(session.accelerator.device)
        yield "encoding_s", _time_encoder(video, (for_scoring, dataset.clips), seconds / 2)
    caching = session.registry.manager.hook.medvid_frame_caches(
        config=session.config, training=cases, validation=(), epochs=1000, accelerator=None, say=lambda _: None
    )
    with caching or nullcontext() as caches:
        dataset.clips = replace(dataset.clips, frame_cache=caches and caches[0])
        dataset.compact = not dataset.clips.has_preprocessors
        batch, loading_s = _time_loading(session, dataset, seconds)
    yield "loading_s", loading_s

    def load() -> Batch:
        moved = to_device(batch, session.accelerator.device)
        return expand_batch(moved, dataset.clips.spec, plain.config.padding) if dataset.compact else moved

    try:
        yield from _time_steps(session, load, seconds)
        windows = to_device(collate([for_scoring.read(cases[0], *plain.window(cases[0]))]), session.accelerator.device)
        with torch.no_grad():
            session.network.eval()(windows)
            yield "forward_s", _time(lambda: session.network(windows), seconds / 15, session.accelerator.device)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        yield "clip_gb", math.inf


def _time_steps(session: Session, load: Callable[[], Batch], seconds: float) -> Iterator[tuple[str, float]]:
    step, train, clips = TrialStep(session), session.config.train, len(load()["case_id"])
    gradients = sum(weight.nbytes for weight in session.network.train().parameters() if weight.requires_grad)
    peak = step.measure_bytes(load)  # this also compiles the kernels
    yield "weights_gb", (step.held_bytes + gradients) / 1e9
    yield "clip_gb", max(peak - gradients, peak / 2) / clips / 1e9
    with cuda_kernels(train.tf32, train.cudnn_benchmark):
        step.take(load())  # the optimiser makes its state, and cuDNN chooses its kernels
        step_s = _time(lambda: step.take(load()), seconds, session.accelerator.device)
    yield "training_s", step_s / (clips * train.accumulate)


@torch.no_grad()
def _time_encoder(video: Tensor, plans: Sequence[ClipPlan], seconds: float) -> float:
    """Return the seconds that a frozen encoder takes for a frame. Afterwards, the plans only repeat its answer."""
    features = vars(plans[0].features)
    frames = math.ceil(_ENCODED_PIXELS["cpu" if video.is_cpu else "gpu"] / math.prod(video.shape[-2:]))
    encode, video = features["encode"], video[:, : features["window"] if features["window"] > 1 else frames]
    answer: Tensor = encode(video)

    def repeat_answer(other: Tensor) -> Tensor:
        return answer[:, torch.arange(other.shape[1] * answer.shape[1] // video.shape[1]) % answer.shape[1]]

    for plan in plans:
        if plan.features is not None:
            vars(plan.features)["encode"] = repeat_answer
    return _time(lambda: encode(video), seconds, video.device) / video.shape[1]


def _time_loading(session: Session, dataset: TrainingClips, seconds: float) -> tuple[Batch, float]:
    """Return a micro-batch, and the seconds that one loader takes for a clip whose frames are in the cache."""
    batches, config, device = session.batches, dataset.clips.config, session.accelerator.device
    clips, workers = batches.batch_size // batches.accumulate, session.config.train.workers
    if dataset.clips.features or seconds < _SECONDS_FOR_WORKERS:
        workers = 0
    elif workers is None:
        workers = choose_worker_count(device, clips * config.frames * math.prod(config.size))
    loaded = start_loader(build_loader(dataset, batches, workers, pin=device.type == "cuda"))
    for _ in range(1 + 4 * workers):  # until all workers have started, and what they made ahead is used up
        batch = next(loaded)
    return batch, _time(lambda: list(itertools.islice(loaded, max(1, workers))), seconds / 4) / clips


def _time(work: Callable[[], object], seconds: float, device: torch.device | None = None) -> float:
    """Repeat some work for about so many seconds, and return its mean duration without the filling of caches."""

    def read_clock() -> float:
        if device is not None and device.type != "cpu":
            torch.get_device_module(device).synchronize()
        return read_steady_clock()

    began, clock, repeats, spent = read_clock(), Clock(), 0, 0.0
    while not repeats or clock.seconds() * (1 + 0.5 / repeats) < seconds:
        work()
        repeats, spent = repeats + 1, read_clock() - began
    return spent / repeats
