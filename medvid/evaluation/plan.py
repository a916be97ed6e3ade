"""Plan an evaluation: resolve its settings, and choose its cases, class mapping, metrics and pooling.

Planning predicts nothing, so mistakes in the settings or the data are reported at once. `evaluator` then carries out
the `EvaluationPlan`. A "study" is one examination of a patient, with several videos; "pooling" combines the
predictions for these videos into one, and the study is then scored as a single case.
"""

import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from medvid.cohort.index import index_data
from medvid.cohort.inheritance import InheritedDatasetSettings
from medvid.cohort.partial_labels import mark_unknown_classes, warn_of_scribbles
from medvid.evaluation.config import check_settings, read_config_and_index
from medvid.evaluation.mapping.dataset_mapping import DatasetMapping
from medvid.evaluation.mapping.match import match
from medvid.evaluation.metric_choice import choose_first_metric, resolve_metric_names
from medvid.evaluation.selection import Selection, select_cases
from medvid.evaluation.subgroups import get_subgroup_values
from medvid.evaluation.training_overlap import check_patient_id_collisions
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.hub.published import warn_if_unfinished
from medvid.media.formats import collect_format_notes
from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.cautions import (
    describe_calibration,
    note_inactive_temporal_stage,
    note_pretraining_overlap,
)
from medvid.prediction.frame_rates import note_frame_rate_mismatch
from medvid.prediction.loading import LoadedModel
from medvid.prediction.studies import describe_pooling, merge_into_studies, use_pooling, warn_of_other_views
from medvid.prediction.videos import resolve_config_for_model
from medvid.runs.model_warnings import SYNTHETIC_WARNING
from medvid.settings.inference_overrides import expand_stage_setting
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import drop_unneeded_masks, find_mask_output


@dataclass(frozen=True)
class EvaluationPlan:
    """The cases, outputs and metrics of one evaluation.

    Attributes:
        info: the model's metadata.
        resolved: the resolved config: the settings of the model's run, with the user's overrides.
        index: the data set.
        split: the split that is scored: ``train``, ``val``, ``test`` or ``all``.
        class_mapping: the mapping between the model's classes and the data's; None if they are the same.
        outputs: the outputs that are scored.
        metrics: the names of the metrics; the first is the headline result.
        cases: the cases to score, each with the annotations that these outputs need.
        columns: the subgroup columns, as column name → case id → value.
        split_by_case: case id → the split of the run that contains its recording.
        is_training_data: whether this is the data set that the model was trained with.
        seen_ids: the ids of scored cases whose patients the model was trained or validated on.
        excluded_ids: the ids of cases that are excluded for that reason.
        notes: notes and warnings for the reader of the result.
        reference_columns: reference column → measured column, such as ``EF`` → ``ejection_fraction_percent``.
            It is empty unless measurements are compared with reference values in the data (see `reference_values`).
    """

    info: ModelInfo
    resolved: ResolvedConfig
    index: Index
    split: str
    class_mapping: DatasetMapping | None
    outputs: tuple[OutputSpec, ...]
    metrics: Sequence[str]
    cases: Sequence[Case]
    columns: Mapping[str, Mapping[str, str]]
    split_by_case: Mapping[str, str]
    is_training_data: bool
    seen_ids: Sequence[str]
    excluded_ids: Sequence[str]
    notes: Sequence[Note]
    reference_columns: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def group_into_studies(self, videos: Sequence[Case]) -> list[Case]:
        """Return the cases as they are scored: one per study if predictions are pooled, else one per video."""
        return merge_into_studies(videos, self.info.pooling, self.index.cases)


def check_other_data(
    info: ModelInfo, data: str, settings: Sequence[str], training: ResolvedConfig | None = None
) -> Index:
    """Index an external data set, and raise the errors that evaluating on it would. The model may be untrained.

    If the config of the ``training`` is given, the patient ids of both data sets are also checked for overlap.
    """
    check_settings(settings)
    resolve_config = functools.partial(resolve_config_for_model, info, data, config_file=None)
    inherited_settings = InheritedDatasetSettings(info, data, settings, None)
    resolved, index = inherited_settings.read(resolve_config, index_data, info.outputs)
    _match_outputs(info.outputs, index, resolved, is_training_data=False)  # raises if they cannot be compared
    if training is not None:
        check_patient_id_collisions(training, resolved, index)
    return index


