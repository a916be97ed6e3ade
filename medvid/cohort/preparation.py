"""Apply a preprocessor to whole videos, before clips are cut from them."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol, cast

from accelerate import Accelerator

from medvid.cohort.splits.usable import check_classes_left
from medvid.cohort.steps import PreprocessingStep, plan_steps
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, ComponentConfig
from medvid.system.header import format_preparation_lines
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.plugins import Registry
from medvid_core.specs import OutputSpec, PreprocessorSpec, resolve
from medvid_core.tasks import drop_unneeded_masks


@dataclass(frozen=True)
class PreparedCases:
    """The result of applying a preprocessor to whole videos.

    Attributes:
        cases: the preprocessed cases, by id.
        skipped: for each case that failed, its id → the reason.
        record: plain data for the run's record, see `format_preparation_lines`.
    """

    cases: Mapping[str, Case]
    skipped: Mapping[str, str]
    record: Mapping[str, Any]

    def select(self, cases: Sequence[Case]) -> list[Case]:
        """Return those of the given cases that were prepared, in order."""
        return [self.cases[case.case_id] for case in cases if case.case_id in self.cases]

    def format_lines(self) -> list[str]:
        """Return the log lines that describe the preprocessing, with all its warnings."""
        return format_preparation_lines(self.record, max_remarks=None)

    def check_classes(self, cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
        """Raise a `DataError` if all cases of some class have failed preprocessing."""
        failed_cases = [case for case in cases if case.case_id in self.skipped and case.split != "test"]
        check_classes_left(failed_cases, list(self.cases.values()), outputs, self.skipped)


class Preparation(Protocol):
    """What ``PreprocessorSpec.prepare`` builds: applies a preprocessor to whole videos."""

    @property
    def provides(self) -> Sequence[str]:
        """The streams that every prepared case has."""

    def prepare(self, cases: Sequence[Case], cache: str, accelerator: Accelerator, progress: Progress) -> PreparedCases:
        """Prepare cases, and leave out those that cannot be.

        Args:
            cases: the cases as indexed; the same on every process.
            cache: the folder of prepared videos; empty for the user's default cache.
            accelerator: the processes, and the device of each. All processes return the same result.
            progress: shows a progress bar.

        Raises:
            DataError: none could be prepared. CacheError: the cache cannot be written to, or its disk is full.
        """


def plan_preparation(registry: Registry, preprocessor: ComponentConfig, streams: Sequence[str]) -> Preparation | None:
    """Build the `Preparation` that a configuration selects; None if it selects no preprocessor.

    Args:
        registry: the installed plugins.
        preprocessor: the preprocessor and its configuration.
        streams: what the model reads.

    Raises:
        PluginError: no plugin offers it. ConfigError: something it needs is missing.
    """
    if preprocessor.name == NO_PREPROCESSOR:
        return None
    build = resolve(registry.get(PreprocessorSpec, preprocessor.name).prepare)
    return cast(
        Preparation, build(registry.find("preprocessor", preprocessor.name).full_name, preprocessor.config, streams)
    )


def plan_clip_steps(
    registry: Registry, needed: Sequence[str], preparation: Preparation | None, cases: Iterable[Case]
) -> list[PreprocessingStep]:
    """Return the per-clip preprocessing steps for the needed streams that some cases lack after preparation."""
    if preparation is None:
        stream_names = {tuple(case.streams) for case in cases}
    else:
        stream_names = {
            tuple(name for name, source in case.streams.items() if source.kind == "numbers") for case in cases
        }
    stream_sets = list(map(set, stream_names))
    available = set.intersection(*stream_sets) if stream_sets else set()
    if preparation is not None:
        available.update(preparation.provides)
    return plan_steps(registry, needed, available)


def prepare_index(
    index: Index,
    resolved: ResolvedConfig,
    preparation: Preparation,
    accelerator: Accelerator,
    progress: Progress,
    omitted: frozenset[str] = frozenset(),
) -> tuple[Index, PreparedCases]:
    """Prepare all cases of a data set but the ``omitted`` ones, each with what the model's outputs need.

    Returns:
        The index, with the cases that could not be prepared added to ``skipped``; and the outcome for its cases.

    Raises:
        MedvidError: as `Preparation.prepare` does.
    """
    outputs = resolved.outputs(index.outputs)
    skipped = omitted.union(index.skipped)
    cases = [
        drop_unneeded_masks(case, outputs) for case in (*index.cases, *index.unlabelled) if case.case_id not in skipped
    ]
    prepared = preparation.prepare(cases, resolved.config.cache, accelerator, progress)
    return replace(index, skipped={**index.skipped, **prepared.skipped}), prepared
