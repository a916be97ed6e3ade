"""An echocardiography phantom: apical four-chamber clips of beating hearts, generated on the fly from a seed.

Every clip comes with exact masks of the left ventricle and its myocardium, the ejection fraction, and the wall that
moves abnormally, so that a model can be trained and evaluated without any data.

`sample_echo_case` samples the parameters of a patient (an `EchoCase`), and `render_case` turns them into images.

Example:
    >>> config = EchoPhantomConfig(cases=4)
    >>> case = sample_echo_case(config, 0)
    >>> video, mask = render_case(case)   # uint8 [T, H, W] each
"""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms import heart, speckle
from medvid_standard.phantoms.cache import cache_rendering
from medvid_standard.phantoms.checks import SettingsChecker
from medvid_standard.phantoms.echogenicity import compute_echogenicity
from medvid_standard.phantoms.heart import (
    ISOVOLUMIC_RELAXATION_S,
    WALLS,
    LeftVentricle,
    systole_s,
    valve_opening,
    volume_curve,
)
from medvid_standard.phantoms.speckle import STYLES, Sector

Bytes = npt.NDArray[np.uint8]
Doubles = npt.NDArray[np.float64]
Floats = npt.NDArray[np.float32]

CLASSES = ("background", "lv", "myocardium")
LANDMARKS = ("apex", "septal-annulus", "lateral-annulus")
VENDORS = tuple(STYLES)
NO_CONTACT_AMPLITUDE = 0.02
"""The relative echo amplitude in frames in which the probe has lost contact with the skin."""

_CHUNK_SAMPLES = 40_000  # beam samples processed at once: temporaries stay in the processor's cache
_FILLED_FRACTION_OF_CYLINDER = 0.746  # the volume of the ventricle over that of its enclosing cylinder
_GOLDEN_RATIO_FRACTION = 0.6180339887498949


@dataclass(kw_only=True)
class EchoPhantomConfig:
    """Settings of the echo phantom.

    Attributes:
        cases: number of patients, with one clip each.
        frames: frames per clip.
        size: height and width in pixels.
        fps: frames per second. At 20 per second, 16 frames cover about one beat.
        seed: seed of the random generator; the same seed gives the same cases.
        vendor: "mixed", or the style of one (invented) vendor: "aster", "borea", "cygna", "delos".
        abnormal_fraction: fraction of patients with an abnormally moving wall and a low ejection fraction.
        heart_rate_bpm: lowest and highest heart rate.
    """

    cases: int = 40
    frames: int = 16
    size: tuple[int, int] = (112, 112)
    fps: float = 20.0
    seed: int = 0
    vendor: str = "mixed"
    abnormal_fraction: float = 0.4
    heart_rate_bpm: tuple[float, float] = (55.0, 95.0)

    def __post_init__(self) -> None:
        self.validate()
        self.size = (self.size[0], self.size[1])  # a list if it comes from YAML
        self.heart_rate_bpm = (self.heart_rate_bpm[0], self.heart_rate_bpm[1])

    def draw_ventricle(self, rng: np.random.Generator, abnormal: bool) -> LeftVentricle:
        """Sample the left ventricle of one patient.

        Healthy hearts eject 52 to 72 %; an abnormal wall comes with a larger, rounder heart that ejects 20 to 50 %.
        """
        ejection_fraction = rng.uniform(20.0, 50.0) if abnormal else min(max(rng.normal(62.0, 4.5), 52.0), 72.0)
        dilation = min(max((50.0 - ejection_fraction) / 30.0, 0.0), 1.0)
        edv_ml = rng.uniform(80.0, 140.0) + 60.0 * dilation
        aspect_ratio = rng.uniform(1.7, 1.95) - 0.2 * dilation  # length over diameter
        radius = (edv_ml * 1000.0 / (_FILLED_FRACTION_OF_CYLINDER * math.pi * 2.0 * aspect_ratio)) ** (1 / 3)
        thickness = rng.uniform(8.0, 11.0)
        ventricle = LeftVentricle(
            length_mm=2.0 * aspect_ratio * radius,
            radius_mm=radius,
            septum_mm=thickness + rng.uniform(-0.3, 1.5),
            lateral_mm=thickness,
            contraction=0.0,  # fitted below
            longitudinal=rng.uniform(0.35, 0.5),
            wall=str(rng.choice(WALLS)) if abnormal else "none",
            severity=float(rng.choice([0.6, 1.0])) if abnormal else 0.0,
        )
        return _fit_contraction(ventricle, ejection_fraction)

    def draw_hidden(self, rng: np.random.Generator) -> tuple[int, ...]:
        """Sample the frames in which the probe loses contact. There are none, unless a subclass overrides this."""
        return ()

    def validate(self) -> None:
        """Raise ConfigError naming the first field that cannot be used, its value and what is allowed."""
        checker = SettingsChecker("echo phantom")
        checker.check_number("cases", self.cases, 1, 1_000_000)
        checker.check_number("frames", self.frames, 1, 10_000)
        checker.check_pair("size", self.size, 32, 2048)
        checker.check_number("fps", self.fps, 1.0, 1000.0)
        checker.check_number("seed", self.seed, 0, 2**63 - 1)
        checker.check_number("abnormal_fraction", self.abnormal_fraction, 0.0, 1.0)
        checker.check_pair("heart_rate_bpm", self.heart_rate_bpm, 30.0, 200.0, "lowest, highest")
        checker.check_choice("vendor", self.vendor, ("mixed", *VENDORS))


