"""Inspect every video and mask of a data set, and list what would stop a training or bias its result.

`check_data` implements ``medvid-run data check``, and `medvid_standard.tools.check.page` presents its findings.
They have three levels: *problems* stop a training or cost it cases, *warnings* name shortcuts that a model could learn,
and *remarks* are for information. Each ``_describe_`` function returns the remarks on one topic, often none.
"""

import itertools
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.contents import read_in_parallel, warn_of_empty_masks
from medvid.cohort.index import find_loose_videos, index_dataset, try_splitting
from medvid.cohort.notes import collect_case_notes, reject_guesses
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, list_shortcut_warnings
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES
from medvid.prediction.lesions.classes import find_lesion_classes, has_empty_frames
from medvid.runs.model_warnings import NO_HEALTHY_FRAMES
from medvid.settings.composition import resolve_dataset_config
from medvid.system.private import describe_for_record
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.plugins import registry
from medvid_core.remarks import Note, as_remark
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.layouts.unlabelled import has_no_layout
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.mask_names import find_owners
from medvid_standard.formats.dicom_notes import patient_id_notes, text_notes
from medvid_standard.formats.placed_masks import NIFTI_FILES, SEGMENTS, SLICES
from medvid_standard.tools.check.reading import CaseInspection, read_case

_SHORT_CLIP_FRAMES = 8
"""A clip of fewer frames is very short if it also has at most a quarter of the median number."""

_MAX_DUPLICATE_NOTES = 3

_QUICK_NOTE = "at most three frames of each video were checked"


