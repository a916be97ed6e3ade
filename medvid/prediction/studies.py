"""Study-level prediction: merge the videos of a study into one case, and choose how their predictions are pooled.

A *study* is the videos of one patient that share a ``study_id``, such as the views of an echocardiogram. A model can
give one prediction per study if all its outputs are video-level, and the videos of each study have the same labels.

1. `choose_pooling` turns the settings ``study.…`` and the data into a `Pooling`. For a trained model, `use_pooling`
   starts from the pooling of its training instead. An empty pooling means one prediction per video.
2. `merge_into_studies` makes one case of each study, with its videos in ``case.clips``.
3. The pooling plugin that ``study.pool`` names, such as ``mean``, combines the videos' predictions (see ``pooling``).
"""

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
from medvid_core.errors import ConfigError, did_you_mean, join_truncated
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase

Pooling = Mapping[str, Any]
"""The fields of a `StudyConfig`, and the ``fitted`` parameters, if any; empty for one prediction per video.

For example: ``{"pool": "mean", "views": ("A2C", "A4C"), …}``.
"""

DEFAULT_POOLING = "mean"


def choose_pooling(config: StudyConfig, cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return the `Pooling` for these settings and data.

    Raises:
        ConfigError: pooling was requested, but the outputs, the ground truth or the views do not allow it.
    """
    if config.pool == "none" and config.views:
        raise ConfigError('study.views needs one prediction per study. Set "study.views=[]", or study.pool=mean.')
    if config.pool == "none":
        return {}
    # With the default, ``auto``, data that cannot be pooled get one prediction per video. A request raises instead.
    is_requested = config.pool != "auto" or bool(config.views)
    if not is_requested and not any(case.study_id for case in cases):
        return {}
    studies = group_by_study(cases)
    has_one_video_per_study = len(studies) == len(cases)
    if not is_requested and has_one_video_per_study:
        return {}
    if obstacle := _explain_why_not_poolable(list(studies.values()), outputs):
        if is_requested:
            raise ConfigError(
                f"There cannot be one prediction per study: {obstacle}. For one per video, set study.pool=none."
            )
        return {}
    if config.views and not any(config.includes_view(case.view) for case in cases):
        available_views = join_truncated(sorted({case.view for case in cases if case.view})) or "none"
        raise ConfigError(
            f"No video has one of study.views={list(config.views)}. The data's views: {available_views}. "
            'To use all videos, set "study.views=[]".'
        )
    name = DEFAULT_POOLING if config.pool == "auto" else config.pool
    return {**dataclasses.asdict(config), "pool": registry().name_of("pooling", get_pooling_spec(name))}


def _explain_why_not_poolable(studies: Sequence[Sequence[Case]], outputs: Sequence[OutputSpec]) -> str:
    """Return why the videos cannot be pooled by study; empty if they can."""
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
    """Warn of likely typos: ground truth that differs within a study, and views that no video has."""
    if not config.views and not any(case.study_id for case in cases):
        return []
    studies = list(group_by_study(cases).values())
    notes = []
    is_pooling_expected = config.pool == "auto" and len(studies) < len(cases)
    if is_pooling_expected and all(task_of(output).belongs_to == "clip" for output in outputs):
        obstacle = _explain_why_not_poolable(studies, outputs)
        if obstacle:
            notes.append(f"There is one prediction per video, not per study: {obstacle}.")
    available_views = {case.view for case in cases}
    for view in config.views:
        if view.casefold() not in map(str.casefold, available_views):
            notes.append(f"No video has the view {view!r} of study.views.{did_you_mean(view, available_views)}")
    return notes


def warn_of_other_views(trained: Pooling, cases: Sequence[Case]) -> list[str]:
    """Warn of videos whose view the model was not trained on. ``trained`` is the model's stored pooling."""
    config = StudyConfig(views=trained.get("views", ()))
    mismatched_ids = [video.case_id for case in cases for video in case.videos if not config.includes_view(video.view)]
    if not mismatched_ids:
        return []
    return [
        f"The model is made for {join_truncated(config.views)}, but {len(mismatched_ids)} video(s) name no such view: "
        f"{join_truncated(mismatched_ids)}."
    ]


def use_pooling(
    model: nn.Module, cases: Sequence[Case], settings: Sequence[str], default_pool: str = "none"
) -> Pooling:
    """Set and return a trained model's pooling for some data: the stored one, with overrides ``study.KEY=VALUE``.

    ``default_pool`` is the ``study.pool`` of a model that was not trained on studies.

    Raises:
        ConfigError: as in `choose_pooling`; or the pooling has to be fitted, and the model was trained without it.
    """
    info = get_model_info(model)
    stored = info.pooling if any(case.study_id for case in cases) else {}
    config = _override_stored_pooling(stored, settings, default_pool)
    pooling = choose_pooling(config, cases, info.outputs)
    needs_fit = bool(pooling and get_pooling_spec(pooling["pool"]).fit)
    if needs_fit and any(pooling[key] != stored.get(key) for key in ("pool", "features")):
        raise ConfigError(
            f"study.pool={pooling['pool']} is fitted in training, and this model has no such fit. Add it with: "
            f"medvid-run --config RUN/{StoredRun.CONFIG} --weights RUN/{StoredRun.MODEL} train.max_steps=0 "
            f"study.pool={pooling['pool']}"
        )
    modules = (model, *model) if isinstance(model, Ensemble) else (model,)
    for module in modules:
        # Each member of an ensemble keeps the parameters that were fitted for it.
        module_pooling = {**get_model_info(module).pooling, **pooling} if needs_fit else pooling
        update_model_info(module, pooling=module_pooling)
    return pooling


def _override_stored_pooling(stored: Pooling, settings: Sequence[str], default_pool: str) -> StudyConfig:
    """Return the settings of a stored pooling, with those of ``settings`` that have the form ``study.KEY=VALUE``."""
    overrides = {
        key.removeprefix("study."): value
        for key, value in parse_overrides(settings).items()
        if key.startswith("study.")
    }
    base_pool = "auto" if overrides or stored else default_pool
    values = {"pool": base_pool, **stored, **overrides}
    values.pop("fitted", None)  # the fitted parameters are no setting
    if values["pool"] == "none" and "views" not in overrides:
        values.pop("views", None)  # turning pooling off also drops the stored selection of views
    config: StudyConfig = build_section("medvid.settings.evaluation:StudyConfig", "study", values)
    return config


def describe_pooling(cases: Sequence[Case], pooling: Pooling) -> list[str]:
    """Return notes that cases are now studies, and on the studies that get no prediction for lack of a view."""
    if not pooling:
        return []
    studies = group_by_study(cases)
    config = StudyConfig(views=pooling["views"])
    setting = for_commands(f" (study.pool={pooling['pool']})")
    notes = [f"There is one prediction per study, pooled over its videos{setting}: a case is a study."]
    skipped = [
        name for (_, name), videos in studies.items() if not any(config.includes_view(video.view) for video in videos)
    ]
    if skipped:
        notes.append(
            f"{len(skipped)} of {len(studies)} studies have none of study.views and get no prediction: "
            f"{join_truncated(skipped)}."
        )
    return notes


def count_studies(cases: Sequence[Case], pooling: Pooling) -> dict[str, Any]:
    """Return, for a record, the pooling and how many studies and videos there are; empty without pooling."""
    return {"pool": pooling["pool"], "studies": len(group_by_study(cases)), "clips": len(cases)} if pooling else {}


def note_unreadable_clips(case: Case, scored: ScoredCase | None) -> list[str]:
    """Return a note for each video that is missing from its study's prediction, because it cannot be read."""
    if not scored or not scored.weights:
        return []
    # The pooling weights have a row per video, which is NaN if it is unreadable. Any output's weights show that.
    clip_weights = next(iter(scored.weights.values()))
    skipped = [clip.case_id for clip, weight in zip(case.clips, clip_weights, strict=False) if np.isnan(weight).all()]
    return [
        f"The video {name} is excluded from study {case.case_id}: it cannot be read (see medvid-run data check)."
        for name in skipped
    ]


def get_pooling_spec(name: str) -> PoolingSpec:
    """Return a pooling by name. Raises `PluginError` if no plugin provides it."""
    return registry().get(PoolingSpec, name)


def group_by_study(cases: Sequence[Case]) -> dict[tuple[str, str], list[Case]]:
    """Return the videos of each study, by patient and study id. A video without a study id is a study of its own."""
    studies: dict[tuple[str, str], list[Case]] = {}
    for case in cases:
        studies.setdefault((case.group_id, case.study_id or case.case_id), []).append(case)
    return studies


def merge_into_studies(cases: Sequence[Case], pooling: Pooling, all_cases: Sequence[Case] = ()) -> list[Case]:
    """Return one case per study, with its videos as `Case.clips`; without pooling, the cases as they are.

    Copies of a recording count once. A study without any of the selected views is excluded.

    Args:
        cases: videos; one without a ``study_id`` is a study of its own.
        pooling: see `choose_pooling`.
        all_cases: the whole data set. If several of its patients share a ``study_id``, it is prefixed with the patient.
    """
    if not pooling:
        return list(cases)
    config = StudyConfig(views=pooling["views"])
    name_counts = Counter(name for _, name in group_by_study(all_cases or cases))
    studies = []
    for (patient, name), videos in group_by_study(cases).items():
        selected = [video for video in videos if config.includes_view(video.view)]
        if selected:
            case_id = name if name_counts[name] <= 1 else f"{patient}/{name}"
            studies.append(_build_study(case_id, videos, selected))
    return studies


def _build_study(case_id: str, videos: Sequence[Case], selected: Sequence[Case]) -> Case:
    """Return the case of one study. Its clips are the ``selected`` videos, and its labels come from all ``videos``."""
    selected = sorted(selected, key=lambda video: video.case_id)
    # Copies of a video have the same ``recording`` fingerprint, so the dict keeps one of them.
    by_recording = {video.recording or video.case_id: video for video in selected}
    clips = tuple(by_recording.values())
    common_metadata = {
        key: value for key, value in clips[0].metadata.items() if all(clip.metadata.get(key) == value for clip in clips)
    }
    return replace(
        clips[0],
        case_id=case_id,
        clips=clips,
        targets={key: value for video in videos for key, value in video.targets.items()},
        view="+".join(sorted({clip.view for clip in clips if clip.view})),
        metadata={**common_metadata, "clips": str(len(videos))},
        recording="".join(clip.recording for clip in clips),
    )
