"""Measure the memory and the time of a training step.

`time_steps` yields these costs:

    weights_gb        the memory of the weights, their gradients and the optimiser's state
    clip_gb           the memory that each clip of a micro-batch adds
    training_s        the seconds of a step, per clip
    training_bf16_s   the same in bfloat16; only on a CPU that has it
    overhead_s        the seconds per micro-batch that do not depend on its size; only on a GPU
    compiling_s       the seconds that only the first steps take

Throughout, ``load()`` returns a micro-batch on the device, and ``seconds`` is how long a timing may last. In a
distributed run, ``lockstep`` makes all processes take equally many steps.
"""

from collections.abc import Iterator

from medvid.system.bfloat16 import has_bfloat16
from medvid.system.clocks import Clock
from medvid.system.progress import Progress, announce_compiling
from medvid.training.benchmark.timing import ONCE, Lockstep, succeeds, time_interleaved
from medvid.training.benchmark.trial_step import LoadBatch, TrialStep
from medvid_core.data.batches import select_clips

_SMALL_BATCH_DIVISOR = 4
"""A GPU's step is timed again with its batch size divided by this, which reveals the fixed overhead of a step."""

_LONG_STEP_S = 0.3
"""A micro-batch that takes longer keeps a GPU busy, so that it is not worth timing as a CUDA graph."""


def time_steps(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> Iterator[tuple[str, float]]:
    """Yield the memory of training, the seconds per clip of a step, and the one-off time for compiling."""
    session = step.session
    num_clips = len(load()["case_id"])
    step.enter_last_phase()
    gradient_bytes = sum(weight.nbytes for weight in session.network.train().parameters() if weight.requires_grad)
    lockstep.synchronise()
    with announce_compiling(Progress(enabled=session.accelerator.is_main_process)):
        clock = Clock()
        peak_bytes = step.measure_bytes(load)
        yield "weights_gb", (step.held_bytes + gradient_bytes) / 1e9
        activation_bytes = max(peak_bytes - gradient_bytes, peak_bytes / 2)  # the memory that grows with the batch
        yield "clip_gb", activation_bytes / num_clips / 1e9
        lockstep.synchronise()
        step.take(load())  # the optimiser makes its state, and cuDNN chooses its kernels
        lockstep.synchronise()
    first_steps_s = clock.seconds()
    if session.accelerator.device.type == "cpu":
        times = _time_cpu_steps(step, load, seconds, lockstep)
    else:
        times = _time_gpu_steps(step, load, seconds, lockstep)
    for name, step_s in times.items():
        divisor = 1 if name == "overhead_s" else num_clips  # the overhead is per micro-batch, the rest per clip
        yield name, step_s / (session.config.train.accumulate * divisor)
    # The first two passes above took this much longer than two ordinary steps.
    yield "compiling_s", max(0.0, first_steps_s - 2 * times["training_s"])


def _time_cpu_steps(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> dict[str, float]:
    """Return the seconds of a step, and of one in bfloat16 if that may be faster."""
    device = step.session.accelerator.device
    workloads = {"training_s": lambda: step.take(load())}
    may_be_faster = step.session.config.train.precision == "no" and has_bfloat16(device)
    if lockstep.agree(may_be_faster):
        works_in_bfloat16 = succeeds(lambda: step.take_in_bfloat16(load()))
        if lockstep.agree(works_in_bfloat16):
            workloads["training_bf16_s"] = lambda: step.take_in_bfloat16(load())
    return time_interleaved(workloads, seconds, device, lockstep)


def _time_gpu_steps(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> dict[str, float]:
    """Return the seconds of a step, and its fixed overhead.

    The model is ``step time = overhead + clips × time per clip``, solved from the times of two batch sizes.
    """
    time_step = _time_replayed_step if _may_gain_from_cuda_graphs(step, load, lockstep) else _time_step
    step_s = time_step(step, load, seconds, lockstep)

    num_clips = len(load()["case_id"])
    small_size = max(2, num_clips // _SMALL_BATCH_DIVISOR)
    if not lockstep.agree(small_size < num_clips):
        return {"training_s": step_s}
    small_batch = select_clips(load(), slice(small_size))
    step.take(small_batch)  # warm-up for the new shape
    small_step_s = time_step(step, lambda: small_batch, seconds / 3, lockstep)
    clip_s = max(0.0, step_s - small_step_s) / (num_clips - small_size)
    return {"training_s": step_s, "overhead_s": max(0.0, step_s - num_clips * clip_s)}


def _may_gain_from_cuda_graphs(step: TrialStep, load: LoadBatch, lockstep: Lockstep) -> bool:
    """Return whether the step is not compiled, and is short. To find that out, one step is taken."""
    train = step.session.config.train
    if train.compile:
        return False
    return _time_step(step, load, ONCE, lockstep) < _LONG_STEP_S * train.accumulate


def _time_step(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> float:
    device = step.session.accelerator.device
    return time_interleaved({"step": lambda: step.take(load())}, seconds, device, lockstep)["step"]


def _time_replayed_step(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> float:
    with step.replaying(load):
        return _time_step(step, load, seconds, lockstep)
