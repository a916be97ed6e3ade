"""List how a run differs from the published method that it follows.

Each difference is a sentence, such as ``train.epochs=20 instead of 100``: first the run's value, then the paper's.
The *plan* is the set of settings that medvid has chosen from the data (``preset=auto``).
"""

from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from medvid.formatting import counted
from medvid.settings.method.published import list_departures, list_published_values
from medvid.settings.origins import Origin, OriginKind
from medvid.settings.parsing import format_value
from medvid.settings.resolved import ResolvedConfig
from medvid_core.specs import RANDOM, ModelSpec, PublishedMethod, Weights

_SAMPLING_WITH_FIXED_COUNT = {"random", "equispaced"}
"""The values of ``clip.sampling`` that take ``clip.per_case`` clips from each case. The others ignore that setting."""


class Difference(NamedTuple):
    """A sentence, and the origin of the setting that it is about, such as "command line"; empty if there is none."""

    sentence: str
    origin: str = ""


class TrainingLength(NamedTuple):
    """The length of a run's training.

    Attributes:
        epochs: the number of epochs, unless training stops early.
        batch_size: the number of clips per step.
        clips: the number of clips per epoch.
        published_clips_per_epoch: the number of clips per epoch if they were sampled as in the paper.
    """

    epochs: float
    batch_size: int
    clips: int
    published_clips_per_epoch: int


def iterate_differences(
    resolved: ResolvedConfig, method: PublishedMethod, length: TrainingLength | None
) -> Iterator[Difference]:
    """Yield the differences in the network, the initial weights, the settings and the epoch, then the declared ones.

    The ``length`` is None until the training clips have been listed.
    """
    model = resolved.model
    if model.change:  # a derived model whose code alters the network of its base model
        yield Difference(f"the network is changed: {model.name} instead of {get_base_model_name(model)}")
    yield from _compare_initial_weights(resolved, method)
    yield from _compare_settings(resolved, method, length)
    if length and length.clips != length.published_clips_per_epoch:
        yield Difference(f"an epoch has {counted(length.clips, 'clip')} instead of {length.published_clips_per_epoch}")
    run_settings = resolved.settings
    for sentence, conditions in list_departures(resolved, method).items():
        if all(run_settings.get(key) == value for key, value in conditions.items()):
            yield Difference(sentence)


def _compare_initial_weights(resolved: ResolvedConfig, method: PublishedMethod) -> Iterator[Difference]:
    """Yield a difference unless the run starts from the paper's weights, in whichever file format."""
    run_name = _name_initial_weights(resolved)
    published_name = method.network.weights or RANDOM
    equivalent_names = _list_equivalent_weights(resolved.model, resolved.weights) if resolved.weights else []
    are_equivalent = run_name in equivalent_names and published_name in equivalent_names
    if run_name != published_name and not are_equivalent:
        yield Difference(f"the initial weights are {run_name} instead of {published_name}")


def _name_initial_weights(resolved: ResolvedConfig) -> str:
    if not resolved.weights:
        return getattr(resolved.weights_file, "name", RANDOM)
    is_trained_model = not resolved.weights.source
    if is_trained_model:  # its ``name`` would mislead: it is that of the weights which that model started from
        return "taken from a trained model"
    return resolved.weights.name


def _list_equivalent_weights(model: ModelSpec, weights: Weights) -> list[str]:
    """Return the names of the model's published weights that have the same settings, training data and size."""
    get_content = attrgetter("settings", "trained_on", "megabytes")
    return [entry.name for entry in model.card.weights if get_content(entry) == get_content(weights)]


def _compare_settings(
    resolved: ResolvedConfig, method: PublishedMethod, length: TrainingLength | None
) -> Iterator[Difference]:
    """Yield a difference for each setting that has an effect, and whose value is not the paper's."""
    run_settings = dict(resolved.settings)
    if length:
        run_settings["train.batch_size"] = length.batch_size
    published = list_published_values(resolved, method)

    ignored_keys = _find_optional_file_keys(resolved, method) | _find_inactive_length_keys(resolved, length)
    sampling_modes = {run_settings["clip.sampling"], published["clip.sampling"]}
    if not sampling_modes <= _SAMPLING_WITH_FIXED_COUNT:
        ignored_keys.add("clip.per_case")

    # If the step limit ends the training, report the number of epochs that it amounts to.
    if length and _is_ended_by_step_limit(resolved, length) and length.epochs != published["train.epochs"]:
        yield Difference(f"the schedule has {format_epochs(length.epochs)} instead of {published['train.epochs']}")

    for key in published:
        if key in ignored_keys:
            continue
        run_value = format_value(run_settings[key])
        published_value = format_value(published[key])
        if run_value != published_value:
            yield Difference(f"{key}={run_value} instead of {published_value}", _format_origin(resolved.origins[key]))


def _find_optional_file_keys(resolved: ResolvedConfig, method: PublishedMethod) -> set[str]:
    """Return the settings for files that the paper uses, and that the user has to supply.

    The method declares the lack of such a file as a difference, which applies while the setting is None. A run that
    sets it comes closer to the paper, so the setting is not reported.
    """
    departures = list_departures(resolved, method)
    return {key for conditions in departures.values() for key, value in conditions.items() if value is None}


def _find_inactive_length_keys(resolved: ResolvedConfig, length: TrainingLength | None) -> set[str]:
    """Return whichever of ``train.epochs`` and ``train.max_steps`` does not end the training, if that is known."""
    if length is not None:
        return {"train.epochs"} if _is_ended_by_step_limit(resolved, length) else {"train.max_steps"}
    if _has_step_limit_over_planned_epochs(resolved):
        return {"train.epochs"}
    return set()


def _is_ended_by_step_limit(resolved: ResolvedConfig, length: TrainingLength) -> bool:
    return bool(length.epochs < resolved.settings["train.epochs"])


def _has_step_limit_over_planned_epochs(resolved: ResolvedConfig) -> bool:
    """Return whether the plan chose ``train.epochs``, while another source set ``train.max_steps``, which then wins."""
    planned_keys = {key for key, origin in resolved.origins.items() if origin.kind is OriginKind.PLAN}
    has_step_limit = resolved.settings["train.max_steps"] is not None
    return has_step_limit and "train.epochs" in planned_keys and "train.max_steps" not in planned_keys


def _format_origin(origin: Origin) -> str:
    return "plan" if origin.kind is OriginKind.PLAN else str(origin)


def format_epochs(*epochs: float) -> str:
    """Format the numbers of epochs of one or more runs: ``1 epoch``, ``20 epochs`` or ``20 to 35 epochs``."""
    fewest = f"{min(epochs):g}"
    most = f"{max(epochs):g}"
    if fewest != most:
        return f"{fewest} to {most} epochs"
    return "1 epoch" if most == "1" else f"{most} epochs"


def get_base_model_name(model: ModelSpec) -> str:
    """Return the name of the model from which this one is derived, without the prefix of its plugin."""
    return model.base.rpartition("/")[2]
