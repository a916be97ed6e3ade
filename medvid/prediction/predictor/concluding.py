"""What `Predictor.conclude` does: the part of a prediction that follows the masks.

`conclude_prediction` predicts the other outputs (classes, numbers and points), checks whether the video is out of
distribution, and adds warnings, decisions and measurements. A `Prediction` is immutable, so each step returns a copy.

A *case* is one video, or a study whose videos are in ``case.clips``. An *adaptation* is the test-time normalisation of
one video, such as a crop or a flip. A *remark* is a warning or a note.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.calibration import Decision
from medvid.prediction.cautions import (
    DistributionShift,
    collect_reliability_remarks,
    collect_video_remarks,
    detect_distribution_shift,
)
from medvid.prediction.class_order import read_orders
from medvid.prediction.outcome import Prediction
from medvid.prediction.predictor.collected_masks import CollectedMasks
from medvid.prediction.timelines import make_timelines
from medvid.prediction.windows import Windows
from medvid.prediction.withholding import Withheld
from medvid_core.data.cases import Case
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.remarks import make_remarks
from medvid_core.tasks import list_non_mask_outputs

if TYPE_CHECKING:
    from medvid.prediction.predictor import Predictor


def conclude_prediction(
    predictor: Predictor,
    case: Case,
    windows: Windows,
    masks: CollectedMasks | None,
    get_shift: Callable[[], DistributionShift] | None,
) -> Prediction:
    """Return the finished prediction for a case. `Predictor.conclude` describes the arguments."""
    # All outputs use the normalisation under which the masks were predicted. A study has one for each of its videos,
    # so no single one is passed on for it.
    adaptations = [masks.blocks.adaptation] if masks else predictor.choose_adaptations(case, windows)
    adaptation = None if case.clips else adaptations[0]
    prediction = _start_prediction(predictor, case, windows, adaptation)

    are_frames_changed = any(video_adaptation.streams for video_adaptation in adaptations)
    if get_shift and not are_frames_changed:  # the caller's result is for the original frames
        shift = get_shift()
    else:
        shift = detect_distribution_shift(predictor.info, case, adaptations)
    if masks:
        prediction = _add_mask_statistics(prediction, masks, shift)

    # The order matters: the warnings decide which values are withheld, and decisions use only the remaining ones.
    prediction = prediction.add_remarks(predictor.list_remarks_on_model())
    prediction = prediction.add_remarks(collect_video_remarks(predictor.model, prediction, windows.clip, adaptations))
    prediction = prediction.add_remarks(collect_reliability_remarks(prediction, shift))
    prediction = prediction.withhold_answers(Withheld.for_model(predictor.model))
    if prediction.scored:
        prediction = replace(prediction, decisions=Decision.all_for(predictor.info, prediction.scored.predicted))
    if masks:
        prediction = prediction.add_measurements(masks.read, masks.blocks.tracks)
    return prediction.add_remarks(make_remarks("caveat", prediction.caveats))


def _start_prediction(predictor: Predictor, case: Case, windows: Windows, adaptation: Adaptation | None) -> Prediction:
    """Return a prediction with the outputs other than masks, and with the preprocessor's measurements."""
    info = predictor.info
    prediction = Prediction(case=case, outputs=info.outputs, adaptation=adaptation, agreement=info.agreement)
    if case.assessment:
        prediction = replace(prediction, measurements=case.assessment.measurements, values=case.assessment.values)
    non_mask_outputs = list_non_mask_outputs(info.outputs)
    if not non_mask_outputs:
        return prediction
    values = predictor.answers(case, windows.with_adaptation(adaptation))
    scored = replace(make_scored_case(case, non_mask_outputs, values), alarms=info.alarms)
    timelines = make_timelines(scored, non_mask_outputs, read_orders(predictor.model), case.source_frames)
    return replace(prediction, scored=scored, timelines=timelines)


def _add_mask_statistics(prediction: Prediction, masks: CollectedMasks, shift: DistributionShift) -> Prediction:
    """Return a prediction with the pixel counts and the estimated quality of its masks."""
    quality = masks.blocks.quality
    is_out_of_distribution = bool(shift)
    has_other_outputs = bool(prediction.scored)
    if quality and quality.doubt and is_out_of_distribution and has_other_outputs:
        # ``doubt`` says why the masks are unreliable. Drop the per-class estimates, so that none is trusted.
        quality = replace(quality, classes=())
    return replace(prediction, pixels=masks.pixel_counts, quality=quality)
