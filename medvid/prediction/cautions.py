"""Warnings and notes that accompany a prediction.

Each message becomes a `Remark`: a warning has the kind ``caution``, and other information the kind ``note``.
`Predictor.conclude` calls three functions for every prediction:

- `detect_distribution_shift` compares the video's image statistics with those of the training videos.
- `collect_video_remarks` reports input that the model skipped or cannot use, and uncertain points, segments and
  forecasts. These warnings leave the predicted values as they are.
- `collect_reliability_remarks` reports what makes the whole prediction unreliable. These warnings have
  ``withholds=True``, so that numbers and measurements are not reported.

The other public functions give notes on a model, such as on its calibration. For frame rates, see ``frame_rates``.

A *case* is one video or a study of several. An `Adaptation` is the test-time normalisation of a video, such as a crop.
`for_commands` wraps text for users of the command line or of Python, which visitors of a web page are not shown.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import zip_longest

from torch import nn

from medvid.audience import for_commands
from medvid.cohort.notes import GUESSED_FRAMES
from medvid.formatting import counted, joined
from medvid.media.subsampling import subsample_videos
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.unusable import list_input_warnings
from medvid.prediction.capabilities import Capabilities
from medvid.prediction.forecasts import warn_of_horizon
from medvid.prediction.frame_rates import warn_of_pace
from medvid.prediction.out_of_distribution import find_ood_aspects, warn_of_length
from medvid.prediction.outcome import Prediction
from medvid.runs.model_warnings import describe_prediction_unit
from medvid_core.arrays import Floats
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.inference.running import CONFIDENCE_SUFFIX
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Remark, has_code, make_remarks
from medvid_core.tasks import task_of

MIN_POINT_CONFIDENCE = 0.5
"""A predicted point with a lower confidence gives a warning."""


@dataclass(frozen=True)
class DistributionShift:
    """How a video is out of distribution for a model. The object is falsy if the video is in distribution.

    Attributes:
        aspects: the image statistics that differ from the training images, such as ``colour``.
        subject: how messages refer to the video.
    """

    aspects: Sequence[str]
    subject: str = "The video"

    def __bool__(self) -> bool:
        return bool(self.aspects)

    @property
    def caution(self) -> str:
        """The warning that the prediction may be wrong; empty if nothing differs."""
        return f"{self._describe()}: the prediction may be wrong." if self else ""

    @property
    def note(self) -> str:
        """The same without a warning, for masks that have their own quality estimate; empty if nothing differs."""
        return f"{self._describe()}." if self else ""

    def _describe(self) -> str:
        return f"{self.subject} is unlike the model's training images in {joined(self.aspects)}"


def collect_video_remarks(
    model: nn.Module, prediction: Prediction, clip: ClipConfig, adaptations: Sequence[Adaptation]
) -> list[Remark]:
    """Return the warnings on skipped or unusable input, a preprocessor's findings, and notes on normalisation."""
    case = prediction.case
    assessments = [video.assessment for video in case.videos if video.assessment]
    cautions = warn_of_unused(get_model_info(model), case, clip, adaptations)
    if prediction.scored:
        cautions.append(warn_of_points(prediction.scored.predicted))
        cautions += [caution for timeline in prediction.timelines for caution in timeline.list_cautions()]
        cautions += warn_of_horizon(model, case, prediction.scored)
    cautions += [caution for assessment in assessments for caution in assessment.cautions]
    return [
        *make_remarks("caution", cautions),
        *make_remarks("finding", (finding for assessment in assessments for finding in assessment.findings)),
        *make_remarks("note", (describe_adaptation(case, adaptation.summary) for adaptation in adaptations)),
    ]


def collect_reliability_remarks(prediction: Prediction, shift: DistributionShift) -> Iterator[Remark]:
    """Yield the remarks on the whole prediction: wrong imaging mode, distribution shift, or low mask quality."""
    if mode := prediction.case.unexpected_mode:
        advice = for_commands(f" If the model is made for that, write {mode!r} in the column view of a manifest.")
        yield Remark("caution", f"The file shows {mode}.{advice}", withholds=True)
    has_other_outputs = bool(prediction.scored)
    if shift and prediction.quality and not has_other_outputs:  # with only masks, their quality estimate decides
        yield Remark("note", shift.note)
    elif shift:
        yield Remark("caution", shift.caution, withholds=True)
    if prediction.quality and prediction.quality.doubt:
        yield Remark("caution", prediction.quality.caution, withholds=True)


def detect_distribution_shift(info: ModelInfo, case: Case, adaptations: Sequence[Adaptation] = ()) -> DistributionShift:
    """Compare a preprocessed case with the model's training images.

    With ``adaptations``, one for each of its videos, the videos are compared after test-time normalisation.
    """
    has_image_statistics = bool(info.pictures)
    if not has_image_statistics:
        return DistributionShift((), _get_subject(case))
    aspects: list[str] = []
    for video, adaptation in zip_longest(case.videos, adaptations):
        # A normalisation with a ``matrix`` has done the cropping already, so the model's sector crop is turned off.
        compared_info = replace(info, fan_crop="none") if adaptation and adaptation.matrix else info
        with suppress(DataError):  # the prediction reports a video that cannot be read
            network_input = adaptation.apply(video) if adaptation else video
            aspects += find_ood_aspects(compared_info, network_input)
    return DistributionShift(tuple(dict.fromkeys(aspects)), _get_subject(case))


