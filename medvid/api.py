"""The Python API: ``train``, ``evaluate`` and ``clips``.

Each function turns its arguments into the ``key=value`` overrides of the matching command, registers user-defined
objects (networks, losses, metrics) for the duration of the call, and then runs the same code as the command.
"""

from __future__ import annotations

import os
import warnings
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from medvid import run as runs
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.inputs import ResultInputs
from medvid.own.callbacks import CallbackError
from medvid.own.components import Function, GivenLoss, extract_custom_loss, register_components
from medvid.own.models import register_model_for_weights, register_model_temporarily, register_trained_model
from medvid.own.network import Network
from medvid.own.training_components import RATES, GivenOptimizer, Transform, register_optimizer_and_transform
from medvid.settings.launcher import reject_launcher_sharding
from medvid.settings.parsing import GivenSettings, parse_overrides, to_overrides
from medvid.system.console import open_console
from medvid.system.device_scope import on_device
from medvid.system.environment import record_command_as
from medvid.system.error_reporting import report_error_once
from medvid.system.isolation import capture_output, isolate_global_state
from medvid.system.open_files import release_files
from medvid.training.request import TrainingRequest
from medvid.training.scaling.launch import command_context
from medvid_core.caller import address_python_caller
from medvid_core.errors import ConfigError, StoppedError
from medvid_core.runs.stored import StoredRun

if TYPE_CHECKING:
    from medvid.training.clips import Clips

type PathArgument = str | os.PathLike[str]


def train(
    model: Network | str | None = None,
    data: PathArgument | None = None,
    settings: GivenSettings = None,
    *,
    out: PathArgument | None = None,
    resume: PathArgument | None = None,
    config: PathArgument | None = None,
    weights: PathArgument | None = None,
    source: str | None = None,
    accept_terms: bool = False,
    device: object = None,
    verbose: bool = False,
    loss: GivenLoss | None = None,
    metrics: Sequence[Function] = (),
    callbacks: Sequence[object] = (),
    optimizer: GivenOptimizer | None = None,
    transform: Transform | None = None,
) -> StoredRun:
    """Train a model, evaluate it on held-out cases and write a report, as ``medvid-run train`` does.

    Args:
        model: its name, see `list_models`; or a network of your own, as a function ``build(outputs)`` that returns a
            module, as a module, of which a copy is trained, or as a `ModelSpec`, such as that of `derive`.
        data: a data set by name, or a folder or file. Network, weights, clips and schedule are then chosen from the
            data, unless a ``preset`` is set. None: the built-in phantom.
        settings: such as ``{"train.epochs": 20}``, ``{"train": {"epochs": 20}}`` or ``["train.epochs=20"]``.
        out: the run directory; None for a new one under ``runs/``.
        resume: a stopped run to continue; ``data`` may give the new location of its data.
        config: a YAML file of settings, which ``settings`` override.
        weights: to start from: a run, a file, a name from the model's card, or ``"random"``.
        source: the format of that file, if it cannot be recognised from its keys.
        accept_terms: whether weights that are large or have restricted terms may be downloaded without asking.
        device: ``"auto"``, ``"cpu"``, ``"cuda"``, ``"cuda:1"``, ``"mps"``, or a `torch.device`.
        verbose: whether to print what the command prints. If not, the text is kept as ``printed`` of the result,
            and goes to the logger ``medvid`` as it comes.
        loss: a name, or a function of ``(logits, target)`` or of ``(outputs, batch)`` that returns a mean. A
            module's parameters are trained with the network, in a copy. A list of these is added up, and a pair gives
            a term its weight: ``["dice-ce", (my_loss, 0.1)]``.
        metrics: names, ``"auto"``, functions of ``(predicted, true)``, and metrics of scikit-learn and MONAI. The
            first chooses the best checkpoint.
        callbacks: functions that are called after each validation, with any of ``step``, ``summary``, ``rows`` and
            ``run``; or objects with observer hooks. `StopTraining` ends the training early. Any other exception
            saves the run, and then reaches you as it is.
        optimizer: a name; or a class, a ``partial`` or a function that takes a list of parameters. Its learning rate
            and weight decay apply, unless your ``settings`` give others.
        transform: augments each training clip, before the settings under ``augment`` do. It takes and returns
            ``(video, mask)``, uint8 [T,3,H,W] and [T,H,W], as those of ``torchvision.transforms.v2`` do.

    Returns:
        The finished run, with its ``summary``, ``cases`` and ``notes``.

    Raises:
        MedvidError: the data, the settings or the weights cannot be used.
        KeyboardInterrupt: the run was stopped; the message explains how to resume it.
    """
    data_name = expand_to_text("data", data)
    config_path = expand_to_path("config", config)
    out_path = expand_to_path("out", out)
    resume_path = expand_to_path("resume", resume)
    weights_path = expand_to_path("weights", weights)
    settings, loss = extract_custom_loss(settings, loss)

    # If the run continues or starts from a stored model, a user-defined network must match that model.
    stored_model_path = resume_path or weights_path
    if not stored_model_path:
        model_registration = register_model_temporarily(model)
    elif resume:
        model_registration = register_trained_model(stored_model_path, model)
    else:
        model_registration = register_model_for_weights(stored_model_path, model)

    with (
        model_registration as model_name,
        register_components(loss, metrics, callbacks) as loss_and_metric_overrides,
        register_optimizer_and_transform(optimizer, transform, settings, resume_path) as training_settings,
    ):
        # These overrides select the registered objects by name. A resumed run has stored the names already.
        component_overrides = [*loss_and_metric_overrides, *to_overrides(training_settings)]
        overrides = [*to_overrides(settings)]
        if not resume:
            overrides += component_overrides
        elif component_overrides:
            assert resume_path is not None
            _check_components(resume_path, component_overrides)

        keeps_stored_model_name = bool(resume) and not isinstance(model, str)
        command_options: dict[str, Any] = {
            "model": None if keeps_stored_model_name else model_name,
            "data": data_name,
            "config": config_path,
            "out": out_path,
            "resume": resume_path,
            "weights": weights_path,
            "source": source,
            "yes": accept_terms,
        }
        request = TrainingRequest(settings=overrides, **command_options)
        return run_as_command("train", lambda: runs.train(request), command_options, overrides, device, verbose)


