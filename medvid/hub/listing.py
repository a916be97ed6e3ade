"""The command ``plugins weights``: a table of the published weights that models list, or the details of one entry."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from medvid.formatting import escape_control_characters
from medvid.runs.weights import find_backbone_importer
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.specs import ModelSpec, Weights

_ALL_WITH_BACKBONE = "any with a backbone"


def print_weights(models: Sequence[ModelSpec], name: str | None, as_json: bool) -> None:
    """Print a line for each of the listed weights, or the details of those with this name."""
    entries = _find_weights_with_models(models, name) if name else _list_weights_with_models(models)
    if as_json:
        print(json.dumps({weights.name: _describe(weights, names) for weights, names in entries}, indent=2))
    elif name:
        _print_details(*entries[0])
    else:
        _print_table(entries, [model.name for model in models if find_backbone_importer(model)])


def _list_weights_with_models(models: Sequence[ModelSpec]) -> list[tuple[Weights, list[str]]]:
    """Return the weights in the model cards, each with the names of the models that accept it."""
    entries: dict[str, tuple[Weights, list[str]]] = {}
    for model in models:
        for weights in model.card.weights:
            entries.setdefault(weights.name, (weights, []))[1].append(model.name)
    return list(entries.values())


def _find_weights_with_models(models: Sequence[ModelSpec], name: str) -> list[tuple[Weights, list[str]]]:
    """Like `_list_weights_with_models`, for the weights of one name, which may also be a Hub id that no card lists."""
    from medvid.hub.published import find_by_name

    weights_by_model = {model.name: weights for model in models if (weights := find_by_name([model], Path(name)))}
    if not weights_by_model:
        known_names = [weights.name for weights, _ in _list_weights_with_models(models)]
        raise ConfigError(
            f"No installed model takes weights called {name!r}.{did_you_mean(name, known_names)} See: medvid-run "
            "plugins weights"
        )
    return [(next(iter(weights_by_model.values())), list(weights_by_model))]


def _describe(weights: Weights, models: list[str]) -> dict[str, Any]:
    return {
        "also called": [name for name in (weights.repository, *weights.aliases) if name not in ("", weights.name)],
        "trained on": weights.trained_on,
        "terms": weights.terms,
        "from": weights.address or weights.page,
        "download": weights.download,
        "models": models,
    }


def _print_details(weights: Weights, models: list[str]) -> None:
    print(escape_control_characters(weights.name))
    for key, value in _describe(weights, models).items():
        if value:
            print(escape_control_characters(f"  {key:<11}  {value if isinstance(value, str) else ', '.join(value)}"))


def _print_table(entries: list[tuple[Weights, list[str]]], backbone_models: list[str]) -> None:
    rows = [("name", "id", "download", "terms", "models")]
    for weights, models in sorted(entries, key=lambda pair: -len(pair[1])):
        model_names = _ALL_WITH_BACKBONE if models == backbone_models else ", ".join(models)
        rows.append(
            (weights.name, weights.repository, _describe_download(weights), _shorten_terms(weights), model_names)
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print(escape_control_characters("  ".join(map(str.ljust, row, widths, strict=True)).rstrip()))
    if backbone_models:
        print(f"\nThe models with a backbone also take any timm/NAME: {', '.join(backbone_models)}.")
    print("For the data, terms, address and checksum of one, type: medvid-run plugins weights NAME")


def _describe_download(weights: Weights) -> str:
    if not weights.address:
        return "by hand"
    return f"{weights.megabytes:,} MB" if weights.megabytes else "yes"


def _shorten_terms(weights: Weights) -> str:
    """Return the name of a free licence, without any remark on it."""
    return "restricted" if weights.restricted else re.split(r"[;:,]| \(", weights.terms)[0]
