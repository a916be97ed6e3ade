"""The Python API for experiments with several runs, ``cross_validate`` and ``compare``, and for ``export``."""

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from accelerate.utils import patch_environment

from medvid.api import PathArgument, expand_to_path, expand_to_text, run_as_command
from medvid.experiments.compare.experiment import CompareOptions, train_and_compare
from medvid.experiments.cv import cv
from medvid.experiments.cv.options import CvOptions
from medvid.experiments.train_many import get_row_folder
from medvid.own.components import Function, GivenLoss, extract_custom_loss, register_components, register_loss
from medvid.own.models import register_model_for_weights, register_model_temporarily, register_trained_model
from medvid.own.network import Network
from medvid.own.training_components import (
    GivenOptimizer,
    Transform,
    register_optimizer_and_transform,
    register_row_components,
)
from medvid.settings.parsing import GivenSettings, parse_overrides, to_overrides
from medvid.training.request import TrainingRequest
from medvid_core import plugins
from medvid_core.errors import ConfigError
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import CommandSpec, Row, load_module


def cross_validate(
    model: Network | str | None = None,
    data: PathArgument | None = None,
    settings: GivenSettings = None,
    *,
    out: PathArgument,
    folds: int | None = None,
    final: bool = False,
    loss: GivenLoss | None = None,
    metrics: Sequence[Function] = (),
    callbacks: Sequence[object] = (),
    optimizer: GivenOptimizer | None = None,
    transform: Transform | None = None,
    weights: PathArgument | None = None,
    accept_terms: bool = False,
    device: object = None,
    verbose: bool = False,
) -> StoredRun:
    """Train on all folds but one, test on that one, and pool the results, as ``medvid-run cv`` does.

    There are 5 ``folds`` by default. With ``final``, a model is then also trained on all cases. Folds that ``out``
    already holds are reused. The other arguments are those of `train`.

    Returns:
        The cross-validation with its pooled ``summary``. Used as a model, it is the ensemble mean of its folds.
    """
    settings, loss = extract_custom_loss(settings, loss)
    with (
        register_model_for_weights(weights, model, _require_folder(out))
        if weights
        else register_model_temporarily(model, out=_require_folder(out)) as model_name,
        register_components(loss, metrics, callbacks, _require_folder(out)) as component_overrides,
        register_optimizer_and_transform(optimizer, transform, settings, _require_folder(out)) as training_settings,
    ):
        request = TrainingRequest(
            model=model_name,
            data=expand_to_text("data", data),
            settings=[*to_overrides(settings), *component_overrides, *to_overrides(training_settings)],
            weights=expand_to_path("weights", weights),
            yes=accept_terms,
            out=_require_folder(out),
        )
        options = CvOptions(folds=None if folds is None else _require_integer("folds", folds), final=bool(final))
        flags: dict[str, object] = {
            "model": model_name,
            "data": request.data,
            "folds": options.folds,
            "final": options.final,
            "weights": request.weights,
            "yes": accept_terms,
            "out": request.out,
        }
        action = partial(cv.cross_validate, request, options)
        return run_as_command("cv", action, flags, request.settings, device, verbose)


@dataclass(frozen=True)
class Comparison:
    """The result of `compare`: its output folder. A notebook shows its tables, and so does ``print``.

    ``printed`` is the call's captured console output, which includes how many runs were reused.
    """

    path: Path
    printed: str = field(default="", repr=False, compare=False)

    @property
    def rows(self) -> list[dict[str, str]]:
        """The rows of ``comparison.csv``."""
        return list(read_rows(self.path / "comparison.csv"))

    @property
    def differing_settings(self) -> dict[str, dict[str, str]]:
        """Each setting in which the rows differ, with its value by the name of the row."""
        return dict(read_json(self.path / "comparison.json")["differing_settings"])

    def __str__(self) -> str:
        return (self.path / "comparison.md").read_text("utf-8")

    _repr_markdown_ = __str__


type ComparisonEntry = Network | PathArgument | Sequence[PathArgument] | tuple[Network | str, GivenSettings]
"""A row of `compare`: a model, a model with its own settings, a finished run, or the runs of several seeds."""


