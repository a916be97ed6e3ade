"""Pipeline steps for lesions: track them, remove those that stay below the threshold, and measure those of a stream.

A lesion's peak is the highest probability that it reaches in two consecutive frames. A single frame counts half, except
in a still image or below 4 frames a second. The pixels of a removed lesion go to the next most probable class. A lesion
that is kept is also kept for up to 50 frames before it passed the threshold. A stream cannot go back, so it shows a
lesion from its second frame above the threshold.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import median_low

import numpy as np
import torch

from medvid.media.subsampling import get_frame_times_s
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.lesions.classes import list_lesion_values
from medvid.prediction.lesions.following import DELAY_FRAMES, LesionFollower, LesionTrack, measure_gap
from medvid.prediction.lesions.sizes import measure_lesion
from medvid.prediction.stages.base import LiveFrame, PipelineItem, PipelineStep
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.runtime.transfers import send
from medvid_core.specs import OutputSpec


class LesionFilter(PipelineStep[PipelineItem]):
    """Tracks lesions with a `LesionFollower`, and removes those below the threshold from the masks.

    The follower *decides* a frame (erases its false detections) some frames after it has received it, but masks must be
    passed on in whole blocks. So blocks queue in ``_waiting`` until the results for all their frames are in
    ``_decided``.

    Args:
        output: the masks.
        thresholds: ``threshold`` for a lesion's peak, and ``level`` for single components; see `ModelInfo.lesions`.
        recording: the video, whose frames are delayed until later ones have decided on their lesions. None for a
            stream, which allows no delay.
    """

    def __init__(self, output: OutputSpec, thresholds: Mapping[str, float], recording: Case | None) -> None:
        self._times_s = get_frame_times_s(recording, np.arange(recording.frames if recording else 0))
        self._recent_times_s = deque[float](maxlen=10)  # to estimate the frame interval of a stream
        self._waiting = deque[PipelineItem]()
        self._decided = deque[tuple[Array, Array]]()  # for each frame: the filtered probabilities, and the score map
        self._device = torch.device("cpu")  # where the masks came from, and are sent back to
        lesion_values = list_lesion_values(output)
        has_single_channel = len(output.classes) <= 1
        self._lesion_channels = torch.tensor([0] if has_single_channel else lesion_values)
        self.follower = LesionFollower(
            classes=lesion_values,
            threshold=thresholds.get("threshold", 0.0),
            gap_s=measure_gap(self._times_s),
            level=thresholds.get("level", 0.0),
            delay=DELAY_FRAMES if recording else 0,
        )

    def push(self, frames: PipelineItem) -> Iterator[PipelineItem]:
        """Yield the blocks whose frames are all decided, with their `FrameBlock.tracks`."""
        block = frames.masks
        assert block is not None
        times_s: Sequence[float] | Array
        if isinstance(frames, LiveFrame):
            self._update_frame_interval(frames)
            times_s = [frames.assumed_time_s]
        else:
            times_s = self._times_s[block.frames]
        on_host = block.probabilities.cpu()  # connected components are tracked on the CPU
        for frame, time_s, maps in zip(block.frames, times_s, on_host.numpy(), strict=True):
            self._decided += self.follower.push(frame, time_s, maps, block.affine.numpy())
        self._device = block.probabilities.device
        self._waiting.append(replace(frames, masks=replace(block, probabilities=on_host)))
        return self._release()

    def finish(self) -> Iterator[PipelineItem]:
        """Yield the last blocks."""
        for decided in self.follower.finish():
            self._decided.append(decided)
            yield from self._release()

    def _update_frame_interval(self, frame: LiveFrame) -> None:
        """Set the follower's frame interval to the median of a stream's recent ones."""
        self._recent_times_s.append(frame.assumed_time_s)
        intervals_s = np.diff(self._recent_times_s).tolist()
        self.follower.frame_interval_s = median_low(intervals_s) if intervals_s else 1 / (frame.fps or DEFAULT_FPS)

    def _release(self) -> Iterator[PipelineItem]:
        """Yield the waiting blocks, oldest first, for as long as all frames of a block are decided."""
        while self._waiting:
            block = self._waiting[0].masks
            if block is None or len(block.frames) > len(self._decided):
                return
            item = self._waiting.popleft()
            maps, scores = zip(*(self._decided.popleft() for _ in block.frames), strict=True)
            if not isinstance(item, LiveFrame):  # detections serve only for scoring, and streams are not scored
                block = self._add_detections(block, np.stack(scores))
            probabilities = send(torch.from_numpy(np.stack(maps)), self._device)
            yield replace(item, masks=replace(block, probabilities=probabilities, tracks=self.follower.kept_tracks))

    def _add_detections(self, block: FrameBlock, scores: Array) -> FrameBlock:
        """Return a block with its `FrameBlock.detections`, given the scores [n,h,w] of its connected components."""
        # The score map has no class axis. Put each pixel's score into the channel of its most probable lesion class.
        lesion_probabilities = block.probabilities[:, self._lesion_channels]
        likeliest = self._lesion_channels[lesion_probabilities.max(1, keepdim=True).indices]  # [n,1,h,w]
        by_class = torch.zeros_like(block.probabilities, dtype=torch.float64)
        by_class.scatter_(1, likeliest, torch.from_numpy(scores)[:, None])
        detections = {
            frame: (frame_scores, block.affine.numpy())
            for frame, frame_scores in zip(block.frames, by_class, strict=True)
        }
        return replace(block, detections=detections)


class LiveLesionMeasurer(PipelineStep[LiveFrame]):
    """Measures the lesions of a stream, and drops those that are lost. ``video`` gives the pixel spacing."""

    def __init__(self, output: OutputSpec, follower: LesionFollower, video: Case | None) -> None:
        self._output = output
        self._follower = follower
        self._video = video
        self._present: dict[LesionTrack, Lesion] = {}
        self._lesion_count = 0

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with its `LiveFrame.lesions`."""
        self._follower.forget_lost_tracks()
        self._present = {
            track: lesion for track, lesion in self._present.items() if track in self._follower.kept_tracks
        }
        for track in self._follower.kept_tracks:
            if track.last_frame == frames.number:
                self._update(track, frames)
        yield replace(frames, lesions=list(self._present.values()))

    def _update(self, track: LesionTrack, frame: LiveFrame) -> None:
        """Extend a lesion to the current frame, and measure it again if that is its best frame so far."""
        earlier = self._present.get(track)
        measured = self._measure(track, frame, earlier) if track.best_frame == frame.number else None
        lesion = measured or earlier
        if lesion is None:  # the final mask does not show it: it lies outside the sector, and may still enter it
            track.best_rank = ()  # any rank beats this one, so its next frame becomes the best, and is measured
            return
        self._lesion_count = max(self._lesion_count, lesion.number)
        start_s = None if frame.time_s is None else round(frame.time_s, 3)
        self._present[track] = replace(
            lesion,
            start_frame=earlier.start_frame if earlier else frame.number,
            start_s=earlier.start_s if earlier else start_s,
            end_frame=frame.number,
            end_s=None if frame.time_s is None else round(frame.time_s + self._follower.frame_interval_s, 3),
            confidence=round(track.confidence, 4),
            peak=round(track.peak, 6),
        )

    def _measure(self, track: LesionTrack, frame: LiveFrame, earlier: Lesion | None) -> Lesion | None:
        """Measure a lesion in the current frame. It keeps its ``earlier`` number, or else gets the next one."""
        assert frame.masks is not None
        number = earlier.number if earlier else self._lesion_count + 1
        mask = frame.masks.classes(0)  # the class map [H,W] of the block's only frame
        return measure_lesion(number, track, mask, self._output, self._video, sector=frame.adaptation.outline)