@dataclass(frozen=True, kw_only=True)
class EchoCase:
    """The sampled parameters of one patient's clip; a pure function of (config, index), and hashable.

    Volumes and ``ejection_fraction`` (percent) are those of the whole beat. ``ed_frame`` and ``es_frame`` index the
    largest and smallest volume in the clip; a clip too short to contain a systole ends before end-systole.
    ``abnormal_wall`` is "none", "septal", "lateral" or "apical"; ``severity`` 1 is akinetic, 0.6 hypokinetic.
    """

    index: int
    seed: int
    frames: int
    size: tuple[int, int]
    fps: float
    vendor: str
    heart_rate_bpm: float
    abnormal: bool
    abnormal_wall: str
    severity: float
    edv_ml: float
    esv_ml: float
    ejection_fraction: float
    ed_frame: int
    es_frame: int
    spacing_mm: tuple[float, float]
    depth_mm: float
    apex_mm: tuple[float, float]  # of the cavity: x from the middle of the fan, depth
    tilt_rad: float  # of the long axis
    ventricle: LeftVentricle
    hidden: tuple[int, ...] = ()  # frames without contact between probe and skin

    @property
    def case_id(self) -> str:
        """A name that sorts by index."""
        return f"echo-{self.index:05d}"

    @property
    def sector(self) -> Sector:
        """The sector through which this clip is seen."""
        angle = STYLES[self.vendor].half_angle_deg
        return Sector(size=self.size, depth_mm=self.depth_mm, half_angle_deg=angle)

    def times_s(self) -> Doubles:
        """Time of each frame after the R peak [T]."""
        return (np.arange(self.frames) - self.ed_frame) / self.fps

    def volumes_ml(self) -> Doubles:
        """Volume of the left ventricle in each frame [T]."""
        fraction = volume_curve(self.times_s(), self.heart_rate_bpm)
        return self.esv_ml + fraction * (self.edv_ml - self.esv_ml)


