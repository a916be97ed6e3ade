"""Build the temporary session on which a benchmark runs: a few real videos, and a network with random weights."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch

from medvid.cohort.index import index_data
from medvid.cohort.preparation import Preparation
from medvid.cohort.split_data import SplitData
from medvid.fitting.session import Session
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.system.clocks import Clock
from medvid.system.progress import Progress
from medvid.training.cohort import Cohort
from medvid.training.inputs import build_model_info, plan_reading
from medvid.training.run_setup import RunSetup
from medvid.training.scaling.strategies import enable_checkpointing
from medvid.training.setup import assemble_session, build_learner
from medvid_core.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import DataError
from medvid_core.runs.record import Run
from medvid_core.tasks import drop_unneeded_masks

_PREPROCESSING_TRIAL_S = 2
"""Preprocessing is timed until it has taken this long."""


def build_trial_session(resolved: ResolvedConfig, cases: Sequence[Case]) -> Session:
    """Return a single-process session on a few cases, with random weights. It prints and records nothing."""
    config = resolved.config
    accelerator = devices.create_accelerator(config.train.precision)
    index = index_data(resolved)
    info = build_model_info(resolved, index.outputs, index.cases)
    cases = [drop_unneeded_masks(case, info.outputs) for case in cases]
    clip_plan, preparation = plan_reading(resolved, info, SplitData(index, {}))
    preprocessing_speed: dict[str, float] = {}
    if preparation is not None:
        cases, preprocessing_speed = _prepare_for_trial(preparation, cases, config, accelerator.device)
    cases = [case for case in cases if _is_readable(case, clip_plan)]
    if not cases:
        raise DataError("none of the sampled videos can be read")
    setup = RunSetup(
        resolved=resolved, run=Run(Path(), main=False), accelerator=accelerator, progress=Progress(enabled=False)
    )
    data = SplitData(index, {"train": list(cases), "val": [], "test": []})
    cohort = Cohort(data, info, clip_plan, prepared=preprocessing_speed)
    learner = build_learner(setup, cohort, is_trial=True)
    learner.network.to(accelerator.device)
    session = assemble_session(setup, cohort, learner)
    enable_checkpointing(session)
    return session


def _prepare_for_trial(
    preparation: Preparation, cases: Sequence[Case], config: RunConfig, device: torch.device
) -> tuple[list[Case], dict[str, float]]:
    """Preprocess some cases; return those that succeed, and ``{"seconds_per_frame": …}`` if that could be measured.

    The first case is not timed, because its time includes loading the preprocessor.
    """
    local_accelerator = devices.create_local_accelerator(device)
    prepared_cases = list[Case]()
    seconds = 0.0
    frames = 0.0
    for case in cases:
        with suppress(DataError):
            clock = Clock()
            prepared = preparation.prepare([case], config.cache, local_accelerator, Progress(enabled=False))
            prepared_cases += prepared.select([case])
            if len(prepared_cases) > 1:
                seconds += clock.seconds()
                frames += case.frames / getattr(config.preprocess.config, "stride", 1)  # with a stride, few are kept
        if seconds > _PREPROCESSING_TRIAL_S:
            break
    speed = {"seconds_per_frame": seconds / frames} if frames else {}
    return prepared_cases, speed


def _is_readable(case: Case, clip_plan: ClipPlan) -> bool:
    with suppress(DataError):  # the run itself reports damaged cases
        return bool(clip_plan.read(case, *clip_plan.window(case)))
    return False
