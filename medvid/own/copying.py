"""Deep copy of an `nn.Module` whose closures and hooks refer to the copy's layers and weights.

medvid trains and tests copies of a user's network, so that the original stays unchanged and each fold starts from the
same weights. `copy.deepcopy` is not enough for that, because it does not copy functions:

    net.activation = lambda x: net.norm(x).relu()
    duplicate = copy.deepcopy(net)  # duplicate.activation still calls net.norm, not duplicate.norm

`copy_module` therefore works in three steps:

1. It calls `copy.deepcopy`, and restores what that drops, such as the attributes of parameters.
2. It follows references to find each lambda, hook or patched method that leads back to the original module.
3. It rebuilds these functions with closures, globals and defaults that refer to the copy (it *rebinds* them).
"""

import copy
import functools
import weakref
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any

from torch import Tensor, fx, nn

from medvid.own.references import TENSOR_HOOK_ATTRIBUTES, ReferenceGraph, read_globals
from medvid_core.errors import ConfigError

type Memo = dict[int, Any]
"""The memo of `copy.deepcopy`: the copy of each object, by the ``id`` of the original."""


def copy_module[T](module: T, replacements: Mapping[int, Tensor] | None = None) -> T:
    """Return an independent copy of a module. Any other object is returned unchanged.

    Objects outside the module that its functions use, such as a list that a hook fills, stay shared.

    Args:
        module: the original, which is not changed.
        replacements: tensors to use in the copy, by the ``id`` of the tensors that they replace.

    Raises:
        ConfigError: it holds something that cannot be copied, such as an open file.
    """
    if not isinstance(module, nn.Module):
        return module
    # `deepcopy` uses whatever the memo already holds for an object, instead of copying that object.
    memo: Memo = {**_copy_unusual_tensors(module), **(replacements or {})}
    try:
        module_copy = copy.deepcopy(module, memo)
        for weight in filter(_has_attributes, module.parameters()):
            weight_copy = copy.deepcopy(weight, memo)  # only looks up the existing copy in the memo
            vars(weight_copy).update(copy.deepcopy(vars(weight), memo))
        for layer in module.modules():
            if isinstance(layer, fx.GraphModule):
                _complete_graph_module(layer, memo)
        _Rebinder(module, memo).rebind_copies()
    except (TypeError, NotImplementedError) as error:
        raise ConfigError(
            f"medvid works on copies of your {type(module).__name__}, and cannot copy {_find_uncopyable(module)}: "
            f"{str(error).rstrip('.')}. Keep that object in a variable outside the module, not in an attribute."
        ) from error
    for weight in module_copy.parameters():
        if not weight.is_leaf:  # TorchScript keeps copied parameters in the autograd graph of the originals
            weight.detach_().requires_grad_()
    return module_copy


def _has_attributes(weight: Tensor) -> bool:
    """Whether a parameter has attributes that PyTorch does not copy. Other subclasses of tensors copy their own."""
    return nn.Parameter in type(weight).__mro__ and bool(vars(weight))


def _complete_graph_module(original: fx.GraphModule, memo: Memo) -> None:
    """Restore the training modes, hooks and attributes in the copy of a traced module, such as a feature extractor."""
    duplicate = copy.deepcopy(original, memo).train(original.training)  # train() may switch to another graph
    modes = {name: layer.training for name, layer in original.named_modules()}
    for name, layer in duplicate.named_modules():
        layer.training = modes.get(name, layer.training)
    for name, value in vars(original).items():
        if name not in vars(duplicate) or "hook" in name:
            vars(duplicate)[name] = copy.deepcopy(value, memo)


def _copy_unusual_tensors(module: nn.Module) -> Memo:
    """Copy the tensors that `copy.deepcopy` rejects: lazy buffers, and non-leaf tensors as in ``weight_norm``."""
    reachable_objects = ReferenceGraph([module], copied_ids=()).objects
    tensors = [value for value in reachable_objects.values() if isinstance(value, Tensor)]
    memo: Memo = {id(tensor): tensor.detach().clone() for tensor in tensors if not tensor.is_leaf}
    for buffer in filter(nn.parameter.is_lazy, module.buffers()):
        memo[id(buffer)] = nn.UninitializedBuffer(device=buffer.device, dtype=buffer.dtype)  # type: ignore[call-arg]
    return memo


def _find_uncopyable(module: nn.Module) -> str:
    """Name the innermost attribute that cannot be copied."""
    for path, layer in reversed(list(module.named_modules())):
        for name, value in vars(layer).items():
            memo = {id(shared): shared for shared in (*module.modules(), *module.parameters())}
            try:
                copy.deepcopy(value, memo)
            except TypeError, NotImplementedError:
                return "its attribute " + f"{path}.{name}".lstrip(".")
            except RuntimeError:  # a computed tensor, which `copy_module` can copy
                continue
    return "what one of its functions uses"


