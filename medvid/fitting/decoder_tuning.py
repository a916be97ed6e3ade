"""Choose the weights of a temporal decoder, by the Jaccard index that it reaches on held-out patients.

A decoder turns per-frame logits into a sequence of classes, such as the phases of an operation:

    evidence = network * (the network's logits) + probe * (the logits of a linear probe on the network's features)
    evidence is refined by a Mamba over the whole recording, which has the fraction ``memory`` in the result
    classes = a Markov chain decodes strength * evidence

A `Blend` is the named tuple of these four weights and the switch ``relative``. With ``relative=1``, the probe may also
use features minus their running mean, and not only the *plain* ones. A `Trial` is a recording, with a decoder that was
fitted without its patient. "Clearly better" means better by a standard error over patients.

`choose_blend` tunes all but ``memory``, which `add_mamba_if_useful` sets afterwards.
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
"""The factors on the default ``strength`` that are tried."""

_MAMBA_WEIGHTS = (0.5, 1.0)
"""The values of ``memory`` that are tried."""


def choose_blend(blend: Blend, trials: Sequence[Trial]) -> Blend:
    """Tune the weights of a blend one at a time. A component whose weight is 0 stays unused."""
    # 1. Calibrate the network's logits by temperature scaling.
    if blend.network:
        network_logits = [trial.recording.logits for trial in trials]
        blend = blend._replace(network=fit_inverse_temperature(network_logits, trials))
    # 2. Drop the network or the probe, if the other is clearly better alone.
    if blend.network and blend.probe:
        probe_alone = blend._replace(network=0.0)
        network_alone = blend._replace(probe=0.0)
        blend = _keep_best(blend, [probe_alone, network_alone], trials)
    # 3. Drop the relative features, if the plain ones are clearly better.
    if blend.probe:
        blend = _choose_probe_variant(blend, trials)
    # 4. Trust the evidence more against the chain's prior, if that is clearly better.
    stronger_blends = [blend._replace(strength=factor * blend.strength) for factor in _STRENGTH_FACTORS]
    return _keep_best(blend, stronger_blends, trials)


def _choose_probe_variant(blend: Blend, trials: Sequence[Trial]) -> Blend:
    """Drop the relative probe if the plain one is clearly better, on whole recordings and on their second halves.

    The relative probe misleads if a recording begins late, but helps with the rare patient whose images look different.
    A few patients may not include one. With few, the relative probe stays unless the plain one works well for all.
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

    Args:
        decoder: the decoder of the model. If Mamba is accepted, its submodule ``memory`` is trained in place.
        blend: the result of `choose_blend`.
        trials: Mamba trains on these, since their evidence has the errors that new patients will have.
        reports_validation: whether the validation score is the run's result. Then Mamba must not see those patients.
        steps: Mamba's training steps; 0 turns it off.
        seed: of that training.
    """
    if not steps:
        return blend, "Mamba over the whole recording is not used, since train.temporal_steps=0"
    usable_trials = trials
    if reports_validation:
        usable_trials = [trial for trial in trials if not trial.recording.is_validation]
    if len({trial.recording.patient for trial in usable_trials}) > 1:
        return _train_mamba_unless_harmful(decoder, blend, usable_trials, steps, seed)
    if len(usable_trials) < len(trials):
        return blend, "Mamba over the whole recording is not used: the validation patients stand in for a test"
    return blend, "Mamba over the whole recording is not used: it takes two held-out patients, with all classes"


def _train_mamba_unless_harmful(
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
    is_at_least_as_good = HeldOutGain.measure(scores[best_weight] - baseline).is_sufficient()
    if not is_at_least_as_good:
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
    evidence = [trial.compute_evidence(blend)[0] for trial in trials]  # [T,K], without the batch axis
    labels = [trial.recording.labels for trial in trials]
    decoder.memory.fit(evidence, labels, steps, seed)
