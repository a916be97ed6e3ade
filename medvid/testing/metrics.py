"""A plugin's metric as the conformance tests use it, with synthetic cases that are predicted well or badly.

Segmentation metrics score tensors frame by frame, and all other metrics score a `ScoredCase`. `MetricUnderTest` gives
both one interface. Scores are named values, such as ``{"dice": 0.9, "dice/liver": 0.8}``; the *main value* is the one
that is named like the metric.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import Tensor

from medvid.components import build_metric
from medvid.testing.predictions import (
    make_perfect_cases,
    make_random_cases,
    make_wrong_cases,
)
from medvid.testing.scenes import DiscScene
from medvid_core.errors import ConfigError
from medvid_core.metrics.base import CaseMetric
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.specs import MetricSpec, OutputSpec
from medvid_core.tasks.scored_case import ScoredCase

FRAMES = 4
SIZE = (32, 40)


@dataclass(frozen=True)
class MetricUnderTest:
    """A metric for one output, with test cases for it. Each subclass defines what a case is."""

    spec: MetricSpec
    output: OutputSpec

    @cached_property
    def metric(self) -> Any:
        """The metric itself."""
        return self.build_for((self.output,))

    def build_for(self, outputs: tuple[OutputSpec, ...]) -> Any:
        """Build the metric for these outputs. The test is skipped if it rejects them."""
        try:
            return build_metric(self.spec, outputs)
        except ConfigError as error:
            pytest.skip(f"refuses this output: {error}")

    def score_case(self, case: Any) -> dict[str, float]:
        """Score one case."""
        raise NotImplementedError

    def score_cases(self, cases: Sequence[Any]) -> dict[str, float]:
        """Score all cases together."""
        raise NotImplementedError

    def make_perfect_cases(self) -> list[Any]:
        """Return perfectly predicted cases."""
        raise NotImplementedError

    def make_wrong_cases(self) -> list[Any]:
        """Return the same cases, wrong everywhere."""
        raise NotImplementedError

    def make_random_cases(self, seed: int) -> list[Any]:
        """Return the same cases, predicted at random."""
        raise NotImplementedError

    def make_blank_cases(self) -> list[Any]:
        """Return the same cases, with nothing predicted."""
        raise NotImplementedError

    def make_varied_cases(self) -> list[Any]:
        """Return cases, some predicted better than others."""
        raise NotImplementedError

    def compute_main_value(self, cases: Sequence[Any]) -> float:
        """Return the metric's main value over these cases."""
        return self.score_cases(cases)[self.metric.name]

    def is_better(self, left: float, right: float) -> bool:
        """Whether one value is better than another."""
        return left > right if self.spec.higher_is_better else left < right


class MaskCase(NamedTuple):
    """A case for a segmentation metric: predicted probabilities [T,K,H,W], and the true mask [T,H,W]."""

    probabilities: Tensor
    mask: Tensor


