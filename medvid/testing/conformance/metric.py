"""Conformance tests of a metric, on the synthetic masks and cases of `medvid.testing`.

A metric returns named values, its *columns*, such as ``dice`` and ``dice/liver``: a *row* of them for each case, and a
*summary* over all cases. The name of a test's argument selects the metrics that it runs for: ``of_masks`` those of
segmentation, ``of_cases`` all others, and ``under_test`` both.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from medvid.components import build_metric
from medvid.testing.predictions import (
    make_perfect_cases,
    make_random_cases,
    make_unannotated_cases,
    make_wrong_cases,
    with_target_statistics,
)
from medvid.testing.samples import DiscScene
from medvid.testing.subject import get_plugin_under_test, make_test_outputs
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import ConfigError
from medvid_core.metrics.base import CaseMetric, Floats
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


@dataclass(frozen=True)
class MaskMetricUnderTest(MetricUnderTest):
    """A metric for masks; a case is its probabilities [T,K,H,W] and its mask [T,H,W]."""

    has_empty_masks: bool = False

    def mask(self, case_index: int = 0) -> Tensor:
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

    def score_case(self, case: tuple[Tensor, Tensor]) -> dict[str, float]:
        """Score one case."""
        probabilities, mask = case
        frames = ScoredFrames(probabilities, mask, torch.ones(len(mask), dtype=torch.bool))
        columns = self.metric.per_frame(frames)
        row = self.metric.per_case({name: column.double().numpy() for name, column in columns.items()})
        return {name: value for name, value in row.items() if not isinstance(value, np.ndarray)}

    def score_cases(self, cases: Sequence[tuple[Tensor, Tensor]]) -> dict[str, float]:
        """Score all cases together."""
        summary: dict[str, float] = self.metric.summarise([self.score_case(case) for case in cases])
        return summary

    def make_perfect_cases(self) -> list[tuple[Tensor, Tensor]]:
        """Return a perfectly predicted case."""
        return [(self.to_one_hot(self.mask()), self.mask())]

    def make_wrong_cases(self) -> list[tuple[Tensor, Tensor]]:
        """Return the same case, wrong everywhere."""
        return [(self.to_one_hot(self.shift_classes(self.mask())), self.mask())]

    def make_random_cases(self, seed: int) -> list[tuple[Tensor, Tensor]]:
        """Return the same case, predicted at random."""
        mask = self.mask()
        scores = torch.rand(self.to_one_hot(mask).shape, generator=torch.Generator().manual_seed(seed))
        return [(scores / scores.sum(1, keepdim=True).clamp(min=1), mask)]

    def make_blank_cases(self) -> list[tuple[Tensor, Tensor]]:
        """Return the same case, with nothing marked."""
        mask = self.mask()
        return [(self.to_one_hot(torch.zeros_like(mask)), mask)]

    def make_varied_cases(self) -> list[tuple[Tensor, Tensor]]:
        """Return three cases, some predicted better than others."""
        predicted = [self.mask(), self.mask(2), self.mask(0)]
        return [(self.to_one_hot(mask), self.mask(case)) for case, mask in enumerate(predicted)]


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


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every check on each metric, for each of its tasks: those for masks, for cases, or for all."""
    kinds = {"of_masks": MaskMetricUnderTest, "of_cases": CaseMetricUnderTest, "under_test": MetricUnderTest}
    (fixture_name,) = kinds.keys() & set(metafunc.fixturenames)
    metrics: list[MetricUnderTest] = []
    for entry in get_plugin_under_test(metafunc).of_kind("metric"):
        if not isinstance(entry.spec, MetricSpec):
            continue
        for task in entry.spec.tasks:
            wrapper = MaskMetricUnderTest if task == "segmentation" else CaseMetricUnderTest
            if issubclass(wrapper, kinds[fixture_name]):
                metrics += [wrapper(entry.spec, with_target_statistics(output)) for output in make_test_outputs(task)]
    ids = [f"{metric.spec.name}-{metric.output.task}-{len(metric.output.classes)}" for metric in metrics]
    metafunc.parametrize(fixture_name, metrics, ids=ids)


def _list_differing_columns(left: dict[str, float], right: dict[str, float]) -> list[str]:
    """Return the columns that differ."""
    return [name for name in left.keys() | right.keys() if not _is_same_value(left.get(name), right.get(name))]


def _is_same_value(left: float | None, right: float | None) -> bool:
    """Whether two scores are both present, and either equal up to rounding or both NaN."""
    if left is None or right is None:
        return False
    return math.isclose(left, right, rel_tol=1e-9, abs_tol=1e-12) or (math.isnan(left) and math.isnan(right))


def test_names_are_its_own(under_test: MetricUnderTest) -> None:
    """Every column is named after the metric, with any further detail after a slash."""
    metric = under_test.metric
    cases = under_test.make_perfect_cases()
    row = under_test.score_case(cases[0])
    summary = under_test.score_cases(cases)
    assert metric.name in summary, f"there is no column {metric.name!r} among {sorted(summary)}"
    misnamed = [name for name in (*row, *summary) if name.split("/")[0] != metric.name]
    assert not misnamed, f"the columns {', '.join(misnamed)} are not called {metric.name}/…"
    if isinstance(under_test, CaseMetricUnderTest):
        two_output_metric = under_test.build_for((under_test.output, replace(under_test.output, name="other")))
        names = list(two_output_metric.summarise([_add_second_output(case) for case in cases]))
        output_names = ([under_test.output.name], ["other"])  # a column is named metric/output/…
        without_output = [name for name in names if name.split("/")[1:2] not in output_names]
        assert names, "with two outputs, the summary is empty"
        assert not without_output, (
            f"with two outputs, the columns {', '.join(without_output)} do not say which output they belong to"
        )


