"""Import of pretrained weights: files are read without executing code, and loaded with a report on every key.

An import has three steps, which `medvid_core.models.loading.import_weights` puts together:

1. `read_state` reads a file, and finds the state dict in whatever a training script has saved around it.
2. An *importer*, a function of the model's plugin, renames the keys to those of its network.
3. The importer calls `load_strictly`, which loads them only if everything fits, and returns an `ImportReport`.

PyTorch's ``weights_only=True`` rejects a whole pickle if it holds any unknown object, such as a script's options. To
read the tensors of such a file, the classes of these objects are replaced by harmless placeholders, and not imported.
"""

import fnmatch
import pickle
import re
import zipfile
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from medvid_core import limits
from medvid_core.errors import CheckpointError, raise_if_unavailable

PICKLE_SUFFIXES = (".pth", ".pt", ".ckpt", ".bin", ".pyth")
STATE_DICT_KEYS = ("state_dict", "model", "model_state", "module", "weights")
"""Keys under which training scripts keep a state dict beside other things."""
_MIN_MAPPED_BYTES = 2**30
"""A larger file is memory-mapped. Most of it is usually an optimiser's state, which is then never read."""


MAX_EXAMPLE_KEYS = 3
"""An error names this many keys for each kind of misfit."""

MAX_LISTED_KEYS = 12
"""Up to this many keys are listed one by one; more are listed as modules with their number of keys."""

_CLASS_NAME = re.compile(
    r".*\.[A-Z]\w*|(collections|datetime)\.\w+|builtins\.(dict|list|tuple|int|float|bool|str|object)"
)
"""Matches the full name of a class: a capitalised name, or a known type of the standard library.

In a pickle, only the spelling distinguishes a class from a function.
"""

_NUMPY_CONSTRUCTORS = [
    f"numpy.{core}.multiarray.{name}" for core in ("core", "_core") for name in ("scalar", "_reconstruct")
]
"""The functions with which NumPy 1 and 2 store numbers, such as a loss, and arrays."""


def get_download_folder() -> Path:
    """Return the folder of downloaded weights: PyTorch's own, which the environment variable TORCH_HOME moves."""
    return Path(torch.hub.get_dir()) / "checkpoints"


# -- Reading a file ----------------------------------------------------------------------------------------------------


def read_state(path: Path | str, part: str = "") -> dict[str, Tensor]:
    """Read a state dict from ``.safetensors``, or from a pickled ``.pth``, ``.pt``, ``.ckpt``, ``.bin`` or ``.pyth``.

    Pickled files are read with ``weights_only=True``, so nothing that they hold is executed or imported. Objects beside
    the weights, such as the options of a training script, are skipped; a file that calls a function is refused. If a
    file holds several networks, each key begins with the name of its network: ``encoder.…``, ``classifiers.0.…``.

    Args:
        path: the file.
        part: the name of one network or module in it, such as ``encoder_q``; empty for all.

    Returns:
        Parameter names and tensors, on the CPU.

    Raises:
        CheckpointError: the file is absent, of another kind, damaged, needs an import, or holds no state dict.
    """
    path = Path(path)
    if not path.is_file():
        raise CheckpointError(f"The weights file {path} does not exist.")
    if path.suffix == ".safetensors":
        with _translate_read_errors(path, "cannot be read as safetensors"):
            path.open("rb").close()  # the library would call a forbidden file missing
            state = dict(load_file(path))
    elif path.suffix in PICKLE_SUFFIXES:
        # The named network may lie outside the usual containers, so search the whole file for it.
        containers = () if part else STATE_DICT_KEYS
        state = _extract_state_dict(_read_pickled(path), path, containers)
    else:
        raise CheckpointError(
            f"{path} is not a weights file medvid reads: .safetensors and {', '.join(PICKLE_SUFFIXES)}."
        )
    return _select_submodule(state, part, path) if part else state


