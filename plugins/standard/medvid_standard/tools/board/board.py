"""The leaderboard: every installed model, trained and scored on the same fixed benchmark tasks.

A task is called a question, and has one data set and one metric. Each model is trained with its preset ``small``. A
model that preprocesses its videos runs only on the data set of its recipe, and one that needs pretrained weights only
if the user names it.
"""

import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.experiments.compare.compare import ComparisonResults, ComparisonRow, compare
from medvid.experiments.compare.grouping import read_groups
from medvid.experiments.compare.page import write_comparison
from medvid.experiments.train_many import TrainingRow, check_folders, train_rows
from medvid.formatting import counted, number
from medvid.reports.render.tables import TextTable, as_markdown
from medvid.reports.result_tables import name_with_arrow, tabulate_rows
from medvid_core.errors import ConfigError, MedvidError, StoppedError, did_you_mean
from medvid_core.io.files import write_text
from medvid_core.plugins import Registry, registry
from medvid_core.specs import ModelSpec


@dataclass(frozen=True)
class BenchmarkQuestion:
    """One benchmark task of the leaderboard.

    Attributes:
        title: the heading of its table.
        data: name of the data set.
        task: what a model must be able to predict.
        metric: by which models are ranked.
        settings: ``key=value`` overrides for all models.
        source: where to get the data, if they are not built in.
    """

    title: str
    data: str
    task: str
    metric: str
    settings: tuple[str, ...] = ()
    source: str = ""


_HELD_OUT_SEED = "dataset.seed=20261224"
"""A seed that generates synthetic patients on whom no preset was tuned."""

QUESTIONS: Mapping[str, BenchmarkQuestion] = {
    "heart": BenchmarkQuestion(
        title="Outline the left ventricle and its wall in every frame",
        data="echo-phantom",
        task="segmentation",
        metric="dice",
        settings=(_HELD_OUT_SEED, "dataset.cases=150", "split.val=0.05", "split.test=0.76"),
    ),
    "gait": BenchmarkQuestion(
        title="Who of these walking people has a spinal deformity?",
        data="gait-phantom",
        task="classification",
        metric="accuracy",
        settings=(
            _HELD_OUT_SEED,
            "dataset.patients=240",
            "dataset.videos_per_patient=[1,1]",
            "split.val=0.1",
            "split.test=0.42",
        ),
    ),
    "order": BenchmarkQuestion(
        title="Are the frames of this beating heart in order, reversed or shuffled?",
        data="motion-phantom",
        task="classification",
        metric="accuracy",
        settings=("dataset.question=order", "dataset.patients=260", "split.test=0.4"),
    ),
    "ejection-fraction": BenchmarkQuestion(
        title="How much of its blood does this heart eject, in percent?",
        data="motion-phantom",
        task="regression",
        metric="mae",
        settings=(_HELD_OUT_SEED, "dataset.question=ejection_fraction", "dataset.patients=260", "split.test=0.4"),
    ),
    "camus": BenchmarkQuestion(
        title="Outline the left ventricle, its wall and the left atrium, in patients",
        data="camus",
        task="segmentation",
        metric="dice",
        source="https://www.creatis.insa-lyon.fr/Challenge/camus/",
    ),
}
"""The questions, by name."""


