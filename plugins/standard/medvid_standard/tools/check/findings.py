"""Inspect every video and mask of a data set, and list what would stop a training or bias its result.

`check_data` implements ``medvid-run data check``, and the modules ``summary`` and ``page`` present its findings.
A *case* is one video with its annotation, and a data set's *index* lists its cases. Findings have three levels:

- *problems* stop a training, or make it skip cases;
- *warnings* name shortcuts that a model could learn;
- *remarks* are all further notes; see `medvid_standard.tools.check.remarks`. The *suspect* ones come first: they report
  an assumption or a possible mistake. The others only inform.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.contents import read_in_parallel
from medvid.cohort.index import find_loose_videos, index_dataset
from medvid.cohort.notes import collect_case_notes, reject_guesses
from medvid.cohort.splits.opening import try_splitting
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, list_shortcut_warnings
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.prediction.lesions.classes import find_lesion_classes, has_empty_frames
from medvid.runs.model_warnings import NO_HEALTHY_FRAMES
from medvid.settings.composition import resolve_dataset_config
from medvid.system.private import describe_for_record
from medvid.system.progress import Progress
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.plugins import registry
from medvid_core.remarks import Note, as_remark
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target
from medvid_standard.datasets.layouts.unlabelled import has_no_layout
from medvid_standard.tools.check.reading import CaseInspection, read_case
from medvid_standard.tools.check.remarks import (
    describe_duplicate_masks,
    describe_empty_masks,
    describe_mask_like_frames,
    describe_privacy_risks,
    describe_unused_masks,
    describe_unusual_clips,
)

_QUICK_NOTE = "At most three frames of each video were checked."


@dataclass(frozen=True)
class DataCheckFindings:
    """The result of a check.

    Attributes:
        name: the name of the data set.
        root: its location; None if it is generated.
        outputs: what there is to predict.
        inspections: the result for every case that the data set lists.
        problems: what would stop a training, or make it skip cases.
        remarks: notes that the user should read. Those that report an assumption or a possible mistake come first.
        paths: case id → file, for the cases whose id is a pseudonym.
        warnings: shortcuts: metadata columns that predict a label without the video.
        synthetic: whether the videos are generated.
        num_suspect_notes: how many of the first remarks report an assumption or a possible mistake.
        quick: whether only a few frames and masks of each video were read.
        recorded_problems: if the data cannot be opened, the text that the HTML page shows in place of
            ``problems``, which may name patients.
    """

    name: str
    root: Path | str | None
    outputs: Sequence[OutputSpec]
    inspections: Sequence[CaseInspection]
    problems: Sequence[str]
    remarks: Sequence[str] = ()
    paths: Mapping[str, str] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    synthetic: bool = False
    num_suspect_notes: int = 0
    quick: bool = False
    recorded_problems: Sequence[str] = ()


def check_data(data: str, settings: Sequence[str], quick: bool, progress: Progress) -> DataCheckFindings:
    """Open a data set as training does, then read its videos and masks.

    Args:
        data: a data set by name, or a folder or file.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``.
        quick: check at most three frames and three masks of each video.
        progress: shows a bar.

    Raises:
        ConfigError: there is nothing that can be read, several data sets read the path, or a setting does not fit.
    """
    try:
        spec, root, config = resolve_dataset_config(registry(), data, settings)
    except ConfigError as error:
        if not has_no_layout(Path(data), settings):
            raise
        return _check_unlabelled(Path(data), settings, str(error), quick, progress)
    try:
        index = index_dataset(spec, root, config, user_path=Path(data))
    except DataError as error:
        return DataCheckFindings(
            spec.name,
            root,
            outputs=(),
            inspections=(),
            problems=[str(error)],
            recorded_problems=[describe_for_record(error)],
        )
    return _check_index(index, spec.name, root, config, quick, progress)


def _check_index(
    index: Index, name: str, root: Path | str | None, config: object, quick: bool, progress: Progress
) -> DataCheckFindings:
    """Check a data set that could be opened; ``config`` holds its settings."""
    inspections, problems = _inspect_cases(index, quick, progress)
    usable = [inspection for inspection in inspections if not inspection.problem]

    suspect_notes = _list_suspect_notes(index, inspections, config, quick)
    informative_notes = [note for note in index.notes if not as_remark(note).needs_action]
    notes = [*suspect_notes, *informative_notes, *describe_privacy_risks(inspections)]
    if quick:
        notes.append(_QUICK_NOTE)

    # Rehearse the start of a training. An error that would stop it is a problem.
    try:
        reject_guesses(suspect_notes, config)
        if not usable:
            raise DataError("No case can be used.")
        notes += [
            *_describe_lesions(index, usable, quick),
            *_describe_missing_annotation(index, usable),
            *_try_default_split(index, usable, quick),
        ]
    except DataError as error:
        problems.append(str(error))

    shortcuts = find_shortcuts([inspection.case for inspection in usable], index.outputs)
    return DataCheckFindings(
        name=name,
        root=root,
        outputs=index.outputs,
        inspections=inspections,
        problems=problems,
        remarks=list(map(str, notes)),
        paths=index.paths,
        warnings=list_shortcut_warnings(shortcuts),
        synthetic=index.synthetic,
        num_suspect_notes=len(suspect_notes),
        quick=quick,
    )


def _inspect_cases(index: Index, quick: bool, progress: Progress) -> tuple[list[CaseInspection], list[str]]:
    """Inspect all cases; return the results, and the reason for each case that cannot be used."""
    results = read_in_parallel(lambda case: read_case(case, index.outputs, quick), index.cases)
    with progress:
        progress_steps = progress.track(index.cases, "checking")  # iterating advances the bar
        inspections = [inspection for _, inspection in zip(progress_steps, results, strict=True)]
    # A case that was skipped only for lack of annotation is no failure.
    failures = {name: reason for name, reason in index.skipped.items() if name not in index.unannotated}
    failures |= {inspection.case.case_id: inspection.problem for inspection in inspections if inspection.problem}
    return inspections, describe_failures(failures)


def _list_suspect_notes(index: Index, inspections: Sequence[CaseInspection], config: object, quick: bool) -> list[Note]:
    """Return the notes which report that something was assumed, or may be wrong."""
    usable = [inspection for inspection in inspections if not inspection.problem]
    notes = [note for note in index.notes if as_remark(note).needs_action]
    if find_mask_output(index.outputs) and not quick:
        notes += describe_empty_masks(usable, config)
    if not index.synthetic:
        notes += [*describe_mask_like_frames(inspections), *describe_unusual_clips(usable)]
        if not quick:
            notes += describe_duplicate_masks(usable)
    notes += describe_unused_masks(index.cases)
    return notes


def _describe_lesions(index: Index, usable: Sequence[CaseInspection], quick: bool) -> list[Note]:
    """Return notes on which mask classes training takes for lesions, and on a lack of frames without any lesion."""
    mask_output = find_mask_output(index.outputs)
    if not mask_output or quick:
        return []
    lesion_classes = find_lesion_classes(mask_output, [inspection.case for inspection in usable])
    if not lesion_classes:
        return []
    notes: list[Note] = [
        f"Training takes these classes for lesions, unless you set train.lesions: {join_truncated(lesion_classes)}."
    ]
    contents = {inspection.case.case_id: inspection.content for inspection in usable}
    if not has_empty_frames(replace(mask_output, lesions=lesion_classes), contents.values()):
        notes.append(NO_HEALTHY_FRAMES)
    return notes


def _describe_missing_annotation(index: Index, usable: Sequence[CaseInspection]) -> list[Note]:
    """Return notes on videos without annotation: those that the data set skips, and those among its cases."""
    notes: list[Note] = []
    skipped_ids = [case_id for case_id in index.skipped if case_id in index.unannotated]
    if skipped_ids:
        notes.append(
            f"A planned run can learn from {counted(len(skipped_ids), 'video')} without masks: "
            f"{join_truncated(skipped_ids)}. The check has not read them."
        )
    cases = [inspection.case for inspection in usable]
    unannotated_ids = [case.case_id for case in cases if not has_target(case, *index.outputs)]
    if unannotated_ids:
        notes.append(
            f"There is no annotation for {counted(len(unannotated_ids), 'case')}: {join_truncated(unannotated_ids)}."
        )
    return notes


def _try_default_split(index: Index, usable: Sequence[CaseInspection], quick: bool) -> list[Note]:
    """Split the cases as training does by default, and return notes on what the splits and the masks lack.

    Raises:
        DataError: the cases cannot be split, or there is nothing to learn.
    """
    cases = [inspection.case for inspection in usable]
    contents = {inspection.case.case_id: inspection.content for inspection in usable}
    has_masks = bool(find_mask_output(index.outputs))
    return try_splitting(cases, index.outputs, contents, is_subsampled=quick and has_masks)


def _check_unlabelled(
    path: Path, settings: Sequence[str], reason: str, quick: bool, progress: Progress
) -> DataCheckFindings:
    """Check videos that match no data set layout: they can be used for prediction, but not for training.

    Raises:
        ConfigError: there are no videos either. Its message is ``reason``, which lists the supported layouts.
    """
    try:
        index = find_loose_videos(path, settings)
    except DataError:
        raise ConfigError(reason) from None
    inspections, problems = _inspect_cases(index, quick, progress)
    problems.append(f"{reason}\nYou can predict on these videos.")
    notes = [
        *index.notes,
        *collect_case_notes(index.cases),
        *describe_mask_like_frames(inspections),
        *describe_unusual_clips(inspections),
        *describe_privacy_risks(inspections),
    ]
    if quick:
        notes.append(_QUICK_NOTE)
    return DataCheckFindings(
        name="videos without annotation",
        root=path,
        outputs=(),
        inspections=inspections,
        problems=problems,
        remarks=list(map(str, notes)),
        paths=index.paths,
        quick=quick,
    )
