"""Read YAML as plain data: nothing in it is executed or looked up, and its size is limited.

The loaders of PyYAML and OmegaConf would change names such as ``no``, and PyYAML expands aliases without a limit. Here,
a value becomes a number or a boolean only if that keeps its spelling, because it may be the name of a class:

    text    PyYAML    here
    true    True      True
    no      False     "no"
    010     8         "010"
    1.10    1.1       "1.10"
    1e-3    "1e-3"    0.001    (an exponent with a sign is always a number)

A setting that is declared as a number or a boolean converts such a text later.
"""

import re
from collections.abc import Callable
from typing import Any

import yaml

from medvid_core import limits

_TAG = "tag:yaml.org,2002:"
_EXPONENT = re.compile(r"[-+]?[0-9](\.[0-9]+)?e[-+][0-9]+|[-+]?\.(inf|nan)")  # as programs write numbers
_CHARACTERS_PER_VALUE = 100
"""A long text counts as several values, since aliases multiply its length too."""
MAX_YAML_BYTES = limits.YAML_NODES * _CHARACTERS_PER_VALUE


class _Loader(yaml.SafeLoader):  # type: ignore[misc]
    """A loader that limits the number of values and the nesting depth. It counts aliases without expanding them.

    Attributes:
        literal_texts: the texts that have the explicit tag ``!!str``.
    """

    def __init__(self, text: str | bytes) -> None:
        super().__init__(text)
        self.literal_texts: set[str] = set()
        self._num_values = 0
        self._depth = 0
        self._max_depth = 0
        self._anchor_sizes: dict[str, tuple[int, int]] = {}  # anchor → its number of values and of levels

    def compose_node(self, parent: Any, index: Any) -> Any:
        """Compose a node as PyYAML does, and count its values and levels. An alias counts as much as its anchor."""
        event = self.peek_event()
        if isinstance(event, yaml.AliasEvent):
            if event.anchor in self.anchors and event.anchor not in self._anchor_sizes:
                problem = f"the alias *{event.anchor} contains itself"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
            self._count(*self._anchor_sizes.get(event.anchor, (0, 0)), event)
            return super().compose_node(parent, index)
        num_values_before = self._num_values
        outer_max_depth = self._max_depth
        self._max_depth = self._depth  # to measure the depth of this node alone
        is_scalar = isinstance(event, yaml.ScalarEvent)
        num_levels = 0 if is_scalar else 1
        num_values = 1 + len(event.value) // _CHARACTERS_PER_VALUE if is_scalar else 1
        self._count(num_values, num_levels, event)
        self._depth += num_levels
        node = super().compose_node(parent, index)
        self._depth -= num_levels
        if event.anchor:
            self._anchor_sizes[event.anchor] = (self._num_values - num_values_before, self._max_depth - self._depth)
        self._max_depth = max(outer_max_depth, self._max_depth)
        if is_scalar and event.tag == f"{_TAG}str":
            self.literal_texts.add(event.value)
        return node

    def _count(self, num_values: int, num_levels: int, event: Any) -> None:
        """Count a node or an alias, and raise an error if a limit is exceeded."""
        self._num_values += num_values
        self._max_depth = max(self._max_depth, self._depth + num_levels)
        if self._max_depth > limits.NESTING:
            problem = f"it is nested too deeply: the limit is {limits.NESTING} levels"
        elif self._num_values > limits.YAML_NODES:
            problem = f"it holds too many values: the limit is {limits.YAML_NODES:,}, with aliases expanded"
        else:
            return
        raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)


class _ValueLoader(_Loader):
    """Constructs only strings, numbers, booleans, lists and mappings, and rejects duplicate keys."""

    def compose_sequence_node(self, anchor: str | None) -> Any:
        node = super().compose_sequence_node(anchor)
        for item in node.value:
            if item.tag == f"{_TAG}null" and item.value:  # in a list, null is a name
                item.tag = f"{_TAG}str"
        return node

    def compose_mapping_node(self, anchor: str | None) -> Any:
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key, _ in node.value:
            if key.tag == f"{_TAG}str" and isinstance(key.value, str):
                if key.value in seen:
                    raise yaml.MarkedYAMLError(problem=f"found duplicate key {key.value}", problem_mark=key.start_mark)
                seen.add(key.value)
        return node


def _preserve_spelling(construct: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Wrap a constructor to keep as text what YAML would respell: ``off``, ``False``, ``1.10`` or ``2_1``.

    These may be class names. A boolean or numeric setting converts the text later.
    """

    def construct_or_keep_text(loader: Any, node: Any) -> Any:
        text = loader.construct_scalar(node)
        try:
            value = text if ":" in text else construct(loader, node)
            return value if text == str(value).lower() or _EXPONENT.fullmatch(text) else text
        except ValueError, LookupError:  # thousands of digits, or a tag that does not fit
            return text

    return construct_or_keep_text


# Replace PyYAML's table of constructors, so that every other tag is an error. Dates, "=" and "<<" are read as text.
_SAFE = yaml.SafeLoader.yaml_constructors
_ValueLoader.yaml_constructors = {
    None: _SAFE[None],
    **{_TAG + name: _SAFE[_TAG + name] for name in ("null", "str", "seq", "map")},
    **{_TAG + name: _preserve_spelling(_SAFE[_TAG + name]) for name in ("bool", "int", "float")},
    **{_TAG + name: _SAFE[f"{_TAG}str"] for name in ("timestamp", "value", "merge")},
}
_ValueLoader.add_multi_constructor(  # how OmegaConf writes a path
    f"{_TAG}python/object/apply:pathlib.", lambda loader, _, node: "/".join(map(str, loader.construct_sequence(node)))
)
_ValueLoader.add_implicit_resolver(  # YAML 1.1 takes 1e-3 for text
    f"{_TAG}float", re.compile(r"[-+]?[0-9]+(_[0-9]+)*(\.[0-9_]*)?[eE][-+]?[0-9]+$"), list("-+0123456789")
)


def parse_yaml(text: str | bytes) -> tuple[Any, set[str]]:
    """Return the content of a YAML text, and the strings in it that are tagged ``!!str``.

    Raises:
        yaml.YAMLError: it is not YAML, holds other objects, or is too large.
    """
    loader = _ValueLoader(text)
    try:
        return loader.get_single_data(), loader.literal_texts
    except (ValueError, OverflowError) as error:  # an escape that names no character
        raise yaml.YAMLError(f"found an unknown escape: {error}") from error


def parse_yaml_nodes(text: str | bytes) -> Any:
    """Return the root node of a YAML text, with line numbers, or None if it is empty. See `parse_yaml`."""
    return _Loader(text).get_single_node()
