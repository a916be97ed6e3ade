"""Parse the rules of ``evaluate.map``, which map class names between a model and a data set.

``a:b`` renames, ``a+b:c`` merges, ``a:-`` drops; ``~a`` and ``a:~b`` mark what is defined differently on the two sides;
``a@mm`` gives the unit of a number. A rule holds wherever its names occur, unless it begins with ``model/`` or
``data/``, with an output's name and ``/``, or with both. All rules refer to the original names: they do not chain.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from medvid.measuring.names import term_key
from medvid.settings.parsing import quote_setting
from medvid_core.errors import ConfigError, did_you_mean, join_truncated
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

MODEL = "model"
DATA = "data"
DROP = "-"


def list_members(output: OutputSpec) -> tuple[str, ...]:
    """Return the classes, numbers or points of an output; of masks, without the background."""
    task = task_of(output)
    return task.classes(output) if task.belongs_to == "pixel" else output.classes


@dataclass(frozen=True)
class Rule:
    """One rule of ``evaluate.map``.

    Attributes:
        text: the rule as the user wrote it.
        sources: the (side, output, name) of everything that it applies to. A side is `MODEL` or `DATA`.
        target: the new name; `DROP`; or empty if the name stays.
        is_approximate: whether it is marked with ``~``, which means that the two sides define the class differently.
        unit: the unit of a number; empty in all other rules.
    """

    text: str
    sources: frozenset[tuple[str, str, str]]
    target: str = ""
    is_approximate: bool = False
    unit: str = ""


class Rules:
    """The user's rules for the outputs of `MODEL` and `DATA`.

    Raises:
        ConfigError: a rule cannot be read, names something unknown or splits a class; or a class has two rules.
    """

    def __init__(self, texts: Sequence[str], sides: Mapping[str, Sequence[OutputSpec]]) -> None:
        self.all = [_parse(text, sides) for text in texts]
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


def _parse(text: str, sides: Mapping[str, Sequence[OutputSpec]]) -> Rule:
    all_outputs = [(side, output) for side, outputs in sides.items() for output in outputs]
    scope = all_outputs
    rest = text.strip().removeprefix("~")
    for level in range(2):  # an optional prefix for the side, then one for the output
        head, _, tail = rest.partition("/")
        within = [(side, output) for side, output in scope if (side, output.name)[level] == head]
        if tail and within:
            scope = within
            rest = tail
    if "@" in rest and ":" not in rest:
        name, _, unit = rest.rpartition("@")
        numbers = [(side, output) for side, output in scope if task_of(output).numeric]
        if not unit.strip() or not numbers:
            raise create_rule_error(text, "@ stands between a number and its unit, as in data/lvidd@mm.")
        return Rule(text, _parse_sources(name, numbers, text), unit=unit.strip())
    left = rest
    right = ""
    if ":" in rest:
        left, _, right = (token.strip() for token in rest.rpartition(":"))
    is_approximate = any(token.startswith("~") for token in (text.strip(), left, right))
    left = left.removeprefix("~")
    right = right.removeprefix("~")
    if not left or not (right or is_approximate):
        raise create_rule_error(
            text, "write a:b to rename, a+b:c to merge, a:- to drop, or ~a for what is defined differently."
        )
    if "+" in right.rstrip("+") and not _find_occurrences(right, all_outputs):
        merged = quote_setting("evaluate.map", [f"{right}:{left}"])
        raise create_rule_error(text, f"one class cannot become two. Merge the two instead: {merged}")
    return Rule(text, _parse_sources(left, scope, text), right, is_approximate)


def _parse_sources(left: str, scope: Sequence[tuple[str, OutputSpec]], text: str) -> frozenset[tuple[str, str, str]]:
    """Find the names in ``a+b``; the longest known one counts, as grades such as ``2+`` hold a plus themselves."""
    tokens = left.split("+")
    sources: set[tuple[str, str, str]] = set()
    while tokens:
        for count in range(len(tokens), 0, -1):
            if occurrences := _find_occurrences("+".join(tokens[:count]).strip(), scope):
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
        tokens = tokens[count:]
    return frozenset(sources)


def _find_occurrences(name: str, scope: Sequence[tuple[str, OutputSpec]]) -> set[tuple[str, str, str]]:
    """Return where a name occurs: as it is spelt or, in outputs that lack it, under an alias."""
    occurrences = set()
    for side, output in scope:
        names = (output.name, *list_members(output))
        matching_names = [name] if name in names else [other for other in names if term_key(other) == term_key(name)]
        occurrences |= {(side, output.name, other) for other in matching_names}
    return occurrences