def _select_submodule(state: Mapping[str, Tensor], submodule: str, path: Path) -> dict[str, Tensor]:
    """Return the tensors of a submodule, with keys relative to it: ``a.encoder_q.conv`` becomes ``conv``."""
    selected = {}
    for key, tensor in state.items():
        _, separator, relative_key = f".{key}".partition(f".{submodule}.")
        if separator:
            selected[relative_key] = tensor
    if not selected:
        raise CheckpointError(f"{path} holds nothing under {submodule!r}. Leave that name out to see which parts fit.")
    return selected


def _read_pickled(path: Path) -> Any:
    """Unpickle a file of PyTorch, with placeholders for all objects other than tensors and plain containers."""
    _check_archive(path)
    with _translate_read_errors(path, "cannot be read as PyTorch weights"):
        is_archive = zipfile.is_zipfile(path)
        # Only a zip archive can be scanned for the classes that it names. For PyTorch's older format, allow the usual
        # class of a script's options.
        names = torch.serialization.get_unsafe_globals_in_checkpoint(path) if is_archive else ["argparse.Namespace"]
        placeholders = dict.fromkeys(filter(_CLASS_NAME.fullmatch, names), _ObjectPlaceholder)
        placeholders |= dict.fromkeys(("numpy.dtype", "numpy.ndarray", *_NUMPY_CONSTRUCTORS), _NumpyPlaceholder)
        with torch.serialization.safe_globals([(kind, name) for name, kind in placeholders.items()]):
            is_large = is_archive and path.stat().st_size > _MIN_MAPPED_BYTES
            return torch.load(path, map_location="cpu", weights_only=True, mmap=is_large)


def _check_archive(path: Path) -> None:
    """Reject a zip bomb, or an archive with a damaged member: PyTorch does not verify the checksums."""
    with _translate_read_errors(path, "is damaged"), open(path, "rb") as file:
        if file.read(2) != b"PK":  # every zip archive begins with these bytes; the older format has no checksums
            return
        if not zipfile.is_zipfile(path):
            raise zipfile.BadZipFile("its end is missing, as after an interrupted download")
        with zipfile.ZipFile(path) as archive:
            unpacked_bytes = sum(member.file_size for member in archive.infolist())
            if unpacked_bytes > limits.PACKING * path.stat().st_size:
                raise zipfile.BadZipFile(f"it unpacks to more than {limits.PACKING} times its size, which is the limit")
            if (damaged := archive.testzip()) is not None:
                raise zipfile.BadZipFile(f"the checksum of {damaged} is wrong")


@contextmanager
def _translate_read_errors(path: Path, fault: str) -> Iterator[None]:
    """Turn a library's error into a `CheckpointError`. ``fault`` follows the path in its text, as in "is damaged"."""
    try:
        yield
    except pickle.UnpicklingError as error:
        forbidden_import = re.search(r"GLOBAL (\S+)", str(error))
        problem = (
            f"asks to import {forbidden_import[1]}"
            if forbidden_import
            else "holds more than tensors and plain containers, or is damaged"
        )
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


def _extract_state_dict(loaded: Any, path: Path, containers: Sequence[str]) -> dict[str, Tensor]:
    """Find the names and tensors in what a training script saved.

    ========================================  ===============  ===============================================
    saved                                     resulting key    rule
    ========================================  ===============  ===============================================
    ``{"epoch": 9, "model": {"w": …}}``       ``w``            descend into any of the ``containers`` keys
    ``{"epoch": 9, "encoder": {"w": …}}``     ``encoder.w``    merge the mappings that hold only tensors
    ``{"epoch": 9, "w": …}``                  ``w``            if there is no such mapping, take all tensors
    ========================================  ===============  ===============================================
    """
    for key in containers:
        child = loaded.get(key) if isinstance(loaded, Mapping) else None
        if isinstance(child, Mapping) and _collect_tensors(child):
            loaded = child
    state = _flatten_state_dicts(loaded)
    if not state:
        state = {key.removeprefix("."): tensor for key, tensor in _collect_tensors(loaded).items() if key}
    if not state:
        raise CheckpointError(f"{path} holds no state dict (names with tensors). Save network.state_dict() instead.")
    return state


