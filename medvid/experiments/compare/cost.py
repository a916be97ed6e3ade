"""The inference cost of a trained model on its data set: parameters, operations, time, memory and energy.

The main figure is the end-to-end cost of a whole video, from its file to the predictions (`VideoCost`). The network
alone is measured too, on one clip that is already in memory.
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
from medvid.evaluation.prompting import load_prompt_module
from medvid.experiments.compare.energy import Energy, measure_energy
from medvid.experiments.compare.operations import OperationCounts, count_operations
from medvid.experiments.compare.whole_video import VideoBenchmark, load_first_test_case
from medvid.media.fan import find_crop
from medvid.prediction.predictor import Predictor
from medvid.system.devices import create_accelerator
from medvid.system.environment import describe_device
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.memory import measure_peak_bytes
from medvid.system.progress import Progress
from medvid.system.reuse import cache_indexing
from medvid.system.workers import HostResources
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Batch, Sample, drop_masks
from medvid_core.data.loader import ClipPlan
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun

MIB = 2**20
_MIN_TIMING_S = 0.2
"""Fast calls are repeated for at least this many seconds, as in `timeit`."""
_NUM_REPEATS = 3
"""The number of timed calls for a video and for a batch. Only their median is reported."""
_MAX_IDLE_LOAD = 0.5
"""A machine with a higher load average counts as busy."""


@dataclass(frozen=True)
class CostSettings:
    """How long to measure. The defaults take a few seconds, or three passes of a video if these take longer.

    Attributes:
        runs: number of timed calls for one clip. With 20, the slowest is about the 95th percentile.
        seconds: time limit for these calls; energy is measured over the same time.
        idle_seconds: time over which the energy of the idle device is measured.
        batch_sizes: the batch sizes tried for throughput. Those that are too large or too slow are skipped.
    """

    runs: int = 20
    seconds: float = 1.0
    idle_seconds: float = 0.5
    batch_sizes: tuple[int, ...] = (1, 2, 4, 8, 16, 32)


@dataclass(frozen=True)
class PeakMemory:
    """The peak memory of tensors, weights included, in MiB. Libraries and decoders of video are not counted.

    Attributes:
        model_and_clip: while the network computes one clip.
        whole_video: while a whole video is read, prepared and predicted.
    """

    model_and_clip: float
    whole_video: float


@dataclass(frozen=True)
class SpikingEnergyEstimate:
    """The energy of a clip on neuromorphic hardware, estimated from counts of operations. It is not a measurement.

    `medvid.experiments.compare.operations.ENERGY_CAVEAT` must be shown with it.

    Attributes:
        macs: multiply-accumulate operations for one clip.
        acs: additions caused by spikes.
        spike_rates: for each layer that receives spikes, the fraction of its inputs that are 1.
        energy_j: joules.
    """

    macs: int
    acs: int
    spike_rates: dict[str, float]
    energy_j: float


@dataclass(frozen=True)
class VideoCost:
    """The end-to-end cost of predicting a video, per frame; NaN or None for what was not measured.

    Attributes:
        frames: the length of the video. The other values are divided by it, even if the network skips frames.
        seconds: the median time.
        preparing_s: the portion of that time spent on preprocessing.
        joules: the measured energy of the whole device.
        estimated_joules: as in `SpikingEnergyEstimate`.
    """

    frames: int | None = None
    seconds: float = math.nan
    preparing_s: float = math.nan
    joules: float | None = None
    estimated_joules: float = math.nan


@dataclass(frozen=True)
class Cost:
    """What a model costs, and under which conditions that was measured.

    The fields are the keys of ``cost`` in ``comparison.json``: first the size of the model, then its speed, memory and
    energy on one clip, then the conditions of the measurement, and last the cost of a whole video.

    Attributes:
        parameters: total number of parameters.
        trained_parameters: number of parameters that were not frozen in training.
        gflop_per_clip: floating-point operations for one clip, in billions; a multiply-accumulate counts as two.
        gflop_per_frame: those for a whole video, with all its windows and networks, divided by its frames.
        latency_s: median seconds for a single clip.
        latency_p95_s: 95th percentile of these times.
        latency_min_s: the fastest call: the value least disturbed by a busy machine.
        timed_calls: number of timed calls.
        clips_per_s: throughput at the best batch size.
        best_batch: that batch size.
        memory: peak memory for a single clip and for a whole video.
        energy: measured energy of a single clip.
        estimate: energy of a single clip, estimated from published energies of single operations.
        frames: number of frames in a clip.
        size: height and width of a frame in pixels.
        device: description of the device used.
        threads: number of PyTorch's CPU threads.
        precision: the dtypes of the parameters.
        scan: the backend of the selective scans in Mamba layers; empty if there are none.
        versions: the versions of Python and PyTorch.
        load_average: the system's one-minute load average before medvid started; None if unknown.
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
    memory: PeakMemory
    energy: Energy
    estimate: SpikingEnergyEstimate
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
        return self.load_average is not None and self.load_average > _MAX_IDLE_LOAD


