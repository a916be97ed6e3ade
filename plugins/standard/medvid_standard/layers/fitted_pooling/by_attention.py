"""Pool the videos of a study by gated attention over their features and predictions (Ilse et al., ICML 2018).

The attention gives each video H *scores*, whose softmax over the videos are the weights; `scores` explains H and `Bag`.
Its state holds the matrices ``V`` and ``U`` [D,width] and ``w`` [width,H], and the ``mean`` and ``std`` [D] that
standardise its inputs. ``w`` starts at 0, so the untrained attention gives the plain mean.

Training takes a *snapshot* of the state at regular steps, and cross-validation chooses the snapshot to keep.

Axes: S studies, N videos of a study, D inputs of a video, H scores.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from medvid.prediction.pooling.bags import Bag, read_bag
from medvid.prediction.windows import Windows
from medvid_core.cases import Case
from medvid_core.models.build import get_model_info
from medvid_core.specs import OutputSpec
from medvid_standard.layers.fitted_pooling.scores import (
    LabelledStudy,
    State,
    StudyBatch,
    count_scores,
    encode_state,
    load_fitted_state,
    pool_with_scores,
    predict_validation_studies,
)

if TYPE_CHECKING:
    from medvid.fitting.session import Session

ATTENTION_WIDTH = 128
"""Hidden units of the attention."""
NUM_STEPS = 300
"""The largest number of optimiser steps that fit the attention."""
STUDIES_PER_STEP = 32
MAX_VIDEOS_PER_STUDY = 8
"""The number of videos that a step samples from each study."""
DROP_PROBABILITY = 0.3
"""The probability that a step drops one of a study's sampled videos."""
NUM_FOLDS = 5
"""The folds of the cross-validation that chooses the number of steps."""
SNAPSHOT_INTERVAL = 5
"""The number of steps between the snapshots that this cross-validation scores."""

_LEARNING_RATE = 3e-3
_WEIGHT_DECAY = 0.1
_MIN_STD = 1e-6
"""An input with a smaller standard deviation counts as constant, and is not scaled."""


def attention(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """Pool a study by attention: Σ a p, where a is the softmax of `compute_gated_attention` over its videos."""
    info = get_model_info(model)
    bag = read_bag(model, info.outputs, study, windows, info.pooling["features"])
    scores = compute_gated_attention(load_fitted_state(model), _make_attention_inputs(bag))
    return pool_with_scores(model, bag, outputs, scores)


def _make_attention_inputs(bag: Bag) -> Tensor:
    """Return each video's features, followed by its predictions, [N,D]."""
    return torch.cat([bag.features, *bag.answers.values()], 1)


def compute_gated_attention(state: State, inputs: Tensor) -> Tensor:
    """Return the scores wᵀ(tanh(V h) ⊙ sigmoid(U h)), [...,H], of inputs [...,D] (Ilse et al., ICML 2018, eq. 9)."""
    h = (inputs - state["mean"]) / state["std"]
    return ((h @ state["V"]).tanh() * (h @ state["U"]).sigmoid()) @ state["w"]


def fit_attention(session: Session) -> str:
    """Fit the attention on the validation studies, and return its parameters encoded as text."""
    studies = predict_validation_studies(session, layer=session.config.study.features)
    state = fit_attention_state(studies, session.info.outputs, session.config.seed)
    is_untrained = not state["w"].any()  # cross-validation chose the first snapshot
    if is_untrained:
        session.note(
            "Attention did not beat the mean, so all videos get the same weight. It may need a larger split.val."
        )
    return encode_state(state)


def fit_attention_state(studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec], seed: int) -> State:
    """Return the parameters of `compute_gated_attention`, stopped early at the snapshot that cross-validates best."""
    best_snapshot = int(_cross_validate_snapshots(studies, outputs, seed).argmin())
    snapshots = _train_attention(studies, outputs, seed)
    return next(itertools.islice(snapshots, best_snapshot, None))


def _cross_validate_snapshots(studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec], seed: int) -> Tensor:
    """Return the held-out loss of each snapshot, summed over folds of patients; zeros if there is only one patient."""
    patients = dict.fromkeys(study.group_id for _, study in studies)
    fold_of_patient = {patient: index % NUM_FOLDS for index, patient in enumerate(patients)}
    losses = torch.zeros(NUM_STEPS // SNAPSHOT_INTERVAL + 1)
    if len(patients) < 2:
        return losses
    for fold in set(fold_of_patient.values()):
        held_out_studies = [(bag, study) for bag, study in studies if fold_of_patient[study.group_id] == fold]
        training_studies = [(bag, study) for bag, study in studies if fold_of_patient[study.group_id] != fold]
        held_out = StudyBatch.from_studies(held_out_studies, outputs, _make_attention_inputs)
        snapshots = _train_attention(training_studies, outputs, seed)
        snapshot_scores = (compute_gated_attention(state, held_out.inputs) for state in snapshots)
        losses += torch.stack([held_out.compute_loss(scores) for scores in snapshot_scores])
    return losses


def _train_attention(studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec], seed: int) -> Iterator[State]:
    """Train the attention, and yield snapshots of its parameters. The first has equal weights, which give the mean."""
    generator = torch.Generator().manual_seed(seed)
    state = _initialise_state(studies, count_scores(outputs), generator)
    parameters = [state[name].requires_grad_() for name in ("V", "U", "w")]
    optimizer = torch.optim.AdamW(parameters, lr=_LEARNING_RATE, weight_decay=_WEIGHT_DECAY)
    for step in range(NUM_STEPS + 1):
        if step % SNAPSHOT_INTERVAL == 0:
            yield {key: value.detach().clone() for key, value in state.items()}
        study_indices = torch.randperm(len(studies), generator=generator)[:STUDIES_PER_STEP].tolist()
        batch = StudyBatch.from_studies([studies[index] for index in study_indices], outputs, _make_attention_inputs)
        is_sampled = _sample_videos(batch.is_present, generator)
        scores = compute_gated_attention(state, batch.inputs).masked_fill(~is_sampled[..., None], -torch.inf)
        optimizer.zero_grad()
        torch.autograd.backward(batch.compute_loss(scores))
        optimizer.step()


def _initialise_state(studies: Sequence[LabelledStudy], num_scores: int, generator: torch.Generator) -> State:
    """Return the untrained attention, with the mean and standard deviation of the inputs in these studies."""
    all_inputs = torch.cat([_make_attention_inputs(bag) for bag, _ in studies])
    num_inputs = all_inputs.shape[1]
    std = all_inputs.std(0, correction=0)
    return {
        "V": torch.randn(num_inputs, ATTENTION_WIDTH, generator=generator) / num_inputs**0.5,
        "U": torch.randn(num_inputs, ATTENTION_WIDTH, generator=generator) / num_inputs**0.5,
        "w": torch.zeros(ATTENTION_WIDTH, num_scores),
        "mean": all_inputs.mean(0),
        "std": std.masked_fill(std < _MIN_STD, 1),
    }


def _sample_videos(is_present: Tensor, generator: torch.Generator) -> Tensor:
    """Sample the videos of a step, bool [S,N]; at least one of each study."""
    # A random order in which the videos that are present come before the padding.
    sort_keys = torch.rand(is_present.shape, generator=generator) - is_present.float()
    order = sort_keys.argsort(1)
    ranks = order.argsort(1)  # each video's place in that order
    drops_one = torch.rand(len(is_present), generator=generator) < DROP_PROBABILITY
    num_sampled = is_present.sum(1).clamp(max=MAX_VIDEOS_PER_STUDY) - drops_one.long()
    return ranks < num_sampled.clamp(min=1)[:, None]
