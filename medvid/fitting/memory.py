"""Fit the memory-bank anomaly detector: store features of normal videos, and calibrate the distances to them.

A frame is anomalous if its features lie far from their nearest neighbours among those of normal videos. No gradient
steps are needed. `fit_memory` works in three steps:

1. It fills the banks (of appearance and of motion) with an equal random sample of each normal video's features.
2. It measures the *cues* of every training video: per frame, the distances to the banks and further signs of unusual
   motion. The patient's own entries are hidden meanwhile, since a video would otherwise find itself.
3. It fits the weights that combine the cues into one score; see `medvid.fitting.memory_weights`.

The `Session` holds the run's settings and data. `collect_from_cases` calls a function on each readable video, under a
progress bar, and gives pairs of the video and the result. Cues have the shape [T,C], for T frames and C cues.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from medvid.fitting.layers.normal_memory.cues import CUES, MemoryBank
from medvid.fitting.layers.normal_memory.network import NormalMemory
from medvid.fitting.memory_weights import Weighting, fit_weighting
from medvid.fitting.patients import HeldOutPredictions, collect_from_cases, list_patient_ids, split_patients_into_folds
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.prediction.pipeline import predict_case
from medvid_core.arrays import Array, Floats
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_NUM_FOLDS = 5
_NO_PATIENT = ""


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


class _FilledBank(NamedTuple):
    """A memory bank, and the patient of each of its entries. Any entries beyond these are unused."""

    bank: MemoryBank
    entry_patients: Array


class _FilledMemory(NamedTuple):
    """The filled banks, the videos whose features they hold, and the patient of each of these videos by case id."""

    banks: Sequence[_FilledBank]
    cases: Sequence[Case]
    patient_by_case: Mapping[str, str]

    def hide_only(self, patient: str) -> None:
        """Hide one patient's entries from the neighbour search, and show the others. Unused ones stay hidden."""
        for bank, entry_patients in self.banks:
            bank.is_hidden.fill_(1)
            bank.is_hidden[: len(entry_patients)].copy_(torch.from_numpy(entry_patients == patient))


@torch.no_grad()
def fit_memory(network: NormalMemory, session: Session) -> HeldOutPredictions:
    """Fit a ``NormalMemory``, and return each normal video's scores with its patient held out.

    Raises:
        DataError: fewer than two normal videos can be read.
    """
    network.set_tick(torch.tensor(_compute_frame_interval_s(session)))  # the network measures speeds per this interval
    normal_cases, abnormal_cases = _split_normal_and_abnormal(session)
    memory = _fill_memory(network, normal_cases, session, has_abnormal_videos=bool(abnormal_cases))

    normal_videos = _measure_cues(network, memory, memory.cases, session, "normal videos, held out")
    abnormal_videos = _measure_cues(network, memory, abnormal_cases, session, "abnormal videos")
    abnormal_cues = [cues for _, cues in abnormal_videos]
    memory.hide_only(_NO_PATIENT)

    weighting = fit_weighting([cues for _, cues in normal_videos], abnormal_cues)
    network.usual.copy_(torch.from_numpy(weighting.medians))
    network.gains.copy_(torch.from_numpy(weighting.weights))
    network.is_fitted.fill_(1)

    session.note(f"The model file holds features of {_describe_videos(memory.cases)}: treat it as patient data.")
    scored = _cross_validate(normal_videos, abnormal_cues, memory.patient_by_case, weighting, session.info.outputs)
    return {network.output: scored}


def _fill_memory(
    network: NormalMemory, normal_cases: Sequence[Case], session: Session, has_abnormal_videos: bool
) -> _FilledMemory:
    """Fill the network's banks with features of the normal videos."""
    appearance_bank = network.frames.bank
    banks = [bank for bank in (appearance_bank, network.motions) if bank]
    samples = _sample_features(banks, normal_cases, session)
    if len(samples) < 2:
        remedy = "Add some, or set model.anomaly=head" if has_abnormal_videos else "Add some"
        raise DataError(f"A memory needs two normal training videos or more, and has {len(samples)}. {remedy}.")
    stored_cases = [case for case, _ in samples]
    patients = list_patient_ids(stored_cases)
    filled_banks = []
    for bank_index, bank in enumerate(banks):
        features_by_video = [features_by_bank[bank_index] for _, features_by_bank in samples]
        filled_banks.append(_fill_bank(bank, features_by_video, patients))
    patient_by_case = {case.case_id: patient for case, patient in zip(stored_cases, patients, strict=True)}
    return _FilledMemory(filled_banks, stored_cases, patient_by_case)


