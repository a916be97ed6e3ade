"""A gait phantom: side views of people who walk across a room, some with a spinal deformity.

Two cues distinguish the classes, and either can be switched off.

- static: Patients with a deformity lean further forward. Every single frame shows it, whatever their order.
- dynamic: Everybody deviates from a steady walk by a few hundredths of a second, alternately ahead and behind. Controls
  do so slowly, about once per stride. With a deformity, part of the deviation comes in surges, about five per second,
  each fast and then nearly halted. Cadence, stride, path and the frequency of each pose have the same distribution in
  both classes: only the change from one frame to the next differs.

A cue that is switched off has the same distribution in both classes.

This module samples the parameters of each video (a `Walk`), and `medvid_standard.phantoms.gait_scene` renders them. The
*phase* counts gait cycles (strides), and x runs along the direction of walking, from the middle of the image. A
person's hips are at about x = ``place_m`` + phase * length of a stride.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid_standard.phantoms.appearance import PersonAppearance, sample_appearance
from medvid_standard.phantoms.checks import SettingsChecker
from medvid_standard.phantoms.gait_curves import Doubles
from medvid_standard.phantoms.gait_timing import GaitTiming, sample_gait_timing, sample_lag_s
from medvid_standard.phantoms.walker import GaitStyle

CLASSES = ("control", "deformity")
CUES = ("both", "static", "dynamic")
SETTINGS = ("room", "laboratory")
FPS = 30.0

# Trunk lean in degrees. The means of the two classes lie half of the gap above and below the overall mean.
_LEAN_DEG = 8.0
_LEAN_GAP_DEG = 8.0
_LEAN_SD_DEG = 2.4

_MARGIN_M = 1.0  # room that the outline of a walker needs beyond the path of the hips
_ASSISTANT_OFFSET = 0.025  # how much higher an assistant's feet are, as a fraction of the image height


@dataclass(kw_only=True)
class GaitPhantomConfig:
    """Settings of the gait phantom: the patients, and the cues that distinguish the classes.

    Attributes:
        cue: "both", "static" (trunk lean only) or "dynamic" (surging gait only).
        setting: "room" (furnished, arms swing) or "laboratory" (plain backdrop, fists on the collarbones). In the
            laboratory, almost only the legs move once the video is cropped to the patient.
        patients: number of patients; every second patient has a deformity.
        videos_per_patient: minimum and maximum number of videos per patient.
        frames: frames per video, at 30 per second.
        size: height and width in pixels.
        difficulty: 0 is easy; at 1 the difference in lean is 0.3 times as large, and surges are 0.45 times as strong.
        assistants: fraction of videos in which a taller person walks alongside or stands by.
        seed: seed of the random generator; the same seed and settings give the same cases.
    """

    cue: str = "both"
    setting: str = "room"
    patients: int = 60
    videos_per_patient: tuple[int, int] = (2, 3)
    frames: int = 60
    size: tuple[int, int] = (160, 240)
    difficulty: float = 0.0
    assistants: float = 0.25
    seed: int = 0

    def __post_init__(self) -> None:
        self.validate()
        self.size = (self.size[0], self.size[1])  # a list if it comes from YAML
        self.videos_per_patient = (self.videos_per_patient[0], self.videos_per_patient[1])

    def validate(self) -> None:
        """Raise ConfigError naming the first field that cannot be used, its value and what is allowed."""
        checker = SettingsChecker("gait phantom")
        checker.check_choice("cue", self.cue, CUES)
        checker.check_choice("setting", self.setting, SETTINGS)
        checker.check_number("patients", self.patients, 1, 1_000_000)
        checker.check_pair("videos_per_patient", self.videos_per_patient, 1, 1000, "fewest, most")
        checker.check_number("frames", self.frames, 2, 150)
        checker.check_pair("size", self.size, 48, 2048)
        checker.check_number("difficulty", self.difficulty, 0.0, 1.0)
        checker.check_number("assistants", self.assistants, 0.0, 1.0)
        checker.check_number("seed", self.seed, 0, 2**63 - 1)


@dataclass(frozen=True, kw_only=True)
class Person:
    """A person in a video.

    Attributes:
        looks: build and clothes.
        style: how they walk.
        phase: the number of gait cycles walked, in each frame [T].
        place_m: their x at phase 0, or where they stand.
        ground: image row at their feet.
        stands: whether they stand still instead of walking.
    """

    looks: PersonAppearance
    style: GaitStyle
    phase: tuple[float, ...]
    place_m: float
    ground: float
    stands: bool = False

    @property
    def stride_m(self) -> float:
        """The distance covered in one gait cycle."""
        return self.style.stride * self.looks.height_m


@dataclass(frozen=True, kw_only=True)
class Walk:
    """The parameters of one video, which determine it completely. It is hashable, so that frames can be cached.

    Attributes:
        size: height and width in pixels.
        label: index of the class in `CLASSES`.
        patient: who is filmed.
        assistant: who accompanies them, further from the camera; None for nobody.
        setting: one of `SETTINGS`.
        direction: 1 to the right of the image, -1 to the left.
        scale: pixels per metre.
        cycle_s: mean duration of a stride.
        room: random seed of the room.
        noise: standard deviation of the camera's noise, grey levels.
        stream: random seed of the noise.
    """

    size: tuple[int, int]
    label: int
    patient: Person
    assistant: Person | None
    setting: str
    direction: int
    scale: float
    cycle_s: float
    room: tuple[int, ...]
    noise: float
    stream: tuple[int, ...]

    @property
    def frames(self) -> int:
        """Number of frames."""
        return len(self.patient.phase)

    @property
    def speed_m_s(self) -> float:
        """Mean walking speed."""
        return self.patient.stride_m / self.cycle_s


class _PatientTraits(NamedTuple):
    """What all videos of a patient share.

    Attributes:
        label: index of the class in `CLASSES`.
        appearance: build and clothes.
        style: posture and swing.
        cycle_s: mean duration of a stride.
        timing: the deviation from a steady pace.
        height_fraction: the patient's height, as a fraction of that of the image.
    """

    label: int
    appearance: PersonAppearance
    style: GaitStyle
    cycle_s: float
    timing: GaitTiming
    height_fraction: float


def sample_patient_walks(config: GaitPhantomConfig, patient_index: int) -> tuple[Walk, ...]:
    """Sample the parameters of all videos of a patient; the result does not depend on the number of patients."""
    rng = np.random.default_rng([config.seed, patient_index])
    label = patient_index % 2
    traits = _PatientTraits(
        label=label,
        appearance=sample_appearance(rng),
        style=_sample_gait_style(rng, config, label),
        cycle_s=float(rng.uniform(1.0, 1.3)),
        timing=sample_gait_timing(rng),
        height_fraction=float(rng.uniform(0.66, 0.76)),
    )
    min_videos, max_videos = config.videos_per_patient
    num_videos = int(rng.integers(min_videos, max_videos + 1))
    video_seeds = [(config.seed, patient_index, video_number) for video_number in range(1, num_videos + 1)]
    return tuple(_sample_walk(config, traits, video_seed) for video_seed in video_seeds)


def _sample_gait_style(rng: np.random.Generator, config: GaitPhantomConfig, label: int) -> GaitStyle:
    """Sample a patient's posture and swing. The lean is the static cue."""
    lean_gap_scale = 1.0 - 0.7 * config.difficulty
    # Without the static cue, the lean is that of a random class.
    lean_class = label if config.cue != "dynamic" else int(rng.integers(2))
    class_mean_deg = _LEAN_DEG + (lean_class - 0.5) * _LEAN_GAP_DEG * lean_gap_scale
    lean_offset_deg = float(np.clip(rng.standard_normal(), -2.5, 2.5)) * _LEAN_SD_DEG
    return GaitStyle(
        reach=float(rng.uniform(0.72, 1.02)),
        arm_swing=float(rng.uniform(0.5, 1.2)),
        lean_deg=class_mean_deg + lean_offset_deg,
        kyphosis=float(rng.uniform(0.004, 0.03)),
        slump_deg=float(rng.uniform(-2.0, 12.0)),
        arms_held=config.setting == "laboratory",
    )


