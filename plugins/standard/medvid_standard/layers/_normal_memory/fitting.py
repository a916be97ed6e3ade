"""Fill the memory from the normal training videos, and learn how far a new normal patient lies from it."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid_core.arrays import Floats
from medvid_core.data import Case
from medvid_core.errors import DataError, counted
from medvid_core.inference import predict_case, with_truth
from medvid_core.metrics import ScoredCase
from medvid_core.tasks import task_of
from medvid_standard.layers._normal_memory.cues import CUES, MemoryBank
from medvid_standard.layers._normal_memory.weighing import Weighting, fit_weighting
from medvid_standard.layers.probing._collecting import collect_from_cases

if TYPE_CHECKING:
    from medvid_core.training import Session

_FOLDS = 5


class _Reservoir:
    """A forward pre-hook that keeps a uniform sample of the feature vectors which a layer is given."""

    def __init__(self, size: int, seed: Sequence[int]) -> None:
        self.size, self.rng = size, np.random.default_rng(seed)
        self.keys, self.features = torch.empty(0), torch.empty(0)

    def __call__(self, layer: nn.Module, inputs: tuple[Any, ...]) -> None:
        features = inputs[0].flatten(0, -2).cpu()
        keys = torch.cat([self.keys, torch.from_numpy(self.rng.random(len(features)))])
        self.keys, chosen = keys.topk(min(self.size, len(keys)))
        self.features = torch.cat([self.features, features])[chosen]


@torch.no_grad()
def fit_memory(network: Any, session: Session) -> list[ScoredCase]:
    """Fit a ``NormalMemory``, and return the scores that each normal video gets without its patient.

    All processes call it together, and compute the same.

    Raises:
        DataError: fewer than two normal videos can be read.
    """
    outputs = session.info.outputs
    banks = [bank for bank in (network.frames.bank, network.motions) if bank]
    task = task_of(outputs[0])
    training = session.data.splits["train"]
    normal = [case for case in training if set(task.classes_in(case, outputs[0])) == {"normal"}]
    abnormal = [case for case in training if "abnormal" in task.classes_in(case, outputs[0])]

    def predict(case: Case) -> dict[str, Tensor]:
        return predict_case(session.network, outputs, case, session.scorer.windows)

    def draw_entries(case: Case) -> list[Tensor]:
        seed = (session.config.seed, *case.case_id.encode())
        reservoirs = [_Reservoir(math.ceil(len(bank.entries) / len(normal)), seed) for bank in banks]
        with ExitStack() as hooks:
            for bank, reservoir in zip(banks, reservoirs, strict=True):
                hooks.enter_context(bank.register_forward_pre_hook(reservoir))
            predict(case)
        return [reservoir.features for reservoir in reservoirs]

    drawn = list(collect_from_cases(session, normal, outputs, draw_entries, "normal videos"))
    if len(drawn) < 2:
        remedy = "Add some, or set model.anomaly=head" if abnormal else "Add some"
        raise DataError(f"A memory needs two normal training videos or more, and has {len(drawn)}. {remedy}.")
    stored = [case for case, _ in drawn]
    patients = {name: number for number, name in enumerate(sorted({case.group_id for case in stored}))}
    owner = {case.case_id: patients.get(case.group_id, -1) for case in training}
    if len(patients) == 1:  # then each video is left out in turn
        owner = {case.case_id: number for number, case in enumerate(stored)}
    numbers = [owner[case.case_id] for case in stored]
    owners = [_fill(bank, [own[n] for _, own in drawn], numbers) for n, bank in enumerate(banks)]

    def hide(number: int) -> None:
        for bank, own in zip(banks, owners, strict=True):
            bank.is_hidden.copy_((own < 0) | (own == number))

    def measure_left_out(case: Case) -> Floats:
        hide(owner.get(case.case_id, -1))
        return predict(case)[network.output + CUES].double().numpy()

    left_out = list(collect_from_cases(session, stored, outputs, measure_left_out, "left out"))
    examples = [cues for _, cues in collect_from_cases(session, abnormal, outputs, measure_left_out, "abnormal videos")]
    hide(-1)
    weighting = fit_weighting([cues for _, cues in left_out], examples)
    network.usual.copy_(torch.from_numpy(weighting.usual))
    network.gains.copy_(torch.from_numpy(weighting.gains))
    who = f"{counted(len(drawn), 'normal video')} of {counted(len(patients), 'patient')}"
    session.note(f"the model file holds features of {who}: treat it as patient data")

    @functools.cache
    def refit_without(fold: int) -> Weighting:
        others = [cues for case, cues in left_out if owner[case.case_id] % _FOLDS != fold]
        return fit_weighting(others, examples) if others and examples else weighting

    scores = [(case, refit_without(owner[case.case_id] % _FOLDS).score(cues)) for case, cues in left_out]
    return [with_truth(case, outputs, {network.output: torch.from_numpy(own)}) for case, own in scores]


def _fill(bank: MemoryBank, samples: Sequence[Tensor], owners: Sequence[int]) -> Tensor:
    """Store the videos' samples, taking from each in turn. Return each entry's owner, which is -1 if it is unused."""
    order = torch.cat([torch.arange(len(each)) for each in samples]).argsort(stable=True)[: len(bank.entries)]
    bank.entries.zero_()[: len(order)].copy_(torch.cat(list(samples))[order])
    owned = torch.tensor(owners).repeat_interleave(torch.tensor([len(each) for each in samples]))[order]
    return nn.functional.pad(owned, (0, len(bank.entries) - len(order)), value=-1)
