"""What a report says about a case. It identifies nobody, and waits in the case's folder for the rest of the study."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from medvid_clinic.results.cines import Cine
from medvid_clinic.results.segmentation import read_mask
from medvid_core.engine.results import Predicted
from medvid_core.palette import foreground
from medvid_core.tasks import masks_of, task_of, without_masks
from medvid_standard.metrics.beat import find_beat
from medvid_standard.vocabulary import term

APICAL = ("a4c", "a2c")
_SYSTOLE_S, _FEWEST_FRAMES = 0.2, 5


@dataclass
class Findings:
    """Plain data about one video, or about the pooled videos of a study.

    Attributes:
        cines: the pseudonyms of the videos.
        used: which of them count for the answer, as indices.
        answers: output → its numbers or probabilities [K].
        decided: output → the index of its class, or 0 or 1 for each label.
        beat: the left ventricle's discs [2,DISCS+1] at end diastole and end systole; empty if not measured.
        beat_frames: these two frames, counted from 1.
        unmeasured: why a left ventricle was not measured.
        comments: all else, in words.
    """

    cines: list[str]
    used: list[int]
    answers: dict[str, list[float]] = field(default_factory=dict)
    decided: dict[str, list[int]] = field(default_factory=dict)
    beat: list[list[float]] = field(default_factory=list)
    beat_frames: list[int] = field(default_factory=list)
    unmeasured: str = ""
    comments: list[str] = field(default_factory=list)


def findings_of(predicted: Predicted, cines: Sequence[Cine], names: list[str]) -> Findings:
    """Return what a prediction says; ``names`` are the pseudonyms of the case's cines."""
    found = Findings(names, _used(predicted, cines))
    for output in without_masks(predicted.outputs):
        assert predicted.scored is not None
        task, values = task_of(output), predicted.scored.predicted[output.name]
        if task.belongs_to != "clip" or not (task.numeric or task.exclusive or task.several):
            found.comments += task.words(output, predicted.scored) or [f"{output.name}: not part of this report."]
        elif not np.isfinite(values).all():
            found.comments.append(f"{output.name}: the model gave no answer.")
        else:
            found.answers[output.name] = values.tolist()
            if not task.numeric:
                found.decided[output.name] = np.atleast_1d(task.decide(values)).tolist()
    if masks := masks_of(predicted.outputs):
        classes = foreground(masks.classes)
        pixels = np.array([np.bincount(read_mask(path).ravel(), minlength=256) for path in predicted.masks])
        shown = np.count_nonzero(pixels, 0)
        found.comments += [f"{name}: in {shown[n]} of {len(predicted.masks)} frames." for n, name in classes.items()]
        ventricle = [number for number, name in classes.items() if term(name) == term("lv")]
        if len(ventricle) == 1:
            found.unmeasured = _obstacle(cines[0])
            if not found.unmeasured:
                beat = find_beat((read_mask(path) == ventricle[0] for path in predicted.masks), cines[0].pixel)
                found.beat, found.unmeasured = beat.discs.tolist(), beat.obstacle
                found.beat_frames = [frame + 1 for frame in beat.frames]
    return found


def _used(predicted: Predicted, cines: Sequence[Cine]) -> list[int]:
    """Return the indices of the cines that could be prepared and read."""
    if not predicted.scored or not predicted.scored.clips:
        return list(range(len(cines)))
    answers = next(iter(predicted.scored.clips.values()))
    read = {clip.case_id for clip, own in zip(predicted.case.clips, answers, strict=True) if not np.isnan(own).all()}
    return [number for number, cine in enumerate(cines) if not read or cine.case.case_id in read]


def _obstacle(cine: Cine) -> str:
    """Say why the method of discs does not apply to a cine; empty if it does."""
    video = cine.case
    if not cine.is_ultrasound:
        return "not an ultrasound image"
    if cine.oddity:
        return f"the file shows {cine.oddity}"
    if not cine.view:
        return "the view is unknown (a manifest can state it in the column view)"
    if cine.view not in APICAL:
        return "not an apical two- or four-chamber view"
    if video.frames < _FEWEST_FRAMES or (video.fps and video.frames / video.fps < _SYSTOLE_S):
        return "too short to hold a systole"
    return ""
