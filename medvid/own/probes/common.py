"""What the probes of networks, losses and metrics share. Stored fingerprints depend on every value here."""

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from medvid.own.sketches import draw_noise
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks import find_mask_output

_TOTAL_STEPS = 10_000
_PROBE_STEPS = (0, 30, 300, 3000, _TOTAL_STEPS - 1)
"""Code with a ``before_step`` is probed at these steps of an imaginary run. Any usual warm-up includes one of them."""

SCORED_CLIP = ClipSpec(frames=4, size=(32, 32))
"""The clip shape on which losses and metrics are probed."""

NUM_TRAINING_CLIPS = 2
"""The batch size with which a network is run in training mode."""


class ClipOutputs(NamedTuple):
    """The shape of a clip, and a network's outputs by name for a batch of such clips."""

    clip: ClipSpec
    outputs: dict[str, Any]


def announce_steps(*listeners: object) -> Iterator[int]:
    """Yield each probe step after calling ``before_step`` of these networks or losses, or one step if none has it.

    ``after_step`` is never called, since it may log or save files.
    """
    hooks = [find_optional_methods(listener) for listener in listeners]
    depends_on_step = any(methods.before_step for methods in hooks)
    steps = _PROBE_STEPS if depends_on_step else _PROBE_STEPS[:1]
    for step in steps:
        for methods in hooks:
            methods.call_before_step(step, _TOTAL_STEPS)
        yield step


@torch.no_grad()
def fill_with_noise(tensors: Mapping[str, Any]) -> None:
    """Fill weights with noise that lets a signal pass: matrices keep its variance; scales and variances are near 1."""
    for name, tensor in tensors.items():
        if not isinstance(tensor, Tensor) or not tensor.is_floating_point() or not tensor.numel():
            continue
        noise = draw_noise(strip_compiled(name), tensor.shape)
        if tensor.ndim > 1:
            tensor.copy_(noise * math.sqrt(1.5 / tensor[0].numel()))
        elif name.endswith(("bias", "mean")):
            tensor.copy_(0.2 * noise)
        else:
            tensor.copy_(1 + 0.1 * noise)


def count_scored_clips(outputs: tuple[OutputSpec, ...]) -> int:
    """Return how many clips are needed to cover every class and reveal a threshold. For masks, a few are enough."""
    return 3 if find_mask_output(outputs) else max(64, *(2 * len(output.classes) for output in outputs))


def strip_compiled(name: str) -> str:
    """Return the name that a weight has without ``torch.compile``."""
    return name.replace("_orig_mod.", "")


def format_clip_shape(clip: ClipSpec) -> str:
    """Return frames, height and width as in ``8x64x64``."""
    return "x".join(map(str, (clip.frames, *clip.size)))


def name_float_tensors(outputs: Mapping[str, Any]) -> Iterator[tuple[str, Tensor]]:
    """Yield the float tensors in outputs that may be nested, with names such as ``mask 0`` and ``auxiliary 1``."""
    for name, value in outputs.items():
        for index, leaf in enumerate(tree_leaves(value)):
            if isinstance(leaf, Tensor) and leaf.is_floating_point():
                yield f"{name} {index}", leaf
