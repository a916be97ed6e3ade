"""Look at every video and mask of a data set, and say what would stop or spoil a training."""

import itertools
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.contents import read_in_parallel, warn_of_empty_masks
from medvid.cohort.index import find_loose_videos, index_dataset, try_splitting
from medvid.cohort.notes import case_notes, refuse_guesses
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, shortcut_warnings
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES
from medvid.prediction.lesions.classes import find_lesion_classes, has_empty_frames
from medvid.runs.cautions import NO_HEALTHY_FRAMES
from medvid.settings.composition import compose_data
from medvid.system.private import describe_for_record
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.plugins import registry
from medvid_core.remarks import Note, as_remark
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, masks_of
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.layouts.unlabelled import is_loose
from medvid_standard.datasets.lookalikes import masks_among
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.mask_names import find_owners
from medvid_standard.formats.dicom_notes import patient_id_notes, text_notes
from medvid_standard.formats.placed_masks import NIFTI_FILES, SEGMENTS, SLICES
from medvid_standard.tools.check.reading import Seen, read_case

_SHORT = 8
"""A clip of fewer frames is very short if it also has at most a quarter of the usual number."""

_QUICK = "at most three frames of each video were checked"


@dataclass(frozen=True)
class Findings:
    """The result of a check.

    Attributes:
        name: of the data set.
        root: where it is; None if it is drawn.
        outputs: what there is to predict.
        seen: every case that the data set lists.
        problems: what would stop a training, or cost it cases.
        remarks: what the user should know, but need not mend.
        paths: see `Index`.
        warnings: columns that predict a label without the video.
        synthetic: see `Index`.
        doubts: how many of the first remarks say that something was assumed, or may be wrong.
        quick: whether only a few frames and masks of each video were read.
        recorded_problems: what the page says in place of ``problems``, if the data cannot be opened.
    """

    name: str
    root: Path | str | None
    outputs: Sequence[OutputSpec]
    seen: Sequence[Seen]
    problems: Sequence[str]
    remarks: Sequence[str] = ()
    paths: Mapping[str, str] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    synthetic: bool = False
    doubts: int = 0
    quick: bool = False
    recorded_problems: Sequence[str] = ()


def check_data(data: str, settings: Sequence[str], quick: bool, progress: Progress) -> Findings:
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
        spec, root, config = compose_data(registry(), data, settings)
    except ConfigError as error:
        if not is_loose(Path(data), settings):
            raise
        return _check_plain(Path(data), settings, str(error), quick, progress)
    try:
        index = index_dataset(spec, root, config, given=Path(data))
    except DataError as error:
        return Findings(spec.name, root, (), (), [str(error)], recorded_problems=[describe_for_record(error)])
    seen, problems = _look_at(index, quick, progress)
    usable = [each for each in seen if not each.problem]
    doubts = [note for note in index.notes if as_remark(note).needs_action]
    doubts += _on_empty_masks(usable, config) if masks_of(index.outputs) and not quick else []
    doubts += [] if index.synthetic else [*_on_lookalikes(seen), *_on_odd_clips(usable)]
    doubts += [] if index.synthetic or quick else _on_shared_masks(usable)
    doubts += _describe_unused_masks(index.cases)
    notes = [*doubts, *(note for note in index.notes if not as_remark(note).needs_action), *_on_privacy(seen)]
    notes += [_QUICK] if quick else []
    try:
        refuse_guesses(doubts, config)
        notes += _remarks(index, usable, quick)
    except DataError as error:
        problems.append(str(error))
    warnings = shortcut_warnings(find_shortcuts([each.case for each in usable], index.outputs))
    return Findings(
        spec.name,
        root,
        index.outputs,
        seen,
        problems,
        list(map(str, notes)),
        index.paths,
        warnings=warnings,
        synthetic=index.synthetic,
        doubts=len(doubts),
        quick=quick,
    )


def _check_plain(path: Path, settings: Sequence[str], why: str, quick: bool, progress: Progress) -> Findings:
    """Check videos that no data set reads: they can be predicted on, not trained on.

    Raises:
        ConfigError: there are no videos either; ``why`` says what data sets read.
    """
    try:
        index = find_loose_videos(path, settings)
    except DataError:
        raise ConfigError(why) from None
    seen, problems = _look_at(index, quick, progress)
    problems.append(f"{why}\nYou can predict on these videos.")
    notes = [*index.notes, *case_notes(index.cases), *_on_lookalikes(seen), *_on_odd_clips(seen), *_on_privacy(seen)]
    remarks = [*map(str, notes), *([_QUICK] if quick else [])]
    return Findings("videos without annotation", path, (), seen, problems, remarks, index.paths, quick=quick)


def _on_empty_masks(seen: Sequence[Seen], config: object) -> list[str]:
    seen = [each for each in seen if not is_declared_healthy(each.case)]
    contents = {each.case.case_id: each.content for each in seen}
    found = warn_of_empty_masks([each.case for each in seen], contents, config)
    masks = {each.case.case_id: each.case.streams["mask"] for each in seen if each.content.annotated}
    # the outer slices of a stack show nothing, though the same files have objects on others
    stacks = {name: source.paths for name, source in masks.items() if source.reader in (SLICES, NIFTI_FILES, SEGMENTS)}
    drawn = {paths for name, paths in stacks.items() if any(contents[name].presence)}
    empty = [name for name in masks if not any(contents[name].presence) and stacks.get(name) not in drawn]
    if empty and getattr(config, "mask_empty", "") != "absent":
        found.append(f"{counted(len(empty), 'case')} with nothing but empty masks: {few(empty)}")
    return found


