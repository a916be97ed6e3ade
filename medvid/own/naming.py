"""Choose names for custom components that match the names in a folder's existing runs. Imports no torch.

A custom object is stored under a *base name* such as ``own-my-loss``. Different objects with the same base name get
numbered *variants* of it, such as ``own-my-loss--2``. When a cross-validation or a comparison is continued, each object
must get the name that it had before, or its finished runs would seem to have other settings. So the names are read from
those runs' configurations.
"""

import inspect
import itertools
import os
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from medvid.own.conventions import unwrap_partial
from medvid.own.specs import add_name_suffix, choose_name, get_registered_objects, is_custom_name
from medvid.settings.config_file import read_config_file
from medvid.settings.loss_terms import list_term_names
from medvid_core.runs.stored import StoredRun


def choose_free_name(kind: str, component: Any, out: Path | None = None, row: Path | None = None) -> str:
    """Return the name for a custom ``model``, ``loss``, ``optimizer`` or ``transform``. Duplicate names are numbered.

    Args:
        kind: the kind of component.
        component: the user's object.
        out: the folder of a cross-validation or a comparison. The component keeps the name that it has there.
        row: the folder of its row in a comparison, if other rows have other components.
    """
    base_name = choose_name(unwrap_partial(component) if kind in ("optimizer", "transform") else component)
    if not is_custom_name(base_name):
        return base_name
    registered = get_registered_objects(kind)
    folder_names = _list_stored_names(kind, out)
    row_names = folder_names if row is None else _list_stored_names(kind, row)
    stored_variants = _select_variants(base_name, row_names)

    # 1. A stored name in the style of releases up to 0.9.0. Only runs that hold other names than variants can have it.
    if len(stored_variants) < len(row_names):
        legacy_name = _make_legacy_name(base_name, component)
        if legacy_name in row_names:
            return legacy_name

    # 2. A stored variant that this object already has in the current call.
    current_names = [name for name, other in registered.items() if other is component]
    for name in stored_variants:
        if name in current_names:
            return name

    # 3. A stored variant that no object has yet.
    for name in stored_variants:
        if name not in registered:
            return name

    # 4. Any name that this object already has.
    if current_names:
        return current_names[0]

    # 5. The first variant that is neither registered nor stored.
    variants = (add_name_suffix(base_name, number) for number in itertools.count(1))
    return next(name for name in variants if name not in registered and name not in folder_names)


def _select_variants(base_name: str, names: set[str]) -> list[str]:
    """Return the names that are the base name, with or without a number, in the order ``x``, ``x--2``, ``x--10``."""
    pattern = re.compile(rf"{re.escape(base_name)}(--\d+)?")
    return sorted(filter(pattern.fullmatch, names), key=lambda name: (len(name), name))


def _list_stored_names(kind: str, folder: Path | None) -> set[str]:
    """Return the short names of the components of this kind that the runs in a folder use."""
    key = "augment.transform" if kind == "transform" else f"{kind}.name"
    runs = StoredRun.find(folder) if folder else []
    settings = (read_config_file(run.config_file) for run in runs if run.config_file)
    names = [str(values.get(key, "")) for values in settings]
    if kind == "loss":
        names = [term for name in names for term in list_term_names(name)]
    return {name.rpartition("/")[2] for name in names}


def _make_legacy_name(name: str, component: Any) -> str:
    """Return the name that releases up to 0.9.0 stored. It ends in a checksum, since those runs had no fingerprints."""
    parts: list[object] = [component, _select_scalars(getattr(component, "__dict__", {})), _hash_weights(component)]
    if inspect.isfunction(component):
        variables = inspect.getclosurevars(component)
        code = component.__code__
        parts += [component.__defaults__, variables.nonlocals, _select_scalars(variables.globals), code.co_names]
        parts += [constant for constant in code.co_consts if isinstance(constant, int | float | str)]
        with suppress(OSError):  # code that was typed into a console has no source
            parts.append(inspect.getsource(component))
    description = re.sub(r" at 0x\w+", "", repr(parts))  # without memory addresses, as in <function f at 0x7f3a>
    checksum = zlib.crc32(description.encode()) % 16**6
    return f"{name}-{checksum:06x}"  # such as own-dropout-bbc5fd


def _select_scalars(values: Mapping[str, Any]) -> dict[str, Any]:
    scalars = {key: value for key, value in sorted(values.items()) if isinstance(value, int | float | str)}
    scalars.pop("training", None)
    return scalars


def _hash_weights(component: Any) -> list[object]:
    """Hash the weights of a module. Distributed training ignores them, since each process initialises its own."""
    has_weights = not isinstance(component, type) and hasattr(component, "state_dict")
    is_distributed = os.environ.get("WORLD_SIZE", "1") != "1"
    if not has_weights or is_distributed:
        return []
    from medvid.runs.weights import hash_weights

    return [hash_weights(component), *(weight.requires_grad for weight in component.parameters())]