@dataclass(frozen=True)
class DataCheckFindings:
    """The result of a check.

    Attributes:
        name: of the data set.
        root: its location; None if it is generated.
        outputs: what there is to predict.
        inspections: the result for every case that the data set lists.
        problems: what would stop a training, or make it skip cases.
        remarks: notes that the user should read. Those that report an assumption or a possible mistake come first.
        paths: the file of each case whose id is a pseudonym; see `Index`.
        warnings: shortcuts: metadata columns that predict a label without the video.
        synthetic: whether the videos are generated.
        num_suspect_notes: how many of the first remarks report an assumption or a possible mistake.
        quick: whether only a few frames and masks of each video were read.
        recorded_problems: if the data cannot be opened, what the page shows in place of ``problems``, whose text may
            name patients.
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
    inspections, problems = _inspect_cases(index, quick, progress)
    usable = [inspection for inspection in inspections if not inspection.problem]
    suspect_notes = _list_suspect_notes(index, inspections, config, quick)
    informative_notes = [note for note in index.notes if not as_remark(note).needs_action]
    notes = [*suspect_notes, *informative_notes, *_describe_privacy_risks(inspections)]
    if quick:
        notes.append(_QUICK_NOTE)
    try:
        reject_guesses(suspect_notes, config)
        notes += _describe_training_setup(index, usable, quick)
    except DataError as error:
        problems.append(str(error))
    warnings = list_shortcut_warnings(find_shortcuts([inspection.case for inspection in usable], index.outputs))
    return DataCheckFindings(
        name=spec.name,
        root=root,
        outputs=index.outputs,
        inspections=inspections,
        problems=problems,
        remarks=list(map(str, notes)),
        paths=index.paths,
        warnings=warnings,
        synthetic=index.synthetic,
        num_suspect_notes=len(suspect_notes),
        quick=quick,
    )


def _list_suspect_notes(index: Index, inspections: Sequence[CaseInspection], config: object, quick: bool) -> list[Note]:
    """Return the notes which report that something was assumed, or may be wrong."""
    usable = [inspection for inspection in inspections if not inspection.problem]
    notes = [note for note in index.notes if as_remark(note).needs_action]
    if find_mask_output(index.outputs) and not quick:
        notes += _describe_empty_masks(usable, config)
    if not index.synthetic:
        notes += [*_describe_mask_like_frames(inspections), *_describe_unusual_clips(usable)]
        if not quick:
            notes += _describe_duplicate_masks(usable)
    notes += _describe_unused_masks(index.cases)
    return notes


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
        *_describe_mask_like_frames(inspections),
        *_describe_unusual_clips(inspections),
        *_describe_privacy_risks(inspections),
    ]
    remarks = [*map(str, notes), *([_QUICK_NOTE] if quick else [])]
    return DataCheckFindings(
        name="videos without annotation",
        root=path,
        outputs=(),
        inspections=inspections,
        problems=problems,
        remarks=remarks,
        paths=index.paths,
        quick=quick,
    )


def _describe_empty_masks(inspections: Sequence[CaseInspection], config: object) -> list[str]:
    """Return notes on cases whose masks show no object, unless the data set declares them healthy."""
    inspections = [inspection for inspection in inspections if not is_declared_healthy(inspection.case)]
    contents = {inspection.case.case_id: inspection.content for inspection in inspections}
    notes = warn_of_empty_masks([inspection.case for inspection in inspections], contents, config)
    mask_sources = {
        inspection.case.case_id: inspection.case.streams["mask"]
        for inspection in inspections
        if inspection.content.annotated
    }
    ids_with_object = {case_id for case_id in mask_sources if any(contents[case_id].presence)}
    # The outer slices of a volume often show no object. They are not reported if another slice in the same files does.
    volume_readers = (SLICES, NIFTI_FILES, SEGMENTS)
    volume_paths = {
        case_id: source.paths for case_id, source in mask_sources.items() if source.reader in volume_readers
    }
    volumes_with_object = {paths for case_id, paths in volume_paths.items() if case_id in ids_with_object}
    empty_ids = [
        case_id
        for case_id in mask_sources
        if case_id not in ids_with_object and volume_paths.get(case_id) not in volumes_with_object
    ]
    empty_means_absent = getattr(config, "mask_empty", "") == "absent"
    if empty_ids and not empty_means_absent:
        notes.append(f"{counted(len(empty_ids), 'case')} with nothing but empty masks: {join_truncated(empty_ids)}")
    return notes


def _describe_unused_masks(cases: Sequence[Case]) -> list[str]:
    """Return a note on unused files whose names suggest a further mask of a single-image case."""
    sources = [case.streams["mask"] for case in cases if case.frames == 1 and "mask" in case.streams]
    masks = [Path(source.paths[0]) for source in sources if source.reader == "frames" and source.paths[0]]
    used = {path for case in cases for source in case.streams.values() for path in source.paths}
    names = []
    for folder, folder_masks in itertools.groupby(sorted(masks), key=lambda path: path.parent):
        unused = [path for path in list_files(folder, SUFFIXES) if str(path) not in used]
        mask_by_file = find_owners(list(folder_masks), unused)
        names += [path.name for path, mask in mask_by_file.items() if mask.stem in path.stem]
    if not names:
        return []
    return [
        f"further masks seem to be unused: {join_truncated(names)}. To use them, write a pattern such as NAME_mask*.png"
    ]


def _describe_mask_like_frames(inspections: Sequence[CaseInspection]) -> list[str]:
    names = [
        inspection.case.case_id
        for inspection in inspections
        if inspection.has_mask_like_frames or _has_masks_as_frames(inspection.case)
    ]
    if not names:
        return []
    return [
        f"frames of {counted(len(names), 'case')} look like masks, by their content or names: "
        f"{join_truncated(names)}. If they are, remove them from the clips, "
        "or name them in the column mask of a manifest"
    ]


def _describe_unusual_clips(inspections: Sequence[CaseInspection]) -> list[str]:
    """Return a note for each of black frames, very short clips, and masks that do not follow their frames."""
    return [
        *_describe_black_frames(inspections),
        *_describe_short_clips([inspection.case for inspection in inspections]),
        *_describe_copied_masks(inspections),
    ]


def _describe_black_frames(inspections: Sequence[CaseInspection]) -> list[str]:
    descriptions = [
        f"{inspection.case.case_id} (frame {join_truncated(list(map(str, inspection.black_frames)), 3)})"
        for inspection in inspections
        if inspection.black_frames
    ]
    if not descriptions:
        return []
    return [f"{counted(len(descriptions), 'case')} with black frames: {join_truncated(descriptions)}"]


def _describe_short_clips(cases: Sequence[Case]) -> list[str]:
    median_frames = statistics.median_high([case.frames for case in cases] or [0])
    videos = [case for case in cases if case.frames > 1 or case.streams["video"].reader != "frames"]
    # Still images do not count as short clips, unless there is only one, which may then be a mistake.
    num_stills = len(cases) - len(videos)
    clips = videos if num_stills > 1 else cases
    short_clips = [case for case in clips if case.frames < _SHORT_CLIP_FRAMES and 4 * case.frames <= median_frames]
    if not short_clips:
        return []
    names = join_truncated([f"{case.case_id} ({counted(case.frames, 'frame')})" for case in short_clips])
    return [f"{counted(len(short_clips), 'very short clip')}, where {median_frames} frames are usual: {names}"]


def _describe_copied_masks(inspections: Sequence[CaseInspection]) -> list[str]:
    case_ids = [inspection.case.case_id for inspection in inspections if inspection.has_identical_masks]
    if not case_ids:
        return []
    return [
        f"{counted(len(case_ids), 'case')} whose masks are identical although the frames differ: "
        f"{join_truncated(case_ids)}. That is right only if the object stands still; "
        "otherwise keep only the mask of the frame that was annotated"
    ]


def _describe_duplicate_masks(inspections: Sequence[CaseInspection]) -> list[str]:
    """Return a note if different recordings have the very same masks."""
    recordings: dict[str, dict[str, str]] = {}  # digest of the masks → fingerprint of a recording → its case id
    for inspection in inspections:
        if any(inspection.content.presence) and inspection.case.recording:
            recordings.setdefault(inspection.content.digest, {})[inspection.case.recording] = inspection.case.case_id
    duplicate_groups = [list(case_ids.values()) for case_ids in recordings.values() if len(case_ids) > 1]
    return [
        f"{join_truncated(case_ids)} have identical masks, although their videos differ"
        for case_ids in duplicate_groups[:_MAX_DUPLICATE_NOTES]
    ]


def _has_masks_as_frames(case: Case) -> bool:
    video = case.streams["video"]
    return video.reader == "frames" and bool(find_masks_among([Path(path) for path in video.paths]))


def _describe_privacy_risks(inspections: Sequence[CaseInspection]) -> list[str]:
    marks = {inspection.case.case_id: inspection.marks for inspection in inspections if inspection.marks}
    cases = [inspection.case for inspection in inspections]
    return [*text_notes(marks), *patient_id_notes(cases)]


def _inspect_cases(index: Index, quick: bool, progress: Progress) -> tuple[list[CaseInspection], list[str]]:
    """Inspect all cases; return the results, and the reason for each case that cannot be used."""
    results = read_in_parallel(lambda case: read_case(case, index.outputs, quick), index.cases)
    with progress:
        inspections = [
            inspection for _, inspection in zip(progress.track(index.cases, "checking"), results, strict=True)
        ]
    failures = {name: reason for name, reason in index.skipped.items() if name not in index.unannotated}
    failures |= {inspection.case.case_id: inspection.problem for inspection in inspections if inspection.problem}
    return inspections, describe_failures(failures)


def _describe_training_setup(index: Index, inspections: Sequence[CaseInspection], quick: bool) -> list[Note]:
    """Split the usable cases as training does by default; return notes on what the splits lack, and on outliers.

    Raises:
        DataError: the cases cannot be split, or there is nothing to learn.
    """
    if not inspections:
        raise DataError("No case can be used.")
    cases = [inspection.case for inspection in inspections]
    contents = {inspection.case.case_id: inspection.content for inspection in inspections}
    notes = []
    mask_output = find_mask_output(index.outputs)
    if mask_output and not quick and (lesion_classes := find_lesion_classes(mask_output, cases)):
        notes.append(
            f"training takes these classes for lesions, unless you set train.lesions: {join_truncated(lesion_classes)}"
        )
        if not has_empty_frames(replace(mask_output, lesions=lesion_classes), contents.values()):
            notes.append(NO_HEALTHY_FRAMES)
    if names := [name for name in index.skipped if name in index.unannotated]:
        notes.append(
            f"{counted(len(names), 'video')} without masks, which a planned run can learn from: "
            f"{join_truncated(names)}. The check has not read them"
        )
    if unannotated_ids := [case.case_id for case in cases if not has_target(case, *index.outputs)]:
        notes.append(f"{counted(len(unannotated_ids), 'case')} without annotation: {join_truncated(unannotated_ids)}")
    masks_were_sampled = quick and bool(mask_output)
    return [*notes, *try_splitting(cases, index.outputs, contents, masks_were_sampled)]
