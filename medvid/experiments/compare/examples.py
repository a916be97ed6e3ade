"""The qualitative figure of a comparison: frame, ground truth and each model's masks, for up to three cases."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from medvid.evaluation.analysis.contrast import build_common_metrics
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import prepare_scoring
from medvid.evaluation.plan import plan_evaluation
from medvid.experiments.compare.compare import Comparison, ComparisonRow
from medvid.experiments.compare.external_test import ExternalTestData
from medvid.formatting import metric_name, number
from medvid.prediction.colours import name_foreground_classes, palette
from medvid.prediction.drawing import Bytes
from medvid.prediction.predictor import Predictor
from medvid.prediction.prompts import Prompts
from medvid.reports.overlay import draw_still, iterate_shown_frames
from medvid.reports.render.plots import escape_legend_label, open_paper_figure, wrap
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


def choose_examples(gains: Mapping[str, float]) -> dict[str, str]:
    """Choose the median, best and worst case by their gain over the reference, and return a caption by case id."""
    ranked = sorted(gains, key=gains.__getitem__)
    best = ranked[-1]
    worst = ranked[0]
    roles = (
        (ranked[(len(ranked) - 1) // 2], "Median case"),
        (best, _BEST_CAPTIONS[np.sign(gains[best])]),
        (worst, _WORST_CAPTIONS[np.sign(gains[worst])]),
    )
    examples: dict[str, str] = {}
    for case_id, role in roles:
        examples[case_id] = f"{examples[case_id]}, and {role.lower()}" if case_id in examples else role
    return examples


def draw_examples(
    comparison: Comparison, device: torch.device, external_data: ExternalTestData | None, pdf: Path
) -> None:
    """Draw the cases with the median, best and worst difference of the second row from the first, to a PDF."""
    from matplotlib.patches import Patch

    if not all(run.settings["evaluate.overlays"] for entry in comparison.rows for run in entry.runs):
        raise DataError("evaluate.overlays=0 allows no pictures of patients.")
    if len(comparison.rows) < 2:
        raise DataError("There is only one row.")
    second_row = comparison.rows[1]
    name, differences = _subtract_cases(comparison, second_row)
    sign = 1 if comparison.is_higher_better(name) else -1
    roles = choose_examples({case_id: sign * value for case_id, value in differences.items()})
    renderer = _OverlayRenderer(device, external_data)
    # The first row that is rendered chooses the frame, which must not be one that serves as a prompt.
    prompted_first = sorted(comparison.rows, key=lambda entry: entry.runs[0].settings["evaluate.prompt"] == "none")
    with cache_indexing():
        overlays = {entry.name: renderer.render_row(entry, list(roles)) for entry in prompted_first}

    headings = ["Frame", "Truth", *(entry.label for entry in comparison.rows)]
    column_width = _FIGURE_WIDTH / len(headings)
    headings = [wrap(heading, column_width) for heading in headings]
    frames = [renderer.originals[case_id][0] for case_id in roles]
    aspect_ratios = [min(_MAX_ASPECT_RATIO, frame.shape[0] / frame.shape[1]) for frame in frames]
    classes = name_foreground_classes(renderer.classes)
    legend_columns = max(1, 90 // (max(map(len, classes.values())) + 8))  # 90 characters a line, 8 for a colour patch
    header_height = 0.18 * max(len(heading.splitlines()) for heading in headings)
    band_heights = [column_width * ratio + 0.5 for ratio in aspect_ratios]  # one band per case, with room for its text
    legend_height = 0.25 * math.ceil(len(classes) / legend_columns)
    heights = [header_height, *band_heights, legend_height]

    data_name = comparison.first_run.data_name
    title = f"Cases of {data_name}, by {metric_name(name)}: {second_row.name} minus {comparison.reference}"
    has_several_seeds = any(len(entry.runs) > 1 for entry in comparison.rows)
    note = "Each case shows its scored frame with the largest true mask; dashes outline the truth. Scores are those of "
    note += "the whole case" + (", with the first seed." if has_several_seeds else ".")
    with open_paper_figure(pdf, title, note, _FIGURE_WIDTH, sum(heights)) as figure:
        header, *bands, legend = figure.subfigures(len(heights), height_ratios=heights)
        for column, head in enumerate(headings):
            header.text((column + 0.5) / len(headings), 0, head, ha="center", va="bottom", size=10)
        for band, (case_id, role) in zip(bands, roles.items(), strict=True):
            plus = "+" if differences[case_id] > 0 else ""
            difference_text = f"{plus}{number(differences[case_id])}"
            band_title = f"{role}: {metric_name(name)} {difference_text} in {case_id}, frame {renderer.frames[case_id]}"
            band.suptitle(wrap(band_title, _FIGURE_WIDTH), x=0.005, ha="left", size=10.5, weight="bold")
            images = [*renderer.originals[case_id], *(overlays[entry.name][case_id] for entry in comparison.rows)]
            scores = ["", "", *(number(entry.runs[0].number(case_id, name)) for entry in comparison.rows)]
            for axes, image, score in zip(band.subplots(1, len(headings)), images, scores, strict=True):
                axes.imshow(image, interpolation="none")
                axes.set(xticks=[], yticks=[], xlabel=score, frame_on=False)
        colours = palette(len(renderer.classes)) / 255
        patches = [Patch(color=colours[value], label=escape_legend_label(label)) for value, label in classes.items()]
        legend.legend(handles=patches, loc="center", ncols=legend_columns, borderpad=0)


def _subtract_cases(comparison: Comparison, entry: ComparisonRow) -> tuple[str, dict[str, float]]:
    """Return the first segmentation metric that is defined per case, and each case's difference from the reference."""
    run = entry.runs[0]
    reference_run = comparison.rows[0].runs[0]
    mask_metrics = {metric.name for metric in build_common_metrics([run, reference_run]) if isinstance(metric, Metric)}
    for name in (name for name in comparison.main if name in mask_metrics):
        differences = {case_id: run.number(case_id, name) - reference_run.number(case_id, name) for case_id in run.rows}
        if finite_differences := {case_id: value for case_id, value in differences.items() if math.isfinite(value)}:
            return name, finite_differences
    raise DataError("No metric of masks has a value for single cases. Add dice to the metrics.")


