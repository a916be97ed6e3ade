"""Tasks with an answer for every frame: actions and anomalies."""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from medvid.cohort.targets import of_frames
from medvid.formatting import UNDEFINED
from medvid.formatting import number as as_text
from medvid.measuring.vocabulary import find_background
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, Task, Track, index, number, numbers
from medvid_standard.metrics.anomaly import choose_alarms, video_scores
from medvid_standard.tasks.clips import Classification, short


class FrameClassification(Classification):
    """One of several classes for every frame: an action, a phase."""

    name = "frame_classification"
    fit_meaning = "the mean probability given to the true class of each frame"
    belongs_to = "frame"
    of_cases = False
    metrics: tuple[str, ...] = (
        *("frame-f1", "frame-accuracy", "segmental-f1", "edit-score"),
        *("phase-jaccard", "phase-precision", "phase-recall", "duration-error"),
    )

    def further_metrics(self, output: OutputSpec, cases: Sequence[Case]) -> tuple[str, ...]:
        """Return the scores of bouts, if a background lies between them."""
        return ("segmental-f1-foreground", "count-error") if find_background(output.classes) >= 0 else ()

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the classes that occur in any frame."""
        return {output.classes[int(value)] for value in of_frames([case], output)}

    def known_values(self, cases: Sequence[Case], output: OutputSpec) -> Floats:
        """Return the classes of all frames."""
        return of_frames(cases, output)

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the mean probability of the true classes."""
        frames = case.true_frames.get(output.name, np.full(1, math.nan))
        known = ~np.isnan(frames)
        if not known.any():
            return math.nan
        return float(case.predicted[output.name][known, frames[known].astype(int)].mean())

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
        predicted = np.array([numbers(line, f"p/{output.name}", output.classes) for line in frames])
        true = np.array([index(line[f"true/{output.name}"], output.classes) for line in frames])
        return predicted, np.array(math.nan), true

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return how many frames with known ground truth are right."""
        true = case.true_frames.get(output.name, np.full(1, math.nan))
        known = ~np.isnan(true)
        if not known.any():
            return []
        right = self.decide(case.get_weighted(output.name)[known]) == true[known]
        return [f"{output.name}: {right.mean():.0%} of {known.sum()} frames right"]

    def track(self, output: OutputSpec, case: ScoredCase) -> Track | None:
        """Return bands of classes."""
        predicted = self.decide(case.get_weighted(output.name)).astype(np.float64)
        truth = case.true_frames.get(output.name, np.full(len(predicted), math.nan))
        return Track(output.name, None, predicted, truth, output.classes)

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return none: a video as a whole has no class."""
        return []

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return none."""
        return []

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return the confusion matrix of frames, and timelines of ground truth above prediction."""
        from medvid_standard.tasks import figures

        return figures.of_frames(output, cases)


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
        """Allow 0 and 1."""
        return known[(known != 0) & (known != 1)], "0 or 1"

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the names of the two kinds."""
        return ("normal", "abnormal")

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return whether a case contains anything normal, or abnormal."""
        of_case = np.ravel(np.asarray(case.targets.get(output.name, ()), np.float64))
        return {"abnormal" if value > 0 else "normal" for value in (*of_case, *of_frames([case], output))}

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
        frames = of_frames(cases, output)
        return frames if len(frames) else super().known_values(cases, output)

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the same score for all."""
        return np.array(0.0)

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the mean frame score, negated for normal frames; without frame labels, use the whole video."""
        frames, predicted = case.true_frames.get(output.name), case.predicted[output.name]
        if frames is None:
            return super().fit(output, case)
        known = ~np.isnan(frames)
        return float(np.where(frames > 0, predicted, -predicted)[known].mean()) if known.any() else math.nan

    def choose_alarms(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the scores that 95 % of normal frames, and of normal videos, do not exceed."""
        return choose_alarms(output, cases)

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return float(predicted.max() if true > 0 else -predicted.max())

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/<output>`` and ``score/<output>``, the mean of the highest sixteenth of its frames."""
        true = case.true.get(output.name)
        return {
            f"true/{output.name}": math.nan if true is None else float(true),
            f"score/{output.name}": video_scores(case.predicted[output.name])[0],
        }

    def frame_columns(self, output: OutputSpec, predicted: Floats, true: Floats) -> dict[str, Any]:
        """Return ``true/<output>`` and ``score/<output>`` of a frame."""
        return {f"true/{output.name}": float(true), f"score/{output.name}": float(predicted)}

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Read scores and labels of the frames, and the label of the video."""
        name = output.name
        predicted, true = (np.array([number(line[f"{kind}/{name}"]) for line in frames]) for kind in ("score", "true"))
        return predicted, np.array(number(row[f"true/{name}"])), true

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the score of the video, and whether it is abnormal."""
        row = self.columns(output, case)
        known = row[f"true/{output.name}"]
        truly = "" if math.isnan(known) else ", truly abnormal" if known > 0 else ", truly normal"
        return [f"{output.name}: score {short(row[f'score/{output.name}'])}{truly}"]

    def track(self, output: OutputSpec, case: ScoredCase) -> Track | None:
        """Return the curve of scores."""
        predicted = case.predicted[output.name]
        truth = case.true_frames.get(output.name, np.full(len(predicted), math.nan))
        return Track(output.name, predicted, None, truth, output.classes or ("abnormal",))

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the labels of ground truth and score."""
        return [f"true{of}", f"score{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return whether a video is abnormal, and its score."""
        true = row.get(f"true/{output.name}", math.nan)
        known = UNDEFINED if math.isnan(true) else "abnormal" if true > 0 else "normal"
        return [known, as_text(row.get(f"score/{output.name}", math.nan))]

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return how normal and abnormal frames and videos score, and their ROC curves."""
        from medvid_standard.tasks import figures

        return figures.of_anomaly(output, cases)

    def about_positive(self, output: OutputSpec) -> str:
        """Say that abnormal is positive."""
        return f"{output.name}: abnormal is positive."
