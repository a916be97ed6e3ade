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
outputs. A *temporal stage* is a layer that refines per-frame masks along the video; a `Stage` is a pipeline step.

For several videos, detect the model's `Capabilities` once, and pass them in place of the model.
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
from medvid.prediction.stages.base import Pipeline, Recording, RemarkCallback, Stage
from medvid.prediction.stages.judging import LiveGate, QualityEstimator, StreamMonitor
from medvid.prediction.stages.lesions import LesionFilter, LiveLesionMeasurer
from medvid.prediction.stages.network import LiveRunner, MaskRunner, NonMaskRunner
from medvid.prediction.stages.pacing import LiveSubsampler, Subsampler
from medvid.prediction.stages.restoring import RateRestorer, SizeRestorer
from medvid.prediction.studies import DEFAULT_POOLING, get_pooling_spec
from medvid.prediction.windows import Windows
from medvid.system.background import has_safe_readers, thread_safe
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
    info = capabilities.info
    mask_output = find_mask_output(outputs)
    lesion_filter = None
    # Lesions are tracked through consecutive frames, so not if only selected windows are computed (``windows.only``).
    if info and mask_output and mask_output.lesions and task_of(mask_output).outlines_objects and not windows.only:
        thresholds = {} if prompts else info.lesions  # a prompted lesion is never filtered out
        lesion_filter = LesionFilter(mask_output, thresholds, None if live else video)

    stages: list[Stage[Any] | None]
    if live:
        assert info is not None
        adapts = info.uses_test_time_normalisation(windows.clip.adapt)
        stages = [
            LiveSubsampler(capabilities, adapts, live),
            LiveAdapter(info, adapts, live),
            LiveRunner(capabilities, windows),
            lesion_filter,
            StreamMonitor(info, live),
            SizeRestorer() if mask_output else None,
            LiveLesionMeasurer(mask_output, lesion_filter.follower, video) if mask_output and lesion_filter else None,
            LiveGate(capabilities),
        ]
    elif mask_output:  # masks are predicted for every frame, so there is no subsampling
        runner = MaskRunner(capabilities, mask_output, prompts)
        # Mask quality is estimated from the statistics of the training videos (``info.form``), or from defaults if
        # ``clip.adapt`` is forced on. A model that is still in training has no complete statistics yet.
        estimates_quality = info and (info.form or windows.clip.adapt) and not info.form.is_unfinished
        # The runner starts the per-frame statistics early only if the estimator gets its blocks unchanged.
        runner.is_judged = bool(estimates_quality) and lesion_filter is None
        stages = [
            RecordingAdapter(info, splits_segments=runner.is_local, runner=runner),
            runner,
            lesion_filter,
            # Unless ``clip.adapt`` is off, the estimator also removes stray components.
            QualityEstimator(info, video, windows.clip.adapt is not False)
            if info and video and estimates_quality
            else None,
            SizeRestorer(),
        ]
    else:
        stages = [
            Subsampler(info),
            # Only points can be predicted for each temporal segment separately. Other outputs need the whole video.
            RecordingAdapter(info, splits_segments=all(task_of(output).located for output in outputs)),
            NonMaskRunner(capabilities, outputs),
            RateRestorer(info, outputs),
        ]
    return Pipeline([stage for stage in stages if stage])


def subsample_and_normalise(info: ModelInfo | None, video: Case, windows: Windows) -> Recording:
    """Return a video subsampled and normalised as for inference, for tools that call the network themselves."""
    first_stages = Pipeline[Recording]([Subsampler(info), RecordingAdapter(info, splits_segments=False)])
    (recording,) = first_stages.push(Recording(video, windows))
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

    Clip values are averaged over the windows, at most ``clip.windows`` (with ``clip.overlap`` one less than
    ``clip.frames``: over every clip of the video, as EchoNet-Dynamic does). Frame values of a causal model come from
    one pass through the whole video, as in a stream; for other models, or if ``clip.overlap`` or ``clip.blend`` asks
    for it, they are blended over the windows. For an ensemble, all values are means over its models. For a study, see
    `PoolingSpec`. Each model applies its `Calibration`. With ``clip.rate``, the values of frames that are not analysed
    are interpolated.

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
        # There are several temporal segments only if all outputs are points per frame, which are joined along time.
        segments = [segment.answers for segment in _run_recording(capabilities, outputs, case, windows)]
        values = segments[0]
        if len(segments) > 1:
            values = {name: torch.cat([segment[name] for segment in segments]) for name in values}
    return correct_for_class_weights(capabilities.info, values) if capabilities.info else values


def measure_loads(
    capabilities: Capabilities, outputs: Sequence[OutputSpec], cases: Sequence[Case], windows: Windows
) -> list[float]:
    """Return the fraction of a GPU batch that each case fills; infinity if it cannot share a batch with other cases.

    A case runs alone if it needs code that is not thread-safe, or a network that does more than predict independent
    windows: one that tracks, carries a state, or pools the videos of a study.
    """

    def takes_plain_windows(member: Capabilities) -> bool:
        """Return whether a network's windows are independent of each other, and can be made in any thread."""
        uses_stage = member.uses_temporal_stage(windows)
        if member.is_tracker or (member.carries_state(windows) and not uses_stage):
            return False
        plan = windows.clips.adapt_to(member.network)
        return replace(windows, clips=plan).has_safe_code and (not uses_stage or thread_safe(member.temporal_stage))

    frames_per_batch = choose_gpu_batch_size(windows.clip, windows.device) * windows.clip.frames
    has_safe_tasks = all(thread_safe(task_of(output)) for output in outputs)
    # Every case runs alone if a batch holds only one window, or if a task or a network rules out sharing.
    if frames_per_batch == windows.clip.frames or not (
        has_safe_tasks and all(map(takes_plain_windows, capabilities.members))
    ):
        return [math.inf] * len(cases)

    def measure(case: Case) -> float:
        if case.clips or not has_safe_readers(case):
            return math.inf
        case_windows = replace(windows, whole_clip=all(task_of(output).belongs_to == "clip" for output in outputs))
        return len(case_windows.starts(case.frames)) * windows.clip.frames / frames_per_batch

    return list(map(measure, cases))


def _run_recording(
    capabilities: Capabilities,
    outputs: Sequence[OutputSpec],
    video: Case,
    windows: Windows,
    prompts: Prompts | None = None,
) -> Iterator[Recording]:
    pipeline = build_pipeline(capabilities, outputs, windows, video, prompts)
    yield from pipeline.push(Recording(video, windows))
    yield from pipeline.finish()


def _predict_study(member: Capabilities, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> Values:
    """Pool the predictions for the videos of a study, and calibrate only the pooled result."""
    info = member.info
    pool = resolve(get_pooling_spec(info.pooling["pool"] if info else DEFAULT_POOLING).predict)
    # The videos are predicted by a copy of the model that applies neither a calibration nor class weights.
    network = without_calibration(member.model) if info and (info.calibration or info.class_weights) else member.model
    return add_calibrated(info, dict(pool(network, outputs, study, windows)))