def warn_of_unused(info: ModelInfo, case: Case, clip: ClipConfig, adaptations: Sequence[Adaptation] = ()) -> list[str]:
    """Return warnings about the frames and content of a case that the model does not see, or cannot use."""
    cautions = []
    for video, adaptation in zip_longest(case.videos, adaptations):
        cautions += _describe_unseen_frames(info, video, clip, adaptation or Adaptation())
        cautions += warn_of_pace(info, video)
        with suppress(DataError):  # the prediction reports a video that cannot be read
            cautions += [
                *list_input_warnings(info, video, info.uses_test_time_normalisation(clip.adapt)),
                *warn_of_length(info, video),
            ]
        if has_code(video.notes, GUESSED_FRAMES.code):  # this note of the video counts as a warning
            cautions.append(GUESSED_FRAMES.text)
    return list(dict.fromkeys(cautions))


def _describe_unseen_frames(info: ModelInfo, video: Case, clip: ClipConfig, adaptation: Adaptation) -> list[str]:
    """Return a warning if the windows that the model sees cover less than half of a video."""
    max_windows = clip.windows  # 0 means no limit. It applies only to outputs for the whole video.
    if not max_windows or not any(task_of(output).belongs_to == "clip" for output in info.outputs):
        return []
    stride = adaptation.clip.get("stride", clip.stride)
    covered_frames = max_windows * clip.frames * stride
    (video_at_model_rate,) = subsample_videos(info, [video])
    if 2 * covered_frames >= video_at_model_rate.frames:
        return []
    advice = for_commands(" With clip.windows=0, it sees every frame.")
    return [
        f"The model did not see most of the video: its prediction rests on {counted(max_windows, 'window')}, "
        f"{counted(covered_frames, 'frame')} in all.{advice}"
    ]


def warn_of_points(predicted: Mapping[str, Floats]) -> str:
    """Return a warning if any predicted point has a low confidence; otherwise an empty string."""
    confidences = (values for name, values in predicted.items() if name.endswith(CONFIDENCE_SUFFIX))
    if all((values >= MIN_POINT_CONFIDENCE).all() for values in confidences):
        return ""
    return "In some frames, a point has a low confidence: it may be out of view, or in the wrong place."


def describe_adaptation(case: Case, summary: str) -> str:
    """Return a note on a video's test-time normalisation, given `Adaptation.summary`; empty if there was none."""
    if not summary:
        return ""
    advice = for_commands("; clip.adapt=false turns that off")
    return f"{_get_subject(case)} was {summary} for the model{advice}."


def _get_subject(case: Case) -> str:
    return "A video of the study" if len(case.videos) > 1 else "The video"


def group_remarks(remarks_by_case: Mapping[str, Sequence[str]]) -> list[str]:
    """Return each distinct warning or note once, followed by the ids of the cases that have it."""
    cases_by_remark: dict[str, list[str]] = {}
    for name, remarks in sorted(remarks_by_case.items()):
        for remark in remarks:
            cases_by_remark.setdefault(remark, []).append(name)
    return [
        f"{text[:-1]} ({counted(len(names), 'case')}: {join_truncated(names)})."  # the list goes before the full stop
        for text, names in cases_by_remark.items()
        if text
    ]


def describe_calibration(info: ModelInfo, prediction_unit: str = "") -> list[str]:
    """Return a note on each calibrated output: what it was calibrated on, and where that may not hold.

    ``prediction_unit`` says what one prediction covers, such as "single videos", if that is not the model's pooling.
    """
    current_unit = prediction_unit or describe_prediction_unit(info.pooling)
    is_pooled = info.pooling and not prediction_unit
    notes = []
    for fit in info.calibration:
        note = f"The output {fit.output} was calibrated on {fit.cases}"
        if fit.unfitted:
            note += f", but no fit was possible for {join_truncated(fit.unfitted)}"
        calibrated_unit = fit.answers
        if calibrated_unit != current_unit:
            note += f". These were {calibrated_unit}: for {current_unit}, the calibration may not hold"
        if is_pooled:
            note += ". The predictions shown for a study's videos and views are not calibrated"
        notes.append(f"{note}.")
    return notes


def note_inactive_temporal_stage(capabilities: Capabilities) -> list[str]:
    """Return a note if the temporal stage of a model, or of one in an ensemble, has no effect."""
    if not capabilities.has_inactive_temporal_stage:
        return []
    return [
        "The temporal stage is off, so each frame is segmented alone. Either its run has said why, or this is a "
        "checkpoint: only the model of a finished run has a trained stage."
    ]


def note_pretraining_overlap(info: ModelInfo, dataset: str) -> list[str]:
    """Warn if the weights that a model started from were trained on this data set."""
    if dataset not in info.weights.get("datasets", "").split():
        return []
    return [
        f"The published weights ({info.weights['name']}) were trained on {dataset}: a result on any cases but its "
        "official test cases, as in cross-validation, is too optimistic."
    ]
