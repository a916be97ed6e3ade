"""The default batch size of a candidate. `Workload.batch_size` then fits it to the processes and the memory.

    the network trains on                     clips in a batch on a CPU       on a GPU
    whole videos                              512 frames, in 4 to 16 clips    the same
    labels of clips, with a frozen encoder    16                              16
    labels of clips or frames, end to end     8, or 4 if they are long        16
    frames at full resolution                 1                               4
    patches, for fine detail                  12                              32
    other masks, points or frame labels       about 4 frames                  about 32 frames

A CPU gets small batches, since it gains more from many steps than from large ones.
"""

from medvid.planning.layout import ClipSampling

FRAMES_PER_BATCH = 512
"""A batch of whole videos has about this many frames."""

_LABELLED_FRAMES_PER_BATCH = {"cpu": 4, "gpu": 32}
"""A batch has about this many frames if they have masks or points, or are labelled and come as cached features."""

PATCHES_PER_BATCH = {"cpu": 12, "gpu": 32}
"""A patch shows little of its video. With fewer in a batch, the statistics of batch normalisation vary too much."""

_MAX_CLASSIFICATION_BATCH = 16
_MIN_CLASSIFICATION_BATCH = 4
"""The range of the default batch size for labels of whole videos, and for per-frame labels with a trained encoder."""

_LONG_CLIP_FRAMES = 16
"""On a CPU, clips with more frames than this get the smallest of those batch sizes, and shorter clips twice that."""


def choose_default_batch(sampling: ClipSampling, device: str) -> int:
    """Return the default batch size for ``cpu`` or ``gpu``, ignoring memory."""
    if isinstance(candidate_size := sampling.candidate.settings.get("train.batch_size"), int):
        return candidate_size
    if sampling.reads_whole_videos:
        return min(_MAX_CLASSIFICATION_BATCH, max(_MIN_CLASSIFICATION_BATCH, FRAMES_PER_BATCH // sampling.frames))
    trains_frame_classifier = sampling.data.level == "frame" and not sampling.frozen
    if sampling.data.level == "clip" or trains_frame_classifier:
        if device == "gpu" or sampling.frozen:
            return _MAX_CLASSIFICATION_BATCH
        return _MIN_CLASSIFICATION_BATCH if sampling.frames > _LONG_CLIP_FRAMES else 2 * _MIN_CLASSIFICATION_BATCH
    return _choose_dense_batch(sampling, device)


def _choose_dense_batch(sampling: ClipSampling, device: str) -> int:
    """Return the default batch size for masks, landmarks, or per-frame labels on cached features."""
    is_full_resolution = not sampling.candidate.sides
    if is_full_resolution:  # one such clip has as many pixels as a large batch of patches
        return 1 if device == "cpu" else 4
    if sampling.patch and sampling.candidate.patches:
        return PATCHES_PER_BATCH[device]
    frames = _LABELLED_FRAMES_PER_BATCH[device]
    if sampling.patch:  # some patches miss the structures
        frames *= 2
    return max(2, round(frames / sampling.frames))
