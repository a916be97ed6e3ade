"""An echocardiography phantom: apical four-chamber clips of beating hearts, generated on the fly from a seed.

Every clip comes with exact masks of the left ventricle and its myocardium, the ejection fraction, and the wall that
moves abnormally, so that a model can be trained and evaluated without any data.

This module samples the parameters of a patient (an `EchoCase`). `medvid_standard.phantoms.echo_scene` renders them.

Example:
    >>> from medvid_standard.phantoms.echo_scene import render_case
    >>> config = EchoPhantomConfig(cases=4)
    >>> case = sample_echo_case(config, 0)
    >>> video, mask = render_case(case)   # uint8 [T, H, W] each
"""

from dataclasses import dataclass, replace

import numpy as np

from medvid_standard.phantoms.checks import SettingsChecker
from medvid_standard.phantoms.heart import ISOVOLUMIC_RELAXATION_S, Doubles, systole_s, volume_curve
from medvid_standard.phantoms.speckle import STYLES, Sector
from medvid_standard.phantoms.ventricle import WALLS, LeftVentricle, compute_cavity_radius_mm

CLASSES = ("background", "lv", "myocardium")
LANDMARKS = ("apex", "septal-annulus", "lateral-annulus")
VENDORS = tuple(STYLES)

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
        ejection_fraction = _sample_ejection_fraction(rng, abnormal)
        dilation = min(max((50.0 - ejection_fraction) / 30.0, 0.0), 1.0)  # 0 from 50 % up, 1 at 20 %
        edv_ml = rng.uniform(80.0, 140.0) + 60.0 * dilation
        aspect_ratio = rng.uniform(1.7, 1.95) - 0.2 * dilation  # length over diameter
        radius = compute_cavity_radius_mm(edv_ml, aspect_ratio)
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

    Attributes:
        index, seed: the number of the case, and the seed of the data set.
        frames, size, fps, vendor: as in `EchoPhantomConfig`.
        heart_rate_bpm: the rate of the regular rhythm.
        abnormal: whether a wall moves abnormally.
        abnormal_wall: "none", "septal", "lateral" or "apical".
        severity: 1 if that wall is akinetic, 0.6 if it is hypokinetic.
        edv_ml, esv_ml, ejection_fraction: the volumes of the whole beat, and the ejection fraction in percent.
        ed_frame, es_frame: the frames with the largest and smallest volume. A short clip may end before end-systole.
        spacing_mm: the size of a pixel.
        depth_mm: the imaging depth.
        apex_mm: the position of the cavity's apex: x from the middle of the sector, and depth.
        tilt_rad: the tilt of the long axis.
        ventricle: the shape and motion of the left ventricle.
        hidden: the frames without contact between probe and skin.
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
    apex_mm: tuple[float, float]
    tilt_rad: float
    ventricle: LeftVentricle
    hidden: tuple[int, ...] = ()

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
    edv_ml, esv_ml = (float(volume) for volume in ventricle.compute_edv_and_esv_ml())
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


def _sample_ejection_fraction(rng: np.random.Generator, abnormal: bool) -> float:
    if abnormal:
        return rng.uniform(20.0, 50.0)
    return min(max(rng.normal(62.0, 4.5), 52.0), 72.0)


def _fit_contraction(ventricle: LeftVentricle, ejection_fraction: float) -> LeftVentricle:
    """Find by bisection the contraction of the healthy walls that gives this ejection fraction, in percent."""
    low = 0.0
    high = 0.7
    for _ in range(30):
        middle = (low + high) / 2
        trial = replace(ventricle, contraction=middle)
        edv, esv = trial.compute_edv_and_esv_ml()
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
    first_beat_volumes = volume_curve(times, heart_rate_bpm)[is_first_beat]
    es_frame = ed_frame + int(np.argmin(first_beat_volumes))
    return ed_frame, es_frame
