"""What a report says about a case. It identifies nobody, and waits in the case's folder for the rest of the study."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from medvid_clinic.results.cines import Cine
from medvid_clinic.results.segmentation import read_mask
from medvid_core.data.cases import Array
from medvid_core.engine.results import Predicted
from medvid_core.palette import foreground
from medvid_core.tasks import masks_of, task_of, without_masks
from medvid_standard.metrics.ejection_fraction import summed_discs
from medvid_standard.metrics.ventricle import DISCS, discs
from medvid_standard.vocabulary import term

APICAL = ("a4c", "a2c")
_SYSTOLE_S, _FEWEST_FRAMES = 0.2, 5
_JUMP = 0.5
"""No heart changes by this share of its largest volume from one frame to the next."""
_IN_ONE_PIECE = 0.75
"""Only the largest piece of a mask is measured: it must hold this share of the area."""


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
                _measure(found, cines[0], predicted.masks, ventricle[0], pixels[:, ventricle[0]])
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


def _measure(found: Findings, cine: Cine, masks: Sequence[Path], value: int, pixels: Array) -> None:
    """Add the largest and the smallest ventricle, unless a mask has failed; ``pixels`` is the area of each [T]."""
    measured = np.array([discs(read_mask(path) == value, cine.pixel) for path in masks])
    volumes = np.array([summed_discs(each, each) for each in measured])
    pieces = measured[:, :DISCS].mean(1) * measured[:, DISCS] / np.prod(cine.pixel)  # their areas in pixels
    if np.isnan(volumes).any():
        found.unmeasured = "the ventricle was not found in every frame"
    elif (pieces < _IN_ONE_PIECE * pixels).any():
        found.unmeasured = "the ventricle falls into pieces"
    elif np.abs(np.diff(volumes)).max() > _JUMP * volumes.max():
        found.unmeasured = "the ventricle's size jumps between frames"
    elif volumes.min() == volumes.max():
        found.unmeasured = "the mask does not move"
    else:
        ends = np.array([volumes.argmax(), volumes.argmin()])
        found.beat, found.beat_frames = measured[ends].tolist(), (ends + 1).tolist()
