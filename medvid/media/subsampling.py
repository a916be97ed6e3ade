"""Temporal subsampling of a video to a model's frame rate (``clip.rate``), and upsampling of the predictions.

Time is divided into ticks of 1 / rate seconds, and the first frame of each tick is analysed. This rule is causal, so
streaming selects the same frames. A video that is slower than the rate keeps all its frames.

For example, a video of 25 frames a second and a rate of 10::

    frame      0   1   2   3   4   5   6   7   8
    time, ms   0  40  80 120 160 200 240 280 320
    tick       0   0   0   1   1   2   2   2   3
    analysed   x           x       x           x

`FrameSubsampling.apply` makes the shorter video for the model, and `FrameSubsampling.restore` interpolates the model's
outputs back to all frames.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Array, Floats, Integers
from medvid_core.cases import Case, Source, replace_fields
from medvid_core.data.readers import SUBSAMPLED_READER
from medvid_core.models.info import DEFAULT_FPS, ModelInfo

_JITTER_S = 0.0149
_JITTER_TICKS = 0.449
"""Timestamps jitter, so a frame that is early by no more than both of these belongs to the next tick.

They are no round numbers, so that no usual frame rate puts a frame on the border.
"""


def subsample_videos(info: ModelInfo, videos: Sequence[Case]) -> Sequence[Case]:
    """Return the videos with only the frames that the model analyses."""
    if not info.rate:
        return videos
    return [FrameSubsampling.choose(video, info.rate, info.assumed_fps).apply(video) for video in videos]


def get_frame_times_s(video: Case | None, frames: Array, assumed_fps: float = DEFAULT_FPS) -> Floats:
    """Return the seconds of some frames. A video that states no times has the assumed frame rate."""
    return video.times_of(frames) if video and (video.fps or video.times_s) else frames / assumed_fps


def count_ticks(elapsed_s: Floats | float, rate: float) -> Floats:
    """Return the number of the tick in which each frame lies, given the seconds since the first frame."""
    return np.floor(np.multiply(elapsed_s, rate) + min(_JITTER_S * rate, _JITTER_TICKS))


@dataclass(frozen=True)
class FrameSubsampling:
    """The frames of one video that are analysed.

    Attributes:
        times_s: when each frame of the video was taken, [T].
        kept_frames: the indices of the analysed frames, increasing, [n].
    """

    times_s: Floats
    kept_frames: Integers

    @classmethod
    def choose(cls, video: Case, rate: float, assumed_fps: float) -> FrameSubsampling:
        """Choose the frames for a rate; 0 keeps all. ``assumed_fps`` applies if the video states no times."""
        frames = np.arange(video.frames)
        times_s = get_frame_times_s(video, frames, assumed_fps)
        ticks = count_ticks(times_s - times_s[:1], rate) if rate else frames
        return cls(times_s, np.flatnonzero(np.diff(ticks, prepend=-1)))

    @property
    def keeps_all(self) -> bool:
        """Whether no frame is skipped."""
        return len(self.kept_frames) == len(self.times_s)

    def apply(self, video: Case) -> Case:
        """Return the video that consists of the analysed frames, with their labels and times."""
        if self.keeps_all:
            return video
        kept_frames = self.kept_frames.tolist()
        has_times = video.fps or video.times_s
        times_s = tuple(self.times_s[self.kept_frames].tolist()) if has_times else ()
        source_frames = [video.source_frames[index] for index in kept_frames] if video.source_frames else kept_frames
        frame_targets = {name: self._subsample_labels(np.array(labels)) for name, labels in video.frame_targets.items()}
        return replace_fields(
            video,
            frames=len(self.kept_frames),
            streams=self.subsample_streams(video.streams),
            fps=video.fps and video.fps * len(self.kept_frames) / video.frames,
            times_s=times_s,
            source_frames=tuple(source_frames),
            frame_targets=frame_targets,
            labelled=None,  # masks and points are dropped
            model_labelled=(),
            points={},
        )

    def subsample_streams(self, streams: Mapping[str, Source]) -> dict[str, Source]:
        """Return sources that hold only the analysed frames. Masks are dropped.

        A folder of images only needs a shorter list of paths. Any other source is wrapped in a reader that translates
        the new frame indices to the original ones.
        """
        subsampled = {name: source for name, source in streams.items() if name != "mask"}
        kept = tuple(self.kept_frames.tolist())
        for name, source in subsampled.items():
            if source.reader and name != "fan":  # a fan mask is one image for all frames
                has_file_per_frame = len(source.paths) == len(self.times_s)
                paths = tuple(source.paths[frame] for frame in kept) if has_file_per_frame else source.paths
                wrapped = replace(source, reader=SUBSAMPLED_READER, options=(source, kept))
                subsampled[name] = replace(source if source.reader == "frames" else wrapped, paths=paths)
        return subsampled

    def restore(self, values: Tensor, looks_ahead: bool = True) -> Tensor:
        """Upsample values [n,...] to all frames [T,...]: linearly in time if ``looks_ahead``, else by repetition."""
        if self.keeps_all:
            return values
        positions = torch.from_numpy(self._locate(np.arange(len(self.times_s))))
        before = values[positions.long()]
        after = values[positions.ceil().long()]
        weights = positions.frac().to(values).reshape(-1, *[1] * (values.ndim - 1))
        return before.lerp(after, weights) if looks_ahead else before

    def _locate(self, frames: Integers) -> Floats:
        """Return the fractional positions of frames among the analysed ones: 2.5 is halfway from index 2 to 3."""
        return np.interp(self.times_s[frames], self.times_s[self.kept_frames], np.arange(len(self.kept_frames)))

    def _subsample_labels(self, labels: Floats) -> tuple[float, ...]:
        """Give each analysed frame its own label or, if it has none, one of the frames to which it is the nearest."""
        labelled_frames = np.flatnonzero(~np.isnan(labels))
        nearby = np.full(len(self.kept_frames), np.nan)
        nearby[self._locate(labelled_frames).round().astype(int)] = labels[labelled_frames]
        return tuple(np.where(np.isnan(labels[self.kept_frames]), nearby, labels[self.kept_frames]).tolist())
