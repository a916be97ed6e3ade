"""Infer a function's calling convention from its library and its argument names. Imports no torch."""

import functools
import inspect
import re
from typing import Any

from medvid_core.specs import read_signature

_TARGET_NAME = re.compile(r"y|(.+_)?(true|truth|gt|targets?|labels?|ref|references?|actual)(_.+)?")
_PREDICTION_NAME = re.compile(r"pred|score|prob|logit|^out|output|result|estimat|hat$|^(p|pr|seg|segmentation)$")


def unwrap_partial(function: Any) -> Any:
    """Return the function inside a `functools.partial`. Any other object is returned unchanged."""
    return unwrap_partial(function.func) if isinstance(function, functools.partial) else function


def is_from_library(library: str, function: Any) -> bool:
    """Return whether a library defines this function, or this object's class or one of its base classes."""
    unwrapped = unwrap_partial(function)
    definitions = (unwrapped, *type(unwrapped).__mro__)
    module_names = (getattr(definition, "__module__", None) or "" for definition in definitions)
    return any(module_name.partition(".")[0] == library for module_name in module_names)


def list_arguments(function: Any) -> list[inspect.Parameter]:
    """Return the arguments of a function or of a module's ``forward``."""
    try:
        return list(read_signature(getattr(function, "forward", function)).parameters.values())
    except ValueError:  # compiled functions may have no signature
        return []


def takes_batch(loss: Any) -> bool:
    """Return whether a loss has the signature ``(outputs, batch)``, and so receives all outputs of the network."""
    return [argument.name for argument in list_arguments(loss)[1:2]] == ["batch"]


def takes_truth_first(function: Any) -> bool:
    """Return whether a function has scikit-learn's argument order, ``(y_true, y_pred)``."""
    names = [argument.name.lower() for argument in list_arguments(function)]
    if is_from_library("sklearn", function):
        return True
    if len(names) < 2:
        return False
    is_first_target = _TARGET_NAME.fullmatch(names[0]) and not _PREDICTION_NAME.search(names[0])
    return bool(is_first_target and _PREDICTION_NAME.search(names[1]))
