"""Decide what a run takes from a model file of medvid besides the weights.

A model file holds *fits*: values that were fitted after training, such as a calibration or thresholds. They are
fields of `ModelInfo`. A run that trains fits them anew. A run without steps (``train.max_steps=0``) inherits them:

    fit                                 inherited if
    appearance statistics               always
    alarm thresholds                    the clips are made alike (size, stride, rate and crop)
    shrinkage, class weights            the classes are the same
    calibration                         the classes, the clips and the pooling of studies are the same
    lesion threshold                    the lesion classes and the clips are the same

*Lesion classes* are the mask classes that are detected as separate objects. A *study* is several videos with one label,
whose predictions are *pooled*.

Throughout, ``info`` describes the model of the new run, and ``stored`` the model in the file of ``--weights``.
"""

import dataclasses
from pathlib import Path
from typing import Any

from medvid.runs.model_warnings import describe_prediction_unit
from medvid.settings.evaluation import StudyConfig
from medvid.settings.origins import COMMAND_LINE, DEFAULT
from medvid.settings.resolved import ResolvedConfig
from medvid.training.run_setup import RunSetup
from medvid.training.transfer import TransferReport, are_outputs_equivalent
from medvid_core.errors import ConfigError
from medvid_core.models.info import INFERENCE_FLAG_FIELDS, ModelInfo
from medvid_core.models.loading import read_model_info
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_core.weights import ImportReport

_CLASS_INDEPENDENT_FITS = ("pictures", "form", "alarms", "alarm_curves", *INFERENCE_FLAG_FIELDS)
"""Fields of `ModelInfo` that hold for any classes. The first two are appearance statistics of the training videos."""

_CLASS_DEPENDENT_FITS = frozenset({"shrinkage", "class_weights", "constants"})
"""Fields of `ModelInfo` that hold only for the same outputs, with the same classes."""

_LESION_THRESHOLD_FIT = "lesions"
"""`ModelInfo.lesions` holds the lesion threshold, whereas `OutputSpec.lesions` names the lesion classes."""

_CLIP_DEPENDENT_FITS = frozenset({"alarms", "alarm_curves", "calibration", _LESION_THRESHOLD_FIT})
"""Fields of `ModelInfo` that were fitted to the network's scores, which change if its clips are made differently."""

_FIT_DESCRIPTIONS = {"alarms": "alarm thresholds", "calibration": "calibration", "lesions": "threshold of lesions"}
"""The fields of `ModelInfo` whose loss is reported to the user, and what the message calls them."""


def inherit_from_model_file(
    setup: RunSetup, info: ModelInfo, weights_file: Path, header: dict[str, Any], import_report: ImportReport | None
) -> tuple[ModelInfo, ImportReport | None]:
    """Add to ``info`` what the run takes from a model file besides the weights, and note that in the import report."""
    resolved = setup.resolved
    stored = read_model_info(weights_file, header)
    will_train = resolved.config.train.max_steps != 0 or must_refit(resolved, import_report)
    if will_train:
        return _inherit_lesion_classes(info, stored, resolved, import_report)

    _require_same_temporal_context(info, stored, weights_file)
    info = _inherit_fits(info, stored, resolved)
    if isinstance(import_report, TransferReport):
        import_report = dataclasses.replace(import_report, lost_fits=_list_lost_fits(info, stored))
    return info, import_report


def _inherit_lesion_classes(
    info: ModelInfo, stored: ModelInfo, resolved: ResolvedConfig, import_report: ImportReport | None
) -> tuple[ModelInfo, ImportReport | None]:
    """Mark the stored model's lesion classes in ``info``, and pass its lesion threshold on in the import report."""
    if resolved.config.train.lesions is not None:  # the user has chosen the classes
        return info, import_report
    lesion_classes = _map_lesion_classes(info, stored)
    if not lesion_classes:
        return info, import_report
    if isinstance(import_report, TransferReport):
        import_report = dataclasses.replace(import_report, lesions=stored.lesions)
    return _add_lesion_classes(info, lesion_classes), import_report


def must_refit(resolved: ResolvedConfig, import_report: ImportReport | None) -> bool:
    """Return whether a trained model must repeat its post-training fits, even if the run takes no step.

    It must if its outputs have changed, or if the number of steps was derived, as by a plan, and not set by the user.
    """
    are_steps_planned = resolved.origins.get("train.max_steps", DEFAULT).is_derived
    return isinstance(import_report, TransferReport) and (are_steps_planned or not import_report.is_complete)


def _require_same_temporal_context(info: ModelInfo, stored: ModelInfo, weights_file: Path) -> None:
    """Reject adding temporal refinement, without any training, to a network that was trained on whole clips."""
    adds_refinement = info.config.get("temporal_stage") and not stored.config.get("temporal_stage")
    if stored.frames > 1 and adds_refinement:
        raise ConfigError(
            f"The network in {weights_file} was trained on clips of {stored.frames} frames, but a temporal "
            "stage would show it single frames. Leave out train.max_steps=0, so that it learns from these."
        )


