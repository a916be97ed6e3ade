"""The wrapper that makes a user's plain PyTorch network a medvid model.

A medvid model takes a batch (a dict) and returns a dict with one tensor per output. A user's network usually takes only
the video, [B,T,C,H,W]. `CustomNetwork` pads the video, calls the network, and accepts these results:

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

from collections.abc import Mapping
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.own.layers import MAIN_KEYS, AsVolume, FrameByFrame, unpack_result
from medvid.own.network.modes import find_fixed_layers
from medvid.own.probing import find_leaves
from medvid.own.schedules import ScheduledAttributes, decode_attributes, encode_attributes
from medvid.settings.parsing import quote_setting
from medvid_core.contract import require_type
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import OutputSpec, read_signature
from medvid_core.tasks import task_of

AUXILIARY = "auxiliary"
"""The key of the outputs that lists, in training, the heads that a network returned beside its main prediction."""

_LAST_HEAD_FIRST = "last_head_first"
"""A buffer that marks weights whose last head was trained as the main one. Files up to 0.9.0 never have it."""

_SCHEDULED = "scheduled_attributes"
"""The entry of a ``state_dict`` that holds the `ScheduledAttributes`, if there are any."""

_EXPECTED_RESULT = "a tensor, a result that holds `out` or `logits`, or a dict with a tensor for each output"


class CustomNetwork(nn.Module):
    """Wraps the user's network: pads the video, and returns the outputs by name with the padding removed.

    Attributes:
        network: the user's network.
        multiples: the number of frames is padded to a multiple of the first value, height and width to one of the
            second. `choose_padding` sets them.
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
        self.fixed_layers = find_fixed_layers(network)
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
        if self.takes_batch:
            padded = batch["video"]
            result = unpack_result(self.network(batch))
        else:
            padded = _pad(batch["video"], *self.multiples)
            result = unpack_result(self.network(padded))
        require_type(result, Tensor | Mapping | list | tuple, "Your network", _EXPECTED_RESULT)
        entries = dict(result) if isinstance(result, Mapping) else {}
        if entries.keys() & self.tasks.keys():  # the network names its outputs itself
            returned_names = [name for name in self.tasks if name in entries]
            return entries | {name: self._crop_output(name, entries[name], padded, batch) for name in returned_names}

        heads = _list_heads(result)
        if not heads:  # the missing output is reported later, by `OutputHook`
            return entries
        if self.reverses_heads and isinstance(result, list):
            heads = heads[::-1]
        outputs = self._name_heads(heads, padded, batch)
        return entries | outputs if self.training else outputs  # in training, a loss may read the other entries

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
            if name in self.single_structures:
                output = _reduce_to_foreground(output)
            output = _upsample_logits(output, padded)
        if has_image_axes and output.shape[3:] == padded.shape[3:]:
            output = output[..., :height, :width]
        if task.axes == "[B,T]" and output.ndim == 3:  # one number per frame, returned as [B,T,1]
            output = output.squeeze(2)
        has_padded_length = output.shape[:2] == padded.shape[:2]
        return output[:, :frames] if has_padded_length else output


class StagedNetwork(CustomNetwork):
    """Forwards ``before_step`` and ``after_step`` to a user's network that trains in phases."""

    def before_step(self, step: int, steps: int) -> None:
        """Call the network's ``before_step``, and track the attributes that it sets."""
        if step == 0:  # a run that starts from trained weights begins its schedule anew
            self.scheduled.write({})
        with self.scheduled.record():
            find_optional_methods(self.network).call_before_step(step, steps)

    def after_step(self, step: int) -> None:
        """Call the network's ``after_step``, and track the attributes that it sets."""
        with self.scheduled.record():
            find_optional_methods(self.network).call_after_step(step)


# Shapes.


def _pad(video: Tensor, length_multiple: int, side_multiple: int) -> Tensor:
    """Pad a normalised video: in time with its last frame, and below and to the right with 0, the mean colour."""
    _, frames, _, height, width = video.shape
    missing_frames = -frames % length_multiple
    if missing_frames:
        video = torch.cat([video, video[:, -1:].expand(-1, missing_frames, -1, -1, -1)], 1)
    if side_multiple > 1:
        video = F.pad(video, (0, -width % side_multiple, 0, -height % side_multiple))
    return video


def _average_real_frames(predictions: Tensor, is_real_frame: Tensor) -> Tensor:
    """Average predictions [B,T,K] over time, without the frames that only fill up a short clip."""
    real = is_real_frame[..., None]
    return (predictions * real).sum(1) / real.sum(1).clamp(min=1)


def _reduce_to_foreground(logits: Tensor) -> Tensor:
    """Reduce the logits [B,T,2,H,W] of background and foreground to one, whose sigmoid equals their softmax."""
    if logits.shape[2] != 2:
        return logits
    return logits[:, :, 1:] - logits[:, :, :1]


def _upsample_logits(logits: Tensor, video: Tensor) -> Tensor:
    """Upsample logits to the video's size if their sides are an exact fraction of it, such as SegFormer's quarter."""
    height, width = logits.shape[3:]
    size = video.shape[3:]
    factor = size[0] // height
    if factor < 2 or height == 1 or (factor * height, factor * width) != size:
        return logits
    return F.interpolate(logits.flatten(0, 1), size, mode="bilinear").reshape(*logits.shape[:3], *size)


# Heads.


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


def _has_main_head_last(network: nn.Module) -> bool:
    """Return whether a network is MONAI's UNet++ with deep supervision, which lists its shallowest head first."""
    inner = network.network if isinstance(network, FrameByFrame | AsVolume) else network
    is_unet_plus_plus = getattr(inner.forward, "__module__", "") == "monai.networks.nets.basic_unetplusplus"
    return is_unet_plus_plus and bool(inner.deep_supervision)


def describe_unclear_heads(network: nn.Module, outputs: Mapping[str, Any]) -> str:
    """Return a message if the main head is ambiguous, because a later head depends on more parameters than the first.

    Otherwise return "". The ``outputs`` are those of training mode, with their autograd graph.
    """
    if not isinstance(network, CustomNetwork) or AUXILIARY not in outputs:
        return ""
    if outputs.keys() & MAIN_KEYS:  # the network has marked its prediction, with a key such as "out"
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


# The state that is stored beside the weights.


def _store_scheduled(network: CustomNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """State-dict hook that adds the scheduled attributes as an entry."""
    if attributes := network.scheduled.read():
        state[prefix + _SCHEDULED] = encode_attributes(attributes)


def _restore_scheduled(network: CustomNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """State-dict hook that sets the scheduled attributes, and removes their entry before PyTorch checks the keys."""
    entry = state.pop(prefix + _SCHEDULED, None)
    network.scheduled.write({} if entry is None else decode_attributes(entry))


def _restore_head_order(network: CustomNetwork, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Use as the main head the one for which the weights being loaded were trained."""
    flag = state.setdefault(prefix + _LAST_HEAD_FIRST, torch.tensor(0))  # added if absent, since PyTorch expects it
    network.reverses_heads = bool(flag)


def copy_scheduled_attributes(network: nn.Module, duplicate: nn.Module | None) -> None:
    """Copy the attributes that ``before_step`` and ``after_step`` set to a network's copy, such as its EMA."""
    if isinstance(network, CustomNetwork) and isinstance(duplicate, CustomNetwork):
        duplicate.scheduled.write(network.scheduled.read())
