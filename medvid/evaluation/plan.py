"""What an evaluation is asked to score: its settings, cases, classes and pooling."""

import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from medvid.cohort.index import add_unannotated, index_data
from medvid.cohort.inheritance import Inheritance
from medvid.cohort.partial import mark_unknown_classes, warn_of_scribbles
from medvid.evaluation.mapping.match import Matched, match
from medvid.evaluation.metric_choice import choose_first_metric, metric_names
from medvid.evaluation.selection import Selection, refuse_future_namesakes, select_cases
from medvid.evaluation.subgroups import values_by
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.hub.published import warn_if_unfinished
from medvid.media.formats import format_notes
from medvid.prediction.abilities import find_abilities
from medvid.prediction.cautions import calibration_notes, on_rates, on_stage, on_weights
from medvid.prediction.loading import Loaded
from medvid.prediction.studies import describe_pooling, merge_into_studies, use_pooling, warn_of_other_views
from medvid.prediction.videos import compose_for, list_videos
from medvid.runs.cautions import SYNTHETIC
from medvid.settings.adapt import STAGE, expand_stage_setting
from medvid.settings.parsing import parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.models.build import describe
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import drop_unneeded_masks, masks_of

_OF_CLIPS = ("clip.overlap", "clip.blend", "clip.adapt", STAGE)
SETTABLE = (*_OF_CLIPS, "evaluate.", "metrics", "dataset.", "split.", "study.", "cache")
"""Settings, or their prefixes, that an evaluation accepts; all others belong to the trained model."""


@dataclass(frozen=True)
class EvaluationPlan:
    """The cases, outputs and metrics of one evaluation.

    Attributes:
        info: the model.
        composed: the settings of its run, overridden by those given now.
        index: the data set.
        part: of the data: ``train``, ``val``, ``test`` or ``all``.
        matching: how the model's classes are compared with the data's; None if they are the same.
        outputs: what is scored.
        metrics: their names.
        cases: to be scored, each with what these outputs need.
        columns: by name and case id, the values in the columns by which the result is broken down.
        parts: by case id, the part of the run that a recording is in.
        own: whether the data are the run's.
        learnt: ids of the cases that the model has learnt from.
        left_out: ids of the cases that are not scored for that reason.
        notes: what a reader of the result should know.
        stated: if measurements are compared with stated values, the measured column for each of these.
    """

    info: ModelInfo
    composed: ResolvedConfig
    index: Index
    part: str
    matching: Matched | None
    outputs: tuple[OutputSpec, ...]
    metrics: Sequence[str]
    cases: Sequence[Case]
    columns: Mapping[str, Mapping[str, str]]
    parts: Mapping[str, str]
    own: bool
    learnt: Sequence[str]
    left_out: Sequence[str]
    notes: Sequence[Note]
    stated: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def studies(self, videos: Sequence[Case]) -> list[Case]:
        """Return videos as they are scored: one case per study if answers are pooled."""
        return merge_into_studies(videos, self.info.pooling, self.index.cases)


def check_settings(settings: Sequence[str]) -> None:
    """Refuse settings that the trained model has fixed: they would be silently ignored."""
    for key in parse_overrides(settings):
        if not any(key.startswith(known) if known.endswith(".") else key == known for known in SETTABLE):
            kinds = ", ".join(f"{known}*" if known.endswith(".") else known for known in SETTABLE)
            raise ConfigError(f"{key} was fixed when the model was trained. evaluate takes {kinds}, not {key}.")


def check_other_data(
    info: ModelInfo, data: str, settings: Sequence[str], training: ResolvedConfig | None = None
) -> Index:
    """Return the cases of other data, or refuse them as an evaluation would. The model need not be trained yet.

    With the settings of its ``training``, the ids of the patients whom it may learn from are compared too.
    """
    check_settings(settings)
    compose = functools.partial(compose_for, info, data, config_file=None)
    composed, index = Inheritance(info, data, settings, None).read(compose, index_data, info.outputs)
    _match(info.outputs, index, composed, own=False)
    if training is not None:
        refuse_future_namesakes(training, composed, index)
    return index


