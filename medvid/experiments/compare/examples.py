"""The qualitative figure of a comparison: frame, ground truth and each model's masks, for up to three cases.

The cases are those in which the second row (model) gains the median amount, the most and the least over the first::

                   Frame    Truth    model A    model B
    Median case    [img]    [img]    [img]      [img]
    Largest gain   [img]    [img]    [img]      [img]
    Largest loss   [img]    [img]    [img]      [img]

The masks are predicted again for this figure.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from medvid.evaluation.analysis.case_results import build_common_metrics
from medvid.experiments.compare.example_overlays import render_examples
from medvid.experiments.compare.external_test import ExternalTestData
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.formatting import metric_name, number
from medvid.prediction.colours import name_foreground_classes, palette
from medvid.prediction.drawing import Bytes
from medvid.reports.render.plots import escape_legend_label, open_paper_figure, wrap
from medvid_core.errors import DataError
from medvid_core.metrics import Metric

_FIGURE_WIDTH = 9.2
"""In inches."""
_MAX_ASPECT_RATIO = 1.5
"""Height over width of the space for one image."""
_HEADING_LINE_HEIGHT = 0.18
_LEGEND_LINE_HEIGHT = 0.25
_BAND_TEXT_HEIGHT = 0.5
"""The room for the title above a case's images and the scores below them, in inches like the line heights."""
_LEGEND_LINE_CHARACTERS = 90
_COLOUR_PATCH_CHARACTERS = 8

# The captions of the best and the worst case, by the sign of their gain.
_BEST_CAPTIONS = {1: "Largest gain", 0: "A tie (no case gains)", -1: "Smallest loss (no case gains)"}
_WORST_CAPTIONS = {-1: "Largest loss", 0: "A tie (no case loses)", 1: "Smallest gain (no case loses)"}


class _CaseBand(NamedTuple):
    """The horizontal band of the figure for one case: a title, and for each column an image with a score below it."""

    title: str
    images: list[Bytes]
    scores: list[str]


