"""The cases of a run: list, check and split them, and prepare their videos. A resumed run gets its own cases back."""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from medvid.cohort.index import check_processes_have_same_data, index_data, open_data
from medvid.cohort.omitted import choose_omitted
from medvid.cohort.partial import mark_unknown_classes
from medvid.cohort.parts import Data
from medvid.cohort.preparation import Preparation, prepare_index
from medvid.cohort.unlabelled import add_unlabelled, refuse_unlabelled_namesakes, uses_unlabelled
from medvid.prediction.adapting.reading import survey_files
from medvid.training.inputs import plan_model, plan_reading
from medvid.training.start import Start
from medvid_core.data.loader import ClipPlan
from medvid_core.io import checkpoint
from medvid_core.models.info import ModelInfo


@dataclass(frozen=True)
class Cohort:
    """The cases of a run, and what follows from them for its model.

    Attributes:
        data: the cases of each part.
        info: what the model predicts, and how its clips are made.
        clips: how the frames of a video become the network's input.
        preparation: what remains to be done to whole videos before training; see `prepare_cohort`.
        prepared: for the record, what has been done to them.
        changes: notes on what has happened to the data since a resumed run began.
    """

    data: Data
    info: ModelInfo
    clips: ClipPlan
    preparation: Preparation | None = None
    prepared: Mapping[str, Any] = field(default_factory=dict)
    changes: Sequence[str] = ()


def load_cohort(start: Start) -> Cohort:
    """List, check and split the cases, and describe the model for them. No video is prepared yet."""
    composed = start.composed
    parts = start.past.parts if start.past is not None else None
    index = index_data(composed, start.past.directory if start.past else None)
    check_processes_have_same_data(start.accelerator, index.cases)
    data = open_data(composed, index if start.past is None else start.past.restore_index(index), recorded=parts)
    if start.past is not None:
        start.past.check_unchanged(composed, data.index)
    elif uses_unlabelled(composed):
        refuse_unlabelled_namesakes(composed, data)
    info = _describe_model(start, data)
    omitted = start.past.omitted if start.past and parts else choose_omitted(data.splits, composed.config, info.outputs)
    omitted -= {case.case_id for case in data.splits["test"]}  # a run of 0.8.0 may have omitted some
    clips, preparation = plan_reading(composed, info, data)
    return Cohort(dataclasses.replace(data, omitted=omitted), info, clips, preparation)


def prepare_cohort(start: Start, cohort: Cohort) -> Cohort:
    """Prepare the videos, which may take hours; add the unlabelled ones, and restore those of a resumed run."""
    if cohort.preparation is not None:
        cohort = _prepare_videos(start, cohort, cohort.preparation)
    train = start.composed.config.train
    data = cohort.data
    if uses_unlabelled(start.composed):
        data = add_unlabelled(start.composed, data)
    if names := train.partial_classes:
        splits = {part: mark_unknown_classes(cases, cohort.info.outputs, names) for part, cases in data.splits.items()}
        data = dataclasses.replace(data, splits=splits)
    data, changes = (data, []) if start.past is None else start.past.restore_data(start.past.restore_unlabelled(data))
    return dataclasses.replace(cohort, data=data, changes=changes)


def _prepare_videos(start: Start, cohort: Cohort, preparation: Preparation) -> Cohort:
    """Return the cohort without the videos that cannot be prepared, and with numbers standardised over the rest."""
    listed = cohort.data.index
    omitted = cohort.data.omitted
    index, found = prepare_index(listed, start.composed, preparation, start.accelerator, start.progress, omitted)
    raw = {case.case_id: case for case in listed.cases if case.case_id in omitted}
    parts = start.past.parts if start.past is not None else None
    data = dataclasses.replace(open_data(start.composed, index, {**raw, **found.cases}, parts), omitted=omitted)
    return Cohort(data, _describe_model(start, data), cohort.clips, prepared=found.record)


def _describe_model(start: Start, data: Data) -> ModelInfo:
    """Describe the model; a resumed run keeps the outputs and the way of reading that it began with."""
    info = plan_model(start.composed, data)
    if start.composed.config.clip.adapt is not False:
        if start.weights and start.source is None and (header := checkpoint.peek(start.weights)).get("model"):
            info = dataclasses.replace(info, form=ModelInfo.from_header(header).form)
        info = dataclasses.replace(info, form=survey_files(info, data.index.cases))
    return info if start.past is None else start.past.restore_model_info(info)
