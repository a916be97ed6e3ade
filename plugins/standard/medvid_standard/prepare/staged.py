"""A preprocessing pipeline for whole videos, whose stage results are cached and shared by processes and runs.

A preprocessor builds a `Staged` with `in_stages`; training and prediction then call `Staged.prepare` with their cases.
The steps are defined in `medvid_standard.prepare.stages`.

Every process prepares its shard of the cases, then waits for the others. A case that cannot be prepared is skipped,
with the reason, and the rest continues. Any other error (disk, memory, a bug in a stage) aborts.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator

from medvid.audience import for_commands
from medvid.cohort.preparation import PreparedCases
from medvid.own.preprocessor_probes import PROBE_CASE_ID
from medvid.system.cache_folder import find_cache_root
from medvid.system.progress import Progress
from medvid.training.scaling.hosts import require_shared
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, MedvidError
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_standard.prepare.cache import Cache, EntryBusyError
from medvid_standard.prepare.edits import add_result_hashes, is_editable_preprocessor
from medvid_standard.prepare.helpers import count_affordable_helpers, run_helpers
from medvid_standard.prepare.runner import PreparedCase, prepare_case
from medvid_standard.prepare.stages import Stage, resolve_stage_settings, select_needed_stages

_CaseResult = PreparedCase | str
"""A prepared case, or the reason why it is skipped."""

_MIN_CASES_FOR_HELPERS = 16
"""The number of remaining cases from which it is worth starting helper processes, which takes seconds."""


@dataclass(frozen=True)
class Staged:
    """A preprocessor that is a pipeline of `Stage` steps.

    Attributes:
        name: full name, ``distribution/name``.
        settings: its configuration, as plain data.
        version: version of the preprocessor and its output.
        stages: the stages that the model's streams need, in order.
        keeps_refused: whether a case that a stage has rejected counts as prepared, although it lacks the streams.
        advice: what to do if no case can be prepared.
    """

    name: str
    settings: Mapping[str, Any]
    version: str
    stages: tuple[Stage, ...]
    keeps_refused: bool = False
    advice: str = ""

    @property
    def provides(self) -> tuple[str, ...]:
        """Streams that every prepared case has."""
        return tuple(dict.fromkeys(name for stage in self.stages for name in stage.provides))

    def to_dict(self) -> dict[str, Any]:
        """Return name and settings, as stored in the header of a model file."""
        return {"name": self.name, **self.settings}

    def keep_refused(self) -> Staged:
        """Return a copy that keeps rejected cases, for a command that shows the reason in place of a prediction."""
        return replace(self, keeps_refused=True)

    @cached_property
    def _with_result_hashes(self) -> Staged:
        """A copy whose cache keys also cover what each stage computes for a small synthetic video."""
        return replace(self, stages=add_result_hashes(self.stages))

    def prepare(self, cases: Sequence[Case], cache: str, accelerator: Accelerator, progress: Progress) -> PreparedCases:
        """Run the pipeline on the cases, sharded over the processes; see `medvid.cohort.preparation.Preparation`.

        Raises:
            Exception: whatever else a stage raises, with a note of the case.
        """
        root = find_cache_root(cache)
        require_shared(accelerator, root, option="cache=DIR, or --cache DIR")
        Cache(root).remove_abandoned()
        process_group = create_waiting_group(accelerator.num_processes)
        shard = cases[accelerator.process_index :: accelerator.num_processes]
        preparation = self._with_result_hashes if self._needs_result_hashes(shard) else self
        # Building a network consumes random numbers, and later results must not depend on the state of the cache.
        with progress, torch.random.fork_rng(devices=[]):
            may_start_helpers = accelerator.num_processes == 1 and accelerator.device.type == "cpu"
            shard_results = _ShardRun(shard, preparation, root, accelerator.device, progress, may_start_helpers).run()
        results = gather_results(shard_results, accelerator.num_processes, process_group)
        return self._collect_results(cases, results, root)

    def _needs_result_hashes(self, cases: Sequence[Case]) -> bool:
        """Whether the stages belong to a user's plugin, whose code may have been edited without a new version.

        The hashes are not needed if the only case is itself the synthetic video with which plugins are probed.
        """
        return is_editable_preprocessor(self.name) and any(case.case_id != PROBE_CASE_ID for case in cases)

    def _collect_results(self, cases: Sequence[Case], results: Mapping[str, _CaseResult], root: Path) -> PreparedCases:
        """Separate prepared from skipped cases, and summarise them for the run's record. DataError: all are skipped."""
        prepared: dict[str, PreparedCase] = {}
        skipped: dict[str, str] = {}
        for case in cases:
            result = results[case.case_id]
            if isinstance(result, PreparedCase):
                prepared[case.case_id] = result
            else:
                skipped[case.case_id] = result
        if not prepared and cases:
            reasons = "\n".join(f"  {name}: {reason}" for name, reason in list(skipped.items())[:5])
            advice = for_commands(f"\n{self.advice}") if self.advice else ""
            raise DataError(f"None of {len(cases)} case(s) could be prepared by {self.name}:\n{reasons}{advice}")
        record = {
            **self.to_dict(),
            "stages": [stage.name for stage in self.stages],
            "cache": str(root),
            "cases": len(prepared),
            "from_cache": sum(not result.computed for result in prepared.values()),
            "computed": sum(result.computed > 0 for result in prepared.values()),
            "seconds": round(sum(result.seconds for result in prepared.values()), 2),
            "left_out": len(skipped),
            "remarks": {name: list(result.notes) for name, result in prepared.items() if result.notes},
        }
        return PreparedCases({name: result.case for name, result in prepared.items()}, skipped, record)


