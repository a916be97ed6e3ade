"""Reports of study-level predictions, which pool the predictions for the videos (clips) of one examination.

They hold the tables of studies and videos, the scores of simpler pooling methods, and the weight of each video.

A study is a `Case` whose ``clips`` are its N videos. Its prediction is a `ScoredCase`. For an output of K values:

    predicted[output]   [K]     the pooled prediction of the study
    clips[output]       [N,K]   the prediction of each video
    weights[output]     [N,K]   the pooling weights of each video; NaN if it could not be read

`write_studies` writes the files after scoring, and `read_studies` reads ``studies.json`` for the HTML page::

    {"answered": 40,
     "metric": "auroc",
     "scores": [{"name": "mean of all videos", "answers": 40, "patients": 38, "value": [0.91, 0.82, 0.97]}, …],
     "shown": [{"id": "study-7", "words": "…", "clips": [{"id", "view", "words", "weight", "image"}, …]}, …]}

``answered`` and ``answers`` count predictions, ``value`` is the metric with its 95 % interval, ``shown`` holds the best
and the worst studies, and ``words`` is a prediction as text.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image

from medvid.evaluation.analysis.proportions import count_denominator_patients
from medvid.formatting import as_float, format_with_interval
from medvid.media.text import read_redacted_frame
from medvid.reports.ranking import select_best_and_worst
from medvid.reports.render.draw import as_webp, compute_display_size, data_uri
from medvid.reports.render.tables import TextTable
from medvid.reports.result_tables import name_with_arrow
from medvid.reports.rundata import RunData
from medvid.statistics.bootstrap import bootstrap
from medvid.statistics.intervals import fall_back_to_wilson
from medvid.statistics.patients import group_by_patient
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.inference.scored_cases import make_case_columns
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import write_rows
from medvid_core.metrics import CaseMetric, ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from medvid.evaluation.scored import Scored

MAX_SHOWN_VIDEOS = 8
"""Videos of a study in the report: those with the largest weights."""

PredictedStudy = tuple[Case, ScoredCase]
"""A study and its pooled prediction."""

_THUMBNAIL_SIDE = 192
"""The maximum side of a video's thumbnail, in pixels."""


def _list_readable_videos(prediction: ScoredCase) -> list[int]:
    """Return the indices of the videos that could be read. The others have weights of NaN."""
    weights_by_video = next(iter(prediction.weights.values()))
    return [index for index, weights in enumerate(weights_by_video) if not np.isnan(weights).all()]


def _average_videos(prediction: ScoredCase, video_indices: Sequence[int]) -> ScoredCase:
    """Return the mean of the predictions of some of a study's videos."""
    means = {name: values[list(video_indices)].mean(0) for name, values in prediction.clips.items()}
    return replace(prediction, predicted=means)


def _get_video_prediction(prediction: ScoredCase, video_index: int) -> ScoredCase:
    return _average_videos(prediction, [video_index])


def _compute_video_weights(prediction: ScoredCase) -> Floats:
    """Return the pooling weight of each video [N], averaged over all outputs and classes."""
    weights_by_output = [weights.mean(axis=1) for weights in prediction.weights.values()]
    video_weights: Floats = np.nan_to_num(np.mean(weights_by_output, axis=0))
    return video_weights


def choose_leading_video(case: Case, prediction: ScoredCase) -> Case:
    """Return the video to show for a case: of a study, the one with the largest weight."""
    return case.clips[int(_compute_video_weights(prediction).argmax())] if prediction.weights else case


def _make_columns(kind: str, output: OutputSpec, values: Floats) -> dict[str, float]:
    """Return the CSV cells ``kind/output``, or ``kind/output/label`` if the output has several labels."""
    labels = task_of(output).labels(output)
    suffixes = [output.name] if len(labels) == 1 else [f"{output.name}/{label}" for label in labels]
    return {f"{kind}/{suffix}": float(value) for suffix, value in zip(suffixes, values, strict=True)}


