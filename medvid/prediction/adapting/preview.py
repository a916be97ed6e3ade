"""Predict a few masks of a video under candidate normalisations, so that ``choosing.py`` can compare the candidates.

No work is wasted in the common case: if the first block of masks looks good, the prediction of the whole video
continues from that block (`Preview.take_started`).
"""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid_core.cases import Case

if TYPE_CHECKING:
    from medvid.prediction.windows import Windows

_NUM_PREVIEW_WINDOWS = 3
"""The number of windows that represent a long video in a preview."""


class _StartedRun(NamedTuple):
    """A prediction of the whole video, of which only the first block is computed so far."""

    adaptation: Adaptation
    first_block: FrameBlock
    other_blocks: Iterator[FrameBlock]


class Preview:
    """Predicts a few masks of a video under candidate normalisations, at the network's resolution.

    Args:
        segment: runs the network over the video's windows.
        video: the video.
        windows: how it is cut without any normalisation.
    """

    def __init__(self, segment: Callable[[Windows], Iterator[FrameBlock]], video: Case, windows: Windows) -> None:
        self._segment = segment
        self._video = video
        self._windows = windows
        self._started: list[_StartedRun] = []

    def segment_start(self, adaptation: Adaptation) -> FrameBlock:
        """Return the first block of masks. If this candidate is chosen, prediction continues from it at no cost."""
        run = self._find_started(adaptation)
        if run is None:
            blocks = self._segment(self._windows.with_adaptation(adaptation))
            run = _StartedRun(adaptation, first_block=next(blocks), other_blocks=blocks)
            self._started.append(run)
        return run.first_block

    def segment_spread(self, adaptation: Adaptation) -> list[FrameBlock]:
        """Return the masks of a few windows that are spread over the video, or over the adaptation's segment."""
        windows = self._windows.with_adaptation(adaptation)
        is_whole_video = not adaptation.frames
        starts = windows.starts(self._video.frames if is_whole_video else len(adaptation.frames))
        # The first block covers all of a short video, and may be computed already.
        if len(starts) <= min(_NUM_PREVIEW_WINDOWS, windows.batch_size) and is_whole_video:
            return [self.segment_start(adaptation)]
        # The middle window of each third of the video: those at 1/6, 3/6 and 5/6 of its length.
        spread_starts = {
            starts[len(starts) * (2 * index + 1) // (2 * _NUM_PREVIEW_WINDOWS)] for index in range(_NUM_PREVIEW_WINDOWS)
        }
        return list(self._segment(replace(windows, only_starts=tuple(sorted(spread_starts)))))

    def take_started(self, adaptation: Adaptation) -> Iterator[FrameBlock] | None:
        """Return all mask blocks if `segment_start` began them with this adaptation. Other runs are discarded."""
        run = self._find_started(adaptation)
        self._started.clear()
        return None if run is None else itertools.chain(iter([run.first_block]), run.other_blocks)

    def _find_started(self, adaptation: Adaptation) -> _StartedRun | None:
        return next((run for run in self._started if run.adaptation is adaptation), None)
