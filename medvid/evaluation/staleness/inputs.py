"""The current inputs of a result, which `check_result` compares with those that were stored with it.

A "fingerprint" is a hash of content, so it stays the same if the data move to another folder. A "series" is a set of
runs whose results are pooled, such as the folds of ``cv`` or the seeds of ``compare``.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from medvid.cohort.fingerprints import (
    fingerprint,
    fingerprint_annotations,
)
from medvid.cohort.recordings import CaseFiles
from medvid.media.fan import find_fan_mask
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Index
from medvid_core.specs import OutputSpec


@dataclass(frozen=True)
class CurrentData:
    """The cases as they are now. Each fingerprint is computed once, however many runs are compared with it.

    Attributes:
        index: all cases, before any preprocessing.
        outputs: what the model predicts.
    """

    index: Index
    outputs: Sequence[OutputSpec]

    @cached_property
    def fingerprint(self) -> str:
        """A hash of all cases, with their patients and labels."""
        return fingerprint(self.index)

    @cached_property
    def annotations(self) -> dict[str, str]:
        """Case id → the hashes of its annotations; see `fingerprint_annotations`."""
        return fingerprint_annotations(self.index, self.outputs)

    @cached_property
    def files(self) -> dict[str, CaseFiles]:
        """The files of each case, with its masks."""
        return {case.case_id: CaseFiles(case, find_fan_mask(case)) for case in self.index.cases}


@dataclass(frozen=True, kw_only=True)
class ResultInputs:
    """The current inputs of a result, to compare with those that it recorded. Unset fields are not compared.

    Attributes:
        settings: values by dotted key.
        initial_weights: see `PlanAndWeights.describe_initial_weights`; empty for random initialisation.
        resolved: the resolved config of a run. If it is given, the run's code, scoring settings, video files (byte
            by byte) and unlabelled videos are compared too.
        data: the cases.
        splits: the ids of the training, validation and test cases.
        metrics: the names of an evaluation's metrics; for a run, the metrics that the current command requests.
        outputs: the outputs that an evaluation scores.
        is_resumed: whether a single run is resumed. It may then lose cases, and it scores its test cases again.
            The results of a series (folds or seeds) are pooled, so there only the test annotations may change.
        is_in_grid_search: whether the run's validation score selects among the points of a grid search.
        advice: the last sentence of an error message; by default, the advice for a run of a series.
    """

    settings: Mapping[str, Any] = field(default_factory=dict)
    initial_weights: Mapping[str, Any] | None = None
    resolved: ResolvedConfig | None = None
    data: CurrentData | None = None
    splits: Mapping[str, Set[str]] = field(default_factory=dict)
    metrics: Sequence[str] = ()
    outputs: tuple[OutputSpec, ...] = ()
    is_resumed: bool = False
    is_in_grid_search: bool = False
    advice: str = ""
