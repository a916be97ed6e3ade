"""The ``compare`` command: compares several models, or variants of one model, on the same test cases.

The result is a table like that of a paper. Each *row* is one model with its settings, and has one *run* (a training)
per seed. The rows come from one of two sources::

    medvid-run compare runs/a runs/b --out study                  # finished runs: nothing is trained
    medvid-run compare --models unet,vivim --seeds 2 --out study  # trains study/unet/seed0, study/unet/seed1, ...

`train_and_compare` takes these steps:

1. Train the runs that the output folder does not hold yet. With ``--folds``, each run is a cross-validation.
2. Read the runs of each row, and check that all were tested on the same cases in the same way.
3. With ``--test-data``, also evaluate every run on that external test set.
4. Compute confidence intervals and paired tests, measure the inference cost, and write the tables and figures.

A plugin's table may be ``costs_only``. Then untrained networks are timed in place of all these steps.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from accelerate import Accelerator

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.experiments.compare.benchmarking import CostSettings
from medvid.experiments.compare.checks import check_metrics_unchanged
from medvid.experiments.compare.compare import compare
from medvid.experiments.compare.cross_validation import check_same_design, cross_validate_rows
from medvid.experiments.compare.external_test import FOLDER, ExternalTestData, read_evaluations
from medvid.experiments.compare.figures import write_figures
from medvid.experiments.compare.grouping import read_groups
from medvid.experiments.compare.measure_cost import measure_cost
from medvid.experiments.compare.page import log_comparison, write_comparison
from medvid.experiments.compare.rescoring import Rescoring
from medvid.experiments.compare.results import ComparisonResults
from medvid.experiments.compare.row_planning import plan_training_rows
from medvid.experiments.compare.rows import (
    build_training_rows,
    find_table,
    parse_row,
    tabulate_models,
)
from medvid.experiments.compare.untrained import compare_untrained
from medvid.experiments.cv.options import CvOptions
from medvid.experiments.cv.tracking import track_result
from medvid.experiments.presentation import merge_row_notes
from medvid.experiments.train_many import (
    TrainingRow,
    check_folders,
    check_resamples,
    get_row_folder,
    resolve_first_config,
    train_rows,
)
from medvid.runs.experiment import group_runs
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.parsing import parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid.statistics.bootstrap import RESAMPLES
from medvid.system.devices import create_accelerator
from medvid.system.folder import reserve_folder
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import make_remarks
from medvid_core.specs import Row, Table


@dataclass(frozen=True, kw_only=True)
class CompareOptions:
    """What is compared, and how. The fields are the options of ``medvid-run compare``.

    Attributes:
        runs: the folders of finished runs or cross-validations, by the name of their row; see `read_groups`.
        models: the models to train, one row each.
        table: the name of a predefined set of rows, such as an ablation, in the model's plugin.
        rows: further rows to train, each as ``NAME: key=value key=value``.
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
    """Compare finished runs, or first train the models of ``options``; write the tables, and return their folder.

    Args:
        request: the data, the settings and the initial weights that all rows share.
        options: the rows, and how they are compared.
        out: the output folder. Runs that it already holds are reused.
    """
    _check_options(request, options)
    table = _build_table(options, out)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    if table.costs_only:
        _check_costs_only_options(options, accelerator.num_processes)
    row_names_by_folder = {get_row_folder(out, row.name): row.name for row in table.rows}
    with reserve_folder(accelerator, out) as folder, group_runs(folder, row_names_by_folder):
        check_folders(folder, [row.name for row in table.rows])
        experiment = _Experiment(request, options, folder, accelerator, progress)
        if table.costs_only:
            experiment.measure_untrained(table)
        elif options.models:
            experiment.train_and_compare_rows(table)
        else:
            experiment.compare_finished_runs()
    return folder


def _build_table(options: CompareOptions, out: Path) -> Table:
    """Return the rows to train: one per model or those of ``--table``, and then those of ``--row``.

    If finished runs are compared, the table has no rows.
    """
    table = tabulate_models(options.models, out) if options.table is None else find_table(options.models, options.table)
    extra_rows = [parse_row(row_text) for row_text in options.rows]
    return replace(table, rows=(*table.rows, *extra_rows))


