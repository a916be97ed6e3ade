"""Pooled answers: their tables, what simpler poolings reach, and which videos spoke for an answer."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image

from medvid.evaluation.analysis.contrast import count_patients
from medvid.formatting import as_float, in_brackets
from medvid.media.text import read_shown
from medvid.reports.ranking import best_and_worst
from medvid.reports.render.draw import as_webp, data_uri, fitted_size
from medvid.reports.render.tables import Table
from medvid.reports.result_tables import name_with_arrow
from medvid.reports.rundata import RunData
from medvid.statistics.intervals import bootstrap, bound_share, by_group
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.inference.answers import case_columns
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import write_rows
from medvid_core.metrics import CaseMetric, ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from medvid.evaluation.scored import Scored

SHOWN = 8
"""Videos of a study in the report: those with the largest weights."""

Answered = tuple[Case, ScoredCase]


def _readable(answer: ScoredCase) -> list[int]:
    return [number for number, own in enumerate(next(iter(answer.weights.values()))) if not np.isnan(own).all()]


def _mean_of(answer: ScoredCase, clips: Sequence[int]) -> ScoredCase:
    """Return the answer that the mean over some of a study's videos gives."""
    return replace(answer, predicted={name: values[list(clips)].mean(0) for name, values in answer.clips.items()})


def _weights(answer: ScoredCase) -> Floats:
    """Return the weight of each video [N], as the mean over all that is predicted."""
    found: Floats = np.nan_to_num(np.mean([weights.mean(1) for weights in answer.weights.values()], 0))
    return found


def leading(case: Case, answer: ScoredCase) -> Case:
    """Return the video to show for a case: of a study, the one with the largest weight."""
    return case.clips[int(_weights(answer).argmax())] if answer.weights else case


def _named(kind: str, output: OutputSpec, values: Floats) -> dict[str, float]:
    labels = task_of(output).labels(output)
    ends = [output.name] if len(labels) == 1 else [f"{output.name}/{label}" for label in labels]
    return {f"{kind}/{end}": float(value) for end, value in zip(ends, values, strict=True)}


def write_study_tables(
    folder: Path, studies: Sequence[Answered], outputs: Sequence[OutputSpec], withheld: Mapping[str, str] | None = None
) -> None:
    """Write ``studies.csv``, with the standard deviation over videos as ``spread``, and ``clips.csv`` with weights."""
    lines, clips = [], []
    for study, answer in studies:
        used, ids = _readable(answer), {"study_id": study.case_id, "group_id": study.group_id}
        line = {**ids, "clips_used": len(used), "clips_found": study.metadata["clips"], "views": study.view}
        line |= case_columns(answer, outputs)
        for output in outputs:
            values = answer.clips[output.name][used]
            line |= _named("spread", output, values.std(0, ddof=1) if len(used) > 1 else values[0] * math.nan)
        lines.append(line)
        for number, clip in enumerate(study.clips):
            own: dict[str, Any] = {**ids, "case_id": clip.case_id, "view": clip.view}
            own |= case_columns(_mean_of(answer, [number]), outputs) if number in used else {"problem": "unreadable"}
            for output in outputs:
                own |= _named("weight", output, answer.weights[output.name][number])
            clips.append(own)
    reasons = {f"withheld/{name}": reason for name, reason in (withheld or {}).items()}
    write_rows(folder / "studies.csv", [line | reasons for line in lines])
    write_rows(folder / "clips.csv", [clip | reasons for clip in clips])


def write_studies(scored: Scored) -> None:
    """Write the tables of pooled answers, and ``studies.json`` for `read_studies`."""
    answers = {row["case_id"]: row.scored for row in scored.rows if row.scored and row.scored.clips}
    studies = {case.case_id: (case, answers[case.case_id]) for case in scored.cases if case.case_id in answers}
    if not studies:
        return
    metric, outputs = scored.scorer.metrics[0], scored.scorer.others
    assert isinstance(metric, CaseMetric)
    write_study_tables(scored.folder, list(studies.values()), outputs)
    count = scored.scorer.settings.overlays
    best, worst = best_and_worst(scored.rows, metric.name, scored.metrics[metric.name], count, outputs)
    known = [(study, answer) for study, answer in studies.values() if answer.true]
    found = {
        "answered": len(studies),
        "metric": metric.column(metric.outputs[0]),
        "scores": list(_scores(known, metric, scored.record["studies"]["pool"])),
        "shown": [_shown(*studies[name], outputs) for name in (*best, *worst)],
    }
    write_json(scored.folder / "studies.json", found)