def _is_state_dict(loaded: Any) -> bool:
    if not isinstance(loaded, Mapping):
        return False
    return all(isinstance(key, str) and isinstance(value, Tensor) for key, value in loaded.items())


def _flatten_state_dicts(loaded: Any, depth: int = 2) -> dict[str, Tensor]:
    """Return a state dict unchanged, or merge those in a mapping or list, prefixed with their names or indices."""
    if _is_state_dict(loaded):
        return dict(loaded)
    return {
        f"{name}.{key}": tensor
        for name, child in _list_children(loaded, depth)
        for key, tensor in _flatten_state_dicts(child, depth - 1).items()
    }


def _collect_tensors(loaded: Any, depth: int = 5) -> dict[str, Tensor]:
    """Return all tensors in nested containers, ignoring other values. Keys are paths such as ``.encoder.weight``."""
    if isinstance(loaded, Tensor):
        return {"": loaded}
    return {
        f".{name}{key}": tensor
        for name, child in _list_children(loaded, depth)
        for key, tensor in _collect_tensors(child, depth - 1).items()
    }


def _list_children(loaded: Any, depth: int) -> Iterable[tuple[object, Any]]:
    """Return the items of a mapping, list or tuple; none for any other value, or at a ``depth`` of 0."""
    children = dict(enumerate(loaded)) if isinstance(loaded, list | tuple) else loaded
    return children.items() if depth and isinstance(children, Mapping) else ()


