"""Pipeline steps for quality control: estimate a recording's mask quality, and monitor a stream's input and output.

- `QualityEstimator` (recordings) estimates the Dice of the masks without annotation.
- `StreamMonitor` (streams) checks the input: colour Doppler flow for a grey model, and out-of-distribution frames.
- `LiveOutputFilter` (streams) checks the output: it replaces wrong values by NaN, and turns anomaly scores into alarms.

A recording gets the checks of the last two from `Predictor.conclude`, after the pipeline.
"""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from medvid.measuring.reasons import Reason
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid.prediction.adapting.judging import MaskJudge
from medvid.prediction.adapting.timeline import FLOW_WARNING, shows_flow
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.capabilities import Capabilities
from medvid.prediction.cautions import DistributionShift
from medvid.prediction.out_of_distribution import compute_image_statistics, find_differing_aspects, make_thumbnail
from medvid.prediction.stages.base import LiveFrame, PipelineStep, RecordedVideo, RemarkCallback
from medvid.prediction.withholding import Withheld
from medvid.runs.model_warnings import list_model_remarks
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Remark
from medvid_core.tasks import task_of

STREAM_SUBJECT = "the frames so far"
"""How messages describe what a stream's predictions refer to."""

ALARM_SUFFIX = ":alarm"
"""Suffix after the name of an anomaly output, for whether its alarm is on."""

OOD_CHECK_INTERVAL = 10
"""Every n-th frame is checked for distribution shift, together with the two frames that were checked before."""


class QualityEstimator(PipelineStep[RecordedVideo]):
    """Estimates the quality of a recording's masks with a `MaskJudge`, and optionally removes stray components."""

    def __init__(self, info: ModelInfo, video: Case, removes_strays: bool) -> None:
        self._judge = MaskJudge(info, video)
        self._last_frame = video.frames - 1
        self._removes_strays = removes_strays

    def push(self, frames: RecordedVideo) -> Iterator[RecordedVideo]:
        """Yield the block. The last block carries the `FrameBlock.quality` of the whole video."""
        assert frames.masks is not None
        cleaned = self._judge.review(frames.masks)
        block = cleaned if self._removes_strays else frames.masks
        if block.frames[-1] == self._last_frame:
            block = replace(block, quality=self._judge.conclude())
        yield replace(frames, masks=block)


class StreamMonitor(PipelineStep[LiveFrame]):
    """Monitors a stream for colour flow and distribution shift, and reports each warning when it begins."""

    def __init__(self, info: ModelInfo, report: RemarkCallback) -> None:
        self._training_summary = info.pictures
        self._report = report
        self._model_warnings = [
            remark.text for remark in list_model_remarks(info, STREAM_SUBJECT) if remark.needs_action
        ]
        self._is_grey = bool(info.form) and get_appearance_statistics(info).is_grey
        self._has_seen_flow = False
        self._thumbnails = deque[Array](maxlen=3)
        self._frame_count = 0
        self._ood_warning = ""

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with its `LiveFrame.cautions`."""
        has_flow = self._is_grey and shows_flow(frames.image)  # the original image, since the normalised one is grey
        if has_flow and not self._has_seen_flow:
            self._has_seen_flow = True
            self._report(Remark("caution", FLOW_WARNING))
        if self._training_summary and self._frame_count % OOD_CHECK_INTERVAL == 0:
            ood_warning = DistributionShift(self._find_ood_aspects(frames.network_input)).caution
            if ood_warning and not self._ood_warning:
                self._report(Remark("caution", ood_warning))
            self._ood_warning = ood_warning
        self._frame_count += 1
        # If no check applies to this model, ``cautions`` stays None. An empty text means that the checks found nothing.
        if self._training_summary or self._model_warnings or self._is_grey:
            cautions = [*self._model_warnings, self._ood_warning, FLOW_WARNING if has_flow else ""]
            frames = replace(
                frames, is_out_of_distribution=bool(self._ood_warning), cautions=" ".join(filter(None, cautions))
            )
        yield frames

    def _find_ood_aspects(self, image: Array) -> list[str]:
        """Add a frame to the latest ones, and return the aspects in which they are out of distribution."""
        self._thumbnails.append(make_thumbnail(image))
        aspects = find_differing_aspects(self._training_summary, compute_image_statistics(self._thumbnails))
        if not aspects:
            return []
        latest = self._thumbnails[-1]
        # Before warning, check that the latest frame alone differs too, both from whole training videos and from single
        # training frames. One phase of a video may look unlike the average of any whole video.
        summaries = filter(None, (self._training_summary, self._training_summary.frames))
        if all(find_differing_aspects(summary, compute_image_statistics([latest])) for summary in summaries):
            return aspects
        self._thumbnails = deque([latest], maxlen=3)  # only earlier frames differed, such as a black start
        return []


class LiveOutputFilter(PipelineStep[LiveFrame]):
    """Withholds the predictions of a stream that are known to be wrong, and raises its alarms."""

    def __init__(self, capabilities: Capabilities) -> None:
        info = get_model_info(capabilities.model)
        self._video_outputs = [output for output in info.outputs if task_of(output).belongs_to == "clip"]
        self._constant_outputs = Withheld.for_model(capabilities.model)
        self._rules = {name: rule for name in info.alarms if (rule := AlarmRule.find(info.alarms, name))}
        # For each anomaly output, the time at which its score was last high. An alarm stays on for a while after that.
        self._last_high_s = dict.fromkeys(self._rules, -math.inf)

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with NaN for what is `LiveFrame.withheld`, and with an `ALARM_SUFFIX` for each armed rule."""
        predicted = {output.name: frames.predictions[output.name].numpy() for output in self._video_outputs}
        scored = ScoredCase(case_id="", group_id="", predicted=predicted, true={})
        unreliable_reason = Reason.UNLIKE if frames.is_out_of_distribution else ""
        withheld = Withheld(Withheld.for_video(scored, self._video_outputs, unreliable_reason) | self._constant_outputs)
        remaining = withheld.erase_predictions(scored, self._video_outputs).predicted
        predictions = frames.predictions | {name: torch.as_tensor(value) for name, value in remaining.items()}
        predictions |= {
            name + ALARM_SUFFIX: self._update_alarm(name, frames) for name, rule in self._rules.items() if rule.is_armed
        }
        yield replace(frames, predictions=predictions, withheld=withheld)

    def _update_alarm(self, output: str, frame: LiveFrame) -> Tensor:
        """Apply an output's alarm rule to the score of the next frame, and return whether the alarm is on."""
        scores = np.array([float(frame.predictions[output])])
        times_s = np.array([frame.assumed_time_s])
        is_on, self._last_high_s[output] = self._rules[output].apply(scores, times_s, self._last_high_s[output])
        return torch.tensor(is_on.item())
