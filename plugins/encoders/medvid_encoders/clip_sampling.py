"""Choose the frames of several clips in one video, as V-JEPA 2's deterministic sampling does."""

import numpy as np

from medvid_core.arrays import Array


def spread_clip_indices(length: int, frames: int, stride: int, clips: int) -> Array:
    """Return the frame indices [clips,frames] of clips that are spread over a video.

    Two clips of 4 frames at stride 2 are:

    - in a video of 100 frames, [0 2 5 7] and [50 52 55 57]: each starts its own half of the video;
    - in a video of 12 frames, [0 3 6 6] and [4 7 10 10]: they reach from its start to its end, and overlap;
    - in a video of 6 frames, both [0 4 4 4]: the last frame but one is repeated.

    Args:
        length: number of frames in the video.
        frames: number of frames in a clip.
        stride: a clip takes about every n-th frame.
        clips: number of clips.
    """
    clip_span = frames * stride
    segment_length = length // clips
    if segment_length > clip_span:
        offsets = np.linspace(0, clip_span, frames).clip(max=clip_span - 1)
        clip_spacing = segment_length
    else:
        offsets = _sample_padded_offsets(min(clip_span, length), frames, stride)
        last_clip_start = max(0, length - clip_span)
        clip_spacing = last_clip_start // max(1, clips - 1)
    clip_starts = clip_spacing * np.arange(clips)
    return clip_starts[:, None] + offsets.astype(np.int64)


def _sample_padded_offsets(span: int, frames: int, stride: int) -> Array:
    """Return ``frames`` offsets within ``span`` frames: as many as fit at this stride, and then padding.

    No offset exceeds that of the span's last frame but one, which is also the padding.
    """
    last_offset = span - 1
    num_sampled = last_offset // stride
    sampled = np.linspace(0, last_offset, num_sampled)
    padding = np.full(frames - num_sampled, last_offset)
    return np.concatenate([sampled, padding]).clip(max=max(0, last_offset - 1))
