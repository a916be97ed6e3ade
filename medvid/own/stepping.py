"""Check that the change of a derived model has not broken the steps by which its base model streams."""

from typing import Any

import torch

from medvid.own.changes import get_changes, is_changed
from medvid.own.copying import copy_module
from medvid.own.probing import leave_no_trace
from medvid.system.devices import choose_backends
from medvid.system.gpu_errors import explain_gpu_error
from medvid_core.contract import Outputs
from medvid_core.models.build import describe
from medvid_core.optional_methods import find_methods
from medvid_core.tasks import task_of

_TRIAL_FRAMES = 5


def has_exact_steps(network: Any) -> bool:
    """Whether a derived network answers frame by frame as it does for a whole clip. Any other is taken at its word."""
    if "medvid_steps_are_exact" not in vars(network):
        network.medvid_steps_are_exact = not is_changed(network) or _try_steps(network)
    return bool(network.medvid_steps_are_exact)


def _try_steps(network: Any) -> bool:
    try:
        network.initial_state(1)
        with leave_no_trace(), torch.inference_mode(False), torch.no_grad(), torch.autocast("cpu", enabled=False):
            torch.default_generator.manual_seed(0)
            copy = _copy_with_noise(network)
            stages = (layer for layer in copy.modules() if hasattr(layer, "mixes_causally") and is_changed(layer))
            return all(stage.mixes_causally() for stage in stages) and _compare_steps(copy)
    except Exception as error:  # a new layer may lack `step`, or refuse a single frame with any kind of error
        if explain_gpu_error(error):
            raise
        return False


def _copy_with_noise(network: Any) -> Any:
    """Return a copy on the CPU in which every layer has an effect, even one that starts at zero."""
    copy = copy_module(network).cpu().eval()
    choose_backends(copy, torch.device("cpu"), trained=True)
    if after_step := find_methods(copy).after_step:  # it forgets later fits, which may look ahead on purpose
        after_step(1)
    new = get_changes(copy).new
    for name, weight in copy.named_parameters():
        if weight.is_floating_point() and (name in new or not weight.any()):
            weight.add_(torch.randn_like(weight), alpha=weight[:1].numel() ** -0.5 / 4 if weight.ndim else 0.25)
    return copy


def _compare_steps(network: Any) -> bool:
    info = describe(network)
    frames = info.frames if info.clip.fixed_frames else _TRIAL_FRAMES
    batch: Any = {
        "video": torch.randn(1, frames, info.clip.channels, *info.size),
        "frame_real": torch.ones(1, frames, dtype=torch.bool),
        "time_s": torch.arange(frames)[None] / info.assumed_fps,
    }
    whole = network(batch)
    state = network.initial_state(1)
    steps = []
    for frame in range(frames):
        single: Any = {name: value[:, frame : frame + 1] for name, value in batch.items()}
        raw, state = network.step(single, state)
        steps.append(Outputs(info.name, info.outputs)(network, (single,), raw))
    for output in info.outputs:
        answers = [step[output.name] for step in steps]
        stepped = answers[-1] if task_of(output).belongs_to == "clip" else torch.cat(answers, 1)
        if not (stepped - whole[output.name]).abs().max() <= 1e-4 * whole[output.name].abs().max().clamp(min=1):
            return False
    return True
