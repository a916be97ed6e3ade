"""Collect the training data of the decoders: the labels, logits and features of whole recordings.

Each video is predicted as usual, while a forward pre-hook records what its decoder receives. `medvid.fitting.decoder`
then fits the decoders to these tensors, without running the network again.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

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


def collect_recordings(
    decoders: Mapping[str, SequenceDecoder], outputs: Sequence[OutputSpec], session: Session
) -> dict[str, list[AnalysedRecording]]:
    """Run the network over the training and validation videos, and return the inputs of each output's decoder."""

    def read(split: str, case: Case) -> dict[str, list[Tensor]]:
        """Return by output the logits [T,K] and the features [T,D] that its decoder gets for a video."""
        inputs = defaultdict(list)

        def record_inputs(decoder: SequenceDecoder, arguments: tuple[Tensor, ...]) -> None:
            logits = arguments[0][0].cpu()
            features = arguments[1][0, :, : decoder.width].cpu()
            inputs[decoder].append((logits, features))

        with ExitStack() as hooks:
            for decoder in decoders.values():
                hooks.enter_context(decoder.register_forward_pre_hook(record_inputs))
            predict_case(session.abilities, outputs, case, choose_windows(session, split))
        return {name: [*map(torch.cat, zip(*inputs[decoder], strict=True))] for name, decoder in decoders.items()}

    def create_empty_inputs(case: Case) -> dict[str, list[Tensor]]:
        """Return logits and features of shape [T,0], for a video of which only the labels are needed."""
        return dict.fromkeys(decoders, [torch.empty(subsample_videos(session.info, [case])[0].frames, 0)] * 2)

    recordings = defaultdict(list)
    has_probe = any(decoder.width for decoder in decoders.values())  # only a probe needs the training frames
    for split in ("train", "val"):
        reader = partial(read, split) if has_probe or split == "val" else create_empty_inputs
        cases = session.data.splits[split]
        for case, case_inputs in collect_from_cases(session, cases, outputs, reader, "whole recordings"):
            (subsampled,) = subsample_videos(session.info, [case])
            for name in case_inputs.keys() & subsampled.frame_targets.keys():
                labels = torch.tensor(subsampled.frame_targets[name]).nan_to_num(-1).long()
                for pass_labels, logits, features in _split_into_passes(session, labels, *case_inputs[name]):
                    if (pass_labels >= 0).any():
                        recording = AnalysedRecording(
                            case.group_id, pass_labels, logits, features, is_validation=split == "val"
                        )
                        recordings[name].append(recording)
    return recordings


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
