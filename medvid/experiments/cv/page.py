"""Write the results of a cross-validation as JSON, CSV, Markdown and HTML, and log their summary to the console."""

from pathlib import Path

from markupsafe import Markup

from medvid.evaluation.analysis.uncertainty import PER_CLASS_METRICS
from medvid.experiments.cv import result_files, tables
from medvid.experiments.cv.pooled import CrossValidation
from medvid.experiments.presentation import log_table, log_warnings, plot_intervals
from medvid.formatting import metric_name, number
from medvid.reports.measurements import write_measurements
from medvid.reports.overview import MAX_CLASS_ROWS
from medvid.reports.predictions import write_confusion
from medvid.reports.render.pages import render
from medvid.reports.render.plots import ACCENT, INK, make_standalone_svg
from medvid.reports.render.tables import as_markdown
from medvid.reports.result_tables import describe_cases, tabulate_overview
from medvid.system.file_names import make_safe_names
from medvid.system.progress import Progress
from medvid_core.errors import shell_quote
from medvid_core.inference.scored_cases import make_case_columns
from medvid_core.io.files import write_text
from medvid_core.io.json import write_json
from medvid_core.io.tables import write_rows
from medvid_core.remarks import make_remarks
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import task_of


def write_cv(result: CrossValidation) -> None:
    """Write ``cv.json``, ``.csv``, ``.md`` and ``.html``, and the tables of cases, patients and confusions."""
    out = result.joined.directory
    write_rows(out / "cv.csv", result_files.list_csv_lines(result))
    write_rows(out / StoredRun.CASES, list(result.joined.rows.values()))
    _write_patients(result)
    write_measurements(out, result.measurements)
    _write_confusions(result)
    _write_pages(result)
    write_json(out / StoredRun.CV, result_files.serialise_cv(result))  # last: it marks the cross-validation as complete


def _write_patients(result: CrossValidation) -> None:
    """Write ``patients.csv``, if any output is predicted per patient."""
    patients = result.patient_predictions
    outputs = [output for output in result.outputs if patients and output.name in patients[0].predicted]
    if outputs:
        patient_rows = [{"group_id": patient.group_id, **make_case_columns(patient, outputs)} for patient in patients]
        write_rows(result.joined.directory / "patients.csv", patient_rows)


def _write_pages(result: CrossValidation) -> None:
    """Write ``cv.md`` and ``cv.html``."""
    joined = result.joined
    out = joined.directory
    title = f"{joined.model_name} on {joined.data_name}: {len(result.division.test)}-fold cross-validation"
    weights = f"weights: {tables.name_weights(result)}"
    notes = [*tables.list_warnings(result), *map(str, result.notes)]
    results = tables.list_result_tables(result)
    details = tables.list_detail_tables(result)
    write_text(out / "cv.md", as_markdown(title, [weights, *notes], [*results, *details]))
    pooled_rows = [row for row in (result.pooled, result.per_patient) if row.values]
    colours = [ACCENT] * len(result.folds.rows) + [INK] * len(pooled_rows)
    predictions = list(joined.scored.values())
    page = render(
        "medvid/experiments/templates/cv.html",
        result=result,
        title=title,
        cases=describe_cases(result),
        weights=weights,
        notes=notes,
        results=results,
        details=details,
        intervals=plot_intervals(result, [*result.folds.rows, *pooled_rows], colours),
        predictions={output: Markup(task_of(output).pictures(output, predictions)) for output in result.outputs},
        runs=_list_runs(result),
    )
    write_text(out / "cv.html", page)


def _write_confusions(result: CrossValidation) -> None:
    """Write each confusion matrix as counts, normalised by true class, and as an SVG plot of both."""
    out = result.joined.directory
    outputs = list(dict.fromkeys(confusion.output.name for confusion in result.confusions))
    file_names = dict(zip(outputs, make_safe_names(outputs), strict=True))
    for confusion in result.confusions:
        if confusion.counts is None:
            continue
        suffix = f"-{file_names[confusion.output.name]}" if len(outputs) > 1 else ""
        suffix += "-patients" if confusion.unit == "patients" else ""
        write_confusion(out, suffix, confusion.counts, confusion.names)
        write_text(out / f"confusion{suffix}.svg", make_standalone_svg(confusion.picture))


def _list_runs(result: CrossValidation) -> list[tuple[str, str]]:
    """Return the labels and values of the page's section "Runs"."""
    return [
        *((fold.label, tables.locate_run(result, fold.run)) for fold in result.folds.rows),
        ("final", result.final.run if result.final else ""),
        ("model", f"{result.joined.info.name} {result.joined.info.version}"),
        ("data fingerprint", str(result.joined.data.get("fingerprint", ""))[:16]),
    ]


def log_cv_result(progress: Progress, result: CrossValidation, models: Path) -> None:
    """Log the headline metric with its per-class values, the warnings, and the command to predict with ``models``."""
    headline = result.headline
    # Per-class values of the headline metric or, if it has none, of the first metric that has.
    candidates = map(result.list_class_values, (headline, *PER_CLASS_METRICS))
    class_metrics = next(filter(None, candidates), {})
    names = [headline, *list(class_metrics.values())[:MAX_CLASS_ROWS]]
    log_table(progress, tabulate_overview(result, {name: metric_name(name) for name in names}))

    strongest_baseline = result.strongest_baseline
    rows_in_table = (result.pooled, result.over_folds, strongest_baseline)
    for row in result.rows_and_baselines:
        is_in_table = any(row is shown for shown in rows_in_table)
        if not is_in_table and row[headline].is_defined:
            progress.say(f"also     {row.label}: {metric_name(headline)} {number(row[headline].value)}")

    weak_lead = strongest_baseline and result.describe_weak_lead(result.pooled, strongest_baseline)
    warnings = [f"The model {weak_lead} this baseline."] if weak_lead else []
    if interval_note := result.pooled[headline].note:
        warnings.append(f"The pooled {headline} is uncertain ({interval_note}).")
    warnings += [*tables.list_warnings(result), tables.describe_unbeaten_rivals(result)]
    log_warnings(progress, [*result.notes, *make_remarks("caution", warnings)])
    progress.say(f"wrote    {result.joined.directory / 'cv.html'}")
    progress.say(f"predict  medvid-run predict {shell_quote(models)} VIDEO")
