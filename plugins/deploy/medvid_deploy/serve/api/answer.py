"""JSON responses of the API: the description of a model, and its predictions for a clip.

This module copies medvid's results into the pydantic models of ``schema.py``, which document each field. The routes
call `describe_model` and `write_response`. Masks can be large, so a response is written to a file, one mask at a time.
"""

import math
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import BaseModel

from medvid import Prediction
from medvid.measuring.reasons import Reason
from medvid.media.formats import list_clip_suffixes
from medvid.prediction.agreement import warn_of_measurements
from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.results import Predicted
from medvid.reports.card import find_units
from medvid.runs.model_warnings import list_model_warnings
from medvid_core import Value
from medvid_core.data.readers import image_size
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_column_suffixes, task_of
from medvid_deploy.serve.api import schema
from medvid_deploy.serve.api.masks import encode_masks
from medvid_deploy.serve.limits import MAX_CONCURRENT_REQUESTS
from medvid_deploy.serve.page import NOTICE
from medvid_deploy.serve.service import InferenceService


def _encode_json(content: BaseModel) -> bytes:
    """Encode a response as JSON, with null for NaN and infinity. NumPy values and plugins' objects are converted."""

    def to_plain(value: object) -> object:
        return value.tolist() if isinstance(value, np.generic | np.ndarray) else str(value)

    return content.model_dump_json(by_alias=True, fallback=to_plain).encode()


def describe_model(service: InferenceService, intended_use: str, synthetic: bool) -> schema.Model:
    """Return the API's description of a model. Its settings are omitted, since they may hold paths."""
    info = service.info
    outputs = [
        schema.Output(
            name=output.name,
            task=output.task,
            belongs_to=task_of(output).belongs_to,
            classes=list(output.mask_classes if output is find_mask_output(info.outputs) else output.classes),
            thresholds={label: dict(rules) for label, rules in info.thresholds(output).items()},
        )
        for output in info.outputs
    ]
    return schema.Model(
        name=info.name,
        version=info.version,
        intended_use=intended_use or None,
        notice=NOTICE,
        synthetic=synthetic or info.synthetic,
        cautions=list(list_model_warnings(info)),
        weights={key: info.weights[key] or "unknown" for key in ("name", "terms")} if info.weights else None,
        outputs=outputs,
        prompts=service.prompted is not None,
        prepared=bool(info.preprocess),
        endings=list(list_clip_suffixes()),
        limits=schema.Limits(**asdict(service.limits), callers=MAX_CONCURRENT_REQUESTS),
    )


def write_response(file: Path, info: ModelInfo, predicted: Predicted, mask_format: str) -> None:
    """Write the response for a clip as JSON or, if ``mask_format`` is ``png``, as a ZIP. Masks are streamed."""
    response = _build_response(info, predicted)
    output = find_mask_output(predicted.outputs)
    text = _encode_json(response)
    if mask_format == "png":
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("answer.json", text + b"\n")
            for frame, path in enumerate(predicted.masks):
                archive.writestr(f"masks/{frame:05d}.png", path.read_bytes())
    elif mask_format == "rle" and output:
        with file.open("wb") as out:
            # The masks are the last field, so the text ends with `"masks":null}`. The list is spliced in there.
            out.write(text.removesuffix(b"null}") + b"[")
            for index, mask in enumerate(encode_masks(predicted.masks, output.mask_classes)):
                if index > 0:
                    out.write(b",")
                out.write(_encode_json(mask))
            out.write(b"]}\n")
    else:
        file.write_bytes(text + b"\n")


