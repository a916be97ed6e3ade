"""The landmark (keypoint) detection task. `medvid_core.tasks.Task` documents the methods.

An *output* is a set of K points, which ``output.classes`` names. A *case* is one video with its ground truth, in which
an unknown point is NaN. The *recording* is the original video, and a *clip* is the resized part that the network sees.
A prediction passes through three forms::

    heatmaps [B,T,K,H,W] → `activate` → (x, y) as fractions of the clip → `to_recording` → pixels of the recording

In pixel coordinates, (0, 0) is the centre of the top left pixel; as a fraction, it is that pixel's outer corner.
"""

import copy
import math
import re
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.measuring.vocabulary import has_laterality
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case, Sample
from medvid_core.metrics import ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, Task, parse_number
from medvid_standard.metrics.point_distances import compute_point_distances, get_distance_unit
from medvid_standard.tasks.regression import format_short

if TYPE_CHECKING:
    from PIL import Image
    from PIL.ImageDraw import ImageDraw
    from torch import Tensor

    from medvid_core.models.info import ModelInfo

_HEATMAP_NDIM = 5
"""Number of axes of heatmaps, [B,T,K,H,W]; coordinates have one less."""

_MAX_LABELLED_POINTS = 6
"""Maximum number of points whose names are written into a frame."""

# Sizes of the markers, in pixels of the picture
_DISC_RADIUS = 4
_CROSS_RADIUS = 5
_NAME_OFFSET = 7

_BLACK = (0, 0, 0)
_WHITE = (255, 255, 255)


class Points(Task):
    """Points in every frame: landmarks, joints, the ends of a line.

    Networks return a heatmap for each point [B,T,K,H,W], or x and y [B,T,K,2] as fractions of the clip's width and
    height. Everything else is in pixels of the recording.
    """

    name = "points"
    belongs_to = "frame"
    of_cases = False  # a video as a whole has no target
    located = True  # the values are positions in the image
    fit_meaning = "how near the predicted points are to the true ones"
    metrics = ("point-error", "median-point-error", "pck", "length-error")  # the last if there are lines
    locates_peaks = False  # whether a point lies at its heatmap's peak; otherwise at the soft-argmax

    def adapt_to(self, info: ModelInfo) -> Points:
        """Return the task with the model's way of locating a point on its map."""
        adapted = copy.copy(self)
        adapted.locates_peaks = info.locates_peaks
        return adapted

    def may_mirror(self, output: OutputSpec) -> bool:
        """Whether flipping is safe: no name implies a side, as ``left_knee`` does, or ``pawLH`` beside ``pawRH``."""
        names = {re.sub(r"\d", "", name.lower()) for name in output.classes}
        # Two names that differ only in l and r become one: pawlh, pawrh → pawrh.
        merged_names = {name.replace("l", "r") for name in names}
        has_left_right_pair = len(merged_names) < len(names)
        return not has_laterality([output]) and not has_left_right_pair

    # -- Ground truth

    def is_known(self, case: Case, output: OutputSpec) -> bool:
        """Whether any frame has a point."""
        return bool(self.classes_in(case, output))

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the points that are known in any frame."""
        frames = case.points.get(output.name, {}).values()
        return {
            name for points in frames for name, (x, _) in zip(output.classes, points, strict=True) if not math.isnan(x)
        }

    def true_frames(self, case: Case, output: OutputSpec) -> Floats | None:
        """Return the points of every frame [T,K,2]."""
        return case.positions(output.name) if output.name in case.points else None

    # -- Predictions

    @property
    def axes(self) -> str:
        """The axes of maps and of positions."""
        return "[B,T,K,H,W] or [B,T,K,2]"

    def shape(self, output: OutputSpec, video: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of positions."""
        return (*super().shape(output, video), 2)

    def fits(self, found: tuple[int, ...], wanted: tuple[int, ...]) -> bool:
        """Whether a network's output has the expected shape, or is a heatmap of any resolution."""
        is_heatmap = len(found) == _HEATMAP_NDIM and found[:3] == wanted[:3]  # B, T and K agree
        return found == wanted or is_heatmap

    def activate(self, raw: Tensor) -> Tensor:
        """Return x and y [B,T,K,2], even if a network returned maps."""
        from medvid_standard.tasks.heatmaps import locate_peaks, soft_argmax

        locate = locate_peaks if self.locates_peaks else soft_argmax
        return locate(raw) if raw.ndim == _HEATMAP_NDIM else raw

    def estimate_confidence(self, raw: Tensor) -> Tensor | None:
        """Return how much of each map lies near its point. Plain positions have no confidence."""
        from medvid_standard.tasks.heatmaps import measure_concentration

        return measure_concentration(raw, self.activate(raw)) if raw.ndim == _HEATMAP_NDIM else None

    def to_recording(self, predicted: Tensor, sample: Sample) -> Tensor:
        """Convert coordinates [...,2] from fractions of a clip to pixels of the recording, by inverting its affine."""
        height, width = sample["video"].shape[-2:]
        # The affine maps recording to clip: clip_xy = [[scale_x, x_from_y], [y_from_x, scale_y]] @ xy + shift.
        (scale_x, x_from_y, shift_x), (y_from_x, scale_y, shift_y), _ = sample["affine"].tolist()
        clip_pixels = predicted * predicted.new_tensor([width, height]) - 0.5
        unshifted = clip_pixels - predicted.new_tensor([shift_x, shift_y])
        is_rotated = x_from_y != 0 or y_from_x != 0
        if not is_rotated:
            return unshifted / predicted.new_tensor([scale_x, scale_y])
        transposed = [[scale_x, y_from_x], [x_from_y, scale_y]]  # the points are row vectors
        return unshifted @ predicted.new_tensor(np.linalg.inv(transposed))

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the best constant prediction [K,2]: each point's mean, or the clip's centre if it is never known."""
        is_known = ~np.isnan(known)
        mean_points: Floats = np.where(is_known, known, 0).sum(0) / np.maximum(is_known.sum(0), 1)
        return np.where(is_known.any(0), mean_points, 0.5)

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Score one case for ranking, higher being better: the negated mean distance from the true points."""
        return -mean(compute_point_distances(output, case))

    # -- Writing and reading cases.csv and frames.csv

    def labels(self, output: OutputSpec) -> tuple[str, ...]:
        """Return ``<point>/x`` and ``<point>/y`` of each."""
        return tuple(f"{name}/{axis}" for name in output.classes for axis in "xy")

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return the height and width of a pixel, ``mm/row`` and ``mm/column``, the only values for a whole video."""
        return dict(zip(("mm/row", "mm/column"), case.spacing, strict=True))

    def frame_columns(self, output: OutputSpec, predicted: Floats, true: Floats) -> dict[str, Any]:
        """Return ``true/<output>/<point>/x`` and so on, in pixels of the recording."""
        points_by_kind = {"true": np.broadcast_to(true, predicted.shape), "predicted": predicted}
        return {
            f"{kind}/{output.name}/{label}": value
            for kind, points in points_by_kind.items()
            for label, value in zip(self.labels(output), points.ravel().tolist(), strict=True)
        }

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Parse the rows of frames into predicted points [T,K,2], NaN for the whole video, and true points."""

        def read_points(kind: str) -> Floats:
            columns = [f"{kind}/{output.name}/{label}" for label in self.labels(output)]
            coordinates = [[parse_number(frame_row[column]) for column in columns] for frame_row in frames]
            return np.array(coordinates).reshape(len(frames), -1, 2)

        return read_points("predicted"), np.array(math.nan), read_points("true")

    # -- The HTML report

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the error of the points whose ground truth is known."""
        error = -self.fit(output, case)
        if math.isnan(error):
            return []
        return [
            f"{output.name}: {format_short(error)} {get_distance_unit(case)} from the true points (crosses) on average"
        ]

    def mark(self, output: OutputSpec, case: ScoredCase, frame: int, picture: Image.Image, scale: float) -> None:
        """Draw predicted points as discs, or as rings if their confidence is low, and true ones as crosses."""
        from PIL.ImageDraw import Draw

        pen = Draw(picture)
        _draw_predicted_points(pen, output, case, frame, scale)
        true_points = case.true_frames.get(output.name)
        if true_points is not None:
            _draw_crosses(pen, true_points[frame], scale)

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return the plot of the fraction of frames in which each point lies within a distance."""
        from medvid_standard.tasks import figures

        return figures.render_point_figures(output, cases)


