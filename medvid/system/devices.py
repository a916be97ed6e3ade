"""Device setup: create the Accelerator, set the TF32 and cuDNN flags, and select the kernel backends of a model.

A *device name* is the value of ``--device``: ``auto``, ``cpu``, ``mps`` (Apple's GPU), ``cuda``, or one GPU such as
``cuda:1``. A *backend* is one of several implementations of a layer, such as a Triton kernel or plain PyTorch.
"""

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
from medvid.system.device_choice import get_requested_device
from medvid.system.groups import destroy_process_groups
from medvid.system.nvidia import disable_triton_without_compiler, explain_unusable_gpu, is_cuda_usable
from medvid.system.spinning import limit_spinning_under_load
from medvid.system.workers import limit_threads
from medvid_core.caller import spell_argument, spell_option
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.optional_methods import find_optional_methods
from medvid_core.runtime.processes import Accelerator


def create_accelerator(precision: str = "no") -> Accelerator:
    """Return the Accelerate interface to the available processes: CPU, one GPU, or all that torchrun started.

    ``--device`` or ``MEDVID_DEVICE`` overrides the automatic choice. An Apple GPU is used only by a single process:
    several processes could not synchronise their training on it, so they use the CPU.

    Raises:
        ConfigError: the chosen device is not there; or fp16 without a GPU, with which Accelerate would silently train
            in float32.
        MedvidError: another process has not started.
    """
    is_single_process = _count_processes() == 1
    device_name = get_requested_device()
    require_device(device_name)
    uses_gpu = _selects_gpu(device_name, is_single_process)
    if uses_gpu and not is_single_process:
        _require_gpu_per_process()
    if device_name.startswith("cuda:"):
        torch.cuda.set_device(int(device_name.removeprefix("cuda:")))
    if precision == "fp16" and not uses_gpu:
        raise ConfigError("train.precision=fp16 needs a GPU. On a CPU use bf16, or no for float32.")

    _reset_accelerate_if_changed(precision, uses_gpu, is_single_process)
    limit_threads()
    limit_spinning_under_load()  # idle CPU threads must not busy-wait while other programs need the cores
    accelerator = _join_processes(precision, uses_gpu)

    if is_single_process and uses_gpu and accelerator.device.type == "cuda":
        # Without an index, other threads would resolve the device to GPU 0.
        PartialState().device = accelerator.state.device = torch.device("cuda", torch.cuda.current_device())
    atexit.unregister(destroy_process_groups)  # so that it is registered only once, however often this is called
    atexit.register(destroy_process_groups)
    return accelerator


def _count_processes() -> int:
    """Return the number of processes that torchrun has started on all machines; 1 without torchrun."""
    return int(os.environ.get("WORLD_SIZE", "1"))


def _selects_gpu(device_name: str, is_single_process: bool) -> bool:
    if device_name != "auto":
        return device_name != "cpu"
    if is_cuda_usable():
        return True
    return torch.backends.mps.is_available() and is_single_process


def _join_processes(precision: str, uses_gpu: bool) -> Accelerator:
    """Create the Accelerator, which waits for the other processes."""
    try:
        return Accelerator(cpu=not uses_gpu, mixed_precision=precision)
    except torch.distributed.DistError as error:
        reason = str(error).partition("\n")[0]
        raise MedvidError(f"The processes could not join: {reason}. Look for an error on the other hosts.") from error


def _reset_accelerate_if_changed(precision: str, uses_gpu: bool, is_single_process: bool) -> None:
    """Reset Accelerate if an earlier run in this process used another precision, or another kind of device.

    Accelerate keeps its settings in process-wide singletons, and rejects or ignores different ones later.
    """
    state = AcceleratorState._shared_state
    if state and state.get("_mixed_precision") != precision:
        AcceleratorState._reset_state()
    previous_device = PartialState._shared_state.get("device")
    if not is_single_process or previous_device is None:
        return
    previously_used_gpu = previous_device.type != "cpu"
    if previously_used_gpu != uses_gpu:
        AcceleratorState._reset_state(reset_partial_state=True)


