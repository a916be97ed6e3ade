"""Load a model from its file, or import weights that others have published into a model.

    load_model       medvid's model file → the network that its header describes, with the file's weights
    import_weights   any checkpoint → an existing network, through an *importer*: a function of the model's plugin that
                     renames the keys of the state dict

Two special cases recur:

- A model file may omit its frozen tensors (see `medvid_core.models.saving`). They are then imported from the file of
  pretrained weights that its header names.
- A *derived* model is a *base model* that a user's ``change`` function has modified. Weights that were made for the
  base model are imported before that function is applied.
"""

import copy
import dataclasses
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from medvid_core import plugins
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
    DataError,
    MedvidError,
    did_you_mean,
    shell_quote,
)
from medvid_core.io import checkpoint
from medvid_core.io.json import read_json
from medvid_core.models.build import build_model, derive_model, get_model_info, set_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.saving import FROZEN_WEIGHTS_KEY, FrozenWeightsFile
from medvid_core.models.size_limit import limit_model_size
from medvid_core.runs.stored import StoredRun, advise_on_run_path
from medvid_core.specs import resolve
from medvid_core.weights import PICKLE_SUFFIXES, ImportReport, read_state, unwrap_state

MODEL_FILE = StoredRun.MODEL

_COMPILED_PREFIX = "_orig_mod."
"""What ``torch.compile`` inserts into the keys of a state dict."""
_SAFETENSORS_LENGTH_BYTES = 8
"""A safetensors file begins with the length of its JSON header in this many bytes, followed by that header."""


def load_model(run_or_file: os.PathLike[str] | str) -> nn.Module:
    """Load a trained model from a run directory or a model file, in evaluation mode.

    Raises:
        CheckpointError: the file is absent, damaged, or not a model; or its weights do not fit.
        PluginError: the plugin that offers the architecture is not installed.
    """
    path = find_model_file(run_or_file)
    tensors, header = checkpoint.read(path)
    if header.get("kind") != "model" or not isinstance(header.get("model"), dict):
        raise CheckpointError(f"{path} is not a model file (its header says {header.get('kind')!r}).")
    try:
        frozen = _find_frozen_tensors(path, header)
        model = _build_within_file_size(path, header, len(tensors), frozen)
    except MedvidError as error:
        raise type(error)(f"{path} cannot be loaded: {error}") from error
    if frozen is not None:
        tensors |= _import_frozen_tensors(model, frozen)
    _load_tensors(model, tensors, path)
    return model.eval()


class _FrozenTensors(NamedTuple):
    """The tensors that a model file omits: their names, the pretrained file that holds them, and its importer."""

    names: tuple[str, ...]
    path: Path
    importer_name: str


def _find_frozen_tensors(model_path: Path, header: Mapping[str, Any]) -> _FrozenTensors | None:
    """Locate the tensors that a model file omits; None if the file is complete."""
    if FROZEN_WEIGHTS_KEY not in header:
        return None
    file = FrozenWeightsFile.from_dict(header[FROZEN_WEIGHTS_KEY])
    return _FrozenTensors(names=file.entries, path=file.find(model_path), importer_name=file.source)


def _build_within_file_size(
    path: Path, header: Mapping[str, Any], num_tensors: int, frozen: _FrozenTensors | None
) -> nn.Module:
    """Build the network that a header describes, unless it is far larger than the files that hold its weights."""
    file_bytes = path.stat().st_size
    if frozen is not None:
        num_tensors += len(frozen.names)
        file_bytes += frozen.path.stat().st_size
    with limit_model_size(num_tensors, file_bytes):
        return build_model(read_model_info(path, header))


def _import_frozen_tensors(model: nn.Module, frozen: _FrozenTensors) -> dict[str, Tensor]:
    """Import the pretrained file into a model, and return the tensors that its model file omits."""
    stored_info = get_model_info(model)
    import_weights(model, frozen.path, frozen.importer_name)
    set_model_info(model, stored_info)  # an importer may have set another normalisation
    state = model.state_dict()
    return {name: state[name] for name in frozen.names if name in state}


def _load_tensors(model: nn.Module, tensors: Mapping[str, Tensor], path: Path) -> None:
    """Load the tensors of the model file at ``path``, whether or not submodules are compiled in either of them."""
    model_key_by_plain_key = {key.replace(_COMPILED_PREFIX, ""): key for key in model.state_dict()}
    state = {}
    for stored_key, tensor in tensors.items():
        plain_key = stored_key.replace(_COMPILED_PREFIX, "")
        state[model_key_by_plain_key.get(plain_key, stored_key)] = tensor
    try:
        model.load_state_dict(state)
    except RuntimeError as error:
        advice = "If you have edited the network, restore its code or train it again."
        raise CheckpointError(f"The weights in {path} do not fit the model they name: {error}\n{advice}") from error


def find_model_file(run_or_file: os.PathLike[str] | str) -> Path:
    """Return the model file of a run directory, or the file itself.

    Raises:
        CheckpointError: there is none.
    """
    run = StoredRun(run_or_file)
    path = run.path
    if path.is_dir():
        if run.model_file.is_file():
            return run.model_file
        if run.config_file is None:
            raise CheckpointError(f"{path} holds no {MODEL_FILE}. {advise_on_run_path(path)}")
        raise CheckpointError(f"{path} holds no {MODEL_FILE}: the run has not finished. {run.how_to_resume}")
    if not path.exists():
        raise CheckpointError(f"There is no run or model file {path}. {advise_on_run_path(path)}")
    is_other_format = path.suffix != ".safetensors" and path.is_file() and not _begins_like_safetensors(path)
    if is_other_format:
        if path.suffix in PICKLE_SUFFIXES:
            remedy = f"Convert it first: medvid-run import {shell_quote(path)}."
        else:
            remedy = advise_on_run_path(path)
        raise CheckpointError(f"{path} is not a model file of medvid. {remedy}")
    return path


