"""The fields ``measurements`` and ``areas`` of the API's response, with their units and warnings.

A measurement that cannot be trusted is *withheld*: it has no value, and its field ``withheld`` gives the reason.
*Caveats* are warnings about a value that is given, for example that its method was validated on too few patients.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from medvid import Prediction
from medvid.measuring.reasons import Reason
from medvid.prediction.agreement import warn_of_measurements
from medvid.prediction.colours import name_foreground_classes
from medvid.reports.card.building import find_units
from medvid_core import Value
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_column_suffixes
from medvid_deploy.serve.api import schema

_MM2_PER_CM2 = 100


def describe_measurements(info: ModelInfo, prediction: Prediction) -> list[schema.Measurement]:
    """Return the values of regression outputs, and then the measurements that were derived from the predictions."""
    return [*_describe_regression_values(prediction), *_describe_derived_values(info, prediction)]


def _describe_regression_values(prediction: Prediction) -> Iterator[schema.Measurement]:
    """Yield the numbers that the network predicts directly."""
    units = find_units(prediction)
    if not prediction.scored:  # nothing but masks was predicted
        return
    for output in prediction.outputs:
        if output.task != "regression":
            continue
        # A number's key is ``OUTPUT/LABEL``, or ``OUTPUT`` if the output has only one number.
        for index, key in enumerate(list_column_suffixes(output)):
            number = prediction.numbers[key]
            default_reason = "" if math.isfinite(number) else Reason.NO_ANSWER
            reason = prediction.withheld.get(key, default_reason)
            value = Value(name=output.classes[index], value=number, unit=units[key], withheld=reason)
            yield _describe_value(output, value)


def _describe_derived_values(info: ModelInfo, prediction: Prediction) -> Iterator[schema.Measurement]:
    """Yield the numbers that are measured in the predictions, such as a volume in the masks."""
    source_output = find_mask_output(prediction.outputs) or prediction.outputs[0]
    for value in prediction.values:
        if not value.title:  # such a value is meant only for the tables
            continue
        # ``info.agreement`` records how well the model's measurements agreed with those of held-out patients.
        validation_warnings = warn_of_measurements(info.agreement, [value.column])
        yield _describe_value(source_output, value, validation_warnings)


def _describe_value(output: OutputSpec, value: Value, validation_warnings: Sequence[str] = ()) -> schema.Measurement:
    """Convert one value. A withheld value has neither a unit nor caveats."""
    unit = None
    caveats: list[str] = []
    if not value.withheld:
        unit = value.unit or None
        warnings = [*value.caveats, value.caution, *validation_warnings]
        caveats = [warning for warning in dict.fromkeys(warnings) if warning]  # each one once, in order
    return schema.Measurement(
        output=output.name,
        name=value.name,
        value=value.value,
        unit=unit,
        withheld=value.withheld or None,
        frames=list(value.frames),
        caveats=caveats,
    )


def describe_areas(mask_output: OutputSpec, prediction: Prediction) -> schema.Areas:
    """Return each class's area per frame: in cm² if the pixel size is known, and otherwise in pixels."""
    pixel_counts = np.asarray(prediction.pixels)  # [frames,classes]
    pixel_mm2 = prediction.measurements.get("pixel_mm2")
    areas = pixel_counts * (pixel_mm2 / _MM2_PER_CM2) if pixel_mm2 else pixel_counts
    class_names = name_foreground_classes(mask_output.classes)
    # Without its measurements, a prediction lists only the warnings that concern the masks themselves.
    mask_warnings = replace(prediction, measurements={}).caveats
    return schema.Areas(
        unit="cm²" if pixel_mm2 else "pixels",
        unscaled=None if pixel_mm2 else _explain_missing_pixel_size(prediction),
        values={name: areas[:, label].tolist() for label, name in class_names.items()},
        caveats=mask_warnings,
    )


def _explain_missing_pixel_size(prediction: Prediction) -> str:
    """Return why the area of a pixel, which is the measurement named ``pixel``, is unknown."""
    for value in prediction.values:
        if value.name == "pixel":
            return value.withheld
    return Reason.NO_SCALE
