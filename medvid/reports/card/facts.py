"""The further details on a result card, below its main numbers. Each *fact* is a pair of a title and a text.

A prediction or measurement is *withheld* if medvid does not report it, because it would be unreliable.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from medvid.formatting import counted
from medvid.measuring.beat import get_annotated_ed_es_frames
from medvid.prediction.outcome import Prediction
from medvid.reports.card.cells import list_scores_and_intervals
from medvid_core.data.cases import Assessment, Case
from medvid_core.io.json import read_json

type Fact = tuple[str, str]


def collect_facts(
    prediction: Prediction, row: Mapping[str, Any], key_frames: Mapping[str, int], num_beats: int
) -> dict[str, str]:
    """Return the text of each fact by its title, in the order of the card.

    Args:
        prediction: the prediction for one video.
        row: its row of ``predictions.csv``.
        key_frames: the indices of end diastole and end systole; empty unless the ventricle was measured.
        num_beats: the number of heartbeats that were found.
    """
    facts = dict(_describe_key_frames(prediction.case, key_frames, num_beats))
    facts.update(_describe_withheld(prediction))
    facts.update(list_scores_and_intervals(row))
    facts.update(_describe_decisions(prediction))
    facts.update(_describe_quality(prediction, has_found_no_lesion=row.get("lesion_count") == 0))
    facts.update(_describe_areas(prediction))
    facts.update(read_preprocessor_facts(prediction.case.assessment))
    return facts


def _describe_key_frames(case: Case, key_frames: Mapping[str, int], num_beats: int) -> Iterator[Fact]:
    """Yield the frames of end diastole and end systole with their origin, if the ventricle was measured."""
    if not key_frames:
        return
    if get_annotated_ed_es_frames(case):
        origin = "named by the data (ed_frame and es_frame), and not found by the model"
    else:
        origin = "found where the model's outline of the ventricle is largest and smallest, and not in an ECG"
    beat_note = "; they are those of the beat nearest to the mean" if num_beats > 1 else ""
    frames = " and ".join(map(str, key_frames.values()))
    yield "End diastole, end systole", f"frames {frames}, counted from 0; {origin}{beat_note}"


def _describe_withheld(prediction: Prediction) -> Iterator[Fact]:
    """Yield the names of the predictions and measurements that are withheld because the whole video is unreliable."""
    why_unreliable = prediction.doubt  # empty for a reliable video
    names = [name for name, reason in prediction.withheld.items() if reason == why_unreliable]
    if why_unreliable:
        names += [value.title for value in prediction.values if value.title and value.withheld == why_unreliable]
    if names:
        yield "Withheld because of the caution", ", ".join(names)


def _describe_decisions(prediction: Prediction) -> Iterator[Fact]:
    """Yield, for each output with thresholds on its probabilities, the decision at each of them."""
    for output in dict.fromkeys(decision.output for decision in prediction.decisions):
        lines = [str(decision) for decision in prediction.decisions if decision.output == output]
        yield f"Decision on {output}", "\n".join(lines)


def _describe_quality(prediction: Prediction, has_found_no_lesion: bool) -> Iterator[Fact]:
    """Yield the model's estimate of its own Dice, and the number of unreliable frames."""
    if prediction.quality and not has_found_no_lesion:  # the estimate cannot detect a missed lesion
        dice = prediction.quality.dice
        yield "Estimated Dice", f"{dice:.2f}, where 1 is a perfect outline; judged from the masks alone"
    if unreliable_frames := prediction.doubtful_frames:
        yield "Unreliable frames", f"{len(unreliable_frames)} of {prediction.case.frames}"


def _describe_areas(prediction: Prediction) -> Iterator[Fact]:
    """Yield the smallest and the largest area of each organ, in the frames that show it."""
    for name, areas in prediction.organ_areas.items():
        visible_areas = areas[areas > 0]
        if not len(visible_areas):
            yield f"Area of {name}", "not found"
            continue
        text = f"{visible_areas.min():,.0f}"
        if len(visible_areas) > 1:
            text += f" to {visible_areas.max():,.0f}"
        text += f" {prediction.area_unit}"
        if len(visible_areas) < len(areas):
            text += f", in {len(visible_areas)} of {counted(len(areas), 'frame')}"
        yield f"Area of {name}", text


def read_preprocessor_facts(assessment: Assessment | None) -> dict[str, str]:
    """Return the numbers that a preprocessor, such as a gait analysis, has stored for display, by title."""
    if not (assessment and assessment.display):
        return {}
    return dict(read_json(Path(assessment.display))["numbers"])
