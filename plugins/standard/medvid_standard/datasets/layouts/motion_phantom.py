"""Synthetic echo tasks that can only be solved from motion, rendered on demand by `medvid_standard.phantoms.motion`.

The setting ``question`` selects the task:

| question | task and output | a case |
| --- | --- | --- |
| ``order`` | classification ``order`` | the same frames in physiologic, reversed or shuffled order |
| ``ejection_fraction`` | regression ``ejection_fraction``, percent | whole beats of a heart of any size |
| ``study`` | regression ``ejection_fraction``, percent | one of several views of a heart, or only noise |
| ``arrhythmia`` | anomaly ``arrhythmia`` | several beats, of which one comes early, or all irregularly |
| ``stall`` | anomaly ``stall`` | several beats; the heart may stand still for a while in mid-motion |
| ``phase`` | frame_classification ``phase`` | systole or diastole of each frame |
| ``progression`` | regression ``next_ejection_fraction``, percent | a patient's visits, one after the other |

Terms: the `Anatomy` is the shape of a heart and the probe's position. A `Rhythm` gives the times of its beats. A
`Recording` holds all parameters to render one clip of that heart, and a `Film` the recordings of one case. *Diastasis*
is the heart's normal rest in diastole. Ejection fractions are in percent, and names that end in ``_s`` in seconds.

All cases of a patient draw from one random generator, so the order of the draws determines the data.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import reject_folder
from medvid_standard.phantoms import rhythm as rhythms
from medvid_standard.phantoms.anatomy import Anatomy
from medvid_standard.phantoms.heart import Doubles
from medvid_standard.phantoms.motion import (
    EJECTION_LIMITS,
    MotionPhantomConfig,
    Recording,
    frame_times,
    make_recording,
    render,
    sample_anatomy,
)

ORDERS = ("physiologic", "reversed", "shuffled")
PHASES = ("systole", "diastole")

OUTPUTS = {
    "order": OutputSpec(name="order", task="classification", classes=ORDERS),
    "ejection_fraction": OutputSpec(name="ejection_fraction", task="regression", classes=("ejection_fraction",)),
    "study": OutputSpec(name="ejection_fraction", task="regression", classes=("ejection_fraction",)),
    "arrhythmia": OutputSpec(name="arrhythmia", task="anomaly", classes=("arrhythmia",)),
    "stall": OutputSpec(name="stall", task="anomaly", classes=("stall",)),
    "phase": OutputSpec(name="phase", task="frame_classification", classes=PHASES),
    "progression": OutputSpec(name="next_ejection_fraction", task="regression", classes=("next_ejection_fraction",)),
}
"""The outputs to predict, by question."""

_VIEWS = {"apical": (0.0, 0.3), "medial": (-0.2, 0.5), "lateral": (0.2, 0.7)}
"""The views of a study: the tilt of the probe in radians, and the probability that it misses the heart."""

_PARTIAL_VALVE_OPENING = 0.35  # the opening of the mitral valve in diastasis, the rest period of diastole
_GOLDEN_RATIO_STEP = 0.6180339887498949
_MISSED_EJECTION_FRACTION = 50.0  # constant, so that a clip that shows only noise cannot leak the target
_MISSED_EXTRA_NOISE_DB = 20.0
_STALL_FULLNESS_RANGE = (0.2, 0.65)  # a stall begins while the ventricle is partly filled
_MIN_STALL_FRAMES = 3
_DAY_S = 86_400.0
_YEAR_S = 365.25 * _DAY_S


@dataclass(frozen=True)
class Film:
    """The frames of one case: one or more recordings, concatenated and possibly reordered.

    Attributes:
        recordings: one per visit.
        order: the frame shown at each position; empty: the recorded order.
    """

    recordings: tuple[Recording, ...]
    order: tuple[int, ...] = ()


def index(root: Path | None, config: MotionPhantomConfig) -> Index:
    """Sample the parameters of every case; frames are rendered when they are read. Cases are grouped by patient.

    Raises:
        DataError: if a folder was named: there is nothing to read.
    """
    reject_folder(root, "motion-phantom")
    config.validate()
    make_cases = {
        "order": _make_order_cases,
        "ejection_fraction": _make_ejection_fraction_cases,
        "study": _make_study_cases,
        "arrhythmia": _make_arrhythmia_cases,
        "stall": _make_stall_cases,
        "phase": _make_phase_cases,
        "progression": _make_progression_cases,
    }[config.question]
    cases = tuple(case for number in range(config.patients) for case in make_cases(_Patient(config, number)))
    return Index(cases=cases, outputs=(OUTPUTS[config.question],), synthetic=True)


def read_film(source: Source, frames: Sequence[int]) -> Array:
    """Render the requested frames, uint8 [T,H,W]."""
    film: Film = source.options
    video = np.concatenate([render(recording) for recording in film.recordings])
    indices = [film.order[frame] for frame in frames] if film.order else list(frames)
    return video[indices]


class _Patient:
    """The random generator and sampled parameters that all cases of one synthetic patient share."""

    def __init__(self, config: MotionPhantomConfig, number: int) -> None:
        self.config = config
        self.number = number
        self.rng = np.random.default_rng([config.seed, number])
        self.anatomy = sample_anatomy(self.rng, config)
        self.ejection_fraction = float(self.rng.uniform(*config.ejection_fraction))
        self.start_in_beat = float(self.rng.uniform())  # where the recording starts, as a fraction of a beat
        self.name = f"{config.question.replace('_', '-')}-{number:05d}"

    @property
    def times_s(self) -> Doubles:
        return frame_times(self.config, self.anatomy.heart_rate_bpm)

    @property
    def regular_rhythm(self) -> rhythms.Rhythm:
        return rhythms.make_regular_rhythm(self.anatomy.heart_rate_bpm, self.num_beats, self.start_in_beat)

    @property
    def num_beats(self) -> int:
        return self.config.length.beats

    @property
    def is_abnormal(self) -> bool:
        """Steps of the golden ratio spread the abnormal cases evenly, so that even a few cases include both kinds."""
        start = float(np.random.default_rng(self.config.seed).random())
        return (start + self.number * _GOLDEN_RATIO_STEP) % 1.0 < self.config.abnormal_fraction

    def get_seed(self, visit: int = 0) -> tuple[int, ...]:
        """Return the seed for rendering a visit, which is independent of the generator of the parameters."""
        return (self.config.seed, self.number, visit + 1)

    def make_rhythm(self, intervals: Doubles) -> rhythms.Rhythm:
        """Return a rhythm with these intervals between beats, in units of the patient's normal interval."""
        return rhythms.make_rhythm_from_intervals(self.anatomy.heart_rate_bpm, intervals, self.start_in_beat)

    def simulate_recording(
        self, rhythm: rhythms.Rhythm, heart_time_s: Doubles | None = None, opening: float | None = None
    ) -> Recording:
        """Return one recording of this patient.

        Args:
            rhythm: the times of the beats.
            heart_time_s: the time in the rhythm that each frame shows; by default the frame's own time.
            opening: how far the mitral valve is open in all frames; by default it moves with the beat.
        """
        return make_recording(
            self.config, self.anatomy, self.ejection_fraction, rhythm, self.get_seed(), heart_time_s, opening
        )


