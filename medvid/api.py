"""``train``, ``evaluate`` and ``clips`` from Python: what the commands do, with arguments and results of Python."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from medvid.settings.launcher import refuse_sharding
from medvid.system.device_scope import on_device
from medvid.system.environment import record_command_as
from medvid.system.isolation import isolated, muted
from medvid.training.request import TrainingRequest
from medvid_core import plugins
from medvid_core.config.values import flatten
from medvid_core.config.yaml_text import as_plain, as_word
from medvid_core.errors import ConfigError, MedvidError, StoppedError, in_python
from medvid_core.runs.stored import StoredRun

if TYPE_CHECKING:
    from torch import nn

    from medvid.training.clips import Clips

Place: TypeAlias = str | os.PathLike[str]


def train(
    model: str | None = None,
    data: Place | None = None,
    settings: Mapping[str, Any] | Sequence[str] | None = None,
    *,
    out: Place | None = None,
    resume: Place | None = None,
    config: Place | None = None,
    weights: Place | None = None,
    source: str | None = None,
    accept_terms: bool = False,
    device: object = None,
    verbose: bool = False,
) -> StoredRun:
    """Train a model, evaluate it on held-out cases and write a report, as ``medvid-run train`` does.

    Args:
        model: its name, see `list_models`.
        data: a data set by name, or a folder or file. Network, weights, clips and schedule are then chosen from the
            data, unless a ``preset`` is set. None: the built-in phantom.
        settings: such as ``{"train.epochs": 20}``, ``{"train": {"epochs": 20}}`` or ``["train.epochs=20"]``.
        out: the run directory; None for a new one under ``runs/``.
        resume: a stopped run to go on with; ``data`` may say where its data are now.
        config: a YAML file of settings, which ``settings`` override.
        weights: to start from: a file, a name from the model's card, or ``"random"``.
        source: the kind of that file, if its keys do not tell.
        accept_terms: whether weights that are large or have restricted terms may be downloaded without asking.
        device: ``"auto"``, ``"cpu"``, ``"cuda"``, ``"cuda:1"``, ``"mps"``, or a `torch.device`.
        verbose: whether to print what the command prints. If not, the text is kept as ``printed`` of the result,
            and goes to the logger ``medvid`` as it comes.

    Returns:
        The finished run, with its ``summary``, ``cases`` and ``notes``.

    Raises:
        MedvidError: the data, the settings or the weights cannot be used.
        KeyboardInterrupt: the run was stopped; the text says how to resume it.
    """
    if not isinstance(model, str | None):
        raise ConfigError(f"Give model as a name, such as 'unet', not as {type(model).__name__}. See list_models().")
    options: dict[str, Any] = {
        "model": model,
        "data": _text("data", data),
        "config": _path("config", config),
        "out": _path("out", out),
        "resume": _path("resume", resume),
        "weights": _path("weights", weights),
        "source": source,
        "yes": accept_terms,
    }
    words = _words(settings)
    flags = [f"--{name}" if value is True else f"--{name}={value}" for name, value in options.items() if value]
    with record_command_as(["medvid-run", "train", *flags, *words]):
        return _as_command("train", TrainingRequest(settings=words, **options).train, options, words, device, verbose)


def evaluate(
    run: Place,
    data: Place | None = None,
    settings: Mapping[str, Any] | Sequence[str] | None = None,
    *,
    split: Literal["train", "val", "test", "all"] | None = None,
    by: str | Sequence[str] = (),
    out: Place | None = None,
    device: object = None,
    verbose: bool = False,
) -> StoredRun:
    """Score a trained model case by case, as ``medvid-run evaluate`` does.

    Args:
        run: a `StoredRun`, a run directory, a model file, or the folder of a cross-validation.
        data: a data set by name, or a folder or file; None for the data of the run.
        settings: as for `train`, but only those that training has not fixed, such as ``metrics`` or ``evaluate.at``.
        split: which cases; None for ``test`` if the run or the data say which cases these are, else ``all``.
        by: columns by which the result is also broken down, such as ``"vendor"``.
        out: where to write; None for a folder beside the model, with a number if the usual one is taken.
        device: as for `train`.
        verbose: as for `train`.

    Returns:
        The stored evaluation, with its ``summary``, ``cases`` and ``notes``.

    Raises:
        MedvidError: the model, the data or the settings cannot be used.
        KeyboardInterrupt: the evaluation was stopped; the same call goes on from there.
    """
    from medvid.evaluation.evaluator import score_model

    if split not in (None, "train", "val", "test", "all"):
        raise ConfigError(f"Give split as 'train', 'val', 'test' or 'all', not as {split!r}.")
    if (model := _path("run", run)) is None:
        raise ConfigError("Give run as a path, or as what train() has returned, not as None.")
    name, folder, words = _text("data", data), _path("out", out), _words(settings)
    columns = list(by) if isinstance(by, Iterable) and not isinstance(by, str) else [] if by is None else [by]
    if not all(isinstance(column, str) for column in columns):
        raise ConfigError(f"Give by as the name of a column, or a list of names, not as {by!r}.")
    options = {"run_or_file": model, "data": name, "split": split, "by": columns, "out": folder}

    def work() -> Path:
        return score_model(model, name, split, folder, words, columns, numbered=True).folder

    return _as_command("evaluate", work, options, words, device, verbose)


def clips(
    data: Place | None = None,
    model: Place | nn.Module | None = None,
    settings: Mapping[str, Any] | Sequence[str] | None = None,
    *,
    split: Literal["train", "val", "test"] = "train",
    augment: bool | None = None,
    verbose: bool = False,
) -> Clips:
    """Return the clips that training would see, as a PyTorch data set for one's own loop.

    The data are divided by patient and prepared as in `train`. Nothing is planned from them: a model's name stands for
    its recipe, unless a ``preset`` is set. For the clips of a planned run, give that run.

    Args:
        data: a data set by name, or a folder or file; None for the data of the run, or else the built-in phantom.
        model: a name; a module or model file, whose clip settings apply; or a run, whose settings and split apply.
        settings: as for `train`, such as ``clip.frames``, ``augment.rotation_deg`` or ``split.seed``.
        split: ``train`` has the clips of an epoch, in its order; ``val`` and ``test`` cover their annotated frames.
        augment: whether the settings under ``augment`` apply; None: only to ``train``.
        verbose: as for `train`.

    Raises:
        MedvidError: the data, the model or the settings cannot be used.
    """
    from medvid.training.clips import open_clips

    if split not in ("train", "val", "test"):
        raise ConfigError(f"Give split as 'train', 'val' or 'test', not as {split!r}.")
    if model is None:
        raise ConfigError("Say which model the clips are for: model='unet', a module or a run. See list_models().")
    name, words = _text("data", data), _words(settings)
    with _in_python(verbose):
        named = os.path.expanduser(model) if isinstance(model, str) else model
        return open_clips(name, named, split, words, split == "train" if augment is None else augment)


def _as_command(
    command: str,
    work: Callable[[], Path],
    options: Mapping[str, Any],
    settings: list[str],
    device: object,
    verbose: bool,
) -> StoredRun:
    """Do a command's work in its usual surroundings, without disturbing the caller; return what it wrote."""
    refuse_sharding()
    arguments = Namespace(command=command, settings=settings, from_python=True, **options)
    with _in_python(verbose) as lines, on_device(None if device is None else str(device)), ExitStack() as stack:
        for context in plugins.registry().manager.hook.medvid_around_command(arguments=arguments):
            stack.enter_context(context)
        stored = StoredRun(work())
    stored.printed = "\n".join(lines)
    return stored


