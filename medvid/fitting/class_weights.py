"""Find by how much training has favoured each class, so that probabilities can be corrected for it."""

from collections.abc import Sequence
from typing import Any, cast

import numpy as np

from medvid.fitting.layers.linear_probe import Line, LinearProbe
from medvid.fitting.patients import LeftOut
from medvid.fitting.session import Session
from medvid.media.thinning import thin_videos
from medvid.settings.loss_terms import LossTerm, select_active_terms
from medvid_core.arrays import Floats
from medvid_core.data.sampling import draw_rare_start
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_TASKS = ("classification", "multilabel", "frame_classification")

_DRAWS = 2000
"""So many clips are drawn to count the classes that ``clip.rare_share`` shows."""


def find_class_weights(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Return `ModelInfo.class_weights`. A decoder of whole recordings has its own prior, and needs none."""
    has_learnt = session.state.step or "motion_shares" in session.run.record  # a probe records these when it is fitted
    if not has_learnt or session.abilities.revises_answers:
        return {}
    found = {output.name: _find_weights(session, output) for output in session.info.outputs if output.task in _TASKS}
    return {"class_weights": {name: tuple(each.tolist()) for name, each in found.items() if not np.allclose(each, 1)}}


def _find_weights(session: Session, output: OutputSpec) -> Floats:
    """Return the factors [K] by which the loss, the sampling and a linear probe together have raised the odds."""
    task = task_of(output)
    weights = average_class_weights(session.composed.loss_terms if session.state.step else (), output)
    share = _get_network_share(session, output)
    if task.several:
        return weights**share
    # All training cases count, since a limit on them keeps more of the rare classes.
    prior = _count_shares(output, task.known_values(session.data.splits["train"], output))
    seen = _count_shares(output, task.known_values(session.data.list_used("train"), output))
    clip = session.config.clip
    if session.state.step and task.belongs_to == "frame" and clip.sampling == "random" and clip.rare_share:
        seen = (1 - clip.rare_share) * seen + clip.rare_share * _count_shares(output, _draw_rare_clips(session, output))
    assumed: Floats = (seen * weights) ** share  # the probe takes all classes to be equally common
    return np.asarray(assumed / assumed.sum() / prior)


def average_class_weights(terms: Sequence[LossTerm], output: OutputSpec) -> Floats:
    """Return the class weights [K] of a loss: the weighted mean over those terms that can weigh an output's classes."""
    equal = np.ones(len(output.classes))
    reading = [term for term in select_active_terms(terms) if term.select_outputs([output])]
    terms = [term for term in reading if "class_weights" in term.settings]
    if not terms:
        return equal
    of_terms = [np.array(term.config.class_weights or equal) for term in terms]
    weights = np.average(of_terms, axis=0, weights=[term.weight for term in terms])
    return np.where(weights > 0, weights, 1.0)  # a class without weight has not been learnt


def _get_network_share(session: Session, output: OutputSpec) -> float:
    """Return how much the network counts beside a linear probe."""
    for layer in session.network.modules():
        if isinstance(layer, LinearProbe) and output in layer.outputs:
            return min(1.0, float(cast(Line, layer.lines[layer.outputs.index(output)]).share))
    return 1.0


def _count_shares(output: OutputSpec, classes: Floats) -> Floats:
    """Return the share of each class [K]. One that never occurs counts half."""
    counts = np.bincount(classes[~np.isnan(classes)].astype(int), minlength=len(output.classes)).clip(0.5)
    return np.asarray(counts / counts.sum())


def _draw_rare_clips(session: Session, output: OutputSpec) -> Floats:
    """Return the classes of the frames in clips that are placed on rare events."""
    clip = session.config.clip
    random = np.random.default_rng(0)
    videos = thin_videos(session.info, [each for each in session.data.list_used("train") if each.frame_targets])
    classes: list[float] = []
    for number in random.integers(len(videos), size=_DRAWS):
        video = videos[number]
        start = draw_rare_start(video, clip, random)
        classes += video.frame_targets.get(output.name, ())[start : start + clip.frames * clip.stride : clip.stride]
    return np.array(classes)
