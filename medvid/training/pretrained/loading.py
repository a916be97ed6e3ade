"""Load the file of ``--weights`` into a network. How that is done depends on what the file is:

- with a ``source``, the name of one of the model's *importers*: that function converts the foreign file;
- a model file of medvid: it is loaded as it is or, for other classes, through `medvid.training.transfer`;
- any other file: only a user-defined network takes it, as a plain state dict.
"""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from medvid.own.network import CustomNetwork
from medvid.own.specs import is_custom_name
from medvid.runs.weights import (
    find_backbone_importer,
    list_backbone_settings,
    record_normalisation,
)
from medvid.training.transfer import TransferReport, are_outputs_equivalent, build_for_outputs, transfer_weights
from medvid_core.caller import spell_argument, spell_option
from medvid_core.errors import (
    CheckpointError,
    join_truncated,
)
from medvid_core.io import checkpoint
from medvid_core.models.build import build_model, derive_model, get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.loading import holds_base_model_weights, import_weights, load_model
from medvid_core.weights import MAX_EXAMPLE_KEYS, ImportReport, compare, load_strictly, read_state


def build_from_weights(
    info: ModelInfo, weights: Path | None, source: str | None
) -> tuple[nn.Module, ImportReport | None]:
    """Build a network and load any weights; return it with the import report.

    A *derived model* is a base model that the user modifies. If the weights are those of the base model, they are
    loaded before the modification.
    """
    header = checkpoint.read_header(weights) if weights else {}
    has_base_weights = holds_base_model_weights(header, info)
    model = build_model(info.base_info if has_base_weights else info)
    import_report = None if weights is None else load_initial_weights(model, weights, source)
    if has_base_weights:
        model = derive_model(model, info)
    return model, import_report


def load_initial_weights(model: nn.Module, weights: Path, source: str | None) -> ImportReport | None:
    """Load initial weights into a network, adapting them to other classes if necessary. Return the import report."""
    if source is not None:
        return import_weights(model, weights, source)
    header = checkpoint.read_header(weights)
    if not header:  # only files that medvid wrote have one
        if is_custom_name(get_model_info(model).name):
            return _load_plain_state(model, weights)
        raise CheckpointError(_explain_unknown_file(model, weights))
    if header.get("kind") == "training":
        raise CheckpointError(
            f"{weights} is for {spell_option('resume')} alone. Give the folder of its run to {spell_option('weights')}."
        )
    return _load_model_file(model, weights, header)


def _load_model_file(model: nn.Module, weights: Path, header: dict[str, Any]) -> ImportReport:
    """Load a model file of medvid. If it has other outputs, load it into a second network, and transfer from that."""
    tensors = read_weights(weights)
    if isinstance(header.get("model"), dict):  # the file describes its model
        info = get_model_info(model)
        stored = ModelInfo.from_header(header)
        record_normalisation(model, stored.clip.mean, stored.clip.std)
        is_same_architecture = stored.spec is info.spec
        if is_same_architecture and not are_outputs_equivalent(info.outputs, stored.outputs):
            stored_network = build_for_outputs(info, stored.outputs)
            _load_tensors(stored_network, tensors, weights)
            return transfer_weights(stored_network, model)
    loaded_keys = _load_tensors(model, tensors, weights)
    return TransferReport(source="", loaded=loaded_keys, summary=f"all weights of {weights.name}", is_complete=True)


def _load_tensors(network: nn.Module, tensors: dict[str, torch.Tensor], weights: Path) -> tuple[str, ...]:
    """Load the tensors of the file ``weights`` strictly, and return the keys that were loaded."""
    tensors = _reset_incompatible_temporal_stage(tensors, network)
    try:
        network.load_state_dict(tensors)
    except RuntimeError as error:
        reason = _explain_mismatch(network, tensors, error)
        raise CheckpointError(f"The weights in {weights} do not fit this model: {reason}") from error
    return tuple(tensors)


