"""Present the findings of a data check: text for the terminal, a CSV table, and a page with a thumbnail per case."""

import html
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from medvid.cohort.contents import read_in_parallel
from medvid.formatting import counted, escape_control_characters
from medvid.media.text import read_redacted_frame
from medvid.prediction.class_order import has_segments
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.prediction.timelines import make_timelines
from medvid.reports.render.draw import as_webp, compute_display_size, data_uri
from medvid.reports.render.pages import render
from medvid.reports.render.tables import TextTable, as_plain_text
from medvid.reports.render.timeline import render_legend, render_timeline
from medvid.system.abandoned import is_empty
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.io.files import write_text
from medvid_core.io.tables import write_rows
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target, task_of
from medvid_standard.tools.check.findings import DataCheckFindings
from medvid_standard.tools.check.reading import CaseInspection

MAX_THUMBNAILS = 120
"""At most this many cases have a thumbnail: those with a problem first, then others spread evenly over the data."""
MAX_QUICK_THUMBNAILS = 24
_LINE_WIDTH = 1000  # the terminal wraps longer lines itself
_THUMBNAIL_SIDE = 240  # pixels of the longer side


def summarise_cases(findings: DataCheckFindings) -> dict[str, str]:
    """Return the overview of a data set as label → text: cases, frames, masks, image size, frame rate, pixel size."""
    cases = [inspection.case for inspection in findings.inspections]
    if not cases:
        return {}
    frame_counts = sorted(case.frames for case in cases)
    num_patients = len({case.group_id for case in cases})
    sizes = [inspection.size for inspection in findings.inspections if any(inspection.size)]
    overview = {
        "cases": f"{len(cases)} of {counted(num_patients, 'patient')}",
        "frames": f"{sum(frame_counts):,}, {frame_counts[0]} to {frame_counts[-1]} a case",
    }
    if find_mask_output(findings.outputs):
        overview["masks"] = _describe_mask_counts(cases)
    overview["size"] = _format_counts(f"{width}x{height}" for height, width in sizes)
    overview["frame rate"] = _format_counts(f"{case.fps:.4g} fps" if case.fps else "unknown" for case in cases)
    overview["pixel size"] = _format_counts("known" if case.spacing else "unknown" for case in cases)
    return overview


def _describe_mask_counts(cases: Sequence[Case]) -> str:
    """Say how many frames have a mask, and how many of the masks are pseudo-labels from a model."""
    num_masks = sum(case.mask_count for case in cases)
    text = f"on {num_masks:,} of the frames"
    if num_masks < sum(case.frames for case in cases):
        text += "; the others are unlabelled"
    if num_model_labelled := sum(len(case.model_labelled) for case in cases):
        text += f"; {num_model_labelled:,} masks are model-labelled, {num_masks - num_model_labelled:,} annotated"
    return text


