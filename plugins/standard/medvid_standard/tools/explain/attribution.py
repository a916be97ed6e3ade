"""Attribution: how much each place of a clip supports the model's prediction.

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
from medvid.prediction.abilities import find_abilities
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec

EXPLAINED_TASKS = ("classification", "multilabel", "ordinal", "regression")
"""Tasks with one answer for a clip."""

STEPS = (32, 128)
"""Points at which gradients are taken between baseline and clip; the second number if the first do not add up."""

CLOSED = 0.05
"""Attributions add up if their sum is off by no more than this fraction of what it should be."""

COARSE = 4
"""Maps with fewer rows or columns than this do not localise."""

NOT = "not "
"""In front of a class: asks for the evidence against it."""


@dataclass(frozen=True)
class Question:
    """The question put to a model: one value of one of its outputs.

    Attributes:
        output: the output.
        number: index of the value: a class, a label, "above grade k", or a number.
        negated: the evidence against it is asked for.
    """

    output: OutputSpec
    number: int
    negated: bool = False

    @property
    def words(self) -> str:
        """The question in words, as `ask` reads it."""
        label = self.output.classes[self.number]
        return (NOT if self.negated else "") + (f"above {label}" if self.output.task == "ordinal" else label)

    def score(self, raw: Tensor) -> Tensor:
        """Return the log odds, or the number, [B], of the model's output, [B,K]."""
        value = raw[:, self.number]
        if self.output.task == "classification":  # of a softmax
            others = [number for number in range(raw.shape[1]) if number != self.number]
            value = value - raw[:, others].logsumexp(1)
        return -value if self.negated else value

    def answer(self, predicted: Tensor) -> float:
        """Return the probability, or the number, in the prediction for a video, [K]."""
        value = float(predicted[self.number])
        return 1 - value if self.negated and self.output.task != "regression" else value


def explained_output(info: ModelInfo, name: str = "") -> OutputSpec:
    """Return the output to explain.

    Args:
        info: the model.
        name: name of the output; empty: the only one that can be explained.

    Raises:
        ConfigError: there is no output of that name, it cannot be explained, or there are several.
    """
    fitting = [output for output in info.outputs if output.task in EXPLAINED_TASKS]
    names, all_names = [output.name for output in fitting], [output.name for output in info.outputs]
    name = respell(name, all_names)
    if name and name not in all_names:
        raise ConfigError(
            f"--output {name}: the model has no such output.{did_you_mean(name, all_names)} "
            f"It has: {', '.join(all_names)}."
        )
    found = [output for output in fitting if name in ("", output.name)]
    if not found:
        refused = next(output for output in info.outputs if name in ("", output.name))
        raise ConfigError(
            f"Output {refused.name!r} ({refused.task}) cannot be explained: it has a value for every frame or "
            f"pixel. Only outputs for whole videos can be explained ({', '.join(EXPLAINED_TASKS)})"
            + (f", of this model {', '.join(names)}." if names else ", of which this model has none.")
        )
    if len(found) > 1:
        raise ConfigError(f"The model has several outputs: say which to explain with --output ({', '.join(names)}).")
    return found[0]


def ask(output: OutputSpec, wanted: str) -> Question:
    """Return the question asked by the user.

    Args:
        output: the output it is about.
        wanted: a class or label; for grades the one to exceed (``2`` or ``above 2``); a number. With ``not`` in front:
            the evidence against it.

    Raises:
        ConfigError: the output has no such class.
    """
    labels = output.classes[:-1] if output.task == "ordinal" else output.classes
    known = {label: number for number, label in enumerate(labels)}
    if output.task == "ordinal":
        known = {f"above {label}": number for label, number in known.items()} | known
    for text, negated in ((wanted, False), (wanted.removeprefix(NOT), True)):
        if (name := respell(text, known, numbers=output.task == "regression")) in known:
            return Question(output, known[name], negated=negated)
    kind = {"ordinal": "grade to lie above", "regression": "number"}.get(output.task, "class")
    raise ConfigError(
        f"--class {wanted}: output {output.name!r} has no such {kind}.{did_you_mean(wanted, known)} "
        f"It has: {', '.join(labels)}."
    )