def _begins_like_safetensors(path: Path) -> bool:
    with path.open("rb") as file:
        file.read(_SAFETENSORS_LENGTH_BYTES)
        return file.read(1) == b"{"


def read_model_info(file: Path, header: Mapping[str, Any]) -> ModelInfo:
    """Return the `ModelInfo` in a model file's header.

    Older files do not record whether the training clips were synthetic. That is read from the file's run, or from the
    manifest that was published with it.

    Raises:
        CheckpointError: it is damaged.
    """
    info = ModelInfo.from_header(header)
    may_be_older_file = "training" not in header and "imported" not in header
    if may_be_older_file and _is_recorded_as_synthetic(file, info.name):
        return dataclasses.replace(info, synthetic=True)
    return info


def _is_recorded_as_synthetic(file: Path, model_name: str) -> bool:
    """Return whether the manifest beside a model file, or its run, says that it was trained on generated clips."""
    try:
        if file.name == MODEL_FILE and read_json(file.with_name("medvid.json")).get("synthetic") is True:
            return True
        run = StoredRun.of_model(file)
        return bool(run.synthetic and run.record["model"]["name"] == model_name)
    except DataError, KeyError, TypeError, AttributeError:  # a damaged record must not prevent loading
        return False


# -- Importing pretrained weights --------------------------------------------------------------------------------------


def import_weights(model: nn.Module, path: Path | str, source: str = "upstream") -> ImportReport:
    """Load weights published elsewhere into a model, strictly.

    Args:
        model: made by `create_model`.
        path: ``.safetensors``, or ``.pth``/``.pyth``/``.pt``/``.ckpt``/``.bin`` read without executing anything.
        source: one of the importers the model's spec names, e.g. ``upstream``. After a colon may follow the part of the
            file to read, as in ``timm:encoder_q``.

    Returns:
        A report of every key: loaded, dropped with the reason, left as initialised.

    Raises:
        CheckpointError: the file cannot be read safely, or keys are missing, unexpected or of the wrong shape.
        ConfigError: the model has no such importer.
    """
    spec = get_model_info(model).spec
    kind, _, submodule = source.partition(":")
    if kind not in spec.importers:
        raise ConfigError(
            f"Model {spec.name!r} imports no weights of the kind {kind!r}.{did_you_mean(kind, spec.importers)} "
            f"Known: {', '.join(spec.importers) or 'none'}."
        )
    header = checkpoint.read_header(Path(path))
    if holds_base_model_weights(header, get_model_info(model)):
        return _import_before_change(model, path, source)
    omits_frozen_tensors = FROZEN_WEIGHTS_KEY in header  # then it is a model file, which `load_model` completes
    state: dict[str, Tensor] = load_model(path).state_dict() if omits_frozen_tensors else read_state(path, submodule)
    return _call_importer(resolve(spec.importers[kind]), state, model)


def _call_importer(importer: Callable[..., ImportReport], state: dict[str, Tensor], model: nn.Module) -> ImportReport:
    """Load a state dict into a model through an importer, with or without a wrapper's prefix in its keys."""
    unwrapped_state = unwrap_state(state)
    # If the keys have a wrapper's prefix, such as `module.`, first try them as they are: the importer may have been
    # written for a published file with that prefix. If that fails, try them without it.
    if unwrapped_state.keys() != state.keys():
        with suppress(CheckpointError, KeyError):
            return importer(state, model)
    return importer(unwrapped_state, model)


def holds_base_model_weights(header: Mapping[str, Any], info: ModelInfo) -> bool:
    """Return whether the model is derived, and the file with this header holds weights for its base model."""
    base_model_name = info.spec.base
    if not base_model_name:
        return False
    stored_name = header["model"].get("name", "") if isinstance(header.get("model"), dict) else ""
    if stored_name == base_model_name:
        return True
    # Any other file is for the base model too, unless it was saved from this derived model. Names are compared without
    # their ``distribution/``, which differs if the model has been moved into a plugin since.
    _, _, stored_short_name = str(stored_name).rpartition("/")
    is_from_this_model = plugins.normalise_name(stored_short_name) == plugins.normalise_name(info.spec.name)
    return not is_from_this_model


def _import_before_change(model: nn.Module, path: Path | str, source: str) -> ImportReport:
    """Import weights that were made for the base model into a derived model.

    They may not fit the changed network. So they are imported into a new base model, the ``change`` is applied to that,
    and the result is copied into ``model``.
    """
    info = get_model_info(model)
    with torch.random.fork_rng(devices=()):
        base_model = build_model(info.base_info)
    _copy_unchanged_tensors(model, base_model)  # so that a tensor which the file lacks keeps its present value
    report = import_weights(base_model, path, source)
    derived_model = derive_model(base_model, info)
    model.load_state_dict(derived_model.state_dict())
    set_model_info(model, get_model_info(derived_model))
    return report


def _copy_unchanged_tensors(derived_model: nn.Module, base_model: nn.Module) -> None:
    """Copy into the base model those tensors of a derived model that its ``change`` leaves alone.

    They are found by applying the change to a copy. The others are not copied, since they would then be changed twice.
    """
    before = base_model.state_dict()
    after = derive_model(copy.deepcopy(base_model), get_model_info(derived_model)).state_dict()
    unchanged_names = {name for name in before.keys() & after.keys() if before[name].equal(after[name])}
    unchanged_state = {name: tensor for name, tensor in derived_model.state_dict().items() if name in unchanged_names}
    base_model.load_state_dict(unchanged_state, strict=False)
