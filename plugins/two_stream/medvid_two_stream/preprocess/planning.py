"""The choice of gait preprocessing under ``preset=auto``, based on whether a sample of the videos shows walks.

Unless the user has set ``preprocess.person``, the first row that applies decides how the patient is tracked:

| most of the sampled videos show | tracking method |
| --- | --- |
| large people, according to the pose network | the pose network |
| an upright figure that crosses a still scene | background subtraction |
| small people, according to the pose network | the pose network |
| none of these | none: whole frames are used |
"""

import importlib.util
import math
import statistics
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from medvid_core import read_images
from medvid_core.data.cases import Case
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.plan import Choice
from medvid_core.specs import Settings, Weights
from medvid_core.weights import get_download_folder
from medvid_two_stream.preprocess.assessment import analyse_people, describe_people
from medvid_two_stream.preprocess.config import BACKGROUND, POSE_MODELS, WHOLE_FRAME, GaitConfig
from medvid_two_stream.preprocess.landmarker import Landmarker
from medvid_two_stream.preprocess.motion import INSPECTION_FPS, classify_motion
from medvid_two_stream.preprocess.timing import DEFAULT_FPS
from medvid_two_stream.pretrained import POSE
from medvid_two_stream.walk.parameters import MIN_WALK_STEPS

_NUM_VIDEOS = 12  # the number of videos that background subtraction inspects

# The pose network is slower, so it inspects less.
_NUM_POSE_VIDEOS = 6
_MAX_POSE_DURATION_S = 4

_MIN_POSE_HEIGHT = 100
"""In pixels. For smaller people and a static camera, background subtraction is more reliable than the pose network."""

_WALK_FPS = 15
"""The frame rate that a network needs to classify a walk."""


class _TrackingChoice(NamedTuple):
    """A value for ``preprocess.person``, whether the videos show walks, and the evidence as sentences."""

    method: str
    shows_walks: bool
    reasons: list[str]


class _PoseSurvey(NamedTuple):
    """What the pose network finds in some videos.

    Attributes:
        num_videos: the number of videos that could be read.
        num_walks: how many of them show a walk.
        heights: the height in pixels of the tallest person, for each video that shows people.
    """

    num_videos: int
    num_walks: int
    heights: list[float]

    @property
    def num_with_people(self) -> int:
        """The number of videos that show people."""
        return len(self.heights)


def choose_framing(
    cases: Sequence[Case],
    settings: Settings,
    lacking: Mapping[str, CheckpointError] | None = None,
    only_measures: bool = False,
) -> Choice | None:
    """Choose how the patient is tracked, and at which frame rate; see `Candidate.inspect`.

    Args:
        cases: the videos.
        settings: the settings that are already fixed.
        lacking: the errors of failed downloads, by the name of the weights.
        only_measures: whether the gait is only measured, and no network is trained.
    """
    requested_method = settings.get("preprocess.person")
    if requested_method and requested_method not in POSE_MODELS:
        if only_measures:
            return None  # only a pose network can measure the gait
        return _make_choice(_TrackingChoice(requested_method, shows_walks=False, reasons=[]), cases, settings)

    landmarker = Landmarker(key="person", name=requested_method or POSE.name, alternative_advice="")
    download_errors = lacking or {}
    unavailable_reason = _explain_unavailability(landmarker, download_errors.get(landmarker.name))
    can_run = not unavailable_reason
    if only_measures and can_run:
        return Choice("walker", "a pose network follows the patient", {"preprocess.person": landmarker.name})

    sample = _sample_evenly(cases, _NUM_VIDEOS)
    if requested_method and can_run:
        tracking = _make_pose_choice(landmarker, _survey_poses(landmarker, sample))
    elif requested_method:
        tracking = _TrackingChoice(requested_method, shows_walks=False, reasons=[])
    elif can_run:
        tracking = _choose_method(sample, landmarker)
    else:
        tracking = _choose_by_motion(sample, pose_reason=f"No walk is measured: {unavailable_reason}")
    return _make_choice(tracking, cases, settings)


def _make_choice(tracking: _TrackingChoice, cases: Sequence[Case], settings: Settings) -> Choice:
    """Return the preprocessing settings that go with a tracking method, and the sentences that explain them."""
    method = tracking.method
    needs_walk = bool(settings.get("preprocess.needs_walk", tracking.shows_walks))
    overrides: dict[str, Any] = {"preprocess.person": method}
    if needs_walk:
        overrides["preprocess.needs_walk"] = True
    if method in (*POSE_MODELS, BACKGROUND):
        overrides["preprocess.mask"] = method
    if method in POSE_MODELS:
        overrides["preprocess.joints"] = method
    keeps_whole_frame = method == WHOLE_FRAME
    if "preprocess.stride" not in settings:
        rate = _choose_rate(cases, keeps_whole_frame)
        if rate is not None:
            overrides["preprocess.rate"] = settings.get("preprocess.rate", rate)

    summary = "the network sees whole frames" if keeps_whole_frame else "the network follows the walker"
    if "preprocess.rate" in overrides:
        summary += f", {overrides['preprocess.rate']:.3g} times a second"
    if needs_walk:
        summary += ". A video without a walk is not classified"
    return Choice("walker", ". ".join([summary, *tracking.reasons]), overrides)


