"""Fit the decoders after training. Each part is judged on patients who are new to the parts before it.

If a recording seems to begin as the training videos do, the probe discounts what all frames so far have in common, such
as the patient's anatomy. For brief actions, a network for motion adds its score. With only a few recordings, Mamba is
usually dropped. Without validation patients, a trained network gets a fixed weight, and Mamba is left out.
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

from medvid.fitting.decoder_recordings import Recording, collect_recordings
from medvid.fitting.layers.decoding.chain import list_segments
from medvid.fitting.layers.decoding.decoder import Blend, Decoder, Scores
from medvid.fitting.layers.decoding.layer import Decoders
from medvid.fitting.layers.decoding.probe import subtract_own_look, weigh_frames
from medvid.fitting.patients import Gain, divide_patients
from medvid.fitting.probe import LEAST_TO_OVERRULE
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.own.copying import copy_module
from medvid_core.arrays import Floats
from medvid_core.errors import DataError

MEMORY_STEPS = 200
"""The default of ``train.temporal_steps``. Mamba is trained twice to be judged, and once more if it is kept."""

_FOLDS = 6

_RELIABLE = 0.75
"""The Jaccard index that every patient must reach for the plain features to count as reliable."""

_INDEPENDENT_FRAMES = 8
"""If the usual segment has more frames than this, they repeat each other's errors, and each counts for less."""


@dataclass(frozen=True)
class _Trial:
    """A recording, and a decoder that was fitted without its patient."""

    recording: Recording
    decoder: Decoder

    def begin_late(self) -> _Trial:
        """Return the trial from the middle one of its labelled frames on."""
        whole = self.recording
        late = slice(int((whole.labels.cpu() >= 0).nonzero().median()), None)
        part = replace(whole, labels=whole.labels[late], logits=whole.logits[late], features=whole.features[late])
        return replace(self, recording=part)

    def score(self) -> Scores:
        return self.decoder.score(self.recording.logits[None], self.recording.features[None], self.decoder.begin(1))[0]

    def join(self, blend: Blend) -> Tensor:
        self.decoder.set_blend(blend)
        return self.decoder.join(self.score(), self.decoder.begin(1))[0]

    def count_overlaps(self, blend: Blend) -> Tensor:
        """Return each class's intersection and union with the labels, [2,K], over the live and the final answer."""
        labels, chain, evidence = self.recording.labels.cpu(), self.decoder.chain, self.join(blend)
        if blend.memory:
            evidence = self.decoder.recall(evidence, self.decoder.begin(1))[0]
        else:
            evidence = blend.strength * evidence
        answers = torch.cat([chain.filter(evidence, chain.begin(1))[0], chain.smooth(evidence)]).argmax(2).cpu()
        predicted, true = (F.one_hot(each[..., labels >= 0], chain.classes) for each in (answers, labels))
        return torch.stack([predicted & true, predicted | true]).sum((1, 2))


def fit_decoders(layer: Decoders, session: Session) -> None:
    """Fit every output, and say what was chosen.

    Raises:
        DataError: no training video has a label among its analysed frames.
    """
    train, decoders = session.config.train, dict(layer.items())
    recordings = collect_recordings(decoders, layer.outputs, session)
    reports_validation = not session.data.splits["test"]
    for name, decoder in session.progress.track(list(decoders.items()), "decoder"):
        if all(each.is_validation for each in recordings[name]):
            raise DataError(f"No training video with labels of {name!r} can be read. See: medvid-run data check")
        verdict = fit_decoder(
            decoder,
            recordings[name],
            has_network=session.state.step > 0 or not decoder.width,
            learns_from_validation=train.refit_probe,
            reports_validation=reports_validation,
            steps=MEMORY_STEPS if train.temporal_steps is None else train.temporal_steps,
            seed=session.config.seed,
        )
        session.note(f"{name}: {verdict}")
    layer.is_fitted.fill_(1)
    has_memory = any(Blend(*each.blend.tolist()).memory for each in decoders.values())
    session.run.update(fitted_on_validation=train.refit_probe or (has_memory and not reports_validation))