@dataclass(frozen=True)
class MaskMetricUnderTest(MetricUnderTest):
    """A segmentation metric. The ground truth is a moving disc, or all background with ``has_empty_masks``."""

    has_empty_masks: bool = False

    def render_mask(self, case_index: int = 0) -> Tensor:
        """Render the ground truth of a case, long [T,H,W]."""
        if self.has_empty_masks:
            return torch.zeros(FRAMES, *SIZE, dtype=torch.long)
        scene = DiscScene(case_index, SIZE, max(2, len(self.output.classes)))
        return torch.from_numpy(np.stack([scene.draw(frame)[1] for frame in range(FRAMES)])).long()

    def to_one_hot(self, mask: Tensor) -> Tensor:
        """Return probabilities [T,K,H,W] that give this mask with certainty."""
        classes = len(self.output.classes)
        class_ids = torch.tensor([1]) if classes == 1 else torch.arange(classes)
        return (mask.unsqueeze(1) == class_ids.view(-1, 1, 1)).float()

    def shift_classes(self, mask: Tensor) -> Tensor:
        """Return another class for every pixel."""
        return (mask + 1) % max(2, len(self.output.classes))

    def score_case(self, case: MaskCase) -> dict[str, float]:
        """Score one case."""
        probabilities, mask = case
        frames = ScoredFrames(probabilities, mask, torch.ones(len(mask), dtype=torch.bool))
        columns = self.metric.per_frame(frames)
        row = self.metric.per_case({name: column.double().numpy() for name, column in columns.items()})
        return {name: value for name, value in row.items() if not isinstance(value, np.ndarray)}

    def score_cases(self, cases: Sequence[MaskCase]) -> dict[str, float]:
        """Score all cases together."""
        summary: dict[str, float] = self.metric.summarise([self.score_case(case) for case in cases])
        return summary

    def make_perfect_cases(self) -> list[MaskCase]:
        """Return a perfectly predicted case."""
        return [MaskCase(self.to_one_hot(self.render_mask()), self.render_mask())]

    def make_wrong_cases(self) -> list[MaskCase]:
        """Return the same case, wrong everywhere."""
        return [MaskCase(self.to_one_hot(self.shift_classes(self.render_mask())), self.render_mask())]

    def make_random_cases(self, seed: int) -> list[MaskCase]:
        """Return the same case, predicted at random."""
        mask = self.render_mask()
        scores = torch.rand(self.to_one_hot(mask).shape, generator=torch.Generator().manual_seed(seed))
        return [MaskCase(scores / scores.sum(1, keepdim=True).clamp(min=1), mask)]

    def make_blank_cases(self) -> list[MaskCase]:
        """Return the same case, with nothing marked."""
        mask = self.render_mask()
        return [MaskCase(self.to_one_hot(torch.zeros_like(mask)), mask)]

    def make_varied_cases(self) -> list[MaskCase]:
        """Return three cases, some predicted better than others."""
        scene_pairs = ((0, 0), (2, 1), (0, 2))  # exact, slightly shifted, shifted further
        return [
            MaskCase(self.to_one_hot(self.render_mask(predicted_scene)), self.render_mask(true_scene))
            for predicted_scene, true_scene in scene_pairs
        ]


@dataclass(frozen=True)
class CaseMetricUnderTest(MetricUnderTest):
    """A metric for anything but masks; a case is a `ScoredCase`."""

    def build_for(self, outputs: tuple[OutputSpec, ...]) -> CaseMetric:
        """Build the metric, which must be one of cases."""
        metric = super().build_for(outputs)
        kind = type(metric).__name__
        assert isinstance(metric, CaseMetric), (
            f"{self.spec.name} builds a {kind}, but the task {self.output.task} needs a CaseMetric"
        )
        return metric

    def score_case(self, case: ScoredCase) -> dict[str, float]:
        """Score one case."""
        row: dict[str, float] = self.metric.per_case(case)
        return row

    def score_cases(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Score all cases together."""
        summary: dict[str, float] = self.metric.summarise(cases)
        return summary

    def make_perfect_cases(self) -> list[ScoredCase]:
        """Return perfectly predicted cases."""
        return make_perfect_cases(self.output)

    def make_wrong_cases(self) -> list[ScoredCase]:
        """Return the same cases, wrong everywhere."""
        return make_wrong_cases(self.output)

    def make_random_cases(self, seed: int) -> list[ScoredCase]:
        """Return the same cases, predicted at random."""
        return make_random_cases(self.output, seed)

    def make_blank_cases(self) -> list[ScoredCase]:
        """Return the same cases, with every score at zero."""
        name = self.output.name
        return [replace(case, predicted={name: 0 * case.predicted[name]}) for case in self.make_perfect_cases()]

    def make_varied_cases(self) -> list[ScoredCase]:
        """Return cases, some predicted better than others."""
        return make_random_cases(self.output, 7)
