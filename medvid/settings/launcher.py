"""Translate the options of ``accelerate launch`` to medvid's settings. Imports torch only under that launcher.

For example, ``accelerate launch --mixed_precision bf16`` stands for ``train.precision=bf16``. The launcher passes most
options on in ``ACCELERATE_…`` environment variables. The others are read from the command line of the parent process.

`find_program` reconstructs how the program was launched, for messages that show a command to run.
"""

import functools
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import psutil

from medvid.settings.origins import FROM_LAUNCHER, Origin
from medvid_core.caller import spell_origin
from medvid_core.errors import ConfigError, shell_quote
from medvid_core.specs import Settings

LAUNCHER = str(FROM_LAUNCHER)

_OPTIONS = {
    "train.precision": "mixed_precision",
    "train.accumulate": "gradient_accumulation_steps",
    "train.compile": "dynamo_backend",
    "optimizer.clip_norm": "gradient_clipping",
}
"""The launcher's option for each setting."""
_SHARDING_BACKENDS = ("FSDP", "DEEPSPEED", "MEGATRON_LM", "PARALLELISM_CONFIG")
_COMPILE_OPTIONS = ("MODE", "USE_FULLGRAPH", "USE_DYNAMIC", "USE_REGIONAL_COMPILATION")
_UNSET = ("", "no", "none", "false", "0", "default")
# The name of any launcher of several processes, and the spellings of Accelerate's program or module.
_LAUNCHERS = re.compile(r"(torchrun|torch\.distributed\.\w+|accelerate[\w.-]*)(\.exe)?$")
_PROGRAM = re.compile(r"accelerate([-_]launch|\.commands\.launch|\.commands\.accelerate_cli)?(\.exe|-script\.py)?")


def reject_launcher_sharding() -> None:
    """Reject Accelerate's own sharding (FSDP, DeepSpeed and others), which medvid can neither evaluate nor save.

    Raises:
        ConfigError: the launcher is configured to use it.
    """
    for name in _SHARDING_BACKENDS:
        if _read_variable(f"USE_{name}"):
            raise ConfigError(
                f"{LAUNCHER} is set to use {name}, which medvid can neither evaluate nor save. Start it with "
                "--multi_gpu instead, and shard the network with train.shard=true."
            )


def read_launcher_settings() -> dict[str, Any]:
    """Return the settings that the launcher's options, its file or its environment variables stand for.

    Raises:
        ConfigError: the launcher requests something that medvid cannot train with.
    """
    reject_launcher_sharding()
    # The launcher always sets this variable, so without it there is no launcher's command line to read.
    command_options = _read_launcher_options() if "ACCELERATE_DYNAMO_BACKEND" in os.environ else {}
    texts = {key: _read_variable(option.upper()) or command_options.get(option) for key, option in _OPTIONS.items()}
    parsers: dict[str, Callable[[str], Any]] = {
        "train.precision": _parse_precision,
        "train.accumulate": int,
        "train.compile": _parse_dynamo_backend,
        "optimizer.clip_norm": float,
    }
    settings: dict[str, object] = {}
    for key, text in texts.items():
        if not text:
            continue
        try:
            settings[key] = parsers[key](text)
        except ValueError as error:
            raise ConfigError(f"{text!r} is no number. Give {LAUNCHER} a number for --{_OPTIONS[key]}.") from error
    return settings


def check_launcher(settings: Settings, origin: Callable[[str], Origin]) -> None:
    """Check that the settings agree with the launcher's. ``origin`` returns the origin of a key, for the message.

    Raises:
        ConfigError: a setting contradicts the launcher. The message names both values.
    """
    for key, launcher_value in read_launcher_settings().items():
        value = settings.get(key, launcher_value)
        if value != launcher_value:
            raise ConfigError(
                f"{LAUNCHER} is set to {_format_option(key, launcher_value)}, which contradicts "
                f"{key}={str(value).lower()} ({spell_origin(origin(key))}). Give the launcher "
                f"{_format_option(key, value)} or, for a new run, set {key}={str(launcher_value).lower()}."
            )