def write_study_tables(
    folder: Path,
    studies: Sequence[PredictedStudy],
    outputs: Sequence[OutputSpec],
    withheld: Mapping[str, str] | None = None,
) -> None:
    """Write ``studies.csv``, with the standard deviation over videos as ``spread``, and ``clips.csv`` with weights.

    ``withheld`` maps the name of each withheld prediction to the reason, which is added to every row of both tables.
    """
    study_rows = []
    video_rows = []
    for study, prediction in studies:
        study_rows.append(_make_study_row(study, prediction, outputs))
        video_rows += _make_video_rows(study, prediction, outputs)
    reasons = {f"withheld/{name}": reason for name, reason in (withheld or {}).items()}
    write_rows(folder / "studies.csv", [row | reasons for row in study_rows])
    write_rows(folder / "clips.csv", [row | reasons for row in video_rows])


def _make_study_row(study: Case, prediction: ScoredCase, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return the row of a study in ``studies.csv``."""
    readable = _list_readable_videos(prediction)
    row: dict[str, Any] = {"study_id": study.case_id, "group_id": study.group_id}
    row |= {"clips_used": len(readable), "clips_found": study.metadata["clips"], "views": study.view}
    row |= make_case_columns(prediction, outputs)
    for output in outputs:
        values = prediction.clips[output.name][readable]
        deviation = values.std(0, ddof=1) if len(readable) > 1 else values[0] * math.nan
        row |= _make_columns("spread", output, deviation)
    return row


def _make_video_rows(study: Case, prediction: ScoredCase, outputs: Sequence[OutputSpec]) -> list[dict[str, Any]]:
    """Return the rows of a study's videos in ``clips.csv``."""
    readable = _list_readable_videos(prediction)
    rows = []
    for index, video in enumerate(study.clips):
        row: dict[str, Any] = {"study_id": study.case_id, "group_id": study.group_id}
        row |= {"case_id": video.case_id, "view": video.view}
        if index in readable:
            row |= make_case_columns(_get_video_prediction(prediction, index), outputs)
        else:
            row["problem"] = "unreadable"
        for output in outputs:
            row |= _make_columns("weight", output, prediction.weights[output.name][index])
        rows.append(row)
    return rows


def write_studies(scored: Scored) -> None:
    """Write the tables of study-level predictions, and ``studies.json`` for `read_studies`."""
    predictions = {row["case_id"]: row.scored for row in scored.rows if row.scored and row.scored.clips}
    studies = {case.case_id: (case, predictions[case.case_id]) for case in scored.cases if case.case_id in predictions}
    if not studies:
        return
    metric = scored.scorer.metrics[0]
    outputs = scored.scorer.non_mask_outputs
    assert isinstance(metric, CaseMetric)
    write_study_tables(scored.folder, list(studies.values()), outputs)
    num_examples = scored.scorer.settings.overlays
    best, worst = select_best_and_worst(scored.rows, metric.name, scored.metrics[metric.name], num_examples, outputs)
    labelled = [(study, prediction) for study, prediction in studies.values() if prediction.true]
    summary = {
        "answered": len(studies),
        "metric": metric.column(metric.outputs[0]),
        "scores": list(_score_poolings(labelled, metric, scored.record["studies"]["pool"])),
        "shown": [_describe_study(*studies[name], outputs) for name in (*best, *worst)],
    }
    write_json(scored.folder / "studies.json", summary)


def _predict_by_pooling(studies: Sequence[PredictedStudy], pool: str) -> dict[str, list[ScoredCase]]:
    """Return the studies' predictions by pooling method: the model's, the mean of all videos, and that of each view."""
    by_pooling = {f"pooled: {pool}": [prediction for _, prediction in studies]}
    if pool != "mean":
        by_pooling["mean of all videos"] = [
            _average_videos(prediction, _list_readable_videos(prediction)) for _, prediction in studies
        ]
    views = sorted({video.view for study, _ in studies for video in study.clips if video.view})
    if len(views) > 1:
        for view in views:
            by_pooling[f"view {view} alone"] = list(_predict_from_view(studies, view))
    return by_pooling


def _predict_from_view(studies: Sequence[PredictedStudy], view: str) -> Iterator[ScoredCase]:
    """Yield each study's mean prediction over its videos of one view. A study without such a video is skipped."""
    for study, prediction in studies:
        video_indices = [index for index in _list_readable_videos(prediction) if study.clips[index].view == view]
        if video_indices:
            yield _average_videos(prediction, video_indices)


def _score_poolings(studies: Sequence[PredictedStudy], metric: CaseMetric, pool: str) -> Iterator[dict[str, Any]]:
    """Yield the metric for each pooling method, with 95 % intervals over patients, and last without any pooling."""
    column = metric.column(metric.outputs[0])

    def score(cases: Sequence[ScoredCase]) -> dict[str, float]:
        return {"value": metric.summarise(cases).get(column, math.nan)}

    for name, cases in _predict_by_pooling(studies, pool).items():
        if cases:
            cases_by_patient = group_by_patient(cases)
            num_patients = count_denominator_patients(metric, cases_by_patient.values())[column]
            bootstrap_interval = bootstrap(cases_by_patient, score, resamples=1000)["value"]
            interval = fall_back_to_wilson(bootstrap_interval, num_patients)
            yield _make_score_entry(name, cases, interval.value, interval.low, interval.high)
    videos = [
        _get_video_prediction(prediction, index)
        for _, prediction in studies
        for index in _list_readable_videos(prediction)
    ]
    yield _make_score_entry("each video by itself", videos, score(videos)["value"])  # too many to resample


def _make_score_entry(
    name: str, cases: Sequence[ScoredCase], value: float, low: float = math.nan, high: float = math.nan
) -> dict[str, Any]:
    """Return the entry of one pooling method in ``studies.json``, whose key ``answers`` counts the predictions."""
    return {"name": name, "answers": len(cases), "patients": len(group_by_patient(cases)), "value": (value, low, high)}


def _describe_study(study: Case, prediction: ScoredCase, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return a study's prediction as text, with a thumbnail, prediction and weight for each of its top videos."""
    weights = _compute_video_weights(prediction)
    heaviest_first = sorted(_list_readable_videos(prediction), key=lambda index: -weights[index])
    videos = []
    for index in heaviest_first[:MAX_SHOWN_VIDEOS]:
        video = study.clips[index]
        try:
            middle_frame = Image.fromarray(read_redacted_frame(video, video.frames // 2))
        except DataError:  # damaged since it was predicted
            continue
        without_labels = replace(_get_video_prediction(prediction, index), true={})
        videos.append(
            {
                "id": video.case_id,
                "view": video.view,
                "words": _format_prediction(without_labels, outputs),
                "weight": float(weights[index]),
                "image": _make_thumbnail_uri(middle_frame, video.shown_aspect),
            }
        )
    return {"id": study.case_id, "words": _format_prediction(prediction, outputs), "clips": videos}


def _format_prediction(prediction: ScoredCase, outputs: Sequence[OutputSpec]) -> str:
    return "; ".join(line for output in outputs for line in task_of(output).words(output, prediction))


def _make_thumbnail_uri(image: Image.Image, aspect: float) -> str:
    height, width = compute_display_size(image.height, image.width, min_side=1, max_side=_THUMBNAIL_SIDE, aspect=aspect)
    return data_uri(as_webp(image.resize((width, height))), "image/webp")


@dataclass(frozen=True)
class Studies:
    """The page's section on studies: the ``scores`` of each pooling method, and the best and worst studies."""

    scores: TextTable
    shown: Sequence[Mapping[str, Any]]


def read_studies(run: RunData) -> Studies | None:
    """Read ``studies.json``; None if the predictions are not pooled over studies."""
    summary = read_json(run.directory / "studies.json")
    if not summary or not run.record.get("studies"):
        return None
    metric_title = name_with_arrow(run.results, summary["metric"])
    head = ["predicted from", f"{metric_title} (95 % interval)", "predictions", "patients"]
    rows = [
        [
            score["name"],
            format_with_interval(*map(as_float, score["value"])),
            str(score["answers"]),
            str(score["patients"]),
        ]
        for score in summary["scores"]
    ]
    lead = (
        f"{summary['answered']} of {run.record['studies']['studies']} studies got a prediction. Intervals resample "
        "patients. Below are the best and the worst predictions, with the videos that had the largest weights; "
        "clips.csv has the weights of all."
    )
    return Studies(TextTable("One prediction per study", head, rows, lead), summary["shown"])
