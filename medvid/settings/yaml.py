"""Read YAML as plain data: nothing in it is executed or looked up, and its size is limited.

The loaders of PyYAML and OmegaConf would change names such as ``no``, and PyYAML expands aliases without a limit.
"""

import re
from collections.abc import Callable
from typing import Any

import yaml

from medvid_core import limits

_TAG = "tag:yaml.org,2002:"
_EXPONENT = re.compile(r"[-+]?[0-9](\.[0-9]+)?e[-+][0-9]+|[-+]?\.(inf|nan)")  # as programs write numbers
_CHARACTERS_A_VALUE = 100
"""A long text counts as several values, since aliases multiply its length too."""
MOST_BYTES = limits.YAML_NODES * _CHARACTERS_A_VALUE


class _Loader(yaml.SafeLoader):  # type: ignore[misc]
    """Stops at the first value past a limit, and expands no alias to find out.

    Attributes:
        marked: the texts that have the explicit tag ``!!str``.
    """

    def __init__(self, text: str | bytes) -> None:
        super().__init__(text)
        self.marked: set[str] = set()
        self._values = self._level = self._deepest = 0
        self._anchored: dict[str, tuple[int, int]] = {}  # anchor → its values and levels

    def compose_node(self, parent: Any, index: Any) -> Any:
        event = self.peek_event()
        if isinstance(event, yaml.AliasEvent):
            if event.anchor in self.anchors and event.anchor not in self._anchored:
                problem = f"the alias *{event.anchor} contains itself"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
            self._count(*self._anchored.get(event.anchor, (0, 0)), event)
            return super().compose_node(parent, index)
        before, deepest, self._deepest = self._values, self._deepest, self._level
        levels = int(not isinstance(event, yaml.ScalarEvent))
        self._count(1 if levels else 1 + len(event.value) // _CHARACTERS_A_VALUE, levels, event)
        self._level += levels
        node = super().compose_node(parent, index)
        self._level -= levels
        if event.anchor:
            self._anchored[event.anchor] = self._values - before, self._deepest - self._level
        self._deepest = max(deepest, self._deepest)
        if not levels and event.tag == f"{_TAG}str":
            self.marked.add(event.value)
        return node

    def _count(self, values: int, levels: int, event: Any) -> None:
        self._values += values
        self._deepest = max(self._deepest, self._level + levels)
        if self._deepest > limits.NESTING:
            problem = f"it is nested too deeply: the limit is {limits.NESTING} levels"
        elif self._values > limits.YAML_NODES:
            problem = f"it holds too many values: the limit is {limits.YAML_NODES:,}, with aliases expanded"
        else:
            return
        raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)


class _ValueLoader(_Loader):
    """Makes texts, numbers, truth values, lists and mappings, and refuses a key that is given twice."""

    def compose_sequence_node(self, anchor: str | None) -> Any:
        node = super().compose_sequence_node(anchor)
        for item in node.value:
            if item.tag == f"{_TAG}null" and item.value:  # in a list, null is a name
                item.tag = f"{_TAG}str"
        return node

    def compose_mapping_node(self, anchor: str | None) -> Any:
        node, seen = super().compose_mapping_node(anchor), set()
        for key, _ in node.value:
            if key.tag == f"{_TAG}str" and isinstance(key.value, str):
                if key.value in seen:
                    raise yaml.MarkedYAMLError(problem=f"found duplicate key {key.value}", problem_mark=key.start_mark)
                seen.add(key.value)
        return node


def _as_typed(construct: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Keep as text what YAML would change: ``off`` and ``False`` to false, ``1.10`` to 1.1, ``2_1`` to 21.

    They may be the names of classes. A setting that is a truth value or a number converts the text.
    """

    def typed(loader: Any, node: Any) -> Any:
        text = loader.construct_scalar(node)
        try:
            value = text if ":" in text else construct(loader, node)
            return value if text == str(value).lower() or _EXPONENT.fullmatch(text) else text
        except ValueError, LookupError:  # thousands of digits, or a tag that does not fit
            return text

    return typed


_SAFE = yaml.SafeLoader.yaml_constructors
_ValueLoader.yaml_constructors = {
    None: _SAFE[None],
    **{_TAG + name: _SAFE[_TAG + name] for name in ("null", "str", "seq", "map")},
    **{_TAG + name: _as_typed(_SAFE[_TAG + name]) for name in ("bool", "int", "float")},
    **{_TAG + name: _SAFE[f"{_TAG}str"] for name in ("timestamp", "value", "merge")},
}
_ValueLoader.add_multi_constructor(  # how OmegaConf writes a path
    f"{_TAG}python/object/apply:pathlib.", lambda loader, _, node: "/".join(map(str, loader.construct_sequence(node)))
)
_ValueLoader.add_implicit_resolver(  # YAML 1.1 takes 1e-3 for text
    f"{_TAG}float", re.compile(r"[-+]?[0-9]+(_[0-9]+)*(\.[0-9_]*)?[eE][-+]?[0-9]+$"), list("-+0123456789")
)


def parse_yaml(text: str | bytes) -> tuple[Any, set[str]]:
    """Return what a YAML text holds, and those of its texts that are marked with ``!!str``.

    Raises:
        yaml.YAMLError: it is not YAML, holds other objects, or is too large.
    """
    loader = _ValueLoader(text)
    try:
        return loader.get_single_data(), loader.marked
    except (ValueError, OverflowError) as error:  # an escape that names no character
        raise yaml.YAMLError(f"found an unknown escape: {error}") from error


def parse_yaml_nodes(text: str | bytes) -> Any:
    """Return the root node of a YAML text, whose nodes know their lines; None if it is empty. See `parse_yaml`."""
    return _Loader(text).get_single_node()
