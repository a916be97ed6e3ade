"""The base class of tasks. A task holds all behaviour that is specific to one kind of prediction.

A model has one or more *outputs* (`OutputSpec`), and each names its task, such as classification. A *case* is one video
with its ground truth; a `ScoredCase` also holds the predictions. For a classification, the methods are used like this::

    shape       the network must return logits [B,K]
    activate    logits → probabilities
    decide      probabilities → the index of the predicted class
    columns     a case's prediction and ground truth → its cells in cases.csv, which `read` parses again
    words       the same → the text beside its video in the HTML report

In shapes, B is the batch, T the frames, K the classes or labels, and H and W the height and width.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Floats
from medvid_core.specs import OutputSpec
from medvid_core.tasks.tables import Cells

if TYPE_CHECKING:
    from PIL import Image
    from torch import Tensor

    from medvid_core.cases import Case, Sample
    from medvid_core.tasks.scored_case import ScoredCase


@dataclass(frozen=True)
class Track:
    """A value for every frame, plotted below a video as a curve (for a score) or as coloured bands (for classes).

    Attributes:
        title: the caption of the plot.
        curve: the predicted value of each frame [T]; None for bands.
        bands: the predicted class of each frame [T]; None for a curve.
        truth: the true class, or 0 or 1, of each frame [T]; NaN where unknown.
        classes: the names of the classes; for a curve, that of its second class.
        measured: whether the ground truth is a number like the prediction, and so a second curve on the same scale.
        colours: custom colours, for a curve that its title explains; empty for those of the classes.
    """

    title: str
    curve: Floats | None
    bands: Floats | None
    truth: Floats
    classes: tuple[str, ...]
    measured: bool = False
    colours: tuple[tuple[int, int, int], ...] = ()

    @property
    def known(self) -> bool:
        """Whether the ground truth of any frame is known."""
        return bool(np.isfinite(self.truth).any())


class Task:
    """The base class of all tasks. Its defaults describe a task with one prediction per video.

    A task defines how targets are validated, the shape and activation of the network's output, and how predictions
    appear in tables and reports.

    Attributes:
        name: the value of `OutputSpec.task` that refers to it.
        belongs_to: the level at which it predicts: for each ``clip``, ``frame`` or ``pixel``.
        of_cases: whether a case as a whole can have a target.
        several: whether such a target has a value for each class (multi-label), rather than naming one of them.
        exclusive: whether each clip or frame has exactly one true and one predicted class, so that a confusion matrix
            makes sense.
        has_probabilities: whether the prediction is a probability for each class or label.
        outlines_objects: whether the pixels of a class form objects, which can be tracked through a video.
        numeric: whether values are numbers, standardised over the training cases.
        located: whether values are positions (x, y) in the image.
        is_instant: whether every class but the first marks an event on a single frame.
        optional: the classes that may be missing from the training cases.
        fit_meaning: a description of the score that `fit` returns, for reports.
        alarms: the levels at which a score above a threshold raises an alarm: ``frame``, ``video``, both or none.
        loss: the default loss.
        metrics: the default metrics, in the order shown; the first selects the best checkpoint.
    """

    name = ""
    belongs_to: Literal["clip", "frame", "pixel"] = "clip"
    of_cases = True
    several = False
    exclusive = False
    has_probabilities = False
    outlines_objects = False
    numeric = False
    located = False
    is_instant = False
    optional: tuple[str, ...] = ()
    fit_meaning = "how well the prediction fits"
    alarms: tuple[str, ...] = ()
    loss = "by-task"
    metrics: tuple[str, ...] = ()

    # -- Choices for training and scoring ------------------------------------------------------------------------------

    def choose_metrics(self, output: OutputSpec) -> tuple[str, ...]:
        """Return those of ``metrics`` that are meaningful for an output."""
        return self.metrics

    def further_metrics(self, output: OutputSpec, cases: Sequence[Case]) -> tuple[str, ...]:
        """Return what ``metrics=auto`` adds for these data in a model's final scoring, not in validation."""
        return ()

    def adapt_to(self, info: Any) -> Task:
        """Return the version of the task for this ``ModelInfo``, so that older models keep their predictions."""
        return self

    def may_mirror(self, output: OutputSpec) -> bool:
        """Return whether augmentation may mirror the clips, if ``augment.…`` enables that."""
        return True

    # -- Ground truth

    def is_known(self, case: Case, output: OutputSpec) -> bool:
        """Return whether a case has any ground truth for this output."""
        if output.name in case.targets:
            return True
        return any(value == value for value in case.frame_targets.get(output.name, ()))  # false only for NaN

    def wrong_values(self, output: OutputSpec, known: Floats) -> tuple[Floats, str]:
        """Return the invalid values among the ``known`` targets, and a description of what is allowed."""
        max_index = len(output.classes) - 1
        is_invalid = (known != np.round(known)) | (known < 0) | (known > max_index)
        return known[is_invalid], f"0 to {max_index}, for {', '.join(output.classes)}"

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the classes that a case can have; none for regression."""
        return output.classes

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the true classes of a case, or of any of its frames; masks are not looked at."""
        return ()

    def stratum(self, case: Case, output: OutputSpec) -> str:
        """Return the stratum of a case's target, for stratified train, validation and test splits."""
        return "+".join(sorted(self.classes_in(case, output))) or "unknown"

    def known_values(self, cases: Sequence[Case], output: OutputSpec) -> Floats:
        """Return the known values of an output, of whole cases [n,...] or of all their frames [n]."""
        return np.array([case.targets[output.name] for case in cases if output.name in case.targets], np.float64)

    def true_frames(self, case: Case, output: OutputSpec) -> Floats | None:
        """Return the true value of every frame [T,...], NaN where unknown; None if the case has none."""
        known = case.frame_targets.get(output.name)
        return None if known is None else np.asarray(known, np.float64)

    # -- Predictions

    @property
    def axes(self) -> str:
        """The axes of a network's output, as errors show them."""
        return {"clip": "[B,K]", "frame": "[B,T,K]", "pixel": "[B,T,K,H,W]"}[self.belongs_to]

    def shape(self, output: OutputSpec, video: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of a network's output for clips [B,T,C,H,W]."""
        batch_size, num_frames, _, height, width = video
        num_classes = len(output.classes)
        shapes = {
            "clip": (batch_size, num_classes),
            "frame": (batch_size, num_frames, num_classes),
            "pixel": (batch_size, num_frames, num_classes, height, width),
        }
        return shapes[self.belongs_to]

    def fits(self, found: tuple[int, ...], wanted: tuple[int, ...]) -> bool:
        """Return whether an output may have the shape ``found``, if `shape` has returned ``wanted``."""
        return found == wanted

    def labels(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the names of the numbers that are predicted for one clip or frame."""
        return output.classes

    def list_findings(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the labels that stand for a finding. Of two classes, the last of these is the positive one."""
        return self.labels(output)

    def activate(self, raw: Tensor) -> Tensor:
        """Convert a model's raw output [...,K] to probabilities, numbers or scores."""
        return raw

    def estimate_confidence(self, raw: Tensor) -> Tensor | None:
        """Return the confidence, from 0 to 1, in each class's value of a frame, [B,T,K,1]; None if there is none."""
        return None

    def logits(self, predicted: Tensor) -> Tensor:
        """Undo `activate`, with finite results; only tasks whose outputs are calibrated need it."""
        raise NotImplementedError

    def to_recording(self, predicted: Tensor, sample: Sample) -> Tensor:
        """Map activated predictions from a clip's coordinates to the recording's. Only positions are affected."""
        return predicted

    def conclude(self, predicted: Floats) -> Floats:
        """If the task ``is_instant``, turn the probabilities of a whole video [T,K] into one frame for each event."""
        return predicted

    def decide(self, predicted: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
        """Return the predicted class [...] for probabilities [...,K]."""
        classes: npt.NDArray[np.int64] = predicted.argmax(-1)
        return classes

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the constant raw output that best fits the ``known`` targets: the baseline for a trained model."""
        raise NotImplementedError

    def shrink(self, output: OutputSpec, values: Tensor, fit: Any, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Apply the ``fit`` from `ModelInfo.shrinkage` to a network's values, and return the new outputs by name."""
        raise NotImplementedError

    def choose_alarms(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Choose a threshold for each of `alarms` on validation cases. Omit those that the cases do not determine."""
        return {}

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return a score by which cases are ranked, larger for a better prediction; NaN without ground truth."""
        true = case.true.get(output.name)
        return math.nan if true is None else self._fit(case.predicted[output.name], true)

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return math.nan  # such cases are not ranked

    # -- Tables

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ground truth and prediction of a whole case as columns of ``cases.csv``."""
        return {}

    def frame_columns(self, output: OutputSpec, predicted: Floats, true: Floats) -> dict[str, Any]:
        """Return ground truth and prediction of one frame as columns of ``frames.csv``."""
        return {}

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Parse the table cells that `columns` and `frame_columns` have written.

        Returns:
            The prediction; the ground truth of the case, NaN where unknown; that of its frames [T], None if these have
            no values.

        Raises:
            KeyError: a column is missing. ValueError: a cell holds something else.
        """
        raise NotImplementedError

    # -- The HTML report

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return prediction and ground truth of a case as lines shown beside its video."""
        return []

    def track(self, output: OutputSpec, case: ScoredCase) -> Track | None:
        """Return the timeline of a case, which is plotted below its video; None if there is none."""
        return None

    def mark(self, output: OutputSpec, case: ScoredCase, frame: int, picture: Image.Image, scale: float) -> None:
        """Draw a frame's predictions on its image, which is ``scale`` times as large as the recording."""

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the headings of the output's columns in the table of cases. ``of`` names it if there are several."""
        return []

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the cells below `heads`, from a row of ``cases.csv``."""
        return []

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return the results of all cases as HTML: figures, and a sentence that says how to read them."""
        return ""

    def about_positive(self, output: OutputSpec) -> str:
        """Return a sentence that names the positive class; an empty string if there are no classes."""
        return ""
