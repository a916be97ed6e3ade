"""A gait phantom: side views of people who walk across a room, some with a spinal deformity.

Two cues distinguish the classes, and either can be switched off.

- static: Patients with a deformity lean further forward. Every single frame shows it, whatever their order.
- dynamic: Everybody deviates from a steady walk by a few hundredths of a second, alternately ahead and behind. Controls
  do so slowly, about once per stride. With a deformity, part of the deviation comes in surges, about five per second,
  each fast and then nearly halted. Cadence, stride, path and the frequency of each pose have the same distribution in
  both classes: only the change from one frame to the next differs.

A cue that is switched off has the same distribution in both classes. `medvid_standard.phantoms.walker` defines how a
body walks, `medvid_standard.phantoms.figure` and `medvid_standard.phantoms.room` what it looks like.

`sample_patient_walks` samples the parameters of each video (a `Walk`), and `render` turns them into frames.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.appearance import PersonAppearance, sample_appearance
from medvid_standard.phantoms.cache import cache_rendering
from medvid_standard.phantoms.checks import SettingsChecker
from medvid_standard.phantoms.figure import Figure, Floats, project_joints
from medvid_standard.phantoms.gait_timing import GaitTiming, sample_gait_timing, sample_lag_s
from medvid_standard.phantoms.room import draw_backdrop, draw_room
from medvid_standard.phantoms.walker import Doubles, GaitStyle, Joints, compute_standing_joints, joints

Bytes = npt.NDArray[np.uint8]

CLASSES = ("control", "deformity")
CUES = ("both", "static", "dynamic")
SETTINGS = ("room", "laboratory")
FPS = 30.0

# Trunk lean in degrees. The means of the two classes lie half of the gap above and below the overall mean.
_LEAN_DEG = 8.0
_LEAN_GAP_DEG = 8.0
_LEAN_SD_DEG = 2.4

_MARGIN_M = 1.0  # room that the outline of a walker needs beyond the path of the hips
_FLOOR_LINE = 0.80  # where wall and floor meet, as a fraction of the image height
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
        phase: of the gait cycle in each frame [T]; see `medvid_standard.phantoms.walker`.
        place_m: offset added to the distance walked, along the direction of walking.
        ground: image row at their feet.
        stands: whether they stand still instead of walking.
    """

    looks: PersonAppearance
    style: GaitStyle
    phase: tuple[float, ...]
    place_m: float
    ground: float
    stands: bool = False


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
        return self.patient.style.stride * self.patient.looks.height_m / self.cycle_s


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
    pixels_per_m = min(traits.height_fraction * height / body_height_m, width / (distance_m + _MARGIN_M))
    spare_m = width / pixels_per_m - distance_m - _MARGIN_M
    middle_m = stride_m * float(steady_phase[0] + steady_phase[-1]) / 2
    return pixels_per_m, float(rng.uniform(-0.5, 0.5)) * spare_m - middle_m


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
    patient_stride_m = patient.style.stride * patient.looks.height_m
    speed_m_s = patient_stride_m / cycle_s
    walked_m = (steady_phase - steady_phase[0]) * cycle_s * speed_m_s
    phase = float(rng.uniform()) + walked_m / (style.stride * height_m)
    behind_m = float(rng.choice((-1.0, 1.0))) * float(rng.uniform(0.55, 0.9))
    start_m = patient.place_m + patient_stride_m * float(steady_phase[0])
    stands = bool(rng.random() < 0.4)
    if stands:
        offset_m = float(rng.uniform(-0.4, 0.4)) * width_m
    else:
        offset_m = start_m + behind_m - style.stride * height_m * phase[0]
    return Person(
        looks=appearance,
        style=style,
        phase=tuple(phase.tolist()),
        place_m=float(offset_m),
        ground=patient.ground - _ASSISTANT_OFFSET * image_height,
        stands=stands,
    )


def compute_body_joints(person: Person) -> Joints:
    """Joints of a person in each frame, name → [T, 2] in body heights, as in `medvid_standard.phantoms.walker`.

    x is measured from the middle of the image, along the direction of walking.
    """
    phase = np.array(person.phase)
    positions = compute_standing_joints(len(phase), person.style) if person.stands else joints(phase, person.style)
    shift = np.array([person.place_m / person.looks.height_m, 0.0])
    return {name: position + shift for name, position in positions.items()}


def compute_image_joints(walk: Walk, person: Person) -> Joints:
    """Joints of a person in pixels, name → [T, 2] (column, row)."""
    origin = (walk.size[1] / 2, person.ground)
    return project_joints(compute_body_joints(person), person.looks.height_m, walk.scale, walk.direction, origin)


STREAM_JOINTS = ("shoulder", "elbow", "wrist", "hip", "knee", "ankle", "heel", "toe")
"""Joints of either side in the stream ``joints``; before them comes the nose, then left and right of each."""


@cache_rendering
def compute_joint_stream(walk: Walk) -> Floats:
    """Return where the patient's joints are in the video, float32 [T,17,2]: x and y, 0 at the first pixel's centre."""
    positions = _get_scene(walk).patient_joints
    nose = (positions["crown"] + positions["chin"]) / 2
    limbs = [positions[f"{side}_{name}"] for name in STREAM_JOINTS for side in ("left", "right")]
    return np.asarray(np.stack([nose, *limbs], 1) - 0.5, np.float32)


