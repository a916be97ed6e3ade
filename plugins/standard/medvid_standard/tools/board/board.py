"""The board: every installed model on the same fixed questions.

A model takes part by being installed. Each question has a data set, and each model answers with its own preset
``small``; a model that prepares its videos answers only on the data set of its recipe, and one that needs published
weights only if it is named.
"""

import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.experiments.compare.compare import Comparison, Entry, compare
from medvid.experiments.compare.grouping import read_groups
from medvid.experiments.compare.page import write_comparison
from medvid.experiments.train_many import Contender, check_folders, train_rows
from medvid.formatting import counted, number
from medvid.reports.render.tables import Table, as_markdown
from medvid.reports.result_tables import name_with_arrow, tabulate_rows
from medvid_core.errors import ConfigError, MedvidError, StoppedError, did_you_mean
from medvid_core.io.files import write_text
from medvid_core.plugins import Registry, registry
from medvid_core.specs import ModelSpec


@dataclass(frozen=True)
class Question:
    """One question of the board.

    Attributes:
        title: what is asked.
        data: name of the data set.
        task: what a model must be able to predict.
        metric: by which models are ranked.
        settings: ``key=value`` words for all models.
        source: where to get the data, if they are not built in.
    """

    title: str
    data: str
    task: str
    metric: str
    settings: tuple[str, ...] = ()
    source: str = ""


_UNSEEN = "dataset.seed=20261224"
"""Patients on whom no preset was tuned."""

QUESTIONS: Mapping[str, Question] = {
    "heart": Question(
        "Outline the left ventricle and its wall in every frame",
        "echo-phantom",
        "segmentation",
        "dice",
        (_UNSEEN, "dataset.cases=150", "split.val=0.05", "split.test=0.76"),
    ),
    "gait": Question(
        "Who of these walking people has a spinal deformity?",
        "gait-phantom",
        "classification",
        "accuracy",
        (_UNSEEN, "dataset.patients=240", "dataset.videos_per_patient=[1,1]", "split.val=0.1", "split.test=0.42"),
    ),
    "order": Question(
        "Are the frames of this beating heart in order, reversed or shuffled?",
        "motion-phantom",
        "classification",
        "accuracy",
        ("dataset.question=order", "dataset.patients=260", "split.test=0.4"),
    ),
    "ejection-fraction": Question(
        "How much of its blood does this heart eject, in percent?",
        "motion-phantom",
        "regression",
        "mae",
        (_UNSEEN, "dataset.question=ejection_fraction", "dataset.patients=260", "split.test=0.4"),
    ),
    "camus": Question(
        "Outline the left ventricle, its wall and the left atrium, in patients",
        "camus",
        "segmentation",
        "dice",
        source="https://www.creatis.insa-lyon.fr/Challenge/camus/",
    ),
}
"""The questions, by name."""


def contestants(question: Question, plugins: Registry, named: Collection[str] = ()) -> list[str]:
    """Return the names of the installed models that can answer a question; of those that need weights, the named."""
    found = []
    for spec in plugins.specs(ModelSpec):
        prepares = "preprocess" in spec.recipe and spec.recipe.get("dataset") != question.data
        name = plugins.name_of("model", spec)
        if question.task in spec.tasks and not prepares and (name in named or not spec.needs_weights):
            found.append(name)
    return found


def write_board(
    names: Sequence[str],
    models: Sequence[str],
    seeds: int,
    settings: Sequence[str],
    folders: Mapping[str, Path],
    out: Path,
    say: Callable[[str], None],
) -> list[Table]:
    """Train what is missing, compare, and write ``board.md``; return its tables.

    Finished runs are kept in ``out/<question>/<model>/seed<k>``. A model that fails does not affect the others: the
    board says why.

    Args:
        names: of the questions; empty: all.
        models: names of models; empty: every installed one.
        seeds: number of runs of each model.
        settings: further ``key=value`` words for all models.
        folders: question → folder of its data, for those that are not built in; without one, a note says so.
        out: where to write.
        say: shows a line of progress.

    Raises:
        ConfigError: a question or model is unknown, or nothing could be trained. StoppedError: the user stopped a run.
    """
    wanted = _checked(names, models, folders)
    tables, notes, reasons, answered = list[Table](), list[str](), list[str](), dict[str, Comparison]()
    for name, able in wanted.items():
        question = QUESTIONS[name]
        if question.source and name not in folders:
            command = f"medvid-run board --questions {name} --folder {name}=FOLDER"
            notes.append(f"The question {name} needs data from {question.source}. Get them, then run: {command}")
            continue
        data = str(folders[name]) if question.source else question.data
        words = ["preset=small", *question.settings, *settings, f"metrics=[{question.metric}]"]
        runs, failed = _trained(able, data, seeds, words, out / name, say)
        try:
            found = compare(read_groups(runs), say=say) if runs else None
        except MedvidError as error:
            found, failed["The comparison"] = None, _reason(error)
        reasons += failed.values()
        if found is None:
            notes.append(f"No model answered the question {name}. {_failures(failed)}")
        else:
            write_comparison(found, out / name)
            answered[name] = found
            tables.append(_table(question, found, failed))
            _write_markdown(answered, tables, notes, out)  # a board stopped halfway shows what is done
    if reasons and not answered:
        raise ConfigError(f"No model could answer. The first reason: {reasons[0]}")
    for note in notes:
        say(f"note     {note}")
    _write_markdown(answered, tables, notes, out)
    return tables


