"""Online inference: pass one frame at a time through the prediction pipeline.

The pipeline's first step, the *pacer*, skips frames to match the frame rate and stride of the model's training. The
later steps run the network and judge its outputs. There are two ways to drive them:

- A program calls `Streamer.push` with each image, which runs all steps.
- ``medvid-run stream`` calls `Streamer.admit` (the pacer) in the thread that reads frames, and `Streamer.analyse` (the
  later steps) in another.

With a stride of n, a video divides into n interleaved sequences of frames, the *passes*, each with a recurrent state of
its own. `Streamer.admit` keeps only the first pass.
"""

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.prediction.drawing import overlay_prediction
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.pipeline import build_pipeline
from medvid.prediction.predictor import Predictor
from medvid.prediction.stages.adapting import WarmupBuffer
from medvid.prediction.stages.base import LiveFrame, Pipeline, RemarkCallback
from medvid.prediction.stages.live_network import LiveRunner
from medvid.prediction.stages.pacing import LiveSubsampler
from medvid.prediction.windows import Windows
from medvid.prediction.withholding import Withheld
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.build import get_model_info
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_standard.tools.stream.requirements import require_streaming


class Streamer:
    """A causal model and the state of one stream.

    A segmenter that is not causal, but was trained on single frames, segments each frame independently.

    Args:
        model: made by medvid, in evaluation mode.
        device: where it runs.
        trained: whether the model may change its scan backend if that is missing here; see `Predictor.load`.
        adapt: ``clip.adapt``, test-time normalisation. `push` estimates it anew for each segment of the stream.

    Attributes:
        info: the model's metadata.
        clip: the settings by which frames are resized and normalised.
        pacer: the pipeline step that skips frames.
        withheld: the reason for each prediction of the latest frame that is NaN because it is known to be wrong.
        lesions: the lesions that were seen within the last second.

    Raises:
        ConfigError: the model cannot stream: its architecture does not support it, it looks ahead, or it needs streams
            that are computed from several frames. Or its scan backend cannot be used here.
    """

    def __init__(
        self, model: nn.Module, device: torch.device, *, trained: bool = False, adapt: bool | None = None
    ) -> None:
        self.info = get_model_info(model)
        self.predictor = Predictor.load(model, device=device, trained=trained)
        self.clip = self.info.clip_config(adapt=adapt)
        self._capabilities = self.predictor.capabilities
        require_streaming(self._capabilities)
        self.reset()

    def reset(self) -> None:
        """Forget all frames: the next one starts a new video."""
        self.begin(lambda remark: None)

    def begin(self, say: RemarkCallback, video: Case | None = None) -> None:
        """Start a new stream, whose warnings and notes are passed to ``say``. ``video`` provides the pixel spacing."""
        capabilities = replace(self._capabilities, info_override=self.info)
        clip_plan = ClipPlan(self.clip, self.info.clip)
        windows = Windows(clip_plan, batch_size=1, device=self.predictor.device)
        pipeline = build_pipeline(capabilities, self.info.outputs, windows, video, live=say)
        pacer, *later_steps = pipeline.stages
        assert isinstance(pacer, LiveSubsampler)
        self.pacer = pacer  # the command runs it in another thread, so that skipped frames never wait in its queue
        self._later_steps = Pipeline[LiveFrame](later_steps)
        self._frame_numbers = itertools.count()
        self._predictions: dict[str, Tensor] = {}
        self.withheld = Withheld.for_model(capabilities.model)
        self.lesions: list[Lesion] = []

    @property
    def state(self) -> Any:
        """The network's recurrent state in the first pass."""
        (runner,) = (stage for stage in self._later_steps.stages if isinstance(stage, LiveRunner))
        return runner.passes.states.get(0)

    def list_notes(self) -> Iterator[str]:
        """Yield what a user should know about the frames that the model reads."""
        if not self._capabilities.is_causal:
            if self._capabilities.temporal_stage is not None:
                yield "Each frame is segmented alone, since the temporal stage needs later ones (model.causal)."
            else:
                yield "Each frame is segmented alone, as in training."
        analysed_fps = self.info.rate / self.clip.stride  # 0 if the model has no fixed frame rate
        if analysed_fps:
            yield f"The model analyses the stream at {analysed_fps:.3g} fps, and skips the other frames."
        elif self.pacer.stride > 1:
            yield f"The model was trained on every {self.clip.stride}th frame, and uses only these."

    def warm_up(self) -> None:
        """Predict on one black frame and forget it, so that the first real one need not wait for kernel compilation."""
        black = np.zeros((*self.clip.size, 3), np.uint8)
        self.analyse(LiveFrame(number=0, image=black, time_s=0.0, first_images=[black]))
        self.reset()

    def push(self, image: Array, time_s: float | None = None) -> dict[str, Tensor]:
        """Take one frame and return the prediction.

        Pass every frame: the streamer subsamples to the model's rate, and repeats its prediction for skipped frames.

        Args:
            image: uint8 [H,W,3].
            time_s: when it was taken, in seconds. Without it, the model assumes the frame rate of its training.

        Returns:
            By output, on the CPU: for outputs with a value per frame, that of this frame; for the others, that of all
            frames so far. Probabilities, numbers and scores as in `ScoredCase.predicted`, without the frame axis.
            A mask is the class of each pixel of the image, uint8 [H,W]. ``<output>:alarm`` is true during an alarm.
            A prediction that is known to be wrong is NaN, and the attribute ``withheld`` has the reason. The attribute
            ``lesions`` lists those that were seen within the last second.
        """
        arrived = LiveFrame(next(self._frame_numbers), image, time_s)
        for frame in self.pacer.push(arrived):  # yields nothing if the frame is skipped
            self._predictions = self.analyse(frame).predictions
        return {name: value.clone() for name, value in self._predictions.items()}

    def admit(self, frames: Iterator[LiveFrame]) -> Iterator[LiveFrame]:
        """Yield the frames to analyse: those of the first pass, after any buffering for test-time normalisation."""
        self.pacer.makes_one_pass = True
        buffering_steps = [WarmupBuffer(self.info)] if self.info.uses_test_time_normalisation(self.clip.adapt) else []
        intake = Pipeline[LiveFrame]([*buffering_steps, self.pacer])
        try:
            for frame in frames:
                yield from intake.push(frame)
        except DataError:  # the frames before it are still predicted
            yield from intake.finish()
            raise
        yield from intake.finish()

    def analyse(self, frame: LiveFrame) -> LiveFrame:
        """Run the later steps on a frame from `admit`. Its ``predictions`` are then as `push` describes."""
        (frame,) = self._later_steps.push(frame)
        predictions = dict(frame.predictions)
        if frame.masks:
            ((_frame_number, mask),) = frame.masks.masks()  # those of exactly one frame
            predictions[self._mask_output.name] = torch.from_numpy(mask)
        self.withheld = frame.withheld
        self.lesions = list(frame.lesions)
        return replace(frame, predictions=predictions)

    def measure_areas(self, found: Mapping[str, Tensor]) -> dict[str, float]:
        """Return the area of each class in pixels, given the result of `push`. ConfigError: it has no mask."""
        mask = found[self._mask_output.name].numpy(force=True)
        foreground_classes = self._mask_output.mask_classes[1:]
        return {name: float(np.count_nonzero(mask == label)) for label, name in enumerate(foreground_classes, start=1)}

    def draw_overlay(self, image: Array, found: Mapping[str, Tensor]) -> Array:
        """Return a frame with its mask drawn over it, given the result of `push`. ConfigError: it has no mask."""
        return overlay_prediction(image, found[self._mask_output.name].numpy(), len(self._mask_output.classes))

    @property
    def _mask_output(self) -> OutputSpec:
        if (output := find_mask_output(self.info.outputs)) is None:
            raise ConfigError(f"Model {self.info.spec.name!r} predicts no masks. Use the values that push returns.")
        return output