def _format_counts(values: Iterable[str], max_values: int = 4) -> str:
    """Return ``640x480 (12), 320x240 (3)``; only the value if all are the same."""
    counts = Counter(values)
    if len(counts) == 1:
        return next(iter(counts))
    text = ", ".join(f"{value} ({number})" for value, number in counts.most_common(max_values))
    return text + (f" and {len(counts) - max_values} others" if len(counts) > max_values else "")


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
    rows = []
    if task.numeric:
        cases = [inspection.case for inspection in inspections if has_target(inspection.case, output)]
        values = task.known_values(cases, output)
        value_range = f"{np.nanmin(values):g} to {np.nanmax(values):g}" if len(values) else "no value"
        return [_make_class_row(output, value_range, cases)]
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
    return {
        "frames": _format_mean_percent([content.presence[class_index] for content in contents], mask_counts),
        "pixels": _format_mean_percent([content.shares[class_index] for content in contents], mask_counts),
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


def format_findings(findings: DataCheckFindings) -> list[str]:
    """Return the findings as text."""
    text_lines = [f"{findings.name}{f' at {findings.root}' if findings.root else ''}"]
    text_lines += [f"  {name:<10}  {value}" for name, value in summarise_cases(findings).items()]
    if (balance := tabulate_balance(findings)).rows:
        text_lines += ["", *textwrap.indent(as_plain_text(balance, _LINE_WIDTH), "  ").splitlines()]
    for title, notes in (
        ("problems: a training would stop, or lack these cases", findings.problems),
        ("warnings: a good result may deceive", findings.warnings),
        ("good to know", findings.remarks),
    ):
        if notes:
            text_lines += ["", title, *(f"  {note}" for note in notes)]
    return [*text_lines, "", _format_verdict(findings)]


def _format_verdict(findings: DataCheckFindings) -> str:
    if findings.problems:
        return "Mend the problems before training."
    if findings.num_suspect_notes:
        notes = "note" if findings.num_suspect_notes == 1 else f"{findings.num_suspect_notes} notes"
        also = " and the warnings" if findings.warnings else ""
        return f'Training can start, but it may learn from wrong data: check the first {notes} of "good to know"{also}.'
    if findings.quick:
        return f"The frames that were read show no problem{', but mind the warnings' if findings.warnings else ''}."
    return "Training is safe, but mind the warnings." if findings.warnings else "Training is safe."


def holds_other_data(folder: Path, findings: DataCheckFindings) -> bool:
    """Whether a folder holds anything but an earlier check of the same data."""
    if not (page := folder / "check.html").is_file():
        return folder.is_file() or (folder.is_dir() and not is_empty(folder))
    # The page of an earlier check names the location of its data, followed by " · ".
    text = html.unescape(page.read_text("utf-8", "replace"))
    return findings.root is not None and f">{escape_control_characters(findings.root)} · " not in text


def write_findings(folder: Path, findings: DataCheckFindings) -> Path:
    """Write ``cases.csv``, a row for each case, and ``check.html``; return the page."""
    folder.mkdir(parents=True, exist_ok=True)
    shown = _choose_thumbnail_cases(findings)
    by_id = {inspection.case.case_id: inspection for inspection in shown}
    thumbnails = read_in_parallel(
        lambda case: _render_thumbnail(by_id[case.case_id], findings.outputs), [inspection.case for inspection in shown]
    )
    page = render(
        "medvid_standard/tools/check/page.html",
        findings=replace(findings, problems=findings.recorded_problems or findings.problems),
        num_cases=len(findings.inspections),
        verdict=_format_verdict(findings),
        overview=summarise_cases(findings),
        balance=tabulate_balance(findings),
        timelines=[
            timeline for inspection in shown for timeline in _render_timelines(inspection.case, findings.outputs)
        ],
        shown=list(zip(shown, thumbnails, strict=True)),
        list_classes=lambda inspection: sorted(name.partition(": ")[2] for name in inspection.content.classes),
        now=f"{datetime.now().astimezone():%Y-%m-%d %H:%M %z}",
    )
    path = folder / "check.html"
    write_text(path, page)
    if findings.inspections:  # written after the page, since `holds_other_data` recognises the folder by the page
        write_rows(folder / "cases.csv", [_make_case_row(inspection) for inspection in findings.inspections])
    return path


def _choose_thumbnail_cases(findings: DataCheckFindings) -> list[CaseInspection]:
    """Return the cases that get a thumbnail; see `MAX_THUMBNAILS`."""
    unusable = [inspection for inspection in findings.inspections if inspection.problem]
    usable = [inspection for inspection in findings.inspections if not inspection.problem]
    num_free = max(0, (MAX_QUICK_THUMBNAILS if findings.quick else MAX_THUMBNAILS) - len(unusable))
    indices = np.linspace(0, len(usable) - 1, min(len(usable), num_free)).astype(int)
    return [*unusable[:MAX_THUMBNAILS], *(usable[index] for index in indices)]


def _make_case_row(inspection: CaseInspection) -> dict[str, Any]:
    case = inspection.case
    height, width = inspection.size
    return {
        "case_id": case.case_id,
        "group_id": case.group_id,
        "split": case.split or "",
        "frames": case.frames,
        "height": height,
        "width": width,
        "fps": "" if case.fps is None else case.fps,
        "annotated_frames": inspection.content.annotated,
        "classes": "; ".join(sorted(inspection.content.classes)),
        **({"blacked_out": round(inspection.marks.fraction, 4)} if inspection.marks else {}),
        "problem": inspection.problem,
        "black_frames": len(inspection.black_frames),
    }


def _render_thumbnail(inspection: CaseInspection, outputs: Sequence[OutputSpec]) -> str:
    """Return the middle frame, of those that are annotated if any are, as a ``data:`` URL; empty if unreadable."""
    case = inspection.case
    mask_output = find_mask_output(outputs)
    frames = case.annotated or range(case.frames)
    frame = frames[len(frames) // 2] if inspection.preview_frame is None else inspection.preview_frame
    try:
        image = read_redacted_frame(case, frame)
        height, width = image.shape[:2]
        size = compute_display_size(height, width, 1, _THUMBNAIL_SIDE, case.shown_aspect)
        image = resize_image(image, size)
        if mask_output is not None and "mask" in case.streams:
            mask = read_case_masks(case, [frame], (height, width))[0][0]
            image = overlay_prediction(image, np.where(mask == UNLABELLED, 0, mask), len(mask_output.classes))
    except DataError:  # the caption has the problem
        return ""
    return data_uri(as_webp(Image.fromarray(image)), "image/webp")


def _render_timelines(case: Case, outputs: Sequence[OutputSpec]) -> Iterator[tuple[str, str]]:
    """Yield the title and the HTML of a timeline for each output by which the frames of a case are labelled."""
    outputs = [output for output in outputs if has_segments(output) and output.name in case.frame_targets]
    # Timelines are made from predictions. Pass the labels with a dummy prediction, whose segments are removed below.
    labelled = ScoredCase(
        case_id=case.case_id,
        group_id=case.group_id,
        predicted={output.name: np.ones((case.frames, 1)) for output in outputs},
        true={},
        true_frames={output.name: np.array(case.frame_targets[output.name]) for output in outputs},
        fps=case.fps or np.nan,
        times_s=np.array(case.times_s),
    )
    for timeline in make_timelines(labelled, outputs, {}, case.source_frames):
        markup = render_timeline(replace(timeline, segments=()), has_lanes=False) + render_legend(timeline)
        yield f"{case.case_id}: {timeline.name}", markup
