"""``train``, ``evaluate`` and ``clips`` from Python: what the commands do, with arguments and results of Python."""

from __future__ import annotations

import os
import warnings
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from medvid import run as runs
from medvid.evaluation.staleness import Inputs, check_result
from medvid.own.callbacks import CallbackError
from medvid.own.components import Function, GivenLoss, bring_components, take_loss
from medvid.own.models import bring_for, bring_model, bring_trained
from medvid.own.network import Network
from medvid.own.training_parts import RATES, GivenOptimizer, Transform, bring_optimizer_and_transform
from medvid.settings.launcher import refuse_sharding
from medvid.settings.parsing import GivenSettings, parse_overrides, to_words
from medvid.settings.wording import in_python
from medvid.system.console import open_console
from medvid.system.device_scope import on_device
from medvid.system.environment import record_command_as
from medvid.system.isolation import isolated, muted
from medvid.system.open_files import release_files
from medvid.system.speaker import said_once
from medvid.training.request import TrainingRequest
from medvid.training.scaling.launch import surround_command
from medvid_core.errors import ConfigError, MedvidError, StoppedError
from medvid_core.runs.stored import StoredRun

if TYPE_CHECKING:
    from medvid.training.clips import Clips

type Place = str | os.PathLike[str]


def train(
    model: Network | str | None = None,
    data: Place | None = None,
    settings: GivenSettings = None,
    *,
    out: Place | None = None,
    resume: Place | None = None,
    config: Place | None = None,
    weights: Place | None = None,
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
        resume: a stopped run to go on with; ``data`` may say where its data are now.
        config: a YAML file of settings, which ``settings`` override.
        weights: to start from: a run, a file, a name from the model's card, or ``"random"``.
        source: the kind of that file, if its keys do not tell.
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
            and weight decay count, unless your ``settings`` give others.
        transform: changes each training clip, before the settings under ``augment`` do. It takes and returns
            ``(video, mask)``, uint8 [T,3,H,W] and [T,H,W], as those of ``torchvision.transforms.v2`` do.

    Returns:
        The finished run, with its ``summary``, ``cases`` and ``notes``.

    Raises:
        MedvidError: the data, the settings or the weights cannot be used.
        KeyboardInterrupt: the run was stopped; the text says how to resume it.
    """
    options: dict[str, Any] = {
        "data": as_text("data", data),
        "config": as_path("config", config),
        "out": as_path("out", out),
        "resume": as_path("resume", resume),
        "weights": as_path("weights", weights),
        "source": source,
        "yes": accept_terms,
    }
    settings, loss = take_loss(settings, loss)
    earlier = options["resume"] or options["weights"]
    bring_earlier = bring_trained if resume else bring_for
    with (
        bring_earlier(earlier, model) if earlier else bring_model(model) as name,
        bring_components(loss, metrics, callbacks) as chosen,
        bring_optimizer_and_transform(optimizer, transform, settings, options["resume"]) as parts,
    ):
        chosen = [*chosen, *to_words(parts)]
        # A stopped run has its names already, and needs only the objects.
        if resume and chosen:
            _check_components(options["resume"], chosen)
        options = {"model": None if resume and not isinstance(model, str) else name, **options}
        words = [*to_words(settings), *(() if resume else chosen)]
        request = TrainingRequest(settings=words, **options)
        return run_as_command("train", lambda: runs.train(request), options, words, device, verbose)


def _check_components(run: Path, chosen: Sequence[str]) -> None:
    """Refuse to resume a run with components, given as settings, that it was not begun with."""
    given = parse_overrides(chosen)
    settings = {key: value for key, value in given.items() if key not in ("metrics", *RATES)}  # those may have been set
    advice = "A resumed run keeps its components. Give those that it began with, or start a new run."
    check_result(run, Inputs(settings=settings, metrics=given.get("metrics", ()), is_resumed=True, advice=advice))


def evaluate(
    run: Place,
    data: Place | None = None,
    settings: GivenSettings = None,
    *,
    split: Literal["train", "val", "test", "all"] | None = None,
    by: str | Sequence[str] = (),
    out: Place | None = None,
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
        split: which cases; None for ``test`` if the run or the data say which cases these are, else ``all``.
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
        KeyboardInterrupt: the evaluation was stopped; the same call goes on from there.
    """
    from medvid.experiments.cv.evaluating import EvaluationRequest, evaluate_stored

    if split not in (None, "train", "val", "test", "all"):
        raise ConfigError(f"There is no split {split!r}. Give 'train', 'val', 'test' or 'all'.")
    if callable(run):
        raise ConfigError("run is a module. Give the file of save_model; for a network of your own, add model=.")
    if (stored := as_path("run", run)) is None:
        raise ConfigError("run is None. Give a path, or what train() has returned.")
    name = as_text("data", data)
    folder = as_path("out", out)
    words = to_words(settings)
    columns = list(by) if isinstance(by, Iterable) and not isinstance(by, str) else [] if by is None else [by]
    if not all(isinstance(column, str) for column in columns):
        raise ConfigError(f"by={by!r} cannot be used. Give the name of a column, or a list of names.")
    options = {"run_or_file": stored, "data": name, "split": split, "by": columns, "out": folder}

    def work() -> Path:
        request = EvaluationRequest(stored, name, split, folder, words, columns, numbered=True, precision=precision)
        return evaluate_stored(request)

    with bring_trained(stored, model), bring_components(None, metrics) as chosen:
        words += chosen
        return run_as_command("evaluate", work, options, words, device, verbose)


def clips(
    data: Place | None = None,
    model: Place | Network | None = None,
    settings: GivenSettings = None,
    *,
    split: Literal["train", "val", "test"] = "train",
    augment: bool | None = None,
    transform: Transform | None = None,
    verbose: bool = False,
) -> Clips:
    """Return the clips that training would see, as a PyTorch data set for one's own loop.

    The data are divided by patient and prepared as in `train`. Nothing is planned from them: a model's name stands for
    its recipe, unless a ``preset`` is set. For the clips of a planned run, give that run.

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
    name, words = as_text("data", data), to_words(settings)
    with _in_python(verbose), bring_optimizer_and_transform(None, transform, settings) as parts:
        words += to_words(parts)
        named = os.path.expanduser(model) if isinstance(model, str) else model
        found = open_clips(name, named, split, words, split == "train" if augment is None else augment)
    if found._notes:
        warnings.warn(f"These are not the run's own data: {'; '.join(found._notes)}", stacklevel=2)
    return found


def run_as_command(
    command: str,
    work: Callable[[], Path],
    options: Mapping[str, Any],
    settings: Sequence[str],
    device: object,
    verbose: bool,
) -> StoredRun:
    """Do a command's work in its usual surroundings, without disturbing the caller; return what it wrote.

    A run records the command that would do the same, with these ``options`` and ``settings``.
    """
    flags = [f"--{flag}" if value is True else f"--{flag}={value}" for flag, value in options.items() if value]
    arguments = Namespace(**{"command": command, "settings": settings, "from_python": True, **options})
    callback_error: BaseException | None = None
    with said_once(is_command=False), _in_python(verbose) as lines, on_device(None if device is None else str(device)):
        refuse_sharding()
        with (
            record_command_as(["medvid-run", command, *flags, *settings]),
            open_console(command) as printer,
            surround_command(arguments, printer),
        ):
            try:
                stored = StoredRun(work())
            except CallbackError as carrier:  # all processes have it, so they can leave together, as after a success
                callback_error = carrier.error
    if callback_error is not None:
        raise callback_error
    stored.printed = "\n".join(lines)
    return stored


@contextmanager
def _in_python(verbose: bool) -> Iterator[list[str]]:
    """Keep a call from disturbing the caller's program, and word its errors for Python; yield what it would print."""
    try:
        with isolated(), ExitStack() as stack:
            stack.callback(release_files)
            yield [] if verbose else stack.enter_context(muted())
    except StoppedError as error:  # a loop that catches errors and tries the next setting must stop, too
        raise KeyboardInterrupt(in_python(str(error))) from None
    except MedvidError as error:
        error.args = (in_python(str(error)),)
        raise


def as_text(name: str, place: Place | None) -> str | None:
    """Return a name, path or URL as a shell would hand it over."""
    if not isinstance(place, str | os.PathLike | None):
        raise ConfigError(f"{name} has the type {type(place).__name__}. Give a text or a path.")
    return None if place is None else os.path.expanduser(place)


def as_path(name: str, place: Place | None) -> Path | None:
    """Return a path as a shell would hand it over."""
    return None if (text := as_text(name, place)) is None else Path(text)