def _build_response(info: ModelInfo, predicted: Predicted) -> schema.Answer:
    """Return the response for a clip without its masks, which `write_response` appends."""
    case = predicted.case
    masks = find_mask_output(predicted.outputs)
    prediction = predicted.prediction
    quality = prediction.quality
    height, width = image_size(case.streams["video"])
    return schema.Answer(
        model=info.name,
        notice=NOTICE,
        cautions=list(prediction.cautions),
        notes=list(prediction.notes),
        clip=schema.Video(
            frames=case.frames,
            height=height,
            width=width,
            fps=case.fps,
            times_s=list(case.times_s) or None,
            spacing_mm=list(case.spacing) if case.spacing else None,
            prepared=bool(info.preprocess),
            frame_index=list(prediction.frame_index),
        ),
        classes={name: list(classes) for name, classes in prediction.classes.items()},
        labels=dict(prediction.labels),
        probabilities={name: dict(values) for name, values in prediction.probabilities.items()},
        numbers=dict(prediction.numbers),
        per_frame={name: values.tolist() for name, values in prediction.per_frame.items()},
        points={name: values.tolist() for name, values in prediction.points.items()},
        decisions=[
            schema.Decision(**asdict(decision), positive=decision.positive) for decision in prediction.decisions
        ],
        measurements=list(_list_measurements(info, predicted, prediction)),
        areas=_describe_areas(masks, prediction) if masks else None,
        row=_drop_case_id(prediction.row),
        frame_rows=[_drop_case_id(row) for row in prediction.frame_rows],
        quality=schema.Quality(estimated_dice=round(quality.dice, 3), doubt=quality.doubt or None) if quality else None,
        adapted=list(prediction.adaptation.steps) if prediction.adaptation else [],
        segments={
            name: [schema.Segment(**asdict(segment)) for segment in segments]
            for name, segments in prediction.segments.items()
        },
        lesions=list(prediction.lesions) if masks and masks.lesions else None,
        events={Path(name).stem: rows for name, rows in prediction.event_tables.items()},
        masks=None,
    )


def _drop_case_id(row: Mapping[str, Any]) -> schema.Row:
    return {name: value for name, value in row.items() if name != "case_id"}


def _describe_areas(masks: OutputSpec, prediction: Prediction) -> schema.Areas:
    """Return each class's area per frame: in cm² if the pixel size is known, and otherwise in pixels."""
    pixel_mm2 = prediction.measurements.get("pixel_mm2")
    unscaled_reason = next((value.withheld for value in prediction.values if value.name == "pixel"), Reason.NO_SCALE)
    areas = np.asarray(prediction.pixels) * (pixel_mm2 / 100 if pixel_mm2 else 1)
    return schema.Areas(
        unit="cm²" if pixel_mm2 else "pixels",
        unscaled=None if pixel_mm2 else unscaled_reason,
        values={name: areas[:, value].tolist() for value, name in name_foreground_classes(masks.classes).items()},
        caveats=replace(prediction, measurements={}).caveats,
    )


def _list_measurements(info: ModelInfo, predicted: Predicted, prediction: Prediction) -> Iterator[schema.Measurement]:
    """Yield the values of regression outputs, and then the measurements that were derived from the predictions."""
    units = find_units(prediction)
    for output in predicted.outputs:
        if output.task == "regression" and predicted.scored:
            for column, name in enumerate(list_column_suffixes(output)):
                value = prediction.numbers[name]
                reason = prediction.withheld.get(name, "" if math.isfinite(value) else Reason.NO_ANSWER)
                yield _describe_value(output, Value(output.classes[column], value, units[name], withheld=reason))
    source = find_mask_output(predicted.outputs) or predicted.outputs[0]
    for measured in prediction.values:
        if measured.title:
            yield _describe_value(source, measured, warn_of_measurements(info.agreement, [measured.column]))


def _describe_value(output: OutputSpec, value: Value, agreement_warnings: Sequence[str] = ()) -> schema.Measurement:
    caveats = dict.fromkeys(filter(None, [*value.caveats, value.caution, *agreement_warnings]))
    return schema.Measurement(
        output=output.name,
        name=value.name,
        value=value.value,
        unit=None if value.withheld else value.unit or None,
        withheld=value.withheld or None,
        frames=list(value.frames),
        caveats=[] if value.withheld else list(caveats),
    )
