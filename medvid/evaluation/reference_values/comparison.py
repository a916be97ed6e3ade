"""Compare a model's measurements with reference values in the data, such as the ejection fraction of a report.

For example, take this manifest and a model that segments the left ventricle::

    video,EF (%),age
    a.avi,55,61
    b.avi,-1,70

1. Each numeric column is matched by name with a measurement (`Value`) that ``predict`` yields. ``EF (%)`` matches the
   ejection fraction; ``age`` matches nothing, and gets a note.
2. Every video is measured. Two views of one study are merged into biplane values.
3. The comparison is set up as an ordinary regression: the reference values become the targets, and
   `PrecomputedMeasurements` plays the model. So it gets the metrics, plots and subgroup analyses of any regression.

An impossible reference value, like the -1 of ``b.avi``, is excluded. So is a measurement that is too unreliable to
report: it is "withheld", and `Value.withheld` holds the reason.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from medvid.evaluation.plan import EvaluationPlan
from medvid.evaluation.reference_values.columns import (
    check_column,
    find_measurement,
    is_possible,
    read_reference_values,
    select_measurement,
)
from medvid.evaluation.reference_values.measuring import measure_videos, merge_study_measurements, probe_measurements
from medvid.formatting import counted
from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.inference.running import Answers
from medvid_core.measurements import Value
from medvid_core.models.build import set_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import TrainingStatistics
from medvid_core.specs import OutputSpec
from medvid_core.tasks import drop_unneeded_masks

REFERENCE_FOLDER = "stated"
"""The subfolder for this comparison in an evaluation that also scores masks or labels."""


class _ColumnComparison(NamedTuple):
    """The cases of one reference column, sorted by whether they can be compared.

    Attributes:
        references: case id → reference value, for the measured cases with a possible one.
        withheld_reasons: case id → why its measurement is withheld, for some of those cases.
        invalid_ids: the cases whose cell holds an impossible number, or text.
    """

    references: dict[str, float]
    withheld_reasons: dict[str, str]
    invalid_ids: list[str]


class PrecomputedMeasurements(Answers):
    """A placeholder model whose predictions are precomputed measurements.

    Attributes:
        values: case id → reference column → measured value.
        biplane_ids: the ids of the cases that represent a whole study, with values from several views.
    """

    medvid: ModelInfo

    def __init__(
        self, info: ModelInfo, values: Mapping[str, Mapping[str, Value]], biplane_ids: Collection[str]
    ) -> None:
        super().__init__()
        set_model_info(self, info)
        self.values = values
        self.biplane_ids = biplane_ids

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the measurements of a case as predictions, with NaN for withheld values."""
        case_values = self.values[case.case_id]
        return {
            name: torch.tensor([math.nan if value.withheld else float(value.value)])
            for name, value in case_values.items()
        }

    def describe_case(self, case_id: str) -> dict[str, str]:
        """Return a case's extra cells for ``cases.csv``: why values are withheld, and whether they are biplane."""
        case_values = self.values.get(case_id, {})
        reasons = {f"withheld/{name}": value.withheld for name, value in case_values.items() if value.withheld}
        return reasons | ({"biplane": "yes"} if case_id in self.biplane_ids else {})


def measure_for_comparison(
    plan: EvaluationPlan, predictor: Predictor, videos: Sequence[Case], windows: Windows
) -> tuple[EvaluationPlan, PrecomputedMeasurements] | None:
    """Measure the prepared videos, and return the plan and the model of the regression; None if no column matches.

    Raises:
        DataError: a column cannot be compared.
    """
    predictor = predictor.unchecked()

    # 1. Match the columns with measurements. These come from one video, and serve only for their names and units.
    column_names = list(dict.fromkeys(name for case in videos for name in read_reference_values(case)))
    available = probe_measurements(predictor, videos, windows) if column_names else ()
    quantity_by_column = {name: value for name in column_names if (value := find_measurement(name, available))}
    cases = [case for case in videos if read_reference_values(case).keys() & quantity_by_column.keys()]
    if not cases:
        return None
    for name, quantity in quantity_by_column.items():
        check_column(name, quantity, _list_possible_references(cases, name, quantity))

    # 2. Measure.
    video_measurements = measure_videos(predictor, cases, windows)
    case_measurements, biplane_ids = merge_study_measurements(cases, video_measurements, quantity_by_column.keys())
    measured_by_case = {
        case_id: {name: select_measurement(name, measurements.values) for name in quantity_by_column}
        for case_id, measurements in case_measurements.items()
    }

    # 3. Set up the regression.
    unmatched_names = [name for name in column_names if name not in quantity_by_column]
    notes = [*plan.notes, *_describe_matching(unmatched_names, num_biplane_studies=len(biplane_ids))]
    comparison_plan = _plan_comparison(replace(plan, notes=notes), quantity_by_column, measured_by_case)
    return comparison_plan, PrecomputedMeasurements(comparison_plan.info, measured_by_case, biplane_ids)