def _draw_predicted_points(pen: ImageDraw, output: OutputSpec, case: ScoredCase, frame: int, scale: float) -> None:
    """Draw the predicted points of a frame, with their names if there are few."""
    from medvid.prediction.cautions import MIN_POINT_CONFIDENCE
    from medvid.prediction.colours import palette
    from medvid.reports.render.draw import font
    from medvid_core.inference.running import CONFIDENCE_SUFFIX

    points = case.predicted[output.name][frame]
    confidence = case.predicted.get(output.name + CONFIDENCE_SUFFIX)
    are_confident = (
        np.full(len(points), True) if confidence is None else confidence[frame, :, 0] >= MIN_POINT_CONFIDENCE
    )
    colours = palette(len(output.classes) + 1)[1:]  # the first is the background's
    for name, position, colour, is_confident in zip(output.classes, points, colours, are_confident, strict=True):
        x, y = _to_picture_pixels(position, scale).tolist()
        rgb = tuple(colour.tolist())
        bounds = (x - _DISC_RADIUS, y - _DISC_RADIUS, x + _DISC_RADIUS, y + _DISC_RADIUS)
        if is_confident:
            pen.ellipse(bounds, fill=rgb, outline=_BLACK)
        else:
            pen.ellipse(bounds, outline=rgb)
        if len(output.classes) <= _MAX_LABELLED_POINTS:
            name_start = (x + _NAME_OFFSET, y)
            pen.text(name_start, name, fill=rgb, font=font(11), anchor="lm", stroke_width=1, stroke_fill=_BLACK)


def _draw_crosses(pen: ImageDraw, points: Floats, scale: float) -> None:
    """Draw a white cross with a black outline at each of the points [K,2] that is known."""
    for x, y in _to_picture_pixels(points, scale).tolist():
        if math.isnan(x):
            continue
        for colour, width in ((_BLACK, 3), (_WHITE, 1)):
            pen.line((x - _CROSS_RADIUS, y, x + _CROSS_RADIUS, y), fill=colour, width=width)
            pen.line((x, y - _CROSS_RADIUS, x, y + _CROSS_RADIUS), fill=colour, width=width)


def _to_picture_pixels(points: Floats, scale: float) -> Floats:
    """Convert points [...,2] of the recording to a picture ``scale`` times as large, counted from its corner."""
    return (points + 0.5) * scale
