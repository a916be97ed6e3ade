"""Choose the device and start Accelerate on it, and let a model's layers choose their kernels for that device."""

import atexit
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any, Protocol, cast

import torch
from accelerate.state import AcceleratorState, PartialState
from torch import nn

from medvid.formatting import counted
from medvid.system.device_choice import wanted_device
from medvid.system.groups import leave_groups
from medvid.system.nvidia import cuda_works, need_no_compiler, unusable_card
from medvid.system.spinning import spin_only_when_alone
from medvid.system.workers import limit_threads
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.optional_methods import find_methods
from medvid_core.runtime.processes import Accelerator


def create_accelerator(precision: str = "no") -> Accelerator:
    """Return the Accelerate interface to the available processes: CPU, one GPU, or all that torchrun started.

    ``--device`` or ``MEDVID_DEVICE`` may choose. An Apple GPU serves a single process: several would each train
    separately there, so they share the CPU.

    Raises:
        ConfigError: the chosen device is not there; or fp16 without a GPU, with which Accelerate would silently train
            in float32.
        MedvidError: another process has not started.
    """
    alone = int(os.environ.get("WORLD_SIZE", "1")) == 1
    wanted = wanted_device()
    require_device(wanted)
    gpu = (cuda_works() or (torch.backends.mps.is_available() and alone)) if wanted == "auto" else wanted != "cpu"
    if gpu and not alone and (cards := torch.cuda.device_count()) < int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
        raise ConfigError(
            f"{os.environ['LOCAL_WORLD_SIZE']} processes were started on this machine, but PyTorch finds only "
            f"{counted(cards, 'GPU')}, and each needs its own. Give torchrun --nproc_per_node {cards}, or accelerate "
            f"launch --num_processes {cards}{' without --multi_gpu' if cards == 1 else ''}. Or add --device cpu."
        )
    if wanted.startswith("cuda:"):
        torch.cuda.set_device(int(wanted.removeprefix("cuda:")))
    if precision == "fp16" and not gpu:
        raise ConfigError("train.precision=fp16 needs a GPU. On a CPU use bf16, or no for float32.")
    state = AcceleratorState._shared_state
    if state and state.get("_mixed_precision") != precision:  # of an earlier run in this process
        AcceleratorState._reset_state()
    earlier = PartialState._shared_state.get("device")
    if alone and earlier is not None and (earlier.type != "cpu") != gpu:
        AcceleratorState._reset_state(reset_partial_state=True)
    limit_threads()
    spin_only_when_alone()
    try:
        accelerator = Accelerator(cpu=not gpu, mixed_precision=precision)
    except torch.distributed.DistError as error:
        why = str(error).partition("\n")[0]
        raise MedvidError(f"The processes could not join: {why}. Look for an error on the other hosts.") from error
    if alone and gpu and accelerator.device.type == "cuda":
        # Without an index, other threads would take the device for the first card.
        PartialState().device = accelerator.state.device = torch.device("cuda", torch.cuda.current_device())
    atexit.unregister(leave_groups)
    atexit.register(leave_groups)
    return accelerator


def create_local_accelerator(device: torch.device | str) -> Accelerator:
    """Return a stand-in accelerator for a process that works alone. Accelerate's global state stays as it is.

    Raises:
        ConfigError: the device is not there.
    """
    try:
        torch.empty(0, device=device)
    except (RuntimeError, AssertionError, TypeError) as error:
        raise ConfigError(f"device={device!r} cannot be used here. Give 'cpu', or a GPU that PyTorch finds.") from error
    limit_threads()
    spin_only_when_alone()
    alone = SimpleNamespace(device=torch.device(device), num_processes=1, process_index=0, is_main_process=True)
    return cast(Accelerator, alone)


def require_device(name: str) -> None:
    """Refuse a device that is not there, or that several processes cannot share; ``name`` as `wanted_device` gives it.

    Raises:
        ConfigError: saying what to choose instead.
    """
    kind, _, number = name.partition(":")
    if (number or kind == "mps") and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        instead = "cuda, and choose the GPUs with CUDA_VISIBLE_DEVICES" if number else "cpu"
        raise ConfigError(f"Several processes cannot share {name}. Use --device {instead}.")
    if kind == "mps" and not torch.backends.mps.is_available():
        raise ConfigError("PyTorch finds no Apple GPU (mps) here. Use --device auto or cpu.")
    if kind == "cuda" and not torch.cuda.is_available():
        raise ConfigError("PyTorch finds no CUDA GPU here. Use --device auto or cpu. For the reason: medvid-run doctor")
    if number and int(number) >= (count := torch.cuda.device_count()):
        known = "cuda:0" if count == 1 else f"cuda:0 to cuda:{count - 1}"
        raise ConfigError(f"PyTorch finds {counted(count, 'GPU')}, so there is no {name}. Use --device {known}.")
    if kind == "cuda" and not cuda_works(int(number or 0)):
        raise ConfigError(f"This PyTorch has no kernels for {name}. Use another --device. {unusable_card()}".strip())


