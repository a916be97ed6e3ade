"""The two-stream network: one stream for each input from the same clip, and the fusion of their predictions."""

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Video, as_batch
from medvid_two_stream.config import TwoStreamConfig, is_image_trunk
from medvid_two_stream.network.decision import (
    average_log_probabilities,
    pool_features,
    pool_log_probabilities,
    require_single_output,
)
from medvid_two_stream.network.inputs import build_input, shuffle_clip_frames, uniform_temporal_subsample
from medvid_two_stream.network.stream import Stream
from medvid_two_stream.network.trunks import make_stream

COMPAT_FRAMES = 16
"""Number of frames that the original's 3D network sees next to a 2D network for flow."""


class TwoStream(nn.Module):
    """Any number of streams, and the late fusion of their predictions.

    For an output called ``NAME``, the entry ``NAME`` [B,K] is the decision: logits whose softmax is the predicted
    probability. The loss ``two-stream`` trains all entries ``NAME/…``, or the decision itself if there are none.

    | fusion | trained | decision |
    | --- | --- | --- |
    | ``separate`` | the logits of each stream, ``NAME/<input>`` | mean of the streams' probabilities |
    | ``sum``, ``learnt`` | their (weighted) mean, ``NAME/fused`` | its probability; with ``compat`` as ``separate`` |
    | ``concat`` | the decision | softmax of one classifier of all features |

    2D streams have logits [B,T',K], and their probability is the mean over real frames. If the network also has a
    flow stream, they get only the frames from which a flow field starts, which is one frame fewer.

    The original trains the mean of logits (``sum_loss``), yet decides by the mean of probabilities; its 2D networks see
    images whose planes are mixed over channels and time; next to a 2D network for flow, its 3D network sees 16 frames,
    unevenly spaced. ``compat`` reproduces all this.
    """

    def __init__(self, config: TwoStreamConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        self.config = config
        self.output = require_single_output(outputs)
        num_classes = len(self.output.classes)
        is_concatenated = config.fusion == "concat"
        self.streams = nn.ModuleDict(
            {
                name: make_stream(config, config.get_trunk(name), name, 0 if is_concatenated else num_classes)
                for name in config.inputs
            }
        )
        if is_concatenated:
            width = sum(self.stream(name).width for name in config.inputs)
            self.joint = nn.Sequential(nn.Dropout(config.dropout), nn.Linear(width, num_classes))
        if config.fusion == "learnt":
            self.weights = nn.Parameter(torch.zeros(len(config.inputs)))

    @property
    def attribution_layer(self) -> dict[str, str]:
        """For each input, the module whose output [B,D,T',H',W'] is explained: the last features of its stream."""
        return {name: f"streams.{name}.out" for name, stream in self.streams.items() if isinstance(stream, Stream)}

    def stream(self, name: str) -> Stream:
        """Return the stream of an input."""
        return cast(Stream, self.streams[name])

    def build_inputs(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the input of every stream, [B,C,T',H,W]."""
        if self.config.shuffled:  # a new order for every training step, and a fixed one in evaluation
            batch = shuffle_clip_frames(batch, None if self.training else torch.Generator().manual_seed(0))
        inputs = {name: build_input(batch, name) for name in self.streams}
        if "flow" not in inputs:
            return inputs
        return {name: self._align_with_flow(name, clip) for name, clip in inputs.items()}

    def _align_with_flow(self, input_name: str, clip: Tensor) -> Tensor:
        """Select the frames of a clip [B,C,T,H,W] that a stream sees if the network also has a flow stream."""
        num_frames = clip.shape[2]
        if input_name == "flow" or num_frames == 1:
            return clip
        if is_image_trunk(self.config.get_trunk(input_name)):
            return clip[:, :, :-1]  # no flow field starts at the last frame
        if self.config.compat and is_image_trunk(self.config.get_trunk("flow")):
            return clip[:, :, uniform_temporal_subsample(num_frames - 1, COMPAT_FRAMES)]
        return clip

    def features(self, video: Video) -> dict[str, Tensor]:
        """Return the last maps [B,T',D,h,w] of each stream, which its classifier reads, by the name of its input."""
        replaced = [name for name, stream in self.streams.items() if not isinstance(stream, Stream)]
        if replaced:
            raise ConfigError(f"The stream {replaced[0]} has been replaced, so its maps are unknown. Call it directly.")
        inputs = self.build_inputs(as_batch(self, video))
        return {name: self.stream(name).maps(clip).transpose(1, 2) for name, clip in inputs.items()}

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the decision [B,K] and the trained logits.

        Args:
            batch: with ``frame_real`` [B,T] and the keys that `list_two_stream_inputs` names.
        """
        inputs = self.build_inputs(batch)
        is_real = batch["frame_real"]
        name = self.output.name
        if self.config.fusion == "concat":
            features = [pool_features(self.streams[key](clip), is_real) for key, clip in inputs.items()]
            return {name: self.joint(torch.cat(features, 1))}
        stream_logits = {key: cast(Tensor, self.streams[key](clip)) for key, clip in inputs.items()}
        average = average_log_probabilities(
            [pool_log_probabilities(logits, is_real) for logits in stream_logits.values()]
        )
        if self.config.fusion == "separate":
            return {name: average, **{f"{name}/{key}": logits for key, logits in stream_logits.items()}}
        fused = self._fuse_logits(list(stream_logits.values()))
        decision = average if self.config.compat else pool_log_probabilities(fused, is_real)
        return {name: decision, f"{name}/fused": fused}

    def _fuse_logits(self, stream_logits: list[Tensor]) -> Tensor:
        """Return the weighted mean of the streams' logits, [B,K], or [B,T',K] if any stream has logits per step."""
        if any(logits.dim() == 3 for logits in stream_logits):  # broadcast clip-level logits over the steps
            stream_logits = [logits if logits.dim() == 3 else logits[:, None] for logits in stream_logits]
        if self.config.fusion == "sum":
            return cast(Tensor, sum(stream_logits)) / len(stream_logits)
        weights = self.weights.softmax(0)
        return cast(Tensor, sum(weight * logits for weight, logits in zip(weights, stream_logits, strict=True)))
