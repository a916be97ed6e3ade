"""A baseline that predicts a frame's class from its relative position in the video, without looking at the pixels."""

import math
from collections.abc import Sequence

import numpy as np
import torch
from scipy.ndimage import gaussian_filter1d
from torch import Tensor

from medvid_core.arrays import Floats, Integers
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.inference.running import Answers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_non_mask_outputs
from medvid_standard.baselines.trivial import constant

NUM_BINS = 100
"""The number of equal bins into which the length of every video is divided."""
SMOOTHING_BINS = 2.0
"""The standard deviation, in bins, of the Gaussian that smooths the class frequencies."""


class PositionBaseline(Answers):
    """Predicts for each frame the class frequencies of other patients' videos at the same fraction of their length.

    ``evaluate`` fits baselines to the scored cases, so the patient's own videos are held out. Otherwise a few videos
    would predict themselves almost perfectly. `Answers` is the base class of predictors that need no frames.

    Args:
        training: the videos with labels.
        outputs: the classes of frames.
        rest: the predictor of all other outputs.
    """

    def __init__(self, training: Sequence[Case], outputs: Sequence[OutputSpec], rest: Answers) -> None:
        super().__init__()
        self.outputs = outputs
        self.rest = rest
        self.votes = {output.name: _count_votes(training, output) for output in outputs}
        self.by_patient: dict[str, list[Case]] = {}
        for case in training:
            self.by_patient.setdefault(case.group_id, []).append(case)

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the probabilities [T,K] of each output of frames."""
        predictions = self.rest.answer(case)
        for output in self.outputs:
            votes = self.votes[output.name] - _count_votes(self.by_patient.get(case.group_id, ()), output)
            prior = 1e-6 * (votes.mean(0) + 1)  # it decides where no video has a label
            votes = gaussian_filter1d(votes, SMOOTHING_BINS, axis=0) + prior
            probabilities = votes / votes.sum(1, keepdims=True)
            predictions[output.name] = torch.from_numpy(probabilities[_assign_bins(case.frames)])
        return predictions


def build_position(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> PositionBaseline | None:
    """Build the baseline; None without a frame classification, with points, or without a second patient."""
    frame_outputs = [output for output in outputs if output.task == "frame_classification"]
    if not frame_outputs or len({case.group_id for case in (*training, *scored)}) < 2:
        return None
    rest = constant(
        training, scored, [output for output in list_non_mask_outputs(outputs) if output not in frame_outputs], clip
    )
    return PositionBaseline(training, frame_outputs, rest) if isinstance(rest, Answers) else None


def _assign_bins(frames: int) -> Integers:
    return ((np.arange(frames) + 0.5) * NUM_BINS / frames).astype(np.int64)


def _count_votes(cases: Sequence[Case], output: OutputSpec) -> Floats:
    """Return the votes for each class, [BINS,K]. A video has one vote in each bin in which it has labels."""
    votes = np.zeros((NUM_BINS, len(output.classes)))
    for case in cases:
        if output.name in case.frame_targets:
            labels = np.repeat(case.frame_targets[output.name], math.ceil(NUM_BINS / case.frames))
            is_labelled = ~np.isnan(labels)
            counts = np.zeros_like(votes)
            np.add.at(counts, (_assign_bins(len(labels))[is_labelled], labels[is_labelled].astype(int)), 1)
            votes += counts / counts.sum(1, keepdims=True).clip(1)
    return votes
