"""The findings of one case: the part of its prediction that goes into the study's DICOM structured report.

``writer.py`` calls `extract_findings` after each prediction, and ``report.py`` builds the report from the results.
Numbers and classes of the whole video become structured values. Any other output becomes a comment in words.

A *cine* is a DICOM video, and a *case* is what gets one prediction: a single cine, or the pooled cines of a study.
The findings identify nobody, and are stored in the case's folder until the whole study has been predicted.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from medvid import Prediction
from medvid.measuring.echo_views import code_obstacle, get_view
from medvid.prediction.calibration import Decision
from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.results import Predicted
from medvid.prediction.writing import read_mask
from medvid.reports.biplane import list_discs
from medvid_clinic.results.cines import SourceCine
from medvid_core import Value
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of


@dataclass
class StoredFindings:
    """The findings for one video, or for the pooled videos of a study. The field names are stored in JSON.

    Attributes:
        cines: the pseudonyms of the videos.
        used: the indices of the videos that contributed to the prediction.
        answers: output → its predicted values or probabilities [K]; None for one that is withheld.
        decided: output → the index of its class, or 0 or 1 for each label.
        values: the measurements of the left heart, as in the tables; empty if there is no ejection fraction.
        discs: the left ventricle's discs [2,DISCS+1] at end diastole and end systole, in mm; empty without a volume.
        unmeasured: why a left ventricle was not measured.
        comments: all other findings, as text.
        cautions: warnings that apply to every prediction.
    """

    cines: list[str]
    used: list[int]
    answers: dict[str, list[float | None]] = field(default_factory=dict)
    decided: dict[str, list[int]] = field(default_factory=dict)
    values: list[Value] = field(default_factory=list)
    discs: list[list[float]] = field(default_factory=list)
    unmeasured: str = ""
    comments: list[str] = field(default_factory=list)
    cautions: list[str] = field(default_factory=list)

    @staticmethod
    def from_dict(stored: Mapping[str, Any]) -> StoredFindings:
        """Rebuild the findings from their stored JSON."""
        return replace(StoredFindings(**stored), values=[Value(**value) for value in stored["values"]])


class CaseFindings(NamedTuple):
    """The findings of a case, and the cines that contributed to them."""

    findings: StoredFindings
    cines: Sequence[SourceCine]


def extract_findings(predicted: Predicted, cines: Sequence[SourceCine], cine_pseudonyms: list[str]) -> StoredFindings:
    """Extract the findings from the prediction for a case, which consists of these cines."""
    findings = StoredFindings(
        cines=cine_pseudonyms,
        used=_list_used_cines(predicted, cines),
        cautions=list(predicted.prediction.cautions),
        comments=list_notes(predicted),
    )
    for output in list_non_mask_outputs(predicted.outputs):
        _add_output(findings, predicted, output)
    if mask_output := find_mask_output(predicted.outputs):
        findings.comments += _describe_masks(predicted, mask_output)
        _add_ventricle_measurements(findings, predicted, cines[0].case_from_header)
    return findings


def _add_output(findings: StoredFindings, predicted: Predicted, output: OutputSpec) -> None:
    """Add the prediction of one output: as structured values if the report can hold it, and otherwise as text."""
    scored = predicted.scored
    assert scored is not None
    task = task_of(output)
    values = scored.predicted[output.name]
    is_for_whole_video = task.belongs_to == "clip"  # as opposed to each frame or pixel
    is_multiclass = task.exclusive
    is_multilabel = task.several
    is_number_or_class = task.numeric or is_multiclass or is_multilabel
    if not (is_for_whole_video and is_number_or_class):
        sentences = task.words(output, scored)
        findings.comments += sentences or [f"{output.name}: not part of this report."]
        return
    if not np.isfinite(values).any():
        findings.comments.append(f"{output.name}: the model gave no prediction.")
        return
    findings.answers[output.name] = [float(value) if np.isfinite(value) else None for value in values]
    if not task.numeric:
        decisions = [decision for decision in predicted.prediction.decisions if decision.output == output.name]
        findings.decided[output.name] = _decide_classes(output, scored.get_weighted(output.name), decisions)
        findings.comments += [f"{output.name}, {decision}." for decision in decisions]


def _describe_masks(predicted: Predicted, mask_output: OutputSpec) -> list[str]:
    """Return a sentence for each class of the masks, with the number of frames that contain it."""
    histograms = np.array([Image.fromarray(read_mask(path)).histogram() for path in predicted.masks])  # [T,256]
    num_frames_by_class = np.count_nonzero(histograms, axis=0)
    return [
        f"{name}: in {num_frames_by_class[class_index]} of {len(predicted.masks)} frames."
        for class_index, name in name_foreground_classes(mask_output.classes).items()
    ]


def _add_ventricle_measurements(findings: StoredFindings, predicted: Predicted, header_case: Case) -> None:
    """Add the measurements of the left ventricle, if the cine's header allows standard codes for them."""
    prediction = predicted.prediction
    is_measured = prediction.pixels is not None  # masks that are annotations have no measurements yet
    if not is_measured or get_view(header_case) != get_view(predicted.case):
        header_prediction = Prediction(
            case=header_case, outputs=predicted.outputs, quality=prediction.quality, agreement=prediction.agreement
        ).add_remarks(prediction.remarks)
        prediction = header_prediction.add_measurements(lambda frame: read_mask(predicted.masks[frame]))
    ef = next((value for value in prediction.values if value.name == "ejection_fraction"), None)
    if ef is None:
        return
    reason_against_standard_codes = code_obstacle(header_case)
    findings.unmeasured = str(reason_against_standard_codes or ef.withheld)
    if not findings.unmeasured:
        findings.values = [value for value in prediction.values if value.title]
        findings.discs = list_discs(prediction)


