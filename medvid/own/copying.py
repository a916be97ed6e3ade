"""Copy a module so that the copy computes with its own layers and weights.

`copy.deepcopy` shares functions. A lambda, a hook or a patched method that refers to a layer would go on using the
original's, so such functions are made again around the copied layers. It also drops the attributes and hooks of
parameters, which are restored here.
"""

import copy
import functools
import sys
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from torch import Tensor, fx, nn

from medvid_core.errors import ConfigError

type Memo = dict[int, Any]
"""As `copy.deepcopy` keeps it: the copy of each object, by the ``id`` of the original."""

_PLAIN = int | float | str | bytes | type | ModuleType | None
_PARAMETER_HOOKS = ("_backward_hooks", "_post_accumulate_grad_hooks")


def copy_module[T](module: T, replacements: Mapping[int, Tensor] | None = None) -> T:
    """Return an independent copy of a module, and anything else as it is.

    What its functions use from outside of it, such as a list that a hook fills, stays shared.

    Args:
        module: the original, which is not changed.
        replacements: tensors that the copy gets in the place of others, by the ``id`` of those.

    Raises:
        ConfigError: it holds something that cannot be copied, such as an open file.
    """
    if not isinstance(module, nn.Module):
        return module
    memo: Memo = {**_copy_unusual_tensors(module), **(replacements or {})}
    try:
        copied = copy.deepcopy(module, memo)
        for weight in filter(_has_attributes, module.parameters()):
            vars(copy.deepcopy(weight, memo)).update(copy.deepcopy(vars(weight), memo))
        for layer in module.modules():
            if isinstance(layer, fx.GraphModule):
                _complete_graph_module(layer, memo)
        _Rebinder(module, memo).rebind_copies()
    except (TypeError, NotImplementedError) as error:
        raise ConfigError(
            f"medvid works on copies of your {type(module).__name__}, and cannot copy {_find_uncopyable(module)}: "
            f"{str(error).rstrip('.')}. Keep that object in a variable outside the module, not in an attribute."
        ) from error
    for weight in (each for each in copied.parameters() if not each.is_leaf):  # TorchScript ties them to the originals
        weight.detach_().requires_grad_()
    return copied


def _has_attributes(weight: Tensor) -> bool:
    """Whether a parameter has attributes that PyTorch does not copy. Other subclasses of tensors copy their own."""
    return nn.Parameter in type(weight).__mro__ and bool(vars(weight))


def _complete_graph_module(original: fx.GraphModule, memo: Memo) -> None:
    """Give the copy of a traced module, such as torchvision's feature extractor, the modes, hooks and attributes."""
    duplicate = copy.deepcopy(original, memo).train(original.training)  # that may choose another graph
    modes = {name: layer.training for name, layer in original.named_modules()}
    for name, layer in duplicate.named_modules():
        layer.training = modes.get(name, layer.training)
    for name, value in vars(original).items():
        if name not in vars(duplicate) or "hook" in name:
            vars(duplicate)[name] = copy.deepcopy(value, memo)


def _copy_unusual_tensors(module: nn.Module) -> Memo:
    """Copy the tensors that PyTorch refuses to: lazy buffers, and results such as the weights of ``weight_norm``."""
    values, _ = _trace_references([module], ())
    memo: Memo = {
        key: value.detach().clone() for key, value in values.items() if isinstance(value, Tensor) and not value.is_leaf
    }
    for buffer in filter(nn.parameter.is_lazy, module.buffers()):
        memo[id(buffer)] = nn.UninitializedBuffer(device=buffer.device, dtype=buffer.dtype)  # type: ignore[call-arg]
    return memo


def _find_uncopyable(module: nn.Module) -> str:
    """Name the innermost attribute that cannot be copied."""
    for path, layer in reversed(list(module.named_modules())):
        for name, value in vars(layer).items():
            memo = {id(kept): kept for kept in (*module.modules(), *module.parameters())}
            try:
                copy.deepcopy(value, memo)
            except TypeError, NotImplementedError:
                return "its attribute " + f"{path}.{name}".lstrip(".")
            except RuntimeError:  # a computed tensor, which `copy_module` can copy
                continue
    return "what one of its functions uses"


