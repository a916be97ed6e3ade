"""Run a user's transform on a synthetic clip: to check it before training, and to record what it computes.

A transform takes ``(video, mask)``, uint8 [T,3,H,W] and [T,H,W], and returns both; or it takes only the video. It is
random, so it runs in several *trials*. To see how it moves pixels, the check puts a small rectangle (a *marker*) into
one frame and its mask, and traces where the marker ends up in each.
"""

import torch
from torch import Tensor

from medvid.own.probing import preserve_random_state, quote_error
from medvid.own.sketches import ProbeResults, draw_noise, sum_buckets
from medvid.own.stored_fingerprints import VALUES
from medvid.own.transforms.applying import SIGNATURE_HINT, ClipTransform, build_transform
from medvid.own.transforms.markers import has_moved, make_trial_video, trace_visible_marker
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo

_TRIAL_PIXELS = 2**22
_MIN_TRIALS = 8
_MAX_TRIALS = 48
"""The trials transform about `_TRIAL_PIXELS` pixels in all, within these limits on their number."""


def check_transform(name: str, info: ModelInfo) -> None:
    """Reject a transform that fails, ignores its seed, moves frames without their masks, or reorders frames."""
    transform = build_transform(name, info)
    if transform is None:
        return
    video = make_trial_video(info.frames, info.size)
    with preserve_random_state():
        for seed in range(_count_trials(info)):
            _check_trial(transform, video, seed)


def _check_trial(transform: ClipTransform, video: Tensor, seed: int) -> None:
    """Run the tests of `check_transform` with one seed."""
    try:
        trace = trace_visible_marker(transform.apply_seeded, video, seed)
        first, second = (transform.apply_seeded(video, trace.before.byte(), seed) for _ in range(2))
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(
            f"Your transform fails on a synthetic clip: {quote_error(error)}. {SIGNATURE_HINT} For a transform "
            "of another library, write a function of this form that calls it."
        ) from error
    is_reproducible = all(map(torch.equal, first, second, strict=True))
    if not is_reproducible:
        raise ConfigError(
            "Your transform gives different results for one seed, so a run could not resume exactly. Draw "
            "from the global generators of torch, numpy.random or random, or seed your own from them in each "
            "call."
        )
    is_marked_frame = trace.before.flatten(1).any(1)
    is_in_other_frame = trace.in_video.any() and not trace.in_video[is_marked_frame].any()
    if is_in_other_frame:
        raise ConfigError(
            "Your transform moves frames in time, but their labels and times cannot follow. Keep their order, "
            "and choose frames with the settings clip.…."
        )
    if transform.predicts_masks and has_moved(trace.in_video[is_marked_frame], trace.in_mask[is_marked_frame]):
        raise ConfigError(
            f"Your transform does not move the masks with the frames. {SIGNATURE_HINT} Move both in the same "
            "way, as torchvision.transforms.v2 does if it gets both in one call."
        )


def probe_transform(name: str, info: ModelInfo, perturbation: float) -> ProbeResults:
    """Yield the changes that a transform makes to a synthetic clip, over several random trials."""
    transform = build_transform(name, info)
    assert transform is not None
    video = make_trial_video(info.frames, info.size)
    if perturbation:  # simulate another processor's rounding: flip the lowest bit of about 0.1% of the values
        video ^= draw_noise("rounded pixels", video.shape) > 3
    mask = video[:, 0] % (transform.highest_class + 1)
    video_changes = []
    mask_changes = []
    for trial in range(_count_trials(info)):
        new_video, new_mask = transform.apply(video, mask)
        video_changes.append(sum_buckets([(str(trial), new_video.float() - video)]))
        mask_changes.append(sum_buckets([(str(trial), new_mask.float() - mask)]))
    yield f"{VALUES}: clips", (torch.stack(video_changes), torch.stack(mask_changes))


def _count_trials(info: ModelInfo) -> int:
    clip_pixels = info.frames * info.size[0] * info.size[1]
    return min(_MAX_TRIALS, max(_MIN_TRIALS, _TRIAL_PIXELS // clip_pixels))
