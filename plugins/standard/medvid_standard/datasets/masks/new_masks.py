"""Find the values in the masks of a data set, and the classes of a trained model that they stand for."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from medvid.cohort.contents import Content
from medvid.cohort.new_data import NewData
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers.masks import LEAST_WHITE
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, default_classes, plan, read_in_portions
from medvid_standard.datasets.masks.model_masks import READER as CORRECTED
from medvid_standard.datasets.masks.model_masks import are_predicted
from medvid_standard.formats import class_masks
from medvid_standard.formats.placed_masks import SEGMENTS, Stack

_WHITE = 255
_MOST_CASES, _MOST_FRAMES, _ENOUGH_CASES = 500, 64, 8


def fit_to_model(cases: Sequence[Case], config: MaskConfig, new: NewData) -> tuple[list[Case], MaskConfig]:
    """Return the cases and the settings with which their masks are read for a model. The user's settings stay."""
    numbered = {case.case_id: case for case in cases if "mask" in case.streams and _is_numbered(case.streams["mask"])}
    if not numbered:  # the masks name their classes
        merges = new.of_run.get("mask_nonzero") and not (config.classes or config.mask_values)
        return list(cases), replace(config, **new.inherit("classes", "mask_nonzero")) if merges else config
    usual = type(config)()
    is_named = config.classes != usual.classes or bool(new.mapped & {*usual.classes} - {"background"})
    if {*usual.classes} - {"background", "foreground"}:  # the layout says what its masks show, such as a nodule
        is_named |= not _is_layout_of_run(config, new)
    classes = config.classes if is_named else new.list_classes("segmentation")
    chosen: dict[str, Any] = {}
    if config.mask_values or (config.mask_nonzero and (len(classes) == 1 or not usual.mask_nonzero)):
        chosen = new.inherit("mask_ignore") if new.of_run.get("mask_ignore") not in config.mask_values else {}
    else:
        chosen = _choose_values(_count_values(list(numbered.values())), max(2, len(classes)), config, new)
    if not is_named:
        count = max(2, len(chosen.get("mask_values", config.mask_values)))
        chosen["classes"] = _name_classes(classes, count, usual.classes, new)
    masks = plan(fitted := replace(config, **chosen))
    if masks.values not in ((0, 1), (0, _WHITE)) or masks.ignore >= 0:  # plain binary masks leave no doubt
        new.assumed.update({name: value for name, value in chosen.items() if value != getattr(config, name)})
    return [_read_by(case, masks) if case.case_id in numbered else case for case in cases], fitted


