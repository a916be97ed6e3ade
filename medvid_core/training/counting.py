"""Prepare the batch of a training step: drop unreadable clips, and count the labels in the rest, over all processes.

A loss has named *terms*, and the step divides each term by its label *count* in the whole batch; see
`medvid_core.training.step`. A loss may omit a term that has no labels, so the processes' terms can differ::

    process 0    {"dice": 2, "edge": 5}
    process 1    {"dice": 3}
    result       {"dice": 5, "edge": 5}

A *case* is a video. It is *damaged* once one of its clips has failed to load in any process, and then all processes
drop its clips; see `medvid_core.training.unreadable`.

In the usual step, no case is newly damaged and all processes have the same terms. One small reduction on the CPU
confirms that. Only otherwise do the processes exchange case ids and the names of terms.
"""

import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor

from medvid_core.cases import Batch
from medvid_core.contract import require_mapping
from medvid_core.data.batches import drop_clips
from medvid_core.errors import PluginError
from medvid_core.runtime.transfers import send
from medvid_core.training.trainer import Trainer
from medvid_core.training.unreadable import list_readability_changes, record_readability_changes


class MicroBatch(NamedTuple):
    """A micro-batch without its unreadable clips.

    If no clip is left, ``is_usable`` is false and ``batch`` holds the clips as they were loaded. They still pass
    through the network, with a loss of zero, because the other processes wait for this one's gradients.
    """

    batch: Batch
    is_usable: bool


class PreparedBatch(NamedTuple):
    """The batch of a step, ready for the forward pass.

    Attributes:
        micro_batches: this process's micro-batches.
        counts: the label count of each loss term over all processes, at least 1.
        is_stop_requested: whether any process was asked to stop.
    """

    micro_batches: list[MicroBatch]
    counts: dict[str, Tensor]
    is_stop_requested: bool


class _Consensus(NamedTuple):
    """Whether any process must stop, whether any has news of a damaged case, and whether all have the same terms."""

    is_stop_requested: bool
    has_readability_changed: bool
    have_same_terms: bool


def prepare_batch(trainer: Trainer, micro_batches: list[Batch], is_stop_requested: bool) -> PreparedBatch:
    """Drop the clips of damaged cases, and count the labels. All processes call this together.

    They also tell each other of a request to stop, which saves a separate exchange.
    """
    changes = list_readability_changes(trainer, micro_batches)
    cleaned = _drop_damaged_clips(trainer, micro_batches)
    local_counts = _count_labels(trainer, cleaned)
    consensus = _reach_consensus(trainer, is_stop_requested, num_changes=len(changes), terms=sorted(local_counts))

    if consensus.has_readability_changed:
        # Another process may have found a damaged case of which this one has clips too, so drop and count again.
        record_readability_changes(trainer, changes)
        cleaned = _drop_damaged_clips(trainer, micro_batches)
        local_counts = _count_labels(trainer, cleaned)
        terms = _gather_terms(trainer, local_counts)
    elif consensus.have_same_terms:
        terms = sorted(local_counts)
    else:
        terms = _gather_terms(trainer, local_counts)

    counts = _sum_counts(trainer, local_counts, terms)
    return PreparedBatch(cleaned, counts, consensus.is_stop_requested)


def _drop_damaged_clips(trainer: Trainer, micro_batches: Sequence[Batch]) -> list[MicroBatch]:
    """Remove the clips that failed to load, and all clips of cases that are known to be damaged.

    A case that is only ``unavailable`` may recover, so those of its clips that did load are kept.
    """
    cleaned = []
    damaged_ids = trainer.state.damaged.keys() - trainer.state.unavailable
    for batch in micro_batches:
        readable = drop_clips(batch, damaged_ids)
        if readable is None:
            cleaned.append(MicroBatch(batch, is_usable=False))
        else:
            cleaned.append(MicroBatch(readable, is_usable=True))
    return cleaned


def _count_labels(trainer: Trainer, micro_batches: Sequence[MicroBatch]) -> dict[str, Tensor]:
    """Return the label count of each loss term, summed over this process's micro-batches, on the device.

    Raises:
        PluginError: the loss does not return a dict of single numbers.
    """
    total: dict[str, Tensor] = {}
    method = f"counts(batch) of the loss {trainer.loss_name!r}"
    expected = "the number of labels that each loss term is averaged over, {'term': tensor []}"
    for batch, is_usable in micro_batches:
        for term, returned in require_mapping(trainer.loss.counts(batch), method, expected).items():
            count = send(returned, trainer.accelerator.device, torch.float32)
            if count.numel() != 1:
                raise PluginError(f"{method} returned {term!r} as {list(count.shape)}; it must be a scalar.")
            count = count.reshape(()) if is_usable else count.new_zeros(())
            total[term] = total[term] + count if term in total else count
    return total


def _reach_consensus(trainer: Trainer, is_stop_requested: bool, num_changes: int, terms: list[str]) -> _Consensus:
    """Combine the state of all processes, with a single max-reduction on the CPU.

    Args:
        trainer: gives access to the other processes.
        is_stop_requested: whether this process was asked to stop.
        num_changes: the number of cases that it has found newly unreadable, or readable again.
        terms: the sorted names of its loss terms.
    """
    checksum = zlib.crc32(repr(terms).encode())
    with trainer.stop.waiting():  # for the slowest process to load its clips
        any_stop, max_changes, max_checksum, max_negated_checksum = trainer.accelerator.reduce_max(
            [int(is_stop_requested), num_changes, checksum, -checksum]
        )
    min_checksum = -max_negated_checksum
    return _Consensus(
        is_stop_requested=bool(any_stop),
        has_readability_changed=bool(max_changes),
        have_same_terms=min_checksum == max_checksum,
    )


def _gather_terms(trainer: Trainer, local_counts: Mapping[str, Tensor]) -> list[str]:
    """Return the sorted names of the loss terms that any process has."""
    terms_by_process = trainer.accelerator.gather_objects(list(local_counts))
    return sorted({term for process_terms in terms_by_process for term in process_terms})


def _sum_counts(trainer: Trainer, local_counts: Mapping[str, Tensor], terms: Sequence[str]) -> dict[str, Tensor]:
    """Return the label count of each loss term over all processes, at least 1."""
    zero = torch.zeros((), device=trainer.accelerator.device)
    # `torch.stack` needs at least one tensor. If there is no term, the `zip` below drops that placeholder.
    stacked_counts = torch.stack([local_counts.get(term, zero) for term in terms] or [zero])
    counts = sum_over_processes(trainer, stacked_counts).clamp(min=1)
    return dict(zip(terms, counts.unbind(), strict=False))


def sum_over_processes(trainer: Trainer, numbers: Tensor) -> Tensor:
    """Add up a tensor over all processes, element by element."""
    accelerator = trainer.accelerator
    return numbers if accelerator.num_processes == 1 else cast(Tensor, accelerator.reduce(numbers.float(), "sum"))
