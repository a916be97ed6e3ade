"""Resolve ``--weights`` to a file and a description of it. Nothing is downloaded until `WeightsFile.fetch` is called.

Each model has a *model card*, which lists published weights (`Weights`): their name, address, checksum, licence terms,
the settings that they need, and their *source*, the name of the importer that converts them for the model.
`find_weights` is the entry point, and tells three cases apart::

    --weights              where the description comes from                       function
    a name, or timm/NAME   the card, or the model's ``recognises`` function       find_by_name
    a run or medvid file   the file's header                                      describe_medvid_file
    any other checkpoint   the card's entry with the same keys and checksum       identify_checkpoint
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.hub.matching import identify_checkpoint, recognise_weights
from medvid.hub.medvid_files import describe_medvid_file
from medvid.hub.weights_file import WeightsFile
from medvid.runs.weights import (
    find_backbone_importer,
    index_by_name,
)
from medvid_core import plugins
from medvid_core.errors import CheckpointError, did_you_mean, join_truncated, shell_quote
from medvid_core.io import checkpoint
from medvid_core.models.loading import MODEL_FILE, find_model_file
from medvid_core.remedies import advise_on_path
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, Weights
from medvid_core.weights import get_download_folder


def find_weights(models: Sequence[ModelSpec], path_or_name: Path, source: str | None = None) -> WeightsFile:
    """Resolve ``--weights`` and ``--source`` to a file and its description. Nothing is downloaded.

    Args:
        models: the models whose cards are searched. The first that lists a name is used.
        path_or_name: a file, a run or another folder with a ``model.safetensors``, or a name in one of the cards.
        source: an importer, or the name in a card of the weights that the file holds; None: infer it from the keys.
            It may be followed by a colon and the submodule of the file to read, as in ``timm:encoder``.

    Raises:
        CheckpointError: there is no such file or name, or the file cannot be read.
        ConfigError: several published files have these keys.
    """
    source_name, _, submodule = (source or "").partition(":")
    if submodule:
        whole_file = find_weights(models, path_or_name, source_name)
        return replace(whole_file, source=f"{whole_file.source or source_name}:{submodule}")

    listed_weights = _index_card_entries(models)
    is_run = (path_or_name / MODEL_FILE).is_file() or StoredRun(path_or_name).is_run
    is_listed_name = path_or_name.as_posix() in listed_weights  # such a name wins over a folder of the same name
    if is_run and not is_listed_name:
        path_or_name = choose_model_file(path_or_name)
    if path_or_name.is_file():
        return _describe_local_file(models, listed_weights, path_or_name, source)
    weights = _require_named_weights(models, listed_weights, path_or_name)
    return WeightsFile(get_download_folder() / weights.file, weights.source, weights, is_named=True)


def _index_card_entries(models: Sequence[ModelSpec]) -> dict[str, Weights]:
    """Return the weights in the models' cards, by every name that ``--weights`` accepts for them."""
    return index_by_name(weights for model in models for weights in model.card.weights)


def _describe_local_file(
    models: Sequence[ModelSpec], listed_weights: Mapping[str, Weights], file: Path, source: str | None
) -> WeightsFile:
    """Describe an existing file by ``source``, by its header, or by its tensors, in this order of preference."""
    if source and source in listed_weights:  # the user has said which published weights the file holds
        weights = listed_weights[source]
        return WeightsFile(file, weights.source, weights)

    medvid_header = checkpoint.read_header(file)  # empty for a third-party checkpoint
    if medvid_header and models and "model" in medvid_header:
        return describe_medvid_file(models, file, source, medvid_header)
    can_identify_checkpoints = bool(listed_weights) or any(model.recognises for model in models)
    if not medvid_header and can_identify_checkpoints:
        return identify_checkpoint(models, listed_weights.values(), file, source)
    return WeightsFile(file, source, description=None)


def find_by_name(models: Sequence[ModelSpec], name: Path) -> Weights | None:
    """Return the weights with this name or Hugging Face repository, if any."""
    listed_weights = _index_card_entries(models)
    if weights := listed_weights.get(name.as_posix()):
        return weights
    recognised = recognise_weights(models, name)
    if recognised is None:
        return None
    # A card's entry for the same repository is preferred, since it pins the revision.
    return listed_weights.get(recognised.repository, recognised)


def _require_named_weights(models: Sequence[ModelSpec], listed_weights: Mapping[str, Weights], name: Path) -> Weights:
    """Like `find_by_name`, but raise an error with advice if there are no such weights.

    Raises:
        CheckpointError: there are none.
    """
    if weights := find_by_name(models, name):
        return weights
    if folds := StoredRun(name).runs:
        raise CheckpointError(
            f"{name} holds several models. Give one of its runs, such as {shell_quote(folds[0].path)}."
        )
    _reject_weights_of_other_models(models, name.as_posix())
    name_hint = ", or see the names in: medvid-run plugins weights" if listed_weights else ""
    looks_like_hub_id = len(name.parts) == 2 and not name.parent.exists()  # "a/b", where "a" is no folder
    if looks_like_hub_id and any(map(find_backbone_importer, models)):
        name_hint += ". From the Hugging Face Hub, medvid accepts only the ids listed there, and any timm/NAME"
    suggestion = did_you_mean(str(name), listed_weights).strip()
    remedy = advise_on_path(name, suggestion or f"Check the path{name_hint}.")
    raise CheckpointError(f"The weights file {name} does not exist. {remedy}")


def _reject_weights_of_other_models(models: Sequence[ModelSpec], name: str) -> None:
    """Raise a `CheckpointError` if only other models take weights of this name."""
    accepting_models = [
        model.name
        for model in plugins.registry().specs(ModelSpec)
        if name in index_by_name(model.card.weights) or (find_backbone_importer(model) and name.startswith("timm/"))
    ]
    if not accepting_models or len(models) != 1:
        return
    listed_names = [weights.name for weights in models[0].card.weights]
    accepted_text = f"It takes {join_truncated(listed_names)}" if listed_names else "It lists no published weights"
    accepted_text += ", and any timm/NAME" if find_backbone_importer(models[0]) else ""
    raise CheckpointError(
        f"The model {models[0].name} cannot start from {name}. {accepted_text}; see: medvid-run plugins weights. For "
        f"{name}, choose one of these models: {', '.join(accepting_models)}."
    )


def choose_model_file(run_or_file: os.PathLike[str] | str) -> Path:
    """Return a run's model file, or its best checkpoint if it has not finished. CheckpointError: it has neither."""
    run = StoredRun(run_or_file)
    return run / run.BEST if _has_only_checkpoint(run) else find_model_file(run_or_file)


def warn_if_unfinished(folder: Path | None) -> list[str]:
    """Return a note if the folder is that of a run which has only a checkpoint so far."""
    if folder is None or not _has_only_checkpoint(StoredRun(folder)):
        return []
    return ["The run has not finished: this is its best checkpoint so far, without its final fit and calibration."]


def _has_only_checkpoint(run: StoredRun) -> bool:
    return not run.model_file.is_file() and (run / run.BEST).is_file()
