"""Write the findings of a data check to a folder: a CSV table, and an HTML page with a thumbnail per case."""

import html
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from medvid.cohort.contents import read_in_parallel
from medvid.formatting import escape_control_characters
from medvid.media.text import read_redacted_frame
from medvid.prediction.class_order import has_segments
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.prediction.timelines import make_timelines
from medvid.reports.render.draw import as_webp, compute_display_size, data_uri
from medvid.reports.render.pages import render
from medvid.reports.render.timeline import render_legend, render_timeline
from medvid.system.abandoned import is_empty
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.io.files import write_text
from medvid_core.io.tables import write_rows
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_standard.tools.check.balance import tabulate_balance
from medvid_standard.tools.check.findings import DataCheckFindings
from medvid_standard.tools.check.reading import CaseInspection
from medvid_standard.tools.check.summary import format_verdict, summarise_cases

MAX_THUMBNAILS = 120
"""At most this many cases have a thumbnail: those with a problem first, then others spread evenly over the data."""
MAX_QUICK_THUMBNAILS = 24
_THUMBNAIL_SIDE = 240  # pixels of the longer side


def holds_other_data(folder: Path, findings: DataCheckFindings) -> bool:
    """Whether a folder holds anything but an earlier check of the same data."""
    page = folder / "check.html"
    if not page.is_file():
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
    shareable_problems = findings.recorded_problems or findings.problems  # the latter may name patients
    page = render(
        "medvid_standard/tools/check/page.html",
        findings=replace(findings, problems=shareable_problems),
        num_cases=len(findings.inspections),
        verdict=format_verdict(findings),
        overview=summarise_cases(findings),
        balance=tabulate_balance(findings),
        timelines=[
            timeline for inspection in shown for timeline in _render_timelines(inspection.case, findings.outputs)
        ],
        shown=list(zip(shown, thumbnails, strict=True)),
        list_classes=_list_class_names,
        now=f"{datetime.now().astimezone():%Y-%m-%d %H:%M %z}",
    )
    path = folder / "check.html"
    write_text(path, page)
    if findings.inspections:  # written after the page, since `holds_other_data` recognises the folder by the page
        write_rows(folder / "cases.csv", [_make_case_row(inspection) for inspection in findings.inspections])
    return path


def _list_class_names(inspection: CaseInspection) -> list[str]:
    """Return the classes of a case without their output: ``lv`` for ``mask: lv``."""
    return sorted(name.partition(": ")[2] for name in inspection.content.classes)


def _choose_thumbnail_cases(findings: DataCheckFindings) -> list[CaseInspection]:
    """Return the cases that get a thumbnail; see `MAX_THUMBNAILS`."""
    unusable = [inspection for inspection in findings.inspections if inspection.problem]
    usable = [inspection for inspection in findings.inspections if not inspection.problem]
    limit = MAX_QUICK_THUMBNAILS if findings.quick else MAX_THUMBNAILS
    num_free = max(0, limit - len(unusable))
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
    """Return a frame with its mask as a ``data:`` URL; empty if it is unreadable.

    It is the frame that the inspection suggests, else the middle one of the annotated frames, else of all frames.
    """
    case = inspection.case
    mask_output = find_mask_output(outputs)
    frames = case.annotated or range(case.frames)
    frame = frames[len(frames) // 2] if inspection.preview_frame is None else inspection.preview_frame
    try:
        image = read_redacted_frame(case, frame)
        height, width = image.shape[:2]
        size = compute_display_size(height, width, min_side=1, max_side=_THUMBNAIL_SIDE, aspect=case.shown_aspect)
        image = resize_image(image, size)
        if mask_output is not None and "mask" in case.streams:
            masks, _ = read_case_masks(case, [frame], (height, width))
            mask = masks[0]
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