def in_stages(name: str, config: Any, stages: Sequence[Stage], streams: Sequence[str], version: str = "1") -> Staged:
    """Return the pipeline of those stages that a model needs; called by preprocessors.

    Args:
        name: full name, as passed to ``PreprocessorSpec.prepare``.
        config: of the preprocessor, a dataclass.
        stages: all its stages, in order.
        streams: the streams that the model reads; stages that they do not need are skipped.
        version: change it whenever the output of the stages changes.

    Raises:
        ConfigError: something that a stage needs is not available.
    """
    needed_stages = resolve_stage_settings(select_needed_stages(stages, ("video", *streams)))
    return Staged(name=name, settings=dataclasses.asdict(config), version=f"{name} {version}", stages=needed_stages)


class _ShardRun:
    """Prepares the cases of one process, while other processes may be filling the same cache.

    With ``may_start_helpers``, helper processes are started at the first cache miss, if many cases remain.
    """

    def __init__(
        self,
        cases: Sequence[Case],
        preparation: Staged,
        root: Path,
        device: torch.device,
        progress: Progress,
        may_start_helpers: bool,
    ) -> None:
        self.cases = cases
        self.preparation = preparation
        self.root = root
        self.device = device
        self.progress = progress
        self.may_start_helpers = may_start_helpers
        self.results: dict[str, _CaseResult] = {}
        self.running_helpers = ExitStack()
        self.helper_seconds: dict[str, float] = {}  # by case id; `run_helpers` fills it when the helpers are stopped

    def run(self) -> dict[str, _CaseResult]:
        """Return the result of each case, by its id.

        Each pass defers the cases that another process is busy with. If a pass has deferred all its cases, there is no
        other work left, so the next pass waits for its first case.
        """
        pending_cases = list(self.cases)
        all_were_busy = False
        with self.running_helpers:
            while pending_cases:
                busy_cases = self._run_pass(pending_cases, waits_for_first=all_were_busy)
                all_were_busy = len(busy_cases) == len(pending_cases)
                pending_cases = busy_cases
        self._count_helper_results_as_computed()
        return self.results

    def _run_pass(self, cases: Sequence[Case], waits_for_first: bool) -> list[Case]:
        """Try each case once; return those that another process is busy with."""
        busy_cases = []
        title = "waiting for another process" if waits_for_first else "preparing"
        for position, case in enumerate(self.progress.track(cases, title)):
            cache = Cache(self.root, wait=waits_for_first and position == 0)
            try:
                result = _try_prepare_case(case, self.preparation, cache, self.device)
            except EntryBusyError:
                busy_cases.append(case)
                continue
            self.results[case.case_id] = result
            was_cache_miss = isinstance(result, PreparedCase) and result.computed > 0
            if was_cache_miss:
                self._start_helpers_if_worthwhile()
        return busy_cases

    def _start_helpers_if_worthwhile(self) -> None:
        num_cases_left = len(self.cases) - len(self.results)
        if self.may_start_helpers and num_cases_left >= _MIN_CASES_FOR_HELPERS:
            helpers = run_helpers(self.cases, self.preparation, self.root, count_affordable_helpers())
            self.helper_seconds = self.running_helpers.enter_context(helpers)
            self.may_start_helpers = False  # they are started only once

    def _count_helper_results_as_computed(self) -> None:
        """This process found the helpers' results in the cache, but they count as computed in this run."""
        for case_id, seconds in self.helper_seconds.items():
            result = self.results[case_id]
            if isinstance(result, PreparedCase):
                self.results[case_id] = replace(result, computed=1, seconds=seconds)


def _try_prepare_case(case: Case, preparation: Staged, cache: Cache, device: torch.device) -> _CaseResult:
    """Prepare one case, or return why that is impossible; errors not caused by this video are raised."""
    try:
        prepared = prepare_case(case, preparation.stages, cache, device, preparation.version)
    except DataError as error:
        return str(error)
    except EntryBusyError, MedvidError:
        raise
    except Exception as error:
        error.add_note(f"This happened while {preparation.name} prepared the case {case.case_id!r}.")
        raise
    assessment = prepared.case.assessment
    if assessment and assessment.refusal and not preparation.keeps_refused:
        return assessment.refusal
    # A stage that makes a new video drops all streams of the old one, including the masks that training needs.
    if "mask" in case.streams and "mask" not in prepared.case.streams:
        return f"its masks do not fit the video that {preparation.name} cuts out of it; set preprocess=none"
    return prepared
