"""The files of a cross-validation, with its page, and its last lines on the console."""

from pathlib import Path

from markupsafe import Markup

from medvid.evaluation.analysis.uncertainty import OF_CLASSES
from medvid.experiments.cv import tables
from medvid.experiments.cv.pooled import CrossValidation
from medvid.experiments.showing import plot_intervals, say_cautions, say_table
from medvid.formatting import metric_name, number
from medvid.reports.measurements import write_measurements
from medvid.reports.overview import MOST_ROWS
from medvid.reports.predictions import write_confusion
from medvid.reports.render.pages import render
from medvid.reports.render.plots import ACCENT, INK, as_file
from medvid.reports.render.tables import as_markdown
from medvid.reports.result_tables import describe_cases, tabulate_overview
from medvid.system.file_names import safe_names
from medvid.system.progress import Progress
from medvid_core.errors import quoted
from medvid_core.inference.answers import case_columns
from medvid_core.io.files import write_text
from medvid_core.io.json import write_json
from medvid_core.io.tables import write_rows
from medvid_core.remarks import make_remarks
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import task_of


def write_cv(found: CrossValidation) -> None:
    """Write ``cv.json``, ``.csv``, ``.md`` and ``.html``, and the tables of cases, patients and confusions."""
    out = found.joined.directory
    write_rows(out / "cv.csv", tables.list_csv_lines(found))
    write_rows(out / StoredRun.CASES, list(found.joined.rows.values()))
    patients = found.patient_answers
    if outputs := [output for output in found.outputs if patients and output.name in patients[0].predicted]:
        write_rows(
            out / "patients.csv", [{"group_id": each.group_id, **case_columns(each, outputs)} for each in patients]
        )
    write_measurements(out, found.measurements)
    _write_confusions(found)

    joined = found.joined
    title = f"{joined.model_name} on {joined.data_name}: {len(found.division.test)}-fold cross-validation"
    weights = f"weights: {tables.name_weights(found)}"
    notes = [*tables.list_warnings(found), *map(str, found.notes)]
    results = tables.list_result_tables(found)
    details = tables.list_detail_tables(found)
    write_text(out / "cv.md", as_markdown(title, [weights, *notes], [*results, *details]))
    together = [row for row in (found.pooled, found.per_patient) if row.values]
    colours = [ACCENT] * len(found.folds.rows) + [INK] * len(together)
    answers = list(joined.scored.values())
    page = render(
        "medvid/experiments/templates/cv.html",
        found=found,
        title=title,
        cases=describe_cases(found),
        weights=weights,
        notes=notes,
        results=results,
        details=details,
        intervals=plot_intervals(found, [*found.folds.rows, *together], colours),
        predictions={output: Markup(task_of(output).pictures(output, answers)) for output in found.outputs},
        runs=_list_runs(found),
    )
    write_text(out / "cv.html", page)
    write_json(out / StoredRun.CV, tables.as_data(found))  # last: it marks the cross-validation as complete


def _write_confusions(found: CrossValidation) -> None:
    """Write each confusion matrix as counts, as shares of each true class, and as a picture of both."""
    out = found.joined.directory
    outputs = list(dict.fromkeys(confusion.output.name for confusion in found.confusions))
    file_names = dict(zip(outputs, safe_names(outputs), strict=True))
    for confusion in found.confusions:
        if confusion.counts is None:
            continue
        suffix = f"-{file_names[confusion.output.name]}" if len(outputs) > 1 else ""
        suffix += "-patients" if confusion.unit == "patients" else ""
        write_confusion(out, suffix, confusion.counts, confusion.names)
        write_text(out / f"confusion{suffix}.svg", as_file(confusion.picture))


def _list_runs(found: CrossValidation) -> list[tuple[str, str]]:
    return [
        *((fold.label, tables.locate_run(found, fold.run)) for fold in found.folds.rows),
        ("final", found.final.run if found.final else ""),
        ("model", f"{found.joined.info.name} {found.joined.info.version}"),
        ("data fingerprint", str(found.joined.data.get("fingerprint", ""))[:16]),
    ]


def say_result(progress: Progress, found: CrossValidation, models: Path) -> None:
    """Show the first metric and each class, where the result may deceive, and how to predict with the ``models``."""
    headline = found.headline
    of_classes = next(filter(None, map(found.list_class_parts, (headline, *OF_CLASSES))), {})
    names = [headline, *list(of_classes.values())[:MOST_ROWS]]
    say_table(progress, tabulate_overview(found, {name: metric_name(name) for name in names}))
    strongest = found.strongest_baseline
    for row in found.rows_and_baselines:
        if all(row is not shown for shown in (found.pooled, found.over_folds, strongest)) and row[headline].is_defined:
            progress.say(f"also     {row.label}: {metric_name(headline)} {number(row[headline].value)}")
    doubt = strongest and found.doubt_lead(found.pooled, strongest)
    cautions = [f"the model {doubt} this baseline"] if doubt else []
    cautions += [found.pooled[headline].note, *tables.list_warnings(found), tables.describe_unbeaten_rivals(found)]
    say_cautions(progress, [*found.notes, *make_remarks("caution", cautions)])
    out = found.joined.directory
    progress.say(f"wrote    {out / 'cv.html'}")
    progress.say(f"predict  medvid-run predict {quoted(models)} VIDEO")
