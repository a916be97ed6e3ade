"""The result of scoring, as passed to medvid's reports and to plugins through the hook ``medvid_scored``."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import nn

from medvid.evaluation.scorer import Scorer
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.json import write_json
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun


@dataclass(frozen=True, kw_only=True)
class Scored:
    """A model with its scored cases, at the end of training or of ``evaluate``.

    Attributes:
        folder: the output folder, which already holds ``cases.csv`` and the other tables.
        trained: whether this ends a training run.
        record: the content of ``run.json`` or ``summary.json``; see `StoredRun.record`.
        model: the model, in evaluation mode.
        cases: the scored cases, including those that could not be read.
        rows: each case's row of ``cases.csv``, with the predictions.
        scorer: outputs, metrics and settings, and a way to predict again.
        metrics: name → whether higher is better.
        progress: prints messages and progress bars.
        columns: the subgroup columns, as column name → the value of each case.
        index: the whole data set as it was read, before any classes were mapped.

    These are set only after training:
        run: the run; ``run.update`` adds to its record.
        cases_of_all_splits: the cases of all splits, preprocessed like ``cases``.
        unlabelled: the videos without masks whose patients are not held out.
        single_frame_rows: the rows of some cases when each frame is predicted without temporal context.
        prepare_again: takes a case, a function that changes a video, and a cache folder. It changes the case's raw
            videos and preprocesses them, or raises a `DataError`. It needs a preprocessor and a single process, and
            is None otherwise.
    """

    folder: Path
    trained: bool
    record: Mapping[str, Any]
    model: nn.Module
    cases: Sequence[Case]
    rows: Sequence[CaseRow]
    scorer: Scorer
    metrics: Mapping[str, bool]
    progress: Progress
    columns: Mapping[str, Sequence[str]] = field(default_factory=dict)
    index: Index | None = None

    run: Run | None = None
    cases_of_all_splits: Sequence[Case] = ()
    unlabelled: Sequence[Case] = ()
    single_frame_rows: Sequence[CaseRow] = ()
    prepare_again: Callable[[Case, Callable[[Case], Case], str], Case] | None = None

    def write_summary(self) -> None:
        """Write ``record`` as the record of an evaluation."""
        write_json(self.folder / StoredRun.SUMMARY, self.record)
