"""The part of a key of the feature cache that identifies the encoder and its preprocessing, whatever the video.

Hashing weights and running an encoder are slow, so both results are kept as attributes of the encoder: ``weights_hash``
and ``medvid_fingerprints``.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.changes import is_changed
from medvid.own.probe_inputs import make_batch
from medvid.own.sketches import isolate_computation, sum_buckets
from medvid.runs.weights import hash_weights
from medvid.system.bfloat16 import uses_bfloat16
from medvid.system.packages import PACKAGES
from medvid_core.data.loader import ClipPlan

VERSION = 1
"""A component of every key. Increase it when the same settings give other features, as after a change to resizing."""


def describe_features(
    encoder: nn.Module, encode: Callable[[Tensor], Tensor], clips: ClipPlan, window: int
) -> dict[str, Any]:
    """Return what all cache keys of an encoder share. The arguments are those of `CachedFeatures`.

    Options appear only if they are in use, so that older entries stay valid.
    """
    config = clips.config
    is_cacheable = not is_changed(encoder)  # it is not, if a derived model has added or modified layers
    description: dict[str, Any] = {
        "version": VERSION,
        "weights": _get_weights_hash(encoder) if is_cacheable else "",
        "clip": (config.size, config.padding, config.fan_crop),
    }
    if config.black_out:
        description["black_out"] = True
    if clips.feature_precision == "bf16":  # autocast, as in training
        description["precision"] = "bf16"
    if uses_bfloat16(encoder):  # as in `Predictor`
        description["large layers"] = "bf16"
    # A user's function may be edited while the weights stay the same, so the key must also reflect its output.
    if _is_editable(encode) and is_cacheable:
        description["code"] = _fingerprint_output(encoder, encode, clips, window)
    description["normalisation"] = (clips.spec.mean, clips.spec.std)
    return description


def _fingerprint_output(encoder: nn.Module, encode: Callable[[Tensor], Tensor], clips: ClipPlan, window: int) -> str:
    """Return four checksums of the encoder's output for a fixed synthetic clip, which change if its code does.

    They are rounded to three digits. If noise changes a digit, the only consequence is a cache miss.
    """
    clip = replace(clips.spec, frames=window, size=clips.config.size)
    fingerprints = vars(encoder).setdefault("medvid_fingerprints", {})
    key = f"{_get_weights_hash(encoder)} {clip}"
    if key not in fingerprints:
        device = next(encoder.parameters()).device
        with isolate_computation(), torch.no_grad():
            video = make_batch(num_clips=1, clip=clip, outputs=())["video"]
            features = encode(video.to(device)).cpu()
        checksums = sum_buckets([("features", features)])[:4].tolist()
        fingerprints[key] = " ".join(f"{value:.2e}" for value in checksums)
    return str(fingerprints[key])


def _is_editable(encode: Callable[[Tensor], Tensor]) -> bool:
    """Whether a function is not medvid's, so that an edit may give other features for the same weights."""
    package = str(getattr(encode, "__module__", "")).partition(".")[0]
    return package.replace("_", "-") not in PACKAGES


def _get_weights_hash(encoder: nn.Module) -> str:
    """Return the hash of an encoder's weights. It is kept as its attribute ``weights_hash`` until others are loaded."""
    state = vars(encoder)
    is_first_call = "weights_hash" not in state
    if is_first_call:
        encoder.register_load_state_dict_post_hook(_forget_hash)  # type: ignore[no-untyped-call]
    if not state.get("weights_hash"):
        state["weights_hash"] = hash_weights(encoder)
    return str(state["weights_hash"])


def _forget_hash(encoder: nn.Module, _: object) -> None:
    vars(encoder)["weights_hash"] = ""
