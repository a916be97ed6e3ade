"""The metadata of an exported model: all that its script needs, and what the script leaves to the user."""

from __future__ import annotations

import re
from dataclasses import asdict, replace
from typing import Any, cast

import torch
from torch import nn

from medvid.prediction import AlarmRule, warn_of_constants
from medvid_core.errors import ConfigError
from medvid_core.models import ModelInfo, answers_for, describe
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task, masks_of, task_of
from medvid_deploy.export._split import can_split
from medvid_deploy.export.golden import golden_case, has_decoder, has_stage, on_cpu
from medvid_deploy.export.graph import ExportError
from medvid_deploy.export.predict import ENCODER, FOLLOWING
from medvid_deploy.publish.header import origin_of, public
from medvid_standard.analysis import STATISTICS

FORMAT = 3
"""Version of the metadata. The script, which imports nothing of medvid, has the same number.

A model gets the lowest version that describes it, so that older scripts read it if they can. A threshold of lesions
needs version 3. A rate, blended passes, instants, a decoder or a temporal stage need version 2.
"""

_STAGE_WINDOWS = {"frames": 32, "margin": 18, "overlap": 0, "stride": 1}
"""The script shows a temporal stage sections of a video, with margins that hold all that affects them.

Both numbers are even, since the stages of release 0.5.0 treat even and odd frames differently.
"""


def shareable(model: nn.Module) -> ModelInfo:
    """Return a model's description by the rules of ``push``, without its own settings and without any path.

    Raises:
        ConfigError: the name of an output, class or view looks like an identifier.
    """
    info = describe(model)
    found = public(replace(info, config={}, preprocess={}), {}, origin_of(info, ()))
    return replace(found, preprocess={k: v if k == "name" else _without_paths(v) for k, v in info.preprocess.items()})


def metadata(model: nn.Module, most_frames: int | None) -> dict[str, Any]:
    """Return plain data about a model whose graph takes clips of up to so many frames (None: of any length).

    It holds only what is `shareable`, and neither the cases of a calibration nor a fitted pooling.
    """
    info, causal = shareable(model), _is_causal(model)
    windowed = causal and most_frames is not None
    clip = info.clip_settings
    clip |= {"channels": info.clip.channels, "mean": info.clip.mean, "std": info.clip.std, "fps": info.fps}
    clip |= {"overlap": info.overlap or int(windowed), "own_framing": bool(info.spec.framing)}
    clip |= {"assumed_fps": info.assumed_fps, "decoder": has_decoder(model)}
    if clip["decoder"] and most_frames is not None:
        raise ExportError("its decoder needs a graph that takes clips of any length")
    outputs = [_output(output, info, causal and not windowed) for output in info.outputs]
    is_processed = any(each["blends_passes"] or each["instants"] for each in outputs)
    pictures = info.pictures.get(STATISTICS, {})
    if clip["own_framing"]:  # the script gets cropped frames, and the summary is of whole ones
        pictures = {aspect: known for aspect, known in pictures.items() if aspect == "colour"}
    notes = _notes(info)
    if has_stage(model):
        if most_frames is not None and most_frames < _STAGE_WINDOWS["frames"] + 2 * _STAGE_WINDOWS["margin"]:
            raise ExportError("its temporal stage needs a graph that takes clips of any length")
        clip |= _STAGE_WINDOWS
    elif windowed:
        notes.append(
            "medvid carries this model's state through the whole video. The graph cannot, so the script blends "
            "windows, as medvid-run predict --overlap 1 does."
        )
    elif is_split(model):
        notes.append(f"The script needs {ENCODER} too. It answers once it has read the whole video, and cannot stream.")
    elif causal:
        notes.append("The graph keeps no state: the script passes the whole video at once, and cannot stream.")
    version = 2 if info.rate or clip["decoder"] or "margin" in clip or is_processed else 1
    if any(each["lesions"] for each in outputs):
        version = FORMAT
        notes.append(f"The script needs SciPy and {FOLLOWING} to erase lesions below the threshold. It lists none.")
    return {
        "format": version,
        "split": is_split(model),
        "model": info.name,
        "version": info.version,
        "ensemble_of": len(on_cpu(model).members),
        "weights": dict(info.weights),
        "clip": clip,
        "most_frames": most_frames,
        "streams": {name: source.kind for name, source in golden_case(info).streams.items()},
        "preprocess": dict(info.preprocess),
        "pooling": {key: value for key, value in info.pooling.items() if key != "fitted"},
        "outputs": outputs,
        "notes": notes,
        "synthetic": info.synthetic,
        "cautions": (*info.cautions(answers_for({})), *warn_of_constants(model)),
        "pictures": pictures,
    }


def is_split(model: nn.Module) -> bool:
    """Whether the encoder becomes a graph of its own, because long recordings pass through the rest at once."""
    return bool(describe(model).rate or has_decoder(model)) and _is_causal(model) and can_split(model)


