"""Weights published elsewhere: read without executing anything, loaded strictly, every key accounted for."""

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

PICKLED = (".pth", ".pt", ".ckpt", ".bin", ".pyth")
CONTAINERS = ("state_dict", "model", "model_state", "module", "weights")
"""Keys under which training scripts keep a state dict beside other things."""


class _Unread:
    """Stands in for a number, an array or a type of NumPy, which are ignored: only tensors are wanted."""

    def __init__(self, *_: object) -> None: ...

    def __setstate__(self, _: object) -> None: ...


class _UnreadObject:
    """Stands in for an object of any other class. It becomes a mapping, since it may be filled like one."""

    def __new__(cls, *_: object) -> Any:
        return OrderedDict()


_CLASS = re.compile(r".*\.[A-Z]\w*|(collections|datetime)\.\w+|builtins\.(dict|list|tuple|int|float|bool|str|object)")
"""The full name of a class, which in a pickled file only its spelling tells from that of a function."""

_OF_NUMPY = [f"numpy.{core}.multiarray.{name}" for core in ("core", "_core") for name in ("scalar", "_reconstruct")]
"""The functions with which NumPy 1 and 2 store numbers, such as a loss, and arrays."""


def downloads() -> Path:
    """Return the folder of downloaded weights: PyTorch's own, which the environment variable TORCH_HOME moves."""
    return Path(torch.hub.get_dir()) / "checkpoints"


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
        CheckpointError: the file is absent, of another kind, damaged, asks for other names, or holds no state dict.
    """
    path = Path(path)
    if not path.is_file():
        raise CheckpointError(f"The weights file {path} does not exist.")
    if path.suffix == ".safetensors":
        with _reading(path, "cannot be read as safetensors"):
            path.open("rb").close()  # the library would call a forbidden file missing
            state = dict(load_file(path))
    elif path.suffix in PICKLED:
        state = _state_dict(_read_pickled(path), path, () if part else CONTAINERS)
    else:
        raise CheckpointError(f"{path} is not a weights file medvid reads: .safetensors and {', '.join(PICKLED)}.")
    if part and not (state := {f".{k}".partition(f".{part}.")[2]: state[k] for k in state if f".{part}." in f".{k}"}):
        raise CheckpointError(f"{path} holds nothing under {part!r}. Leave that name out to see which parts fit.")
    return state


@contextmanager
def _reading(path: Path, fault: str) -> Iterator[None]:
    """Turn what a library raises into a `CheckpointError`, which says that the file has this fault."""
    try:
        yield
    except pickle.UnpicklingError as error:
        asked = re.search(r"GLOBAL (\S+)", str(error))
        what = f"asks to import {asked[1]}" if asked else "holds more than tensors and plain containers, or is damaged"
        raise CheckpointError(
            f"{path} {what}, and was not loaded; nothing was executed. "
            "Save the bare state dict as .safetensors where you trust the file, and import that."
        ) from error
    except Exception as error:  # damaged files fail in many ways: zip, end of file, key and runtime errors
        raise_if_unavailable(error, f"The weights file {path}", CheckpointError)
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise CheckpointError(f"{path} {fault}: {reason.rstrip('.')}. Fetch or save it again.") from error


def _read_pickled(path: Path) -> Any:
    _check_archive(path)
    with _reading(path, "cannot be read as PyTorch weights"):
        is_archive = zipfile.is_zipfile(path)
        names = torch.serialization.get_unsafe_globals_in_checkpoint(path) if is_archive else ["argparse.Namespace"]
        stand_ins = dict.fromkeys(filter(_CLASS.fullmatch, names), _UnreadObject)
        stand_ins |= dict.fromkeys(("numpy.dtype", "numpy.ndarray", *_OF_NUMPY), _Unread)
        with torch.serialization.safe_globals([(kind, name) for name, kind in stand_ins.items()]):
            large = is_archive and path.stat().st_size > 2**30  # mostly an optimiser's state
            return torch.load(path, map_location="cpu", weights_only=True, mmap=large)


def _check_archive(path: Path) -> None:
    """Refuse a zip archive that is past the limit, or has a damaged member: PyTorch does not verify the checksums."""
    with _reading(path, "is damaged"), open(path, "rb") as file:
        if file.read(2) != b"PK":
            return
        if not zipfile.is_zipfile(path):
            raise zipfile.BadZipFile("its end is missing, as after an interrupted download")
        with zipfile.ZipFile(path) as archive:
            if sum(member.file_size for member in archive.infolist()) > limits.PACKING * path.stat().st_size:
                raise zipfile.BadZipFile(f"it unpacks to more than {limits.PACKING} times its size, which is the limit")
            if (damaged := archive.testzip()) is not None:
                raise zipfile.BadZipFile(f"the checksum of {damaged} is wrong")


def _state_dict(loaded: Any, path: Path, containers: Sequence[str]) -> dict[str, Tensor]:
    """Find the names and tensors in what a training script saved."""
    for key in containers:
        if isinstance(loaded, Mapping) and isinstance(loaded.get(key), Mapping) and _tensors(loaded[key]):
            loaded = loaded[key]
    if state := _networks(loaded) or {key[1:]: tensor for key, tensor in _tensors(loaded).items() if key}:
        return state
    raise CheckpointError(f"{path} holds no state dict (names with tensors). Save network.state_dict() instead.")


def _networks(loaded: Any, depth: int = 2) -> dict[str, Tensor]:
    """Return a state dict as it is, and those in a mapping or list under their names or numbers."""
    if isinstance(loaded, Mapping) and all(isinstance(k, str) and isinstance(v, Tensor) for k, v in loaded.items()):
        return dict(loaded)
    parts = _list_parts(loaded, depth)
    return {f"{name}.{key}": value for name, part in parts for key, value in _networks(part, depth - 1).items()}


def _tensors(loaded: Any, depth: int = 5) -> dict[str, Tensor]:
    """Return all tensors, whatever lies beside them. Each name in the path of one follows a dot."""
    parts = _list_parts(loaded, depth)
    inside = {f".{name}{key}": value for name, part in parts for key, value in _tensors(part, depth - 1).items()}
    return {"": loaded} if isinstance(loaded, Tensor) else inside


def _list_parts(loaded: Any, depth: int) -> Iterable[tuple[object, Any]]:
    parts = dict(enumerate(loaded)) if isinstance(loaded, list | tuple) else loaded
    return parts.items() if depth and isinstance(parts, Mapping) else ()


def unwrap_state(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a state dict without what ``DataParallel`` and ``torch.compile`` add to its keys, unless two clash."""
    bare = {re.sub(r"^(module\.)+", "", key.replace("_orig_mod.", "")): value for key, value in state.items()}
    return bare if len(bare) == len(state) else dict(state)