@torch.no_grad()
def fit_decoder(
    decoder: Decoder,
    recordings: Sequence[Recording],
    *,
    has_network: bool,
    learns_from_validation: bool = False,
    reports_validation: bool = False,
    steps: int = MEMORY_STEPS,
    seed: int = 0,
) -> str:
    """Fit one decoder, and return in words what it consists of.

    Args:
        decoder: it is changed in place.
        recordings: of training and validation.
        has_network: whether the network was trained. Only validation patients can then judge the whole.
        learns_from_validation: whether probe and chain are fitted to the validation patients too.
        reports_validation: whether their score is the result of the run, so that Mamba must not learn from them.
        steps: for each training of Mamba; 0 leaves it out.
        seed: of that training.
    """
    training = [each for each in recordings if learns_from_validation or not each.is_validation]
    _fit_probes_and_chain(decoder, training)
    trials = list(_leave_patients_out(decoder, training, recordings))
    if decoder.width:
        _calibrate_probes(decoder, trials or [_Trial(each, decoder) for each in training])
    trials = [each for each in trials if each.recording.is_validation or not has_network]
    if not _list_classes([each.recording for each in trials]) >= _list_classes(training):
        trials = []  # they would not notice if a class were lost

    blend = Blend(
        network=(0.5 if decoder.width else 1.0) * has_network,  # unlike the probe, it is not calibrated yet
        probe=float(decoder.width > 0),
        relative=1.0,
        strength=min(1.0, (_INDEPENDENT_FRAMES / _measure_usual_length(training)) ** 0.5),
    )
    if trials:
        blend = _choose_blend(blend, trials)
    verdict = "Mamba over the whole recording is not used: it takes two patients left out, with all classes"
    examples = [each for each in trials if not (reports_validation and each.recording.is_validation)]
    if not steps:
        verdict = "Mamba over the whole recording is not used, since train.temporal_steps=0"
    elif len({each.recording.patient for each in examples}) > 1:
        blend, verdict = _add_memory(decoder, blend, examples, steps, seed)
    elif len(examples) < len(trials):
        verdict = "Mamba over the whole recording is not used: the validation patients stand in for a test"
    if has_network and decoder.width and not trials:
        verdict += ". No such patients have weighed the network against the probe either (split.val)"
    decoder.set_blend(blend)
    sources = [name for name, factor in (("a linear probe", blend.probe), ("the network", blend.network)) if factor]
    return f"frames are scored by {' and '.join(sources)}, and a Markov chain follows their order. {verdict}"


def _measure_usual_length(recordings: Sequence[Recording]) -> float:
    """Return the frames of a usual segment. Long pauses between brief events must not weaken the evidence for these."""
    lengths = defaultdict(list)
    for each in recordings:
        for number, length in zip(*list_segments(each.labels), strict=True):
            lengths[number].append(length)
    briefest = min(statistics.median(own) for own in lengths.values())
    return min(4 * briefest, statistics.median(length for own in lengths.values() for length in own))


def _list_classes(recordings: Sequence[Recording]) -> set[int]:
    return {number for each in recordings for number in list_segments(each.labels)[0]}


def _fit_probes_and_chain(decoder: Decoder, recordings: Sequence[Recording]) -> None:
    labels = [each.labels for each in recordings]
    decoder.chain.fit(labels)
    if decoder.width:
        decoder.plain.fit([each.features for each in recordings], labels)
        decoder.relative.fit([subtract_own_look(each.features) for each in recordings], labels)


def _leave_patients_out(
    decoder: Decoder, training: Sequence[Recording], recordings: Sequence[Recording]
) -> Iterator[_Trial]:
    for patients in divide_patients((each.patient for each in recordings), _FOLDS):
        if others := [each for each in training if each.patient not in patients]:
            without = copy_module(decoder)
            _fit_probes_and_chain(without, others)
            yield from (_Trial(each, without) for each in recordings if each.patient in patients)


def _calibrate_probes(decoder: Decoder, trials: Sequence[_Trial]) -> None:
    """Make the probes, also those of the trials, as sure as they turn out to be right."""
    scores = [each.score() for each in trials]
    plain = _fit_temperature([each.plain[0] for each in scores], trials)
    relative = _fit_temperature([each.relative[0] for each in scores], trials)
    for each in {decoder, *(trial.decoder for trial in trials)}:
        each.plain.scale(plain)
        each.relative.scale(relative)


