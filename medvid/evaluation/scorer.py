"""Score a model on the same predictions that ``predict`` would give.

`Scorer.score` turns one *case* (a video, or a study of several videos) into its row of ``cases.csv``, a `CaseRow`.
That is a dict of the columns, with attributes for what fits into no cell. A model has two sorts of output:

- Masks are too large to keep. They are predicted and scored in *blocks* of consecutive frames, and only the scores
  enter the row.
- All other outputs, such as classes and numbers, are kept with their ground truth in ``row.scored``. Their metrics,
  such as the AUROC, are computed later over all cases together.

An `Adaptation` is the test-time normalisation of one video. `Capabilities` wraps a network, and tells which optional
methods it has. A model of the class `Answers` is no network, but a baseline that predicts without reading any frame.
"""

import math
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from medvid.cohort.split_data import find_classes
from medvid.evaluation.class_coverage import find_mask_classes
from medvid.evaluation.mapping.dataset_mapping import DatasetMapping
from medvid.evaluation.mask_scoring import score_mask_blocks
from medvid.evaluation.metric_choice import resolve_metric_names
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.batching.groups import run_in_groups
from medvid.prediction.blocks import FrameBlock, TrackedBlocks
from medvid.prediction.capabilities import Capabilities, detect_capabilities
from medvid.prediction.pipeline import measure_loads, predict_case, segment_case
from medvid.prediction.prompts import PromptReader, Prompts
from medvid.prediction.stages.adapting import choose_adaptation
from medvid.prediction.studies import note_unreadable_clips
from medvid.prediction.windows import Windows
from medvid.settings.evaluation import EvaluateConfig
from medvid.system.background.prefetch import prefetch_in_order
from medvid.system.background.readers import thread_safe
from medvid_core.data.cases import Case
from medvid_core.evaluation.masks import MaskScores
from medvid_core.evaluation.scoring import BaseScorer, CaseRow, list_unreadable_cases
from medvid_core.inference.running import Answers
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.inference.sliding_windows import RunNetwork
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs
from medvid_core.tasks.scored_case import ScoredCase


class _SegmentationResult(NamedTuple):
    """What remains of a case's predicted masks once they are scored."""

    scores: MaskScores
    adaptation: Adaptation
    quality_columns: Mapping[str, Any]  # the model's own estimate of the masks' quality, such as ``estimated_dice``