@contextmanager
def _in_python(verbose: bool) -> Iterator[list[str]]:
    """Keep a call from disturbing the caller's program, and word its errors for Python; yield what it would print."""
    try:
        with isolated(), ExitStack() as stack:
            yield [] if verbose else stack.enter_context(muted())
    except StoppedError as error:  # a loop that catches errors and tries the next setting must stop, too
        raise KeyboardInterrupt(in_python(str(error))) from None
    except MedvidError as error:
        error.args = (in_python(str(error)),)
        raise


def _text(name: str, place: Place | None) -> str | None:
    """Return a name, path or URL as a shell would hand it over."""
    if not isinstance(place, str | os.PathLike | None):
        raise ConfigError(f"Give {name} as a text or a path, not as {type(place).__name__}.")
    return None if place is None else os.path.expanduser(place)


def _path(name: str, place: Place | None) -> Path | None:
    return None if (text := _text(name, place)) is None else Path(text)


def _words(settings: Mapping[str, Any] | Sequence[str] | None) -> list[str]:
    """Return settings as ``key=value`` words."""
    if isinstance(settings, Mapping):
        return [as_word(key, as_plain(key, value)) for key, value in flatten(settings).items()]
    if settings is None or (isinstance(settings, list | tuple) and all(isinstance(word, str) for word in settings)):
        return list(settings or ())
    raise ConfigError(f"Give settings as {{'train.epochs': 20}} or as ['train.epochs=20'], not as {settings!r}.")
