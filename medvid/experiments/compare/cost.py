"""What a trained model costs: parameters, operations, time, memory and energy, on its own data.

The true cost is that of a whole video, from its file to the answers (`VideoCost`). The network alone is measured too,
on one window of the model's clip length that is already in memory.
"""

import math
import platform
import statistics
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from accelerate import Accelerator
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from medvid.cohort.preparation import plan_clip_steps, plan_preparation
from medvid.evaluation.pointing import pointing_of
from medvid.experiments.compare.energy import Energy, measure_energy
from medvid.experiments.compare.operations import Operations, count_operations
from medvid.experiments.compare.whole_video import WholeVideo, find_own_case
from medvid.media.fan import find_crop
from medvid.prediction.predictor import Predictor
from medvid.system.devices import create_accelerator
from medvid.system.environment import describe_device
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.memory import peak_bytes
from medvid.system.progress import Progress
from medvid.system.reuse import indexed_once
from medvid.system.workers import Share
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Batch, Sample, drop_masks
from medvid_core.data.loader import ClipPlan
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun

MIB = 2**20
_LEAST_S = 0.2
"""Short calls are repeated for at least so long, as `timeit` does."""
_REPEATS = 3
"""Timed calls for a video and for a batch, of which only the median is shown."""


@dataclass(frozen=True)
class CostSettings:
    """How long to measure. The defaults take a few seconds, or three passes of a video if these take longer.

    Attributes:
        runs: timed calls for one clip. With 20, the slowest is about the 95th percentile.
        seconds: time after which fewer calls are enough; energy is measured over the same time.
        idle_seconds: time over which the energy of the idle device is measured.
        batch_sizes: clips at once, for throughput; batches that are too large or too slow are left out.
    """

    runs: int = 20
    seconds: float = 1.0
    idle_seconds: float = 0.5
    batch_sizes: tuple[int, ...] = (1, 2, 4, 8, 16, 32)


@dataclass(frozen=True)
class Memory:
    """The peak memory of tensors, weights included, in MiB. Libraries and decoders of video are not counted.

    Attributes:
        model_and_clip: while the network computes one clip.
        whole_video: while a whole video is read, prepared and predicted.
    """

    model_and_clip: float
    whole_video: float


@dataclass(frozen=True)
class Estimate:
    """The cost on hardware that benefits from spikes: a number from an energy model, not a measurement.

    `medvid.experiments.compare.operations.ENERGY_CAVEAT` must be shown with it.

    Attributes:
        macs: multiply-accumulate operations for one clip.
        acs: additions caused by spikes.
        spike_rates: layer that receives spikes → share of its inputs that are 1.
        energy_j: joules.
    """

    macs: int
    acs: int
    spike_rates: dict[str, float]
    energy_j: float


@dataclass(frozen=True)
class VideoCost:
    """The cost of everything that a video passes through in prediction; NaN or None for what was not measured.

    Attributes:
        frames: of the video. All other values are for one of its frames, whether or not the network sees that one.
        seconds: the median time.
        preparing_s: the part of it that preprocessing takes.
        joules: the measured energy of the whole device.
        estimated_joules: as in `Estimate`.
    """

    frames: int | None = None
    seconds: float = math.nan
    preparing_s: float = math.nan
    joules: float | None = None
    estimated_joules: float = math.nan