@cache_indexing()
def measure_cost(directory: Path, device: torch.device, settings: CostSettings, load_average: float | None) -> Cost:
    """Measure the inference cost of a finished run's model on the run's data set.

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
    sample = load_first_test_clip(directory, predictor.accelerator)
    batch = to_device(collate([sample]), device)
    run_clip = make_inference_call(model, batch, device)
    run_video = VideoBenchmark(predictor, directory)

    clip_operations = count_operations(model, lambda: model(batch))
    video_operations = count_operations(model, run_video)
    memory = PeakMemory(
        model_and_clip=measure_memory_mib(model, run_clip, device),
        whole_video=measure_memory_mib(model, run_video, device),
    )
    time_calls(run_clip, calls=1, seconds=settings.seconds)  # to warm up
    times = time_calls(run_clip, settings.runs, settings.seconds)
    latency_s = statistics.median(times)
    best_batch_size, clips_per_s = measure_throughput(model, sample, device, settings, memory.model_and_clip, latency_s)
    clip_energy = measure_energy(run_clip, device, settings.seconds, settings.idle_seconds)
    video_cost = _measure_video(run_video, video_operations, device, settings)

    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    model_record = StoredRun(directory).training_record.get("model", {})
    return Cost(
        parameters=num_parameters,
        trained_parameters=model_record.get("trained_parameters", num_parameters),
        gflop_per_clip=clip_operations.dense_flops / 1e9,
        gflop_per_frame=video_operations.dense_flops / 1e9 / run_video.frames,
        latency_s=latency_s,
        latency_p95_s=float(np.percentile(times, 95)),
        latency_min_s=min(times),
        timed_calls=len(times),
        clips_per_s=clips_per_s,
        best_batch=best_batch_size,
        memory=memory,
        energy=clip_energy,
        estimate=_estimate_spiking_energy(clip_operations),
        frames=predictor.info.frames,
        size=predictor.info.size,
        device=describe_device(device),
        threads=torch.get_num_threads(),
        precision=_describe_dtypes(model),
        scan=predictor.scan["backend"] if predictor.scan else "",
        versions={"python": platform.python_version(), "torch": torch.__version__},
        load_average=load_average,
        video=video_cost,
    )


def _estimate_spiking_energy(operations: OperationCounts) -> SpikingEnergyEstimate:
    return SpikingEnergyEstimate(
        macs=operations.macs,
        acs=operations.acs,
        spike_rates=dict(operations.spike_rates),
        energy_j=operations.estimated_joules,
    )


def _describe_dtypes(model: nn.Module) -> str:
    """Return the dtypes of a model's parameters, such as ``float16, float32``."""
    dtypes = {str(parameter.dtype).removeprefix("torch.") for parameter in model.parameters()}
    return ", ".join(sorted(dtypes))


def _measure_video(
    run_video: VideoBenchmark, operations: OperationCounts, device: torch.device, settings: CostSettings
) -> VideoCost:
    """Measure time and energy per frame. The video must have been run once before, so that all kernels are compiled."""
    seconds = statistics.median(time_calls(run_video, _NUM_REPEATS, settings.seconds / 2))
    joules = measure_energy(run_video, device, settings.seconds, idle_seconds=0.0).joules_per_call
    return VideoCost(
        frames=run_video.frames,
        seconds=seconds / run_video.frames,
        preparing_s=run_video.preparing_s / run_video.frames,
        joules=None if joules is None else joules / run_video.frames,
        estimated_joules=operations.estimated_joules / run_video.frames,
    )