def _measure_cues(
    network: NormalMemory, memory: _FilledMemory, cases: Sequence[Case], session: Session, title: str
) -> list[tuple[Case, Floats]]:
    """Return each readable video with its cues, measured while the entries of its own patient are hidden."""
    cues_key = network.output + CUES  # the network predicts the cues under its output's name with this suffix

    def measure(case: Case) -> Floats:
        memory.hide_only(memory.patient_by_case.get(case.case_id, case.group_id))
        return _predict(session, case)[cues_key].double().numpy()

    return list(collect_from_cases(session, cases, session.info.outputs, measure, title))


def _compute_frame_interval_s(session: Session) -> float:
    """Return the seconds between two frames that the network sees."""
    info = session.info
    highest_fps = max(info.fps, default=info.assumed_fps)
    fps_after_subsampling = min(info.rate or math.inf, highest_fps)  # ``rate`` is an optional upper limit
    return info.stride / fps_after_subsampling


def _split_normal_and_abnormal(session: Session) -> tuple[list[Case], list[Case]]:
    """Return the normal and the abnormal training videos."""
    output = session.info.outputs[0]
    task = task_of(output)
    cases = session.data.list_used("train")
    normal_cases = [case for case in cases if task.stratum(case, output) == "normal"]
    abnormal_cases = [case for case in cases if task.stratum(case, output) == "abnormal"]
    return normal_cases, abnormal_cases


def _predict(session: Session, case: Case) -> dict[str, Tensor]:
    return predict_case(session.abilities, session.info.outputs, case, session.scorer.windows)


def _sample_features(
    banks: Sequence[MemoryBank], cases: Sequence[Case], session: Session
) -> list[tuple[Case, list[Tensor]]]:
    """Return each readable video with a random sample [N,D] of its features for each bank."""

    def sample_video(case: Case) -> list[Tensor]:
        seed = (session.config.seed, *case.case_id.encode())
        entries_per_video = [math.ceil(len(bank.entries) / len(cases)) for bank in banks]
        reservoirs = [_Reservoir(size, seed) for size in entries_per_video]
        with ExitStack() as hooks:
            for bank, reservoir in zip(banks, reservoirs, strict=True):
                hooks.enter_context(bank.register_forward_pre_hook(reservoir))
            _predict(session, case)  # run only so that the hooks see the features
        return [reservoir.features for reservoir in reservoirs]

    return list(collect_from_cases(session, cases, session.info.outputs, sample_video, "normal videos"))


def _fill_bank(bank: MemoryBank, samples: Sequence[Tensor], patients: Sequence[str]) -> _FilledBank:
    """Store the videos' samples until the bank is full, taking one feature vector from each video in turn."""
    # For samples of 3 and 2 vectors, the positions are 0 1 2 0 1, and the order is 0 3 1 4 2.
    positions_in_sample = torch.cat([torch.arange(len(sample)) for sample in samples])
    order = positions_in_sample.argsort(stable=True)[: len(bank.entries)]
    bank.entries.zero_()
    bank.entries[: len(order)].copy_(torch.cat(list(samples))[order])
    feature_patients = np.repeat(patients, [len(sample) for sample in samples])
    return _FilledBank(bank, feature_patients.take(order.numpy()))


def _describe_videos(cases: Sequence[Case]) -> str:
    num_patients = len({case.group_id for case in cases})
    return f"{counted(len(cases), 'normal video')} of {counted(num_patients, 'patient')}"


def _cross_validate(
    normal_videos: Sequence[tuple[Case, Floats]],
    abnormal_cues: Sequence[Floats],
    patient_by_case: Mapping[str, str],
    full_weighting: Weighting,
    outputs: Sequence[OutputSpec],
) -> list[ScoredCase]:
    """Score the cues of each normal video with weights that were fitted without its patient.

    The ``full_weighting``, which was fitted to all videos, is used if a fold lacks normal or abnormal training videos.
    """
    scored_cases = []
    for held_out_patients in split_patients_into_folds(patient_by_case.values(), _NUM_FOLDS):
        training_cues = [cues for case, cues in normal_videos if patient_by_case[case.case_id] not in held_out_patients]
        weighting = fit_weighting(training_cues, abnormal_cues) if training_cues and abnormal_cues else full_weighting
        for case, cues in normal_videos:
            if patient_by_case[case.case_id] in held_out_patients:
                scores = torch.from_numpy(weighting.score(cues))
                scored_cases.append(make_scored_case(case, outputs, {outputs[0].name: scores}))
    return scored_cases
