"""The leaderboard: every installed model, trained and scored on the same fixed benchmark tasks.

A *question* is one benchmark task, with one data set and one metric; see `medvid_standard.tools.board.questions`.
A *run* is one training of a model with one seed, and a *comparison* scores all runs of one question. `write_board`
trains each model with its preset ``small``, and writes::

    out/board.md                      notes, an overview, and a table for each question
    out/<question>/                   the question's comparison
    out/<question>/<model>/seed<k>/   a run
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.experiments.compare.compare import compare
from medvid.experiments.compare.grouping import read_groups
from medvid.experiments.compare.page import write_comparison
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.experiments.train_many import TrainingRow, check_folders, train_rows
from medvid.formatting import counted, number
from medvid.reports.render.tables import TextTable, as_markdown
from medvid.reports.result_tables import name_with_arrow, tabulate_rows
from medvid_core.errors import ConfigError, MedvidError, StoppedError
from medvid_core.io.files import write_text
from medvid_standard.tools.board.questions import QUESTIONS, BenchmarkQuestion, select_models


def write_board(
    question_names: Sequence[str],
    models: Sequence[str],
    seeds: int,
    settings: Sequence[str],
    folders: Mapping[str, Path],
    out: Path,
    log: Callable[[str], None],
) -> list[TextTable]:
    """Train what is missing, compare, and write ``board.md``; return its tables.

    Finished runs are kept in ``out/<question>/<model>/seed<k>``. A model that fails does not affect the others: the
    board says why.

    Args:
        question_names: the questions to answer; empty: all.
        models: names of models; empty: every installed one.
        seeds: number of runs of each model.
        settings: further ``key=value`` overrides for all models.
        folders: question → folder of its data, for those that are not built in; without one, a note says so.
        out: where to write.
        log: shows a line of progress.

    Raises:
        ConfigError: a question or model is unknown, or nothing could be trained. StoppedError: the user stopped a run.
    """
    models_by_question = select_models(question_names, models, folders)
    board = _Board()
    failure_reasons: list[str] = []
    for name, eligible_models in models_by_question.items():
        question = QUESTIONS[name]
        if question.needs_download and name not in folders:
            board.notes.append(_describe_missing_data(name))
            continue
        data = str(folders[name]) if question.needs_download else question.data
        overrides = ["preset=small", *question.settings, *settings, f"metrics=[{question.metric}]"]
        comparison, failures = _train_and_compare(eligible_models, data, seeds, overrides, out / name, log)
        failure_reasons += failures.values()
        if comparison is None:
            board.notes.append(f"No model has a result for the question {name}. {_describe_failures(failures)}")
            continue
        write_comparison(comparison, out / name)
        board.comparisons[name] = comparison
        board.tables.append(_tabulate_question(question, comparison, failures))
        board.write(out)  # a board stopped halfway shows what is done

    if failure_reasons and not board.comparisons:
        raise ConfigError(f"No model has a result. The first reason: {failure_reasons[0]}")
    for note in board.notes:
        log(f"note     {note}")
    board.write(out)
    return board.tables


@dataclass
class _Board:
    """The content of ``board.md``: a comparison and a table for each answered question, and notes on the others."""

    comparisons: dict[str, ComparisonResults] = field(default_factory=dict)
    tables: list[TextTable] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def write(self, out: Path) -> None:
        """Write ``board.md``. It also notes each model that is a variant of the published one."""
        entries = [entry for comparison in self.comparisons.values() for entry in comparison.rows]
        variant_notes = [f"{entry.name} is {entry.trained.variant}." for entry in entries if entry.trained.variant]
        notes = [*self.notes, *dict.fromkeys(variant_notes)]
        overview = [_tabulate_overview(self.comparisons)] if len(self.comparisons) > 1 else []
        write_text(out / "board.md", as_markdown("The board", notes, [*overview, *self.tables]))


def _describe_missing_data(name: str) -> str:
    command = f"medvid-run board --questions {name} --folder {name}=FOLDER"
    return f"The question {name} needs data from {QUESTIONS[name].source}. Get them, then run: {command}"


def _train_and_compare(
    models: Sequence[str], data: str, seeds: int, overrides: Sequence[str], out: Path, log: Callable[[str], None]
) -> tuple[ComparisonResults | None, dict[str, str]]:
    """Return the comparison of the models, or None if there is none; and the reason for each failure, by name."""
    runs, failures = _train_models(models, data, seeds, overrides, out, log)
    if not runs:
        return None, failures
    try:
        return compare(read_groups(runs), log=log), failures
    except MedvidError as error:
        return None, {**failures, "The comparison": _summarise_error(error)}


def _train_models(
    models: Sequence[str], data: str, seeds: int, overrides: Sequence[str], out: Path, log: Callable[[str], None]
) -> tuple[list[Path], dict[str, str]]:
    """Return the runs of all models, and model → reason for those that failed."""
    runs: list[Path] = []
    failures: dict[str, str] = {}
    for model in models:
        try:
            check_folders(out, [model])
            row = TrainingRow(name=model, model=model, settings=overrides)
            runs_by_model = train_rows([row], data, seeds, out, log)
            runs += runs_by_model[model]
        except StoppedError:
            raise
        except Exception as error:  # whatever a plugin raises
            failures[model] = _summarise_error(error)
            log(f"excluded {model}: {failures[model]}")
    return runs, failures


def _summarise_error(error: Exception) -> str:
    """Return the first line of an error, preceded by its type unless it is one of medvid's errors for users."""
    text = str(error).partition("\n")[0]
    return text if isinstance(error, MedvidError) else f"{type(error).__name__}: {text}"


