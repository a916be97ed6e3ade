"""Compare a model's measurements with reference values in the data, such as the ejection fraction of a report.

Messages call these the "stated" values. The measurements are treated as regression predictions, so they get the same
metrics, plots and subgroup analyses. A measurement that is too unreliable to report is "withheld", with a reason.
"""

import math
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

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

_UNITS = ("percent", "ml", "mm", "cm", "pixels")
"""The unit suffixes that a column name may have."""

_POSITIVE_UNITS = ("ml", "mm", "pixels", "bpm", "steps/min")


class MeasuredAnswers(Answers):
    """A placeholder model whose predictions are precomputed measurements.

    Attributes:
        values: case id → reference column → measured value.
        joined: the ids of the cases that represent a whole study, with values from several views.
    """

    def __init__(self, info: ModelInfo, values: Mapping[str, Mapping[str, Value]], joined: Collection[str]) -> None:
        super().__init__()
        self.medvid = info
        self.values = values
        self.joined = joined

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the measurements of a case as predictions, with NaN for withheld values."""
        case_values = self.values[case.case_id]
        return {
            name: torch.tensor([math.nan if value.withheld else float(value.value)])
            for name, value in case_values.items()
        }

    def describe_case(self, case_id: str) -> dict[str, str]:
        """Return the table columns with the reasons for withheld values, and a flag for biplane values."""
        case_values = self.values.get(case_id, {})
        reasons = {f"withheld/{name}": value.withheld for name, value in case_values.items() if value.withheld}
        return reasons | ({"biplane": "yes"} if case_id in self.joined else {})


def read_reference_values(case: Case) -> dict[str, float]:
    """Return the finite numbers among the targets and metadata of a case, except frame numbers."""
    numbers = {name: value for name, value in case.targets.items() if isinstance(value, float)}
    for name, text in case.metadata.items():
        with suppress(ValueError):
            number = re.sub(r",(?=\d{1,2}$)", ".", text.removesuffix("%").strip())  # 3,250 may mean either
            numbers.setdefault(name, float(number))
    return {name: value for name, value in numbers.items() if math.isfinite(value) and not name.endswith("_frame")}


def measure_for_comparison(
    plan: EvaluationPlan, predictor: Predictor, videos: Sequence[Case], windows: Windows
) -> tuple[EvaluationPlan, MeasuredAnswers] | None:
    """Measure the prepared videos as ``predict`` does, and return the plan of their comparison; None without one.

    Raises:
        DataError: a column cannot be compared.
    """
    predictor = predictor.unchecked()
    names = list(dict.fromkeys(name for case in videos for name in read_reference_values(case)))
    probes = (_measure_video(predictor, case, windows).values for case in videos[:3])
    available_values = next(filter(None, probes), ()) if names else ()
    columns = {name: value for name in names if (value := _find_value(name, available_values))}
    cases = [case for case in videos if read_reference_values(case).keys() & columns.keys()]
    if not cases:
        return None
    for name, value in columns.items():
        numbers = [stated[name] for stated in map(read_reference_values, cases) if name in stated]
        _check_column(name, value, [number for number in numbers if _is_possible(value, number)])
    accelerator = predictor.accelerator
    group = create_waiting_group(accelerator.num_processes)
    with predictor.progress:
        shard = predictor.progress.track(cases[accelerator.process_index :: accelerator.num_processes], "measuring")
        shard_measurements = {case.case_id: _measure_video(predictor, case, windows) for case in shard}
    measured = gather_results(shard_measurements, accelerator.num_processes, group)
    joined = _join_studies(cases, measured, columns)
    notes = [*plan.notes]
    if unmatched_names := [name for name in names if name not in columns]:
        notes.append(
            f"no measurement has the name of these columns, so they are not compared: {join_truncated(unmatched_names)}"
        )
    if joined:
        notes.append(f"a study with two views enters once, with its biplane values ({len(joined)} in all)")
    values = {
        case_id: {name: _select_value(name, measurements.values) for name in columns}
        for case_id, measurements in measured.items()
    }
    comparison_plan = _plan_comparison(replace(plan, notes=notes), columns, values)
    return comparison_plan, MeasuredAnswers(comparison_plan.info, values, joined)


def _check_column(name: str, measured: Value, numbers: Sequence[float]) -> None:
    if numbers and measured.unit == "%" and all(abs(number) <= 1 for number in numbers):
        raise DataError(f"The column {name} seems to hold fractions. State it in percent, as in 55.")
    if numbers and measured.name == "longitudinal_strain" and statistics.median(numbers) > 0:
        raise DataError(f"The column {name} seems to lack its sign. State a shortening as negative, as in -18.")
    if _normalise_column(name).endswith("_cm"):
        raise DataError(f"The column {name} is in cm. State it in mm, and name it so.")


def _join_studies(cases: Sequence[Case], measured: dict[str, Measurements], names: Collection[str]) -> set[str]:
    """Merge the measurements of each study's videos in place, and return the ids of the cases that represent studies.

    Videos are merged only if they have the same reference values, and at least one of these is measured from several
    views, such as a biplane volume. Every other value is taken from the first video that provides it.
    """
    studies: dict[object, list[Case]] = defaultdict(list)
    for case in cases:
        if study := case.study_id or case.study_uid:
            studies[
                case.group_id, study, case.metadata.get("stage"), *map(read_reference_values(case).get, names)
            ].append(case)
    joined = set()
    for first, *others in studies.values():
        videos = [measured[case.case_id] for case in (first, *others)]
        events = [video.events for video in videos if video.events]
        joint_values = events[0][0].join_videos(events).values if events else ()  # type: ignore[attr-defined]
        if any(_find_value(name, joint_values) for name in names if name in read_reference_values(first)):
            single_values = [value for video in videos for value in video.values]
            singles = sorted(single_values, key=lambda value: bool(value.withheld))  # withheld values come last
            measured[first.case_id] = Measurements([*joint_values, *singles])
            joined.add(first.case_id)
            for case in others:
                del measured[case.case_id]
    return joined


def _plan_comparison(
    plan: EvaluationPlan, columns: Mapping[str, Value], values: Mapping[str, Mapping[str, Value]]
) -> EvaluationPlan:
    """Return a regression plan with the reference values as targets. Values that cannot be compared get a note."""
    targets: dict[str, dict[str, float]] = defaultdict(dict)
    notes = []
    for name, measurement in columns.items():
        notes.append(f"the stated {name} is compared with the measured {measurement.column}")
        unusable = []
        reasons = []
        for case in plan.cases:
            number = read_reference_values(case).get(name)
            if number is None or not _is_possible(measurement, number):
                if number is not None or case.metadata.get(name):
                    unusable.append(case.case_id)
            elif case.case_id in values:
                reason = values[case.case_id][name].withheld
                reasons.append(reason)
                case_targets = targets[case.case_id]  # the case is listed even if all its values are withheld
                if not reason:
                    case_targets[name] = number
        if unusable:
            notes.append(
                f"{name} is no possible number in {counted(len(unusable), 'case')}, left out: "
                f"{join_truncated(unusable)}"
            )
        if withheld := Counter(filter(None, reasons)):
            details = "; ".join(f"{reason} ({count})" for reason, count in withheld.most_common())
            notes.append(
                f"{name} is withheld in {withheld.total()} of {len(reasons)} cases, which enter no mean: {details}"
            )
    if not any(targets.values()):
        raise DataError("\n".join(["No stated value can be compared.", *map(str, notes)]))
    outputs = tuple(OutputSpec(name=name, task="regression", classes=(name,)) for name in columns)
    cases = [drop_unneeded_masks(case, outputs) for case in plan.cases if case.case_id in targets]
    metrics = ("mae", "bland-altman", "correlation", "rmse")
    if len(columns) > 1:  # the first metric is the headline, and errors in different units have no mean
        metrics = ("correlation", "mae", "bland-altman", "rmse")
    settings = replace(plan.composed.config.evaluate, overlays=0, changed_cases=0, frames_alone=0)
    return replace(
        plan,
        info=replace(
            plan.info, outputs=outputs, pooling={}, form=TrainingStatistics(), calibration=(), depends_on_position=False
        ),
        composed=replace(plan.composed, config=replace(plan.composed.config, evaluate=settings, metrics=metrics)),
        matching=None,
        outputs=outputs,
        metrics=metrics,
        cases=[replace(case, targets=targets[case.case_id]) for case in cases],
        notes=[*plan.notes, *notes],
        stated={name: value.column for name, value in columns.items()},
    )


def _is_possible(measured: Value, number: float) -> bool:
    """Return whether a reference value is physically possible. Tables often code a missing value as -1 or similar."""
    if measured.name == "ejection_fraction":
        return 0 < number < 100
    if measured.name == "longitudinal_strain":
        return abs(number) < 100
    return number > 0 or measured.unit not in _POSITIVE_UNITS


def _measure_video(predictor: Predictor, case: Case, windows: Windows) -> Measurements:
    """Return the values of a video with its areas, and the events that can be joined; nothing if it cannot be read."""
    try:
        prediction = predictor.predict(case, windows)
    except DataError:
        return Measurements()
    areas = [
        Value(_normalise_column(name), cell)
        for name, cell in prediction.row.items()
        if re.match("(larg|small)est_area_", name)
    ]
    return Measurements(
        [*prediction.values, *areas], [event for event in prediction.events if hasattr(event, "join_videos")]
    )


def _normalise_column(name: str) -> str:
    """Spell a column as medvid's tables do, so that ``EF (%)`` becomes ``ef_percent``."""
    return "_".join(re.findall(r"[^\W_]+", name.lower().replace("%", " percent")))


def _find_value(name: str, values: Iterable[Value]) -> Value | None:
    """Return the value that a column names, with or without a unit."""
    column = _normalise_column(name)
    without_unit = re.sub(f"_({'|'.join(_UNITS)})$", "", column)
    return next(
        (value for value in values if value.column == column or value.name == _ALIASES.get(without_unit, without_unit)),
        None,
    )


def _select_value(name: str, values: Sequence[Value]) -> Value:
    """Return the value to compare with a column, or the reason why there is none."""
    value = _find_value(name, values)
    if value is None:
        return Value(name, withheld="it was not measured" if values else "the video cannot be read")
    unit = _normalise_column(name).rpartition("_")[2]
    has_other_unit = not value.column.endswith(unit) if unit in _UNITS else value.unit == "pixels"
    if has_other_unit and not value.withheld:
        return replace(value, withheld=f"it is measured in {value.unit}")
    return value
