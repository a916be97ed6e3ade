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
from medvid_standard.prepare.stages import (
    PreparedCase,
    Stage,
    prepare_case,
    resolve_stage_settings,
    select_needed_stages,
)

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
        keeps_refused: whether a case with an `Assessment.refusal` counts as prepared, although it lacks the streams.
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
        return replace(self, stages=add_result_hashes(self.stages))

    def prepare(self, cases: Sequence[Case], cache: str, accelerator: Accelerator, progress: Progress) -> PreparedCases:
        """Run the pipeline on the cases, sharded over the processes; see `medvid.cohort.preparation.Preparation`.

        Raises:
            Exception: whatever else a stage raises, with a note of the case.
        """
        root = find_cache_root(cache)
        require_shared(accelerator, root, "cache=DIR, or --cache DIR")
        Cache(root).remove_abandoned()
        group = create_waiting_group(accelerator.num_processes)
        shard = cases[accelerator.process_index :: accelerator.num_processes]
        preparation = self
        # The code of a user's plugin may have been edited without a new version, so its cache keys must also reflect
        # what the stages compute (see `add_result_hashes`). That is skipped if the only case is the synthetic probe.
        if is_editable_preprocessor(self.name) and any(case.case_id != PROBE_CASE_ID for case in shard):
            preparation = self._with_result_hashes
        # Building a network consumes random numbers, and later results must not depend on the state of the cache.
        with progress, torch.random.fork_rng(devices=[]):
            may_start_helpers = accelerator.num_processes == 1 and accelerator.device.type == "cpu"
            shard_results = _prepare_shard(shard, preparation, root, accelerator.device, progress, may_start_helpers)
        results = gather_results(shard_results, accelerator.num_processes, group)
        return self._collect_results(cases, results, root)

    def _collect_results(
        self, cases: Sequence[Case], results: Mapping[str, PreparedCase | str], root: Path
    ) -> PreparedCases:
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


def _prepare_shard(
    cases: Sequence[Case],
    preparation: Staged,
    root: Path,
    device: torch.device,
    progress: Progress,
    may_start_helpers: bool,
) -> dict[str, PreparedCase | str]:
    """Prepare cases; return each one's result, or the reason why it is skipped.

    Cases that another process is preparing are deferred, so that all processes share the work. With
    ``may_start_helpers``, helper processes are started at the first cache miss, if many cases remain.
    """
    non_blocking_cache = Cache(root, wait=False)
    blocking_cache = Cache(root)
    results: dict[str, PreparedCase | str] = {}
    pending_cases = list(cases)
    must_wait = False
    helper_seconds: dict[str, float] = {}
    with ExitStack() as helpers:
        while pending_cases:
            busy_cases = []
            for case in progress.track(pending_cases, "waiting for another process" if must_wait else "preparing"):
                cache = blocking_cache if must_wait else non_blocking_cache
                try:
                    result = _try_prepare_case(case, preparation, cache, device)
                except EntryBusyError:
                    busy_cases.append(case)
                    continue
                results[case.case_id] = result
                must_wait = False  # wait for one case only, then check the others again
                was_computed = isinstance(result, PreparedCase) and result.computed
                has_many_cases_left = len(cases) - len(results) >= _MIN_CASES_FOR_HELPERS
                if may_start_helpers and was_computed and has_many_cases_left:
                    num_helpers = count_affordable_helpers()
                    helper_seconds = helpers.enter_context(run_helpers(cases, preparation, root, num_helpers))
                    may_start_helpers = False
            must_wait = len(busy_cases) == len(pending_cases)  # this pass made no progress
            pending_cases = busy_cases
    # This process found the helpers' results in the cache, but they count as computed in this run.
    for case_id, seconds in helper_seconds.items():
        result = results[case_id]
        if isinstance(result, PreparedCase):
            results[case_id] = replace(result, computed=1, seconds=seconds)
    return results


def _try_prepare_case(case: Case, preparation: Staged, cache: Cache, device: torch.device) -> PreparedCase | str:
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
