"""Gather the outputs and labels of all micro-batches and processes, and concatenate them into one batch."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, distributed
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from medvid_core.cases import Batch
from medvid_core.data.batches import collate
from medvid_core.errors import ConfigError
from medvid_core.runtime.processes import Accelerator

type Outputs = Mapping[str, Any]
"""What a network returns: tensors by name, which may be nested in lists and dicts."""


class Prediction(NamedTuple):
    """The outputs of the network for a micro-batch, and the entries of that micro-batch that the loss reads."""

    outputs: Outputs
    batch: Mapping[str, Any]


def gather_predictions(accelerator: Accelerator, local_predictions: list[Prediction]) -> list[list[Prediction]]:
    """Return the predictions of each process, without gradients.

    The processes first exchange the structure, with tensors on the "meta" device, which have a shape but no data. Each
    then allocates tensors of these shapes, and the data are broadcast from device to device.
    """
    if accelerator.num_processes == 1:
        return [local_predictions]
    layouts = accelerator.gather_objects(
        tree_map_only(Tensor, lambda tensor: tensor.detach().to("meta"), local_predictions)
    )
    by_process = []
    for rank, layout in enumerate(layouts):
        if rank == accelerator.process_index:
            predictions = tree_map_only(
                Tensor, lambda tensor: tensor.detach().to(accelerator.device).contiguous(), local_predictions
            )
        else:
            predictions = tree_map_only(
                Tensor, lambda meta: meta.new_empty(meta.shape, device=accelerator.device), layout
            )
        for leaf in tree_leaves(predictions):
            if isinstance(leaf, Tensor):
                distributed.broadcast(leaf, src=rank)
        by_process.append(predictions)
    return by_process


def concatenate_predictions(predictions: Sequence[Prediction], copies_per_clip: int) -> tuple[Outputs, Batch]:
    """Return the outputs and the batch of all clips, each clip once.

    With ``copies_per_clip=2``, the micro-batches overlap, as in (a, b), (b, c), (c, a). Taking every second clip then
    gives a, b, c.

    Raises:
        ConfigError: an output is neither a single number nor has the clips on its first axis.
    """
    sizes = [len(batch["case_id"]) for _, batch in predictions]

    def join_output(*values: Any) -> Any:
        if not isinstance(values[0], Tensor):
            return values[0]
        if values[0].ndim == 0:  # a mean over the clips, such as a regulariser
            return sum(value * size for value, size in zip(values, sizes, strict=True)) / sum(sizes)
        num_frames = predictions[0].batch["frame_real"].shape[1]
        for rows_per_clip in (1, num_frames):  # the first axis has one row per clip, or one per frame of each clip
            if [len(value) for value in values] == [rows_per_clip * size for size in sizes]:
                by_clip = torch.unflatten(torch.cat(values), 0, (-1, rows_per_clip))
                return by_clip[::copies_per_clip].flatten(0, 1)
        raise ConfigError(
            f"Your loss needs the whole batch, but an output {list(values[0].shape)} of the network does not have the "
            "clips on its first axis, so micro-batches cannot be joined. Move that axis to the front, or train in one "
            "process, with train.accumulate=1 and a batch that fits into the memory."
        )

    samples = [_select_sample(batch, index) for _, batch in predictions for index in range(len(batch["case_id"]))]
    return tree_map(join_output, *(outputs for outputs, _ in predictions)), collate(samples[::copies_per_clip])


def _select_sample(batch: Mapping[str, Any], index: int) -> dict[str, Any]:
    return {
        key: _select_sample(value, index) if isinstance(value, dict) else value[index] for key, value in batch.items()
    }
