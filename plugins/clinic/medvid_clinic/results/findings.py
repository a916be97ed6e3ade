"""The findings of one case: the part of its prediction that goes into the study's DICOM structured report.

``writer.py`` calls `extract_findings` after each prediction, and ``report.py`` builds the report from the results.
Numbers and classes of the whole video become structured values. Any other output becomes a comment in words.

They identify nobody, and are stored in the case's folder until all cases of the study have been predicted.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from PIL import Image

from medvid import Prediction
from medvid.measuring import gate
from medvid.prediction.calibration import Decision
from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.results import Predicted
from medvid.prediction.writing import read_mask
from medvid.reports.biplane import list_discs
from medvid_clinic.results.cines import Cine
from medvid_core import Value
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of


@dataclass
class Findings:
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
    def from_dict(stored: Mapping[str, Any]) -> Findings:
        """Rebuild the findings from their stored JSON."""
        return replace(Findings(**stored), values=[Value(**value) for value in stored["values"]])


def extract_findings(predicted: Predicted, cines: Sequence[Cine], names: list[str]) -> Findings:
    """Extract the findings from a prediction; ``names`` are the pseudonyms of the case's cines."""
    prediction = predicted.prediction
    findings = Findings(
        names, _list_used_cines(predicted, cines), cautions=list(prediction.cautions), comments=list_notes(predicted)
    )
    for output in list_non_mask_outputs(predicted.outputs):
        assert predicted.scored is not None
        task = task_of(output)
        values = predicted.scored.predicted[output.name]
        if task.belongs_to != "clip" or not (task.numeric or task.exclusive or task.several):
            findings.comments += task.words(output, predicted.scored) or [f"{output.name}: not part of this report."]
        elif not np.isfinite(values).any():
            findings.comments.append(f"{output.name}: the model gave no answer.")
        else:
            findings.answers[output.name] = [float(value) if np.isfinite(value) else None for value in values]
            if not task.numeric:
                decisions = [decision for decision in prediction.decisions if decision.output == output.name]
                findings.decided[output.name] = _decide_classes(
                    output, predicted.scored.get_weighted(output.name), decisions
                )
                findings.comments += [f"{output.name}, {decision}." for decision in decisions]
    if masks := find_mask_output(predicted.outputs):
        classes = name_foreground_classes(masks.classes)
        histograms = np.array([Image.fromarray(read_mask(path)).histogram() for path in predicted.masks])
        frame_counts = np.count_nonzero(histograms, 0)
        findings.comments += [
            f"{name}: in {frame_counts[n]} of {len(predicted.masks)} frames." for n, name in classes.items()
        ]
        _add_ventricle_measurements(findings, predicted, cines[0].case_from_header)
    return findings


def _add_ventricle_measurements(findings: Findings, predicted: Predicted, header_case: Case) -> None:
    """Add the measurements of the left ventricle, if the cine's header allows standard codes for them."""
    prediction = predicted.prediction
    # Measure again if the masks are annotations, which have no measurements yet, or if the header has another view.
    if prediction.pixels is None or gate.get_view(header_case) != gate.get_view(predicted.case):
        unmeasured = Prediction(
            case=header_case, outputs=predicted.outputs, quality=prediction.quality, agreement=prediction.agreement
        ).add_remarks(prediction.remarks)
        prediction = unmeasured.add_measurements(lambda frame: read_mask(predicted.masks[frame]))
    ef = next((value for value in prediction.values if value.name == "ejection_fraction"), None)
    if ef is None:
        return
    findings.unmeasured = str(gate.code_obstacle(header_case) or ef.withheld)
    if not findings.unmeasured:
        findings.values = [value for value in prediction.values if value.title]
        findings.discs = list_discs(prediction)


def list_notes(predicted: Predicted) -> list[str]:
    """Return the estimated quality of the masks and what was done to the video, in sentences that name no case."""
    quality = predicted.prediction.quality
    estimate = [f"The masks have an estimated Dice of {quality.dice:.2f}."] if quality else []
    return [*estimate, *predicted.prediction.notes]


def _decide_classes(output: OutputSpec, values: Floats, decisions: Sequence[Decision]) -> list[int]:
    """Return the index of the class or grade, or 0 or 1 for each label; a label's first threshold decides.

    Thresholds of several classes, each against all others, may choose none or many: the most probable one stays.
    """
    task = task_of(output)
    labels = task.labels(output)
    default_decision = np.atleast_1d(task.decide(values)).tolist()
    # By label: whether it passes its threshold. The list is reversed so that a label's first threshold wins.
    positive = {decision.label: decision.positive for decision in reversed(decisions)}
    if not positive:
        return [int(value) for value in default_decision]
    if task.several:
        return [int(positive.get(label, default)) for label, default in zip(labels, default_decision, strict=True)]
    if labels != output.classes:  # an ordinal output: each label means "above this grade"
        above = [n for n, label in enumerate(labels, 1) if positive.get(label, n <= default_decision[0])]
        return [max(above, default=0)]
    # With two classes, a threshold for one of them also decides the other.
    if len(labels) == 2:
        chosen = [n for n, label in enumerate(labels) if positive.get(label, not positive.get(labels[1 - n]))]
        if len(chosen) == 1:
            return chosen
    return [int(default_decision[0])]


def _list_used_cines(predicted: Predicted, cines: Sequence[Cine]) -> list[int]:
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
    return [index for index, cine in enumerate(cines) if not readable_ids or cine.case.case_id in readable_ids]