def plan_evaluation(
    loaded: LoadedModel,
    data: str | None,
    split: str | None,
    settings: Sequence[str],
    by: Sequence[str],
    only_measures: bool = False,
) -> EvaluationPlan:
    """Open the data and choose the cases, raising every error that can be found before scoring.

    Args:
        loaded: the model, with the folder of its run.
        data: the data set, as given to ``--data``; None for the data that the model was trained with.
        split: ``train``, ``val``, ``test`` or ``all``; None for the default of `select_cases`.
        settings: the user's ``key=value`` overrides.
        by: the metadata columns that define subgroups, such as ``sex``.
        only_measures: whether only measurements will be compared with reference values. The data then need no
            annotations for the model's outputs.
    """
    info = get_model_info(loaded.model)
    capabilities = detect_capabilities(loaded.model)
    expanded_settings = expand_stage_setting(settings, capabilities.temporal_stage is not None)
    resolved, index = read_config_and_index(loaded, data, expanded_settings, only_measures)
    selection = select_cases(resolved, loaded, index, split, settings)

    # Convert the ground truth to the classes that both the model and the data have.
    uses_run_data = data is None and bool(selection.split_by_case)  # no --data, and the run's cases were recognised
    selected_index = dataclasses.replace(index, cases=tuple(selection.cases))
    class_mapping = None if only_measures else _match_outputs(info.outputs, selected_index, resolved, uses_run_data)
    selection = _convert_ground_truth(selection, class_mapping, resolved, info.outputs)
    outputs = class_mapping.outputs if class_mapping else info.outputs

    # Group the videos into studies. `use_pooling` updates the model's metadata, so these are read again below.
    default_pooling = "none" if resolved.config.study.pool == "none" else "auto"
    all_videos = class_mapping.cases if class_mapping else index.cases
    pooling = use_pooling(loaded.model, all_videos, settings, default_pooling)
    studies = merge_into_studies(selection.cases, pooling, index.cases)
    if not studies:
        raise DataError(f"No {selection.split} video has one of study.views={list(pooling['views'])}. Name more views.")
    info_with_pooling = get_model_info(loaded.model)

    annotated_cases = () if only_measures else selection.cases
    metrics = _choose_metrics(loaded, resolved, index, class_mapping, outputs, annotated_cases)
    columns = {column: _read_subgroups(column, studies, selection.split_by_case) for column in by}
    notes = [
        *_describe_model_and_data(loaded, info, index, selection, outputs),
        *describe_pooling(selection.cases, pooling),
        *warn_of_other_views(info.pooling, studies),
        *describe_calibration(info_with_pooling),
        *note_inactive_temporal_stage(capabilities),
        *note_frame_rate_mismatch(info, selection.cases, resolved.config.clip.adapt),
        *note_pretraining_overlap(info, resolved.original),
    ]
    return EvaluationPlan(
        info=info_with_pooling,
        resolved=resolved,
        index=index,
        split=selection.split,
        class_mapping=class_mapping,
        outputs=outputs,
        metrics=metrics,
        cases=[drop_unneeded_masks(case, outputs) for case in selection.cases],
        columns=columns,
        split_by_case=selection.split_by_case,
        is_training_data=selection.is_training_data,
        seen_ids=list(selection.seen_ids),
        excluded_ids=list(selection.excluded_ids),
        notes=notes,
    )


def _match_outputs(
    outputs: Sequence[OutputSpec], index: Index, resolved: ResolvedConfig, is_training_data: bool
) -> DatasetMapping | None:
    """Return the mapping between a model's outputs and the data's, or None if the training data need no mapping.

    Raises:
        ConfigError: they cannot be compared.
    """
    data_signatures = {(output.name, output.task, output.classes) for output in index.outputs}
    model_signatures = {(output.name, output.task, output.classes) for output in outputs}
    has_same_outputs = not resolved.config.evaluate.map and model_signatures <= data_signatures
    return None if has_same_outputs and is_training_data else match(outputs, index, resolved)


