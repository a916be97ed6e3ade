"""What a report says about a case. It identifies nobody, and waits in the case's folder for the rest of the study."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from PIL import Image

from medvid import Prediction
from medvid.measuring import gate
from medvid.prediction.calibration import Decision
from medvid.prediction.colours import foreground
from medvid.prediction.results import Predicted
from medvid.prediction.writing import read_mask
from medvid.reports.biplane import list_discs
from medvid_clinic.results.cines import Cine
from medvid_core import Value
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of, without_masks


@dataclass
class Findings:
    """Plain data about one video, or about the pooled videos of a study.

    Attributes:
        cines: the pseudonyms of the videos.
        used: which of them count for the answer, as indices.
        answers: output → its numbers or probabilities [K]; None for one that is withheld.
        decided: output → the index of its class, or 0 or 1 for each label.
        values: what was measured of the left heart, as the tables have it; empty if there is no ejection fraction.
        discs: the left ventricle's [2,DISCS+1] at end diastole and end systole, in mm; empty if it has no volume.
        unmeasured: why a left ventricle was not measured.
        comments: all else, in words.
        cautions: why every answer may be wrong.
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
        """Read them back from their file."""
        return replace(Findings(**stored), values=[Value(**value) for value in stored["values"]])


def findings_of(predicted: Predicted, cines: Sequence[Cine], names: list[str]) -> Findings:
    """Return what a prediction says; ``names`` are the pseudonyms of the case's cines."""
    prediction = predicted.prediction
    found = Findings(names, _used(predicted, cines), cautions=list(prediction.cautions), comments=list_notes(predicted))
    for output in without_masks(predicted.outputs):
        assert predicted.scored is not None
        task, values = task_of(output), predicted.scored.predicted[output.name]
        if task.belongs_to != "clip" or not (task.numeric or task.exclusive or task.several):
            found.comments += task.words(output, predicted.scored) or [f"{output.name}: not part of this report."]
        elif not np.isfinite(values).any():
            found.comments.append(f"{output.name}: the model gave no answer.")
        else:
            found.answers[output.name] = [float(value) if np.isfinite(value) else None for value in values]
            if not task.numeric:
                made = [each for each in prediction.decisions if each.output == output.name]
                found.decided[output.name] = _decided(output, predicted.scored.get_weighted(output.name), made)
                found.comments += [f"{output.name}, {each}." for each in made]
    if masks := masks_of(predicted.outputs):
        classes = foreground(masks.classes)
        pixels = np.array([Image.fromarray(read_mask(path)).histogram() for path in predicted.masks])
        shown = np.count_nonzero(pixels, 0)
        found.comments += [f"{name}: in {shown[n]} of {len(predicted.masks)} frames." for n, name in classes.items()]
        _add_ventricle(found, predicted, cines[0].declared)
    return found


def _add_ventricle(found: Findings, predicted: Predicted, declared: Case) -> None:
    """Take over what was measured of the left ventricle, if the cine's header allows standard codes for it."""
    prediction = predicted.prediction
    # The masks of an annotation are not measured yet, and the header may name another view.
    if prediction.pixels is None or gate.view_of(declared) != gate.view_of(predicted.case):
        blank = Prediction(
            case=declared, outputs=predicted.outputs, quality=prediction.quality, agreement=prediction.agreement
        ).add_remarks(prediction.remarks)
        prediction = blank.add_measurements(lambda frame: read_mask(predicted.masks[frame]))
    ef = next((value for value in prediction.values if value.name == "ejection_fraction"), None)
    if ef is None:
        return
    found.unmeasured = str(gate.code_obstacle(declared) or ef.withheld)
    if not found.unmeasured:
        found.values = [value for value in prediction.values if value.title]
        found.discs = list_discs(prediction)


def list_notes(predicted: Predicted) -> list[str]:
    """Return the estimated quality of the masks and what was done to the video, in sentences that name no case."""
    quality = predicted.prediction.quality
    estimate = [f"The masks have an estimated Dice of {quality.dice:.2f}."] if quality else []
    return [*estimate, *predicted.prediction.notes]


def _decided(output: OutputSpec, values: Floats, made: Sequence[Decision]) -> list[int]:
    """Return the index of the class or grade, or 0 or 1 for each label; a label's first threshold decides.

    Thresholds of several classes, each against all others, may choose none or many: the most probable one stays.
    """
    task = task_of(output)
    labels, usual = task.labels(output), np.atleast_1d(task.decide(values)).tolist()
    positive = {each.label: each.positive for each in reversed(made)}
    if not positive:
        return [int(each) for each in usual]
    if task.several:
        return [int(positive.get(label, own)) for label, own in zip(labels, usual, strict=True)]
    if labels != output.classes:  # of lying above each grade
        above = [n for n, label in enumerate(labels, 1) if positive.get(label, n <= usual[0])]
        return [max(above, default=0)]
    if len(labels) == 2:
        chosen = [n for n, label in enumerate(labels) if positive.get(label, not positive.get(labels[1 - n]))]
        if len(chosen) == 1:
            return chosen
    return [int(usual[0])]


def _used(predicted: Predicted, cines: Sequence[Cine]) -> list[int]:
    """Return the indices of the cines that could be prepared and read."""
    if not predicted.scored or not predicted.scored.clips:
        return list(range(len(cines)))
    answers = next(iter(predicted.scored.weights.values()))
    read = {clip.case_id for clip, own in zip(predicted.case.clips, answers, strict=True) if not np.isnan(own).all()}
    return [number for number, cine in enumerate(cines) if not read or cine.case.case_id in read]
