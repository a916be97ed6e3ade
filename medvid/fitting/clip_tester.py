"""Segment one annotated clip of each video, and measure both the true Dice and the symptoms of the predicted masks.

*Symptoms* are signs of error that need no annotation, such as uncertainty and flicker. The clips can first be perturbed
or reoriented, to make the network fail. `medvid.fitting.quality_estimator` learns from these results.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.appearance import measure_video
from medvid.prediction.adapting.changes import perturb_case
from medvid.prediction.adapting.matching import NormalisationCandidate
from medvid.prediction.adapting.orientation import TURNS
from medvid.prediction.adapting.quality import measure_symptoms
from medvid.prediction.batching.groups import run_in_groups
from medvid.prediction.capabilities import Capabilities
from medvid.prediction.pipeline import measure_loads, segment_case
from medvid.prediction.windows import Windows
from medvid_core.arrays import Array, Floats
from medvid_core.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.models.build import get_model_info
from medvid_core.models.training_videos import AppearanceStatistics, QualityFit, TrainingStatistics
from medvid_core.specs import OutputSpec


class ClipResult(NamedTuple):
    """The symptoms of the masks of one clip, and their true Dice."""

    symptoms: Floats
    dice: float


@dataclass(frozen=True)
class ClipTester:
    """Runs a network on one annotated clip of a video, and compares its masks with the annotation.

    Attributes:
        capabilities: the network, with its capabilities.
        output: its segmentation output.
        windows: how videos are cut into clips and read.
        default: the estimator before fitting, with which the symptoms are measured.
    """

    capabilities: Capabilities
    output: OutputSpec
    windows: Windows
    default: QualityFit

    def run(
        self, videos: Sequence[Case], changes: Sequence[Sequence[str]] = ((),), turn: str = ""
    ) -> Iterator[ClipResult]:
        """Yield a result for each readable video.

        Args:
            videos: videos with masks.
            changes: lists of names of `PERTURBATIONS`. The n-th video gets the n-th list, starting over at the end.
            turn: the name of the orientation in which the network sees the videos, a key of `TURNS`; empty for upright.
        """
        tasks = [
            partial(self._test_video, video, perturbations, seed, turn)
            for seed, (video, perturbations) in enumerate(zip(videos, itertools.cycle(changes), strict=False))
        ]
        # The estimated load of one window of each video decides how many of them run together.
        first_window = replace(self.windows, only_starts=(0,))
        loads = measure_loads(self.capabilities, [self.output], videos, first_window)
        for get_results in run_in_groups(tasks, loads):
            yield from get_results()

    def _test_video(self, video: Case, perturbations: Sequence[str], seed: int, turn: str) -> list[ClipResult]:
        """Return a list of one result, or an empty list if the video cannot be read or scored."""
        try:
            for perturbation in perturbations:
                video = perturb_case(video, perturbation, seed)
            adaptation = self._build_reorientation(video, turn) if turn else Adaptation()
            return list(self._score_middle_clip(video, adaptation))
        except DataError:
            return []

    def _build_reorientation(self, video: Case, turn: str) -> Adaptation:
        """Return an adaptation that rotates or mirrors a video, and changes nothing else."""
        # Test-time normalisation also matches a video to the training statistics. Empty ones leave nothing to match.
        empty_statistics = TrainingStatistics(scanner=AppearanceStatistics())
        info = replace(get_model_info(self.capabilities.model), form=empty_statistics)
        first_frame_appearance = measure_video(video, [0], self.windows.clip)
        return NormalisationCandidate(info, video, first_frame_appearance, TURNS[turn]).adaptation

    def _score_middle_clip(self, video: Case, adaptation: Adaptation) -> Iterator[ClipResult]:
        """Yield the result of the window around a video's middle annotated frame; nothing if it cannot be scored."""
        windows = self.windows.with_adaptation(adaptation)
        start = _find_middle_window(video, windows)
        blocks = list(segment_case(self.capabilities, self.output, video, replace(windows, only_starts=(start,))))
        labels = [label for label in range(1, len(self.output.mask_classes)) if label not in video.unknown_classes]
        dice_scores = []
        for block in blocks:
            for frame, predicted in block.masks():
                true_masks, _ = read_case_masks(video, [frame], predicted.shape)
                dice_scores += _compute_dice_scores(predicted, true_masks[0], labels)
        if dice_scores:
            yield ClipResult(measure_symptoms(blocks, self.default), float(np.mean(dice_scores)))


def _find_middle_window(video: Case, windows: Windows) -> int:
    """Return the start of the first window that predicts the middle one of a video's annotated frames."""
    annotated_frames = video.labelled or range(video.frames)
    middle_frame = annotated_frames[len(annotated_frames) // 2]
    # A window predicts those of its frames that have a nonzero blending weight.
    predicted_offsets = (windows.clip.stride * windows.weights.nonzero().flatten()).tolist()
    return next(start for start in windows.starts(video.frames) if middle_frame - start in predicted_offsets)


def _compute_dice_scores(predicted: Array, true: Array, labels: Sequence[int]) -> list[float]:
    """Return the Dice of each label in two class maps [H,W], over the annotated pixels; empty if there are none."""
    is_labelled = true != UNLABELLED
    if not is_labelled.any():
        return []
    scores = []
    for label in labels:
        true_mask = true == label
        predicted_mask = (predicted == label) & is_labelled
        total_area = true_mask.sum() + predicted_mask.sum()
        scores.append(2 * (true_mask & predicted_mask).sum() / total_area if total_area else 1.0)
    return scores