def _make_case(patient: _Patient, name: str, film: Film, **case_fields: Any) -> Case:
    """Return a clip as a case. ``case_fields`` are further fields of `Case`, such as targets and metadata."""
    heart = film.recordings[0].heart
    metadata = {
        "vendor": heart.vendor,
        "heart_rate_bpm": f"{heart.heart_rate_bpm:.1f}",
        **case_fields.pop("metadata", {}),
    }
    return Case(
        case_id=name,
        group_id=patient.name,
        frames=sum(recording.heart.frames for recording in film.recordings),
        fps=heart.fps,
        spacing=heart.spacing_mm,
        view="A4C",
        streams={"video": Source(reader=f"{__name__}:read_film", options=film)},
        metadata=metadata,
        **case_fields,
    )


def _make_order_cases(patient: _Patient) -> list[Case]:
    """Return three cases with exactly the same frames, so that only a model that uses their order can separate them."""
    recording = patient.simulate_recording(patient.regular_rhythm)
    forward = tuple(range(recording.heart.frames))
    orders = (forward, forward[::-1], sample_shuffled_order(patient.rng, len(forward)))
    return [
        _make_case(patient, f"{patient.name}-{name}", Film((recording,), order), targets={"order": number})
        for number, (name, order) in enumerate(zip(ORDERS, orders, strict=True))
    ]