def _sample_walk(config: GaitPhantomConfig, traits: _PatientTraits, video_seed: tuple[int, ...]) -> Walk:
    """Sample one video of a patient."""
    rng = np.random.default_rng(video_seed)
    height, width = config.size
    steady_phase = float(rng.uniform()) + np.arange(config.frames) / (FPS * traits.cycle_s)
    phase = steady_phase + _sample_phase_deviation(rng, config, traits)
    ground_row = height * float(rng.uniform(0.90, 0.95))
    pixels_per_m, offset_m = _sample_framing(rng, config, traits, steady_phase)
    patient = Person(
        looks=traits.appearance, style=traits.style, phase=tuple(phase.tolist()), place_m=offset_m, ground=ground_row
    )
    assistant = None
    if rng.random() < config.assistants:
        assistant = _sample_assistant(
            rng, patient, steady_phase, traits.cycle_s, width_m=width / pixels_per_m, image_height=height
        )
    return Walk(
        size=config.size,
        label=traits.label,
        patient=patient,
        assistant=assistant,
        setting=config.setting,
        direction=int(rng.choice((-1, 1))),
        scale=pixels_per_m,
        cycle_s=traits.cycle_s,
        room=video_seed[:2],  # without the video's number: all videos of a patient show the same room
        noise=float(rng.uniform(1.5, 5.0)),
        stream=video_seed,
    )


