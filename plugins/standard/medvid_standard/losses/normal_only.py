"""The loss ``normal-only``, which trains anomaly detectors on normal videos alone.

Calling the loss returns its sum over the batch, and the training loop divides that by the result of ``counts``.
Frames are *real* unless they are padding.
"""

from collections.abc import Mapping, Sequence

from torch import Tensor, nn

from medvid.prediction.capabilities import detect_capabilities
from medvid_core.caller import spell_argument
from medvid_core.data.cases import Batch, Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec
from medvid_standard.losses.segmentation import at_least_float32
from medvid_standard.losses.targets import clip_target, frame_target


class NormalOnly:
    """Mean anomaly score over the frames of normal videos, for models whose score is a prediction error to minimise.

    A video is excluded if it, or any frame of the clip, is known to be abnormal.
    """

    def __init__(self, output: OutputSpec) -> None:
        self.name = output.name

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Check that the score is an error, since any other would decrease without bound, and that a case is normal.

        Raises:
            ConfigError: the network does not declare its score to be an error.
            DataError: no case is normal: there would be nothing to learn.
        """
        if not detect_capabilities(model).scores_error:
            raise ConfigError(
                "The loss 'normal-only' is for networks whose anomaly score is a reconstruction or forecast error, "
                "and this network's is not. Set model.anomaly=forecast where the model has it, as "
                f"{spell_argument('model', 'cnn-mamba')} does, or learn from the labels with loss=by-task."
            )
        if not any(self._may_be_normal(case) for case in cases):
            raise DataError(
                f"The loss 'normal-only' learns from normal videos, and all {len(cases)} training cases are abnormal "
                f"({self.name}). Add normal ones, or learn from the labels with loss=by-task."
            )
        return []

    def _may_be_normal(self, case: Case) -> bool:
        """Whether a case is known to be normal, or to contain normal frames without being labelled abnormal."""
        video_label = case.targets.get(self.name)
        if video_label is not None:
            return video_label == 0
        return any(frame_label == 0 for frame_label in case.frame_targets.get(self.name, ()))

    def _find_normal_frames(self, batch: Batch) -> Tensor:
        """Return the real frames of the clips that are not known to be abnormal, bool [B,T]."""
        video_labels, has_video_label = clip_target(batch, self.name)
        frame_labels, has_frame_label = frame_target(batch, self.name)
        is_abnormal_video = has_video_label & (video_labels > 0)
        has_abnormal_frame = (has_frame_label & (frame_labels > 0)).any(1)
        is_real: Tensor = batch["frame_real"]
        return is_real & ~(is_abnormal_video | has_abnormal_frame)[:, None]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of normal frames."""
        return {self.name: self._find_normal_frames(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the summed score."""
        return {self.name: (at_least_float32(outputs[self.name]) * self._find_normal_frames(batch)).sum()}


def build_normal_only(config: object, outputs: tuple[OutputSpec, ...]) -> NormalOnly:
    """Build the loss of models that learn what is normal.

    Raises:
        ConfigError: there is another output besides the anomaly score.
    """
    if len(outputs) != 1:
        raise ConfigError("The loss 'normal-only' is for one anomaly output. Choose it with outputs=[…].")
    return NormalOnly(outputs[0])
