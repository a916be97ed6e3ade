"""The figure of a comparison that shows frame, truth and every model's masks side by side, for three cases."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from medvid.evaluation.analysis.contrast import common_metrics
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.evaluator import prepare_scoring
from medvid.evaluation.plan import plan_evaluation
from medvid.experiments.compare.compare import Comparison, Entry
from medvid.experiments.compare.elsewhere import OtherData
from medvid.formatting import metric_name, number
from medvid.prediction.colours import foreground, palette
from medvid.prediction.drawing import Bytes
from medvid.prediction.predictor import Predictor
from medvid.prediction.prompts import Prompts
from medvid.reports.overlay import draw_still, frames_of
from medvid.reports.render.plots import in_legend, open_paper_figure, wrap
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.parsing import as_word
from medvid.system.reuse import indexed_once
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.errors import DataError
from medvid_core.metrics import Metric

# What the two extreme cases are called, by the sign of their gain.
_BEST = {1: "Largest gain", 0: "A tie (no case gains)", -1: "Smallest loss (no case gains)"}
_WORST = {-1: "Largest loss", 0: "A tie (no case loses)", 1: "Smallest gain (no case loses)"}


def choose_examples(gains: Mapping[str, float]) -> dict[str, str]:
    """Return what each chosen case is an example of, given the gain of every case; larger gains are better."""
    ranked = sorted(gains, key=gains.__getitem__)
    best = ranked[-1]
    worst = ranked[0]
    roles = (
        (ranked[(len(ranked) - 1) // 2], "Median case"),
        (best, _BEST[np.sign(gains[best])]),
        (worst, _WORST[np.sign(gains[worst])]),
    )
    chosen: dict[str, str] = {}
    for case_id, role in roles:
        chosen[case_id] = f"{chosen[case_id]}, and {role.lower()}" if case_id in chosen else role
    return chosen


def draw_examples(found: Comparison, device: torch.device, other: OtherData | None, pdf: Path) -> None:
    """Draw the cases in which the second row differs from the first by the median, and by the most."""
    from matplotlib.patches import Patch

    if not all(run.settings["evaluate.overlays"] for entry in found.rows for run in entry.runs):
        raise DataError("evaluate.overlays=0 allows no pictures of patients.")
    if len(found.rows) < 2:
        raise DataError("There is only one row.")
    rival = found.rows[1]
    name, differences = _subtract_cases(found, rival)
    sign = 1 if found.is_higher_better(name) else -1
    roles = choose_examples({case_id: sign * value for case_id, value in differences.items()})
    painter = _Painter(device, other)
    prompted_first = sorted(found.rows, key=lambda entry: entry.runs[0].settings["evaluate.prompt"] == "none")
    with indexed_once():
        overlays = {entry.name: painter.paint_row(entry, list(roles)) for entry in prompted_first}

    heads = ["Frame", "Truth", *(entry.label for entry in found.rows)]
    side = 9.2 / len(heads)
    heads = [wrap(head, side) for head in heads]
    shapes = [
        min(1.5, image.shape[0] / image.shape[1]) for image, _ in (painter.originals[case_id] for case_id in roles)
    ]
    heights = [0.18 * max(len(head.splitlines()) for head in heads), *(side * shape + 0.5 for shape in shapes)]
    title = f"Cases of {found.first_run.data_name}, by {metric_name(name)}: {rival.name} minus {found.reference}"
    note = "Each case shows its scored frame with the largest true mask; dashes outline the truth. Scores are those of "
    note += "the whole case" + (", with the first seed." if any(len(entry.runs) > 1 for entry in found.rows) else ".")
    classes = foreground(painter.classes)
    legend_columns = max(1, 90 // (max(map(len, classes.values())) + 8))
    heights.append(0.25 * math.ceil(len(classes) / legend_columns))
    with open_paper_figure(pdf, title, note, 9.2, sum(heights)) as figure:
        header, *bands, legend = figure.subfigures(len(heights), height_ratios=heights)
        for column, head in enumerate(heads):
            header.text((column + 0.5) / len(heads), 0, head, ha="center", va="bottom", size=10)
        for band, (case_id, role) in zip(bands, roles.items(), strict=True):
            gap = f"{'+' * (differences[case_id] > 0)}{number(differences[case_id])}"
            words = f"{role}: {metric_name(name)} {gap} in {case_id}, frame {painter.frames[case_id]}"
            band.suptitle(wrap(words, 9.2), x=0.005, ha="left", size=10.5, weight="bold")
            pictures = [*painter.originals[case_id], *(overlays[entry.name][case_id] for entry in found.rows)]
            scores = ["", "", *(number(entry.runs[0].number(case_id, name)) for entry in found.rows)]
            for axes, picture, score in zip(band.subplots(1, len(heads)), pictures, scores, strict=True):
                axes.imshow(picture, interpolation="none")
                axes.set(xticks=[], yticks=[], xlabel=score, frame_on=False)
        colours = palette(len(painter.classes)) / 255
        patches = [Patch(color=colours[value], label=in_legend(label)) for value, label in classes.items()]
        legend.legend(handles=patches, loc="center", ncols=legend_columns, borderpad=0)


def _subtract_cases(found: Comparison, rival: Entry) -> tuple[str, dict[str, float]]:
    """Return the first value of masks that single cases have, and each case's difference from the reference in it."""
    ours = rival.runs[0]
    theirs = found.rows[0].runs[0]
    of_masks = {metric.name for metric in common_metrics([ours, theirs]) if isinstance(metric, Metric)}
    for name in (name for name in found.main if name in of_masks):
        differences = {case_id: ours.number(case_id, name) - theirs.number(case_id, name) for case_id in ours.rows}
        if known := {case_id: value for case_id, value in differences.items() if math.isfinite(value)}:
            return name, known
    raise DataError("No metric of masks has a value for single cases. Add dice to the metrics.")