def _sample_phase_deviation(rng: np.random.Generator, config: GaitPhantomConfig, traits: _PatientTraits) -> Doubles:
    """Sample the deviation from a steady walk in each frame [T], in gait cycles. The surges are the dynamic cue."""
    times_s = np.arange(config.frames) / FPS
    has_surges = CLASSES[traits.label] == "deformity" and config.cue != "static"
    surge_scale = 1.0 - 0.55 * config.difficulty
    return sample_lag_s(rng, times_s, traits.timing, has_surges=has_surges, surge_scale=surge_scale) / traits.cycle_s


def _sample_framing(
    rng: np.random.Generator, config: GaitPhantomConfig, traits: _PatientTraits, steady_phase: Doubles
) -> tuple[float, float]:
    """Return the pixels per metre and the patient's offset in metres, such that the whole path lies in the image."""
    height, width = config.size
    body_height_m = traits.appearance.height_m
    stride_m = traits.style.stride * body_height_m
    distance_m = stride_m * float(steady_phase[-1] - steady_phase[0])
    scale_for_body = traits.height_fraction * height / body_height_m
    scale_for_path = width / (distance_m + _MARGIN_M)
    pixels_per_m = min(scale_for_body, scale_for_path)
    # Centre the path in the image, then shift it at random within the width that is left.
    spare_m = width / pixels_per_m - distance_m - _MARGIN_M
    path_middle_m = stride_m * float(steady_phase[0] + steady_phase[-1]) / 2
    return pixels_per_m, float(rng.uniform(-0.5, 0.5)) * spare_m - path_middle_m


def _sample_assistant(
    rng: np.random.Generator,
    patient: Person,
    steady_phase: Doubles,
    cycle_s: float,
    width_m: float,
    image_height: int,
) -> Person:
    """A taller person, a step further from the camera, who walks alongside or stands by; never hurried or surging."""
    height_m = patient.looks.height_m * float(rng.uniform(1.07, 1.16))
    appearance = sample_appearance(rng, (height_m, height_m))
    style = GaitStyle(reach=float(rng.uniform(0.85, 1.0)), arm_swing=0.8, lean_deg=float(rng.uniform(1.0, 6.0)))
    stride_m = style.stride * height_m

    # The assistant covers the same distance as the patient, with strides of their own length.
    speed_m_s = patient.stride_m / cycle_s
    walked_m = (steady_phase - steady_phase[0]) * cycle_s * speed_m_s
    phase = float(rng.uniform()) + walked_m / stride_m

    ahead_of_patient_m = float(rng.choice((-1.0, 1.0))) * float(rng.uniform(0.55, 0.9))  # negative: behind
    stands = bool(rng.random() < 0.4)
    if stands:
        offset_m = float(rng.uniform(-0.4, 0.4)) * width_m
    else:
        patient_start_m = patient.place_m + patient.stride_m * float(steady_phase[0])
        offset_m = patient_start_m + ahead_of_patient_m - stride_m * phase[0]
    return Person(
        looks=appearance,
        style=style,
        phase=tuple(phase.tolist()),
        place_m=float(offset_m),
        ground=patient.ground - _ASSISTANT_OFFSET * image_height,
        stands=stands,
    )