@dataclass(frozen=True, kw_only=True)
class WalkGroundTruth:
    """The exact position of the patient in every frame.

    Attributes:
        mask: fraction of each pixel that the patient covers [T, H, W], 0 to 1.
        box: left, top, right, bottom of the pixels that are more than half covered [T, 4], right and bottom exclusive.
        joints: name → [T, 2], column and row in pixels.
    """

    mask: Floats
    box: npt.NDArray[np.int64]
    joints: Joints


def compute_ground_truth(walk: Walk) -> WalkGroundTruth:
    """Return mask, box and joints of the patient in every frame; nobody stands in front of them."""
    scene = _get_scene(walk)
    patient_figure = scene.figures[-1]
    mask = np.zeros((walk.frames, *walk.size), np.float32)
    unused_canvas = np.zeros((*walk.size, 3), np.float32)
    for frame, coverage in enumerate(mask):
        patient_figure.paint(unused_canvas, coverage, scene.patient_joints, frame)
    box = np.zeros((walk.frames, 4), np.int64)
    for frame, inside in enumerate(mask > 0.5):
        columns = np.flatnonzero(inside.any(0))
        rows = np.flatnonzero(inside.any(1))
        box[frame] = columns[0], rows[0], columns[-1] + 1, rows[-1] + 1
    return WalkGroundTruth(mask=mask, box=box, joints=scene.patient_joints)


class _WalkScene:
    """The renderer of one video. It holds the background, the people and their joints; the patient comes last."""

    def __init__(self, walk: Walk) -> None:
        persons = [person for person in (walk.assistant, walk.patient) if person is not None]
        self.walk = walk
        rng = np.random.default_rng((*walk.room, 2**31))  # no video has this number
        is_plain = walk.setting == "laboratory"
        self.room = draw_backdrop(rng, walk.size) if is_plain else draw_room(rng, walk.size, _FLOOR_LINE * walk.size[0])
        self.figures = [
            Figure(person.looks, 0.0 if person.stands else person.style.kyphosis, walk.scale, walk.direction)
            for person in persons
        ]
        self.joints = [compute_image_joints(walk, person) for person in persons]
        self.patient_joints = self.joints[-1]
        self.grounds = [person.ground for person in persons]

    def draw(self, frame: int) -> Bytes:
        """One frame [H, W, 3]."""
        canvas = self.room.copy()
        coverage = np.zeros(self.walk.size, np.float32)
        for joints_px, ground in zip(self.joints, self.grounds, strict=True):
            self._add_shadow(canvas, joints_px, ground, frame)
        for figure, joints_px in zip(self.figures, self.joints, strict=True):
            figure.paint(canvas, coverage, joints_px, frame)
        rng = np.random.default_rng((*self.walk.stream, frame))
        canvas += rng.standard_normal(canvas.shape, dtype=np.float32) * np.float32(self.walk.noise / 255.0)
        canvas *= np.float32(1.0 + 0.006 * rng.standard_normal())  # the lamps flicker
        return np.asarray(np.clip(canvas * 255.0 + 0.5, 0.0, 255.0), dtype=np.uint8)

    def _add_shadow(self, canvas: Floats, joints_px: Joints, ground: float, frame: int) -> None:
        """Darken the floor below hips and feet."""
        top = int(_FLOOR_LINE * self.walk.size[0])
        rows = np.arange(top, self.walk.size[0], dtype=np.float32)[:, None] - np.float32(ground)
        columns = np.arange(self.walk.size[1], dtype=np.float32)
        pixels_per_m = self.walk.scale
        shadow = np.zeros((len(rows), len(columns)), np.float32)
        for name, radius_m, strength in (("hips", 0.33, 0.22), ("right_ball", 0.13, 0.3), ("left_ball", 0.13, 0.3)):
            joint_column, joint_row = joints_px[name][frame]
            # A foot's shadow fades as the foot leaves the ground.
            contact = 1.0 if name == "hips" else float(np.exp((joint_row - ground) / (0.06 * pixels_per_m)))
            dx = (columns - joint_column) / (radius_m * pixels_per_m)
            dy = rows / (0.05 * pixels_per_m)
            squared_distance = dx**2 + dy**2
            shadow += np.float32(strength * min(contact, 1.0)) * np.exp(-squared_distance)
        canvas[top:] *= (1.0 - np.minimum(shadow, 0.6))[..., None]


_get_scene = functools.lru_cache(maxsize=32)(_WalkScene)


def render(walk: Walk, frames: Sequence[int] | None = None) -> Bytes:
    """Render the requested frames of a video (None: all) [T, H, W, 3], colours in 0 to 255.

    Frames are rendered one by one, so a short clip of a long video costs no more than its own frames.
    """
    if frames is None:
        frames = range(walk.frames)
    return np.stack([_render_frame(walk, int(frame)) for frame in frames])


@cache_rendering
def _render_frame(walk: Walk, frame: int) -> Bytes:
    return _get_scene(walk).draw(frame)
