"""Choose on the validation patients what a lesion, and each of its pieces, needs to stay in the masks.

With too few lesions, a fine-tuned model keeps its threshold if that loses none of them. The level is the one with the
fewest false pieces that costs at most 0.01 of Dice. The folds of a cross-validation together use the means of both.
"""

import copy
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.cohort.contents import Content
from medvid.evaluation.metric_choice import build_metrics
from medvid.fitting.patients import LeftOut
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.prediction.lesions.classes import has_empty_frames, list_lesion_values
from medvid.prediction.lesions.following import THRESHOLDS, Pieces
from medvid.runs.cautions import NO_HEALTHY_FRAMES
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import score_cases
from medvid_core.metrics import CaseMetric, Metric, ScoredFrames
from medvid_core.models.build import describe

_KEPT_SHARE = 0.95
"""Of the validation lesions that the network finds, at least this share stays."""

_LOST_DICE = 0.01
"""A level for pieces may cost the validation videos this much of their mean Dice."""

_FEWEST_LESIONS = 10


def fit_lesion_threshold(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Return `ModelInfo.lesions`."""
    output = session.scorer.masks
    if output is None or not output.lesions:
        return {}
    earlier = session.run.record.get("earlier_lesions", {})
    had_empty_frames = session.info.lesions.get("had_empty_frames")
    if had_empty_frames is None:
        contents = Content.of_each(session.data.list_used("train"), [output])
        had_empty_frames = earlier.get("had_empty_frames") or float(has_empty_frames(output, contents))
    if not had_empty_frames:
        session.note(NO_HEALTHY_FRAMES)
    train = session.config.train
    if train.lesion_threshold is not None and not earlier.get("threshold"):
        fitted = {"threshold": train.lesion_threshold}
    elif session.scorer.pointing:  # what a user points at always stays
        fitted = {"threshold": 0.0}
    else:
        fitted = _fit_on_validation(session)
    given = {"level": train.lesion_level} if train.lesion_level else {}
    return {"lesions": {"had_empty_frames": had_empty_frames, **fitted, **given}}


def choose_threshold(found: Floats, false: Floats) -> int:
    """Return the place in `THRESHOLDS`, given the lesions found and the false alarms at each.

    It is the lowest with the fewest errors, so that no lesion is put at risk for less than a false alarm.
    """
    errors = false + found[0] - found
    return int(errors[found >= _KEPT_SHARE * found[0]].argmin())


def choose_level(dice: Floats, false: Floats) -> int:
    """Return the lowest place in `THRESHOLDS` with the fewest false pieces, given these and the Dice at each."""
    return int(np.where(dice >= dice[0] - _LOST_DICE, false, np.inf).argmin())


def _fit_on_validation(session: Session) -> dict[str, float]:
    metrics = build_metrics(("lesions-found", "false-alarms-a-minute"), session.scorer.outputs)
    found, false = _add_curves(session, metrics, session.list_cases_to_score("val"), session.network, count=2)
    if found[0] < _FEWEST_LESIONS:
        return _keep_earlier(session, found)
    chosen = choose_threshold(found, false)
    session.note(
        f"a lesion needs a peak of {THRESHOLDS[chosen]:g}. In validation, that keeps {found[chosen]:.0f} of "
        f"{found[0]:.0f} found lesions, and {false[chosen]:.0f} of {counted(int(false[0]), 'false alarm')}"
    )
    return {"threshold": float(THRESHOLDS[chosen])} | _fit_level(session, float(THRESHOLDS[chosen]))


def _keep_earlier(session: Session, found: Floats) -> dict[str, float]:
    """Return the threshold of the weights that have learnt on, if it loses none of the few validation lesions."""
    earlier = session.run.record.get("earlier_lesions", {})
    reason = f"needs {_FEWEST_LESIONS} lesions found in validation patients, and there are {found[0]:.0f}"
    remedy = "Raise split.val, or set train.lesion_threshold"
    if earlier.get("threshold") and np.interp(earlier["threshold"], THRESHOLDS, found) == found[0]:
        session.note(f"a lesion still needs a peak of {earlier['threshold']:g}: a new threshold {reason}. {remedy}")
        return {key: earlier[key] for key in ("threshold", "level") if key in earlier}
    session.note(f"all lesions stay in the masks, however faint: a threshold {reason}. {remedy}")
    return {"threshold": 0.0}


def _fit_level(session: Session, threshold: float) -> dict[str, float]:
    """Choose the level for the pieces of the lesions that pass a threshold. Only videos have faint pieces."""
    videos = [case for case in session.list_cases_to_score("val") if case.frames > 2]
    if not (threshold and videos):
        return {}
    network = copy.copy(session.network)
    network.medvid = replace(describe(network), lesions={"threshold": threshold})  # type: ignore[assignment]
    outputs = (session.scorer.masks,) if session.scorer.masks else ()
    dice, false, with_lesions = _add_curves(session, [LevelCurves(outputs)], videos, network, count=3)
    if not with_lesions[0]:  # nothing shows what a level would cost
        return {}
    dice /= with_lesions
    usable = threshold >= THRESHOLDS
    if not (chosen := choose_level(dice[usable], false[usable])):
        return {}
    session.note(
        f"each piece of a lesion needs a peak of {THRESHOLDS[chosen]:g}. In {counted(len(videos), 'validation video')}"
        f", that costs {dice[0] - dice[chosen]:.3f} of Dice, and keeps {false[chosen]:.0f} of "
        f"{false[0]:.0f} false pieces"
    )
    return {"level": float(THRESHOLDS[chosen])}


def _add_curves(
    session: Session, metrics: Sequence[Metric | CaseMetric], cases: Sequence[Case], network: nn.Module, count: int
) -> Floats:
    """Return the curves of some metrics at all `THRESHOLDS`, summed over the cases, [count,N]."""
    scorer = replace(session.scorer, metrics=tuple(metrics))
    counts = np.zeros((count, len(THRESHOLDS)))
    track = partial(session.progress.track, what="threshold of lesions")
    with suppress(DataError), session.stop.waiting():  # validation has said why no case can be scored
        for row in score_cases(network, cases, scorer, session.accelerator, track):
            if row.curves:
                counts += np.reshape([row.curves[metric.name + Metric.CURVE] for metric in metrics], counts.shape)
    return counts


class LevelCurves(Metric):
    """At all `THRESHOLDS`: a video's Dice where it shows a lesion, its false pieces, and whether it shows any."""

    name = "levels"

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the three curves of each frame, [T,3,N]."""
        values = list_lesion_values(self.outputs[0])
        curves = []
        for maps, mask in zip(frames.probabilities.numpy(), frames.mask_array, strict=True):
            found = Pieces(maps, values)
            is_drawn = np.isin(mask, values)
            stays = found.peaks >= THRESHOLDS[:, None]
            areas = np.bincount(found.numbers[mask != UNLABELLED], minlength=len(found.peaks) + 1)[1:]
            hits = np.bincount(found.numbers[is_drawn], minlength=len(found.peaks) + 1)[1:]
            dice = 2 * stays @ hits / (stays @ areas + max(1, int(is_drawn.sum())))
            curves.append([dice, stays[:, (areas > 0) & (hits == 0)].sum(1), np.full(len(dice), is_drawn.any())])
        return {self.name: torch.from_numpy(np.array(curves))}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the curves of the video, [3,N]."""
        dice, false, shown = values.get(self.name, np.zeros((0, 3, len(THRESHOLDS)))).sum(0)
        return {self.name + self.CURVE: np.array([dice / shown.clip(1), false, shown > 0])}
