"""Load the real training batch on which user-defined code is tested."""

import itertools
from dataclasses import replace

from medvid.fitting.session import Session
from medvid.own.loss_sum import is_divisible
from medvid_core.cases import Batch
from medvid_core.data.batches import collate, to_device

_BATCHES_TO_TRY = 10
"""How many batches are searched for one that has a label."""


def load_labelled_batch(session: Session, max_clips: int) -> Batch:
    """Return at most ``max_clips`` clips of an early micro-batch, on the device. It has labels, if any were found."""
    batch = _find_labelled_batch(session, max_clips)
    batch_size = session.batches.batch_size
    is_cut_to_one_clip = session.batches.micro_batch_size == 1 and batch_size > 1
    if is_cut_to_one_clip and not is_divisible(session.loss, batch, batch_size):
        # A loss that cannot be divided into micro-batches gets the whole batch in training, and may be undefined for
        # a single clip, as a correlation is. So load a pair: `overlap=1` adds the next clip to each micro-batch.
        clip_pairs = replace(session.batches, overlap=1)
        return load_labelled_batch(replace(session, batches=clip_pairs), max_clips)
    return batch


def _find_labelled_batch(session: Session, max_clips: int) -> Batch:
    """Return the first micro-batch that has labels, or else the last one that was tried."""
    dataset = session.build_dataset()
    # Every process reads the batches of rank 0, so that all of them reach the same result.
    first_batches = replace(session.batches, rank=0, last_step=_BATCHES_TO_TRY)
    for keys in itertools.islice(first_batches, _BATCHES_TO_TRY):
        samples = [dataset[key] for key in keys[:max_clips]]
        batch = to_device(collate(samples), session.accelerator.device)
        if has_labels(session, batch):
            break
    return batch


def has_labels(session: Session, batch: Batch) -> bool:
    """Return whether a batch has a label for any term of the loss."""
    return any(session.loss.counts(batch).values())
