"""Recognise the callbacks of a run by what can be seen of them. Imports no torch.

A callback returns nothing and may write files, so it cannot be tried like a loss. Yet it may change what is trained,
for example through a weight that the loss reads. So its name, its statements and its options count.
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

from medvid.own.stored_fingerprints import read_stored
from medvid.system.hashes import hash_of
from medvid_core.errors import ConfigError

_OPERATORS = ("BINARY_OP", "COMPARE_OP", "CONTAINS_OP", "IS_OP", "UNARY_NEGATIVE", "UNARY_NOT", "LOAD_SMALL_INT")

FAILED_CALLBACK = "failed_callback"
"""The entry of a run's record that holds the index of the callback whose exception has stopped the run."""


class CallbackFingerprint(msgspec.Struct, frozen=True):
    """What a run keeps of a callback.

    Attributes:
        name: of its function or class.
        python: the version of Python. Another one compiles the same code differently.
        code: a hash of the constants, operators and outer names in its code.
        options: a hash of each plain value that it holds or reads, by name.
        is_method: whether it may choose the training method.
    """

    name: str
    python: str
    code: str
    options: dict[str, str]
    is_method: bool = False


@dataclass(frozen=True)
class _Parts:
    """The name of a callback, its functions, and the values that it holds or reads."""

    name: str
    functions: list[FunctionType]
    values: dict[str, Any]


_brought: list[CallbackFingerprint] = []
"""The callbacks of the running call, as they were when it began."""

_state: set[tuple[str, str]] = set()
"""The names of a callback and of a value that has changed during a call, such as a list of scores. It is no option."""


@contextmanager
def track_callbacks(callbacks: Sequence[object]) -> Iterator[None]:
    """Let these be the callbacks of the running call until the block ends."""
    outer = list(_brought)
    _brought[:] = initial = [_take_fingerprint(callback) for callback in callbacks]
    try:
        yield
    finally:
        _brought[:] = outer
        for before, after in zip(initial, map(_take_fingerprint, callbacks), strict=True):
            changed = before.options.items() ^ after.options.items()
            _state.update((before.name, option) for option, _ in changed)


def fingerprint_callbacks() -> list[Any]:
    """Return the entry ``callbacks`` of a run's record, as plain data."""
    return list(msgspec.to_builtins(_brought))


def accept_repaired_callback(record: dict[str, Any]) -> None:
    """In the record of a resumed run that a callback has stopped, put the callbacks with which it goes on."""
    if record.pop(FAILED_CALLBACK, None) is not None:
        record["callbacks"] = fingerprint_callbacks()


def describe_changed_callbacks(record: Mapping[str, Any], is_resumed: bool) -> str:
    """Say how the callbacks of the running call differ from those in a run's record; empty if they do not.

    A run that ``is_resumed`` by itself may do without its callbacks, which have often been what stopped it. It may
    also get others if it has no code that they could change. In any run, a callback that has failed may be repaired or
    left out. None of this holds for one that chooses the training method.
    """
    if "callbacks" not in record:  # releases up to 0.9.0
        return ""
    stored = read_stored(record["callbacks"], list[CallbackFingerprint])
    current = list(_brought)
    failed: int | None = record.get(FAILED_CALLBACK)
    if failed is not None and failed in range(len(stored)) and not stored[failed].is_method:
        if len(current) == len(stored) and not current[failed].is_method:
            del current[failed]
        del stored[failed]
    if is_resumed and not (current and record.get("fingerprints")):
        stored = [callback for callback in stored if callback.is_method]
        current = [callback for callback in current if callback.is_method]
    if [callback.name for callback in stored] != [callback.name for callback in current]:
        return f"was trained with {_list_names(stored)}, but this call has {_list_names(current)}."
    for before, now in zip(stored, current, strict=True):
        if before.python == now.python and before.code != now.code:
            return f"was trained with other code for the callback {now.name}, which you have edited."
        for option, value in now.options.items():
            if before.options.get(option, value) != value:
                return f"was trained with another value of {option} in the callback {now.name}."
    return ""


def _list_names(callbacks: Sequence[CallbackFingerprint]) -> str:
    return f"the callbacks [{', '.join(callback.name for callback in callbacks)}]" if callbacks else "no callbacks"


def _take_fingerprint(callback: object) -> CallbackFingerprint:
    parts = _take_apart(callback)
    options = {}
    for option, value in parts.values.items():
        if (parts.name, option) not in _state and not isinstance(value, Path) and not _is_clock_reading(value):
            with suppress(ConfigError, RecursionError):  # it is no plain value
                options[option] = hash_of(value)[:16]
    statements = [list(_list_operands(function.__code__)) for function in parts.functions]
    code = hash_of([statements, _list_given_arguments(callback)])[:16]
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    return CallbackFingerprint(parts.name, python, code, options, hasattr(callback, "medvid_method"))


def _list_given_arguments(callback: object) -> list[str]:
    """Return the arguments that a `functools.partial` fixes: an option that only one run has is not compared."""
    if not isinstance(callback, functools.partial):
        return []
    return [str(len(callback.args)), *sorted(callback.keywords)]


def _take_apart(callback: Any) -> _Parts:
    if isinstance(callback, functools.partial):
        parts = _take_apart(callback.func)
        positional = {f"argument {number}": value for number, value in enumerate(callback.args, 1)}
        return _Parts(parts.name, parts.functions, parts.values | positional | callback.keywords)
    if inspect.ismethod(callback):
        owner = _take_apart(callback.__self__)
        return _Parts(f"{owner.name}.{callback.__name__}", owner.functions, owner.values)
    if inspect.isfunction(callback):
        functions = [function for function in (callback, inspect.unwrap(callback)) if inspect.isfunction(function)]
        values = {name: value for function in functions for name, value in _read_variables(function).items()}
        return _Parts(callback.__name__, functions, values)
    members = {name: value for base in reversed(type(callback).__mro__) for name, value in vars(base).items()}
    methods = {name: member for name, member in sorted(members.items()) if inspect.isfunction(member)}
    values = {name: value for method in methods.values() for name, value in _read_variables(method).items()}
    attributes = {name: value for name, value in members.items() if not name.startswith("_")}
    attributes |= {slot: getattr(callback, slot, None) for slot in members.get("__slots__", ())}
    attributes |= getattr(callback, "__dict__", {})
    return _Parts(type(callback).__name__, list(methods.values()), values | attributes)


def _read_variables(function: FunctionType) -> dict[str, Any]:
    """Return the defaults of a function, and the outer variables that it uses."""
    code = function.__code__
    values = {name: function.__globals__[name] for name in _list_globals(code) if name in function.__globals__}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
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
    """Yield the constants, operators and outer names of code, in order. Layout and local names leave no trace."""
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
    """Whether a number is a time since this program began, such as the start of a timer. It differs in every call."""
    if not isinstance(value, float):
        return False
    age = time.time() - psutil.Process().create_time() + 1
    is_round = value == round(value, 5)  # soon after a boot, its clocks pass the values that people type
    clocks = (time.time,) if is_round else (time.time, time.monotonic, time.perf_counter)
    return any(0 <= clock() - value <= age for clock in clocks)