class _Rebinder:
    """Replaces, in all that `copy.deepcopy` has made, the functions that still lead to the original module."""

    def __init__(self, module: nn.Module, memo: Memo) -> None:
        self.memo = memo
        self.originals: list[Any] = memo[id(memo)]  # `deepcopy` appends whatever it copies
        owned = [*self.originals, *module.parameters(), *module.buffers()]
        self.values, referrers = _trace_references(owned, memo)
        self.bound = {id(value) for value in owned}
        waiting = list(self.bound)
        while waiting:
            newly_bound = set(referrers[waiting.pop()]) - self.bound
            self.bound |= newly_bound
            waiting += newly_bound

    def rebind_copies(self) -> None:
        """Go through the copies, including those that are made on the way."""
        for original in self.originals:
            duplicate = self.memo[id(original)]
            if isinstance(duplicate, dict):
                self._rebind_entries(duplicate, duplicate.items())
            elif isinstance(duplicate, list):
                self._rebind_entries(duplicate, enumerate(duplicate))
            elif isinstance(duplicate, functools.partial):
                function = self._rebind(duplicate.func)
                arguments = self._rebind(duplicate.args)
                state = (function, arguments, duplicate.keywords, vars(duplicate))
                duplicate.__setstate__(state)  # type: ignore[attr-defined]
            elif isinstance(duplicate, Tensor):
                self._copy_hooks(original, duplicate)
            attributes = getattr(duplicate, "__dict__", None)
            if isinstance(attributes, dict) and not isinstance(duplicate, MethodType):  # that shows its function's
                self._rebind_entries(attributes, attributes.items())

    def _rebind_entries(self, container: Any, entries: Iterable[tuple[Any, Any]]) -> None:
        for key, value in list(entries):
            if (rebound := self._rebind(value)) is not value:
                container[key] = rebound

    def _copy_hooks(self, original: Tensor, duplicate: Tensor) -> None:
        for name in _PARAMETER_HOOKS:
            if hooks := getattr(original, name):
                setattr(duplicate, name, OrderedDict((key, self._copy(hook)) for key, hook in hooks.items()))

    def _rebind(self, value: Any) -> Any:
        """Return what takes the place of a value within a copy. Only immutable values need another."""
        if type(value) is tuple:
            items = tuple(map(self._rebind, value))
            return value if all(new is old for new, old in zip(items, value, strict=True)) else items
        if isinstance(value, MethodType) and id(value.__func__) in self.bound:
            return MethodType(self._copy(value.__func__), value.__self__)
        if id(value) not in self.bound:
            return value
        if isinstance(value, FunctionType):
            return self.memo.get(id(value)) or self._copy_function(value)
        if isinstance(value, BuiltinMethodType):
            return getattr(self._copy(value.__self__), value.__name__)
        return weakref.ref(self._copy(value())) if type(value) is weakref.ref else value

    def _copy(self, value: Any) -> Any:
        """Return the copy of a value that leads to the original module, and any other value as it is."""
        return self._rebind(copy.deepcopy(value, self.memo)) if id(value) in self.bound else value

    def _copy_function(self, function: FunctionType) -> FunctionType:
        cells = function.__closure__ or ()
        new_cells = [cell for cell in cells if id(cell) in self.bound and id(cell) not in self.memo]
        self.memo |= {id(cell): CellType() for cell in new_cells}
        used_globals = {name: value for name, value in _read_globals(function).items() if id(value) in self.bound}
        namespace = _Globals(function.__globals__) if used_globals else function.__globals__
        closure = tuple(self.memo.get(id(cell), cell) for cell in cells)
        duplicate = FunctionType(function.__code__, namespace, closure=closure)
        self.memo[id(function)] = duplicate  # before it is filled, since a function may refer to itself
        for name in functools.WRAPPER_ASSIGNMENTS:
            setattr(duplicate, name, getattr(function, name))
        for cell in new_cells:
            self.memo[id(cell)].cell_contents = self._copy(cell.cell_contents)
        namespace.update(self._copy_values(used_globals))
        duplicate.__defaults__ = tuple(map(self._copy, function.__defaults__ or ())) or None
        duplicate.__kwdefaults__ = self._copy_values(function.__kwdefaults__ or {}) or None
        vars(duplicate).update(self._copy_values(vars(function)))
        return duplicate

    def _copy_values(self, named: Mapping[str, Any]) -> dict[str, Any]:
        return {name: self._copy(value) for name, value in named.items()}


class _Globals(dict[str, Any]):
    """The global variables of a copied function: the copied layers, and otherwise the program's current values."""

    def __init__(self, shared: dict[str, Any]) -> None:
        super().__init__({name: value for name, value in shared.items() if name.startswith("__")})
        self.shared = shared

    def __missing__(self, name: str) -> Any:
        return self.shared[name]


def _trace_references(roots: Iterable[Any], copied: Container[int]) -> tuple[dict[int, Any], dict[int, list[int]]]:
    """Return all that can be reached from some objects, and what refers to each; both by ``id``."""
    values = {id(root): root for root in roots}
    referrers = defaultdict(list)
    waiting = list(values.values())
    while waiting:
        referrer = waiting.pop()
        for value in _list_references(referrer, id(referrer) in copied):
            if not isinstance(value, _PLAIN):
                referrers[id(value)].append(id(referrer))
                if id(value) not in values:
                    values[id(value)] = value
                    waiting.append(value)
    return values, referrers


def _list_references(value: Any, is_copied: bool) -> list[Any]:
    """Return what an object refers to. The objects of libraries are left closed: a logger may lead to everything."""
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, list | tuple | set | frozenset):
        return list(value)
    if isinstance(value, FunctionType):
        named = (value.__kwdefaults__ or {}, vars(value), _read_globals(value))
        return [*(value.__closure__ or ()), *(value.__defaults__ or ()), *(x for each in named for x in each.values())]
    if isinstance(value, CellType):
        with suppress(ValueError):  # the enclosing function has not set the variable
            return [value.cell_contents]
    if isinstance(value, MethodType | BuiltinMethodType):
        return [value.__self__, getattr(value, "__func__", None)]
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if type(value) is weakref.ref:
        return [value()]
    is_open = is_copied or isinstance(value, nn.Module | Tensor | SimpleNamespace)
    if not is_open and _is_library(type(value).__module__):
        return []
    hooks = [getattr(value, name) for name in _PARAMETER_HOOKS] if isinstance(value, Tensor) else []
    return [*getattr(value, "__dict__", {}).values(), *hooks]


def _read_globals(function: FunctionType) -> dict[str, Any]:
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
    return package in {*sys.stdlib_module_names, "medvid", "medvid_core"} - {"__main__"} or "-packages" in file