def _convert_ground_truth(
    selection: Selection, class_mapping: DatasetMapping | None, resolved: ResolvedConfig, outputs: Sequence[OutputSpec]
) -> Selection:
    """Return the selection with its ground truth as it is scored.

    The classes are mapped, if there is a mapping. In the training data, the classes that are annotated in only some
    videos (``train.partial_classes``) are marked as unknown in the other videos, as they were in training.
    """
    partial_classes = resolved.config.train.partial_classes if selection.is_training_data else ()
    if class_mapping and partial_classes:
        raise ConfigError(
            f"These videos are scored with train.partial_classes=[{','.join(partial_classes)}], so their classes "
            "cannot be mapped. Leave evaluate.map and dataset.classes as they were in training."
        )
    if class_mapping:
        return dataclasses.replace(selection, cases=list(class_mapping.cases))
    if partial_classes:
        return dataclasses.replace(selection, cases=mark_unknown_classes(selection.cases, outputs, partial_classes))
    return selection


def _choose_metrics(
    loaded: LoadedModel,
    resolved: ResolvedConfig,
    index: Index,
    class_mapping: DatasetMapping | None,
    outputs: tuple[OutputSpec, ...],
    annotated_cases: Sequence[Case],
) -> Sequence[str]:
    """Return the names of the metrics, with the headline result first."""
    if class_mapping:
        names = class_mapping.metrics
    else:
        names = resolve_metric_names(resolved.config.metrics, outputs, index.cases)
    first_run = StoredRun(loaded.runs[0]) if loaded.runs else StoredRun.of_model(loaded.file)  # an ensemble has several
    return choose_first_metric(names, resolved, outputs, annotated_cases, first_run.training_record)


def _read_subgroups(column: str, cases: Sequence[Case], split_by_case: Mapping[str, str]) -> dict[str, str]:
    """Return case id → its value in a subgroup column."""
    values = get_subgroup_values(column, cases, split_by_case)
    return {case.case_id: value for case, value in zip(cases, values, strict=True)}


def _describe_model_and_data(
    loaded: LoadedModel, info: ModelInfo, index: Index, selection: Selection, outputs: Sequence[OutputSpec]
) -> Iterator[Note]:
    """Yield notes on how the model was trained, on how the data were read, and on which cases are scored."""
    if info.synthetic and not index.synthetic:
        yield SYNTHETIC_WARNING
    yield from warn_if_unfinished(loaded.home)
    yield from index.notes
    if not selection.is_training_data:
        yield from _describe_unscored(index, selection, outputs)
    yield from selection.notes
    if find_mask_output(outputs):
        yield from warn_of_scribbles(selection.cases)
    yield from collect_format_notes(selection.cases, info.black_out)


def _describe_unscored(index: Index, selection: Selection, outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield notes on the videos and frames of an external data set that are not scored."""
    yield from (f"The evaluation excludes {line}" for line in describe_failures(index.skipped))
    covered_ids = {*selection.excluded_ids, *(case.case_id for case in selection.cases)}
    if unscored_ids := [case.case_id for case in index.cases if case.case_id not in covered_ids]:
        videos = counted(len(unscored_ids), "video")
        remedy = (
            "" if selection.split == "all" else f"; without --split all, only the {selection.split} split is scored"
        )
        yield f"The evaluation excludes {videos}: {join_truncated(unscored_ids, 20)}{remedy}."
    if not find_mask_output(outputs):
        return
    annotated_cases = [case for case in selection.cases if case.mask_count]
    num_masks = sum(case.mask_count for case in annotated_cases)
    num_frames = sum(case.frames for case in annotated_cases)
    if num_masks < num_frames:
        yield f"{num_masks:,} of {num_frames:,} frames have masks; the others are unlabelled, and are not scored."
