"""Score a temporal decoder on patients whom it has not seen.

A `Trial` is a recording, with a copy of the decoder that was fitted without its patient. A decoder turns a weighted sum
of per-frame logits, the *evidence*, into classes. A `Blend` holds the weights; see `medvid.fitting.decoder`.
In shapes, T counts frames and K classes. A label of -1 is unknown.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from scipy.optimize import minimize_scalar
from torch import Tensor

from medvid.fitting.decoder_recordings import AnalysedRecording
from medvid.fitting.layers.decoding.decoder import Blend, FrameLogits, SequenceDecoder
from medvid.fitting.layers.decoding.probe import weigh_frames
from medvid_core.arrays import Floats


@dataclass(frozen=True)
class Trial:
    """A recording, and a decoder that was fitted without its patient."""

    recording: AnalysedRecording
    decoder: SequenceDecoder

    def drop_first_half(self) -> Trial:
        """Return a copy that starts at the middle labelled frame, like a recording that began late."""
        recording = self.recording
        labelled_frames = (recording.labels.cpu() >= 0).nonzero()
        second_half = slice(int(labelled_frames.median()), None)
        cropped = replace(
            recording,
            labels=recording.labels[second_half],
            logits=recording.logits[second_half],
            features=recording.features[second_half],
        )
        return replace(self, recording=cropped)

    def score(self) -> FrameLogits:
        """Return the logits of the network and of both probes."""
        initial_state = self.decoder.begin(batch=1)
        scores, _ = self.decoder.score(self.recording.logits[None], self.recording.features[None], initial_state)
        return scores

    def compute_evidence(self, blend: Blend) -> Tensor:
        """Return the blended logits [1,T,K]. This leaves the blend set in the trial's decoder."""
        self.decoder.set_blend(blend)
        evidence, _ = self.decoder.blend_scores(self.score(), self.decoder.begin(batch=1))
        return evidence

    def count_overlaps(self, blend: Blend) -> Tensor:
        """Return each class's intersection and union with the labels, [2,K].

        Both ways of decoding count: causal (from past frames only) and smoothed (from the whole recording).
        """
        labels = self.recording.labels.cpu()
        chain = self.decoder.chain
        evidence = self.compute_evidence(blend)
        uses_mamba = bool(blend.memory)
        if uses_mamba:  # this also applies the blend's strength
            evidence, _ = self.decoder.apply_mamba(evidence, self.decoder.begin(batch=1))
        else:
            evidence = blend.strength * evidence
        causal_logits, _, _ = chain.filter(evidence, chain.begin(batch=1))
        predictions = torch.cat([causal_logits, chain.smooth(evidence)]).argmax(2).cpu()  # [2,T]
        is_labelled = labels >= 0
        predicted = F.one_hot(predictions[..., is_labelled], chain.classes)
        true = F.one_hot(labels[..., is_labelled], chain.classes)
        return torch.stack([predicted & true, predicted | true]).sum((1, 2))


def compute_patient_jaccard(blend: Blend, trials: Sequence[Trial]) -> Floats:
    """Return each patient's mean Jaccard index. Unlike accuracy, it does not reward giving up a rare class."""
    overlaps = defaultdict(list)
    for trial in trials:
        overlaps[trial.recording.patient].append(trial.count_overlaps(blend))
    totals = (torch.stack(overlaps[patient]).sum(0) for patient in sorted(overlaps))
    return np.array([float((intersection / union).nanmean()) for intersection, union in totals])


def fit_inverse_temperature(logits: Sequence[Tensor], trials: Sequence[Trial]) -> float:
    """Return the inverse temperature: the factor on the trials' logits [T,K] that minimises the cross-entropy."""
    labels = [trial.recording.labels for trial in trials]
    labelled = [trial_logits[trial_labels >= 0] for trial_logits, trial_labels in zip(logits, labels, strict=True)]
    labelled_logits = torch.cat(labelled).cpu().double()
    classes, weights = weigh_frames(labels)

    def measure_loss(factor: float) -> float:
        losses = F.cross_entropy(factor * labelled_logits, classes, reduction="none", label_smoothing=0.002)
        return float((weights * losses).sum())

    return float(minimize_scalar(measure_loss, bounds=(0.01, 30)).x)