@dataclass(frozen=True, kw_only=True)
class ImportReport:
    """What happened to every key of a file and to every entry of the model.

    Attributes:
        source: what kind of weights these are, for people.
        loaded: entries of the model that now hold the file's values.
        dropped: keys of the file left out on purpose, with the reason.
        initialised: entries of the model that such files never hold, left as initialised.
        missing: entries of the model that the file should hold and does not.
        unexpected: keys of the file that the model has no place for.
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
        """The whole report, for people."""
        lines = [f"{self.source}: {len(self.loaded)} entries loaded, {len(self.dropped)} keys of the file dropped."]
        for reason in dict.fromkeys(reason for _, reason in self.dropped):
            keys = [key for key, why in self.dropped if why == reason]
            lines.append(f"  dropped, {reason}: {_summed_up(keys)}")
        if self.initialised:
            lines.append(f"  not in such files, left as initialised: {_summed_up(self.initialised)}")
        return "\n".join([*lines, *self.problems()])

    def problems(self, most: int | None = None) -> list[str]:
        """Return what does not fit: all of it, or the first few of each kind."""

        def some(keys: Sequence[str]) -> str:
            rest = len(keys[most:]) if most else 0
            return ", ".join(keys[:most]) + (f" and {rest} more" if rest else "")

        lines = []
        if self.missing:
            lines.append(f"  missing from the file: {some(self.missing)}")
        if self.unexpected:
            lines.append(f"  no place in the model: {some(self.unexpected)}")
        lines += [
            f"  {name}: shape {theirs} in the file, {ours} in the model"
            for name, theirs, ours in self.mismatched[:most]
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
        if problems := self.problems(EXAMPLES):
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


EXAMPLES = 3
"""An error names this many keys for each kind of misfit."""

NAMED = 12
"""Up to this many keys are listed one by one; more are listed as modules with their number of keys."""


def _summed_up(keys: Sequence[str]) -> str:
    """List keys for people: by name, or by module if there are many."""
    if len(keys) <= NAMED:
        return ", ".join(keys)
    depth = 3
    while depth > 1 and len({_module(key, depth) for key in keys}) > NAMED:
        depth -= 1
    counts = Counter(_module(key, depth) for key in keys)
    return ", ".join(f"{module} ({count})" for module, count in counts.items())


def _module(key: str, depth: int) -> str:
    """The first parts of a key, with ``*`` for layer numbers: ``blocks.3.attn.qkv`` is in ``blocks.*.attn``."""
    return ".".join("*" if part.isdigit() else part for part in key.split(".")[:-1][:depth]) or key


def load_strictly(
    model: nn.Module,
    state: Mapping[str, Tensor],
    *,
    source: str,
    dead: Mapping[str, str],
    fresh: Sequence[str] = (),
    hint: str = "",
) -> ImportReport:
    """Load a state dict whose names are the model's, or change nothing and say what does not fit.

    Args:
        model: where the values go.
        state: names and tensors; renaming is done by the caller.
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
            raise CheckpointError(f"The weights ({source}) are damaged: {name} holds values that are no numbers (NaN).")
    model.load_state_dict({name: state[name] for name in report.loaded}, strict=False)
    return report


def compare(
    model: nn.Module, state: Mapping[str, Tensor], *, source: str, dead: Mapping[str, str], fresh: Sequence[str] = ()
) -> ImportReport:
    """Return the report that `load_strictly` would give, without loading or refusing anything."""
    own = model.state_dict()
    dropped = {key: reason for key in state if key not in own and (reason := _reason(key, dead))}
    common = [name for name in own if name in state]
    absent = [name for name in own if name not in state]
    new = tuple(name for name in absent if any(fnmatch.fnmatchcase(name, pattern) for pattern in fresh))
    return ImportReport(
        source=source,
        loaded=tuple(common),
        dropped=tuple(dropped.items()),
        initialised=new,
        missing=tuple(name for name in absent if name not in new),
        unexpected=tuple(key for key in state if key not in own and key not in dropped),
        mismatched=tuple(
            (name, tuple(state[name].shape), tuple(own[name].shape))
            for name in common
            if state[name].shape != own[name].shape
        ),
    )


def _reason(key: str, dead: Mapping[str, str]) -> str:
    return next((why for pattern, why in dead.items() if fnmatch.fnmatchcase(key, pattern)), "")