def predicted_question(output: OutputSpec, predicted: Tensor) -> Question:
    """Ask about the prediction for a video, [K]: the class, the likeliest label, the grade's lower end, the number.

    For the lowest grade, which has no lower end, ask "not above" it.
    """
    if output.task != "ordinal":
        return Question(output, 0 if output.task == "regression" else int(predicted.argmax()))
    grade = int((predicted > 0.5).sum())
    return Question(output, max(0, grade - 1), negated=grade == 0)


class Asked(nn.Module):
    """A model with one value, in evaluation mode.

    Args:
        model: made by medvid; its parameters must not require gradients, which would be computed in vain.

    Attributes:
        question: what is asked.
    """

    question: Question

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.eval()

    def forward(self, batch: Batch) -> Tensor:
        """Return the log odds, or the number, asked for, [B,1]."""
        return self.question.score(self.model(batch)[self.question.output.name].float())[:, None]


@dataclass(frozen=True)
class Attribution:
    """The attribution of one clip.

    Attributes:
        maps: by stream, how much every pixel supports the answer, float [T,H,W], on the CPU.
        attributed: sum of all maps; None if it has no meaning.
        difference: what the sum should be: the value of the clip minus that of the baseline.
        sizes: by stream, frames, height and width of the original maps; empty: those of the clip.
    """

    maps: Mapping[str, Tensor]
    attributed: float | None = None
    difference: float | None = None
    sizes: Mapping[str, tuple[int, int, int]] = field(default_factory=dict)


def read_streams(batch: Mapping[str, Any], info: ModelInfo) -> dict[str, Tensor]:
    """Return the image streams [B,T,C,H,W] and points [B,T,K,2] that a model reads, each detached from any graph."""
    found = {name: batch[name] for name in info.clip.streams if isinstance(batch.get(name), Tensor)}
    return {name: value.detach() for name, value in found.items() if value.is_floating_point() and value.dim() >= 4}


@contextmanager
def differentiable(model: nn.Module) -> Iterator[None]:
    """Let gradients flow through a model in evaluation mode: cuDNN's recurrent layers need training mode for that."""
    recurrent = any(isinstance(module, nn.RNNBase) for module in model.modules())
    with torch.enable_grad(), torch.backends.cudnn.flags(enabled=torch.backends.cudnn.enabled and not recurrent):
        yield


class GradCam:
    """Grad-CAM (Selvaraju et al., ICCV 2017, equations 1 and 2), by Captum, for one layer per stream.

    The features of the layer, weighted by the mean of their gradients, summed over channels; negative sums are 0. A
    layer may give maps over space and time, [1,C,T',h,w], weighted as one, or of each frame, [T',C,h,w], each with
    weights of its own. They are interpolated linearly to the frames and pixels of the clip; if they describe pairs of
    neighbouring frames (T' = T - 1), a map belongs to the first frame of its pair, and the last map is repeated.

    Args:
        asked: the model.
        info: its description.

    Raises:
        ConfigError: the network names no layer in ``attribution_layer``, or one that it does not have.
    """

    title = "Grad-CAM"
    signed = False

    def __init__(self, asked: Asked, info: ModelInfo) -> None:
        self.asked = asked
        self.info = info
        self.layers = find_abilities(asked.model).attribution_layers
        if not self.layers:
            raise ConfigError(
                f"{info.name} names no layer for Grad-CAM (the attribute attribution_layer of its network). "
                "Use --method integrated-gradients."
            )
        modules = dict(asked.model.named_modules())
        for layer in self.layers.values():
            if layer not in modules:
                raise self._useless(layer, "is not in the network")

    def settings(self) -> dict[str, Any]:
        """Return the layer of each stream."""
        return {"layers": self.layers}

    def attribute(self, batch: Batch) -> Attribution:
        """Attribute the value of one clip.

        Raises:
            ConfigError: a layer does not contribute to the value, or gives no maps.
        """
        streams = read_streams(batch, self.info)
        followed: Any = {**batch, **{name: value.clone().requires_grad_() for name, value in streams.items()}}
        frames, (height, width) = batch["frame_real"].shape[1], batch["video"].shape[-2:]
        found, sizes = {}, {}
        for stream, layer in self.layers.items():
            maps = self._compute_maps(followed, layer)
            sizes[stream] = (maps.shape[0], maps.shape[1], maps.shape[2])
            found[stream] = at_frames(maps, (frames, height, width)).cpu()
        return Attribution(found, sizes=sizes)

    def _compute_maps(self, batch: Batch, name: str) -> Tensor:
        """Return the maps of a layer for one clip, [T',h,w], at the layer's own size."""
        layer = self.asked.model.get_submodule(name)
        recorded: list[Tensor] = []

        def record(_layer: nn.Module, _inputs: object, features: object) -> None:
            if not isinstance(features, Tensor) or features.dim() not in (4, 5):
                given = list(features.shape) if isinstance(features, Tensor) else f"a {type(features).__name__}"
                raise self._useless(name, f"gives {given}, which are not maps [B,C,T,H,W] or [B*T,C,H,W]")
            recorded.append(features)

        def score(_video: Tensor) -> Tensor:
            value: Tensor = self.asked(batch)
            if not recorded or not _depends_on(value, recorded[-1]):
                raise self._useless(name, "does not contribute to the answer")
            return value

        with layer.register_forward_hook(record):
            maps: Tensor = attr.LayerGradCam(score, layer).attribute(batch["video"], relu_attributions=True).detach()
        return maps[0, 0] if maps.dim() == 5 else maps[:, 0]

    def _useless(self, layer: str, why: str) -> ConfigError:
        return ConfigError(
            f"{self.info.name}: Grad-CAM cannot use the layer {layer!r}: it {why}. Use --method integrated-gradients."
        )