def _fit_temperature(logits: Sequence[Tensor], trials: Sequence[_Trial]) -> float:
    """Return the factor of the trials' logits [T,K] with the least cross-entropy."""
    labels = [each.recording.labels for each in trials]
    known = torch.cat([values[own >= 0] for values, own in zip(logits, labels, strict=True)]).cpu().double()
    classes, weights = weigh_frames(labels)

    def measure_loss(factor: float) -> float:
        return float(
            (weights * F.cross_entropy(factor * known, classes, reduction="none", label_smoothing=0.002)).sum()
        )

    return float(minimize_scalar(measure_loss, bounds=(0.01, 30)).x)


def _measure_patients(blend: Blend, trials: Sequence[_Trial]) -> Floats:
    """Return each patient's mean Jaccard index. Unlike accuracy, it does not reward giving up a rare class."""
    overlaps = defaultdict(list)
    for each in trials:
        overlaps[each.recording.patient].append(each.count_overlaps(blend))
    totals = (torch.stack(overlaps[patient]).sum(0) for patient in sorted(overlaps))
    return np.array([float((intersection / union).nanmean()) for intersection, union in totals])


def _choose_blend(blend: Blend, trials: Sequence[_Trial]) -> Blend:
    """Change one part after the other, but only where that clearly gains."""
    if blend.network:
        blend = blend._replace(network=_fit_temperature([each.recording.logits for each in trials], trials))
    if blend.network and blend.probe:
        blend = _keep_best(blend, [blend._replace(network=0.0), blend._replace(probe=0.0)], trials)
    if blend.probe:
        # Relative features mislead if a recording begins late, but they rescue the rare patient who looks different.
        # A few patients cannot rule out such a one, unless the plain features hardly ever fail.
        plain = blend._replace(relative=0.0)
        scores = _measure_patients(plain, trials)
        if len(scores) >= LEAST_TO_OVERRULE or scores.min() >= _RELIABLE:
            blend = _keep_best(blend, [plain], [*trials, *(each.begin_late() for each in trials)])
    return _keep_best(blend, [blend._replace(strength=factor * blend.strength) for factor in (2, 4)], trials)


def _keep_best(best: Blend, others: Sequence[Blend], trials: Sequence[_Trial]) -> Blend:
    scores = _measure_patients(best, trials)
    for other in others:
        found = _measure_patients(other, trials)
        if Gain.measure(found - scores).suffices(standard_errors=1):
            best, scores = other, found
    return best


def _add_memory(decoder: Decoder, blend: Blend, trials: Sequence[_Trial], steps: int, seed: int) -> tuple[Blend, str]:
    """Train Mamba on each half of the patients, and keep it if it is at least as good on the other half."""

    def train(student: Decoder, examples: Sequence[_Trial]) -> None:
        evidence = [each.join(blend)[0] for each in examples]
        student.memory.fit(evidence, [each.recording.labels for each in examples], steps, seed)

    judges = []
    for patients in divide_patients((each.recording.patient for each in trials), 2):
        student = copy_module(decoder)
        train(student, [each for each in trials if each.recording.patient not in patients])
        own = [each for each in trials if each.recording.patient in patients]
        copies = {original: copy_module(original) for original in {each.decoder for each in own}}
        for each in copies.values():
            each.memory = student.memory
        judges += [replace(each, decoder=copies[each.decoder]) for each in own]
    without = _measure_patients(blend, judges)
    scores = {share: _measure_patients(blend._replace(memory=share), judges) for share in (0.5, 1.0)}
    share = max(scores, key=lambda share: scores[share].mean())
    comparison = (
        f"on {counted(len(without), 'patient')} left out, the Jaccard index is {scores[share].mean():.3f} with it and "
        f"{without.mean():.3f} without"
    )
    if not Gain.measure(scores[share] - without).suffices():
        return blend, f"Mamba over the whole recording is not used: {comparison}"
    train(decoder, trials)
    return blend._replace(memory=share), f"Mamba over the whole recording counts {share:.0%}: {comparison}"
