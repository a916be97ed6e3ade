"""Build a model in Python, from random weights or from those that a training could start from."""

from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

from torch import nn

from medvid.api import Place, as_path
from medvid.own.changes import refuse_idle_change
from medvid.own.models import bring_model
from medvid.settings.wording import in_python
from medvid.training.pretrained import build_from_weights
from medvid.training.request import TrainingRequest
from medvid_core.errors import MedvidError
from medvid_core.models import build
from medvid_core.specs import RANDOM, ModelSpec, OutputSpec, resolve


def create_model(
    name: str | ModelSpec,
    *,
    outputs: Sequence[OutputSpec],
    preset: str = "",
    weights: Place | None = None,
    source: str | None = None,
    accept_terms: bool = False,
    **config: Any,
) -> nn.Module:
    """Build a model. With ``weights``, it is the network that `train` builds for these on your data.

    Args:
        name: as in `list_models`, or a model from `derive`.
        outputs: what it predicts.
        preset: the model's named partial settings, which override its recipe; empty for its full size.
        weights: a name from the model's card, which is downloaded, a file, or a run. They bring their settings. If the
            model has a setting of this name, the value goes there instead.
        source: as for `train`.
        accept_terms: as for `train`.
        config: the model's own settings, which override the preset and those of the weights.

    Returns:
        The network: maps a video [B,T,C,H,W], or a batch that holds one under ``video``, to a dict of output tensors.

    Raises:
        PluginError: no such model. ConfigError: no such preset or setting, or a task it cannot do.
        CheckpointError: the weights are unknown, were not downloaded, or do not fit.
    """
    with bring_model(name) as brought:
        model = str(brought)
        settings = {field.name for field in fields(resolve(build.model_spec(model).config))}
        if weights is not None and "weights" in settings:
            config["weights"] = weights
            weights = None
        if "checkpoint" not in settings and (checkpoint := config.pop("checkpoint", "")):  # the spelling of 0.8.0
            weights = checkpoint
            preset = preset or "full"
        if (path := as_path("weights", weights)) in (None, Path(RANDOM)) and not source:
            network = build.create_model(model, outputs=outputs, preset=preset or "full", **config)
            refuse_idle_change(network, build.model_spec(model))
            return network
        words = [f"preset={preset}"] if preset else []
        request = TrainingRequest(model=model, settings=words, weights=path, source=source, yes=accept_terms)
        try:
            found = request.find_weights()
            listed = request.describe_weights(found).listed
            info = build.planned(model, outputs, preset, config, listed)  # a wrong setting costs no download
            start = request.fetch_found(found)
            network, _ = build_from_weights(info, start.weights, start.source)
            refuse_idle_change(network, info.spec)
            return network
        except MedvidError as error:
            error.args = (in_python(str(error)),)
            raise
