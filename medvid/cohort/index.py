"""Open a data set: index its cases, look at what they hold, and divide them into train, val and test."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from accelerate import Accelerator
from torch import distributed

from medvid.cohort.contents import MOST_MASKS, Content, Looking, empty_masks
from medvid.cohort.drawn import SCORE_THEM, mask_notes, scores_drawn_only
from medvid.cohort.identity import identify, is_keyed
from medvid.cohort.notes import case_notes
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint
from medvid.cohort.reuse import reused
from medvid.cohort.splits import divide, few_reasons, fixes_parts, remarks, split_cases
from medvid.settings.datasets import located
from medvid_core.config.resolved import Composed
from medvid_core.config.settings import SplitConfig
from medvid_core.contract import call, require
from medvid_core.data.cases import Case, Index, without_mask
from medvid_core.data.hashes import hash_of_texts
from medvid_core.data.parts import Data, Splits
from medvid_core.data.sharing import collector_paused
from medvid_core.errors import ConfigError, DataError, counted, few, together
from medvid_core.packages import install_command
from medvid_core.plugins import registry
from medvid_core.runtime.processes import gathered, waiting_group
from medvid_core.runtime.progress import Progress
from medvid_core.specs import DatasetSpec, OutputSpec, resolve
from medvid_core.tasks import masks_of, task_of


def index_data(composed: Composed) -> Index:
    """Index the data set of a configuration, as `index_dataset` does."""
    root = composed.config.data_root
    asked = composed.dataset, located(root) if root else None, composed.config.dataset.config, composed.loss.unlabelled
    return reused(asked, lambda: index_dataset(*asked))


@collector_paused()
def index_dataset(spec: DatasetSpec, root: Path | str | None, settings: Any, unlabelled: bool = False) -> Index:
    """Index a data set, and join the clips of one recording into one group.

    Args:
        spec: the data set.
        root: folder, file or URL; None if it is generated.
        settings: its own configuration.
        unlabelled: whether to also list the videos without annotation, if the data set can.

    Raises:
        DataError: no usable case, duplicate case ids, an invalid target, or a recording on two sides of a split that
            the data set fixes.
    """
    whose, wanted = f"The data set {spec.name!r} ({spec.index})", "medvid_core.Index(cases=…, outputs=…)"
    index: Index = require(call(spec.index, "root, config", root, settings), Index, whose, wanted)
    if not index.cases:
        reasons = "; ".join(f"{case}: {reason}" for case, reason in list(index.skipped.items())[:3])
        raise DataError(f"Data set {spec.name!r} at {root or '(generated)'} holds no usable case. {reasons}")
    seen = {case.case_id for case in index.cases}
    sound = len(seen) == len(index.cases) and all(_valid_targets(index.cases, output) for output in index.outputs)
    _check_each([case for case in index.cases if not sound or case.frame_targets or case.points], index.outputs)
    _check_points(index)
    index = replace(index, notes=(*index.notes, *case_notes(index.cases)))
    if not unlabelled or not spec.unlabelled:
        return identify(index)
    every: Index = resolve(spec.unlabelled)(root, settings)
    # what is meant for validation or test is not learnt from, annotated or not
    free = [case for case in every.cases if case.case_id not in seen and case.split in (None, "train")]
    if every.paths:  # there, an annotated video has another name
        annotated = {case.streams["video"] for case in index.cases}
        free = [case for case in free if case.streams["video"] not in annotated]
    more = {case.case_id: replace(case.only(()), split=None) for case in free}
    skipped = {name: why for name, why in index.skipped.items() if name not in more}
    # each patient under one group
    joined = identify(replace(index, cases=(*index.cases, *more.values()), skipped=skipped))
    return replace(joined, cases=joined.cases[: len(seen)], unlabelled=joined.cases[len(seen) :])


def _valid_targets(cases: Sequence[Case], output: OutputSpec) -> bool:
    """Whether `check_targets` accepts the targets of whole cases, found for all at once."""
    task, name = task_of(output), output.name
    if not (targets := [case.targets[name] for case in cases if name in case.targets]):
        return True
    try:
        values = np.array(targets, np.float64).reshape(len(targets), len(output.classes) if task.several else 1)
    except (TypeError, ValueError):
        return False
    known = ~np.isnan(values)
    return bool(known.any(1).all()) and not len(task.wrong_values(output, values[known])[0])


def _check_each(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    """Refuse, with one `DataError` for all, ids that occur twice and invalid targets."""
    seen: set[str] = set()
    with together() as checked:
        for case in cases:
            with checked():
                if case.case_id in seen:
                    raise DataError(f"Case id {case.case_id!r} occurs twice in the data set; ids must be unique.")
                seen.add(case.case_id)
                check_targets(case, outputs)


def require_same_data(front: Accelerator, cases: Sequence[Case]) -> None:
    """Refuse, with a `ConfigError`, processes whose cases or pseudonym keys differ: they would mix up their shares."""
    if front.num_processes > 1:
        key = key_fingerprint() if any(map(is_keyed, cases)) else ""
        data = hash_of_texts(
            f"{case.case_id!a} {case.frames} {case.recording} {sorted(case.targets.items())!a}" for case in cases
        )
        found = gathered({data + key: key}, front.num_processes, waiting_group(front.num_processes))
        if len(set(found.values())) > 1:
            raise ConfigError(f"The processes have different pseudonym keys. Set {KEY_FILE} to a file that all share.")
        if len(found) > 1:
            raise ConfigError("The processes find different data under the same path. Give every host the same copy.")


def _check_points(index: Index) -> None:
    """Refuse points that were given as fractions of the image.

    Raises:
        DataError: all lie within one pixel of the corner.
    """
    frames = (
        frame for case in index.cases if case.points for named in case.points.values() for frame in named.values()
    )
    known = [each for frame in frames for point in frame for each in point if not math.isnan(each)]
    if known and min(known) >= 0 and max(known) <= 1:
        raise DataError(
            "All points lie within one pixel of the corner of the image. Give x and y in pixels of the recording, not "
            "as fractions of its size."
        )


def check_targets(case: Case, outputs: Sequence[OutputSpec]) -> None:
    """Refuse an invalid target before it causes an index out of range or a NaN loss.

    Raises:
        DataError: naming case, output and value.
    """
    for output in outputs:
        name, several, count = output.name, task_of(output).several, len(output.classes)
        if name in case.targets:
            values = np.asarray(case.targets[name], np.float64).reshape(-1)
            if len(values) != (count if several else 1) or np.isnan(values).all():
                wanted = f"{count} numbers" if several and count > 1 else "a number"
                raise _strange(case, output, case.targets[name], f"{wanted}; leave it out where it is unknown")
            _check_values(case, output, values)
        if name in case.frame_targets:
            values = np.asarray(case.frame_targets[name], np.float64)
            if len(values) != case.frames:
                raise _strange(case, output, f"{len(values)} values", f"one for each of its {case.frames} frames")
            _check_values(case, output, values)
        for frame, points in case.points.get(name, {}).items():
            if len(points) != count or not 0 <= frame < case.frames:
                wanted = f"{count} points in frames 0 to {case.frames - 1}"
                raise _strange(case, output, f"{len(points)} points in frame {frame}", wanted)


def _check_values(case: Case, output: OutputSpec, values: np.ndarray[Any, Any]) -> None:
    """Refuse values that are not a number, class, grade, or yes or no, as the task requires; NaN means unknown."""
    known = values[~np.isnan(values)]
    wrong, allowed = task_of(output).wrong_values(output, known)
    if len(wrong):
        raise _strange(case, output, f"{wrong[0]:g}", allowed)


def _strange(case: Case, output: OutputSpec, value: object, allowed: str) -> DataError:
    return DataError(
        f"Case {case.case_id!r}: the target {output.name!r} ({output.task}) is {value}; it must be {allowed}."
    )


@collector_paused()
def open_data(
    composed: Composed,
    index: Index | None = None,
    prepared: Mapping[str, Case] | None = None,
    recorded: Mapping[str, Sequence[str]] | None = None,
) -> Data:
    """Index the data set and divide it into train, val and test; cases keep only what the model's outputs need.

    Masks are looked at first. Cases whose masks cannot be used, or that could not be prepared, are left out before the
    parts are drawn. A file of folds, and the parts of a resumed run, stay as they are, without those
    cases.

    Args:
        composed: the configuration.
        index: the data set, with what could not be prepared, and why, among ``skipped``; None to open it.
        prepared: the cases that could be prepared, by id; None: they are not prepared, or not yet.
        recorded: part → case ids of the run that is resumed.

    Raises:
        DataError: as in `index_data`; no mask can be used, or all are empty; no case of a part has annotation; or
            without the cases left out, a part is empty or a class has no training case.
    """
    index = index_data(composed) if index is None else index
    outputs = composed.outputs(index.outputs)
    drawn = not composed.config.split.file and not fixes_parts(index.cases)
    # all models draw the same parts, even if they do not predict all outputs of the data
    validated = any(case.split == "val" for case in index.cases)
    contents = {} if recorded else look_at(index.cases, index.outputs if drawn or not validated else outputs)
    if masks_of(outputs) is not None:
        index = replace(index, skipped={**index.skipped, **damaged_masks(contents)})
    splits, fallen = divide(composed, index, prepared, recorded or {}, outputs, contents)
    usable = [case for cases in splits.values() for case in cases]
    if drawn_only := scores_drawn_only(usable, composed.config.evaluate.model_labelled):
        splits = _held_out_as_drawn(splits)
    check_parts(splits, outputs, contents, learns=composed.config.train.max_steps != 0)
    notes = remarks(splits, outputs, contents, drawn) if contents else []
    if masks_of(outputs) is not None:
        drawn_on, frames = sum(case.mask_count for case in index.cases), sum(case.frames for case in index.cases)
        notes += [f"{drawn_on:,} of {frames:,} frames have masks; the others are unlabelled"] * (drawn_on < frames)
        notes += mask_notes(usable, drawn_only)
        notes += empty_masks(index.cases, contents, composed.config.dataset.config)
    else:
        splits = {part: list(map(without_mask, cases)) for part, cases in splits.items()}
    splits["train"] += _unlabelled(index, splits, prepared, recorded or {})
    return Data(index, splits, fallen, tuple(notes), drawn_only=drawn_only)


def _held_out_as_drawn(splits: Splits) -> Splits:
    """Return the parts, with only drawn masks in validation and test. DataError: one of these has none."""
    for part in ("test", "val"):
        if splits[part] and all(case.only_model_labelled for case in splits[part]):
            raise DataError(
                f"None of the {len(splits[part])} {part} case(s) has a drawn mask. Draw or correct a frame in some, "
                f"divide the cases differently, or {SCORE_THEM}."
            )
    return {part: cases if part == "train" else [case.drawn() for case in cases] for part, cases in splits.items()}


def check_parts(
    splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, Content], learns: bool = True
) -> None:
    """Refuse a part without annotation and, if a model learns from them, training cases with empty masks only.

    Raises:
        DataError: naming the part, and what to do.
    """
    for part, cases in splits.items():
        if cases and not any(case.knows(output) for case in cases for output in outputs):
            named = ", ".join(output.name for output in outputs)
            others = sorted({name for case in cases for name in (*case.targets, *case.frame_targets, *case.points)})
            others = [name for name in others if name not in {output.name for output in outputs}]
            raise DataError(
                f"None of the {len(cases)} {part} case(s) is annotated for {named}"
                f"{f' (only for {few(others)})' if others else ''}. Annotate some, or divide the cases differently: "
                "change their split or, if they have none, split.seed, split.val or split.test."
            )
    if not (learns and contents and splits["train"]) or masks_of(outputs) is None:
        return
    masks = (contents[case.case_id] for case in splits["train"])
    if not any(any(content.presence) or content.annotated > MOST_MASKS for content in masks):
        raise DataError(
            f"The masks of all {len(splits['train'])} training cases are empty: a model would learn to find nothing. "
            "Train on some that contain what it should find."
        )


def try_splitting(cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Mapping[str, Content]) -> list[str]:
    """Divide cases as training does by default, and return what the parts lack.

    Raises:
        DataError: they cannot be divided, or as in `check_parts`.
    """
    splits = split_cases(cases, SplitConfig(), outputs=outputs, contents=contents)
    drawn_only = scores_drawn_only(cases, model_labelled=False)
    check_parts(_held_out_as_drawn(splits) if drawn_only else splits, outputs, contents)
    return [*mask_notes(cases, drawn_only), *remarks(splits, outputs, contents, drawn=not fixes_parts(cases))]


def _unlabelled(
    index: Index, splits: Splits, prepared: Mapping[str, Case] | None, recorded: Mapping[str, Sequence[str]]
) -> list[Case]:
    """Return the videos without annotation to train on: none of patients in the validation or test part."""
    if not index.unlabelled:
        return []
    held_out = {case.group_id for part in ("val", "test") for case in splits[part]}
    trained = set(recorded.get("train", ()))
    return [
        case if prepared is None else prepared[case.case_id]
        for case in index.unlabelled
        if case.group_id not in held_out
        and (prepared is None or case.case_id in prepared)
        and (not recorded or case.case_id in trained)
    ]


@collector_paused()
def look_at(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> dict[str, Content]:
    """Return, by id, what cases hold. Each process reads a share of the masks, and gets the rest."""
    if masks_of(outputs) is None:
        return dict(zip([case.case_id for case in cases], Content.of_each(cases, outputs), strict=True))
    together = distributed.is_available() and distributed.is_initialized()
    processes = distributed.get_world_size() if together else 1
    rank = distributed.get_rank() if processes > 1 else 0
    group, mine = waiting_group(processes), cases[rank::processes]
    looking = Looking(mine, outputs)
    with Progress(enabled=rank == 0) as progress:
        names: Iterable[str] = [case.case_id for case in mine]
        if looking.unread:
            progress.say(f"looking  at the masks of {counted(len(cases), 'case')}")
            names = (case.case_id for case in progress.track(mine, "masks"))
        own = dict(zip(names, looking.contents(), strict=True))
    if processes == 1:
        return own
    contents = gathered(own, processes, group)
    Content.remember(contents.values())
    return contents


def damaged_masks(contents: Mapping[str, Content]) -> dict[str, str]:
    """Return why the masks of some cases cannot be used, by id.

    Raises:
        DataError: no others are left.
    """
    found = {name: content.problem for name, content in contents.items() if content.problem}
    if found and not any(content.annotated for content in contents.values()):
        raise DataError(f"The masks of all {len(found)} cases cannot be used: {few_reasons(found, list(found))}")
    return found


def loose_videos(path: Path) -> Index:
    """Return the videos at a path whose layout no data set knows, and the reason for each one that cannot be read.

    Raises:
        DataError: there are none. ConfigError: no installed plugin looks for videos.
    """
    loose = next((spec.loose for spec in registry().specs(DatasetSpec) if spec.loose), "")
    if not loose:
        raise ConfigError(f"No installed data set reads {path}. Type: {install_command('medvid-standard')}")
    found = resolve(loose)(path)
    return found if isinstance(found, Index) else Index(cases=tuple(found[0]), outputs=(), skipped=found[1])
