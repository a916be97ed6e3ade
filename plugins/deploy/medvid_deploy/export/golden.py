"""Golden test data: a synthetic video, and medvid's predictions for it, which an export must reproduce.

``write.py`` stores them in the export's ``golden.npz``, against which the standalone script ``predict.py`` is checked.
There are two references: `compute_reference_outputs` leaves out cropping and test-time normalisation, and
`compute_reference_predictions` covers the whole pipeline. `make_graph_inputs` makes the clips for tracing the network.
"""

import copy
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid.testing import samples, scenes
from medvid_core.arrays import Array
from medvid_core.data.batches import collate
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan
from medvid_core.data.readers import read_images, read_stream
from medvid_core.metrics import WEIGHTED_SUFFIX
from medvid_core.models.build import update_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output


class _UncachedClipPlan(ClipPlan):
    """A clip plan that neither reads nor writes the user's feature cache."""

    def adapt_to(self, network: object) -> ClipPlan:
        return self


def load_cpu_predictor(model: nn.Module | Predictor) -> Predictor:
    """Return a predictor on the CPU and in evaluation mode, as it is exported. A predictor is returned unchanged."""
    return model if isinstance(model, Predictor) else Predictor.load(model, device="cpu", trained=True)


def has_temporal_stage(predictor: Predictor) -> bool:
    """Return whether the model uses temporal refinement over the video, instead of blending sliding windows."""
    return predictor.capabilities.temporal_stage is not None and predictor.info.blend == "mean"


def has_decoder(predictor: Predictor) -> bool:
    """Return whether a frame's prediction depends on the whole recording, so that windows cannot compute it."""
    return predictor.capabilities.revises_predictions


def read_coloured(source: Source, frames: Sequence[int]) -> Array:
    """Render a moving disc with different noise in each colour channel, uint8 [T,H,W,3]."""
    noise = [np.random.default_rng(frame).integers(0, (90, 60, 30), (*source.options.size, 3)) for frame in frames]
    return (scenes.read_video(source, frames)[..., None] + np.array(noise)).astype(np.uint8)


def make_golden_case(info: ModelInfo, frames: int = 0, scene: int = 0) -> Case:
    """Return a synthetic video with a model's input streams. A stream that cannot be rendered becomes one number.

    The frames need resizing, unless the model crops and resizes them itself. By default, the video is longer than one
    window. For a model with a fixed analysis rate, the frame rate is chosen so that it analyses two in three frames.

    Args:
        info: the model.
        frames: the length of the video; 0 for the default.
        scene: selects the content, so that the clips of a batch differ.
    """
    height, width = info.size
    # This size makes the script shrink one axis and enlarge the other.
    size = info.size if info.spec.framing else (height + height // 3, width - width // 8)
    dummy_output = OutputSpec(name="", task="classification", classes=("a", "b"))
    num_analysed = info.stride * info.frames + 2
    case = samples.make_case(
        scene, frames or (3 * num_analysed // 2 if info.rate else num_analysed), size, dummy_output
    )
    case = replace(case, fps=1.5 * info.rate) if info.rate else case
    rendered_streams = {name: case.streams[name] for name in samples.SYNTHETIC_STREAMS}
    rendered_streams["video"] = replace(case.streams["video"], reader=f"{__name__}:read_coloured")
    scalar_stream = Source(reader="", kind="numbers", options=(0.5 + scene,))
    streams = {name: rendered_streams.get(name, scalar_stream) for name in ("video", *info.clip.streams)}
    return replace(case, streams=streams, targets={}, labelled=(), model_labelled=())


def read_case_arrays(case: Case) -> dict[str, Array]:
    """Return a video's streams and times as the exported script takes them."""
    frames = list(range(case.frames))
    stream_arrays = {"time_s": case.times_of(np.array(frames))}
    for name, source in case.streams.items():
        read = read_images if source.kind == "image" else read_stream
        stream_arrays[name] = read(source, frames)[:, 0] if source.kind == "mask" else read(source, frames)
    return stream_arrays


def make_graph_inputs(info: ModelInfo, num_clips: int, num_frames: int) -> dict[str, Tensor]:
    """Return a batch of different clips with every input that a graph may read. Of several, the last is padded."""
    plan = ClipPlan(info.clip_config(frames=num_frames, stride=1, fan_crop="none"), info.clip)
    cases = []
    for scene in range(num_clips):
        is_padded = scene > 0 and scene == num_clips - 1
        length = num_frames - 1 if is_padded else num_frames
        cases.append(make_golden_case(info, max(1, length), scene))
    batch = collate([plan.read(case, *plan.window(case), masks=False) for case in cases])
    return {name: cast(Any, batch)[name] for name in (*cases[0].streams, "frame_real", "time_s")}


def compute_reference_outputs(model: nn.Module | Predictor, case: Case, overlap: int) -> dict[str, Array]:
    """Return what ``predict clip.adapt=false`` computes without any crop; masks as probabilities [N,K,h,w].

    No lesion is erased, since that would hide the network's output, and could depend on rounding.
    """
    predictor = load_cpu_predictor(model)
    with_all_lesions = copy.copy(predictor.model)
    update_model_info(with_all_lesions, lesions={})
    predictor = replace(predictor, model=with_all_lesions)
    info = predictor.info
    clip = info.clip_config(fan_crop="none", overlap=0 if has_temporal_stage(predictor) else overlap, adapt=False)
    windows = Windows(_UncachedClipPlan(clip, info.clip), 1, predictor.device)
    outputs = predictor.answers(case, windows)
    if (masks := find_mask_output(info.outputs)) is not None:
        outputs[masks.name] = torch.cat([block.probabilities.cpu() for block in predictor.masks(case, windows)])
    return {name: outputs[name].numpy() for name in _list_array_names(info)}


def compute_reference_predictions(predictor: Predictor, case: Case, overlap: int) -> dict[str, Array]:
    """Return the result of ``medvid-run predict`` for a prepared video, in the format that the script writes.

    It is empty for a model with its own cropping and resizing: the user does that, and `compute_reference_outputs`
    covers the rest.
    """
    info = predictor.info
    if info.spec.framing:
        return {}
    clip = info.clip_config(overlap=0 if has_temporal_stage(predictor) else overlap)
    if info.fan_crop == "mask":  # the user crops, and gives --prepared
        clip = replace(clip, fan_crop="none")
    prediction = predictor.predict(
        case, Windows(_UncachedClipPlan(clip, info.clip), predictor.BATCH_SIZE, predictor.device)
    )
    values = dict(prediction.scored.predicted) if prediction.scored else {}
    return {name: np.asarray(values.get(name, prediction.masks)) for name in _list_array_names(info)}


def _list_array_names(info: ModelInfo) -> list[str]:
    """Return the names of the arrays that the script computes."""
    return [*(output.name for output in info.outputs), *(name + WEIGHTED_SUFFIX for name in info.class_weights)]
