"""An echo phantom with six wall segments, one of which may be akinetic. Only motion reveals which, not shape.

The segments differ so much in radius and thickness that a single frame does not identify the akinetic one. That segment
has the mean size that it would have over the beat if it moved. `benchmarks/one_frame.py` measures how much information
remains in a single frame.

A *level* is a position along the long axis, 0 at the apex and 1 at the base. *Activation* is the state of contraction,
0 at end-diastole (*rest*) and 1 at end-systole. See `medvid_standard.phantoms.ventricle` for the geometry.
"""

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Bools
from medvid_standard.phantoms.checks import SettingsChecker
from medvid_standard.phantoms.echo import EchoPhantomConfig
from medvid_standard.phantoms.heart import smoothstep, volume_curve
from medvid_standard.phantoms.ventricle import BASE_WIDTH, MYOCARDIUM, Floats, LeftVentricle, compute_outer_radius

CLASSES = ("background", "lv", "myocardium", "akinetic")
SEGMENTS = ("apical septal", "mid septal", "basal septal", "apical lateral", "mid lateral", "basal lateral")
"""In the apical four-chamber view, from apex to base (Lang et al. 2015)."""

LOG_WIDTH_SD = 0.24
"""Standard deviation of the logarithm of a segment's width. With less, a single frame reveals more."""

_SEGMENTS_PER_WALL = 3
_AKINETIC_CLASS = CLASSES.index("akinetic")
_NO_SEGMENT = -1

_TRANSITION_WIDTH = 0.16
"""Width of the transition between neighbouring segments, as a fraction of the long axis."""


def _is_lateral_segment(segment_index: int) -> bool:
    """Whether one of the `SEGMENTS` belongs to the lateral wall, on the right of the image, and not to the septum."""
    return segment_index >= _SEGMENTS_PER_WALL