def plan_evaluation(
    loaded: Loaded,
    data: str | None,
    split: str | None,
    settings: Sequence[str],
    by: Sequence[str],
    only_measures: bool = False,
) -> EvaluationPlan:
    """Open the data and choose the cases; refuse early whatever can be refused.

    If it ``only_measures``, the data need not hold anything that the model predicts.
    """
    info = describe(loaded.model)
    abilities = find_abilities(loaded.model)
    has_stage = abilities.temporal_stage is not None
    composed, index = _read(loaded, data, expand_stage_setting(settings, has_stage), only_measures)
    chosen = select_cases(composed, loaded, index, split, settings)
    at_home = data is None and bool(chosen.parts)
    scored = dataclasses.replace(index, cases=tuple(chosen.cases))
    matching = None if only_measures else _match(info.outputs, scored, composed, at_home)
    if matching:
        chosen = dataclasses.replace(chosen, cases=list(matching.cases))
    if chosen.own and (partial := composed.config.train.partial_classes):
        if matching:
            raise ConfigError(
                f"These videos are scored with train.partial_classes=[{','.join(partial)}], so their classes cannot be "
                "mapped. Leave evaluate.map and dataset.classes as they were in training."
            )
        chosen = dataclasses.replace(chosen, cases=mark_unknown_classes(chosen.cases, info.outputs, partial))
    outputs = matching.outputs if matching else info.outputs
    otherwise = "none" if composed.config.study.pool == "none" else "auto"
    pooling = use_pooling(loaded.model, matching.cases if matching else index.cases, settings, otherwise)
    studies = merge_into_studies(chosen.cases, pooling, index.cases)
    if not studies:
        raise DataError(f"No {chosen.part} video has one of study.views={list(pooling['views'])}. Name more views.")
    metrics = matching.metrics if matching else metric_names(composed.config.metrics, outputs, index.cases)
    record = (StoredRun(loaded.runs[0]) if loaded.runs else StoredRun.of_model(loaded.file)).training_record
    return EvaluationPlan(
        info=describe(loaded.model),
        composed=composed,
        index=index,
        part=chosen.part,
        matching=matching,
        outputs=outputs,
        metrics=choose_first_metric(metrics, composed, outputs, () if only_measures else chosen.cases, record),
        cases=[drop_unneeded_masks(case, outputs) for case in chosen.cases],
        columns={
            column: dict(zip((s.case_id for s in studies), values_by(column, studies, chosen.parts), strict=True))
            for column in by
        },
        parts=chosen.parts,
        own=chosen.own,
        learnt=list(chosen.learnt),
        left_out=list(chosen.left_out),
        notes=[
            *([SYNTHETIC] if info.synthetic and not index.synthetic else []),
            *warn_if_unfinished(loaded.home),
            *index.notes,
            *([] if chosen.own else _describe_unscored(index, chosen, outputs)),
            *chosen.notes,
            *(warn_of_scribbles(chosen.cases) if masks_of(outputs) else []),
            *format_notes(chosen.cases, info.black_out),
            *describe_pooling(chosen.cases, pooling),
            *warn_of_other_views(info.pooling, studies),
            *calibration_notes(describe(loaded.model)),
            *on_stage(abilities),
            *on_rates(info, chosen.cases, composed.config.clip.adapt),
            *on_weights(info, composed.original),
        ],
    )


def _read(
    loaded: Loaded, data: str | None, settings: Sequence[str], only_measures: bool
) -> tuple[ResolvedConfig, Index]:
    """Return the settings and the cases. The run's own data are read as in training, even if they have been moved."""
    info = describe(loaded.model)
    compose = functools.partial(_compose, loaded, data)
    inheritance = Inheritance(info, data, settings, StoredRun.of_model(loaded.file).config_file)
    runs = [StoredRun(each) for each in loaded.runs] or [StoredRun.of_model(loaded.file)]
    if only_measures:
        return inheritance.read(compose, _index_any)
    return inheritance.read_copy(compose, runs) or inheritance.read(compose, index_data, info.outputs)


def _index_any(composed: ResolvedConfig) -> Index:
    """Return all videos, with whatever annotations they have."""
    try:
        index = index_data(composed)
    except DataError:
        return list_videos(composed)
    return add_unannotated(index, list_videos(composed)) if index.skipped or index.unlabelled else index


def _describe_unscored(index: Index, chosen: Selection, outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield notes on the videos and frames of new data that the result does not cover."""
    yield from (f"left out {line}" for line in describe_failures(index.skipped))
    scored = {*chosen.left_out, *(case.case_id for case in chosen.cases)}
    if others := [case.case_id for case in index.cases if case.case_id not in scored]:
        remedy = "" if chosen.part == "all" else f"; only the {chosen.part} cases count without --split all"
        yield f"{counted(len(others), 'video')} left out: {few(others, 20)}{remedy}"
    drawn = [case for case in chosen.cases if case.mask_count] if masks_of(outputs) else []
    if (masks := sum(case.mask_count for case in drawn)) < (frames := sum(case.frames for case in drawn)):
        yield f"{masks:,} of {frames:,} frames have masks; the others are unlabelled, and are not scored"


def _compose(loaded: Loaded, data: str | None, settings: Sequence[str]) -> ResolvedConfig:
    """Return the settings of the run, overridden by those given now."""
    info = describe(loaded.model)
    config_file = StoredRun.of_model(loaded.file).config_file
    if config_file is None and data is None:
        raise ConfigError(f"{loaded.file} has no run beside it, so its data are unknown. Name them with --data.")
    # overlaps are checked against the model's clips, not those of a preset
    overlap = (f"clip.overlap={info.overlap}",) if info.overlap else ()
    own = (f"clip.frames={info.frames}", f"clip.blend={info.blend}", *overlap)
    # what the run says holds for its own data
    sample = ("evaluate.consecutive=false", "evaluate.model_labelled=false") if data else ()
    return compose_for(info, data, (*own, *sample, *settings), config_file)


def _match(outputs: Sequence[OutputSpec], index: Index, composed: ResolvedConfig, own: bool) -> Matched | None:
    """Say how to compare a model with data; None: as they are. ``own``: whether it was trained with them.

    Raises:
        ConfigError: they cannot be compared.
    """
    offered = {(output.name, output.task, output.classes) for output in index.outputs}
    same = not composed.config.evaluate.map and all((o.name, o.task, o.classes) in offered for o in outputs)
    return None if same and own else match(outputs, index, composed)
