"""Measure the inference cost of a trained model on the first test case of its run.

The main figure is the end-to-end cost of that whole video, from its file to the predictions. The network alone is
measured too, on the video's first clip, which is already in memory.
"""

import platform
import statistics
from pathlib import Path
from typing import Any

import numpy as np
import torch
from accelerate import Accelerator
from torch import nn

from medvid.cohort.preparation import plan_clip_steps, plan_preparation
from medvid.evaluation.prompting import load_prompt_module
from medvid.experiments.compare.benchmarking import (
    NUM_REPEATS,
    CostSettings,
    make_inference_call,
    measure_memory_mib,
    measure_throughput,
    time_calls,
)
from medvid.experiments.compare.cost import Cost, PeakMemory, SpikingEnergyEstimate, VideoCost
from medvid.experiments.compare.energy import measure_energy
from medvid.experiments.compare.operations import OperationCounts, count_operations
from medvid.experiments.compare.whole_video import VideoBenchmark, load_first_test_case
from medvid.media.fan import find_crop
from medvid.prediction.predictor import Predictor
from medvid.system.devices import create_accelerator
from medvid.system.environment import describe_device
from medvid.system.progress import Progress
from medvid.system.reuse import cache_indexing
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Sample, drop_masks
from medvid_core.data.loader import ClipPlan
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun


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
    seconds = statistics.median(time_calls(run_video, NUM_REPEATS, settings.seconds / 2))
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