def _explain_unknown_file(model: nn.Module, weights: Path) -> str:
    """Return the error message for a foreign file for which no importer was named or recognised."""
    keys = join_truncated(list(read_state(weights)))
    spec = get_model_info(model).spec
    importers = ", ".join(spec.importers)
    source_hint = f", or say what it holds with {spell_option('source', 'KIND')}: {importers}" if importers else ""
    settings = list_backbone_settings(spec) if find_backbone_importer(spec) else []
    backbone_hint = f" If it holds a network of timm, name that with {settings[0]}=NAME." if settings else ""
    return (
        f"{weights} was not written by medvid, and its keys ({keys}) are not those of weights that this model "
        f"lists. Choose another file{source_hint}.{backbone_hint}"
    )


def read_weights(file: Path) -> dict[str, torch.Tensor]:
    """Return all weights of a model file, including frozen ones that it references in a published file."""
    tensors, header = checkpoint.read(file)
    return load_model(file).state_dict() if "base" in header else tensors


def _reset_incompatible_temporal_stage(tensors: dict[str, torch.Tensor], model: nn.Module) -> dict[str, torch.Tensor]:
    """Return ``tensors``, with the model's own untrained temporal stage if the stored one has other parameters.

    The *temporal stage* is an optional submodule that refines the predictions for single frames over time.
    """
    initial_stage = {name: tensor for name, tensor in model.state_dict().items() if name.startswith("temporal_stage.")}
    other_tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("temporal_stage.")}
    buffers = {*dict(model.named_buffers()), "temporal_stage.is_lesion"}  # not every stage has all of them
    stored_stage_keys = tensors.keys() - other_tensors.keys()
    is_same_kind = stored_stage_keys - buffers == initial_stage.keys() - buffers
    return tensors if is_same_kind else other_tensors | initial_stage


def _load_plain_state(model: nn.Module, weights: Path) -> ImportReport:
    """Load a plain state dict into a user-defined network, ignoring wrappers such as DDP's on either side."""
    state = read_state(weights)
    model = model.network if isinstance(model, CustomNetwork) else model
    model_key_by_stripped = {stripped: key for key, stripped in _strip_wrappers(model.state_dict()).items()}
    renamed = {}
    for file_key, stripped in _strip_wrappers(state).items():
        model_key = model_key_by_stripped.get(stripped, file_key)
        renamed[model_key] = state[file_key]
    hint = "To take a part of them, call load_state_dict on that part in the function that builds your network."
    return load_strictly(model, renamed, source=weights.name, dead={}, hint=hint)


def _strip_wrappers(keys: Iterable[str]) -> dict[str, str]:
    """Map each key to its name without PyTorch's wrappers, and without the modules that enclose all keys.

    For example, ``module.net.conv.weight`` and ``module.net.head.weight`` become ``conv.weight`` and ``head.weight``.
    """
    paths = {
        key: [component for component in key.split(".") if component not in ("module", "_orig_mod")] for key in keys
    }
    prefix_length = len(os.path.commonprefix([path[:-1] for path in paths.values()]))  # noqa: RUF071 - of lists
    return {key: ".".join(path[prefix_length:]) for key, path in paths.items()}


def _explain_mismatch(model: nn.Module, tensors: dict[str, torch.Tensor], error: RuntimeError) -> str:
    """Return advice on a model file that does not fit a network, to replace PyTorch's list of every key."""
    importers = get_model_info(model).spec.importers
    if "encoder" in importers:
        return f"its outputs or settings differ. To take only the encoder, add {spell_argument('source', 'encoder')}"
    if not str(error).startswith("Error(s) in loading state_dict"):  # the network has its own explanation
        return str(error)
    mismatches = compare(model, tensors, source="", dead={}).problems(MAX_EXAMPLE_KEYS)
    if is_custom_name(get_model_info(model).name):
        remedy = f"Give the network that they were trained in, or leave out {spell_option('weights')}."
        return "\n".join([f"its layers or outputs differ. {remedy}", *mismatches])
    remedy = f"Leave out {spell_option('model')} and the model.… settings, so that the file's apply."
    return "\n".join([f"its outputs or settings differ. {remedy}", *mismatches])