def _require_gpu_per_process() -> None:
    """Raise a ConfigError if more processes were started on this machine than it has GPUs."""
    num_gpus = torch.cuda.device_count()
    if num_gpus < int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
        raise ConfigError(
            f"{os.environ['LOCAL_WORLD_SIZE']} processes were started on this machine, but PyTorch finds only "
            f"{counted(num_gpus, 'GPU')}, and each needs its own. Give torchrun --nproc_per_node {num_gpus}, or "
            f"accelerate launch --num_processes {num_gpus}{' without --multi_gpu' if num_gpus == 1 else ''}. Or add "
            f"{spell_argument('device', 'cpu')}."
        )


def create_local_accelerator(device: torch.device | str) -> Accelerator:
    """Return a minimal substitute for an Accelerator in a single process. Accelerate's global state is not changed.

    Raises:
        ConfigError: the device is not there.
    """
    try:
        torch.empty(0, device=device)
    except (RuntimeError, AssertionError, TypeError) as error:
        raise ConfigError(f"device={device!r} cannot be used here. Give 'cpu', or a GPU that PyTorch finds.") from error
    limit_threads()
    limit_spinning_under_load()
    accelerator = SimpleNamespace(device=torch.device(device), num_processes=1, process_index=0, is_main_process=True)
    return cast(Accelerator, accelerator)


def require_device(name: str) -> None:
    """Check that a device exists and suits the number of processes. ``name`` is a result of `get_requested_device`.

    Raises:
        ConfigError: it does not; the message names an alternative.
    """
    kind, _, index = name.partition(":")  # "cuda:1" gives "cuda" and "1"; "cuda" has the index ""
    names_one_gpu = bool(index) or kind == "mps"
    if names_one_gpu and _count_processes() > 1:
        alternative = spell_argument("device", "cuda" if index else "cpu")
        selection = ", and choose the GPUs with CUDA_VISIBLE_DEVICES" if index else ""
        raise ConfigError(f"Several processes cannot share {name}. Use {alternative}{selection}.")
    if kind == "mps" and not torch.backends.mps.is_available():
        raise ConfigError(f"PyTorch finds no Apple GPU (mps) here. Use {spell_argument('device', 'auto')} or cpu.")
    if kind == "cuda" and not torch.cuda.is_available():
        raise ConfigError(
            f"PyTorch finds no CUDA GPU here. Use {spell_argument('device', 'auto')} or cpu. For the reason: "
            "medvid-run doctor"
        )
    if index:
        _require_gpu_index(name, int(index))
    if kind == "cuda" and not is_cuda_usable(int(index or 0)):
        raise ConfigError(
            f"This PyTorch has no kernels for {name}. Use another {spell_option('device')}. "
            f"{explain_unusable_gpu()}".strip()
        )


def _require_gpu_index(name: str, index: int) -> None:
    num_gpus = torch.cuda.device_count()
    if index >= num_gpus:
        valid_names = "cuda:0" if num_gpus == 1 else f"cuda:0 to cuda:{num_gpus - 1}"
        raise ConfigError(
            f"PyTorch finds {counted(num_gpus, 'GPU')}, so there is no {name}. "
            f"Use {spell_option('device')} {valid_names}."
        )


@contextmanager
def cuda_kernels(tf32: bool | None, cudnn_benchmark: bool | None) -> Iterator[None]:
    """Set PyTorch's TF32 and cuDNN benchmark flags until the block ends; None leaves a flag unchanged.

    cuDNN caches the first kernel that it selects for a shape, so trial steps must use the same flags as the run.
    """
    cudnn = torch.backends.cudnn
    with ExitStack() as stack:
        if tf32 is not None:
            matmul = torch.backends.cuda.matmul
            stack.enter_context(_switch_tf32(matmul, operations=[matmul], is_allowed=tf32))
            cudnn_operations = [cudnn.conv, cudnn.rnn]  # type: ignore[attr-defined]
            stack.enter_context(_switch_tf32(cudnn, operations=cudnn_operations, is_allowed=tf32))
        if cudnn_benchmark is not None:
            stack.callback(setattr, cudnn, "benchmark", cudnn.benchmark)
            cudnn.benchmark = cudnn_benchmark
        yield


