"""Fit the temporal decoders after training, for frame classification such as surgical phase recognition.

A network sees only a short clip. A *decoder* revises its per-frame logits with the help of the whole recording::

    the network's logits  --+
                            +--  weighted sum  -->  Mamba (optional)  -->  Markov chain  -->  a class for each frame
    linear probe's logits --+    ("evidence")       ("memory")             (order and duration of the classes)

The probe reads the features of a frozen encoder, and exists only if ``decoder.width`` is not 0. It has two variants.
*Plain* reads each frame's features. *Relative* first subtracts their running mean, which removes what is constant, such
as the patient's anatomy. A `Blend` holds the weights of the components:

    network, probe    the factors on their logits in the sum
    relative          0 to use only the plain probe
    memory            the weight of Mamba; 0 to skip it
    strength          the factor on the evidence, against the chain's prior

`fit_decoder` takes four steps: fit the probes and the chain, calibrate the probes, tune the blend, and try Mamba. The
last three use *trials*. A trial is a recording, with a copy of the decoder that was fitted without its patient. If
there are no trials, the default blend stays, and Mamba is not used.
"""

import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from scipy.optimize import minimize_scalar
from torch import Tensor

from medvid.fitting.decoder_recordings import AnalysedRecording, collect_recordings
from medvid.fitting.layers.decoding.chain import list_segments
from medvid.fitting.layers.decoding.decoder import Blend, FrameLogits, SequenceDecoder
from medvid.fitting.layers.decoding.layer import Decoders
from medvid.fitting.layers.decoding.probe import subtract_running_mean, weigh_frames
from medvid.fitting.patients import HeldOutGain, split_patients_into_folds
from medvid.fitting.probe import MIN_PATIENTS_TO_OVERRULE
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.own.copying import copy_module
from medvid_core.arrays import Floats
from medvid_core.errors import DataError

MEMORY_STEPS = 200
"""The default of ``train.temporal_steps``. Mamba is trained twice for validation, and once more if it is kept."""

_NUM_FOLDS = 6

_RELIABLE_JACCARD = 0.75
"""The Jaccard index that every patient must reach for the plain features to count as reliable."""

_INDEPENDENT_FRAMES = 8
"""In segments longer than this, the errors of frames are correlated, so the evidence of each frame is scaled down."""


@dataclass(frozen=True)
class _HeldOutRecording:
    """A trial: a recording, and a decoder that was fitted without its patient."""

    recording: AnalysedRecording
    decoder: SequenceDecoder

    def drop_first_half(self) -> _HeldOutRecording:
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
        initial_state = self.decoder.begin(1)
        scores, _ = self.decoder.score(self.recording.logits[None], self.recording.features[None], initial_state)
        return scores

    def compute_evidence(self, blend: Blend) -> Tensor:
        """Return the blended logits [1,T,K]. This leaves the blend set in the trial's decoder."""
        self.decoder.set_blend(blend)
        evidence, _ = self.decoder.blend_scores(self.score(), self.decoder.begin(1))
        return evidence

    def count_overlaps(self, blend: Blend) -> Tensor:
        """Return each class's intersection and union with the labels, [2,K].

        Both ways of decoding count: causal (from past frames only) and smoothed (from the whole recording).
        """
        labels = self.recording.labels.cpu()
        chain = self.decoder.chain
        evidence = self.compute_evidence(blend)
        if blend.memory:
            evidence, _ = self.decoder.apply_mamba(evidence, self.decoder.begin(1))
        else:
            evidence = blend.strength * evidence
        causal_logits, _, _ = chain.filter(evidence, chain.begin(1))
        predictions = torch.cat([causal_logits, chain.smooth(evidence)]).argmax(2).cpu()
        is_labelled = labels >= 0
        predicted = F.one_hot(predictions[..., is_labelled], chain.classes)
        true = F.one_hot(labels[..., is_labelled], chain.classes)
        return torch.stack([predicted & true, predicted | true]).sum((1, 2))


