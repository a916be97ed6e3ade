"""Segments one object in one frame with transformers' ``Sam2VideoModel``, from a prompt or from memories.

transformers keeps all objects and their memories in an *inference session*. Ours holds a single object, and gets that
object's memories anew for each step. So the caller decides which memories are attended to, and which are dropped.

Shapes: the network's input frames have S x S pixels, and prompts refer to frames of H x W pixels.
"""

import inspect
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_medivista_sam.network.prompting import Prompt
from medvid_medivista_sam.wrapping import LazyResizedFrames, Network, import_modeling

Memory = dict[str, Tensor]
"""What transformers stores about one object in one frame, plus the predicted IoU as ``quality``."""

_BOX_CORNER_LABELS = (2, 3)
"""SAM's labels of the upper left and the lower right corner of a box; those of points are 1 and 0."""

# transformers addresses the session's only object sometimes by its id, and sometimes by its index.
_OBJECT_ID = 1
_OBJECT_INDEX = 0

# The keys of transformers' memory bank, for the memories of frames with and without a prompt.
_CONDITIONING = "cond_frame_outputs"
_TRACKED = "non_cond_frame_outputs"


class SAM2Session:
    """Runs transformers' step for one frame and one object.

    Args:
        net: the transformers model.
        images: the network's input frames, [3,S,S].
        size: H and W.
    """

    def __init__(self, net: Network, images: LazyResizedFrames, size: Sequence[int]) -> None:
        self.net = net
        self.size = size
        self._session = import_modeling("sam2_video").Sam2VideoInferenceSession(
            inference_device=net.device, inference_state_device=net.device, dtype=net.dtype
        )
        self._session.processed_frames = images
        self._session.obj_id_to_idx(_OBJECT_ID)  # registers the object

    def segment_from_prompt(self, frame: int, prompt: Prompt) -> Memory:
        """Segment an object from its prompt alone, and return its memory."""
        is_mask_prompt = prompt.get("mask") is not None
        if is_mask_prompt:
            mask_input = _prepare_mask_input(prompt["mask"], self.net.image_size)
            self._session.add_mask_inputs(_OBJECT_INDEX, frame, mask_input)
        else:
            point_inputs = _prepare_point_inputs(prompt, self.size, self.net.image_size)
            self._session.add_point_inputs(_OBJECT_INDEX, frame, point_inputs)
        self._session.obj_with_new_inputs = [_OBJECT_ID]
        memory = self._run_step(frame, {_CONDITIONING: {}, _TRACKED: {}}, result_key=_CONDITIONING, reverse=False)
        if is_mask_prompt:
            memory["quality"] = torch.ones_like(memory["quality"])
        self._session.remove_mask_inputs(_OBJECT_INDEX, frame)
        self._session.remove_point_inputs(_OBJECT_INDEX, frame)
        return memory

    def segment_from_memories(
        self, frame: int, conditioning: Mapping[int, Memory], tracked: Mapping[int, Memory], reverse: bool
    ) -> Memory:
        """Segment an object from its memories of prompted and of other frames, and return the new memory."""
        memory_bank = {_CONDITIONING: dict(conditioning), _TRACKED: dict(tracked)}
        return self._run_step(frame, memory_bank, result_key=_TRACKED, reverse=reverse)

    def _run_step(
        self, frame: int, memory_bank: dict[str, dict[int, Memory]], result_key: str, reverse: bool
    ) -> Memory:
        """Run transformers' step, and return the memory that it writes to ``memory_bank[result_key]``."""
        self._session.output_dict_per_obj[_OBJECT_INDEX] = memory_bank
        self._session.frames_tracked_per_obj[_OBJECT_INDEX] = {}
        step = inspect.unwrap(type(self.net).forward)  # without its inference_mode: gradients may be wanted
        with _record_best_ious(self.net.mask_decoder) as best_ious:
            step(self.net, self._session, frame_idx=frame, reverse=reverse)
        memory = memory_bank[result_key][frame]
        memory.pop("high_res_masks", None)  # large, and used only within the step
        return memory | {"quality": best_ious[-1]}


@contextmanager
def _record_best_ious(mask_decoder: Network) -> Iterator[list[Tensor]]:
    """Yield a list that receives the highest predicted IoU of each decoder call; transformers' step discards the IoUs.

    Calls from other threads, which may share the network, are ignored.
    """
    thread = threading.get_ident()
    best_ious: list[Tensor] = []

    def record(_module: Any, _inputs: Any, outputs: Any) -> None:
        if threading.get_ident() == thread:
            predicted_ious = outputs[1]
            best_ious.append(predicted_ious.detach().max())

    with mask_decoder.register_forward_hook(record):
        yield best_ious


def _prepare_mask_input(mask: Tensor, side: int) -> Tensor:
    """A mask [H,W] as the library's processor makes it: [1,1,S,S], 0 or 1."""
    resized = F.interpolate(
        torch.as_tensor(mask).float()[None, None], (side, side), mode="bilinear", align_corners=False, antialias=True
    )
    return (resized >= 0.5).float()


def _prepare_point_inputs(prompt: Prompt, size: Sequence[int], side: int) -> dict[str, Tensor]:
    """Box and points as the library's processor makes them: [1,1,N,2] in the network's pixels, and labels [1,1,N]."""
    points = torch.zeros(0, 2)
    labels = torch.zeros(0, dtype=torch.int32)
    if prompt.get("box") is not None:
        points = torch.as_tensor(prompt["box"]).cpu().float().view(2, 2)
        labels = torch.tensor(_BOX_CORNER_LABELS, dtype=torch.int32)
    if prompt.get("points") is not None:
        points = torch.cat([points, torch.as_tensor(prompt["points"]).cpu().float()])
        labels = torch.cat([labels, torch.as_tensor(prompt["labels"]).cpu().int()])
    height, width = size
    scale = torch.tensor([side / width, side / height])
    return {"point_coords": (points * scale)[None, None], "point_labels": labels[None, None]}