class _OverlayRenderer:
    """Repeats the test-time prediction of some cases, and overlays the masks of all rows on the same frame.

    Attributes:
        classes: the class names of the masks.
        frames: by case id, the index of the frame that is shown.
        originals: by case id, that frame without overlay, and with the ground truth.
    """

    def __init__(self, device: torch.device, external_data: ExternalTestData | None) -> None:
        self.device = device
        self.external_data = external_data
        self.classes: Sequence[str] = ()
        self.frames: dict[str, int] = {}
        self.originals: dict[str, tuple[Bytes, Bytes]] = {}

    def render_row(self, entry: ComparisonRow, case_ids: Sequence[str]) -> dict[str, Bytes]:
        """Return the overlay of each case, from the run that tested it."""
        by_run: dict[Path, list[str]] = {}
        for case_id in case_ids:
            by_run.setdefault(entry.directory if self.external_data else entry.find_run(case_id), []).append(case_id)
        overlays: dict[str, Bytes] = {}
        try:
            for directory, run_case_ids in by_run.items():
                overlays.update(self._render_run(directory, entry.runs[0], run_case_ids))
            return overlays
        except Exception as error:  # it may come from the user's network
            raise DataError(f"The cases cannot be predicted again by {entry.name}: {error}") from error

    def _render_run(
        self, directory: Path, scored_run: FinishedRun, case_ids: Sequence[str]
    ) -> Iterator[tuple[str, Bytes]]:
        """Yield the id and the overlay of each case, predicted by the model in ``directory``."""
        predictor = Predictor.load(directory, device=self.device)
        if self.external_data:
            plan = plan_evaluation(predictor.stored, self.external_data.location, None, self.external_data.settings, ())
        else:
            is_rescored = scored_run.trainings[0].evaluation is not None
            settings = (
                [format_override(key, scored_run.settings[key]) for key in VALIDATION_KEYS] if is_rescored else []
            )
            plan = plan_evaluation(predictor.stored, None, str(scored_run.record.get("split")), settings, ())
        plan = replace(plan, cases=[case for case in plan.cases if case.case_id in case_ids])
        scorer, cases, _ = prepare_scoring(plan, predictor)
        if len(cases) < len(case_ids):
            raise DataError("The data have lost some of the cases that were scored.")
        assert scorer.masks is not None
        self.classes = scorer.masks.classes
        for case in cases:
            if case.case_id not in self.frames:
                self.frames[case.case_id] = choose_example_frame(case, scorer.prompts(case))
            frame_index = self.frames[case.case_id]
            frame = next(
                iterate_shown_frames(scorer.segment(predictor.model, case), case, range(frame_index, frame_index + 1))
            )
            assert frame.truth is not None
            truth = replace(frame, predicted=np.where(frame.truth == UNLABELLED, 0, frame.truth), truth=None)
            still = draw_still(truth, len(self.classes), case.shown_aspect)
            self.originals.setdefault(case.case_id, (still.image, still.overlay))
            yield case.case_id, draw_still(frame, len(self.classes), case.shown_aspect).overlay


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
