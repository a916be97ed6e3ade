"""Collect the training data of the decoders: the labels, logits and features of whole recordings.

Each video is predicted as usual, while a forward pre-hook records what its decoder receives. `medvid.fitting.decoder`
then fits the decoders to these tensors, without running the network again.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from medvid.fitting.layers.decoding.decoder import SequenceDecoder
from medvid.fitting.patients import choose_windows, collect_from_cases
from medvid.fitting.session import Session
from medvid.media.subsampling import subsample_videos
from medvid.prediction.pipeline import predict_case
from medvid_core.cases import Case
from medvid_core.specs import OutputSpec


@dataclass(frozen=True, eq=False)
class AnalysedRecording:
    """The analysed frames of a video. With a stride, each of the interleaved passes is a recording of its own.

    Attributes:
        patient: the id of the patient.
        labels: the class of each frame, [T]; -1 where it is unknown.
        logits: the network's logits, [T,K].
        features: the frozen encoder's features, [T,D].
        is_validation: whether it is from the validation split, on which the network was not trained.
    """

    patient: str
    labels: Tensor
    logits: Tensor
    features: Tensor
    is_validation: bool = False


class _DecoderInputs(NamedTuple):
    """What a decoder receives for a video: the network's logits [T,K], and the encoder's features [T,D]."""

    logits: Tensor
    features: Tensor


def collect_recordings(
    decoders: Mapping[str, SequenceDecoder], outputs: Sequence[OutputSpec], session: Session
) -> dict[str, list[AnalysedRecording]]:
    """Run the network over the training and validation videos, and return the inputs of each output's decoder."""
    recordings: dict[str, list[AnalysedRecording]] = defaultdict(list)
    has_probe = any(decoder.width for decoder in decoders.values())
    for split in ("train", "val"):
        if has_probe or split == "val":
            read = partial(_record_inputs, decoders, outputs, session, split)
        else:  # without a linear probe to fit, only the labels of the training videos are needed
            read = partial(_create_empty_inputs, decoders, session)
        cases = session.data.splits[split]
        for case, inputs_by_output in collect_from_cases(session, cases, outputs, read, "whole recordings"):
            (subsampled,) = subsample_videos(session.info, [case])
            for name in inputs_by_output.keys() & subsampled.frame_targets.keys():
                labels = torch.tensor(subsampled.frame_targets[name]).nan_to_num(-1).long()
                recordings[name] += [
                    AnalysedRecording(case.group_id, pass_labels, logits, features, is_validation=split == "val")
                    for pass_labels, logits, features in _split_into_passes(session, labels, *inputs_by_output[name])
                    if (pass_labels >= 0).any()
                ]
    return recordings


def _record_inputs(
    decoders: Mapping[str, SequenceDecoder], outputs: Sequence[OutputSpec], session: Session, split: str, case: Case
) -> dict[str, _DecoderInputs]:
    """Predict a video, and return by output what its decoder has received."""
    chunks = defaultdict(list)

    def record_chunk(decoder: SequenceDecoder, arguments: tuple[Tensor, ...]) -> None:
        logits, features, *_ = arguments  # each has a batch of one video
        chunks[decoder].append(_DecoderInputs(logits[0].cpu(), features[0, :, : decoder.width].cpu()))

    with ExitStack() as hooks:
        for decoder in decoders.values():
            hooks.enter_context(decoder.register_forward_pre_hook(record_chunk))
        predict_case(session.abilities, outputs, case, choose_windows(session, split))
    return {
        name: _DecoderInputs(
            logits=torch.cat([chunk.logits for chunk in chunks[decoder]]),
            features=torch.cat([chunk.features for chunk in chunks[decoder]]),
        )
        for name, decoder in decoders.items()
    }


def _create_empty_inputs(
    decoders: Mapping[str, SequenceDecoder], session: Session, case: Case
) -> dict[str, _DecoderInputs]:
    """Return by output logits and features of shape [T,0], without running the network."""
    (subsampled,) = subsample_videos(session.info, [case])
    empty = torch.empty(subsampled.frames, 0)
    return dict.fromkeys(decoders, _DecoderInputs(logits=empty, features=empty))


def _split_into_passes(
    session: Session, labels: Tensor, logits: Tensor, features: Tensor
) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield the labels, logits and features of each pass over a video, on the session's device.

    With stride 2, prediction covers frames 0, 2, 4, ... and then 1, 3, 5, ... The logits and features come in that
    order, and the labels in the order of the video.
    """
    device = session.accelerator.device
    stride = session.info.stride
    labels_by_pass = [labels[offset::stride].to(device) for offset in range(stride)]
    lengths = [len(pass_labels) for pass_labels in labels_by_pass]
    logits_by_pass = torch.split(logits.to(device), lengths)
    features_by_pass = torch.split(features.to(device), lengths)
    yield from zip(labels_by_pass, logits_by_pass, features_by_pass, strict=True)
