"""Show what a check found: lines for the terminal, a table, and a page with a picture of each case."""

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
from medvid.formatting import counted, printable
from medvid.media.text import read_shown
from medvid.prediction.drawing import resize_image, with_prediction
from medvid.prediction.order import has_segments
from medvid.prediction.segments import make_timelines
from medvid.reports.render.draw import as_webp, data_uri, fitted_size
from medvid.reports.render.pages import render
from medvid.reports.render.tables import Table, as_plain_text
from medvid.reports.render.timeline import render_legend, render_timeline
from medvid.system.abandoned import is_empty
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.io.files import write_text
from medvid_core.io.tables import write_rows
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, masks_of, task_of
from medvid_standard.tools.check.look import Findings
from medvid_standard.tools.check.reading import Seen

SHOWN = 120
"""At most this many cases have a picture: those with a problem first, then others spread evenly over the data."""
SHOWN_IF_QUICK = 24
_LINE_WIDTH = 1000  # the terminal wraps longer lines itself
_WIDTH = 240  # pixels of the longer side of a picture


def overview(found: Findings) -> dict[str, str]:
    """Return size, frame rate and number of the cases, by what they are called."""
    cases = [seen.case for seen in found.seen]
    if not cases:
        return {}
    frames = sorted(case.frames for case in cases)
    patients = len({case.group_id for case in cases})
    drawn = sum(case.mask_count for case in cases)
    masks = f"on {drawn:,} of the frames" + ("; the others are unlabelled" if drawn < sum(frames) else "")
    if by_model := sum(len(case.model_labelled) for case in cases):
        masks += f"; {by_model:,} masks are model-labelled, {drawn - by_model:,} drawn"
    return {
        "cases": f"{len(cases)} of {counted(patients, 'patient')}",
        "frames": f"{sum(frames):,}, {frames[0]} to {frames[-1]} a case",
        **({"masks": masks} if masks_of(found.outputs) else {}),
        "size": _counts(f"{seen.size[1]}x{seen.size[0]}" for seen in found.seen if any(seen.size)),
        "frame rate": _counts("unknown" if not case.fps else f"{case.fps:.4g} fps" for case in cases),
        "pixel size": _counts("known" if case.spacing else "unknown" for case in cases),
    }


def _counts(values: Iterable[str], most: int = 4) -> str:
    """Return ``640x480 (12), 320x240 (3)``; only the value if all are the same."""
    count = Counter(values)
    if len(count) == 1:
        return next(iter(count))
    shown = ", ".join(f"{value} ({number})" for value, number in count.most_common(most))
    return shown + (f" and {len(count) - most} others" if len(count) > most else "")


def tabulate_balance(found: Findings) -> Table:
    """Return a row for each class: how many cases and patients hold it and, for masks, how much of them it covers."""
    rows = [row for output in found.outputs for row in _rows(output, found.seen)]
    head = list(dict.fromkeys(name for row in rows for name in row))
    cells = [[row.get(name, "") for name in head] for row in rows]
    styles = ["text" if name == "class" else "" for name in head]
    return Table("Balance", head, cells, label_columns=2, column_styles=styles)


def _rows(output: OutputSpec, seen: Sequence[Seen]) -> list[dict[str, str]]:
    task, rows = task_of(output), []
    if task.numeric:
        cases = [each.case for each in seen if has_target(each.case, output)]
        values = task.known_values(cases, output)
        named = f"{np.nanmin(values):g} to {np.nanmax(values):g}" if len(values) else "no value"
        return [_row(output, named, cases)]
    for place, name in enumerate(task.classes(output)):
        holding = [each.case for each in seen if f"{output.name}: {name}" in each.content.classes]
        more = {}
        if output == masks_of([output]):
            annotated = [each.content for each in seen if each.content.annotated]
            weights = [content.annotated for content in annotated]
            for key, shares in (("frames", "presence"), ("pixels", "shares")):
                parts = [getattr(content, shares)[place] for content in annotated]
                share = 100 * float(np.average(parts, weights=weights)) if annotated else 0.0
                more[key] = f"{share:.1f} %" if share >= 0.1 or not share else f"{share:.1g} %"
        elif labels := [
            each.case.frame_targets[output.name] for each in seen if output.name in each.case.frame_targets
        ]:
            more["frames"] = f"{sum(own.count(place) for own in labels):,}"
        rows.append(_row(output, name, holding) | more)
    return rows


def _row(output: OutputSpec, name: str, cases: Sequence[Case]) -> dict[str, str]:
    patients = {case.group_id for case in cases}
    return {"output": output.name, "class": name, "cases": str(len(cases)), "patients": str(len(patients))}


