"""The ``compare`` command: train the rows that have no finished run yet, compare all runs, and write the tables."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch

from medvid.experiments.compare.compare import Comparison, compare
from medvid.experiments.compare.cost import CostSettings, measure_cost
from medvid.experiments.compare.cross_validation import check_same_design, cross_validate_rows
from medvid.experiments.compare.external_test import FOLDER, ExternalTestData, read_evaluations
from medvid.experiments.compare.figures import write_figures
from medvid.experiments.compare.grouping import check_metrics_unchanged, read_groups
from medvid.experiments.compare.page import log_comparison, write_comparison
from medvid.experiments.compare.rescoring import Rescoring
from medvid.experiments.compare.rows import find_table, list_contenders, parse_row, plan_contenders, tabulate_models
from medvid.experiments.compare.untrained import compare_untrained
from medvid.experiments.cv.options import CvOptions
from medvid.experiments.cv.tracking import track_result
from medvid.experiments.presentation import merge_row_notes
from medvid.experiments.train_many import (
    check_folders,
    check_resamples,
    get_row_folder,
    resolve_first_config,
    train_rows,
)
from medvid.runs.experiment import group_runs
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.parsing import parse_overrides
from medvid.statistics.intervals import RESAMPLES
from medvid.system.devices import create_accelerator
from medvid.system.folder import reserve_folder
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.remarks import make_remarks
from medvid_core.specs import Row


@dataclass(frozen=True, kw_only=True)
class CompareOptions:
    """What is compared, and how. The fields are the options of ``medvid-run compare``.

    Attributes:
        runs: finished runs or cross-validations, by the name of their row; see `read_groups`.
        models: the models to train, one row each.
        table: the name of a table of rows, such as an ablation, that the model's plugin defines.
        rows: further rows, each as ``NAME: key=value key=value``.
        folds: the number of cross-validation folds; None for a single split.
        seeds: the number of seeds per row.
        test_data: an external test set on which all runs are evaluated as well.
        test_settings: ``key=value`` overrides for that evaluation.
        measures_cost: whether the inference cost is measured.
        cost_settings: how long the cost is measured.
        resamples: number of resamples for bootstrap and permutations.
        load_average: the load of the machine before medvid started; None if unknown.
    """

    runs: Mapping[str, Sequence[Path]] = field(default_factory=dict)
    models: Sequence[Row] = ()
    table: str | None = None
    rows: Sequence[str] = ()
    folds: int | None = None
    seeds: int = 1
    test_data: str | None = None
    test_settings: Sequence[str] = ()
    measures_cost: bool = True
    cost_settings: CostSettings = field(default_factory=CostSettings)
    resamples: int = RESAMPLES
    load_average: float | None = None


def train_and_compare(request: TrainingRequest, options: CompareOptions, out: Path) -> Path:
    """Compare finished runs, or first train the models of ``options``; write the tables, and return their folder."""
    _check_options(request, options)
    models = [row.model for row in options.models]
    table = tabulate_models(options.models, out) if options.table is None else find_table(options.models, options.table)
    table = replace(table, rows=(*table.rows, *map(parse_row, options.rows)))
    external_data = ExternalTestData(options.test_data, options.test_settings) if options.test_data else None
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    if table.costs_only and (
        external_data or options.folds or not options.measures_cost or accelerator.num_processes > 1
    ):
        raise ConfigError(
            "This table only measures costs. Run it in one process, without --folds, --test-data or --no-cost."
        )
    row_names = {get_row_folder(out, row.name): row.name for row in table.rows}
    with reserve_folder(accelerator, out) as folder, group_runs(folder, row_names):
        check_folders(folder, [row.name for row in table.rows])
        if table.costs_only:
            rows = list_contenders(table, models, request.settings)
            compare_untrained(rows, request.data, table.summary, folder, progress)
            return folder
        runs = options.runs
        trackers: Sequence[str] = ()
        if options.models:
            check_same_design(folder, options.folds)
            rows = plan_contenders(table, models, request, folder, options.folds or 0)
            trackers = resolve_first_config(rows, request.data).config.train.trackers
            check_model = external_data.check_before_training if external_data else lambda info, resolved: None
            if options.folds:
                cv_options = CvOptions(folds=options.folds, resamples=options.resamples)
                runs = cross_validate_rows(rows, request.data, options.seeds, cv_options, folder, progress, check_model)
            else:
                runs = train_rows(rows, request.data, options.seeds, folder, progress.say, check_model)
        accelerator.wait_for_everyone()  # the main process writes the records
        rescoring = Rescoring(() if options.models else request.settings, folder, progress.say)
        groups = read_groups(runs, rescoring.apply)
        finished_runs = [run for group in groups.values() for run in group]
        if not options.models:  # otherwise they have just been checked
            check_metrics_unchanged(finished_runs)
        evaluations = external_data.score_all(finished_runs, folder, progress.say) if external_data else {}
        if accelerator.is_main_process:
            comparison = compare(groups, options.resamples, progress.say)
            if options.measures_cost:
                comparison = _add_costs(comparison, accelerator.device, options, progress)
            _write_report(comparison, folder, accelerator.device, progress)
            if external_data:
                external_comparison = compare(
                    read_evaluations(groups, evaluations), options.resamples, progress.say, groups
                )
                _write_report(external_comparison, folder / FOLDER, accelerator.device, progress, external_data)
            for entry in comparison.rows:
                track_result(trackers, get_row_folder(folder, entry.name), entry, entry.runs)
    return folder


def _write_report(
    comparison: Comparison,
    out: Path,
    device: torch.device,
    progress: Progress,
    external_data: ExternalTestData | None = None,
) -> None:
    """Write the figures and the tables of a comparison, and show its result."""
    write_comparison(comparison, out, write_figures(comparison, out, device, progress.say, external_data))
    log_comparison(progress, comparison, out)


def _add_costs(comparison: Comparison, device: torch.device, options: CompareOptions, progress: Progress) -> Comparison:
    """Measure the cost of the first run of each row. A row whose code or data are absent gets a note instead."""
    entries = []
    problems = {}
    for entry in comparison.rows:
        progress.say(f"measuring {entry.name} on {device}")
        try:
            cost = measure_cost(entry.trained.directory, device, options.cost_settings, options.load_average)
        except MedvidError as error:
            cost = None
            problems[entry.name] = [f"operations and speed were not measured. {error}"]
            progress.note(f"{entry.name}: {problems[entry.name][0]}")
        entries.append(replace(entry, cost=cost))
    return replace(
        comparison,
        rows=entries,
        notes=[*comparison.notes, *make_remarks("note", merge_row_notes(problems, "These rows"))],
    )


def _check_options(request: TrainingRequest, options: CompareOptions) -> None:
    """Raise a `ConfigError` for options that are invalid or cannot be combined."""
    if not options.models and (options.table or options.rows or request.weights):
        raise ConfigError("--table, --row and --weights need --models, which names the model of the rows.")
    if options.test_settings and not options.test_data:
        raise ConfigError("--test-setting is for the data that --test-data names. Give both.")
    if bool(options.models) == bool(options.runs):
        raise ConfigError(
            "compare takes either finished runs (medvid-run compare RUN RUN … --out DIR) or models to train "
            "(medvid-run compare --models A,B --out DIR)."
        )
    sets_training = not parse_overrides(request.settings).keys() <= set(SCORING_KEYS)
    if options.runs and (sets_training or request.data or options.seeds != 1 or options.folds is not None):
        raise ConfigError(
            "Finished runs have their settings and data; --data, --folds, --seeds and key=value are for --models. "
            f"They can only be scored with other {', '.join(SCORING_KEYS)}."
        )
    if options.folds is not None and options.folds < 2:
        raise ConfigError(f"--folds {options.folds} cannot be used: it must be at least 2.")
    check_resamples(options.resamples)
