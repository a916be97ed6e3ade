"""Predict a few test cases again with each row (model) of a comparison, and draw the masks on one frame per case.

All rows are drawn on the same frame: the scored frame with the largest true mask. An "overlay" is the RGB image of that
frame with a mask drawn on it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator.preparation import prepare_scoring
from medvid.evaluation.plan import EvaluationPlan, plan_evaluation
from medvid.experiments.compare.external_test import ExternalTestData
from medvid.experiments.compare.results import ComparisonRow
from medvid.prediction.drawing import Bytes
from medvid.prediction.predictor import Predictor
from medvid.prediction.prompts import Prompts
from medvid.reports.stills import draw_still, iterate_shown_frames
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.parsing import format_override
from medvid.system.reuse import cache_indexing
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.errors import DataError


class ExampleFrame(NamedTuple):
    """The frame that is shown for a case: its index in the video, its image, and that image with the ground truth."""

    frame_index: int
    image: Bytes
    truth_overlay: Bytes


class ExampleImages(NamedTuple):
    """The images of some cases.

    Attributes:
        frames: the frame that is shown, by case id.
        overlays_by_row: the predicted masks on that frame, by the name of the row and then by case id.
        class_names: the classes of the masks.
    """

    frames: dict[str, ExampleFrame]
    overlays_by_row: dict[str, dict[str, Bytes]]
    class_names: Sequence[str]


def render_examples(
    rows: Sequence[ComparisonRow], case_ids: Sequence[str], device: torch.device, external_data: ExternalTestData | None
) -> ExampleImages:
    """Predict the cases with every row, as in its test. Pass ``external_data`` if the rows were scored on them."""
    renderer = _OverlayRenderer(device, external_data)
    # The first row that is rendered chooses the frame, which must not be one that serves as a prompt.
    prompted_rows_first = sorted(rows, key=lambda row: row.runs[0].settings["evaluate.prompt"] == "none")
    with cache_indexing():
        overlays_by_row = {row.name: renderer.render_row(row, case_ids) for row in prompted_rows_first}
    return ExampleImages(renderer.example_frames, overlays_by_row, renderer.classes)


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
        self.example_frames: dict[str, ExampleFrame] = {}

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
            predictions = scorer.segment(predictor.model, case)
            frame = next(iterate_shown_frames(predictions, case, range(frame_index, frame_index + 1)))
            assert frame.true_mask is not None
            if example is None:
                # To draw the ground truth in colour, it takes the place of the prediction.
                true_mask = np.where(frame.true_mask == UNLABELLED, 0, frame.true_mask)
                truth_frame = replace(frame, predicted_mask=true_mask, true_mask=None)
                still = draw_still(truth_frame, len(self.classes), case.shown_aspect)
                self.example_frames[case.case_id] = ExampleFrame(frame_index, still.image, still.overlay)
            yield case.case_id, draw_still(frame, len(self.classes), case.shown_aspect).overlay

    def _plan_evaluation(self, predictor: Predictor, scored_run: FinishedRun) -> EvaluationPlan:
        """Return the data and settings with which a run was scored: those of the external test, or its own."""
        if data := self.external_data:
            return plan_evaluation(predictor.stored, data=data.location, split=None, settings=data.settings, by=())
        # A run that was scored again after training may have had other evaluation settings than its stored ones.
        is_rescored = scored_run.training_runs[0].evaluation is not None
        overridden_keys = VALIDATION_KEYS if is_rescored else ()
        settings = [format_override(key, scored_run.settings[key]) for key in overridden_keys]
        split = str(scored_run.record.get("split"))
        return plan_evaluation(predictor.stored, data=None, split=split, settings=settings, by=())


def choose_example_frame(case: Case, prompts: Prompts | None) -> int:
    """Return the scored frame with the largest true mask. A frame that served as a prompt is not scored."""
    size = image_size(case.streams["video"])

    def count_mask_pixels(frame: int) -> int:
        mask, is_labelled = read_case_masks(case, [frame], size)
        return int(np.count_nonzero(mask[mask != UNLABELLED])) if is_labelled[0] else -1

    prompted_frames = prompts.frames if prompts else ()
    scored_frames = (frame for frame in range(case.frames) if case.is_labelled(frame) and frame not in prompted_frames)
    return max(scored_frames, key=count_mask_pixels)
