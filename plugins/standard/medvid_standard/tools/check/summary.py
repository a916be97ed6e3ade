"""Present the findings of a data check as text: an overview of the cases, the class balance, notes and a verdict."""

import textwrap
from collections import Counter
from collections.abc import Iterable, Sequence

from medvid.formatting import counted
from medvid.reports.render.tables import as_plain_text
from medvid_core.data.cases import Case
from medvid_core.tasks import find_mask_output
from medvid_standard.tools.check.balance import tabulate_balance
from medvid_standard.tools.check.findings import DataCheckFindings

_LINE_WIDTH = 1000  # the terminal wraps longer lines itself


def format_findings(findings: DataCheckFindings) -> list[str]:
    """Return the findings as text."""
    text_lines = [f"{findings.name} at {findings.root}" if findings.root else findings.name]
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
    return [*text_lines, "", format_verdict(findings)]


def format_verdict(findings: DataCheckFindings) -> str:
    """Return a sentence on whether training can start."""
    if findings.problems:
        return "Mend the problems before training."
    if findings.num_suspect_notes:
        notes = "note" if findings.num_suspect_notes == 1 else f"{findings.num_suspect_notes} notes"
        also = " and the warnings" if findings.warnings else ""
        return f'Training can start, but it may learn from wrong data: check the first {notes} of "good to know"{also}.'
    if findings.quick:
        return f"The frames that were read show no problem{', but mind the warnings' if findings.warnings else ''}."
    return "Training is safe, but mind the warnings." if findings.warnings else "Training is safe."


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
