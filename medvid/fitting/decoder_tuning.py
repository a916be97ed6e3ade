"""Choose the `Blend` of a temporal decoder, by the Jaccard index that it reaches on held-out patients.

A decoder sums the per-frame logits of the network and of a linear probe, may refine the sum with Mamba, and decodes it
with a Markov chain. The blend's fields are chosen in this order:

1. ``network``, the factor on the network's logits, by temperature scaling.
2. ``network`` or ``probe`` becomes 0, if the other does clearly better alone.
3. ``relative`` becomes 0, if the probe does clearly better on plain features than on those minus their running mean.
4. ``strength``, the factor on the sum against the chain's prior, is raised if that is clearly better.
5. ``memory``, the weight of Mamba, stays 0 unless Mamba does at least as well.

`choose_blend` takes the first four steps, and `add_mamba_if_useful` the last. A `Trial` is a recording, with a decoder
that was fitted without its patient.
"""

from collections.abc import Sequence
from dataclasses import replace

from medvid.fitting.decoder_trials import Trial, compute_patient_jaccard, fit_inverse_temperature
from medvid.fitting.layers.decoding.decoder import Blend, SequenceDecoder
from medvid.fitting.patients import HeldOutGain, split_patients_into_folds
from medvid.fitting.probe_blend import MIN_PATIENTS_TO_OVERRULE
from medvid.formatting import counted
from medvid.own.copying import copy_module

_RELIABLE_JACCARD = 0.75
"""The Jaccard index that every patient must reach for the plain features to count as reliable."""

_STRENGTH_FACTORS = (2, 4)
_MAMBA_WEIGHTS = (0.5, 1.0)
"""The candidates: factors on the default ``strength``, and values of ``memory``."""


def choose_blend(blend: Blend, trials: Sequence[Trial]) -> Blend:
    """Tune the weights of a blend one at a time, accepting only changes that clearly improve the score."""
    if blend.network:
        blend = blend._replace(network=fit_inverse_temperature([trial.recording.logits for trial in trials], trials))
    if blend.network and blend.probe:
        blend = _keep_best(blend, [blend._replace(network=0.0), blend._replace(probe=0.0)], trials)
    if blend.probe:
        blend = _choose_probe_variant(blend, trials)
    return _keep_best(blend, [blend._replace(strength=factor * blend.strength) for factor in _STRENGTH_FACTORS], trials)


def _choose_probe_variant(blend: Blend, trials: Sequence[Trial]) -> Blend:
    """Drop the relative probe if the plain one is clearly better, on whole recordings and on their second halves.

    The relative probe misleads if a recording begins late, but helps with the rare patient whose images look different.
    A small sample may lack such a patient, so it can decide only if the plain probe works well for everyone in it.
    """
    plain = blend._replace(relative=0.0)
    scores = compute_patient_jaccard(plain, trials)
    can_judge = len(scores) >= MIN_PATIENTS_TO_OVERRULE or scores.min() >= _RELIABLE_JACCARD
    if not can_judge:
        return blend
    late_starts = [trial.drop_first_half() for trial in trials]
    return _keep_best(blend, [plain], [*trials, *late_starts])


def _keep_best(best: Blend, candidates: Sequence[Blend], trials: Sequence[Trial]) -> Blend:
    """Return the best blend. A candidate must beat the best so far by a standard error over patients."""
    best_scores = compute_patient_jaccard(best, trials)
    for candidate in candidates:
        scores = compute_patient_jaccard(candidate, trials)
        if HeldOutGain.measure(scores - best_scores).is_sufficient(standard_errors=1):
            best = candidate
            best_scores = scores
    return best


def add_mamba_if_useful(
    decoder: SequenceDecoder,
    blend: Blend,
    trials: Sequence[Trial],
    reports_validation: bool,
    steps: int,
    seed: int,
) -> tuple[Blend, str]:
    """Try Mamba, if there are enough patients to train it on. Return the blend, and a sentence on the outcome.

    If the validation score is the run's result (``reports_validation``), Mamba must not train on those patients.
    """
    if not steps:
        return blend, "Mamba over the whole recording is not used, since train.temporal_steps=0"
    # Mamba is trained on the trials, whose evidence has the errors that new patients will have.
    examples = [trial for trial in trials if not (reports_validation and trial.recording.is_validation)]
    if len({trial.recording.patient for trial in examples}) > 1:
        return _evaluate_mamba(decoder, blend, examples, steps, seed)
    if len(examples) < len(trials):
        return blend, "Mamba over the whole recording is not used: the validation patients stand in for a test"
    return blend, "Mamba over the whole recording is not used: it takes two held-out patients, with all classes"


def _evaluate_mamba(
    decoder: SequenceDecoder, blend: Blend, trials: Sequence[Trial], steps: int, seed: int
) -> tuple[Blend, str]:
    """Return the blend with Mamba's weight, and a sentence on the result.

    If Mamba does no harm in cross-validation, the decoder's own Mamba is trained on all trials.
    """
    mamba_trials = _cross_validate_mamba(decoder, blend, trials, steps, seed)
    baseline = compute_patient_jaccard(blend, mamba_trials)
    scores = {weight: compute_patient_jaccard(blend._replace(memory=weight), mamba_trials) for weight in _MAMBA_WEIGHTS}
    best_weight = max(scores, key=lambda weight: scores[weight].mean())
    comparison = (
        f"on {counted(len(baseline), 'held-out patient')}, the Jaccard index is {scores[best_weight].mean():.3f} with "
        f"it and {baseline.mean():.3f} without"
    )
    if not HeldOutGain.measure(scores[best_weight] - baseline).is_sufficient():
        return blend, f"Mamba over the whole recording is not used: {comparison}"
    _train_mamba(decoder, blend, trials, steps, seed)
    return blend._replace(memory=best_weight), f"Mamba over the whole recording counts {best_weight:.0%}: {comparison}"


def _cross_validate_mamba(
    decoder: SequenceDecoder, blend: Blend, trials: Sequence[Trial], steps: int, seed: int
) -> list[Trial]:
    """Return copies of the trials, each with a Mamba that was trained on the other half of the patients."""
    mamba_trials = []
    for held_out_patients in split_patients_into_folds((trial.recording.patient for trial in trials), num_folds=2):
        training = [trial for trial in trials if trial.recording.patient not in held_out_patients]
        held_out = [trial for trial in trials if trial.recording.patient in held_out_patients]
        fold_decoder = copy_module(decoder)
        _train_mamba(fold_decoder, blend, training, steps, seed)
        # Each trial keeps its own probes and chain, which have not seen its patient, and gets this fold's Mamba.
        copies = {original: copy_module(original) for original in {trial.decoder for trial in held_out}}
        for decoder_copy in copies.values():
            decoder_copy.memory = fold_decoder.memory
        mamba_trials += [replace(trial, decoder=copies[trial.decoder]) for trial in held_out]
    return mamba_trials


def _train_mamba(decoder: SequenceDecoder, blend: Blend, trials: Sequence[Trial], steps: int, seed: int) -> None:
    """Train a decoder's Mamba, its submodule ``memory``, to predict the trials' labels from their blended logits."""
    evidence = [trial.compute_evidence(blend)[0] for trial in trials]
    labels = [trial.recording.labels for trial in trials]
    decoder.memory.fit(evidence, labels, steps, seed)