def fit_decoders(layer: Decoders, session: Session) -> None:
    """Fit the decoder of every output, and log which components were chosen.

    Raises:
        DataError: no training video has a label among its analysed frames.
    """
    train_config = session.config.train
    decoders = dict(layer.items())
    recordings = collect_recordings(decoders, layer.outputs, session)
    reports_validation = not session.data.splits["test"]
    for name, decoder in session.progress.track(list(decoders.items()), "decoder"):
        if all(recording.is_validation for recording in recordings[name]):
            raise DataError(f"No training video with labels of {name!r} can be read. See: medvid-run data check")
        verdict = fit_decoder(
            decoder,
            recordings[name],
            has_network=session.state.step > 0 or not decoder.width,
            fits_on_validation=train_config.refit_probe,
            reports_validation=reports_validation,
            steps=MEMORY_STEPS if train_config.temporal_steps is None else train_config.temporal_steps,
            seed=session.config.seed,
        )
        session.note(f"For {name}, {verdict}.")
    layer.is_fitted.fill_(1)
    has_memory = any(Blend(*decoder.blend.tolist()).memory for decoder in decoders.values())
    session.run.update(fitted_on_validation=train_config.refit_probe or (has_memory and not reports_validation))


@torch.no_grad()
def fit_decoder(
    decoder: SequenceDecoder,
    recordings: Sequence[AnalysedRecording],
    *,
    has_network: bool,
    fits_on_validation: bool = False,
    reports_validation: bool = False,
    steps: int = MEMORY_STEPS,
    seed: int = 0,
) -> str:
    """Fit one decoder, and return a description of its components.

    Args:
        decoder: the decoder, which is changed in place.
        recordings: the training and validation recordings.
        has_network: whether the network was trained. If so, only validation patients can evaluate the blend.
        fits_on_validation: whether the probes and the chain are also fitted to the validation patients.
        reports_validation: whether the validation score is the run's result, so that Mamba must not train on it.
        steps: the number of steps of each training of Mamba; 0 disables it.
        seed: the seed of that training.
    """
    training = [recording for recording in recordings if fits_on_validation or not recording.is_validation]
    _fit_probes_and_chain(decoder, training)
    trials = list(_cross_validate(decoder, training, recordings))
    if decoder.width:
        _calibrate_probes(decoder, trials or [_HeldOutRecording(recording, decoder) for recording in training])
    trials = _select_trials_for_tuning(trials, training, has_network)

    blend = _make_default_blend(decoder, training, has_network)
    if trials:
        blend = _choose_blend(blend, trials)
    blend, mamba_outcome = _add_mamba_if_useful(decoder, blend, trials, reports_validation, steps, seed)
    decoder.set_blend(blend)

    sources = [name for name, factor in (("a linear probe", blend.probe), ("the network", blend.network)) if factor]
    description = (
        f"frames are scored by {' and '.join(sources)}, and a Markov chain follows their order. {mamba_outcome}"
    )
    if has_network and decoder.width and not trials:
        description += ". No such patients have weighed the network against the probe either (split.val)"
    return description


def _select_trials_for_tuning(
    trials: Sequence[_HeldOutRecording], training: Sequence[AnalysedRecording], has_network: bool
) -> list[_HeldOutRecording]:
    """Return the trials that can judge a blend. A trained network has seen all but the validation patients.

    Return none if they lack a class, since they could not show that a blend stops predicting it.
    """
    unseen_trials = [trial for trial in trials if trial.recording.is_validation or not has_network]
    has_all_classes = _list_classes([trial.recording for trial in unseen_trials]) >= _list_classes(training)
    return unseen_trials if has_all_classes else []


def _make_default_blend(decoder: SequenceDecoder, training: Sequence[AnalysedRecording], has_network: bool) -> Blend:
    """Return the blend from which tuning starts, and which stays if no held-out patients can tune it."""
    has_probe = decoder.width > 0
    network_weight = 0.0
    if has_network:
        network_weight = 0.5 if has_probe else 1.0  # unlike the probe, the network is not calibrated yet
    strength = min(1.0, (_INDEPENDENT_FRAMES / _measure_typical_length(training)) ** 0.5)
    return Blend(network=network_weight, probe=float(has_probe), relative=1.0, strength=strength)


