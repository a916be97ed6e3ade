"""The video-level regression task, which implements `medvid_core.tasks.Task`.

An *output* is one thing that a model predicts. It consists of one or several *numbers*, which ``output.classes`` names.
A *case* is one video with its ground truth, and is a row of ``cases.csv``. For an output ``ef`` with one number::

    true/ef, predicted/ef
    55.0,    52.3

A *forecast* predicts a patient's next measurement. Its row also has the latest measurement (``last/ef``), and the ends
of a prediction interval (``lower/ef``, ``upper/ef``). ``implausible/ef`` says why a prediction is implausible.
"""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.formatting import number
from medvid.measuring.reasons import IMPLAUSIBLE
from medvid.measuring.vocabulary import is_ejection_fraction_name
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, Task, list_column_suffixes, parse_numbers

if TYPE_CHECKING:
    from torch import Tensor

_MAX_REPORTED_NUMBERS = 4
"""At most this many numbers of an output have columns in the report; all are in ``cases.csv``."""


class Regression(Task):
    """One or several numbers for a video."""

    name = "regression"
    fit_meaning = "the error"
    several = True  # a target has a value for each number
    numeric = True
    # The last two apply only if patients have earlier measurements.
    metrics = (
        *("mae", "rmse", "r2", "squared-correlation", "bland-altman", "auroc-below", "mae-low"),
        *("auroc-worsened", "c-index"),
    )

    def choose_metrics(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the default metrics, without those that use ejection fraction thresholds unless a target is an EF."""
        if any(map(is_ejection_fraction_name, (output.name, *output.classes))):
            return self.metrics
        return tuple(name for name in self.metrics if name not in ("auroc-below", "auroc-worsened"))

    # -- Ground truth

    def wrong_values(self, output: OutputSpec, known: Floats) -> tuple[Floats, str]:
        """Return the targets that are not finite, and a description of the valid values."""
        return known[~np.isfinite(known)], "a finite number"

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return no classes: regression has none."""
        return ()

    # -- Predictions

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the best constant prediction: the mean of each number over the ``known`` training targets."""
        num_targets = len(output.classes)
        values = known.reshape(len(known), -1)
        means = np.nanmean(values, 0) if len(values) else np.zeros(num_targets)
        return np.broadcast_to(means, (num_targets,)).copy()

    def shrink(self, output: OutputSpec, values: Tensor, fit: Any, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Shrink the predictions towards their baseline, and add a prediction interval to a forecast."""
        from medvid_standard.tasks.shrinking import shrink

        return shrink(output, values, fit, batch)

    def _fit(self, predicted: Floats, true: Floats) -> float:
        """Score one case for ranking, higher being better: the negated mean absolute error."""
        return -float(np.abs(predicted - true).mean())

    # -- Writing and reading cases.csv

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/`` and ``predicted/`` of each number; for a forecast also ``last/``, ``lower/``, ``upper/``."""
        from medvid_core.inference.running import INTERVAL_SUFFIX

        name = output.name
        true = case.true.get(name)
        last = case.last.get(name)  # the patient's latest measurement, for a forecast
        interval = case.predicted.get(name + INTERVAL_SUFFIX)
        row: dict[str, Any] = {}
        for target_index, number_name in enumerate(list_column_suffixes(output)):
            row[f"true/{number_name}"] = math.nan if true is None else float(true[target_index])
            row[f"predicted/{number_name}"] = float(case.predicted[name][target_index])
            if last is not None:
                row[f"last/{number_name}"] = float(last[target_index])
            if interval is not None:
                row[f"lower/{number_name}"], row[f"upper/{number_name}"] = interval.tolist()
            warning = _explain_implausible(output, target_index, row[f"predicted/{number_name}"])
            if warning:
                row[IMPLAUSIBLE + number_name] = warning
        return row

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Parse a row into the predicted numbers, the true ones, and None for the ground truth of frames."""
        return (
            parse_numbers(row, "predicted", list_column_suffixes(output)),
            parse_numbers(row, "true", list_column_suffixes(output)),
            None,
        )

    # -- The HTML report

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the caption of a video: a line for each number, such as ``ef: 52.3, truly 55.0``."""
        row = self.columns(output, case)
        lines = []
        for number_name in list_column_suffixes(output):
            true = row[f"true/{number_name}"]
            predicted = row[f"predicted/{number_name}"]
            truth_text = "" if math.isnan(true) else f", truly {format_short(true)}"
            prediction_text = "no prediction" if math.isnan(predicted) else format_short(predicted)
            lines.append(f"{number_name}: {prediction_text}{_format_warning(row, number_name)}{truth_text}")
        return lines

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the table's headers. ``of`` is a suffix that names the output, if the model has several."""
        if len(output.classes) == 1:
            return [f"true{of}", f"predicted{of}"]
        return [
            f"{label}, {kind}" for label in output.classes[:_MAX_REPORTED_NUMBERS] for kind in ("true", "predicted")
        ]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the table's cells for a row of ``cases.csv``: each true number, followed by its prediction."""
        cells = []
        for number_name in list_column_suffixes(output)[:_MAX_REPORTED_NUMBERS]:
            true = number(row.get(f"true/{number_name}", math.nan))
            predicted = number(row.get(f"predicted/{number_name}", math.nan))
            cells += [true, predicted + _format_warning(row, number_name)]
        return cells

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return the scatter plot of predicted against true, and the Bland-Altman plot."""
        from medvid_standard.tasks import figures

        return figures.render_regression_figures(output, cases)


def format_short(value: float) -> str:
    """Format a number briefly, for display next to a video."""
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.3g}"


def _format_warning(row: Mapping[str, Any], number_name: str) -> str:
    """Return the warning in brackets that follows an implausible prediction; empty if there is none."""
    warning = row.get(IMPLAUSIBLE + number_name)
    return f" ({warning})" if warning and isinstance(warning, str) else ""


def _explain_implausible(output: OutputSpec, target_index: int, value: float) -> str:
    """Return why a predicted number is impossible or unusual; empty if it is not. Metrics still count its error."""
    from medvid.measuring.readings import validate_predicted_number

    return str(validate_predicted_number(output, target_index, value).reason) if math.isfinite(value) else ""
