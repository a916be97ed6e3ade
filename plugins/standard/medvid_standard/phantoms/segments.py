"""A left ventricle of six segments, one of which may stand still: only its motion tells which, not its shape.

Every segment has a radius and a thickness of its own, so different from each other that a single frame does not betray
the one that does not move: its size is that which the others have on average over the beat.
`benchmarks/one_frame.py` measures how much a frame says nevertheless.
"""

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.checks import Checker
from medvid_standard.phantoms.echo import EchoPhantomConfig
from medvid_standard.phantoms.heart import BASE_WIDTH, Floats, LeftVentricle, smooth, volume_curve

CLASSES = ("background", "lv", "myocardium", "akinetic")
SEGMENTS = ("apical septal", "mid septal", "basal septal", "apical lateral", "mid lateral", "basal lateral")
"""In the apical four-chamber view, from apex to base (Lang et al. 2015)."""

SPREAD = 0.24
"""Standard deviation of the logarithm of a segment's width: with less, one frame says more."""

_RAMP = 0.16
"""Width of the transition between neighbouring segments, as a fraction of the long axis."""


def shares(level: Floats) -> Floats:
    """Return how much a level (0 apex, 1 base) belongs to each third of a wall, [3, ...]; together 1."""
    first, second = (smooth((level - border) / _RAMP + 0.5) for border in (1 / 3, 2 / 3))
    return np.stack([1 - first, first - second, second]).astype(np.float32)


@dataclass(frozen=True, kw_only=True)
class SegmentedVentricle(LeftVentricle):
    """A ventricle whose segments differ.

    Attributes:
        widths: for each of the `SEGMENTS`, radius at end-diastole as a factor of ``radius_mm``.
        thicknesses: the same for the thickness of the wall, a factor of ``lateral_mm``.
        still: number of the segment that does not move; -1: none.
    """

    widths: tuple[float, ...]
    thicknesses: tuple[float, ...]
    still: int = -1

    def _mixed(self, values: tuple[float, ...], level: Floats, right: npt.NDArray[np.bool_]) -> Floats:
        """Return a value of the segments at a level and side, blended where two of them meet."""
        logs = np.log(np.array(values, np.float32))
        belongs = shares(level)
        septal, lateral = (np.tensordot(logs[side], belongs, 1) for side in (slice(0, 3), slice(3, 6)))
        return np.asarray(np.exp(np.where(right, lateral, septal)), np.float32)

    def motion(self, level: Floats, right: npt.NDArray[np.bool_]) -> Floats:
        """Share of healthy motion, 0 to 1."""
        if self.still < 0:
            return np.ones_like(level, np.float32)
        return np.asarray(1.0 - shares(level)[self.still % 3] * (right == (self.still > 2)), np.float32)

    def rest(self, level: Floats, right: npt.NDArray[np.bool_]) -> tuple[Floats, Floats]:
        """Half-axis of the cavity's ellipse, and thickness of the wall, at end-diastole, in mm."""
        radius, thickness = (self._mixed(values, level, right) for values in (self.widths, self.thicknesses))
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
        third = np.clip(3 * y / self.length(activation), 0, 2).astype(np.int64)
        here = (third == self.still % 3) & ((x > 0) == (self.still > 2))
        return np.where((classes == 2) & here, 3, classes).astype(np.uint8)


@dataclass(kw_only=True)
class SegmentPhantomConfig(EchoPhantomConfig):
    """What the phantom draws: see `EchoPhantomConfig`. The defaults cover a whole beat.

    Attributes:
        abnormal_fraction: share of patients with a segment that stands still.
        hidden: share of the frames in which the probe has lost contact; they are annotated all the same.
    """

    frames: int = 24
    abnormal_fraction: float = 0.6
    hidden: float = 0.15

    def validate(self) -> None:
        """Raise ConfigError naming the first field that cannot be used, its value and what is allowed."""
        super().validate()
        Checker("echo phantom").check_number("hidden", self.hidden, 0.0, 0.5)

    def draw_ventricle(self, rng: np.random.Generator, abnormal: bool) -> LeftVentricle:
        """Draw the left ventricle of one patient."""
        return draw_ventricle(rng, int(rng.integers(len(SEGMENTS))) if abnormal else -1)

    def draw_hidden(self, rng: np.random.Generator) -> tuple[int, ...]:
        """Draw the frames without contact, in runs of 2 to 4."""
        found = set[int]()
        while len(found) < round(self.hidden * self.frames):
            first = int(rng.integers(self.frames))
            found.update(range(first, min(first + int(rng.integers(2, 5)), self.frames)))
        return tuple(sorted(found))


def draw_ventricle(rng: np.random.Generator, still: int, spread: float = SPREAD) -> SegmentedVentricle:
    """Draw a ventricle.

    Args:
        rng: random numbers.
        still: number of the segment that does not move; -1: none.
        spread: standard deviation of the logarithms of widths and thicknesses.
    """
    # thicknesses differ more, as a wall thickens more than a radius shrinks; nothing is grotesque
    widths, thicknesses = (np.exp(spread * scale * rng.normal(size=6).clip(-1.8, 1.8)) for scale in (1.0, 1.4))
    radius = rng.uniform(19.0, 25.0)
    drawn = SegmentedVentricle(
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
        return drawn
    # what stands still is as wide and thick as it would be on average if it moved
    level, right = np.full(1, (still % 3 + 0.5) / 3, np.float32), np.full(1, still > 2)
    beat = np.linspace(0.0, 0.8, 50, endpoint=False)
    activation = (1.0 - volume_curve(beat, 75.0)).astype(np.float32)[:, None]
    radii = drawn.radius(level, right, activation)
    rest, wall = drawn.rest(level, right)
    ring = (2 * rest + wall) * wall * (drawn.length_mm / drawn.length(activation))
    walls = np.sqrt(radii * radii + ring) - radii
    widths[still] *= float(np.exp(np.log(radii / rest).mean()))
    thicknesses[still] *= float(np.exp(np.log(walls / wall).mean()))
    return replace(drawn, widths=tuple(widths.tolist()), thicknesses=tuple(thicknesses.tolist()), still=still)
