"""The base classes of metrics: `Metric` for masks, and `CaseMetric` for all other predictions.

A `Metric` gets a few frames at a time (`ScoredFrames`), and its values are reduced in steps::

    per_frame   →   per_case   →   across (optional)   →   summarise

A `CaseMetric` gets all predictions of a case at once (`ScoredCase`), and has only ``per_case`` and ``summarise``.
medvid's evaluation calls these methods. In a user's own loop, both kinds can also be called on batches.

Reports import this module, so it imports torch only where tensors are made.
"""

import functools
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Array
from medvid_core.arrays import Floats as Floats
from medvid_core.arrays import Integers as Integers
from medvid_core.box import Box
from medvid_core.cases import UNLABELLED, Batch, Case
from medvid_core.contract import check_arguments, require_mapping
from medvid_core.errors import ConfigError, PluginError
from medvid_core.metrics.batches import PredictedClip, split_into_clips
from medvid_core.metrics.pixels import argmax_classes, count_values
from medvid_core.specs import OutputSpec
from medvid_core.tasks.scored_case import ScoredCase

if TYPE_CHECKING:
    from torch import Tensor

Row = Mapping[str, float]
"""The values of one case, by the name of their column."""


class ScoredFrames:
    """The predicted probabilities and the annotated masks of some frames of a case.

    A metric reads whichever form suits it. Each is computed once, and shared by all metrics:

                      long tensor    uint8 array
        annotation    `mask`         `mask_array`
        prediction    `predicted`    `predicted_array`

    Overlap metrics need only the counts of pixels in `confusion` or `pairs`.

    Args:
        probabilities: the class probabilities, [T,K,H,W]. For K = 1, they are those of the foreground.
        mask: the annotated class of each pixel, long or uint8 [T,H,W]; 255 where it is unlabelled.
        labelled: which frames are annotated, bool [T].
        spacing: mm per pixel (row, column) of these arrays; None if unknown.
        indices: the index of each frame in its video.
        case: the video; None if unknown.
        window: the rectangle of the video's frames that these arrays show; None for the whole frame at its own size.

    Attributes:
        detections: as in `MaskBlock`, with the affine from the pixels of these arrays.
    """

    def __init__(
        self,
        probabilities: Tensor,
        mask: Tensor,
        labelled: Tensor,
        spacing: tuple[float, float] | None = None,
        indices: Sequence[int] = (),
        case: Case | None = None,
        window: Box | None = None,
    ) -> None:
        self.probabilities = probabilities
        self._mask = mask
        self.labelled = labelled
        self.spacing = spacing
        self.indices = tuple(indices)
        self.case = case
        self.window = window
        self.detections: Mapping[int, tuple[Tensor, Array]] = {}

    @functools.cached_property
    def mask(self) -> Tensor:
        """Annotated class of each pixel, long [T,H,W]; 255 = unlabelled."""
        return self._mask.long()

    @functools.cached_property
    def mask_array(self) -> Array:
        """`mask` as a uint8 array, with which large frames are compared many times faster."""
        mask = self.mask if self._is_overridden("mask") else self._mask
        return mask.byte().cpu().numpy()

    @functools.cached_property
    def predicted_array(self) -> Array:
        """`predicted` as a uint8 array."""
        classes = self.predicted if self._is_overridden("predicted") else self._argmax_classes
        return classes.byte().cpu().numpy()

    @functools.cached_property
    def _argmax_classes(self) -> Tensor:
        return _to_uint8_classes(self.probabilities)

    def _is_overridden(self, name: str) -> bool:
        """Return whether ``mask`` or ``predicted`` may have been assigned, or overridden by a subclass.

        A metric of postprocessed masks does that. The faster uint8 arrays must then be made from that attribute, and
        not from the original tensors.
        """
        return name in vars(self) or getattr(type(self), name) is not getattr(ScoredFrames, name)

    @functools.cached_property
    def foreground(self) -> range:
        """The class indices that are not background."""
        return range(1, max(2, self.probabilities.shape[1]))

    @functools.cached_property
    def predicted(self) -> Tensor:
        """Predicted class of each pixel, long [T,H,W]."""
        return self._argmax_classes.long()

    @functools.cached_property
    def valid(self) -> Tensor:
        """Annotated pixels, bool [T,H,W]."""
        import torch

        return torch.from_numpy(self.mask_array != UNLABELLED).to(self._mask.device)

    def get_tensors(self) -> tuple[Tensor, Tensor]:
        """Return the probabilities and the annotation as bytes, on the device where they are cheapest to use."""
        mask = self.mask if self._is_overridden("mask") else self._mask
        return self.probabilities, mask.byte()

    @functools.cached_property
    def pairs(self) -> Integers:
        """The confusion matrix of each frame's annotated pixels, [T,K,K], with the true class in the rows."""
        num_classes = self.foreground.stop
        counts = []
        for true, predicted in zip(self.mask_array, self.predicted_array, strict=True):
            # Each pair of classes gets a number below K². Unlabelled pixels (255) get larger ones, and are not counted.
            pair_codes = true * np.uint16(num_classes) + predicted
            counts.append(count_values(pair_codes, num_classes**2))
        return np.array(counts, np.int64).reshape(-1, num_classes, num_classes)

    @functools.cached_property
    def confusion(self) -> Tensor:
        """Pixels that are true positive, false positive, false negative and true negative, double [T,classes,4].

        The second axis holds the foreground classes only, each against all others.
        """
        import torch

        counts = np.empty((len(self.mask_array), len(self.foreground), 4))
        valid_masks = self.valid.cpu().numpy()
        frames = zip(self.mask_array, self.predicted_array, valid_masks, strict=True)
        for frame, (true_classes, predicted_classes, is_valid) in enumerate(frames):
            num_valid = np.count_nonzero(is_valid)
            for position, class_index in enumerate(self.foreground):
                is_predicted = (predicted_classes == class_index) & is_valid
                is_true = (true_classes == class_index) & is_valid
                tp = np.count_nonzero(is_predicted & is_true)
                fp = np.count_nonzero(is_predicted) - tp
                fn = np.count_nonzero(is_true) - tp
                tn = num_valid - tp - fp - fn
                counts[frame, position] = tp, fp, fn, tn
        return torch.from_numpy(counts).to(self._mask.device)