def choose_examples(gains: Mapping[str, float]) -> dict[str, str]:
    """Choose the median, best and worst case by their gain over the reference, and return a caption by case id."""
    ranked_ids = sorted(gains, key=gains.__getitem__)
    best = ranked_ids[-1]
    worst = ranked_ids[0]
    median = ranked_ids[(len(ranked_ids) - 1) // 2]
    choices = (
        (median, "Median case"),
        (best, _BEST_CAPTIONS[np.sign(gains[best])]),
        (worst, _WORST_CAPTIONS[np.sign(gains[worst])]),
    )
    captions: dict[str, str] = {}
    for case_id, caption in choices:
        captions[case_id] = f"{captions[case_id]}, and {caption.lower()}" if case_id in captions else caption
    return captions


def draw_examples(
    comparison: ComparisonResults, device: torch.device, external_data: ExternalTestData | None, pdf: Path
) -> None:
    """Draw the cases with the median, best and worst difference of the second row from the first, to a PDF."""
    if not all(run.settings["evaluate.overlays"] for row in comparison.rows for run in row.runs):
        raise DataError("evaluate.overlays=0 allows no images of patients.")
    if len(comparison.rows) < 2:
        raise DataError("There is only one row.")

    # Choose the cases, and predict their masks.
    second_row = comparison.rows[1]
    metric, differences = _compute_case_differences(comparison, second_row)
    sign = 1 if comparison.is_higher_better(metric) else -1
    captions = choose_examples({case_id: sign * value for case_id, value in differences.items()})
    images = render_examples(comparison.rows, list(captions), device, external_data)

    bands = []
    for case_id, caption in captions.items():
        frame = images.frames[case_id]
        plus = "+" if differences[case_id] > 0 else ""
        difference_text = f"{plus}{number(differences[case_id])}"
        band_title = f"{caption}: {metric_name(metric)} {difference_text} in {case_id}, frame {frame.frame_index}"
        overlays = [images.overlays_by_row[row.name][case_id] for row in comparison.rows]
        scores = [number(row.runs[0].number(case_id, metric)) for row in comparison.rows]
        bands.append(_CaseBand(band_title, [frame.image, frame.truth_overlay, *overlays], ["", "", *scores]))

    data_name = comparison.first_run.data_name
    title = f"Cases of {data_name}, by {metric_name(metric)}: {second_row.name} minus {comparison.reference}"
    has_several_seeds = any(len(row.runs) > 1 for row in comparison.rows)
    note = "Each case shows its scored frame with the largest true mask; dashes outline the truth. Scores are those of "
    note += "the whole case" + (", with the first seed." if has_several_seeds else ".")
    headings = ["Frame", "Truth", *(row.label for row in comparison.rows)]
    _write_figure(pdf, title, note, headings, bands, images.class_names)


def _write_figure(
    pdf: Path, title: str, note: str, headings: Sequence[str], bands: Sequence[_CaseBand], class_names: Sequence[str]
) -> None:
    """Write the figure: a header with the column headings, one band per case, and the legend. Sizes are in inches."""
    from matplotlib.patches import Patch

    column_width = _FIGURE_WIDTH / len(headings)
    headings = [wrap(heading, column_width) for heading in headings]
    frame_images = [band.images[0] for band in bands]
    aspect_ratios = [min(_MAX_ASPECT_RATIO, image.shape[0] / image.shape[1]) for image in frame_images]
    classes = name_foreground_classes(class_names)
    legend_entry_characters = max(map(len, classes.values())) + _COLOUR_PATCH_CHARACTERS
    legend_columns = max(1, _LEGEND_LINE_CHARACTERS // legend_entry_characters)
    header_height = _HEADING_LINE_HEIGHT * max(len(heading.splitlines()) for heading in headings)
    band_heights = [column_width * ratio + _BAND_TEXT_HEIGHT for ratio in aspect_ratios]
    legend_height = _LEGEND_LINE_HEIGHT * math.ceil(len(classes) / legend_columns)
    heights = [header_height, *band_heights, legend_height]

    with open_paper_figure(pdf, title, note, _FIGURE_WIDTH, sum(heights)) as figure:
        header, *subfigures, legend = figure.subfigures(len(heights), height_ratios=heights)
        for column, heading in enumerate(headings):
            header.text((column + 0.5) / len(headings), 0, heading, ha="center", va="bottom", size=10)
        for subfigure, band in zip(subfigures, bands, strict=True):
            subfigure.suptitle(wrap(band.title, _FIGURE_WIDTH), x=0.005, ha="left", size=10.5, weight="bold")
            for axes, image, score in zip(subfigure.subplots(1, len(headings)), band.images, band.scores, strict=True):
                axes.imshow(image, interpolation="none")
                axes.set(xticks=[], yticks=[], xlabel=score, frame_on=False)
        colours = palette(len(class_names)) / 255
        patches = [Patch(color=colours[value], label=escape_legend_label(label)) for value, label in classes.items()]
        legend.legend(handles=patches, loc="center", ncols=legend_columns, borderpad=0)


def _compute_case_differences(comparison: ComparisonResults, row: ComparisonRow) -> tuple[str, dict[str, float]]:
    """Return the first segmentation metric that is defined per case, and each case's difference from the reference."""
    run = row.runs[0]
    reference_run = comparison.rows[0].runs[0]
    common_metrics = build_common_metrics([run, reference_run])
    mask_metrics = {metric.name for metric in common_metrics if isinstance(metric, Metric)}  # the others are CaseMetric
    for metric_key in comparison.top_level_names:
        if metric_key not in mask_metrics:
            continue
        differences = {
            case_id: run.number(case_id, metric_key) - reference_run.number(case_id, metric_key) for case_id in run.rows
        }
        if finite_differences := {case_id: value for case_id, value in differences.items() if math.isfinite(value)}:
            return metric_key, finite_differences
    raise DataError("No metric of masks has a value for single cases. Add dice to the metrics.")
