"""Find which objects refer to which, through containers, attributes, closures, globals and hooks.

``copying.py`` uses this to find the lambdas and hooks that lead back to a module. Objects are identified by their
``id``, since many are not hashable.
"""

import functools
import sys
import weakref
from collections import defaultdict
from collections.abc import Container, Iterable
from contextlib import suppress
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from torch import Tensor, nn

_ATOMIC_TYPES = int | float | str | bytes | type | ModuleType | None
TENSOR_HOOK_ATTRIBUTES = ("_backward_hooks", "_post_accumulate_grad_hooks")


class ReferenceGraph:
    """The objects that are reachable from some roots.

    Args:
        roots: the objects from which references are followed.
        copied_ids: the ids of objects that were copied. Their attributes are followed even if they are a library's.

    Attributes:
        objects: the roots and all objects that they lead to, by ``id``.
    """

    def __init__(self, roots: Iterable[Any], copied_ids: Container[int]) -> None:
        self.objects = {id(root): root for root in roots}
        self._referrer_ids: dict[int, list[int]] = defaultdict(list)
        pending = list(self.objects.values())
        while pending:
            referrer = pending.pop()
            for value in _list_references(referrer, is_copied=id(referrer) in copied_ids):
                if isinstance(value, _ATOMIC_TYPES):
                    continue
                self._referrer_ids[id(value)].append(id(referrer))
                if id(value) not in self.objects:
                    self.objects[id(value)] = value
                    pending.append(value)

    def find_dependent_ids(self, targets: Iterable[Any]) -> set[int]:
        """Return the ids of the targets, and of all objects that refer to one of them, directly or indirectly."""
        dependent_ids = {id(target) for target in targets}
        pending_ids = list(dependent_ids)
        while pending_ids:
            new_ids = set(self._referrer_ids[pending_ids.pop()]) - dependent_ids
            dependent_ids |= new_ids
            pending_ids += new_ids
        return dependent_ids


def _list_references(value: Any, is_copied: bool) -> list[Any]:
    """List the objects that an object refers to. Library objects are not traversed: a logger may reach everything."""
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, list | tuple | set | frozenset):
        return list(value)
    if isinstance(value, FunctionType):
        namespaces = (value.__kwdefaults__ or {}, vars(value), read_globals(value))
        variables = [variable for namespace in namespaces for variable in namespace.values()]
        return [*(value.__closure__ or ()), *(value.__defaults__ or ()), *variables]
    if isinstance(value, CellType):
        with suppress(ValueError):  # the enclosing function has not set the variable
            return [value.cell_contents]
    if isinstance(value, MethodType | BuiltinMethodType):
        return [value.__self__, getattr(value, "__func__", None)]
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if type(value) is weakref.ref:
        return [value()]
    is_always_traversed = is_copied or isinstance(value, nn.Module | Tensor | SimpleNamespace)
    if not is_always_traversed and _is_library(type(value).__module__):
        return []
    hooks = [getattr(value, name) for name in TENSOR_HOOK_ATTRIBUTES] if isinstance(value, Tensor) else []
    return [*getattr(value, "__dict__", {}).values(), *hooks]


def read_globals(function: FunctionType) -> dict[str, Any]:
    """Return the global variables that a function of the user's program names."""
    if _is_library(function.__globals__.get("__name__", "")):
        return {}
    variables = {}
    for name in _list_names(function.__code__):
        with suppress(KeyError):  # the name of an attribute or of a built-in
            variables[name] = function.__globals__[name]
    return variables


def _list_names(code: CodeType) -> list[str]:
    nested = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return [*code.co_names, *(name for inner in nested for name in _list_names(inner))]


@functools.cache
def _is_library(module_name: str) -> bool:
    """Whether a Python module belongs to the standard library, to medvid or to an installed package."""
    package = str(module_name).partition(".")[0]
    file = str(getattr(sys.modules.get(module_name), "__file__", ""))
    library_packages = {*sys.stdlib_module_names, "medvid", "medvid_core"} - {"__main__"}
    is_installed = "-packages" in file  # site-packages or dist-packages
    return package in library_packages or is_installed
