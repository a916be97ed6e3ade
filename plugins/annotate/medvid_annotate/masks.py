"""Merge the manual and the predicted masks of a frame into its final mask, and determine the mask's origin.

The manual annotation is a `Drawing`, which a `Keyframe` summarises. `ClassLayers` holds the masks of several classes as
a stack of label maps, so that overlapped pixels are kept. In the whole video, a class is

- *known* if it is annotated or predicted on any frame, and otherwise *unknown*;
- *absent* if it is known only from marks that say "not visible".

On one frame, a class is *settled* if a person has outlined it there, or marked it as not visible. The origin is

- ``drawn`` if each known class is settled or absent, and at least one is settled;
- ``model-labelled`` if each known class is settled or predicted, and at least one is predicted;
- ``unlabelled`` otherwise. The data set does not use such a frame.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from medvid_annotate.drawings import Drawing
from medvid_annotate.drawings.layering import convert_to_layers, replace_outlines
from medvid_annotate.keyframes import Keyframe
from medvid_annotate.layers import ClassLayers, list_labels
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED

MaskOrigin = Literal["drawn", "model-labelled", "unlabelled"]


@dataclass(frozen=True, eq=False)
class FrameMask:
    """The final mask of one frame, with the layers that it was made from.

    Attributes:
        layers: the manual layers, and the predicted masks of the other classes.
        label_map: the mask for the data set, uint8 [H,W]. It omits the classes that are unknown in the video.
        origin: who made the mask. It is unlabelled as long as a class is neither drawn nor predicted.
        predicted: the predicted masks, also of the classes that are drawn.
        equals_prediction: whether the label map equals the prediction, which then need not be stored separately.
    """

    layers: ClassLayers
    label_map: Array
    origin: MaskOrigin
    predicted: ClassLayers
    equals_prediction: bool


@dataclass(frozen=True)
class ClassCoverage:
    """Which classes are annotated in the masks of a video.

    Attributes:
        labels: all classes of the project.
        unknown: those that the masks omit: nobody has annotated them, or they have not been propagated yet.
        absent: those that a person has marked absent, and that no frame shows. They need no prediction.
    """

    labels: frozenset[int]
    unknown: frozenset[int]
    absent: frozenset[int]

    @property
    def known(self) -> frozenset[int]:
        """The classes that its masks hold."""
        return self.labels - self.unknown

    def is_drawn(self, keyframe: Keyframe | None) -> bool:
        """Return whether a frame's mask is entirely manual."""
        if keyframe is None:
            return False
        has_settled_class = bool(self.known & keyframe.settled)
        classes_left_to_model = self.known - keyframe.settled - self.absent
        return has_settled_class and not classes_left_to_model

    def derive_mask(self, keyframe: Keyframe | None, drawing: Drawing | None, predicted: ClassLayers) -> FrameMask:
        """Return the final mask of a frame. ``keyframe`` and ``drawing`` are None without a manual annotation."""
        settled = keyframe.settled if keyframe else frozenset()
        origin: MaskOrigin = (
            "drawn" if self.is_drawn(keyframe) else self._decide_origin_of_prediction(settled, predicted)
        )
        layers = self._select_predictions(predicted, settled, is_drawn=origin == "drawn")
        if drawing is not None:
            manual_layers = convert_to_layers(drawing, predicted.label_map.shape, also_annotated=settled)
            layers = manual_layers if drawing.is_complete else manual_layers.merge_over(layers)
        label_map = layers.select(self.known).label_map
        equals_prediction = drawing is None and self._holds_whole_prediction(label_map, predicted)
        return FrameMask(layers, label_map, origin, predicted, equals_prediction)

    def _decide_origin_of_prediction(self, settled: frozenset[int], predicted: ClassLayers) -> MaskOrigin:
        has_predicted_class = bool(self.known & predicted.labels)
        missing_classes = self.known - settled - predicted.labels
        return "model-labelled" if has_predicted_class and not missing_classes else "unlabelled"

    def _select_predictions(self, predicted: ClassLayers, settled: frozenset[int], is_drawn: bool) -> ClassLayers:
        """Return the predicted masks of the classes that the frame's manual annotation leaves to the model."""
        left_to_model = self.labels - settled
        if is_drawn:
            left_to_model -= self.absent
        layers = predicted.select(left_to_model)
        # An old prediction of a class that is now absent from the video stems from marks that have been deleted.
        for label in layers.labels & self.absent:
            layers = layers.erase(label)
        return layers

    def _holds_whole_prediction(self, label_map: Array, predicted: ClassLayers) -> bool:
        """Return whether the prediction could be restored from the label map alone."""
        has_overlaps = len(predicted.stack) != 1
        return not has_overlaps and predicted.labels == self.known and np.array_equal(label_map, predicted.label_map)

    def convert_edited_mask(self, edited_map: Array, old_layers: ClassLayers, old_drawing: Drawing | None) -> Drawing:
        """Convert a mask file that was edited in an image editor to a drawing.

        The file showed neither overlapped pixels nor unknown classes. Both are taken from ``old_layers``.

        Args:
            edited_map: the label map [H,W] in the edited file.
            old_layers: the layers from which the file was written.
            old_drawing: what had been drawn on the frame in this project.
        """
        labels_before_edit = self.known or self.labels  # if no class is known yet, the file stands for all
        labels_in_file = labels_before_edit.union(list_labels(edited_map)) - {UNLABELLED}
        layers = _restore_overlapped_pixels(edited_map, old_layers, labels_in_file)
        if labels_in_file == self.labels:
            return Drawing(label_map=edited_map, hidden_layers=layers.stack[1:])

        old_drawing = (old_drawing or Drawing()).convert_to_marks(self.labels)
        omitted_labels = old_drawing.find_outlined_or_absent(len(self.labels)) - labels_in_file
        omitted_masks = {label: old_layers.find_full_mask(label) for label in omitted_labels}
        layers = ClassLayers.from_masks(omitted_masks, edited_map.shape).merge_over(layers)
        return replace_outlines(old_drawing, layers, layers.labels)


def _restore_overlapped_pixels(edited_map: Array, old_layers: ClassLayers, labels: frozenset[int]) -> ClassLayers:
    """Return layers with an edited label map on top, and the old hidden layers in the pixels that are unchanged."""
    old_map, *old_hidden_layers = old_layers.select(labels).stack
    hidden_layers = [np.where(edited_map == old_map, layer, 0) for layer in old_hidden_layers]
    return ClassLayers.from_stack(labels, [edited_map, *hidden_layers])
