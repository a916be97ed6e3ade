"""The way of a video through a trained model. ``predict``, ``evaluate``, ``serve`` and ``stream`` all take it.

    read at the    →  adapt  →  run the network:      →  follow   →  judge  →  restore size  →  measure  →  write
    model's rate                windows, a state, a       lesions              and rate
                                temporal stage, a tracker

A stream pushes frame after frame (`Streamer`). A recording is a stream that ends: it is pushed whole, and finished. So
its stages may look at later frames, where those of a stream must do without. Its masks come out in blocks, which the
caller writes or scores at once; `Predictor.conclude` measures them when all have come. A stream may never end, so its
last stages measure as it goes.

A caller with several videos finds the model's `Abilities` once, and gives these in place of the model.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from medvid.prediction.abilities import Abilities, find_abilities
from medvid.prediction.batching.sizes import count_filling_windows
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.calibration import add_calibrated, correct_for_class_weights, uncalibrated
from medvid.prediction.ensemble import average_answers
from medvid.prediction.prompts import Prompts
from medvid.prediction.stages.adapting import LiveAdapter, RecordingAdapter
from medvid.prediction.stages.base import Pipeline, Recording, Say, Stage
from medvid.prediction.stages.judging import Judge, LiveGate, Watch
from medvid.prediction.stages.lesions import LesionFilter, LesionLister
from medvid.prediction.stages.network import AnswerRunner, LiveRunner, MaskRunner
from medvid.prediction.stages.pacing import Pacer, Thinner
from medvid.prediction.stages.restoring import RateRestorer, SizeRestorer
from medvid.prediction.studies import DEFAULT_POOLING, get_pooling_spec
from medvid.prediction.windows import Windows
from medvid.system.background import has_safe_readers, thread_safe
from medvid_core.data.cases import Case
from medvid_core.inference.running import Answers, Values
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec, resolve
from medvid_core.tasks import masks_of, task_of


def build_pipeline(
    abilities: Abilities,
    outputs: Sequence[OutputSpec],
    windows: Windows,
    video: Case | None,
    prompts: Prompts | None = None,
    live: Say | None = None,
) -> Pipeline[Any]:
    """Return the stages for one video, in their order.

    Args:
        abilities: of the model.
        outputs: to predict. A recording gives either its masks or its other answers, since their windows may differ.
        windows: the settings of the clips, and the device.
        video: the recording. For a stream, the file that it plays, if any.
        prompts: what the user points at.
        live: for a stream, takes its remarks as they arise; None for a recording.
    """
    info = abilities.info
    masks = masks_of(outputs)
    lesions = None
    if info and masks and masks.lesions and task_of(masks).outlines_objects and not windows.only:
        fitted = {} if prompts else info.lesions  # what a user points at stays
        lesions = LesionFilter(masks, fitted, None if live else video)

    stages: list[Stage[Any] | None]
    if live:
        assert info is not None
        adapts = info.adapts(windows.clip.adapt)
        stages = [
            Pacer(abilities, adapts, live),
            LiveAdapter(info, adapts, live),
            LiveRunner(abilities, windows),
            lesions,
            Watch(info, live),
            SizeRestorer() if masks else None,
            LesionLister(masks, lesions.follower, video) if masks and lesions else None,
            LiveGate(abilities),
        ]
    elif masks:  # they are drawn for every frame, so no rate applies
        runner = MaskRunner(abilities, masks, prompts)
        is_judged = info and (info.form or windows.clip.adapt) and not info.form.is_unfinished
        runner.is_judged = bool(is_judged) and lesions is None
        stages = [
            RecordingAdapter(info, divides=runner.is_local, runner=runner),
            runner,
            lesions,
            Judge(info, video, windows.clip.adapt is not False) if info and video and is_judged else None,
            SizeRestorer(),
        ]
    else:
        stages = [
            Thinner(info),
            RecordingAdapter(info, divides=all(task_of(output).located for output in outputs)),
            AnswerRunner(abilities, outputs),
            RateRestorer(info, outputs),
        ]
    return Pipeline([stage for stage in stages if stage])


def thin_and_adapt(info: ModelInfo | None, video: Case, windows: Windows) -> Recording:
    """Return a whole video as it reaches the network, for tools that call the network themselves."""
    first_stages = Pipeline[Recording]([Thinner(info), RecordingAdapter(info, divides=False)])
    (recording,) = first_stages.push(Recording(video, windows))
    return recording


def segment_case(
    model: nn.Module | Abilities, output: OutputSpec, case: Case, windows: Windows, prompts: Prompts | None = None
) -> Iterator[FrameBlock]:
    """Yield the class probabilities of every frame of a case, in order; for an ensemble, the mean over its models.

    Memory does not grow with the length of the video. Only if prompts are carried from window to window, it grows with
    the part before the first prompt.

    Raises:
        DataError: a frame cannot be read.
    """
    for part in _run_recording(find_abilities(model), [output], case, windows, prompts):
        assert part.masks is not None
        yield part.masks


def predict_case(model: nn.Module | Abilities, outputs: Sequence[OutputSpec], case: Case, windows: Windows) -> Values:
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
    if isinstance(model, Answers):
        return model.answer(case)
    abilities = find_abilities(model)
    if case.clips:
        found = average_answers([_predict_study(member, outputs, case, windows) for member in abilities.members])
    else:
        found, *later = (stretch.answers for stretch in _run_recording(abilities, outputs, case, windows))
        if later:
            found = {name: torch.cat([each[name] for each in (found, *later)]) for name in found}
    return correct_for_class_weights(abilities.info, found) if abilities.info else found


def measure_loads(
    abilities: Abilities, outputs: Sequence[OutputSpec], cases: Sequence[Case], windows: Windows
) -> list[float]:
    """Return the fraction of a GPU's batch that each case fills; infinity if it must go alone.

    A case goes alone if it needs code that is bound to the caller's thread, or a network that does more than to answer
    for windows: one that tracks, carries a state, or pools the videos of a study.
    """

    def takes_plain_windows(member: Abilities) -> bool:
        uses_stage = member.uses_temporal_stage(windows)
        if member.is_tracker or (member.carries_state(windows) and not uses_stage):
            return False
        plan = windows.clips.adapt_to(member.network)
        return replace(windows, clips=plan).has_safe_code and (not uses_stage or thread_safe(member.temporal_stage))

    filling_frames = count_filling_windows(windows.clip, windows.device) * windows.clip.frames
    has_safe_tasks = all(thread_safe(task_of(output)) for output in outputs)
    if filling_frames == windows.clip.frames or not (
        has_safe_tasks and all(map(takes_plain_windows, abilities.members))
    ):
        return [math.inf] * len(cases)

    def measure(case: Case) -> float:
        if case.clips or not has_safe_readers(case):
            return math.inf
        own = replace(windows, whole_clip=all(task_of(output).belongs_to == "clip" for output in outputs))
        return len(own.starts(case.frames)) * windows.clip.frames / filling_frames

    return list(map(measure, cases))


def _run_recording(
    abilities: Abilities, outputs: Sequence[OutputSpec], video: Case, windows: Windows, prompts: Prompts | None = None
) -> Iterator[Recording]:
    pipeline = build_pipeline(abilities, outputs, windows, video, prompts)
    yield from pipeline.push(Recording(video, windows))
    yield from pipeline.finish()


def _predict_study(member: Abilities, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> Values:
    """Pool the answers for the videos of a study, and calibrate only the result."""
    info = member.info
    pool = resolve(get_pooling_spec(info.pooling["pool"] if info else DEFAULT_POOLING).predict)
    network = uncalibrated(member.model) if info and (info.calibration or info.class_weights) else member.model
    return add_calibrated(info, dict(pool(network, outputs, study, windows)))
