"""Fit the memory-bank anomaly detector: store features of normal videos, and calibrate the distances to them.

A frame is anomalous if its features lie far from their nearest neighbours among those of normal videos. No gradient
steps are needed. `fit_memory` works in three steps:

1. It fills the banks (of appearance and of motion) with an equal random sample of each normal video's features.
2. It measures the *cues* of every training video: per frame, the distances to the banks and further signs of unusual
   motion. The patient's own entries are hidden meanwhile, since a video would otherwise find itself.
3. It fits the weights that combine the cues into one score; see `medvid.fitting.memory_weights`.
"""

import math
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.fitting.layers.normal_memory.cues import CUES, MemoryBank
from medvid.fitting.layers.normal_memory.network import NormalMemory
from medvid.fitting.memory_weights import fit_weighting
from medvid.fitting.patients import HeldOutPredictions, collect_from_cases, list_patient_ids, split_patients_into_folds
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.prediction.pipeline import predict_case
from medvid_core.arrays import Array, Floats
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.tasks import task_of

_NUM_FOLDS = 5


class _Reservoir:
    """A forward pre-hook that keeps a uniform sample of a layer's input feature vectors (reservoir sampling)."""

    def __init__(self, size: int, seed: Sequence[int]) -> None:
        self.size = size
        self.rng = np.random.default_rng(seed)
        self.keys = torch.empty(0)
        self.features = torch.empty(0)

    def __call__(self, layer: nn.Module, inputs: tuple[Any, ...]) -> None:
        features = inputs[0].flatten(0, -2).cpu()
        # Each vector gets a random key. Those with the highest keys are a uniform sample of all so far.
        keys = torch.cat([self.keys, torch.from_numpy(self.rng.random(len(features)))])
        self.keys, chosen = keys.topk(min(self.size, len(keys)))
        self.features = torch.cat([self.features, features])[chosen]


@torch.no_grad()
def fit_memory(network: NormalMemory, session: Session) -> HeldOutPredictions:
    """Fit a ``NormalMemory``, and return each normal video's scores with its patient held out.

    Raises:
        DataError: fewer than two normal videos can be read.
    """
    info = session.info
    outputs = info.outputs
    # The seconds between two frames that the network sees.
    network.set_tick(torch.tensor(info.stride / min(info.rate or math.inf, max(info.fps, default=info.assumed_fps))))
    banks = [bank for bank in (network.frames.bank, network.motions) if bank]
    task = task_of(outputs[0])
    training = session.data.list_used("train")
    normal = [case for case in training if task.stratum(case, outputs[0]) == "normal"]
    abnormal = [case for case in training if task.stratum(case, outputs[0]) == "abnormal"]

    def predict(case: Case) -> dict[str, Tensor]:
        return predict_case(session.abilities, outputs, case, session.scorer.windows)

    def sample_entries(case: Case) -> list[Tensor]:
        seed = (session.config.seed, *case.case_id.encode())
        reservoirs = [_Reservoir(math.ceil(len(bank.entries) / len(normal)), seed) for bank in banks]
        with ExitStack() as hooks:
            for bank, reservoir in zip(banks, reservoirs, strict=True):
                hooks.enter_context(bank.register_forward_pre_hook(reservoir))
            predict(case)
        return [reservoir.features for reservoir in reservoirs]

    samples = list(collect_from_cases(session, normal, outputs, sample_entries, "normal videos"))
    if len(samples) < 2:
        remedy = "Add some, or set model.anomaly=head" if abnormal else "Add some"
        raise DataError(f"A memory needs two normal training videos or more, and has {len(samples)}. {remedy}.")
    stored_cases = [case for case, _ in samples]
    patients = list_patient_ids(stored_cases)
    owners = [
        _fill_bank(bank, [entries[index] for _, entries in samples], patients) for index, bank in enumerate(banks)
    ]
    patient_of = {case.case_id: patient for case, patient in zip(stored_cases, patients, strict=True)}

    def hide(patient: str) -> None:
        """Hide a patient's entries, and the unused ones, from the nearest-neighbour search."""
        for bank, entry_owners in zip(banks, owners, strict=True):
            bank.is_hidden.fill_(1)
            bank.is_hidden[: len(entry_owners)].copy_(torch.from_numpy(entry_owners == patient))

    def measure_held_out(case: Case) -> Floats:
        hide(patient_of.get(case.case_id, case.group_id))
        return predict(case)[network.output + CUES].double().numpy()

    held_out_cues = list(collect_from_cases(session, stored_cases, outputs, measure_held_out, "left out"))
    abnormal_cues = [
        cues for _, cues in collect_from_cases(session, abnormal, outputs, measure_held_out, "abnormal videos")
    ]
    hide("")  # no patient has this id, so only the unused entries stay hidden
    weighting = fit_weighting([cues for _, cues in held_out_cues], abnormal_cues)
    network.usual.copy_(torch.from_numpy(weighting.usual))
    network.gains.copy_(torch.from_numpy(weighting.gains))
    network.is_fitted.fill_(1)
    num_patients = len({case.group_id for case in stored_cases})
    source = f"{counted(len(samples), 'normal video')} of {counted(num_patients, 'patient')}"
    session.note(f"the model file holds features of {source}: treat it as patient data")

    # Cross-validate the weighting too, so that the returned scores are those of unseen patients.
    scored = []
    for fold in split_patients_into_folds(patients, _NUM_FOLDS):
        training_cues = [cues for case, cues in held_out_cues if patient_of[case.case_id] not in fold]
        fold_weighting = fit_weighting(training_cues, abnormal_cues) if training_cues and abnormal_cues else weighting
        for case, cues in held_out_cues:
            if patient_of[case.case_id] in fold:
                scored.append(
                    make_scored_case(case, outputs, {network.output: torch.from_numpy(fold_weighting.score(cues))})
                )
    return {network.output: scored}


def _fill_bank(bank: MemoryBank, samples: Sequence[Tensor], patients: Sequence[str]) -> Array:
    """Store the videos' samples, taking from each in turn. Return the patient of each entry that is used."""
    order = torch.cat([torch.arange(len(sample)) for sample in samples]).argsort(stable=True)[: len(bank.entries)]
    bank.entries.zero_()[: len(order)].copy_(torch.cat(list(samples))[order])
    return np.repeat(patients, [len(sample) for sample in samples]).take(order.numpy())
