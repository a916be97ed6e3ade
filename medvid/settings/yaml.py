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
from typing import Any, NamedTuple

import yaml

from medvid_core import limits

_TAG = "tag:yaml.org,2002:"
_EXPONENT = re.compile(r"[-+]?[0-9](\.[0-9]+)?e[-+][0-9]+|[-+]?\.(inf|nan)")  # as programs write: 1e-03, 2.5e+8, -.inf
_CHARACTERS_PER_VALUE = 100
"""A long text counts as several values, since aliases multiply its length too."""
MAX_YAML_BYTES = limits.YAML_NODES * _CHARACTERS_PER_VALUE


class _Size(NamedTuple):
    """The size of a YAML node with its aliases expanded. ``[a, [b, c]]`` has 5 values, lists included, and 2 levels."""

    num_values: int
    num_levels: int


class _Loader(yaml.SafeLoader):  # type: ignore[misc]
    """A loader that limits the number of values and the nesting depth. It counts aliases without expanding them.

    Attributes:
        literal_texts: the texts that have the explicit tag ``!!str``.
    """

    def __init__(self, text: str | bytes) -> None:
        super().__init__(text)
        self.literal_texts: set[str] = set()
        self._num_values = 0
        # For each list or mapping that is being read, outermost first: the levels of its deepest item so far.
        self._open_collections: list[int] = []
        self._anchor_sizes: dict[str, _Size] = {}

    def compose_node(self, parent: Any, index: Any) -> Any:
        """Compose a node as PyYAML does, and count its values and levels. An alias counts as much as its anchor."""
        event = self.peek_event()
        num_values_before = self._num_values
        if isinstance(event, yaml.AliasEvent):
            self._count(self._get_alias_size(event), event)
            return super().compose_node(parent, index)
        if isinstance(event, yaml.ScalarEvent):
            self._count(_Size(num_values=1 + len(event.value) // _CHARACTERS_PER_VALUE, num_levels=0), event)
            node = super().compose_node(parent, index)
            num_levels = 0
            if event.tag == f"{_TAG}str":
                self.literal_texts.add(event.value)
        else:
            self._count(_Size(num_values=1, num_levels=1), event)
            self._open_collections.append(0)
            node = super().compose_node(parent, index)  # calls this method for each item
            num_levels = 1 + self._open_collections.pop()
            self._record_item_levels(num_levels)
        if event.anchor:
            self._anchor_sizes[event.anchor] = _Size(self._num_values - num_values_before, num_levels)
        return node

    def _get_alias_size(self, event: Any) -> _Size:
        """Return the size of the node that an alias refers to."""
        if event.anchor in self._anchor_sizes:
            return self._anchor_sizes[event.anchor]
        if event.anchor in self.anchors:  # the anchored node has begun, but not ended
            problem = f"the alias *{event.anchor} contains itself"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
        return _Size(num_values=0, num_levels=0)  # PyYAML reports the undefined alias

    def _count(self, size: _Size, event: Any) -> None:
        """Count a node or an alias, and raise an error if a limit is exceeded."""
        self._num_values += size.num_values
        self._record_item_levels(size.num_levels)
        if len(self._open_collections) + size.num_levels > limits.NESTING:
            problem = f"it is nested too deeply: the limit is {limits.NESTING} levels"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
        if self._num_values > limits.YAML_NODES:
            problem = f"it holds too many values: the limit is {limits.YAML_NODES:,}, with aliases expanded"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)

    def _record_item_levels(self, num_levels: int) -> None:
        """Note that the innermost open collection has an item with this many levels."""
        if self._open_collections:
            self._open_collections[-1] = max(self._open_collections[-1], num_levels)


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
        if ":" in text:  # YAML 1.1 reads 1:30 as the number 90
            return text
        try:
            value = construct(loader, node)
            keeps_spelling = text == str(value).lower()
        except ValueError, LookupError:  # thousands of digits, or a tag that does not fit
            return text
        return value if keeps_spelling or _EXPONENT.fullmatch(text) else text

    return construct_or_keep_text


def _construct_path(loader: Any, class_name: str, node: Any) -> str:
    """Read a path as OmegaConf writes it: ``!!python/object/apply:pathlib.PosixPath [data, a]`` is ``data/a``."""
    return "/".join(map(str, loader.construct_sequence(node)))


# Replace PyYAML's table of constructors, so that every other tag is an error. Dates, "=" and "<<" are read as text.
_SAFE = yaml.SafeLoader.yaml_constructors
_ValueLoader.yaml_constructors = {
    None: _SAFE[None],  # raises the error for an unknown tag
    **{_TAG + name: _SAFE[_TAG + name] for name in ("null", "str", "seq", "map")},
    **{_TAG + name: _preserve_spelling(_SAFE[_TAG + name]) for name in ("bool", "int", "float")},
    **{_TAG + name: _SAFE[f"{_TAG}str"] for name in ("timestamp", "value", "merge")},
}
_ValueLoader.add_multi_constructor(f"{_TAG}python/object/apply:pathlib.", _construct_path)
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
