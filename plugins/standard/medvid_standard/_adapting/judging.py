"""Say which masks of a video should not be trusted, frame by frame and class by class."""

from __future__ import annotations

import statistics
from dataclasses import replace

import numpy as np

from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data import Case
from medvid_core.inference import Estimate, FrameBlock, Quality
from medvid_core.models import ModelInfo
from medvid_core.tasks import masks_of
from medvid_standard._adapting.appearance import measure_video, spread_frames
from medvid_standard._adapting.form import Span, read_form
from medvid_standard._adapting.levels import scale_video
from medvid_standard._adapting.quality import Symptoms, apply_losses, remove_strays, weigh_symptoms
from medvid_standard._adapting.timeline import FLOW, Timeline, find_timeline
from medvid_standard.vocabulary import term

_DOUBTS = np.array(
    [
        "the model is unsure of the outlines",
        "a structure is missing or falls into pieces",
        "the outlines jump from frame to frame",
    ],
    object,
)
_BLANK, _FROZEN = "the video shows nothing", "the video is frozen"
_ALL_OVER = "far more of the picture is marked than in any training frame"

_FAILED, _FAILED_FRAMES = 0.7, 3
"""A mask with a lower estimate has failed. So many failed frames in a row give the whole video a caution."""

_UNFITTED_LIMIT = 0.75
"""The highest limit without validation patients. The usual symptoms are then those of patients whom the network has
learnt by heart, and even good masks of others exceed them."""

_SPARED = 0.05
"""In a doubtful frame, a class is still trusted if its estimate lies within this of the usual Dice."""

_NEARLY_DRAWN, _SPECK = 1 / 3, 0.05
"""A class that is not expected counts if it reaches this probability in an empty frame, or this share of the masks."""

_WRONG = 2.0
"""A mask that cannot be right loses this much of the logarithm of Dice, however sure the network is."""

_UNKNOWN_AREA = Span(0.0, 0.0, 0.8)
"""The share of the frame that a class is taken to cover in training if the model file does not say."""