def load_first_test_clip(directory: Path, accelerator: Accelerator | None = None) -> Sample:
    """Return the first clip of a run's first test case, preprocessed as the model's input.

    In a distributed run, pass the ``accelerator`` of a single-process predictor.

    Raises:
        MedvidError: the run's data are missing or cannot be read.
    """
    resolved, case = load_first_test_case(directory)
    config = resolved.config
    streams = resolved.input_spec.streams
    preparation = plan_preparation(registry(), config.preprocess, streams)
    clip_steps = plan_clip_steps(registry(), streams, preparation, [case])
    if preparation is not None:
        accelerator = accelerator or create_accelerator()
        prepared = preparation.prepare([drop_masks(case)], config.cache, accelerator, Progress(enabled=False))
        case = prepared.cases[case.case_id]
    clip_plan = ClipPlan(config.clip, resolved.input_spec, clip_steps, find_crop=find_crop)
    sample = clip_plan.read(case, *clip_plan.window(case), masks=False)
    if prompt_module := load_prompt_module(resolved.model, config.evaluate):  # the model needs clicks or boxes
        annotated: Any = prompt_module.annotated(case, config.evaluate.prompt)
        prompts = () if annotated is None else annotated.prompts
        first_frame = 0  # the frame of a prompt does not affect the cost
        sample["prompts"] = [prompt.to_model(first_frame, sample["affine"], config.clip.size) for prompt in prompts]
    return sample


def make_inference_call(model: nn.Module, batch: Batch, device: torch.device) -> Callable[[], None]:
    """Return a function that calls the model and returns when the device has finished."""

    def run() -> None:
        with torch.inference_mode():
            model(batch)
        if device.type != "cpu":
            torch.accelerator.synchronize(device)

    return run


def time_calls(run: Callable[[], None], calls: int, seconds: float) -> list[float]:
    """Return the duration of each call in seconds.

    There are ``calls`` calls, or more if together they take less than `_MIN_TIMING_S`. No call except the first starts
    after ``seconds`` have passed.
    """
    times: list[float] = []
    elapsed_s = 0.0
    while True:
        start_time = time.perf_counter()
        run()
        times.append(time.perf_counter() - start_time)
        elapsed_s += times[-1]
        has_enough_calls = len(times) >= calls and elapsed_s >= _MIN_TIMING_S
        if has_enough_calls or elapsed_s >= seconds:
            return times


def measure_throughput(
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
        clip_s: the time of one clip. A batch that would take too long is skipped: a smaller one saturates the device.
    """
    best_size = 1
    best_rate = 1 / clip_s
    budget_mib = _get_free_mib(device) / 2
    deadline = time.perf_counter() + 2 * settings.seconds
    for size in sorted(set(settings.batch_sizes) - {1}):
        expected_s = 2 * size / best_rate  # one call warms up, and one is timed
        if size * clip_mib > budget_mib or time.perf_counter() + expected_s > deadline:
            break
        try:
            run = make_inference_call(model, to_device(collate([sample] * size), device), device)
            run()
            times = time_calls(run, _NUM_REPEATS, settings.seconds / len(settings.batch_sizes))
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            break
        rate = size / statistics.median(times)
        if rate > best_rate:
            best_size = size
            best_rate = rate
        elif size > 2 * best_size:  # stop only at the second size that is slower: the first may be noise
            break
    return best_size, best_rate


def _get_free_mib(device: torch.device) -> float:
    """Return the free memory of a GPU, or the host memory available to this process, in MiB."""
    if device.type == "cuda":
        free_bytes, _total_bytes = torch.cuda.mem_get_info(device)
        return free_bytes / MIB
    return HostResources.detect().memory / MIB


def measure_memory_mib(model: nn.Module, work: Callable[[], object], device: torch.device) -> float:
    """Return the peak memory of ``work`` in MiB: the model's weights plus the tensors that the work allocates.

    The weights of other networks that it calls are included. Other memory of the process is not, so the result does
    not depend on which rows were measured before. Only a CUDA GPU also reports the workspace inside an operation.
    """
    # Weak references: a network that the work loads and frees again is already counted among its allocations.
    modules = weakref.WeakSet([model])
    with register_module_forward_pre_hook(lambda module, inputs: modules.add(module)):
        allocated_bytes = measure_peak_bytes(work, device)
    weights = {tensor for module in modules for tensor in (*module.parameters(), *module.buffers())}
    return (sum(tensor.nbytes for tensor in weights) + allocated_bytes) / MIB
