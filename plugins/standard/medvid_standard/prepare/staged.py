"""Process whole videos in stages whose results are cached, shared by processes and runs.

Every process takes its share of the cases, then waits for the others. A case that cannot be prepared is left out with
the reason, and the rest continues. Any other error (disk, memory, a stage) aborts.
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
from medvid.system.cache_folder import find_root
from medvid.system.progress import Progress
from medvid.training.scaling.hosts import require_shared
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, MedvidError
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_standard.prepare.cache import BusyError, Cache
from medvid_standard.prepare.edits import add_result_hashes, is_editable_preprocessor
from medvid_standard.prepare.helpers import affordable, helped
from medvid_standard.prepare.stages import Prepared, Stage, all_ready, prepare_case, wanted

_MANY = 16
"""Number of cases for which it is worth starting other processes, which takes seconds."""


@dataclass(frozen=True)
class Staged:
    """A preprocessor that works in stages.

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
        """Return this preparation for a command that shows the reason for a refusal in place of an answer."""
        return replace(self, keeps_refused=True)

    @cached_property
    def _with_result_hashes(self) -> Staged:
        return replace(self, stages=add_result_hashes(self.stages))

    def prepare(self, cases: Sequence[Case], cache: str, accelerator: Accelerator, progress: Progress) -> PreparedCases:
        """Process cases in stages, every process its share: see `medvid.cohort.preparation.Preparation`.

        Raises:
            Exception: whatever else a stage raises, with a note of the case.
        """
        root = find_root(cache)
        require_shared(accelerator, root, "cache=DIR, or --cache DIR")
        Cache(root).sweep()
        group = create_waiting_group(accelerator.num_processes)
        mine = cases[accelerator.process_index :: accelerator.num_processes]
        preparation = self
        if is_editable_preprocessor(self.name) and any(case.case_id != PROBE_CASE_ID for case in mine):
            preparation = self._with_result_hashes
        # building a network draws at random: later results must not depend on the state of the cache
        with progress, torch.random.fork_rng(devices=[]):
            alone = accelerator.num_processes == 1 and accelerator.device.type == "cpu"
            own = _share(mine, preparation, root, accelerator.device, progress, alone)
        found = gather_results(own, accelerator.num_processes, group)
        prepared = {case.case_id: got for case in cases if isinstance(got := found[case.case_id], Prepared)}
        skipped = {case.case_id: got for case in cases if isinstance(got := found[case.case_id], str)}
        if not prepared and cases:
            reasons = "\n".join(f"  {name}: {reason}" for name, reason in list(skipped.items())[:5])
            advice = for_commands(f"\n{self.advice}") if self.advice else ""
            raise DataError(f"None of {len(cases)} case(s) could be prepared by {self.name}:\n{reasons}{advice}")
        record = {
            **self.to_dict(),
            "stages": [stage.name for stage in self.stages],
            "cache": str(root),
            "cases": len(prepared),
            "from_cache": sum(not each.computed for each in prepared.values()),
            "computed": sum(each.computed > 0 for each in prepared.values()),
            "seconds": round(sum(each.seconds for each in prepared.values()), 2),
            "left_out": len(skipped),
            "remarks": {name: list(each.notes) for name, each in prepared.items() if each.notes},
        }
        return PreparedCases({name: each.case for name, each in prepared.items()}, skipped, record)


def in_stages(name: str, config: Any, stages: Sequence[Stage], streams: Sequence[str], version: str = "1") -> Staged:
    """Return a preparation in stages; called by preprocessors.

    Args:
        name: full name, as passed to ``PreprocessorSpec.prepare``.
        config: of the preprocessor, a dataclass.
        stages: all its stages, in order.
        streams: the streams that the model reads; stages that they do not need are left out.
        version: change it whenever the output of the stages changes.

    Raises:
        ConfigError: something that a stage needs is not available.
    """
    chosen = all_ready(wanted(stages, ("video", *streams)))
    return Staged(name=name, settings=dataclasses.asdict(config), version=f"{name} {version}", stages=chosen)


def _share(
    cases: Sequence[Case], preparation: Staged, root: Path, device: torch.device, progress: Progress, alone: bool
) -> dict[str, Prepared | str]:
    """Prepare cases; those that another process is preparing come last, so that all share the work.

    If this process is ``alone`` and many cases are left after the first that is not in the cache, others are started.
    """
    eager, patient = Cache(root, wait=False), Cache(root)
    found: dict[str, Prepared | str] = {}
    left, stuck = list(cases), False
    others: dict[str, float] = {}
    with ExitStack() as helpers:
        while left:
            busy = []
            for case in progress.track(left, "waiting for another process" if stuck else "preparing"):
                try:
                    found[case.case_id] = one = _one(case, preparation, patient if stuck else eager, device)
                    stuck = False  # wait for one, then check the others again
                except BusyError:
                    busy.append(case)
                    continue
                if alone and isinstance(one, Prepared) and one.computed and len(cases) - len(found) >= _MANY:
                    others = helpers.enter_context(helped(cases, preparation, root, affordable()))
                    alone = False
            left, stuck = busy, len(busy) == len(left)
    for name, seconds in others.items():
        if isinstance(theirs := found[name], Prepared):
            found[name] = replace(theirs, computed=1, seconds=seconds)
    return found


def _one(case: Case, preparation: Staged, cache: Cache, device: torch.device) -> Prepared | str:
    """Prepare one case, or say why that is impossible; errors not caused by this video are raised."""
    try:
        found = prepare_case(case, preparation.stages, cache, device, preparation.version)
    except DataError as error:
        return str(error)
    except BusyError, MedvidError:
        raise
    except Exception as error:
        error.add_note(f"This happened while {preparation.name} prepared the case {case.case_id!r}.")
        raise
    if (assessment := found.case.assessment) and assessment.refusal and not preparation.keeps_refused:
        return assessment.refusal
    if "mask" in case.streams and "mask" not in found.case.streams:
        return f"its masks do not fit the video that {preparation.name} cuts out of it; set preprocess=none"
    return found
