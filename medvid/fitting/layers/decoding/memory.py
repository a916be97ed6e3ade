"""Mamba over the evidence of a whole recording. Unlike a Markov chain, it can recall what happened long before."""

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

_WIDTH, _LAYERS, _STATES = 24, 2, 8
_LEARNING_RATE = 0.01

FRAMES_PER_STEP = 768
"""A step takes whole recordings until it has at least so many frames."""

_LATE_START, _OTHER_ORDER = 0.3, 0.2
"""The shares of the training sequences that begin in the middle, and that skip or repeat segments."""


class Memory(nn.Module):
    """Causal Mamba layers from evidence [B,T,K] to logits [B,T,K]. Only `fit` trains them."""

    def __init__(self, classes: int, build_stack: StackBuilder) -> None:
        super().__init__()
        self.build_stack = build_stack
        self.enter = nn.Linear(classes, _WIDTH)
        self.stack = build_stack(_WIDTH, _LAYERS, _STATES)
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
        """Learn from the evidence [T,K] of recordings that were new to its source, and from their labels [T]."""
        with torch.random.fork_rng(devices=[]):  # weights from an earlier run may know the patients who judge them
            torch.default_generator.manual_seed(seed)
            self.load_state_dict(Memory(self.leave.out_features, self.build_stack).state_dict())
        device = self.leave.weight.device
        # Splicing takes many tiny copies, for each of which the host would wait for a GPU.
        sequences = _splice_recordings(
            [values.cpu() for values in evidence], [own.cpu() for own in labels], np.random.default_rng(seed)
        )
        optimizer = torch.optim.AdamW(self.requires_grad_().parameters(), _LEARNING_RATE)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
        known = torch.cat([own[own >= 0] for own in labels])
        weights = 1 / known.bincount(minlength=self.leave.out_features).clamp(min=1)  # the chain knows what is common
        for _ in range(steps):
            batch = [next(sequences)]
            while len(batch) * max(len(classes) for _, classes in batch) < FRAMES_PER_STEP:
                batch.append(next(sequences))
            inputs = pad_sequence([values for values, _ in batch], batch_first=True)
            targets = pad_sequence([classes for _, classes in batch], batch_first=True, padding_value=-1)
            with torch.enable_grad():
                logits = self(send(inputs, device))[0]
                loss = F.cross_entropy(logits.flatten(0, 1), send(targets.flatten(), device), weights, ignore_index=-1)
                torch.autograd.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
        self.requires_grad_(False)


def _splice_recordings(
    evidence: Sequence[Tensor], labels: Sequence[Tensor], rng: np.random.Generator
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield evidence and labels without end: the order of one recording, with stretched segments from any."""
    courses, examples = [], defaultdict(list)
    for values, own in zip(evidence, labels, strict=True):
        order, lengths = list_segments(own)
        courses.append(list(zip(order, lengths, strict=True)))
        known_lengths = list_segments(own[own >= 0])[1]
        for number, part in zip(order, torch.split(values[own >= 0], known_lengths), strict=True):
            examples[number].append(part)
    while True:
        course = courses[rng.integers(len(courses))]
        if rng.random() < _OTHER_ORDER:
            leaves, resumes = rng.integers(len(course), size=2)
            course = course[: leaves + 1] + course[resumes:]
        parts, targets = [], []
        for number, length in course:
            example = examples[number][rng.integers(len(examples[number]))]
            stretched = max(1, round(length * 2 ** rng.uniform(-0.7, 0.7)))
            parts.append(example[torch.linspace(0, len(example) - 1, stretched).round().long()])
            targets += [number] * stretched
        start = int(rng.integers(len(targets))) if rng.random() < _LATE_START else 0
        yield torch.cat(parts)[start:], labels[0].new_tensor(targets[start:])
