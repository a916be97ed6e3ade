"""Derive the mask of a frame from what a person drew and what a model predicted, and say who made it.

The page, its timeline and the data set all take their answer from here.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from medvid_annotate.drawings import Drawing
from medvid_annotate.layers import Layers, list_labels
from medvid_annotate.plan import Keyframe
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED

Origin = Literal["drawn", "model-labelled", "unlabelled"]


@dataclass(frozen=True, eq=False)
class FrameMask:
    """The classes of one frame.

    Attributes:
        layers: what a person drew, and the model's masks of the other classes.
        picture: the mask for the data set, uint8 [H,W]. It leaves out the classes that are unknown in the video.
        origin: who made the picture. It is unlabelled as long as a class is neither drawn nor predicted.
        predicted: the model's masks, also of the classes that are drawn.
        is_plain: whether the picture shows all that is predicted, and nothing else.
    """

    layers: Layers
    picture: Array
    origin: Origin
    predicted: Layers
    is_plain: bool


@dataclass(frozen=True)
class Coverage:
    """Which classes the masks of a video hold.

    Attributes:
        labels: all classes of the project.
        unknown: those that its masks leave out: nobody has looked for them, or they have yet to be followed.
        absent: those that a person has found absent, and that no frame shows. No model has a part in their masks.
    """

    labels: frozenset[int]
    unknown: frozenset[int]
    absent: frozenset[int]

    @property
    def known(self) -> frozenset[int]:
        """The classes that its masks hold."""
        return self.labels - self.unknown

    def is_drawn(self, keyframe: Keyframe | None) -> bool:
        """Whether a person has settled all that the mask of a frame says."""
        if keyframe is None or self.known.isdisjoint(keyframe.settled):
            return False
        return self.known <= keyframe.settled | self.absent

    def derive_mask(self, keyframe: Keyframe | None, drawing: Drawing | None, predicted: Layers) -> FrameMask:
        """Return the classes of a frame, given its drawing with the summary of that, and the model's masks."""
        is_drawn = self.is_drawn(keyframe)
        settled = keyframe.settled if keyframe else frozenset()
        left_to_model = self.labels - settled - (self.absent if is_drawn else frozenset())
        layers = predicted.select(left_to_model)
        for label in layers.labels & self.absent:  # the marks that it was followed from are gone
            layers = layers.erase(label)
        if drawing is not None:
            drawn = drawing.to_layers(predicted.picture.shape, settled)
            layers = drawn if drawing.is_complete else drawn.over(layers)
        origin: Origin = "unlabelled"
        if is_drawn:
            origin = "drawn"
        elif self.known & predicted.labels and self.known <= settled | predicted.labels:
            origin = "model-labelled"
        picture = layers.select(self.known).picture
        shows_all = len(predicted.stack) == 1 and np.array_equal(picture, predicted.picture)
        is_plain = drawing is None and predicted.labels == self.known and shows_all
        return FrameMask(layers, picture, origin, predicted, is_plain)

    def adopt_picture(self, picture: Array, before: Layers, own: Drawing | None) -> Drawing:
        """Return the drawing that an edited picture stands for. What it did not show, covered or unknown, stays.

        Args:
            picture: the classes [H,W] in a file that someone has painted on.
            before: the layers from which the file was made.
            own: what had been drawn on the frame in this project.
        """
        shown = (self.known or self.labels).union(list_labels(picture)) - {UNLABELLED}
        old_picture, *covered = before.select(shown).stack
        layers = Layers.of(shown, [picture, *(np.where(picture == old_picture, layer, 0) for layer in covered)])
        if shown == self.labels:
            return Drawing(mask=picture, covered=layers.stack[1:])
        own = (own or Drawing()).limit_to(self.labels)
        unshown = own.find_outlined(len(self.labels)) - shown
        layers = Layers.of_masks({label: before.find_whole(label) for label in unshown}, picture.shape).over(layers)
        return own.with_layers(layers, layers.labels)
