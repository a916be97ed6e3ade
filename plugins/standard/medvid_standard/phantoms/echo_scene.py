"""The renderer of the echo phantom: the video, masks and landmarks of an `EchoCase`.

Echoes are computed in beam space [R, B]: R depths along each of B beams. There are two coordinate systems, in mm:

- probe: x to the right, z in depth;
- heart: x towards the lateral wall, y down the long axis from the apex.

*Activation* is the state of contraction: 0 at end-diastole, 1 at end-systole.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms import speckle
from medvid_standard.phantoms.cache import cache_rendering
from medvid_standard.phantoms.echo import EchoCase
from medvid_standard.phantoms.echogenicity import compute_echogenicity
from medvid_standard.phantoms.heart import Doubles, valve_opening
from medvid_standard.phantoms.speckle import STYLES, Complexes, ScannerStyle
from medvid_standard.phantoms.ventricle import Floats, LeftVentricle, locate_landmarks

Bytes = npt.NDArray[np.uint8]

NO_CONTACT_AMPLITUDE = 0.02
"""The relative echo amplitude in frames in which the probe has lost contact with the skin."""

_CHUNK_SAMPLES = 40_000  # beam samples processed at once: temporaries stay in the processor's cache


def render_case(case: EchoCase) -> tuple[Bytes, Bytes]:
    """Render a clip: video [T, H, W] grey in 0 to 255 and mask [T, H, W] in {0, 1, 2} (see `echo.CLASSES`)."""
    return render_video(case), render_masks(case)


@cache_rendering
def render_video(case: EchoCase) -> Bytes:
    """Render only the video of a clip."""
    return make_scene(case).render_video()


@cache_rendering
def render_masks(case: EchoCase) -> Bytes:
    """Render only the masks of a clip, which is much faster than the video."""
    return make_scene(case).render_masks()


def compute_landmarks(case: EchoCase) -> Doubles:
    """Return the `echo.LANDMARKS` in every frame, x and y in pixels [T, 3, 2]; 0 is the centre of the first pixel."""
    scene = make_scene(case)
    heart_x, heart_y = locate_landmarks(case.ventricle, scene.activation[:, 0])
    probe_x, probe_z = scene.to_probe(heart_x, heart_y)
    return np.stack(case.sector.to_pixels(probe_x, probe_z), -1).astype(np.float64)


def make_scene(case: EchoCase) -> EchoScene:
    """Return the scene of a case with a regular beat. Its random numbers are independent of `sample_echo_case`."""
    rng = np.random.default_rng([case.seed, case.index, 1])
    opening = valve_opening(case.times_s(), case.heart_rate_bpm)
    return EchoScene(case, rng, volumes_ml=case.volumes_ml(), opening=opening)


class _ProbeMotion(NamedTuple):
    """The drift of the probe relative to the heart; each array is [T, 1, 1]."""

    lateral_mm: Floats
    axial_mm: Floats
    rotation_rad: Floats


class EchoScene:
    """The renderer of one clip. It holds what is sampled once: tissue texture, gain, clutter and probe motion.

    Args:
        case: the anatomy and the scanner.
        rng: the source of all random numbers. The order of the draws determines the images.
        volumes_ml: the volume of the left ventricle in each frame [T].
        opening: how far the mitral valve is open in each frame [T], 0 to 1.
        extra_noise_db: electronic noise in addition to that of the scanner.
    """

    def __init__(
        self,
        case: EchoCase,
        rng: np.random.Generator,
        *,
        volumes_ml: Doubles,
        opening: Doubles,
        extra_noise_db: float = 0.0,
    ) -> None:
        self.case = case
        self.rng = rng
        self.style = STYLES[case.vendor]
        self.sector = case.sector

        # The probe coordinates of the beam samples [R, B] and of the pixels [H, W].
        depths, angles = self.sector.make_beam_grid()
        self.beam_x = depths[:, None] * np.sin(angles)
        self.beam_z = depths[:, None] * np.cos(angles)
        self.pixel_x, self.pixel_z = self.sector.pixels()
        self.is_in_sector = self.sector.inside()

        # Measure the levels of plain tissue and of noise after the point spread; dividing by them calibrates the dB.
        self.texture = speckle.sample_tissue_texture(rng)
        plain_tissue = speckle.look_up_scatterers(self.texture, self.beam_x, self.beam_z)[None]
        tissue_rms = speckle.measure_rms(plain_tissue, self.sector, self.style)
        noise_rms = speckle.measure_rms(speckle.complex_noise(rng, plain_tissue.shape), self.sector, self.style)

        self.blood_amplitude = float(speckle.decibels(rng.uniform(-32.0, -26.0)))
        self.gain = _sample_gain(rng, depths, angles, self.style) / tissue_rms
        scanner_noise = _compute_noise_amplitude(depths, self.style) / noise_rms
        self.noise_amplitude = scanner_noise * speckle.decibels(extra_noise_db)
        clutter_amplitude = _compute_clutter_amplitude(depths, self.style) / noise_rms
        self.clutter = clutter_amplitude * speckle.complex_noise(rng, self.beam_x.shape)

        # The state of the heart, the mitral valve and the probe in each frame, [T, 1, 1].
        self.activation = _find_activation(case.ventricle, volumes_ml)
        self.opening = opening.astype(np.float32)[:, None, None]
        self.probe_motion = _sample_probe_motion(rng, case)

    def render_video(self) -> Bytes:
        """Render the whole video, uint8 [T, H, W]. Each call draws new noise."""
        chunks = self._split_into_chunks(samples_per_frame=self.beam_x.size)
        return np.concatenate([self._form_images(self._compute_echoes(frames)) for frames in chunks])

    def render_masks(self) -> Bytes:
        """Render the masks of the whole video, uint8 [T, H, W]."""
        masks = []
        for frames in self._split_into_chunks(samples_per_frame=self.pixel_x.size):
            x, y = self.to_heart(self.pixel_x, self.pixel_z, frames)
            masks.append(self.case.ventricle.mask(x, y, self.activation[frames]) * self.is_in_sector)
        return np.concatenate(masks)

    def _split_into_chunks(self, samples_per_frame: int) -> list[slice]:
        chunk_frames = max(1, _CHUNK_SAMPLES // samples_per_frame)
        return [slice(start, start + chunk_frames) for start in range(0, self.case.frames, chunk_frames)]

    def _compute_echoes(self, frames: slice) -> Complexes:
        """Return the complex echoes that reach the probe in some frames, [T, R, B]."""
        ventricle = self.case.ventricle
        activation = self.activation[frames]
        x, y = self.to_heart(self.beam_x, self.beam_z, frames)
        points = ventricle.locate_points(x, y, activation)
        diffuse, specular = compute_echogenicity(
            ventricle, points, y, activation, self.opening[frames], self.blood_amplitude
        )
        # Look the texture up where the tissue lies at end-diastole, so that the speckle moves with the tissue.
        scatterers = speckle.look_up_scatterers(self.texture, *ventricle.compute_rest_positions(points))
        tissue_echoes = diffuse * scatterers + np.float32(0.35) * specular
        echoes: Complexes = tissue_echoes * self.gain + self.clutter
        if self.case.hidden:
            has_no_contact = np.isin(np.arange(self.case.frames)[frames, None, None], self.case.hidden)
            echoes *= np.where(has_no_contact, np.float32(NO_CONTACT_AMPLITUDE), np.float32(1.0))
        return echoes

    def _form_images(self, echoes: Complexes) -> Bytes:
        """Turn echoes [T, R, B] into frames [T, H, W]: noise, point spread, log compression, scan conversion."""
        noisy_echoes = echoes + self.noise_amplitude * speckle.complex_noise(self.rng, echoes.shape)
        envelope = np.abs(speckle.apply_point_spread(noisy_echoes, self.sector, self.style))
        grey = speckle.compress(envelope, self.style)
        images: Bytes = np.rint(255.0 * self.sector.scan_convert(grey)).astype(np.uint8)
        return images

    def to_heart(self, x: Floats, z: Floats, frames: slice) -> tuple[Floats, Floats]:
        """Probe coordinates [H, W] to heart coordinates [T, H, W], in mm."""
        shift_x, shift_z, rotation = (component[frames] for component in self.probe_motion)
        apex_x, apex_z = self.case.apex_mm
        dx = x - (apex_x + shift_x)
        dz = z - (apex_z + shift_z)
        cos = np.cos(self.case.tilt_rad + rotation)
        sin = np.sin(self.case.tilt_rad + rotation)
        return dx * cos + dz * sin, dz * cos - dx * sin

    def to_probe(self, x: Floats, y: Floats) -> tuple[Floats, Floats]:
        """Heart coordinates [T, N] to probe coordinates, in mm: the inverse of `to_heart`."""
        shift_x, shift_z, rotation = (component[:, 0] for component in self.probe_motion)
        cos = np.cos(self.case.tilt_rad + rotation)
        sin = np.sin(self.case.tilt_rad + rotation)
        apex_x, apex_z = self.case.apex_mm
        probe_x = x * cos - y * sin + apex_x + shift_x
        probe_z = x * sin + y * cos + apex_z + shift_z
        return probe_x, probe_z


def _find_activation(ventricle: LeftVentricle, volumes_ml: Doubles) -> Floats:
    """Return the state of contraction [T, 1, 1] at which a ventricle has these volumes [T]."""
    grid = np.linspace(0.0, 1.0, 129, dtype=np.float32)
    # Invert the function activation → volume. It falls, and `np.interp` needs rising values, so both are reversed.
    activation = np.interp(volumes_ml, ventricle.volume_ml(grid)[::-1], grid[::-1])
    return np.asarray(activation[:, None, None], dtype=np.float32)


def _compute_noise_amplitude(depths: Floats, style: ScannerStyle) -> Floats:
    """Return the amplitude of the electronic noise [R, 1], which grows by 16 dB from the probe to the far end."""
    relative_depth = (depths / depths[-1])[:, None]
    return speckle.decibels(style.noise_db - 16.0 * (1.0 - relative_depth))


def _compute_clutter_amplitude(depths: Floats, style: ScannerStyle) -> Floats:
    """Return the amplitude of the static echoes [R, 1]: a band around 14 mm deep, and a weaker haze that fades."""
    near_field = np.exp(-(((depths - 14.0) / 13.0) ** 2))[:, None] * speckle.decibels(style.clutter_db)
    haze = np.exp(-depths / 40.0)[:, None] * speckle.decibels(style.clutter_db - 13.0)
    return np.asarray(near_field + haze)


def _sample_gain(rng: np.random.Generator, depths: Floats, angles: Floats, style: ScannerStyle) -> Floats:
    """Attenuation with depth and shadows [R, B]: one or two ribs or lung edges dim the beams behind them."""
    loss_db = style.attenuation_db * (depths / depths[-1])[:, None] + np.zeros_like(angles)
    half_angle = float(angles[-1])
    for _ in range(int(rng.integers(1, 3))):
        centre = rng.uniform(-0.9, 0.9) * half_angle
        width = rng.uniform(0.05, 0.16) * half_angle
        start_depth_mm = rng.uniform(15.0, 60.0)
        angular_profile = np.exp(-(((angles - centre) / width) ** 2))
        depth_profile = np.clip((depths[:, None] - start_depth_mm) / 25.0, 0.0, 1.0)
        loss_db = loss_db + rng.uniform(4.0, 12.0) * angular_profile * depth_profile
    edge = np.clip((np.abs(angles) / half_angle - 0.8) / 0.2, 0.0, 1.0)  # rises to 1 in the outermost fifth
    return speckle.decibels(-(loss_db + 7.0 * edge))


def _sample_probe_motion(rng: np.random.Generator, case: EchoCase) -> _ProbeMotion:
    """Sample a slow, sinusoidal drift due to breathing."""
    breathing_rate_hz = rng.uniform(0.15, 0.3)
    phase = 2 * np.pi * case.times_s() * breathing_rate_hz
    lateral_amplitude_mm = rng.uniform(0.4, 1.6)
    axial_amplitude_mm = rng.uniform(0.3, 1.0)

    def sample_wave(amplitude: float) -> Floats:
        wave: Doubles = amplitude * np.sin(phase + rng.uniform(0, 2 * np.pi))
        return wave.astype(np.float32)[:, None, None]

    return _ProbeMotion(
        lateral_mm=sample_wave(lateral_amplitude_mm),
        axial_mm=sample_wave(axial_amplitude_mm),
        rotation_rad=sample_wave(0.012),
    )
