"""Import of pretrained weights: files are read without executing code, and loaded with a report on every key.

An import has three steps, which `medvid_core.models.loading.import_weights` puts together:

1. `read_state` reads a file, and finds the state dict in whatever a training script has saved around it. For
   pickled files, `medvid_core.weight_files` does that work.
2. An *importer*, a function of the model's plugin, renames the keys to those of its network.
3. The importer calls `load_strictly`, which loads them only if everything fits, and returns an `ImportReport`.
"""

import fnmatch
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn

from medvid_core import weight_files
from medvid_core.errors import CheckpointError

PICKLE_SUFFIXES = (".pth", ".pt", ".ckpt", ".bin", ".pyth")

MAX_EXAMPLE_KEYS = 3
"""An error names this many keys for each kind of misfit."""

MAX_LISTED_KEYS = 12
"""Up to this many keys are listed one by one; more are listed as modules with their number of keys."""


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
        state = weight_files.read_safetensors(path)
    elif path.suffix in PICKLE_SUFFIXES:
        checkpoint = weight_files.unpickle_safely(path)
        # A named part may lie outside the usual keys, such as "state_dict", so then the whole file is searched.
        wrapper_keys = () if part else weight_files.STATE_DICT_KEYS
        state = weight_files.extract_state_dict(checkpoint, path, wrapper_keys)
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


def unwrap_state(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Remove what ``DataParallel`` and ``torch.compile`` add to keys: ``module._orig_mod.conv`` becomes ``conv``.

    If two keys would become the same, all keys are left as they are.
    """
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
    common_keys = tuple(key for key in model_state if key in state)

    # A key that only the file has is dropped if it matches `dead`, and is otherwise unexpected.
    extra_keys = [key for key in state if key not in model_state]
    drop_reasons = {key: reason for key in extra_keys if (reason := _find_drop_reason(key, dead))}

    # A key that only the model has stays as initialised if it matches `fresh`, and is otherwise missing.
    absent_keys = [key for key in model_state if key not in state]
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
    """List keys for people: by name, or by module if there are many, as in ``blocks.*.attn (24), head (2)``."""
    if len(keys) <= MAX_LISTED_KEYS:
        return ", ".join(keys)
    depth = 3  # the number of components in a module's name; with fewer, more keys fall into one module
    while depth > 1 and len({_get_module_pattern(key, depth) for key in keys}) > MAX_LISTED_KEYS:
        depth -= 1
    counts = Counter(_get_module_pattern(key, depth) for key in keys)
    return ", ".join(f"{module} ({count})" for module, count in counts.items())


def _get_module_pattern(key: str, depth: int) -> str:
    """Return a key's first components, with ``*`` for layer numbers: ``blocks.3.attn.qkv`` gives ``blocks.*.attn``."""
    module_path = key.split(".")[:-1]
    return ".".join("*" if component.isdigit() else component for component in module_path[:depth]) or key