def _is_causal(model: nn.Module) -> bool:
    """Whether medvid computes masks or values of frames in one pass through the whole video, rather than in windows."""
    info = describe(model)
    of_frames = any(task_of(output).belongs_to != "clip" for output in info.outputs)
    if not of_frames or info.blend == "centre" or not info.spec.streaming or has_stage(model):
        return False
    try:
        return cast(Any, on_cpu(model).members[0]).initial_state(1) is not None
    except ConfigError:  # configured to look ahead
        return False


def _output(output: OutputSpec, info: ModelInfo, causal: bool) -> dict[str, Any]:
    task = task_of(output)
    fit = next((fit for fit in info.calibration if fit.output == output.name), None)
    has_passes = info.stride > 1 and info.frames > 1
    lesions = [value for value, name in enumerate(output.mask_classes) if name in output.lesions]
    rule = {key: info.lesions[key] for key in ("threshold", "level") if info.lesions.get(key)}
    return {
        "name": output.name,
        "task": output.task,
        "classes": output.classes,
        "labels": task.labels(output),
        "of": task.belongs_to,
        "activation": _activation(output),
        "positions": type(task).to_recording is not Task.to_recording,
        "instants": task.is_instant,
        "one_pass": causal and task.belongs_to != "clip",
        "blends_passes": info.blends_passes and has_passes and task.belongs_to == "frame" and task.exclusive,
        "calibration": fit and {key: getattr(fit, key) for key in ("slope", "intercept", "prior", "thresholds")},
        "decisions": info.thresholds(output),
        "lesions": {"classes": lesions, **rule} if lesions and "threshold" in rule else None,
        "alarm": asdict(alarm) if (alarm := AlarmRule.find(info.alarms, output.name)) else None,
    }


def _activation(output: OutputSpec) -> str:
    """Name what the graph does with a raw output, by trying it: ``softmax``, ``sigmoid``, ``none`` or ``other``."""
    task = task_of(output)
    raw = torch.randn(task.shape(output, (2, 2, 3, 4, 4)), generator=torch.Generator().manual_seed(0))
    found, axis = task.activate(raw), 2 if task.belongs_to == "pixel" else -1
    known = {"none": raw, "sigmoid": raw.sigmoid(), "softmax": raw.softmax(axis)}
    return next((name for name, value in known.items() if torch.equal(value, found)), "other")


def _notes(info: ModelInfo) -> list[str]:
    """Say what ``medvid-run predict`` does for this model, and the script does not."""
    spec, notes = info.spec, []
    if info.form:
        notes.append(
            "The script does not adapt a video to the training videos: it does not find the picture on a screen, hide "
            "lettering, or match colour, brightness, orientation, scale and frame rate. It answers as medvid-run "
            "predict does with clip.adapt=false."
        )
    if info.form.get("reading", {}).get("stretches"):
        notes.append("The training videos were stretched from black to white, without outliers. Do the same first.")
    if info.form and masks_of(info.outputs):
        notes.append(
            "The script does not estimate the Dice of its masks, so wrong masks may come without a caution: it checks "
            "only whether a video looks like the training pictures."
        )
    if info.preprocess:
        notes.append(
            f"The script does not run the preprocessor {info.preprocess['name']}. Give it prepared videos, not "
            "recordings; the settings are in the metadata."
        )
    if others := [name for name in info.clip.streams if name != "video"]:
        notes.append(f"The script does not compute {', '.join(others)}. Give an .npz with these and video.")
    if info.fan_crop != "none":
        notes.append(
            f"The script does not crop to the ultrasound sector (clip.fan_crop={info.fan_crop}). Crop the frames first."
        )
    if spec.framing:
        notes.append(
            f"The script does not crop and resize as this model's encoder does. Bring the frames to {list(info.size)} "
            "in that way first."
        )
    if info.black_out:
        notes.append("For ultrasound DICOM only: medvid blacks out text outside the sector, and the script does not.")
    if info.pooling:
        notes.append(
            f"The script answers for one video. It does not pool a study (study.pool={info.pooling['pool']}) or choose "
            "its views" + ("; the calibration may not hold for single videos." if info.calibration else ".")
        )
    if info.alarms:
        notes.append("The script raises no alarms. Compare its scores with the threshold under alarm in the metadata.")
    if spec.prompts:
        notes.append("The graph takes no prompts.")
    return notes


def _without_paths(value: Any) -> Any:
    """Return a setting with a placeholder for every path: even a file's name may be a patient's."""
    if isinstance(value, dict):
        return {key: _without_paths(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_paths(item) for item in value]
    is_path = isinstance(value, str) and re.search(r"[/\\~]|\.[A-Za-z]\w*$", value)
    return "(a file)" if is_path else value
