"""Find by trial how much a video must be padded for a user's network, and explain why if no padding works.

The network runs on blank clips, with its ``multiples`` set to each candidate in turn. ``output_check`` raises a
`MedvidError` if the network runs but returns a wrong shape.
"""

import itertools
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from medvid.formatting import counted
from medvid.own.layers import AsVolume, FrameByFrame
from medvid.own.network.wrapper import CustomNetwork
from medvid.own.probing import quote_error
from medvid_core.contract import OutputHook, wrap_user_batch
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.specs import ClipSpec

MULTIPLES = (1, 2, 4, 8, 16, 32, 64)
"""A network that halves its input n times needs sides, or a number of frames, that are multiples of 2ⁿ."""

_WRAPPER_ADVICE = (
    "It must take a video [B,T,C,H,W]. Wrap a network for images in medvid.FrameByFrame, and one for [B,C,T,H,W] in "
    "medvid.AsVolume. "
)


def make_trial_batch(network: nn.Module, clip: ClipSpec, frames: int) -> Any:
    """Return a batch of one blank clip on a network's device."""
    device = next((parameter.device for parameter in network.parameters()), None)
    return wrap_user_batch({"video": torch.zeros(1, frames, clip.channels, *clip.size, device=device)})


def choose_padding(network: CustomNetwork, output_check: OutputHook, clip: ClipSpec) -> None:
    """Set the smallest padding with which the network returns the right shapes, for a clip and for a single frame.

    Raises:
        ConfigError: no padding works.
    """
    if network.takes_batch:  # it may read any entry of a real batch, and these could not be padded
        return
    failures = _try_paddings(network, output_check, clip)
    if not failures:
        return
    # medvid's own error means that the network ran but returned a wrong result, which is the most specific diagnosis.
    output_error = next((error for error in failures if isinstance(error, MedvidError)), None)
    if output_error:
        raise ConfigError(str(output_error))
    diagnosis = _describe_wrong_dtype(network) or _describe_wrong_channels(network, output_check, clip)
    if diagnosis:
        raise ConfigError(diagnosis) from failures[0]
    shape = [1, clip.frames, clip.channels, *clip.size]
    cause = quote_error(failures[0])
    advice = "" if isinstance(network.network, FrameByFrame | AsVolume) else _WRAPPER_ADVICE
    raise ConfigError(
        f"Your network fails on {shape}, with any padding: {cause}. {advice}If it needs one size or length, set "
        "clip.size or clip.frames."
    ) from failures[0]


def _try_paddings(network: CustomNetwork, output_check: OutputHook, clip: ClipSpec) -> list[Exception]:
    """Set the smallest padding that works, and return []. If none works, return the error of each."""
    trial_lengths = [1] if clip.frames == 1 else [clip.frames, 1]
    failures: list[Exception] = []
    for multiples in _list_multiples(network, clip):
        network.multiples = multiples
        try:
            for frames in trial_lengths:
                batch = make_trial_batch(network, clip, frames)
                output_check.validate_and_scale(network(batch), batch)
        except Exception as error:  # libraries reject a shape with any kind of error
            # A traceback holds the activations, so only the first error keeps its own.
            failures.append(error.with_traceback(None) if failures else error)
        else:
            return []
    return failures


def _list_multiples(network: CustomNetwork, clip: ClipSpec) -> list[tuple[int, int]]:
    """List the candidates (multiple of the number of frames, multiple of height and width), smallest first."""
    is_2d = isinstance(network.network, FrameByFrame)
    length_multiples = [1] if is_2d else sorted({*MULTIPLES[:-1], clip.frames})
    # Of the multiples that lead to the same padding, only the smallest is tried.
    height, width = clip.size
    multiple_by_padding: dict[tuple[int, int], int] = {}
    for multiple in MULTIPLES:
        padding = (-height % multiple, -width % multiple)
        multiple_by_padding.setdefault(padding, multiple)
    return list(itertools.product(length_multiples, multiple_by_padding.values()))


def _describe_wrong_dtype(network: nn.Module) -> str:
    """Return advice if a network has weights that are not float32, and otherwise ""."""
    types = {weight.dtype for weight in network.parameters() if weight.is_floating_point()} - {torch.float32}
    if not types:
        return ""
    names = " and ".join(sorted(str(dtype).removeprefix("torch.") for dtype in types))
    return (
        f"Your network has weights in {names}, but medvid gives it a video in float32. Pass network.float(). To "
        "train in mixed precision, set train.precision=bf16."
    )


def _describe_wrong_channels(network: CustomNetwork, output_check: OutputHook, clip: ClipSpec) -> str:
    """Return advice if a network runs with one channel, or with those of its first convolution, and otherwise ""."""
    convolutions = (layer for layer in network.modules() if isinstance(layer, nn.Conv2d | nn.Conv3d))
    first_in_channels = next((layer.in_channels for layer in convolutions), 1)
    for channels in sorted({1, first_in_channels} - {0, clip.channels}):
        other_clip = replace(clip, channels=channels, mean=(0.0,) * channels, std=(1.0,) * channels)
        failures = _try_paddings(network, output_check, other_clip)
        has_run = not failures or any(isinstance(error, MedvidError) for error in failures)  # even with a wrong result
        if has_run:
            axis = 1 if isinstance(network.network, FrameByFrame | AsVolume) else 2
            grey_hint = f", or begin its forward with `x = x.mean({axis}, keepdim=True)`" if channels == 1 else ""
            return (
                f"Your network takes {counted(channels, 'channel')}, but medvid gives it {clip.channels} (RGB), also "
                f"for grey videos. Build it with in_channels={clip.channels}{grey_hint}."
            )
    return ""
