"""Choose the batches of a run. With ``train.batch_size=auto``, they are the largest that fit into memory.

A *micro-batch* is what one process computes in one forward pass::

    batch size = micro-batch size × number of processes × train.accumulate
"""

from dataclasses import replace

import torch

from medvid.fitting.session import Session
from medvid.system.workers import HostResources
from medvid.training.benchmark import TrialStep
from medvid.training.epoch import plan_batches
from medvid.training.resume import ResumeState
from medvid.training.scaling.strategies import preserve_buffers
from medvid_core.cases import Sample
from medvid_core.data.batches import collate, to_device
from medvid_core.data.sampling import ClipKey, RankBatchSampler
from medvid_core.errors import ConfigError
from medvid_core.training.step import freeze_batch_norms

# The fraction of the memory that a step may take. The rest is for fragmentation, data loading and other programs.
GPU_MEMORY_FRACTION = 0.8
HOST_MEMORY_FRACTION = 0.5

MIN_STEPS_PER_EPOCH = 8
"""An epoch has at least this many steps, however much memory there is, because a few large steps learn little."""


def choose_batches(session: Session, resume_state: ResumeState | None) -> tuple[RankBatchSampler, list[str]]:
    """Return the batch sampler of this process, and notes on how it was chosen. A resumed run keeps its batch size.

    Dividing the batch among several processes may leave a single clip in each micro-batch, from which batch
    normalisation cannot learn. Each micro-batch then also holds the next clip of the batch (``overlap=1``).
    `torch.nn.SyncBatchNorm` is no remedy: it cannot replace subclasses, and it hangs if one process skips a layer.
    """
    accelerator = session.accelerator
    notes = []
    batch_size = resume_state.batch_size if resume_state else None
    if not batch_size and session.config.train.batch_size == "auto":
        batch_size, note = find_largest_batch(session)
        notes.append(note)
    batch_size = batch_size or session.batches.batch_size
    cases = session.data.splits["train"]
    rank = accelerator.process_index
    batches = plan_batches(session.config, cases, session.items, batch_size, rank, accelerator.num_processes)
    if batches.processes == 1 or batches.micro_batch_size > 1:
        return batches, notes
    # The context manager is entered only for what it yields: the batch norms that are in training mode.
    with freeze_batch_norms(session.network.train()) as active_batch_norms:
        if active_batch_norms:
            batches = replace(batches, overlap=1)
            notes.append(
                "Batch normalisation cannot learn from a single clip, so each process also computes the next clip of "
                f"the batch. With train.batch_size={2 * batches.batch_size}, a step would take no longer."
            )
    return batches, notes


def find_largest_batch(session: Session) -> tuple[int, str]:
    """Return the batch size over all processes, and a note on how it was chosen."""
    accelerator = session.accelerator
    config = session.config
    if config.train.shard and accelerator.num_processes > 1:  # trial steps need the whole network on one device
        raise ConfigError("train.batch_size=auto cannot measure a sharded network. Give the batch size.")
    micro_batches_per_step = accelerator.num_processes * config.train.accumulate
    max_micro_batch_size = session.batches.items // (MIN_STEPS_PER_EPOCH * micro_batches_per_step)
    session.progress.say("Batch sizes are being tried.", "once")
    micro_batch_size = _find_largest_micro_batch(session, max_micro_batch_size)
    session.optimizer.zero_grad()  # the trial steps leave gradients in a loss that cannot be copied

    # Batch normalisation needs two clips. Take two unless they have failed to fit on a CPU. If a GPU cannot hold them,
    # the run recovers: it divides the batch, and freezes the statistics.
    were_two_tried_on_cpu = max_micro_batch_size >= 2 and accelerator.device.type == "cpu"
    if _has_batch_norm(session.network) and not were_two_tried_on_cpu:
        micro_batch_size = max(micro_batch_size, 2)

    batch_size: int = micro_batches_per_step * micro_batch_size
    if 2 * micro_batch_size <= max_micro_batch_size:
        reason = "not fit into memory"
    else:
        reason = f"leave fewer than {MIN_STEPS_PER_EPOCH} steps in an epoch"
    return batch_size, f"The setting train.batch_size=auto chose {batch_size}: twice as much would {reason}."


def _find_largest_micro_batch(session: Session, max_size: int) -> int:
    """Double the micro-batch, up to ``max_size``, while a trial step on it fits into the memory of every process.

    The limit is a fraction of the total memory, not of the free memory, so that a machine always gives the same result.
    """
    accelerator = session.accelerator
    sample = session.build_dataset()[ClipKey(epoch=0, position=0, item=0)]  # trial batches hold copies of this clip
    session.network.to(accelerator.device).train()
    step = TrialStep(session).copy()
    step.enter_last_phase()  # for a network that is trained in phases
    available_bytes = min(accelerator.gather_objects(get_usable_bytes(accelerator.device) - step.held_bytes))
    size = 1
    while 2 * size <= max_size:
        needed_bytes = max(accelerator.gather_objects(measure_step_bytes(step.session, sample, 2 * size)))
        if needed_bytes > available_bytes:
            break
        size *= 2
        if 2 * needed_bytes > available_bytes:  # do not try the next size: on a CPU, the system would kill the process
            break
    return size


def _has_batch_norm(network: torch.nn.Module) -> bool:
    return any(isinstance(module, torch.nn.modules.batchnorm._BatchNorm) for module in network.modules())


def get_usable_bytes(device: torch.device) -> float:
    """Return the memory that one process may use for training."""
    if device.type == "cuda":
        return GPU_MEMORY_FRACTION * torch.cuda.get_device_properties(device).total_memory
    allowance = HostResources.detect()
    return HOST_MEMORY_FRACTION * (allowance.memory + allowance.used_memory)


def measure_step_bytes(session: Session, sample: Sample, size: int) -> float:
    """Return the peak memory of a step on ``size`` copies of a clip; infinite if the GPU runs out of memory."""
    with preserve_buffers(list(session.network.buffers())):
        return TrialStep(session).measure_bytes(lambda: to_device(collate([sample] * size), session.accelerator.device))
