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
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from medvid.evaluation.plan import EvaluationPlan
from medvid.formatting import counted
from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.inference.running import Answers
from medvid_core.measurements import Measurements, Value
from medvid_core.models.build import set_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import TrainingStatistics
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import drop_unneeded_masks

FOLDER = "stated"
"""The subfolder for this comparison in an evaluation that also scores masks or labels."""

_ALIASES = {
    "ef": "ejection_fraction",
    "lvef": "ejection_fraction",
    "lvedv": "edv",
    "lvesv": "esv",
    "gls": "longitudinal_strain",
}
"""Common abbreviations in column names → the name of the measurement."""

_UNITS = ("percent", "ml", "mm", "cm", "pixels")
"""The unit suffixes that a column name may have."""

_POSITIVE_UNITS = ("ml", "mm", "pixels", "bpm", "steps/min")
"""The units of quantities that cannot be zero or negative."""

_MAX_PROBED_VIDEOS = 3
"""How many videos are tried in order to learn which measurements the model yields."""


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


def read_reference_values(case: Case) -> dict[str, float]:
    """Return the finite numbers among the targets and metadata of a case, except frame numbers."""
    numbers = {name: value for name, value in case.targets.items() if isinstance(value, float)}
    for name, text in case.metadata.items():
        with suppress(ValueError):
            # "55,5 %" has a decimal comma. A comma before three digits might separate thousands, and is not read.
            number = re.sub(r",(?=\d{1,2}$)", ".", text.removesuffix("%").strip())
            numbers.setdefault(name, float(number))
    return {name: value for name, value in numbers.items() if math.isfinite(value) and not name.endswith("_frame")}


def measure_for_comparison(
    plan: EvaluationPlan, predictor: Predictor, videos: Sequence[Case], windows: Windows
) -> tuple[EvaluationPlan, PrecomputedMeasurements] | None:
    """Measure the prepared videos as ``predict`` does, and return the plan of their comparison; None without one.

    Raises:
        DataError: a column cannot be compared.
    """
    predictor = predictor.unchecked()

    column_names = list(dict.fromkeys(name for case in videos for name in read_reference_values(case)))
    available = _probe_measurements(predictor, videos, windows) if column_names else ()
    measurement_by_column = {name: value for name in column_names if (value := _find_measurement(name, available))}
    cases = [case for case in videos if read_reference_values(case).keys() & measurement_by_column.keys()]
    if not cases:
        return None
    for name, measurement in measurement_by_column.items():
        numbers = [references[name] for references in map(read_reference_values, cases) if name in references]
        _check_column(name, measurement, [number for number in numbers if _is_possible(measurement, number)])

    video_measurements = _measure_videos(predictor, cases, windows)
    case_measurements, study_ids = _merge_study_measurements(cases, video_measurements, measurement_by_column)

    notes = [*plan.notes]
    if unmatched_names := [name for name in column_names if name not in measurement_by_column]:
        notes.append(
            f"These columns are not compared, as no measurement has their name: {join_truncated(unmatched_names)}."
        )
    if study_ids:
        notes.append(f"A study with two views counts as one case, with its biplane values ({len(study_ids)} in all).")
    values_by_case = {
        case_id: {name: _select_measurement(name, measurements.values) for name in measurement_by_column}
        for case_id, measurements in case_measurements.items()
    }
    comparison_plan = _plan_comparison(replace(plan, notes=notes), measurement_by_column, values_by_case)
    return comparison_plan, PrecomputedMeasurements(comparison_plan.info, values_by_case, study_ids)


def _probe_measurements(predictor: Predictor, videos: Sequence[Case], windows: Windows) -> Sequence[Value]:
    """Return the measurements of the first video that has any, to learn which quantities the model yields."""
    for case in videos[:_MAX_PROBED_VIDEOS]:
        if values := _measure_video(predictor, case, windows).values:
            return values
    return ()


