"""Poolings that are fitted after training, on the answers and features of the frozen model: views and attention.

Both are fitted on the validation studies, as in stacking (Wolpert, Neural Networks 1992). A network learns its training
videos by heart, even those that show nothing, so they cannot tell which videos to trust.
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

from medvid.prediction.pooling.bags import Bag, are_shares, pooled, read_bag
from medvid.prediction.windows import Windows
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.models.build import describe
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, task_of

if TYPE_CHECKING:
    from medvid.fitting.session import Session

State = dict[str, Tensor]
Labelled = tuple[Bag, Case]

WIDTH = 128
"""Hidden units of the attention."""
STEPS, STUDIES, DRAWN, DROPPED = 300, 32, 8, 0.3
"""Steps of its fit; studies per step; videos drawn of each; probability of dropping one of them."""
FOLDS, EVERY = 5, 5
"""Folds that choose the number of steps, and how often they are scored."""


@dataclass(frozen=True)
class Bags:
    """S studies, padded to N videos.

    Attributes:
        inputs: what the weights are computed from, [S,N,D].
        present: which videos count, bool [S,N].
        answers: by output, [S,N,K].
        true: by output, in the form of an answer, [S,K]; NaN where unknown.
    """

    inputs: Tensor
    present: Tensor
    answers: Mapping[OutputSpec, Tensor]
    true: Mapping[OutputSpec, Tensor]

    @classmethod
    def of(cls, studies: Sequence[Labelled], outputs: Sequence[OutputSpec], inputs: Callable[[Bag], Tensor]) -> Bags:
        """Stack some studies."""

        def padded(part: Callable[[Bag], Tensor]) -> Tensor:
            return pad_sequence([part(bag) for bag, _ in studies], batch_first=True)

        return cls(
            padded(inputs),
            padded(lambda bag: bag.readable[bag.readable]),
            {o: pad_sequence([bag.answers[o.name] for bag, _ in studies], batch_first=True) for o in outputs},
            {output: torch.stack([_truth(study, output) for _, study in studies]) for output in outputs},
        )

    def loss(self, scores: Tensor) -> Tensor:
        """Return the loss of pooling with the softmax of scores [S,N,H]: log loss, or squared standardised error."""
        total = scores.new_zeros(())
        weights = scores.masked_fill(~self.present[..., None], -torch.inf).softmax(1)
        for output, own in _by_output(weights, list(self.answers)).items():
            answer, known = (own * self.answers[output]).sum(1), ~self.true[output].isnan()
            true = self.true[output].nan_to_num()
            if task_of(output).numeric:
                errors = ((answer - true) / torch.tensor(output.scale or 1.0)) ** 2
            else:
                errors = F.binary_cross_entropy(answer.clamp(1e-6, 1 - 1e-6), true, reduction="none")
            total = total + (errors * known).sum() / known.sum().clamp(min=1)
        return total


def _truth(study: Case, output: OutputSpec) -> Tensor:
    """Return the answer [K] of a model that is right and sure."""
    places = torch.arange(len(task_of(output).labels(output)))
    true = torch.tensor(study.targets.get(output.name, math.nan), dtype=torch.float32)
    if task_of(output).several or true.isnan():
        return true.expand(len(places))
    return (places == true if are_shares(output) else places < true).float()


def _heads(outputs: Sequence[OutputSpec]) -> list[int]:
    """Each number and each label has weights of its own; the classes or grades of an output share theirs."""
    return [len(output.classes) if task_of(output).several else 1 for output in outputs]


def _by_output(weights: Tensor, outputs: Sequence[OutputSpec]) -> dict[OutputSpec, Tensor]:
    return dict(zip(outputs, torch.split(weights, _heads(outputs), -1), strict=True))


def _read(session: Session, layer: str | None = None) -> list[Labelled]:
    """Predict the annotated validation studies, each process its share.

    Raises:
        DataError: none can be read.
    """
    accelerator = session.accelerator
    outputs = session.info.outputs
    found = {}
    studies = [study for study in session.list_cases_to_score("val") if has_target(study, *outputs)]
    group = create_waiting_group(accelerator.num_processes)
    for study in session.progress.track(studies[accelerator.process_index :: accelerator.num_processes], "pooling"):
        with suppress(DataError):  # validation has named it
            found[study.case_id] = read_bag(session.network, outputs, study, session.scorer.windows, layer)
    found = gather_results(found, accelerator.num_processes, group)
    if not found:
        raise DataError("No validation study can be read, so the pooling cannot be fitted. See: medvid-run data check")
    return [(found[study.case_id], study) for study in studies if study.case_id in found]


def _packed(state: State) -> str:
    return base64.b64encode(save({key: value.detach().clone() for key, value in state.items()})).decode()


def _fitted(model: nn.Module) -> State:
    return dict(load(base64.b64decode(describe(model).pooling["fitted"])))


def _pooled(model: nn.Module, bag: Bag, outputs: Sequence[OutputSpec], scores: Tensor) -> dict[str, Tensor]:
    weights = {o.name: own for o, own in _by_output(scores.softmax(0), describe(model).outputs).items()}
    return pooled(bag, outputs, lambda output: weights[output.name])


def fit_views(session: Session) -> str:
    """Fit the weights of the views."""
    state = view_scores(_read(session), session.info.outputs)
    if len(state) == 1:
        session.note("the videos do not differ in their view (column view): study.pool=views gives the mean")
    return _packed(state)


def view_scores(studies: Sequence[Labelled], outputs: Sequence[OutputSpec]) -> State:
    """Return the logarithm of each view's weights [H]; a penalty keeps them near 0 if there are few studies."""
    names = sorted({view for bag, _ in studies for view in bag.views})
    bags = Bags.of(studies, outputs, lambda bag: torch.eye(len(names))[[names.index(view) for view in bag.views]])
    scores = torch.zeros(len(names), sum(_heads(outputs)), requires_grad=True)
    optimizer = torch.optim.Adam([scores], lr=0.1)
    for _ in range(200):
        optimizer.zero_grad()
        torch.autograd.backward(bags.loss(bags.inputs @ scores) + 0.05 * scores.square().mean(1).sum() / len(studies))
        optimizer.step()
    return dict(zip(names, scores.detach(), strict=True))


