"""The context in which every command runs: thread limits, several processes, and GPU errors. Imports no torch.

A *launcher* is a program that starts a command in several processes, such as ``torchrun`` or ``accelerate launch``. It
tells each of them its ``RANK`` and their number, ``WORLD_SIZE``, through environment variables.
"""

import ctypes
import os
import platform
import sys
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from medvid.system.console import Printer
from medvid.system.error_reporting import is_distributed_launch
from medvid.system.gpu_errors import explain_gpu_error, suggest_freeing_memory
from medvid.system.workers import limit_threads
from medvid_core.errors import MedvidError

_INFERENCE_COMMANDS = ("evaluate", "predict", "stream", "explain", "calibrate", "features", "preprocess", "serve")
_SINGLE_PROCESS_COMMANDS = (
    *("report", "data", "data collect", "annotate", "calibrate", "explain", "board", "cardiobench"),
    *("pull", "import", "serve", "stream", "export", "push", "doctor", "plugins"),
)

_SAVE_MEMORY = (
    "In training, you can also raise train.accumulate, or use train.checkpointing=true or a smaller clip.size."
)

# Parameters of glibc's allocator; see mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


@contextmanager
def command_context(arguments: Namespace, printer: Printer) -> Iterator[None]:
    """Set up threads, the allocator and the process group. Several processes monitor one another, and end together.

    Raises:
        MedvidError: a GPU's memory is full, cuDNN does not work, or as `hosts.join_processes`.
    """
    from_python = getattr(arguments, "from_python", False)
    with ExitStack() as stack:
        # A job script has set WORLD_SIZE, but no launcher has started this process. Hide it until the command ends.
        if "WORLD_SIZE" in os.environ and "RANK" not in os.environ:
            stack.callback(os.environ.update, WORLD_SIZE=os.environ.pop("WORLD_SIZE"))
        limit_threads(from_python)
        if not from_python:
            reuse_freed_memory()
        _check_launcher(getattr(arguments, "command", ""))
        try:
            if not is_distributed_launch():
                yield
                return
            from medvid.system.devices import create_accelerator
            from medvid.system.peers import PeerMonitor
            from medvid.training.scaling.hosts import join_processes

            join_processes(arguments)
            accelerator = create_accelerator()
            with PeerMonitor(accelerator, printer):
                yield
                accelerator.wait_for_everyone()  # the main process may still fail while it writes the results
        except RuntimeError as error:
            remedy = f"{suggest_freeing_memory()} {_SAVE_MEMORY}"
            if not (explanation := explain_gpu_error(error, remedy=remedy)):
                raise
            raise MedvidError(explanation) from error


def _check_launcher(command: str) -> None:
    """Reject several processes for a single-process command; warn if the launcher's precision or tasks go unused."""
    if command in _SINGLE_PROCESS_COMMANDS and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise MedvidError(f"{command} works in one process. Start it without a launcher: medvid-run {command} …")
    is_half_precision = os.environ.get("ACCELERATE_MIXED_PRECISION", "").lower() in ("bf16", "fp16")
    if is_half_precision and command in _INFERENCE_COMMANDS and os.environ.get("RANK", "0") == "0":
        print(
            f"note     The command {command} computes in float32: the launcher's precision is for training.",
            file=sys.stderr,
        )
    if {"WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE"} & os.environ.keys():  # a launcher or MPI has formed a group
        return
    # This process works alone. Tell the user if the environment shows that they tried to start several.
    if {"ACCELERATE_DYNAMO_BACKEND", "MASTER_PORT"} <= os.environ.keys():
        reason = "accelerate launch started only one; give it --multi_gpu instead of --cpu, also without a GPU"
    elif int(os.environ.get("SLURM_STEP_NUM_TASKS", "1")) > 1:
        reason = "each task of srun works alone; to share the work, let srun start torchrun"
    else:
        return
    print(f"runs on  1 process: {reason}", file=sys.stderr)


def reuse_freed_memory() -> None:
    """Keep up to 1 GiB of freed blocks below 32 MiB; do nothing without glibc, or if the user has set these limits.

    By default glibc returns large blocks to the system at once, so every training step on a CPU pays page faults for
    all its activations again: up to a sixth of a run. The setting holds for the whole process, so only the command
    changes it, never the Python API.
    """
    user_limits = {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES"} & os.environ.keys()
    if user_limits or platform.system() != "Linux" or platform.libc_ver()[0] != "glibc":
        return
    mallopt = ctypes.CDLL(None).mallopt
    if mallopt(_M_MMAP_THRESHOLD, 32 * 2**20):
        mallopt(_M_TRIM_THRESHOLD, 2**30)