def _depends_on(value: Tensor, features: Tensor) -> bool:
    if not (value.requires_grad and features.requires_grad):
        return False
    (gradient,) = torch.autograd.grad(value.sum(), [features], retain_graph=True, allow_unused=True)
    return gradient is not None


def at_frames(maps: Tensor, size: tuple[int, int, int]) -> Tensor:
    """Interpolate maps [T',h,w] linearly to the frames, height and width of a clip, [T,H,W]."""
    if len(maps) == size[0] - 1:  # between neighbours
        maps = torch.cat([maps, maps[-1:]])
    return F.interpolate(maps[None, None], size=size, mode="trilinear", align_corners=False)[0, 0]


class IntegratedGradients:
    """Integrated gradients (Sundararajan et al., ICML 2017, equation 1), by Captum, for all streams together.

    The baseline is 0 in the network's input: the mean colour of its normalisation, no motion, an empty mask. Gradients
    are taken at `STEPS` points (Gauss–Legendre) from there to the clip; the sum over channels keeps its sign. All maps
    together add up to the value of the clip minus that of the baseline, except for the error of the integral, which
    decides how many points are used.

    Args:
        asked: the model.
        info: its description.
    """

    title = "Integrated gradients"
    signed = True

    def __init__(self, asked: Asked, info: ModelInfo) -> None:
        self.asked = asked
        self.info = info

    def settings(self) -> dict[str, Any]:
        """Return the steps and the baseline."""
        return {"steps": list(STEPS), "baseline": "0 after normalisation: mean colour, no motion, empty masks"}

    def attribute(self, batch: Batch) -> Attribution:
        """Attribute the value of one clip."""
        streams = read_streams(batch, self.info)
        if points := [name for name, stream in streams.items() if stream.dim() == 4]:
            raise ConfigError(
                f"{self.info.name} reads points ({', '.join(points)}), for which integrated gradients give no map. Use "
                "--method grad-cam."
            )

        def value(*tensors: Tensor) -> Tensor:
            return cast(Tensor, self.asked({**batch, **dict(zip(streams, tensors, strict=True))}))[:, 0]

        inputs = tuple(streams.values())
        with torch.no_grad():
            difference = float(value(*inputs) - value(*map(torch.zeros_like, inputs)))
        for steps in STEPS:
            found = attr.IntegratedGradients(value).attribute(inputs, n_steps=steps, internal_batch_size=1)
            maps = {name: each.detach()[0].sum(1).float().cpu() for name, each in zip(streams, found, strict=True)}
            total = sum(float(each.double().sum()) for each in maps.values())
            if abs(total - difference) <= CLOSED * abs(difference):
                break
        return Attribution(maps, total, difference)


type Method = GradCam | IntegratedGradients
"""A way to attribute. It has a ``title``, and is ``signed`` if its maps also show evidence against the answer."""

METHODS: dict[str, Callable[[Asked, ModelInfo], Method]] = {
    "grad-cam": GradCam,
    "integrated-gradients": IntegratedGradients,
}
