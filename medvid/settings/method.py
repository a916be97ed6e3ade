"""Published methods (``train.method``): the training settings of a paper, and how a run's settings differ from them.

`add_method` applies a method's settings while a configuration is resolved. The user or the planner may then override
some, so `describe_method` lists every difference from the paper for the run's record and reports, in sentences such as
``train.epochs=20 instead of 100 (command line)``. The differences come from:

- a changed network, or other initial weights;
- each setting whose value is not the published one;
- the number of clips in an epoch;
- *departures*: differences that the method itself declares, because no setting can remove them. The *premises* of a
  departure are the settings under which it applies.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Any, NamedTuple

from medvid.formatting import counted
from medvid.settings.evaluation import EvaluateConfig
from medvid.settings.layers import Layers
from medvid.settings.loss_choice import inherit_settings
from medvid.settings.loss_terms import LossTerm, find_terms, format_loss_name
from medvid.settings.origins import DEFAULT, Origin, OriginKind
from medvid.settings.parsing import expand_short_keys, format_value
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, TOP_LEVEL
from medvid_core.config.sections import build_typed_section
from medvid_core.config.settings import COMPONENT_SECTIONS, ClipConfig
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.plugins import registry
from medvid_core.specs import RANDOM, ModelSpec, PublishedMethod, Settings

_SECTIONS = ("model", "preprocess", "clip", "augment", "loss", "optimizer", "schedule", "train")
"""The sections whose settings make up a method."""

_METHOD_TRAIN_FIELDS = (
    *("epochs", "max_steps", "batch_size", "accumulate", "precision", "ema", "patience", "trainable", "calibrate"),
    *("shrink", "partial_classes", "lesion_threshold", "lesion_level", "max_train_cases", "max_clips_per_case"),
    "max_windows",
)
"""The ``train`` settings that change what a network learns or predicts."""

_IGNORED_KEYS = ("model.scan_backend", "model.checkpointing", "augment.preset", "preprocess.joints")
"""Keys that are not compared. The first two affect only time and memory; the others act through compared settings."""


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


def find_method(model: ModelSpec, name: object) -> PublishedMethod:
    """Return the method of this name.

    Raises:
        ConfigError: the model has none of that name.
    """
    methods = {method.name: method for method in model.methods}
    if not methods:
        raise ConfigError(f"The model {model.name} has no published method. Leave train.method out.")
    if str(name) not in methods:
        remedy = did_you_mean(str(name), methods).strip() or f"Choose one of {', '.join(methods)}."
        raise ConfigError(f"The model {model.name} has no method {name!r}. {remedy}")
    return methods[str(name)]


def add_method(layers: Layers, method: PublishedMethod) -> None:
    """Add the settings of a method. The precision is left to the plan, and pseudo-labelling is off by default."""
    settings = {key: value for key, value in expand_short_keys(method.settings).items() if key != "train.precision"}
    layers.add({"train.unlabelled": False, **settings}, Origin(OriginKind.METHOD, (method.name,)))


def describe_method(resolved: ResolvedConfig, length: TrainingLength | None = None) -> dict[str, Any] | None:
    """Return the record of a run's method and of the run's differences from it, or None if it follows no method.

    ``without_origins`` lists the same differences without the origin of each setting, so that runs can be compared.
    The ``length`` is known only once the clips are listed.
    """
    method = resolved.method
    if method is None:
        return None
    # Maps the sentence of each difference to the origin of the setting that causes it; "" if there is no single one.
    origins = dict.fromkeys(_compare_network_and_weights(resolved, method), "")
    origins |= dict(_compare_settings(resolved, method, length))
    if length and length.clips != length.published_clips_per_epoch:
        origins[f"an epoch has {counted(length.clips, 'clip')} instead of {length.published_clips_per_epoch}"] = ""
    run_settings = resolved.settings
    for departure, premises in _get_departures(resolved, method).items():
        is_applicable = all(run_settings.get(key) == value for key, value in premises.items())
        if is_applicable:
            origins[departure] = ""
    differences = [f"{difference} ({origin})" if origin else difference for difference, origin in origins.items()]
    record = {"name": method.name, "source": method.source, "differences": differences}
    if resolved.model.change:
        record["changed_network"] = _get_base_model_name(resolved.model)
    return record | {"without_origins": list(origins)}


def summarise_method(method: Mapping[str, Any]) -> str:
    """Summarise the result of `describe_method` in one line. After training, ``epochs`` has a number for each run."""
    length = f" for {_format_epochs(*method['epochs'])}" if "epochs" in method else ""
    network = f" on a changed {method['changed_network']}" if "changed_network" in method else ""
    differences = counted(len(method["differences"]), "difference")
    return f"the method of {method['source']}{network}{length}, with {differences}"


def build_published_clips(resolved: ResolvedConfig, method: PublishedMethod) -> ClipConfig:
    """Return the clip settings of the paper."""
    return build_typed_section(ClipConfig, "clip", _collect_published(resolved, method).section("clip"))


def _format_epochs(*epochs: float) -> str:
    span = " to ".join(dict.fromkeys(f"{count:g}" for count in (min(epochs), max(epochs))))
    return "1 epoch" if span == "1" else f"{span} epochs"


def _get_base_model_name(model: ModelSpec) -> str:
    """Return the name of the model from which this one is derived, without the prefix of its plugin."""
    return model.base.rpartition("/")[2]


def _get_departures(resolved: ResolvedConfig, method: PublishedMethod) -> Mapping[str, Settings]:
    """Return the method's known departures from the paper, each with the settings under which it applies.

    The keys of loss settings are translated to this run's: the paper's ``loss.gamma`` becomes ``loss.focal.gamma`` if
    the run uses that loss as a term of a sum.
    """
    if not isinstance(method.departures, Mapping):
        return {departure: {} for departure in method.departures}
    published_terms = _find_published_terms(resolved, method)
    run_key_by_published_key = {
        f"{published.section}.{setting}": f"{term.section}.{setting}"
        for term in resolved.loss_terms
        for published in filter(term.is_same_as, published_terms)
        for setting in term.settings
    }
    return {
        departure: {run_key_by_published_key.get(key, key): value for key, value in premises.items()}
        for departure, premises in method.departures.items()
    }


def _find_published_terms(resolved: ResolvedConfig, method: PublishedMethod) -> tuple[LossTerm, ...]:
    return find_terms(registry(), expand_short_keys(method.settings).get("loss.name") or resolved.inherited_loss)


def _compare_network_and_weights(resolved: ResolvedConfig, method: PublishedMethod) -> Iterator[str]:
    """Yield a sentence for a changed network, and for other weights. Another file format is no difference."""
    if resolved.model.change:
        yield f"the network is changed: {resolved.model.name} instead of {_get_base_model_name(resolved.model)}"
    run_weights = resolved.weights
    run_weights_name = run_weights.name if run_weights else getattr(resolved.weights_file, "name", RANDOM)
    if run_weights and not run_weights.source:  # a model file has the name of the weights that it started from
        run_weights_name = "taken from a trained model"
    published_name = method.network.weights or RANDOM
    # Two entries of the model's card with the same settings, training data and size are one set of weights.
    get_content = attrgetter("settings", "trained_on", "megabytes")
    equivalent_names = [
        weights.name
        for weights in resolved.model.card.weights
        if run_weights and get_content(weights) == get_content(run_weights)
    ]
    has_published_weights = run_weights_name == published_name
    has_equivalent_weights = run_weights_name in equivalent_names and published_name in equivalent_names
    if not (has_published_weights or has_equivalent_weights):
        yield f"the initial weights are {run_weights_name} instead of {published_name}"


def _compare_settings(
    resolved: ResolvedConfig, method: PublishedMethod, length: TrainingLength | None
) -> Iterator[tuple[str, str]]:
    """Yield a sentence for each setting that makes the run differ, with the origin of that setting."""
    run_settings = resolved.settings
    if length:
        run_settings["train.batch_size"] = length.batch_size
    published = dict(_list_published_values(resolved, method))
    ignored_keys = _find_optional_file_keys(resolved, method) | _find_inactive_length_keys(resolved, length)
    sampling_modes = {run_settings["clip.sampling"], published["clip.sampling"]}
    both_use_per_case = sampling_modes <= {"random", "equispaced"}  # these take a fixed number of clips per case
    if not both_use_per_case:
        ignored_keys.add("clip.per_case")

    # If the step limit ends the training, report the number of epochs that it amounts to.
    if length and _is_ended_by_step_limit(resolved, length) and length.epochs != published["train.epochs"]:
        yield f"the schedule has {_format_epochs(length.epochs)} instead of {published['train.epochs']}", ""

    for key in published:
        if key in ignored_keys:
            continue
        run_value = format_value(run_settings[key])
        published_value = format_value(published[key])
        if run_value != published_value:
            yield f"{key}={run_value} instead of {published_value}", _format_origin(resolved.origins[key])


def _find_inactive_length_keys(resolved: ResolvedConfig, length: TrainingLength | None) -> set[str]:
    """Return whichever of ``train.epochs`` and ``train.max_steps`` does not end the training, if that is known."""
    if length is None:
        return {"train.epochs"} if _has_step_limit_over_planned_epochs(resolved) else set()
    return {"train.epochs"} if _is_ended_by_step_limit(resolved, length) else {"train.max_steps"}


def _is_ended_by_step_limit(resolved: ResolvedConfig, length: TrainingLength) -> bool:
    return bool(length.epochs < resolved.settings["train.epochs"])


def _find_optional_file_keys(resolved: ResolvedConfig, method: PublishedMethod) -> set[str]:
    """Return the settings for files that the paper uses, and that the user has to supply.

    The method declares the lack of such a file as a departure, with the premise that the setting is None. A run that
    sets it comes closer to the paper, so the setting is not reported as a difference.
    """
    departures = _get_departures(resolved, method)
    return {key for premises in departures.values() for key, value in premises.items() if value is None}


def _has_step_limit_over_planned_epochs(resolved: ResolvedConfig) -> bool:
    """Return whether the plan chose ``train.epochs``, while another source set ``train.max_steps``, which then wins."""
    planned_keys = {key for key, origin in resolved.origins.items() if origin.kind is OriginKind.PLAN}
    has_step_limit = resolved.settings["train.max_steps"] is not None
    return has_step_limit and "train.epochs" in planned_keys and "train.max_steps" not in planned_keys


def _format_origin(origin: Origin) -> str:
    return "plan" if origin.kind is OriginKind.PLAN else str(origin)


def _collect_published(resolved: ResolvedConfig, method: PublishedMethod) -> Layers:
    """Return the paper's settings on top of medvid's plain defaults. The model's recipe plays no part."""
    published = Layers()
    published.add({"preprocess.name": NO_PREPROCESSOR, "evaluate.at": EvaluateConfig.at, **TOP_LEVEL}, DEFAULT)
    published.add({"clip.frames": resolved.model.clip.frames, "clip.size": resolved.model.clip.size}, DEFAULT)
    published.add(expand_short_keys(method.settings), Origin(OriginKind.METHOD, (method.name,)))
    return published


