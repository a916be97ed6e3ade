"""Write the files of one explained video.

For each *stream* (an input of the model, such as the video or its optical flow) there is an overlay video and a sheet
of stills, such as ``ill-grad-cam.webm`` and ``ill-grad-cam.png``. Beside them are the maps and a JSON record.
"""

import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.torch import save_file

from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import Case
from medvid_core.io.json import write_json
from medvid_standard.tools.explain.attribution import AttributionMethod
from medvid_standard.tools.explain.explanation import Explanation, get_score_unit, list_notes, make_captions

MAPS_FILE = "explanation.safetensors"
RECORD_FILE = "explanation.json"


def write_explanation(
    folder: Path,
    case: Case,
    explanation: Explanation,
    attributor: AttributionMethod,
    method: str,
    extra_record: Mapping[str, Any],
) -> None:
    """Write all results of a case.

    Args:
        folder: where to write; created if necessary.
        case: the video.
        explanation: its explanation.
        attributor: the method, as configured.
        method: its name.
        extra_record: further entries for the record.

    Raises:
        DataError: a frame cannot be read.
    """
    from medvid_standard.tools.explain.heat_map import HeatMap, write_heat

    folder.mkdir(parents=True, exist_ok=True)
    has_several_streams = len(explanation.maps) > 1
    suffixes = [f"-{stream}" if has_several_streams else "" for stream in explanation.maps]
    stems = make_safe_names([f"{explanation.target.label}-{method}{suffix}".replace(" ", "-") for suffix in suffixes])
    streams: dict[str, Any] = {}
    for stem, (stream, maps) in zip(stems, explanation.maps.items(), strict=True):
        heat = HeatMap(
            maps, attributor.signed, explanation.affine, explanation.source_size, adaptation=explanation.adaptation
        )
        caption_lines, curve_label = make_captions(explanation, attributor, stream)
        write_heat(folder / stem, case, heat, caption_lines, curve_label)
        streams[stream] = {
            "video": f"{stem}.webm",
            "stills": f"{stem}.png",
            "map_size": list(explanation.map_sizes.get(stream, maps.shape)),
            "unit": float(maps.abs().max()),
            "sum": float(maps.double().sum()),
            "frame_maximum": maps.flatten(1).amax(1).tolist(),
            "frame_sum": maps.double().flatten(1).sum(1).tolist(),
        }
    notes = list_notes(case, explanation)
    record = _make_record(case, explanation, attributor, method, streams, extra_record, notes)
    write_json(folder / RECORD_FILE, record)
    _write_maps(folder / MAPS_FILE, explanation)


def _make_record(
    case: Case,
    explanation: Explanation,
    attributor: AttributionMethod,
    method: str,
    streams: Mapping[str, Any],
    extra_record: Mapping[str, Any],
    notes: list[str],
) -> dict[str, Any]:
    """Return the contents of ``explanation.json``. ``streams`` describes the files and maps of each stream."""
    target = explanation.target
    times = case.times_of(np.arange(case.frames))
    kind = "number" if target.output.task == "regression" else "probability"
    value = {kind: None, "withheld": explanation.withheld} if explanation.withheld else {kind: explanation.prediction}
    record = {
        "case_id": case.case_id,
        "frames": case.frames,
        "frame_index": list(case.source_frames) or list(range(case.frames)),
        "time_s": [None if math.isnan(time) else round(time, 6) for time in times.tolist()],
        **extra_record,
        "output": target.output.name,
        "task": target.output.task,
        "class": target.label,
        "is_predicted": explanation.is_predicted_target,
        **value,
        "explains": get_score_unit(target),
        "method": method,
        "settings": attributor.settings(),
        "windows": explanation.num_windows,
        "streams": streams,
        "affine": explanation.affine.tolist(),
        "notes": notes,
    }
    if explanation.completeness_error is not None:
        record["completeness"] = {
            "sum": explanation.attribution_sum,
            "expected": explanation.expected_sum,
            "largest_gap": explanation.completeness_error,
        }
    return record


def _write_maps(path: Path, explanation: Explanation) -> None:
    """Write the maps as float16 [T,h,w], divided by their maximum: the raw values are too small for float16.

    The file's metadata hold each maximum as ``STREAM/unit``.
    """
    maps = {name: (value / (value.abs().max() or 1.0)).half().contiguous() for name, value in explanation.maps.items()}
    units = {f"{name}/unit": str(float(value.abs().max())) for name, value in explanation.maps.items()}
    save_file(maps, os.fspath(path), metadata={**units, "class": explanation.target.label})