def unwrap_state(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a state dict without what ``DataParallel`` and ``torch.compile`` add to its keys, unless two clash."""
    unwrapped = {re.sub(r"^(module\.)+", "", key.replace("_orig_mod.", "")): value for key, value in state.items()}
    return unwrapped if len(unwrapped) == len(state) else dict(state)


# -- Loading a state dict into a model ---------------------------------------------------------------------------------


def load_strictly(
    model: nn.Module,
    state: Mapping[str, Tensor],
    *,
    source: str,
    dead: Mapping[str, str],
    fresh: Sequence[str] = (),
    hint: str = "",
) -> ImportReport:
    """Load a state dict into a model if all names and shapes match; otherwise change nothing and raise an error.

    Args:
        model: the model to load into.
        state: the tensors, already renamed to the model's names.
        source: what kind of weights these are, for the report.
        dead: glob patterns of keys to drop, with the reason.
        fresh: glob patterns of entries of the model that such files never hold.
        hint: what to do when it does not fit.

    Raises:
        CheckpointError: something does not fit, or is not a number; the model is unchanged.
    """
    report = compare(model, state, source=source, dead=dead, fresh=fresh)
    report.check(hint)
    for name in report.loaded:
        if not state[name].is_meta and state[name].isnan().any():
            raise CheckpointError(f"The weights ({source}) are damaged: {name} holds NaN values.")
    model.load_state_dict({name: state[name] for name in report.loaded}, strict=False)
    return report


def compare(
    model: nn.Module, state: Mapping[str, Tensor], *, source: str, dead: Mapping[str, str], fresh: Sequence[str] = ()
) -> ImportReport:
    """Return the report that `load_strictly` would give, without loading or refusing anything."""
    model_state = model.state_dict()
    extra_keys = [key for key in state if key not in model_state]
    common_keys = tuple(key for key in model_state if key in state)
    absent_keys = [key for key in model_state if key not in state]
    drop_reasons = {key: reason for key in extra_keys if (reason := _find_drop_reason(key, dead))}
    initialised = tuple(key for key in absent_keys if any(fnmatch.fnmatchcase(key, pattern) for pattern in fresh))
    mismatched = tuple(
        (key, tuple(state[key].shape), tuple(model_state[key].shape))
        for key in common_keys
        if state[key].shape != model_state[key].shape
    )
    return ImportReport(
        source=source,
        loaded=common_keys,
        dropped=tuple(drop_reasons.items()),
        initialised=initialised,
        missing=tuple(key for key in absent_keys if key not in initialised),
        unexpected=tuple(key for key in extra_keys if key not in drop_reasons),
        mismatched=mismatched,
    )


def _find_drop_reason(key: str, dead: Mapping[str, str]) -> str:
    return next((reason for pattern, reason in dead.items() if fnmatch.fnmatchcase(key, pattern)), "")


# -- The report --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class ImportReport:
    """The outcome of loading weights, for every key of the file and every entry of the model's state dict.

    Attributes:
        source: a description of the weights, for the user.
        loaded: entries of the model that now hold the file's values.
        dropped: keys of the file that are ignored on purpose, with the reason.
        initialised: entries of the model that such files never hold, and that keep their initial values.
        missing: entries of the model that the file should hold and does not.
        unexpected: keys of the file that the model does not have.
        mismatched: names whose shapes differ, with the file's and the model's.
    """

    source: str
    loaded: tuple[str, ...] = ()
    dropped: tuple[tuple[str, str], ...] = ()
    initialised: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    unexpected: tuple[str, ...] = ()
    mismatched: tuple[tuple[str, tuple[int, ...], tuple[int, ...]], ...] = ()

    def text(self) -> str:
        """Return the whole report as text."""
        lines = [f"{self.source}: {len(self.loaded)} entries loaded, {len(self.dropped)} keys of the file dropped."]
        for reason in dict.fromkeys(reason for _, reason in self.dropped):
            keys = [key for key, key_reason in self.dropped if key_reason == reason]
            lines.append(f"  dropped, {reason}: {_summarise_keys(keys)}")
        if self.initialised:
            lines.append(f"  not in such files, left as initialised: {_summarise_keys(self.initialised)}")
        return "\n".join([*lines, *self.problems()])

    def problems(self, most: int | None = None) -> list[str]:
        """Return a line for each mismatch between file and model; with ``most``, only that many keys of each kind."""

        lines = []
        if self.missing:
            lines.append(f"  missing from the file: {_abbreviate_keys(self.missing, most)}")
        if self.unexpected:
            lines.append(f"  unexpected in the file: {_abbreviate_keys(self.unexpected, most)}")
        lines += [
            f"  {name}: shape {file_shape} in the file, {model_shape} in the model"
            for name, file_shape, model_shape in self.mismatched[:most]
        ]
        if most and self.mismatched[most:]:
            lines[-1] += f"; {len(self.mismatched) - most} more differ in shape"
        return lines

    def check(self, hint: str = "") -> None:
        """Refuse a file that does not fit.

        Args:
            hint: what to do about it.

        Raises:
            MisfitError: keys are missing, unexpected, or of another shape.
        """
        if problems := self.problems(MAX_EXAMPLE_KEYS):
            remedy = hint or "Give weights of the same network, or the model.… settings that they were trained with."
            error = MisfitError("\n".join([f"The weights ({self.source}) do not fit the model. {remedy}", *problems]))
            error.report = self
            raise error


class MisfitError(CheckpointError):
    """Weights that do not fit a model. The text gives the remedy and a few examples.

    Attributes:
        report: accounts for every key.
    """

    report: ImportReport


def _abbreviate_keys(keys: Sequence[str], max_keys: int | None) -> str:
    """List the first keys, as in ``a, b and 3 more``; all of them if ``max_keys`` is None."""
    num_omitted = len(keys[max_keys:]) if max_keys else 0
    return ", ".join(keys[:max_keys]) + (f" and {num_omitted} more" if num_omitted else "")


def _summarise_keys(keys: Sequence[str]) -> str:
    """List keys for people: by name, or by module if there are many."""
    if len(keys) <= MAX_LISTED_KEYS:
        return ", ".join(keys)
    depth = 3
    while depth > 1 and len({_get_module_pattern(key, depth) for key in keys}) > MAX_LISTED_KEYS:
        depth -= 1
    counts = Counter(_get_module_pattern(key, depth) for key in keys)
    return ", ".join(f"{module} ({count})" for module, count in counts.items())


def _get_module_pattern(key: str, depth: int) -> str:
    """Return a key's first components, with ``*`` for layer numbers: ``blocks.3.attn.qkv`` gives ``blocks.*.attn``."""
    module_path = key.split(".")[:-1]
    return ".".join("*" if component.isdigit() else component for component in module_path[:depth]) or key
