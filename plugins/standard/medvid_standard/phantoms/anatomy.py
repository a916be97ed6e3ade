"""The heart of a patient of the motion phantom, described so that its size does not reveal its ejection fraction.

A `LeftVentricle` is defined by its size at end-diastole, so a heart that ejects more would on average look smaller.
An `Anatomy` fixes the size at the *mean* volume over a beat, and derives the size at end-diastole from that.
"""

import math
from dataclasses import dataclass, replace

import numpy as np

from medvid_standard.phantoms.heart import volume_curve
from medvid_standard.phantoms.ventricle import LeftVentricle


@dataclass(frozen=True, kw_only=True)
class Anatomy:
    """One patient as seen in a single frame: nothing here depends on how much the heart ejects.

    Lengths refer to the ventricle at its mean volume over the beat.

    Attributes:
        vendor: the style of the scanner.
        heart_rate_bpm: the usual heart rate.
        length_mm, radius_mm: the long axis of the cavity, and its largest half-width.
        septum_mm, lateral_mm: the thickness of the two walls.
        longitudinal: the shortening of the long axis, relative to that of the radius.
        depth_mm: the imaging depth.
        apex_mm: the position of the apex: x from the middle of the sector, and depth.
        tilt_rad: the tilt of the long axis.
    """

    vendor: str
    heart_rate_bpm: float
    length_mm: float
    radius_mm: float
    septum_mm: float
    lateral_mm: float
    longitudinal: float
    depth_mm: float
    apex_mm: tuple[float, float]
    tilt_rad: float

    def ventricle(self, ejection_fraction: float) -> LeftVentricle:
        """Return the ventricle that ejects this percentage, and has this anatomy's size at its mean volume."""
        contraction = self._fit_contraction(ejection_fraction)
        mean_activation = 1.0 - self._compute_mean_fullness()  # 0 would be end-diastole, 1 end-systole
        diastolic_radius = self.radius_mm / (1.0 - contraction * mean_activation)
        diastolic_length = self.length_mm / (1.0 - self.longitudinal * contraction * mean_activation)

        def compute_diastolic_thickness(mean_thickness: float) -> float:
            # The wall keeps its volume, which is the area of its ring (here without the factor π) times its length.
            mean_ring_area = (2 * self.radius_mm + mean_thickness) * mean_thickness
            diastolic_ring_area = mean_ring_area * self.length_mm / diastolic_length
            return math.sqrt(diastolic_radius**2 + diastolic_ring_area) - diastolic_radius

        return LeftVentricle(
            length_mm=diastolic_length,
            radius_mm=diastolic_radius,
            septum_mm=compute_diastolic_thickness(self.septum_mm),
            lateral_mm=compute_diastolic_thickness(self.lateral_mm),
            contraction=contraction,
            longitudinal=self.longitudinal,
            wall="none",
            severity=0.0,
        )

    def _fit_contraction(self, ejection_fraction: float) -> float:
        """Find by bisection the contraction c that gives this ejection fraction, in percent.

        The radius shortens by c and the length by l c, where l is ``longitudinal``. So EF = 1 - (1 - c)^2 (1 - l c).
        """
        low = 0.0
        high = 1.0
        for _ in range(50):
            middle = (low + high) / 2
            ejected = 1.0 - (1.0 - middle) ** 2 * (1.0 - self.longitudinal * middle)
            if 100.0 * ejected < ejection_fraction:
                low = middle
            else:
                high = middle
        return low

    def _compute_mean_fullness(self) -> float:
        """Return the fraction of the stroke volume that is in the ventricle, averaged over a beat."""
        times = np.linspace(0.0, 60.0 / self.heart_rate_bpm, 200, endpoint=False)
        return float(volume_curve(times, self.heart_rate_bpm).mean())

    def shifted(self, rng: np.random.Generator) -> Anatomy:
        """Return the same patient after repositioning the probe."""
        x = self.apex_mm[0] + rng.uniform(-2.0, 2.0)
        z = self.apex_mm[1] + rng.uniform(-2.0, 2.0)
        return replace(self, apex_mm=(float(x), float(z)), tilt_rad=self.tilt_rad + float(rng.uniform(-0.04, 0.04)))