def _add_second_output(case: ScoredCase) -> ScoredCase:
    """Return a case with a second output whose ground truth and prediction equal those of the first."""

    def duplicate(values: Mapping[str, Floats]) -> dict[str, Floats]:
        return {**values, **dict.fromkeys(["other"], *values.values())} if values else {}

    return replace(
        case,
        predicted=duplicate(case.predicted),
        true=duplicate(case.true),
        true_frames=duplicate(case.true_frames),
        last=duplicate(case.last),
    )


def test_per_frame_has_a_value_for_each_frame(of_masks: MaskMetricUnderTest) -> None:
    """Every column of per_frame has a value, or several, for each frame."""
    probabilities, mask = of_masks.make_perfect_cases()[0]
    frames = ScoredFrames(probabilities, mask, torch.ones(FRAMES, dtype=torch.bool))
    for name, column in of_masks.metric.per_frame(frames).items():
        assert column.shape[:1] == (FRAMES,), f"{name} has shape {list(column.shape)}, should be [{FRAMES}] or longer"


def _notices_other_errors(under_test: MetricUnderTest, best: float) -> bool:
    """Whether a random or an empty prediction scores worse. A metric may count only false alarms, or only misses."""
    if under_test.is_better(best, under_test.compute_main_value(under_test.make_random_cases(0))):
        return True
    value = under_test.compute_main_value(under_test.make_blank_cases())
    return math.isnan(value) or under_test.is_better(best, value)


def test_perfect_prediction_is_best(under_test: MetricUnderTest) -> None:
    """No prediction scores better than the ground truth, and some wrong one scores worse, or is undefined."""
    is_mask_metric = isinstance(under_test, MaskMetricUnderTest)
    if is_mask_metric and math.isnan(under_test.compute_main_value(under_test.make_perfect_cases())):
        # It may count only false alarms in empty frames.
        under_test = MaskMetricUnderTest(under_test.spec, under_test.output, has_empty_masks=True)
    best = under_test.compute_main_value(under_test.make_perfect_cases())
    worst = under_test.compute_main_value(under_test.make_wrong_cases())
    assert not math.isnan(best), "a perfect prediction scores NaN"
    is_worse = math.isnan(worst) or under_test.is_better(best, worst)
    assert is_worse or (worst == best and _notices_other_errors(under_test, best)), (
        f"the ground truth scores {best}, and a prediction that is wrong in every respect {worst}"
    )
    for seed in range(5):
        value = under_test.compute_main_value(under_test.make_random_cases(seed))
        assert not under_test.is_better(value, best), f"a random prediction scores {value}, the ground truth {best}"


def test_order_of_cases_does_not_matter(under_test: MetricUnderTest) -> None:
    """The summary is the same whatever the order of the cases."""
    cases = under_test.make_varied_cases()
    forward = under_test.score_cases(cases)
    backward = under_test.score_cases(cases[::-1])
    differing = _list_differing_columns(forward, backward)
    assert not differing, (
        f"{differing[0]} is {forward.get(differing[0])} and, the other way round, {backward.get(differing[0])}"
    )


def test_empty_masks_spoil_nothing(of_masks: MaskMetricUnderTest) -> None:
    """For empty masks the value is a number, or NaN for undefined, which the summary leaves out."""
    mask = of_masks.mask()
    empty = torch.zeros_like(mask)
    for prediction in (empty, mask):
        row = of_masks.score_case((of_masks.to_one_hot(prediction), empty))
        assert not any(math.isinf(value) for value in row.values()), f"an empty mask scores {row}"
        value = of_masks.compute_main_value([*of_masks.make_perfect_cases(), (of_masks.to_one_hot(prediction), empty)])
        assert math.isfinite(value), f"one case with empty masks makes the summary {value}"


def test_unlabelled_pixels_do_not_count(of_masks: MaskMetricUnderTest) -> None:
    """The prediction at pixels marked 255 does not matter."""
    mask = of_masks.mask()
    mask[:, ::2, ::2] = UNLABELLED
    prediction = of_masks.mask(1)
    other = of_masks.mask(1)
    other[:, ::2, ::2] = of_masks.shift_classes(prediction)[:, ::2, ::2]
    left = of_masks.score_case((of_masks.to_one_hot(prediction), mask))
    right = of_masks.score_case((of_masks.to_one_hot(other), mask))
    for name in _list_differing_columns(left, right):
        pytest.fail(f"{name} is {left[name]}, and {right[name]} with another prediction at unlabelled pixels")


def test_unknown_targets_spoil_nothing(of_cases: CaseMetricUnderTest) -> None:
    """For no case, one case or cases without target the value is a number or NaN; the latter change nothing."""
    cases = of_cases.make_varied_cases()
    unannotated = make_unannotated_cases(of_cases.output)
    for subset in ([], cases[:1], cases[1:2], unannotated):
        for name, value in of_cases.score_cases(subset).items():
            assert not math.isinf(value), f"{name} of {len(subset)} case(s) is {value}"
    row = of_cases.score_case(unannotated[0])
    assert not any(math.isfinite(value) for value in row.values()), f"a case without annotation scores {row}"
    before = of_cases.score_cases(cases)
    after = of_cases.score_cases([*cases, *unannotated])
    differing = _list_differing_columns(before, after)
    assert not differing, (
        f"{differing[0]} is {before.get(differing[0])}, and {after.get(differing[0])} with cases without annotation"
    )
