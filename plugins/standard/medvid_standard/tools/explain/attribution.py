"""Attribution methods (Grad-CAM, integrated gradients): how much each pixel of a clip supports a prediction.

Both explain one number, the *score*, which `TargetScorer` computes: the log odds of the class in question, or the
predicted value for a regression. A *stream* is one input of the model, such as the video or its optical flow; each gets
its own maps. A batch always holds one clip.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.nn.functional as F
from captum import attr
from torch import Tensor, nn

from medvid.prediction.capabilities import detect_capabilities
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo
from medvid_standard.tools.explain.targets import TargetScorer

INTEGRATION_STEPS = (32, 128)
"""Numbers of points on the path from baseline to clip. The second is used if the first misses the tolerance."""

COMPLETENESS_TOLERANCE = 0.05
"""The largest relative difference between the sum of the attributions and ``score(clip) - score(baseline)``."""

MIN_MAP_SIDE = 4
"""Maps with fewer rows or columns than this do not localise."""


@dataclass(frozen=True)
class Attribution:
    """The attribution of one clip.

    Attributes:
        maps: by stream, how much every pixel supports the target, float [T,H,W], on the CPU.
        attribution_sum: the sum of all maps; None for Grad-CAM, whose sum has no meaning.
        expected_sum: what that sum should be: the score of the clip minus that of the baseline.
        map_sizes: by stream, frames, height and width of the original maps; empty: those of the clip.
    """

    maps: Mapping[str, Tensor]
    attribution_sum: float | None = None
    expected_sum: float | None = None
    map_sizes: Mapping[str, tuple[int, int, int]] = field(default_factory=dict)


def read_streams(batch: Mapping[str, Any], info: ModelInfo) -> dict[str, Tensor]:
    """Return the image streams [B,T,C,H,W] and points [B,T,K,2] that a model reads, each detached from any graph."""
    tensors = {name: batch[name] for name in info.clip.streams if isinstance(batch.get(name), Tensor)}
    return {name: value.detach() for name, value in tensors.items() if value.is_floating_point() and value.dim() >= 4}


@contextmanager
def enable_gradients(model: nn.Module) -> Iterator[None]:
    """Let gradients flow through a model in evaluation mode: cuDNN's recurrent layers need training mode for that."""
    is_recurrent = any(isinstance(module, nn.RNNBase) for module in model.modules())
    with torch.enable_grad(), torch.backends.cudnn.flags(enabled=torch.backends.cudnn.enabled and not is_recurrent):
        yield


class GradCam:
    """Grad-CAM (Selvaraju et al., ICCV 2017, equations 1 and 2), by Captum, for one layer per stream.

    A map is the sum over channels of the layer's features, each weighted by the mean of its gradient; negative sums
    become 0. The weights depend on the layer's shape:

    - [1,C,T',h,w], over space and time: one weight for each channel;
    - [T',C,h,w], of single frames: one for each channel and frame.

    The maps are interpolated linearly to the frames and pixels of the clip. If they describe pairs of neighbouring
    frames (T' = T - 1), a map belongs to the first frame of its pair, and the last map is repeated.

    Args:
        scorer: the model.
        info: its description.

    Raises:
        ConfigError: the network names no layer in ``attribution_layer``, or one that it does not have.
    """

    title = "Grad-CAM"
    signed = False

    def __init__(self, scorer: TargetScorer, info: ModelInfo) -> None:
        self.scorer = scorer
        self.info = info
        self.layers = detect_capabilities(scorer.model).attribution_layers
        if not self.layers:
            raise ConfigError(
                f"{info.name} names no layer for Grad-CAM (the attribute attribution_layer of its network). "
                "Use --method integrated-gradients."
            )
        modules = dict(scorer.model.named_modules())
        for layer in self.layers.values():
            if layer not in modules:
                raise self._make_layer_error(layer, "is not in the network")

    def settings(self) -> dict[str, Any]:
        """Return the layer of each stream."""
        return {"layers": self.layers}

    def attribute(self, batch: Batch) -> Attribution:
        """Attribute the value of one clip.

        Raises:
            ConfigError: a layer does not contribute to the value, or gives no maps.
        """
        streams = read_streams(batch, self.info)
        batch_with_grad: Any = {**batch, **{name: value.clone().requires_grad_() for name, value in streams.items()}}
        num_frames = batch["frame_real"].shape[1]
        height, width = batch["video"].shape[-2:]
        maps_by_stream = {}
        sizes = {}
        for stream, layer in self.layers.items():
            maps = self._compute_maps(batch_with_grad, layer)
            map_frames, map_height, map_width = maps.shape
            sizes[stream] = (map_frames, map_height, map_width)
            maps_by_stream[stream] = upsample_to_clip(maps, (num_frames, height, width)).cpu()
        return Attribution(maps_by_stream, map_sizes=sizes)

    def _compute_maps(self, batch: Batch, name: str) -> Tensor:
        """Return the maps of a layer for one clip, [T',h,w], at the layer's own size."""
        layer = self.scorer.model.get_submodule(name)
        # The hook and the checks in ``score`` only give a clear error for an unsuitable layer.
        layer_outputs: list[Tensor] = []

        def record_output(_layer: nn.Module, _inputs: object, features: object) -> None:
            if not isinstance(features, Tensor) or features.dim() not in (4, 5):
                description = list(features.shape) if isinstance(features, Tensor) else f"a {type(features).__name__}"
                raise self._make_layer_error(
                    name, f"gives {description}, which are not maps [B,C,T,H,W] or [B*T,C,H,W]"
                )
            layer_outputs.append(features)

        def score(_video: Tensor) -> Tensor:
            value: Tensor = self.scorer(batch)
            if not layer_outputs or not _depends_on(value, layer_outputs[-1]):
                raise self._make_layer_error(name, "does not contribute to the prediction")
            return value

        with layer.register_forward_hook(record_output):
            # Captum needs an input, but ``score`` ignores it and runs the model on the whole batch.
            maps: Tensor = attr.LayerGradCam(score, layer).attribute(batch["video"], relu_attributions=True).detach()
        if maps.dim() == 5:
            return maps[0, 0]  # of [1,1,T',h,w]
        return maps[:, 0]  # of [T',1,h,w]

    def _make_layer_error(self, layer: str, reason: str) -> ConfigError:
        return ConfigError(
            f"{self.info.name}: Grad-CAM cannot use the layer {layer!r}: it {reason}. "
            "Use --method integrated-gradients."
        )


