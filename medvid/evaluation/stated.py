"""Compare what a model measures with the values that the data state, such as the ejection fraction of a report.

The measurements take the place of a model's numbers, so they get the metrics, plots and subgroups of a regression.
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
from medvid_core.errors import DataError, few
from medvid_core.inference.running import Answers
from medvid_core.measurements import Measurements, Value
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import VideoForm
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import drop_unneeded_masks

FOLDER = "stated"
"""Where the comparison lies within an evaluation that also has masks or labels to score."""

_ALIASES = {
    "ef": "ejection_fraction",
    "lvef": "ejection_fraction",
    "lvedv": "edv",
    "lvesv": "esv",
    "gls": "longitudinal_strain",
}

_UNITS = ("percent", "ml", "mm", "cm", "pixels")
"""Those that the name of a column may end with."""

_POSITIVE_UNITS = ("ml", "mm", "pixels", "bpm", "steps/min")


class Measured(Answers):
    """Answers with what was measured.

    Attributes:
        values: by case id, and by the stated name.
        joined: the ids of the cases that stand for a whole study.
    """

    def __init__(self, info: ModelInfo, values: Mapping[str, Mapping[str, Value]], joined: Collection[str]) -> None:
        super().__init__()
        self.medvid = info
        self.values = values
        self.joined = joined

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return NaN for what is withheld."""
        own = self.values[case.case_id]
        return {name: torch.tensor([math.nan if each.withheld else float(each.value)]) for name, each in own.items()}

    def describe_case(self, case_id: str) -> dict[str, str]:
        """Return the columns that say why values of a case are withheld, and whether they are those of its study."""
        own = self.values.get(case_id, {})
        reasons = {f"withheld/{name}": each.withheld for name, each in own.items() if each.withheld}
        return reasons | ({"biplane": "yes"} if case_id in self.joined else {})


def list_stated(case: Case) -> dict[str, float]:
    """Return the numbers among the targets and the further columns of a case."""
    found = {name: value for name, value in case.targets.items() if isinstance(value, float)}
    for name, text in case.metadata.items():
        with suppress(ValueError):
            number = re.sub(r",(?=\d{1,2}$)", ".", text.removesuffix("%").strip())  # 3,250 may mean either
            found.setdefault(name, float(number))
    return {name: value for name, value in found.items() if math.isfinite(value) and not name.endswith("_frame")}


def measure_stated(
    plan: EvaluationPlan, predictor: Predictor, videos: Sequence[Case], windows: Windows
) -> tuple[EvaluationPlan, Measured] | None:
    """Measure the prepared videos as ``predict`` does, and return the plan of their comparison; None without one.

    Raises:
        DataError: a column cannot be compared.
    """
    predictor = predictor.unchecked()
    names = list(dict.fromkeys(name for case in videos for name in list_stated(case)))
    probes = (_measure(predictor, case, windows).values for case in videos[:3])
    known = next(filter(None, probes), ()) if names else ()
    columns = {name: value for name in names if (value := _find(name, known))}
    cases = [case for case in videos if list_stated(case).keys() & columns.keys()]
    if not cases:
        return None
    for name, value in columns.items():
        numbers = [stated[name] for stated in map(list_stated, cases) if name in stated]
        _check_column(name, value, [number for number in numbers if _is_possible(value, number)])
    processes = predictor.accelerator
    group = create_waiting_group(processes.num_processes)
    with predictor.progress:
        share = predictor.progress.track(cases[processes.process_index :: processes.num_processes], "measuring")
        own = {case.case_id: _measure(predictor, case, windows) for case in share}
    measured = gather_results(own, processes.num_processes, group)
    joined = _join_studies(cases, measured, columns)
    notes = [*plan.notes]
    if others := [name for name in names if name not in columns]:
        notes.append(f"no measurement has the name of these columns, so they are not compared: {few(others)}")
    if joined:
        notes.append(f"a study with two views enters once, with its biplane values ({len(joined)} in all)")
    values = {case_id: {name: _choose(name, each.values) for name in columns} for case_id, each in measured.items()}
    compared = _plan_comparison(replace(plan, notes=notes), columns, values)
    return compared, Measured(compared.info, values, joined)


def _check_column(name: str, measured: Value, numbers: Sequence[float]) -> None:
    if numbers and measured.unit == "%" and all(abs(number) <= 1 for number in numbers):
        raise DataError(f"The column {name} seems to hold fractions. State it in percent, as in 55.")
    if numbers and measured.name == "longitudinal_strain" and statistics.median(numbers) > 0:
        raise DataError(f"The column {name} seems to lack its sign. State a shortening as negative, as in -18.")
    if _simplify(name).endswith("_cm"):
        raise DataError(f"The column {name} is in cm. State it in mm, and name it so.")


