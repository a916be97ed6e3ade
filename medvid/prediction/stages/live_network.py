"""The pipeline step that runs the network on a live stream, one frame at a time.

A causal network carries a state from frame to frame. With a stride s, it sees s interleaved sequences of frames, called
*passes*, and has a state for each. A *cut* is a lasting change of the image, which begins a new temporal segment.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor

from medvid.prediction.blocks import FrameBlock
from medvid.prediction.calibration import apply_calibration, correct_for_class_weights
from medvid.prediction.capabilities import Capabilities
from medvid.prediction.stages.base import LiveFrame, PipelineStep
from medvid.prediction.stages.states import PassStates, read_step
from medvid.prediction.windows import Windows
from medvid_core.data.batches import normalise_uint8, to_device
from medvid_core.data.cases import Batch
from medvid_core.data.geometry import make_resize_affine
from medvid_core.data.transforms import normalise, resize_frames
from medvid_core.models.build import get_model_info
from medvid_core.runtime.transfers import send
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of


class LiveRunner(PipelineStep[LiveFrame]):
    """Computes all outputs for the next frame of a stream. A segmenter that is not causal sees each frame alone."""

    def __init__(self, capabilities: Capabilities, windows: Windows) -> None:
        self._capabilities = capabilities
        self._info = get_model_info(capabilities.model)
        self._device = windows.device
        self.passes = PassStates(capabilities.network, windows.device)

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with its mask and its calibrated predictions."""
        info = self._info
        network = self._capabilities.network
        # After a cut, the state describes a different image. It is reset if all outputs are masks or points.
        if frames.begins_segment and all(map(_is_spatial, info.outputs)):
            self.passes.states.clear()
        pixels = _normalise_on(self._device, resize_frames(frames.network_input[None], info.size), info.clip)
        affine = make_resize_affine(frames.network_input.shape[:2], info.size)
        if frames.to_normalised is not None:
            affine = affine @ frames.to_normalised
        raw = self._run_network(pixels, frames)

        # Values per frame have a time axis of length 1, which is removed. Video-level values have none.
        video_output_names = {output.name for output in info.outputs if task_of(output).belongs_to == "clip"}
        values = read_step(network, list_non_mask_outputs(info.outputs), raw, {"video": pixels, "affine": affine})
        predictions = {name: value if name in video_output_names else value[0] for name, value in values.items()}
        block = None
        if masks := find_mask_output(info.outputs):
            probabilities = task_of(masks).activate(raw[masks.name].float())[0]
            probabilities = probabilities if probabilities.is_cuda else probabilities.cpu()
            block = FrameBlock([frames.number], probabilities, affine, frames.image.shape[:2])
        calibrated_predictions = predictions | apply_calibration(info, predictions)
        yield replace(frames, masks=block, predictions=correct_for_class_weights(info, calibrated_predictions))

    def _run_network(self, pixels: Tensor, frame: LiveFrame) -> dict[str, Tensor]:
        """Return the raw outputs for one normalised frame [1,C,H,W]. A causal network also advances its state."""
        time_s = torch.tensor([[math.nan if frame.time_s is None else frame.time_s]], dtype=torch.float64)
        batch: Batch = {"video": pixels[None], "time_s": time_s, "frame_real": torch.ones(1, 1, dtype=torch.bool)}
        if self._capabilities.is_causal:
            return self.passes.step(batch, frame.pass_number)
        with torch.inference_mode():
            outputs: dict[str, Tensor] = self._capabilities.network(to_device(batch, self._device))
        return outputs


def _normalise_on(device: torch.device, video: Tensor, spec: ClipSpec) -> Tensor:
    """Return frames [T,3,H,W] normalised for the network. RGB frames go to the device as uint8, which is less data."""
    return normalise_uint8(send(video, device), spec) if spec.channels == 3 else normalise(video, spec)


def _is_spatial(output: OutputSpec) -> bool:
    """Return whether an output is masks or points. Other outputs may need the state from before a cut."""
    return task_of(output).located or task_of(output).belongs_to == "pixel"
