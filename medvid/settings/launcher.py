"""Translate the options of ``accelerate launch`` to medvid's settings. Imports torch only under that launcher.

For example, ``accelerate launch --mixed_precision bf16`` stands for ``train.precision=bf16``. The launcher passes most
options on in ``ACCELERATE_…`` environment variables. The others are read from the command line of the parent process.
"""

import functools
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from medvid.settings.launch_command import read_parent_commands
from medvid.settings.origins import FROM_LAUNCHER, Origin
from medvid_core.caller import spell_origin
from medvid_core.errors import ConfigError
from medvid_core.specs import Settings

LAUNCHER = str(FROM_LAUNCHER)
"""The name of the launcher in messages."""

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
_ACCELERATE_PROGRAM = re.compile(
    r"accelerate([-_]launch|\.commands\.launch|\.commands\.accelerate_cli)?(\.exe|-script\.py)?"
)
"""Accelerate's program or module, such as ``accelerate``, ``accelerate-launch`` or ``accelerate.commands.launch``."""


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
    settings = {}
    for key, option in _OPTIONS.items():
        text = _read_variable(option.upper()) or command_options.get(option)
        if text:
            settings[key] = _parse_option(key, text)
    return settings


def _parse_option(key: str, text: str) -> Any:
    """Convert the text of a launcher option to the value of the setting ``key``."""
    if key == "train.precision":
        return _parse_precision(text)
    if key == "train.compile":
        return _parse_dynamo_backend(text)
    try:
        return int(text) if key == "train.accumulate" else float(text)
    except ValueError as error:
        raise ConfigError(f"{text!r} is no number. Give {LAUNCHER} a number for --{_OPTIONS[key]}.") from error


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
    """Return ``train.compile``. medvid compiles only with the backend ``inductor``, and with no further options."""
    if backend == "no":
        return False
    extra_options = [f"--dynamo_{name.lower()}" for name in _COMPILE_OPTIONS if _read_variable(f"DYNAMO_{name}")]
    if backend == "inductor" and not extra_options:
        return True
    unsupported = ", ".join(extra_options) if backend == "inductor" else backend
    raise ConfigError(
        f"medvid does not compile with {unsupported}. Give {LAUNCHER} --dynamo_backend inductor alone, or no."
    )


@functools.cache
def _read_launcher_options() -> Mapping[str, str]:
    """Return the options on the launcher's command line.

    The environment variables are not enough: the launcher passes gradient accumulation and clipping on only to
    DeepSpeed, and its variables do not distinguish an explicit ``no`` from a default.
    """
    for command in read_parent_commands():
        options = parse_launcher_options(command)
        if options is not None:
            return options
    return {}


def parse_launcher_options(command: Sequence[str]) -> dict[str, str] | None:
    """Return the options on a command line that correspond to settings, or None if it is not ``accelerate launch``.

    ``accelerate launch --mixed_precision no train.py`` gives ``{"mixed_precision": "no"}``.
    """
    arguments = _find_launch_arguments(command)
    if arguments is None:
        return None
    from accelerate.commands.launch import launch_command_parser  # it imports torch

    namespace, _ = launch_command_parser().parse_known_args(arguments)
    parsed = vars(namespace)
    return {option: str(parsed[option]).lower() for option in _OPTIONS.values() if parsed[option] is not None}


def _find_launch_arguments(command: Sequence[str]) -> list[str] | None:
    """Return the words after ``accelerate launch``, however that is spelt; None if the command line lacks it."""
    names = [re.split(r"[/\\]", word)[-1] for word in command]  # without their folders, also on Windows
    for index, name in enumerate(names):
        if not _ACCELERATE_PROGRAM.fullmatch(name):
            continue
        if "launch" in name:  # one word, such as "accelerate-launch"
            return list(command[index + 1 :])
        if names[index + 1 : index + 2] == ["launch"]:  # two words
            return list(command[index + 2 :])
    return None
