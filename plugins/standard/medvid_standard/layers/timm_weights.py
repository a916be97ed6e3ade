"""Recognise any network of timm, for models whose setting ``encoder`` names one and whose importer ``timm`` loads it.

Such a model declares ``ModelSpec(recognises=medvid_standard.pretrained.TIMM)``.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import timm
import torch

from medvid_core.errors import CheckpointError, did_you_mean
from medvid_core.io.json import parse_json
from medvid_standard.layers.backbone import create_backbone, get_fixed_input_size
from medvid_standard.pretrained import Backbone, adapt_to_pyramid

_PERMISSIVE_LICENCES = ("apache-2.0", "mit", "bsd-3-clause")


def recognise_backbone(given: Path, adapt: Callable[[Backbone], Backbone]) -> Backbone | None:
    """Describe the repository ``timm/NAME`` or a file of timm; None for anything else. Nothing is downloaded.

    A file is identified by the ``config.json`` beside it, or by its name, as in ``resnet34.a1_in1k.safetensors``. Its
    keys are not enough: networks that differ in strides, padding or activation have the same keys.

    Args:
        given: the value of ``--weights``.
        adapt: adds the importer and the settings of the calling model to a backbone.

    Raises:
        CheckpointError: timm has no such pretrained network.
    """
    if given.is_file():
        backbone = _describe_file(given)
    elif given.parent == Path("timm"):
        backbone = _describe_repository(given.name)
    else:
        backbone = None
    return adapt(backbone) if backbone else None


def recognise(given: Path) -> Backbone | None:
    """Describe a backbone for a model whose setting ``encoder`` names it; see `recognise_backbone`."""
    return recognise_backbone(given, lambda backbone: backbone.with_settings({"model.encoder": backbone.architecture}))


def recognise_for_pyramid(given: Path) -> Backbone | None:
    """Describe a backbone for a model on a `Pyramid`; see `recognise_backbone`."""
    return recognise_backbone(given, adapt_to_pyramid)


def _describe_repository(name: str) -> Backbone:
    pretrained_names = timm.list_pretrained()
    matches = [full_name for full_name in pretrained_names if name in (full_name, full_name.partition(".")[0])]
    if not matches:
        raise CheckpointError(
            f"timm {timm.__version__} has no pretrained network {name!r}.{did_you_mean(name, pretrained_names)} "
            "They are listed at https://huggingface.co/timm"
        )
    timm_config = _get_timm_config(name)
    architecture = name.partition(".")[0]
    name = f"{architecture}.{timm_config['tag']}" if timm_config.get("tag") else architecture
    repository = timm_config.get("hf_hub_id") or f"timm/{name}"
    licence = timm_config.get("license") or ""
    return replace(
        _describe(architecture, timm_config),
        name=f"timm/{name}",
        file=f"{name}.safetensors",
        repository=repository,
        page=f"https://huggingface.co/{repository}",
        terms=f"{licence}, according to timm" if licence else "unknown: see the model card",
        restricted=licence.lower() not in _PERMISSIVE_LICENCES,
    )


def _describe_file(file: Path) -> Backbone | None:
    try:
        config = parse_json(file.with_name("config.json").read_text("utf-8"))
    except OSError, ValueError:
        config = None
    # a config.json describes the repository's own weights, not whatever else lies in its folder
    if file.stem in ("model", "pytorch_model") and isinstance(config, dict):
        architecture = config.get("architecture")
        timm_config = config.get("pretrained_cfg", config)
        if isinstance(architecture, str) and timm.is_model(architecture) and isinstance(timm_config, dict):
            return replace(_describe(architecture, timm_config), name=file.name)
    if "." in file.stem and file.stem in timm.list_pretrained():
        return replace(_describe(file.stem.partition(".")[0], _get_timm_config(file.stem)), name=file.name)
    return None


def _get_timm_config(name: str) -> dict[str, Any]:
    timm_config = timm.models.get_pretrained_cfg(name)
    return dict(timm_config.to_dict()) if timm_config else {}


def _describe(architecture: str, timm_config: dict[str, Any]) -> Backbone:
    """Describe a network, with the normalisation that its weights were trained with."""
    clip = {f"clip.{key}": tuple(timm_config[key]) for key in ("mean", "std") if key in timm_config}
    backbone = Backbone(name=architecture, file="", terms="unknown", architecture=architecture, clip=clip)
    try:
        with torch.device("meta"):
            net = create_backbone(architecture)
    except RuntimeError, NotImplementedError:  # a few cannot be built without memory
        return backbone
    fixed_size = get_fixed_input_size(net)
    if fixed_size:
        clip = clip | {"clip.size": fixed_size}
    stages = getattr(net, "feature_info", None)
    has_one_resolution = isinstance(stages, list) and len({stage["reduction"] for stage in stages}) == 1
    num_bytes = sum(tensor.nbytes for tensor in net.state_dict().values())
    return replace(backbone, megabytes=math.ceil(num_bytes / 1e6), is_vit=has_one_resolution, clip=clip)