def sample_echo_case(config: EchoPhantomConfig, index: int) -> EchoCase:
    """Sample the parameters of one patient."""
    config.validate()
    if not 0 <= index < config.cases:
        raise IndexError(f"echo phantom: case {index} does not exist; there are {config.cases} cases.")
    rng = np.random.default_rng([config.seed, index])
    abnormal = _is_abnormal(config, index)
    ventricle = config.draw_ventricle(rng, abnormal)
    edv_ml, esv_ml = (float(volume) for volume in ventricle.volume_ml(np.array([0.0, 1.0], np.float32)))
    vendor = str(rng.choice(VENDORS)) if config.vendor == "mixed" else config.vendor
    heart_rate_bpm = float(rng.uniform(*config.heart_rate_bpm))
    apex_x_mm = float(rng.uniform(0.0, 7.0))
    apex_depth_mm = float(rng.uniform(22.0, 30.0))
    depth_mm = (apex_depth_mm + ventricle.length_mm + 46.0) * STYLES[vendor].depth_ratio
    ed_frame, es_frame = _sample_timing(rng, config, heart_rate_bpm)
    tilt_rad = float(np.deg2rad(rng.uniform(-9.0, 1.0)))
    case = EchoCase(
        index=index,
        seed=config.seed,
        frames=config.frames,
        size=config.size,
        fps=config.fps,
        vendor=vendor,
        heart_rate_bpm=heart_rate_bpm,
        abnormal=abnormal,
        abnormal_wall=ventricle.wall,
        severity=ventricle.severity,
        edv_ml=edv_ml,
        esv_ml=esv_ml,
        ejection_fraction=100.0 * (edv_ml - esv_ml) / edv_ml,
        ed_frame=ed_frame,
        es_frame=es_frame,
        spacing_mm=(0.0, 0.0),  # set below, from the case's sector
        depth_mm=depth_mm,
        apex_mm=(apex_x_mm, apex_depth_mm),
        tilt_rad=tilt_rad,
        ventricle=ventricle,
        hidden=config.draw_hidden(rng),
    )
    return replace(case, spacing_mm=(case.sector.spacing_mm, case.sector.spacing_mm))


def _is_abnormal(config: EchoPhantomConfig, index: int) -> bool:
    """Whether a case is abnormal. Steps of the golden ratio spread these evenly, so a few cases include both kinds."""
    start = np.random.default_rng(config.seed).random()
    quantile = (start + index * _GOLDEN_RATIO_FRACTION) % 1.0
    return bool(quantile < config.abnormal_fraction)


def _fit_contraction(ventricle: LeftVentricle, ejection_fraction: float) -> LeftVentricle:
    """Find by bisection the contraction of the healthy walls that gives this ejection fraction, in percent."""
    low = 0.0
    high = 0.7
    for _ in range(30):
        middle = (low + high) / 2
        trial = replace(ventricle, contraction=middle)
        edv, esv = trial.volume_ml(np.array([0.0, 1.0], np.float32))
        if 100.0 * (edv - esv) / edv < ejection_fraction:
            low = middle
        else:
            high = middle
    return replace(ventricle, contraction=low)


def _sample_timing(rng: np.random.Generator, config: EchoPhantomConfig, heart_rate_bpm: float) -> tuple[int, int]:
    """Return the frames of end-diastole (the R peak, exactly on a frame) and end-systole.

    The clip starts up to a quarter of a beat before the R peak, less if end-systole would otherwise fall outside it.
    """
    end_systole_s = systole_s(heart_rate_bpm) + 0.4 * ISOVOLUMIC_RELAXATION_S  # within the period of smallest volume
    systole_frames = round(end_systole_s * config.fps)
    quarter_beat_frames = int(15.0 / heart_rate_bpm * config.fps)
    spare_frames = max(config.frames - 1 - systole_frames, 0)
    max_lead_frames = min(quarter_beat_frames, spare_frames)
    ed_frame = int(rng.integers(0, max_lead_frames + 1))
    times = np.arange(config.frames - ed_frame) / config.fps
    is_first_beat = times < 60.0 / heart_rate_bpm
    return ed_frame, ed_frame + int(np.argmin(volume_curve(times, heart_rate_bpm)[is_first_beat]))


def landmarks(case: EchoCase) -> Doubles:
    """Return the `LANDMARKS` in every frame, x and y in pixels [T, 3, 2]; 0 is the centre of the first pixel."""
    scene = _Scene(case, _make_render_rng(case))
    x, y = scene.from_heart(*heart.landmarks(case.ventricle, scene.activation[:, 0]))
    return np.stack(case.sector.to_pixels(x, y), -1).astype(np.float64)


def render_case(case: EchoCase) -> tuple[Bytes, Bytes]:
    """Render a clip: video [T, H, W] grey in 0 to 255 and mask [T, H, W] in {0, 1, 2} (see `CLASSES`)."""
    return render_video(case), render_masks(case)