def compare(
    models: Sequence[Network | PathArgument] | Mapping[str, ComparisonEntry],
    data: PathArgument | None = None,
    settings: GivenSettings = None,
    *,
    out: PathArgument,
    folds: int | None = None,
    seeds: int = 1,
    weights: PathArgument | None = None,
    loss: GivenLoss | None = None,
    metrics: Sequence[Function] = (),
    callbacks: Sequence[object] = (),
    optimizer: GivenOptimizer | None = None,
    transform: Transform | None = None,
    accept_terms: bool = False,
    device: object = None,
    verbose: bool = False,
) -> Comparison:
    """Compare models on the same patients, as ``medvid-run compare`` does. The cost is measured briefly.

    ``models`` is a list, or maps the names of the rows to their models. These are trained on ``data`` with so many
    ``seeds``, on one split or on the same ``folds``. A named row may be ``(model, {its own settings})``, and these
    may hold an ``optimizer`` and a ``transform``. Or all are finished runs or cross-validations, of which a named row
    may list one for each seed. The others are compared with the first. The other arguments are those of `train`.

    ``out`` gets the tables, and figures as PDF and PNG: ``comparison-differences``, and ``comparison-cases`` for masks
    or ``comparison-predictions-OUTPUT`` for other outputs.
    """
    settings, loss = extract_custom_loss(settings, loss)
    with ExitStack() as stack:
        component_overrides = stack.enter_context(register_components(loss, metrics, callbacks, _require_folder(out)))
        training_settings = stack.enter_context(
            register_optimizer_and_transform(optimizer, transform, settings, _require_folder(out))
        )
        runs, rows = _partition_rows(models, bool(data), _require_folder(out), stack, settings)
        if (training_settings or callbacks) and not rows:
            raise ConfigError("Finished runs are not trained again. Omit optimizer, transform and callbacks.")
        if "optimizer.lr" in training_settings:
            _reject_inherited_learning_rate(rows)
        if loss is not None and not rows:
            raise ConfigError("Finished runs were trained with their own loss. Omit loss, or give models to train.")
        overrides = [*to_overrides(settings), *component_overrides, *to_overrides(training_settings)]
        request = TrainingRequest(
            data=expand_to_text("data", data),
            settings=overrides,
            weights=expand_to_path("weights", weights),
            yes=accept_terms,
        )
        options = CompareOptions(
            runs=runs,
            models=rows,
            folds=None if folds is None else _require_integer("folds", folds),
            seeds=_require_integer("seeds", seeds),
        )
        folder = _require_folder(out)
        flags: dict[str, object] = {
            "models": ",".join(f"{row.name}={row.model}".removeprefix("=") for row in rows),
            "data": request.data,
            "folds": options.folds,
            "seeds": options.seeds,
            "weights": request.weights,
            "yes": accept_terms,
            "out": folder,
        }
        run_arguments = [f"{name}={path}".removeprefix("=") for name, paths in runs.items() for path in paths]
        action = partial(train_and_compare, request, options, folder)
        stored = run_as_command("compare", action, flags, [*run_arguments, *overrides], device, verbose)
        return Comparison(stored.path, stored.printed)


def _reject_inherited_learning_rate(rows: Sequence[Row]) -> None:
    """Reject a row that selects a built-in optimiser but would inherit the learning rate of a user-defined one."""
    for row in rows:
        if "optimizer.name" in row.settings and "optimizer.lr" not in row.settings:
            raise ConfigError(
                f"The row {row.name} would train {row.settings['optimizer.name']} at the rates of your optimiser. "
                "Give that only to its rows, as in ('unet', {'optimizer': my_optimizer}), or set optimizer.lr."
            )


def _partition_rows(
    models: object, has_data: bool, out: Path, stack: ExitStack, shared_settings: GivenSettings
) -> tuple[dict[str, list[Path]], list[Row]]:
    """Separate the entries into finished runs, by the name of their row, and rows that must be trained.

    User-defined models and losses stay registered until ``stack`` is closed.
    """
    if not isinstance(models, list | tuple | Mapping):
        raise ConfigError("The models are not a list. Give [run, other_run], or {'Vivim': 'vivim', 'Ours': build}.")
    if isinstance(models, Mapping) and not all(isinstance(name, str) and re.search(r"\w", name) for name in models):
        raise ConfigError(f"The rows {list(models)} are not all named. Give each a text with a letter or a digit.")

    def is_run(value: object) -> bool:
        return isinstance(value, os.PathLike) or (isinstance(value, str) and not has_data and Path(value).is_dir())

    def register_row_model(name: str, model: Network | str) -> str:
        return str(
            stack.enter_context(
                register_model_temporarily(model, out=out, row=get_row_folder(out, name) if name else None)
            )
        )

    def read_row_settings(name: str, settings: Mapping[str, Any]) -> dict[str, Any]:
        row = get_row_folder(out, name) if name else None
        remaining, loss = extract_custom_loss(
            stack.enter_context(register_row_components(settings, shared_settings, out, row))
        )
        overrides = parse_overrides(to_overrides(remaining))
        if loss is not None:
            overrides["loss.name"] = stack.enter_context(register_loss(loss, out, row))
        return overrides

    runs: dict[str, list[Path]] = {}
    rows = []
    named_entries = list(models.items()) if isinstance(models, Mapping) else [("", model) for model in models]
    for name, entry in named_entries:
        match entry if isinstance(entry, list | tuple) else [entry]:
            case [*paths] if paths and all(map(is_run, paths)):
                runs.setdefault(name, []).extend(Path(run).expanduser() for run in paths)
            case [model] if model is not None:
                rows.append(Row(name, {}, register_row_model(name, model)))
            case [model, Mapping() as row_settings] if model is not None and not is_run(model):
                rows.append(Row(name, read_row_settings(name, row_settings), register_row_model(name, model)))
            case _:
                raise ConfigError(f"{entry!r} is not a row. Give a model, (model, {{settings}}), or finished runs.")
    return runs, rows


def export(
    run: PathArgument, out: PathArgument = "export", *, model: Network | None = None, verbose: bool = False
) -> Path:
    """Write a trained model as ONNX, as ``medvid-run export`` does, and return the folder. It needs medvid-deploy.

    A network of your own needs its ``model`` again, as `train` took it.
    """
    source = str(expand_to_text("run", run))
    command = plugins.registry().get(CommandSpec, "export")  # its error names the package to install
    folder = _require_folder(out)
    work = partial(load_module(command.module).export_model, Path(source), folder)
    with register_trained_model(source, model), patch_environment(WORLD_SIZE=1):  # a script may call it in one process
        return run_as_command("export", work, {"out": folder}, [source], None, verbose).path


def _require_folder(out: PathArgument) -> Path:
    folder = expand_to_path("out", out)
    if folder is None:
        raise ConfigError("out is None. Give the folder to write to.")
    return folder


def _require_integer(name: str, value: object) -> int:
    if isinstance(value, bool) or not str(value).removeprefix("-").isdecimal():
        raise ConfigError(f"{name}={value!r} cannot be used. Give an integer.")
    return int(str(value))