@dataclass(frozen=True)
class Cost:
    """What a model costs, and under which conditions that was measured.

    Attributes:
        parameters: all of them.
        trained_parameters: those that training changed.
        gflop_per_clip: operations for one clip in 10⁹; a multiplication with an addition counts as two.
        gflop_per_frame: the operations of a whole video, with all its windows and networks, for each of its frames.
        latency_s: median seconds for a single clip.
        latency_p95_s: 95th percentile.
        latency_min_s: the fastest call: the value least disturbed by a busy machine.
        timed_calls: number of timed calls.
        clips_per_s: throughput at the best batch size.
        best_batch: that batch size.
        memory: for a single clip.
        energy: measured for a single clip.
        estimate: from published energies of single operations; separate from all measurements.
        frames: frames of a clip.
        size: height and width of a frame in pixels.
        device: description of the device used.
        threads: PyTorch's threads.
        precision: of the parameters.
        scan: how selective scans were computed; empty if there are none.
        versions: of Python and PyTorch.
        load_average: processes that wanted to run in the minute before our first one started; None if unknown.
        video: the cost of a whole video.
    """

    parameters: int
    trained_parameters: int
    gflop_per_clip: float
    gflop_per_frame: float
    latency_s: float
    latency_p95_s: float
    latency_min_s: float
    timed_calls: int
    clips_per_s: float
    best_batch: int
    memory: Memory
    energy: Energy
    estimate: Estimate
    frames: int
    size: tuple[int, int]
    device: str
    threads: int
    precision: str
    scan: str
    versions: dict[str, str]
    load_average: float | None
    video: VideoCost = VideoCost()

    @property
    def was_busy(self) -> bool:
        """Whether other programs are known to have loaded the machine."""
        return self.load_average is not None and self.load_average > 0.5


@indexed_once()
def measure_cost(directory: Path, device: torch.device, settings: CostSettings, load_average: float | None) -> Cost:
    """Measure the model of a finished run on its own data.

    Args:
        directory: the run directory.
        device: where to run the model.
        settings: how long to measure.
        load_average: load of the machine before our first process started, which cannot be determined here.

    Raises:
        MedvidError: the model or its data cannot be loaded.
    """
    predictor = Predictor.load(directory, device=device)
    model = predictor.model
    sample = own_sample(directory, predictor.accelerator)
    batch = to_device(collate([sample]), device)
    run = caller(model, batch, device)
    whole = WholeVideo(predictor, directory)
    counted = count_operations(model, lambda: model(batch))
    of_video = count_operations(model, whole)
    memory = Memory(measure_memory_mib(model, run, device), measure_memory_mib(model, whole, device))
    time_calls(run, 1, settings.seconds)  # to warm up
    times = time_calls(run, settings.runs, settings.seconds)
    latency_s = statistics.median(times)
    best, rate = throughput(model, sample, device, settings, memory.model_and_clip, latency_s)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    record = StoredRun(directory).training_record
    return Cost(
        parameters=parameters,
        trained_parameters=record.get("model", {}).get("trained_parameters", parameters),
        gflop_per_clip=counted.executed / 1e9,
        gflop_per_frame=of_video.executed / 1e9 / whole.frames,
        latency_s=latency_s,
        latency_p95_s=float(np.percentile(times, 95)),
        latency_min_s=min(times),
        timed_calls=len(times),
        clips_per_s=rate,
        best_batch=best,
        memory=memory,
        energy=measure_energy(run, device, settings.seconds, settings.idle_seconds),
        estimate=Estimate(counted.macs, counted.acs, dict(counted.spike_rates), counted.estimated_joules),
        frames=predictor.info.frames,
        size=predictor.info.size,
        device=describe_device(device),
        threads=torch.get_num_threads(),
        precision=", ".join(sorted({str(p.dtype).removeprefix("torch.") for p in model.parameters()})),
        scan=predictor.scan["backend"] if predictor.scan else "",
        versions={"python": platform.python_version(), "torch": torch.__version__},
        load_average=load_average,
        video=_measure_video(whole, of_video, device, settings),
    )


def _measure_video(whole: WholeVideo, counted: Operations, device: torch.device, settings: CostSettings) -> VideoCost:
    """Time a video that has been taken once before, so that no kernel is still compiled."""
    seconds = statistics.median(time_calls(whole, _REPEATS, settings.seconds / 2))
    joules = measure_energy(whole, device, settings.seconds, idle_seconds=0.0).joules_per_call
    return VideoCost(
        frames=whole.frames,
        seconds=seconds / whole.frames,
        preparing_s=whole.preparing_s / whole.frames,
        joules=None if joules is None else joules / whole.frames,
        estimated_joules=counted.estimated_joules / whole.frames,
    )