def _join_studies(cases: Sequence[Case], measured: dict[str, Measurements], names: Collection[str]) -> set[str]:
    """Replace the measurements of each study's videos by those of them together; return the ids that stand for these.

    A study keeps its single videos unless they state the same values, and one of these comes from several videos.
    Any other value is taken from the first video that gives it.
    """
    studies: dict[object, list[Case]] = defaultdict(list)
    for case in cases:
        if study := case.study_id or case.study_uid:
            studies[case.group_id, study, case.metadata.get("stage"), *map(list_stated(case).get, names)].append(case)
    joined = set()
    for first, *others in studies.values():
        videos = [measured[case.case_id] for case in (first, *others)]
        events = [video.events for video in videos if video.events]
        together = events[0][0].join_videos(events).values if events else ()  # type: ignore[attr-defined]
        if any(_find(name, together) for name in names if name in list_stated(first)):
            singles = sorted(
                (value for video in videos for value in video.values), key=lambda each: bool(each.withheld)
            )
            measured[first.case_id] = Measurements([*together, *singles])
            joined.add(first.case_id)
            for case in others:
                del measured[case.case_id]
    return joined


def _plan_comparison(
    plan: EvaluationPlan, columns: Mapping[str, Value], values: Mapping[str, Mapping[str, Value]]
) -> EvaluationPlan:
    """Give each case its stated values as targets, unless they cannot be compared. Notes count those."""
    targets: dict[str, dict[str, float]] = defaultdict(dict)
    notes = []
    for name, known in columns.items():
        notes.append(f"the stated {name} is compared with the measured {known.column}")
        unusable = []
        reasons = []
        for case in plan.cases:
            number = list_stated(case).get(name)
            if number is None or not _is_possible(known, number):
                unusable += [case.case_id] if number is not None or case.metadata.get(name) else []
            elif case.case_id in values:
                reasons.append(values[case.case_id][name].withheld)
                targets[case.case_id] |= {} if reasons[-1] else {name: number}
        if unusable:
            notes.append(f"{name} is no possible number in {counted(len(unusable), 'case')}, left out: {few(unusable)}")
        if withheld := Counter(filter(None, reasons)):
            each = "; ".join(f"{reason} ({count})" for reason, count in withheld.most_common())
            notes.append(
                f"{name} is withheld in {withheld.total()} of {len(reasons)} cases, which enter no mean: {each}"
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
            plan.info, outputs=outputs, pooling={}, form=VideoForm(), calibration=(), depends_on_position=False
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
    """Whether a stated number can be true at all. Tables often mark an unknown one with a code, such as -1."""
    if measured.name == "ejection_fraction":
        return 0 < number < 100
    if measured.name == "longitudinal_strain":
        return abs(number) < 100
    return number > 0 or measured.unit not in _POSITIVE_UNITS


def _measure(predictor: Predictor, case: Case, windows: Windows) -> Measurements:
    """Return the values of a video with its areas, and the events that can be joined; nothing if it cannot be read."""
    try:
        found = predictor.predict(case, windows)
    except DataError:
        return Measurements()
    areas = [
        Value(_simplify(name), cell) for name, cell in found.row.items() if re.match("(larg|small)est_area_", name)
    ]
    return Measurements([*found.values, *areas], [event for event in found.events if hasattr(event, "join_videos")])


def _simplify(name: str) -> str:
    """Spell a column as medvid's tables do, so that ``EF (%)`` becomes ``ef_percent``."""
    return "_".join(re.findall(r"[^\W_]+", name.lower().replace("%", " percent")))


def _find(name: str, values: Iterable[Value]) -> Value | None:
    """Return the value that a column names, with or without a unit."""
    word = _simplify(name)
    bare = re.sub(f"_({'|'.join(_UNITS)})$", "", word)
    return next((value for value in values if value.column == word or value.name == _ALIASES.get(bare, bare)), None)


def _choose(name: str, values: Sequence[Value]) -> Value:
    """Return the value to compare with a column, or the reason why there is none."""
    value = _find(name, values)
    if value is None:
        return Value(name, withheld="it was not measured" if values else "the video cannot be read")
    unit = _simplify(name).rpartition("_")[2]
    is_other = not value.column.endswith(unit) if unit in _UNITS else value.unit == "pixels"
    if is_other and not value.withheld:
        return replace(value, withheld=f"it is measured in {value.unit}")
    return value
