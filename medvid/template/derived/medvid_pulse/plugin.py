"""What this plugin offers. The change is imported when it is needed, so this module must not import torch."""

from medvid import ModelSpec, derive, hookimpl

MEDVID_PLUGIN_API = (2, 10)


@hookimpl
def medvid_models() -> list[ModelSpec]:
    model = derive(
        "unet",
        name="pulse",
        change="medvid_pulse.change:change",
        recipe={"optimizer.clip_norm": 2.0},  # it overrides presets, methods and the plan, but not the command line
        settings={"model.elu_alpha": 1.0},  # new settings, with their defaults
    )
    return [model]
