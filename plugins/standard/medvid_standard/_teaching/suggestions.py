"""Choose the unlabelled videos that are most worth outlining next."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch.nn.functional as F
from torch import Tensor

from medvid_core.arrays import Floats
from medvid_core.data import Adaptation, Case
from medvid_core.errors import DataError
from medvid_core.evaluation import Scored
from medvid_core.inference import segment_case
from medvid_core.models import describe
from medvid_standard._adapting.fitting import interleave_patients
from medvid_standard._adapting.form import read_form
from medvid_standard._adapting.quality import measure_symptoms
from medvid_standard._adapting.reading import harmonise_all

SUGGESTIONS = 5

TIME_SHARE = 0.02
"""Looking at videos may take this share of the time that training has taken."""

_LEAST_VIDEOS, _MOST_VIDEOS = 3 * SUGGESTIONS, 500

_DOUBTFUL_SHARE = 1 / 3
"""Suggestions come from this share of the videos: those about which the model is least sure."""

_SIDE = 12
"""Videos are compared by a picture and its masks at this size."""


class Glimpse(NamedTuple):
    """What the model makes of the middle of a video.

    Attributes:
        video: the video.
        doubt: the sum of the symptoms of failure in its masks; see ``quality.py``.
        features: a small picture and its masks, as one vector.
    """

    video: Case
    doubt: float
    features: Floats


def suggest_videos(scored: Scored) -> list[Case]:
    """Return unlabelled videos of different patients, whose masks are doubtful and which are unlike each other."""
    if scored.scorer.masks is None or scored.scorer.pointing:
        return []
    return [glimpse.video for glimpse in choose_representatives(list(_take_glimpses(scored)))]


def _take_glimpses(scored: Scored) -> Iterator[Glimpse]:
    """Yield glimpses of as many patients as the time allows. Patients who have labels come last."""
    info, output = describe(scored.model), scored.scorer.masks
    assert output is not None
    windows, fit = scored.scorer.windows.with_adaptation(Adaptation()), read_form(info).quality
    labelled = {case.group_id for case in scored.among if case.mask_count}
    videos = sorted(interleave_patients(scored.unlabelled), key=lambda video: video.group_id in labelled)
    deadline = time.monotonic() + TIME_SHARE * scored.record["seconds"]
    for number, video in enumerate(videos[:_MOST_VIDEOS]):
        if number >= _LEAST_VIDEOS and time.monotonic() > deadline:
            return
        with suppress(DataError):  # nobody can outline it either
            (read,) = harmonise_all(info, [video])
            starts = windows.starts(read.frames)
            start = starts[len(starts) // 2]
            blocks = list(segment_case(scored.model, output, read, replace(windows, only=(start,))))
            picture = windows.clips.read(read, *windows.clips.window(read, start), masks=False)["video"][0]
            features = np.concatenate([_shrink(picture.mean(0, keepdim=True)), _shrink(blocks[0].probabilities[0])])
            yield Glimpse(video, float(np.nansum(measure_symptoms(blocks, fit))), features)


def _shrink(maps: Tensor) -> Floats:
    """Return maps [K,H,W] as a short vector with mean 0 and length 1."""
    small = F.adaptive_avg_pool2d(maps.float().nan_to_num(), _SIDE).flatten()
    return F.normalize(small - small.mean(), dim=0).double().numpy()


def choose_representatives(glimpses: Sequence[Glimpse]) -> list[Glimpse]:
    """Choose doubtful videos one by one: each time, the one that resembles most of what the others leave uncovered.

    An outlier resembles nothing else, and the twin of a chosen video covers nothing new, so neither is likely to win.
    """
    if not glimpses:
        return []
    features, doubts = np.array([each.features for each in glimpses]), np.array([each.doubt for each in glimpses])
    features = features - features.mean(0)
    features /= np.linalg.norm(features, axis=1, keepdims=True) + 1e-9
    similarity, covered = (features @ features.T).clip(0), np.zeros(len(glimpses))
    ranks = np.argsort(np.argsort(doubts, kind="stable")) + 1
    count = max(SUGGESTIONS, round(_DOUBTFUL_SHARE * len(glimpses)))
    candidates, chosen = np.argsort(-ranks)[:count].tolist(), list[Glimpse]()
    while candidates and len(chosen) < SUGGESTIONS:
        best = candidates[int((np.maximum(similarity[candidates], covered) @ ranks).argmax())]
        chosen.append(glimpses[best])
        covered = np.maximum(covered, similarity[best])
        candidates = [each for each in candidates if glimpses[each].video.group_id != glimpses[best].video.group_id]
    return chosen
