"""Released functions whose work a method or another function now does. Only their old import paths lead here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from accelerate import Accelerator

from medvid.cohort.contents import Content
from medvid.cohort.folds import Folds
from medvid.cohort.index import check_processes_have_same_data
from medvid.cohort.splits import describe_missing_classes
from medvid.cohort.strata import Cohort
from medvid_core.arrays import Bools
from medvid_core.config.settings import SplitConfig
from medvid_core.data.cases import Case
from medvid_core.data.parts import Splits
from medvid_core.data.sampling import RankBatches
from medvid_core.runs.stored import StoredRun, _in_todays_format
from medvid_core.specs import OutputSpec
from medvid_core.training.session import Session

MEMORY, RESULT = StoredRun.IDENTITIES, StoredRun.CV


def run_of(file: Path) -> Path:
    """See `StoredRun.of_model`."""
    return StoredRun.of_model(file).path


def config_beside(file: Path) -> Path | None:
    """See `StoredRun.config_file`."""
    return StoredRun.of_model(file).config_file


def folds_file(folder: Path) -> Path:
    """See `StoredRun.folds_file`."""
    return StoredRun(folder).folds_file


def runs_of(folder: Path) -> tuple[Path, ...]:
    """See `StoredRun.runs`."""
    return tuple(run.path for run in StoredRun(folder).runs)


def read_record(directory: Path) -> dict[str, Any]:
    """See `StoredRun.training_record`."""
    return StoredRun(directory).training_record


def read_splits(run: Path) -> dict[str, list[str]]:
    """See `StoredRun.splits`."""
    return StoredRun(run).splits


def check_format(directory: Path, record: Mapping[str, Any]) -> None:
    """See `StoredRun.require_resumable`."""
    run = StoredRun(directory)
    run.training_record = _in_todays_format(record, directory)
    run.require_resumable()


def check_formats(folder: Path) -> None:
    """See `StoredRun.require_resumable`."""
    for run in StoredRun.find(folder):
        run.require_resumable()


def rescore(directory: Path) -> str:
    """See `StoredRun.how_to_rescore`."""
    return StoredRun(directory).how_to_rescore


def check_folds(folds: Folds, cases: Sequence[Case], config: SplitConfig, where: str) -> None:
    """See `Folds.check`."""
    folds.check(cases, config, where)


def draw_part(cohort: Cohort, rest: Bools, fraction: float, seed: Sequence[int], draws: int) -> Bools:
    """See `Cohort.draw_part`."""
    return cohort.draw_part(rest, fraction, seed, draws)


def remarks(splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, Content], drawn: bool) -> list[str]:
    """See `describe_missing_classes`."""
    return describe_missing_classes(splits, outputs, contents, random_split=drawn)


def require_same_data(front: Accelerator, cases: Sequence[Case]) -> None:
    """See `check_processes_have_same_data`."""
    check_processes_have_same_data(front, cases)


def plan_batches(session: Session, batch_size: int, rank: int, processes: int) -> RankBatches:
    """See `Session.plan_batches`."""
    return session.plan_batches(batch_size, rank, processes)
