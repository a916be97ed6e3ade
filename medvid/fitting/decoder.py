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
last three use cross-validation: a `Trial` is a recording, with a copy of the decoder that was fitted without its
patient. If there are no trials, the default blend stays, and Mamba is not used.
"""

import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence

import torch

from medvid.fitting.decoder_recordings import AnalysedRecording, collect_recordings
from medvid.fitting.decoder_trials import Trial, fit_inverse_temperature
from medvid.fitting.decoder_tuning import add_mamba_if_useful, choose_blend
from medvid.fitting.layers.decoding.chain import list_segments
from medvid.fitting.layers.decoding.decoder import Blend, SequenceDecoder
from medvid.fitting.layers.decoding.layer import Decoders
from medvid.fitting.layers.decoding.probe import subtract_running_mean
from medvid.fitting.patients import split_patients_into_folds
from medvid.fitting.session import Session
from medvid.own.copying import copy_module
from medvid_core.errors import DataError

MEMORY_STEPS = 200
"""The default of ``train.temporal_steps``. Mamba is trained twice for validation, and once more if it is kept."""

_NUM_FOLDS = 6

_INDEPENDENT_FRAMES = 8
"""In segments longer than this, the errors of frames are correlated, so the evidence of each frame is scaled down."""


def fit_decoders(layer: Decoders, session: Session) -> None:
    """Fit the decoder of every output, and log which components were chosen.

    Raises:
        DataError: no training video has a label among its analysed frames.
    """
    train_config = session.config.train
    decoders = dict(layer.items())
    recordings = collect_recordings(decoders, layer.outputs, session)
    is_trained = session.state.step > 0
    reports_validation = not session.data.splits["test"]
    for name, decoder in session.progress.track(list(decoders.items()), "decoder"):
        if all(recording.is_validation for recording in recordings[name]):
            raise DataError(f"No training video with labels of {name!r} can be read. See: medvid-run data check")
        has_probe = decoder.width > 0
        verdict = fit_decoder(
            decoder,
            recordings[name],
            has_network=is_trained or not has_probe,
            fits_on_validation=train_config.refit_probe,
            reports_validation=reports_validation,
            steps=MEMORY_STEPS if train_config.temporal_steps is None else train_config.temporal_steps,
            seed=session.config.seed,
        )
        session.note(f"For {name}, {verdict}.")
    layer.is_fitted.fill_(1)
    uses_mamba = any(Blend(*decoder.blend.tolist()).memory for decoder in decoders.values())
    mamba_saw_validation = uses_mamba and not reports_validation
    session.run.update(fitted_on_validation=train_config.refit_probe or mamba_saw_validation)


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
        has_network: whether the blend may use the network's logits. The network has seen the training patients, so
            only validation patients can then evaluate the blend.
        fits_on_validation: whether the probes and the chain are also fitted to the validation patients.
        reports_validation: whether the validation score is the run's result, so that Mamba must not train on it.
        steps: the number of steps of each training of Mamba; 0 disables it.
        seed: the seed of that training.
    """
    has_probe = decoder.width > 0
    training = [recording for recording in recordings if fits_on_validation or not recording.is_validation]
    _fit_probes_and_chain(decoder, training)
    trials = list(_cross_validate(decoder, training, recordings))
    if has_probe:  # if no patient can be held out, the probes are calibrated on their own training data
        _calibrate_probes(decoder, trials or [Trial(recording, decoder) for recording in training])

    tuning_trials = _select_trials_for_tuning(trials, training, has_network)
    blend = _make_default_blend(decoder, training, has_network)
    if tuning_trials:
        blend = choose_blend(blend, tuning_trials)
    blend, mamba_outcome = add_mamba_if_useful(decoder, blend, tuning_trials, reports_validation, steps, seed)
    decoder.set_blend(blend)

    sources = [name for name, factor in (("a linear probe", blend.probe), ("the network", blend.network)) if factor]
    description = (
        f"frames are scored by {' and '.join(sources)}, and a Markov chain follows their order. {mamba_outcome}"
    )
    if has_network and has_probe and not tuning_trials:
        description += ". No such patients have weighed the network against the probe either (split.val)"
    return description


