"""What this plugin offers. The change is imported when it is needed, so this module must not import torch."""

from medvid import ModelSpec, derive, hookimpl

MEDVID_PLUGIN_API = (2, 10)


@hookimpl
def medvid_models() -> list[ModelSpec]:
    return [derive("unet", name="pulse", change="medvid_pulse.change:change")]
