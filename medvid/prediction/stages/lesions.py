"""Follow lesions: erase those that stay faint, and list those of a stream.

For the peak of a lesion, a single frame counts half, except in a still or below 4 frames a second. The pixels of a
removed lesion go to the next likeliest class. A lesion that is kept also stays for up to 50 frames before it became
clear. A stream cannot go back, so it marks a lesion from its second clear frame.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from statistics import median_low

import numpy as np
import torch

from medvid.media.thinning import find_seconds
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.lesions.classes import list_lesion_values
from medvid.prediction.lesions.following import DELAY, LesionFollower, Track, measure_gap
from medvid.prediction.lesions.sizes import measure_lesion
from medvid.prediction.stages.base import LiveFrame, Part, Stage
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.models.info import USUAL_FPS
from medvid_core.runtime.transfers import send
from medvid_core.specs import OutputSpec


class LesionFilter(Stage[Part]):
    """Passes masks through a `LesionFollower`.

    Args:
        output: the masks.
        fitted: see `ModelInfo.lesions`.
        recording: its frames wait for later ones. None for a stream, whose frames cannot.
    """

    def __init__(self, output: OutputSpec, fitted: Mapping[str, float], recording: Case | None) -> None:
        self._times_s = find_seconds(recording, np.arange(recording.frames if recording else 0))
        self._latest_s = deque[float](maxlen=10)
        self._waiting = deque[Part]()
        self._device = torch.device("cpu")
        self._decided = deque[tuple[Array, Array]]()
        values = list_lesion_values(output)
        self._channels = torch.tensor(values if len(output.classes) > 1 else [0])
        self.follower = LesionFollower(
            values,
            fitted.get("threshold", 0.0),
            measure_gap(self._times_s),
            fitted.get("level", 0.0),
            delay=DELAY if recording else 0,
        )

    def push(self, frames: Part) -> Iterator[Part]:
        """Yield the blocks whose frames are all decided, with their `FrameBlock.tracks`."""
        block = frames.masks
        assert block is not None
        times_s = [self._keep_time(frames)] if isinstance(frames, LiveFrame) else self._times_s[block.frames]
        on_host = block.probabilities.cpu()  # pieces are followed from frame to frame on the host
        for frame, time_s, maps in zip(block.frames, times_s, on_host.numpy(), strict=True):
            self._decided += self.follower.push(frame, time_s, maps, block.affine.numpy())
        self._device = block.probabilities.device
        self._waiting.append(replace(frames, masks=replace(block, probabilities=on_host)))
        return self._release()

    def finish(self) -> Iterator[Part]:
        """Yield the last blocks."""
        for decided in self.follower.finish():
            self._decided.append(decided)
            yield from self._release()

    def _keep_time(self, frame: LiveFrame) -> float:
        """Return the time of a stream's frame, and tell the follower how far apart the latest ones lie."""
        self._latest_s.append(frame.assumed_time_s)
        self.follower.gap_s = median_low(np.diff(self._latest_s).tolist() or [1 / (frame.fps or USUAL_FPS)])
        return frame.assumed_time_s

    def _release(self) -> Iterator[Part]:
        while self._waiting and (block := self._waiting[0].masks) and len(block.frames) <= len(self._decided):
            part = self._waiting.popleft()
            maps, scores = zip(*(self._decided.popleft() for _ in block.frames), strict=True)
            if not isinstance(part, LiveFrame):  # no stream is scored
                block = self._add_detections(block, np.stack(scores))
            probabilities = send(torch.from_numpy(np.stack(maps)), self._device)
            yield replace(part, masks=replace(block, probabilities=probabilities, tracks=self.follower.kept))

    def _add_detections(self, block: FrameBlock, scores: Array) -> FrameBlock:
        """Return a block with its `FrameBlock.detections`, given the scores [n,h,w] of its pieces."""
        likeliest = self._channels[block.probabilities[:, self._channels].max(1, keepdim=True).indices]
        by_class = torch.zeros_like(block.probabilities, dtype=torch.float64)
        by_class.scatter_(1, likeliest, torch.from_numpy(scores)[:, None])
        detections = {frame: (own, block.affine.numpy()) for frame, own in zip(block.frames, by_class, strict=True)}
        return replace(block, detections=detections)


class LesionLister(Stage[LiveFrame]):
    """Measures the lesions of a stream, and forgets those that have gone. The ``video`` gives the size of a pixel."""

    def __init__(self, output: OutputSpec, follower: LesionFollower, video: Case | None) -> None:
        self._output = output
        self._follower = follower
        self._video = video
        self._present: dict[Track, Lesion] = {}
        self._count = 0

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with its `LiveFrame.lesions`."""
        self._follower.forget_lost_tracks()
        self._present = {track: lesion for track, lesion in self._present.items() if track in self._follower.kept}
        for track in self._follower.kept:
            if track.last == frames.number:
                self._update(track, frames)
        yield replace(frames, lesions=list(self._present.values()))

    def _update(self, track: Track, frame: LiveFrame) -> None:
        assert frame.masks is not None
        lesion = earlier = self._present.get(track)
        if track.best == frame.number:
            number = earlier.number if earlier else self._count + 1
            mask = frame.masks.classes(0)
            lesion = measure_lesion(number, track, mask, self._output, self._video, frame.adaptation.outline) or earlier
        if lesion is None:  # it lies outside the sector, and may still enter it
            track.best_rank = ()
            return
        self._count = max(self._count, lesion.number)
        start_s = None if frame.time_s is None else round(frame.time_s, 3)
        self._present[track] = replace(
            lesion,
            start_frame=earlier.start_frame if earlier else frame.number,
            start_s=earlier.start_s if earlier else start_s,
            end_frame=frame.number,
            end_s=None if frame.time_s is None else round(frame.time_s + self._follower.gap_s, 3),
            confidence=round(track.confidence, 4),
            peak=round(track.peak, 6),
        )