class _Painter:
    """Predicts cases again as they were scored, and draws the masks of all rows on the same frame.

    Attributes:
        classes: of the masks.
        frames: by case id, the number of the frame that is shown.
        originals: by case id, that frame as it is, and with its true masks.
    """

    def __init__(self, device: torch.device, other: OtherData | None) -> None:
        self.device = device
        self.other = other
        self.classes: Sequence[str] = ()
        self.frames: dict[str, int] = {}
        self.originals: dict[str, tuple[Bytes, Bytes]] = {}

    def paint_row(self, entry: Entry, case_ids: Sequence[str]) -> dict[str, Bytes]:
        """Return the overlay of each case, from the run that tested it."""
        by_run: dict[Path, list[str]] = {}
        for case_id in case_ids:
            by_run.setdefault(entry.directory if self.other else entry.find_run(case_id), []).append(case_id)
        try:
            painted = (self._paint_run(run, entry.runs[0], own) for run, own in by_run.items())
            return {name: picture for of_run in painted for name, picture in of_run}
        except Exception as error:  # it may come from the user's network
            raise DataError(f"The cases cannot be predicted again by {entry.name}: {error}") from error

    def _paint_run(self, run: Path, scored: FinishedRun, case_ids: Sequence[str]) -> Iterator[tuple[str, Bytes]]:
        predictor = Predictor.load(run, device=self.device)
        if self.other:
            plan = plan_evaluation(predictor.stored, self.other.place, None, self.other.settings, ())
        else:
            is_rescored = scored.trainings[0].evaluation is not None
            settings = [as_word(key, scored.settings[key]) for key in VALIDATION_KEYS] if is_rescored else []
            plan = plan_evaluation(predictor.stored, None, str(scored.record.get("split")), settings, ())
        plan = replace(plan, cases=[case for case in plan.cases if case.case_id in case_ids])
        scorer, cases, _ = prepare_scoring(plan, predictor)
        if len(cases) < len(case_ids):
            raise DataError("The data have lost some of the cases that were scored.")
        assert scorer.masks is not None
        self.classes = scorer.masks.classes
        for case in cases:
            if case.case_id not in self.frames:
                self.frames[case.case_id] = choose_frame(case, scorer.prompts(case))
            wanted = self.frames[case.case_id]
            frame = next(frames_of(scorer.segment(predictor.model, case), case, range(wanted, wanted + 1)))
            assert frame.truth is not None
            truth = replace(frame, predicted=np.where(frame.truth == UNLABELLED, 0, frame.truth), truth=None)
            still = draw_still(truth, len(self.classes), case.shown_aspect)
            self.originals.setdefault(case.case_id, (still.image, still.overlay))
            yield case.case_id, draw_still(frame, len(self.classes), case.shown_aspect).overlay


def choose_frame(case: Case, prompts: Prompts | None) -> int:
    """Return the scored frame with the largest true mask. A frame that served as a prompt is not scored."""
    size = image_size(case.streams["video"])

    def measure_mask(frame: int) -> int:
        mask, is_labelled = read_case_masks(case, [frame], size)
        return int(np.count_nonzero(mask[mask != UNLABELLED])) if is_labelled[0] else -1

    prompted = prompts.frames if prompts else ()
    return max(
        (frame for frame in range(case.frames) if case.is_labelled(frame) and frame not in prompted), key=measure_mask
    )