class _BatchMetric:
    """The interface for custom loops, as in torchmetrics: call a metric on a batch, or use update, compute and reset.

    Each clip counts as a case, and masks are compared at the clip's size.
    """

    name = ""
    outputs: tuple[OutputSpec, ...]

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, float]:
        """Return the metric's values for one batch, given the model's outputs for it. No state is kept."""
        return self._summarise_clips(self._score_clips(outputs, batch))

    def update(self, outputs: Mapping[str, Tensor], batch: Batch) -> None:
        """Add a batch to those that `compute` summarises, given what the model returned for it."""
        # The list is created here, because a subclass need not call any `__init__` of its base.
        vars(self).setdefault("_updates", []).extend(self._score_clips(outputs, batch))

    def compute(self) -> dict[str, float]:
        """Return the metric's values over all batches since the last `reset`."""
        if "_updates" not in vars(self):
            raise ConfigError(f"The metric {self.name!r} has seen no batch. Call update(outputs, batch) first.")
        return self._summarise_clips(vars(self)["_updates"])

    def reset(self) -> None:
        """Forget all batches."""
        vars(self).pop("_updates", None)

    def criterion(self, summary: Mapping[str, float]) -> float:
        """Return the value that selects a checkpoint. A metric that excludes failed cases can add a penalty here."""
        return summary.get(self.name, math.nan)

    def _score_clips(self, outputs: Mapping[str, Tensor], batch: Batch) -> list[Any]:
        checked_batch = check_arguments(f"The metric {self.name!r}", self.outputs, outputs, batch)
        results = (self._score_clip(clip) for clip in split_into_clips(self.outputs, outputs, checked_batch))
        return [scored for scored in results if scored is not None]

    def _score_clip(self, clip: PredictedClip) -> Any:
        """Return what is kept of a clip; None if it has no annotation."""
        raise NotImplementedError

    def _summarise_clips(self, scored: list[Any]) -> dict[str, float]:
        raise NotImplementedError