def adopt_only_value(cases: Sequence[Case], masks: MaskPlan) -> list[Case]:
    """Read binary masks by the only value beside 0 that a sample of them holds. The reader refuses any other."""
    drawn = [case for case in cases if case.mask_count and not is_declared_healthy(case)]
    values, examples = set[int](), list[Case]()
    for case in drawn[:: 1 + len(drawn) // _MOST_CASES]:
        if not _is_numbered(case.streams["mask"]):
            continue
        frames = case.labelled or range(case.frames)
        sample = replace(case, labelled=tuple(frames[:: 1 + len(frames) // _MOST_FRAMES]))
        counts = _count_values([sample])
        if counts[0] and (found := set(np.flatnonzero(counts).tolist()) - {0, masks.ignore}):
            values |= found
            examples.append(sample)
        if masks.values[1] in values or len(examples) == _ENOUGH_CASES:
            break
    if len(values) != 1 or masks.values[1] in values:
        return list(cases)
    if max(values) >= LEAST_WHITE and not Content.of(examples[0], [masks.output()]).problem:
        return list(cases)  # the value passes for white
    masks = replace(masks, values=(0, *values))
    return [_read_by(case, masks) if case.mask_count and _is_numbered(case.streams["mask"]) else case for case in cases]


def _is_layout_of_run(config: MaskConfig, new: NewData) -> bool:
    return any(
        spec.name == new.layout and resolve(spec.config) is type(config) for spec in registry().specs(DatasetSpec)
    )


def _is_numbered(source: Source) -> bool:
    """Whether masks hold values that say nothing about their classes."""
    is_predicted = source.reader == "frames" and are_predicted(source.paths)
    return source.reader not in (SEGMENTS, CORRECTED, class_masks.READER) and not is_predicted


def _count_values(cases: Sequence[Case]) -> Array:
    """Return the number of pixels of each value [256]. Masks in colour, of 16 bits or damaged are not counted."""
    counts = np.zeros(_WHITE + 1, np.int64)
    as_stored: dict[str, Any] = {"values": tuple(range(_WHITE)), "nonzero": False, "ignore": UNLABELLED}
    for case in cases:
        source = replace(case.streams["mask"], **as_stored)
        if isinstance(stack := source.options, Stack):
            source = replace(source, options=replace(stack, stored=replace(stack.stored, **as_stored)))
        with suppress(DataError):
            for _, masks in read_in_portions(case, source):
                counts += np.bincount(masks.ravel(), minlength=len(counts))
    return counts


def _choose_values(counts: Array, classes: int, config: MaskConfig, new: NewData) -> dict[str, Any]:
    """Return the settings for the values that were found, given the number of classes with the background."""
    found = {int(value) for value in np.flatnonzero(counts)} - {0}
    of_run = tuple(new.of_run.get("mask_values", ()))
    if len(of_run) != classes or (of_run[0] != 0 and 2 * counts[0] > counts.sum()):  # here the background is black
        of_run = ()
    ignore = new.of_run.get("mask_ignore", config.mask_ignore)
    is_white_drawn = found == {_WHITE} or max(found - {_WHITE, *of_run}, default=0) >= LEAST_WHITE
    if ignore in of_run or (ignore == _WHITE and is_white_drawn and config.mask_ignore == type(config).mask_ignore):
        ignore = -1
    objects = sorted(found - {ignore})
    largest = max(objects, default=0)
    if classes == 2 and not of_run and new.of_run.get("mask_nonzero"):
        return {"mask_nonzero": True, "mask_ignore": ignore}
    if of_run and {*objects} <= {*of_run}:
        values = of_run
    elif largest < classes:  # class numbers, of which any may be missing
        values = tuple(range(classes))
    elif len(objects) == classes - 1 and (found.isdisjoint(of_run or range(classes)) or new.layout == "vos"):
        values = (0, *objects)  # other values in rising order, which is also how the layout vos has read them
        is_scaled = np.ptp(np.diff(values)) <= 1 and of_run == tuple(sorted(of_run))
        if not is_scaled and new.layout != "vos":
            raise DataError(
                f"The masks hold the values {list(values)}, which do not say which class each is. Give them in the "
                "order of the model's classes, background first, with dataset.mask_values=[…]."
            )
    elif largest < LEAST_WHITE:  # numbers beyond those of the model
        known = of_run if {*of_run} & {*objects} else range(classes)
        values = (*known, *(value for value in objects if value not in known))
    elif classes == 2 or objects == [_WHITE]:  # black and white, perhaps with grey edges
        values = of_run if classes == 2 and max(of_run, default=0) >= largest else (0, _WHITE)
    else:  # the reader names each mask with other values, and says what to set
        values = of_run or tuple(range(classes))
    return {"mask_values": values, "mask_nonzero": False, "mask_ignore": -1 if ignore in values else ignore}


def _name_classes(of_model: tuple[str, ...], count: int, of_layout: tuple[str, ...], new: NewData) -> tuple[str, ...]:
    """Return the model's names for so many values, unless these cannot be its classes or a rule uses their own."""
    own = of_layout if of_layout and max(2, len(of_layout)) == count else default_classes(count - 1, "foreground")
    if count == 2 and "class1" in new.mapped - {*of_model}:  # as the layout vos calls a single class
        return ("class1",)
    if count < len(of_model) or len(of_model) == 1 < count - 1 or new.mapped & ({*own} - {*of_model}):
        return own
    return (*of_model, *(f"class{number}" for number in range(max(2, len(of_model)), count)))


def _read_by(case: Case, masks: MaskPlan) -> Case:
    """Return a case whose masks are read by another plan."""
    source = case.streams["mask"]
    if isinstance(stack := source.options, Stack):
        stack = replace(stack, stored=masks.source(stack.stored.reader, ()))
        source = replace(source, values=tuple(range(max(2, len(masks.classes)))), options=stack)
    else:
        source = masks.source(source.reader, source.paths)
    return replace(case, streams={**case.streams, "mask": source})
