"""Read files of weights without executing code, and find the state dict in a training script's checkpoint.

These are the steps of `medvid_core.weights.read_state`. A file that cannot be used raises a `CheckpointError`.

PyTorch's ``weights_only=True`` rejects a whole pickle if it holds any unknown object, such as a script's options. To
read the tensors of such a file, the classes of these objects are replaced by harmless placeholders, and not imported.
"""

import pickle
import re
import zipfile
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from medvid_core import limits
from medvid_core.errors import CheckpointError, raise_if_unavailable

STATE_DICT_KEYS = ("state_dict", "model", "model_state", "module", "weights")
"""Keys under which training scripts keep a state dict beside other things."""
_MIN_MAPPED_BYTES = 2**30
"""A larger file is memory-mapped. Most of it is usually an optimiser's state, which is then never read."""

_CLASS_NAME = re.compile(
    r".*\.[A-Z]\w*|(collections|datetime)\.\w+|builtins\.(dict|list|tuple|int|float|bool|str|object)"
)
"""Matches the full name of a class: a capitalised one, such as ``argparse.Namespace``, or one like ``builtins.dict``.

In a pickle, only the spelling distinguishes a class from a function.
"""

_NUMPY_CONSTRUCTORS = [
    f"numpy.{core}.multiarray.{name}" for core in ("core", "_core") for name in ("scalar", "_reconstruct")
]
"""The functions with which NumPy 1 and 2 store numbers, such as a loss, and arrays."""


# -- Reading a file ----------------------------------------------------------------------------------------------------


def read_safetensors(path: Path) -> dict[str, Tensor]:
    """Return the tensors of a ``.safetensors`` file by name."""
    with _translate_read_errors(path, "cannot be read as safetensors"):
        path.open("rb").close()  # raises the right error for a forbidden file, which `load_file` would call missing
        return dict(load_file(path))


def unpickle_safely(path: Path) -> Any:
    """Unpickle a file of PyTorch, with placeholders for all objects other than tensors and plain containers."""
    _check_archive(path)
    with _translate_read_errors(path, "cannot be read as PyTorch weights"):
        is_archive = zipfile.is_zipfile(path)
        with torch.serialization.safe_globals(_choose_placeholders(path, is_archive)):
            is_large = is_archive and path.stat().st_size > _MIN_MAPPED_BYTES
            return torch.load(path, map_location="cpu", weights_only=True, mmap=is_large)


def _choose_placeholders(path: Path, is_archive: bool) -> list[Any]:
    """Return the ``(placeholder, full name)`` pairs with which PyTorch replaces the unknown classes of a pickle."""
    # Only a zip archive can be scanned for the names that it imports. For PyTorch's older format, allow the usual class
    # of a script's options.
    imports = torch.serialization.get_unsafe_globals_in_checkpoint(path) if is_archive else ["argparse.Namespace"]
    placeholders: dict[str, type] = {name: _ObjectPlaceholder for name in imports if _CLASS_NAME.fullmatch(name)}
    for name in ("numpy.dtype", "numpy.ndarray", *_NUMPY_CONSTRUCTORS):
        placeholders[name] = _NumpyPlaceholder
    return [(placeholder, name) for name, placeholder in placeholders.items()]


def _check_archive(path: Path) -> None:
    """Reject a zip bomb, or an archive with a damaged member: PyTorch does not verify the checksums."""
    with _translate_read_errors(path, "is damaged"), open(path, "rb") as file:
        if file.read(2) != b"PK":  # every zip archive begins with these bytes; the older format has no checksums
            return
        if not zipfile.is_zipfile(path):
            raise zipfile.BadZipFile("its end is missing, as after an interrupted download")
        with zipfile.ZipFile(path) as archive:
            unpacked_bytes = sum(member.file_size for member in archive.infolist())
            max_ratio = limits.PACKING
            if unpacked_bytes > max_ratio * path.stat().st_size:
                raise zipfile.BadZipFile(f"it unpacks to more than {max_ratio} times its size, which is the limit")
            damaged = archive.testzip()  # the name of the first damaged member
            if damaged is not None:
                raise zipfile.BadZipFile(f"the checksum of {damaged} is wrong")


