"""Merge the manual and the predicted layers of a frame into its final mask, and determine the mask's origin.

The page, its timeline and the written data set all get their masks from here. The origin depends on the classes that
are *known* in the video, that is, annotated or proposed on any of its frames:

- ``drawn``: a person has outlined each of them on this frame, or marked it absent.
- ``model-labelled``: at least one is predicted, and each of the others is outlined or marked absent.
- ``unlabelled``: some known class is neither, so the data set does not use the frame.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from medvid_annotate.drawings import Drawing
from medvid_annotate.layers import ClassLayers, list_labels
from medvid_annotate.plan import Keyframe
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
        if keyframe is None or self.known.isdisjoint(keyframe.settled):
            return False
        return self.known <= keyframe.settled | self.absent

    def derive_mask(self, keyframe: Keyframe | None, drawing: Drawing | None, predicted: ClassLayers) -> FrameMask:
        """Return the final mask of a frame, given its keyframe summary, its drawing and the predicted masks."""
        is_drawn = self.is_drawn(keyframe)
        settled = keyframe.settled if keyframe else frozenset()
        left_to_model = self.labels - settled - (self.absent if is_drawn else frozenset())
        layers = predicted.select(left_to_model)
        # An old prediction of a class that is now absent from the video stems from marks that have been deleted.
        for label in layers.labels & self.absent:
            layers = layers.erase(label)
        if drawing is not None:
            manual_layers = drawing.to_layers(predicted.label_map.shape, settled)
            layers = manual_layers if drawing.is_complete else manual_layers.merge_over(layers)
        origin = self._decide_origin(keyframe, predicted)
        label_map = layers.select(self.known).label_map
        has_prediction_pixels = len(predicted.stack) == 1 and np.array_equal(label_map, predicted.label_map)
        equals_prediction = drawing is None and predicted.labels == self.known and has_prediction_pixels
        return FrameMask(layers, label_map, origin, predicted, equals_prediction)

    def _decide_origin(self, keyframe: Keyframe | None, predicted: ClassLayers) -> MaskOrigin:
        if self.is_drawn(keyframe):
            return "drawn"
        settled = keyframe.settled if keyframe else frozenset()
        has_predicted_class = not self.known.isdisjoint(predicted.labels)
        covers_known_classes = self.known <= settled | predicted.labels
        return "model-labelled" if has_predicted_class and covers_known_classes else "unlabelled"

    def convert_edited_mask(self, edited_map: Array, old_layers: ClassLayers, old_drawing: Drawing | None) -> Drawing:
        """Convert a mask that was edited in an image editor to a drawing. Hidden and unknown classes are preserved.

        Args:
            edited_map: the label map [H,W] in the edited file.
            old_layers: the layers from which the file was written.
            old_drawing: what had been drawn on the frame in this project.
        """
        visible_labels = (self.known or self.labels).union(list_labels(edited_map)) - {UNLABELLED}
        # The hidden layers are kept in the pixels that the edit has not changed.
        old_map, *covered = old_layers.select(visible_labels).stack
        layers = ClassLayers.from_stack(
            visible_labels, [edited_map, *(np.where(edited_map == old_map, layer, 0) for layer in covered)]
        )
        if visible_labels == self.labels:
            return Drawing(mask=edited_map, covered=layers.stack[1:])
        # The file did not show the classes that are unknown in the video, so their outlines are taken from the layers.
        old_drawing = (old_drawing or Drawing()).convert_to_marks(self.labels)
        hidden_labels = old_drawing.find_outlined_or_absent(len(self.labels)) - visible_labels
        hidden_masks = {label: old_layers.find_full_mask(label) for label in hidden_labels}
        layers = ClassLayers.from_masks(hidden_masks, edited_map.shape).merge_over(layers)
        return old_drawing.with_layers(layers, layers.labels)
