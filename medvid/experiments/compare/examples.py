"""The qualitative figure of a comparison: frame, ground truth and each model's masks, for up to three cases.

The cases are those in which the second row (model) gains the median amount, the most and the least over the first::

                   Frame    Truth    model A    model B
    Median case    [img]    [img]    [img]      [img]
    Largest gain   [img]    [img]    [img]      [img]
    Largest loss   [img]    [img]    [img]      [img]

The masks are predicted again for this figure.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from medvid.evaluation.analysis.case_results import build_common_metrics
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import prepare_scoring
from medvid.evaluation.plan import EvaluationPlan, plan_evaluation
from medvid.experiments.compare.compare import ComparisonResults, ComparisonRow
from medvid.experiments.compare.external_test import ExternalTestData
from medvid.formatting import metric_name, number
from medvid.prediction.colours import name_foreground_classes, palette
from medvid.prediction.drawing import Bytes
from medvid.prediction.predictor import Predictor
from medvid.prediction.prompts import Prompts
from medvid.reports.render.plots import escape_legend_label, open_paper_figure, wrap
from medvid.reports.stills import draw_still, iterate_shown_frames
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.parsing import format_override
from medvid.system.reuse import cache_indexing
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.errors import DataError
from medvid_core.metrics import Metric

_FIGURE_WIDTH = 9.2
"""In inches."""
_MAX_ASPECT_RATIO = 1.5
"""Height over width of the space for one image."""

# The captions of the best and the worst case, by the sign of their gain.
_BEST_CAPTIONS = {1: "Largest gain", 0: "A tie (no case gains)", -1: "Smallest loss (no case gains)"}
_WORST_CAPTIONS = {-1: "Largest loss", 0: "A tie (no case loses)", 1: "Smallest gain (no case loses)"}


class _ExampleFrame(NamedTuple):
    """The frame that is shown for a case: its index in the video, its image, and that image with the ground truth."""

    frame_index: int
    image: Bytes
    truth_overlay: Bytes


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
    choices = (
        (ranked_ids[(len(ranked_ids) - 1) // 2], "Median case"),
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
    renderer = _OverlayRenderer(device, external_data)
    # The first row that is rendered chooses the frame, which must not be one that serves as a prompt.
    prompted_rows_first = sorted(comparison.rows, key=lambda row: row.runs[0].settings["evaluate.prompt"] == "none")
    with cache_indexing():
        overlays_by_row = {row.name: renderer.render_row(row, list(captions)) for row in prompted_rows_first}

    bands = []
    for case_id, caption in captions.items():
        frame = renderer.example_frames[case_id]
        plus = "+" if differences[case_id] > 0 else ""
        difference_text = f"{plus}{number(differences[case_id])}"
        band_title = f"{caption}: {metric_name(metric)} {difference_text} in {case_id}, frame {frame.frame_index}"
        overlays = [overlays_by_row[row.name][case_id] for row in comparison.rows]
        scores = [number(row.runs[0].number(case_id, metric)) for row in comparison.rows]
        bands.append(_CaseBand(band_title, [frame.image, frame.truth_overlay, *overlays], ["", "", *scores]))

    data_name = comparison.first_run.data_name
    title = f"Cases of {data_name}, by {metric_name(metric)}: {second_row.name} minus {comparison.reference}"
    has_several_seeds = any(len(row.runs) > 1 for row in comparison.rows)
    note = "Each case shows its scored frame with the largest true mask; dashes outline the truth. Scores are those of "
    note += "the whole case" + (", with the first seed." if has_several_seeds else ".")
    headings = ["Frame", "Truth", *(row.label for row in comparison.rows)]
    _write_figure(pdf, title, note, headings, bands, renderer.classes)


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
    legend_columns = max(1, 90 // (max(map(len, classes.values())) + 8))  # 90 characters a line, 8 for a colour patch
    header_height = 0.18 * max(len(heading.splitlines()) for heading in headings)  # per line of text
    band_heights = [column_width * ratio + 0.5 for ratio in aspect_ratios]  # with room for the title and the scores
    legend_height = 0.25 * math.ceil(len(classes) / legend_columns)  # per line of the legend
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
    mask_metrics = {metric.name for metric in build_common_metrics([run, reference_run]) if isinstance(metric, Metric)}
    for metric_key in comparison.top_level_names:
        if metric_key not in mask_metrics:
            continue
        differences = {
            case_id: run.number(case_id, metric_key) - reference_run.number(case_id, metric_key) for case_id in run.rows
        }
        if finite_differences := {case_id: value for case_id, value in differences.items() if math.isfinite(value)}:
            return metric_key, finite_differences
    raise DataError("No metric of masks has a value for single cases. Add dice to the metrics.")


class _OverlayRenderer:
    """Repeats the test-time prediction of some cases, and overlays the masks of all rows on the same frame.

    `render_row` fills these attributes. The first row that is rendered chooses the frames, and later rows reuse them.

    Attributes:
        classes: the class names of the masks.
        example_frames: by case id, the frame that is shown.
    """

    def __init__(self, device: torch.device, external_data: ExternalTestData | None) -> None:
        self.device = device
        self.external_data = external_data
        self.classes: Sequence[str] = ()
        self.example_frames: dict[str, _ExampleFrame] = {}

    def render_row(self, row: ComparisonRow, case_ids: Sequence[str]) -> dict[str, Bytes]:
        """Return the overlay of each case, from the run that tested it."""
        case_ids_by_run: dict[Path, list[str]] = {}
        for case_id in case_ids:
            # In a cross-validation, one fold has tested the case. External data were tested by the ensemble of all.
            model_folder = row.directory if self.external_data else row.find_run(case_id)
            case_ids_by_run.setdefault(model_folder, []).append(case_id)
        overlays: dict[str, Bytes] = {}
        try:
            for directory, run_case_ids in case_ids_by_run.items():
                overlays.update(self._render_run(directory, row.runs[0], run_case_ids))
            return overlays
        except Exception as error:  # it may come from the user's network
            raise DataError(f"The cases cannot be predicted again by {row.name}: {error}") from error

    def _render_run(
        self, directory: Path, scored_run: FinishedRun, case_ids: Sequence[str]
    ) -> Iterator[tuple[str, Bytes]]:
        """Yield the id and the overlay of each case, predicted by the model in ``directory``."""
        predictor = Predictor.load(directory, device=self.device)
        plan = self._plan_evaluation(predictor, scored_run)
        plan = replace(plan, cases=[case for case in plan.cases if case.case_id in case_ids])
        scorer, cases, _ = prepare_scoring(plan, predictor)
        if len(cases) < len(case_ids):
            raise DataError("Some of the cases that were scored are no longer in the data set.")
        assert scorer.masks is not None
        self.classes = scorer.masks.classes
        for case in cases:
            example = self.example_frames.get(case.case_id)
            frame_index = example.frame_index if example else choose_example_frame(case, scorer.prompts(case))
            frame = next(
                iterate_shown_frames(scorer.segment(predictor.model, case), case, range(frame_index, frame_index + 1))
            )
            assert frame.true_mask is not None
            if example is None:
                # The ground truth is drawn as if it were a prediction.
                truth_frame = replace(
                    frame, predicted_mask=np.where(frame.true_mask == UNLABELLED, 0, frame.true_mask), true_mask=None
                )
                still = draw_still(truth_frame, len(self.classes), case.shown_aspect)
                self.example_frames[case.case_id] = _ExampleFrame(frame_index, still.image, still.overlay)
            yield case.case_id, draw_still(frame, len(self.classes), case.shown_aspect).overlay

    def _plan_evaluation(self, predictor: Predictor, scored_run: FinishedRun) -> EvaluationPlan:
        """Return the data and settings with which a run was scored: those of the external test, or its own."""
        if data := self.external_data:
            return plan_evaluation(predictor.stored, data=data.location, split=None, settings=data.settings, by=())
        is_rescored = scored_run.training_runs[0].evaluation is not None
        overridden_keys = VALIDATION_KEYS if is_rescored else ()
        settings = [format_override(key, scored_run.settings[key]) for key in overridden_keys]
        split = str(scored_run.record.get("split"))
        return plan_evaluation(predictor.stored, data=None, split=split, settings=settings, by=())


def choose_example_frame(case: Case, prompts: Prompts | None) -> int:
    """Return the scored frame with the largest true mask. A frame that served as a prompt is not scored."""
    size = image_size(case.streams["video"])

    def measure_mask(frame: int) -> int:
        mask, is_labelled = read_case_masks(case, [frame], size)
        return int(np.count_nonzero(mask[mask != UNLABELLED])) if is_labelled[0] else -1

    prompted = prompts.frames if prompts else ()
    return max(
        (frame for frame in range(case.frames) if case.is_labelled(frame) and frame not in prompted), key=measure_mask
    )
