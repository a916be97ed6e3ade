"""What pooling by view and by attention share: the validation studies, the loss, and the weighted mean by scores.

A `Bag` holds a model's predictions (``answers``) and features for the readable videos of one study. A pooling method
gives each video H *scores*. Their softmax over the videos weights the videos' predictions.

An output with classes or grades has one score. An output with numbers, or with several labels, has one for each of
them. For example, a diagnosis of three classes and a regression of EDV and ESV have H = 1 + 2 scores.

Axes: S studies, N videos of a study, D features, K predicted values of an output, H scores.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
import torch.nn.functional as F
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from medvid.prediction.pooling.bags import Bag, is_distribution, pooled, read_bag
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.models.build import get_model_info
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, task_of

if TYPE_CHECKING:
    from medvid.fitting.session import Session

State = dict[str, Tensor]
"""The fitted parameters of a pooling method."""

LabelledStudy = tuple[Bag, Case]
"""The predictions for the videos of a study, and the study with its ground truth."""

_PROBABILITY_EPS = 1e-6


def predict_validation_studies(session: Session, layer: str | None = None) -> list[LabelledStudy]:
    """Predict the annotated validation studies. Each process predicts its shard, and all receive the result.

    ``layer`` names the layer whose features the bags hold; None if no features are needed.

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


@dataclass(frozen=True)
class StudyBatch:
    """S studies, padded to N videos.

    Attributes:
        inputs: what the scores are computed from, [S,N,D].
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
        is_present = pad([bag.readable.new_ones(int(bag.readable.sum())) for bag in bags])
        predictions = {output: pad([bag.answers[output.name] for bag in bags]) for output in outputs}
        targets = {output: torch.stack([_encode_target(study, output) for _, study in studies]) for output in outputs}
        return cls(inputs, is_present, predictions, targets)

    def compute_loss(self, scores: Tensor) -> Tensor:
        """Return the loss of pooling with the softmax of scores [S,N,H], summed over the outputs."""
        total = scores.new_zeros(())
        weights = scores.masked_fill(~self.is_present[..., None], -torch.inf).softmax(1)
        for output, output_weights in _split_by_output(weights, list(self.predictions)).items():
            study_predictions = (output_weights * self.predictions[output]).sum(1)
            total = total + _compute_output_loss(output, study_predictions, self.targets[output])
        return total


def _compute_output_loss(output: OutputSpec, predictions: Tensor, targets: Tensor) -> Tensor:
    """Return the mean over the known targets [S,K]: of the squared standardised error, or else of the log loss."""
    is_known = ~targets.isnan()
    targets = targets.nan_to_num()
    if task_of(output).numeric:
        errors = ((predictions - targets) / torch.tensor(output.scale or 1.0)) ** 2
    else:
        probabilities = predictions.clamp(_PROBABILITY_EPS, 1 - _PROBABILITY_EPS)
        errors = F.binary_cross_entropy(probabilities, targets, reduction="none")
    return (errors * is_known).sum() / is_known.sum().clamp(min=1)


def _encode_target(study: Case, output: OutputSpec) -> Tensor:
    """Return a study's target as the prediction [K] of a perfect model."""
    indices = torch.arange(len(task_of(output).labels(output)))
    target = torch.tensor(study.targets.get(output.name, math.nan), dtype=torch.float32)
    if _has_independent_values(output) or target.isnan():
        return target.expand(len(indices))
    if is_distribution(output):  # classes: one-hot
        return (indices == target).float()
    return (indices < target).float()  # grades: 1 for each threshold that is exceeded


def _has_independent_values(output: OutputSpec) -> bool:
    """Whether an output predicts numbers or the labels of a multi-label task, as opposed to one class or grade."""
    return task_of(output).several


def count_scores(outputs: Sequence[OutputSpec]) -> int:
    """Return H, the number of scores of a video."""
    return sum(map(_count_output_scores, outputs))


def _count_output_scores(output: OutputSpec) -> int:
    return len(output.classes) if _has_independent_values(output) else 1


def _split_by_output(weights: Tensor, outputs: Sequence[OutputSpec]) -> dict[OutputSpec, Tensor]:
    """Divide weights [...,H] among the outputs, along the last axis."""
    parts = torch.split(weights, [_count_output_scores(output) for output in outputs], dim=-1)
    return dict(zip(outputs, parts, strict=True))


def pool_with_scores(model: nn.Module, bag: Bag, outputs: Sequence[OutputSpec], scores: Tensor) -> dict[str, Tensor]:
    """Return the mean of a bag's predictions, weighted by the softmax over its videos of the scores [N,H]."""
    weights_by_output = _split_by_output(scores.softmax(0), get_model_info(model).outputs)
    weights = {output.name: output_weights for output, output_weights in weights_by_output.items()}
    return pooled(bag, outputs, lambda output: weights[output.name])


def encode_state(state: State) -> str:
    """Return parameters as text for the model file: safetensors in Base64."""
    return base64.b64encode(save({key: value.detach().clone() for key, value in state.items()})).decode()


def load_fitted_state(model: nn.Module) -> State:
    """Return the parameters that were stored with a model, as `encode_state` wrote them."""
    return dict(load(base64.b64decode(get_model_info(model).pooling["fitted"])))