def _describe_unused_masks(cases: Sequence[Case]) -> list[str]:
    """Return a note on files that are named like a further mask of a still, but that no case uses."""
    sources = [case.streams["mask"] for case in cases if case.frames == 1 and "mask" in case.streams]
    masks = [Path(source.paths[0]) for source in sources if source.reader == "frames" and source.paths[0]]
    used = {path for case in cases for source in case.streams.values() for path in source.paths}
    names = []
    for folder, own in itertools.groupby(sorted(masks), key=lambda path: path.parent):
        unused = [path for path in list_files(folder, SUFFIXES) if str(path) not in used]
        names += [path.name for path, mask in find_owners(list(own), unused).items() if mask.stem in path.stem]
    if not names:
        return []
    return [f"further masks seem to be left out: {few(names)}. To use them, write a pattern such as NAME_mask*.png"]


def _on_lookalikes(seen: Sequence[Seen]) -> list[str]:
    names = [each.case.case_id for each in seen if each.like_masks or _has_masks_as_frames(each.case)]
    if not names:
        return []
    return [
        f"frames of {counted(len(names), 'case')} look like masks, by their content or names: {few(names)}. If "
        "they are, remove them from the clips, or name them in the column mask of a manifest"
    ]


def _on_odd_clips(seen: Sequence[Seen]) -> list[str]:
    """Return a note for each of black frames, very short clips, and masks that do not follow their frames."""
    found, usual = [], statistics.median_high([each.case.frames for each in seen] or [0])
    videos = [each.case for each in seen if each.case.frames > 1 or each.case.streams["video"].reader != "frames"]
    clips = videos if len(seen) - len(videos) > 1 else [each.case for each in seen]  # a lone still may be a mistake
    black = [
        f"{each.case.case_id} (frame {few(list(map(str, each.black_frames)), 3)})" for each in seen if each.black_frames
    ]
    if black:
        found.append(f"{counted(len(black), 'case')} with black frames: {few(black)}")
    if short := [case for case in clips if case.frames < _SHORT and 4 * case.frames <= usual]:
        names = few([f"{case.case_id} ({counted(case.frames, 'frame')})" for case in short])
        found.append(f"{counted(len(short), 'very short clip')}, where {usual} frames are usual: {names}")
    if copied := [each.case.case_id for each in seen if each.has_one_mask]:
        found.append(
            f"{counted(len(copied), 'case')} whose masks are identical although the frames differ: {few(copied)}. That "
            "is right only if the object stands still; otherwise keep the mask of the frame that was drawn on"
        )
    return found


def _on_shared_masks(seen: Sequence[Seen]) -> list[str]:
    """Return a note if different recordings have the very same masks."""
    recordings: dict[str, dict[str, str]] = {}
    for each in seen:
        if any(each.content.presence) and each.case.recording:
            recordings.setdefault(each.content.digest, {})[each.case.recording] = each.case.case_id
    shared = [list(names.values()) for names in recordings.values() if len(names) > 1]
    return [f"{few(names)} have identical masks, although their videos differ" for names in shared[:3]]


def _has_masks_as_frames(case: Case) -> bool:
    video = case.streams["video"]
    return video.reader == "frames" and bool(masks_among([Path(path) for path in video.paths]))


def _on_privacy(seen: Sequence[Seen]) -> list[str]:
    marks = {each.case.case_id: each.marks for each in seen if each.marks}
    cases = [each.case for each in seen]
    return [*text_notes(marks), *patient_id_notes(cases)]


def _look_at(index: Index, quick: bool, progress: Progress) -> tuple[list[Seen], list[str]]:
    """Look at all cases; return what was seen, and the reason for each one that cannot be used."""
    looked = read_in_parallel(lambda case: read_case(case, index.outputs, quick), index.cases)
    with progress:
        seen = [each for _, each in zip(progress.track(index.cases, "checking"), looked, strict=True)]
    failures = {name: reason for name, reason in index.skipped.items() if name not in index.unannotated}
    failures |= {each.case.case_id: each.problem for each in seen if each.problem}
    return seen, describe_failures(failures)


def _remarks(index: Index, seen: Sequence[Seen], quick: bool) -> list[Note]:
    """Divide the usable cases as training does by default; say what the parts lack, and which cases stand out.

    Raises:
        DataError: they cannot be divided, or there is nothing to learn.
    """
    if not seen:
        raise DataError("No case can be used.")
    cases, contents = [each.case for each in seen], {each.case.case_id: each.content for each in seen}
    found = []
    if not quick and (masks := masks_of(index.outputs)) and (lesions := find_lesion_classes(masks, cases)):
        found.append(f"training takes these classes for lesions, unless you set train.lesions: {few(lesions)}")
        if not has_empty_frames(replace(masks, lesions=lesions), contents.values()):
            found.append(NO_HEALTHY_FRAMES)
    if names := [name for name in index.skipped if name in index.unannotated]:
        found.append(
            f"{counted(len(names), 'video')} without masks, which a planned run can learn from: {few(names)}. "
            "The check has not read them"
        )
    if bare := [case.case_id for case in cases if not has_target(case, *index.outputs)]:
        found.append(f"{counted(len(bare), 'case')} without annotation: {few(bare)}")
    return [*found, *try_splitting(cases, index.outputs, contents, quick and bool(masks_of(index.outputs)))]
