"""An echo phantom with six wall segments, one of which may be akinetic. Only motion reveals which, not shape.

The segments differ so much in radius and thickness that a single frame does not identify the akinetic one. Its size is
the mean size that it would have over the beat if it moved. `benchmarks/one_frame.py` measures how much information
remains in a single frame.
"""

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.checks import SettingsChecker
from medvid_standard.phantoms.echo import EchoPhantomConfig
from medvid_standard.phantoms.heart import BASE_WIDTH, Floats, LeftVentricle, smoothstep, volume_curve

CLASSES = ("background", "lv", "myocardium", "akinetic")
SEGMENTS = ("apical septal", "mid septal", "basal septal", "apical lateral", "mid lateral", "basal lateral")
"""In the apical four-chamber view, from apex to base (Lang et al. 2015)."""

LOG_WIDTH_SD = 0.24
"""Standard deviation of the logarithm of a segment's width. With less, a single frame reveals more."""

_TRANSITION_WIDTH = 0.16
"""Width of the transition between neighbouring segments, as a fraction of the long axis."""


def _is_lateral(segment_index: int) -> bool:
    """Whether one of the `SEGMENTS` belongs to the lateral wall, on the right of the image, and not to the septum."""
    return segment_index >= 3


def _get_position_in_wall(segment_index: int) -> int:
    """Return 0 for an apical segment, 1 for a mid one and 2 for a basal one."""
    return segment_index % 3


def compute_segment_weights(level: Floats) -> Floats:
    """Return the weights [3, ...] of the three segments of a wall at a level (0 apex, 1 base). They sum to 1."""
    beyond_apical, beyond_mid = (smoothstep((level - border) / _TRANSITION_WIDTH + 0.5) for border in (1 / 3, 2 / 3))
    return np.stack([1 - beyond_apical, beyond_apical - beyond_mid, beyond_mid]).astype(np.float32)


@dataclass(frozen=True, kw_only=True)
class SegmentedVentricle(LeftVentricle):
    """A ventricle whose segments differ.

    Attributes:
        widths: for each of the `SEGMENTS`, radius at end-diastole as a factor of ``radius_mm``.
        thicknesses: the same for the thickness of the wall, a factor of ``lateral_mm``.
        still: index of the akinetic segment; -1: none.
    """

    widths: tuple[float, ...]
    thicknesses: tuple[float, ...]
    still: int = -1

    def _interpolate(self, values: tuple[float, ...], level: Floats, right: npt.NDArray[np.bool_]) -> Floats:
        """Return a value of the segments at a level and side, blended where two of them meet."""
        logs = np.log(np.array(values, np.float32))
        weights = compute_segment_weights(level)
        septal, lateral = (np.tensordot(logs[side], weights, 1) for side in (slice(0, 3), slice(3, 6)))
        return np.asarray(np.exp(np.where(right, lateral, septal)), np.float32)

    def motion(self, level: Floats, right: npt.NDArray[np.bool_]) -> Floats:
        """Return the fraction of healthy motion, 0 to 1."""
        if self.still < 0:
            return np.ones_like(level, np.float32)
        is_affected_side = right == _is_lateral(self.still)
        akinetic_weight = compute_segment_weights(level)[_get_position_in_wall(self.still)]
        return np.asarray(1.0 - akinetic_weight * is_affected_side, np.float32)

    def rest(self, level: Floats, right: npt.NDArray[np.bool_]) -> tuple[Floats, Floats]:
        """Half-axis of the cavity's ellipse, and thickness of the wall, at end-diastole, in mm."""
        radius, thickness = (self._interpolate(values, level, right) for values in (self.widths, self.thicknesses))
        return self.radius_mm * radius, self.lateral_mm * thickness

    def radius(self, level: Floats, right: npt.NDArray[np.bool_], activation: Floats) -> Floats:
        """Half-axis of the cavity's ellipse in mm at this level and side."""
        shortened = 1.0 - self.contraction * activation * self.motion(level, right)
        return np.asarray(self.rest(level, right)[0] * shortened, np.float32)

    def apex(self, activation: Floats) -> Floats:
        """Thickness of the wall at the apex in mm: constant, or it would tell whether an apical segment moves."""
        return np.full_like(activation, self.apex_mm)

    def hinges(self, activation: Floats) -> tuple[Floats, Floats]:
        """Distance of the mitral valve's septal and lateral hinge from the long axis, in mm."""
        level = np.ones((1,), np.float32)
        septal, lateral = (self.radius(level, np.full(1, side), activation) for side in (False, True))
        return np.asarray(BASE_WIDTH * septal), np.asarray(BASE_WIDTH * lateral)

    def mask(self, x: Floats, y: Floats, activation: Floats) -> npt.NDArray[np.uint8]:
        """Exact classes of points: 0 background, 1 cavity, 2 myocardium that moves, 3 the segment that does not."""
        classes = super().mask(x, y, activation)
        if self.still < 0:
            return classes
        position_in_wall = np.clip(3 * y / self.length(activation), 0, 2).astype(np.int64)
        is_akinetic = (position_in_wall == _get_position_in_wall(self.still)) & ((x > 0) == _is_lateral(self.still))
        return np.where((classes == 2) & is_akinetic, 3, classes).astype(np.uint8)