def _measure_videos(predictor: Predictor, cases: Sequence[Case], windows: Windows) -> dict[str, Measurements]:
    """Return the measurements of all videos by case id. Each process measures a shard."""
    accelerator = predictor.accelerator
    process_group = create_waiting_group(accelerator.num_processes)
    with predictor.progress:
        shard = predictor.progress.track(cases[accelerator.process_index :: accelerator.num_processes], "measuring")
        shard_measurements = {case.case_id: _measure_video(predictor, case, windows) for case in shard}
    return gather_results(shard_measurements, accelerator.num_processes, process_group)


def _check_column(name: str, measurement: Value, numbers: Sequence[float]) -> None:
    """Raise a `DataError` if the numbers of a reference column seem to have another unit or sign than is measured."""
    if numbers and measurement.unit == "%" and all(abs(number) <= 1 for number in numbers):
        raise DataError(f"The column {name} seems to hold fractions. State it in percent, as in 55.")
    if numbers and measurement.name == "longitudinal_strain" and statistics.median(numbers) > 0:
        raise DataError(f"The column {name} seems to lack its sign. State a shortening as negative, as in -18.")
    if _normalise_column(name).endswith("_cm"):
        raise DataError(f"The column {name} is in cm. State it in mm, and name it so.")


def _merge_study_measurements(
    cases: Sequence[Case], video_measurements: Mapping[str, Measurements], column_names: Collection[str]
) -> tuple[dict[str, Measurements], set[str]]:
    """Merge the measurements of each study's videos, under the id of its first video.

    Videos are merged only if they have the same reference values, and at least one of these is measured from several
    views, such as a biplane volume. Every other value is taken from the first video that provides it.

    Returns:
        The measurements by case id, and the ids that now stand for a whole study.
    """
    merged = dict(video_measurements)
    merged_ids = set()
    for first_case, *other_cases in _group_by_study(cases, column_names):
        views = [merged[case.case_id] for case in (first_case, *other_cases)]
        joint_values = _measure_across_views(views)
        reference_names = [name for name in column_names if name in read_reference_values(first_case)]
        if not any(_find_measurement(name, joint_values) for name in reference_names):
            continue
        single_view_values = [value for view in views for value in view.values]
        single_view_values.sort(key=lambda value: bool(value.withheld))  # withheld values come last
        merged[first_case.case_id] = Measurements([*joint_values, *single_view_values])
        merged_ids.add(first_case.case_id)
        for case in other_cases:
            del merged[case.case_id]
    return merged, merged_ids


def _group_by_study(cases: Sequence[Case], column_names: Collection[str]) -> list[list[Case]]:
    """Group the videos that have the same patient, study, stage (as in stress echo) and reference values."""
    studies: dict[object, list[Case]] = defaultdict(list)
    for case in cases:
        if study_id := case.study_id or case.study_uid:
            references = map(read_reference_values(case).get, column_names)
            studies[case.group_id, study_id, case.metadata.get("stage"), *references].append(case)
    return list(studies.values())


def _measure_across_views(views: Sequence[Measurements]) -> Sequence[Value]:
    """Return the values that need several views, such as biplane volumes. Events, such as heartbeats, compute them."""
    events_by_view = [view.events for view in views if view.events]
    if not events_by_view:
        return ()
    first_event = events_by_view[0][0]
    joint_values: Sequence[Value] = first_event.join_videos(events_by_view).values  # type: ignore[attr-defined]
    return joint_values


def _collect_targets(
    cases: Sequence[Case], measurement_by_column: Mapping[str, Value], values_by_case: Mapping[str, Mapping[str, Value]]
) -> tuple[dict[str, dict[str, float]], list[str]]:
    """Return case id → column → reference value for all that can be compared, and notes on each column."""
    targets: dict[str, dict[str, float]] = {}
    notes = []
    for name, measurement in measurement_by_column.items():
        comparison = _compare_column(name, measurement, cases, values_by_case)
        for case_id, reference in comparison.references.items():
            case_targets = targets.setdefault(case_id, {})  # listed even if all its values are withheld
            if case_id not in comparison.withheld_reasons:
                case_targets[name] = reference
        notes += _describe_column(name, measurement, comparison)
    return targets, notes