def _list_lost_fits(info: ModelInfo, stored: ModelInfo) -> tuple[str, ...]:
    """Describe the post-training fits that the stored model has, and the new one has not inherited."""
    return tuple(
        description
        for field, description in _FIT_DESCRIPTIONS.items()
        if getattr(stored, field) and not getattr(info, field)
    )


def _map_lesion_classes(info: ModelInfo, stored: ModelInfo) -> tuple[str, ...]:
    """Return the stored model's lesion classes under their names in ``info``; none if the masks have other classes."""
    masks = find_mask_output(info.outputs)
    stored_masks = find_mask_output(stored.outputs)
    if not (masks and stored_masks and are_outputs_equivalent([masks], [stored_masks])):
        return ()
    return tuple(masks.classes[stored_masks.classes.index(name)] for name in stored_masks.lesions)


def _add_lesion_classes(info: ModelInfo, lesions: tuple[str, ...]) -> ModelInfo:
    """Mark these classes as lesions. The few patients of a fine-tuning may not suffice to detect that again."""
    masks = find_mask_output(info.outputs)
    assert masks is not None
    all_lesions = tuple(name for name in masks.classes if name in lesions or name in masks.lesions)
    marked = dataclasses.replace(masks, lesions=all_lesions)
    return dataclasses.replace(info, outputs=tuple(marked if output is masks else output for output in info.outputs))


def _inherit_fits(info: ModelInfo, stored: ModelInfo, resolved: ResolvedConfig) -> ModelInfo:
    """Return ``info`` with the stored fits that still apply; see the table at the top of this module."""
    has_same_classes = _list_classes(stored) == _list_classes(info)
    # The stored outputs hold the centre, the scale and the baseline of regression targets.
    outputs = stored.outputs if has_same_classes else info.outputs
    field_names = set(_CLASS_INDEPENDENT_FITS)
    if has_same_classes:
        field_names |= _CLASS_DEPENDENT_FITS | _choose_pooling_fits(info, stored, resolved.config.study)

    masks = find_mask_output(info.outputs)
    if masks and _has_equivalent_masks(stored, masks):
        stored_classes = _map_lesion_classes(info, stored)
        lesion_classes = _choose_lesion_classes(masks.lesions, stored_classes, resolved)
        outputs = _set_lesion_classes(outputs, masks.name, lesion_classes)
        if set(lesion_classes) == set(stored_classes):
            field_names.add(_LESION_THRESHOLD_FIT)

    if _has_other_clips(info, stored):
        field_names -= _CLIP_DEPENDENT_FITS
    field_names -= _list_disabled_fits(resolved)
    inherited = {name: getattr(stored, name) for name in field_names}
    return dataclasses.replace(info, outputs=outputs, synthetic=info.synthetic or stored.synthetic, **inherited)


def _choose_lesion_classes(
    run_classes: tuple[str, ...], stored_classes: tuple[str, ...], resolved: ResolvedConfig
) -> tuple[str, ...]:
    """Return the lesion classes of a run without steps: the stored model's, unless the settings call for its own."""
    train = resolved.config.train
    if train.lesions is not None:
        return run_classes
    if train.lesion_threshold and not stored_classes:  # the threshold needs classes to apply to
        return run_classes
    return stored_classes


def _set_lesion_classes(
    outputs: tuple[OutputSpec, ...], output_name: str, lesion_classes: tuple[str, ...]
) -> tuple[OutputSpec, ...]:
    return tuple(
        dataclasses.replace(output, lesions=lesion_classes) if output.name == output_name else output
        for output in outputs
    )


def _list_classes(info: ModelInfo) -> list[tuple[str, tuple[str, ...]]]:
    """Return the name and the classes of each output."""
    return [(output.name, output.classes) for output in info.outputs]


def _has_equivalent_masks(stored: ModelInfo, masks: OutputSpec) -> bool:
    stored_masks = find_mask_output(stored.outputs)
    return stored_masks is not None and are_outputs_equivalent([masks], [stored_masks])


def _has_other_clips(info: ModelInfo, stored: ModelInfo) -> bool:
    return any(getattr(info, name) != getattr(stored, name) for name in ("size", "stride", "rate", "fan_crop"))


def _list_disabled_fits(resolved: ResolvedConfig) -> set[str]:
    """Return the fits that the user has turned off on the command line, as with ``train.calibrate=false``."""
    setting_by_fit = {"shrinkage": "shrink", "calibration": "calibrate"}
    return {
        fit
        for fit, setting in setting_by_fit.items()
        if not getattr(resolved.config.train, setting) and resolved.origins[f"train.{setting}"] == COMMAND_LINE
    }


def _choose_pooling_fits(info: ModelInfo, stored: ModelInfo, study: StudyConfig) -> set[str]:
    """Return which of the fields ``pooling`` and ``calibration`` are inherited.

    A calibration holds only for the unit that it was fitted on: single videos, or studies pooled in one way. With
    default ``study`` settings, the stored pooling is kept, and so is its calibration.
    """
    if info.pooling and stored.pooling and study == StudyConfig():
        return {"pooling", "calibration"}
    if describe_prediction_unit(info.pooling) == describe_prediction_unit(stored.pooling):
        return {"calibration"}
    return set()
