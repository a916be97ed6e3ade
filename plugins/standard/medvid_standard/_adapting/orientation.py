"""Turn a video if a model of masks is unsure of it as it is, and clearly sure of it in another orientation."""

from __future__ import annotations

from dataclasses import replace

from medvid_core.data import Adaptation, Case
from medvid_core.inference import Preview
from medvid_core.models import ModelInfo
from medvid_standard._adapting.matching import TURNS, UPRIGHT, Match, match_video
from medvid_standard._adapting.quality import estimate_dice, measure_symptoms

CLEAR_GAIN = 0.02
"""Another orientation is taken only if it raises the estimated Dice by this much."""


def adapt_and_orient(info: ModelInfo, video: Case, preview: Preview | None) -> Adaptation:
    """Answer the hook ``medvid_adapt``."""
    if info.preprocess and info.spec.framing:  # such a model reads its prepared videos in a way of its own
        return Adaptation()
    match = match_video(info, video)
    return (match if preview is None else _orient(match, preview)).adaptation


def _orient(match: Match, preview: Preview) -> Match:
    fit = match.form.quality

    def estimate(candidate: Match) -> float:
        return estimate_dice(measure_symptoms(preview.segment_spread(candidate.adaptation), fit), fit)

    if match.look.is_blank or not match.form.turns:
        return match
    if estimate_dice(measure_symptoms([preview.segment_start(match.adaptation)], fit), fit) >= fit.unsure:
        return match
    as_it_is = estimate(match)
    best, to_beat = match, max(as_it_is + CLEAR_GAIN, fit.limit)
    for candidate in _list_orientations(match) if as_it_is < fit.unsure else ():
        if (dice := estimate(candidate)) > to_beat:
            best, to_beat = candidate, dice
    return best


def _list_orientations(match: Match) -> list[Match]:
    """Return the other orientations that the network can tell apart, and that the video's sector allows."""
    form, turns = match.form, [UPRIGHT]
    for name in form.turns:
        if name == "invert" or not form.is_sided:
            turns += [turn @ TURNS[name] for turn in turns]
    candidates = [replace(match, turn=turn) for turn in turns[1:]]
    if form.sector_deg is None:
        return candidates
    if match.remaining_tilt_deg is None:  # turned by a quarter, a parasternal view would pass for an apical one
        return [each for each, turn in zip(candidates, turns[1:], strict=True) if turn[0, 0]]
    most = 45 if match.look.picture.has_sharp_flanks or abs(match.remaining_tilt_deg) < 15 else 180
    return [each for each in candidates if abs(each.remaining_tilt_deg or 0) <= most]