def list_notes(predicted: Predicted) -> list[str]:
    """Return the estimated quality of the masks and what was done to the video, in sentences that name no case."""
    quality = predicted.prediction.quality
    estimate = [f"The masks have an estimated Dice of {quality.dice:.2f}."] if quality else []
    return [*estimate, *predicted.prediction.notes]


def _decide_classes(output: OutputSpec, values: Floats, decisions: Sequence[Decision]) -> list[int]:
    """Return the index of the predicted class or grade; for a multilabel output, 0 or 1 for each label.

    ``decisions`` are the results of calibrated thresholds, and overrule the task's default rule. With more than two
    exclusive classes they are ignored, since one-against-all thresholds may choose no class or several.
    """
    task = task_of(output)
    labels = task.labels(output)
    default_decision = np.atleast_1d(task.decide(values)).tolist()
    # The list is reversed so that a label's first threshold wins.
    is_positive = {decision.label: decision.positive for decision in reversed(decisions)}
    if not is_positive:
        return [int(value) for value in default_decision]
    is_multilabel = task.several
    if is_multilabel:
        return [int(is_positive.get(label, default)) for label, default in zip(labels, default_decision, strict=True)]

    default_class = default_decision[0]
    is_ordinal = labels != output.classes  # then each label means "above this grade"
    if is_ordinal:
        return [_decide_grade(labels, is_positive, default_class)]
    if len(labels) == 2:
        return [_decide_between_two_classes(labels, is_positive, default_class)]
    return [int(default_class)]


def _decide_grade(labels: Sequence[str], is_positive: Mapping[str, bool], default_grade: int) -> int:
    """Return the highest grade that is reached. A grade without a threshold is reached up to ``default_grade``."""
    highest_grade = 0
    for grade, label in enumerate(labels, start=1):
        if is_positive.get(label, grade <= default_grade):
            highest_grade = grade
    return highest_grade


def _decide_between_two_classes(labels: Sequence[str], is_positive: Mapping[str, bool], default_class: int) -> int:
    """Return 0 or 1. A threshold for one class also decides the other; if two thresholds conflict, neither counts."""
    first, second = labels
    votes = set()
    if first in is_positive:
        votes.add(0 if is_positive[first] else 1)
    if second in is_positive:
        votes.add(1 if is_positive[second] else 0)
    return votes.pop() if len(votes) == 1 else int(default_class)


def _list_used_cines(predicted: Predicted, cines: Sequence[SourceCine]) -> list[int]:
    """Return the indices of the cines that could be prepared and read."""
    if not predicted.scored or not predicted.scored.clips:
        return list(range(len(cines)))
    # In a pooled study, the pooling weights of a cine that could not be read are NaN. The first output's are checked.
    pooling_weights = next(iter(predicted.scored.weights.values()))
    readable_ids = {
        clip.case_id
        for clip, clip_weights in zip(predicted.case.clips, pooling_weights, strict=True)
        if not np.isnan(clip_weights).all()
    }
    if not readable_ids:
        return list(range(len(cines)))
    return [index for index, cine in enumerate(cines) if cine.case.case_id in readable_ids]
