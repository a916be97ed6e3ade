"""Lesion-level metrics: how many lesions are detected, and how often healthy tissue is marked.

In each frame, predicted and annotated connected components are matched one to one, as in picai_eval, which has no time
axis. Components are then linked over time into tracks. An annotated lesion is detected if it is matched in any frame.
A predicted one is a false alarm if it overlaps no annotated lesion enough in any frame.

A *candidate* is a possible lesion with a confidence score. It is *marked* if it also appears in the predicted mask. A
metric's value counts marked candidates; its curve counts, for each of many thresholds, the candidates that reach it.

| metric | count | divided by |
| --- | --- | --- |
| `LesionsFound` | detected lesions | annotated lesions |
| `FalseLesions` | false alarms | minutes of video |
| `EmptyFramesMarked` | lesion-free frames with a predicted lesion | lesion-free frames |

A metric's ``per_frame`` matches the components (`match_frames`) and encodes them as columns (`pack_columns`). Its
``per_case`` links them (`link_tracks`) and counts the tracks.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from medvid.measuring.reasons import SPECKS_COLUMN
from medvid.media.subsampling import get_frame_times_s
from medvid.prediction.lesions.following import THRESHOLDS
from medvid_core.arrays import Array, Floats
from medvid_core.metrics import Metric, ScoredFrames
from medvid_standard.metrics.lesion_matching import match_frames
from medvid_standard.metrics.lesion_rows import link_tracks, pack_columns


class _LesionRatio(Metric):
    """A ``count`` divided by a ``total``, both summed over all cases."""

    thread_safe = True

    def _make_case_columns(self, is_marked: Array, scores: Floats, total: float) -> dict[str, float | Floats]:
        """Return the columns of a case: its marked items out of ``total``, and their count at each score threshold."""
        count = float(is_marked.sum())
        candidate_scores = scores[scores > 0]
        count_by_threshold = (candidate_scores[:, None] >= THRESHOLDS).sum(0)
        return {
            self.name: count / total if total else math.nan,
            f"{self.name}/count": count,
            f"{self.name}/total": float(total),
            self.name + self.CURVE: count_by_threshold.astype(float),
        }

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the ratio over all cases together."""
        scored_rows = [row for row in rows if row.get(f"{self.name}/total", 0) > 0]
        count = sum(row[f"{self.name}/count"] for row in scored_rows)
        total = sum(row[f"{self.name}/total"] for row in scored_rows)
        return {self.name: count / total if total else math.nan}


class EmptyFramesMarked(_LesionRatio):
    """Fraction of the frames without an annotated lesion in which one is predicted."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return whether a lesion is annotated, whether one is predicted, and the highest score."""
        matches = match_frames(frames, self.outputs[0])
        return {f"{self.name}/maxima": torch.tensor([match.maxima for match in matches], dtype=torch.float64)}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the empty frames."""
        has_annotation, is_marked, scores = values.get(f"{self.name}/maxima", np.zeros((0, 3))).T
        is_empty = has_annotation == 0
        return self._make_case_columns(is_marked[is_empty], scores[is_empty], total=int(is_empty.sum()))


class LesionsFound(_LesionRatio):
    """Lesion-level sensitivity: the fraction of the annotated lesions that are detected."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the annotated components, and the number of specks: annotations too small to count."""
        matches = match_frames(frames, self.outputs[0])
        specks = torch.tensor([match.num_specks for match in matches])
        columns = pack_columns(self.name, frames, [match.annotated for match in matches])
        return columns | {f"{self.name}/specks": specks}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the annotated lesions."""
        tracks = link_tracks(self.name, values)
        num_specks = float(np.sum(values.get(f"{self.name}/specks", 0)))
        row = self._make_case_columns(tracks.is_marked, tracks.scores, total=len(tracks.is_marked))
        if num_specks:
            row[SPECKS_COLUMN] = num_specks
        return row


class FalseLesions(_LesionRatio):
    """False alarms in a minute of annotated video. Without a frame rate, a case has a count but no rate."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the candidates, and the duration of each frame."""
        durations_s = torch.full(frames.labelled.shape, _find_frame_duration_s(frames), dtype=torch.float64)
        columns = pack_columns(self.name, frames, [match.candidates for match in match_frames(frames, self.outputs[0])])
        return columns | {f"{self.name}/durations": durations_s}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the predicted lesions that overlap no annotated one."""
        tracks = link_tracks(self.name, values)
        times_s = values.get(f"{self.name}/times", np.zeros(1))
        durations_s = values.get(f"{self.name}/durations", np.zeros(1))
        annotated_time_s = np.ptp(times_s) + durations_s[0]  # from the first frame's start to the last one's end
        minutes = float(np.nan_to_num(annotated_time_s)) / 60
        is_false_alarm = tracks.overlaps_annotation == 0
        return self._make_case_columns(tracks.is_marked[is_false_alarm], tracks.scores[is_false_alarm], total=minutes)


def _find_frame_duration_s(frames: ScoredFrames) -> float:
    """Return the mean duration of a frame: 0 in a still image, and NaN without a frame rate."""
    case = frames.case
    if case and not case.is_timed:
        return math.nan
    last_frame = case.frames - 1 if case else 1
    first_and_last_s = get_frame_times_s(case, np.array([0, last_frame]))
    return float(np.ptp(first_and_last_s)) / max(1, last_frame)
