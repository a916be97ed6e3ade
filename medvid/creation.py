"""`create_model`: builds a network from Python, with random or pretrained weights."""

from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

from torch import nn

from medvid.api import PathArgument, expand_to_path
from medvid.own.changes import require_modified_network
from medvid.own.models import register_model_temporarily
from medvid.training.pretrained.loading import build_from_weights
from medvid.training.request import TrainingRequest
from medvid_core.caller import address_python_caller
from medvid_core.models import build
from medvid_core.specs import RANDOM, ModelSpec, OutputSpec, resolve


def create_model(
    name: str | ModelSpec,
    *,
    outputs: Sequence[OutputSpec],
    preset: str = "",
    weights: PathArgument | None = None,
    source: str | None = None,
    accept_terms: bool = False,
    **config: Any,
) -> nn.Module:
    """Build a model. With ``weights``, it is the network that `train` builds for these on your data.

    Args:
        name: as in `list_models`, or a model from `derive`.
        outputs: what it predicts.
        preset: the model's named partial settings, which override its recipe; empty for its full size.
        weights: a name from the model's card, which is downloaded, a file, or a run. The settings that belong to the
            weights are applied. If the model has a setting called ``weights``, the value goes there instead.
        source: as for `train`.
        accept_terms: as for `train`.
        config: the model's own settings, which override the preset and those of the weights.

    Returns:
        The network: maps a video [B,T,C,H,W], or a batch that holds one under ``video``, to a dict of output tensors.

    Raises:
        PluginError: there is no such model.
        ConfigError: there is no such preset or setting, or the model does not support the task.
        CheckpointError: the weights are unknown, were not downloaded, or do not fit.
    """
    with register_model_temporarily(name) as registered_name:
        model_name = str(registered_name)
        config_fields = {field.name for field in fields(resolve(build.get_model_spec(model_name).config))}
        if weights is not None and "weights" in config_fields:  # the model's own setting of that name
            config["weights"] = weights
            weights = None
        if "checkpoint" not in config_fields:
            checkpoint = config.pop("checkpoint", "")  # what release 0.8.0 called the argument `weights`
            if checkpoint:
                weights = checkpoint
                preset = preset or "full"

        path = expand_to_path("weights", weights)
        has_random_weights = path in (None, Path(RANDOM)) and not source
        if has_random_weights:
            network = build.create_model(model_name, outputs=outputs, preset=preset or "full", **config)
            require_modified_network(network, build.get_model_spec(model_name))
            return network
        overrides = [f"preset={preset}"] if preset else []
        request = TrainingRequest(model=model_name, settings=overrides, weights=path, source=source, yes=accept_terms)
        with address_python_caller():
            return _build_pretrained(request, outputs, preset, config)


def _build_pretrained(
    request: TrainingRequest, outputs: Sequence[OutputSpec], preset: str, config: dict[str, Any]
) -> nn.Module:
    """Build the request's model, and load the request's weights into it, downloading them if necessary."""
    located_weights = request.find_weights()
    published_weights = request.describe_weights(located_weights).listed
    # Validate the settings first, so that a mistake does not cost a download.
    info = build.make_model_info(str(request.model), outputs, preset, config, published_weights)
    initial_weights = request.fetch_located_weights(located_weights)
    network, _ = build_from_weights(info, initial_weights.weights, initial_weights.source)
    require_modified_network(network, info.spec)
    return network
