"""Notes, console output and interval plots that the reports of cross-validations and comparisons share."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import ResultRow, Results
from medvid.formatting import counted, joined, metric_name
from medvid.remarks import merge_remarks
from medvid.reports.render.plots import INK, Axes, plot, wrap
from medvid.reports.render.tables import TextTable, as_plain_text
from medvid.reports.result_tables import name_with_arrow
from medvid.system.progress import Progress
from medvid_core.remarks import Remark

MAX_PLOTS = 6
"""Number of metrics that are drawn; the tables contain all of them."""

MAX_CONSOLE_WARNINGS = 6
"""Number of warnings on the console; the page has all of them."""


def merge_row_notes(texts: Mapping[str, Iterable[str]], all_rows_label: str) -> list[str]:
    """Merge the notes of several rows, so that a note that applies to more than one of them appears only once.

    Returns one text for each set of rows, such as ``a and b: First note. Second note.``

    Args:
        texts: the notes, which are whole sentences, by the name of each row.
        all_rows_label: replaces the list of names if a note applies to every row, such as ``All folds``.
    """
    return [f"{rows}: {' '.join(notes)}" for rows, notes in _group_by_rows(texts, all_rows_label)]


def merge_row_phrases(texts: Mapping[str, Iterable[str]], all_rows_label: str) -> list[str]:
    """Like `merge_row_notes`, for the phrases of a table's footnote: ``a and b: 2 threads; 8 frames per clip.``"""
    # A plugin words the differences from its method, and may end them with a full stop.
    phrases_by_row = {row: [phrase.removesuffix(".") for phrase in phrases] for row, phrases in texts.items()}
    return [f"{rows}: {'; '.join(phrases)}." for rows, phrases in _group_by_rows(phrases_by_row, all_rows_label)]


def _group_by_rows(texts: Mapping[str, Iterable[str]], all_rows_label: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the label of each set of rows, with the texts that exactly these rows have."""
    by_rows: dict[tuple[str, ...], list[str]] = {}
    for remark in merge_remarks(texts.items()):
        by_rows.setdefault(remark.cases, []).append(remark.text)
    for rows, notes in by_rows.items():
        applies_to_all = len(texts) > 1 and len(rows) == len(texts)
        subject = all_rows_label if applies_to_all else joined(rows)
        yield subject, notes


def describe_data(run: FinishedRun) -> dict[str, Any]:
    """Return the description of a run's test data that ``cv.json`` and ``comparison.json`` store."""
    return {
        "name": run.data.get("name"),
        "synthetic": run.data.get("synthetic", False),
        "fingerprint": run.data.get("fingerprint"),
        "cases": len(run.rows),
        "patients": run.patients,
    }


def log_table(progress: Progress, table: TextTable) -> None:
    """Show a table of results on standard output."""
    text = "\n".join(filter(None, (as_plain_text(table, progress.console.width), table.after)))
    progress.say(f"\n{text}\n", stdout=True)


def log_warnings(progress: Progress, remarks: Sequence[Remark]) -> None:
    """Log the first few warnings, which are the remarks that need the user's attention."""
    warnings = [remark for remark in remarks if remark.needs_action]
    for warning in warnings[:MAX_CONSOLE_WARNINGS]:
        progress.say(f"caution  {warning}")
    if len(warnings) > MAX_CONSOLE_WARNINGS:
        progress.say(f"caution  The page has {counted(len(warnings) - MAX_CONSOLE_WARNINGS, 'more warning')}.")


def plot_intervals(results: Results[ResultRow], rows: Sequence[ResultRow], colours: Sequence[str]) -> list[str]:
    """Return an SVG forest plot for each of the first metrics, with the value and confidence interval of each row.

    Short vertical lines mark the seeds, and a dotted line the constant baseline.
    """
    names = [name for name in results.top_level_names if any(row[name].is_defined for row in rows)]
    return [_plot_metric(results, name, rows, colours) for name in names[:MAX_PLOTS]]


def _plot_metric(results: Results[ResultRow], name: str, rows: Sequence[ResultRow], colours: Sequence[str]) -> str:
    labels = [wrap(row.label, 2) for row in rows]
    row_height = max(0.35, *(0.19 * len(label.splitlines()) for label in labels))

    def draw(axes: Axes) -> None:
        for row_index, (row, colour) in enumerate(zip(rows, colours, strict=True)):
            value = row[name]
            axes.plot([value.low, value.high], [row_index, row_index], color=colour)
            axes.plot([value.value], [row_index], "o", ms=7, color=colour)
            if len(value.of_seeds) > 1:
                axes.plot(value.of_seeds, [row_index] * len(value.of_seeds), "|", ms=9, color=INK)
        constant = results.baselines.get("constant")
        if constant and constant[name].is_defined:
            axes.axvline(constant[name].value, color=INK, linewidth=1, linestyle=":")
        axes.set_yticks(range(len(rows)), labels)
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.grid(axis="y", visible=False)
        axes.locator_params(axis="x", nbins=5)
        axes.set_title(name_with_arrow(results, name))

    return plot(draw, f"{metric_name(name)} of every row with 95 % interval", height=1.1 + row_height * len(rows))