def views(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """Σ w[view] p / Σ w[view]. A view that the fit has not seen gets the geometric mean of the weights."""
    bag, state = read_bag(model, outputs, study, windows), _fitted(model)
    unseen = torch.stack(list(state.values())).mean(0)
    return _pooled(model, bag, outputs, torch.stack([state.get(view, unseen) for view in bag.views]))


def _inputs(bag: Bag) -> Tensor:
    return torch.cat([bag.features, *bag.answers.values()], 1)


def gated(state: State, inputs: Tensor) -> Tensor:
    """Return the scores wᵀ(tanh(V h) ⊙ sigmoid(U h)), [...,H], of inputs [...,D] (Ilse et al., ICML 2018, eq. 9)."""
    h = (inputs - state["mean"]) / state["std"]
    return ((h @ state["V"]).tanh() * (h @ state["U"]).sigmoid()) @ state["w"]


def fit_attention(session: Session) -> str:
    """Fit the attention."""
    config = session.config
    state = attention_state(_read(session, config.study.features), session.info.outputs, config.seed)
    if not state["w"].any():
        session.note(
            "attention did not beat the mean, so all videos get the same weight. It may need a larger split.val"
        )
    return _packed(state)


def attention_state(studies: Sequence[Labelled], outputs: Sequence[OutputSpec], seed: int) -> State:
    """Return the parameters of `gated`. Cross-validation over patients chooses how long they are fitted, if at all."""
    patients = dict.fromkeys(study.group_id for _, study in studies)
    fold_of = {patient: number % FOLDS for number, patient in enumerate(patients)}
    losses = torch.zeros(STEPS // EVERY + 1)
    for fold in set(fold_of.values()) if len(patients) > 1 else ():
        held_out = Bags.of([pair for pair in studies if fold_of[pair[1].group_id] == fold], outputs, _inputs)
        rest = [pair for pair in studies if fold_of[pair[1].group_id] != fold]
        losses += torch.stack([held_out.loss(gated(state, held_out.inputs)) for state in _course(rest, outputs, seed)])
    return next(itertools.islice(_course(studies, outputs, seed), int(losses.argmin()), None))


def _course(studies: Sequence[Labelled], outputs: Sequence[OutputSpec], seed: int) -> Iterator[State]:
    """Yield the parameters every few steps of a fit that starts from equal weights, that is from the mean."""
    chance, every = torch.Generator().manual_seed(seed), torch.cat([_inputs(bag) for bag, _ in studies])
    learnt = {name: torch.randn(every.shape[1], WIDTH, generator=chance) / every.shape[1] ** 0.5 for name in "VU"}
    learnt["w"] = torch.zeros(WIDTH, sum(_heads(outputs)))
    optimizer = torch.optim.AdamW([value.requires_grad_() for value in learnt.values()], lr=3e-3, weight_decay=0.1)
    spread = every.std(0, correction=0)
    state = {**learnt, "mean": every.mean(0), "std": spread.masked_fill(spread < 1e-6, 1)}
    for step in range(STEPS + 1):
        if step % EVERY == 0:
            yield {key: value.detach().clone() for key, value in state.items()}
        chosen = torch.randperm(len(studies), generator=chance)[:STUDIES].tolist()
        bags = Bags.of([studies[number] for number in chosen], outputs, _inputs)
        scores = gated(state, bags.inputs).masked_fill(~_drawn(bags.present, chance)[..., None], -torch.inf)
        optimizer.zero_grad()
        torch.autograd.backward(bags.loss(scores))
        optimizer.step()


def _drawn(present: Tensor, chance: torch.Generator) -> Tensor:
    """Draw the videos of a step, bool [S,N]; at least one of each study."""
    ranks = (torch.rand(present.shape, generator=chance) - present.float()).argsort(1).argsort(1)
    counts = present.sum(1).clamp(max=DRAWN) - (torch.rand(len(present), generator=chance) < DROPPED).long()
    return ranks < counts.clamp(min=1)[:, None]


def attention(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """Σ a p, where a is the softmax of `gated` over the videos. It reads their features and all their answers."""
    info = describe(model)
    bag = read_bag(model, info.outputs, study, windows, info.pooling["features"])
    return _pooled(model, bag, outputs, gated(_fitted(model), _inputs(bag)))
