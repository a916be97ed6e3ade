"""Fingerprints of a run's callbacks, taken from their bytecode and their options. Imports no torch.

A callback returns nothing and may write files, so it cannot be run on test inputs like a loss. It can still affect the
training, for example by changing a weight that the loss reads. Its name, bytecode and options are compared instead.

The *options* are the plain values that a callback holds or reads: attributes, default arguments, and global and closure
variables. Paths, timestamps, and variables that were seen to change during a call are not options.

`track_callbacks` takes the fingerprints when a call such as ``medvid.train`` begins. The run stores them in its record,
and `describe_changed_callbacks` compares them when the run is resumed or its results are to be reused.
"""

import functools
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import psutil

from medvid.own.callback_inspection import inspect_callback, list_operands
from medvid.own.stored_fingerprints import parse_fingerprints
from medvid.system.hashes import hash_value
from medvid_core.errors import ConfigError

_HASH_LENGTH = 16

FAILED_CALLBACK = "failed_callback"
"""The key, in a run's record, of the index of the callback whose exception stopped the run."""


class CallbackFingerprint(msgspec.Struct, frozen=True):
    """The stored fingerprint of a callback.

    Attributes:
        name: the name of its function or class.
        python: the Python version. Bytecode is comparable only within one version.
        code: a hash of the constants, operators, global names and attribute names in its bytecode.
        options: a hash of each plain value that it holds or reads, by name.
        is_method: whether it implements ``medvid_method``, the hook that chooses the training method.
    """

    name: str
    python: str
    code: str
    options: dict[str, str]
    is_method: bool = False


_active_fingerprints: list[CallbackFingerprint] = []
"""The fingerprints of the current call's callbacks, taken when the call began."""

_mutable_state_names: set[tuple[str, str]] = set()
"""Pairs (callback name, variable name) whose value changed during a call, such as a list of scores.

Such a variable is state, not an option, and is excluded from later fingerprints.
"""


@contextmanager
def track_callbacks(callbacks: Sequence[object]) -> Iterator[None]:
    """Context manager that sets the callbacks of the current call, and records which variables they mutate."""
    outer_fingerprints = list(_active_fingerprints)
    initial_fingerprints = [_take_fingerprint(callback) for callback in callbacks]
    _active_fingerprints[:] = initial_fingerprints
    try:
        yield
    finally:
        _active_fingerprints[:] = outer_fingerprints
        for before, after in zip(initial_fingerprints, map(_take_fingerprint, callbacks), strict=True):
            for option in before.options.keys() | after.options.keys():
                if before.options.get(option) != after.options.get(option):
                    _mutable_state_names.add((before.name, option))


def fingerprint_callbacks() -> list[Any]:
    """Return the entry ``callbacks`` of a run's record, as plain data."""
    return list(msgspec.to_builtins(_active_fingerprints))


def accept_repaired_callback(record: dict[str, Any]) -> None:
    """If a callback stopped the run that is being resumed, replace the record's callbacks with the current ones."""
    if record.pop(FAILED_CALLBACK, None) is not None:
        record["callbacks"] = fingerprint_callbacks()


def describe_changed_callbacks(record: Mapping[str, Any], is_resumed: bool) -> str:
    """Describe how the current callbacks differ from those in a run's record. Return "" if they do not.

    Some differences are allowed, except for a callback that chooses the training method:

    - A callback that raised an exception may be repaired or removed.
    - If the run ``is_resumed``, the call may omit all callbacks, since they are often what stopped the run.
    - If the run ``is_resumed`` and has no custom code that callbacks could affect, the call may give any callbacks.
    """
    if "callbacks" not in record:  # releases up to 0.9.0
        return ""
    stored = parse_fingerprints(record["callbacks"], list[CallbackFingerprint])
    current = list(_active_fingerprints)
    failed_index: int | None = record.get(FAILED_CALLBACK)
    if failed_index is not None:
        stored, current = _omit_failed_callback(stored, current, failed_index)
    has_custom_code = bool(record.get("fingerprints"))  # or a third-party plugin
    may_affect_custom_code = bool(current) and has_custom_code
    if is_resumed and not may_affect_custom_code:
        stored = [callback for callback in stored if callback.is_method]
        current = [callback for callback in current if callback.is_method]
    return _describe_first_difference(stored, current)


def _omit_failed_callback(
    stored: list[CallbackFingerprint], current: list[CallbackFingerprint], failed_index: int
) -> tuple[list[CallbackFingerprint], list[CallbackFingerprint]]:
    """Return both lists without the callback that stopped the run, unless it chooses the training method."""
    if failed_index not in range(len(stored)) or stored[failed_index].is_method:
        return stored, current
    was_replaced = len(current) == len(stored)  # otherwise it was removed
    if was_replaced and not current[failed_index].is_method:
        current = current[:failed_index] + current[failed_index + 1 :]
    return stored[:failed_index] + stored[failed_index + 1 :], current


def _describe_first_difference(stored: Sequence[CallbackFingerprint], current: Sequence[CallbackFingerprint]) -> str:
    """Return the rest of a sentence whose subject is the run; "" if the callbacks are the same."""
    if [callback.name for callback in stored] != [callback.name for callback in current]:
        return f"was trained with {_format_names(stored)}, but this call has {_format_names(current)}."
    for stored_callback, current_callback in zip(stored, current, strict=True):
        if stored_callback.python == current_callback.python and stored_callback.code != current_callback.code:
            return f"was trained with other code for the callback {current_callback.name}, which you have edited."
        for option, value in current_callback.options.items():
            if option in stored_callback.options and stored_callback.options[option] != value:
                return f"was trained with another value of {option} in the callback {current_callback.name}."
    return ""


def _format_names(callbacks: Sequence[CallbackFingerprint]) -> str:
    return f"the callbacks [{', '.join(callback.name for callback in callbacks)}]" if callbacks else "no callbacks"


def _take_fingerprint(callback: object) -> CallbackFingerprint:
    contents = inspect_callback(callback)
    options = {}
    for option, value in contents.values.items():
        is_state = (contents.name, option) in _mutable_state_names
        is_option = not (is_state or isinstance(value, Path) or _is_clock_reading(value))
        if is_option:
            with suppress(ConfigError, RecursionError):  # only plain values can be hashed
                options[option] = hash_value(value)[:_HASH_LENGTH]
    operands = [list(list_operands(function.__code__)) for function in contents.functions]
    code = hash_value([operands, _list_partial_arguments(callback)])[:_HASH_LENGTH]
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    return CallbackFingerprint(contents.name, python, code, options, is_method=hasattr(callback, "medvid_method"))


def _list_partial_arguments(callback: object) -> list[str]:
    """List the arguments that a `functools.partial` binds.

    They enter the code hash, because an option that only one of two runs has is not compared.
    """
    if not isinstance(callback, functools.partial):
        return []
    return [str(len(callback.args)), *sorted(callback.keywords)]


def _is_clock_reading(value: object) -> bool:
    """Return whether a value looks like a timestamp taken during this process, such as the start of a timer.

    Such a value differs in every call, so it must not count as an option.
    """
    if not isinstance(value, float):
        return False
    process_age_s = time.time() - psutil.Process().create_time() + 1
    # Soon after a boot, the monotonic clocks are small, so an option such as 30.0 could pass for one of their readings.
    # A round number is therefore compared with the wall clock only.
    is_round = value == round(value, 5)
    clocks = (time.time,) if is_round else (time.time, time.monotonic, time.perf_counter)
    return any(0 <= clock() - value <= process_age_s for clock in clocks)
