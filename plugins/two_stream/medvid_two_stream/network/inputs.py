"""Builds the input tensors of a network's streams from a batch: RGB frames, masks, optical flow and joint heatmaps."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from medvid_core import send
from medvid_core.errors import DataError
from medvid_two_stream.config import PAIRED_JOINTS, split_modalities

JOINT_SIGMA = 0.015
"""The standard deviation of a joint's Gaussian heatmap, as a fraction of the clip's height."""


def build_input(batch: Mapping[str, Any], input_name: str) -> Tensor:
    """Return the input [B,C,T,H,W] with a name such as ``rgb``, or ``rgb+flow`` for concatenated modalities.

    Flow alone has one field fewer than there are frames, each from one frame to the next; a single frame keeps its only
    field, which is 0. When flow is joined with other modalities, the last field is repeated, so that every frame has
    one.

    A masked image is multiplied by the mask after normalisation: the background becomes the mean colour, the same as
    the padding that convolutions see beyond the border. (The original's is black, which is the same without
    normalisation.)

    Raises:
        DataError: the batch lacks a tensor that the input needs.
    """
    if input_name == "flow":
        return _get_flow(batch).transpose(1, 2)
    modalities = [_build_modality(batch, modality) for modality in split_modalities(input_name)]
    return torch.cat(modalities, dim=2).transpose(1, 2)


def _build_modality(batch: Mapping[str, Any], modality: str) -> Tensor:
    """Return one modality, [B,T,C,H,W], for every frame."""
    if modality == "masked-rgb":
        return _get_tensor(batch, "video") * _get_tensor(batch, "person_mask")
    if modality == "flow":
        flow = _get_flow(batch)
        num_frames = _get_tensor(batch, "flow").shape[1]
        return torch.cat([flow, flow[:, -1:]], dim=1) if num_frames > 1 else flow
    if modality == "skeleton":
        height, width = _get_tensor(batch, "video").shape[-2:]
        return render_joint_heatmaps(_get_tensor(batch, "joints"), height, width)
    return _get_tensor(batch, "video" if modality == "rgb" else "person_mask")


def render_joint_heatmaps(joints: Tensor, height: int, width: int) -> Tensor:
    """Render Gaussian heatmaps of each frame's joints, [B,T,9,H,W], as in PoseConv3D (Duan et al., CVPR 2022).

    Left and right share a map: from the side they are easily confused, and mirrored clips exchange them.

    Args:
        joints: `medvid_two_stream.config.JOINTS` [B,T,17,2], as fractions of width and height; NaN where hidden.
        height: H.
        width: W.
    """
    profiles = []  # a 2D Gaussian is the product of one along x and one along y
    for axis, side in enumerate((width, height)):
        positions = (torch.arange(side, device=joints.device) + 0.5) / height  # in heights, so that spots are round
        distance = positions - joints[..., axis, None] * (side / height)
        profiles.append(torch.exp(-0.5 * (distance / JOINT_SIGMA) ** 2).nan_to_num(0))
    x_profile, y_profile = profiles
    maps = y_profile[..., None] * x_profile[..., None, :]
    nose_map = maps[:, :, :1]
    left_right_maps = torch.unflatten(maps[:, :, 1:], 2, (len(PAIRED_JOINTS), 2))
    return torch.cat([nose_map, left_right_maps.amax(3)], dim=2)


def _get_flow(batch: Mapping[str, Any]) -> Tensor:
    """Return the flow between frames, without the last frame, which has no next one."""
    flow = _get_tensor(batch, "flow")
    return flow[:, :-1] if flow.shape[1] > 1 else flow


def _get_tensor(batch: Mapping[str, Any], name: str) -> Tensor:
    if name not in batch:
        raise DataError(
            f"The network reads the stream {name!r}, and the batch holds none. "
            "Prepare the data (preprocess=gait), or choose model.inputs that do not need it."
        )
    tensor: Tensor = batch[name]
    return tensor


def mark_real_steps(frame_real: Tensor, num_steps: int) -> Tensor:
    """Return a mask [B,num_steps] of the time steps that are not padding, given that of the frames [B,T].

    If there is one step fewer than frames, a step is a pair of neighbours, real if both are. If no step is real, all
    count, so that a clip of padding alone still has an output.
    """
    is_real = frame_real if num_steps == frame_real.shape[1] else frame_real[:, 1:] & frame_real[:, :-1]
    return is_real | ~is_real.any(1, keepdim=True)


def shuffle_clip_frames(batch: Mapping[str, Any], generator: torch.Generator | None) -> dict[str, Any]:
    """Return the batch with the frames of every clip, and its flow fields, in random order; padding comes last.

    Args:
        batch: with ``frame_real``.
        generator: source of random numbers; None: PyTorch's global generator.
    """
    is_real: Tensor = batch["frame_real"]
    shuffled_batch = dict(batch)
    order = _sample_order(is_real, generator)
    for name in ("video", "person_mask", "joints"):
        if name in batch:
            shuffled_batch[name] = _reorder(batch[name], order)
    if "flow" in batch and is_real.shape[1] > 1:
        flow_order = _sample_order(mark_real_steps(is_real, is_real.shape[1] - 1), generator)
        shuffled_batch["flow"] = torch.cat([_reorder(batch["flow"][:, :-1], flow_order), batch["flow"][:, -1:]], 1)
    return {**shuffled_batch, "frame_real": is_real.gather(1, order)}


def _sample_order(is_real: Tensor, generator: torch.Generator | None) -> Tensor:
    """Return a random permutation of each clip's steps [B,T], with padding at the end."""
    sort_keys = send(torch.rand(is_real.shape, generator=generator), is_real.device)
    return torch.where(is_real, sort_keys, 2.0).argsort(dim=1, stable=True)


def _reorder(clips: Tensor, order: Tensor) -> Tensor:
    return torch.stack([clip[indices] for clip, indices in zip(clips, order, strict=True)])


def uniform_temporal_subsample(num_frames: int, count: int) -> list[int]:
    """Return the indices of ``count`` evenly spread frames: trunc(linspace(0, num_frames - 1, count)).

    As in PyTorchVideo and torchvision. Gaps differ by one, and frames repeat if there are too few, so flow between the
    chosen frames flickers: only for parity.
    """
    indices: list[int] = torch.linspace(0, num_frames - 1, count, device="cpu").clamp(0, num_frames - 1).long().tolist()
    return indices


def flatten_to_images(clip: Tensor, scrambled: bool = False) -> Tensor:
    """Return a clip [B,C,T,H,W] as images [B*T,C,H,W], clip by clip.

    Args:
        clip: the frames.
        scrambled: as the original does, by reshaping without moving the time axis in front of the channels: image k
            consists of planes C·k to C·k + C - 1 of all (channel, time) planes, so that most images from RGB clips are
            three frames of one colour.
    """
    if scrambled:
        return clip.reshape(-1, clip.shape[1], *clip.shape[-2:])
    return clip.transpose(1, 2).flatten(0, 1)
