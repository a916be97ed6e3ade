"""Parse the rules of ``evaluate.map``, which map class names between a model and a data set.

| rule | meaning |
| --- | --- |
| ``cavity:lv`` | rename ``cavity`` to ``lv`` |
| ``mild+moderate:low`` | merge two classes into ``low`` |
| ``atrium:-`` | drop a class |
| ``~lv``, ``cavity:~lv`` | mark a class that model and data define differently |
| ``lvidd@mm`` | state the unit of a number |
| ``data/mask/cavity:lv`` | rename only in the data, and only in their output ``mask`` |

Model and data are the two "sides". A rule holds wherever its names occur, unless it begins with ``model/`` or
``data/``, with an output's name and ``/``, or with both. All rules refer to the original names: they do not chain.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from medvid.measuring.names import term_key
from medvid.settings.parsing import quote_setting
from medvid_core.errors import ConfigError, did_you_mean, join_truncated
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

MODEL = "model"
DATA = "data"
DROP = "-"

_Scope = Sequence[tuple[str, OutputSpec]]
"""The outputs in which the names of a rule are looked up, each with its side."""


def list_members(output: OutputSpec) -> tuple[str, ...]:
    """Return the classes, numbers or points of an output; of masks, without the background."""
    task = task_of(output)
    return task.classes(output) if task.belongs_to == "pixel" else output.classes


class Occurrence(NamedTuple):
    """A name that a rule applies to, with its side (`MODEL` or `DATA`) and the name of its output."""

    side: str
    output: str
    name: str


@dataclass(frozen=True)
class Rule:
    """One rule of ``evaluate.map``.

    Attributes:
        text: the rule as the user wrote it.
        sources: everything that it applies to.
        target: the new name; `DROP`; or empty if the name stays.
        is_approximate: whether it is marked with ``~``, which means that the two sides define the class differently.
        unit: the unit of a number; empty in all other rules.
    """

    text: str
    sources: frozenset[Occurrence]
    target: str = ""
    is_approximate: bool = False
    unit: str = ""


class Rules:
    """The user's rules for the outputs of `MODEL` and `DATA`.

    Raises:
        ConfigError: a rule cannot be read, names something unknown or splits a class; or a class has two rules.
    """

    def __init__(self, texts: Sequence[str], sides: Mapping[str, Sequence[OutputSpec]]) -> None:
        self.all = [_parse_rule(text, sides) for text in texts]
        # The key is (side, output, name, whether the rule states a unit): a name may have one rule of each sort.
        self._rule_by_source: dict[tuple[str, str, str, bool], Rule] = {}
        for rule in self.all:
            for side, output, name in sorted(rule.sources):
                first = self._rule_by_source.setdefault((side, output, name, bool(rule.unit)), rule)
                if first is not rule:
                    raise create_rule_error(
                        rule.text, f"the {side}'s {name} already has the rule {first.text}. Keep one of them."
                    )

    def find_rule(self, side: str, output: OutputSpec, name: str, unit: bool = False) -> Rule:
        """Return the rule for a name, or for its unit; without one, a rule that changes nothing."""
        return self._rule_by_source.get((side, output.name, name, unit), Rule("", frozenset()))

    def format_with_rule(self, text: str) -> str:
        """Return the ``evaluate.map`` setting with these rules and one more, for advice in error messages."""
        return quote_setting("evaluate.map", [*(rule.text for rule in self.all), text])


def create_rule_error(text: str, reason: str) -> ConfigError:
    """Return the error for a rule."""
    return ConfigError(f"evaluate.map, rule {text}: {reason}")


def _parse_rule(text: str, sides: Mapping[str, Sequence[OutputSpec]]) -> Rule:
    all_outputs = [(side, output) for side, outputs in sides.items() for output in outputs]
    scope, body = _parse_prefixes(text.strip().removeprefix("~"), all_outputs)
    if "@" in body and ":" not in body:
        return _parse_unit_rule(text, body, scope)
    sources = body
    target = ""
    if ":" in body:
        sources, _, target = (token.strip() for token in body.rpartition(":"))
    is_approximate = any(token.startswith("~") for token in (text.strip(), sources, target))
    sources = sources.removeprefix("~")
    target = target.removeprefix("~")
    if not sources or not (target or is_approximate):
        raise create_rule_error(
            text, "write a:b to rename, a+b:c to merge, a:- to drop, or ~a for what is defined differently."
        )
    splits_class = "+" in target.rstrip("+") and not _find_occurrences(target, all_outputs)  # "2+" is one grade
    if splits_class:
        reversed_rule = quote_setting("evaluate.map", [f"{target}:{sources}"])
        raise create_rule_error(text, f"one class cannot become two. Merge the two instead: {reversed_rule}")
    return Rule(text, _parse_sources(sources, scope, text), target, is_approximate)


def _parse_prefixes(text: str, scope: _Scope) -> tuple[_Scope, str]:
    """Narrow the scope by the optional prefixes ``SIDE/`` and ``OUTPUT/``, and return it with the remaining text."""
    prefix, _, rest = text.partition("/")
    if rest and (of_side := [(side, output) for side, output in scope if side == prefix]):
        scope = of_side
        text = rest
    prefix, _, rest = text.partition("/")
    if rest and (of_output := [(side, output) for side, output in scope if output.name == prefix]):
        scope = of_output
        text = rest
    return scope, text


def _parse_unit_rule(text: str, body: str, scope: _Scope) -> Rule:
    """Parse a rule whose ``body``, the text after its prefixes, is ``name@unit``."""
    name, _, unit = body.rpartition("@")
    numeric_scope = [(side, output) for side, output in scope if task_of(output).numeric]
    if not unit.strip() or not numeric_scope:
        raise create_rule_error(text, "@ stands between a number and its unit, as in data/lvidd@mm.")
    return Rule(text, _parse_sources(name, numeric_scope, text), unit=unit.strip())


def _parse_sources(names: str, scope: _Scope, text: str) -> frozenset[Occurrence]:
    """Find the names in ``a+b``. The longest known name counts, so that ``1++2+`` gives the grades 1+ and 2+."""
    tokens = names.split("+")
    sources: set[Occurrence] = set()
    while tokens:
        for num_tokens in range(len(tokens), 0, -1):
            if occurrences := _find_occurrences("+".join(tokens[:num_tokens]).strip(), scope):
                break
        else:
            known_names = list(
                dict.fromkeys(name for _, output in scope for name in (output.name, *list_members(output)))
            )
            name = tokens[0].strip()
            raise create_rule_error(
                text,
                f"{name!r} is unknown.{did_you_mean(name, known_names)} Known here: {join_truncated(known_names, 40)}.",
            )
        sources |= occurrences
        tokens = tokens[num_tokens:]
    return frozenset(sources)


def _find_occurrences(name: str, scope: _Scope) -> set[Occurrence]:
    """Return where a name occurs: as it is spelt or, in outputs that lack it, as a synonym."""
    occurrences = set()
    for side, output in scope:
        names = (output.name, *list_members(output))
        matching_names = [name] if name in names else [other for other in names if term_key(other) == term_key(name)]
        occurrences |= {Occurrence(side, output.name, other) for other in matching_names}
    return occurrences