def _add_mamba_if_useful(
    decoder: SequenceDecoder,
    blend: Blend,
    trials: Sequence[_HeldOutRecording],
    reports_validation: bool,
    steps: int,
    seed: int,
) -> tuple[Blend, str]:
    """Try Mamba, if there are enough patients to train it on. Return the blend, and a sentence on the outcome."""
    if not steps:
        return blend, "Mamba over the whole recording is not used, since train.temporal_steps=0"
    # Mamba is trained on the trials, whose evidence has the errors that new patients will have.
    examples = [trial for trial in trials if not (reports_validation and trial.recording.is_validation)]
    if len({trial.recording.patient for trial in examples}) > 1:
        return _evaluate_mamba(decoder, blend, examples, steps, seed)
    if len(examples) < len(trials):
        return blend, "Mamba over the whole recording is not used: the validation patients stand in for a test"
    return blend, "Mamba over the whole recording is not used: it takes two held-out patients, with all classes"


def _measure_typical_length(recordings: Sequence[AnalysedRecording]) -> float:
    """Return a typical segment's length in frames. Long pauses between brief events must not dominate it."""
    lengths_by_class = defaultdict(list)
    for recording in recordings:
        for label, length in zip(*list_segments(recording.labels), strict=True):
            lengths_by_class[label].append(length)
    shortest_median = min(statistics.median(lengths) for lengths in lengths_by_class.values())
    overall_median = statistics.median(length for lengths in lengths_by_class.values() for length in lengths)
    return min(4 * shortest_median, overall_median)


def _list_classes(recordings: Sequence[AnalysedRecording]) -> set[int]:
    return {label for recording in recordings for label in list_segments(recording.labels)[0]}


def _fit_probes_and_chain(decoder: SequenceDecoder, recordings: Sequence[AnalysedRecording]) -> None:
    labels = [recording.labels for recording in recordings]
    decoder.chain.fit(labels)
    if decoder.width:
        decoder.plain.fit([recording.features for recording in recordings], labels)
        decoder.relative.fit([subtract_running_mean(recording.features) for recording in recordings], labels)


def _cross_validate(
    decoder: SequenceDecoder, training: Sequence[AnalysedRecording], recordings: Sequence[AnalysedRecording]
) -> Iterator[_HeldOutRecording]:
    """Yield each recording with a copy of the decoder that was fitted without its patient."""
    for patients in split_patients_into_folds((recording.patient for recording in recordings), _NUM_FOLDS):
        if fold_training := [recording for recording in training if recording.patient not in patients]:
            fold_decoder = copy_module(decoder)
            _fit_probes_and_chain(fold_decoder, fold_training)
            yield from (
                _HeldOutRecording(recording, fold_decoder) for recording in recordings if recording.patient in patients
            )


def _calibrate_probes(decoder: SequenceDecoder, trials: Sequence[_HeldOutRecording]) -> None:
    """Apply temperature scaling to the probes of the decoder, and to those of the trials."""
    scores = [trial.score() for trial in trials]
    plain_factor = _fit_temperature([score.plain[0] for score in scores], trials)
    relative_factor = _fit_temperature([score.relative[0] for score in scores], trials)
    for scaled_decoder in {decoder, *(trial.decoder for trial in trials)}:
        scaled_decoder.plain.scale(plain_factor)
        scaled_decoder.relative.scale(relative_factor)


def _fit_temperature(logits: Sequence[Tensor], trials: Sequence[_HeldOutRecording]) -> float:
    """Return the inverse temperature: the factor on the trials' logits [T,K] that minimises the cross-entropy."""
    labels = [trial.recording.labels for trial in trials]
    labelled = [trial_logits[trial_labels >= 0] for trial_logits, trial_labels in zip(logits, labels, strict=True)]
    labelled_logits = torch.cat(labelled).cpu().double()
    classes, weights = weigh_frames(labels)

    def measure_loss(factor: float) -> float:
        losses = F.cross_entropy(factor * labelled_logits, classes, reduction="none", label_smoothing=0.002)
        return float((weights * losses).sum())

    return float(minimize_scalar(measure_loss, bounds=(0.01, 30)).x)


def _compute_patient_jaccard(blend: Blend, trials: Sequence[_HeldOutRecording]) -> Floats:
    """Return each patient's mean Jaccard index. Unlike accuracy, it does not reward giving up a rare class."""
    overlaps = defaultdict(list)
    for trial in trials:
        overlaps[trial.recording.patient].append(trial.count_overlaps(blend))
    totals = (torch.stack(overlaps[patient]).sum(0) for patient in sorted(overlaps))
    return np.array([float((intersection / union).nanmean()) for intersection, union in totals])


