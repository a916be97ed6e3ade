"""Warnings about videos whose frame rate differs from that of the training videos.

``info.fps`` holds the lowest and highest rate of the training videos, and is empty if they are unknown. Which
difference matters depends on how the model takes its frames:

    the model takes                                    it warns of                        in
    frames at a fixed rate (``clip.rate``)             an unknown or far too low rate     note_frame_rate_mismatch
    every n-th frame (``clip.stride``)                 a far too low or high rate         note_frame_rate_mismatch
    optical flow, or a preprocessor's stride           a rate that is over 15 % off       warn_of_pace

`for_commands` wraps text for users of the command line or of Python. Visitors of a web page get its second argument
instead, or nothing.
"""

import math
from collections.abc import Sequence

from medvid.audience import for_commands
from medvid_core.data.cases import Case
from medvid_core.errors import join_truncated
from medvid_core.models.info import ModelInfo

_PACE_TOLERANCE = 1.15
"""The factor by which the frame rate may differ from training, for a model that cannot compensate for it."""

_FIXED_STRIDE_TOLERANCE = 3
"""The factor by which it may differ for a model that takes every n-th frame, with the same n for every video."""

_LOW_RATE_TOLERANCE = 1.5
"""The factor by which it may fall below the rate that the network needs, when no frame is skipped any more."""


def note_frame_rate_mismatch(info: ModelInfo, cases: Sequence[Case], adapt: bool | None = False) -> list[str]:
    """Warn of videos whose frame rate is far from that of every training video. ``adapt`` is ``clip.adapt``."""
    if info.rate:
        return _warn_of_analysed_rates(info, cases)
    if not info.fps or info.preprocess or _depends_on_frame_rate(info):  # for these, see `warn_of_pace`
        return []
    min_fps, max_fps = _find_tolerated_rates(info, adapt)
    mismatched = [_format_case_with_rate(case) for case in cases if case.fps and not min_fps <= case.fps <= max_fps]
    if not mismatched:
        return []
    advice = for_commands(
        " If the training data were read by a data set that skips frames, name it here too: dataset=NAME."
    )
    return [
        f"The model was trained at {_format_training_rates(info)} fps, "
        f"far from the rate of {join_truncated(mismatched)}: its predictions may be wrong.{advice}"
    ]


def _find_tolerated_rates(info: ModelInfo, adapt: bool | None) -> tuple[float, float]:
    """Return the lowest and highest frame rate that give no warning, for a model that takes every n-th frame."""
    if info.uses_test_time_normalisation(adapt):
        # The stride then follows the video, which makes up for any higher rate, and for a lower one down to stride 1.
        fps_at_stride_one = min(info.fps) / info.stride
        return fps_at_stride_one / _LOW_RATE_TOLERANCE, math.inf
    return min(info.fps) / _FIXED_STRIDE_TOLERANCE, max(info.fps) * _FIXED_STRIDE_TOLERANCE


def _warn_of_analysed_rates(info: ModelInfo, cases: Sequence[Case]) -> list[str]:
    """For a model that resamples to ``clip.rate``, warn of videos whose frame rate is unknown or far too low."""
    notes = []
    untimed = [case.case_id for case in cases if not (case.fps or case.times_s)]
    if info.fps and untimed:
        advice = for_commands(" If it is another, give it: in the column fps of a manifest, or with fps=… in Python.")
        notes.append(
            f"The frame rate of {for_commands(join_truncated(untimed), 'this clip')} is unknown, and is taken to be "
            f"{info.assumed_fps:.3g} fps, as in training.{advice}"
        )
    required_fps = min((info.rate, *info.fps))
    too_slow = [
        _format_case_with_rate(case) for case in cases if case.fps and _LOW_RATE_TOLERANCE * case.fps < required_fps
    ]
    if too_slow:
        notes.append(
            f"The model analyses {required_fps:.3g} frames a second, far more than the rate of "
            f"{join_truncated(too_slow)}: everything seems faster to it, so its predictions may be wrong."
        )
    return notes


def warn_of_pace(info: ModelInfo, video: Case) -> list[str]:
    """Warn if a video's frame rate is over 15 % off that of training, and the model cannot compensate for it."""
    if not (info.fps and video.fps and _depends_on_frame_rate(info)):
        return []
    recorded_fps = video.fps
    kept_frames = video.source_frames  # the frames of the recording that the preprocessor kept, such as (0, 2, 4)
    if len(kept_frames) > 1:
        recorded_fps = video.fps * (kept_frames[-1] - kept_frames[0]) / (len(kept_frames) - 1)
    if min(info.fps) / _PACE_TOLERANCE <= recorded_fps <= _PACE_TOLERANCE * max(info.fps):
        return []
    trained_fps = _format_training_rates(info)
    apparent_pace = "slower" if recorded_fps > max(info.fps) else "faster"
    return [
        f"The video has {recorded_fps:.3g} frames a second, and the model was trained at {trained_fps}: movements seem "
        f"{apparent_pace} to it. Convert the video to the rate of training."
    ]


def _depends_on_frame_rate(info: ModelInfo) -> bool:
    """Return whether the network gets neighbouring frames, or every n-th, regardless of the frame rate."""
    preprocessor_settings = info.preprocess
    if preprocessor_settings.get("rate"):  # the preprocessor resamples every video to one rate
        return False
    return "flow" in info.clip.streams or "stride" in preprocessor_settings


def _format_training_rates(info: ModelInfo) -> str:
    """Return the frame rates of the training videos, such as ``30`` or ``25 to 50``."""
    low = min(info.fps)
    high = max(info.fps)
    return f"{low:.3g}" if low == high else f"{low:.3g} to {high:.3g}"


def _format_case_with_rate(case: Case) -> str:
    return f"{for_commands(case.case_id, 'this clip')} ({case.fps:.3g})"