def _trained(
    models: Sequence[str], data: str, seeds: int, words: Sequence[str], out: Path, say: Callable[[str], None]
) -> tuple[list[Path], dict[str, str]]:
    """Return the runs of all models, and model → reason for those that failed."""
    runs, failed = list[Path](), dict[str, str]()
    for model in models:
        try:
            check_folders(out, [model])
            runs += train_rows([Contender(model, model, words)], data, seeds, out, say)[model]
        except StoppedError:
            raise
        except Exception as error:  # whatever a plugin raises
            failed[model] = _reason(error)
            say(f"left out {model}: {failed[model]}")
    return runs, failed


def _write_markdown(
    answered: Mapping[str, Comparison], tables: Sequence[Table], notes: Sequence[str], out: Path
) -> None:
    entries = (each for found in answered.values() for each in found.rows if each.trained.variant)
    notes = [*notes, *dict.fromkeys(f"{each.name} is {each.trained.variant}." for each in entries)]
    overview = [_overview(answered)] if len(answered) > 1 else []
    write_text(out / "board.md", as_markdown("The board", notes, [*overview, *tables]))


def _checked(names: Sequence[str], models: Sequence[str], folders: Mapping[str, Path]) -> dict[str, list[str]]:
    """Return question → models that will answer it."""
    for name in (*names, *folders):
        if name not in QUESTIONS:
            hint = did_you_mean(name, QUESTIONS)
            raise ConfigError(f"The board has no question {name!r}.{hint} It has: {', '.join(QUESTIONS)}.")
        if name in folders and not QUESTIONS[name].source:
            raise ConfigError(f"The data of the question {name!r} are built in. Leave out --folder {name}=….")
    plugins = registry()
    chosen = {plugins.name_of("model", plugins.find("model", model).spec) for model in models}
    found = {}
    for name in names or QUESTIONS:
        able = contestants(QUESTIONS[name], plugins, chosen)
        found[name] = [model for model in able if not chosen or model in chosen]
        if names and not found[name]:
            raise ConfigError(f"None of these models can answer the question {name!r}. These can: {', '.join(able)}.")
    return {name: able for name, able in found.items() if able}


def _reason(error: Exception) -> str:
    """Return the first line of an error; the type of those that are not for users."""
    text = str(error).partition("\n")[0]
    return text if isinstance(error, MedvidError) else f"{type(error).__name__}: {text}"


def _overview(answered: Mapping[str, Comparison]) -> Table:
    """Return a row for each model and a column for each question."""
    models: dict[str, dict[str, str]] = {}
    baselines: dict[str, dict[str, str]] = {}
    for name, found in answered.items():
        for entry in found.rows:
            models.setdefault(entry.name, {})[name] = number(entry[found.headline].value)
        for row in found.baselines.values():
            baselines.setdefault(row.label, {})[name] = number(row[found.headline].value)
    head = ["model", *(f"{name}: {name_with_arrow(found, found.headline)}" for name, found in answered.items())]
    rows = [[label, *(cells.get(name, "") for name in answered)] for label, cells in (models | baselines).items()]
    return Table("Overview", head, rows)


def _failures(failed: Mapping[str, str]) -> str:
    return " ".join(f"{who} failed: {reason}" for who, reason in failed.items())


def _table(question: Question, found: Comparison, failed: Mapping[str, str]) -> Table:
    """Return the table of one question, the best model first."""
    metric = question.metric
    ranked = sorted(found.rows, key=lambda entry: entry[metric].value, reverse=found.is_higher_better(metric))
    columns: dict[str, Callable[[Entry], str]] = {
        "minutes": lambda entry: f"{statistics.fmean(run.record['seconds'] for run in entry.runs) / 60:.1f}",
        "parameters, M": lambda entry: f"{entry.trained.record['model']['parameters'] / 1e6:.2f}",
    }
    runs = counted(max(len(entry.runs) for entry in found.rows), "run")
    lead = (
        f"{found.first_run.data.get('name')}, {counted(found.patients, 'test patient')}, {runs} of each model. In "
        "brackets the 95 % interval over patients."
    )
    return tabulate_rows(
        replace(found, rows=ranked), [metric], question.title, "model", columns, lead, _failures(failed)
    )