def _format_option(key: str, value: Any) -> str:
    if key == "train.compile":
        value = "inductor" if value else "no"
    return f"--{_OPTIONS[key]} {value}"


def _read_variable(name: str) -> str:
    """Return one of Accelerate's environment variables, or "" for the values that it writes when nothing was chosen."""
    value = os.environ.get(f"ACCELERATE_{name}", "").strip().lower()
    return "" if value in _UNSET else value


def _parse_precision(name: str) -> str:
    if name not in ("no", "bf16", "fp16"):
        raise ConfigError(f"medvid cannot train in {name}. Give {LAUNCHER} --mixed_precision bf16, fp16 or no.")
    return name


def _parse_dynamo_backend(backend: str) -> bool:
    if backend == "no":
        return False
    extra_options = [f"--dynamo_{name.lower()}" for name in _COMPILE_OPTIONS if _read_variable(f"DYNAMO_{name}")]
    if backend != "inductor" or extra_options:
        raise ConfigError(
            f"medvid does not compile with {', '.join(extra_options) if backend == 'inductor' else backend}. "
            f"Give {LAUNCHER} --dynamo_backend inductor alone, or no."
        )
    return True


def find_program(arguments: Sequence[str]) -> str:
    """Return what was typed before medvid's own ``arguments``: the launcher with its options, or ``medvid-run``."""
    program = _find_launcher(list(arguments))
    # Under Slurm, add srun. SLURM_PTY_PORT marks an interactive shell, in which the user typed the command without it.
    if "SLURM_STEP_NUM_TASKS" in os.environ and "SLURM_PTY_PORT" not in os.environ:
        program = ["srun", "--ntasks", os.environ["SLURM_STEP_NUM_TASKS"], *program]
    return " ".join(map(shell_quote, program))


def _find_launcher(arguments: list[str]) -> list[str]:
    """Return the command line of the launcher that started this process, without the trailing ``arguments``."""
    if not {"TORCHELASTIC_RUN_ID", "ACCELERATE_DYNAMO_BACKEND"} & os.environ.keys():
        return ["medvid-run"]
    for command in _read_parent_commands():
        if command[-len(arguments) :] == arguments and any(map(_LAUNCHERS.search, command[:3])):
            name = os.path.basename(command[1])
            # For a script, the system shows "python /path/to/torchrun ...", where the user typed "torchrun ...".
            if _LAUNCHERS.search(name) and shutil.which(name):
                return [name, *command[2 : -len(arguments)]]
            return command[: -len(arguments)]
    # A launcher is in use, but its process is not visible, as in a container. Suggest an equivalent command.
    num_processes = os.environ.get("LOCAL_WORLD_SIZE", "1")
    return ["medvid-run"] if num_processes == "1" else ["torchrun", "--nproc_per_node", num_processes, "-m", "medvid"]


def _read_parent_commands() -> Iterator[list[str]]:
    with suppress(psutil.Error):
        yield from (parent.cmdline() for parent in psutil.Process().parents())


@functools.cache
def _read_launcher_options() -> Mapping[str, str]:
    """Return the options on the launcher's command line.

    The environment variables are not enough: the launcher passes gradient accumulation and clipping on only to
    DeepSpeed, and its variables do not distinguish an explicit ``no`` from a default.
    """
    return next(
        (options for options in map(parse_launcher_options, _read_parent_commands()) if options is not None), {}
    )


def parse_launcher_options(command: Sequence[str]) -> dict[str, str] | None:
    """Return the options on a command line that correspond to settings, or None if it is not ``accelerate launch``."""
    names = [re.split(r"[/\\]", argument)[-1] for argument in command]
    for index, name in enumerate(names):
        if not _PROGRAM.fullmatch(name):
            continue
        if "launch" in name or names[index + 1 : index + 2] == ["launch"]:
            from accelerate.commands.launch import launch_command_parser

            first_argument = index + (1 if "launch" in name else 2)
            namespace, _ = launch_command_parser().parse_known_args(list(command[first_argument:]))
            parsed = vars(namespace)
            return {option: str(parsed[option]).lower() for option in _OPTIONS.values() if parsed[option] is not None}
    return None