def _get_position_in_wall(segment_index: int) -> int:
    """Return 0 for an apical segment, 1 for a mid one and 2 for a basal one."""
    return segment_index % _SEGMENTS_PER_WALL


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
    still: int = _NO_SEGMENT

    @property
    def has_akinetic_segment(self) -> bool:
        """Whether one segment does not move."""
        return self.still >= 0

    def _interpolate(self, values: tuple[float, ...], level: Floats, is_lateral: Bools) -> Floats:
        """Interpolate ``values``, one for each segment, at a level and side: geometrically, where two segments meet."""
        log_values = np.log(np.array(values, np.float32))
        weights = compute_segment_weights(level)
        septal = np.tensordot(log_values[:_SEGMENTS_PER_WALL], weights, axes=1)
        lateral = np.tensordot(log_values[_SEGMENTS_PER_WALL:], weights, axes=1)
        return np.asarray(np.exp(np.where(is_lateral, lateral, septal)), np.float32)

    def compute_motion_fraction(self, level: Floats, is_lateral: Bools) -> Floats:
        """Return the fraction of healthy motion, 0 to 1."""
        if not self.has_akinetic_segment:
            return np.ones_like(level, np.float32)
        is_affected_side = is_lateral == _is_lateral_segment(self.still)
        akinetic_weight = compute_segment_weights(level)[_get_position_in_wall(self.still)]
        return np.asarray(1.0 - akinetic_weight * is_affected_side, np.float32)

    def compute_rest_shape(self, level: Floats, is_lateral: Bools) -> tuple[Floats, Floats]:
        """Half-axis of the cavity's ellipse, and thickness of the wall, at end-diastole, in mm."""
        radius = self.radius_mm * self._interpolate(self.widths, level, is_lateral)
        thickness = self.lateral_mm * self._interpolate(self.thicknesses, level, is_lateral)
        return radius, thickness

    def radius(self, level: Floats, is_lateral: Bools, activation: Floats) -> Floats:
        """Half-axis of the cavity's ellipse in mm at this level and side."""
        shortened = 1.0 - self.contraction * activation * self.compute_motion_fraction(level, is_lateral)
        rest_radius, _ = self.compute_rest_shape(level, is_lateral)
        return np.asarray(rest_radius * shortened, np.float32)

    def compute_apex_thickness(self, activation: Floats) -> Floats:
        """Thickness of the wall at the apex in mm: constant, or it would tell whether an apical segment moves."""
        return np.full_like(activation, self.apex_mm)

    def locate_hinges(self, activation: Floats) -> tuple[Floats, Floats]:
        """Distance of the mitral valve's septal and lateral hinge from the long axis, in mm."""
        base_level = np.ones((1,), np.float32)
        septal = self.radius(base_level, is_lateral=np.array([False]), activation=activation)
        lateral = self.radius(base_level, is_lateral=np.array([True]), activation=activation)
        return np.asarray(BASE_WIDTH * septal), np.asarray(BASE_WIDTH * lateral)

    def mask(self, x: Floats, y: Floats, activation: Floats) -> npt.NDArray[np.uint8]:
        """Exact classes of points: 0 background, 1 cavity, 2 myocardium that moves, 3 the segment that does not."""
        classes = super().mask(x, y, activation)
        if not self.has_akinetic_segment:
            return classes
        position_in_wall = np.clip(_SEGMENTS_PER_WALL * y / self.length(activation), 0, 2).astype(np.int64)
        is_affected_level = position_in_wall == _get_position_in_wall(self.still)
        is_affected_side = (x > 0) == _is_lateral_segment(self.still)
        is_akinetic = (classes == MYOCARDIUM) & is_affected_level & is_affected_side
        return np.where(is_akinetic, _AKINETIC_CLASS, classes).astype(np.uint8)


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
        return sample_segmented_ventricle(rng, int(rng.integers(len(SEGMENTS))) if abnormal else _NO_SEGMENT)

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
    widths = np.exp(spread * rng.normal(size=len(SEGMENTS)).clip(-1.8, 1.8))
    thicknesses = np.exp(spread * 1.4 * rng.normal(size=len(SEGMENTS)).clip(-1.8, 1.8))
    has_akinetic_segment = still >= 0
    radius = rng.uniform(19.0, 25.0)
    ventricle = SegmentedVentricle(
        length_mm=2.0 * radius * rng.uniform(1.7, 1.95),
        radius_mm=radius,
        septum_mm=9.0,
        lateral_mm=rng.uniform(8.0, 10.0),
        contraction=rng.uniform(0.25, 0.32),
        longitudinal=rng.uniform(0.35, 0.5),
        wall=SEGMENTS[still] if has_akinetic_segment else "none",
        severity=1.0 if has_akinetic_segment else 0.0,
        widths=tuple(widths.tolist()),
        thicknesses=tuple(thicknesses.tolist()),
    )
    return _freeze_segment(ventricle, still) if has_akinetic_segment else ventricle


def _freeze_segment(ventricle: SegmentedVentricle, segment_index: int) -> SegmentedVentricle:
    """Make a segment akinetic, at the (geometric) mean radius and thickness that it has over a beat while it moves."""
    middle_level = np.full(1, (_get_position_in_wall(segment_index) + 0.5) / _SEGMENTS_PER_WALL, np.float32)
    is_lateral = np.full(1, _is_lateral_segment(segment_index))
    times_s = np.linspace(0.0, 0.8, 50, endpoint=False)  # one beat at 75 bpm
    activation = (1.0 - volume_curve(times_s, heart_rate_bpm=75.0)).astype(np.float32)[:, None]

    rest_radius, rest_thickness = ventricle.compute_rest_shape(middle_level, is_lateral)
    radius = ventricle.radius(middle_level, is_lateral, activation)
    rest_length_ratio = ventricle.length_mm / ventricle.length(activation)
    thickness = compute_outer_radius(radius, rest_radius, rest_thickness, rest_length_ratio) - radius

    widths = list(ventricle.widths)
    thicknesses = list(ventricle.thicknesses)
    widths[segment_index] *= _compute_geometric_mean(radius / rest_radius)
    thicknesses[segment_index] *= _compute_geometric_mean(thickness / rest_thickness)
    return replace(ventricle, widths=tuple(widths), thicknesses=tuple(thicknesses), still=segment_index)


def _compute_geometric_mean(values: Floats) -> float:
    return float(np.exp(np.log(values).mean()))
