"""A hidden Markov model of the order and the duration of classes (Rabiner, 1989).

It is implemented here because hmmlearn can neither continue a stream nor be exported.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.statistics.segments import measure_segments
from medvid_core.arrays import Floats

STATES_PER_CLASS = 2
"""The states that a segment passes through. With a single state, its likeliest length would be one frame."""

_TRANSITION_SMOOTHING = 0.01
"""The fraction of segments that may be followed by any class. This allows unseen orders, and recovery from errors."""

_ENDPOINT_SMOOTHING = 0.1
"""The fraction of recordings that may begin, or end, in any class."""

_MAX_ADVANCE_RATE = 0.9
"""The highest probability of leaving a state in one frame."""

_EPSILON = 1e-12


@torch.library.custom_op("medvid::predict_states", mutates_args=())
def predict_states(likelihoods: Tensor, first: Tensor, transitions: Tensor) -> Tensor:
    """Return the probability of each state given the frames before it, [B,T,S]: the forward algorithm.

    Args:
        likelihoods: of each frame in each state, [B,T,S].
        first: the result for the first frame, [B,S].
        transitions: from the row's state to the column's, [S,S].
    """
    frames, current, matrix = (tensor.numpy(force=True) for tensor in (likelihoods, first, transitions))
    predicted = np.empty(frames.shape, frames.dtype)
    for frame in range(frames.shape[1]):  # such small steps are quickest in NumPy, even beside a GPU
        predicted[:, frame] = current
        current = (current * frames[:, frame]) @ matrix
        current /= current.sum(1, keepdims=True)
    return torch.from_numpy(predicted).to(likelihoods.device)


predict_states.register_fake(lambda likelihoods, first, transitions: likelihoods.new_empty(likelihoods.shape))


class MarkovChain(nn.Module):
    """Turns the evidence of each frame, logits [B,T,K], into probabilities that respect the order of the classes.

    Until it is fitted, any class may follow any other, so each frame is classified by its own evidence.

    Attributes:
        transitions: the probability of going from the row's state to the column's in one frame, [S,S].
        first: the fraction of training recordings that began in each state, [S].
        last: the fraction that ended in each state, [S].
    """

    transitions: Tensor
    first: Tensor
    last: Tensor

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.classes = classes
        self.states = classes * STATES_PER_CLASS
        self.register_buffer("transitions", torch.empty(self.states, self.states))
        self.register_buffer("first", torch.empty(self.states))
        self.register_buffer("last", torch.empty(self.states))
        self.reset()

    def reset(self) -> None:
        """Reset all probabilities to uniform."""
        for buffer in self.buffers():
            buffer.fill_(1 / self.states)

    def fit(self, recordings: Sequence[Tensor]) -> None:
        """Estimate the probabilities by counting transitions and frames in labels [T], which are -1 where unknown."""
        class_changes = np.zeros((self.classes, self.classes))  # from the row's class to the column's
        num_segments = np.zeros(self.classes)
        num_frames = np.zeros(self.classes)
        num_starts = np.zeros(self.classes)
        num_ends = np.zeros(self.classes)
        for labels in recordings:
            order, lengths = list_segments(labels)
            np.add.at(class_changes, (order[:-1], order[1:]), 1)
            np.add.at(num_segments, order, 1)
            np.add.at(num_frames, order, lengths)
            num_starts[order[0]] += 1
            num_ends[order[-1]] += 1
        transitions = self._estimate_transitions(class_changes, num_segments.clip(min=1), num_frames.clip(min=1))
        self.transitions.copy_(torch.from_numpy(transitions))
        for buffer, counts in ((self.first, num_starts), (self.last, num_ends)):
            buffer.copy_(torch.from_numpy(counts.repeat(STATES_PER_CLASS) / (STATES_PER_CLASS * counts.sum())))

    def _estimate_transitions(self, class_changes: Floats, num_segments: Floats, num_frames: Floats) -> Floats:
        """Return the transition matrix [S,S], given the counts of changes [K,K], segments [K] and frames [K]."""
        advance_rates = np.minimum(_MAX_ADVANCE_RATE, STATES_PER_CLASS * num_segments / num_frames)
        transitions = np.zeros((self.states, self.states))
        for state, row in enumerate(transitions):
            label, position = divmod(state, STATES_PER_CLASS)
            if position + 1 < STATES_PER_CLASS:  # advance to the next state of the same class
                row[state + 1] = advance_rates[label]
            else:  # advance to the first state of another class
                row[::STATES_PER_CLASS] = advance_rates[label] * class_changes[label] / num_segments[label]
            row += _TRANSITION_SMOOTHING * num_segments[label] / num_frames[label] / self.states
            row[state] += 1 - row.sum()  # otherwise, stay
        return transitions

    def begin(self, batch: int, anywhere: float = _ENDPOINT_SMOOTHING) -> Tensor:
        """Return the initial state probabilities [B,S]. The fraction ``anywhere`` of them is spread uniformly."""
        return ((1 - anywhere) * self.first + anywhere / self.states).expand(batch, -1)

    def filter(self, evidence: Tensor, state: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Classify each frame from the frames up to it (forward filtering).

        Returns:
            The logits of the classes [B,T,K], the log-likelihood of each frame [B,T], and the next state [B,S].
        """
        likelihoods = self._spread_over_states(evidence)
        joint = likelihoods * predict_states(likelihoods.detach(), state.detach(), self.transitions)
        total = joint.sum(2, keepdim=True)
        posterior = joint / total
        logits = self._sum_over_states(posterior)
        log_likelihood = total[..., 0].log()
        next_state = (posterior[:, -1, :, None] * self.transitions).sum(1)
        return logits, log_likelihood, next_state

    def smooth(self, evidence: Tensor) -> Tensor:
        """Classify each frame from all frames (forward-backward smoothing), and return logits [B,T,K]."""
        likelihoods = self._spread_over_states(evidence)
        batch = evidence.shape[0]
        end = ((1 - _ENDPOINT_SMOOTHING) * self.last + _ENDPOINT_SMOOTHING / self.classes).expand(batch, -1)
        from_past = predict_states(likelihoods.detach(), self.begin(batch), self.transitions)
        from_future = predict_states(likelihoods.detach().flip(1), end, self.transitions.T).flip(1)
        joint = from_past * likelihoods * from_future
        return self._sum_over_states(joint / joint.sum(2, keepdim=True))

    def onnx_translations(self) -> dict[Callable[..., Any], Callable[..., Any]]:
        """Return the ONNX translation of `predict_states`. Needs onnxscript."""
        from medvid.fitting.layers.decoding.onnx import scan_states

        return {torch.ops.medvid.predict_states.default: scan_states}

    def _spread_over_states(self, evidence: Tensor) -> Tensor:
        return torch.stack([evidence.float().softmax(2) + _EPSILON] * STATES_PER_CLASS, 3).flatten(2)

    def _sum_over_states(self, probabilities: Tensor) -> Tensor:
        return (torch.unflatten(probabilities, 2, (self.classes, STATES_PER_CLASS)).sum(3) + _EPSILON).log()


def list_segments(labels: Tensor) -> tuple[list[int], list[int]]:
    """Return the class and the length of each segment in labels [T]. Unknown frames count with the class before."""
    return measure_segments(labels.numpy(force=True))