def own_sample(directory: Path, accelerator: Accelerator | None = None) -> Sample:
    """Return the first clip of the first case on which a run was scored, as the model sees it.

    Among several processes, give the ``accelerator`` of a predictor that works alone.

    Raises:
        MedvidError: the run's data are missing or cannot be read.
    """
    composed, case = find_own_case(directory)
    clip = composed.config.clip
    spec = composed.input_spec
    evaluate = composed.config.evaluate
    preparation = plan_preparation(registry(), composed.config.preprocess, spec.streams)
    steps = plan_clip_steps(registry(), spec.streams, preparation, [case])
    if preparation is not None:
        config = composed.config
        prepared = preparation.prepare(
            [drop_masks(case)], config.cache, accelerator or create_accelerator(), Progress(enabled=False)
        )
        case = prepared.cases[case.case_id]
    clips = ClipPlan(clip, spec, steps, find_crop=find_crop)
    sample = clips.read(case, *clips.window(case), masks=False)
    if pointing := pointing_of(composed.model, evaluate):
        found: Any = pointing.annotated(case, evaluate.prompt)
        # treated as one of the first frame wherever it is: the cost is the same
        prompts = () if found is None else found.prompts
        sample["prompts"] = [prompt.to_model(0, sample["affine"], clip.size) for prompt in prompts]
    return sample


def caller(model: nn.Module, batch: Batch, device: torch.device) -> Callable[[], None]:
    """Return a function that calls the model and returns when the device has finished."""

    def run() -> None:
        with torch.inference_mode():
            model(batch)
        if device.type != "cpu":
            torch.accelerator.synchronize(device)

    return run


def time_calls(run: Callable[[], None], calls: int, seconds: float) -> list[float]:
    """Return the seconds of so many calls, or of more if they are short. No further call starts after ``seconds``."""
    times: list[float] = []
    spent = 0.0
    while not times or (spent < seconds and (len(times) < calls or spent < _LEAST_S)):
        before = time.perf_counter()
        run()
        times.append(time.perf_counter() - before)
        spent += times[-1]
    return times


def throughput(
    model: nn.Module,
    sample: Sample,
    device: torch.device,
    settings: CostSettings,
    clip_mib: float,
    clip_s: float,
) -> tuple[int, float]:
    """Return the batch size with the highest throughput, and its clips per second.

    Args:
        model: the model, on its device.
        sample: the clip to repeat.
        device: where it runs.
        settings: batch sizes, and how long to measure.
        clip_mib: memory of one clip. A batch that would take more than half of the free memory is not tried.
        clip_s: the time of one clip. A batch that would take too long is not tried: less already fills the device.
    """
    best = 1
    best_rate = 1 / clip_s
    room = _free_mib(device) / 2
    deadline = time.perf_counter() + 2 * settings.seconds
    for size in sorted(set(settings.batch_sizes) - {1}):
        if size * clip_mib > room:
            break
        if time.perf_counter() + 2 * size / best_rate > deadline:  # one call warms up, and one is timed
            break
        try:
            run = caller(model, to_device(collate([sample] * size), device), device)
            run()
            times = time_calls(run, _REPEATS, settings.seconds / len(settings.batch_sizes))
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            break
        rate = size / statistics.median(times)
        if rate > best_rate:
            best = size
            best_rate = rate
        elif size > 2 * best:  # a single slow timing may be noise
            break
    return best, best_rate


# memory


def _free_mib(device: torch.device) -> float:
    """Return the free memory."""
    if device.type == "cuda":
        return torch.cuda.mem_get_info(device)[0] / MIB
    return Share.here().memory / MIB


def measure_memory_mib(model: nn.Module, work: Callable[[], object], device: torch.device) -> float:
    """Return the peak memory of some work with a model: the weights that it keeps, and the tensors that it makes.

    The weights of other networks that it calls count too. Nothing else that the process holds does, so that the result
    is the same after any other row. Only a CUDA GPU also reports the workspace inside a single operation.
    """
    modules = weakref.WeakSet([model])  # a network that the work loads and drops is among the tensors that it makes
    with register_module_forward_pre_hook(lambda module, inputs: modules.add(module)):
        made_bytes = peak_bytes(work, device)
    weights = {tensor for module in modules for tensor in (*module.parameters(), *module.buffers())}
    return (sum(tensor.nbytes for tensor in weights) + made_bytes) / MIB