@cache_rendering
def render_video(case: EchoCase) -> Bytes:
    """Render only the video of a clip."""
    rng = _make_render_rng(case)
    return _Scene(case, rng).render_all_frames(rng)


@cache_rendering
def render_masks(case: EchoCase) -> Bytes:
    """Render only the masks of a clip, which is much faster than the video."""
    scene = _Scene(case, _make_render_rng(case))
    chunk_frames = max(1, _CHUNK_SAMPLES // (case.size[0] * case.size[1]))
    starts = range(0, case.frames, chunk_frames)
    return np.concatenate([scene.masks(slice(start, min(start + chunk_frames, case.frames))) for start in starts])


def _make_render_rng(case: EchoCase) -> np.random.Generator:
    """Return the random generator for rendering a case, which is independent of that of `sample_echo_case`."""
    return np.random.default_rng([case.seed, case.index, 1])


class _ProbeMotion(NamedTuple):
    """The drift of the probe relative to the heart; each array is [T, 1, 1]."""

    lateral_mm: Floats
    axial_mm: Floats
    rotation_rad: Floats


class _Scene:
    """The renderer of one clip. It holds what is sampled once: tissue texture, gain, clutter and probe motion.

    Echoes are computed in beam space [R, B]: R depths along each of B beams. There are two coordinate systems, in mm.
    That of the probe has x to the right and z in depth. That of the heart has y down the long axis from the apex.

    Attributes:
        beams, pixels: x and z of the beam samples [R, B], and of the pixels [H, W].
        inside: which pixels lie in the sector, [H, W].
        gain, noise, clutter: the factor on the echoes, the amplitude of the electronic noise, and the static echoes.
        activation: the state of contraction in each frame, 0 at end-diastole and 1 at end-systole, [T, 1, 1].
        opening: how far the mitral valve is open in each frame, 0 to 1, [T, 1, 1].
    """

    def __init__(self, case: EchoCase, rng: np.random.Generator) -> None:
        self.case = case
        self.style = STYLES[case.vendor]
        self.sector = case.sector
        depths, angles = self.sector.samples()
        self.beams = (depths[:, None] * np.sin(angles), depths[:, None] * np.cos(angles))
        self.pixels = self.sector.pixels()
        self.inside = self.sector.inside()

        # Measure the levels of plain tissue and of noise after the point spread; dividing by them calibrates the dB.
        self.texture = speckle.tissue_texture(rng)
        uniform_tissue = speckle.scatterers(self.texture, *self.beams)[None]
        tissue_rms = speckle.measure_rms(uniform_tissue, self.sector, self.style)
        noise_rms = speckle.measure_rms(speckle.complex_noise(rng, uniform_tissue.shape), self.sector, self.style)
        self.blood_amplitude = float(speckle.decibels(rng.uniform(-32.0, -26.0)))
        self.gain = _sample_gain(rng, depths, angles, self.style) / tissue_rms

        # Electronic noise grows with depth. Clutter is a static pattern, strongest near the probe.
        relative_depth = (depths / depths[-1])[:, None]
        self.noise = speckle.decibels(self.style.noise_db - 16.0 * (1.0 - relative_depth)) / noise_rms
        near_field = np.exp(-(((depths - 14.0) / 13.0) ** 2))[:, None] * speckle.decibels(self.style.clutter_db)
        haze = np.exp(-depths / 40.0)[:, None] * speckle.decibels(self.style.clutter_db - 13.0)
        self.clutter = (near_field + haze) / noise_rms * speckle.complex_noise(rng, (len(depths), len(angles)))

        # The state of the heart, the mitral valve and the probe in each frame.
        self.activation = find_activation(case.ventricle, case.volumes_ml())
        self.opening = valve_opening(case.times_s(), case.heart_rate_bpm).astype(np.float32)[:, None, None]
        self.motion = _sample_probe_motion(rng, case)

    def render_all_frames(self, rng: np.random.Generator) -> Bytes:
        """Render the whole video, uint8 [T, H, W]."""
        chunk_frames = max(1, _CHUNK_SAMPLES // self.beams[0].size)
        return np.concatenate(
            [self.draw(slice(start, start + chunk_frames), rng) for start in range(0, self.case.frames, chunk_frames)]
        )

    def draw(self, frames: slice, rng: np.random.Generator) -> Bytes:
        """Render some frames, uint8 [T, H, W]: echoes in beam space, noise, point spread, then scan conversion."""
        case = self.case
        activation = self.activation[frames]
        opening = self.opening[frames]
        x, y = self.to_heart(*self.beams, frames)
        wall_coordinates = case.ventricle.locate_points(x, y, activation)
        scatter, specular = compute_echogenicity(
            case.ventricle, wall_coordinates, y, activation, opening, self.blood_amplitude
        )
        speckles = speckle.scatterers(self.texture, *case.ventricle.compute_rest_positions(wall_coordinates))
        field = scatter * speckles + np.float32(0.35) * specular
        field = field * self.gain + self.clutter
        if case.hidden:
            has_no_contact = np.isin(np.arange(case.frames)[frames, None, None], case.hidden)
            field *= np.where(has_no_contact, np.float32(NO_CONTACT_AMPLITUDE), np.float32(1.0))
        field = field + self.noise * speckle.complex_noise(rng, field.shape)
        envelope = np.abs(speckle.point_spread(field, self.sector, self.style))
        grey = speckle.compress(envelope, self.style)
        video: Bytes = np.rint(255.0 * self.sector.scan_convert(grey)).astype(np.uint8)
        return video

    def masks(self, frames: slice) -> Bytes:
        """The masks of some frames."""
        classes = self.case.ventricle.mask(*self.to_heart(*self.pixels, frames), self.activation[frames])
        masks: Bytes = classes * self.inside
        return masks

    def to_heart(self, x: Floats, z: Floats, frames: slice) -> tuple[Floats, Floats]:
        """Probe coordinates [H, W] to heart coordinates [T, H, W], in mm."""
        shift_x, shift_z, rotation = (component[frames] for component in self.motion)
        dx = x - (self.case.apex_mm[0] + shift_x)
        dz = z - (self.case.apex_mm[1] + shift_z)
        cos = np.cos(self.case.tilt_rad + rotation)
        sin = np.sin(self.case.tilt_rad + rotation)
        return dx * cos + dz * sin, dz * cos - dx * sin

    def from_heart(self, x: Floats, y: Floats) -> tuple[Floats, Floats]:
        """Heart coordinates [T, N] to probe coordinates, in mm: the inverse of `to_heart`."""
        shift_x, shift_z, rotation = (component[:, 0] for component in self.motion)
        cos = np.cos(self.case.tilt_rad + rotation)
        sin = np.sin(self.case.tilt_rad + rotation)
        apex_x, apex_z = self.case.apex_mm
        probe_x = x * cos - y * sin + apex_x + shift_x
        probe_z = x * sin + y * cos + apex_z + shift_z
        return probe_x, probe_z


def find_activation(ventricle: LeftVentricle, volumes_ml: Doubles) -> Floats:
    """Return the state of contraction [T, 1, 1] at which a ventricle has these volumes [T]."""
    grid = np.linspace(0.0, 1.0, 129, dtype=np.float32)
    activation = np.interp(volumes_ml, ventricle.volume_ml(grid)[::-1], grid[::-1])
    return np.asarray(activation[:, None, None], dtype=np.float32)


def _sample_gain(rng: np.random.Generator, depths: Floats, angles: Floats, style: speckle.ScannerStyle) -> Floats:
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
    edge = np.clip((np.abs(angles) / half_angle - 0.8) / 0.2, 0.0, 1.0)
    return speckle.decibels(-(loss_db + 7.0 * edge))


def _sample_probe_motion(rng: np.random.Generator, case: EchoCase) -> _ProbeMotion:
    """Sample a slow, sinusoidal drift due to breathing."""
    phase = 2 * np.pi * case.times_s() * rng.uniform(0.15, 0.3)
    scales = (rng.uniform(0.4, 1.6), rng.uniform(0.3, 1.0), 0.012)
    waves = [scale * np.sin(phase + rng.uniform(0, 2 * np.pi)) for scale in scales]
    return _ProbeMotion(*(wave.astype(np.float32)[:, None, None] for wave in waves))
