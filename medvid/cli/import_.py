"""Convert weights published elsewhere to a model file, strictly and without executing anything in them."""

import argparse
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cli.options import add_weights
from medvid.formatting import printable
from medvid.settings.parsing import parse_overrides
from medvid_core import plugins
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.specs import ModelSpec, OutputSpec

if TYPE_CHECKING:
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
        "--classes", metavar="A,B,…", default="foreground", help="class names; of several, background first"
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
    """Carry out ``import``."""
    from medvid.hub.published import find
    from medvid.own.fingerprints import fingerprint_trained_model
    from medvid.runs.weights import weights_named
    from medvid.system.abandoned import remove_abandoned
    from medvid.system.folder import alone
    from medvid.system.header import weights_lines
    from medvid_core.models.build import build_model, import_weights, model_spec, planned, save_model
    from medvid_core.tasks import task_named
    from medvid_core.weights import MisfitError

    settings = parse_overrides(arguments.settings)
    stray = [key for key in settings if not key.startswith("model.")]
    if stray:
        raise ConfigError(f"import takes the model's own settings only (model.…), not {stray[0]!r}.")
    out: Path = arguments.out
    _require_free(out)
    registry = plugins.registry()
    models = [model_spec(arguments.model)] if arguments.model else list(registry.specs(ModelSpec))
    # an encoder that several list goes to its own model
    models.sort(key=lambda spec: (bool(spec.base), "encoder" not in spec.importers))
    found = find(models, arguments.weights, arguments.source)
    file = found.listed.file if found.listed else ""
    listing = (spec for spec in models if any((w.file, w.source) == (file, found.source) for w in spec.card.weights))
    spec = models[0] if arguments.model else next(listing, None)
    if spec is None:
        raise ConfigError(f"No installed model lists weights with the keys of {found.path}. Name one with --model.")
    task = arguments.task or spec.tasks[0]
    name = arguments.output or ("mask" if task_named(task).belongs_to == "pixel" else "label")
    output = OutputSpec(name=name, task=task, classes=tuple(arguments.classes.split(",")))
    own = {key.removeprefix("model."): value for key, value in settings.items()}
    info = planned(registry.name_of("model", spec), (output,), arguments.preset, own, found.listed)
    info = replace(info, weights=info.weights or weights_named(found.path.name))
    model, path = build_model(info), found.fetch(arguments.yes)
    source = found.source or _kind_of(path, spec, info)
    try:
        report = import_weights(model, path, source)
    except MisfitError as error:
        if arguments.all_keys:
            print(printable(error.report.text()))
        raise
    fingerprints = fingerprint_trained_model(model)
    out.parent.mkdir(parents=True, exist_ok=True)
    remove_abandoned(out.parent)
    with alone(out.with_name(f".{out.name}.lock")):
        _require_free(out)  # another import may have written it meanwhile
        save_model(model, out, {"imported": {"file": path.name, "source": source}, **fingerprints})
    print(printable("\n".join([f"model    {info.name}", *weights_lines(info.weights), report.text()])))
    print(f"wrote {out}")


def _kind_of(path: Path, spec: ModelSpec, info: ModelInfo) -> str:
    """Return the importer that loads most of a file; if none takes it, the usual one, which will say why.

    Raises:
        ConfigError: several load the same number of entries.
    """
    from medvid_core.models.build import build_model, import_weights

    usual = "upstream" if "upstream" in spec.importers else next(iter(spec.importers), "upstream")
    loaded = {}
    for source in spec.importers:
        with contextlib.suppress(MedvidError):
            loaded[source] = len(import_weights(build_model(info), path, source).loaded)
    best = [source for source, count in loaded.items() if count == max(loaded.values())]
    if not best or "upstream" in best:
        return usual
    if len(best) > 1:
        raise ConfigError(f"{path} may be of the kind {' or '.join(best)}. Say which, for example: --source {best[0]}")
    return best[0]


def _require_free(out: Path) -> None:
    if out.exists():
        raise ConfigError(f"{out} exists already. Choose another --out.")
