"""Settle what a command that trains starts from: the weights and, with ``preset=auto``, the plan."""

from __future__ import annotations

import argparse
from pathlib import Path

from medvid_core import plugins
from medvid_core.cli.weights import settle_weights
from medvid_core.compose import chosen_model, compose, is_complete, user_settings
from medvid_core.config import AUTO_PRESET
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.plan import RANDOM, Plan, PlanRequest
from medvid_core.specs import ModelSpec, Settings, Weights

_SAME_NETWORK = ("model.name", "model.scan_backend")
"""Settings of a model that do not choose an architecture."""


def settle_start(
    arguments: argparse.Namespace, earlier: Path | None = None, folds: int = 0, searches: bool = False
) -> tuple[Weights | None, Plan | None]:
    """Turn ``arguments.weights`` into a file, as `settle_weights` does; return its entry, and the plan if there is one.

    Args:
        arguments: of ``train``, or of a command with the same options.
        earlier: a run that the same command has made before. Its plan stays in force, and so does its lack of one.
        folds: see `PlanRequest`.
        searches: see `PlanRequest`.

    Raises:
        MedvidError: the weights cannot be had, or the data cannot be read.
    """
    registry = plugins.registry()
    model = chosen_model(registry, arguments.model, arguments.settings, arguments.config)
    given = user_settings(arguments.settings, arguments.config)
    random = arguments.weights == Path(RANDOM) and not arguments.weights.exists()
    if random:
        arguments.weights = None
    free = arguments.weights is None and not random
    listed = settle_weights(arguments)
    if arguments.config is not None and is_complete(arguments.config):
        stored = _plan_of(arguments.config.parent)  # its settings are in the file, its weights are not
        return _named(arguments, stored.weights) if stored and stored.weights and free else listed, None
    if not _wants_plan(arguments, model, given):
        return listed, None
    if earlier is not None and (earlier / "run.json").is_file():
        plan = _plan_of(earlier)
        if plan is not None or "preset" not in given:
            return _named(arguments, plan.weights) if plan and plan.weights and free else listed, plan
    request = PlanRequest(
        draft=compose(registry, arguments.model, arguments.data, arguments.settings, arguments.config, listed, Plan()),
        given=given,
        obtain=(lambda name: _named(arguments, name)) if free else None,
        folds=folds,
        searches=searches,
    )
    plan = registry.manager.hook.medvid_plan(request=request)
    if plan is None:
        raise ConfigError("preset=auto needs a plugin that makes plans. Install medvid-standard, or set preset=full.")
    if not free:
        return listed, plan
    if plan.weights:
        return _named(arguments, plan.weights), plan
    arguments.weights = arguments.source = None
    return None, plan


def _wants_plan(arguments: argparse.Namespace, model: ModelSpec, given: Settings) -> bool:
    """Whether ``preset=auto`` is named, or the data are given and neither weights, architecture nor a file are."""
    if not model.candidates or AUTO_PRESET in model.presets:
        return False
    if given.get("preset"):
        return bool(given["preset"] == AUTO_PRESET)
    architecture = any(key.startswith("model.") and key not in _SAME_NETWORK for key in given)
    data = arguments.data or given.get("dataset.root")
    return bool(data) and not (architecture or arguments.weights or arguments.config)


def _plan_of(run: Path) -> Plan | None:
    """Return the plan that a run has recorded."""
    from medvid_core.engine.record import read_json

    stored = read_json(run / "run.json").get("plan")
    try:
        return Plan.from_dict(stored) if stored else None
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"The plan in {run / 'run.json'} is damaged: {error}. Restore the file.") from error


def _named(arguments: argparse.Namespace, name: str) -> Weights:
    """Settle weights of the model's card as if ``--weights NAME`` had been given."""
    arguments.weights, arguments.source = Path(name), None
    listed = settle_weights(arguments)
    assert listed is not None
    return listed
