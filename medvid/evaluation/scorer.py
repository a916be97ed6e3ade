"""Score a model on the same predictions that ``predict`` would give.

`Scorer.score` turns one case into one row of ``cases.csv`` (a `CaseRow`). The two sorts of output take different ways:

- Masks (``scorer.masks``) are too large to keep. They are predicted and scored in blocks of frames, and only the
  scores enter the row.
- All other outputs (``scorer.non_mask_outputs``), such as classes and numbers, are kept with their ground truth in
  ``row.scored``. Their metrics, such as the AUROC, are computed later over all cases together.

A model of the class `Answers` is no network: it returns predictions for a whole case directly, as baselines do.
"""

import math
import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

from torch import Tensor, nn

from medvid.cohort.split_data import find_classes, list_classes
from medvid.evaluation.mapping.dataset_mapping import DatasetMapping
from medvid.evaluation.metric_choice import resolve_metric_names
from medvid.evaluation.on_device import DeviceFrameScorer
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.batching.groups import run_in_groups
from medvid.prediction.batching.masks import MAX_UPSAMPLED_VALUES
from medvid.prediction.blocks import FrameBlock, TrackedBlocks
from medvid.prediction.capabilities import LIVE_SUFFIX, SINGLE_FRAMES_SUFFIX, Capabilities, detect_capabilities
from medvid.prediction.pipeline import measure_loads, predict_case, segment_case
from medvid.prediction.prompts import PromptReader, Prompts
from medvid.prediction.stages.adapting import choose_adaptation
from medvid.prediction.studies import note_unreadable_clips
from medvid.prediction.windows import Windows
from medvid.settings.evaluation import EvaluateConfig
from medvid.system.background.jobs import iterate_until_cancelled, map_in_background
from medvid.system.background.prefetch import prefetch_in_order
from medvid.system.background.readers import has_safe_readers, thread_safe
from medvid_core import limits
from medvid_core.data.cases import Case
from medvid_core.evaluation.masks import FrameScorer, MaskScores
from medvid_core.evaluation.scoring import BaseScorer, CaseRow, list_unreadable_cases, summarise
from medvid_core.inference.running import Answers
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.inference.sliding_windows import RunNetwork
from medvid_core.metrics.base import CaseMetric
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs
from medvid_core.tasks.scored_case import ScoredCase

PIXELS_PER_CHUNK = 2**20
"""Pixels per chunk of frames for thread-safe metrics. Others get longer chunks: they may compare adjacent frames."""

_CONCURRENT_GPU_CHUNKS = 4
"""The GPU memory for upsampled masks is divided by this number if several threads may score chunks at once."""


