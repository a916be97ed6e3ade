"""One answer per study: merge its videos into one case, choose how their answers are pooled, and tell the user."""

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from torch import nn

from medvid.audience import for_commands
from medvid.prediction.ensemble import Ensemble
from medvid.settings.evaluation import StudyConfig
from medvid.settings.parsing import parse_overrides
from medvid_core.config.sections import build_section
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, did_you_mean, few
from medvid_core.models.build import describe
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase

Pooling = Mapping[str, Any]
"""The fields of a `StudyConfig`, and what was ``fitted``; empty for one answer per video."""

DEFAULT_POOLING = "mean"


def choose_pooling(config: StudyConfig, cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return the `Pooling` that settings and data call for.

    Raises:
        ConfigError: pooling was asked for, but outputs, ground truth or views do not allow it.
    """
    if config.pool == "none" and config.views:
        raise ConfigError('study.views needs one answer per study. Set "study.views=[]", or study.pool=mean.')
    asked = config.pool != "auto" or bool(config.views)
    if not asked and not any(case.study_id for case in cases):
        return {}
    studies = group_by_study(cases)
    if config.pool == "none" or (not asked and len(studies) == len(cases)):
        return {}
    if why := _find_obstacle(list(studies.values()), outputs):
        if asked:
            raise ConfigError(f"There cannot be one answer per study: {why}. For one per video, set study.pool=none.")
        return {}
    if config.views and not any(config.takes(case.view) for case in cases):
        known = few(sorted({case.view for case in cases if case.view})) or "none"
        raise ConfigError(
            f"No video has one of study.views={list(config.views)}. The data's views: {known}. To use all videos, set "
            '"study.views=[]".'
        )
    name = DEFAULT_POOLING if config.pool == "auto" else config.pool
    return {**dataclasses.asdict(config), "pool": registry().name_of("pooling", get_pooling_spec(name))}


def _find_obstacle(studies: Sequence[Sequence[Case]], outputs: Sequence[OutputSpec]) -> str:
    if not any(videos[0].study_id for videos in studies):
        return "the data name no studies (column study_id)"
    for output in outputs:
        if task_of(output).belongs_to != "clip":
            return f"{output.name} has a value for every {task_of(output).belongs_to}"
        for videos in studies:
            if len({str(video.targets[output.name]) for video in videos if output.name in video.targets}) > 1:
                return f"the videos of study {videos[0].study_id} differ in {output.name}"
    return ""


def warn_of_pooling_choice(config: StudyConfig, cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> list[str]:
    """Say what may be a typo: ground truth that keeps studies from being pooled, and views that no video has."""
    if not config.views and not any(case.study_id for case in cases):
        return []
    studies, notes = list(group_by_study(cases).values()), []
    expected = config.pool == "auto" and len(studies) < len(cases)
    if expected and all(task_of(o).belongs_to == "clip" for o in outputs) and (why := _find_obstacle(studies, outputs)):
        notes.append(f"one answer per video, not per study: {why}")
    known = {case.view for case in cases}
    for view in config.views:
        if view.casefold() not in map(str.casefold, known):
            notes.append(f"no video has the view {view!r} of study.views.{did_you_mean(view, known)}")
    return notes


def warn_of_other_views(trained: Pooling, cases: Sequence[Case]) -> list[str]:
    """Warn if videos or studies are answered from views that a model, whose own pooling is ``trained``, never saw."""
    config = StudyConfig(views=trained.get("views", ()))
    other = [video.case_id for case in cases for video in case.videos if not config.takes(video.view)]
    if not other:
        return []
    return [f"the model is made for {few(config.views)}, but {len(other)} video(s) name no such view: {few(other)}"]


def use_pooling(model: nn.Module, cases: Sequence[Case], settings: Sequence[str], otherwise: str = "none") -> Pooling:
    """Set and return the pooling of a trained model for some data: its own, changed by words ``study.KEY=VALUE``.

    ``otherwise`` is the ``study.pool`` of a model that was not trained on studies.

    Raises:
        ConfigError: as in `choose_pooling`; or the pooling has to be fitted, and the model was trained without it.
    """
    info = describe(model)
    own = info.pooling if any(case.study_id for case in cases) else {}
    words = {key.partition(".")[2]: v for key, v in parse_overrides(settings).items() if key.startswith("study.")}
    values = {"pool": "auto" if words or own else otherwise, **own, **words}
    values.pop("fitted", None)
    if values["pool"] == "none" and "views" not in words:
        values.pop("views", None)
    chosen = choose_pooling(
        build_section("medvid.settings.evaluation:StudyConfig", "study", values), cases, info.outputs
    )
    fitted = bool(chosen and get_pooling_spec(chosen["pool"]).fit)
    if fitted and any(chosen[key] != own.get(key) for key in ("pool", "features")):
        raise ConfigError(
            f"study.pool={chosen['pool']} is fitted in training, and this model has no such fit. Add it with: "
            f"medvid-run --config RUN/{StoredRun.CONFIG} --weights RUN/{StoredRun.MODEL} train.max_steps=0 "
            f"study.pool={chosen['pool']}"
        )
    for each in (model, *model) if isinstance(model, Ensemble) else (model,):
        pooling = {**describe(each).pooling, **chosen} if fitted else chosen
        each.medvid = replace(describe(each), pooling=pooling)
    return chosen


def describe_pooling(cases: Sequence[Case], pooling: Pooling) -> list[str]:
    """Say that studies are counted, and which of them get no answer."""
    if not pooling:
        return []
    studies, config = group_by_study(cases), StudyConfig(views=pooling["views"])
    setting = for_commands(f" (study.pool={pooling['pool']})")
    notes = [f"one answer per study, pooled over its videos{setting}: a case is a study"]
    if lost := [name for (_, name), videos in studies.items() if not any(config.takes(v.view) for v in videos)]:
        notes.append(f"{len(lost)} of {len(studies)} studies have none of study.views and get no answer: {few(lost)}")
    return notes


def count_studies(cases: Sequence[Case], pooling: Pooling) -> dict[str, Any]:
    """Return, for a record, the pooling and how many studies and videos there are; empty without pooling."""
    return {"pool": pooling["pool"], "studies": len(group_by_study(cases)), "clips": len(cases)} if pooling else {}


def unread_clips(case: Case, scored: ScoredCase | None) -> list[str]:
    """Return a line for each video that the answer for a study lacks."""
    answers = next(iter(scored.weights.values()), ()) if scored else ()
    lost = [clip.case_id for clip, answer in zip(case.clips, answers, strict=False) if np.isnan(answer).all()]
    return [f"left out {name} of study {case.case_id}: it cannot be read (see medvid-run data check)" for name in lost]


def get_pooling_spec(name: str) -> PoolingSpec:
    """Return a pooling by name. PluginError: no plugin offers it."""
    return registry().get(PoolingSpec, name)


def group_by_study(cases: Sequence[Case]) -> dict[tuple[str, str], list[Case]]:
    """Return the videos of each study, by patient and study id. A video without a study id is a study of its own."""
    found: dict[tuple[str, str], list[Case]] = {}
    for case in cases:
        found.setdefault((case.group_id, case.study_id or case.case_id), []).append(case)
    return found


def merge_into_studies(cases: Sequence[Case], pooling: Pooling, among: Sequence[Case] = ()) -> list[Case]:
    """Return one case per study, with its videos as `Case.clips`; without pooling, the cases as they are.

    Copies of a recording count once. A study without any of the chosen views is left out.

    Args:
        cases: videos; one without a ``study_id`` is a study of its own.
        pooling: see `choose_pooling`.
        among: the whole data set. If several of its patients use one ``study_id``, the patient precedes it.
    """
    if not pooling:
        return list(cases)
    config, uses = StudyConfig(views=pooling["views"]), Counter(name for _, name in group_by_study(among or cases))
    studies = []
    for (patient, name), videos in group_by_study(cases).items():
        taken = sorted((video for video in videos if config.takes(video.view)), key=lambda video: video.case_id)
        if not taken:
            continue
        clips = tuple({video.recording or video.case_id: video for video in taken}.values())
        shared = {key: v for key, v in clips[0].metadata.items() if all(c.metadata.get(key) == v for c in clips)}
        study = replace(
            clips[0],
            case_id=name if uses[name] <= 1 else f"{patient}/{name}",
            clips=clips,
            targets={key: value for video in videos for key, value in video.targets.items()},
            view="+".join(sorted({clip.view for clip in clips if clip.view})),
            metadata={**shared, "clips": str(len(videos))},
            recording="".join(clip.recording for clip in clips),
        )
        studies.append(study)
    return studies
