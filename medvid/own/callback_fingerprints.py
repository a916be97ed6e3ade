"""Fingerprints of a run's callbacks, taken from their bytecode and their options. Imports no torch.

A callback returns nothing and may write files, so it cannot be run on test inputs like a loss. It can still affect the
training, for example by changing a weight that the loss reads. Its name, bytecode and options are compared instead.

The *options* are the plain values that a callback holds or reads: attributes, default arguments, and global and closure
variables. Paths, timestamps, and variables that were seen to change during a call are not options.

`track_callbacks` takes the fingerprints when a call such as ``medvid.train`` begins. The run stores them in its record,
and `describe_changed_callbacks` compares them when the run is resumed or its results are to be reused.
"""

import dis
import functools
import inspect
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

import msgspec
import psutil

from medvid.own.stored_fingerprints import parse_fingerprints
from medvid.system.hashes import hash_value
from medvid_core.errors import ConfigError

_OPERATORS = ("BINARY_OP", "COMPARE_OP", "CONTAINS_OP", "IS_OP", "UNARY_NEGATIVE", "UNARY_NOT", "LOAD_SMALL_INT")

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


@dataclass(frozen=True)
class _CallbackContents:
    """The name of a callback, its functions, and the values that it holds or reads."""

    name: str
    functions: list[FunctionType]
    values: dict[str, Any]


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
            changed_options = before.options.items() ^ after.options.items()
            _mutable_state_names.update((before.name, option) for option, _ in changed_options)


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
    - A run that ``is_resumed`` on its own may omit its callbacks, since they are often what stopped it.
    - Such a run may also get other callbacks, if it has no custom code that they could affect.
    """
    if "callbacks" not in record:  # releases up to 0.9.0
        return ""
    stored = parse_fingerprints(record["callbacks"], list[CallbackFingerprint])
    current = list(_active_fingerprints)
    failed_index: int | None = record.get(FAILED_CALLBACK)
    if failed_index is not None and failed_index in range(len(stored)) and not stored[failed_index].is_method:
        # Leave the failed callback out of the comparison. If the number of callbacks is unchanged, it was repaired,
        # so its successor is left out too. Otherwise it was removed.
        if len(current) == len(stored) and not current[failed_index].is_method:
            del current[failed_index]
        del stored[failed_index]
    # A record has "fingerprints" only if the run used custom code or a third-party plugin.
    may_affect_custom_code = current and record.get("fingerprints")
    if is_resumed and not may_affect_custom_code:
        stored = [callback for callback in stored if callback.is_method]
        current = [callback for callback in current if callback.is_method]
    if [callback.name for callback in stored] != [callback.name for callback in current]:
        return f"was trained with {_format_names(stored)}, but this call has {_format_names(current)}."
    for stored_callback, current_callback in zip(stored, current, strict=True):
        if stored_callback.python == current_callback.python and stored_callback.code != current_callback.code:
            return f"was trained with other code for the callback {current_callback.name}, which you have edited."
        for option, value in current_callback.options.items():
            # An option that the stored fingerprint lacks is not compared.
            if stored_callback.options.get(option, value) != value:
                return f"was trained with another value of {option} in the callback {current_callback.name}."
    return ""


def _format_names(callbacks: Sequence[CallbackFingerprint]) -> str:
    return f"the callbacks [{', '.join(callback.name for callback in callbacks)}]" if callbacks else "no callbacks"


def _take_fingerprint(callback: object) -> CallbackFingerprint:
    contents = _inspect_callback(callback)
    options = {}
    for option, value in contents.values.items():
        is_state = (contents.name, option) in _mutable_state_names
        is_option = not (is_state or isinstance(value, Path) or _is_clock_reading(value))
        if is_option:
            with suppress(ConfigError, RecursionError):  # only plain values can be hashed
                options[option] = hash_value(value)[:16]
    statements = [list(_list_operands(function.__code__)) for function in contents.functions]
    code = hash_value([statements, _list_partial_arguments(callback)])[:16]
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    return CallbackFingerprint(contents.name, python, code, options, hasattr(callback, "medvid_method"))


def _list_partial_arguments(callback: object) -> list[str]:
    """List the arguments that a `functools.partial` binds.

    They enter the code hash, because an option that only one of two runs has is not compared.
    """
    if not isinstance(callback, functools.partial):
        return []
    return [str(len(callback.args)), *sorted(callback.keywords)]


def _inspect_callback(callback: Any) -> _CallbackContents:
    """Collect the name, functions and variables of a partial, a bound method, a function or an object."""
    if isinstance(callback, functools.partial):
        contents = _inspect_callback(callback.func)
        positional = {f"argument {position}": value for position, value in enumerate(callback.args, 1)}
        return _CallbackContents(contents.name, contents.functions, contents.values | positional | callback.keywords)
    if inspect.ismethod(callback):
        owner = _inspect_callback(callback.__self__)
        return _CallbackContents(f"{owner.name}.{callback.__name__}", owner.functions, owner.values)
    if inspect.isfunction(callback):
        functions = [function for function in (callback, inspect.unwrap(callback)) if inspect.isfunction(function)]
        values = {name: value for function in functions for name, value in _read_variables(function).items()}
        return _CallbackContents(callback.__name__, functions, values)
    members = {name: value for base in reversed(type(callback).__mro__) for name, value in vars(base).items()}
    methods = {name: member for name, member in sorted(members.items()) if inspect.isfunction(member)}
    values = {name: value for method in methods.values() for name, value in _read_variables(method).items()}
    attributes = {name: value for name, value in members.items() if not name.startswith("_")}
    attributes |= {slot: getattr(callback, slot, None) for slot in members.get("__slots__", ())}
    attributes |= getattr(callback, "__dict__", {})
    return _CallbackContents(type(callback).__name__, list(methods.values()), values | attributes)


def _read_variables(function: FunctionType) -> dict[str, Any]:
    """Return a function's default arguments, and the global and closure variables that it uses."""
    code = function.__code__
    values = {name: function.__globals__[name] for name in _list_globals(code) if name in function.__globals__}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the closure variable is not assigned yet
            values[name] = cell.cell_contents
    arguments = code.co_varnames[: code.co_argcount]
    defaults = dict(zip(reversed(arguments), reversed(function.__defaults__ or ()), strict=False))
    return values | defaults | (function.__kwdefaults__ or {})


def _list_globals(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):
            yield from _list_globals(instruction.argval)


def _list_operands(code: CodeType) -> Iterator[str]:
    """Yield the constants, operators and non-local names in bytecode, in order. Local names are ignored."""
    for instruction in dis.get_instructions(code):
        operand = instruction.argval
        if isinstance(operand, CodeType):
            yield from _list_operands(operand)
        elif isinstance(operand, frozenset):
            yield from sorted(map(repr, operand))
        elif instruction.opname in _OPERATORS:
            yield f"{instruction.opname} {operand}"
        elif instruction.opcode in (*dis.hasconst, *dis.hasname) and operand is not None:
            yield repr(operand)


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
