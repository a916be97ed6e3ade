"""The metadata of one output of an exported ONNX model, which ``about.py`` lists under ``outputs``.

The standalone script ``predict.py`` has none of medvid's task classes. These entries tell it instead what an output is,
and how to post-process it. For example::

    {"name": "ejection_fraction", "task": "regression", "of": "clip", "activation": "none", "calibration": null, …}
"""

from dataclasses import asdict
from typing import Any

import torch

from medvid.measuring.quantities import find_quantity
from medvid.measuring.readings import validate_predicted_number
from medvid.measuring.reasons import Reason
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.withholding import Withheld
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task, task_of


def describe_output(
    output: OutputSpec, info: ModelInfo, is_one_pass: bool, constant_outputs: Withheld
) -> dict[str, Any]:
    """Return the metadata of one output: its task, and the post-processing that the script applies to it."""
    task = task_of(output)
    alarm = AlarmRule.find(info.alarms, output.name)
    return {
        "name": output.name,
        "task": output.task,
        "classes": output.classes,
        "labels": task.labels(output),
        "mask_classes": output.mask_classes if task.belongs_to == "pixel" else (),
        "of": task.belongs_to,  # "clip", "frame" or "pixel"
        "located": task.located,
        "numeric": task.numeric,
        "activation": _detect_activation(output),
        "positions": _is_scaled_to_pixels(task),
        "instants": task.is_instant,  # events that last one frame
        "one_pass": is_one_pass and task.belongs_to != "clip",  # computed without windows
        "blends_passes": _needs_flicker_removal(task, info),
        "calibration": _describe_calibration(output, info),
        "class_weights": info.class_weights.get(output.name),
        "decisions": info.thresholds(output),
        "lesions": _describe_lesion_threshold(output, info),
        "alarm": asdict(alarm) if alarm and alarm.is_armed else None,
        "withholding": _list_withholding_rules(output, constant_outputs),
    }


def _is_scaled_to_pixels(task: Task) -> bool:
    """Return whether a task's values are coordinates. Such a task overrides the mapping to the original video."""
    return type(task).to_recording is not Task.to_recording


def _needs_flicker_removal(task: Task, info: ModelInfo) -> bool:
    """Return whether neighbouring frames may get their class from different passes, which must then be blended.

    With a stride of 2, one pass predicts the even frames, and another the odd ones.
    """
    may_have_stride = info.stride > 1 or bool(info.form)  # test-time normalisation may raise the stride
    has_passes = may_have_stride and info.frames > 1
    return info.blends_passes and has_passes and task.belongs_to == "frame" and task.exclusive


def _describe_calibration(output: OutputSpec, info: ModelInfo) -> dict[str, Any] | None:
    """Return the parameters of an output's calibration; None if it has none."""
    for fit in info.calibration:
        if fit.output == output.name:
            return {key: getattr(fit, key) for key in ("slope", "intercept", "prior", "thresholds")}
    return None


def _describe_lesion_threshold(output: OutputSpec, info: ModelInfo) -> dict[str, Any] | None:
    """Return which mask classes are lesions, and their detection threshold; None if there is no such threshold."""
    lesion_labels = [label for label, name in enumerate(output.mask_classes) if name in output.lesions]
    rule = {key: info.lesions[key] for key in ("threshold", "level") if info.lesions.get(key)}
    if not lesion_labels or "threshold" not in rule:
        return None
    return {"classes": lesion_labels, **rule}


def _list_withholding_rules(output: OutputSpec, constant_outputs: Withheld) -> list[dict[str, Any]]:
    """Return, for each prediction that may be withheld: its name, the reason if it always is, and its valid range."""
    task = task_of(output)
    is_video_level_number = task.numeric and task.belongs_to == "clip"
    if not is_video_level_number and not constant_outputs.select(output):
        return []
    return [
        {"name": name, "constant": constant_outputs.get(name, ""), "possible": _find_possible_range(output, column)}
        for column, name in enumerate(Withheld.list_value_names(output))
    ]


def _find_possible_range(output: OutputSpec, column: int) -> tuple[float, float] | None:
    """Return the range outside which a known quantity is physically impossible. It depends on the model's unit."""
    definition = task_of(output).numeric and (find_quantity(output.classes[column]) or find_quantity(output.name))
    if not definition:
        return None
    # There is a candidate range for each unit: an ejection fraction may be in % or a fraction. To learn which unit
    # medvid assumes, a value just above each range is validated. The first that is called impossible gives the range.
    ranges = sorted(
        (definition.possible[0] / size, definition.possible[1] / size) for size in definition.sizes.values()
    )
    reasons = {limits: validate_predicted_number(output, column, 1.001 * limits[1]).reason for limits in ranges}
    return next((limits for limits in ranges if reasons[limits] == Reason.IMPOSSIBLE), None)


def _detect_activation(output: OutputSpec) -> str:
    """Detect an output's activation by applying it to random logits: ``softmax``, ``sigmoid``, ``none``, ``other``."""
    task = task_of(output)
    raw = torch.randn(task.shape(output, (2, 2, 3, 4, 4)), generator=torch.Generator().manual_seed(0))
    activated = task.activate(raw)
    class_axis = 2 if task.belongs_to == "pixel" else -1
    candidates = {"none": raw, "sigmoid": raw.sigmoid(), "softmax": raw.softmax(class_axis)}
    return next((name for name, value in candidates.items() if torch.equal(value, activated)), "other")
