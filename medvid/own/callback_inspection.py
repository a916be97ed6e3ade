"""Inspect a callback without calling it: its functions, their bytecode, and the variables that it holds or reads.

``callback_fingerprints.py`` hashes these, to detect that a callback was edited. Imports no torch.
"""

import dis
import functools
import inspect
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from types import CodeType, FunctionType
from typing import Any

_OPERATORS = ("BINARY_OP", "COMPARE_OP", "CONTAINS_OP", "IS_OP", "UNARY_NEGATIVE", "UNARY_NOT", "LOAD_SMALL_INT")


@dataclass(frozen=True)
class CallbackContents:
    """The name of a callback, its functions, and the values that it holds or reads."""

    name: str
    functions: list[FunctionType]
    values: dict[str, Any]


def inspect_callback(callback: Any) -> CallbackContents:
    """Collect the name, functions and variables of a partial, a bound method, a function or an object."""
    if isinstance(callback, functools.partial):
        contents = inspect_callback(callback.func)
        positional = {f"argument {position}": value for position, value in enumerate(callback.args, 1)}
        return CallbackContents(contents.name, contents.functions, contents.values | positional | callback.keywords)
    if inspect.ismethod(callback):
        owner = inspect_callback(callback.__self__)
        return CallbackContents(f"{owner.name}.{callback.__name__}", owner.functions, owner.values)
    if inspect.isfunction(callback):
        # A decorated function counts together with the function that it wraps.
        functions = [function for function in (callback, inspect.unwrap(callback)) if inspect.isfunction(function)]
        return CallbackContents(callback.__name__, functions, _read_all_variables(functions))
    return _inspect_object(callback)


def _inspect_object(callback: object) -> CallbackContents:
    """Collect an object's methods, the variables that they read, and its class and instance attributes."""
    class_members: dict[str, Any] = {}
    for base in reversed(type(callback).__mro__):  # a subclass overrides its bases
        class_members |= vars(base)
    methods = [member for _name, member in sorted(class_members.items()) if inspect.isfunction(member)]
    values = _read_all_variables(methods)
    values |= {name: value for name, value in class_members.items() if not name.startswith("_")}
    values |= {slot: getattr(callback, slot, None) for slot in class_members.get("__slots__", ())}
    values |= getattr(callback, "__dict__", {})
    return CallbackContents(type(callback).__name__, methods, values)


def _read_all_variables(functions: Iterable[FunctionType]) -> dict[str, Any]:
    return {name: value for function in functions for name, value in _read_variables(function).items()}


def _read_variables(function: FunctionType) -> dict[str, Any]:
    """Return a function's default arguments, and the global and closure variables that it uses."""
    code = function.__code__
    values = {name: function.__globals__[name] for name in _list_globals(code) if name in function.__globals__}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the closure variable is not assigned yet
            values[name] = cell.cell_contents
    arguments = code.co_varnames[: code.co_argcount]
    # The defaults belong to the last arguments.
    defaults = dict(zip(reversed(arguments), reversed(function.__defaults__ or ()), strict=False))
    return values | defaults | (function.__kwdefaults__ or {})


def _list_globals(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):
            yield from _list_globals(instruction.argval)


def list_operands(code: CodeType) -> Iterator[str]:
    """Yield the constants, operators and non-local names in bytecode, in order. Local names are ignored."""
    for instruction in dis.get_instructions(code):
        operand = instruction.argval
        if isinstance(operand, CodeType):
            yield from list_operands(operand)
        elif isinstance(operand, frozenset):
            yield from sorted(map(repr, operand))
        elif instruction.opname in _OPERATORS:
            yield f"{instruction.opname} {operand}"
        elif instruction.opcode in (*dis.hasconst, *dis.hasname) and operand is not None:
            yield repr(operand)
