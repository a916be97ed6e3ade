"""What a model predicts and reads, given the data and the settings."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.plugins import registry
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, check_tasks, resolve


def usable_outputs(
    spec: ModelSpec, outputs: Sequence[OutputSpec], wanted: Sequence[str] = ()
) -> tuple[OutputSpec, ...]:
    """Return the outputs whose task the model does, e.g. the masks of data that hold masks and labels.

    Args:
        spec: the model.
        outputs: what the data offer.
        wanted: names of those to take; empty for all.

    Raises:
        ConfigError: there is none, or a wanted one is not among them.
    """
    names = [output.name for output in outputs]
    if not set(wanted) <= set(names):
        matched = registry().manager.hook.medvid_match_names(names=wanted, known=names, numbers=False) or {}
        wanted = [matched.get(name, name) for name in wanted]
    for name in wanted:
        if name not in names:
            raise ConfigError(
                f"outputs={list(wanted)}: the data offer no {name!r}.{did_you_mean(name, names)} "
                f"They offer: {', '.join(names)}."
            )
    if wanted:
        outputs = [output for output in outputs if output.name in wanted]
        check_tasks(spec, outputs)
    usable = tuple(output for output in outputs if output.task in spec.tasks)
    if not usable:
        check_tasks(spec, outputs)
        raise ConfigError("The data name nothing to predict.")
    return usable


def input_of(spec: ModelSpec, config: Any, mean: Sequence[float] = (), std: Sequence[float] = ()) -> ClipSpec:
    """Return the input of a model with this configuration: its ``clip``, with the channels and streams that it reads.

    Args:
        spec: the model.
        config: its own configuration.
        mean: mean other than the model's, one number or one per channel; empty for its own.
        std: standard deviation, in the same way.

    Raises:
        ConfigError: another number of channels than the model's.
    """
    found = dataclasses.replace(spec.clip, channels=resolve(spec.channels)(config)) if spec.channels else spec.clip
    if mean:
        if len(mean) not in (1, found.channels):
            raise ConfigError(f"clip.mean={list(mean)} must be one number, or {found.channels}: one per channel.")
        found = dataclasses.replace(found, mean=tuple(mean), std=tuple(std))
    return dataclasses.replace(found, streams=tuple(resolve(spec.streams)(config))) if spec.streams else found
