"""The class balance table of a data check.

For a segmentation, ``frames`` and ``pixels`` are the percentages of the annotated ones that contain the class::

    output  class  cases  patients  frames   pixels
    mask    lv     40     20        100.0 %  9.3 %

For frame labels, ``frames`` is a count. Labels of whole videos have neither column.
"""

from collections.abc import Sequence

import numpy as np

from medvid.reports.render.tables import TextTable
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target, task_of
from medvid_standard.tools.check.findings import DataCheckFindings
from medvid_standard.tools.check.reading import CaseInspection


def tabulate_balance(findings: DataCheckFindings) -> TextTable:
    """Return a row for each class: how many cases and patients hold it and, for masks, how much of them it covers."""
    rows = [row for output in findings.outputs for row in _tabulate_output(output, findings.inspections)]
    header = list(dict.fromkeys(name for row in rows for name in row))
    cells = [[row.get(name, "") for name in header] for row in rows]
    styles = ["text" if name == "class" else "" for name in header]
    return TextTable("Balance", header, cells, label_columns=2, column_styles=styles)


def _tabulate_output(output: OutputSpec, inspections: Sequence[CaseInspection]) -> list[dict[str, str]]:
    """Return the balance table's rows for one output: one for each class, or a single one with the range of values."""
    task = task_of(output)
    if task.numeric:
        cases = [inspection.case for inspection in inspections if has_target(inspection.case, output)]
        values = task.known_values(cases, output)
        value_range = f"{np.nanmin(values):g} to {np.nanmax(values):g}" if len(values) else "no value"
        return [_make_class_row(output, value_range, cases)]
    rows = []
    for class_index, name in enumerate(task.classes(output)):
        cases_with_class = [
            inspection.case for inspection in inspections if f"{output.name}: {name}" in inspection.content.classes
        ]
        is_mask_output = output == find_mask_output([output])
        if is_mask_output:
            coverage = _measure_mask_coverage(class_index, inspections)
        else:
            coverage = _count_labelled_frames(output, class_index, inspections)
        rows.append(_make_class_row(output, name, cases_with_class) | coverage)
    return rows


def _measure_mask_coverage(class_index: int, inspections: Sequence[CaseInspection]) -> dict[str, str]:
    """Return the cells ``frames`` and ``pixels``: the percentages of the annotated ones that contain a class."""
    contents = [inspection.content for inspection in inspections if inspection.content.annotated]
    mask_counts = [content.annotated for content in contents]
    frame_fractions = [content.presence[class_index] for content in contents]
    pixel_fractions = [content.shares[class_index] for content in contents]
    return {
        "frames": _format_mean_percent(frame_fractions, weights=mask_counts),
        "pixels": _format_mean_percent(pixel_fractions, weights=mask_counts),
    }


def _format_mean_percent(fractions: Sequence[float], weights: Sequence[int]) -> str:
    """Return a weighted mean as a percentage. A tiny one keeps a significant digit, so that it is not read as 0."""
    percent = 100 * float(np.average(fractions, weights=weights)) if fractions else 0.0
    return f"{percent:.1f} %" if percent >= 0.1 or not percent else f"{percent:.1g} %"


def _count_labelled_frames(
    output: OutputSpec, class_index: int, inspections: Sequence[CaseInspection]
) -> dict[str, str]:
    """Return the cell ``frames``, the number of frames with a class; no cell if the output has no frame labels."""
    targets = [inspection.case.frame_targets for inspection in inspections]
    labels_by_case = [target[output.name] for target in targets if output.name in target]
    if not labels_by_case:
        return {}
    return {"frames": f"{sum(labels.count(class_index) for labels in labels_by_case):,}"}


def _make_class_row(output: OutputSpec, name: str, cases: Sequence[Case]) -> dict[str, str]:
    patients = {case.group_id for case in cases}
    return {"output": output.name, "class": name, "cases": str(len(cases)), "patients": str(len(patients))}
