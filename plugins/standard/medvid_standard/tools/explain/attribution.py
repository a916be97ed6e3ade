"""Attribution methods (Grad-CAM, integrated gradients): how much each pixel of a clip supports a prediction.

One number is explained: the log odds of the class in question, ``log p / (1 - p)``, or the number itself for a
regression. Log odds, not logits: a single logit describes the first class as well as the second, with the opposite
sign, and a softmax ignores a shift common to all logits.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, cast

import torch
import torch.nn.functional as F
from captum import attr
from torch import Tensor, nn

from medvid.measuring.names import respell
from medvid.prediction.capabilities import detect_capabilities
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec

EXPLAINED_TASKS = ("classification", "multilabel", "ordinal", "regression")
"""Tasks with one prediction for a whole clip."""

INTEGRATION_STEPS = (32, 128)
"""Numbers of points on the path from baseline to clip. The second is used if the first misses the tolerance."""

COMPLETENESS_TOLERANCE = 0.05
"""The largest relative difference between the sum of the attributions and ``score(clip) - score(baseline)``."""

MIN_MAP_SIDE = 4
"""Maps with fewer rows or columns than this do not localise."""

NEGATION_PREFIX = "not "
"""Written before a class name, it selects the evidence against that class."""


@dataclass(frozen=True)
class AttributionTarget:
    """The scalar to be explained: one value of one of a model's outputs.

    Attributes:
        output: the output.
        index: index of the value: a class, a label, "above grade k", or a regressed number.
        negated: whether the evidence against it is explained.
    """

    output: OutputSpec
    index: int
    negated: bool = False

    @property
    def label(self) -> str:
        """The target as text, in the form that `parse_target` parses."""
        label = self.output.classes[self.index]
        if self.output.task == "ordinal":
            label = f"above {label}"
        return NEGATION_PREFIX + label if self.negated else label

    def score(self, logits: Tensor) -> Tensor:
        """Return the log odds, or the number, [B], of the model's output, [B,K]."""
        value = logits[:, self.index]
        if self.output.task == "classification":  # of a softmax
            other_indices = [index for index in range(logits.shape[1]) if index != self.index]
            value = value - logits[:, other_indices].logsumexp(1)
        return -value if self.negated else value

    def select_prediction(self, predicted: Tensor) -> float:
        """Return the probability, or the number, in the prediction for a video, [K]."""
        value = float(predicted[self.index])
        return 1 - value if self.negated and self.output.task != "regression" else value


def select_output(info: ModelInfo, name: str = "") -> OutputSpec:
    """Return the output to explain.

    Args:
        info: the model.
        name: name of the output; empty: the only one that can be explained.

    Raises:
        ConfigError: there is no output of that name, it cannot be explained, or there are several.
    """
    explainable = [output for output in info.outputs if output.task in EXPLAINED_TASKS]
    names = [output.name for output in explainable]
    all_names = [output.name for output in info.outputs]
    name = respell(name, all_names)
    if name and name not in all_names:
        raise ConfigError(
            f"--output {name}: the model has no such output.{did_you_mean(name, all_names)} "
            f"It has: {', '.join(all_names)}."
        )
    requested = [output for output in info.outputs if not name or output.name == name]
    matches = [output for output in requested if output.task in EXPLAINED_TASKS]
    if not matches:
        unsupported = requested[0]
        raise ConfigError(
            f"Output {unsupported.name!r} ({unsupported.task}) cannot be explained: it has a value for every frame or "
            f"pixel. Only outputs for whole videos can be explained ({', '.join(EXPLAINED_TASKS)})"
            + (f", of this model {', '.join(names)}." if names else ", of which this model has none.")
        )
    if len(matches) > 1:
        raise ConfigError(f"The model has several outputs: say which to explain with --output ({', '.join(names)}).")
    return matches[0]