def _check_components(run: Path, component_overrides: Sequence[str]) -> None:
    """Check that a resumed run is given the same components (loss, metrics, optimiser) that it started with."""
    component_settings = parse_overrides(component_overrides)
    # Metrics are checked separately, and the optimiser's rates may have been overridden by settings.
    settings = {key: value for key, value in component_settings.items() if key not in ("metrics", *RATES)}
    advice = "A resumed run keeps its components. Give those that it began with, or start a new run."
    check_result(
        run,
        ResultInputs(settings=settings, metrics=component_settings.get("metrics", ()), is_resumed=True, advice=advice),
    )


def evaluate(
    run: PathArgument,
    data: PathArgument | None = None,
    settings: GivenSettings = None,
    *,
    split: Literal["train", "val", "test", "all"] | None = None,
    by: str | Sequence[str] = (),
    out: PathArgument | None = None,
    device: object = None,
    verbose: bool = False,
    model: Network | None = None,
    metrics: Sequence[Function] = (),
    precision: str = "float32",
) -> StoredRun:
    """Score a trained model case by case, as ``medvid-run evaluate`` does.

    Args:
        run: a `StoredRun`, a run directory, a model file, or the folder of a cross-validation. On its own data, each
            fold is scored on its test cases, and the folds are pooled; on other cases, their mean is scored.
        data: a data set by name, or a folder or file; None for the data of the run.
        settings: as for `train`, but only those that training has not fixed, such as ``metrics`` or ``evaluate.at``.
        split: which cases; None for ``test`` if the run or the data define a test split, else ``all``.
        by: columns by which the result is also broken down, such as ``"vendor"``.
        out: where to write; None for a folder beside the model, with a number if the usual one is taken.
        device: as for `train`.
        verbose: as for `train`.
        model: for a network of your own, what `train` took.
        metrics: as for `train`; by default those of the run, whose functions you must pass again.
        precision: see `Predictor.load`.

    Returns:
        The stored evaluation, with its ``summary``, ``cases`` and ``notes``.

    Raises:
        MedvidError: the model, the data or the settings cannot be used.
        KeyboardInterrupt: the evaluation was stopped; repeating the call resumes it.
    """
    from medvid.experiments.cv.evaluating import EvaluationRequest, evaluate_stored

    if split not in (None, "train", "val", "test", "all"):
        raise ConfigError(f"There is no split {split!r}. Give 'train', 'val', 'test' or 'all'.")
    if callable(run):
        raise ConfigError("run is a module. Give the file of save_model; for a network of your own, add model=.")
    run_path = expand_to_path("run", run)
    if run_path is None:
        raise ConfigError("run is None. Give a path, or what train() has returned.")
    data_name = expand_to_text("data", data)
    folder = expand_to_path("out", out)
    overrides = to_overrides(settings)
    columns = _list_breakdown_columns(by)
    options = {"run_or_file": run_path, "data": data_name, "split": split, "by": columns, "out": folder}

    with register_trained_model(run_path, model), register_components(None, metrics) as metric_overrides:
        overrides += metric_overrides

        def run_evaluation() -> Path:
            request = EvaluationRequest(
                run_path, data_name, split, folder, overrides, columns, numbered=True, precision=precision
            )
            return evaluate_stored(request)

        return run_as_command("evaluate", run_evaluation, options, overrides, device, verbose)