def _scores(studies: Sequence[Answered], metric: CaseMetric, pool: str) -> Iterator[dict[str, Any]]:
    """Yield the metric of the pooled answers and of simpler ones, with 95 % intervals over patients."""
    rivals = {f"pooled: {pool}": [answer for _, answer in studies]}
    if pool != "mean":
        rivals["mean of all videos"] = [_mean_of(answer, _readable(answer)) for _, answer in studies]
    views = sorted({clip.view for study, _ in studies for clip in study.clips if clip.view})
    for view in views if len(views) > 1 else ():
        own = [(answer, [n for n in _readable(answer) if study.clips[n].view == view]) for study, answer in studies]
        rivals[f"view {view} alone"] = [_mean_of(answer, clips) for answer, clips in own if clips]

    def score(cases: Sequence[ScoredCase]) -> dict[str, float]:
        return {"value": metric.summarise(cases).get(metric.column(metric.outputs[0]), math.nan)}

    def line(name: str, cases: Sequence[ScoredCase], *value: float) -> dict[str, Any]:
        return {"name": name, "answers": len(cases), "patients": len(by_group(cases)), "value": value}

    for name, cases in rivals.items():
        if cases:
            patients = count_patients(metric, by_group(cases).values())[metric.column(metric.outputs[0])]
            found = bound_share(bootstrap(by_group(cases), score, resamples=1000)["value"], patients)
            yield line(name, cases, found.value, found.low, found.high)
    videos = [_mean_of(answer, [number]) for _, answer in studies for number in _readable(answer)]
    yield line("each video by itself", videos, score(videos)["value"], math.nan, math.nan)  # too many to resample


def _shown(study: Case, answer: ScoredCase, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return a study's answer in words, and a frame, answer and weight for each of its top videos."""

    def words(case: ScoredCase) -> str:
        return "; ".join(line for output in outputs for line in task_of(output).words(output, case))

    weights, clips = _weights(answer), []
    for number in sorted(_readable(answer), key=lambda number: -weights[number])[:SHOWN]:
        clip = study.clips[number]
        try:
            image = Image.fromarray(read_shown(clip, clip.frames // 2))
        except DataError:  # damaged since it was predicted
            continue
        image = image.resize(fitted_size(image.height, image.width, 1, 192, clip.shown_aspect)[::-1])
        own = {"id": clip.case_id, "view": clip.view, "words": words(replace(_mean_of(answer, [number]), true={}))}
        clips.append({**own, "weight": float(weights[number]), "image": data_uri(as_webp(image), "image/webp")})
    return {"id": study.case_id, "words": words(answer), "clips": clips}


@dataclass(frozen=True)
class Studies:
    """What a page shows of pooled answers: the scores of each way of pooling, and the best and worst studies."""

    scores: Table
    shown: Sequence[Mapping[str, Any]]


def read_studies(run: RunData) -> Studies | None:
    """Read ``studies.json``; None if answers are not pooled."""
    found = read_json(run.directory / "studies.json")
    if not found or not run.record.get("studies"):
        return None
    head = ["answer from", f"{name_with_arrow(run.results, found['metric'])} (95 % interval)", "answers", "patients"]
    rows = [
        [score["name"], in_brackets(*map(as_float, score["value"])), str(score["answers"]), str(score["patients"])]
        for score in found["scores"]
    ]
    lead = (
        f"{found['answered']} of {run.record['studies']['studies']} studies got an answer. Intervals resample "
        "patients. Below are the best and the worst answers, with the videos that spoke for them; clips.csv has the "
        "weights of all."
    )
    return Studies(Table("One answer per study", head, rows, lead), found["shown"])
