"""Compare what a model measures with the values that the data state, such as the ejection fraction of a report.

The measurements take the place of a model's numbers, so they get the metrics, plots and subgroups of a regression.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import torch
from torch import Tensor

from medvid.evaluation.plan import EvaluationPlan
from medvid.prediction.predictor import Predictor
from medvid_core._measurements import Value
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.inference.windows import Answers, Windows
from medvid_core.models.info import ModelInfo
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec

FOLDER = "stated"
"""Where the comparison lies within an evaluation that also has masks or labels to score."""

_METRICS = ("mae", "bland-altman", "correlation", "rmse")
_ALIASES = {"ef": "ejection_fraction", "lvef": "ejection_fraction", "lvedv": "edv", "lvesv": "esv"}


class Measured(Answers):
    """Answers with what was measured in each case. ``values`` holds that by case id, and by the stated name."""

    def __init__(self, info: ModelInfo, values: Mapping[str, Mapping[str, Value]]) -> None:
        super().__init__()
        self.medvid = info
        self.values = values

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return NaN for what is withheld."""
        own = self.values[case.case_id]
        return {name: torch.tensor([math.nan if each.withheld else float(each.value)]) for name, each in own.items()}

    def list_reasons(self, case_id: str) -> dict[str, str]:
        """Return the columns that say why values of a case are withheld."""
        own = self.values.get(case_id, {})
        return {f"withheld/{name}": each.withheld for name, each in own.items() if each.withheld}


def list_stated(case: Case) -> dict[str, float]:
    """Return the numbers among the targets and the further columns of a case."""
    found = {name: value for name, value in case.targets.items() if isinstance(value, float)}
    for name, text in case.metadata.items():
        with suppress(ValueError):
            found.setdefault(name, float(text))
    return {name: value for name, value in found.items() if math.isfinite(value) and not name.endswith("_frame")}


def measure_stated(
    plan: EvaluationPlan, predictor: Predictor, videos: Sequence[Case], windows: Windows
) -> tuple[EvaluationPlan, Measured] | None:
    """Measure the prepared videos as ``predict`` does, and return the plan of their comparison; None without one.

    Raises:
        DataError: a share is stated as a fraction.
    """
    names = list(dict.fromkeys(name for case in videos for name in list_stated(case)))
    known = next(filter(None, (_measure(predictor, case, windows) for case in videos[:3])), ()) if names else ()
    columns = {name: value for name in names if (value := _find(name, known))}
    cases = [case for case in videos if list_stated(case).keys() & columns.keys()]
    if not cases:
        return None
    for name, value in columns.items():
        if value.unit == "%" and all(abs(list_stated(case).get(name, 0)) <= 1 for case in cases):
            raise DataError(f"The column {name} seems to hold fractions. State it in percent, as in 55.")
    processes = predictor.accelerator
    group = create_waiting_group(processes.num_processes)
    values = {}
    with predictor.progress:
        for case in predictor.progress.track(cases[processes.process_index :: processes.num_processes], "measuring"):
            found = _measure(predictor, case, windows)
            values[case.case_id] = {name: _choose(name, found) for name in columns}
    return _plan_comparison(plan, columns, gather_results(values, processes.num_processes, group))


def _plan_comparison(
    plan: EvaluationPlan, columns: Mapping[str, Value], values: Mapping[str, Mapping[str, Value]]
) -> tuple[EvaluationPlan, Measured]:
    """Give each case its stated values as targets, unless the measured one is withheld. Notes count those."""
    cases = [case for case in plan.cases if case.case_id in values]
    notes = list(plan.notes)
    for name, known in columns.items():
        reasons = [values[case.case_id][name].withheld for case in cases if name in list_stated(case)]
        notes.append(f"the stated {name} is compared with the measured {known.column}")
        if withheld := Counter(filter(None, reasons)):
            each = "; ".join(f"{reason} ({count})" for reason, count in withheld.most_common())
            notes.append(
                f"{name} is withheld in {withheld.total()} of {len(reasons)} cases, which enter no mean: {each}"
            )
    outputs = tuple(OutputSpec(name=name, task="regression", classes=(name,)) for name in columns)
    labelled = []
    for case in cases:
        given = {name for name, value in values[case.case_id].items() if not value.withheld}
        targets = {name: number for name, number in list_stated(case).items() if name in given}
        labelled.append(replace(case.restrict_to(outputs), targets=targets))
    if not any(case.targets for case in labelled):
        raise DataError("\n".join(["No stated value can be compared.", *notes[len(plan.notes) :]]))
    info = replace(plan.info, outputs=outputs, pooling={}, form={}, calibration=(), depends_on_position=False)
    settings = replace(plan.composed.config.evaluate, overlays=0, changed_cases=0, frames_alone=0)
    compared = replace(
        plan,
        info=info,
        composed=replace(plan.composed, config=replace(plan.composed.config, evaluate=settings, metrics=_METRICS)),
        matching=None,
        outputs=outputs,
        metrics=_METRICS,
        cases=labelled,
        notes=notes,
        stated={name: value.column for name, value in columns.items()},
    )
    return compared, Measured(info, values)


def _measure(predictor: Predictor, case: Case, windows: Windows) -> Sequence[Value]:
    """Return nothing for a video that cannot be read."""
    try:
        return predictor.predict(case, windows).values
    except DataError:
        return ()


def _find(name: str, values: Iterable[Value]) -> Value | None:
    """Return the value that a column names, with or without a unit."""
    word = name.strip().lower().replace(" ", "_").replace("-", "_")
    words = {_ALIASES.get(each, each) for each in (word, word.removesuffix("_mm"))}
    return next((value for value in values if value.column == word or value.name in words), None)


def _choose(name: str, values: Sequence[Value]) -> Value:
    """Return the value to compare with a column, or the reason why there is none."""
    value = _find(name, values)
    if value is None:
        return Value(name, withheld="it was not measured" if values else "the video cannot be read")
    if value.unit == "pixels" and not name.lower().endswith("pixels"):
        return replace(value, withheld=value.withheld or "the pixel spacing is unknown")
    return value