def _choose_method(sample: Sequence[Case], landmarker: Landmarker) -> _TrackingChoice:
    """Choose the pose network if it finds large people in most videos. Otherwise, try background subtraction."""
    survey = _survey_poses(landmarker, sample)
    finds_people_in_most = survey.num_with_people > survey.num_videos / 2
    if not finds_people_in_most:
        return _choose_by_motion(sample, pose_reason=_describe_survey(survey))
    pose_choice = _make_pose_choice(landmarker, survey)
    if statistics.median(survey.heights) >= _MIN_POSE_HEIGHT:
        return pose_choice
    pose_reason = f"{_describe_survey(survey)}, but it often loses people of under {_MIN_POSE_HEIGHT} pixels"
    motion_choice = _choose_by_motion(sample, pose_reason)
    return motion_choice if motion_choice.method == BACKGROUND else pose_choice


def _make_pose_choice(landmarker: Landmarker, survey: _PoseSurvey) -> _TrackingChoice:
    """Return the choice of the pose network. The data show walks if at least a third of the videos do."""
    shows_walks = survey.num_videos > 0 and survey.num_walks >= survey.num_videos / 3
    return _TrackingChoice(landmarker.name, shows_walks, reasons=[_describe_survey(survey)])


def _describe_survey(survey: _PoseSurvey) -> str:
    return (
        f"A pose network finds people in {survey.num_with_people} of {survey.num_videos} videos, "
        f"and a walk in {survey.num_walks}"
    )


def _choose_by_motion(sample: Sequence[Case], pose_reason: str) -> _TrackingChoice:
    """Choose background subtraction if a person crosses the scene in most videos, and else whole frames.

    ``pose_reason`` is the sentence that says why the pose network is not preferred.
    """
    motions = [
        classify_motion(partial(read_images, case.streams["video"]), case.frames, case.fps or DEFAULT_FPS)
        for case in sample
    ]
    num_crossing = motions.count("crosses")
    evidence = f"In {num_crossing} of {len(sample)} videos, an upright figure crosses a still scene"
    if num_crossing > len(sample) / 2:
        return _TrackingChoice(BACKGROUND, shows_walks=True, reasons=[evidence, pose_reason])
    if num_stationary := motions.count("stays"):
        evidence += f", and in {num_stationary}, what moves stays in place, as on a treadmill"
    return _TrackingChoice(WHOLE_FRAME, shows_walks=False, reasons=[evidence, pose_reason])


def _sample_evenly(cases: Sequence[Case], max_count: int) -> list[Case]:
    """Return at most ``max_count`` cases, evenly spread over the list."""
    count = min(max_count, len(cases))
    return [cases[index * len(cases) // count] for index in range(count)]


def find_missing_network(settings: Settings) -> Weights | None:
    """Return the pose network if `choose_framing` could use it, but its file is missing."""
    is_wanted = (settings.get("preprocess.person") or POSE.name) == POSE.name
    is_missing = is_wanted and not (get_download_folder() / POSE.file).is_file()
    return POSE if is_missing and importlib.util.find_spec("mediapipe") else None


def _explain_unavailability(landmarker: Landmarker, download_error: CheckpointError | None) -> str:
    """Return why the pose network cannot run, and how to fix that; empty if it can run."""
    failure = ""
    if download_error:
        cause = download_error.__cause__ or download_error
        failure = f"its download has failed ({getattr(download_error.__cause__, 'reason', cause)}), and "
    try:
        landmarker.settings()
    except (ConfigError, CheckpointError) as error:
        return failure + str(error).rstrip(". ")
    return ""


def _survey_poses(landmarker: Landmarker, sample: Sequence[Case]) -> _PoseSurvey:
    """Run the pose network on the middle of a few videos, and count those with people and those with a walk."""
    num_videos = 0
    num_walks = 0
    heights = []
    for case in _sample_evenly(sample, _NUM_POSE_VIDEOS):
        fps = case.fps or DEFAULT_FPS
        frames = _select_middle_frames(case.frames, fps)
        times_s = [frame / fps for frame in frames]
        try:
            read = partial(read_images, case.streams["video"])
            people = analyse_people(describe_people(landmarker, read, frames, times_s))
        except DataError:  # preprocessing later reports why the video cannot be read
            continue
        num_videos += 1
        if people:
            heights.append(max(person.height for person in people))
        if any(person.walk.num_steps >= MIN_WALK_STEPS for person in people):
            num_walks += 1
    return _PoseSurvey(num_videos, num_walks, heights)


def _select_middle_frames(num_frames: int, fps: float) -> list[int]:
    """Return the frames of the middle `_MAX_POSE_DURATION_S` seconds of a video, at about `INSPECTION_FPS`."""
    num_excess_frames = math.floor(num_frames - _MAX_POSE_DURATION_S * fps)
    margin = max(0, num_excess_frames // 2)
    stride = max(1, round(fps / INSPECTION_FPS))
    return list(range(margin, num_frames - margin, stride))


def _choose_rate(cases: Sequence[Case], keeps_whole_frame: bool) -> float | None:
    """Return the frame rate to resample to: that of the median video, divided by a whole stride.

    The result is None, for no resampling, unless most videos have a known rate of at least 1 frame per second.
    """
    rates = [case.fps for case in cases if case.fps and case.fps >= 1]
    if len(rates) <= len(cases) / 2:
        return None
    median_fps = statistics.median_low(rates)
    stride = GaitConfig.stride if keeps_whole_frame else max(1, round(median_fps / _WALK_FPS))
    return round(median_fps / stride, 3)
