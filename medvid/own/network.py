"""Make a plain PyTorch network keep medvid's contract: it gets padded videos, and its outputs get their names."""

from __future__ import annotations

import copy
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.own.layers import FrameByFrame
from medvid.own.specs import get_object
from medvid_core.contract import Outputs, handmade, require
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, resolve
from medvid_core.tasks import task_of

Network: TypeAlias = nn.Module | ModelSpec | Callable[..., nn.Module]
"""A network as a program brings it: a module, a `ModelSpec`, or a function that builds a module for ``outputs``."""

MULTIPLES = (1, 2, 4, 8, 16, 32, 64)
"""A network that halves its input n times needs sides, or a number of frames, that are multiples of 2ⁿ."""

_ADVICE = (
    "It must take a video [B,T,C,H,W]. Wrap a network for pictures in medvid.FrameByFrame, and one for [B,C,T,H,W] in "
    "medvid.AsVolume. If it needs one size or length, set clip.size or clip.frames."
)


class OwnNetwork(nn.Module):
    """The user's ``network``, called with a video whose length and sides are padded to the ``multiples`` it needs."""

    def __init__(self, network: nn.Module, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        self.network, self.multiples = network, (1, 1)
        self.tasks = {output.name: task_of(output) for output in outputs}
        self.takes_batch = list(inspect.signature(network.forward).parameters)[:1] == ["batch"]

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Return the outputs by name, without the padding."""
        video = batch["video"] if self.takes_batch else _pad(batch["video"], *self.multiples)
        returned = self.network(batch if self.takes_batch else video)
        if isinstance(returned, Tensor) and len(self.tasks) > 1:
            raise ConfigError(
                f"Your network returned one tensor, but the data offer {', '.join(self.tasks)}. Return a dict with "
                f"these keys, or choose one with the setting outputs=[{next(iter(self.tasks))}]."
            )
        require(returned, Tensor | Mapping, "Your network", "a tensor, or a dict with a tensor for each output")
        found = dict.fromkeys(self.tasks, returned) if isinstance(returned, Tensor) else dict(returned)
        return found | {name: self._fit(name, found[name], video, batch) for name in self.tasks if name in found}

    def _fit(self, name: str, output: Tensor, padded: Tensor, batch: Batch) -> Tensor:
        """Cut the padding off an output, and average the frames' answers if the clip has one label."""
        task, (_, frames, _, height, width) = self.tasks[name], batch["video"].shape
        if task.belongs_to == "clip":
            if output.ndim != 3 or output.shape[1] != padded.shape[1]:
                return output
            real = batch["frame_real"][..., None]
            return (output[:, :frames] * real).sum(1) / real.sum(1).clamp(min=1)
        if output.ndim == 5 and output.shape[3:] == padded.shape[3:]:
            output = output[..., :height, :width]
        if task.axes == "[B,T]" and output.ndim == 3:
            output = output.squeeze(2)
        return output[:, :frames] if output.shape[:2] == padded.shape[:2] else output


def _pad(video: Tensor, of_length: int, of_sides: int) -> Tensor:
    """Repeat the last frame, and add the mean colour below and to the right."""
    _, frames, _, height, width = video.shape
    if missing := -frames % of_length:
        video = torch.cat([video, video[:, -1:].expand(-1, missing, -1, -1, -1)], 1)
    return F.pad(video, (0, -width % of_sides, 0, -height % of_sides)) if of_sides > 1 else video


def build_network(name: str, config: Any, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> nn.Module:
    """Build the brought network with this name; see `ModelSpec.build`. A module is copied, and stays as it is."""
    given = get_object("model", name)
    if isinstance(given, ModelSpec):
        return _call_builder(given.build if callable(given.build) else resolve(given.build), clip, config, outputs)
    network = _copy_network(given) if isinstance(given, nn.Module) else _call_builder(given, clip, outputs)
    adapted = OwnNetwork(network, outputs)
    with set_to_evaluation(adapted), torch.no_grad():
        _choose_padding(adapted, Outputs(name, outputs), clip)
    return adapted


def _call_builder(build: Callable[..., Any], clip: ClipSpec, *arguments: Any) -> nn.Module:
    signature = inspect.signature(build)
    named = {"clip": clip} if "clip" in signature.parameters else {}
    arguments = arguments if signature.parameters else ()
    try:
        signature.bind(*arguments, **named)
    except TypeError as error:
        wanted = "outputs" if len(arguments) == 1 else "config, outputs"
        raise ConfigError(f"The function that builds your network must take ({wanted}): {error}.") from None
    network: nn.Module = require(build(*arguments, **named), nn.Module, "Your function", "a torch.nn.Module")
    return _copy_network(network)  # it may hold a module of the program, which would carry one fold into the next


def _copy_network(network: nn.Module) -> nn.Module:
    """Return a copy, also of a network that keeps computed weights, as ``weight_norm`` does."""
    values = (value for module in network.modules() for value in vars(module).values())
    computed = {id(each): each.detach().clone() for each in values if torch.is_tensor(each) and not each.is_leaf}
    return copy.deepcopy(network, computed)


@contextmanager
def set_to_evaluation(network: nn.Module) -> Iterator[None]:
    """Keep trial runs from changing a network's statistics; afterwards, each layer has its own mode again."""
    with ExitStack() as stack:
        for module in network.modules():
            stack.callback(setattr, module, "training", module.training)
        network.eval()
        yield


def make_trial_batch(network: nn.Module, clip: ClipSpec, frames: int) -> Any:
    """Return a batch of one blank clip on a network's device."""
    device = next((parameter.device for parameter in network.parameters()), None)
    return handmade({"video": torch.zeros(1, frames, clip.channels, *clip.size, device=device)})


def _choose_padding(network: OwnNetwork, outputs: Outputs, clip: ClipSpec) -> None:
    """Set the least padding with which the network answers in the right shape, for a clip and for a single frame.

    Raises:
        ConfigError: there is none.
    """
    if network.takes_batch:  # it may read any entry of a real batch, and these could not be padded
        return
    lengths = (1,) if isinstance(network.network, FrameByFrame) else sorted({*MULTIPLES[:-1], clip.frames})
    sides = {(-clip.size[0] % each, -clip.size[1] % each): each for each in reversed(MULTIPLES)}
    failures: list[Exception] = []
    for multiples in itertools.product(lengths, sorted(sides.values())):
        network.multiples = multiples
        try:
            for frames in dict.fromkeys((clip.frames, 1)):
                batch = make_trial_batch(network, clip, frames)
                outputs.read(network(batch), batch)
        except Exception as error:  # libraries refuse a shape with any kind of error
            failures.append(error.with_traceback(None) if failures else error)  # a traceback holds the activations
        else:
            return
    if wrong := next((error for error in failures if isinstance(error, MedvidError)), None):
        raise ConfigError(str(wrong))
    shape, cause = [1, clip.frames, clip.channels, *clip.size], str(failures[0]).strip().partition("\n")[0].rstrip(".")
    raise ConfigError(f"Your network fails on {shape}, with any padding: {cause}. {_ADVICE}") from failures[0]
