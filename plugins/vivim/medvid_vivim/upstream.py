"""How a `VivimConfig` relates to "the original", Vivim's released code. Imports no torch.

`from_upstream` translates the original's constructor arguments, and `describe_variant` says how a configuration departs
from the original's network.
"""

import warnings
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.specs import Settings
from medvid_vivim.config import VARIANTS, VivimConfig

_SIZE_FIELDS = ("variant", "heads", "reductions", "mamba_depths", "state_size", "conv_width", "expansion")
_PUBLISHED_SIZES = {
    **VARIANTS[VivimConfig.variant]._asdict(),  # depths, widths and decoder_width
    **{name: getattr(VivimConfig, name) for name in _SIZE_FIELDS},
}
"""The sizes of the original's network, which are the defaults of `VivimConfig`."""

UNUSED_UPSTREAM_ARGUMENTS: Mapping[str, Any] = MappingProxyType(
    {
        "in_chans": 3,
        "depths": (2, 2, 2, 2),
        "drop_path_rate": 0,
        "layer_scale_init_value": 1e-6,
        "hidden_size": 768,
        "norm_name": None,
        "conv_block": None,
        "res_block": None,
        "spatial_dims": None,
    }
)
"""Arguments of the original's constructor that have no effect, with their defaults if known."""


def from_upstream(arguments: Mapping[str, Any]) -> VivimConfig:
    """Translate the original's constructor arguments into the configuration of the same network.

    `out_chans` becomes the number of classes of the output, which is not part of this configuration. Arguments
    without effect in the original are accepted and named in a warning when they differ from their default.

    Raises:
        ConfigError: an argument that the original does not have.
    """
    valid_names = ("out_chans", "feat_size", "with_edge", *UNUSED_UPSTREAM_ARGUMENTS)
    for name in arguments:
        if name not in valid_names:
            raise ConfigError(
                f"The original Vivim has no argument {name!r}.{did_you_mean(name, valid_names)} "
                f"It has: {', '.join(valid_names)}."
            )
    values = {name: _list_to_tuple(value) for name, value in arguments.items()}
    ignored_names = [
        name
        for name, default in UNUSED_UPSTREAM_ARGUMENTS.items()
        if default is not None and values.get(name, default) != default
    ]
    if ignored_names:
        warnings.warn(
            f"These settings have no effect in the original Vivim, and are ignored: {', '.join(ignored_names)}.",
            stacklevel=2,
        )
    widths = tuple(int(width) for width in arguments.get("feat_size", ()))
    default_widths = VARIANTS["mit_b3"].widths
    return VivimConfig(
        widths=() if widths == default_widths else widths,
        edge=bool(arguments.get("with_edge", False)),
        frames=5,  # the original's spatial-first scan always uses five chunks
    )


def describe_variant(config: Settings) -> str:
    """Describe how a network differs from the published Vivim, or return "" if it does not; see `ModelSpec.variant`."""
    if config.get("encoder"):
        difference = f"a U-Net on {config['encoder']} with Mamba layers"
    elif config.get("details"):
        difference = "with a detail branch"
    elif not _has_published_sizes(config):
        difference = "of another size"
    else:
        return ""
    return f"medvid's variant of Vivim, {difference}. The published method is train.method=paper"


def _has_published_sizes(config: Settings) -> bool:
    """Compare the sizes with the original's. One that is missing or empty has its default, and so agrees."""
    return all(_list_to_tuple(config[name]) == size for name, size in _PUBLISHED_SIZES.items() if config.get(name))


def _list_to_tuple(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value
