"""What a network can do beyond ``forward``.

Only this module and `medvid_core.optional_methods`, which has the methods for training, look for the members that
`ModelSpec` lists.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from torch import nn

from medvid.own.changes import is_changed
from medvid.own.stepping import has_exact_steps
from medvid.prediction.ensemble import Ensemble, list_members
from medvid_core.errors import ConfigError
from medvid_core.inference.cutting import PlainWindows
from medvid_core.models.info import ModelInfo
from medvid_core.optional_methods import find_methods

LIVE, SINGLE_FRAMES = ":live", ":single-frames"
"""After the name of an output that a network revises: its values from the frames so far, and from each frame alone."""


@dataclass(frozen=True)
class _Stepping:
    """Whether a network can take a video step by step. Only a trial tells, so it is made when first asked for."""

    network: Any

    @cached_property
    def is_possible(self) -> bool:
        if not hasattr(self.network, "step"):
            return False
        try:
            if not has_exact_steps(self.network):
                return False
            self.network.initial_state(1)
        except ConfigError:  # it is configured to look ahead
            return False
        return True

    @cached_property
    def has_state(self) -> bool:
        return self.network.initial_state(1) is not None


@dataclass(frozen=True)
class Abilities:
    """What a model can do. Of an ensemble, the first network speaks for all.

    The record holds while the model keeps its layers. Its weights and its description may change.

    Attributes:
        model: a network, or an ensemble.
        network: that network, or the first of the ensemble.
        folds: those of each network of an ensemble; empty for a single network.
        temporal_stage: the layer that corrects the masks of single frames along a video; None if there is none.
        stepping: what `is_causal` and `has_state` rest on.
        is_tracker: whether it follows objects through a whole video with a memory of its own, see `Tracking`.
        revises_answers: whether it revises the answers of all frames once a recording has ended.
        scores_error: whether its anomaly score is an error that training minimises on normal videos.
        is_pretrained: whether it loads published weights by itself.
        other_info: a description that takes the place of the model's own.
    """

    model: nn.Module
    network: Any
    folds: tuple[Abilities, ...]
    temporal_stage: Any
    stepping: _Stepping
    is_tracker: bool
    revises_answers: bool
    scores_error: bool
    is_pretrained: bool
    other_info: ModelInfo | None = None

    @property
    def info(self) -> ModelInfo | None:
        """The model's present description; None for a baseline."""
        info = self.other_info or getattr(self.model, "medvid", None)
        return info if isinstance(info, ModelInfo) else None

    @property
    def members(self) -> list[Abilities]:
        """Those of each network of an ensemble, or else these."""
        return list(self.folds) or [self]

    @property
    def has_idle_stage(self) -> bool:
        """Whether a temporal stage has no effect, because it is not trained yet or was dropped."""
        return not all(stage.strength for stage in self._all_stages)

    @cached_property
    def _all_stages(self) -> tuple[Any, ...]:
        """The temporal stages at any depth, and of every fold."""
        stages = (getattr(layer, "temporal_stage", None) for layer in self.model.modules())
        return tuple(stage for stage in stages if hasattr(stage, "strength"))

    @cached_property
    def late_layers(self) -> tuple[str, ...]:
        """The names of the layers that learn in ``after_training``; an empty one stands for the whole network."""
        layers = self.network.named_modules()
        return tuple(name for name, layer in layers if find_methods(layer).after_training is not None)

    @cached_property
    def attribution_layers(self) -> dict[str, str]:
        """The name of the layer for Grad-CAM, by stream."""
        named = getattr(self.network, "attribution_layer", None) or {}
        return {"video": named} if isinstance(named, str) else dict(named)

    @cached_property
    def remembers_patients(self) -> bool:
        """Whether its weights hold features of single patients."""
        return any(getattr(layer, "remembers_patients", False) for layer in self.model.modules())

    @cached_property
    def has_frame_encoder(self) -> bool:
        """Whether all pixels pass through its module ``frames``, which remembers only the previous frame."""
        encoder = getattr(self.network, "frames", None)
        is_known = isinstance(encoder, nn.Module) and hasattr(encoder, "remember") and not is_changed(encoder)
        return is_known and not getattr(encoder, "probe_stride", 0)

    @cached_property
    def is_causal(self) -> bool:
        """Whether it can take a video step by step, without any later frame."""
        return bool(self.info and self.info.spec.streaming and self.stepping.is_possible)

    @property
    def has_state(self) -> bool:
        """Whether it remembers anything from step to step."""
        return self.is_causal and self.stepping.has_state

    def carry_to(self, copy: nn.Module) -> Abilities:
        """Return the record of a shallow copy of the model, which has the same layers and a description of its own."""
        networks = list_members(copy)
        folds = tuple(fold.carry_to(networks[number]) for number, fold in enumerate(self.folds))
        return replace(self, model=copy, network=networks[0], folds=folds)

    def collect_left_out_scores(self) -> dict[str, Any]:
        """Return, by output, the training videos that layers have scored without having learnt from their patients."""
        of_layers = (getattr(layer, "left_out_scores", {}) for layer in self.network.modules())
        return {name: cases for scores in of_layers for name, cases in scores.items()}

    def collect_onnx_translations(self) -> dict[Callable[..., Any], Callable[..., Any]]:
        """Return how the operators of its layers are written in ONNX. Only methods count, not submodules."""
        layers: Iterator[Any] = self.model.modules()
        tables = (
            layer.onnx_translations() for layer in layers if callable(getattr(type(layer), "onnx_translations", None))
        )
        return {operator: translation for table in tables for operator, translation in table.items()}

    def carries_state(self, windows: PlainWindows) -> bool:
        """Whether its state passes from window to window. It cannot if windows overlap, or some are left out."""
        overlaps = windows.clip.overlap and not self.revises_answers  # such a network has no seams between its windows
        return not overlaps and _shows_all_frames(windows) and self.has_state

    def uses_temporal_stage(self, windows: PlainWindows) -> bool:
        """Whether a temporal stage follows the whole video."""
        return self.temporal_stage is not None and _shows_all_frames(windows)


def find_abilities(model: nn.Module | Abilities) -> Abilities:
    """Look at a network, or at an ensemble. A record that was found earlier is returned as it is."""
    if isinstance(model, Abilities):
        return model
    networks = list_members(model)
    network = networks[0]
    stage = getattr(network, "temporal_stage", None)
    return Abilities(
        model=model,
        network=network,
        folds=tuple(map(find_abilities, networks)) if isinstance(model, Ensemble) else (),
        temporal_stage=stage if hasattr(stage, "follow_video") else None,
        stepping=_Stepping(network),
        is_tracker=hasattr(network, "track_video"),
        revises_answers=hasattr(network, "revise_answers") and has_exact_steps(network),
        scores_error=bool(getattr(network, "scores_error", False)),
        is_pretrained=bool(getattr(network, "pretrained", False)),
    )


def _shows_all_frames(windows: PlainWindows) -> bool:
    return windows.clip.blend == "mean" and not windows.only
