"""Adapt a user's plain PyTorch network to medvid's model interface.

A medvid model takes a batch (a dict) and returns a dict with one tensor per output. A user's network usually takes only
the video, [B,T,C,H,W]. `build_network`, which the registry calls for a custom model, copies the network, wraps it in
`CustomNetwork`, and finds by trial how much the video must be padded. The wrapper accepts these results:

    the network returns                     interpretation
    a dict with the names of the outputs    one tensor per output; required if there are several outputs
    a tensor                                the only output
    a result with ``out`` or ``logits``     that entry is the output, and other tensors are auxiliary heads
    a list or tuple                         the first element is the output (for MONAI's UNet++, the last)
    a tensor [B,T,heads,K,H,W]              the first head is the output

Auxiliary heads, such as those of deep supervision, are returned only in training mode, under the key `AUXILIARY`.

Mask logits whose size is an exact fraction of the frame's size are upsampled bilinearly. Two channels for a single
structure are interpreted as background and foreground.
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
from medvid.own.specs import get_registered_object
from medvid.settings.parsing import quote_setting
from medvid_core.contract import OutputHook, require_type, wrap_user_batch
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, MedvidError, join_truncated
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, read_signature, resolve
from medvid_core.tasks import task_of

type Network = nn.Module | ModelSpec | Callable[..., nn.Module]
"""A network as a user passes it: a module, a `ModelSpec`, or a function that builds a module for ``outputs``."""

MULTIPLES = (1, 2, 4, 8, 16, 32, 64)
"""A network that halves its input n times needs sides, or a number of frames, that are multiples of 2ⁿ."""

AUXILIARY = "auxiliary"
"""The key of the outputs that lists, in training, the heads that a network returned beside its main prediction."""

_LAST_HEAD_FIRST = "last_head_first"
"""A buffer that marks weights whose last head was trained as the main one. Files up to 0.9.0 never have it."""

_SCHEDULED = "scheduled_attributes"
"""The entry of a ``state_dict`` that holds the `ScheduledAttributes`, if there are any."""

_WRAPPER_ADVICE = (
    "It must take a video [B,T,C,H,W]. Wrap a network for images in medvid.FrameByFrame, and one for [B,C,T,H,W] in "
    "medvid.AsVolume. "
)
_EXPECTED_RESULT = "a tensor, a result that holds `out` or `logits`, or a dict with a tensor for each output"


class CustomNetwork(nn.Module):
    """Wraps the user's network: pads the video, and returns the outputs by name with the padding removed.

    Attributes:
        network: the user's network.
        multiples: the number of frames is padded to a multiple of the first value, height and width to one of the
            second. `_choose_padding` sets them.
        tasks: the task of each output, by the output's name.
        takes_batch: whether the first argument of the network's ``forward`` is called ``batch``. It then gets the
            whole batch without padding, instead of the video.
        single_structures: the names of the outputs that have a single class, such as a binary mask.
        fixed_layers: the names of the layers that stay in evaluation mode during training.
        scheduled: the attributes that the network's ``before_step`` and ``after_step`` set; see ``schedules.py``.
        reverses_heads: whether the network lists its main head last.
    """

    def __init__(self, network: nn.Module, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        self.network = network
        self.multiples = (1, 1)
        self.tasks = {output.name: task_of(output) for output in outputs}
        self.takes_batch = list(read_signature(network.forward).parameters)[:1] == ["batch"]
        self.single_structures = {output.name for output in outputs if len(output.classes) == 1}
        self.fixed_layers = _find_fixed_layers(network)
        self.scheduled = ScheduledAttributes(network)
        self.register_state_dict_post_hook(_store_scheduled)  # type: ignore[no-untyped-call]
        self.register_load_state_dict_pre_hook(_restore_scheduled)  # type: ignore[no-untyped-call]
        self.reverses_heads = _has_main_head_last(network)
        if self.reverses_heads:
            self.register_buffer(_LAST_HEAD_FIRST, torch.tensor(1))
            self.register_load_state_dict_pre_hook(_restore_head_order)  # type: ignore[no-untyped-call]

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
        result = unpack_result(self.network(batch if self.takes_batch else video))
        require_type(result, Tensor | Mapping | list | tuple, "Your network", _EXPECTED_RESULT)
        named_outputs = dict(result) if isinstance(result, Mapping) else {}
        has_output_names = bool(named_outputs.keys() & self.tasks.keys())
        heads = [] if has_output_names else _list_heads(result)
        if not heads:
            # The network names its outputs itself. A missing output is reported later, by `OutputHook`.
            return named_outputs | {
                name: self._crop_output(name, named_outputs[name], video, batch)
                for name in self.tasks
                if name in named_outputs
            }
        if self.reverses_heads and isinstance(result, list):
            heads = heads[::-1]
        head_outputs = self._name_heads(heads, video, batch)
        return named_outputs | head_outputs if self.training else head_outputs

    def _name_heads(self, heads: list[Tensor], padded: Tensor, batch: Batch) -> dict[str, Any]:
        """Return the first head as the only output, without padding. In training, the others are under `AUXILIARY`."""
        name = next(iter(self.tasks))
        if len(self.tasks) > 1:
            raise ConfigError(
                f"Your network returned one tensor, but the data offer {', '.join(self.tasks)}. Return a dict with "
                f"these keys, or choose one with the setting {quote_setting('outputs', [name])}."
            )
        main_head, *auxiliary_heads = heads
        outputs: dict[str, Any] = {name: self._crop_output(name, main_head, padded, batch)}
        if not self.training:
            return outputs
        # A head with other frames or classes than the main one is no prediction of this output, and is left as it is.
        auxiliary_heads = [
            self._crop_output(name, head, padded, batch) if head.shape[:3] == main_head.shape[:3] else head
            for head in auxiliary_heads
        ]
        auxiliary: dict[str, Any] = {AUXILIARY: auxiliary_heads} if auxiliary_heads else {}
        return auxiliary | outputs

    def _crop_output(self, name: str, output: Tensor, padded: Tensor, batch: Batch) -> Tensor:
        """Remove the padding from an output. One of an unexpected shape is passed on, for `OutputHook` to report."""
        task = self.tasks[name]
        _, frames, _, height, width = batch["video"].shape
        if task.belongs_to == "clip":
            is_per_frame = output.ndim == 3 and output.shape[1] == padded.shape[1]  # [B,T,K]
            return _average_real_frames(output[:, :frames], batch["frame_real"]) if is_per_frame else output
        has_image_axes = output.ndim == 5  # [B,T,K,H,W]
        if task.belongs_to == "pixel" and has_image_axes:
            if name in self.single_structures and output.shape[2] == 2:
                # Reduce background and foreground to one logit: the sigmoid of their difference equals their softmax.
                output = output[:, :, 1:] - output[:, :, :1]
            output = _upsample_logits(output, padded)
        if has_image_axes and output.shape[3:] == padded.shape[3:]:
            output = output[..., :height, :width]
        if task.axes == "[B,T]" and output.ndim == 3:  # one number per frame, returned as [B,T,1]
            output = output.squeeze(2)
        has_padded_length = output.shape[:2] == padded.shape[:2]
        return output[:, :frames] if has_padded_length else output


class _StagedNetwork(CustomNetwork):
    """Forwards ``before_step`` and ``after_step`` to a user's network that trains in phases."""

    def before_step(self, step: int, steps: int) -> None:
        if step == 0:  # a run that starts from trained weights begins its schedule anew
            self.scheduled.write({})
        with self.scheduled.record():
            find_optional_methods(self.network).call_before_step(step, steps)

    def after_step(self, step: int) -> None:
        with self.scheduled.record():
            find_optional_methods(self.network).call_after_step(step)


