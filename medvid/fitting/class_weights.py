"""Estimate how much training favoured each class, so that predicted probabilities can be corrected (prior shift).

Class weights in the loss, oversampling and a class-balanced linear probe all make a model predict rare classes more
often than they occur. For exclusive classes, the factor of each class is::

    (its frequency as training made it appear) / (its true frequency in the training split)

The factors are stored in the model file, and prediction subtracts their logarithms from the logits.
"""

from collections.abc import Sequence
from typing import Any, cast

import numpy as np

from medvid.fitting.layers.linear_probe import LinearProbe, OutputBlend
from medvid.fitting.patients import HeldOutPredictions
from medvid.fitting.session import Session
from medvid.media.subsampling import subsample_videos
from medvid.settings.loss_terms import LossTerm, select_active_terms
from medvid_core.arrays import Floats
from medvid_core.data.sampling import draw_rare_start
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_TASKS = ("classification", "multilabel", "frame_classification")

_NUM_SAMPLED_CLIPS = 2000
"""The number of clips that are sampled to estimate the class distribution under ``clip.rare_share``."""


def find_class_weights(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Return `ModelInfo.class_weights`. A decoder of whole recordings has its own prior, and needs none."""
    is_trained = session.state.step or session.fitting_state.has_fitted_probe
    if not is_trained or session.abilities.revises_predictions:
        return {}
    weights_by_output = {
        output.name: _find_weights(session, output) for output in session.info.outputs if output.task in _TASKS
    }
    non_uniform = {
        name: tuple(weights.tolist()) for name, weights in weights_by_output.items() if not np.allclose(weights, 1)
    }
    return {"class_weights": non_uniform}


def _find_weights(session: Session, output: OutputSpec) -> Floats:
    """Return the factors [K] by which the loss, the sampling and a linear probe together have raised the odds."""
    task = task_of(output)
    has_used_loss = session.state.step > 0
    loss_weights = average_class_weights(session.composed.loss_terms if has_used_loss else (), output)
    blend_factor = _get_blend_factor(session, output)
    is_multilabel = task.several
    if is_multilabel:  # only the weights in the loss count
        return loss_weights**blend_factor
    # The true prior comes from all training cases. A run that uses only some keeps more of the rare classes.
    true_prior = _compute_class_fractions(output, task.known_values(session.data.splits["train"], output))
    sampled_prior = _estimate_sampled_prior(session, output)
    # The blend multiplies the network's logits by a factor, and so raises the network's prior to that power. The probe
    # assumes a uniform prior, and adds nothing.
    implied_prior: Floats = (sampled_prior * loss_weights) ** blend_factor
    return np.asarray(implied_prior / implied_prior.sum() / true_prior)


def _estimate_sampled_prior(session: Session, output: OutputSpec) -> Floats:
    """Return the fraction of each class [K] in the clips that training has sampled."""
    task = task_of(output)
    prior = _compute_class_fractions(output, task.known_values(session.data.list_used("train"), output))
    clip = session.config.clip
    has_sampled_clips = session.state.step > 0
    oversamples_rare_events = task.belongs_to == "frame" and clip.sampling == "random" and clip.rare_share
    if not (has_sampled_clips and oversamples_rare_events):
        return prior
    rare_prior = _compute_class_fractions(output, _sample_rare_clips(session, output))
    return (1 - clip.rare_share) * prior + clip.rare_share * rare_prior


def average_class_weights(terms: Sequence[LossTerm], output: OutputSpec) -> Floats:
    """Return the class weights [K] of a loss: the weighted mean over those terms that can weigh an output's classes."""
    uniform = np.ones(len(output.classes))
    relevant_terms = [term for term in select_active_terms(terms) if term.select_outputs([output])]
    terms = [term for term in relevant_terms if "class_weights" in term.settings]
    if not terms:
        return uniform
    term_weights = [np.array(term.config.class_weights or uniform) for term in terms]
    weights = np.average(term_weights, axis=0, weights=[term.weight for term in terms])
    return np.where(weights > 0, weights, 1.0)  # a class with weight 0 was not trained, so it is not corrected


def _get_blend_factor(session: Session, output: OutputSpec) -> float:
    """Return the factor on the network's logits in their blend with a linear probe, at most 1; 1 without a probe."""
    for layer in session.network.modules():
        if isinstance(layer, LinearProbe) and output in layer.outputs:
            blend = cast(OutputBlend, layer.lines[layer.outputs.index(output)])
            return min(1.0, float(blend.share))
    return 1.0


def _compute_class_fractions(output: OutputSpec, classes: Floats) -> Floats:
    """Return the fraction of each class [K]. A class that never occurs gets a count of 0.5."""
    counts = np.bincount(classes[~np.isnan(classes)].astype(int), minlength=len(output.classes)).clip(0.5)
    return np.asarray(counts / counts.sum())


def _sample_rare_clips(session: Session, output: OutputSpec) -> Floats:
    """Return the classes of the frames in clips that are placed on rare events."""
    clip = session.config.clip
    rng = np.random.default_rng(0)
    videos = subsample_videos(session.info, [case for case in session.data.list_used("train") if case.frame_targets])
    classes: list[float] = []
    for index in rng.integers(len(videos), size=_NUM_SAMPLED_CLIPS):
        video = videos[index]
        start = draw_rare_start(video, clip, rng)
        classes += video.frame_targets.get(output.name, ())[start : start + clip.frames * clip.stride : clip.stride]
    return np.array(classes)
