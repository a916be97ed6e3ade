"""Streams with different inputs from the same clip, and their fusion."""

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Video, as_batch
from medvid_two_stream.config import TwoStreamConfig, sees_single_frames
from medvid_two_stream.network.decision import log_mean_probability, log_probability, mean_features, only_output
from medvid_two_stream.network.inputs import look, shuffled, uniform_temporal_subsample
from medvid_two_stream.network.stream import Stream
from medvid_two_stream.network.trunks import make_stream

COMPAT_FRAMES = 16
"""Number of frames that the original's 3D network sees next to a 2D network for flow."""


class TwoStream(nn.Module):
    """Streams and the fusion of their answers.

    The output ``NAME`` [B,K] is the decision: its softmax is the probability. Trained logits are called ``NAME/…``, and
    the loss ``two-stream`` uses all of them; if there are none, the decision itself is trained.

    | fusion | trained | decision |
    | --- | --- | --- |
    | ``separate`` | the logits of each stream, ``NAME/<input>`` | mean of the streams' probabilities |
    | ``sum``, ``learnt`` | their (weighted) mean, ``NAME/fused`` | its probability; with ``compat`` as ``separate`` |
    | ``concat`` | the decision | softmax of one classifier of all features |

    Networks for single frames have logits [B,T',K], and their probability is the mean over real frames. Next to a
    stream of flow between frames, they see only frames from which a flow starts, so one fewer.

    The original trains the mean of logits (``sum_loss``), yet decides by the mean of probabilities; its 2D networks see
    images whose planes are mixed over channels and time; next to a 2D network for flow, its 3D network sees 16 frames,
    unevenly spaced. ``compat`` reproduces all this.
    """

    def __init__(self, config: TwoStreamConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        self.config = config
        self.output = only_output(outputs)
        classes = len(self.output.classes)
        joint = config.fusion == "concat"
        self.streams = nn.ModuleDict(
            {name: make_stream(config, config.trunk_of(name), name, 0 if joint else classes) for name in config.inputs}
        )
        if joint:
            width = sum(self.stream(name).width for name in config.inputs)
            self.joint = nn.Sequential(nn.Dropout(config.dropout), nn.Linear(width, classes))
        if config.fusion == "learnt":
            self.weights = nn.Parameter(torch.zeros(len(config.inputs)))

    @property
    def attribution_layer(self) -> dict[str, str]:
        """For each input, the module whose output [B,D,T',H',W'] is explained: the last features of its stream."""
        return {name: f"streams.{name}.out" for name, stream in self.streams.items() if isinstance(stream, Stream)}

    def stream(self, name: str) -> Stream:
        """Return the stream of an input."""
        return cast(Stream, self.streams[name])

    def seen(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the input of every stream, [B,C,T',H,W]."""
        if self.config.shuffled:  # drawn anew for every training step, otherwise always the same
            batch = shuffled(batch, None if self.training else torch.Generator().manual_seed(0))
        found = {name: look(batch, name) for name in self.streams}
        per_frame = {name: sees_single_frames(self.config.trunk_of(name)) for name in found}
        if "flow" not in found or len(found) == 1:
            return found
        for name, clip in found.items():
            if name == "flow" or clip.shape[2] == 1:
                continue
            if per_frame[name]:
                found[name] = clip[:, :, :-1]
            elif self.config.compat and per_frame["flow"]:
                found[name] = clip[:, :, uniform_temporal_subsample(clip.shape[2] - 1, COMPAT_FRAMES)]
        return found

    def features(self, video: Video) -> dict[str, Tensor]:
        """Return the last maps [B,T',D,h,w] of each stream, which its classifier reads, by the name of its input."""
        if others := [name for name, stream in self.streams.items() if not isinstance(stream, Stream)]:
            raise ConfigError(f"The stream {others[0]} has been replaced, so its maps are unknown. Call it directly.")
        seen = self.seen(as_batch(self, video))
        return {name: self.stream(name).maps(clip).transpose(1, 2) for name, clip in seen.items()}

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the decision [B,K] and the trained logits.

        Args:
            batch: with ``frame_real`` [B,T] and the streams that `two_stream_needs` names.
        """
        seen, real, name = self.seen(batch), batch["frame_real"], self.output.name
        if self.config.fusion == "concat":
            features = [mean_features(self.streams[key](clip), real) for key, clip in seen.items()]
            return {name: self.joint(torch.cat(features, 1))}
        logits = {key: cast(Tensor, self.streams[key](clip)) for key, clip in seen.items()}
        mean = log_mean_probability([log_probability(each, real) for each in logits.values()])
        if self.config.fusion == "separate":
            return {name: mean, **{f"{name}/{key}": each for key, each in logits.items()}}
        fused = self._fused(list(logits.values()))
        return {name: mean if self.config.compat else log_probability(fused, real), f"{name}/fused": fused}

    def _fused(self, logits: list[Tensor]) -> Tensor:
        """Return the weighted mean of logits, [B,K], or [B,T',K] if any have steps."""
        if any(each.dim() == 3 for each in logits):  # those of whole clips count at every step
            logits = [each if each.dim() == 3 else each[:, None] for each in logits]
        if self.config.fusion == "sum":
            return cast(Tensor, sum(logits)) / len(logits)
        return cast(Tensor, sum(weight * each for weight, each in zip(self.weights.softmax(0), logits, strict=True)))