class MaskJudge:
    """The answer to the hook ``medvid_judge``.

    Only known anatomy, such as a ventricle, must be in one piece, and may leave the view only for a whole stretch. A
    lesion may be absent, or one of several.
    """

    def __init__(self, info: ModelInfo, video: Case) -> None:
        self._info, self._video, self._form, self._symptoms = info, video, read_form(info), Symptoms()
        self._names = output.mask_classes[1:] if (output := masks_of(info.outputs)) else ()
        self._is_anatomy = np.array([term(name, "structure") is not None for name in self._names])

    def review(self, block: FrameBlock) -> FrameBlock:
        """Take in some frames, and remove stray pieces. The estimate is of the masks as the network drew them."""
        self._symptoms.add(block)
        if not (self._form.in_one_piece and self._symptoms.has_fragments):
            return block
        probabilities = block.probabilities.clone()
        for maps in probabilities.numpy():
            remove_strays(maps, self._form.in_one_piece)
        return replace(block, probabilities=probabilities)

    def conclude(self) -> Quality:
        """Return the estimates. Each doubt names a fault of the picture, or else the symptom that weighs most."""
        fit, areas, timeline = self._form.quality, self._symptoms.areas, self._find_timeline()
        losses, reasons, counts = self._weigh_masks(timeline)
        dice, of_frames = apply_losses(losses, fit), apply_losses(losses.mean(1), fit)
        is_shown, limit = counts | (areas > 0), fit.limit if fit.patients else min(fit.limit, _UNFITTED_LIMIT)
        shares_doubt = is_shown & (dice < fit.dice - _SPARED) & (of_frames < limit)[:, None]
        doubts = np.where((counts & (dice < _FAILED)) | shares_doubt, reasons, "")
        doubts[timeline.has_flow] = FLOW

        flicker = weigh_symptoms(np.array([np.nan, np.nan, self._symptoms.flicker.share]), fit)[2]
        overall = float(apply_losses(losses.mean() + flicker, fit))
        jumps = overall < limit and flicker > losses.mean()
        if fault := self._find_fault(timeline) or (_DOUBTS[2] if jumps else ""):
            doubts[:], overall = fault, 0.0 if fault == _BLANK else overall
        has_failed = (of_frames < _FAILED) | np.isin(doubts, (_ALL_OVER, _BLANK)).any(1)
        is_cautioned = fault or overall < limit or timeline.has_flow.any() or _lasts(has_failed)

        cuts = tuple(stretch.start for stretch in timeline.stretches[1:])
        columns = zip(np.where(is_shown, dice, np.nan).T.round(3).tolist(), doubts.T.tolist(), strict=True)
        classes = tuple(Estimate(tuple(values), tuple(texts), cuts) for values, texts in columns)
        return Quality(overall, self._summarise(doubts) if is_cautioned else "", classes)

    def _find_timeline(self) -> Timeline:
        """Return the video's timeline, or a blank one if only some of its windows were computed."""
        if (count := len(self._symptoms.areas)) == self._video.frames:
            return find_timeline(self._info, self._video)
        return Timeline([range(count)], np.zeros(count, bool), np.zeros(count, bool))

    def _weigh_masks(self, timeline: Timeline) -> tuple[Floats, Array, Bools]:
        """Return three arrays [T,K]: the sums of `weigh_symptoms`, their main cause, and which masks count alone.

        A mask does not count if it is a speck beside others, or is empty and probably rightly so.
        """
        fit, areas = self._form.quality, self._symptoms.areas
        labels, total = np.arange(len(self._names)) + 1, areas.sum(1, keepdims=True)
        is_in_view = ~_find_out_of_view(total[:, 0] == 0, timeline)[:, None]
        is_expected = is_in_view & self._is_anatomy & np.isin(labels, fit.always)
        symptoms = np.pad(self._symptoms.tabulate(is_expected), ((0, 0), (0, 0), (0, 1)), constant_values=np.nan)
        symptoms[:, ~self._is_anatomy, 1] = np.nan
        counts = is_expected | np.where(total > 0, areas >= _SPECK * total, symptoms[..., 0] >= _NEARLY_DRAWN)
        weighed = weigh_symptoms(symptoms, fit)
        losses = np.where(counts | (total > 0), weighed.sum(-1), 0.0)
        reasons = _DOUBTS[np.where(is_expected & (areas == 0), 1, weighed[..., :2].argmax(-1))]
        largest = np.array([self._form.spans.get(f"area/{label}", _UNKNOWN_AREA).high for label in labels])
        is_all_over, is_imagined = areas > np.sqrt(largest).clip(1 / 3), timeline.is_empty[:, None] & (areas > 0)
        for is_wrong, reason in ((is_all_over, _ALL_OVER), (is_imagined, _BLANK)):
            losses[is_wrong], reasons[is_wrong] = _WRONG, reason
        return losses, reasons, counts

    def _summarise(self, doubts: Array) -> str:
        """Return the commonest of the doubts [T,K], and say if it spares some classes or most frames."""
        is_doubted = doubts != ""
        reason: str = statistics.mode(doubts[is_doubted].tolist() or _DOUBTS[:1])
        names = [name for name, frames in zip(self._names, is_doubted.T, strict=True) if frames.any()]
        where = " in some frames" if 0 < 2 * is_doubted.any(1).sum() < len(doubts) else ""
        return reason + where + (f" ({', '.join(names)})" if 0 < len(names) < len(self._names) else "")

    def _find_fault(self, timeline: Timeline) -> str:
        """Say if the whole video is blank or frozen: a network can be sure of its masks for both."""
        if self._video.frames <= 2 or timeline.moves:
            return ""
        video = scale_video(self._video, stretches=False)
        look = measure_video(video, spread_frames(video, 8), self._info.clip_config())
        return _BLANK if look.is_blank else _FROZEN if self._form.moves and not look.moves else ""


def _find_out_of_view(is_unmarked: Bools, timeline: Timeline) -> Bools:
    """Return which unmarked frames [T] lie in a stretch that is mostly unmarked, unless every stretch is."""
    is_away = [is_unmarked[stretch.start : stretch.stop].mean() > 0.5 for stretch in timeline.stretches]
    return np.asarray(is_unmarked & np.repeat(is_away, list(map(len, timeline.stretches))) & (not all(is_away)))


def _lasts(has_failed: Bools) -> bool:
    """Whether `_FAILED_FRAMES` frames in a row have failed, or all frames of a shorter video."""
    count = min(_FAILED_FRAMES, len(has_failed))
    return bool(np.lib.stride_tricks.sliding_window_view(has_failed, count).all(1).any())