def _list_breakdown_columns(by: str | Sequence[str] | None) -> list[str]:
    """Return the ``by`` argument of `evaluate` as a list of column names."""
    if by is None:
        return []
    columns = list(by) if isinstance(by, Iterable) and not isinstance(by, str) else [by]
    if not all(isinstance(column, str) for column in columns):
        raise ConfigError(f"by={by!r} cannot be used. Give the name of a column, or a list of names.")
    return columns


def clips(
    data: PathArgument | None = None,
    model: PathArgument | Network | None = None,
    settings: GivenSettings = None,
    *,
    split: Literal["train", "val", "test"] = "train",
    augment: bool | None = None,
    transform: Transform | None = None,
    verbose: bool = False,
) -> Clips:
    """Return the clips that training would use, as a PyTorch data set for a custom training loop.

    The data are split by patient and prepared as in `train`. No settings are planned from them: a model's name selects
    its default recipe, unless a ``preset`` is set. For the clips of a planned run, give that run.

    Args:
        data: a data set by name, or a folder or file; None for the data of the run, or else the built-in phantom.
        model: a name or a network of your own; medvid's module or a model file, whose clip settings apply; or a run,
            whose settings and split apply. Other data than its own are read as in `evaluate`.
        settings: as for `train`, such as ``clip.frames``, ``augment.rotation_deg`` or ``split.seed``.
        split: ``train`` has the clips of an epoch, in its order; ``val`` and ``test`` cover their annotated frames.
        augment: whether the settings under ``augment`` and ``transform`` apply; None: only to ``train``.
        transform: as for `train`.
        verbose: as for `train`.

    Raises:
        MedvidError: the data, the model or the settings cannot be used.
    """
    from medvid.training.clips import open_clips

    if split not in ("train", "val", "test"):
        raise ConfigError(f"There is no split {split!r}. Give 'train', 'val' or 'test'.")
    if model is None:
        raise ConfigError("The clips need a model. Give model='unet', a module or a run. See list_models().")
    if augment is None:
        augment = split == "train"
    data_name = expand_to_text("data", data)
    overrides = to_overrides(settings)
    with _isolate_call(verbose), register_optimizer_and_transform(None, transform, settings) as training_settings:
        overrides += to_overrides(training_settings)
        model_or_path = os.path.expanduser(model) if isinstance(model, str) else model
        dataset = open_clips(data_name, model_or_path, split, overrides, augment)
    if dataset._notes:
        warnings.warn(f"These are not the run's own data. {' '.join(dataset._notes)}", stacklevel=2)
    return dataset


def run_as_command(
    command: str,
    action: Callable[[], Path],
    options: Mapping[str, Any],
    settings: Sequence[str],
    device: object,
    verbose: bool,
) -> StoredRun:
    """Run ``action`` as the command line would (console, device, processes), and return the run that it wrote.

    The caller's global state is restored afterwards.

    Args:
        command: the name of the command, such as ``train``.
        action: does the work, and returns the folder that it wrote.
        options: the command's options by name. With ``settings``, they form the command line that the run records.
        settings: the command's positional arguments, such as ``key=value`` overrides.
        device: as for `train`.
        verbose: as for `train`.
    """
    flags = [f"--{flag}" if value is True else f"--{flag}={value}" for flag, value in options.items() if value]
    arguments = Namespace(**{"command": command, "settings": settings, "from_python": True, **options})
    callback_error: BaseException | None = None
    with (
        report_error_once(is_command=False),
        _isolate_call(verbose) as captured_lines,
        on_device(None if device is None else str(device)),
    ):
        reject_launcher_sharding()
        with (
            record_command_as(["medvid-run", command, *flags, *settings]),
            open_console(command) as printer,
            command_context(arguments, printer),
        ):
            try:
                stored = StoredRun(action())
            except CallbackError as wrapper:  # raised in all processes, so they can shut down together as on success
                callback_error = wrapper.error
    if callback_error is not None:
        raise callback_error
    stored.printed = "\n".join(captured_lines)
    return stored


@contextmanager
def _isolate_call(verbose: bool) -> Iterator[list[str]]:
    """Isolate a call from the caller's global state, and word its errors for Python. Yield its captured output."""
    try:
        with address_python_caller(), isolate_global_state(), ExitStack() as stack:
            stack.callback(release_files)
            yield [] if verbose else stack.enter_context(capture_output())
    except StoppedError as error:  # not an Exception any more, so that a sweep that catches errors stops too
        raise KeyboardInterrupt(str(error)) from None


def expand_to_text(name: str, value: PathArgument | None) -> str | None:
    """Return the argument called ``name`` (a name, path or URL) as a string, with ``~`` expanded."""
    if not isinstance(value, str | os.PathLike | None):
        raise ConfigError(f"{name} has the type {type(value).__name__}. Give a text or a path.")
    return None if value is None else os.path.expanduser(value)


def expand_to_path(name: str, value: PathArgument | None) -> Path | None:
    """Return the argument called ``name`` as a path, with ``~`` expanded."""
    text = expand_to_text(name, value)
    return None if text is None else Path(text)