@dataclass(frozen=True)
class Scorer(BaseScorer):
    """Everything needed to score a model on cases, except the model and the cases.

    The first four fields come from `BaseScorer`. So do the properties ``masks`` (the segmentation among the
    ``outputs``, or None) and ``non_mask_outputs`` (all others), and the ``_add_…`` methods, which write into a row.

    Attributes:
        outputs: what is scored, in the classes that remain after the ``class_mapping``.
        metrics: the metrics to compute. In validation, the first selects the best weights.
        clip_plan: how frames become the network's input.
        device: the device of the network.
        settings: the ``evaluate`` settings.
        prompter: derives prompts from annotations; None if the model is not prompted.
        on_progress: progress callback, called with the current frame and the number of frames.
        class_mapping: maps the model's classes to the data's; None if they are the same.
        on_masks: called with each block of predicted masks.
        cached_capabilities: set by `prepare_for`, so that the model is not inspected again for each case.
        run_network: calls the network on a batch, possibly through a cache.
    """

    settings: EvaluateConfig
    prompter: PromptReader | None = None
    on_progress: Callable[[int, int], None] = lambda frame, frames: None
    class_mapping: DatasetMapping | None = None
    on_masks: Callable[[Case, FrameBlock], None] = lambda case, block: None
    cached_capabilities: Capabilities | None = None
    run_network: RunNetwork = operator.call

    @property
    def windows(self) -> Windows:
        """The reader that cuts cases into windows of frames."""
        return Windows(
            self.clip_plan, self.settings.batch_size, self.device, self.on_progress, run_network=self.run_network
        )

    def prepare_for(self, model: nn.Module) -> Scorer:
        """Return a copy of the scorer with the model's capabilities cached."""
        return replace(self, cached_capabilities=detect_capabilities(model))

    def score(self, model: nn.Module, case: Case) -> CaseRow:
        """Return one case's row of ``cases.csv``, with the scores of its masks and its other predictions."""
        row = CaseRow.create_empty(case)
        adaptation: Adaptation | None  # chosen once, and used for all outputs
        if self.masks is not None and not isinstance(model, Answers):
            segmentation = self._segment_and_score(model, case, self.masks)
            self._add_mask_scores(row, segmentation.scores)
            row |= segmentation.quality_columns
            adaptation = segmentation.adaptation
        else:
            adaptation = self._choose_adaptation(model, case)
        if adaptation and adaptation.steps:
            row["adapted"] = adaptation.summary
        row.classes = find_classes(case, self.outputs) | find_mask_classes(row, self.masks)
        if self.non_mask_outputs:
            self._add_predictions(row, case, self.predict(model, case, adaptation))
        return row

    def _segment_and_score(self, model: nn.Module, case: Case, mask_output: OutputSpec) -> _SegmentationResult:
        """Predict the masks of a case, and score each block as soon as it is predicted."""
        blocks = TrackedBlocks(self.segment(model, case))  # keeps the adaptation and the quality of the last block
        prompts = self.prompts(case)
        scores = score_mask_blocks(
            case,
            blocks,
            self._mask_metrics,
            num_classes=len(mask_output.mask_classes),
            resolution=self.settings.at,
            prompted_frames=prompts.frames if prompts else (),
            device=self.device,
        )
        quality_columns = blocks.quality.columns if blocks.quality else {}
        return _SegmentationResult(scores, blocks.adaptation, quality_columns)

    def _choose_adaptation(self, model: nn.Module, case: Case) -> Adaptation | None:
        """Return the test-time normalisation of a single video; None for a study."""
        is_study = bool(case.clips)
        if is_study:
            return None
        return choose_adaptation(self._get_capabilities(model).info, case, self.windows)

    @contextmanager
    def schedule(self, model: nn.Module, cases: Sequence[Case]) -> Iterator[Iterator[Callable[[], CaseRow]]]:
        """Provide a function for each case, in order, that returns its row or raises its error.

        Short cases are scored in groups that fill a GPU. Any other case is read while the one before is scored.
        """
        batch_fractions = self._measure_batch_fractions(model, cases)
        score_functions = [partial(self.score, model, case) for case in cases]
        with prefetch_in_order(cases):
            yield run_in_groups(score_functions, batch_fractions)

    def _measure_batch_fractions(self, model: nn.Module, cases: Sequence[Case]) -> list[float]:
        """Return the fraction of a GPU batch that each case fills; infinity for a case that must be scored alone."""
        is_unprompted_network = not isinstance(model, Answers) and not self.prompter
        if is_unprompted_network and all(map(thread_safe, self.metrics)):
            return measure_loads(self._get_capabilities(model), self._model_outputs, cases, self.windows)
        return [math.inf] * len(cases)

    def list_problems(self, cases: Sequence[Case], rows: Sequence[CaseRow]) -> list[str]:
        """Return a line for each case, and for each video of a study, that could not be read."""
        video_problems = [
            line for case, row in zip(cases, rows, strict=True) for line in note_unreadable_clips(case, row.scored)
        ]
        return list_unreadable_cases(rows) + video_problems

    def prompts(self, case: Case) -> Prompts | None:
        """Return the prompts that `EvaluateConfig.prompt` derives from the annotation, or None without prompting.

        Raises:
            DataError: the frame cannot be read.
        """
        if self.prompter is None:
            return None
        if self.class_mapping:
            case = self.class_mapping.restore_model_classes(case)
        return self.prompter.annotated(case, self.settings.prompt)

    def segment(self, model: nn.Module, case: Case) -> Iterator[FrameBlock]:
        """Yield the class probabilities of a case, block by block."""
        mask_output = find_mask_output(self._model_outputs)
        assert mask_output is not None
        for block in segment_case(self._get_capabilities(model), mask_output, case, self.windows, self.prompts(case)):
            self.on_masks(case, block)
            yield self._map_block(block, mask_output.name)

    def _map_block(self, block: FrameBlock, output_name: str) -> FrameBlock:
        """Convert a block's probabilities, and the confidence maps of its detections, to the scored classes."""

        def convert(maps: Tensor) -> Tensor:
            return self._map_classes({output_name: maps})[output_name]

        detections = {}
        for frame, (confidence, affine) in block.detections.items():
            one_frame_video = confidence[None]  # [K,h,w] → [1,K,h,w]
            detections[frame] = (convert(one_frame_video)[0], affine)
        return replace(block, probabilities=convert(block.probabilities), detections=detections)

    def predict(self, model: nn.Module, case: Case, adaptation: Adaptation | None = None) -> ScoredCase:
        """Return the predictions for a case other than masks, with the ground truth."""
        predictor = model if isinstance(model, Answers) else self._get_capabilities(model)
        windows = self.windows.with_adaptation(adaptation)
        predicted = predict_case(predictor, list_non_mask_outputs(self._model_outputs), case, windows)
        return make_scored_case(case, self.non_mask_outputs, self._map_classes(predicted))

    def _get_capabilities(self, model: nn.Module) -> Capabilities:
        cached = self.cached_capabilities
        if cached and cached.model is model:
            return cached
        return detect_capabilities(model)

    @property
    def _model_outputs(self) -> tuple[OutputSpec, ...]:
        """The outputs as the model predicts them, before their classes are mapped to the scored ``outputs``."""
        return self.class_mapping.model_outputs if self.class_mapping else self.outputs

    def _map_classes(self, predicted: dict[str, Tensor]) -> dict[str, Tensor]:
        return self.class_mapping.convert(predicted) if self.class_mapping else predicted


def drop_extra_metrics(scorer: Scorer, names: Sequence[str]) -> Scorer:
    """Return a faster scorer for validation and baselines. ``names`` is the setting ``metrics``, such as ``["auto"]``.

    ``scorer.metrics`` has three parts, of which the last is dropped:

    1. possibly one metric that was put in front, to select the best weights;
    2. the basic metrics, which ``names`` give for any data;
    3. slow metrics that ``auto`` has added for these data.
    """
    basic_names = resolve_metric_names(names, scorer.outputs)
    num_in_front = 0 if scorer.metrics[0].name in basic_names else 1
    return replace(scorer, metrics=scorer.metrics[: num_in_front + len(basic_names)])