def sample_shuffled_order(rng: np.random.Generator, num_frames: int) -> tuple[int, ...]:
    """Sample a permutation of frames that is not a heartbeat at any speed, direction or start: its steps are unequal.

    A *step* is the difference between successive frame numbers, modulo ``num_frames``: [0, 2, 4, 1, 3] has only steps
    of 2, and is a beat at double speed. No step may occur more than ``num_frames // 4`` times, but twice is allowed.
    """
    while True:
        order = rng.permutation(num_frames)
        steps = np.diff(order) % num_frames
        if np.bincount(steps).max() <= max(2, num_frames // 4):
            return tuple(order.tolist())


def _make_ejection_fraction_cases(patient: _Patient) -> list[Case]:
    recording = patient.simulate_recording(patient.regular_rhythm)
    heart = recording.heart
    targets = {"ejection_fraction": recording.ejection_fraction}
    metadata = {"edv_ml": f"{heart.edv_ml:.1f}", "esv_ml": f"{heart.esv_ml:.1f}"}
    return [_make_case(patient, patient.name, Film((recording,)), targets=targets, metadata=metadata)]


def _make_study_cases(patient: _Patient) -> list[Case]:
    """Return two to six clips of one heart, in random views. At least one shows the heart; others may be only noise."""
    num_clips = int(patient.rng.integers(2, 7))
    guaranteed_clip = int(patient.rng.integers(num_clips))
    return [_make_study_clip(patient, number, may_miss=number != guaranteed_clip) for number in range(num_clips)]


def _make_study_clip(patient: _Patient, number: int, may_miss: bool) -> Case:
    """Return one clip of a study, in a random view. If the probe misses the heart, the clip shows only noise."""
    rng = patient.rng
    config = patient.config
    view = str(rng.choice(list(_VIEWS)))
    tilt, miss_probability = _VIEWS[view]
    anatomy = replace(patient.anatomy, tilt_rad=patient.anatomy.tilt_rad + tilt).shifted(rng)
    rhythm = rhythms.make_regular_rhythm(anatomy.heart_rate_bpm, patient.num_beats, float(rng.uniform()))
    is_missed = rng.random() < miss_probability and may_miss

    ejection_fraction = _MISSED_EJECTION_FRACTION if is_missed else patient.ejection_fraction
    recording = make_recording(config, anatomy, ejection_fraction, rhythm, patient.get_seed(number))
    if is_missed:
        hidden_heart = replace(recording.heart, hidden=tuple(range(recording.heart.frames)))
        recording = replace(recording, heart=hidden_heart, noise_db=config.noise_db + _MISSED_EXTRA_NOISE_DB)
    case = _make_case(
        patient,
        f"{patient.name}-{number}",
        Film((recording,)),
        study_id=patient.name,
        targets={"ejection_fraction": patient.ejection_fraction},
        metadata={"shows": "noise" if is_missed else "heart"},
    )
    return replace(case, view=view)


def _make_arrhythmia_cases(patient: _Patient) -> list[Case]:
    """Return a clip with regular beats (within 2 %), one early beat and a compensatory pause, or irregular intervals.

    The early beat replaces one whose predecessor and next normal beat are both in the clip: its frames, including the
    pause, are abnormal. In an irregular rhythm, all frames are abnormal.
    """
    rng = patient.rng
    beats = patient.num_beats
    # The intervals between beats, in units of the normal interval. There are more than the clip shows.
    intervals = 1.0 + 0.02 * rng.standard_normal(beats + 2)
    kind = str(rng.choice(["premature", "irregular"])) if patient.is_abnormal else "normal"
    if kind == "premature":
        early_beat = int(rng.integers(2, beats))
        short_interval = float(rng.uniform(0.65, 0.8))
        intervals[early_beat - 1] = short_interval
        intervals[early_beat] = 2.0 - short_interval  # the pause: both together last two normal intervals
        rhythm = patient.make_rhythm(intervals)
        abnormal_frames = rhythm.beat(patient.times_s) == early_beat
    elif kind == "irregular":
        rhythm = patient.make_rhythm(rng.uniform(0.65, 1.35, 2 * beats + 3))
        abnormal_frames = np.ones(len(patient.times_s), bool)
    else:
        rhythm = patient.make_rhythm(intervals)
        abnormal_frames = np.zeros(len(patient.times_s), bool)
    return [_make_anomaly_case(patient, "arrhythmia", patient.simulate_recording(rhythm), abnormal_frames, kind)]


def _make_stall_cases(patient: _Patient) -> list[Case]:
    """Return a clip of regular beats. If abnormal, it stops for 0.25 to 0.5 beats in mid-ejection or mid-filling.

    Every beat passes through the volume at which it stops, and hearts also rest in diastasis: only a rest at the wrong
    moment is abnormal. Frames that show the stop are abnormal.
    """
    rhythm = patient.regular_rhythm
    times = patient.times_s
    if not patient.is_abnormal:
        recording = patient.simulate_recording(rhythm, heart_time_s=times)
        num_frames = patient.config.length.frames
        return [_make_anomaly_case(patient, "stall", recording, np.zeros(num_frames, bool), kind="normal")]
    start_s, duration_s = _sample_stall(patient, rhythm)
    is_stalled = (times >= start_s) & (times < start_s + duration_s)
    # The heart's own clock stands still during the stall, and lags behind afterwards.
    heart_times = np.where(times < start_s, times, np.maximum(times - duration_s, start_s))
    recording = patient.simulate_recording(rhythm, heart_time_s=heart_times)
    return [_make_anomaly_case(patient, "stall", recording, is_stalled, kind="stall")]


def _sample_stall(patient: _Patient, rhythm: rhythms.Rhythm) -> tuple[float, float]:
    """Sample the start and the duration of a stall, in seconds. It starts after half a beat, and ends in the clip."""
    num_frames, num_beats = patient.config.length
    frames_per_beat = num_frames / num_beats
    min_frames = max(_MIN_STALL_FRAMES, round(0.25 * frames_per_beat))
    max_frames = max(_MIN_STALL_FRAMES, round(0.5 * frames_per_beat))
    stall_frames = int(patient.rng.integers(min_frames, max_frames + 1))

    frame_interval_s = float(patient.times_s[1])
    earliest_s = 0.5 * frames_per_beat * frame_interval_s
    latest_s = (num_frames - stall_frames - 1) * frame_interval_s
    candidates_s = np.linspace(earliest_s, latest_s, num=2000)
    fullness = rhythm.fullness(candidates_s)
    min_fullness, max_fullness = _STALL_FULLNESS_RANGE
    is_partly_filled = (fullness > min_fullness) & (fullness < max_fullness)
    start_s = float(patient.rng.choice(candidates_s[is_partly_filled]))
    return start_s, stall_frames * frame_interval_s


def _make_anomaly_case(
    patient: _Patient, output: str, recording: Recording, abnormal_frames: npt.NDArray[np.bool_], kind: str
) -> Case:
    return _make_case(
        patient,
        patient.name,
        Film((recording,)),
        stratum=kind,
        targets={output: int(abnormal_frames.any())},
        frame_targets={output: tuple(abnormal_frames.astype(float).tolist())},
    )


def _make_phase_cases(patient: _Patient) -> list[Case]:
    """Return a clip with systole or diastole per frame. The mitral valve stays partly open, so it is no shortcut."""
    recording = patient.simulate_recording(patient.regular_rhythm, opening=_PARTIAL_VALVE_OPENING)
    diastole = ~patient.regular_rhythm.systole(patient.times_s)
    phases = {"phase": tuple(diastole.astype(float).tolist())}
    return [_make_case(patient, patient.name, Film((recording,)), frame_targets=phases)]


def _make_progression_cases(patient: _Patient) -> list[Case]:
    """Return a history of visits. The target is the next visit's ejection fraction, at ``visit_time`` seconds.

    Each patient has an individual drift. The history contains the measurements at the visits so far, with an error.
    """
    course = _sample_course(patient)
    past_times_s = course.times_s[:-1]
    past_fractions = course.ejection_fractions[:-1]
    num_visits = len(past_times_s)
    recordings = tuple(_record_visit(patient, number, float(past_fractions[number])) for number in range(num_visits))
    measured_fractions = past_fractions + patient.config.measurement_noise * patient.rng.standard_normal(num_visits)
    history = tuple(zip(past_times_s.tolist(), measured_fractions.tolist(), strict=True))
    frame_times_s = past_times_s[:, None] + patient.times_s  # [visits,frames]
    case = _make_case(
        patient,
        patient.name,
        Film(recordings),
        visit_time=f"{float(course.times_s[-1]):.0f}",
        times_s=tuple(frame_times_s.ravel().tolist()),
        targets={"next_ejection_fraction": float(course.ejection_fractions[-1])},
        history={"next_ejection_fraction": history},
        metadata={"slope_per_year": f"{course.slope_per_year:.3f}", "visits": str(num_visits)},
    )
    return [case]


class _Course(NamedTuple):
    """The true ejection fractions of a patient at the recorded visits and, last, at the visit to forecast."""

    times_s: Doubles
    ejection_fractions: Doubles
    slope_per_year: float


def _sample_course(patient: _Patient) -> _Course:
    """Sample a linear trend with noise. The gaps between visits vary, except for the last, which is the nominal one."""
    rng = patient.rng
    config = patient.config
    min_visits, max_visits = config.visits
    num_visits = int(rng.integers(min_visits, max_visits + 1))
    interval_s = config.visit_interval_days * _DAY_S
    gaps_s = interval_s * np.append(rng.uniform(0.5, 1.5, num_visits - 1), 1.0)
    times_s = np.concatenate([[0.0], np.cumsum(gaps_s)])
    slope_per_year = float(rng.normal(*config.slope_per_year))
    trend = patient.ejection_fraction + slope_per_year * times_s / _YEAR_S
    noise = config.visit_noise * rng.standard_normal(num_visits + 1)
    return _Course(times_s, np.clip(trend + noise, *EJECTION_LIMITS), slope_per_year)


def _record_visit(patient: _Patient, number: int, ejection_fraction: float) -> Recording:
    """Return one visit's recording: the same heart with the probe repositioned, starting anywhere in the beat."""
    rng = patient.rng
    config = patient.config
    anatomy: Anatomy = patient.anatomy.shifted(rng)
    rhythm = rhythms.make_regular_rhythm(anatomy.heart_rate_bpm, patient.num_beats, float(rng.uniform()))
    return make_recording(config, anatomy, ejection_fraction, rhythm, patient.get_seed(number))