def parse_target(output: OutputSpec, wanted: str) -> AttributionTarget:
    """Parse the user's ``--class`` into a target.

    Args:
        output: the output it is about.
        wanted: a class or label; for grades the one to exceed (``2`` or ``above 2``); a number. With ``not`` in front:
            the evidence against it.

    Raises:
        ConfigError: the output has no such class.
    """
    labels = output.classes[:-1] if output.task == "ordinal" else output.classes
    index_by_label = {label: index for index, label in enumerate(labels)}
    if output.task == "ordinal":
        index_by_label = {f"above {label}": index for label, index in index_by_label.items()} | index_by_label
    # Try the text as it is first, since the name of a class may itself begin with "not ".
    for text, negated in ((wanted, False), (wanted.removeprefix(NEGATION_PREFIX), True)):
        if (name := respell(text, index_by_label, numbers=output.task == "regression")) in index_by_label:
            return AttributionTarget(output, index_by_label[name], negated=negated)
    kind = {"ordinal": "grade to lie above", "regression": "number"}.get(output.task, "class")
    raise ConfigError(
        f"--class {wanted}: output {output.name!r} has no such {kind}.{did_you_mean(wanted, index_by_label)} "
        f"It has: {', '.join(labels)}."
    )


def choose_predicted_target(output: OutputSpec, predicted: Tensor) -> AttributionTarget:
    """Return the target that matches a video's prediction [K].

    It is the likeliest class or label, the regressed number, or for grade k "above k - 1". For the lowest grade, it is
    "not above" that grade.
    """
    if output.task == "regression":
        return AttributionTarget(output, index=0)
    if output.task != "ordinal":
        return AttributionTarget(output, index=int(predicted.argmax()))
    grade = int((predicted > 0.5).sum())
    return AttributionTarget(output, max(0, grade - 1), negated=grade == 0)


class TargetScorer(nn.Module):
    """Wraps a model, in evaluation mode, so that it returns only the scalar to be explained.

    Args:
        model: made by medvid; its parameters must not require gradients, which would be computed in vain.

    Attributes:
        target: the value to return. Set it before each video.
    """

    target: AttributionTarget

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.eval()

    def forward(self, batch: Batch) -> Tensor:
        """Return the target's log odds, or its regressed number, [B,1]."""
        return self.target.score(self.model(batch)[self.target.output.name].float())[:, None]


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
        recorded: list[Tensor] = []

        def record(_layer: nn.Module, _inputs: object, features: object) -> None:
            if not isinstance(features, Tensor) or features.dim() not in (4, 5):
                description = list(features.shape) if isinstance(features, Tensor) else f"a {type(features).__name__}"
                raise self._make_layer_error(
                    name, f"gives {description}, which are not maps [B,C,T,H,W] or [B*T,C,H,W]"
                )
            recorded.append(features)

        def score(_video: Tensor) -> Tensor:
            value: Tensor = self.scorer(batch)
            if not recorded or not _depends_on(value, recorded[-1]):
                raise self._make_layer_error(name, "does not contribute to the prediction")
            return value

        with layer.register_forward_hook(record):
            # Captum needs an input, but ``score`` ignores it and runs the model on the whole batch.
            maps: Tensor = attr.LayerGradCam(score, layer).attribute(batch["video"], relu_attributions=True).detach()
        return maps[0, 0] if maps.dim() == 5 else maps[:, 0]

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
    if len(maps) == size[0] - 1:  # one map for each pair of neighbouring frames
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
        if points := [name for name, stream in streams.items() if stream.dim() == 4]:
            raise ConfigError(
                f"{self.info.name} reads points ({', '.join(points)}), for which integrated gradients give no map. Use "
                "--method grad-cam."
            )

        def score(*tensors: Tensor) -> Tensor:
            return cast(Tensor, self.scorer({**batch, **dict(zip(streams, tensors, strict=True))}))[:, 0]

        inputs = tuple(streams.values())
        with torch.no_grad():
            expected_sum = float(score(*inputs) - score(*map(torch.zeros_like, inputs)))
        for steps in INTEGRATION_STEPS:
            attributions = attr.IntegratedGradients(score).attribute(inputs, n_steps=steps, internal_batch_size=1)
            maps = {
                name: attribution.detach()[0].sum(1).float().cpu()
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
