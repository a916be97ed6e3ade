"""Checkpoint import from "the original": Two_Stream_PyTorch, the published code of the two-stream paper.

Its checkpoints hold an RGB stream, a flow stream and RAFT, the network that computes the flow. For example:

    model_flow.blocks.0.conv.weight   ->  streams.flow.blocks.0.conv.weight
    model_rgb.conv1.weight            ->  streams.rgb.body.conv1.weight
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_two_stream.importer import BATCH_COUNTER_KEYS, UPSTREAM_PREFIXES
from medvid_two_stream.network.stream import Stream
from medvid_two_stream.network.two_stream import TwoStream

_LEARNT_FUSION_KEY = "weights"
"""The weights of the streams with ``model.fusion=learnt``, which the original does not have."""


def import_upstream(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load both streams from a checkpoint of the original; RAFT, which each of them also contains, is dropped.

    The original predicts one logit z, for the second class. A model with two logits gets the equivalent pair (0, z).
    The model's classes must be in the original's order, ASD before non-ASD.

    Raises:
        CheckpointError: the model is not a ``two-stream`` with separate or summed logits and two classes, or keys are
            missing, unexpected or of another shape; the model is unchanged.
    """
    if not isinstance(model, TwoStream) or model.config.fusion == "concat" or len(model.output.classes) != 2:
        raise CheckpointError(
            "Checkpoints of the original are for the model two-stream with two classes and model.fusion=separate, sum "
            "or learnt."
        )
    input_by_prefix = _match_upstream_streams(model)
    unused_keys = {"optical_flow_model.*": "RAFT, which preprocessing runs, not the network"}
    for upstream_prefix in UPSTREAM_PREFIXES:
        if upstream_prefix not in input_by_prefix:
            unused_keys[f"{upstream_prefix}*"] = "the model has no such stream"
    converted_state: dict[str, Tensor] = {}
    for key, value in state.items():
        key_prefix = next((prefix for prefix in input_by_prefix if key.startswith(prefix)), None)
        if key_prefix is None:
            converted_state[key] = value
            continue
        input_name = input_by_prefix[key_prefix]
        name, weight = _convert_upstream_entry(key.removeprefix(key_prefix), value, model.stream(input_name))
        converted_state[f"streams.{input_name}.{name}"] = weight
    hint = (
        "model.trunk and model.flow_trunk must be those of the checkpoint: slow_r50 for 3D, resnet50 for 2D; "
        "model.scratch=true if it was trained from scratch."
    )
    return load_strictly(
        model,
        converted_state,
        source="Two_Stream_PyTorch",
        dead=unused_keys,
        fresh=[BATCH_COUNTER_KEYS, _LEARNT_FUSION_KEY],
        hint=hint,
    )


def _match_upstream_streams(model: TwoStream) -> dict[str, str]:
    """Map the key prefix of each of the original's streams to the input name of the model's stream, if it has one."""
    appearance_inputs = [name for name in model.streams if name != "flow"]
    if len(appearance_inputs) > 1:
        raise CheckpointError(
            f"The original has one stream beside flow, and the model has {', '.join(appearance_inputs)}."
        )
    input_by_prefix = {}
    if appearance_inputs:
        input_by_prefix["model_rgb."] = appearance_inputs[0]
    if "flow" in model.streams:
        input_by_prefix["model_flow."] = "flow"
    return input_by_prefix


def _convert_upstream_entry(key: str, value: Tensor, stream: Stream) -> tuple[str, Tensor]:
    """Convert one entry of the original's state dict to its key within a stream, and its value."""
    classifier = f"{stream.published.classifier}."
    if not key.startswith(classifier):
        return stream.published.key_prefix + key, value
    if not stream.classifier.one_logit:
        value = torch.cat([torch.zeros_like(value), value])
    return f"{stream.head_name}.proj.{key.removeprefix(classifier)}", value