# The wrapper's stored state, heads and shapes.


def _store_scheduled(network: CustomNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """State-dict hook that adds the scheduled attributes as an entry."""
    if attributes := network.scheduled.read():
        state[prefix + _SCHEDULED] = encode_attributes(attributes)


def _restore_scheduled(network: CustomNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """State-dict hook that sets the scheduled attributes, and removes their entry before PyTorch checks the keys."""
    entry = state.pop(prefix + _SCHEDULED, None)
    network.scheduled.write({} if entry is None else decode_attributes(entry))


def copy_scheduled_attributes(network: nn.Module, duplicate: nn.Module | None) -> None:
    """Copy the attributes that ``before_step`` and ``after_step`` set to a network's copy, such as its EMA."""
    if isinstance(network, CustomNetwork) and isinstance(duplicate, CustomNetwork):
        duplicate.scheduled.write(network.scheduled.read())


def _has_main_head_last(network: nn.Module) -> bool:
    """Return whether a network is MONAI's UNet++ with deep supervision, which lists its shallowest head first."""
    inner = network.network if isinstance(network, FrameByFrame | AsVolume) else network
    is_unet_plus_plus = getattr(inner.forward, "__module__", "") == "monai.networks.nets.basic_unetplusplus"
    return is_unet_plus_plus and bool(inner.deep_supervision)


def _restore_head_order(network: CustomNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Use as the main head the one for which the weights being loaded were trained."""
    network.reverses_heads = bool(state.setdefault(prefix + _LAST_HEAD_FIRST, torch.tensor(0)))


def describe_unclear_heads(network: nn.Module, outputs: Mapping[str, Any]) -> str:
    """Return a message if the main head is ambiguous, because a later head depends on more parameters than the first.

    Otherwise return "". The ``outputs`` are those of training mode, with their autograd graph.
    """
    if not isinstance(network, CustomNetwork) or AUXILIARY not in outputs or outputs.keys() & MAIN_KEYS:
        return ""
    main_head = outputs[next(iter(network.tasks))]
    heads = [head for head in outputs[AUXILIARY] if head.shape == main_head.shape]
    if all(len(find_leaves(head)) <= len(find_leaves(main_head)) for head in heads):
        return ""
    return (
        "Your network returns several heads, and a later one is computed by more of its layers than the first, so "
        "medvid cannot tell which is the prediction. Return a dict that has the prediction under 'out', such as "
        "{'out': heads[-1], 'aux': heads[0]}. For a library's network, a forward hook can return that dict."
    )


def _find_fixed_layers(network: nn.Module) -> set[str]:
    """Return the names of the layers that were set to ``eval()`` on purpose: frozen modules, and single leaf layers.

    The mode alone is not enough, since libraries return whole pretrained networks in evaluation mode. A trainable
    convolution in that mode shows that its sibling layers were taken from such a network.
    """
    fixed: set[nn.Module] = set()
    for module in network.modules():
        if module.training:
            # A module in training mode: its leaf layers in eval() were set one by one, such as a frozen BatchNorm.
            eval_leaves = [child for child in module.children() if not child.training and not list(child.children())]
            weights = [weight for layer in eval_leaves for weight in layer.parameters()]
            if not any(weight.requires_grad and weight.ndim > 1 for weight in weights):
                fixed.update(eval_leaves)
        else:
            # A module in eval(): it counts, with all its layers, only if all its weights are frozen.
            weights = list(module.parameters())
            if weights and not any(weight.requires_grad for weight in weights):
                fixed.update(module.modules())
    return {name for name, layer in network.named_modules() if layer in fixed and not layer.training}


def _list_heads(result: Any) -> list[Tensor]:
    """Return the tensors of a result, with the main prediction first. The list is empty if none is marked as such."""
    if isinstance(result, Tensor):  # deep supervision may stack its heads as [B,T,heads,K,H,W]
        return list(result.unbind(2)) if result.ndim == 6 else [result]
    if isinstance(result, Mapping):
        main_key = next((key for key in MAIN_KEYS if key in result), None)
        if main_key is None:
            return []
        result = [result[main_key], *(value for key, value in result.items() if key != main_key)]
    return [value for value in result if isinstance(value, Tensor)]


def _average_real_frames(predictions: Tensor, is_real_frame: Tensor) -> Tensor:
    """Average predictions [B,T,K] over time, without the frames that only fill up a short clip."""
    real = is_real_frame[..., None]
    return (predictions * real).sum(1) / real.sum(1).clamp(min=1)


def _upsample_logits(logits: Tensor, video: Tensor) -> Tensor:
    """Upsample logits to the video's size if their sides are an exact fraction of it, such as SegFormer's quarter."""
    height, width = logits.shape[3:]
    size = video.shape[3:]
    factor = size[0] // height
    if factor < 2 or height == 1 or (factor * height, factor * width) != size:
        return logits
    return F.interpolate(logits.flatten(0, 1), size, mode="bilinear").reshape(*logits.shape[:3], *size)


def _pad(video: Tensor, length_multiple: int, side_multiple: int) -> Tensor:
    """Pad a normalised video: in time with its last frame, and below and to the right with 0, the mean colour."""
    _, frames, _, height, width = video.shape
    if missing := -frames % length_multiple:
        video = torch.cat([video, video[:, -1:].expand(-1, missing, -1, -1, -1)], 1)
    return F.pad(video, (0, -width % side_multiple, 0, -height % side_multiple)) if side_multiple > 1 else video


# Building the wrapper.


def build_network(name: str, config: Any, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> nn.Module:
    """Build the registered custom network with this name; see `ModelSpec.build`. The user's module is copied."""
    user_model = get_registered_object("model", name)
    if isinstance(user_model, ModelSpec):
        build = user_model.build if callable(user_model.build) else resolve(user_model.build)
        return _call_builder(build, clip, config, outputs)
    network = copy_module(user_model) if isinstance(user_model, nn.Module) else _call_builder(user_model, clip, outputs)
    wrapper_class = _StagedNetwork if find_optional_methods(network).has_step_hooks else CustomNetwork
    wrapped = wrapper_class(network, outputs)
    with set_to_evaluation(wrapped), torch.no_grad():
        # The trial runs of `_choose_padding` also initialise lazy layers. It skips a network that takes the batch,
        # so such a network is run here.
        _choose_padding(wrapped, OutputHook(name, outputs), clip)
        if wrapped.takes_batch and _list_lazy_weights(network):
            with suppress(KeyError):  # a blank batch may lack an entry that the network reads
                wrapped(make_trial_batch(wrapped, clip, clip.frames))
    reject_lazy_layers(network, "network")
    return wrapped


def _call_builder(build: Callable[..., Any], clip: ClipSpec, *arguments: Any) -> nn.Module:
    """Call the user's function that builds a network. It gets ``clip`` only if it has an argument of that name."""
    signature = read_signature(build)
    keyword_arguments = {"clip": clip} if "clip" in signature.parameters else {}
    arguments = arguments if signature.parameters else ()
    try:
        signature.bind(*arguments, **keyword_arguments)
    except TypeError as error:
        expected_arguments = "outputs" if len(arguments) == 1 else "config, outputs"
        raise ConfigError(f"The function that builds your network must take ({expected_arguments}): {error}.") from None
    network: nn.Module = require_type(
        build(*arguments, **keyword_arguments), nn.Module, "Your function", "a torch.nn.Module"
    )
    # The function may have used an existing module, such as a global encoder. Without a copy, training would change
    # that module, and the next fold would start from the trained weights.
    return copy_module(network)


def _list_lazy_weights(module: nn.Module) -> list[str]:
    return [name for name, weight in module.named_parameters() if nn.parameter.is_lazy(weight)]


def reject_lazy_layers(module: nn.Module, kind: str) -> None:
    """Raise a `ConfigError` if a network or loss has lazy layers that are still uninitialised."""
    if lazy_names := _list_lazy_weights(module):
        raise ConfigError(
            f"medvid cannot find the size of the lazy {join_truncated(lazy_names)} in your {kind}. "
            f"Call the {kind} once before you pass it, or state the size, as in nn.Linear(64, 2)."
        )


# Evaluation mode.


@contextmanager
def set_to_evaluation(network: nn.Module, keeps_dropout: bool = False) -> Iterator[None]:
    """Context manager for evaluation mode, which restores each layer's mode. See `set_to_prediction` for dropout."""
    with ExitStack() as stack:
        for module in network.modules():
            stack.callback(setattr, module, "training", module.training)
        if keeps_dropout:
            set_to_prediction(network)
        else:
            network.eval()
        yield


def find_active_dropout(network: nn.Module) -> list[nn.Module]:
    """Return the layers that a user set to training mode within an evaluating network, as for Monte Carlo dropout.

    Only layers without weights or statistics count, and attention and recurrent layers, which have built-in dropout.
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


# Finding the padding by trial.


def make_trial_batch(network: nn.Module, clip: ClipSpec, frames: int) -> Any:
    """Return a batch of one blank clip on a network's device."""
    device = next((parameter.device for parameter in network.parameters()), None)
    return wrap_user_batch({"video": torch.zeros(1, frames, clip.channels, *clip.size, device=device)})


def _choose_padding(network: CustomNetwork, outputs: OutputHook, clip: ClipSpec) -> None:
    """Set the smallest padding with which the network returns the right shapes, for a clip and for a single frame.

    Raises:
        ConfigError: no padding works.
    """
    if network.takes_batch:  # it may read any entry of a real batch, and these could not be padded
        return
    failures = _try_paddings(network, outputs, clip)
    if not failures:
        return
    # medvid's own error means that the network ran but returned a wrong result, which is the most specific diagnosis.
    output_error = next((error for error in failures if isinstance(error, MedvidError)), None)
    if output_error:
        raise ConfigError(str(output_error))
    diagnosis = _describe_wrong_dtype(network) or _describe_wrong_channels(network, outputs, clip)
    if diagnosis:
        raise ConfigError(diagnosis) from failures[0]
    shape = [1, clip.frames, clip.channels, *clip.size]
    cause = quote_error(failures[0])
    advice = "" if isinstance(network.network, FrameByFrame | AsVolume) else _WRAPPER_ADVICE
    raise ConfigError(
        f"Your network fails on {shape}, with any padding: {cause}. {advice}If it needs one size or length, set "
        "clip.size or clip.frames."
    ) from failures[0]


def _try_paddings(network: CustomNetwork, outputs: OutputHook, clip: ClipSpec) -> list[Exception]:
    """Set the smallest padding that works, and return []. If none works, return the error of each."""
    is_2d = isinstance(network.network, FrameByFrame)
    length_multiples = [1] if is_2d else sorted({*MULTIPLES[:-1], clip.frames})
    # Of the multiples that lead to the same padding, only the smallest is tried.
    height, width = clip.size
    multiple_by_padding = {(-height % multiple, -width % multiple): multiple for multiple in reversed(MULTIPLES)}
    side_multiples = sorted(multiple_by_padding.values())
    failures: list[Exception] = []
    for multiples in itertools.product(length_multiples, side_multiples):
        network.multiples = multiples
        try:
            for frames in dict.fromkeys((clip.frames, 1)):
                batch = make_trial_batch(network, clip, frames)
                outputs.validate_and_scale(network(batch), batch)
        except Exception as error:  # libraries reject a shape with any kind of error
            failures.append(error.with_traceback(None) if failures else error)  # a traceback holds the activations
        else:
            return []
    return failures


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


def _describe_wrong_channels(network: CustomNetwork, outputs: OutputHook, clip: ClipSpec) -> str:
    """Return advice if a network runs with one channel, or with those of its first convolution, and otherwise ""."""
    convolutions = (layer for layer in network.modules() if isinstance(layer, nn.Conv2d | nn.Conv3d))
    first_in_channels = next((layer.in_channels for layer in convolutions), 1)
    for channels in sorted({1, first_in_channels} - {0, clip.channels}):
        other_clip = replace(clip, channels=channels, mean=(0.0,) * channels, std=(1.0,) * channels)
        failures = _try_paddings(network, outputs, other_clip)
        has_run = not failures or any(isinstance(error, MedvidError) for error in failures)  # even with a wrong result
        if has_run:
            axis = 1 if isinstance(network.network, FrameByFrame | AsVolume) else 2
            grey_hint = f", or begin its forward with `x = x.mean({axis}, keepdim=True)`" if channels == 1 else ""
            return (
                f"Your network takes {counted(channels, 'channel')}, but medvid gives it {clip.channels} (RGB), also "
                f"for grey videos. Build it with in_channels={clip.channels}{grey_hint}."
            )
    return ""
