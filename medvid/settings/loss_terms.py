"""A loss as a weighted sum of terms: its syntax, and the settings and outputs of each term.

``loss=[dice,0.5*focal]`` is stored as the name ``dice + 0.5*focal``. So whatever compares the names of two losses also
compares their terms and weights. Each term has a *label*, and its settings are stored in a *section*:

    loss                   labels              key of the setting ``gamma``
    focal                  focal               loss.gamma
    [dice,0.5*focal]       dice, focal         loss.focal.gamma
    [focal,0.5*focal]      focal, focal-2      loss.focal.gamma and loss.focal-2.gamma
"""

import dataclasses
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Real
from typing import Any

from medvid_core import remedies
from medvid_core.config.sections import build_section
from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError
from medvid_core.plugins import Registry, normalise_name
from medvid_core.specs import Card, LossSpec, OutputSpec, Settings, resolve
from medvid_core.tasks import task_of

_PLUS = " + "

_HOW_TO_WRITE = "Write \"loss=[dice,0.5*focal]\", or in Python ['dice', ('focal', 0.5)]."

_RESERVED_LABELS = ("name", "loss", "kind", "step", "epoch", "lr", "seconds")
"""Labels that a term cannot have, because they have another meaning in the loss settings or in the log."""


@dataclass(frozen=True)
class LossTerm:
    """One term of a loss. A loss that is not a sum has a single term.

    Attributes:
        name: its name in the registry.
        weight: its factor in the sum.
        label: its name in the settings and in the log. A second term of one kind is numbered, as in ``focal-2``.
        spec: the registered loss.
        section: the prefix of its settings' keys: ``loss.LABEL`` in a sum, and otherwise ``loss``.
        config: its typed settings, once they are known.
    """

    name: str
    weight: float
    label: str
    spec: LossSpec
    section: str
    config: Any = None

    @property
    def settings(self) -> list[str]:
        """The names of its settings, such as ``gamma``."""
        return [field.name for field in dataclasses.fields(resolve(self.spec.config))]

    def is_same_as(self, other: LossTerm) -> bool:
        """Return whether a term of another loss is the same as this one, regardless of weight and settings."""
        return self.label == other.label and self.name == other.name

    def select_outputs(self, outputs: Sequence[OutputSpec]) -> tuple[OutputSpec, ...]:
        """Return the outputs that the term reads: those of its tasks."""
        return tuple(output for output in outputs if output.task in self.spec.tasks)


@dataclass(frozen=True)
class LossSumConfig:
    """The configuration of a sum of losses. Each term holds its own settings."""

    terms: tuple[LossTerm, ...]

    def to_dict(self) -> dict[str, Any]:
        """Return the settings of each term that has any, by its label."""
        settings = {term.label: dataclasses.asdict(term.config) for term in self.terms}
        return {label: values for label, values in settings.items() if values}


def pair_with_weights(loss: Any) -> list[tuple[Any, Any]]:
    """Pair each term with its weight, unchecked: ``["dice", ("focal", 0.5)]`` → ``[("dice", 1.0), ("focal", 0.5)]``."""
    terms = loss if isinstance(loss, list | tuple) and not _is_pair(loss) else [loss]
    return [tuple(term) if _is_pair(term) else (term, 1.0) for term in terms]


def _is_pair(value: Any) -> bool:
    return isinstance(value, list | tuple) and len(value) == 2 and isinstance(value[1], Real)


def parse_loss(loss: Any) -> list[tuple[str, float]]:
    """Return the name and the weight of each term, given ``"dice"``, ``"dice + 0.5*focal"`` or a list of terms.

    Raises:
        ConfigError: there is no term, a term is no name, or a weight is not a number of at least 0.
    """
    terms = []
    for text, weight in pair_with_weights(loss):
        if not isinstance(text, str):
            raise ConfigError(f"{text!r} is not a term of a loss. {_HOW_TO_WRITE}")
        for term in text.split(_PLUS):
            factor, has_factor, name = term.rpartition("*")
            name = name.strip()
            term_weight = _read_weight(weight, name)
            if has_factor:
                term_weight *= _read_weight(factor, name)
            terms.append((name, term_weight))
    if not terms:
        raise ConfigError(f"The loss has no term. {_HOW_TO_WRITE}")
    return terms


def _read_weight(value: Any, name: str) -> float:
    try:
        weight = float(value)
    except ValueError:
        weight = math.nan
    if not 0 <= weight < math.inf:
        raise ConfigError(
            f"The weight {value!r} of the loss term {name!r} is not a number of at least 0. {_HOW_TO_WRITE}"
        )
    return weight


def format_loss(terms: Sequence[tuple[str, float]]) -> str:
    """Return the name under which a loss with these terms and weights is stored."""
    return _PLUS.join(name if weight == 1 else f"{str(weight).removesuffix('.0')}*{name}" for name, weight in terms)


def list_term_names(loss: Any) -> list[str]:
    """Return the names of the terms of a loss; none if it is not set."""
    return [name for name, _ in parse_loss(loss)] if loss else []


def find_terms(registry: Registry, loss: Any) -> tuple[LossTerm, ...]:
    """Return the terms of a loss, without their settings.

    Raises:
        PluginError: no plugin offers one of them. ConfigError: as `parse_loss`.
    """
    weighted_names = parse_loss(loss)
    is_single = len(weighted_names) == 1 and weighted_names[0][1] == 1  # one term, with a weight of 1
    used_labels = set(_RESERVED_LABELS)
    terms = []
    for name, weight in weighted_names:
        looks_like_sum = "+" in name or "," in name
        if looks_like_sum and normalise_name(name) not in registry.names("loss"):
            raise ConfigError(f"No loss is called {name!r}. A sum of losses is a list. {_HOW_TO_WRITE}")
        spec = registry.get(LossSpec, name)
        label = _choose_label(spec, used_labels)
        used_labels.add(label)
        section = "loss" if is_single else f"loss.{label}"
        terms.append(LossTerm(registry.name_of("loss", spec), weight, label, spec, section))
    return tuple(terms)