class _Rebinder:
    """Replaces, in all objects that `copy.deepcopy` made, the functions that still refer to the original module.

    Three methods call each other:

    - `_rebind_contents` edits a copy in place, by passing each of its items and attributes to `_rebind`.
    - `_rebind` takes a value inside a copy, and rebuilds it if `copy.deepcopy` has left it pointing to the original.
    - `_copy` takes a value of the original, such as a closure variable, and both deep-copies and rebinds it.

    Attributes:
        memo: the copy of each object, by the ``id`` of its original. Rebinding adds to it.
        originals: the objects that were copied.
        graph: all objects that are reachable from them. Holding it keeps their ids valid.
        dependent_ids: the ids of the module's objects, and of everything that refers to them, even indirectly. For
            ``lambda x: net.norm(x)``, these include ``net``, the closure cell that holds it, and the lambda.
    """

    def __init__(self, module: nn.Module, memo: Memo) -> None:
        self.memo = memo
        # `deepcopy` keeps every object that it copies alive in a list under this key. Later copies extend that list.
        self.originals: list[Any] = memo[id(memo)]
        module_objects = [*self.originals, *module.parameters(), *module.buffers()]
        self.graph = ReferenceGraph(module_objects, copied_ids=memo)
        self.dependent_ids = self.graph.find_dependent_ids(module_objects)

    def rebind_copies(self) -> None:
        """Rebind the contents of every copy, including the copies that are made during this loop."""
        for original in self.originals:
            self._rebind_contents(original, duplicate=self.memo[id(original)])

    def _rebind_contents(self, original: Any, duplicate: Any) -> None:
        """Rebind, in place, the items and the attributes of one copy."""
        if isinstance(duplicate, dict):
            self._rebind_entries(duplicate, duplicate.items())
        elif isinstance(duplicate, list):
            self._rebind_entries(duplicate, enumerate(duplicate))
        elif isinstance(duplicate, functools.partial):
            self._rebind_partial(duplicate)
        elif isinstance(duplicate, Tensor):
            self._copy_hooks(original, duplicate)
        attributes = getattr(duplicate, "__dict__", None)
        # The __dict__ of a bound method is that of its function, which is shared with the original.
        if isinstance(attributes, dict) and not isinstance(duplicate, MethodType):
            self._rebind_entries(attributes, attributes.items())

    def _rebind_partial(self, duplicate: functools.partial[Any]) -> None:
        """Rebind the function and the arguments of a partial. They are read-only, so its pickle state is set."""
        function = self._rebind(duplicate.func)
        arguments = self._rebind(duplicate.args)
        duplicate.__setstate__((function, arguments, duplicate.keywords, vars(duplicate)))  # type: ignore[attr-defined]

    def _rebind_entries(self, container: Any, entries: Iterable[tuple[Any, Any]]) -> None:
        for key, value in list(entries):
            rebound = self._rebind(value)
            if rebound is not value:
                container[key] = rebound

    def _copy_hooks(self, original: Tensor, duplicate: Tensor) -> None:
        for name in TENSOR_HOOK_ATTRIBUTES:
            if hooks := getattr(original, name):
                setattr(duplicate, name, OrderedDict((key, self._copy(hook)) for key, hook in hooks.items()))

    def _rebind(self, value: Any) -> Any:
        """Return the replacement for a value inside a copy, or the value itself if it needs none.

        Only tuples, functions, methods and weak references are replaced. Mutable containers were copied by
        `copy.deepcopy`, and `rebind_copies` updates those in place.
        """
        if type(value) is tuple:
            items = tuple(map(self._rebind, value))
            return value if all(new is old for new, old in zip(items, value, strict=True)) else items
        if isinstance(value, MethodType) and id(value.__func__) in self.dependent_ids:
            return MethodType(self._copy(value.__func__), value.__self__)
        if id(value) not in self.dependent_ids:
            return value
        if isinstance(value, FunctionType):
            return self.memo.get(id(value)) or self._copy_function(value)
        if isinstance(value, BuiltinMethodType):
            return getattr(self._copy(value.__self__), value.__name__)
        if type(value) is weakref.ref:
            return weakref.ref(self._copy(value()))
        return value

    def _copy(self, value: Any) -> Any:
        """Copy a value that refers to the original module. Any other value is returned unchanged."""
        if id(value) not in self.dependent_ids:
            return value
        return self._rebind(copy.deepcopy(value, self.memo))

    def _copy_function(self, function: FunctionType) -> FunctionType:
        """Rebuild a function with a closure, globals and defaults that refer to the copied objects."""
        # 1. Make the function with empty closure cells (a cell holds one variable). The function and its cells enter
        # the memo before they are filled, since functions may refer to themselves, or share a cell.
        cells = function.__closure__ or ()
        cells_to_copy = [cell for cell in cells if id(cell) in self.dependent_ids and id(cell) not in self.memo]
        self.memo |= {id(cell): CellType() for cell in cells_to_copy}
        closure = tuple(self.memo.get(id(cell), cell) for cell in cells)
        globals_to_copy = {
            name: value for name, value in read_globals(function).items() if id(value) in self.dependent_ids
        }
        namespace = _Globals(function.__globals__) if globals_to_copy else function.__globals__
        duplicate = FunctionType(function.__code__, namespace, closure=closure)
        self.memo[id(function)] = duplicate
        for name in functools.WRAPPER_ASSIGNMENTS:  # __name__, __doc__ and the like
            setattr(duplicate, name, getattr(function, name))

        # 2. Fill in copies of its closure variables, globals, defaults and attributes.
        for cell in cells_to_copy:
            self.memo[id(cell)].cell_contents = self._copy(cell.cell_contents)
        namespace.update(self._copy_values(globals_to_copy))
        duplicate.__defaults__ = tuple(map(self._copy, function.__defaults__ or ())) or None
        duplicate.__kwdefaults__ = self._copy_values(function.__kwdefaults__ or {}) or None
        vars(duplicate).update(self._copy_values(vars(function)))
        return duplicate

    def _copy_values(self, values: Mapping[str, Any]) -> dict[str, Any]:
        return {name: self._copy(value) for name, value in values.items()}


class _Globals(dict[str, Any]):
    """The global variables of a copied function: the copied layers, and otherwise the program's current values."""

    def __init__(self, shared: dict[str, Any]) -> None:
        super().__init__({name: value for name, value in shared.items() if name.startswith("__")})
        self.shared = shared

    def __missing__(self, name: str) -> Any:
        return self.shared[name]
