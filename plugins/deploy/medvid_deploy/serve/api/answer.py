"""JSON responses of the API: the description of a model, and its predictions for a clip.

This module copies medvid's results into the pydantic models of ``schema.py``, which document each field. The routes
call `describe_model` and `write_response`. Masks can be large, so a response is written to a file, one mask at a time.

Two objects hold a clip's results. A `Prediction` has the values: classes, numbers, measurements and warnings. A
`Predicted` wraps it, and adds the PNG files of the masks. ``info`` is the metadata that is stored with the model.
"""

import zipfile
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import BaseModel

from medvid import Prediction
from medvid.media.formats import list_clip_suffixes
from medvid.prediction.results import Predicted
from medvid.runs.model_warnings import list_model_warnings
from medvid_core.data.readers import image_size
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of
from medvid_deploy.serve.api import schema
from medvid_deploy.serve.api.masks import encode_masks
from medvid_deploy.serve.api.measurements import describe_areas, describe_measurements
from medvid_deploy.serve.limits import MAX_CONCURRENT_REQUESTS
from medvid_deploy.serve.page import NOTICE
from medvid_deploy.serve.service import InferenceService


def describe_model(service: InferenceService, intended_use: str, is_synthetic: bool) -> schema.Model:
    """Return the API's description of a model. Its settings are omitted, since they may hold paths."""
    info = service.info
    pretrained_weights = None
    if info.weights:
        pretrained_weights = {"name": info.weights["name"] or "unknown", "terms": info.weights["terms"] or "unknown"}
    return schema.Model(
        name=info.name,
        version=info.version,
        intended_use=intended_use or None,
        notice=NOTICE,
        synthetic=is_synthetic or info.synthetic,
        cautions=list(list_model_warnings(info)),
        weights=pretrained_weights,
        outputs=[_describe_output(output, info) for output in info.outputs],
        prompts=service.promptable_output is not None,
        prepared=bool(info.preprocess),
        endings=list(list_clip_suffixes()),
        limits=schema.Limits(**asdict(service.limits), callers=MAX_CONCURRENT_REQUESTS),
    )


def _describe_output(output: OutputSpec, info: ModelInfo) -> schema.Output:
    is_mask = output is find_mask_output(info.outputs)
    return schema.Output(
        name=output.name,
        task=output.task,
        belongs_to=task_of(output).belongs_to,
        classes=list(output.mask_classes if is_mask else output.classes),
        thresholds={label: dict(rules) for label, rules in info.thresholds(output).items()},
    )


def write_response(file: Path, info: ModelInfo, predicted: Predicted, mask_format: str) -> None:
    """Write the response for a clip as JSON or, if ``mask_format`` is ``png``, as a ZIP. Masks are streamed."""
    response_json = _encode_json(_build_response(info, predicted))
    mask_output = find_mask_output(predicted.outputs)
    if mask_format == "png":
        _write_zip(file, response_json, predicted.masks)
    elif mask_format == "rle" and mask_output:
        _write_json_with_masks(file, response_json, encode_masks(predicted.masks, mask_output.mask_classes))
    else:
        file.write_bytes(response_json + b"\n")


def _write_zip(file: Path, response_json: bytes, mask_files: Iterable[Path]) -> None:
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("answer.json", response_json + b"\n")
        for frame, path in enumerate(mask_files):
            archive.writestr(f"masks/{frame:05d}.png", path.read_bytes())


def _write_json_with_masks(file: Path, response_json: bytes, masks: Iterable[BaseModel]) -> None:
    """Write a response with its run-length encoded masks, without holding all of them in memory.

    ``masks`` is the last field of ``response_json``, and is still null. The list is written in its place::

        {"model":…,"masks":null}   ->   {"model":…,"masks":[{"frame":0,…},{"frame":1,…}]}
    """
    with file.open("wb") as out:
        out.write(response_json.removesuffix(b"null}") + b"[")
        for index, mask in enumerate(masks):
            if index > 0:
                out.write(b",")
            out.write(_encode_json(mask))
        out.write(b"]}\n")


def _encode_json(content: BaseModel) -> bytes:
    """Encode a response as JSON, with null for NaN and infinity. NumPy values and plugins' objects are converted."""

    def to_plain(value: object) -> object:
        return value.tolist() if isinstance(value, np.generic | np.ndarray) else str(value)

    return content.model_dump_json(by_alias=True, fallback=to_plain).encode()


def _build_response(info: ModelInfo, predicted: Predicted) -> schema.Answer:
    """Return the response for a clip without its masks, which `write_response` appends."""
    prediction = predicted.prediction
    mask_output = find_mask_output(predicted.outputs)
    decisions = [schema.Decision(**asdict(decision), positive=decision.positive) for decision in prediction.decisions]
    segments_by_output = {
        name: [schema.Segment(**asdict(segment)) for segment in segments]
        for name, segments in prediction.segments.items()
    }
    return schema.Answer(
        # The model, the input, and how far the results can be trusted.
        model=info.name,
        notice=NOTICE,
        clip=_describe_clip(info, predicted),
        adapted=list(prediction.adaptation.steps) if prediction.adaptation else [],
        cautions=list(prediction.cautions),
        notes=list(prediction.notes),
        quality=_describe_mask_quality(prediction),
        # Predictions for the whole clip.
        classes={name: list(classes) for name, classes in prediction.classes.items()},
        labels=dict(prediction.labels),
        probabilities={name: dict(values) for name, values in prediction.probabilities.items()},
        numbers=dict(prediction.numbers),
        decisions=decisions,
        measurements=describe_measurements(info, prediction),
        # Predictions over time.
        per_frame={name: values.tolist() for name, values in prediction.per_frame.items()},
        points={name: values.tolist() for name, values in prediction.points.items()},
        segments=segments_by_output,
        areas=describe_areas(mask_output, prediction) if mask_output else None,
        lesions=list(prediction.lesions) if mask_output and mask_output.lesions else None,
        masks=None,
        # The rows of the tables that ``medvid-run predict`` writes.
        row=_drop_case_id(prediction.row),
        frame_rows=[_drop_case_id(row) for row in prediction.frame_rows],
        events={Path(file_name).stem: rows for file_name, rows in prediction.event_tables.items()},
    )


def _describe_clip(info: ModelInfo, predicted: Predicted) -> schema.Video:
    case = predicted.case
    height, width = image_size(case.streams["video"])
    return schema.Video(
        frames=case.frames,
        height=height,
        width=width,
        fps=case.fps,
        times_s=list(case.times_s) or None,
        spacing_mm=list(case.spacing) if case.spacing else None,
        prepared=bool(info.preprocess),
        frame_index=list(predicted.prediction.frame_index),
    )


def _describe_mask_quality(prediction: Prediction) -> schema.Quality | None:
    quality = prediction.quality
    if not quality:
        return None
    return schema.Quality(estimated_dice=round(quality.dice, 3), doubt=quality.doubt or None)


def _drop_case_id(row: Mapping[str, Any]) -> schema.Row:
    return {name: value for name, value in row.items() if name != "case_id"}
