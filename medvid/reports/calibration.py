"""The report on probability calibration: reliability diagrams, operating points and decision curves.

This module only formats the entries that `medvid.evaluation.analysis.calibration` computes. There is one entry for each
"finding", which is one class of an output. It holds the measures for up to two "states", ``uncalibrated`` and
``calibrated``, and each measure is a triple (value, lower bound, upper bound). An operating point is a threshold on the
probability, with the rule that chose it and the results that it gives.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from markupsafe import Markup

from medvid.evaluation.analysis.calibration import JsonDict
from medvid.evaluation.analysis.validation_fit import NOT_CALIBRATED
from medvid.evaluation.findings import TOO_FEW
from medvid.formatting import format_with_interval, number
from medvid.reports.render.pages import render
from medvid.reports.render.plots import ACCENT, INK, Axes, plot
from medvid.reports.render.tables import TextTable
from medvid.statistics.calibration import NUM_BINS
from medvid_core.errors import join_truncated

_STATES = {"uncalibrated": "Before calibration", "calibrated": "After calibration"}
_MEASURES = {
    "ece": (f"ECE, {NUM_BINS} bins", "about {chance:.3f} with this many cases"),
    "adaptive_ece": ("Adaptive ECE", "0; needs 200 cases"),
    "brier": ("Brier score", "0; guessing the prevalence gives {guess:.3f}"),
    "intercept": ("Intercept", "0; below: probabilities too high"),
    "slope": ("Slope", "1; below: overconfident"),
    "auroc": ("AUROC", "1; chance gives 0.5"),
}
"""For each measure of calibration, its title and a format string that describes its ideal value."""


@dataclass(frozen=True)
class _Finding:
    """One finding (a class of an output), with its entry from `assess`, its SVG plots and its tables."""

    entry: JsonDict
    name: str
    diagrams: Sequence[str]
    tables: Sequence[TextTable]
    decision_curve: str


def render_probabilities(entries: Sequence[JsonDict], has_patient_overlap: bool) -> Markup:
    """Return the HTML section for the entries from `assess`.

    ``has_patient_overlap`` is true if the model was trained on some of the evaluated patients.
    """
    rare = [_name_finding(entry) for entry in entries if entry["too_few"]]
    return render(
        "medvid/reports/templates/probabilities.html",
        findings=[_build_finding(entry) for entry in entries if not entry["too_few"]],
        too_few=f"Too few to judge {join_truncated(rare)}: {TOO_FEW}." if rare else "",
        has_patient_overlap=has_patient_overlap,
        NOT_CALIBRATED=NOT_CALIBRATED,
    )


def _name_finding(entry: JsonDict) -> str:
    return f"{entry['output']}: {entry['finding']}"


def _build_finding(entry: JsonDict) -> _Finding:
    states = [state for state in _STATES if state in entry]
    return _Finding(
        entry=entry,
        name=_name_finding(entry),
        tables=[_tabulate_measures(entry, states), _tabulate_operating_points(entry["operating_points"])],
        diagrams=[_plot_reliability(entry, state) for state in states],
        decision_curve=_plot_decision_curve(entry) if "decision_curve" in entry else "",
    )


def _tabulate_measures(entry: JsonDict, states: Sequence[str]) -> TextTable:
    """Return a row for each of the `_MEASURES`: its value before and after calibration, and its ideal value."""
    prevalence = entry["positive"] / entry["cases"]
    brier_of_guessing = prevalence * (1 - prevalence)  # the score of always predicting the prevalence
    ece_by_chance = entry[states[-1]]["ece_by_chance"]
    rows = []
    for name, (title, ideal) in _MEASURES.items():
        values = [format_with_interval(*entry[state][name]) for state in states]
        rows.append([title, *values, ideal.format(guess=brier_of_guessing, chance=ece_by_chance)])
    return TextTable("Calibration", ["measure", *states, "ideal"], rows)


def _tabulate_operating_points(points: Sequence[JsonDict]) -> TextTable:
    """Return a column for each operating point, with its threshold and its results, such as the sensitivity."""
    rows = [
        ["chosen on", *(point["chosen_on"] for point in points)],
        ["threshold", *(f"{point['threshold']:.4g}" for point in points)],
    ]
    for name in points[0]["values"]:
        values = [format_with_interval(*point["values"][name]) for point in points]
        rows.append([_format_measure_title(name), *values])
    return TextTable("Thresholds", ["operating point", *(point["rule"] for point in points)], rows)


def _format_measure_title(name: str) -> str:
    """Return the row title for a value of an operating point: ``ppv@0.05`` gives "PPV at 5 % prevalence"."""
    measure, _, prevalence = name.partition("@")
    if measure not in ("ppv", "npv"):
        return measure
    if not prevalence:
        return f"{measure.upper()} in these cases"
    return f"{measure.upper()} at {100 * float(prevalence):g} % prevalence"


def _plot_reliability(entry: JsonDict, state: str) -> str:
    """Return an SVG reliability diagram with a histogram below; ``state`` is ``calibrated`` or ``uncalibrated``."""
    bins = entry[state]["bins"]
    observed, low, high = np.array([bin_entry["observed"] for bin_entry in bins]).T
    predicted = [bin_entry["predicted"] for bin_entry in bins]
    title = _STATES[state] if "calibrated" in entry else "Not calibrated"

    def draw(axes: Axes) -> None:
        grid = axes.get_subplotspec().subgridspec(2, 1, height_ratios=(4, 1))
        axes.remove()
        curve_axes, histogram_axes = grid.subplots(sharex=True)
        curve_axes.plot([0, 1], [0, 1], ":", color=INK, linewidth=1)
        curve_axes.vlines(predicted, low, high, color=ACCENT, linewidth=1, alpha=0.6)
        curve_axes.plot(predicted, observed, "o-", color=ACCENT, ms=5)
        curve_axes.set(title=title, ylabel="fraction with the finding", xlim=(-0.02, 1.02), ylim=(-0.03, 1.03))
        bin_centres = [(bin_entry["bin"] + 0.5) / NUM_BINS for bin_entry in bins]
        bars = histogram_axes.bar(bin_centres, [bin_entry["cases"] for bin_entry in bins], 0.9 / NUM_BINS, color=ACCENT)
        histogram_axes.bar_label(bars, fontsize=8)
        histogram_axes.margins(y=0.35)
        histogram_axes.set(xlabel="predicted probability", ylabel="cases", yticks=[])

    return plot(draw, f"Reliability diagram of {_name_finding(entry)}, {state}", height=4.4)


def _plot_decision_curve(entry: JsonDict) -> str:
    """Return an SVG plot of the net benefit against the risk threshold, beside "treat all" and "treat none"."""
    curve = entry["decision_curve"]
    prevalence = entry["positive"] / entry["cases"]  # the highest possible net benefit

    def draw(axes: Axes) -> None:
        axes.plot(curve["threshold"], curve["model"], color=ACCENT, label="follow the model")
        axes.plot(curve["threshold"], curve["treat_all"], "--", color=INK, linewidth=1, label="treat all")
        axes.axhline(0, color=INK, linewidth=1, label="treat none")
        axes.set(title="Decision curve", xlabel="risk above which you would act", ylabel="net benefit")
        axes.set(xlim=(0, 1), ylim=(-0.2 * prevalence, 1.1 * prevalence))
        axes.legend(loc="best")

    return plot(draw, f"Decision curve of {_name_finding(entry)}")


def format_calibration(entries: Sequence[JsonDict]) -> list[str]:
    """Return, for the console, what calibration changed and what the thresholds from validation achieve."""
    lines = []
    for entry in entries:
        if entry.get("method", NOT_CALIBRATED) == NOT_CALIBRATED:
            continue
        changes = [
            f"{name} {' -> '.join(number(entry[state][name][0]) for state in _STATES if state in entry)}"
            for name in ("ece", "brier", "slope")
        ]
        lines.append(f"{_name_finding(entry)}, {entry['method']}: {', '.join(changes)}")
        # The last operating point is omitted: it was chosen on the scored cases themselves, not in validation.
        for point in entry["operating_points"][:-1]:
            values = ", ".join(
                f"{name} {number(value[0])}" for name, value in point["values"].items() if "npv" not in name
            )
            lines.append(f"  from {point['threshold']:.4g} ({point['rule']}): {values}")
    return lines