def lines(found: Findings) -> list[str]:
    """Return the findings as text."""
    said = [f"{found.name}{f' at {found.root}' if found.root else ''}"]
    said += [f"  {name:<10}  {value}" for name, value in overview(found).items()]
    if (balance := tabulate_balance(found)).rows:
        said += ["", *textwrap.indent(as_plain_text(balance, _LINE_WIDTH), "  ").splitlines()]
    for title, notes in (
        ("problems: a training would stop, or lack these cases", found.problems),
        ("warnings: a good result may deceive", found.warnings),
        ("good to know", found.remarks),
    ):
        said += ["", title, *(f"  {note}" for note in notes)] if notes else []
    return [*said, "", _verdict(found)]


def _verdict(found: Findings) -> str:
    if found.problems:
        return "Mend the problems before training."
    if found.doubts:
        notes = "note" if found.doubts == 1 else f"{found.doubts} notes"
        also = " and the warnings" if found.warnings else ""
        return f'Training can start, but it may learn from wrong data: check the first {notes} of "good to know"{also}.'
    if found.quick:
        return f"The frames that were read show no problem{', but mind the warnings' if found.warnings else ''}."
    return "Training is safe, but mind the warnings." if found.warnings else "Training is safe."


def is_of_other_data(folder: Path, found: Findings) -> bool:
    """Whether a folder holds anything but an earlier check of the same data."""
    if not (page := folder / "check.html").is_file():
        return folder.is_file() or (folder.is_dir() and not is_empty(folder))
    text = html.unescape(page.read_text("utf-8", "replace"))
    return found.root is not None and f">{printable(found.root)} · " not in text


def write_findings(folder: Path, found: Findings) -> Path:
    """Write ``cases.csv``, a row for each case, and ``check.html``; return the page."""
    folder.mkdir(parents=True, exist_ok=True)
    shown = _choose_shown(found)
    by_id = {seen.case.case_id: seen for seen in shown}
    pictures = read_in_parallel(lambda case: _draw(by_id[case.case_id], found.outputs), [seen.case for seen in shown])
    page = render(
        "medvid_standard/tools/check/page.html",
        found=replace(found, problems=found.recorded_problems or found.problems),
        verdict=_verdict(found),
        overview=overview(found),
        balance=tabulate_balance(found),
        timelines=[timeline for seen in shown for timeline in _draw_labels(seen.case, found.outputs)],
        shown=list(zip(shown, pictures, strict=True)),
        list_classes=lambda seen: sorted(name.partition(": ")[2] for name in seen.content.classes),
        now=f"{datetime.now().astimezone():%Y-%m-%d %H:%M %z}",
    )
    path = folder / "check.html"
    write_text(path, page)
    if found.seen:  # after the page, by which a repeated check knows its folder
        write_rows(folder / "cases.csv", [_as_row(seen) for seen in found.seen])
    return path


def _choose_shown(found: Findings) -> list[Seen]:
    bad = [seen for seen in found.seen if seen.problem]
    good = [seen for seen in found.seen if not seen.problem]
    room = max(0, (SHOWN_IF_QUICK if found.quick else SHOWN) - len(bad))
    places = np.linspace(0, len(good) - 1, min(len(good), room)).astype(int)
    return [*bad[:SHOWN], *(good[place] for place in places)]


def _as_row(seen: Seen) -> dict[str, Any]:
    case = seen.case
    return {
        "case_id": case.case_id,
        "group_id": case.group_id,
        "split": case.split or "",
        "frames": case.frames,
        "height": seen.size[0],
        "width": seen.size[1],
        "fps": "" if case.fps is None else case.fps,
        "annotated_frames": seen.content.annotated,
        "classes": "; ".join(sorted(seen.content.classes)),
        **({"blacked_out": round(seen.marks.share, 4)} if seen.marks else {}),
        "problem": seen.problem,
        "black_frames": len(seen.black_frames),
    }


def _draw(seen: Seen, outputs: Sequence[OutputSpec]) -> str:
    """Return the middle frame, of those that are annotated if any are, as a ``data:`` URL; empty if unreadable."""
    case = seen.case
    masks = masks_of(outputs)
    frames = case.annotated or range(case.frames)
    frame = frames[len(frames) // 2] if seen.shown is None else seen.shown
    try:
        image = read_shown(case, frame)
        height, width = image.shape[:2]
        size = fitted_size(height, width, 1, _WIDTH, case.shown_aspect)
        image = resize_image(image, size)
        if masks is not None and "mask" in case.streams:
            mask = read_case_masks(case, [frame], (height, width))[0][0]
            image = with_prediction(image, np.where(mask == UNLABELLED, 0, mask), len(masks.classes))
    except DataError:  # the caption has the problem
        return ""
    return data_uri(as_webp(Image.fromarray(image)), "image/webp")


def _draw_labels(case: Case, outputs: Sequence[OutputSpec]) -> Iterator[tuple[str, str]]:
    """Yield the title and the HTML of a timeline for each output by which the frames of a case are labelled."""
    outputs = [output for output in outputs if has_segments(output) and output.name in case.frame_targets]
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
        drawn = render_timeline(replace(timeline, segments=()), has_lanes=False) + render_legend(timeline)
        yield f"{case.case_id}: {timeline.name}", drawn
