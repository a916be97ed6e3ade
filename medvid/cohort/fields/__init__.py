"""Validate the fields of a plugin's cases, and convert them to their declared types.

Tables and NumPy often give a closely related type: a number for a patient id, a name for a class, a list for a tuple.
Such values are converted. Any other value raises an error that names its field, instead of failing later elsewhere::

    field      given         becomes
    group_id   7.0           "7"
    labelled   [0, 5]        (0, 5)
    frames     2.5           an error: it must be a whole number
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import batched, chain
from operator import attrgetter
from typing import Any

from medvid.cohort.fields.label_rules import build_label_dict_rule, build_label_rule, build_video_label_rule
from medvid.cohort.fields.type_rules import (
    FLAG,
    FRAME_NUMBER,
    INTEGER,
    NAME,
    NUMBER,
    NUMBER_OR_NAN,
    SOURCE,
    TEXT,
    TypeRule,
    instance_of,
    mapping_of,
    optional,
    record_of,
    tuple_of,
)
from medvid_core.cases import Case, Index, replace_fields
from medvid_core.errors import PluginError
from medvid_core.specs import OutputSpec

_CASES_PER_BLOCK = 256
"""Cases are checked in blocks of this size, which stay in the CPU cache while all their fields are visited."""


_POINT = record_of("a pair of numbers (x, y)", NUMBER_OR_NAN, NUMBER_OR_NAN)
_VISIT = record_of("a pair of numbers (seconds, value)", NUMBER, NUMBER_OR_NAN)
_REGION = record_of(
    "(top, left, bottom, right) in whole pixels, followed by mm per row and column",
    INTEGER,
    INTEGER,
    INTEGER,
    INTEGER,
    NUMBER,
    NUMBER,
)


def convert_fields(index: Index) -> Index:
    """Return an index whose outputs, cases and sources have the declared types.

    Raises:
        PluginError: a value cannot be converted; the message names the case, the field and the value.
    """
    outputs = _convert(tuple_of(instance_of(OutputSpec)), index.outputs, "Index.outputs")
    outputs = tuple(_convert_output(output) for output in outputs)
    cases = _convert(tuple_of(instance_of(Case)), index.cases, "Index.cases")
    rules = _list_case_rules(outputs)
    blocks = (_convert_cases(block, rules) for block in batched(cases, _CASES_PER_BLOCK, strict=False))
    cases = tuple(chain.from_iterable(blocks))
    skipped = _convert(mapping_of(TEXT), index.skipped, "Index.skipped")
    unannotated = frozenset(_convert(tuple_of(NAME), index.unannotated, "Index.unannotated"))
    return replace(index, cases=cases, outputs=outputs, skipped=skipped, unannotated=unannotated)


def _convert(rule: TypeRule, value: Any, field_label: str) -> Any:
    """Return a value in the type of a rule. ``field_label`` names the field in the error."""
    if rule.accepts([value]):
        return value
    try:
        return rule.convert(value)
    except (TypeError, ValueError) as error:
        raise PluginError(f"{field_label} must be {rule.description}, but {error}.") from None


def _convert_output(output: OutputSpec) -> OutputSpec:
    classes = _convert(tuple_of(NAME), output.classes, f"OutputSpec.classes of {output.name!r}")
    return replace(output, classes=classes)


def _convert_cases(cases: Sequence[Case], rules: Mapping[str, TypeRule]) -> Sequence[Case]:
    """Check each field in all cases at once, and convert it case by case only if that check fails."""
    for name, rule in rules.items():
        if not rule.accepts(list(map(attrgetter(name), cases))):
            cases = [_convert_case(case, name, rule) for case in cases]
    return cases


def _convert_case(case: Case, name: str, rule: TypeRule) -> Case:
    return replace_fields(case, **{name: _convert(rule, getattr(case, name), f"Case {case.case_id!r}: {name}")})


def _list_case_rules(outputs: Sequence[OutputSpec]) -> dict[str, TypeRule]:
    """Return the rule for each field of a `Case`, by the field's name."""
    frame_label_rules = {output.name: tuple_of(build_label_rule(output)) for output in outputs}
    video_label_rules = {output.name: build_video_label_rule(output) for output in outputs}
    return {
        "case_id": NAME,
        "group_id": NAME,
        "frames": INTEGER,
        "streams": mapping_of(SOURCE),
        "labelled": optional(tuple_of(INTEGER)),
        "model_labelled": tuple_of(INTEGER),
        "source_frames": tuple_of(INTEGER),
        "unknown_classes": tuple_of(INTEGER),
        "split": optional(NAME),
        "study_id": TEXT,
        "stratum": TEXT,
        "modality": TEXT,
        "shows": TEXT,
        "view": TEXT,
        "visit_time": TEXT,
        "study_uid": TEXT,
        "recording": TEXT,
        "public_name": TEXT,
        "has_changing_scale": FLAG,
        "has_playback_rate": FLAG,
        "is_still": FLAG,
        "fps": optional(NUMBER),
        "spacing": optional(tuple_of(NUMBER, length=2)),
        "pixel_aspect": NUMBER,
        "times_s": tuple_of(NUMBER),
        "regions": tuple_of(_REGION),
        "points": mapping_of(mapping_of(tuple_of(_POINT), keys=FRAME_NUMBER)),
        "history": mapping_of(tuple_of(_VISIT)),
        "aliases": tuple_of(NAME),
        "metadata": mapping_of(TEXT),
        "targets": build_label_dict_rule(video_label_rules),
        "frame_targets": build_label_dict_rule(frame_label_rules),
    }
