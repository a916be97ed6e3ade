"""The small table with which a training, an evaluation or a cross-validation ends on the console."""

import math
import sys
from collections.abc import Sequence
from pathlib import Path

from medvid.evaluation.analysis.breakdown import Breakdown
from medvid.evaluation.results import SMALL
from medvid.evaluation.scored import Scored
from medvid.formatting import counted, joined, number
from medvid.reports.breakdown import in_lines, looked_at
from medvid.reports.overview import count_digits, leave_out_classes, list_left_out, list_titles
from medvid.reports.render.tables import as_plain_text
from medvid.reports.result_tables import tabulate_overview
from medvid.reports.rundata import RunData, run_data
from medvid.reports.summary import describe_numbers, list_cautions
from medvid.runs.cautions import POSITION_CAUTION
from medvid.runs.flaws import Flaw, read_flaws
from medvid.system.progress import Progress
from medvid_core.errors import quoted

_VOLUMES = ("ejection-fraction/edv", "ejection-fraction/esv")


def say_closing(scored: Scored, page: Path, breakdowns: Sequence[Breakdown] = ()) -> None:
    """Show the result, where its page is and, after training, how to use the model."""
    progress, run = scored.progress, run_data(scored)
    if POSITION_CAUTION in (scored.record.get("warnings") or ()):
        progress.say(f"\ncaution  {POSITION_CAUTION}", "closing")
    if hasattr(sys.stdout, "isatty") and sys.stdout.isatty():  # all metrics side by side would be too wide
        for lines in filter(None, (*(in_lines(each, most_metrics=1) for each in breakdowns), looked_at(breakdowns))):
            progress.say("\n".join(["", *lines]), "closing")
    _say_result(progress, run)
    progress.say(f"report   {page}", "closing")
    if scored.trained:
        progress.say(f"predict  medvid-run predict {quoted(scored.folder)} VIDEO", "closing")
    for command in scored.record.get("to_outline", {}).get("commands", ()):
        progress.say(f"outline  {command}", "closing")


def _say_result(progress: Progress, run: RunData) -> None:
    """Show the numbers of the report's first screen beside the strongest baseline, and what limits their meaning."""
    name, remarks = run.headline, []
    if absent := list_left_out(run):
        over_all = f"over all classes, {name} is {number(run.result(name))}"
        remarks.append(f"note     the table leaves out {joined(absent)}, which no scored case shows; {over_all}")
        run = leave_out_classes(run, absent)
    results = run.results
    best = results.strongest_baseline
    patients = results.patients
    titles = {column: title for column, title in list_titles(run).items() if column not in _VOLUMES}
    noun = f"{run.record.get('split') or ''} case".removeprefix("all").strip()
    table = tabulate_overview(results, titles, count_digits(run), noun)
    progress.say(f"\n{as_plain_text(table, progress.console.width)}\n", "closing")
    if run.live:
        progress.say(f"live     {name} {number(run.live.get(name, math.nan))} without looking ahead", "closing")
    others = [row for key, row in results.baselines.items() if key in ("position", "single-frames") and row is not best]
    if scores := [f"{row.label} {number(row[name].value)}" for row in others if row[name].is_defined]:
        progress.say(f"weaker   {'; '.join(scores)}", "closing")
    if best:
        fitted = ", fitted to these very cases" if "baselines_fitted_to" in run.record else ""
        progress.say(f"baseline {best.label}{fitted}", "closing")
    if math.isnan(run.result(name)):
        remarks.append(f"caution  {name} is undefined on these cases: the report says why")
    elif best and (doubt := results.doubt_lead(results.rows[0], best)):
        remarks.append(f"caution  the model {doubt} this baseline")
    if 0 < patients < SMALL:
        remarks.append(f"caution  a result on only {counted(patients, 'patient')} is a rough estimate at best")
    said_with_scores = read_flaws(run.record).get(Flaw.MODEL_LABELLED, ())
    remarks += [f"caution  {caution}" for caution in list_cautions(run) if caution not in said_with_scores]
    if caveat := run.record.get("caveat"):
        remarks.append(f"note     {caveat}")
    remarks += [f"note     {sentence}" for sentence in describe_numbers(run)]
    for remark in remarks:
        progress.say(remark, "closing")
