"""Train the runs of a series, such as several models with several seeds, and resume where that was stopped."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from medvid.cohort.index import index_data, open_data
from medvid.cohort.splits import fixes_parts
from medvid.evaluation.metric_choice import list_run_metrics, metric_names
from medvid.evaluation.staleness import CurrentData, check_result, check_video_files, list_changed_scoring
from medvid.experiments.continuing import add_metrics, compose_for_resuming, list_inputs, restore_original_defaults
from medvid.formatting import counted
from medvid.run import train_settled
from medvid.runs.records import require_resumable
from medvid.settings.composition import compose
from medvid.settings.origins import DEFAULT
from medvid.settings.parsing import as_word, parse_overrides, quoted_setting
from medvid.settings.resolved import ResolvedConfig
from medvid.training.default_loss import compose_for_outputs
from medvid.training.rescoring import score_again
from medvid.training.setup import check_data, require_trained_heads_early
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import ConfigError, StoppedError
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec, ModelSpec, OutputSpec

Say = Callable[[str], None]
CheckModel = Callable[[ModelInfo, ResolvedConfig], object]


@dataclass(frozen=True)
class Contender:
    """A row of a comparison as it is trained: its name, its model, all its ``key=value`` words, and its start."""

    name: str
    model: str
    settings: Sequence[str]
    settled: PlanAndWeights = field(default_factory=PlanAndWeights)

    @property
    def is_derived(self) -> bool:
        """Whether its model is derived. Such rows are trained first, so that a fault in a change shows at once."""
        return bool(registry().get(ModelSpec, self.model).base)


def train_or_resume(
    directory: Path, composed: ResolvedConfig, settled: PlanAndWeights, name: str, say: Say, scores_hold: bool = True
) -> None:
    """Train a run, resume it if it was stopped, or keep it if it has finished. Lines of progress give its ``name``.

    Unless its ``scores_hold`` (see `check_result`), a finished run is scored again.

    Raises:
        StoppedError: the user, or a scheduler, stopped it.
    """
    try:
        if not StoredRun(directory).is_run:
            say(f"training run {name}")
            train_settled(composed, PlanAndWeights(settled.weights, settled.source), out=directory)
            return
        if not StoredRun(directory).finished:
            say(f"resuming run {name}")
            train_settled(compose_for_resuming(directory, composed), PlanAndWeights(), resume=directory)
            scores_hold = not list_changed_scoring(StoredRun(directory), composed)
        elif scores_hold:
            say(f"kept     run {name}: {directory}")
        if not scores_hold:
            changed = ", ".join(list_changed_scoring(StoredRun(directory), composed))
            cause = f"with other {changed}" if changed else "as a metric or the annotation of a test case has changed"
            say(f"scoring  run {name} again, {cause}")
            score_again(directory, compose_for_resuming(directory, composed))
    except StoppedError as error:
        advice = "Resume with the same command: what is finished is kept."
        raise StoppedError(f"Stopped in {directory}. {advice}") from error


def say_reused(scores_hold: Mapping[Path, bool], say: Say) -> None:
    """Say how many runs of a series are not trained again, given `check_result` of each."""
    finished = [directory for directory in scores_hold if StoredRun(directory).is_run and StoredRun(directory).finished]
    if finished:
        stale = sum(not scores_hold[directory] for directory in finished)
        scored_again = f", and scoring {stale} of them again" if stale else ""
        say(f"reusing  {len(finished)} of {counted(len(scores_hold), 'run')}, trained earlier{scored_again}")


def train_rows(
    rows: Sequence[Contender],
    data: str | None,
    seeds: int,
    out: Path,
    say: Say,
    check_model: CheckModel = lambda info, composed: None,
) -> dict[str, list[Path]]:
    """Train every row with every seed on one split, into ``out/<row>/seed<k>``; return the runs by the row's name.

    Anything that must be refused is refused before the first run starts.

    Args:
        rows: what to train.
        data: a data set's name or a path; None for the phantom of the first model's recipe.
        seeds: number of runs of each row, with seeds starting at ``seed`` (0).
        out: folder of the runs.
        say: shows a line of progress.
        check_model: may refuse the model of a row, which it gets with the settings of its first run.

    Raises:
        ConfigError: a setting cannot be used, rows predict different things, or an existing run has other settings.
    """
    first = compose_first(rows, data)
    asked = [
        {runs_of(out, row.name) / f"seed{n}": compose_row(row, first, f"seed={n}") for n in list_seeds(rows, seeds)}
        for row in rows
    ]
    configs = [restore_original_defaults(of_row, say) for of_row in asked]
    outputs = check_rows(rows, configs, check_model)
    configs = list(map(add_metrics, configs, list_missing_metrics(configs, outputs), strict=True))
    runs = [(row, *run) for row, of_row in zip(rows, configs, strict=True) for run in of_row.items()]
    scores_hold: dict[Path, bool] = {}
    has_new_runs = not all(StoredRun(directory).is_run for _, directory, _ in runs)
    for row, of_row in zip(rows, configs, strict=True):
        scores_hold |= _check_stored_runs(row, of_row, has_new_runs)
    check_video_files(out, index_data(runs[0][2]).cases)
    say_reused(scores_hold, say)
    runs.sort(key=lambda run: not run[0].is_derived)
    for number, (row, directory, composed) in enumerate(runs, 1):
        name = f"{number} of {len(runs)}, {row.name} with seed {composed.config.seed}"
        train_or_resume(directory, composed, row.settled, name, say, scores_hold[directory])
    return {row.name: list(of_row) for row, of_row in zip(rows, configs, strict=True)}


def list_seeds(rows: Sequence[Contender], count: int) -> range:
    """Return the seeds of each row, which start at the setting ``seed``."""
    if count < 1:
        raise ConfigError(f"--seeds {count} cannot be used: it must be at least 1.")
    first = parse_overrides(rows[0].settings).get("seed", 0)
    return range(first, first + count)


def check_rows(
    rows: Sequence[Contender],
    configs: Sequence[Mapping[Path, ResolvedConfig]],
    check_model: CheckModel,
) -> Sequence[OutputSpec]:
    """Return what the rows predict, or refuse them. ``configs`` has the runs of each row, by folder."""
    outputs = {}
    for row, of_row in zip(rows, configs, strict=True):
        composed = next(iter(of_row.values()))
        info = check_data(composed)
        check_model(info, replace(composed, weights_file=row.settled.weights))
        if row.settled.weights is None or (row.settled.plan and row.settled.plan.weights):
            require_trained_heads_early(composed, info)
        outputs[row.name] = info.outputs
    _check_same_outputs(outputs)
    return outputs[rows[0].name]


def list_missing_metrics(
    configs: Sequence[Mapping[Path, ResolvedConfig]], outputs: Sequence[OutputSpec]
) -> list[list[str]]:
    """Return for each row the metrics that only other rows have, from their recipes, their methods or the data."""
    runs = [next(iter(of_row.items())) for of_row in configs]
    if len({(composed.config.metrics, composed.config.train.method) for _, composed in runs}) == 1:
        return [[] for _ in runs]
    cases = index_data(runs[0][1]).cases
    of_rows = []
    for directory, composed in runs:
        names = list_run_metrics(composed, outputs, cases, StoredRun(directory))
        of_rows.append({registry().name_of("metric", registry().get(MetricSpec, name)) for name in names})
    of_all = set().union(*of_rows)
    # As "auto", the slow metrics that the data allow are not computed in each validation.
    has_auto = any("auto" in composed.config.metrics for _, composed in runs)
    automatic = set(metric_names(["auto"], outputs, cases)) if has_auto else set()
    return [sorted({"auto" if name in automatic else name for name in of_all - names}) for names in of_rows]


def compose_first(rows: Sequence[Contender], data: str | None) -> ResolvedConfig:
    """Return the settings of the first row, which decide the data of all."""
    return compose(registry(), rows[0].model, data, rows[0].settings, plan=rows[0].settled.plan)


def compose_row(row: Contender, first: ResolvedConfig, *further: str) -> ResolvedConfig:
    """Return the settings of a row with the data, split, preset and scoring size of the first, and further words."""
    settings = first.settings
    keys = [key for part in ("dataset", "split", "preset") for key in settings if key.partition(".")[0] == part]
    words = [*row.settings, *(as_word(key, settings[key]) for key in (*keys, "evaluate.at")), *further]
    composed = compose_for_outputs(
        partial(compose, registry(), row.model, overrides=words, weights=row.settled.listed, plan=row.settled.plan)
    )
    # The user has not typed these words, and an earlier release may have begun with other defaults.
    untyped = set(keys).difference(["preset"], parse_overrides(further))
    defaults = {key: DEFAULT for key in untyped if first.origins.get(key) == DEFAULT}
    return replace(composed, origins=composed.origins | defaults)


def _check_stored_runs(row: Contender, configs: Mapping[Path, ResolvedConfig], has_new_runs: bool) -> dict[Path, bool]:
    """Return `check_result` of each run of a row. Its seeds share their data and their split.

    A random split is stratified, so a corrected test label may change it. That matters only if it ``has_new_runs``.
    """
    begun = next((run for run in map(StoredRun, configs) if run.is_run), None)
    if begun is None:
        return dict.fromkeys(configs, True)
    first = replace(configs[begun.path], weights_file=row.settled.weights)
    index = index_data(first)
    unusable = begun.record.get("dataset", {}).get("skipped", {})  # they were left out before the split was made
    data = open_data(first, replace(index, skipped={**unusable, **index.skipped}))
    current = CurrentData(data.index, first.outputs(data.index.outputs))
    splits = {split: {case.case_id for case in cases} for split, cases in data.splits.items()}
    is_random = not first.config.split.file and not fixes_parts(index.cases)
    was_random = begun.record.get("dataset", {}).get("has_random_split")
    if is_random and was_random and not has_new_runs:
        splits = {split: set(case_ids) for split, case_ids in begun.splits.items()}
    return {
        directory: check_result(directory, list_inputs(directory, composed, row.settled, current, splits))
        for directory, composed in configs.items()
    }


def _check_same_outputs(outputs: Mapping[str, Sequence[OutputSpec]]) -> None:
    """Raise a `ConfigError` unless all rows predict the same."""
    first, *others = outputs
    of_first = [names_of([output]) for output in outputs[first]]
    for other in others:
        if names_of(outputs[other]) != names_of(outputs[first]):
            common = [output.name for output in outputs[other] if names_of([output]) in of_first]
            advice = f"For both, set {quoted_setting('outputs', common)}." if common else "Compare models of one task."
            raise ConfigError(
                f"{first} and {other} cannot be compared: {first} predicts {names_of(outputs[first])}; "
                f"{other} {names_of(outputs[other])}. {advice}"
            )


def names_of(outputs: Sequence[OutputSpec]) -> str:
    """Describe an output in words."""
    return "; ".join(f"{output.name}: {output.task} of {', '.join(output.classes)}" for output in outputs)


def check_resamples(resamples: int) -> None:
    """Refuse a number of resamples that is too small for an interval."""
    if resamples < 100:
        raise ConfigError(f"--resamples {resamples} cannot be used: it must be at least 100.")


def runs_of(out: Path, row: str) -> Path:
    """Return the folder of the runs of the row with this name."""
    return out / re.sub(r"[^\w.+-]+", "-", row).strip("-.")


def check_folders(out: Path, names: Sequence[str]) -> None:
    """Refuse runs that are too old to be joined (`DataError`), and rows that would share a folder (`ConfigError`)."""
    for begun in StoredRun.find(out):
        require_resumable(begun)
    folders = [runs_of(out, name.casefold()) for name in names]
    for name, folder in zip(names, folders, strict=True):
        if folders.count(folder) > 1:
            raise ConfigError(f"--models names {name} twice, or a --row has much the same name. Give each its own.")
