"""What a metric is, and what it is given. Reports import this module, so it loads torch only where tensors are made."""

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
from medvid_core.contract import check_arguments, mapping_of
from medvid_core.errors import ConfigError, PluginError
from medvid_core.metrics.batches import PredictedClip, clips_of
from medvid_core.metrics.pixels import count_values, likeliest
from medvid_core.specs import OutputSpec
from medvid_core.tasks.scored_case import ScoredCase

if TYPE_CHECKING:
    from torch import Tensor

Row = Mapping[str, float]


class ScoredFrames:
    """Some frames of a case, predicted and annotated.

    Args:
        probabilities: [T,K,H,W]; K = 1: of the foreground.
        mask: class of each pixel, long or uint8 [T,H,W]; 255 = unlabelled.
        labelled: which frames are annotated, bool [T].
        spacing: mm per pixel (row, column) of these arrays; None where unknown.
        indices: number of each frame in its video.
        case: the video; None where unknown.
        window: the part of the video's picture that these arrays show; None: all of it, at its own size.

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
        self.probabilities, self._mask, self.labelled = probabilities, mask, labelled
        self.spacing, self.indices, self.case, self.window = spacing, tuple(indices), case, window
        self.detections: Mapping[int, tuple[Tensor, Array]] = {}

    @functools.cached_property
    def mask(self) -> Tensor:
        """Annotated class of each pixel, long [T,H,W]; 255 = unlabelled."""
        return self._mask.long()

    @functools.cached_property
    def mask_array(self) -> Array:
        """`mask` as a uint8 array, with which large frames are compared many times faster."""
        return (self.mask if self._replaced("mask") else self._mask).byte().cpu().numpy()

    @functools.cached_property
    def predicted_array(self) -> Array:
        """`predicted` as a uint8 array."""
        found = self.predicted if self._replaced("predicted") else self._likeliest
        return found.byte().cpu().numpy()

    @functools.cached_property
    def _likeliest(self) -> Tensor:
        return _class_bytes(self.probabilities)

    def _replaced(self, name: str) -> bool:
        """Whether an attribute may have been assigned or overridden, as by a metric of cleaned masks."""
        return name in vars(self) or getattr(type(self), name) is not getattr(ScoredFrames, name)

    @functools.cached_property
    def foreground(self) -> range:
        """The class indices that are not background."""
        return range(1, max(2, self.probabilities.shape[1]))

    @functools.cached_property
    def predicted(self) -> Tensor:
        """Predicted class of each pixel, long [T,H,W]."""
        return self._likeliest.long()

    @functools.cached_property
    def valid(self) -> Tensor:
        """Annotated pixels, bool [T,H,W]."""
        import torch

        return torch.from_numpy(self.mask_array != UNLABELLED).to(self._mask.device)

    def get_tensors(self) -> tuple[Tensor, Tensor]:
        """Return the probabilities and the annotation as bytes, on the device where they are cheapest to use."""
        return self.probabilities, (self.mask if self._replaced("mask") else self._mask).byte()

    @functools.cached_property
    def pairs(self) -> Integers:
        """For each frame, how many annotated pixels of each class were predicted as which, [T,K,K]."""
        classes = self.foreground.stop
        # the codes of unlabelled pixels lie beyond the table
        frames = zip(self.mask_array, self.predicted_array, strict=True)
        counts = [count_values(true * np.uint16(classes) + predicted, classes**2) for true, predicted in frames]
        return np.array(counts, np.int64).reshape(-1, classes, classes)

    @functools.cached_property
    def confusion(self) -> Tensor:
        """Pixels that are true positive, false positive, false negative and true negative, double [T,classes,4].

        The second axis holds the foreground classes only, each against all others.
        """
        import torch

        counts = np.empty((len(self.mask_array), len(self.foreground), 4))
        arrays = self.mask_array, self.predicted_array, self.valid.cpu().numpy()
        for row, mask, classes, valid in zip(counts, *arrays, strict=True):
            total = np.count_nonzero(valid)
            for place, number in enumerate(self.foreground):
                predicted, actual = (classes == number) & valid, (mask == number) & valid
                tp = np.count_nonzero(predicted & actual)
                fp, fn = np.count_nonzero(predicted) - tp, np.count_nonzero(actual) - tp
                row[place] = tp, fp, fn, total - tp - fp - fn
        return torch.from_numpy(counts).to(self._mask.device)


class _OverBatches:
    """How any metric is used in one's own loop. Each clip counts as a case, and masks are compared at its size."""

    name = ""
    outputs: tuple[OutputSpec, ...]

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, float]:
        """Return the metric and its parts for one batch, given what the model returned for it; nothing is kept."""
        return self._over_clips(self._scored_clips(outputs, batch))

    def update(self, outputs: Mapping[str, Tensor], batch: Batch) -> None:
        """Add a batch to those that `compute` summarises, given what the model returned for it."""
        vars(self).setdefault("_updates", []).extend(self._scored_clips(outputs, batch))

    def compute(self) -> dict[str, float]:
        """Return the metric and its parts over all batches since the last `reset`."""
        if "_updates" not in vars(self):
            raise ConfigError(f"The metric {self.name!r} has seen no batch. Call update(outputs, batch) first.")
        return self._over_clips(vars(self)["_updates"])

    def reset(self) -> None:
        """Forget all batches."""
        vars(self).pop("_updates", None)

    def criterion(self, summary: Mapping[str, float]) -> float:
        """Return the value that chooses a checkpoint. A metric that leaves out failed cases can charge for them."""
        return summary.get(self.name, math.nan)

    def _scored_clips(self, outputs: Mapping[str, Tensor], batch: Batch) -> list[Any]:
        checked = check_arguments(f"The metric {self.name!r}", self.outputs, outputs, batch)
        clips = (self._score_clip(clip) for clip in clips_of(self.outputs, outputs, checked))
        return [scored for scored in clips if scored is not None]

    def _score_clip(self, clip: PredictedClip) -> Any:
        """Return what is kept of a clip; None if it has no annotation."""
        raise NotImplementedError

    def _over_clips(self, scored: list[Any]) -> dict[str, float]:
        raise NotImplementedError


