"""The shared backbones as trunks of these models. Imports no torch."""

from dataclasses import replace
from pathlib import Path

from medvid_core.specs import Settings
from medvid_standard.pretrained import BACKBONES, RESNET50, VIT_LR_SCALE, Backbone

_FULL_WIDTH: Settings = {"model.width": 64, "model.blocks": (), "model.scratch": False}


def _adapt(backbone: Backbone, path: str, settings: Settings) -> Backbone:
    """Return a backbone with the settings that make it the trunk whose parameters lie under ``path``."""
    lr_scale = {"optimizer.lr_scale": {path: VIT_LR_SCALE}} if backbone.is_vit else {}
    return backbone.with_settings({"model.trunk": backbone.architecture, **settings, **lr_scale})


def _adapt_to_streams(backbone: Backbone) -> Backbone:
    return _adapt(backbone, "streams.*.body.*", _FULL_WIDTH)


def _adapt_to_lstm(backbone: Backbone) -> Backbone:
    return _adapt(backbone, "cnn.body", {})


def recognise_for_streams(given: Path) -> Backbone | None:
    """Describe any network of timm for a model of streams; see `ModelSpec.recognises`."""
    from medvid_standard.layers import recognise_backbone

    return recognise_backbone(given, _adapt_to_streams)


def recognise_for_lstm(given: Path) -> Backbone | None:
    """Describe any network of timm for ``cnn-lstm``; see `ModelSpec.recognises`."""
    from medvid_standard.layers import recognise_backbone

    return recognise_backbone(given, _adapt_to_lstm)


_INFLATED = replace(RESNET50, settings={"model.trunk": "slow_r50", **_FULL_WIDTH})

FOR_STREAMS = tuple(_INFLATED if backbone is RESNET50 else _adapt_to_streams(backbone) for backbone in BACKBONES)
FOR_LSTM = tuple(map(_adapt_to_lstm, BACKBONES))