def _tabulate_overview(comparisons: Mapping[str, ComparisonResults]) -> TextTable:
    """Return a row for each model and a column for each question, which shows the question's main metric."""
    # label of a row → name of a question → formatted score
    models: dict[str, dict[str, str]] = {}
    baselines: dict[str, dict[str, str]] = {}
    for name, comparison in comparisons.items():
        for entry in comparison.rows:
            models.setdefault(entry.name, {})[name] = number(entry[comparison.headline].value)
        for row in comparison.baselines.values():
            baselines.setdefault(row.label, {})[name] = number(row[comparison.headline].value)
    header = [
        "model",
        *(f"{name}: {name_with_arrow(comparison, comparison.headline)}" for name, comparison in comparisons.items()),
    ]
    rows = [[label, *(cells.get(name, "") for name in comparisons)] for label, cells in (models | baselines).items()]
    return TextTable("Overview", header, rows)


def _describe_failures(failures: Mapping[str, str]) -> str:
    return " ".join(f"{name} failed: {reason}" for name, reason in failures.items())


def _tabulate_question(
    question: BenchmarkQuestion, comparison: ComparisonResults, failures: Mapping[str, str]
) -> TextTable:
    """Return the table of one question, the best model first."""
    metric = question.metric
    ranked = sorted(comparison.rows, key=lambda entry: entry[metric].value, reverse=comparison.is_higher_better(metric))
    columns: dict[str, Callable[[ComparisonRow], str]] = {
        "minutes": lambda entry: f"{statistics.fmean(run.record['seconds'] for run in entry.runs) / 60:.1f}",
        "parameters, M": lambda entry: f"{entry.trained.record['model']['parameters'] / 1e6:.2f}",
    }
    runs = counted(max(len(entry.runs) for entry in comparison.rows), "run")
    introduction = (
        f"{comparison.first_run.data.get('name')}, {counted(comparison.patients, 'test patient')}, "
        f"{runs} of each model. In brackets the 95 % interval over patients."
    )
    return tabulate_rows(
        replace(comparison, rows=ranked),
        [metric],
        title=question.title,
        heading="model",
        columns=columns,
        lead=introduction,
        after=_describe_failures(failures),
    )