class CaseMetric(_OverBatches):
    """A metric for predictions of whole cases or of their frames, in two stages.

    Subclasses implement one or both stages.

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
        """Return the column name of a value: ``name``, the output's name if there are several, and a part's."""
        words = [self.name, *([output.name] if len(self.outputs) > 1 else []), *([part] if part else [])]
        return "/".join(words)

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return a case's own values, for its row; NaN where undefined."""
        return {}

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the metric over all cases, by default the mean of their own values."""
        rows = [self.per_case(case) for case in cases]
        names = dict.fromkeys(name for row in rows for name in row)
        return {name: mean([row.get(name, math.nan) for row in rows]) for name in names}

    def _score_clip(self, clip: PredictedClip) -> ScoredCase | None:
        true, true_frames = clip.truth(self.outputs)
        if not true and not true_frames:
            return None
        return ScoredCase(
            case_id=clip.case.case_id,
            group_id=clip.case.group_id,
            predicted={output.name: clip.answer(output) for output in self.outputs},
            true=true,
            true_frames=true_frames,
            fps=float(clip.sample.get("fps", math.nan)),
            spacing=clip.spacing(of_source=True) or (math.nan, math.nan),
            last={name: past[0, :1].double().numpy() for name, past in clip.sample.get("history", {}).items()},
        )

    def _over_clips(self, scored: list[ScoredCase]) -> dict[str, float]:
        return self.summarise(scored)


def to_classes(probabilities: Tensor) -> Tensor:
    """Return the predicted class, long [T,H,W], of probabilities [T,K,H,W]: p > 0.5 for K = 1, else the largest."""
    if probabilities.shape[1] == 1:
        return (probabilities[:, 0] > 0.5).long()
    return probabilities.max(1).indices  # the same as argmax, which is slow along any axis but the last


def _class_bytes(probabilities: Tensor) -> Tensor:
    """Return `to_classes` as uint8."""
    import torch

    if probabilities.is_cpu and probabilities.dtype in (torch.float32, torch.float64):
        return torch.from_numpy(likeliest(probabilities.detach().numpy().swapaxes(0, 1)))
    return to_classes(probabilities).to(torch.uint8)


class Metric(_OverBatches):
    """A metric of masks in three stages: per frame, per case, over all cases.

    Subclasses implement `per_frame`; the other two stages are means unless overridden. Values that are not defined are
    NaN and left out of means.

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
        """Return the metric and its parts (``dice``, ``dice/lv``) for each frame, [T].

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

        mask, real = clip.sample["mask"].long(), clip.sample["frame_real"]
        labelled = real & clip.sample["mask_labelled"] & (mask != UNLABELLED).flatten(1).any(1)
        if not labelled.any():
            return None
        chosen = real if self.every_frame else labelled
        indices = clip.sample.get("frame_index", torch.arange(len(mask)))[chosen].tolist()
        probabilities = clip.predicted[self.outputs[0].name][chosen]
        frames = ScoredFrames(probabilities, mask[chosen], labelled[chosen], clip.spacing(), indices)
        values = {name: column.double().numpy() for name, column in values_of_frames(self, frames).items()}
        return self.per_case(values), clip.case

    def _over_clips(self, scored: list[tuple[Mapping[str, Any], Case]]) -> dict[str, float]:
        rows = [dict(row) for row, _ in scored]
        self.across(rows, [case for _, case in scored])
        return self.summarise([{k: v for k, v in row.items() if not isinstance(v, np.ndarray)} for row in rows])


def values_of_frames(metric: Metric, frames: ScoredFrames) -> Mapping[str, Tensor]:
    """Return a metric's values for frames, by name.

    Raises:
        PluginError: the metric does not return a value for each frame.
    """
    whose, count = f"per_frame of the metric {metric.name!r}", len(frames.labelled)
    found = mapping_of(metric.per_frame(frames), whose, f"{{{metric.name!r}: tensor [T]}}, a value for each frame")
    for name, column in found.items():
        if tuple(column.shape[:1]) != (count,):
            raise PluginError(f"{whose} returned {name!r} as {list(column.shape)}; it must be [T], here [{count}].")
    return found


def mean(values: Sequence[float] | npt.NDArray[np.float64]) -> float:
    """Return the mean of the values that are not NaN; NaN if there is none."""
    array = np.asarray(values, np.float64)
    defined = array[~np.isnan(array)]
    return float(defined.mean()) if len(defined) else math.nan


def confusion(true: npt.NDArray[Any], predicted: npt.NDArray[Any], classes: int) -> Integers:
    """Return how often class i was predicted as j, [K,K], from class indices [N]."""
    flat = true.astype(np.int64) * classes + predicted.astype(np.int64)
    return np.bincount(flat, minlength=classes * classes).reshape(classes, classes)
