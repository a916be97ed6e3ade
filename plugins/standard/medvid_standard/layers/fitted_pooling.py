"""Learned pooling of the videos of a study: a weight for each view, or gated attention (multiple-instance learning).

A study is a *bag* of videos. Both methods are fitted after training, on the predictions and features of the frozen
model for the validation studies, as in stacking (Wolpert, Neural Networks 1992). A network memorises its training
videos, even the uninformative ones, so these cannot show which videos to trust.

| method | fits it, and returns its parameters as text | pools one study |
| --- | --- | --- |
| a weight for each view | `fit_views` | `views` |
| gated attention | `fit_attention` | `attention` |

Both give every video H *scores*, and the softmax of these over the videos weights their predictions. There is one score
for each output, except that an output with several numbers or labels has one for each of them.

Axes: S studies, N videos of a study, D features, K predicted values, H scores (the weight heads).
"""

from __future__ import annotations

import base64
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
import torch.nn.functional as F
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from medvid.prediction.pooling.bags import Bag, is_distribution, pooled, read_bag
from medvid.prediction.windows import Windows
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.models.build import get_model_info
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, task_of

if TYPE_CHECKING:
    from medvid.fitting.session import Session

State = dict[str, Tensor]
LabelledStudy = tuple[Bag, Case]

_VIEW_STEPS = 200
_VIEW_LEARNING_RATE = 0.1
_VIEW_PENALTY = 0.05
"""The factor of the L2 penalty on the log-weights of the views, before it is divided by the number of studies."""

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


@dataclass(frozen=True)
class StudyBatch:
    """S studies, padded to N videos.

    Attributes:
        inputs: what the weights are computed from, [S,N,D].
        is_present: true for a video and false for padding, bool [S,N].
        predictions: the predictions for each video, by output, [S,N,K].
        targets: the ground truth, by output, encoded like a prediction, [S,K]; NaN where unknown.
    """

    inputs: Tensor
    is_present: Tensor
    predictions: Mapping[OutputSpec, Tensor]
    targets: Mapping[OutputSpec, Tensor]

    @classmethod
    def from_studies(
        cls, studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec], get_inputs: Callable[[Bag], Tensor]
    ) -> StudyBatch:
        """Stack studies into a batch; ``get_inputs`` returns the features [videos,D] of a bag."""

        def pad(tensors: list[Tensor]) -> Tensor:
            return pad_sequence(tensors, batch_first=True)

        bags = [bag for bag, _ in studies]
        inputs = pad([get_inputs(bag) for bag in bags])
        is_present = pad([bag.readable[bag.readable] for bag in bags])  # one True for each video that could be read
        predictions = {output: pad([bag.answers[output.name] for bag in bags]) for output in outputs}
        targets = {output: torch.stack([_encode_target(study, output) for _, study in studies]) for output in outputs}
        return cls(inputs, is_present, predictions, targets)

    def loss(self, scores: Tensor) -> Tensor:
        """Return the loss of pooling with the softmax of scores [S,N,H]: log loss, or squared standardised error."""
        total = scores.new_zeros(())
        weights = scores.masked_fill(~self.is_present[..., None], -torch.inf).softmax(1)
        for output, output_weights in _split_by_output(weights, list(self.predictions)).items():
            prediction = (output_weights * self.predictions[output]).sum(1)
            is_known = ~self.targets[output].isnan()
            true = self.targets[output].nan_to_num()
            if task_of(output).numeric:
                errors = ((prediction - true) / torch.tensor(output.scale or 1.0)) ** 2
            else:
                errors = F.binary_cross_entropy(prediction.clamp(1e-6, 1 - 1e-6), true, reduction="none")
            total = total + (errors * is_known).sum() / is_known.sum().clamp(min=1)
        return total


def _encode_target(study: Case, output: OutputSpec) -> Tensor:
    """Return a study's target as the prediction [K] of a perfect model."""
    indices = torch.arange(len(task_of(output).labels(output)))
    true = torch.tensor(study.targets.get(output.name, math.nan), dtype=torch.float32)
    has_value_per_column = task_of(output).several  # numbers, or the labels of a multi-label output
    if has_value_per_column or true.isnan():
        return true.expand(len(indices))
    if is_distribution(output):  # classes: one-hot
        return (indices == true).float()
    return (indices < true).float()  # grades: 1 for each threshold that is exceeded


