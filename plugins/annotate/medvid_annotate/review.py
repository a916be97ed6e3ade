"""Uncertainty sampling: choose the model-labelled frames that a person should review."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from medvid_core.arrays import Array
from medvid_core.io.tables import write_rows

VIDEOS_TABLE = "review-videos.csv"
REASONS = {
    "lost": "the object is lost or has left",
    "unsure": "SAM 2 is unsure of the outline",
    "proposed": "the model is unsure of the outline",
}

MIN_UNCERTAINTY = 0.2
"""Frames with a lower uncertainty are not listed for review."""
_SIMILAR_FRACTION = 0.9
"""Neighbours with at least this fraction of a frame's uncertainty belong to its segment."""


@dataclass(frozen=True)
class UncertainFrame:
    """A frame to review.

    Attributes:
        video: the name of its video.
        frame: its index, from 0.
        doubt: its uncertainty, from 0 to 1. It ranks frames, and is not a probability.
        reason: what contributes most to it.
        first: the first frame of the segment that it represents.
        last: the last frame of that segment.
    """

    video: str
    frame: int
    doubt: float
    reason: str
    first: int
    last: int


@dataclass(frozen=True)
class RankedVideo:
    """A video whose masks a trained model has proposed.

    Attributes:
        video: its name.
        doubt: the mean uncertainty of its model-labelled frames.
        frame: the most uncertain of these.
    """

    video: str
    doubt: float
    frame: int


@dataclass(frozen=True)
class Review:
    """What to review in one video: its uncertain ``frames``, and its ``rank`` if its masks were proposed."""

    frames: list[UncertainFrame]
    rank: RankedVideo | None = None

    @classmethod
    def from_uncertainties(
        cls, video: str, num_frames: int, uncertainties: Mapping[int, tuple[float, str]], is_proposed: bool
    ) -> Review:
        """Return the review of a video, given the uncertainty and its reason for each model-labelled frame."""
        review_frames = list(select_review_frames(video, num_frames, uncertainties))
        if not (is_proposed and uncertainties):
            return cls(review_frames)
        worst = max(uncertainties, key=lambda frame: uncertainties[frame][0])
        return cls(
            review_frames, RankedVideo(video, fmean(uncertainty for uncertainty, _ in uncertainties.values()), worst)
        )


class CachedReview(NamedTuple):
    """A video's review, and the modification time, inode and size of the record file that it was computed from."""

    file_version: tuple[int, ...]
    review: Review


def write_table(
    path: Path, row_type: type[UncertainFrame | RankedVideo], rows: Sequence[UncertainFrame | RankedVideo]
) -> Path:
    """Write rows of one kind, and return the path."""
    write_rows(
        path, [asdict(row) | {"doubt": round(row.doubt, 4)} for row in rows], [field.name for field in fields(row_type)]
    )
    return path


def estimate_dice_loss(probability: Array) -> float:
    """Return the Dice that a mask is expected to lose, if each pixel belongs to the object with this probability.

    This is 1 minus the soft Dice between the probabilities [H,W] and their thresholded mask; 1 if that is empty.
    """
    mask = probability > 0.5
    return float(1 - 2 * probability[mask].sum() / (probability.sum() + mask.sum())) if mask.any() else 1.0


def combine_uncertainties(uncertainties: Mapping[str, float]) -> float:
    """Combine several uncertainties as if they were probabilities of independent errors (noisy OR)."""
    return 1 - math.prod(1 - min(max(uncertainty, 0.0), 0.95) for uncertainty in uncertainties.values())


def select_review_frames(
    video: str, num_frames: int, uncertainties: Mapping[int, tuple[float, str]]
) -> Iterator[UncertainFrame]:
    """Yield the uncertain frames of a video, worst first, with one frame for each segment.

    A correction also improves its neighbours. So a frame represents a twentieth of the video on either side, and all
    adjoining frames that are about as uncertain, but never any beyond a drawn frame.
    """
    uncertainty_by_frame = {frame: uncertainty for frame, (uncertainty, _) in uncertainties.items()}
    remaining = set(uncertainties)
    min_radius = max(3, num_frames // 20)

    def find_segment_end(frame: int, direction: int) -> int:
        min_similar_uncertainty = _SIMILAR_FRACTION * uncertainty_by_frame[frame]
        end = frame
        while end + direction in remaining:
            is_near = abs(end - frame) < min_radius
            is_similar = uncertainty_by_frame[end + direction] >= min_similar_uncertainty
            if not (is_near or is_similar):
                break
            end += direction
        return end

    for frame in sorted(uncertainties, key=lambda frame: (-uncertainty_by_frame[frame], frame)):
        uncertainty, reason = uncertainties[frame]
        if uncertainty < MIN_UNCERTAINTY:
            return
        if frame not in remaining:
            continue
        first = find_segment_end(frame, -1)
        last = find_segment_end(frame, 1)
        remaining.difference_update(range(first, last + 1))
        yield UncertainFrame(video, frame, uncertainty, reason, first, last)
