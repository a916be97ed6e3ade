"""The cautions of a stream, whose pictures may change at any time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from medvid.prediction import unlike_in
from medvid_core.arrays import Array
from medvid_core.models import ModelInfo
from medvid_standard.analysis.pictures import differing, reduced, statistics

SO_FAR = "the frames so far"
"""What gets an answer in a stream."""

EVERY = 10
"""One in so many frames is compared with the training pictures, together with the two that were compared before."""


class Watch:
    """Follows the frames of one stream.

    Args:
        info: the model.
        say: called with the caution whenever the frames become unlike the training pictures.
    """

    def __init__(self, info: ModelInfo, say: Callable[[str], object] = lambda _: None) -> None:
        self.pictures, self.always, self.say = info.pictures, info.cautions(SO_FAR), say
        self.recent, self.count, self.unlike = deque[Array](maxlen=3), 0, ""

    def columns(self, image: Array) -> dict[str, str]:
        """Return the column ``cautions`` for the next frame, uint8 [H,W,3]; none if the model can have no cautions."""
        if self.pictures and self.count % EVERY == 0:
            self.recent.append(reduced(image))
            aspects = differing(self.pictures, statistics(self.recent))
            if aspects and not differing(self.pictures, statistics([self.recent[-1]])):
                self.recent, aspects = deque([self.recent[-1]], 3), []  # what differed is over, such as a black start
            before, self.unlike = self.unlike, unlike_in(aspects)
            if self.unlike and not before:
                self.say(self.unlike)
        self.count += 1
        return {"cautions": " ".join((*self.always, self.unlike)).strip()} if self.pictures or self.always else {}
