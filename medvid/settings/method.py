"""Find a model's published method, and list how the settings of a run differ from it."""

import dataclasses
from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Any, NamedTuple

from medvid.formatting import counted
from medvid.settings.evaluation import EvaluateConfig
from medvid.settings.layers import Layers
from medvid.settings.loss_choice import inherit_settings
from medvid.settings.loss_terms import LossTerm, find_terms, name_loss
from medvid.settings.origins import DEFAULT, Giver, Origin
from medvid.settings.parsing import expand_short_keys, format_value
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, TOP_LEVEL
from medvid_core.config.sections import typed_section
from medvid_core.config.settings import CHOSEN, ClipConfig
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.plugins import registry
from medvid_core.specs import RANDOM, ModelSpec, PublishedMethod, Settings

_SECTIONS = ("model", "preprocess", "clip", "augment", "loss", "optimizer", "schedule", "train")
"""The sections whose settings make up a method."""

_OF_TRAINING = (
    *("epochs", "max_steps", "batch_size", "accumulate", "precision", "ema", "patience", "trainable", "calibrate"),
    *("shrink", "partial_classes", "lesion_threshold", "lesion_level", "max_train_cases", "max_clips_per_case"),
    "max_windows",
)
"""The settings of ``train`` that change what a network learns or answers."""

_WITHOUT_EFFECT = ("model.scan_backend", "model.checkpointing", "augment.preset", "preprocess.joints")
"""The first two change only time and memory. The others matter only through settings that are listed."""


class Length(NamedTuple):
    """How long a run trains unless it stops early, and the clips of an epoch: its own, and as the paper cuts them."""

    epochs: float
    batch_size: int
    clips: int
    published_clips: int


def find_method(model: ModelSpec, name: object) -> PublishedMethod:
    """Return the method of this name.

    Raises:
        ConfigError: the model has none of that name.
    """
    known = {method.name: method for method in model.methods}
    if not known:
        raise ConfigError(f"The model {model.name} has no published method. Leave train.method out.")
    if str(name) not in known:
        remedy = did_you_mean(str(name), known).strip() or f"Choose one of {', '.join(known)}."
        raise ConfigError(f"The model {model.name} has no method {name!r}. {remedy}")
    return known[str(name)]


def add_method(layers: Layers, method: PublishedMethod) -> None:
    """Add the settings of a method. Its precision is left to the plan, and no teacher draws masks for it."""
    settings = {key: value for key, value in expand_short_keys(method.settings).items() if key != "train.precision"}
    layers.add({"train.unlabelled": False, **settings}, Origin(Giver.METHOD, (method.name,)))


def describe_method(composed: ResolvedConfig, length: Length | None = None) -> dict[str, Any] | None:
    """Return the method of a run with its differences, as the run records them; None if it follows none.

    ``without_origins`` repeats the differences, but does not say who has made each setting, so runs can be compared.
    The ``length`` is known once the clips are listed.
    """
    method = composed.method
    if method is None:
        return None
    origins = dict.fromkeys(_compare_start(composed, method), "") | dict(_compare_settings(composed, method, length))
    if length and length.clips != length.published_clips:
        origins[f"an epoch has {counted(length.clips, 'clip')} instead of {length.published_clips}"] = ""
    own = composed.settings
    for departure, premises in _get_departures(composed, method).items():
        if all(own.get(key) == value for key, value in premises.items()):
            origins[departure] = ""
    differences = [f"{difference} ({origin})" if origin else difference for difference, origin in origins.items()]
    record = {"name": method.name, "source": method.source, "differences": differences}
    if composed.model.change:
        record["changed_network"] = composed.model.base.rpartition("/")[2]
    return record | {"without_origins": list(origins)}


def summarise_method(method: Mapping[str, Any]) -> str:
    """Say in one line what `describe_method` has found. After training, ``epochs`` has a number for each run."""
    length = f" for {_format_epochs(*method['epochs'])}" if "epochs" in method else ""
    network = f" on a changed {method['changed_network']}" if "changed_network" in method else ""
    differences = counted(len(method["differences"]), "difference")
    return f"the method of {method['source']}{network}{length}, with {differences}"


def build_published_clips(composed: ResolvedConfig, method: PublishedMethod) -> ClipConfig:
    """Return how the paper cuts its clips."""
    return typed_section(ClipConfig, "clip", _collect_published(composed, method).section("clip"))


def _format_epochs(*epochs: float) -> str:
    span = " to ".join(dict.fromkeys(f"{each:g}" for each in (min(epochs), max(epochs))))
    return "1 epoch" if span == "1" else f"{span} epochs"


def _get_departures(composed: ResolvedConfig, method: PublishedMethod) -> Mapping[str, Settings]:
    """Return each departure with its premises, under the keys that these have in the run."""
    if not isinstance(method.departures, Mapping):
        return {departure: {} for departure in method.departures}
    published_terms = _find_published_terms(composed, method)
    keys = {
        f"{published.section}.{setting}": f"{term.section}.{setting}"
        for term in composed.loss_terms
        for published in filter(term.is_same_as, published_terms)
        for setting in term.settings
    }
    return {
        departure: {keys.get(key, key): value for key, value in premises.items()}
        for departure, premises in method.departures.items()
    }


