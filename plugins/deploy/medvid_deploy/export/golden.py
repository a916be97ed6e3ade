"""A synthetic video for a model, and what medvid answers for it: the standard that an export has to meet."""

import copy
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid.testing import samples
from medvid_core.arrays import Array
from medvid_core.data.batches import collate
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan
from medvid_core.data.readers import read_images, read_stream
from medvid_core.metrics import WEIGHTED
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of


class _Uncached(ClipPlan):
    """A plan that leaves the user's cache of features alone."""

    def adapt_to(self, network: object) -> ClipPlan:
        return self


def on_cpu(model: nn.Module | Predictor) -> Predictor:
    """Set a model up as it is exported: on the CPU, in evaluation mode. An earlier result is returned as it is."""
    return model if isinstance(model, Predictor) else Predictor.load(model, device="cpu", trained=True)


def has_stage(predictor: Predictor) -> bool:
    """Whether a temporal stage follows the model's videos, in place of windows."""
    return predictor.abilities.temporal_stage is not None and predictor.info.blend == "mean"


def has_decoder(predictor: Predictor) -> bool:
    """Whether the model's answer for a frame rests on the whole recording, so that no windows can give it."""
    return predictor.abilities.revises_answers


def read_coloured(source: Source, frames: Sequence[int]) -> Array:
    """Draw a moving disc with other noise in each colour, uint8 [T,H,W,3]."""
    noise = [np.random.default_rng(frame).integers(0, (90, 60, 30), (*source.options.size, 3)) for frame in frames]
    return (samples.read_video(source, frames)[..., None] + np.array(noise)).astype(np.uint8)


def golden_case(info: ModelInfo, frames: int = 0, scene: int = 0) -> Case:
    """Return a drawn video with the streams that a model reads; one that cannot be drawn is taken to be one number.

    Unless the model frames its videos itself, they need resizing. By default they need several windows, too. A model
    with a rate analyses two in three frames, however low that rate is.
    """
    height, width = info.size
    size = info.size if info.spec.framing else (height + height // 3, width - width // 8)
    unused = OutputSpec(name="", task="classification", classes=("a", "b"))
    analysed = info.stride * info.frames + 2
    case = samples.make_case(scene, frames or (3 * analysed // 2 if info.rate else analysed), size, unused)
    case = replace(case, fps=1.5 * info.rate) if info.rate else case
    drawn = {name: case.streams[name] for name in samples.DRAWN_STREAMS}
    drawn["video"] = replace(case.streams["video"], reader=f"{__name__}:read_coloured")
    number = Source(reader="", kind="numbers", options=(0.5 + scene,))
    streams = {name: drawn.get(name, number) for name in ("video", *info.clip.streams)}
    return replace(case, streams=streams, targets={}, labelled=(), model_labelled=())


def arrays(case: Case) -> dict[str, Array]:
    """Return a video's streams and times as the exported script takes them."""
    frames = list(range(case.frames))
    found = {"time_s": case.times_of(np.array(frames))}
    for name, source in case.streams.items():
        read = read_images if source.kind == "image" else read_stream
        found[name] = read(source, frames)[:, 0] if source.kind == "mask" else read(source, frames)
    return found


def graph_inputs(info: ModelInfo, clips: int, frames: int) -> dict[str, Tensor]:
    """Return a batch of different clips with all that a graph may read; of several clips, the last is padded."""
    plan = ClipPlan(info.clip_config(frames=frames, stride=1, fan_crop="none"), info.clip)
    cases = [golden_case(info, max(1, frames - (0 < scene == clips - 1)), scene) for scene in range(clips)]
    batch = collate([plan.read(case, *plan.window(case), masks=False) for case in cases])
    return {name: cast(Any, batch)[name] for name in (*cases[0].streams, "frame_real", "time_s")}


def answers(model: nn.Module | Predictor, case: Case, overlap: int) -> dict[str, Array]:
    """Return what ``predict clip.adapt=false`` computes without any crop; masks as probabilities [N,K,h,w].

    No lesion is erased, since that would hide the network's answer, and rounding could decide it.
    """
    predictor = on_cpu(model)
    with_all_lesions = copy.copy(predictor.model)
    with_all_lesions.medvid = replace(predictor.info, lesions={})  # type: ignore[assignment]
    predictor = replace(predictor, model=with_all_lesions)
    info = predictor.info
    clip = info.clip_config(fan_crop="none", overlap=0 if has_stage(predictor) else overlap, adapt=False)
    windows = Windows(_Uncached(clip, info.clip), 1, predictor.device)
    found = predictor.answers(case, windows)
    if (masks := masks_of(info.outputs)) is not None:
        found[masks.name] = torch.cat([block.probabilities.cpu() for block in predictor.masks(case, windows)])
    return {name: found[name].numpy() for name in _name_arrays(info)}


def predict_as_usual(predictor: Predictor, case: Case, overlap: int) -> dict[str, Array]:
    """Return what ``predict`` answers for a prepared video, as the script writes it.

    It is empty for a model that frames its videos itself: the user does that, and `answers` covers the rest.
    """
    info = predictor.info
    if info.spec.framing:
        return {}
    clip = info.clip_config(overlap=0 if has_stage(predictor) else overlap)
    if info.fan_crop == "mask":  # the user crops, and gives --prepared
        clip = replace(clip, fan_crop="none")
    found = predictor.predict(case, Windows(_Uncached(clip, info.clip), predictor.BATCH_SIZE, predictor.device))
    values = dict(found.scored.predicted) if found.scored else {}
    return {name: np.asarray(values.get(name, found.masks)) for name in _name_arrays(info)}


def _name_arrays(info: ModelInfo) -> list[str]:
    """Return the names of the arrays that the script computes."""
    return [*(output.name for output in info.outputs), *(name + WEIGHTED for name in info.class_weights)]