class CaseMetric(_BatchMetric):
    """A metric of video-level or frame-level predictions, such as accuracy or the mean absolute error.

    Subclasses implement `per_case`, `summarise`, or both.

    Attributes:
        outputs: what it measures: all outputs whose task its `MetricSpec` names.
        name: the name given by its `MetricSpec`; all its columns begin with it.
        of_alarms: whether it needs `ScoredCase.alarms`.
    """

    name = ""
    of_alarms = False

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        self.outputs = outputs

    def column(self, output: OutputSpec, part: str = "") -> str:
        """Return a column name, ``METRIC/OUTPUT/PART``. A single output and an empty ``part`` are omitted."""
        components = [self.name]
        if len(self.outputs) > 1:
            components.append(output.name)
        if part:
            components.append(part)
        return "/".join(components)

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return a case's own values, for its row; NaN where undefined."""
        return {}

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the metric over all cases, by default the mean of their own values."""
        rows = [self.per_case(case) for case in cases]
        names = dict.fromkeys(name for row in rows for name in row)
        return {name: mean([row.get(name, math.nan) for row in rows]) for name in names}

    def _score_clip(self, clip: PredictedClip) -> ScoredCase | None:
        true_targets, true_frame_targets = clip.collect_ground_truth(self.outputs)
        if not true_targets and not true_frame_targets:
            return None
        histories = clip.sample.get("history", {})  # row 0 is the latest visit, and column 0 its value
        latest_values = {name: history[0, :1].double().numpy() for name, history in histories.items()}
        return ScoredCase(
            case_id=clip.case.case_id,
            group_id=clip.case.group_id,
            predicted={output.name: clip.get_prediction(output) for output in self.outputs},
            true=true_targets,
            true_frames=true_frame_targets,
            fps=float(clip.sample.get("fps", math.nan)),
            spacing=clip.compute_spacing(of_source=True) or (math.nan, math.nan),
            last=latest_values,
        )

    def _summarise_clips(self, scored: list[ScoredCase]) -> dict[str, float]:
        return self.summarise(scored)


def to_classes(probabilities: Tensor) -> Tensor:
    """Return the predicted class, long [T,H,W], of probabilities [T,K,H,W]: p > 0.5 for K = 1, else the largest."""
    if probabilities.shape[1] == 1:
        return (probabilities[:, 0] > 0.5).long()
    return probabilities.max(1).indices  # the same as argmax, which is slow along any axis but the last


def _to_uint8_classes(probabilities: Tensor) -> Tensor:
    """Return `to_classes` as uint8."""
    import torch

    if probabilities.is_cpu and probabilities.dtype in (torch.float32, torch.float64):
        return torch.from_numpy(argmax_classes(probabilities.detach().numpy().swapaxes(0, 1)))
    return to_classes(probabilities).to(torch.uint8)


class Metric(_BatchMetric):
    """A metric of masks, such as Dice. It is computed per frame, then per case, and then over all cases.

    Subclasses implement `per_frame`; the other two steps take means unless they are overridden. Undefined values are
    NaN, and are excluded from means.

    Attributes:
        name: the name given by its `MetricSpec`; all its columns begin with it.
        every_frame: whether it also gets frames without annotation.

    With the attribute ``thread_safe = True``, `per_frame` runs beside the network, perhaps for several cases at
    once, and may get large frames one by one.
    """

    CURVE = "/curve"
    """Suffix of those arrays kept for `across` that hold a value for each of many thresholds."""

    name = ""
    every_frame = False

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        self.outputs = outputs

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the metric and its components (``dice``, ``dice/lv``) for each frame, [T].

        Values that `per_case` reduces to numbers may have further axes, [T,...].
        """
        raise NotImplementedError

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return a case's row from the values of its frames, in order; without frames, the mapping is empty.

        Arrays are kept for `across`, and appear in no table.
        """
        return {name: mean(column) for name, column in values.items()}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Complete, in place, the rows of all cases with values that need several cases, such as two views of an organ.

        Called once, before `summarise`. The row of a case without scored frames lacks the metric's columns.
        """

    def summarise(self, rows: Sequence[Row]) -> dict[str, float]:
        """Return the metric over all cases."""
        names = dict.fromkeys(name for row in rows for name in row if name.split("/")[0] == self.name)
        return {name: mean([row.get(name, math.nan) for row in rows]) for name in names}

    def _score_clip(self, clip: PredictedClip) -> tuple[Mapping[str, Any], Case] | None:
        import torch

        mask = clip.sample["mask"].long()
        real = clip.sample["frame_real"]
        has_labelled_pixels = (mask != UNLABELLED).flatten(1).any(1)
        labelled = real & clip.sample["mask_labelled"] & has_labelled_pixels
        if not labelled.any():
            return None
        is_scored = real if self.every_frame else labelled
        indices = clip.sample.get("frame_index", torch.arange(len(mask)))[is_scored].tolist()
        probabilities = clip.predicted[self.outputs[0].name][is_scored]
        frames = ScoredFrames(probabilities, mask[is_scored], labelled[is_scored], clip.compute_spacing(), indices)
        values = {name: column.double().numpy() for name, column in compute_frame_values(self, frames).items()}
        return self.per_case(values), clip.case

    def _summarise_clips(self, scored: list[tuple[Mapping[str, Any], Case]]) -> dict[str, float]:
        rows = [dict(row) for row, _ in scored]
        self.across(rows, [case for _, case in scored])
        scalar_rows = [
            {name: value for name, value in row.items() if not isinstance(value, np.ndarray)} for row in rows
        ]
        return self.summarise(scalar_rows)


def compute_frame_values(metric: Metric, frames: ScoredFrames) -> Mapping[str, Tensor]:
    """Call a metric's ``per_frame``, and check its result.

    Raises:
        PluginError: the metric does not return a value for each frame.
    """
    subject = f"per_frame of the metric {metric.name!r}"
    num_frames = len(frames.labelled)
    values = require_mapping(
        metric.per_frame(frames), subject, f"{{{metric.name!r}: tensor [T]}}, a value for each frame"
    )
    for name, column in values.items():
        if tuple(column.shape[:1]) != (num_frames,):
            raise PluginError(
                f"{subject} returned {name!r} as {list(column.shape)}; it must be [T], here [{num_frames}]."
            )
    return values


def mean(values: Sequence[float] | npt.NDArray[np.float64]) -> float:
    """Return the mean of the values that are not NaN; NaN if there is none."""
    array = np.asarray(values, np.float64)
    defined = array[~np.isnan(array)]
    return float(defined.mean()) if len(defined) else math.nan


def compute_confusion_matrix(true: npt.NDArray[Any], predicted: npt.NDArray[Any], num_classes: int) -> Integers:
    """Return how often class i was predicted as j, [K,K], from class indices [N]."""
    pair_codes = true.astype(np.int64) * num_classes + predicted.astype(np.int64)
    return np.bincount(pair_codes, minlength=num_classes * num_classes).reshape(num_classes, num_classes)
