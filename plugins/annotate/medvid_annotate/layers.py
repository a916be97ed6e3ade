"""Overlapping class masks of one frame, stored as a stack of label maps like the layers of an image editor.

A single label map loses the pixels of a class that another class covers. The stack keeps them, so they reappear when
the upper class is erased. For a row of five pixels in which class 2 is painted over class 1::

    stack[0]   0 1 2 2 0    the visible label map
    stack[1]   0 0 1 0 0    what lies below it

In each pixel, the classes are packed to the top, so without overlaps the stack has one map.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED

Size = tuple[int, int]
"""Height and width."""


@dataclass(frozen=True, eq=False)
class ClassLayers:
    """The full mask of each class, and the classes' order in each pixel. A class hides, but never erases, another.

    Attributes:
        labels: the annotated classes. One of them without any pixel is absent; any other class is unknown.
        stack: label maps, uint8 [H,W], from top to bottom: first the visible class of each pixel, then the hidden ones.
            A class outside ``labels`` is a placeholder for the depth at which `ClassLayers.merge_over` inserts that
            class.
    """

    labels: frozenset[int]
    stack: tuple[Array, ...]

    @classmethod
    def from_stack(cls, labels: Iterable[int], stack: Iterable[Array]) -> ClassLayers:
        """Build layers from at least one label map, the top one first."""
        return cls(frozenset(labels), tuple(pack_stack(stack)))

    @classmethod
    def from_masks(cls, masks: Mapping[int, Array], size: Size) -> ClassLayers:
        """Build layers from a boolean mask for each label, the top one first."""
        return cls.from_stack(
            masks, [np.zeros(size, np.uint8), *(mask * np.uint8(label) for label, mask in masks.items())]
        )

    @property
    def label_map(self) -> Array:
        """The visible class of each pixel, uint8 [H,W]."""
        return self.stack[0]

    def find_full_mask(self, label: int) -> Array:
        """Return all pixels of a class, also the covered ones, bool [H,W]."""
        full_mask: Array = np.any([layer == label for layer in self.stack], axis=0)
        return full_mask

    def select(self, labels: Collection[int]) -> ClassLayers:
        """Return only these classes, and the pixels that are to stay unlabelled. There must be no placeholders."""
        if self.labels.issubset(labels):
            return self
        selected_labels = self.labels.intersection(labels)
        return ClassLayers.from_stack(
            selected_labels, (layer * _find_labels(layer, [*selected_labels, UNLABELLED]) for layer in self.stack)
        )

    def select_in_order(self, labels: Collection[int]) -> ClassLayers:
        """Return only these classes. Where another class covers one of them, it stays as a placeholder."""
        covers_selected = np.zeros(self.label_map.shape, bool)
        stack: list[Array] = []
        for layer in reversed(self.stack):
            covers_selected |= _find_labels(layer, labels)
            stack.insert(0, np.where(covers_selected | (layer == UNLABELLED), layer, 0))
        return ClassLayers.from_stack(labels, stack)

    def merge_over(self, lower: ClassLayers) -> ClassLayers:
        """Return these layers on top of ``lower``, whose classes also fill the placeholders."""
        stack = []
        # A placeholder is kept only in the pixels where `lower` really has that class.
        for layer in self.stack:
            is_kept = _find_labels(layer, [*self.labels, UNLABELLED])
            for lower_layer in lower.stack:
                is_kept |= layer == lower_layer
            stack.append(layer * is_kept)
        return ClassLayers.from_stack(self.labels | lower.labels, [*stack, *lower.stack])

    def replace_classes(self, upper: ClassLayers) -> ClassLayers:
        """Return layers in which the classes of ``upper`` are replaced or added, on top."""
        return upper.merge_over(self.select(self.labels - upper.labels))

    def reshape_class(self, label: int, full_mask: Array) -> ClassLayers:
        """Return layers with a new mask for a class. Its old pixels keep their depth, and new ones are on top."""
        return self.erase(label, ~full_mask).paint(label, full_mask & ~self.find_full_mask(label))

    def paint(self, label: int, pixels: Array) -> ClassLayers:
        """Return layers with a class on top in the given pixels."""
        return ClassLayers.from_stack(self.labels | {label}, [pixels * np.uint8(label), *self.stack])

    def erase(self, label: int, pixels: Array | bool = True) -> ClassLayers:
        """Return layers without a class in the given pixels, or in all. What it covered there is visible again."""
        stack = (np.where((layer == label) & pixels, 0, layer) for layer in self.stack)
        return ClassLayers.from_stack(self.labels | {label}, stack)

    def renumber(self, label_mapping: Array) -> ClassLayers:
        """Return layers with each label n mapped to ``label_mapping[n]``. Those mapped to 0 are dropped."""
        return ClassLayers.from_stack(
            {int(label_mapping[label]) for label in self.labels} - {0}, (label_mapping[layer] for layer in self.stack)
        )


def list_labels(mask: Array) -> list[int]:
    """Return the values other than 0 in a mask, uint8 [H,W], in rising order."""
    labels: list[int] = np.flatnonzero(np.bincount(mask[mask > 0])).tolist()
    return labels


def _find_labels(layer: Array, labels: Collection[int]) -> Array:
    """Return the pixels that have one of these labels, bool [H,W]."""
    return np.isin(layer, np.fromiter(labels, np.uint8), kind="sort")  # for few labels, far faster than a table


def pack_stack(stack: Iterable[Array]) -> list[Array]:
    """Compact a stack of label maps: in each pixel, classes move up over the background, and duplicates are removed."""
    packed: list[Array] = []
    for layer in stack:
        remaining = layer.copy()
        for upper in packed:
            np.copyto(upper, remaining, where=upper == 0)
            remaining[remaining == upper] = 0
        if remaining.any() or not packed:
            packed.append(remaining)
    return packed
