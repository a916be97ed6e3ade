"""The inference pipeline, shared by ``predict``, ``evaluate``, ``serve`` and ``stream``.

    subsample to  →  test-time      →  run the network:   →  track    →  estimate  →  restore size  →  measure,
    the model's      normalisation     windows, a state,     lesions     quality      and frame        write
    frame rate                         a temporal stage,                              rate
                                       or a tracker

A live stream is pushed frame by frame (`Streamer`), so its steps must be causal. It may never end, so its last steps
measure as it goes. A recording is pushed whole and then finished, so its steps may look at later frames. Its masks come
out in blocks, which the caller writes or scores at once; `Predictor.conclude` measures them after the last block.

The entry points for a recording are `segment_case` (masks) and `predict_case` (all other outputs). Both get their
steps from `build_pipeline`, which has three variants: for a stream, for the masks of a recording, and for its other
outputs.

Terms:

    windows           how a video is cut into the network's clips and read; ``windows.clip`` holds the clip settings
    capabilities      a model with what it supports. For several videos, detect them once and pass them as the model.
    info              the metadata from the model's file; None for a baseline
    member            the capabilities of one network of an ensemble, or of the only network
    temporal stage    a layer that refines per-frame masks along the video
    temporal segment  a part of a video between two lasting changes of the image, such as a switch of the depth
    study             a case that consists of several videos, ``case.clips``
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from medvid.prediction.batching.sizes import choose_gpu_batch_size
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.calibration import add_calibrated, correct_for_class_weights, without_calibration
from medvid.prediction.capabilities import Capabilities, detect_capabilities
from medvid.prediction.ensemble import average_predictions
from medvid.prediction.prompts import Prompts
from medvid.prediction.stages.adapting import LiveAdapter, RecordingAdapter
from medvid.prediction.stages.base import Pipeline, PipelineStep, RecordedVideo, RemarkCallback
from medvid.prediction.stages.judging import LiveOutputFilter, QualityEstimator, StreamMonitor
from medvid.prediction.stages.lesions import LesionFilter, LiveLesionMeasurer
from medvid.prediction.stages.live_network import LiveRunner
from medvid.prediction.stages.network import MaskRunner, NonMaskRunner
from medvid.prediction.stages.pacing import LiveSubsampler, Subsampler
from medvid.prediction.stages.restoring import RateRestorer, SizeRestorer
from medvid.prediction.studies import DEFAULT_POOLING, get_pooling_spec
from medvid.prediction.windows import Windows
from medvid.system.background.readers import has_safe_readers, thread_safe
from medvid_core.data.cases import Case
from medvid_core.inference.running import Answers, Values
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec, resolve
from medvid_core.tasks import find_mask_output, task_of


def build_pipeline(
    capabilities: Capabilities,
    outputs: Sequence[OutputSpec],
    windows: Windows,
    video: Case | None,
    prompts: Prompts | None = None,
    live: RemarkCallback | None = None,
) -> Pipeline[Any]:
    """Return the pipeline for one video.

    Args:
        capabilities: of the model.
        outputs: to predict. For a recording, either the masks or the other outputs, since their windows may differ.
        windows: the clip settings and the device.
        video: the recording. For a stream, the file that it plays, if any.
        prompts: the user's points, boxes or masks.
        live: for a stream, the callback that reports its remarks as they arise; None for a recording.
    """
    if live:
        return Pipeline(_list_stream_steps(capabilities, outputs, windows, video, prompts, report=live))
    mask_output = find_mask_output(outputs)
    if mask_output:
        return Pipeline(_list_mask_steps(capabilities, mask_output, windows, video, prompts))
    return Pipeline(_list_non_mask_steps(capabilities, outputs))


def _list_stream_steps(
    capabilities: Capabilities,
    outputs: Sequence[OutputSpec],
    windows: Windows,
    video: Case | None,
    prompts: Prompts | None,
    report: RemarkCallback,
) -> list[PipelineStep[Any]]:
    """Return the steps that predict all outputs of a live stream."""
    info = capabilities.info
    assert info is not None
    mask_output = find_mask_output(outputs)
    lesion_filter = _create_lesion_filter(info, mask_output, windows, prompts, recording=None)
    normalises = info.uses_test_time_normalisation(windows.clip.adapt)
    steps: list[PipelineStep[Any]] = [
        LiveSubsampler(capabilities, normalises, report),
        LiveAdapter(info, normalises, report),
        LiveRunner(capabilities, windows),
    ]
    if lesion_filter:
        steps.append(lesion_filter)
    steps.append(StreamMonitor(info, report))
    if mask_output:
        steps.append(SizeRestorer())
        if lesion_filter:
            steps.append(LiveLesionMeasurer(mask_output, lesion_filter.follower, video))
    steps.append(LiveOutputFilter(capabilities))
    return steps


def _list_mask_steps(
    capabilities: Capabilities, output: OutputSpec, windows: Windows, video: Case | None, prompts: Prompts | None
) -> list[PipelineStep[Any]]:
    """Return the steps that segment a recording. Every frame gets a mask, so there is no subsampling."""
    info = capabilities.info
    lesion_filter = _create_lesion_filter(info, output, windows, prompts, recording=video)
    estimates_quality = info is not None and _can_estimate_quality(info, windows)
    # The runner can begin the estimator's per-frame statistics early, unless a lesion filter changes the masks.
    begins_summaries = estimates_quality and lesion_filter is None
    runner = MaskRunner(capabilities, output, prompts, begins_summaries=begins_summaries)
    steps: list[PipelineStep[Any]] = [RecordingAdapter(info, splits_segments=runner.is_local, runner=runner), runner]
    if lesion_filter:
        steps.append(lesion_filter)
    if info and video and estimates_quality:
        removes_stray_components = windows.clip.adapt is not False
        steps.append(QualityEstimator(info, video, removes_stray_components))
    steps.append(SizeRestorer())
    return steps


def _list_non_mask_steps(capabilities: Capabilities, outputs: Sequence[OutputSpec]) -> list[PipelineStep[Any]]:
    """Return the steps that predict the classes, numbers and points of a recording."""
    info = capabilities.info
    # Only points can be predicted for each temporal segment separately. Other outputs need the whole video.
    are_all_points = all(task_of(output).located for output in outputs)
    return [
        Subsampler(info),
        RecordingAdapter(info, splits_segments=are_all_points),
        NonMaskRunner(capabilities, outputs),
        RateRestorer(info, outputs),
    ]


def _create_lesion_filter(
    info: ModelInfo | None, output: OutputSpec | None, windows: Windows, prompts: Prompts | None, recording: Case | None
) -> LesionFilter | None:
    """Return the step that tracks lesions, and removes false detections; None if the masks hold no lesions."""
    if not (info and output and output.lesions and task_of(output).outlines_objects):
        return None
    if windows.only_starts:  # only selected windows are computed, but tracking needs consecutive frames
        return None
    thresholds = {} if prompts else info.lesions  # a prompted lesion is never filtered out
    return LesionFilter(output, thresholds, recording)


def _can_estimate_quality(info: ModelInfo, windows: Windows) -> bool:
    """Return whether the model has finished training statistics, or ``clip.adapt=true`` permits default ones."""
    statistics = info.form  # of the training videos' appearance
    return bool(statistics or windows.clip.adapt) and not statistics.is_unfinished


def subsample_and_normalise(info: ModelInfo | None, video: Case, windows: Windows) -> RecordedVideo:
    """Return a video subsampled and normalised as for inference, for tools that call the network themselves."""
    first_steps = Pipeline[RecordedVideo]([Subsampler(info), RecordingAdapter(info, splits_segments=False)])
    (recording,) = first_steps.push(RecordedVideo(video, windows))
    return recording


def segment_case(
    model: nn.Module | Capabilities, output: OutputSpec, case: Case, windows: Windows, prompts: Prompts | None = None
) -> Iterator[FrameBlock]:
    """Yield the class probabilities of every frame of a case, in order; for an ensemble, the mean over its models.

    Memory does not grow with the length of the video. Only if prompts are carried from window to window, it grows with
    the number of frames before the first prompt.

    Raises:
        DataError: a frame cannot be read.
    """
    for result in _run_recording(detect_capabilities(model), [output], case, windows, prompts):
        assert result.masks is not None
        yield result.masks


def predict_case(
    model: nn.Module | Capabilities, outputs: Sequence[OutputSpec], case: Case, windows: Windows
) -> Values:
    """Return the predictions for a case other than masks, on the CPU, in the shapes of `ScoredCase.predicted`.

    - Values of the whole video are averaged over at most ``clip.windows`` windows. With ``clip.overlap`` one less than
      ``clip.frames``, they are averaged over every clip of the video, as EchoNet-Dynamic does.
    - Values of frames are blended over the windows. A causal model makes one pass through the video instead, as in a
      stream, unless ``clip.overlap`` or ``clip.blend`` asks for blending.
    - With ``clip.rate``, the values of frames that are not analysed are interpolated.
    - Each model applies its `Calibration`, and an ensemble averages its models. For a study, see `PoolingSpec`.

    Raises:
        DataError: a frame cannot be read.
    """
    if isinstance(model, Answers):  # a baseline, which predicts from the case's metadata without reading frames
        return model.answer(case)
    capabilities = detect_capabilities(model)
    if case.clips:
        values = average_predictions(
            [_predict_study(member, outputs, case, windows) for member in capabilities.members]
        )
    else:
        values = _predict_video(capabilities, outputs, case, windows)
    return correct_for_class_weights(capabilities.info, values) if capabilities.info else values


def measure_loads(
    capabilities: Capabilities, outputs: Sequence[OutputSpec], cases: Sequence[Case], windows: Windows
) -> list[float]:
    """Return the fraction of a GPU batch that each case fills; infinity if it cannot share a batch with other cases.

    A case runs alone if it needs code that is not thread-safe, or a network that does more than predict independent
    windows: one that tracks, carries a state, or pools the videos of a study.
    """
    frames_per_batch = choose_gpu_batch_size(windows.clip, windows.device) * windows.clip.frames
    has_safe_tasks = all(thread_safe(task_of(output)) for output in outputs)
    holds_one_window = frames_per_batch == windows.clip.frames
    has_independent_windows = (_has_independent_windows(member, windows) for member in capabilities.members)
    if holds_one_window or not has_safe_tasks or not all(has_independent_windows):
        return [math.inf] * len(cases)

    def measure(case: Case) -> float:
        if case.clips or not has_safe_readers(case):
            return math.inf
        case_windows = replace(windows, is_video_level=all(task_of(output).belongs_to == "clip" for output in outputs))
        return len(case_windows.starts(case.frames)) * windows.clip.frames / frames_per_batch

    return list(map(measure, cases))


def _has_independent_windows(member: Capabilities, windows: Windows) -> bool:
    """Return whether a network's windows are independent of each other, and can be made in any thread."""
    uses_stage = member.uses_temporal_stage(windows)
    if member.is_tracker or (member.carries_state(windows) and not uses_stage):
        return False
    clip_plan = windows.clips.adapt_to(member.network)
    if not replace(windows, clips=clip_plan).is_thread_safe:
        return False
    return not uses_stage or thread_safe(member.temporal_stage)