@contextmanager
def _switch_tf32(library: Any, operations: Sequence[Any], is_allowed: bool) -> Iterator[None]:
    """Allow or forbid TF32 in cuBLAS or cuDNN until the block ends. PyTorch has two flags for this, and both are set.

    The older flag is ``library.allow_tf32``. The newer, which kernels follow, is ``fp32_precision`` of each operation:
    ``"tf32"``, ``"ieee"`` (full float32), or ``"none"`` to inherit the global flag.
    """
    previous_precisions = [operation.fp32_precision for operation in operations]
    try:
        was_allowed = library.allow_tf32
    except RuntimeError:  # reading it fails while the two flags disagree, so it is the opposite of the newer
        was_allowed = "tf32" not in previous_precisions

    library.allow_tf32 = is_allowed
    for operation in operations:
        operation.fp32_precision = "tf32" if is_allowed else "ieee"
    try:
        yield
    finally:
        library.allow_tf32 = was_allowed
        for operation, precision in zip(operations, previous_precisions, strict=True):
            operation.fp32_precision = "none"  # inherit the global flag again, if that gives the former value
            if operation.fp32_precision != precision:
                operation.fp32_precision = precision


class Placeable(Protocol):
    """A module with several backends to choose from, such as a selective scan with kernels for some devices."""

    def place(self, device: torch.device, dtype: torch.dtype, trained: bool) -> tuple[str, str] | tuple[str, str, bool]:
        """Choose how to compute on a device; return the name of the backend and the reason.

        An optional third item, if True, marks the choice as routine: it is then logged, but not displayed.

        ``trained`` means that the model is already trained and only used here: if the backend it was trained with is
        not available, another one is chosen that gives the same results up to rounding.

        Raises:
            ValueError: the requested backend cannot be used here; the text says what to do.
        """


def choose_backends(
    model: nn.Module, device: torch.device, precision: str = "no", trained: bool = False
) -> dict[str, Any] | None:
    """Call `Placeable.place` on every module that has it, and return the chosen backends; None if no module has it.

    Args:
        model: any model.
        device: where it will run.
        precision: ``no``, ``bf16`` or ``fp16``.
        trained: whether the model is already trained and only used here.

    Returns:
        ``{"backend": name, "reason": text}``, each joined by commas if modules chose differently. If they all made the
        same routine choice (see `Placeable.place`), it also holds ``"is_routine": True``.

    Raises:
        ConfigError: a requested backend cannot be used here.
    """
    dtype = {"no": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}[precision]
    if device.type == "cuda":
        disable_triton_without_compiler()
    module_methods = [find_optional_methods(module) for module in model.modules()]
    place_methods = [methods.place for methods in module_methods if methods.place is not None]
    try:
        choices = list(dict.fromkeys(place(device, dtype, trained) for place in place_methods))  # unique, in order
    except ValueError as error:
        raise ConfigError(str(error)) from error
    return _summarise_backends(choices) if choices else None


def _summarise_backends(choices: Sequence[tuple[str, str] | tuple[str, str, bool]]) -> dict[str, Any]:
    """Merge the distinct results of `Placeable.place`, each ``(name, reason)`` or ``(name, reason, is_routine)``."""
    if len(choices) == 1:
        name, reason, *optional_routine_flag = choices[0]
        summary: dict[str, Any] = {"backend": name, "reason": reason}
        if any(optional_routine_flag):
            summary["is_routine"] = True
        return summary
    return {
        "backend": ", ".join(name for name, *_ in choices),
        "reason": ", ".join(f"{name} {reason}" for name, reason, *_ in choices),
    }


def check_processes(actual: int, expected: int | None) -> None:
    """Raise a ConfigError if the number of running processes differs from ``--expect-processes``."""
    if expected is not None and actual != expected:
        raise ConfigError(
            f"{actual} process(es) are running, but --expect-processes says {expected}. On a CPU start them with: "
            f"torchrun --nproc_per_node {expected} -m medvid …"
        )
