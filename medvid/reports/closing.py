"""The summary of results that a training run or an evaluation prints to the console at its end."""

import math
import sys
from collections.abc import Sequence
from pathlib import Path

from medvid.evaluation.analysis.breakdown import Breakdown
from medvid.evaluation.results import SMALL_SAMPLE_PATIENTS
from medvid.evaluation.scored import Scored
from medvid.formatting import counted, joined, number
from medvid.reports.breakdown import describe_multiple_comparisons, format_breakdown
from medvid.reports.overview import exclude_classes, get_column_decimals, list_absent_classes, list_titles
from medvid.reports.render.tables import as_plain_text
from medvid.reports.result_tables import tabulate_overview
from medvid.reports.rundata import RunData
from medvid.reports.rundata.reading import collect_run_data
from medvid.reports.summary import describe_numbers, list_result_warnings
from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.model_warnings import POSITION_WARNING
from medvid.system.progress import Progress
from medvid_core.errors import shell_quote

_VOLUMES = ("ejection-fraction/edv", "ejection-fraction/esv")  # shown in the report, but not on the console


def log_final_summary(scored: Scored, page: Path, breakdowns: Sequence[Breakdown] = ()) -> None:
    """Log the result, the path of its page and, after training, the command that uses the model."""
    progress = scored.progress
    run = collect_run_data(scored)
    if POSITION_WARNING in (scored.record.get("warnings") or ()):
        progress.say(f"\ncaution  {POSITION_WARNING}", "closing")
    if hasattr(sys.stdout, "isatty") and sys.stdout.isatty():
        # Only the first metric: all of them side by side would be too wide for a terminal.
        tables = [format_breakdown(breakdown, max_metrics=1) for breakdown in breakdowns]
        for lines in (*tables, describe_multiple_comparisons(breakdowns)):
            if lines:
                progress.say("\n".join(["", *lines]), "closing")
    _log_result(progress, run)
    progress.say(f"report   {page}", "closing")
    if scored.trained:
        progress.say(f"predict  medvid-run predict {shell_quote(scored.folder)} VIDEO", "closing")
    # The commands for annotating further videos; see `medvid.reports.next_round`.
    for command in scored.record.get("to_outline", {}).get("commands", ()):
        progress.say(f"outline  {command}", "closing")


def _log_result(progress: Progress, run: RunData) -> None:
    """Log the report's overview table beside the strongest baseline, followed by the warnings and notes."""
    notes = []
    if absent := list_absent_classes(run):
        overall_value = f"over all classes, {run.headline} is {number(run.result(run.headline))}"
        notes.append(f"note     The table excludes {joined(absent)}, which no scored case shows; {overall_value}.")
        run = exclude_classes(run, absent)
    progress.say(f"\n{_format_overview(run, progress.console.width)}\n", "closing")
    for line in (*_list_comparison_lines(run), *notes, *_list_remark_lines(run)):
        progress.say(line, "closing")


def _format_overview(run: RunData, width: int) -> str:
    """Return the overview table as plain text, for a console of this width."""
    titles = {column: title for column, title in list_titles(run).items() if column not in _VOLUMES}
    case_noun = f"{run.record.get('split') or ''} case".removeprefix("all").strip()
    return as_plain_text(tabulate_overview(run.results, titles, get_column_decimals(run), case_noun), width)


def _list_comparison_lines(run: RunData) -> list[str]:
    """Return the lines below the table: the causal (online) score, the weaker baselines, and the strongest one."""
    name = run.headline
    strongest_baseline = run.results.strongest_baseline
    lines = []
    if run.live_results:
        lines.append(f"live     {name} {number(run.live_results.get(name, math.nan))} without looking ahead")
    weaker_baselines = [
        row
        for key, row in run.results.baselines.items()
        if key in ("position", "single-frames") and row is not strongest_baseline
    ]
    if scores := [f"{row.label} {number(row[name].value)}" for row in weaker_baselines if row[name].is_defined]:
        lines.append(f"weaker   {'; '.join(scores)}")
    if strongest_baseline:
        fit_note = ", fitted to these very cases" if "baselines_fitted_to" in run.record else ""
        lines.append(f"baseline {strongest_baseline.label}{fit_note}")
    return lines


def _list_remark_lines(run: RunData) -> list[str]:
    """Return the warnings about the result, and then the notes."""
    results = run.results
    strongest_baseline = results.strongest_baseline
    lines = []
    if math.isnan(run.result(run.headline)):
        lines.append(f"caution  The metric {run.headline} is undefined on these cases: the report says why.")
    elif strongest_baseline and (weak_lead := results.describe_weak_lead(results.rows[0], strongest_baseline)):
        lines.append(f"caution  The model {weak_lead} this baseline.")
    if 0 < results.patients < SMALL_SAMPLE_PATIENTS:
        lines.append(f"caution  A result on only {counted(results.patients, 'patient')} is a rough estimate at best.")
    already_logged = read_flaws(run.record).get(Flaw.MODEL_LABELLED, ())
    lines += [f"caution  {warning}" for warning in list_result_warnings(run) if warning not in already_logged]
    if caveat := run.record.get("caveat"):
        lines.append(f"note     In this run, {caveat}.")
    lines += [f"note     {sentence}" for sentence in describe_numbers(run)]
    return lines
