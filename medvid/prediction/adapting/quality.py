"""Estimate the Dice of predicted masks without any annotation, from three symptoms of failure, each from 0 to 1.

- *Uncertainty* is one minus the soft Dice between the probabilities of a class and its mask. The probabilities of an
  ensemble are a mean, so this includes the disagreement between its folds.
- *Fragments* is the fraction of a mask that lies outside its largest connected component. An expected class that is
  missing gets 1 for both fragments and uncertainty.
- *Flicker* is the fraction of the masks' pixels that change their class and then change it back, see ``flicker.py``.

The estimate is ``fit.dice * exp(-sum(fit.weights * (symptoms - fit.usual)))``, with the model's `QualityFit`.

`remove_stray_components` repairs the second symptom. T counts frames, and K classes.
"""

import copy
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import cv2
import numpy as np

from medvid.prediction.adapting.flicker import FlickerMeter
from medvid.prediction.batching.summary import is_on_gpu
from medvid.prediction.blocks import FrameBlock
from medvid.system.helper_threads import map_on_cores
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.metrics.pixels import argmax_classes
from medvid_core.models.training_videos import QualityFit

_MAX_USUAL_FLICKER = 0.1
"""More flicker than this lowers the estimate even if the model has flickered as much on its own data."""

_MAX_UNFITTED_WEIGHT = 2.5
"""The largest weight of a symptom without validation patients. A network is overconfident on its training patients."""


class SymptomCollector:
    """Measures the masks of a video, and keeps a few numbers for each frame and class."""

    def __init__(self) -> None:
        # For each frame and class: its area, uncertainty and fragments.
        self._measurements: list[list[tuple[float, float, float]]] = []
        self.flicker = FlickerMeter()

    def add(self, block: FrameBlock) -> None:
        """Add a block of frames, which must follow the earlier ones."""
        for frame, summary in zip(block.frames, block.summary, strict=True):
            self._measurements.append(summary.symptoms)
            self.flicker.add(frame, summary.classes, summary.shrunk)

    @property
    def areas(self) -> Floats:
        """The fraction of each frame that each class covers, [T,K]."""
        return np.array(self._measurements)[..., 0]

    def tabulate(self, is_expected: Bools) -> Floats:
        """Return uncertainty and fragments [T,K,2], given where a class is expected."""
        symptoms = np.array(self._measurements)[..., 1:]
        symptoms[is_expected & (self.areas == 0)] = 1
        return symptoms


def remove_stray_components(block: FrameBlock, class_ids: Sequence[int]) -> FrameBlock:
    """Return a block without the stray components of these classes: those below a third of the largest one's area."""
    # The label maps of the fragmented frames, by their index in the block.
    label_maps = {index: frame.classes.copy() for index, frame in enumerate(block.summary) if frame.has_fragments}
    if not label_maps:
        return block
    on_gpu = is_on_gpu(block.probabilities)
    map_frames = map_on_cores if on_gpu else map
    probabilities = block.probabilities.clone() if on_gpu else copy.deepcopy(block.probabilities)
    for class_id in class_ids:
        masks = [label_map == class_id for label_map in label_maps.values()]
        strays_by_frame = list(map_frames(_find_strays, masks))
        num_strays = [len(strays) for strays in strays_by_frame]
        if not any(num_strays):
            continue
        # The stray pixels of all frames are erased together.
        frames = np.repeat(list(label_maps), num_strays)
        rows, columns = np.divmod(np.concatenate(strays_by_frame), probabilities.shape[-1])
        new_classes = _erase_pixels(probabilities, (frames, rows, columns), class_id)
        # An erased pixel may now belong to one of the next classes, so the label maps are kept up to date.
        classes_by_frame = np.split(new_classes, np.cumsum(num_strays)[:-1])
        for label_map, strays, classes in zip(label_maps.values(), strays_by_frame, classes_by_frame, strict=True):
            label_map.flat[strays] = classes
    return replace(block, probabilities=probabilities)


def _find_strays(mask: Bools) -> Array:
    """Return the flat indices of the pixels in the small connected components of a mask."""
    count, components = cv2.connectedComponents(mask.view(np.uint8))
    if count <= 2:  # the background, and at most one component
        return np.empty(0, int)
    indices = np.flatnonzero(mask)
    component_ids = components.ravel()[indices].astype(int)
    areas = np.bincount(component_ids)
    is_small = areas < areas.max() / 3
    strays: Array = indices[is_small[component_ids]]
    return strays


def _erase_pixels(probabilities: Any, pixels: tuple[Array, Array, Array], class_id: int) -> Array:
    """Remove a class from N pixels of an array or a tensor [T,K,h,w], in place. Return their new classes, [N].

    ``pixels`` holds the frame, the row and the column of each.
    """
    if is_on_gpu(probabilities):
        from medvid.prediction.batching.masks import read_pixels, write_pixels  # it imports torch

        values = _erase_class(read_pixels(probabilities, pixels), class_id)
        write_pixels(probabilities, pixels, values)
    else:
        frames, rows, columns = pixels
        shared_array = np.asarray(probabilities)
        values = _erase_class(shared_array[frames, :, rows, columns], class_id)
        shared_array[frames, :, rows, columns] = values
    return argmax_classes(values.T)


def _erase_class(values: Array, class_id: int) -> Array:
    """Remove a class from the probabilities [N,K] of some pixels and renormalise them, in place. Return them."""
    channels = values.shape[1]
    values[:, min(class_id, channels - 1)] = 0  # a binary output has a single channel, for its class 1
    if channels > 1:
        values[:, 0] += 1e-3  # the background wins where no other class is likely
        values /= values.sum(1, keepdims=True)
    return values


def measure_symptoms(blocks: Iterable[FrameBlock], fit: QualityFit) -> Floats:
    """Return the three symptoms of some frames, each of which should show the classes ``fit.always``.

    Flicker is NaN without three frames in a row.
    """
    symptoms = SymptomCollector()
    for block in blocks:
        symptoms.add(block)
    class_ids = np.arange(symptoms.areas.shape[1]) + 1
    per_mask = symptoms.tabulate(is_expected=np.isin(class_ids, fit.always))
    return np.append(per_mask.mean((0, 1)), symptoms.flicker.fraction)


def estimate_dice(symptoms: Floats, fit: QualityFit) -> float:
    """Return the Dice that masks with these symptoms probably have."""
    return float(apply_penalties(np.asarray(weigh_symptoms(symptoms, fit).sum()), fit))


def weigh_symptoms(symptoms: Floats, fit: QualityFit) -> Floats:
    """Return by how much each of the symptoms [...,3] lowers the logarithm of Dice. One that is NaN does not."""
    usual = np.minimum(fit.usual, (1, 1, _MAX_USUAL_FLICKER))  # uncertainty and fragments have no limit
    has_validation_patients = bool(fit.patients)
    weights = fit.weights if has_validation_patients else np.minimum(fit.weights, _MAX_UNFITTED_WEIGHT)
    return np.asarray(np.nan_to_num(symptoms - usual) * weights)


def apply_penalties(penalties: Floats, fit: QualityFit) -> Floats:
    """Return the estimated Dice for these sums of `weigh_symptoms`."""
    return np.minimum(1.0, fit.dice * np.exp(-penalties))