def _choose_label(spec: LossSpec, used_labels: set[str]) -> str:
    """Return the first unused label for a term: ``focal``, then ``focal-2``, ``focal-3`` and so on."""
    base_label = normalise_name(spec.name).replace(".", "-")
    numbered_labels = (f"{base_label}-{number}" for number in itertools.count(2))
    return next(label for label in itertools.chain([base_label], numbered_labels) if label not in used_labels)


def is_sum(terms: Sequence[LossTerm]) -> bool:
    """Return whether a loss has several terms, or a weight other than 1."""
    return terms[0].section != "loss"


def select_active_terms(terms: Sequence[LossTerm]) -> list[LossTerm]:
    """Return the terms that are computed: those whose weight is not 0."""
    return [term for term in terms if term.weight]


def format_loss_name(terms: Sequence[LossTerm]) -> str:
    """Return the value of ``loss.name`` for these terms."""
    return format_loss([(term.name, term.weight) for term in terms])


def combine_terms(terms: Sequence[LossTerm]) -> tuple[LossSpec, Any]:
    """Return the spec and the configuration from which the loss of these terms is built."""
    if not is_sum(terms):
        return terms[0].spec, terms[0].config
    active_specs = [term.spec for term in select_active_terms(terms)]
    spec = LossSpec(
        name=format_loss_name(terms),
        tasks=tuple(dict.fromkeys(task for term in terms for task in term.spec.tasks)),
        build="medvid.own.loss_sum:build_loss_sum",
        streams=tuple(dict.fromkeys(stream for spec in active_specs for stream in spec.streams)),
        unlabelled=any(spec.unlabelled for spec in active_specs),
        capturable=all(spec.capturable for spec in active_specs),
        card=Card(summary="A weighted sum of losses."),
    )
    return spec, LossSumConfig(tuple(terms))


def find_terms_with_setting(key: str, terms: Sequence[LossTerm]) -> list[tuple[LossTerm, str]]:
    """Return the terms to which ``loss.LABEL.SETTING`` or ``loss.SETTING`` may refer, each with that setting."""
    label, _, setting = key.removeprefix("loss.").rpartition(".")
    matching_terms = [term for term in terms if not label or term.label == normalise_name(label)]
    return [(term, setting) for term in matching_terms if setting in term.settings]


def qualify_key(key: str, terms: Sequence[LossTerm]) -> str:
    """Return the stored key of a loss setting: in a sum, ``loss.gamma`` → ``loss.focal.gamma``. Unknown keys stay.

    Raises:
        ConfigError: several terms have it, and the key names none of them.
    """
    keys = [f"{term.section}.{setting}" for term, setting in find_terms_with_setting(key, terms)]
    if len(keys) > 1:
        raise ConfigError(f"Several terms of the loss have the setting {key}. Set {' or '.join(keys)}.")
    return keys[0] if keys else key


def configure_terms(terms: Sequence[LossTerm], settings: Settings) -> tuple[LossTerm, ...]:
    """Return the terms with settings such as ``{"focal.gamma": 2}`` applied. All others keep their defaults.

    Raises:
        ConfigError: a setting is unknown or ambiguous, or has the wrong type.
    """
    values: dict[str, dict[str, Any]] = {term.section: {} for term in terms}
    for key, value in flatten(settings, "loss.").items():
        section, _, setting = qualify_key(key, terms).rpartition(".")
        if section not in values:
            known_keys = [f"{term.section}.{field}" for term in terms for field in term.settings]
            raise ConfigError(f"Unknown setting {key}. {remedies.advise_on_key(key, value, known_keys)}")
        values[section][setting] = value
    configs = (build_section(term.spec.config, term.section, values[term.section]) for term in terms)
    return tuple(dataclasses.replace(term, config=config) for term, config in zip(terms, configs, strict=True))


def require_matching_outputs(terms: Sequence[LossTerm], outputs: Sequence[OutputSpec]) -> None:
    """Check that every term of a sum reads an output, and that every output is trained by a term.

    Raises:
        ConfigError: one does not. The message names the term to add or to remove.
    """
    trained_names = {output.name for term in select_active_terms(terms) for output in term.select_outputs(outputs)}
    untrained = [output for output in outputs if output.name not in trained_names]
    missing_losses = " and ".join(dict.fromkeys(task_of(output).loss for output in untrained))
    if unused_terms := [term for term in terms if not term.select_outputs(outputs)]:
        tasks = ", ".join(dict.fromkeys(output.task for output in outputs))
        addition = f", and add {missing_losses}" if missing_losses else ""
        first_unused = unused_terms[0]
        unused_names = " and ".join(term.name for term in unused_terms)
        raise ConfigError(
            f"The loss term {first_unused.name!r} reads no output: it is for {', '.join(first_unused.spec.tasks)}, "
            f"but the data are labelled for {tasks}. Remove {unused_names} from the loss{addition}."
        )
    if untrained:
        trained_list = ",".join(output.name for output in outputs if output.name in trained_names)
        alternative = f', or predict only the rest with "outputs=[{trained_list}]"' if trained_list else ""
        raise ConfigError(
            f"No term of the loss {format_loss_name(terms)!r} trains the output {untrained[0].name!r} "
            f"({untrained[0].task}). Add {missing_losses} to the list of terms{alternative}."
        )
