"""Mamba over the evidence of a whole recording. Unlike a Markov chain, it can recall what happened long before.

The *evidence* [T,K] of a recording is a logit for each of T frames and K classes, such as surgical phases. Its labels
[T] are -1 where the class is unknown. A *segment* is a run of consecutive frames of one class.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from medvid.fitting.layers.decoding.chain import list_segments
from medvid_core.runtime.transfers import send

State = tuple[Any, ...]

StackBuilder = Callable[[int, int, int], Any]
"""Returns causal Mamba layers, given their width, their number and the size of their state."""

_WIDTH = 24
_NUM_LAYERS = 2
_STATE_SIZE = 8
_LEARNING_RATE = 0.01

FRAMES_PER_STEP = 768
"""A training batch is filled with whole recordings until it has at least this many frames."""

_LATE_START_PROBABILITY = 0.3
_REORDER_PROBABILITY = 0.2
"""The probabilities that a training sequence begins in the middle, and that it skips or repeats segments."""

_MAX_LOG2_STRETCH = 0.7
"""A segment of a training sequence is stretched or compressed in time by at most 2 to this power."""


class MambaRefiner(nn.Module):
    """Causal Mamba layers from evidence [B,T,K] to logits [B,T,K]. Only `fit` trains them."""

    def __init__(self, classes: int, build_stack: StackBuilder) -> None:
        super().__init__()
        self.build_stack = build_stack
        self.enter = nn.Linear(classes, _WIDTH)
        self.stack = build_stack(_WIDTH, _NUM_LAYERS, _STATE_SIZE)
        self.leave = nn.Linear(_WIDTH, classes)
        self.requires_grad_(False)

    def forward(self, evidence: Tensor, state: State | None = None) -> tuple[Tensor, State | None]:
        """Return the logits, and the next state if this continues a stream."""
        tokens = self.enter(2 * evidence.softmax(2))
        if state is None:
            return self.leave(self.stack(tokens, None)), None
        hidden, state = self.stack.step(tokens, state)
        return self.leave(hidden), state

    def fit(self, evidence: Sequence[Tensor], labels: Sequence[Tensor], steps: int, seed: int) -> None:
        """Train from scratch on the held-out evidence [T,K] of some recordings, and their labels [T]."""
        # Weights from an earlier run may have been trained on the patients who are now used for evaluation.
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            self.load_state_dict(MambaRefiner(self.leave.out_features, self.build_stack).state_dict())
        device = self.leave.weight.device
        # Splicing takes many tiny copies, for each of which the host would wait for a GPU.
        sequences = _splice_recordings(
            [values.cpu() for values in evidence],
            [recording_labels.cpu() for recording_labels in labels],
            np.random.default_rng(seed),
        )
        optimizer = torch.optim.AdamW(self.requires_grad_().parameters(), _LEARNING_RATE)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=1.0, end_factor=0.0, total_iters=steps)
        known_labels = torch.cat([recording_labels[recording_labels >= 0] for recording_labels in labels])
        # The classes are balanced, because the chain already models how common each one is.
        class_weights = 1 / known_labels.bincount(minlength=self.leave.out_features).clamp(min=1)
        for _ in range(steps):
            inputs, targets = _take_batch(sequences)
            with torch.enable_grad():
                logits, _ = self(send(inputs, device))
                loss = F.cross_entropy(
                    logits.flatten(0, 1), send(targets.flatten(), device), class_weights, ignore_index=-1
                )
                torch.autograd.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
        self.requires_grad_(False)


def _take_batch(sequences: Iterator[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    """Return padded evidence [B,T,K] and labels [B,T] of the next sequences, with at least `FRAMES_PER_STEP` frames."""
    batch = [next(sequences)]
    while len(batch) * max(len(labels) for _, labels in batch) < FRAMES_PER_STEP:
        batch.append(next(sequences))
    inputs = pad_sequence([evidence for evidence, _ in batch], batch_first=True)
    targets = pad_sequence([labels for _, labels in batch], batch_first=True, padding_value=-1)
    return inputs, targets


def _splice_recordings(
    evidence: Sequence[Tensor], labels: Sequence[Tensor], rng: np.random.Generator
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield endless augmented pairs of evidence and labels.

    Each follows the class order of one recording, filled with randomly stretched segments from any recording.
    """
    timelines, segments_by_class = _cut_into_segments(evidence, labels)
    while True:
        timeline = timelines[rng.integers(len(timelines))]
        if rng.random() < _REORDER_PROBABILITY:
            jump_from, jump_to = rng.integers(len(timeline), size=2)
            timeline = timeline[: jump_from + 1] + timeline[jump_to:]  # a jump backwards repeats segments
        segments = []
        targets = []
        for label, length in timeline:
            example = segments_by_class[label][rng.integers(len(segments_by_class[label]))]
            new_length = max(1, round(length * 2 ** rng.uniform(-_MAX_LOG2_STRETCH, _MAX_LOG2_STRETCH)))
            nearest_frames = torch.linspace(0, len(example) - 1, new_length).round().long()
            segments.append(example[nearest_frames])
            targets += [label] * new_length
        start = int(rng.integers(len(targets))) if rng.random() < _LATE_START_PROBABILITY else 0
        yield torch.cat(segments)[start:], labels[0].new_tensor(targets[start:])


def _cut_into_segments(
    evidence: Sequence[Tensor], labels: Sequence[Tensor]
) -> tuple[list[list[tuple[int, int]]], dict[int, list[Tensor]]]:
    """Return each recording's timeline as ``[(label, length), …]``, and by class the evidence of all its segments."""
    timelines = []
    segments_by_class = defaultdict(list)
    for recording_evidence, recording_labels in zip(evidence, labels, strict=True):
        segment_labels, lengths = list_segments(recording_labels)
        timelines.append(list(zip(segment_labels, lengths, strict=True)))
        # The evidence of a segment is only that of its labelled frames.
        is_known = recording_labels >= 0
        _, known_lengths = list_segments(recording_labels[is_known])
        segments = torch.split(recording_evidence[is_known], known_lengths)
        for label, segment in zip(segment_labels, segments, strict=True):
            segments_by_class[label].append(segment)
    return timelines, segments_by_class