def _count_heads(outputs: Sequence[OutputSpec]) -> list[int]:
    """Return each output's number of weight heads: one per number or label, and one for all classes or grades."""
    return [len(output.classes) if task_of(output).several else 1 for output in outputs]


def _split_by_output(weights: Tensor, outputs: Sequence[OutputSpec]) -> dict[OutputSpec, Tensor]:
    return dict(zip(outputs, torch.split(weights, _count_heads(outputs), -1), strict=True))


def _predict_validation_studies(session: Session, layer: str | None = None) -> list[LabelledStudy]:
    """Predict the annotated validation studies. Each process predicts its shard, and all receive the result.

    Raises:
        DataError: none can be read.
    """
    accelerator = session.accelerator
    outputs = session.info.outputs
    bags_by_study = {}
    studies = [study for study in session.list_cases_to_score("val") if has_target(study, *outputs)]
    group = create_waiting_group(accelerator.num_processes)
    shard = studies[accelerator.process_index :: accelerator.num_processes]
    for study in session.progress.track(shard, "pooling"):
        with suppress(DataError):  # validation has already reported it
            bags_by_study[study.case_id] = read_bag(session.network, outputs, study, session.scorer.windows, layer)
    bags_by_study = gather_results(bags_by_study, accelerator.num_processes, group)
    if not bags_by_study:
        raise DataError("No validation study can be read, so the pooling cannot be fitted. See: medvid-run data check")
    return [(bags_by_study[study.case_id], study) for study in studies if study.case_id in bags_by_study]


def _encode_state(state: State) -> str:
    return base64.b64encode(save({key: value.detach().clone() for key, value in state.items()})).decode()


def _load_fitted_state(model: nn.Module) -> State:
    return dict(load(base64.b64decode(get_model_info(model).pooling["fitted"])))


def _pool_with_scores(model: nn.Module, bag: Bag, outputs: Sequence[OutputSpec], scores: Tensor) -> dict[str, Tensor]:
    """Return the mean of a bag's predictions, weighted by the softmax over its videos of the scores [N,H]."""
    weights_by_output = _split_by_output(scores.softmax(0), get_model_info(model).outputs)
    weights = {output.name: output_weights for output, output_weights in weights_by_output.items()}
    return pooled(bag, outputs, lambda output: weights[output.name])


# Pooling by view


def fit_views(session: Session) -> str:
    """Fit the weights of the views on the validation studies, and return them encoded as text."""
    state = fit_view_scores(_predict_validation_studies(session), session.info.outputs)
    if len(state) == 1:
        session.note("All videos have the same view (column view), so study.pool=views gives the mean.")
    return _encode_state(state)


def fit_view_scores(studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec]) -> State:
    """Return the logarithm of each view's weights [H]; a penalty keeps them near 0 if there are few studies."""
    view_names = sorted({view for bag, _ in studies for view in bag.views})

    def encode_views(bag: Bag) -> Tensor:
        """Return the one-hot view of each video."""
        return torch.eye(len(view_names))[[view_names.index(view) for view in bag.views]]

    batch = StudyBatch.from_studies(studies, outputs, encode_views)
    scores = torch.zeros(len(view_names), sum(_count_heads(outputs)), requires_grad=True)
    optimizer = torch.optim.Adam([scores], lr=_VIEW_LEARNING_RATE)
    for _ in range(_VIEW_STEPS):
        optimizer.zero_grad()
        data_loss = batch.loss(batch.inputs @ scores)
        penalty = _VIEW_PENALTY * scores.square().mean(1).sum() / len(studies)
        torch.autograd.backward(data_loss + penalty)
        optimizer.step()
    return dict(zip(view_names, scores.detach(), strict=True))


