"""How a sector scanner forms its image: scatterers, point spread, noise, log compression, scan conversion.

Nothing here depends on the heart: anatomy is passed in as an echogenicity map in beam space and as the material
coordinates that carry the scatterers, so that the speckle moves with the tissue.

*Beam space* is the polar grid [R, B] on which a scanner records: R depths along each of B beams. Scan conversion
resamples it to the pixels [H, W]. A *field* is the complex echo amplitude in beam space. *Material coordinates* say
where a piece of tissue lies at end-diastole, so they stay the same while it moves.

Sources: fully developed speckle as the modulus of a complex Gaussian field, hence Rayleigh distributed
(Wagner et al. 1983, "Statistics of speckle in ultrasound B-scans"); the point spread as a separable Gaussian in
beam space, whose width in millimetres therefore grows with depth; the image as the logarithm of the envelope
(Szabo, "Diagnostic Ultrasound Imaging", ch. 10).
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Array

Floats = npt.NDArray[np.floating[Any]]
Complexes = npt.NDArray[np.complex64]

FACE_MM = 8.0  # the transducer face: no echoes nearer than this
_TOP_MARGIN = 0.02  # the image begins this fraction of the imaging depth above the probe
TEXTURE_CELLS = 256  # a power of two: the scatterer texture repeats by a bit mask
TEXTURE_MM = 0.9  # below the axial resolution of every style, so that each cell holds many scatterers


@dataclass(frozen=True, kw_only=True)
class ScannerStyle:
    """The image style of one (invented) vendor's machine.

    Attributes:
        half_angle_deg: half of the sector's opening.
        depth_ratio: imaging depth as a multiple of the depth the heart needs.
        dynamic_range_db: span of echoes shown between black and white.
        gain_db: brightness added before compression.
        beam_deg: standard deviation of the point spread across beams.
        pulse_mm: standard deviation of the point spread along a beam.
        noise_db: electronic noise at the far end relative to myocardium.
        clutter_db: near-field reverberation relative to myocardium.
        attenuation_db: loss over the full depth that the machine does not compensate.
        gamma: grey map exponent after log compression.
    """

    half_angle_deg: float
    depth_ratio: float
    dynamic_range_db: float
    gain_db: float
    beam_deg: float
    pulse_mm: float
    noise_db: float
    clutter_db: float
    attenuation_db: float
    gamma: float


STYLES = {
    "aster": ScannerStyle(  # sharp, contrasty, dark pool
        half_angle_deg=43.0, depth_ratio=1.02, dynamic_range_db=50.0, gain_db=0.0, beam_deg=0.75, pulse_mm=0.6,
        noise_db=-24.0, clutter_db=-3.0, attenuation_db=7.0, gamma=1.15,
    ),
    "borea": ScannerStyle(  # smooth and bright, long grey scale
        half_angle_deg=46.0, depth_ratio=1.08, dynamic_range_db=62.0, gain_db=3.0, beam_deg=1.2, pulse_mm=0.9,
        noise_db=-29.0, clutter_db=-5.0, attenuation_db=9.0, gamma=1.3,
    ),
    "cygna": ScannerStyle(  # old machine: coarse speckle, noisy at depth
        half_angle_deg=39.0, depth_ratio=1.0, dynamic_range_db=54.0, gain_db=1.0, beam_deg=1.5, pulse_mm=1.1,
        noise_db=-19.0, clutter_db=0.0, attenuation_db=12.0, gamma=1.0,
    ),
    "delos": ScannerStyle(  # hand-held: deep, narrow grey scale, dim
        half_angle_deg=41.0, depth_ratio=1.16, dynamic_range_db=50.0, gain_db=-2.0, beam_deg=1.1, pulse_mm=0.8,
        noise_db=-19.0, clutter_db=-1.0, attenuation_db=10.0, gamma=0.95,
    ),
}  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class Sector:
    """The sector: the probe at x = 0, z = 0; x to the right and z down the image, in mm."""

    size: tuple[int, int]
    depth_mm: float
    half_angle_deg: float

    @property
    def spacing_mm(self) -> float:
        """Side of a (square) pixel: the depth and a small margin fill the shorter side."""
        return 1.04 * self.depth_mm / min(self.size)

    def pixels(self) -> tuple[Floats, Floats]:
        """Centres of the pixels, x_mm and z_mm, each [H, W]."""
        rows, columns = np.indices(self.size, dtype=np.float32)
        x = (columns + 0.5 - self.size[1] / 2) * self.spacing_mm
        z = (rows + 0.5) * self.spacing_mm - _TOP_MARGIN * self.depth_mm
        return x.astype(np.float32), z.astype(np.float32)

    def to_pixels(self, x: Floats, z: Floats) -> tuple[Floats, Floats]:
        """Column and row of points, 0 at the centre of the first pixel: the inverse of `pixels`."""
        column = x / self.spacing_mm + (self.size[1] - 1) / 2
        row = (z + _TOP_MARGIN * self.depth_mm) / self.spacing_mm - 0.5
        return column, row

    def inside(self) -> npt.NDArray[np.bool_]:
        """The pixels covered by the sector [H, W]."""
        x, z = self.pixels()
        radius = np.hypot(x, z)
        angle = np.arctan2(x, z)
        within = (radius >= FACE_MM) & (radius <= self.depth_mm) & (np.abs(angle) <= np.deg2rad(self.half_angle_deg))
        return np.asarray(within, dtype=np.bool_)

    def make_beam_grid(self) -> tuple[Floats, Floats]:
        """The beam grid: depths_mm [R] and angles in radians [B], a little finer than the pixels."""
        depths = np.linspace(FACE_MM, self.depth_mm, int(1.25 * min(self.size)), dtype=np.float32)
        half = np.deg2rad(self.half_angle_deg)
        return depths, np.linspace(-half, half, int(1.15 * min(self.size)), dtype=np.float32)

    def scan_convert(self, polar: Floats) -> Floats:
        """Beam space [T, R, B] to image [T, H, W], bilinear; 0 outside the sector."""
        depths, angles = self.make_beam_grid()
        inside = self.inside()
        x, z = (coordinate[inside] for coordinate in self.pixels())

        # The position of each pixel in beam space: the sample before it, and the weight of the next sample.
        depth_position = (np.hypot(x, z) - depths[0]) / (depths[1] - depths[0])
        beam_position = (np.arctan2(x, z) - angles[0]) / (angles[1] - angles[0])
        depth = np.clip(depth_position.astype(np.intp), 0, len(depths) - 2)
        beam = np.clip(beam_position.astype(np.intp), 0, len(angles) - 2)
        depth_weight = depth_position - depth.astype(np.float32)
        beam_weight = beam_position - beam.astype(np.float32)

        flat = polar.reshape(len(polar), -1)  # [T, R * B]
        near_index = depth * len(angles) + beam
        far_index = near_index + len(angles)
        near = _lerp(flat[:, near_index], flat[:, near_index + 1], beam_weight)
        far = _lerp(flat[:, far_index], flat[:, far_index + 1], beam_weight)
        image = np.zeros((len(polar), *self.size), np.float32)
        image[:, inside] = _lerp(near, far, depth_weight)
        return image


def _lerp(start: Array, end: Array, weight: Floats) -> Array:
    """Interpolate linearly: ``start`` at weight 0, ``end`` at weight 1."""
    return np.asarray(start * (1 - weight) + end * weight)


def complex_noise(rng: np.random.Generator, shape: tuple[int, ...]) -> Complexes:
    """Circular complex Gaussian of unit power: the sum of many scatterers of random phase."""
    components = rng.standard_normal((*shape, 2), dtype=np.float32) * np.float32(np.sqrt(0.5))
    return components.view(np.complex64)[..., 0]


def sample_tissue_texture(rng: np.random.Generator, patch_mm: float = 7.0, patch_db: float = 3.5) -> Complexes:
    """Sample a tileable texture of scatterers [256, 256] of unit power, with one cell for each 0.9 mm.

    Its brightness varies in smooth patches of about ``patch_mm``, with a standard deviation of ``patch_db``.
    """
    shape = (TEXTURE_CELLS, TEXTURE_CELLS)
    frequencies = np.fft.fftfreq(TEXTURE_CELLS, TEXTURE_MM)
    gaussian_low_pass = np.exp(-2.0 * (np.pi * patch_mm / 2) ** 2 * (frequencies[:, None] ** 2 + frequencies**2))
    patches = np.fft.ifft2(np.fft.fft2(rng.standard_normal(shape)) * gaussian_low_pass).real
    texture = complex_noise(rng, shape) * decibels(patch_db * patches / patches.std())
    return np.asarray(texture / np.sqrt((np.abs(texture) ** 2).mean()), dtype=np.complex64)


def look_up_scatterers(texture: Complexes, x_mm: Floats, y_mm: Floats) -> Complexes:
    """Look up the scatterer texture [256, 256] at material coordinates (any shape), bilinear, repeating."""
    left, right, column_weight = _find_texture_cells(x_mm)
    top, bottom, row_weight = _find_texture_cells(y_mm)
    flat = texture.reshape(-1)

    def interpolate_in_row(row: Array) -> Array:
        row_start = row * TEXTURE_CELLS
        return _lerp(flat.take(row_start + left), flat.take(row_start + right), column_weight)

    values = _lerp(interpolate_in_row(top), interpolate_in_row(bottom), row_weight)
    # Interpolation averages independent cells: dividing by the norm of the weights restores unit power.
    norm = np.sqrt(((1 - column_weight) ** 2 + column_weight**2) * ((1 - row_weight) ** 2 + row_weight**2))
    return np.asarray(values / norm, dtype=np.complex64)


def _find_texture_cells(position_mm: Floats) -> tuple[Array, Array, Floats]:
    """Return, along one axis of the texture, the cells before and after each position, and the weight of the second."""
    position = position_mm / np.float32(TEXTURE_MM)
    whole_cells = np.floor(position)
    wrap_mask = TEXTURE_CELLS - 1  # `& wrap_mask` is `% TEXTURE_CELLS`
    before = whole_cells.astype(np.int32) & wrap_mask
    after = (before + 1) & wrap_mask
    return before, after, position - whole_cells


def blur(field: Complexes, sigma: float, axis: int) -> Complexes:
    """Convolve with a Gaussian of ``sigma`` samples that keeps the power of white noise; edges repeat."""
    radius = int(np.ceil(2.2 * sigma))
    kernel = np.exp(-0.5 * (np.arange(-radius, radius + 1) / max(sigma, 1e-6)) ** 2)
    kernel = (kernel / np.sqrt((kernel**2).sum())).astype(np.float32)
    padding = [(0, 0)] * field.ndim
    padding[axis] = (radius, radius)
    padded = np.moveaxis(np.pad(field, padding, mode="edge"), axis, 0)

    def shift(offset: int) -> Complexes:
        start = radius + offset
        return padded[start : start + field.shape[axis]]

    blurred: Complexes = shift(0) * kernel[radius]
    for offset in range(1, radius + 1):  # the kernel is symmetric
        blurred += (shift(-offset) + shift(offset)) * kernel[radius + offset]
    return np.moveaxis(blurred, 0, axis)


def decibels(level_db: float | Floats) -> Floats:
    """Amplitude ratio of a level in dB."""
    return np.asarray(10.0 ** (np.asarray(level_db) / 20.0), dtype=np.float32)


def apply_point_spread(field: Complexes, sector: Sector, style: ScannerStyle) -> Complexes:
    """Blur echoes [T, R, B] like the beam.

    The lateral blur is constant in angle, so in mm it grows with depth; beyond the focus it is wider still.
    """
    depths, angles = sector.make_beam_grid()
    axial_sigma = style.pulse_mm / float(depths[1] - depths[0])  # both in samples
    lateral_sigma = np.deg2rad(style.beam_deg) / float(angles[1] - angles[0])
    focused = blur(blur(field, axial_sigma, axis=1), lateral_sigma, axis=2)
    defocused = blur(focused, 0.9 * lateral_sigma, axis=2)
    focus_depth_mm = 0.45 * depths[-1]
    beyond_focus = np.clip((depths - focus_depth_mm) / (0.55 * depths[-1]), 0, 1)  # 0 up to the focus, 1 at the far end
    focused += (defocused - focused) * beyond_focus[:, None].astype(np.float32)
    return focused


def measure_rms(field: Complexes, sector: Sector, style: ScannerStyle, bands: int = 8) -> Floats:
    """Root mean square [R, 1] of a field [1, R, B] after the point spread, smoothed over depth.

    The blur favours signals that are correlated between samples, more so on a fine grid: dividing by the level of plain
    tissue gives levels in dB the same meaning at every image size.
    """
    depths, _ = sector.make_beam_grid()
    power = (np.abs(apply_point_spread(field, sector, style)[0]) ** 2).mean(axis=1)
    band_depths = [float(band.mean()) for band in np.array_split(depths, bands)]
    band_powers = [float(band.mean()) for band in np.array_split(power, bands)]
    return np.sqrt(np.interp(depths, band_depths, band_powers)).astype(np.float32)[:, None]


def compress(amplitude: Floats, style: ScannerStyle, white_db: float = 18.5) -> Floats:
    """Log compression to grey in [0, 1]: white is ``white_db`` above the mean echo of myocardium."""
    level_db = 20.0 * np.log10(np.maximum(amplitude, np.float32(1e-6))) + np.float32(style.gain_db - white_db)
    grey = np.clip(1.0 + level_db / np.float32(style.dynamic_range_db), 0.0, 1.0)
    return np.asarray(grey ** np.float32(style.gamma), dtype=np.float32)