def _list_possible_references(cases: Sequence[Case], name: str, quantity: Value) -> list[float]:
    """Return the numbers in a reference column that are physically possible."""
    numbers = [references[name] for references in map(read_reference_values, cases) if name in references]
    return [number for number in numbers if is_possible(quantity, number)]


def _describe_matching(unmatched_names: Sequence[str], num_biplane_studies: int) -> Iterator[str]:
    """Yield notes on the columns that are not compared, and on the studies whose views were merged."""
    if unmatched_names:
        yield f"These columns are not compared, as no measurement has their name: {join_truncated(unmatched_names)}."
    if num_biplane_studies:
        yield f"A study with two views counts as one case, with its biplane values ({num_biplane_studies} in all)."


def _plan_comparison(
    plan: EvaluationPlan, quantity_by_column: Mapping[str, Value], measured_by_case: Mapping[str, Mapping[str, Value]]
) -> EvaluationPlan:
    """Return the plan of a regression with one output per reference column, and the reference values as targets."""
    targets, notes = _collect_targets(plan.cases, quantity_by_column, measured_by_case)
    if not any(targets.values()):
        raise DataError("\n".join(["No reference value can be compared.", *map(str, notes)]))
    outputs = tuple(OutputSpec(name=name, task="regression", classes=(name,)) for name in quantity_by_column)
    cases = [drop_unneeded_masks(case, outputs) for case in plan.cases if case.case_id in targets]
    metrics = ("mae", "bland-altman", "correlation", "rmse")
    if len(outputs) > 1:  # the first metric is the headline, and errors in different units have no mean
        metrics = ("correlation", "mae", "bland-altman", "rmse")
    # Switch off the parts of the report that run the network, which `PrecomputedMeasurements` does not have.
    settings = replace(plan.resolved.config.evaluate, overlays=0, changed_cases=0, frames_alone=0)
    config = replace(plan.resolved.config, evaluate=settings, metrics=metrics)
    regression_info = replace(
        plan.info, outputs=outputs, pooling={}, form=TrainingStatistics(), calibration=(), depends_on_position=False
    )
    return replace(
        plan,
        info=regression_info,
        resolved=replace(plan.resolved, config=config),
        class_mapping=None,
        outputs=outputs,
        metrics=metrics,
        cases=[replace(case, targets=targets[case.case_id]) for case in cases],
        notes=[*plan.notes, *notes],
        reference_columns={name: quantity.column for name, quantity in quantity_by_column.items()},
    )


def _collect_targets(
    cases: Sequence[Case], quantity_by_column: Mapping[str, Value], measured_by_case: Mapping[str, Mapping[str, Value]]
) -> tuple[dict[str, dict[str, float]], list[str]]:
    """Return case id → column → reference value for all that can be compared, and notes on each column."""
    targets: dict[str, dict[str, float]] = {}
    notes = []
    for name, quantity in quantity_by_column.items():
        comparison = _compare_column(name, quantity, cases, measured_by_case)
        for case_id, reference in comparison.references.items():
            case_targets = targets.setdefault(case_id, {})  # listed even if all its values are withheld
            if case_id not in comparison.withheld_reasons:
                case_targets[name] = reference
        notes += _describe_column(name, quantity, comparison)
    return targets, notes


def _compare_column(
    name: str, quantity: Value, cases: Sequence[Case], measured_by_case: Mapping[str, Mapping[str, Value]]
) -> _ColumnComparison:
    """Read one reference column, and find the cases whose reference value or measurement is unusable."""
    comparison = _ColumnComparison(references={}, withheld_reasons={}, invalid_ids=[])
    for case in cases:
        reference = read_reference_values(case).get(name)
        if reference is None:
            if case.metadata.get(name):  # the cell holds text that is no number
                comparison.invalid_ids.append(case.case_id)
        elif not is_possible(quantity, reference):
            comparison.invalid_ids.append(case.case_id)
        elif case.case_id in measured_by_case:
            comparison.references[case.case_id] = reference
            if reason := measured_by_case[case.case_id][name].withheld:
                comparison.withheld_reasons[case.case_id] = reason
    return comparison


def _describe_column(name: str, quantity: Value, comparison: _ColumnComparison) -> list[str]:
    """Return notes on what a reference column is compared with, and on the cases that are excluded."""
    notes = [f"The reference column {name} is compared with the measured {quantity.column}."]
    if invalid_ids := comparison.invalid_ids:
        notes.append(
            f"The comparison excludes {counted(len(invalid_ids), 'case')} in which {name} is not a possible number: "
            f"{join_truncated(invalid_ids)}."
        )
    if reason_counts := Counter(comparison.withheld_reasons.values()):
        details = "; ".join(f"{reason} ({count})" for reason, count in reason_counts.most_common())
        notes.append(
            f"The measurement for {name} is withheld in {reason_counts.total()} of {len(comparison.references)} cases, "
            f"which are excluded from all means: {details}."
        )
    return notes
