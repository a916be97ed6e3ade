"""Choose the confidence that a lesion needs to stay in the masks, on the validation patients."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from medvid.cohort import Content
from medvid_core.arrays import Floats
from medvid_core.errors import DataError, counted
from medvid_core.evaluation import build_metrics, score_cases
from medvid_core.metrics import Metric
from medvid_core.models import NO_HEALTHY_FRAMES
from medvid_core.training import Session
from medvid_standard._fitting.patients import LeftOut
from medvid_standard._lesions.classes import has_empty_frames
from medvid_standard.metrics._lesions import THRESHOLDS

_KEPT_SHARE = 0.95
"""Of the validation lesions that the network finds, at least this share stays."""

_FEWEST_LESIONS = 10


def fit_lesion_threshold(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Return `ModelInfo.lesions`."""
    output, threshold = session.scorer.masks, session.config.train.lesion_threshold
    if output is None or not output.lesions:
        return {}
    contents = Content.of_each(session.data.list_used("train"), [output])
    found = dict(session.info.lesions) or {"had_empty_frames": float(has_empty_frames(output, contents))}
    if not found["had_empty_frames"]:
        session.note(NO_HEALTHY_FRAMES)
    if threshold is None and session.scorer.pointing:  # what a user points at always stays
        threshold = 0.0
    return {"lesions": found | {"threshold": _fit_on_validation(session) if threshold is None else threshold}}


def choose_threshold(found: Floats, false: Floats) -> int:
    """Return the place in `THRESHOLDS`, given the lesions found and the false alarms at each.

    It is the lowest with as few false alarms as can be had, so that no lesion is put at risk for nothing.
    """
    return int(false[found >= _KEPT_SHARE * found[0]].argmin())


def _fit_on_validation(session: Session) -> float:
    found, false = _count_validation_lesions(session)
    if found[0] < _FEWEST_LESIONS:
        session.note(
            f"all lesions stay in the masks, however faint: a threshold needs {_FEWEST_LESIONS} found in validation "
            f"patients, and there are {found[0]:.0f}. Raise split.val, or set train.lesion_threshold"
        )
        return 0.0
    chosen = choose_threshold(found, false)
    session.note(
        f"a lesion needs a confidence of {THRESHOLDS[chosen]:g}. In validation, that keeps {found[chosen]:.0f} of "
        f"{found[0]:.0f} found lesions, and {false[chosen]:.0f} of {counted(int(false[0]), 'false alarm')}"
    )
    return float(THRESHOLDS[chosen])


def _count_validation_lesions(session: Session) -> Floats:
    """Return the lesions found and the false alarms at all `THRESHOLDS`, [2,N]."""
    metrics = build_metrics(session.registry, ("lesions-found", "false-alarms-a-minute"), session.scorer.outputs)
    scorer, cases = replace(session.scorer, metrics=metrics), session.list_cases_to_score("val")
    counts = np.zeros((2, len(THRESHOLDS)))
    track = partial(session.progress.track, what="threshold of lesions")
    with suppress(DataError), session.stop.waiting():  # validation has said why no case can be scored
        for row in score_cases(session.network, cases, scorer, session.accelerator, track):
            if row.curves:
                counts += [row.curves[metric.name + Metric.CURVE] for metric in metrics]
    return counts
