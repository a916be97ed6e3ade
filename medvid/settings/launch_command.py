"""Reconstruct how the program was launched, for messages that show a command to run again.

If the user typed ``torchrun --nproc_per_node 2 -m medvid --model unet``, medvid itself receives only ``--model unet``.
The rest is read from the command lines of the parent processes.
"""

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress

import psutil

from medvid_core.errors import shell_quote

_LAUNCHER_NAME = re.compile(r"(torchrun|torch\.distributed\.\w+|accelerate[\w.-]*)(\.exe)?$")
"""The program or module of a launcher, such as ``torchrun``, ``torch.distributed.run`` or ``accelerate-launch``."""


def find_program(arguments: Sequence[str]) -> str:
    """Return what was typed before medvid's own ``arguments``: the launcher with its options, or ``medvid-run``."""
    program = _find_launcher(list(arguments))
    # Under Slurm, add srun. SLURM_PTY_PORT marks an interactive shell, in which the user typed the command without it.
    if "SLURM_STEP_NUM_TASKS" in os.environ and "SLURM_PTY_PORT" not in os.environ:
        program = ["srun", "--ntasks", os.environ["SLURM_STEP_NUM_TASKS"], *program]
    return " ".join(map(shell_quote, program))


def _find_launcher(arguments: list[str]) -> list[str]:
    """Return the command line of the launcher that started this process, without the trailing ``arguments``."""
    has_launcher = "TORCHELASTIC_RUN_ID" in os.environ or "ACCELERATE_DYNAMO_BACKEND" in os.environ
    if not has_launcher:
        return ["medvid-run"]
    for command in read_parent_commands():
        ends_with_arguments = command[-len(arguments) :] == arguments
        # The launcher is among the first three words, as in "python -m torch.distributed.run".
        if ends_with_arguments and any(map(_LAUNCHER_NAME.search, command[:3])):
            return _restore_typed_command(command, len(arguments))
    # The launcher's process is not visible, as in a container. Suggest an equivalent command.
    num_processes = os.environ.get("LOCAL_WORLD_SIZE", "1")
    if num_processes == "1":
        return ["medvid-run"]
    return ["torchrun", "--nproc_per_node", num_processes, "-m", "medvid"]


def _restore_typed_command(command: list[str], num_arguments: int) -> list[str]:
    """Drop medvid's arguments from the end, and shorten ``python /path/to/torchrun`` to the ``torchrun`` as typed."""
    script_name = os.path.basename(command[1])
    if _LAUNCHER_NAME.search(script_name) and shutil.which(script_name):
        return [script_name, *command[2:-num_arguments]]
    return command[:-num_arguments]


def read_parent_commands() -> Iterator[list[str]]:
    """Yield the command line of each ancestor of this process, the nearest first, as far as they can be read."""
    with suppress(psutil.Error):
        yield from (parent.cmdline() for parent in psutil.Process().parents())
