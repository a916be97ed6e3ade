"""The Python API for experiments with several runs, ``cross_validate`` and ``compare``, and for ``export``.

Like those of `medvid.api`, each function runs the same code as the command of that name. Commands select everything by
name, so a function first registers the caller's Python objects (network, loss, optimiser, ...) under temporary names,
which last until the call returns. It then passes these names on as ``key=value`` overrides. For example,
``loss=my_loss`` becomes the override ``loss=NAME``.

A *row* of a comparison is one line of its table: a model with its settings, or the finished runs of one model.

``flags`` are the options of the equivalent command line, which `run_as_command` records with the results.
"""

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
    folder = _require_folder(out)
    if weights:
        model_registration = register_model_for_weights(weights, model, folder)
    else:
        model_registration = register_model_temporarily(model, out=folder)
    with (
        model_registration as model_name,
        register_components(loss, metrics, callbacks, folder) as component_overrides,
        register_optimizer_and_transform(optimizer, transform, settings, folder) as optimizer_and_transform,
    ):
        request = TrainingRequest(
            model=model_name,
            data=expand_to_text("data", data),
            settings=[*to_overrides(settings), *component_overrides, *to_overrides(optimizer_and_transform)],
            weights=expand_to_path("weights", weights),
            yes=accept_terms,
            out=folder,
        )
        options = CvOptions(folds=_parse_folds(folds), final=bool(final))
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
"""What the caller gives for one row of `compare`. The four forms are::

    "unet"                             a model, by name or as a network
    ("unet", {"optimizer.lr": 0.01})   a model with settings of its own
    "runs/unet"                        a finished run
    ["runs/seed0", "runs/seed1"]       the finished runs of several seeds
"""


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

    ``models`` is a list, or maps the names of the rows to their models. Each is trained on ``data`` once per seed
    (``seeds`` is their number), on one split or on the same ``folds``. A named row may be ``(model, {settings})``, and
    these settings may hold an ``optimizer`` and a ``transform``. Alternatively, all rows are finished runs or
    cross-validations, and a named row may list one for each seed. Every row is compared with the first. The other
    arguments are those of `train`.

    ``out`` gets the tables, and figures as PDF and PNG: ``comparison-differences``, and ``comparison-cases`` for masks
    or ``comparison-predictions-OUTPUT`` for other outputs.
    """
    settings, loss = extract_custom_loss(settings, loss)
    folder = _require_folder(out)
    with ExitStack() as registrations:
        component_overrides = registrations.enter_context(register_components(loss, metrics, callbacks, folder))
        optimizer_and_transform = registrations.enter_context(
            register_optimizer_and_transform(optimizer, transform, settings, folder)
        )
        row_reader = _RowReader(folder, settings, has_data=bool(data), registrations=registrations)
        finished_runs, rows_to_train = row_reader.read(models)
        _check_components_fit_rows(rows_to_train, optimizer_and_transform, callbacks, loss)

        request = TrainingRequest(
            data=expand_to_text("data", data),
            settings=[*to_overrides(settings), *component_overrides, *to_overrides(optimizer_and_transform)],
            weights=expand_to_path("weights", weights),
            yes=accept_terms,
        )
        options = CompareOptions(
            runs=finished_runs,
            models=rows_to_train,
            folds=_parse_folds(folds),
            seeds=_require_integer("seeds", seeds),
        )

        return _run_comparison(request, options, folder, device, verbose)


def _run_comparison(
    request: TrainingRequest, options: CompareOptions, folder: Path, device: object, verbose: bool
) -> Comparison:
    """Run the command ``compare``, whose arguments are the folders of the finished runs, and then the overrides."""
    flags: dict[str, object] = {
        "models": ",".join(_format_named_argument(row.name, row.model) for row in options.models),
        "data": request.data,
        "folds": options.folds,
        "seeds": options.seeds,
        "weights": request.weights,
        "yes": request.yes,
        "out": folder,
    }
    run_arguments = [_format_named_argument(name, path) for name, paths in options.runs.items() for path in paths]
    action = partial(train_and_compare, request, options, folder)
    result = run_as_command("compare", action, flags, [*run_arguments, *request.settings], device, verbose)
    return Comparison(result.path, result.printed)


def _format_named_argument(row_name: str, value: str | Path) -> str:
    """Return ``NAME=VALUE``, or only the value if the row has no name."""
    return f"{row_name}={value}".removeprefix("=")


def _check_components_fit_rows(
    rows_to_train: Sequence[Row],
    optimizer_and_transform: Mapping[str, object],
    callbacks: Sequence[object],
    loss: GivenLoss | None,
) -> None:
    """Reject a loss, optimiser, transform or callback that the rows cannot use."""
    if (optimizer_and_transform or callbacks) and not rows_to_train:
        raise ConfigError("Finished runs are not trained again. Omit optimizer, transform and callbacks.")
    has_shared_optimizer = "optimizer.lr" in optimizer_and_transform  # a user's optimiser brings its learning rate
    if has_shared_optimizer:
        _reject_inherited_learning_rate(rows_to_train)
    if loss is not None and not rows_to_train:
        raise ConfigError("Finished runs were trained with their own loss. Omit loss, or give models to train.")


def _reject_inherited_learning_rate(rows: Sequence[Row]) -> None:
    """Reject a row that selects a built-in optimiser but would inherit the learning rate of a user-defined one."""
    for row in rows:
        if "optimizer.name" in row.settings and "optimizer.lr" not in row.settings:
            raise ConfigError(
                f"The row {row.name} would train {row.settings['optimizer.name']} at the rates of your optimiser. "
                "Give that only to its rows, as in ('unet', {'optimizer': my_optimizer}), or set optimizer.lr."
            )


@dataclass(frozen=True)
class _RowReader:
    """Reads the ``models`` argument of `compare`, and registers the Python objects in it under temporary names.

    Attributes:
        out: the folder of the comparison.
        shared_settings: the settings of all rows.
        has_data: whether the caller has given data to train on. If so, a string is a model's name, never a folder.
        registrations: receives each registration, which lasts until the caller closes this stack.
    """

    out: Path
    shared_settings: GivenSettings
    has_data: bool
    registrations: ExitStack

    def read(self, models: object) -> tuple[dict[str, list[Path]], list[Row]]:
        """Return the folders of finished runs by row name, and the rows to train. In a list, rows have the name ""."""
        if not isinstance(models, list | tuple | Mapping):
            raise ConfigError("The models are not a list. Give [run, other_run], or {'Vivim': 'vivim', 'Ours': build}.")
        if isinstance(models, Mapping) and not all(map(_is_row_name, models)):
            raise ConfigError(f"The rows {list(models)} are not all named. Give each a name with a letter or a digit.")

        named_entries = list(models.items()) if isinstance(models, Mapping) else [("", model) for model in models]
        finished_runs: dict[str, list[Path]] = {}
        rows_to_train = []
        for name, entry in named_entries:
            items = entry if isinstance(entry, list | tuple) else [entry]
            match items:  # the forms of `ComparisonEntry`
                case [*paths] if paths and all(map(self._is_run_folder, paths)):
                    finished_runs.setdefault(name, []).extend(Path(path).expanduser() for path in paths)
                case [model] if model is not None:
                    rows_to_train.append(Row(name=name, settings={}, model=self._register_model(name, model)))
                case [model, Mapping() as row_settings] if model is not None and not self._is_run_folder(model):
                    overrides = self._register_settings(name, row_settings)
                    rows_to_train.append(Row(name=name, settings=overrides, model=self._register_model(name, model)))
                case _:
                    raise ConfigError(f"{entry!r} is not a row. Give a model, (model, {{settings}}), or finished runs.")
        return finished_runs, rows_to_train

    def _is_run_folder(self, value: object) -> bool:
        if isinstance(value, str):
            return not self.has_data and Path(value).is_dir()
        return isinstance(value, os.PathLike)

    def _get_folder(self, row_name: str) -> Path | None:
        return get_row_folder(self.out, row_name) if row_name else None

    def _register_model(self, row_name: str, model: Network | str) -> str:
        """Return the name by which a row's model can be selected."""
        registration = register_model_temporarily(model, out=self.out, row=self._get_folder(row_name))
        return str(self.registrations.enter_context(registration))

    def _register_settings(self, row_name: str, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Return a row's settings by key, with names in place of its optimiser, transform and loss objects."""
        row_folder = self._get_folder(row_name)
        registration = register_row_components(settings, self.shared_settings, self.out, row_folder)
        other_settings, loss = extract_custom_loss(self.registrations.enter_context(registration))
        overrides = parse_overrides(to_overrides(other_settings))
        if loss is not None:
            overrides["loss.name"] = self.registrations.enter_context(register_loss(loss, self.out, row_folder))
        return overrides


def _is_row_name(name: object) -> bool:
    return isinstance(name, str) and re.search(r"\w", name) is not None


def export(
    run: PathArgument, out: PathArgument = "export", *, model: Network | None = None, verbose: bool = False
) -> Path:
    """Write a trained model as ONNX, as ``medvid-run export`` does, and return the folder. It needs medvid-deploy.

    A network of your own needs its ``model`` again, as `train` took it.
    """
    source = str(expand_to_text("run", run))
    command = plugins.registry().get(CommandSpec, "export")  # its error names the package to install
    folder = _require_folder(out)
    action = partial(load_module(command.module).export_model, Path(source), folder)
    # WORLD_SIZE=1: in a distributed script, one process may call this function without the others.
    with register_trained_model(source, model), patch_environment(WORLD_SIZE=1):
        return run_as_command("export", action, {"out": folder}, [source], device=None, verbose=verbose).path


def _require_folder(out: PathArgument) -> Path:
    folder = expand_to_path("out", out)
    if folder is None:
        raise ConfigError("out is None. Give the folder to write to.")
    return folder


def _parse_folds(folds: object) -> int | None:
    return None if folds is None else _require_integer("folds", folds)


def _require_integer(name: str, value: object) -> int:
    if isinstance(value, bool) or not str(value).removeprefix("-").isdecimal():
        raise ConfigError(f"{name}={value!r} cannot be used. Give an integer.")
    return int(str(value))