def _depends_on(value: Tensor, features: Tensor) -> bool:
    """Whether gradients flow from a value back to these features."""
    if not (value.requires_grad and features.requires_grad):
        return False
    (gradient,) = torch.autograd.grad(value.sum(), [features], retain_graph=True, allow_unused=True)
    return gradient is not None


def upsample_to_clip(maps: Tensor, size: tuple[int, int, int]) -> Tensor:
    """Interpolate maps [T',h,w] linearly to the frames, height and width of a clip, [T,H,W]."""
    num_frames, _, _ = size
    if len(maps) == num_frames - 1:  # one map for each pair of neighbouring frames
        maps = torch.cat([maps, maps[-1:]])
    return F.interpolate(maps[None, None], size=size, mode="trilinear", align_corners=False)[0, 0]


class IntegratedGradients:
    """Integrated gradients (Sundararajan et al., ICML 2017, equation 1), by Captum, for all streams together.

    The baseline is 0 in the network's input: the mean colour of its normalisation, no motion, an empty mask. Gradients
    are taken at `INTEGRATION_STEPS` points (Gauss–Legendre) from there to the clip; the sum over channels keeps its
    sign. All maps together add up to the score of the clip minus that of the baseline (completeness), except for the
    error of the integral, which decides how many points are used.

    Args:
        scorer: the model.
        info: its description.
    """

    title = "Integrated gradients"
    signed = True

    def __init__(self, scorer: TargetScorer, info: ModelInfo) -> None:
        self.scorer = scorer
        self.info = info

    def settings(self) -> dict[str, Any]:
        """Return the steps and the baseline."""
        return {
            "steps": list(INTEGRATION_STEPS),
            "baseline": "0 after normalisation: mean colour, no motion, empty masks",
        }

    def attribute(self, batch: Batch) -> Attribution:
        """Attribute the value of one clip."""
        streams = read_streams(batch, self.info)
        point_streams = [name for name, stream in streams.items() if stream.dim() == 4]  # [B,T,K,2]
        if point_streams:
            raise ConfigError(
                f"{self.info.name} reads points ({', '.join(point_streams)}), for which integrated gradients give no "
                "map. Use --method grad-cam."
            )

        def score(*tensors: Tensor) -> Tensor:
            """Return the score [B] with these tensors in place of the batch's streams."""
            replaced_streams = dict(zip(streams, tensors, strict=True))
            scores: Tensor = self.scorer({**batch, **replaced_streams})
            return scores[:, 0]

        inputs = tuple(streams.values())
        with torch.no_grad():
            clip_score = score(*inputs)
            baseline_score = score(*map(torch.zeros_like, inputs))
            expected_sum = float(clip_score - baseline_score)
        for steps in INTEGRATION_STEPS:
            attributions = attr.IntegratedGradients(score).attribute(inputs, n_steps=steps, internal_batch_size=1)
            maps = {  # [1,T,C,H,W] → [T,H,W]
                name: attribution.detach()[0].sum(dim=1).float().cpu()
                for name, attribution in zip(streams, attributions, strict=True)
            }
            total = sum(float(stream_map.double().sum()) for stream_map in maps.values())
            if abs(total - expected_sum) <= COMPLETENESS_TOLERANCE * abs(expected_sum):
                break
        return Attribution(maps, attribution_sum=total, expected_sum=expected_sum)


type AttributionMethod = GradCam | IntegratedGradients
"""An attribution method. It has a ``title``, and is ``signed`` if its maps also show evidence against the target."""

METHODS: dict[str, Callable[[TargetScorer, ModelInfo], AttributionMethod]] = {
    "grad-cam": GradCam,
    "integrated-gradients": IntegratedGradients,
}
