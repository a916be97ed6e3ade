"""Turn or shrink a video if a model of masks is unsure of it as it is, and clearly surer of it then."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from medvid_core.data import Adaptation, Case
from medvid_core.inference import Preview
from medvid_core.models import ModelInfo
from medvid_standard._adapting.form import is_in_training, wrap_angle
from medvid_standard._adapting.levels import scale_video
from medvid_standard._adapting.matching import TURNS, UPRIGHT, Match, match_video
from medvid_standard._adapting.quality import estimate_dice, measure_symptoms
from medvid_standard._adapting.reading import Reading, harmonise_video, refer_to_original

CLEAR_GAIN, _SURE = 0.02, 0.06
"""Another orientation must raise the estimated Dice by the first, to within the second of that of familiar videos."""

_PADDING, _PADDING_GAIN = 1.4, 0.1
"""A sector that stays doubtful may be zoomed in. It is padded by this factor if the estimate then gains this much."""


def adapt_and_orient(info: ModelInfo, video: Case, preview: Preview | None) -> Adaptation:
    """Answer the hook ``medvid_adapt``."""
    if info.preprocess and info.spec.framing:  # such a model reads its prepared videos in a way of its own
        return Adaptation()
    harmonised, turn = harmonise_video(info, video)
    if is_in_training(info):
        return refer_to_original(Adaptation(), video, harmonised, turn)
    match = match_video(info, harmonised)
    if turn and abs(_find_tilt(match)) > 45:  # the sector shows that the header is wrong
        unturned = match_video(info, scale_video(video, Reading.from_model(info).stretches))
        match, turn = (unturned, None) if abs(_find_tilt(unturned)) <= 45 else (match, turn)
    first = refer_to_original(match.adaptation, video, match.video, turn)

    def complete(candidate: Match) -> Adaptation:
        return first if candidate is match else refer_to_original(candidate.adaptation, video, match.video, turn)

    return first if preview is None else complete(_orient(match, preview, complete))


def _find_tilt(match: Match) -> float:
    """Return the angle between a video's sector and those of the training videos; 0 if either has none."""
    direction, usual = match.look.picture.direction_deg, match.form.sector_deg
    return 0.0 if direction is None or usual is None else wrap_angle(direction - usual)


def _orient(match: Match, preview: Preview, complete: Callable[[Match], Adaptation]) -> Match:
    fit = match.form.quality

    def estimate(candidate: Match) -> float:
        return estimate_dice(measure_symptoms(preview.segment_spread(complete(candidate)), fit), fit)

    def choose(candidates: list[Match], least: float) -> Match | None:
        dice, best = max(((estimate(each), each) for each in candidates), key=lambda pair: pair[0], default=(0, None))
        return best if dice > least else None

    at_start = estimate_dice(measure_symptoms([preview.segment_start(complete(match))], fit), fit)
    if match.look.is_blank or at_start >= fit.unsure or (as_it_is := estimate(match)) >= fit.unsure:
        return match
    turned = choose(_list_orientations(match), max(as_it_is + CLEAR_GAIN, fit.dice - _SURE, fit.limit))
    may_be_zoomed = match.form.sector_deg is not None and fit.always  # what may be absent could shrink away
    if turned or as_it_is >= fit.limit or not may_be_zoomed:
        return turned or match
    return choose([replace(match, padding=_PADDING)], as_it_is + _PADDING_GAIN) or match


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