@dataclass(frozen=True)
class Scorer(BaseScorer):
    """Everything needed to score a model on cases, except the model and the cases.

    Attributes:
        settings: the ``evaluate`` settings.
        prompter: derives prompts from annotations; None if the model is not prompted.
        on_progress: progress callback, called with the current frame and the number of frames.
        class_mapping: maps the model's classes to the data's; None if they are the same.
        on_masks: called with each block of predicted masks.
        cached_capabilities: the result of `detect_capabilities` for one model, which `prepare_for` caches.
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
        adaptation = None  # the test-time normalisation, which is chosen once for all outputs
        if self.masks is not None and not isinstance(model, Answers):
            blocks = TrackedBlocks(self.segment(model, case))
            self._add_mask_scores(row, self._score_mask_blocks(case, blocks, len(self.masks.mask_classes)))
            adaptation = blocks.adaptation
            if blocks.quality:
                row |= blocks.quality.columns
        elif not case.clips:  # a single video, not a study of several
            adaptation = choose_adaptation(self._get_capabilities(model).info, case, self.windows)
        if adaptation and adaptation.steps:
            row["adapted"] = adaptation.summary
        row.classes = find_classes(case, self.outputs) | _find_mask_classes(row, self.masks)
        if self.non_mask_outputs:
            self._add_predictions(row, case, self.predict(model, case, adaptation))
        return row

    @contextmanager
    def schedule(self, model: nn.Module, cases: Sequence[Case]) -> Iterator[Iterator[Callable[[], CaseRow]]]:
        """Provide a function for each case, in order, that returns its row.

        Short cases are scored in groups that fill a GPU. Any other case is read while the one before is scored.
        """
        loads = [math.inf] * len(cases)  # how much of a batch each case takes; an infinite load is scored alone
        is_unprompted_network = not isinstance(model, Answers) and not self.prompter
        if is_unprompted_network and all(map(thread_safe, self.metrics)):
            loads = measure_loads(self._get_capabilities(model), self._model_outputs, cases, self.windows)
        tasks = [partial(self.score, model, case) for case in cases]
        with prefetch_in_order(cases):
            yield run_in_groups(tasks, loads)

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

        detections = {
            frame: (convert(confidence[None])[0], affine) for frame, (confidence, affine) in block.detections.items()
        }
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

    def _score_mask_blocks(self, case: Case, blocks: Iterable[FrameBlock], num_classes: int) -> MaskScores:
        """Accumulate the mask metrics of all blocks. If it is thread-safe, scoring overlaps with prediction."""
        prompts = self.prompts(case)
        is_thread_safe = all(map(thread_safe, self._mask_metrics))
        chunk_pixels = PIXELS_PER_CHUNK if is_thread_safe else limits.FRAME_PIXELS
        prompted_frames = prompts.frames if prompts else ()
        scorer_class = FrameScorer
        if self.device.type == "cuda":
            scorer_class = DeviceFrameScorer
            concurrent_chunks = _CONCURRENT_GPU_CHUNKS if is_thread_safe else 1
            chunk_pixels = MAX_UPSAMPLED_VALUES // num_classes // concurrent_chunks
        frame_scorer = scorer_class(
            case, self._mask_metrics, num_classes, self.settings.at, prompted_frames, chunk_pixels
        )

        def score(block: FrameBlock) -> MaskScores:
            return MaskScores.concatenate(num_classes, list(iterate_until_cancelled(frame_scorer.score(block))))

        if is_thread_safe and has_safe_readers(case):
            return MaskScores.concatenate(num_classes, map_in_background(score, blocks))
        return MaskScores.concatenate(num_classes, list(map(score, blocks)))

    @property
    def _model_outputs(self) -> tuple[OutputSpec, ...]:
        """The outputs as the model predicts them, before their classes are mapped to the scored ``outputs``."""
        return self.class_mapping.model_outputs if self.class_mapping else self.outputs

    def _map_classes(self, predicted: dict[str, Tensor]) -> dict[str, Tensor]:
        return self.class_mapping.convert(predicted) if self.class_mapping else predicted


def _find_mask_classes(row: CaseRow, masks: OutputSpec | None) -> set[str]:
    """Return the classes that occur in the masks of a case, as ``output: class``."""
    frames_per_class = row.frames_per_class  # the number of annotated frames that contain each class
    if masks is None or frames_per_class is None:
        return set()
    frame_counts = zip(masks.mask_classes, frames_per_class, strict=True)
    return {f"{masks.name}: {name}" for name, num_frames in frame_counts if num_frames}


def list_absent_classes(rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> list[str]:
    """Return the classes that occur in no scored case, as ``output: class``. The metrics do not cover them."""
    present_classes = {name for row in rows if row["scored_frames"] for name in row.classes}
    return [name for name in list_classes(outputs) if name not in present_classes]


def drop_extra_metrics(scorer: Scorer, names: Sequence[str]) -> Scorer:
    """Return the scorer without the slow metrics that ``auto`` added for the data: for validation and baselines.

    Those are the last in the list, so it is cut after the metrics that ``names`` give without looking at any data.
    """
    default_names = resolve_metric_names(names, scorer.outputs)
    num_metrics = len(default_names)
    if scorer.metrics[0].name not in default_names:  # `choose_first_metric` has put another metric first
        num_metrics += 1
    return replace(scorer, metrics=scorer.metrics[:num_metrics])


def score_live(rows: Sequence[CaseRow], scorer: Scorer) -> dict[str, dict[str, float]]:
    """Return the entry ``live`` of ``summary.json``: the scores of predictions that use no later frames, if any."""
    scores = _score_alternative_predictions(rows, scorer, LIVE_SUFFIX)
    return {"live": scores} if scores else {}


def score_single_frames(rows: Sequence[CaseRow], scorer: Scorer) -> dict[str, dict[str, float]]:
    """Return the baseline ``single-frames`` by its name; empty if the model makes no such predictions."""
    scores = _score_alternative_predictions(rows, scorer, SINGLE_FRAMES_SUFFIX)
    return {"single-frames": scores} if scores else {}


def _score_alternative_predictions(rows: Sequence[CaseRow], scorer: Scorer, suffix: str) -> dict[str, float]:
    """Score the predictions stored under ``<output><suffix>``, for the outputs that have them in every scored case."""
    cases = [row.scored for row in rows if row["scored_frames"] and row.scored is not None]
    output_names = {
        output.name
        for output in scorer.non_mask_outputs
        if all(output.name + suffix in case.predicted for case in cases)
    }
    if not cases or not output_names:
        return {}
    alternative_rows = []
    for case in cases:
        predictions = {name: case.predicted[name + suffix] for name in output_names}
        row = CaseRow(scored_frames=1)  # any count above 0 marks a row as scored
        row.scored = replace(case, predicted={**case.predicted, **predictions})
        alternative_rows.append(row)
    metrics = [metric for metric in scorer.metrics if isinstance(metric, CaseMetric)]
    covered_metrics = [metric for metric in metrics if all(output.name in output_names for output in metric.outputs)]
    return summarise(alternative_rows, covered_metrics)