@dataclass(frozen=True)
class _Experiment:
    """One ``compare`` command whose output folder is locked. Each public method is one mode of the command."""

    request: TrainingRequest
    options: CompareOptions
    out: Path
    accelerator: Accelerator
    progress: Progress

    @property
    def _model_names(self) -> list[str]:
        return [row.model for row in self.options.models]

    @property
    def _external_data(self) -> ExternalTestData | None:
        if not self.options.test_data:
            return None
        return ExternalTestData(self.options.test_data, self.options.test_settings)

    def measure_untrained(self, table: Table) -> None:
        """Write the time and the memory that each row's network needs, without training it."""
        rows = build_training_rows(table, self._model_names, self.request.settings)
        compare_untrained(rows, self.request.data, table.summary, self.out, self.progress)

    def train_and_compare_rows(self, table: Table) -> None:
        """Train the missing runs of each row, and compare the rows."""
        check_same_design(self.out, self.options.folds)
        rows = plan_training_rows(table, self._model_names, self.request, self.out, self.options.folds or 0)
        trackers = resolve_first_config(rows, self.request.data).config.train.trackers
        run_folders_by_row = self._train(rows)
        self.accelerator.wait_for_everyone()  # the main process writes the files that are read next
        self._compare_and_report(read_groups(run_folders_by_row), trackers)

    def compare_finished_runs(self) -> None:
        """Compare the runs that the user has named. If the command has other metrics, they are scored again first."""
        self.accelerator.wait_for_everyone()
        rescoring = Rescoring(self.request.settings, self.out, self.progress.say)
        runs_by_row = read_groups(self.options.runs, rescoring.apply)
        check_metrics_unchanged(_list_all_runs(runs_by_row))
        self._compare_and_report(runs_by_row, trackers=())

    def _train(self, rows: Sequence[TrainingRow]) -> dict[str, list[Path]]:
        """Train or cross-validate every row with every seed, and return the folders of the runs by row name."""
        data = self.request.data
        num_seeds = self.options.seeds
        if not self.options.folds:
            return train_rows(rows, data, num_seeds, self.out, self.progress.say, self._check_testable)
        cv_options = CvOptions(folds=self.options.folds, resamples=self.options.resamples)
        return cross_validate_rows(rows, data, num_seeds, cv_options, self.out, self.progress, self._check_testable)

    def _check_testable(self, info: ModelInfo, resolved: ResolvedConfig) -> None:
        """Before a model is trained, raise an error if it could not be evaluated on the external test set."""
        if external_data := self._external_data:
            external_data.check_before_training(info, resolved)

    def _compare_and_report(self, runs_by_row: Mapping[str, Sequence[FinishedRun]], trackers: Sequence[str]) -> None:
        """Write the comparison on the runs' test split and, if there is one, on the external test set.

        ``trackers`` names the experiment trackers, such as TensorBoard, that receive the result of each row.
        """
        log = self.progress.say
        external_data = self._external_data
        # All processes take part in the evaluations. The statistics and reports are made by the main process alone.
        evaluation_folders = {}
        if external_data:
            evaluation_folders = external_data.score_all(_list_all_runs(runs_by_row), self.out, log)
        if not self.accelerator.is_main_process:
            return

        comparison = compare(runs_by_row, self.options.resamples, log)
        if self.options.measures_cost:
            comparison = self._add_costs(comparison)
        self._write_report(comparison, self.out)
        if external_data:
            evaluations_by_row = read_evaluations(runs_by_row, evaluation_folders)
            external_comparison = compare(evaluations_by_row, self.options.resamples, log, original_runs=runs_by_row)
            self._write_report(external_comparison, self.out / FOLDER, external_data)
        for row in comparison.rows:
            track_result(trackers, get_row_folder(self.out, row.name), row, row.runs)

    def _write_report(
        self, comparison: ComparisonResults, folder: Path, external_data: ExternalTestData | None = None
    ) -> None:
        """Write the figures and the tables of a comparison, and log its result."""
        figures = write_figures(comparison, folder, self.accelerator.device, self.progress.say, external_data)
        write_comparison(comparison, folder, figures)
        log_comparison(self.progress, comparison, folder)

    def _add_costs(self, comparison: ComparisonResults) -> ComparisonResults:
        """Measure the inference cost of each row's first run. A row whose code or data are absent gets a note."""
        device = self.accelerator.device
        measured_rows = []
        notes_by_row = {}
        for row in comparison.rows:
            self.progress.say(f"measuring {row.name} on {device}")
            try:
                cost = measure_cost(
                    row.trained.directory, device, self.options.cost_settings, self.options.load_average
                )
            except MedvidError as error:
                cost = None
                note = f"Operations and speed were not measured. {error}"
                notes_by_row[row.name] = [note]
                self.progress.note(f"{row.name}: {note}")
            measured_rows.append(replace(row, cost=cost))
        cost_notes = make_remarks("note", merge_row_notes(notes_by_row, "These rows"))
        return replace(comparison, rows=measured_rows, notes=[*comparison.notes, *cost_notes])


def _list_all_runs(runs_by_row: Mapping[str, Sequence[FinishedRun]]) -> list[FinishedRun]:
    return [run for runs in runs_by_row.values() for run in runs]


def _check_costs_only_options(options: CompareOptions, num_processes: int) -> None:
    """Raise a `ConfigError` for options that make no sense if nothing is trained or scored."""
    if options.test_data or options.folds or not options.measures_cost or num_processes > 1:
        raise ConfigError(
            f"This table only measures costs. Run it in one process, without {spell_option('folds')}, "
            "--test-data or --no-cost."
        )


def _check_options(request: TrainingRequest, options: CompareOptions) -> None:
    """Raise a `ConfigError` for options that are invalid or cannot be combined."""
    if not options.models and (options.table or options.rows or request.weights):
        raise ConfigError(
            f"--table, --row and {spell_option('weights')} need --models, which names the model of the rows."
        )
    if options.test_settings and not options.test_data:
        raise ConfigError("--test-setting is for the data that --test-data names. Give both.")
    if bool(options.models) == bool(options.runs):
        raise ConfigError(
            "compare takes either finished runs (medvid-run compare RUN RUN … --out DIR) or models to train "
            "(medvid-run compare --models A,B --out DIR)."
        )
    has_training_settings = any(key not in SCORING_KEYS for key in parse_overrides(request.settings))
    has_training_options = bool(request.data) or options.seeds != 1 or options.folds is not None
    if options.runs and (has_training_settings or has_training_options):
        raise ConfigError(
            f"Finished runs have their settings and data; {spell_option('data')}, {spell_option('folds')}, "
            f"{spell_option('seeds')} and key=value are for --models. "
            f"They can only be scored with other {', '.join(SCORING_KEYS)}."
        )
    if options.folds is not None and options.folds < 2:
        raise ConfigError(f"{spell_option('folds')} {options.folds} cannot be used: it must be at least 2.")
    check_resamples(options.resamples)
