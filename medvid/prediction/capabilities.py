"""Detect the optional capabilities of a network beyond ``forward``, such as streaming or tracking.

`ModelSpec` lists the optional methods and attributes of a network. Only this module (for inference) and
`medvid_core.optional_methods` (for training) look them up.

Callers use `detect_capabilities` once, and then read the `Capabilities` instead of probing the network. The main ones
decide how the network is run over a video:

- none: on independent windows, whose outputs are blended;
- `Capabilities.carries_state`: on consecutive windows, with a recurrent state from each to the next;
- `Capabilities.uses_temporal_stage`: on single frames, whose masks a further layer then refines along the video;
- `Capabilities.is_tracker`: the network goes through the whole video itself, with its own memory.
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
from medvid_core.inference.sliding_windows import SlidingWindows
from medvid_core.models.info import ModelInfo
from medvid_core.optional_methods import find_optional_methods

LIVE_SUFFIX = ":live"
"""Suffix for an output that the network revises afterwards: its causal values, from the frames so far."""

SINGLE_FRAMES_SUFFIX = ":single-frames"
"""Suffix for an output that the network revises afterwards: its values from each frame alone."""


@dataclass(frozen=True)
class _StreamingProbe:
    """Tests whether a network can process a video frame by frame. The test runs the network, so it is done lazily."""

    network: Any

    @cached_property
    def is_possible(self) -> bool:
        """Whether the network has a ``step`` method that reproduces its output for a whole clip."""
        if not hasattr(self.network, "step"):
            return False
        try:
            if not has_exact_steps(self.network):
                return False
            self.network.initial_state(1)
        except ConfigError:  # with its current settings, the network needs later frames
            return False
        return True

    @cached_property
    def has_state(self) -> bool:
        return self.network.initial_state(1) is not None


@dataclass(frozen=True)
class Capabilities:
    """The optional capabilities of a model. An ensemble has those of its first network.

    The record stays valid while the model keeps its layers. Its weights and its `ModelInfo` may change.

    Attributes:
        model: a network, or an ensemble.
        network: that network, or the first of the ensemble.
        folds: the capabilities of each network of an ensemble; empty for a single network.
        temporal_stage: the temporal refinement layer, which corrects per-frame masks along a video; None if absent.
        streaming_probe: the lazy test behind `is_causal` and `has_state`.
        is_tracker: whether it tracks objects through a video with an internal memory, see `TrackerNetwork`.
        revises_predictions: whether it revises the predictions of all frames once a recording has ended.
        scores_error: whether its anomaly score is an error that training minimises on normal videos.
        is_pretrained: whether it loads published weights by itself.
        info_override: if set, `info` returns it instead of the model's `ModelInfo`.
    """

    model: nn.Module
    network: Any
    folds: tuple[Capabilities, ...]
    temporal_stage: Any
    streaming_probe: _StreamingProbe
    is_tracker: bool
    revises_predictions: bool
    scores_error: bool
    is_pretrained: bool
    info_override: ModelInfo | None = None

    @property
    def info(self) -> ModelInfo | None:
        """The model's current `ModelInfo`; None for a baseline."""
        info = self.info_override or getattr(self.model, "medvid", None)
        return info if isinstance(info, ModelInfo) else None

    @property
    def members(self) -> list[Capabilities]:
        """The capabilities of each network of an ensemble; ``[self]`` for a single network."""
        return list(self.folds) or [self]

    @property
    def has_inactive_temporal_stage(self) -> bool:
        """Whether a temporal stage has no effect, because it is not trained yet or was dropped."""
        return not all(stage.strength for stage in self._all_temporal_stages)

    @cached_property
    def _all_temporal_stages(self) -> tuple[Any, ...]:
        """The temporal stages at any depth, and of every fold."""
        stages = (getattr(layer, "temporal_stage", None) for layer in self.model.modules())
        return tuple(stage for stage in stages if hasattr(stage, "strength"))

    @cached_property
    def post_training_layers(self) -> tuple[str, ...]:
        """The names of the layers that are fitted in ``after_training``; an empty name means the whole network."""
        layers = self.network.named_modules()
        return tuple(name for name, layer in layers if find_optional_methods(layer).after_training is not None)

    @cached_property
    def attribution_layers(self) -> dict[str, str]:
        """The name of the layer for Grad-CAM, by stream."""
        layer_names = getattr(self.network, "attribution_layer", None) or {}
        return {"video": layer_names} if isinstance(layer_names, str) else dict(layer_names)

    @cached_property
    def remembers_patients(self) -> bool:
        """Whether its weights contain features of individual patients, as a memory bank does."""
        return any(getattr(layer, "remembers_patients", False) for layer in self.model.modules())

    @cached_property
    def has_frame_encoder(self) -> bool:
        """Whether all pixels pass through its submodule ``frames``, whose only state is the previous frame."""
        encoder = getattr(self.network, "frames", None)
        is_unmodified_encoder = (
            isinstance(encoder, nn.Module) and hasattr(encoder, "remember") and not is_changed(encoder)
        )
        return is_unmodified_encoder and not getattr(encoder, "probe_stride", 0)

    @cached_property
    def is_causal(self) -> bool:
        """Whether it can process a video frame by frame, without looking at later frames."""
        return bool(self.info and self.info.spec.streaming and self.streaming_probe.is_possible)

    @property
    def has_state(self) -> bool:
        """Whether it carries a recurrent state from one frame to the next."""
        return self.is_causal and self.streaming_probe.has_state

    def rebind_to(self, model_copy: nn.Module) -> Capabilities:
        """Return these capabilities for a shallow copy of the model, which has the same layers but its own info."""
        networks = list_members(model_copy)
        folds = tuple(fold.rebind_to(networks[index]) for index, fold in enumerate(self.folds))
        return replace(self, model=model_copy, network=networks[0], folds=folds)

    def collect_held_out_scores(self) -> dict[str, Any]:
        """Return, by output, the scores that layers gave to training videos while their patients were held out."""
        scores_by_layer = (getattr(layer, "left_out_scores", {}) for layer in self.network.modules())
        return {name: cases for scores in scores_by_layer for name, cases in scores.items()}

    def collect_onnx_translations(self) -> dict[Callable[..., Any], Callable[..., Any]]:
        """Return the ONNX translations of its layers' operators. Only methods count, not submodules of that name."""
        layers: Iterator[Any] = self.model.modules()
        tables = (
            layer.onnx_translations() for layer in layers if callable(getattr(type(layer), "onnx_translations", None))
        )
        return {operator: translation for table in tables for operator, translation in table.items()}

    def carries_state(self, windows: SlidingWindows) -> bool:
        """Return whether its state passes from window to window. It cannot if windows overlap or are skipped."""
        # The overlap is ignored for a network that revises its predictions, as it has no seams between its windows.
        overlaps = windows.clip.overlap and not self.revises_predictions
        return not overlaps and _predicts_every_frame(windows) and self.has_state

    def uses_temporal_stage(self, windows: SlidingWindows) -> bool:
        """Return whether a temporal stage refines the masks along the whole video."""
        return self.temporal_stage is not None and _predicts_every_frame(windows)


def detect_capabilities(model: nn.Module | Capabilities) -> Capabilities:
    """Inspect a network or an ensemble. Capabilities that were already detected are returned unchanged."""
    if isinstance(model, Capabilities):
        return model
    networks = list_members(model)
    network = networks[0]
    stage = getattr(network, "temporal_stage", None)
    return Capabilities(
        model=model,
        network=network,
        folds=tuple(map(detect_capabilities, networks)) if isinstance(model, Ensemble) else (),
        temporal_stage=stage if hasattr(stage, "follow_video") else None,
        streaming_probe=_StreamingProbe(network),
        is_tracker=hasattr(network, "track_video"),
        revises_predictions=hasattr(network, "revise_answers") and has_exact_steps(network),
        scores_error=bool(getattr(network, "scores_error", False)),
        is_pretrained=bool(getattr(network, "pretrained", False)),
    )


def _predicts_every_frame(windows: SlidingWindows) -> bool:
    """Return whether all windows are computed, and all their frames count (unlike with ``clip.blend=centre``)."""
    return windows.clip.blend == "mean" and not windows.only_starts
