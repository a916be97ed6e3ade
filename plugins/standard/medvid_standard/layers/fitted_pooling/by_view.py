"""Pool the videos of a study with a learned weight for each view, such as A4C or PLAX.

The fitted state maps each view to its H *scores*, the logarithms of its weights; `scores` explains H and `Bag`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from medvid.prediction.pooling.bags import Bag, read_bag
from medvid.prediction.windows import Windows
from medvid_core.cases import Case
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

_VIEW_STEPS = 200
_VIEW_LEARNING_RATE = 0.1
_VIEW_PENALTY = 0.05
"""The factor of the L2 penalty on the log-weights of the views, before it is divided by the number of studies."""


def fit_views(session: Session) -> str:
    """Fit the weights of the views on the validation studies, and return them encoded as text."""
    state = fit_view_scores(predict_validation_studies(session), session.info.outputs)
    if len(state) == 1:
        session.note("All videos have the same view (column view), so study.pool=views gives the mean.")
    return encode_state(state)


def fit_view_scores(studies: Sequence[LabelledStudy], outputs: Sequence[OutputSpec]) -> State:
    """Return the logarithm of each view's weights [H]; a penalty keeps them near 0 if there are few studies."""
    view_names = sorted({view for bag, _ in studies for view in bag.views})

    def encode_views(bag: Bag) -> Tensor:
        """Return the one-hot view of each video."""
        return torch.eye(len(view_names))[[view_names.index(view) for view in bag.views]]

    batch = StudyBatch.from_studies(studies, outputs, encode_views)
    scores = torch.zeros(len(view_names), count_scores(outputs), requires_grad=True)
    optimizer = torch.optim.Adam([scores], lr=_VIEW_LEARNING_RATE)
    for _ in range(_VIEW_STEPS):
        optimizer.zero_grad()
        data_loss = batch.compute_loss(batch.inputs @ scores)
        penalty = _VIEW_PENALTY * scores.square().mean(1).sum() / len(studies)
        torch.autograd.backward(data_loss + penalty)
        optimizer.step()
    return dict(zip(view_names, scores.detach(), strict=True))


def views(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """Pool a study by view: Σ w[view] p / Σ w[view]. An unseen view gets the geometric mean of the weights."""
    bag = read_bag(model, outputs, study, windows)
    scores_by_view = load_fitted_state(model)
    unseen_view_scores = torch.stack(list(scores_by_view.values())).mean(0)
    scores = torch.stack([scores_by_view.get(view, unseen_view_scores) for view in bag.views])
    return pool_with_scores(model, bag, outputs, scores)
