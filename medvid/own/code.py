"""Recognise edits of a user's code, including the classes, functions and constants that it uses. Imports no torch."""

import functools
import inspect
import re
import sys
import zlib
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType

_PLAIN = int | float | str | bytes | None


def hash_code(thing: object) -> str:
    """Return a checksum of a function or an object. Comments, layout and the code of libraries do not count."""
    package = str(getattr(thing, "__module__", "")).partition(".")[0]
    return f"{zlib.crc32(repr(list(_walk(thing, package, {}))).encode()):08x}"


def _walk(thing: object, package: str, seen: dict[int, object]) -> Iterator[str]:
    """Yield the plain values and the instructions that can be reached from an object."""
    if isinstance(thing, _PLAIN):
        yield repr(thing)
    elif isinstance(thing, set | frozenset):
        yield from sorted(repr(each) for each in thing if isinstance(each, _PLAIN))
    elif id(thing) not in seen:
        seen[id(thing)] = thing
        for part in _list_parts(thing, package):
            yield from _walk(part, package, seen)


def _list_parts(thing: object, package: str) -> list[object]:
    """Return what decides the behaviour of an object. Of a library's function or class, that is its name."""
    if isinstance(thing, list | tuple | dict):
        return list(thing.items() if isinstance(thing, dict) else thing)
    if isinstance(thing, functools.partial):
        return [thing.func, thing.args, thing.keywords]
    if isinstance(thing, CodeType):
        return [thing.co_code, thing.co_consts, thing.co_names]
    if not _is_users(thing, package):
        wrapped = [getattr(thing, name, None) for name in ("__wrapped__", "__func__", "__self__", "fget")]
        return [] if inspect.ismodule(thing) else [getattr(thing, "__name__", None), *wrapped]
    if inspect.isfunction(thing):
        names = _list_names(thing.__code__)
        used = [thing.__globals__[name] for name in names if name in thing.__globals__]
        modules = [each for each in used if inspect.ismodule(each) and _is_users(each, package)]
        used += [vars(module).get(name) for module in modules for name in names]
        for cell in thing.__closure__ or ():
            with suppress(ValueError):  # the enclosing function has not set the variable yet
                used.append(cell.cell_contents)
        return [thing.__code__, thing.__defaults__, thing.__kwdefaults__, *used]
    if inspect.ismodule(thing):  # the function that uses it has listed what it takes from there
        return []
    attributes = getattr(thing, "__dict__", {}).items()
    members = [each for name, each in attributes if callable(each) or not re.fullmatch("_(?!modules).*|training", name)]
    return [thing.__bases__ if isinstance(thing, type) else type(thing), *members]


def _list_names(code: CodeType) -> list[str]:
    inner = [name for each in code.co_consts if isinstance(each, CodeType) for name in _list_names(each)]
    return [*code.co_names, *inner]


def _is_users(thing: object, package: str) -> bool:
    """Whether an object is defined in this package, in a notebook, or in a file that is no part of a library."""
    name = str(thing.__name__ if inspect.ismodule(thing) else getattr(thing, "__module__", "builtins"))
    top = name.partition(".")[0]
    if top in sys.stdlib_module_names - {"__main__"} or top in ("torch", "medvid", "medvid_core"):
        return False
    file = str(getattr(sys.modules.get(name), "__file__", ""))
    return top == package or not (top.startswith("medvid_") or "-packages" in file)
