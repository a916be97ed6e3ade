"""Build a network, loss, metric, optimiser or transform from its name, and probe it.

To *probe* a component is to run it on fixed synthetic inputs. Each probe yields pairs of a name and a result, such as
``("evaluation: 8x64x64", logits)``, from which the component's fingerprint is made.

``perturbation`` is 0, except in a second pass that measures how much rounding errors can change the results.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from torch import nn

from medvid.own import probes
from medvid.own.fingerprints.initial_losses import build_initial_loss
from medvid.own.fingerprints.single import is_editable
from medvid.own.optimizers import probe_optimizer
from medvid.own.sketches import (
    ProbeFunction,
    ProbeResults,
)
from medvid.own.specs import (
    get_registered_object,
    is_custom_name,
)
from medvid.own.stored_fingerprints import (
    DIRECTION,
)
from medvid.own.transforms import probe_transform
from medvid_core.models.build import build_model
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.specs import LossSpec, MetricSpec, OutputSpec


def probe_new_network(info: ModelInfo, perturbation: float, with_initial_weights: bool = True) -> ProbeResults:
    """Probe a newly built network: optionally its initial weights, and then what its architecture computes."""
    network = build_model(info)
    if with_initial_weights and not perturbation and not _differs_among_processes("model", info.name):
        yield from probes.probe_initial_weights(network)
    yield from probes.probe_architecture(network, perturbation)


def probe_stored_architecture(model: Mapping[str, Any], perturbation: float) -> ProbeResults:
    """Probe, in evaluation mode only, the network that a stored `ModelInfo` describes."""
    network = build_model(ModelInfo.from_dict(model))
    yield from probes.probe_architecture(network, perturbation, with_training=False)


def probe_registered_loss(
    info: ModelInfo, name: str, config: Mapping[str, Any], perturbation: float, with_initial_weights: bool = True
) -> ProbeResults:
    """Probe a loss on the model's declared outputs, and also on any extra outputs that the network has in training."""
    spec = registry().get(LossSpec, name)
    loss = build_initial_loss(spec, name, config, info)
    module = getattr(loss, "__wrapped__", loss)
    if isinstance(module, nn.Module):
        if with_initial_weights and not _differs_among_processes("loss", name):
            yield from probes.probe_initial_weights(module)
        yield from probes.probe_layout(module)
    ran_on_declared_outputs = False
    with suppress(Exception):  # the loss may need extra outputs of the network
        yield from probes.probe_loss(loss, info.outputs, spec.streams, reference=None, perturbation=perturbation)
        ran_on_declared_outputs = True
    if ran_on_declared_outputs and not is_editable("model", info.name):
        return
    # Probe again with everything that the network returns in training, such as auxiliary heads, if the loss needs
    # more than the declared outputs or the network returns more.
    reference = probes.find_training_outputs(build_model(info))
    has_extra_outputs = reference.outputs.keys() > {output.name for output in info.outputs}
    if not ran_on_declared_outputs or has_extra_outputs:
        yield from probes.probe_loss(loss, info.outputs, spec.streams, reference, perturbation)


def probe_registered_metric(name: str, outputs: tuple[OutputSpec, ...], perturbation: float) -> ProbeResults:
    """Probe a metric: its values, and whether higher ones are better."""
    yield from probes.probe_metric(registry().get(MetricSpec, name), outputs, perturbation)
    yield DIRECTION, str(registry().get(MetricSpec, name).higher_is_better)  # known once it is built


def choose_optimizer_or_transform_probe(kind: str, name: str, info: ModelInfo) -> ProbeFunction:
    """Return the probe of a custom ``optimizer`` or ``transform``."""
    if kind == "optimizer":
        return partial(probe_optimizer, get_registered_object(kind, name))
    return partial(probe_transform, name, info)


def _differs_among_processes(kind: str, name: str) -> bool:
    """Return whether this is a custom module in distributed training, where each process initialised it separately."""
    return (
        os.environ.get("WORLD_SIZE", "1") != "1"
        and is_custom_name(name)
        and isinstance(get_registered_object(kind, name), nn.Module)
    )
