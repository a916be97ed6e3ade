"""What ``predict`` gives to the `Writer` of a format, to the reports, and to the hook ``medvid_predicted``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from medvid.prediction.outcome import Prediction
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks.scored_case import ScoredCase


@dataclass(frozen=True, kw_only=True)
class Predicted:
    """The `Prediction` for one case, with its files.

    Attributes:
        folder: of this case alone.
        prediction: it has counted the pixels of the masks, but does not hold them. For the masks of an annotation,
            it has only its case and outputs.
        masks: the PNG file of each frame, where the value of a pixel is its class; empty if none are predicted.
        video: whether the user wants videos.
    """

    folder: Path
    prediction: Prediction
    masks: Sequence[Path] = ()
    video: bool = False

    @property
    def case(self) -> Case:
        """The video."""
        return self.prediction.case

    @property
    def outputs(self) -> Sequence[OutputSpec]:
        """What the model predicts."""
        return self.prediction.outputs

    @property
    def scored(self) -> ScoredCase | None:
        """All predictions other than masks, with the ground truth; None if there are none."""
        return self.prediction.scored


@dataclass(frozen=True, kw_only=True)
class PredictRequest:
    """The plan of a ``predict`` command, which a `Writer` gets before the first case.

    Attributes:
        out: holds the folders of the cases, whose names never begin with ``_``.
        cases: each with its folder, which exists once the case is complete; an earlier command may have written it.
        model: what predicts.
        made: the ``model`` with the hash of its ``weights``, versions and ``settings``, as in ``made.json``.
        prepared: whether the model sees prepared videos, whose frames and pixels are not those of the recordings.
        progress: shows lines and bars.
        notes: how the probabilities were calibrated, if they were.
    """

    out: Path
    cases: Sequence[tuple[Case, Path]]
    model: ModelInfo
    made: Mapping[str, Any]
    prepared: bool
    progress: Progress
    notes: Sequence[str] = ()


class Writer(Protocol):
    """Writes predictions in the format that ``predict --format`` names."""

    def write(self, predicted: Predicted) -> None:
        """Write one case, in the process that predicted it. A `DataError` skips only this case."""

    def finish(self) -> None:
        """Write what spans several cases; called on the main process at the end, even if no case was left to do."""
