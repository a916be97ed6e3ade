"""Frame-level tasks: frame classification (actions, phases) and anomaly detection.

Each class implements `medvid_core.tasks.Task`. An *output* is one thing that a model predicts, and a *case* is one
video with its ground truth. The methods, by purpose:

- Training: ``known_values`` collects the targets, and ``constant`` is the best constant prediction for them.
- Ranking: ``fit`` scores how well one case is predicted, higher being better.
- Tables: ``columns`` writes a case's row of ``cases.csv``, and ``frame_columns`` a frame's row of ``frames.csv``.
  ``read`` parses both into (prediction, ground truth of the video, ground truth of its frames); NaN is unknown.
- The HTML report: ``words`` is the caption of a video, and ``track`` the timeline under it. ``heads`` and ``cells`` are
  the headers and one row of the table of cases, and ``pictures`` are the figures.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from medvid.cohort.targets import collect_frame_labels
from medvid.formatting import UNDEFINED, number
from medvid.measuring.vocabulary import find_background
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, Task, Track, parse_class_index, parse_number, parse_numbers
from medvid_standard.metrics.anomaly_scores import compute_video_scores
from medvid_standard.metrics.operating_point import choose_alarm_thresholds
from medvid_standard.tasks.clips import Classification
from medvid_standard.tasks.regression import format_short


class FrameClassification(Classification):
    """One of several classes for every frame: an action, a phase."""

    name = "frame_classification"
    fit_meaning = "the mean probability given to the true class of each frame"
    belongs_to = "frame"
    of_cases = False  # a video as a whole has no target
    metrics: tuple[str, ...] = (
        *("frame-f1", "frame-accuracy", "segmental-f1", "edit-score"),
        *("phase-jaccard", "phase-precision", "phase-recall", "duration-error"),
    )

    def further_metrics(self, output: OutputSpec, cases: Sequence[Case]) -> tuple[str, ...]:
        """Return the metrics of bouts (separate episodes of an action), if there is a background class."""
        has_background = find_background(output.classes) >= 0
        return ("segmental-f1-foreground", "count-error") if has_background else ()

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the classes that occur in any frame."""
        return {output.classes[int(value)] for value in collect_frame_labels([case], output)}

    def known_values(self, cases: Sequence[Case], output: OutputSpec) -> Floats:
        """Return the classes of all frames."""
        return collect_frame_labels(cases, output)

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the mean probability of the true classes."""
        true = case.true_frames.get(output.name)
        if true is None or np.isnan(true).all():
            return math.nan
        is_labelled = ~np.isnan(true)
        return float(case.predicted[output.name][is_labelled, true[is_labelled].astype(int)].mean())

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return nothing: a video as a whole has no class."""
        return {}

    def frame_columns(self, output: OutputSpec, predicted: Floats, true: Floats) -> dict[str, Any]:
        """Return the columns of a classification, for a frame."""
        name = output.name
        return {
            f"true/{name}": "" if math.isnan(true) else output.classes[int(true)],
            f"predicted/{name}": output.classes[int(self.decide(predicted))],
            **{f"p/{name}/{label}": p for label, p in zip(output.classes, predicted.tolist(), strict=True)},
        }

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Read probabilities and the true class of every frame."""
        predicted = np.array([parse_numbers(frame_row, f"p/{output.name}", output.classes) for frame_row in frames])
        true = np.array([parse_class_index(frame_row[f"true/{output.name}"], output.classes) for frame_row in frames])
        return predicted, np.array(math.nan), true

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return a line with the accuracy on the frames that have ground truth."""
        true = case.true_frames.get(output.name)
        if true is None or np.isnan(true).all():
            return []
        is_labelled = ~np.isnan(true)
        is_correct = self.decide(case.get_weighted(output.name)[is_labelled]) == true[is_labelled]
        return [f"{output.name}: {is_correct.mean():.0%} of {is_labelled.sum()} frames right"]

    def track(self, output: OutputSpec, case: ScoredCase) -> Track | None:
        """Return the timeline of predicted and true classes."""
        predicted = self.decide(case.get_weighted(output.name)).astype(np.float64)
        truth = case.true_frames.get(output.name, np.full(len(predicted), math.nan))
        return Track(output.name, curve=None, bands=predicted, truth=truth, classes=output.classes)

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return no column headers: a video as a whole has no class."""
        return []

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return no cells: a video as a whole has no class."""
        return []

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return the confusion matrix of frames, and timelines of ground truth above prediction."""
        from medvid_standard.tasks import figures

        return figures.render_frame_figures(output, cases)


class Anomaly(Task):
    """How abnormal every frame is: a score, higher means more abnormal. Frames or whole videos are labelled 0 or 1."""

    name = "anomaly"
    fit_meaning = "how high abnormal frames score and how low normal ones do"
    belongs_to = "frame"
    optional = ("abnormal",)  # models may learn from normal videos only
    alarms = ("frame", "video")
    metrics = ("anomaly-auroc", "frame-auroc", "frame-ap", "video-auroc", "video-ap")

    def further_metrics(self, output: OutputSpec, cases: Sequence[Case]) -> tuple[str, ...]:
        """Return the scores of alarms, whose threshold is chosen when training ends."""
        return ("events-found", "false-alarms", "false-alarm-time", "alarm-delay")

    def wrong_values(self, output: OutputSpec, known: Floats) -> tuple[Floats, str]:
        """Return the targets that are neither 0 nor 1, and a description of the valid values."""
        return known[(known != 0) & (known != 1)], "0 or 1"

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the names of the two classes."""
        return ("normal", "abnormal")

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return which of ``normal`` and ``abnormal`` occur among a case's video and frame labels."""
        video_labels = np.ravel(np.asarray(case.targets.get(output.name, ()), np.float64))
        frame_labels = collect_frame_labels([case], output)
        return {_name_anomaly_label(label) for label in (*video_labels, *frame_labels)}

    def stratum(self, case: Case, output: OutputSpec) -> str:
        """Decide whether a video is ``normal``, ``abnormal`` or ``unknown``. One abnormal frame makes it abnormal."""
        return "abnormal" if "abnormal" in self.classes_in(case, output) else super().stratum(case, output)

    @property
    def axes(self) -> str:
        """One score per frame."""
        return "[B,T]"

    def shape(self, output: OutputSpec, video: tuple[int, ...]) -> tuple[int, ...]:
        """Return [B,T]."""
        return video[:2]

    def known_values(self, cases: Sequence[Case], output: OutputSpec) -> Floats:
        """Return the labels of all frames, or those of the cases if no frame has one."""
        frames = collect_frame_labels(cases, output)
        return frames if len(frames) else super().known_values(cases, output)

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the same score for all."""
        return np.array(0.0)

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the mean frame score, negated for normal frames; without frame labels, use the whole video."""
        true = case.true_frames.get(output.name)
        if true is None:
            return super().fit(output, case)
        is_known = ~np.isnan(true)
        if not is_known.any():
            return math.nan
        predicted = case.predicted[output.name]
        return float(np.where(true > 0, predicted, -predicted)[is_known].mean())

    def choose_alarms(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the scores that 95 % of normal frames, and of normal videos, do not exceed."""
        return choose_alarm_thresholds(output, cases)

    def _fit(self, predicted: Floats, true: Floats) -> float:
        """Score a video without frame labels, for ``Task.fit``: its highest score, negated if it is normal."""
        return float(predicted.max() if true > 0 else -predicted.max())

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/<output>`` and ``score/<output>``, the mean of the highest sixteenth of its frames."""
        true = case.true.get(output.name)
        video_score, _ = compute_video_scores(case.predicted[output.name])
        return {
            f"true/{output.name}": math.nan if true is None else float(true),
            f"score/{output.name}": video_score,
        }

    def frame_columns(self, output: OutputSpec, predicted: Floats, true: Floats) -> dict[str, Any]:
        """Return ``true/<output>`` and ``score/<output>`` of a frame."""
        return {f"true/{output.name}": float(true), f"score/{output.name}": float(predicted)}

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Read scores and labels of the frames, and the label of the video."""
        name = output.name
        predicted = np.array([parse_number(frame_row[f"score/{name}"]) for frame_row in frames])
        true = np.array([parse_number(frame_row[f"true/{name}"]) for frame_row in frames])
        return predicted, np.array(parse_number(row[f"true/{name}"])), true

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the score of the video, and whether it is abnormal."""
        row = self.columns(output, case)
        true = row[f"true/{output.name}"]
        truth_text = "" if math.isnan(true) else f", truly {_name_anomaly_label(true)}"
        return [f"{output.name}: score {format_short(row[f'score/{output.name}'])}{truth_text}"]

    def track(self, output: OutputSpec, case: ScoredCase) -> Track | None:
        """Return the curve of scores."""
        predicted = case.predicted[output.name]
        truth = case.true_frames.get(output.name, np.full(len(predicted), math.nan))
        return Track(output.name, curve=predicted, bands=None, truth=truth, classes=output.classes or ("abnormal",))

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the report's column headers for ground truth and score."""
        return [f"true{of}", f"score{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return whether a video is abnormal, and its score."""
        true = row.get(f"true/{output.name}", math.nan)
        true_label = UNDEFINED if math.isnan(true) else _name_anomaly_label(true)
        return [true_label, number(row.get(f"score/{output.name}", math.nan))]

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return the score distributions of normal and abnormal frames and videos, and their ROC curves."""
        from medvid_standard.tasks import figures

        return figures.render_anomaly_figures(output, cases)

    def about_positive(self, output: OutputSpec) -> str:
        """Return a sentence that states that abnormal is positive."""
        return f"{output.name}: abnormal is positive."


def _name_anomaly_label(label: float) -> str:
    return "abnormal" if label > 0 else "normal"
