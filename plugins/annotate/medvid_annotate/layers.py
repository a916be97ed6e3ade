"""The classes of one frame, each whole, and the picture that is derived from them."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED

Size = tuple[int, int]
"""Height and width."""


@dataclass(frozen=True, eq=False)
class Layers:
    """The whole mask of each of some classes, and their order in each pixel. A class only covers what lies under it.

    Attributes:
        labels: the classes that it speaks of. One without any pixel is absent; any other class is unknown.
        stack: masks of labels, uint8 [H,W]: first what shows in each pixel, then what lies under that, and so on. A
            class outside ``labels`` is a placeholder, which says where in the order `over` is to put that class.
    """

    labels: frozenset[int]
    stack: tuple[Array, ...]

    @classmethod
    def of(cls, labels: Iterable[int], stack: Iterable[Array]) -> Layers:
        """Return those of at least one mask of labels, the top one first."""
        return cls(frozenset(labels), tuple(pack_stack(stack)))

    @classmethod
    def of_masks(cls, masks: Mapping[int, Array], size: Size) -> Layers:
        """Return those of a bool mask for each label, the top one first."""
        return cls.of(masks, [np.zeros(size, np.uint8), *(mask * np.uint8(label) for label, mask in masks.items())])

    @property
    def picture(self) -> Array:
        """The class that shows in each pixel, uint8 [H,W]."""
        return self.stack[0]

    def find_whole(self, label: int) -> Array:
        """Return all pixels of a class, also the covered ones, bool [H,W]."""
        whole: Array = np.any([layer == label for layer in self.stack], axis=0)
        return whole

    def select(self, labels: Collection[int]) -> Layers:
        """Return only these classes, and the pixels that are to stay unlabelled. There must be no placeholders."""
        if self.labels.issubset(labels):
            return self
        kept = self.labels.intersection(labels)
        return Layers.of(kept, (layer * _find_labels(layer, [*kept, UNLABELLED]) for layer in self.stack))

    def select_in_order(self, labels: Collection[int]) -> Layers:
        """Return only these classes. Where another class covers one of them, it stays as a placeholder."""
        covers_kept = np.zeros(self.picture.shape, bool)
        stack: list[Array] = []
        for layer in reversed(self.stack):
            covers_kept |= _find_labels(layer, labels)
            stack.insert(0, np.where(covers_kept | (layer == UNLABELLED), layer, 0))
        return Layers.of(labels, stack)

    def over(self, lower: Layers) -> Layers:
        """Return these classes on top of others, which also take the places that are held for them."""
        stack = []
        for layer in self.stack:
            is_kept = _find_labels(layer, [*self.labels, UNLABELLED])
            for lower_layer in lower.stack:
                is_kept |= layer == lower_layer
            stack.append(layer * is_kept)
        return Layers.of(self.labels | lower.labels, [*stack, *lower.stack])

    def replace_classes(self, upper: Layers) -> Layers:
        """Return them with some classes replaced or added, on top."""
        return upper.over(self.select(self.labels - upper.labels))

    def reshape_class(self, label: int, whole: Array) -> Layers:
        """Return them with another mask of a class. It keeps its place in the order, and gains pixels on top."""
        return self.erase(label, ~whole).paint(label, whole & ~self.find_whole(label))

    def paint(self, label: int, pixels: Array) -> Layers:
        """Return them with a class on top in some pixels."""
        return Layers.of(self.labels | {label}, [pixels * np.uint8(label), *self.stack])

    def erase(self, label: int, pixels: Array | bool = True) -> Layers:
        """Return them without a class in some pixels, or in all. What it covered there shows again."""
        stack = (np.where((layer == label) & pixels, 0, layer) for layer in self.stack)
        return Layers.of(self.labels | {label}, stack)

    def renumber(self, table: Array) -> Layers:
        """Return them with the label ``table[n]`` for each label n, and without those that become 0."""
        return Layers.of({int(table[label]) for label in self.labels} - {0}, (table[layer] for layer in self.stack))


def list_labels(mask: Array) -> list[int]:
    """Return the values other than 0 in a mask, uint8 [H,W], in rising order."""
    labels: list[int] = np.flatnonzero(np.bincount(mask[mask > 0])).tolist()
    return labels


def _find_labels(layer: Array, labels: Collection[int]) -> Array:
    """Return the pixels that have one of these labels, bool [H,W]."""
    return np.isin(layer, np.fromiter(labels, np.uint8), kind="sort")  # for few labels, far faster than a table


def pack_stack(stack: Iterable[Array]) -> list[Array]:
    """Return a stack in which the classes of each pixel have moved up into its gaps, and each of them occurs once."""
    packed: list[Array] = []
    for layer in stack:
        rest = layer.copy()
        for upper in packed:
            np.copyto(upper, rest, where=upper == 0)
            rest[rest == upper] = 0
        if rest.any() or not packed:
            packed.append(rest)
    return packed