def _find_published_terms(composed: ResolvedConfig, method: PublishedMethod) -> tuple[LossTerm, ...]:
    return find_terms(registry(), expand_short_keys(method.settings).get("loss.name") or composed.inherited_loss)


def _compare_start(composed: ResolvedConfig, method: PublishedMethod) -> Iterator[str]:
    """Yield a sentence for a changed network, and for other weights. Another file format is no difference."""
    if composed.model.change:
        yield f"the network is changed: {composed.model.name} instead of {composed.model.base.rpartition('/')[2]}"
    own = composed.weights
    start = own.name if own else getattr(composed.weights_file, "name", RANDOM)
    if own and not own.source:  # a model file bears the name of what it has started from
        start = "taken from a trained model"
    published = method.network.weights or RANDOM
    content = attrgetter("settings", "trained_on", "megabytes")
    alike = [each.name for each in composed.model.card.weights if own and content(each) == content(own)]
    if start != published and not {start, published} <= set(alike):
        yield f"the initial weights are {start} instead of {published}"


def _compare_settings(
    composed: ResolvedConfig, method: PublishedMethod, length: Length | None
) -> Iterator[tuple[str, str]]:
    """Yield a sentence for each setting that makes the run differ, with the origin of that setting."""
    own = composed.settings | ({"train.batch_size": length.batch_size} if length else {})
    published = dict(_list_published_values(composed, method))
    departures = _get_departures(composed, method)
    moot = {key for premises in departures.values() for key, value in premises.items() if value is None}
    if {own["clip.sampling"], published["clip.sampling"]} - {"random", "equispaced"}:
        moot.add("clip.per_case")
    if length is None:
        planned = {key for key, origin in composed.origins.items() if origin.giver is Giver.PLAN}
        if own["train.max_steps"] is not None and "train.epochs" in planned and "train.max_steps" not in planned:
            moot.add("train.epochs")
    elif length.epochs < own["train.epochs"]:
        moot.add("train.epochs")
        if length.epochs != published["train.epochs"]:
            yield f"the schedule has {_format_epochs(length.epochs)} instead of {published['train.epochs']}", ""
    else:
        moot.add("train.max_steps")
    for key, value in published.items():
        if key not in moot and format_value(own[key]) != format_value(value):
            origin = composed.origins[key]
            giver = "plan" if origin.giver is Giver.PLAN else str(origin)
            yield f"{key}={format_value(own[key])} instead of {format_value(value)}", giver


def _collect_published(composed: ResolvedConfig, method: PublishedMethod) -> Layers:
    published = Layers()
    published.add({"preprocess.name": NO_PREPROCESSOR, "evaluate.at": EvaluateConfig.at, **TOP_LEVEL}, DEFAULT)
    published.add({"clip.frames": composed.model.clip.frames, "clip.size": composed.model.clip.size}, DEFAULT)
    published.add(expand_short_keys(method.settings), Origin(Giver.METHOD, (method.name,)))
    return published


def _list_published_values(composed: ResolvedConfig, method: PublishedMethod) -> Iterator[tuple[str, Any]]:
    """Yield the typed settings of a method, with defaults. Those of a replaced loss or preprocessor are moot."""
    published = _collect_published(composed, method)
    for section in _SECTIONS:
        if section == "loss":
            yield from _list_published_loss(composed, method, published)
            continue
        values = published.section(section)
        config = getattr(composed.config, section)
        if section in CHOSEN:
            name, _ = values.pop("name", (config.name, ""))
            if name != config.name:
                yield f"{section}.name", name
                continue
            config = config.config
        for field, value in dataclasses.asdict(typed_section(type(config), section, values)).items():
            matters = section != "train" or field in _OF_TRAINING or field in values
            if matters and f"{section}.{field}" not in _WITHOUT_EFFECT:
                yield f"{section}.{field}", value
    if composed.config.train.unlabelled or composed.config.train.unlabelled_data:
        yield "train.unlabelled", published.get("train.unlabelled")
    metrics = published.get("metrics")
    if composed.config.metrics[0] != (metrics if isinstance(metrics, str) else metrics[0]):  # it chooses the checkpoint
        yield "metrics", metrics
    yield "evaluate.at", published.get("evaluate.at")


def _list_published_loss(
    composed: ResolvedConfig, method: PublishedMethod, published: Layers
) -> Iterator[tuple[str, Any]]:
    """Yield the name of a method's loss, and the settings of those of its terms that the run's loss has too."""
    published_terms = _find_published_terms(composed, method)
    yield "loss.name", name_loss(published_terms)
    inherit_settings(published, published_terms, composed.loss_terms)
    for term in composed.loss_terms:
        if any(map(term.is_same_as, published_terms)):
            values = {key: value for key, value in published.section(term.section).items() if key != "name"}
            config = typed_section(type(term.config), term.section, values)
            yield from ((f"{term.section}.{field}", value) for field, value in dataclasses.asdict(config).items())
