"""Convert weights published elsewhere to a model file, strictly and without executing anything in them."""

import argparse
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.cli.options import add_weights
from medvid.formatting import escape_control_characters
from medvid.settings.parsing import parse_overrides
from medvid_core import plugins
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.specs import ModelSpec, OutputSpec

if TYPE_CHECKING:
    from torch import nn

    from medvid.hub.weights_file import WeightsFile
    from medvid_core.models.info import ModelInfo


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``import``."""
    add_weights(parser, "weights")
    parser.add_argument(
        "--model",
        metavar="NAME",
        help="the model the weights are for (default: a model that lists them among its published weights)",
    )
    parser.add_argument(
        "--classes",
        metavar="A,B,…",
        default="foreground",
        help="class names; if there are several, background comes first",
    )
    parser.add_argument("--task", metavar="NAME", help="the task of the weights (default: the model's first task)")
    parser.add_argument("--output", metavar="NAME", help="name of the output (default: mask, or label)")
    parser.add_argument("--preset", metavar="NAME", default="", help="the model's preset (default: full)")
    parser.add_argument(
        "--out", metavar="FILE", type=Path, default=Path("model.safetensors"), help="model file to write"
    )
    parser.add_argument(
        "--all-keys", action="store_true", help="if the weights do not fit, list every key that differs"
    )
    parser.add_argument(
        "settings", metavar="key=value", nargs="*", help="the model's own settings, e.g. model.edge=true"
    )


def run(arguments: argparse.Namespace) -> None:
    """Run the ``import`` command: find the model for the weights, load them strictly, and write a model file."""
    from medvid.system.header import format_weights_lines
    from medvid_core.models.build import build_model
    from medvid_core.models.loading import import_weights
    from medvid_core.weights import MisfitError

    model_settings = _parse_model_settings(arguments.settings)
    _require_new_file(arguments.out)
    spec, weights = _find_model_and_weights(arguments)
    info = _describe_model(arguments, spec, model_settings, weights)
    model = build_model(info)
    path = weights.fetch(agreed=arguments.yes)
    source = weights.source or _detect_source(path, spec, info)
    try:
        report = import_weights(model, path, source)
    except MisfitError as error:
        if arguments.all_keys:
            print(escape_control_characters(error.report.text()))
        raise
    _save_imported_model(model, arguments.out, origin={"file": path.name, "source": source})
    lines = [f"model    {info.name}", *format_weights_lines(info.weights), report.text()]
    print(escape_control_characters("\n".join(lines)))
    print(f"wrote {arguments.out}")


def _parse_model_settings(overrides: list[str]) -> dict[str, Any]:
    """Return the settings without their prefix ``model.``. Raises `ConfigError` for any other setting."""
    settings = parse_overrides(overrides)
    other_keys = [key for key in settings if not key.startswith("model.")]
    if other_keys:
        raise ConfigError(f"import takes the model's own settings only (model.…), not {other_keys[0]!r}.")
    return {key.removeprefix("model."): value for key, value in settings.items()}


def _find_model_and_weights(arguments: argparse.Namespace) -> tuple[ModelSpec, WeightsFile]:
    """Return the model of ``--model``, or else the first whose card lists the weights, and those weights."""
    from medvid.hub.published import find_weights
    from medvid_core.models.build import get_model_spec

    models = [get_model_spec(arguments.model)] if arguments.model else list(plugins.registry().specs(ModelSpec))
    # If several models list the same encoder's weights, prefer the encoder's own model.
    models.sort(key=lambda spec: (bool(spec.base), "encoder" not in spec.importers))
    weights = find_weights(models, arguments.weights, arguments.source)
    if arguments.model:
        return models[0], weights
    file_name = weights.description.file if weights.description else ""
    for spec in models:
        if any(listed.file == file_name and listed.source == weights.source for listed in spec.card.weights):
            return spec, weights
    raise ConfigError(f"No installed model lists weights with the keys of {weights.path}. Name one with --model.")


def _describe_model(
    arguments: argparse.Namespace, spec: ModelSpec, model_settings: dict[str, Any], weights: WeightsFile
) -> ModelInfo:
    """Return the description of the model to build, with the single output that the options define."""
    from medvid.runs.weights import describe_weights_by_name
    from medvid_core.models.build import make_model_info
    from medvid_core.tasks import get_task

    task = arguments.task or spec.tasks[0]
    output_name = arguments.output or ("mask" if get_task(task).belongs_to == "pixel" else "label")
    output = OutputSpec(name=output_name, task=task, classes=tuple(arguments.classes.split(",")))
    model_name = plugins.registry().name_of("model", spec)
    info = make_model_info(model_name, (output,), arguments.preset, model_settings, weights.description)
    return replace(info, weights=info.weights or describe_weights_by_name(weights.path.name))


def _save_imported_model(model: nn.Module, out: Path, origin: dict[str, str]) -> None:
    from medvid.own.fingerprints.model_files import fingerprint_trained_model
    from medvid.system.abandoned import remove_abandoned
    from medvid.system.folder import hold_write_lock
    from medvid_core.models.saving import save_model

    fingerprints = fingerprint_trained_model(model)
    out.parent.mkdir(parents=True, exist_ok=True)
    remove_abandoned(out.parent)
    with hold_write_lock(out.with_name(f".{out.name}.lock")):
        _require_new_file(out)  # another import may have written it meanwhile
        save_model(model, out, {"imported": origin, **fingerprints})


def _detect_source(path: Path, spec: ModelSpec, info: ModelInfo) -> str:
    """Return the importer that loads the most entries of a file.

    If none can load it, return the default importer, whose error will then explain the mismatch.

    Raises:
        ConfigError: several load the same number of entries.
    """
    from medvid_core.models.build import build_model
    from medvid_core.models.loading import import_weights

    default_source = "upstream" if "upstream" in spec.importers else next(iter(spec.importers), "upstream")
    num_loaded = {}
    for source in spec.importers:
        with contextlib.suppress(MedvidError):
            num_loaded[source] = len(import_weights(build_model(info), path, source).loaded)
    best_sources = [source for source, count in num_loaded.items() if count == max(num_loaded.values())]
    if not best_sources or "upstream" in best_sources:
        return default_source
    if len(best_sources) > 1:
        raise ConfigError(
            f"{path} may be of the kind {' or '.join(best_sources)}. Say which, for example: --source {best_sources[0]}"
        )
    return best_sources[0]


def _require_new_file(out: Path) -> None:
    if out.exists():
        raise ConfigError(f"{out} exists already. Choose another --out.")
