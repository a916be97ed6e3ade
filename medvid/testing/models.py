"""A plugin's model as the conformance tests use it: its tiny network, its loss, and synthetic batches that suit it."""

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import nn

from medvid.cohort.steps import plan_steps
from medvid.settings.composition import resolve_config
from medvid.settings.resolved import ResolvedConfig
from medvid.testing.samples import SYNTHETIC_STREAMS, list_tabular_streams, make_sample
from medvid_core.config.model import resolve_clip_spec
from medvid_core.data.batches import collate
from medvid_core.data.cases import Batch
from medvid_core.losses.base import Loss
from medvid_core.models.build import create_model
from medvid_core.plugins import Registry, RegistryEntry
from medvid_core.specs import ModelSpec, OutputSpec, resolve

TINY_OVERRIDES = ("preset=tiny",)


@dataclass(frozen=True)
class ModelUnderTest:
    """A model on its tiny preset, for one output. ``provided`` is the model's entry in the ``registry``."""

    registry: Registry
    provided: RegistryEntry
    output: OutputSpec

    @property
    def spec(self) -> ModelSpec:
        """The spec that its plugin declares."""
        assert isinstance(self.provided.spec, ModelSpec)
        return self.provided.spec

    @cached_property
    def resolved(self) -> ResolvedConfig:
        """The configuration of a run on the tiny preset."""
        return resolve_config(self.registry, self.provided.full_name, overrides=TINY_OVERRIDES)

    @property
    def frames(self) -> int:
        """Clip length of the tiny preset."""
        return self.resolved.config.clip.frames

    @property
    def size(self) -> tuple[int, int]:
        """Height and width of the tiny preset."""
        return self.resolved.config.clip.size

    def build(self, seed: int = 0) -> nn.Module:
        """Build the network from a seed, in evaluation mode."""
        torch.manual_seed(seed)
        return create_model(self.provided.full_name, outputs=(self.output,), preset="tiny").eval()

    def batch(
        self,
        clips: int = 2,
        frames: int | None = None,
        size: tuple[int, int] | None = None,
        num_real_frames: int | None = None,
    ) -> Batch:
        """Make a batch of different clips, by default of the preset's length and size, and without padding."""
        spec = resolve_clip_spec(self.spec, self.resolved.config.model.config)
        available_streams = (*SYNTHETIC_STREAMS, *list_tabular_streams(self.registry, spec.streams))
        steps = plan_steps(self.registry, spec.streams, available_streams)  # the preprocessors that derive the others
        frames = frames or self.frames
        size = size or self.size
        return collate(
            [make_sample(index, self.output, frames, size, spec, steps, num_real_frames) for index in range(clips)]
        )

    def loss(self) -> Loss:
        """Build the loss that the model is trained with by default."""
        loss: Loss = resolve(self.resolved.loss.build)(self.resolved.config.loss.config, (self.output,))
        return loss
