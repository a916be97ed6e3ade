"""What a function's origin and the names of its arguments tell about the way to call it. Imports no torch."""

import functools
import inspect
import re
from typing import Any

from medvid_core.specs import read_signature

_TRUTH = re.compile(r"y|(.+_)?(true|truth|gt|targets?|labels?|ref|references?|actual)(_.+)?")
_PREDICTION = re.compile(r"pred|score|prob|logit|^out|output|result|estimat|hat$|^(p|pr|seg|segmentation)$")


def unwrap_partial(function: Any) -> Any:
    """Return what a `functools.partial` calls, and anything else as it is."""
    return unwrap_partial(function.func) if isinstance(function, functools.partial) else function


def is_from(library: str, function: Any) -> bool:
    """Whether a library has defined a function, or an object's class or one of its base classes."""
    called = unwrap_partial(function)
    origins = (getattr(each, "__module__", None) or "" for each in (called, *type(called).__mro__))
    return any(origin.partition(".")[0] == library for origin in origins)


def list_arguments(function: Any) -> list[inspect.Parameter]:
    """Return the arguments of a function or of a module's ``forward``."""
    try:
        return list(read_signature(getattr(function, "forward", function)).parameters.values())
    except ValueError:  # compiled functions may not say what they take
        return []


def takes_batch(loss: Any) -> bool:
    """Whether a loss has the arguments ``(outputs, batch)``, and so gets all that a network returns."""
    return [argument.name for argument in list_arguments(loss)[1:2]] == ["batch"]


def takes_truth_first(function: Any) -> bool:
    """Whether a function has scikit-learn's order of arguments, ``(y_true, y_pred)``."""
    first, second, *_ = *(argument.name.lower() for argument in list_arguments(function)), "", ""
    is_truth = _TRUTH.fullmatch(first) and not _PREDICTION.search(first)
    return is_from("sklearn", function) or bool(is_truth and _PREDICTION.search(second))
