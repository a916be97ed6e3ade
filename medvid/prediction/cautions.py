"""The cautions and notes on a model's answers. The first three functions gather them for a prediction."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import zip_longest

from torch import nn

from medvid.audience import for_commands
from medvid.cohort.notes import GUESSED_FRAMES
from medvid.formatting import counted, joined
from medvid.media.thinning import thin_videos
from medvid.prediction.abilities import Abilities
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.unusable import list_cautions
from medvid.prediction.forecasts import warn_of_horizon
from medvid.prediction.outcome import Prediction
from medvid.prediction.resemblance import unlike, warn_of_length
from medvid.runs.cautions import answers_for
from medvid_core.arrays import Floats
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, few
from medvid_core.inference.running import CONFIDENCE
from medvid_core.models.build import describe
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Remark, has_code, make_remarks
from medvid_core.tasks import task_of

LEAST_CONFIDENCE = 0.5
"""A point with less confidence is doubtful."""


@dataclass(frozen=True)
class Unlikeness:
    """How a video is unlike a model's training pictures; false if it is not.

    Attributes:
        aspects: in what it differs, such as ``colour``.
        subject: what a sentence calls the video.
    """

    aspects: Sequence[str]
    subject: str = "The video"

    def __bool__(self) -> bool:
        return bool(self.aspects)

    @property
    def caution(self) -> str:
        """The warning that the answer may be wrong; empty if nothing differs."""
        return f"{self._describe()}: the answer may be wrong." if self else ""

    @property
    def note(self) -> str:
        """The fact alone, for masks whose quality is estimated; empty if nothing differs."""
        return f"{self._describe()}." if self else ""

    def _describe(self) -> str:
        return f"{self.subject} is unlike the model's training pictures in {joined(self.aspects)}"


def remark_on_video(
    model: nn.Module, found: Prediction, clip: ClipConfig, adaptations: Sequence[Adaptation]
) -> list[Remark]:
    """Say what the model did not see or could not use, what a preprocessor has found, and how the video was changed."""
    case = found.case
    assessments = [video.assessment for video in case.videos if video.assessment]
    cautions = warn_of_unused(describe(model), case, clip, adaptations)
    if found.scored:
        cautions.append(warn_of_points(found.scored.predicted))
        cautions += [caution for timeline in found.timelines for caution in timeline.list_cautions()]
        cautions += warn_of_horizon(model, case, found.scored)
    cautions += [caution for each in assessments for caution in each.cautions]
    return [
        *make_remarks("caution", cautions),
        *make_remarks("finding", (finding for each in assessments for finding in each.findings)),
        *make_remarks("note", (note_adapted(case, each.summary) for each in adaptations)),
    ]


def remark_on_trust(found: Prediction, difference: Unlikeness) -> Iterator[Remark]:
    """Yield what speaks against the answers as a whole."""
    if mode := found.case.unexpected_mode:
        advice = for_commands(f" If the model is made for that, write {mode!r} in the column view of a manifest.")
        yield Remark("caution", f"The file shows {mode}.{advice}", withholds=True)
    if difference and found.quality and not found.scored:  # the estimate decides, but it speaks only for masks
        yield Remark("note", difference.note)
    elif difference:
        yield Remark("caution", difference.caution, withholds=True)
    if found.quality and found.quality.doubt:
        yield Remark("caution", found.quality.caution, withholds=True)


def unlike_training(info: ModelInfo, case: Case, adaptations: Sequence[Adaptation] = ()) -> Unlikeness:
    """Return how a case, prepared as for the model, is unlike its training pictures.

    With ``adaptations``, one for each of its videos, these are compared as the network sees them.
    """
    aspects: list[str] = []
    for video, adaptation in zip_longest(case.videos, adaptations) if info.pictures else ():
        model = replace(info, fan_crop="none") if adaptation and adaptation.matrix else info
        with suppress(DataError):  # the prediction reports a video that cannot be read
            seen = adaptation.apply(video) if adaptation else video
            aspects += unlike(model, seen)
    return Unlikeness(tuple(dict.fromkeys(aspects)), _name_subject(case))


def warn_of_unused(info: ModelInfo, case: Case, clip: ClipConfig, adaptations: Sequence[Adaptation] = ()) -> list[str]:
    """Return a caution for each part of a case that the model does not see, or cannot use."""
    cautions = []
    is_limited = clip.windows and any(task_of(output).belongs_to == "clip" for output in info.outputs)
    for video, adaptation in zip_longest(case.videos, adaptations):
        seen = clip.windows * clip.frames * (adaptation or Adaptation()).clip.get("stride", clip.stride)
        if is_limited and 2 * seen < thin_videos(info, [video])[0].frames:
            advice = for_commands(" With clip.windows=0, it sees every frame.")
            cautions.append(
                f"The model did not see most of the video: its answer rests on {counted(clip.windows, 'window')}, "
                f"{counted(seen, 'frame')} in all.{advice}"
            )
        cautions += _warn_of_pace(info, video)
        with suppress(DataError):  # the prediction reports a video that cannot be read
            cautions += [*list_cautions(info, video, info.adapts(clip.adapt)), *warn_of_length(info, video)]
        if has_code(video.notes, GUESSED_FRAMES.code):
            cautions.append(f"{GUESSED_FRAMES.text.capitalize()}.")
    return list(dict.fromkeys(cautions))


def warn_of_points(predicted: Mapping[str, Floats]) -> str:
    """Return the caution for predictions with a doubtful point; empty for any others."""
    if all((values >= LEAST_CONFIDENCE).all() for name, values in predicted.items() if name.endswith(CONFIDENCE)):
        return ""
    return "In some frames, a point has a low confidence: it may be out of view, or in the wrong place."


def note_adapted(case: Case, summary: str) -> str:
    """Say what was done to a video, given `Adaptation.summary`; empty if nothing was."""
    advice = for_commands("; clip.adapt=false turns that off")
    return summary and f"{_name_subject(case)} was {summary} for the model{advice}."


def _name_subject(case: Case) -> str:
    return "A video of the study" if len(case.videos) > 1 else "The video"


def group_remarks(found: Mapping[str, Sequence[str]]) -> list[str]:
    """Return each distinct caution or note once, with its cases; ``found`` has them by case id."""
    cases: dict[str, list[str]] = {}
    for name, remarks in sorted(found.items()):
        for remark in remarks:
            cases.setdefault(remark, []).append(name)
    return [f"{text[:-1]} ({counted(len(names), 'case')}: {few(names)})." for text, names in cases.items() if text]


def calibration_notes(info: ModelInfo, answers: str = "") -> list[str]:
    """Say that probabilities are calibrated; ``answers``: what is predicted now, if the model's pooling is not used."""
    now, pooled = answers or answers_for(info.pooling), info.pooling and not answers
    return [
        f"{fit.output} was calibrated on {fit.cases}"
        + (f", but no fit was possible for {few(fit.unfitted)}" if fit.unfitted else "")
        + ("" if fit.answers == now else f". These were {fit.answers}: for {now}, the calibration may not hold")
        + (". The answers shown for a study's videos and views are not calibrated" if pooled else "")
        for fit in info.calibration
    ]


