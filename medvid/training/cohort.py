"""Load the cases of a run: index, check and split them, and preprocess their videos. A resumed run keeps its splits.

This takes two calls: the quick `load_cohort`, and `prepare_cohort`, which may take hours. `medvid.run` builds the
network between them, so that a mistake in the model's settings is reported before the preprocessing.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from medvid.cohort.index import check_processes_have_same_data, index_data
from medvid.cohort.omitted import choose_omitted
from medvid.cohort.partial_labels import mark_unknown_classes
from medvid.cohort.preparation import Preparation, prepare_index
from medvid.cohort.split_data import SplitData
from medvid.cohort.splits.opening import open_data
from medvid.cohort.unlabelled import add_unlabelled, reject_unlabelled_namesakes, uses_unlabelled
from medvid.prediction.adapting.reading import fit_storage_statistics
from medvid.training.inputs import plan_model, plan_reading
from medvid.training.resume.index import restore_index
from medvid.training.resume.splits import restore_splits, restore_unlabelled
from medvid.training.run_setup import RunSetup
from medvid_core.data.loader import ClipPlan
from medvid_core.io import checkpoint
from medvid_core.models.info import ModelInfo


@dataclass(frozen=True)
class Cohort:
    """The cases of a run, and the description of the model that follows from them.

    Attributes:
        data: the cases of each split.
        info: what the model predicts, and how its clips are made.
        clips: how the frames of a video become the network's input.
        preparation: the preprocessing of whole videos that is still to be done; see `prepare_cohort`.
        prepared: the preprocessing that has been done, for the run's record.
        change_notes: notes on how the data have changed since a resumed run began.
    """

    data: SplitData
    info: ModelInfo
    clips: ClipPlan
    preparation: Preparation | None = None
    prepared: Mapping[str, Any] = field(default_factory=dict)
    change_notes: Sequence[str] = ()


def load_cohort(setup: RunSetup) -> Cohort:
    """Index, check and split the cases, and describe the model for them. No video is preprocessed yet."""
    resolved = setup.resolved
    recorded_splits = setup.resume_state.split_ids if setup.resume_state is not None else None
    index = index_data(resolved, setup.resume_state.directory if setup.resume_state else None)
    check_processes_have_same_data(setup.accelerator, index.cases)
    if setup.resume_state is not None:
        index = restore_index(setup.resume_state, index)
    data = open_data(resolved, index, recorded_splits=recorded_splits)
    if setup.resume_state is not None:
        setup.resume_state.check_unchanged(resolved, data.index)
    elif uses_unlabelled(resolved):
        reject_unlabelled_namesakes(resolved, data)
    info = _describe_model(setup, data)
    # `omitted`: the cases that stay in their split but are not used, to save time; see `train.max_train_cases`.
    if setup.resume_state and recorded_splits:
        omitted = setup.resume_state.omitted
    else:
        omitted = choose_omitted(data.splits, resolved.config, info.outputs)
    # All test cases are scored, even in a resumed run of release 0.8.0, which could omit some.
    omitted -= {case.case_id for case in data.splits["test"]}
    clips, preparation = plan_reading(resolved, info, data)
    return Cohort(dataclasses.replace(data, omitted=omitted), info, clips, preparation)


def prepare_cohort(setup: RunSetup, cohort: Cohort) -> Cohort:
    """Preprocess the videos, which may take hours. Add the unlabelled videos, and restore a resumed run's cases."""
    if cohort.preparation is not None:
        cohort = _prepare_videos(setup, cohort, cohort.preparation)
    train = setup.resolved.config.train
    data = cohort.data
    if uses_unlabelled(setup.resolved):
        data = add_unlabelled(setup.resolved, data)
    if partial_classes := train.partial_classes:
        splits = {
            split: mark_unknown_classes(cases, cohort.info.outputs, partial_classes)
            for split, cases in data.splits.items()
        }
        data = dataclasses.replace(data, splits=splits)
    if setup.resume_state is None:
        return dataclasses.replace(cohort, data=data, change_notes=[])
    data = restore_unlabelled(setup.resume_state, data)
    data, change_notes = restore_splits(setup.resume_state, data)
    return dataclasses.replace(cohort, data=data, change_notes=change_notes)


def _prepare_videos(setup: RunSetup, cohort: Cohort, preparation: Preparation) -> Cohort:
    """Preprocess the videos. Drop those that fail, and compute the statistics of regression targets from the rest."""
    original_index = cohort.data.index
    omitted = cohort.data.omitted
    index, prepared = prepare_index(
        original_index, setup.resolved, preparation, setup.accelerator, setup.progress, omitted
    )
    omitted_cases = {case.case_id: case for case in original_index.cases if case.case_id in omitted}
    recorded_splits = setup.resume_state.split_ids if setup.resume_state is not None else None
    data = dataclasses.replace(
        open_data(setup.resolved, index, {**omitted_cases, **prepared.cases}, recorded_splits), omitted=omitted
    )
    return Cohort(data, _describe_model(setup, data), cohort.clips, prepared=prepared.record)


def _describe_model(setup: RunSetup, data: SplitData) -> ModelInfo:
    """Return the model's description. A resumed run keeps the outputs and the input format that it began with."""
    info = plan_model(setup.resolved, data)
    if setup.resolved.config.clip.adapt is not False:
        info = _add_appearance_statistics(setup, info, data)
    return info if setup.resume_state is None else setup.resume_state.restore_model_info(info)


def _add_appearance_statistics(setup: RunSetup, info: ModelInfo, data: SplitData) -> ModelInfo:
    """Store in ``info.form`` the orientation of the training videos, and whether their contrast needs stretching.

    A medvid model that is fine-tuned keeps the orientation in which it was trained.
    """
    header = checkpoint.read_header(setup.weights) if setup.weights and setup.source is None else {}
    if header.get("model"):
        info = dataclasses.replace(info, form=ModelInfo.from_header(header).form)
    return dataclasses.replace(info, form=fit_storage_statistics(info, data.index.cases))
