"""Name a program's network or loss so that it goes on with the runs that a folder holds. Imports no torch."""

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
from medvid.own.specs import choose_name, get_brought_names, is_own, number_name
from medvid.settings.loss_terms import list_term_names
from medvid.settings.parsing import read_config_file
from medvid_core.runs.stored import StoredRun


def choose_free_name(kind: str, component: Any, out: Path | None = None, row: Path | None = None) -> str:
    """Return the name for a ``model``, ``loss``, ``optimizer`` or ``transform``. Namesakes are numbered.

    Args:
        kind: of the component.
        component: what the program has brought.
        out: the folder of a cross-validation or a comparison. The component keeps the name that it has there.
        row: the folder of its row, if other rows have other components.
    """
    plain = choose_name(unwrap_partial(component) if kind in ("optimizer", "transform") else component)
    if not is_own(plain):
        return plain
    brought = get_brought_names(kind)
    stored = _list_stored_names(kind, out)
    candidates = stored if row is None else _list_stored_names(kind, row)
    pattern = re.compile(rf"{re.escape(plain)}(--\d+)?")
    names = sorted(filter(pattern.fullmatch, candidates), key=lambda name: (len(name), name))
    if candidates - set(names) and (earlier := _add_checksum(plain, component)) in candidates:
        return earlier
    same = [name for name, other in brought.items() if other is component]
    kept = [name for name in names if name in same] + [name for name in names if name not in brought]
    numbered = (number_name(plain, number) for number in itertools.count(1))
    unused = (name for name in numbered if name not in brought and name not in stored)
    return next(itertools.chain(kept, same, unused))


def _list_stored_names(kind: str, folder: Path | None) -> set[str]:
    key = "augment.transform" if kind == "transform" else f"{kind}.name"
    runs = StoredRun.find(folder) if folder else []
    settings = (read_config_file(run.config_file) for run in runs if run.config_file)
    names = [str(values.get(key, "")) for values in settings]
    if kind == "loss":
        names = [term for name in names for term in list_term_names(name)]
    return {name.rpartition("/")[2] for name in names}


def _add_checksum(name: str, component: Any) -> str:
    """Return the name that releases up to 0.9.0 have stored. Their runs have no fingerprints, so it stands in."""
    parts: list[object] = [component, _select_plain(getattr(component, "__dict__", {})), _hash_weights(component)]
    if inspect.isfunction(component):
        used = inspect.getclosurevars(component)
        code = component.__code__
        parts += [component.__defaults__, used.nonlocals, _select_plain(used.globals), code.co_names]
        parts += [constant for constant in code.co_consts if isinstance(constant, int | float | str)]
        with suppress(OSError):  # code that was typed into a console has no source
            parts.append(inspect.getsource(component))
    description = re.sub(r" at 0x\w+", "", repr(parts))
    return f"{name}-{zlib.crc32(description.encode()) % 16**6:06x}"


def _select_plain(values: Mapping[str, Any]) -> dict[str, Any]:
    plain = {key: value for key, value in sorted(values.items()) if isinstance(value, int | float | str)}
    plain.pop("training", None)
    return plain


def _hash_weights(component: Any) -> list[object]:
    """Describe the weights of a module. Under a launcher they do not count, since each process draws its own."""
    if isinstance(component, type) or not hasattr(component, "state_dict") or os.environ.get("WORLD_SIZE", "1") != "1":
        return []
    from medvid.runs.weights import weights_hash

    return [weights_hash(component), *(weight.requires_grad for weight in component.parameters())]
