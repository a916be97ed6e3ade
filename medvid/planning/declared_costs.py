"""Guess the unit costs of a candidate before any benchmark, from what its author has declared and from constants.

A *clip* is an input in training, and a *window* is a clip on which a video is scored. The unit costs are:

    training_s     the forward and backward pass of one clip
    forward_s      the forward pass of one window
    encoding_s     the frozen encoder's pass over one frame
    reading_s      reading one window from the video files
    loading_s      taking one clip from the cache, and augmenting it
    preparing_s    preprocessing one frame
    clip_gb        the memory for one clip in training
    weights_gb     the memory for the weights and the optimiser

A GPU has three more, since only its benchmark measures them:

    overhead_s     the fixed time of one micro-batch
    scoring_s      reading, predicting and scoring one frame
    testing_s      the same with the slow metrics, which only the test computes

Names that end in ``_s`` are seconds. Times "of one core" refer to a reference core, and ``machine.slowness`` converts
them to this machine. A candidate's ``cost``, ``encoder_cost`` and ``memory`` are given for a million pixels.
"""

import math

from medvid.planning.layout import ClipSampling

FORWARD_FRACTION = 0.33
"""The forward pass's fraction of the cost of a training step."""

FRAME_S = 0.002
"""Seconds of one core to open a frame."""

# Seconds of one core for a million pixels:
DECODE_S = 0.02
AUGMENT_S = 0.03
SCORE_S = 0.1
SLOW_METRICS_S = 0.3  # only the test gets these slow metrics

KEY_FRAME_INTERVAL = 30
"""The number of frames that are decoded to seek to a random position in a compressed video."""

PREPARE_S = 0.007
"""Seconds of one core for a preprocessor to make one frame, with its optical flow."""

CLIP_S = 0.003
"""Seconds of one core to take a small clip from the cache of decoded frames."""

PATCH_S = 0.004
"""Seconds of one core to crop and augment the patch of a clip."""

CACHED_S = 0.004
"""Seconds of one core to read a million pixels of cached frames."""

FIXED_GB = 1.5
"""The memory that libraries, weights and the optimiser take, whatever the batch size."""

LIBRARIES_GB = 1.0
"""The part of `FIXED_GB` that does not depend on the network."""

_OVERHEAD_S = 0.005
"""A GPU's typical fixed time per micro-batch."""


def declare_costs(sampling: ClipSampling) -> dict[str, float]:
    """Return the unit costs for one process."""
    candidate = sampling.candidate
    machine = sampling.machine
    # The time that one process's device takes, relative to the reference core.
    core_slowness = machine.slowness if machine.device == "cpu" else 1
    device_slowness = machine.processes / machine.speed * core_slowness
    frame_megapixels = math.prod(sampling.size) / 1e6
    training_megapixels = sampling.training_pixels / 1e6
    teacher_fraction = FORWARD_FRACTION / 2 if sampling.has_teacher else 0.0  # the teacher sees half of the clips
    costs = {
        "training_s": device_slowness * candidate.cost * (1 + teacher_fraction) * training_megapixels,
        "forward_s": device_slowness * candidate.cost * FORWARD_FRACTION * sampling.scoring_megapixels,
        "encoding_s": device_slowness * candidate.encoder_cost * frame_megapixels,
        "loading_s": machine.slowness * _estimate_loading_s(sampling),
        "reading_s": machine.slowness * _estimate_reading_s(sampling),
        "preparing_s": machine.slowness * PREPARE_S if sampling.data.is_preprocessed else 0.0,
        "clip_gb": candidate.memory * training_megapixels if sampling.needs_pixels else 0.0,
        "weights_gb": FIXED_GB - LIBRARIES_GB,
    }
    if machine.device == "cpu":
        return costs
    return costs | _declare_gpu_costs(sampling, window_s=costs["forward_s"] + costs["reading_s"])


def _declare_gpu_costs(sampling: ClipSampling, window_s: float) -> dict[str, float]:
    """Return the three further costs of a GPU. ``window_s`` is the time to read and predict one window."""
    data = sampling.data
    slowness = sampling.machine.slowness
    labelled_megapixels_per_frame = math.prod(data.size) / 1e6 * data.labelled_frames / data.mean_length
    scoring_s = window_s / sampling.frames + slowness * SCORE_S * labelled_megapixels_per_frame
    testing_s = scoring_s + slowness * SLOW_METRICS_S * labelled_megapixels_per_frame
    return {"overhead_s": _OVERHEAD_S, "scoring_s": scoring_s, "testing_s": testing_s}


def _estimate_loading_s(sampling: ClipSampling) -> float:
    """Return the seconds to take a training clip from its cache, and to augment it."""
    if not sampling.needs_pixels:
        return FRAME_S
    if sampling.patch:
        return PATCH_S + CACHED_S * sampling.frames * (math.prod(sampling.size) / 1e6)
    return CLIP_S + AUGMENT_S * (sampling.training_pixels / 1e6)


def _estimate_reading_s(sampling: ClipSampling) -> float:
    """Return the seconds to read a window from the files. A compressed video is opened only once."""
    if not sampling.data.is_compressed:
        return sampling.frames * (FRAME_S + estimate_frame_decoding_s(sampling))
    # Skipped frames must be decoded too, but over a gap wider than the key frames' interval the decoder seeks.
    decoded_per_frame = sampling.stride * min(sampling.data.interval, KEY_FRAME_INTERVAL)
    return sampling.frames * (FRAME_S / 4 + estimate_frame_decoding_s(sampling) * decoded_per_frame)


def estimate_frame_decoding_s(sampling: ClipSampling) -> float:
    """Return the seconds to decode one frame: of the output of any preprocessor, or else of the recording."""
    stored_size = sampling.size if sampling.data.is_preprocessed else sampling.data.size
    return DECODE_S * math.prod(stored_size) / 1e6
