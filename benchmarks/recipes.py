"""The networks that plans choose for real data, each with a batch, its loss and its optimiser."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

from medvid.settings.composition import compose
from medvid.system.devices import choose_backends
from medvid.testing.samples import ModelUnderTest, total
from medvid.training.optimizer import build_optimizer, freeze
from medvid_core import plugins
from medvid_core.config.resolved import ResolvedConfig
from medvid_core.data.batches import to_device
from medvid_core.models.build import create_model
from medvid_core.specs import ModelSpec, OutputSpec, resolve

MASKS = OutputSpec(name="mask", task="segmentation", classes=("background", "cavity", "wall"))
CLASSES = OutputSpec(name="label", task="classification", classes=("first", "second", "third"))


@dataclass(frozen=True)
class Recipe:
    """A candidate of a model, named by the start of its summary, and the shape of its batch."""

    model: str
    summary: str
    output: OutputSpec
    clips: int
    frames: int
    size: tuple[int, int]

    def __str__(self) -> str:
        return f"{self.clips}×{self.frames}×{self.size[0]}×{self.size[1]}"

    def shrunk(self) -> Recipe:
        """Return the recipe with a batch that only shows whether everything runs."""
        return replace(self, clips=2, frames=2, size=(56, 56) if "DINO" in self.summary else (64, 64))

    def composed(self) -> ResolvedConfig:
        """Return the configuration. Prompts are left out: they would make some steps longer than others."""
        spec = plugins.registry().get(ModelSpec, self.model)
        candidate = next(each for each in spec.candidates if each.summary.startswith(self.summary))
        settings = {**next((each.settings for each in spec.card.weights if each.name == candidate.weights), {})}
        settings |= {**candidate.settings, "clip.size": self.size}
        if self.model == "vivim":  # on clips, the plan gives it these layers
            settings["model.mamba_depths"] = (0, 0, 1, 1) if "model.coarsest" in settings else (1, 1, 1, 1)
        # The rivals of CNN-Mamba have no network for motion.
        for key, value in (("model.prompt_rate", 0), ("model.encoder_size", self.size[0]), ("model.motion_size", 0)):
            if key in settings:
                settings[key] = value
        words = [f"{key}={json.dumps(value)}" for key, value in settings.items() if key != "optimizer.lr_scale"]
        return compose(plugins.registry(), self.model, None, ["preset=full", *words])

    def network(self) -> nn.Module:
        """Return the network with seeded random weights."""
        composed = self.composed()
        torch.manual_seed(0)
        network = create_model(self.model, outputs=(self.output,), **asdict(composed.config.model.config))
        freeze(network, composed.model, composed.config.train.trainable)
        for parameter in network.parameters():
            if parameter.ndim > 1 and not parameter.any():  # it would hide all that comes before it
                nn.init.normal_(parameter, std=0.02)
        return network


RECIPES = {
    "Vivim, ResNet-18": Recipe(
        "vivim", "Mamba layers on ResNet-18 pretrained on ImageNet, without", MASKS, 2, 2, (144, 176)
    ),
    "MediViSTA-SAM, frozen": Recipe("medivista-sam", "SAM ViT-B, its encoder frozen, with", MASKS, 2, 2, (224, 224)),
    "MediViSTA-SAM, adapters": Recipe("medivista-sam", "SAM ViT-B with adapters", MASKS, 1, 2, (224, 224)),
    "two-stream, ResNet-18": Recipe("two-stream", "ImageNet's ResNet-18", CLASSES, 2, 8, (96, 96)),
    "two-stream, slow ResNet-50": Recipe("two-stream", "ImageNet's ResNet-50", CLASSES, 2, 3, (160, 160)),
    "CNN-Mamba, ResNet-18": Recipe("cnn-mamba", "ResNet-18, fine-tuned", CLASSES, 2, 16, (112, 112)),
    "CNN-Mamba, DINOv2-S": Recipe("cnn-mamba", "DINOv2-S, frozen, and a network", CLASSES, 1, 8, (224, 224)),
}


class _Counter(TorchDispatchMode):
    """Adds up operations. PyTorch's own counter misses attention on a CPU, and overcounts grouped convolutions."""

    total = 0

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        found, operator = function(*args, **(kwargs or {})), function.overloadpacket
        name = operator.__name__
        if name == "convolution_backward":
            gradient, given, weight, transposed, wanted = *args[:3], args[7], args[10]
            self.total += (
                2 * (given if transposed else gradient).numel() * math.prod(weight.shape[1:]) * sum(wanted[:2])
            )
        elif name.startswith("_scaled_dot_product"):
            backward = name.endswith("backward")
            q, k, v = args[backward : backward + 3]
            self.total += (4 if backward else 2) * math.prod(q.shape[:-1]) * k.shape[-2] * (q.shape[-1] + v.shape[-1])
        elif operator in flop_registry:
            self.total += flop_registry[operator](*args, **(kwargs or {}), out_val=found)
        elif function.namespace == "medvid":
            print(f"{name} has no formula for its operations, which are left out.", file=sys.stderr)
        return found


def operations(run: Callable[[], object]) -> int:
    """Return the floating-point operations of a call: products, convolutions, attention and our own kernels."""
    with _Counter() as counter:
        run()
    return counter.total


class Workload:
    """A network that trains on one batch of a recipe, with the recipe's loss and optimiser.

    Args:
        recipe: what is trained.
        network: the recipe's, or another with the same outputs. If its encoder is frozen, `step` reads the features
            that training takes from the cache; `forward` always starts from the frames.
        device: where it runs.
        precision: ``float32`` or ``bf16``.
    """

    def __init__(self, recipe: Recipe, network: nn.Module, device: torch.device, precision: str = "float32") -> None:
        registry, composed = plugins.registry(), recipe.composed()
        subject = ModelUnderTest(registry, registry.find("model", recipe.model), recipe.output)
        self.batch = to_device(subject.batch(recipe.clips, recipe.frames, recipe.size), device)
        self.network, self.device, self.precision = network.to(device), device, precision
        choose_backends(network, device, "bf16" if precision == "bf16" else "no")
        self.loss = resolve(composed.loss.build)(composed.config.loss.config, (recipe.output,))
        self.optimizer = build_optimizer(composed.config.optimizer, network)
        self.training_batch: Any = self.batch
        if getattr(composed.config.model.config, "frozen", False):
            embed = network.embed if hasattr(network, "embed") else network.frames._cacheable
            with torch.no_grad():
                self.training_batch = {**self.batch, "features": embed(self.batch["video"]).contiguous()}

    def _outputs(self, batch: Mapping[str, Any], training: bool) -> dict[str, Tensor]:
        if self.network.training != training:
            self.network.train(training)
        with torch.autocast(self.device.type, torch.bfloat16, enabled=self.precision == "bf16"):
            return convert_to_fp32(self.network(batch))

    @torch.no_grad()
    def forward(self) -> Tensor:
        """Return all outputs as one vector."""
        return torch.cat([output.flatten() for output in self._outputs(self.batch, training=False).values()])

    def step(self) -> None:
        """Train on the batch."""
        total(self.loss, self._outputs(self.training_batch, training=True), self.batch).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def step_operations(self) -> int:
        """Do a step and return its operations, without those that checkpointing repeats."""
        config: Any = getattr(self.network, "config", None)
        if not getattr(config, "checkpointing", False):
            return operations(self.step)
        config.checkpointing = False
        try:
            return operations(self.step)
        finally:
            config.checkpointing = True