@dataclass(kw_only=True)
class SegmentPhantomConfig(EchoPhantomConfig):
    """Settings of the segment phantom: see `EchoPhantomConfig`. The defaults cover a whole beat.

    Attributes:
        abnormal_fraction: fraction of patients with an akinetic segment.
        hidden: fraction of the frames in which the probe has lost contact; they are annotated all the same.
    """

    frames: int = 24
    abnormal_fraction: float = 0.6
    hidden: float = 0.15

    def validate(self) -> None:
        """Raise ConfigError naming the first field that cannot be used, its value and what is allowed."""
        super().validate()
        SettingsChecker("echo phantom").check_number("hidden", self.hidden, 0.0, 0.5)

    def draw_ventricle(self, rng: np.random.Generator, abnormal: bool) -> LeftVentricle:
        """Sample the left ventricle of one patient."""
        return sample_segmented_ventricle(rng, int(rng.integers(len(SEGMENTS))) if abnormal else -1)

    def draw_hidden(self, rng: np.random.Generator) -> tuple[int, ...]:
        """Sample the frames without contact, in runs of 2 to 4."""
        hidden_frames = set[int]()
        while len(hidden_frames) < round(self.hidden * self.frames):
            first = int(rng.integers(self.frames))
            hidden_frames.update(range(first, min(first + int(rng.integers(2, 5)), self.frames)))
        return tuple(sorted(hidden_frames))


def sample_segmented_ventricle(
    rng: np.random.Generator, still: int, spread: float = LOG_WIDTH_SD
) -> SegmentedVentricle:
    """Sample a ventricle.

    Args:
        rng: random numbers.
        still: index of the akinetic segment; -1: none.
        spread: standard deviation of the logarithms of widths and thicknesses.
    """
    # Thicknesses vary more, as a wall thickens more than a radius shrinks. Clipping avoids implausible shapes.
    widths, thicknesses = (np.exp(spread * scale * rng.normal(size=6).clip(-1.8, 1.8)) for scale in (1.0, 1.4))
    radius = rng.uniform(19.0, 25.0)
    ventricle = SegmentedVentricle(
        length_mm=2.0 * radius * rng.uniform(1.7, 1.95),
        radius_mm=radius,
        septum_mm=9.0,
        lateral_mm=rng.uniform(8.0, 10.0),
        contraction=rng.uniform(0.25, 0.32),
        longitudinal=rng.uniform(0.35, 0.5),
        wall="none" if still < 0 else SEGMENTS[still],
        severity=float(still >= 0),
        widths=tuple(widths.tolist()),
        thicknesses=tuple(thicknesses.tolist()),
    )
    if still < 0:
        return ventricle
    # Give the akinetic segment the (geometric) mean width and thickness that it would have over a beat if it moved.
    level = np.full(1, (_get_position_in_wall(still) + 0.5) / 3, np.float32)
    right = np.full(1, _is_lateral(still))
    beat = np.linspace(0.0, 0.8, 50, endpoint=False)
    activation = (1.0 - volume_curve(beat, 75.0)).astype(np.float32)[:, None]
    radii = ventricle.radius(level, right, activation)
    rest_radius, rest_thickness = ventricle.rest(level, right)
    # The wall keeps its volume, as in `LeftVentricle.locate_points`.
    ring = (2 * rest_radius + rest_thickness) * rest_thickness * (ventricle.length_mm / ventricle.length(activation))
    wall_thicknesses = np.sqrt(radii * radii + ring) - radii
    widths[still] *= float(np.exp(np.log(radii / rest_radius).mean()))
    thicknesses[still] *= float(np.exp(np.log(wall_thicknesses / rest_thickness).mean()))
    return replace(ventricle, widths=tuple(widths.tolist()), thicknesses=tuple(thicknesses.tolist()), still=still)
