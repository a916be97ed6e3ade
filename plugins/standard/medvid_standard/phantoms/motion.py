"""An echo phantom for tasks that can only be solved from motion, such as frame order or ejection fraction.

The images are those of the echo phantom (`medvid_standard.phantoms.echo`), but no single frame reveals the label. The
mean size of the heart, its wall, position, scanner and rate do not depend on how much it ejects, and a clip starts
anywhere in the beat.

`sample_anatomy` samples a patient, `make_recording` adds an ejection fraction and a rhythm, and `render` returns the
video. `medvid_standard.datasets.layouts.motion_phantom` builds the tasks, and the setting ``question`` selects one.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from medvid_standard.phantoms.anatomy import Anatomy
from medvid_standard.phantoms.cache import cache_rendering
from medvid_standard.phantoms.checks import SettingsChecker
from medvid_standard.phantoms.echo import VENDORS, EchoCase
from medvid_standard.phantoms.echo_scene import Bytes, EchoScene
from medvid_standard.phantoms.heart import Doubles
from medvid_standard.phantoms.rhythm import Rhythm
from medvid_standard.phantoms.speckle import STYLES
from medvid_standard.phantoms.ventricle import LeftVentricle, compute_cavity_radius_mm


class ClipLength(NamedTuple):
    """The length of a clip: its number of frames, and the number of usual heartbeats that they cover."""

    frames: int
    beats: int


DEFAULT_CLIP_LENGTHS = {
    "order": ClipLength(frames=16, beats=1),
    "ejection_fraction": ClipLength(frames=16, beats=1),
    "study": ClipLength(frames=16, beats=1),
    "arrhythmia": ClipLength(frames=48, beats=4),
    "stall": ClipLength(frames=48, beats=4),
    "phase": ClipLength(frames=32, beats=2),
    "progression": ClipLength(frames=16, beats=1),
}
"""The questions, with the default frames and beats of a clip (for ``progression``: of a visit)."""

_MIN_BEATS = {"arrhythmia": 3, "stall": 2}
EJECTION_LIMITS = (15.0, 75.0)
"""The lowest and the highest ejection fraction, in percent. One that drifts from visit to visit stays between them."""


@dataclass(kw_only=True)
class MotionPhantomConfig:
    """Settings of the motion phantom.

    Attributes:
        question: "order", "ejection_fraction", "study", "arrhythmia", "stall", "phase" or "progression".
        patients: number of patients; each gives one case, three for "order", or two to six for "study".
        frames: frames per clip, or per visit for "progression". null: 16, but 48 for "arrhythmia" and "stall", and 32
            for "phase".
        beats: number of heartbeats of usual length in a clip, which sets the frame rate. null: 1, but 4 for
            "arrhythmia" and "stall", and 2 for "phase".
        size: height and width in pixels.
        seed: seed of the random generator; the same seed and settings give the same cases.
        vendor: "mixed", or the style of one (invented) vendor of the echo phantom.
        heart_rate_bpm: lowest and highest usual heart rate.
        ejection_fraction: lowest and highest ejection fraction in percent (at the first visit, for "progression").
        noise_db: electronic noise in addition to that of the vendor's machine.
        abnormal_fraction: fraction of abnormal clips for "arrhythmia" and "stall".
        visits: minimum and maximum number of visits in a history ("progression").
        visit_interval_days: mean time between visits; the visit to be predicted comes exactly this long after the last.
        slope_per_year: mean and standard deviation, over patients, of the yearly drift of the ejection fraction, in
            percentage points.
        visit_noise: standard deviation of the true ejection fraction around its drift, in percentage points.
        measurement_noise: standard deviation of the error in the ejection fractions measured at earlier visits.
    """

    question: str = "order"
    patients: int = 60
    frames: int | None = None
    beats: int | None = None
    size: tuple[int, int] = (64, 64)
    seed: int = 0
    vendor: str = "mixed"
    heart_rate_bpm: tuple[float, float] = (50.0, 80.0)
    ejection_fraction: tuple[float, float] = (30.0, 70.0)
    noise_db: float = 0.0
    abnormal_fraction: float = 0.5
    visits: tuple[int, int] = (2, 5)
    visit_interval_days: float = 180.0
    slope_per_year: tuple[float, float] = (-4.0, 7.0)
    visit_noise: float = 2.0
    measurement_noise: float = 4.0

    def __post_init__(self) -> None:
        self.validate()
        self.size = (self.size[0], self.size[1])  # a list if it comes from YAML
        self.heart_rate_bpm = (self.heart_rate_bpm[0], self.heart_rate_bpm[1])
        self.ejection_fraction = (self.ejection_fraction[0], self.ejection_fraction[1])
        self.visits = (self.visits[0], self.visits[1])
        self.slope_per_year = (self.slope_per_year[0], self.slope_per_year[1])

    @property
    def length(self) -> ClipLength:
        """Frames and beats of a clip (of a visit)."""
        default = DEFAULT_CLIP_LENGTHS[self.question]
        return ClipLength(
            frames=default.frames if self.frames is None else self.frames,
            beats=default.beats if self.beats is None else self.beats,
        )

    def validate(self) -> None:
        """Raise ConfigError naming the first field that cannot be used, its value and what is allowed."""
        checker = SettingsChecker("motion phantom")
        checker.check_choice("question", self.question, tuple(DEFAULT_CLIP_LENGTHS))
        checker.check_choice("vendor", self.vendor, ("mixed", *VENDORS))
        checker.check_number("patients", self.patients, 1, 1_000_000)
        frames, beats = self.length
        checker.check_number("beats", beats, _MIN_BEATS.get(self.question, 1), 1000)
        checker.check_number("frames", frames, 8 * beats, 10_000, f" (8 frames for each of {beats} beats)")
        checker.check_pair("size", self.size, 32, 2048)
        checker.check_number("seed", self.seed, 0, 2**63 - 1)
        checker.check_pair("heart_rate_bpm", self.heart_rate_bpm, 40.0, 90.0, "lowest, highest")
        checker.check_pair("ejection_fraction", self.ejection_fraction, *EJECTION_LIMITS, "lowest, highest")
        checker.check_pair("visits", self.visits, 2, 100, "lowest, highest")
        checker.check_number("noise_db", self.noise_db, -40.0, 20.0)
        checker.check_number("abnormal_fraction", self.abnormal_fraction, 0.0, 1.0)
        checker.check_number("visit_interval_days", self.visit_interval_days, 1.0, 3650.0)
        checker.check_length("slope_per_year", self.slope_per_year)
        checker.check_number("slope_per_year", self.slope_per_year[0], -50.0, 50.0)
        checker.check_number("slope_per_year", self.slope_per_year[1], 0.0, 50.0)
        checker.check_number("visit_noise", self.visit_noise, 0.0, 50.0)
        checker.check_number("measurement_noise", self.measurement_noise, 0.0, 50.0)


def sample_anatomy(rng: np.random.Generator, config: MotionPhantomConfig) -> Anatomy:
    """Sample a patient and the ultrasound machine."""
    vendor = str(rng.choice(VENDORS)) if config.vendor == "mixed" else config.vendor
    aspect_ratio = rng.uniform(1.55, 1.95)  # length over diameter
    volume_ml = rng.uniform(55.0, 120.0)
    radius = compute_cavity_radius_mm(volume_ml, aspect_ratio)
    wall_mm = rng.uniform(7.0, 14.0)
    apex_x_mm = float(rng.uniform(-2.0, 8.0))
    apex_depth_mm = float(rng.uniform(19.0, 27.0))
    length_mm = 2.0 * aspect_ratio * radius
    return Anatomy(
        vendor=vendor,
        heart_rate_bpm=float(rng.uniform(*config.heart_rate_bpm)),
        length_mm=length_mm,
        radius_mm=radius,
        septum_mm=wall_mm + float(rng.uniform(-1.0, 2.0)),
        lateral_mm=wall_mm,
        longitudinal=float(rng.uniform(0.35, 0.5)),
        apex_mm=(apex_x_mm, apex_depth_mm),
        tilt_rad=float(np.deg2rad(rng.uniform(-10.0, 2.0))),
        depth_mm=(apex_depth_mm + length_mm + float(rng.uniform(28.0, 40.0))) * STYLES[vendor].depth_ratio,
    )


@dataclass(frozen=True, kw_only=True)
class Recording:
    """The parameters of one clip, which determine it completely. It is hashable, so that the video can be cached.

    Attributes:
        heart: anatomy, machine, number of frames and frame rate, as a case of the echo phantom.
        stream: random seed of the speckle, the noise and the drift of the probe.
        fullness: fraction of the stroke volume in the ventricle in each frame [T].
        opening: how far the mitral valve is open in each frame [T], 0 to 1.
        noise_db: electronic noise in addition to that of the machine.
    """

    heart: EchoCase
    stream: tuple[int, ...]
    fullness: tuple[float, ...]
    opening: tuple[float, ...]
    noise_db: float = 0.0

    @property
    def ejection_fraction(self) -> float:
        """Exact, in percent."""
        return self.heart.ejection_fraction


def frame_times(config: MotionPhantomConfig, heart_rate_bpm: float) -> Doubles:
    """Return the time of each frame of a clip [T] in seconds: they divide ``beats`` beats of usual length evenly."""
    frames, beats = config.length
    return np.asarray(np.arange(frames) * (beats * 60.0 / heart_rate_bpm / frames), dtype=np.float64)


def make_recording(
    config: MotionPhantomConfig,
    anatomy: Anatomy,
    ejection_fraction: float,
    rhythm: Rhythm,
    stream: tuple[int, ...],
    heart_time_s: Doubles | None = None,
    opening: float | None = None,
) -> Recording:
    """Return the recording of a clip.

    Args:
        config: the settings of the phantom.
        anatomy: the patient.
        ejection_fraction: in percent.
        rhythm: when the heart beats.
        stream: the random seed of the speckle, the noise and the drift of the probe.
        heart_time_s: for each frame [T], the moment of ``rhythm`` that it shows; repeating a moment makes the heart
            stall. None: the heart runs in real time.
        opening: a fixed state of the mitral valve, so that it reveals nothing; None: it follows the inflow.
    """
    times = frame_times(config, anatomy.heart_rate_bpm)
    rhythm_times_s = times if heart_time_s is None else heart_time_s
    fullness = rhythm.fullness(rhythm_times_s)
    valve = rhythm.opening(rhythm_times_s) if opening is None else np.full(len(times), opening)
    return Recording(
        heart=_make_echo_case(config, anatomy, anatomy.ventricle(ejection_fraction), fullness),
        stream=stream,
        fullness=tuple(fullness.tolist()),
        opening=tuple(valve.tolist()),
        noise_db=config.noise_db,
    )


def _make_echo_case(
    config: MotionPhantomConfig, anatomy: Anatomy, ventricle: LeftVentricle, fullness: Doubles
) -> EchoCase:
    """The patient in the form that the echo phantom expects."""
    frames, beats = config.length
    edv, esv = (float(volume) for volume in ventricle.compute_edv_and_esv_ml())
    heart = EchoCase(
        index=0,
        seed=config.seed,
        frames=frames,
        size=config.size,
        fps=frames * anatomy.heart_rate_bpm / (60.0 * beats),
        vendor=anatomy.vendor,
        heart_rate_bpm=anatomy.heart_rate_bpm,
        abnormal=False,
        abnormal_wall="none",
        severity=0.0,
        edv_ml=edv,
        esv_ml=esv,
        ejection_fraction=100.0 * (edv - esv) / edv,
        ed_frame=int(np.argmax(fullness)),
        es_frame=int(np.argmin(fullness)),
        spacing_mm=(0.0, 0.0),  # set below, from the case's sector
        depth_mm=anatomy.depth_mm,
        apex_mm=anatomy.apex_mm,
        tilt_rad=anatomy.tilt_rad,
        ventricle=ventricle,
    )
    return replace(heart, spacing_mm=(heart.sector.spacing_mm, heart.sector.spacing_mm))


@cache_rendering
def render(recording: Recording) -> Bytes:
    """Render a recording: video [T, H, W], grey in 0 to 255."""
    heart = recording.heart
    stroke_volume_ml = heart.edv_ml - heart.esv_ml
    scene = EchoScene(
        heart,
        np.random.default_rng(recording.stream),
        volumes_ml=heart.esv_ml + np.array(recording.fullness) * stroke_volume_ml,
        opening=np.array(recording.opening),
        extra_noise_db=recording.noise_db,
    )
    return scene.render_video()