def on_stage(abilities: Abilities) -> list[str]:
    """Return a note if the temporal stage of a model, or of one in an ensemble, has no effect."""
    if not abilities.has_idle_stage:
        return []
    return [
        "the temporal stage is off, so each frame is segmented alone. Either its run has said why, or this is a "
        "checkpoint: only the model of a finished run has a trained stage"
    ]


def on_rates(info: ModelInfo, cases: Sequence[Case], adapt: bool | None = False) -> list[str]:
    """Warn of videos whose frame rate is more than three times off that of any training video.

    ``adapt`` is ``clip.adapt``. With it, the stride makes up for a higher rate, and for a lower one until it is 1.
    """
    if info.rate:
        return _warn_of_analysed_rates(info, cases)
    if not info.fps or info.preprocess or _keeps_rate(info):  # for these, see `_warn_of_pace`
        return []
    low, high = min(info.fps), max(info.fps)
    least, most = (low / info.stride / 1.5, math.inf) if info.adapts(adapt) else (low / 3, 3 * high)
    off = [_name_with_rate(case) for case in cases if case.fps and not least <= case.fps <= most]
    if not off:
        return []
    learnt = f"{low:.3g}" if low == high else f"{low:.3g} to {high:.3g}"
    advice = for_commands(
        ". If the training data were read by a data set that skips frames, name it here too: dataset=NAME"
    )
    return [f"the model was trained at {learnt} fps, far from the rate of {few(off)}: its answers may be wrong{advice}"]


def _name_with_rate(case: Case) -> str:
    return f"{for_commands(case.case_id, 'this clip')} ({case.fps:.3g})"


def _warn_of_analysed_rates(info: ModelInfo, cases: Sequence[Case]) -> list[str]:
    """A model with ``clip.rate`` takes any video that states its rate, and has enough frames."""
    notes, needed = [], min((info.rate, *info.fps))
    if unknown := [case.case_id for case in cases if info.fps and not (case.fps or case.times_s)]:
        advice = for_commands(". If it is another, give it: in the column fps of a manifest, or with fps=… in Python")
        notes.append(
            f"the frame rate of {for_commands(few(unknown), 'this clip')} is unknown, and is taken to be "
            f"{info.assumed_fps:.3g} fps, as in training{advice}"
        )
    if slow := [_name_with_rate(case) for case in cases if case.fps and 1.5 * case.fps < needed]:
        notes.append(
            f"the model analyses {needed:.3g} frames a second, far more than the rate of {few(slow)}: everything seems "
            "faster to it, so its answers may be wrong"
        )
    return notes


def _keeps_rate(info: ModelInfo) -> bool:
    """Whether the network gets neighbouring frames, or every n-th, whatever the frame rate is."""
    return not info.preprocess.get("rate") and ("flow" in info.clip.streams or "stride" in info.preprocess)


def _warn_of_pace(info: ModelInfo, video: Case) -> list[str]:
    """Return a caution if a video was recorded at another frame rate, and the model cannot make up for that."""
    if not (info.fps and video.fps and _keeps_rate(info)):
        return []
    frames = video.source_frames
    fps = video.fps * (frames[-1] - frames[0]) / (len(frames) - 1) if len(frames) > 1 else video.fps  # as recorded
    low, high = min(info.fps), max(info.fps)
    if low / 1.15 <= fps <= 1.15 * high:
        return []
    learnt = f"{low:.3g}" if low == high else f"{low:.3g} to {high:.3g}"
    return [
        f"The video has {fps:.3g} frames a second, and the model was trained at {learnt}: movements seem "
        f"{'slower' if fps > high else 'faster'} to it. Convert the video to the rate of training."
    ]


def on_weights(info: ModelInfo, dataset: str) -> list[str]:
    """Warn if the weights that a model started from were trained on this data set."""
    if dataset not in info.weights.get("datasets", "").split():
        return []
    return [
        f"the published weights ({info.weights['name']}) were trained on {dataset}: a result on any cases but its "
        "official test cases, as in cross-validation, is too optimistic"
    ]