def _fit_probes_and_chain(decoder: SequenceDecoder, recordings: Sequence[AnalysedRecording]) -> None:
    labels = [recording.labels for recording in recordings]
    decoder.chain.fit(labels)
    if decoder.width:
        decoder.plain.fit([recording.features for recording in recordings], labels)
        decoder.relative.fit([subtract_running_mean(recording.features) for recording in recordings], labels)


def _cross_validate(
    decoder: SequenceDecoder, training: Sequence[AnalysedRecording], recordings: Sequence[AnalysedRecording]
) -> Iterator[Trial]:
    """Yield each recording with a copy of the decoder that was fitted without its patient."""
    for patients in split_patients_into_folds((recording.patient for recording in recordings), _NUM_FOLDS):
        if fold_training := [recording for recording in training if recording.patient not in patients]:
            fold_decoder = copy_module(decoder)
            _fit_probes_and_chain(fold_decoder, fold_training)
            yield from (Trial(recording, fold_decoder) for recording in recordings if recording.patient in patients)


def _calibrate_probes(decoder: SequenceDecoder, trials: Sequence[Trial]) -> None:
    """Apply temperature scaling to the probes of the decoder, and to those of the trials."""
    scores = [trial.score() for trial in trials]
    plain_factor = fit_inverse_temperature([score.plain[0] for score in scores], trials)
    relative_factor = fit_inverse_temperature([score.relative[0] for score in scores], trials)
    for scaled_decoder in {decoder, *(trial.decoder for trial in trials)}:
        scaled_decoder.plain.scale(plain_factor)
        scaled_decoder.relative.scale(relative_factor)


def _select_trials_for_tuning(
    trials: Sequence[Trial], training: Sequence[AnalysedRecording], has_network: bool
) -> list[Trial]:
    """Return the trials that can judge a blend. A trained network has seen all but the validation patients.

    Return none if they lack a class, since they could not show that a blend stops predicting it.
    """
    unseen_trials = [trial for trial in trials if trial.recording.is_validation or not has_network]
    has_all_classes = _list_classes([trial.recording for trial in unseen_trials]) >= _list_classes(training)
    return unseen_trials if has_all_classes else []


def _list_classes(recordings: Sequence[AnalysedRecording]) -> set[int]:
    classes = set[int]()
    for recording in recordings:
        segment_classes, _ = list_segments(recording.labels)
        classes.update(segment_classes)
    return classes


def _make_default_blend(decoder: SequenceDecoder, training: Sequence[AnalysedRecording], has_network: bool) -> Blend:
    """Return the blend from which tuning starts, and which stays if no held-out patients can tune it."""
    has_probe = decoder.width > 0
    network_weight = 0.0
    if has_network:
        network_weight = 0.5 if has_probe else 1.0  # unlike the probe, the network is not calibrated yet
    strength = min(1.0, (_INDEPENDENT_FRAMES / _measure_typical_length(training)) ** 0.5)
    return Blend(network=network_weight, probe=float(has_probe), relative=1.0, strength=strength)


def _measure_typical_length(recordings: Sequence[AnalysedRecording]) -> float:
    """Return a typical segment's length in frames. Long pauses between brief events must not dominate it."""
    lengths_by_class = defaultdict(list)
    for recording in recordings:
        for label, length in zip(*list_segments(recording.labels), strict=True):
            lengths_by_class[label].append(length)
    shortest_median = min(statistics.median(lengths) for lengths in lengths_by_class.values())
    overall_median = statistics.median(length for lengths in lengths_by_class.values() for length in lengths)
    return min(4 * shortest_median, overall_median)