def _compare_column(
    name: str, measurement: Value, cases: Sequence[Case], values_by_case: Mapping[str, Mapping[str, Value]]
) -> _ColumnComparison:
    """Read one reference column, and find the cases whose reference value or measurement is unusable."""
    comparison = _ColumnComparison(references={}, withheld_reasons={}, invalid_ids=[])
    for case in cases:
        reference = read_reference_values(case).get(name)
        if reference is None:
            if case.metadata.get(name):  # the cell holds text that is no number
                comparison.invalid_ids.append(case.case_id)
        elif not _is_possible(measurement, reference):
            comparison.invalid_ids.append(case.case_id)
        elif case.case_id in values_by_case:
            comparison.references[case.case_id] = reference
            if reason := values_by_case[case.case_id][name].withheld:
                comparison.withheld_reasons[case.case_id] = reason
    return comparison


def _describe_column(name: str, measurement: Value, comparison: _ColumnComparison) -> list[str]:
    """Return notes on what a reference column is compared with, and on the cases that are excluded."""
    notes = [f"The reference column {name} is compared with the measured {measurement.column}."]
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


def _plan_comparison(
    plan: EvaluationPlan, measurement_by_column: Mapping[str, Value], values_by_case: Mapping[str, Mapping[str, Value]]
) -> EvaluationPlan:
    """Return the plan of a regression with one output per reference column, and the reference values as targets."""
    targets, notes = _collect_targets(plan.cases, measurement_by_column, values_by_case)
    if not any(targets.values()):
        raise DataError("\n".join(["No reference value can be compared.", *map(str, notes)]))
    outputs = tuple(OutputSpec(name=name, task="regression", classes=(name,)) for name in measurement_by_column)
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
        reference_columns={name: measurement.column for name, measurement in measurement_by_column.items()},
    )


def _is_possible(measurement: Value, number: float) -> bool:
    """Return whether a reference value is physically possible. Tables often code a missing value as -1 or similar."""
    if measurement.name == "ejection_fraction":
        return 0 < number < 100
    if measurement.name == "longitudinal_strain":
        return abs(number) < 100
    return number > 0 or measurement.unit not in _POSITIVE_UNITS


def _measure_video(predictor: Predictor, case: Case, windows: Windows) -> Measurements:
    """Return a video's values, its extreme areas and its events for biplane values; nothing if it is unreadable."""
    try:
        prediction = predictor.predict(case, windows)
    except DataError:
        return Measurements()
    areas = [
        Value(_normalise_column(name), cell)
        for name, cell in prediction.row.items()
        if re.match("(largest|smallest)_area_", name)
    ]
    multi_view_events = [event for event in prediction.events if hasattr(event, "join_videos")]
    return Measurements([*prediction.values, *areas], multi_view_events)


def _normalise_column(name: str) -> str:
    """Spell a column as medvid's tables do, so that ``EF (%)`` becomes ``ef_percent``."""
    return "_".join(re.findall(r"[^\W_]+", name.lower().replace("%", " percent")))


def _find_measurement(column_name: str, measurements: Iterable[Value]) -> Value | None:
    """Return the first measurement that a column names, with or without a unit: ``LVEF (%)`` is the EF."""
    column = _normalise_column(column_name)
    without_unit = re.sub(f"_({'|'.join(_UNITS)})$", "", column)
    quantity = _ALIASES.get(without_unit, without_unit)
    return next((value for value in measurements if value.column == column or value.name == quantity), None)


def _select_measurement(name: str, values: Sequence[Value]) -> Value:
    """Return the value to compare with a column, or the reason why there is none."""
    value = _find_measurement(name, values)
    if value is None:
        return Value(name, withheld="it was not measured" if values else "the video cannot be read")
    if not value.withheld and not _has_unit_of_column(value, name):
        return replace(value, withheld=f"it is measured in {value.unit}")
    return value


def _has_unit_of_column(value: Value, column_name: str) -> bool:
    """Return whether a value has a column's unit: ``EDV (ml)`` needs ml, and a plain ``EDV`` anything but pixels."""
    last_word = _normalise_column(column_name).rpartition("_")[2]
    if last_word in _UNITS:
        return value.column.endswith(last_word)
    return value.unit != "pixels"