def _list_published_values(resolved: ResolvedConfig, method: PublishedMethod) -> Iterator[tuple[str, Any]]:
    """Yield the typed settings of a method, with defaults. Those of a replaced loss or preprocessor are skipped."""
    published = _collect_published(resolved, method)
    for section in _SECTIONS:
        if section == "loss":
            yield from _list_published_loss(resolved, method, published)
        else:
            yield from _list_published_section(resolved, section, published)
    if resolved.config.train.unlabelled or resolved.config.train.unlabelled_data:
        yield "train.unlabelled", published.get("train.unlabelled")
    metrics = published.get("metrics")
    main_metric = metrics if isinstance(metrics, str) else metrics[0]
    if resolved.config.metrics[0] != main_metric:  # the first metric selects the best checkpoint
        yield "metrics", metrics
    yield "evaluate.at", published.get("evaluate.at")


def _list_published_section(resolved: ResolvedConfig, section: str, published: Layers) -> Iterator[tuple[str, Any]]:
    """Yield the paper's settings of one section. If the run uses another component there, yield only its name."""
    values = published.section(section)
    config = getattr(resolved.config, section)
    if section in COMPONENT_SECTIONS:
        published_name, _origin = values.pop("name", (config.name, ""))
        if published_name != config.name:
            yield f"{section}.name", published_name
            return
        config = config.config
    published_config = build_typed_section(type(config), section, values)
    for field, value in dataclasses.asdict(published_config).items():
        is_relevant = section != "train" or field in _METHOD_TRAIN_FIELDS or field in values
        if is_relevant and f"{section}.{field}" not in _IGNORED_KEYS:
            yield f"{section}.{field}", value


def _list_published_loss(
    resolved: ResolvedConfig, method: PublishedMethod, published: Layers
) -> Iterator[tuple[str, Any]]:
    """Yield the name of a method's loss, and the settings of those of its terms that the run's loss has too."""
    published_terms = _find_published_terms(resolved, method)
    yield "loss.name", format_loss_name(published_terms)
    inherit_settings(published, published_terms, resolved.loss_terms)
    for term in resolved.loss_terms:
        if any(map(term.is_same_as, published_terms)):
            values = {key: value for key, value in published.section(term.section).items() if key != "name"}
            config = build_typed_section(type(term.config), term.section, values)
            yield from ((f"{term.section}.{field}", value) for field, value in dataclasses.asdict(config).items())
