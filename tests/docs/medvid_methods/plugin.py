"""Declares a network with a further head and its loss, and a network with a state and its sampler."""

from medvid_core import Card, LossSpec, ModelSpec, hookimpl

MEDVID_PLUGIN_API = (2, 6)
COMMON = {"tasks": ("segmentation",), "card": Card(summary="An example from the guide.", code_license="MIT")}
PRESETS = {"tiny": {"clip.frames": 3, "clip.size": (32, 32), "train.batch_size": 2}}


@hookimpl
def medvid_models():
    edges, memory = "medvid_methods.edges:EdgeNetwork", "medvid_methods.memory:MemoryNetwork"
    return [
        ModelSpec(name="edge-net", build=edges, recipe={"loss": "edge-loss"}, presets=PRESETS, **COMMON),
        ModelSpec(name="memory-net", build=memory, streaming=True, presets=PRESETS, **COMMON),
    ]


@hookimpl
def medvid_losses():
    return [LossSpec(name="edge-loss", build="medvid_methods.edges:EdgeLoss", **COMMON)]


@hookimpl
def medvid_method(session):
    if session.composed.model.name != "memory-net":
        return None
    from medvid_methods.sampler import DistantFrames

    return DistantFrames(session)
