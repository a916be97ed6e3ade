"""A model and its predictions as JSON."""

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
from medvid.media.formats import clip_suffixes
from medvid.prediction.agreement import warn_of_measurements
from medvid.prediction.colours import foreground
from medvid.prediction.results import Predicted
from medvid.reports.card import find_units
from medvid.runs.cautions import list_model_cautions
from medvid_core import Value
from medvid_core.data.readers import image_size
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import ends, masks_of, task_of
from medvid_deploy.serve.api import schema
from medvid_deploy.serve.api.masks import encode_masks
from medvid_deploy.serve.limits import CALLERS
from medvid_deploy.serve.page import NOTICE
from medvid_deploy.serve.trial import Trial


def _encode(content: BaseModel) -> bytes:
    """Return JSON, with null for NaN and infinity. Rows may hold NumPy's numbers, and whatever a plugin puts there."""

    def to_plain(value: object) -> object:
        return value.tolist() if isinstance(value, np.generic | np.ndarray) else str(value)

    return content.model_dump_json(by_alias=True, fallback=to_plain).encode()


def describe_model(trial: Trial, intended_use: str, synthetic: bool) -> schema.Model:
    """Return what a program needs to know of a model. Its settings are left out, since they may hold paths."""
    info = trial.info
    outputs = [
        schema.Output(
            name=output.name,
            task=output.task,
            belongs_to=task_of(output).belongs_to,
            classes=list(output.mask_classes if output is masks_of(info.outputs) else output.classes),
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
        cautions=list(list_model_cautions(info)),
        weights={key: info.weights[key] or "unknown" for key in ("name", "terms")} if info.weights else None,
        outputs=outputs,
        prompts=trial.prompted is not None,
        prepared=bool(info.preprocess),
        endings=list(clip_suffixes()),
        limits=schema.Limits(**asdict(trial.limits), callers=CALLERS),
    )


def write_answer(file: Path, info: ModelInfo, predicted: Predicted, masks: str) -> None:
    """Write the answer for a clip as JSON or, if ``masks`` is ``png``, as a ZIP; the masks go there one by one."""
    answer = _answer(info, predicted)
    output = masks_of(predicted.outputs)
    text = _encode(answer)
    if masks == "png":
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("answer.json", text + b"\n")
            for frame, path in enumerate(predicted.masks):
                archive.writestr(f"masks/{frame:05d}.png", path.read_bytes())
    elif masks == "rle" and output:
        with file.open("wb") as out:
            out.write(text.removesuffix(b"null}") + b"[")  # masks are the last field
            for place, mask in enumerate(encode_masks(predicted.masks, output.mask_classes)):
                out.write(b"," * bool(place) + _encode(mask))
            out.write(b"]}\n")
    else:
        file.write_bytes(text + b"\n")


def _answer(info: ModelInfo, predicted: Predicted) -> schema.Answer:
    case, masks = predicted.case, masks_of(predicted.outputs)
    found = predicted.prediction
    quality = found.quality
    height, width = image_size(case.streams["video"])
    return schema.Answer(
        model=info.name,
        notice=NOTICE,
        cautions=list(found.cautions),
        notes=list(found.notes),
        clip=schema.Video(
            frames=case.frames,
            height=height,
            width=width,
            fps=case.fps,
            times_s=list(case.times_s) or None,
            spacing_mm=list(case.spacing) if case.spacing else None,
            prepared=bool(info.preprocess),
            frame_index=list(found.frame_index),
        ),
        classes={name: list(classes) for name, classes in found.classes.items()},
        labels=dict(found.labels),
        probabilities={name: dict(values) for name, values in found.probabilities.items()},
        numbers=dict(found.numbers),
        per_frame={name: values.tolist() for name, values in found.per_frame.items()},
        points={name: values.tolist() for name, values in found.points.items()},
        decisions=[schema.Decision(**asdict(each), positive=each.positive) for each in found.decisions],
        measurements=list(_list_measurements(info, predicted, found)),
        areas=_describe_areas(masks, found) if masks else None,
        row=_nameless(found.row),
        frame_rows=[_nameless(row) for row in found.frame_rows],
        quality=schema.Quality(estimated_dice=round(quality.dice, 3), doubt=quality.doubt or None) if quality else None,
        adapted=list(found.adaptation.steps) if found.adaptation else [],
        segments={name: [schema.Segment(**asdict(each)) for each in own] for name, own in found.segments.items()},
        lesions=list(found.lesions) if masks and masks.lesions else None,
        events={Path(name).stem: rows for name, rows in found.event_tables.items()},
        masks=None,
    )


def _nameless(row: Mapping[str, Any]) -> schema.Row:
    return {name: value for name, value in row.items() if name != "case_id"}


def _describe_areas(masks: OutputSpec, found: Prediction) -> schema.Areas:
    mm2 = found.measurements.get("pixel_mm2")
    unscaled = next((value.withheld for value in found.values if value.name == "pixel"), Reason.NO_SCALE)
    areas = np.asarray(found.pixels) * (mm2 / 100 if mm2 else 1)
    return schema.Areas(
        unit="cm²" if mm2 else "pixels",
        unscaled=None if mm2 else unscaled,
        values={name: areas[:, value].tolist() for value, name in foreground(masks.classes).items()},
        caveats=replace(found, measurements={}).caveats,
    )


def _list_measurements(info: ModelInfo, predicted: Predicted, found: Prediction) -> Iterator[schema.Measurement]:
    units = find_units(found)
    for output in predicted.outputs:
        if output.task == "regression" and predicted.scored:
            for number, name in enumerate(ends(output)):
                value = found.numbers[name]
                reason = found.withheld.get(name, "" if math.isfinite(value) else Reason.NO_ANSWER)
                yield _describe_value(output, Value(output.classes[number], value, units[name], withheld=reason))
    source = masks_of(predicted.outputs) or predicted.outputs[0]
    for measured in found.values:
        if measured.title:
            yield _describe_value(source, measured, warn_of_measurements(info.agreement, [measured.column]))


def _describe_value(output: OutputSpec, value: Value, unproven: Sequence[str] = ()) -> schema.Measurement:
    caveats = dict.fromkeys(filter(None, [*value.caveats, value.caution, *unproven]))
    return schema.Measurement(
        output=output.name,
        name=value.name,
        value=value.value,
        unit=None if value.withheld else value.unit or None,
        withheld=value.withheld or None,
        frames=list(value.frames),
        caveats=[] if value.withheld else list(caveats),
    )
