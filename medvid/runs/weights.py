"""Describe a model's initial weights, hash its weights, and describe a trained model as initial weights for others."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid_core.caller import spell_argument
from medvid_core.config.model import get_implied_settings
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import RANDOM, ModelSpec, Weights

if TYPE_CHECKING:
    from torch import Tensor, nn


def describe_weights_by_name(name: str) -> dict[str, str]:
    """Return `ModelInfo.weights` for weights of which only the name is known."""
    return {"name": name, "terms": "", "trained_on": "", "datasets": ""}


def index_by_name(entries: Iterable[Weights]) -> dict[str, Weights]:
    """Index published weights by every name that ``--weights`` accepts: name, aliases and repository."""
    index: dict[str, Weights] = {}
    for weights in entries:
        for name in filter(None, (weights.name, *weights.aliases, weights.repository)):
            index.setdefault(name, weights)
    return index


def find_backbone_importer(model: ModelSpec) -> str:
    """Return the importer with which a model takes any network of timm as its backbone; empty if it takes none."""
    return next((kind for kind in ("timm", "encoder") if model.recognises and kind in model.importers), "")


def list_backbone_settings(model: ModelSpec) -> list[str]:
    """Return the settings that name a model's backbone. These are the ones that all its weights set to a name."""
    published = model.card.weights
    keys = [key for key in published[0].settings if key.startswith("model.")] if published else []
    return [key for key in keys if all(isinstance(weights.settings.get(key), str) for weights in published)]


def read_initial_weights(weights: Mapping[str, str] | None, record: Mapping[str, Any]) -> dict[str, str]:
    """Return the weights that a model started from, always with a name: `RANDOM` if there were none.

    Args:
        weights: as in `ModelInfo`, or in a record.
        record: of the model's run; older ones name a file under ``begun_from`` alone.
    """
    return dict(weights or describe_weights_by_name((record.get("begun_from") or {}).get("file") or RANDOM))


def record_normalisation(model: nn.Module, mean: tuple[float, ...], std: tuple[float, ...]) -> None:
    """Record in a model the normalisation that its weights were trained with, unless another one was set.

    Args:
        model: one made by `medvid_core.create_model` or in training; others have no input description, and stay
            unchanged.
        mean: the mean of each channel, for images scaled to [0, 1].
        std: the standard deviation of each channel, for the same images.
    """
    from medvid_core.models.build import update_model_info  # it imports torch, which this module does not

    info = getattr(model, "medvid", None)
    if not isinstance(info, ModelInfo):
        return
    default_clip = info.spec.clip
    if (info.clip.mean, info.clip.std) == (default_clip.mean, default_clip.std):
        update_model_info(model, clip=replace(info.clip, mean=mean, std=std))


def list_prefixes(keys: Iterable[str], min_keys: int) -> list[str]:
    """Return "" and each dotted prefix that at least ``min_keys`` keys share, the shortest first."""
    counts = Counter(key[: index + 1] for key in keys for index, character in enumerate(key) if character == ".")
    return ["", *sorted((prefix for prefix, count in counts.items() if count >= min_keys), key=len)]


def hash_weights(model: nn.Module) -> str:
    """Return the SHA-256 of a model's weights and their names, in hexadecimal, wherever they came from."""
    return hash_tensors(model.state_dict().items())


def hash_tensors(tensors: Iterable[tuple[str, Tensor]]) -> str:
    """Return the SHA-256 of tensors and their names, in the given order."""
    import torch

    digest = hashlib.sha256()
    for name, tensor in tensors:
        digest.update(name.encode())
        if not torch.nn.parameter.is_lazy(tensor):
            digest.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy())
    return digest.hexdigest()


def describe_as_weights(info: ModelInfo, spec: ModelSpec, name: str = "") -> Weights:
    """Describe a model, whose spec is ``spec``, as weights to start from: its origin and its settings.

    Clip settings that the model's settings imply are omitted, so that they follow any change to those.
    """
    model_settings = {f"model.{key}": value for key, value in info.config.items()}
    clip_settings = {f"clip.{key}": value for key, value in info.clip_settings.items()}
    clip_settings |= {"clip.mean": info.clip.mean, "clip.std": info.clip.std}
    implied_settings = get_implied_settings(spec, model_settings)
    return Weights(
        name=info.weights.get("name", name),
        source="",
        file="",
        terms=info.weights.get("terms", ""),
        trained_on=info.weights.get("trained_on", ""),
        datasets=tuple(info.weights.get("datasets", "").split()),
        settings=model_settings
        | {key: value for key, value in clip_settings.items() if implied_settings.get(key) != value},
    )


def suggest_weights_option(directory: Path) -> str:
    """Return the option ``--weights FILE`` that starts a new run from a run's best weights; empty if there are none."""
    run = StoredRun(directory)
    best = run.model_file if run.model_file.is_file() else run / run.BEST
    return spell_argument("weights", best) if best.is_file() else ""