def _choose_blend(blend: Blend, trials: Sequence[_HeldOutRecording]) -> Blend:
    """Tune the weights of a blend one at a time, accepting only changes that clearly improve the score."""
    if blend.network:
        blend = blend._replace(network=_fit_temperature([trial.recording.logits for trial in trials], trials))
    if blend.network and blend.probe:
        blend = _keep_best(blend, [blend._replace(network=0.0), blend._replace(probe=0.0)], trials)
    if blend.probe:
        blend = _choose_probe_variant(blend, trials)
    return _keep_best(blend, [blend._replace(strength=factor * blend.strength) for factor in (2, 4)], trials)


def _choose_probe_variant(blend: Blend, trials: Sequence[_HeldOutRecording]) -> Blend:
    """Drop the relative probe if the plain one is clearly better, on whole recordings and on their second halves.

    The relative probe misleads if a recording begins late, but helps with the rare patient whose images look different.
    A few patients may not include such a one, so it then stays, unless the plain probe works well for all of them.
    """
    plain = blend._replace(relative=0.0)
    scores = _compute_patient_jaccard(plain, trials)
    can_judge = len(scores) >= MIN_PATIENTS_TO_OVERRULE or scores.min() >= _RELIABLE_JACCARD
    if not can_judge:
        return blend
    late_starts = [trial.drop_first_half() for trial in trials]
    return _keep_best(blend, [plain], [*trials, *late_starts])


def _keep_best(best: Blend, candidates: Sequence[Blend], trials: Sequence[_HeldOutRecording]) -> Blend:
    """Return the best blend. A candidate must beat the best so far by a standard error over patients."""
    best_scores = _compute_patient_jaccard(best, trials)
    for candidate in candidates:
        scores = _compute_patient_jaccard(candidate, trials)
        if HeldOutGain.measure(scores - best_scores).is_sufficient(standard_errors=1):
            best = candidate
            best_scores = scores
    return best


def _evaluate_mamba(
    decoder: SequenceDecoder, blend: Blend, trials: Sequence[_HeldOutRecording], steps: int, seed: int
) -> tuple[Blend, str]:
    """Return the blend with Mamba's weight, and a sentence on the result.

    Mamba is trained on each half of the patients, and scored on the other half. If that is at least as good as without
    it, the decoder's own Mamba is trained on all of them.
    """

    def train(student: SequenceDecoder, examples: Sequence[_HeldOutRecording]) -> None:
        evidence = [example.compute_evidence(blend)[0] for example in examples]
        student.memory.fit(evidence, [example.recording.labels for example in examples], steps, seed)

    evaluation_trials = []
    for patients in split_patients_into_folds((trial.recording.patient for trial in trials), 2):
        student = copy_module(decoder)
        train(student, [trial for trial in trials if trial.recording.patient not in patients])
        held_out = [trial for trial in trials if trial.recording.patient in patients]
        # Each trial keeps its own probes and chain, which have not seen its patient, and gets this half's Mamba.
        copies = {original: copy_module(original) for original in {trial.decoder for trial in held_out}}
        for decoder_copy in copies.values():
            decoder_copy.memory = student.memory
        evaluation_trials += [replace(trial, decoder=copies[trial.decoder]) for trial in held_out]
    baseline = _compute_patient_jaccard(blend, evaluation_trials)
    scores = {
        weight: _compute_patient_jaccard(blend._replace(memory=weight), evaluation_trials) for weight in (0.5, 1.0)
    }
    best_weight = max(scores, key=lambda weight: scores[weight].mean())
    comparison = (
        f"on {counted(len(baseline), 'held-out patient')}, the Jaccard index is {scores[best_weight].mean():.3f} with "
        f"it and {baseline.mean():.3f} without"
    )
    if not HeldOutGain.measure(scores[best_weight] - baseline).is_sufficient():
        return blend, f"Mamba over the whole recording is not used: {comparison}"
    train(decoder, trials)
    return blend._replace(memory=best_weight), f"Mamba over the whole recording counts {best_weight:.0%}: {comparison}"