@contextmanager
def _translate_read_errors(path: Path, fault: str) -> Iterator[None]:
    """Turn a library's error into a `CheckpointError`. ``fault`` follows the path in its text, as in "is damaged"."""
    try:
        yield
    except pickle.UnpicklingError as error:
        forbidden_import = re.search(r"GLOBAL (\S+)", str(error))  # as in "Unsupported global: GLOBAL os.system"
        if forbidden_import:
            problem = f"asks to import {forbidden_import[1]}"
        else:
            problem = "holds more than tensors and plain containers, or is damaged"
        raise CheckpointError(
            f"{path} {problem}, and was not loaded; nothing was executed. "
            "Save the bare state dict as .safetensors where you trust the file, and import that."
        ) from error
    except Exception as error:  # damaged files fail in many ways: zip, end of file, key and runtime errors
        raise_if_unavailable(error, f"The weights file {path}", CheckpointError)
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise CheckpointError(f"{path} {fault}: {reason.rstrip('.')}. Fetch or save it again.") from error


class _NumpyPlaceholder:
    """A placeholder for a pickled NumPy scalar, array or dtype. These are ignored, since only tensors are needed."""

    def __init__(self, *_: object) -> None: ...

    def __setstate__(self, _: object) -> None: ...


class _ObjectPlaceholder:
    """A placeholder for a pickled object of any other class. It becomes a mapping, as pickle may fill it like one."""

    def __new__(cls, *_: object) -> Any:
        return OrderedDict()


# -- Finding the state dict in what was read ---------------------------------------------------------------------------


def extract_state_dict(checkpoint: Any, path: Path, wrapper_keys: Sequence[str]) -> dict[str, Tensor]:
    """Find the names and tensors in what a training script saved.

    1. Descend through the ``wrapper_keys``, in their order: ``{"epoch": 9, "model": {"w": …}}`` gives ``w``.
    2. Merge the mappings that hold only tensors: ``{"epoch": 9, "encoder": {"w": …}}`` gives ``encoder.w``.
    3. If there is no such mapping, take every tensor: ``{"epoch": 9, "w": …}`` gives ``w``.
    """
    for key in wrapper_keys:
        child = checkpoint.get(key) if isinstance(checkpoint, Mapping) else None
        if isinstance(child, Mapping) and _collect_tensors(child):
            checkpoint = child
    state = _merge_state_dicts(checkpoint) or _collect_tensors(checkpoint)
    if not state:
        raise CheckpointError(f"{path} holds no state dict (names with tensors). Save network.state_dict() instead.")
    return state


def _merge_state_dicts(value: Any, max_depth: int = 2) -> dict[str, Tensor]:
    """Return a state dict unchanged, or merge those in a mapping or list, prefixed with their names or indices."""
    if _is_state_dict(value):
        return dict(value)
    if max_depth == 0:
        return {}
    merged = {}
    for name, child in _list_children(value):
        for key, tensor in _merge_state_dicts(child, max_depth - 1).items():
            merged[f"{name}.{key}"] = tensor
    return merged


def _is_state_dict(value: Any) -> bool:
    if not isinstance(value, Mapping):
        return False
    return all(isinstance(key, str) and isinstance(item, Tensor) for key, item in value.items())


def _collect_tensors(container: Any, max_depth: int = 5) -> dict[str, Tensor]:
    """Return all tensors in nested containers under keys such as ``encoder.0.weight``, and ignore other values."""
    if max_depth == 0:
        return {}
    tensors = {}
    for name, child in _list_children(container):
        if isinstance(child, Tensor):
            tensors[f"{name}"] = child
        else:
            for key, tensor in _collect_tensors(child, max_depth - 1).items():
                tensors[f"{name}.{key}"] = tensor
    return tensors


def _list_children(value: Any) -> Iterable[tuple[object, Any]]:
    """Return the items of a mapping, or those of a list or tuple with their indices; none for any other value."""
    if isinstance(value, list | tuple):
        return enumerate(value)
    return value.items() if isinstance(value, Mapping) else ()
