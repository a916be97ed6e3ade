"""Check that a derived model can still stream: its ``step``, frame by frame, must match ``forward`` on a clip.

A streaming network predicts each frame as it arrives, with ``step(batch, state)``. A user's change may break that, for
example by adding a layer that looks at later frames. Prediction therefore calls `has_exact_steps`, which compares both
ways on a short random clip.
"""

from typing import Any

import torch

from medvid.own.changes import get_changes, is_changed
from medvid.own.copying import copy_module
from medvid.own.probing import preserve_random_state
from medvid.system.devices import choose_backends
from medvid.system.gpu_errors import explain_gpu_error
from medvid_core.contract import OutputHook
from medvid_core.models.build import get_model_info
from medvid_core.optional_methods import find_optional_methods
from medvid_core.tasks import task_of

_TRIAL_FRAMES = 5


def has_exact_steps(network: Any) -> bool:
    """Return whether a derived network streams exactly. A network without changes is trusted. The result is cached."""
    if "medvid_steps_are_exact" not in vars(network):
        network.medvid_steps_are_exact = not is_changed(network) or _try_steps(network)
    return bool(network.medvid_steps_are_exact)


def _try_steps(network: Any) -> bool:
    try:
        network.initial_state(1)  # if this raises, the network cannot stream, and need not be copied
        with (
            preserve_random_state(),
            torch.inference_mode(False),
            torch.no_grad(),
            torch.autocast("cpu", enabled=False),
        ):
            torch.default_generator.manual_seed(0)
            network_copy = _copy_with_noise(network)
            stages = (
                layer for layer in network_copy.modules() if hasattr(layer, "mixes_causally") and is_changed(layer)
            )
            return all(stage.mixes_causally() for stage in stages) and _compare_steps(network_copy)
    except Exception as error:  # a new layer may lack `step`, or reject a single frame with any kind of error
        if explain_gpu_error(error):
            raise
        return False


def _copy_with_noise(network: Any) -> Any:
    """Return a copy on the CPU in which every layer has an effect, even one that starts at zero."""
    network_copy = copy_module(network).cpu().eval()
    choose_backends(network_copy, torch.device("cpu"), trained=True)
    # Calling after_step resets what was fitted after training, such as decoders, which may look ahead on purpose.
    if after_step := find_optional_methods(network_copy).after_step:
        after_step(1)
    new_names = get_changes(network_copy).new
    for name, weight in network_copy.named_parameters():
        if weight.is_floating_point() and (name in new_names or not weight.any()):
            noise_scale = weight[:1].numel() ** -0.5 / 4 if weight.ndim else 0.25
            weight.add_(torch.randn_like(weight), alpha=noise_scale)
    return network_copy


def _compare_steps(network: Any) -> bool:
    """Return whether ``step`` matches ``forward``. For a clip-level output, only the last step's result is compared."""
    info = get_model_info(network)
    frames = info.frames if info.clip.fixed_frames else _TRIAL_FRAMES
    batch: Any = {
        "video": torch.randn(1, frames, info.clip.channels, *info.size),
        "frame_real": torch.ones(1, frames, dtype=torch.bool),
        "time_s": torch.arange(frames)[None] / info.assumed_fps,
    }
    clip_outputs = network(batch)
    state = network.initial_state(1)
    frame_outputs = []
    for frame in range(frames):
        frame_batch: Any = {name: value[:, frame : frame + 1] for name, value in batch.items()}
        raw_outputs, state = network.step(frame_batch, state)
        frame_outputs.append(OutputHook(info.name, info.outputs)(network, (frame_batch,), raw_outputs))
    for output in info.outputs:
        predictions = [outputs[output.name] for outputs in frame_outputs]
        streamed = predictions[-1] if task_of(output).belongs_to == "clip" else torch.cat(predictions, 1)
        expected = clip_outputs[output.name]
        tolerance = 1e-4 * expected.abs().max().clamp(min=1)
        if not (streamed - expected).abs().max() <= tolerance:
            return False
    return True
