"""The task ``reconstruction`` with its loss, metric and data set.

The network computes its reconstruction error itself and returns it as its only output. Loss and metric just read it.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from medvid.formatting import counted
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets
from medvid_core.arrays import Floats
from medvid_core.data.cases import Batch, Case, Index, drop_masks
from medvid_core.metrics import CaseMetric, ScoredCase
from medvid_core.plugins import registry
from medvid_core.specs import NoSettings, OutputSpec, resolve
from medvid_core.tasks import Cells, Task, parse_number
from medvid_encoders import studies
from medvid_encoders.config import UnlabelledConfig
from medvid_standard.datasets import list_videos_at

OUTPUT = OutputSpec(name="error", task="reconstruction", classes=("error",))


class Reconstruction(Task):
    """Reconstruct the masked patches of a clip. Every video is its own ground truth."""

    name = "reconstruction"
    of_cases = False
    fit_meaning = "how small the error of the reconstruction is"
    loss = "reconstruction"
    metrics = ("reconstruction-error",)

    def is_known(self, case: Case, output: OutputSpec) -> bool:
        """Return true: no annotation is needed."""
        return True

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return no classes."""
        return ()

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the negative error."""
        return -float(case.predicted[output.name][0])

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return the error."""
        return {f"predicted/{output.name}": float(case.predicted[output.name][0])}

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, None]:
        """Read the error back from a row of the table of cases."""
        return np.array([parse_number(row[f"predicted/{output.name}"])]), np.array(math.nan), None


class ReconstructionLoss:
    """The network's error, averaged over clips."""

    def __init__(self, config: NoSettings, outputs: tuple[OutputSpec, ...]) -> None:
        self.name = outputs[0].name

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of clips."""
        return {"error": batch["video"].new_full((), len(batch["video"]))}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sum of their errors."""
        return {"error": outputs[self.name].sum()}


class ReconstructionError(CaseMetric):
    """Mean squared error of the masked patches, averaged per video and then over videos."""

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the mean over the video's windows."""
        return {self.column(output): float(case.predicted[output.name][0]) for output in self.outputs}


def index(root: Path | str | None, config: UnlabelledConfig) -> Index:
    """List all videos in a folder or table; without one, those of the echo phantom.

    Patients in the data set's validation or test split are excluded, so that they do not leak into later evaluations.

    Raises:
        DataError: there are no videos.
        ConfigError: several data sets match the layout.
    """
    if isinstance(root, Path) and studies.can_read(root):
        root = root / studies.TABLE  # read it as a plain manifest, with each video as a case
    if isinstance(root, Path) and not config.read and not find_matching_datasets(registry(), root):
        return replace(list_videos_at(root, nested=True), outputs=(OUTPUT,))
    spec, root, settings = resolve_dataset_config(registry(), None if root is None else str(root), config.read)
    source_index: Index = resolve(spec.unlabelled or spec.index)(root, settings)
    held_out_patients = {case.group_id for case in source_index.cases if case.split in ("val", "test")}
    training_cases = [drop_masks(case) for case in source_index.cases if case.group_id not in held_out_patients]
    unlabelled_cases = tuple(
        replace(case, split=None, targets={}, frame_targets={}, points={}) for case in training_cases
    )
    notes: tuple[str, ...] = ()
    if held_out_patients:
        notes = (
            f"Pretraining excludes {counted(len(held_out_patients), 'patient')} of the data's validation and test "
            "splits.",
        )
    return Index(
        cases=unlabelled_cases,
        outputs=(OUTPUT,),
        skipped=source_index.skipped,
        notes=notes,
        paths=source_index.paths,
        synthetic=source_index.synthetic,
    )
