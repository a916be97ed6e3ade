"""Checkpoint import: Kinetics and EchoNet-Dynamic weights for R(2+1)D-18, and medvid models of another task."""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from medvid.runs.weights import record_normalisation
from medvid_cnn_mamba.network.r2plus1d import R2Plus1D
from medvid_core.errors import CheckpointError
from medvid_core.specs import OutputSpec
from medvid_core.weights import ImportReport, load_strictly

KINETICS_NORMALISATION = ((0.43216, 0.394666, 0.37645), (0.22803, 0.22145, 0.216989))
"""Mean and standard deviation, for images in [0, 1], that torchvision's Kinetics-400 weights were trained with."""

ECHONET_NORMALISATION = ((0.12847, 0.12918, 0.13051), (0.19576, 0.19627, 0.19765))
"""The same for EchoNet-Dynamic: 32.76, 32.94, 33.28 and 49.92, 50.05, 50.40 of 255. Each of its runs estimates them."""

TASK_SPECIFIC_PREFIXES = ("heads.", "history.", "refinements.", "linear.", "decoders.")
"""The modules that belong to a single task, and are not transferred to another."""

POOLING_KEYS = "pool.score.*"
"""The attention pooling over frames, which only networks with clip-level outputs have."""

BATCH_COUNTER_KEYS = "*.num_batches_tracked"
"""Batch normalisation's count of batches. Old files lack it, and nothing here reads it."""


def import_other_task(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Start from the same network trained for another task; the heads, and a branch for earlier visits, are new.

    Raises:
        CheckpointError: keys are missing, unexpected or of another shape; the model is unchanged.
    """
    shared_state = {key: value for key, value in state.items() if not key.startswith(TASK_SPECIFIC_PREFIXES)}
    new_keys = [*(f"{name}*" for name in TASK_SPECIFIC_PREFIXES), POOLING_KEYS]
    unused_keys = {POOLING_KEYS: "the attention pooling over frames, which only clip-level outputs need"}
    hint = "Both runs must have the same settings of the model, except model.history."
    return load_strictly(
        model, shared_state, source="a network trained for another task", dead=unused_keys, fresh=new_keys, hint=hint
    )


def import_kinetics(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load torchvision's ``r2plus1d_18`` weights of Kinetics-400; the heads stay as initialised.

    Raises:
        CheckpointError: keys are missing, unexpected or of another shape; the model is unchanged.
    """
    unused_keys = {"fc.*": "torchvision's classifier of 400 actions"}
    hint = 'These weights are for model r2plus1d with model.width=64 and "model.blocks=[2,2,2,2]".'
    report = load_strictly(
        model,
        state,
        source="torchvision R(2+1)D-18",
        dead=unused_keys,
        fresh=["heads.*", BATCH_COUNTER_KEYS],
        hint=hint,
    )
    record_normalisation(model, *KINETICS_NORMALISATION)
    return report


def import_echonet(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load a checkpoint of EchoNet-Dynamic's ejection-fraction network; the outputs stay the same.

    Its ``fc`` gives the number w x + b itself; ours is ``center + scale (w' x + b')`` (see `OutputSpec`), so that
    w' = w / scale and b' = (b - center) / scale.

    Raises:
        CheckpointError: the model's output is not a single number, or keys are missing, unexpected or of another shape;
            the model is unchanged.
    """
    head_path, output = _find_scalar_head(model)
    # the original trains with DataParallel, which puts "module." in front of every name
    unprefixed_state = {key.removeprefix("module."): value for key, value in state.items()}
    if len(unprefixed_state) != len(state):
        raise CheckpointError("The checkpoint is ambiguous: some keys occur with and without the prefix 'module.'.")
    if "fc.weight" in unprefixed_state and "fc.bias" in unprefixed_state:
        center = torch.tensor(output.center or (0.0,)).double()
        scale = torch.tensor(output.scale or (1.0,)).double()
        weight = unprefixed_state.pop("fc.weight").double().cpu()
        bias = unprefixed_state.pop("fc.bias").double().cpu()
        unprefixed_state[f"{head_path}.linear.weight"] = (weight / scale[:, None]).float()
        unprefixed_state[f"{head_path}.linear.bias"] = ((bias - center) / scale).float()
    hint = 'These weights are for model r2plus1d with model.width=64 and "model.blocks=[2,2,2,2]".'
    report = load_strictly(
        model, unprefixed_state, source="EchoNet-Dynamic", dead={}, fresh=[BATCH_COUNTER_KEYS], hint=hint
    )
    record_normalisation(model, *ECHONET_NORMALISATION)
    return report


def _find_scalar_head(model: nn.Module) -> tuple[str, OutputSpec]:
    """For a network that predicts one number, return the path of its head and the output."""
    outputs = model.heads.outputs if isinstance(model, R2Plus1D) else ()
    if len(outputs) != 1 or outputs[0].task != "regression" or len(outputs[0].classes) != 1:
        raise CheckpointError(
            "EchoNet-Dynamic's network gives one number, so the model must be r2plus1d with one regression output of "
            "one number."
        )
    return "heads.heads.0", outputs[0]