def list_eligible_models(
    question: BenchmarkQuestion, plugins: Registry, requested_models: Collection[str] = ()
) -> list[str]:
    """Return the installed models that support a question; those that need pretrained weights only if requested."""
    model_names = []
    for spec in plugins.specs(ModelSpec):
        name = plugins.name_of("model", spec)
        needs_other_data = "preprocess" in spec.recipe and spec.recipe.get("dataset") != question.data
        is_opt_in = spec.needs_weights and name not in requested_models
        if question.task in spec.tasks and not needs_other_data and not is_opt_in:
            model_names.append(name)
    return model_names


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
        question_names: of the questions; empty: all.
        models: names of models; empty: every installed one.
        seeds: number of runs of each model.
        settings: further ``key=value`` overrides for all models.
        folders: question → folder of its data, for those that are not built in; without one, a note says so.
        out: where to write.
        log: shows a line of progress.

    Raises:
        ConfigError: a question or model is unknown, or nothing could be trained. StoppedError: the user stopped a run.
    """
    models_by_question = _select_models(question_names, models, folders)
    tables: list[TextTable] = []
    notes: list[str] = []
    failure_reasons: list[str] = []
    comparisons: dict[str, ComparisonResults] = {}
    for name, eligible_models in models_by_question.items():
        question = QUESTIONS[name]
        if question.source and name not in folders:
            command = f"medvid-run board --questions {name} --folder {name}=FOLDER"
            notes.append(f"The question {name} needs data from {question.source}. Get them, then run: {command}")
            continue
        data = str(folders[name]) if question.source else question.data
        overrides = ["preset=small", *question.settings, *settings, f"metrics=[{question.metric}]"]
        runs, failures = _train_models(eligible_models, data, seeds, overrides, out / name, log)
        comparison = None
        if runs:
            try:
                comparison = compare(read_groups(runs), log=log)
            except MedvidError as error:
                failures["The comparison"] = _summarise_error(error)
        failure_reasons += failures.values()
        if comparison is None:
            notes.append(f"No model has a result for the question {name}. {_describe_failures(failures)}")
        else:
            write_comparison(comparison, out / name)
            comparisons[name] = comparison
            tables.append(_tabulate_question(question, comparison, failures))
            _write_markdown(comparisons, tables, notes, out)  # a board stopped halfway shows what is done
    if failure_reasons and not comparisons:
        raise ConfigError(f"No model has a result. The first reason: {failure_reasons[0]}")
    for note in notes:
        log(f"note     {note}")
    _write_markdown(comparisons, tables, notes, out)
    return tables


def _train_models(
    models: Sequence[str], data: str, seeds: int, overrides: Sequence[str], out: Path, log: Callable[[str], None]
) -> tuple[list[Path], dict[str, str]]:
    """Return the runs of all models, and model → reason for those that failed."""
    runs: list[Path] = []
    failures: dict[str, str] = {}
    for model in models:
        try:
            check_folders(out, [model])
            runs += train_rows([TrainingRow(model, model, overrides)], data, seeds, out, log)[model]
        except StoppedError:
            raise
        except Exception as error:  # whatever a plugin raises
            failures[model] = _summarise_error(error)
            log(f"excluded {model}: {failures[model]}")
    return runs, failures


def _write_markdown(
    comparisons: Mapping[str, ComparisonResults], tables: Sequence[TextTable], notes: Sequence[str], out: Path
) -> None:
    entries = [entry for comparison in comparisons.values() for entry in comparison.rows]
    variant_notes = [f"{entry.name} is {entry.trained.variant}." for entry in entries if entry.trained.variant]
    notes = [*notes, *dict.fromkeys(variant_notes)]
    overview = [_tabulate_overview(comparisons)] if len(comparisons) > 1 else []
    write_text(out / "board.md", as_markdown("The board", notes, [*overview, *tables]))


def _select_models(names: Sequence[str], models: Sequence[str], folders: Mapping[str, Path]) -> dict[str, list[str]]:
    """Validate the arguments, and return the models to train for each question that has any."""
    for name in (*names, *folders):
        if name not in QUESTIONS:
            hint = did_you_mean(name, QUESTIONS)
            raise ConfigError(f"The board has no question {name!r}.{hint} It has: {', '.join(QUESTIONS)}.")
        if name in folders and not QUESTIONS[name].source:
            raise ConfigError(f"The data of the question {name!r} are built in. Leave out --folder {name}=….")
    plugins = registry()
    requested_models = {plugins.name_of("model", plugins.find("model", model).spec) for model in models}
    models_by_question = {}
    for name in names or QUESTIONS:
        eligible_models = list_eligible_models(QUESTIONS[name], plugins, requested_models)
        models_by_question[name] = [
            model for model in eligible_models if not requested_models or model in requested_models
        ]
        if names and not models_by_question[name]:
            raise ConfigError(
                f"None of these models can answer the question {name!r}. These can: {', '.join(eligible_models)}."
            )
    return {name: model_names for name, model_names in models_by_question.items() if model_names}


def _summarise_error(error: Exception) -> str:
    """Return the first line of an error, preceded by its type unless it is one of medvid's errors for users."""
    text = str(error).partition("\n")[0]
    return text if isinstance(error, MedvidError) else f"{type(error).__name__}: {text}"


def _tabulate_overview(comparisons: Mapping[str, ComparisonResults]) -> TextTable:
    """Return a row for each model and a column for each question."""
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
        question.title,
        "model",
        columns,
        introduction,
        _describe_failures(failures),
    )
