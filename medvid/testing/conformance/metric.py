"""Conformance tests of a metric, on the synthetic masks and cases of `medvid.testing`.

A metric returns named values, its *columns*, such as ``dice`` and ``dice/liver``: a *row* of them for each case, and a
*summary* over all cases. The name of a test's argument selects the metrics that it runs for: ``of_masks`` those of
segmentation, ``of_cases`` all others, and ``under_test`` both.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest
import torch

from medvid.testing.metrics import FRAMES, CaseMetricUnderTest, MaskCase, MaskMetricUnderTest, MetricUnderTest
from medvid.testing.predictions import (
    make_unannotated_cases,
    with_target_statistics,
)
from medvid.testing.subject import PluginUnderTest, get_plugin_under_test, make_test_outputs
from medvid_core.data.cases import UNLABELLED
from medvid_core.metrics.base import Floats
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.specs import MetricSpec
from medvid_core.tasks.scored_case import ScoredCase


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every check on each metric, for each of its tasks: those for masks, for cases, or for all."""
    metrics = _list_metrics(get_plugin_under_test(metafunc))
    (argument,) = {"of_masks", "of_cases", "under_test"}.intersection(metafunc.fixturenames)
    if argument == "of_masks":
        metrics = [metric for metric in metrics if isinstance(metric, MaskMetricUnderTest)]
    elif argument == "of_cases":
        metrics = [metric for metric in metrics if isinstance(metric, CaseMetricUnderTest)]
    ids = [f"{metric.spec.name}-{metric.output.task}-{len(metric.output.classes)}" for metric in metrics]
    metafunc.parametrize(argument, metrics, ids=ids)


def _list_metrics(plugin: PluginUnderTest) -> list[MetricUnderTest]:
    """Return each metric of a plugin, once for every test output of each of its tasks."""
    metrics: list[MetricUnderTest] = []
    for entry in plugin.of_kind("metric"):
        if not isinstance(entry.spec, MetricSpec):
            continue
        for task in entry.spec.tasks:
            wrapper = MaskMetricUnderTest if task == "segmentation" else CaseMetricUnderTest
            metrics += [wrapper(entry.spec, with_target_statistics(output)) for output in make_test_outputs(task)]
    return metrics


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
        _assert_columns_name_their_output(under_test, cases)


def _assert_columns_name_their_output(under_test: CaseMetricUnderTest, cases: Sequence[ScoredCase]) -> None:
    """With two outputs, each column must be named ``METRIC/OUTPUT`` or ``METRIC/OUTPUT/…``."""
    outputs = (under_test.output, replace(under_test.output, name="other"))
    columns = list(under_test.build_for(outputs).summarise([_add_second_output(case) for case in cases]))
    output_names = [output.name for output in outputs]
    without_output = [column for column in columns if _get_output_name(column) not in output_names]
    assert columns, "with two outputs, the summary is empty"
    assert not without_output, (
        f"with two outputs, the columns {', '.join(without_output)} do not say which output they belong to"
    )


def _get_output_name(column: str) -> str | None:
    parts = column.split("/")
    return parts[1] if len(parts) > 1 else None


def _add_second_output(case: ScoredCase) -> ScoredCase:
    """Return a case with a second output whose ground truth and prediction equal those of the first."""

    def duplicate(values: Mapping[str, Floats]) -> dict[str, Floats]:
        if not values:
            return {}
        (value,) = values.values()
        return {**values, "other": value}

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
        # The metric may count only false alarms in empty frames, so try it on masks that are all background.
        under_test = MaskMetricUnderTest(under_test.spec, under_test.output, has_empty_masks=True)
    best = under_test.compute_main_value(under_test.make_perfect_cases())
    worst = under_test.compute_main_value(under_test.make_wrong_cases())
    assert not math.isnan(best), "a perfect prediction scores NaN"
    is_wrong_worse = math.isnan(worst) or under_test.is_better(best, worst)
    assert is_wrong_worse or (worst == best and _notices_other_errors(under_test, best)), (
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
    mask = of_masks.render_mask()
    empty = torch.zeros_like(mask)
    for prediction in (empty, mask):
        empty_case = MaskCase(of_masks.to_one_hot(prediction), empty)
        row = of_masks.score_case(empty_case)
        assert not any(math.isinf(value) for value in row.values()), f"an empty mask scores {row}"
        value = of_masks.compute_main_value([*of_masks.make_perfect_cases(), empty_case])
        assert math.isfinite(value), f"one case with empty masks makes the summary {value}"


def test_unlabelled_pixels_do_not_count(of_masks: MaskMetricUnderTest) -> None:
    """The prediction at pixels marked 255 does not matter."""
    mask = of_masks.render_mask()
    mask[:, ::2, ::2] = UNLABELLED
    prediction = of_masks.render_mask(1)
    other = of_masks.render_mask(1)
    other[:, ::2, ::2] = of_masks.shift_classes(prediction)[:, ::2, ::2]
    left = of_masks.score_case(MaskCase(of_masks.to_one_hot(prediction), mask))
    right = of_masks.score_case(MaskCase(of_masks.to_one_hot(other), mask))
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
