"""medvid's pretrained image backbones, with the settings that make each the trunk of these models. Imports no torch."""

from dataclasses import replace
from pathlib import Path

from medvid_core.specs import Settings
from medvid_standard.pretrained import BACKBONES, RESNET50, VIT_LR_SCALE, Backbone

_FULL_WIDTH: Settings = {"model.width": 64, "model.blocks": (), "model.scratch": False}


def _configure_as_trunk(backbone: Backbone, path: str, settings: Settings) -> Backbone:
    """Return a backbone with the settings that make it the trunk whose parameters lie under ``path``."""
    lr_scale = {"optimizer.lr_scale": {path: VIT_LR_SCALE}} if backbone.is_vit else {}
    return backbone.with_settings({"model.trunk": backbone.architecture, **settings, **lr_scale})


def _configure_for_streams(backbone: Backbone) -> Backbone:
    return _configure_as_trunk(backbone, "streams.*.body.*", _FULL_WIDTH)


def _configure_for_lstm(backbone: Backbone) -> Backbone:
    return _configure_as_trunk(backbone, "cnn.body", {})


def recognise_for_streams(path: Path) -> Backbone | None:
    """Identify the timm network in a checkpoint, for a model with streams; see `ModelSpec.recognises`."""
    from medvid_standard.layers import recognise_backbone

    return recognise_backbone(path, _configure_for_streams)


def recognise_for_lstm(path: Path) -> Backbone | None:
    """Identify the timm network in a checkpoint, for ``cnn-lstm``; see `ModelSpec.recognises`."""
    from medvid_standard.layers import recognise_backbone

    return recognise_backbone(path, _configure_for_lstm)


_INFLATED_RESNET50 = replace(RESNET50, settings={"model.trunk": "slow_r50", **_FULL_WIDTH})
"""In a stream, ImageNet's ResNet-50 is inflated to a slow 3D ResNet."""

STREAM_BACKBONES = tuple(
    _INFLATED_RESNET50 if backbone is RESNET50 else _configure_for_streams(backbone) for backbone in BACKBONES
)
LSTM_BACKBONES = tuple(map(_configure_for_lstm, BACKBONES))