def views(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """Pool a study by view: Σ w[view] p / Σ w[view]. An unseen view gets the geometric mean of the weights."""
    bag = read_bag(model, outputs, study, windows)
    scores_by_view = _load_fitted_state(model)
    unseen_view_scores = torch.stack(list(scores_by_view.values())).mean(0)
    scores = torch.stack([scores_by_view.get(view, unseen_view_scores) for view in bag.views])
    return _pool_with_scores(model, bag, outputs, scores)


# Pooling by gated attention


def _make_attention_inputs(bag: Bag) -> Tensor:
    """Return each video's features, followed by its predictions, [N,D]."""
    return torch.cat([bag.features, *bag.answers.values()], 1)


def compute_gated_attention(state: State, inputs: Tensor) -> Tensor:
    """Return the scores wᵀ(tanh(V h) ⊙ sigmoid(U h)), [...,H], of inputs [...,D] (Ilse et al., ICML 2018, eq. 9)."""
    h = (inputs - state["mean"]) / state["std"]
    return ((h @ state["V"]).tanh() * (h @ state["U"]).sigmoid()) @ state["w"]


def fit_attention(session: Session) -> str:
    """Fit the attention on the validation studies, and return its parameters encoded as text."""
    studies = _predict_validation_studies(session, layer=session.config.study.features)
    state = fit_attention_state(studies, session.info.outputs, session.config.seed)
    if not state["w"].any():
        session.note(
            "Attention did not beat the mean, so all videos get the same weight. It may need a larger split.val."
        )
    return _encode_state(state)


def fit_attention_state(studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec], seed: int) -> State:
    """Return the parameters of `compute_gated_attention`, stopped early at the snapshot that cross-validates best."""
    best_snapshot = int(_cross_validate_snapshots(studies, outputs, seed).argmin())
    snapshots = _train_attention(studies, outputs, seed)
    return next(itertools.islice(snapshots, best_snapshot, None))


def attention(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """Pool a study by attention: Σ a p, where a is the softmax of `compute_gated_attention` over its videos."""
    info = get_model_info(model)
    bag = read_bag(model, info.outputs, study, windows, info.pooling["features"])
    scores = compute_gated_attention(_load_fitted_state(model), _make_attention_inputs(bag))
    return _pool_with_scores(model, bag, outputs, scores)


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
        losses += torch.stack([held_out.loss(compute_gated_attention(state, held_out.inputs)) for state in snapshots])
    return losses


def _train_attention(studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec], seed: int) -> Iterator[State]:
    """Train the attention, and yield snapshots of its parameters. The first has equal weights, which give the mean."""
    generator = torch.Generator().manual_seed(seed)
    all_inputs = torch.cat([_make_attention_inputs(bag) for bag, _ in studies])
    num_features = all_inputs.shape[1]
    parameters = {
        "V": torch.randn(num_features, ATTENTION_WIDTH, generator=generator) / num_features**0.5,
        "U": torch.randn(num_features, ATTENTION_WIDTH, generator=generator) / num_features**0.5,
        "w": torch.zeros(ATTENTION_WIDTH, sum(_count_heads(outputs))),
    }
    optimizer = torch.optim.AdamW([value.requires_grad_() for value in parameters.values()], lr=3e-3, weight_decay=0.1)
    std = all_inputs.std(0, correction=0)
    is_constant = std < 1e-6
    state = {**parameters, "mean": all_inputs.mean(0), "std": std.masked_fill(is_constant, 1)}
    for step in range(NUM_STEPS + 1):
        if step % SNAPSHOT_INTERVAL == 0:
            yield {key: value.detach().clone() for key, value in state.items()}
        study_indices = torch.randperm(len(studies), generator=generator)[:STUDIES_PER_STEP].tolist()
        batch = StudyBatch.from_studies([studies[index] for index in study_indices], outputs, _make_attention_inputs)
        is_sampled = _sample_videos(batch.is_present, generator)
        scores = compute_gated_attention(state, batch.inputs).masked_fill(~is_sampled[..., None], -torch.inf)
        optimizer.zero_grad()
        torch.autograd.backward(batch.loss(scores))
        optimizer.step()


def _sample_videos(is_present: Tensor, generator: torch.Generator) -> Tensor:
    """Sample the videos of a step, bool [S,N]; at least one of each study."""
    # A random order in which the videos that are present come before the padding.
    sort_keys = torch.rand(is_present.shape, generator=generator) - is_present.float()
    ranks = sort_keys.argsort(1).argsort(1)
    drops_one = torch.rand(len(is_present), generator=generator) < DROP_PROBABILITY
    num_sampled = is_present.sum(1).clamp(max=MAX_VIDEOS_PER_STUDY) - drops_one.long()
    return ranks < num_sampled.clamp(min=1)[:, None]
