"""Make a plain PyTorch network keep medvid's contract: it gets padded videos, and its outputs get their names.

With one output, the network's result may also hold ``out`` or ``logits``, or be a list that begins with the answer;
that of MONAI's UNet++ ends with it.
Logits of masks at an exact fraction of the frame's size are enlarged bilinearly. Two channels for a single structure
are read as background and structure.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.formatting import counted
from medvid.own.copying import copy_module
from medvid.own.layers import MAIN_KEYS, AsVolume, FrameByFrame, unpack_result
from medvid.own.probing import find_leaves, quote_error
from medvid.own.schedules import ScheduledAttributes, decode_attributes, encode_attributes
from medvid.own.specs import get_object
from medvid.settings.parsing import quoted_setting
from medvid_core.contract import Outputs, handmade, require
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, MedvidError, few
from medvid_core.optional_methods import find_methods
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, read_signature, resolve
from medvid_core.tasks import task_of

type Network = nn.Module | ModelSpec | Callable[..., nn.Module]
"""A network as a program brings it: a module, a `ModelSpec`, or a function that builds a module for ``outputs``."""

MULTIPLES = (1, 2, 4, 8, 16, 32, 64)
"""A network that halves its input n times needs sides, or a number of frames, that are multiples of 2ⁿ."""

AUXILIARY = "auxiliary"
"""The entry of the outputs that lists, in training, what a network has returned beside its answer."""

_LAST_HEAD_FIRST = "last_head_first"
"""The buffer by which weights say that they were trained with the last head as the answer. Up to 0.9.0, none were."""

_SCHEDULED = "scheduled_attributes"
"""The entry of a ``state_dict`` that holds the `ScheduledAttributes`, if there are any."""

_WRAPPER_ADVICE = (
    "It must take a video [B,T,C,H,W]. Wrap a network for pictures in medvid.FrameByFrame, and one for [B,C,T,H,W] in "
    "medvid.AsVolume. "
)
_WANTED = "a tensor, a result that holds `out` or `logits`, or a dict with a tensor for each output"


class OwnNetwork(nn.Module):
    """The user's ``network``, called with a video whose length and sides are padded to the ``multiples`` it needs."""

    def __init__(self, network: nn.Module, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        self.network, self.multiples = network, (1, 1)
        self.tasks = {output.name: task_of(output) for output in outputs}
        self.takes_batch = list(read_signature(network.forward).parameters)[:1] == ["batch"]
        self.single_structures = {output.name for output in outputs if len(output.classes) == 1}
        self.fixed_layers = _find_fixed_layers(network)
        self.scheduled = ScheduledAttributes(network)
        self.register_state_dict_post_hook(_store_scheduled)  # type: ignore[no-untyped-call]
        self.register_load_state_dict_pre_hook(_restore_scheduled)  # type: ignore[no-untyped-call]
        self.reverses_heads = _lists_answer_last(network)
        if self.reverses_heads:
            self.register_buffer(_LAST_HEAD_FIRST, torch.tensor(1))
            self.register_load_state_dict_pre_hook(_read_order_of_heads)  # type: ignore[no-untyped-call]

    def train(self, mode: bool = True) -> Self:
        """Set the mode of all layers but those that the user has frozen and set to ``eval()``."""
        super().train(mode)
        for name, layer in self.network.named_modules():
            if name in self.fixed_layers:
                layer.training = False
        return self

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Return the outputs by name, without the padding."""
        video = batch["video"] if self.takes_batch else _pad(batch["video"], *self.multiples)
        returned = unpack_result(self.network(batch if self.takes_batch else video))
        require(returned, Tensor | Mapping | list | tuple, "Your network", _WANTED)
        found, name = dict(returned) if isinstance(returned, Mapping) else {}, next(iter(self.tasks))
        if found.keys() & self.tasks.keys() or not (heads := _list_heads(returned)):
            return found | {name: self._fit(name, found[name], video, batch) for name in self.tasks if name in found}
        if len(self.tasks) > 1:
            raise ConfigError(
                f"Your network returned one tensor, but the data offer {', '.join(self.tasks)}. Return a dict with "
                f"these keys, or choose one with the setting {quoted_setting('outputs', [name])}."
            )
        answer, *others = heads[::-1] if self.reverses_heads and isinstance(returned, list) else heads
        outputs: dict[str, Any] = {name: self._fit(name, answer, video, batch)}
        if not self.training:
            return outputs
        others = [
            self._fit(name, each, video, batch) if each.shape[:3] == answer.shape[:3] else each for each in others
        ]
        auxiliary: dict[str, Any] = {AUXILIARY: others} if others else {}
        return found | auxiliary | outputs

    def _fit(self, name: str, output: Tensor, padded: Tensor, batch: Batch) -> Tensor:
        """Cut the padding off an output, and average the frames' answers if the clip has one label."""
        task, (_, frames, _, height, width) = self.tasks[name], batch["video"].shape
        if task.belongs_to == "clip":
            if output.ndim != 3 or output.shape[1] != padded.shape[1]:
                return output
            real = batch["frame_real"][..., None]
            return (output[:, :frames] * real).sum(1) / real.sum(1).clamp(min=1)
        if task.belongs_to == "pixel" and output.ndim == 5:
            if name in self.single_structures and output.shape[2] == 2:  # the sigmoid of this is their softmax
                output = output[:, :, 1:] - output[:, :, :1]
            output = _enlarge(output, padded)
        if output.ndim == 5 and output.shape[3:] == padded.shape[3:]:
            output = output[..., :height, :width]
        if task.axes == "[B,T]" and output.ndim == 3:
            output = output.squeeze(2)
        return output[:, :frames] if output.shape[:2] == padded.shape[:2] else output


class _StagedNetwork(OwnNetwork):
    """Passes the steps on to a user's network that trains in stages."""

    def before_step(self, step: int, steps: int) -> None:
        if step == 0:  # a run that starts from trained weights begins its schedule anew
            self.scheduled.write({})
        with self.scheduled.record():
            find_methods(self.network).announce_step(step, steps)

    def after_step(self, step: int) -> None:
        with self.scheduled.record():
            find_methods(self.network).report_step(step)


def _store_scheduled(network: OwnNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    if attributes := network.scheduled.read():
        state[prefix + _SCHEDULED] = encode_attributes(attributes)


def _restore_scheduled(network: OwnNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    entry = state.pop(prefix + _SCHEDULED, None)
    network.scheduled.write({} if entry is None else decode_attributes(entry))


def copy_scheduled_attributes(network: nn.Module, duplicate: nn.Module | None) -> None:
    """Give a copy of a user's network, such as its moving average, the attributes that the steps have set."""
    if isinstance(network, OwnNetwork) and isinstance(duplicate, OwnNetwork):
        duplicate.scheduled.write(network.scheduled.read())


def _lists_answer_last(network: nn.Module) -> bool:
    """Whether a network is MONAI's UNet++ with deep supervision, which lists its heads from the shallowest on."""
    inner = network.network if isinstance(network, FrameByFrame | AsVolume) else network
    is_unet_plus_plus = getattr(inner.forward, "__module__", "") == "monai.networks.nets.basic_unetplusplus"
    return is_unet_plus_plus and bool(inner.deep_supervision)


def _read_order_of_heads(network: OwnNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Answer with the head that the weights being loaded were trained for."""
    network.reverses_heads = bool(state.setdefault(prefix + _LAST_HEAD_FIRST, torch.tensor(0)))


def describe_unclear_heads(network: nn.Module, outputs: Mapping[str, Any]) -> str:
    """Ask which head is the answer, if a later one of a list is computed by more layers than the first; else empty.

    The ``outputs`` are those of training mode, with their graph.
    """
    if not isinstance(network, OwnNetwork) or AUXILIARY not in outputs or outputs.keys() & MAIN_KEYS:
        return ""
    answer = outputs[next(iter(network.tasks))]
    heads = [head for head in outputs[AUXILIARY] if head.shape == answer.shape]
    if all(len(find_leaves(head)) <= len(find_leaves(answer)) for head in heads):
        return ""
    return (
        "Your network returns several heads, and a later one is computed by more of its layers than the first, so "
        "medvid cannot tell which is the answer. Return a dict that has the answer under 'out', such as "
        "{'out': heads[-1], 'aux': heads[0]}. For a library's network, a forward hook can return that dict."
    )


def _find_fixed_layers(network: nn.Module) -> set[str]:
    """Return the layers that were set to ``eval()`` on purpose: those of frozen parts, and single ones.

    The mode alone does not tell, since libraries hand out whole pretrained networks in it. A trained convolution in
    that mode shows that the layers beside it were taken from such a network.
    """
    fixed: set[nn.Module] = set()
    for part in network.modules():
        if part.training:
            single = [child for child in part.children() if not child.training and not list(child.children())]
            if not any(weight.requires_grad and weight.ndim > 1 for layer in single for weight in layer.parameters()):
                fixed.update(single)
        elif (weights := list(part.parameters())) and not any(weight.requires_grad for weight in weights):
            fixed.update(part.modules())
    return {name for name, layer in network.named_modules() if layer in fixed and not layer.training}


def _list_heads(returned: Any) -> list[Tensor]:
    """Return the tensors of a result, with the answer first; none if it does not say which one that is."""
    if isinstance(returned, Tensor):  # deep supervision may stack its heads as [B,T,heads,K,H,W]
        return list(returned.unbind(2)) if returned.ndim == 6 else [returned]
    if isinstance(returned, Mapping):
        main = next((key for key in MAIN_KEYS if key in returned), None)
        returned = [returned[main], *(each for key, each in returned.items() if key != main)] if main else []
    return [each for each in returned if isinstance(each, Tensor)]


def _enlarge(logits: Tensor, video: Tensor) -> Tensor:
    """Bring logits to the video's size if their sides are an exact fraction of it, such as SegFormer's quarter."""
    (height, width), size = logits.shape[3:], video.shape[3:]
    factor = size[0] // height
    if factor < 2 or height == 1 or (factor * height, factor * width) != size:
        return logits
    return F.interpolate(logits.flatten(0, 1), size, mode="bilinear").reshape(*logits.shape[:3], *size)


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
    network = copy_module(given) if isinstance(given, nn.Module) else _call_builder(given, clip, outputs)
    adapted = (_StagedNetwork if find_methods(network).has_stages else OwnNetwork)(network, outputs)
    with set_to_evaluation(adapted), torch.no_grad():
        _choose_padding(adapted, Outputs(name, outputs), clip)
        if adapted.takes_batch and _list_lazy_weights(network):
            with suppress(KeyError):  # a blank batch may lack an entry that the network reads
                adapted(make_trial_batch(adapted, clip, clip.frames))
    refuse_lazy_layers(network, "network")
    return adapted


def _call_builder(build: Callable[..., Any], clip: ClipSpec, *arguments: Any) -> nn.Module:
    signature = read_signature(build)
    named = {"clip": clip} if "clip" in signature.parameters else {}
    arguments = arguments if signature.parameters else ()
    try:
        signature.bind(*arguments, **named)
    except TypeError as error:
        wanted = "outputs" if len(arguments) == 1 else "config, outputs"
        raise ConfigError(f"The function that builds your network must take ({wanted}): {error}.") from None
    network: nn.Module = require(build(*arguments, **named), nn.Module, "Your function", "a torch.nn.Module")
    return copy_module(network)  # it may hold a module of the program, which would carry one fold into the next


def _list_lazy_weights(module: nn.Module) -> list[str]:
    return [name for name, weight in module.named_parameters() if nn.parameter.is_lazy(weight)]


def refuse_lazy_layers(module: nn.Module, kind: str) -> None:
    """Raise a ConfigError if a network or loss has lazy layers that have not found their size."""
    if lazy := _list_lazy_weights(module):
        raise ConfigError(
            f"medvid cannot find the size of the lazy {few(lazy)} in your {kind}. Call the {kind} once before you "
            "pass it, or state the size, as in nn.Linear(64, 2)."
        )


@contextmanager
def set_to_evaluation(network: nn.Module, keeps_dropout: bool = False) -> Iterator[None]:
    """Put a network into evaluation mode, or see `set_to_prediction`; afterwards, each layer has its own mode again."""
    with ExitStack() as stack:
        for module in network.modules():
            stack.callback(setattr, module, "training", module.training)
        if keeps_dropout:
            set_to_prediction(network)
        else:
            network.eval()
        yield


def find_active_dropout(network: nn.Module) -> list[nn.Module]:
    """Return the layers that a user has switched on, one by one, in a network that is in evaluation mode.

    These are the layers without weights or statistics, and those of attention and recurrence, which hold their dropout.
    """
    if network.training:
        return []
    layers = [layer for parent in network.modules() if not parent.training for layer in parent.children()]
    return [
        layer
        for layer in layers
        if layer.training and (isinstance(layer, nn.MultiheadAttention | nn.RNNBase) or not layer.state_dict())
    ]


def set_to_prediction(network: nn.Module) -> None:
    """Put a network into evaluation mode, except for the layers of `find_active_dropout`."""
    dropout = find_active_dropout(network)
    network.eval()
    for layer in dropout:
        layer.train()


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
    if not (failures := _try_paddings(network, outputs, clip)):
        return
    if wrong := next((error for error in failures if isinstance(error, MedvidError)), None):
        raise ConfigError(str(wrong))
    if cause := _describe_other_type(network) or _describe_other_channels(network, outputs, clip):
        raise ConfigError(cause) from failures[0]
    shape, cause = [1, clip.frames, clip.channels, *clip.size], quote_error(failures[0])
    advice = "" if isinstance(network.network, FrameByFrame | AsVolume) else _WRAPPER_ADVICE
    raise ConfigError(
        f"Your network fails on {shape}, with any padding: {cause}. {advice}If it needs one size or length, set "
        "clip.size or clip.frames."
    ) from failures[0]


def _try_paddings(network: OwnNetwork, outputs: Outputs, clip: ClipSpec) -> list[Exception]:
    """Leave the network with the least padding that works. If none does, return the error of each."""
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
            return []
    return failures


def _describe_other_type(network: nn.Module) -> str:
    """Say what to change if a network has weights that are not float32; empty if it has none."""
    types = {weight.dtype for weight in network.parameters() if weight.is_floating_point()} - {torch.float32}
    if not types:
        return ""
    names = " and ".join(sorted(str(dtype).removeprefix("torch.") for dtype in types))
    return (
        f"Your network has weights in {names}, but medvid gives it a video in float32. Pass network.float(). To "
        "train in mixed precision, set train.precision=bf16."
    )


def _describe_other_channels(network: OwnNetwork, outputs: Outputs, clip: ClipSpec) -> str:
    """Say what to change if a network runs on grey frames, or on what its first convolution takes; else empty."""
    convolutions = (layer for layer in network.modules() if isinstance(layer, nn.Conv2d | nn.Conv3d))
    for channels in sorted({1, next((layer.in_channels for layer in convolutions), 1)} - {0, clip.channels}):
        other = replace(clip, channels=channels, mean=(0.0,) * channels, std=(1.0,) * channels)
        failures = _try_paddings(network, outputs, other)
        if not failures or any(isinstance(error, MedvidError) for error in failures):  # only its result is wrong
            axis = 1 if isinstance(network.network, FrameByFrame | AsVolume) else 2
            grey = f", or begin its forward with `x = x.mean({axis}, keepdim=True)`" if channels == 1 else ""
            return (
                f"Your network takes {counted(channels, 'channel')}, but medvid gives it {clip.channels} (RGB), also "
                f"for grey videos. Build it with in_channels={clip.channels}{grey}."
            )
    return ""