def _run_recording(
    capabilities: Capabilities,
    outputs: Sequence[OutputSpec],
    video: Case,
    windows: Windows,
    prompts: Prompts | None = None,
) -> Iterator[RecordedVideo]:
    pipeline = build_pipeline(capabilities, outputs, windows, video, prompts)
    yield from pipeline.push(RecordedVideo(video, windows))
    yield from pipeline.finish()


def _predict_video(capabilities: Capabilities, outputs: Sequence[OutputSpec], video: Case, windows: Windows) -> Values:
    """Return the predictions for one video, joined along time if its temporal segments were predicted separately."""
    by_segment = [segment.predictions for segment in _run_recording(capabilities, outputs, video, windows)]
    first = by_segment[0]
    if len(by_segment) == 1:
        return first
    # There are several segments only if all outputs are points per frame.
    return {name: torch.cat([values[name] for values in by_segment]) for name in first}


def _predict_study(member: Capabilities, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> Values:
    """Pool the predictions for the videos of a study, and calibrate only the pooled result."""
    info = member.info
    pool = resolve(get_pooling_spec(info.pooling["pool"] if info else DEFAULT_POOLING).predict)
    # The videos are predicted by a copy of the model that applies neither a calibration nor class weights.
    is_calibrated = info and (info.calibration or info.class_weights)
    network = without_calibration(member.model) if is_calibrated else member.model
    return add_calibrated(info, dict(pool(network, outputs, study, windows)))
