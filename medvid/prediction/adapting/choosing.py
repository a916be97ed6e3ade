"""Choose the adaptation of each stretch of a video. A model of masks that is unsure of it gets to try others."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.form import wrap_angle
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.matching import TURNS, UPRIGHT, Match, match_video
from medvid.prediction.adapting.quality import estimate_dice, measure_symptoms
from medvid.prediction.adapting.reading import get_reading, harmonise_video, refer_to_original
from medvid.prediction.adapting.timeline import confine, find_timeline
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.windows import Windows
from medvid_core.data.cases import Case
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import task_of

CLEAR_GAIN, _SURE, _LARGE_GAIN = 0.02, 0.06, 0.1
"""Another choice must raise the estimated Dice by the first. It must also come within the second of the usual Dice, or
lead all others by the third."""

_PADDING = 1.4
"""A sector that stays doubtful may be zoomed in. It is padded by this factor if that brings a large gain."""

_DIVIDED = "divided into stretches"

_SPREAD = 3
"""The number of windows that stand for a long video in a preview."""


def adapt_video(info: ModelInfo, video: Case, preview: Preview | None) -> Adaptation:
    """Choose how a video is brought into the form of the training videos.

    ``preview`` shows masks under any adaptation. It is None if no masks are predicted, or if they follow prompts.
    """
    if info.preprocess and info.spec.framing:  # such a model reads its prepared videos in a way of its own
        return Adaptation()
    if info.form.is_unfinished:
        return refer_to_original(Adaptation(), video, *harmonise_video(info, video))
    is_divisible = preview is not None or all(task_of(output).located for output in info.outputs)
    if not is_divisible or len(stretches := find_timeline(info, video).stretches) == 1:
        return _adapt(info, video, preview)
    whole, parts = _adapt(info, video, None), tuple(_adapt(info, video, preview, each) for each in stretches)
    used = parts if len(info.outputs) == 1 else (whole, *parts)
    steps = dict.fromkeys([_DIVIDED, *(step for each in used for step in each.steps)])
    return replace(whole, steps=tuple(steps), stretches=parts)


def _adapt(info: ModelInfo, video: Case, preview: Preview | None, stretch: range | None = None) -> Adaptation:
    """Return the adaptation of a whole video, or of one of its stretches."""
    harmonised, turn = harmonise_video(info, video)
    match = match_video(info, harmonised, stretch)
    if turn and abs(_find_tilt(match)) > 45:  # the sector shows that the header is wrong
        unturned = match_video(info, scale_video(video, get_reading(info).stretches), stretch)
        match, turn = (unturned, None) if abs(_find_tilt(unturned)) <= 45 else (match, turn)

    def complete(candidate: Match) -> Adaptation:
        adaptation = refer_to_original(candidate.adaptation, video, match.video, turn)
        return confine(adaptation, video, stretch) if stretch else adaptation

    first = complete(match)  # a preview knows it again only as this very object
    if preview is None or match.look.is_blank:
        return first
    if not stretch and _estimate([preview.segment_start(first)], match) >= match.form.quality.unsure:
        return first
    best = _choose(match, lambda each: preview.segment_spread(first if each is match else complete(each)))
    return first if best is match else complete(best)


def _find_tilt(match: Match) -> float:
    """Return the angle between a video's sector and those of the training videos; 0 if either has none."""
    direction, usual = match.look.picture.direction_deg, match.form.sector_deg
    return 0.0 if direction is None or usual is None else wrap_angle(direction - usual)


def _estimate(blocks: Sequence[FrameBlock], match: Match) -> float:
    """Return the estimated Dice. Masks that show nothing get 0, or any change that hides a lesion would win."""
    fit = match.form.quality
    shows_something = any(frame.classes.any() for block in blocks for frame in block.summary)
    return estimate_dice(measure_symptoms(blocks, fit), fit) if shows_something else 0.0


def _choose(match: Match, segment: Callable[[Match], Sequence[FrameBlock]]) -> Match:
    """Return the match, unless the model is unsure of it and clearly surer without it, turned, or smaller."""
    fit, dice = match.form.quality, _estimate(segment(match), match)
    if dice >= fit.unsure:
        return match
    expects_anatomy = any(label in fit.always for label in match.form.in_one_piece)
    may_be_healthy = not (dice or expects_anatomy)  # no view is searched for a lesion that may not be there
    plain = replace(match, is_plain=True)
    others = [] if may_be_healthy else _list_orientations(match)
    others += [plain] if plain.adaptation != match.adaptation else []
    if ranked := sorted(((_estimate(segment(each), each), each) for each in others), key=lambda pair: -pair[0]):
        # Among many tries on a hard picture, one looks good by chance. The right one for a hard patient stands out.
        (best, candidate), second = ranked[0], max([dice, *(other for other, _ in ranked[1:])])
        if best > max(dice + CLEAR_GAIN, fit.limit) and (best > fit.dice - _SURE or best > second + _LARGE_GAIN):
            return candidate
    may_be_zoomed = match.form.sector_deg is not None and fit.always  # what may be absent could shrink away
    if dice >= fit.limit or may_be_healthy or not may_be_zoomed:
        return match
    smaller = replace(match, padding=_PADDING)
    return smaller if _estimate(segment(smaller), smaller) > dice + _LARGE_GAIN else match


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


class Preview:
    """Shows masks of a video, in the pixels of the network, before an adaptation is chosen.

    Args:
        segment: runs the network over the video's windows.
        video: the video.
        windows: how it is cut without any adaptation.
    """

    def __init__(self, segment: Callable[[Windows], Iterator[FrameBlock]], video: Case, windows: Windows) -> None:
        self._segment = segment
        self._video = video
        self._windows = windows
        self._begun: list[tuple[Adaptation, FrameBlock, Iterator[FrameBlock]]] = []

    def segment_start(self, adaptation: Adaptation) -> FrameBlock:
        """Return the first masks. This costs nothing if the adaptation is chosen: prediction goes on from there."""
        for tried, first, _ in self._begun:
            if tried is adaptation:
                return first
        blocks = self._segment(self._windows.with_adaptation(adaptation))
        first = next(blocks)
        self._begun.append((adaptation, first, blocks))
        return first

    def segment_spread(self, adaptation: Adaptation) -> list[FrameBlock]:
        """Return the masks of a few windows that are spread over the video, or over the adaptation's stretch."""
        windows = self._windows.with_adaptation(adaptation)
        starts = windows.starts(len(adaptation.frames) or self._video.frames)
        if len(starts) <= min(_SPREAD, windows.batch_size) and not adaptation.frames:
            return [self.segment_start(adaptation)]
        only = sorted({starts[len(starts) * (2 * number + 1) // (2 * _SPREAD)] for number in range(_SPREAD)})
        return list(self._segment(replace(windows, only=tuple(only))))

    def take_begun(self, adaptation: Adaptation) -> Iterator[FrameBlock] | None:
        """Return all masks if they were begun with this adaptation, and drop what was begun with others."""
        found = (itertools.chain(iter([first]), rest) for tried, first, rest in self._begun if tried is adaptation)
        blocks = next(found, None)
        self._begun.clear()
        return blocks