@contextmanager
def cuda_kernels(tf32: bool | None, cudnn_benchmark: bool | None) -> Iterator[None]:
    """Set PyTorch's switches until the block ends; None leaves one as it is.

    cuDNN keeps the first kernel that it has chosen for a shape. So trial steps need the switches of the run too.
    """
    cudnn = torch.backends.cudnn
    with ExitStack() as stack:
        if tf32 is not None:
            matmul = torch.backends.cuda.matmul
            stack.enter_context(_switch_tf32(matmul, [matmul], tf32))
            stack.enter_context(_switch_tf32(cudnn, [cudnn.conv, cudnn.rnn], tf32))  # type: ignore[attr-defined]
        if cudnn_benchmark is not None:
            stack.callback(setattr, cudnn, "benchmark", cudnn.benchmark)
            cudnn.benchmark = cudnn_benchmark
        yield


@contextmanager
def _switch_tf32(library: Any, operations: Sequence[Any], is_allowed: bool) -> Iterator[None]:
    """Set a library's older ``allow_tf32`` and the newer ``fp32_precision`` of its operations, and restore both.

    Kernels follow the newer switch. PyTorch refuses to read the older one while the two disagree, as they do in a
    program that has set only the newer.
    """
    precisions = [operation.fp32_precision for operation in operations]
    try:
        was_allowed = library.allow_tf32
    except RuntimeError:
        was_allowed = "tf32" not in precisions
    library.allow_tf32 = is_allowed
    for operation in operations:
        operation.fp32_precision = "tf32" if is_allowed else "ieee"
    try:
        yield
    finally:
        library.allow_tf32 = was_allowed
        for operation, precision in zip(operations, precisions, strict=True):
            operation.fp32_precision = "none"  # it follows the general switch again, if that gives its former value
            if operation.fp32_precision != precision:
                operation.fp32_precision = precision


class Placeable(Protocol):
    """A part of a network that can be computed in several ways, such as a scan with kernels for some devices."""

    def place(self, device: torch.device, dtype: torch.dtype, trained: bool) -> tuple[str, str] | tuple[str, str, bool]:
        """Choose how to compute on a device; return the name of the backend and the reason.

        A third item, if True, says that the choice is routine: then it is only logged.

        ``trained`` means that the model is already trained and only used here: if the backend it was trained with is
        not available, another one is chosen that gives the same results up to rounding.

        Raises:
            ValueError: the requested backend cannot be used here; the text says what to do.
        """


def choose_backends(
    model: nn.Module, device: torch.device, precision: str = "no", trained: bool = False
) -> dict[str, Any] | None:
    """Let the parts of a model choose how they are computed (see `Placeable`); None if none has a choice.

    Args:
        model: any model.
        device: where it will run.
        precision: ``no``, ``bf16`` or ``fp16``.
        trained: whether the model is already trained and only used here.

    Returns:
        ``backend`` and ``reason``; joined by commas if parts chose differently. ``is_routine`` marks a routine choice.

    Raises:
        ConfigError: a requested backend cannot be used here.
    """
    dtype = {"no": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}[precision]
    if device.type == "cuda":
        need_no_compiler()
    parts = [find_methods(module) for module in model.modules()]
    try:
        choices = list(dict.fromkeys(part.place(device, dtype, trained) for part in parts if part.place is not None))
    except ValueError as error:
        raise ConfigError(str(error)) from error
    if not choices:
        return None
    if len(choices) == 1:
        name, reason, *is_routine = choices[0]
        return {"backend": name, "reason": reason, **({"is_routine": True} if any(is_routine) else {})}
    return {
        "backend": ", ".join(name for name, *_ in choices),
        "reason": ", ".join(f"{name} {reason}" for name, reason, *_ in choices),
    }


def check_processes(found: int, expected: int | None) -> None:
    """Refuse to run with another number of processes than the user meant to start."""
    if expected is not None and found != expected:
        raise ConfigError(
            f"{found} process(es) are running, but --expect-processes says {expected}. On a CPU start them with: "
            f"torchrun --nproc_per_node {expected} -m medvid …"
        )
