"""Run a preprocessor on a fixed clip or video, on the CPU, so that ``fingerprints/`` can detect edits to its code.

A preprocessor computes *streams*: named inputs beside the video, such as optical flow or keypoints. There are two
kinds. A *video preprocessor* is chosen with the setting ``preprocess``, and prepares whole videos ahead of training; it
is probed on a synthetic video. The others run on each clip whenever their stream is needed, and are probed on a clip.

Stored fingerprints depend on every value here.
"""

import functools
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from tempfile import TemporaryDirectory
from typing import Any, cast

import numpy as np
import torch
from accelerate import Accelerator
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from medvid.cohort.preparation import plan_preparation
from medvid.cohort.steps import LOADED_STREAMS, plan_steps
from medvid.own.probe_inputs import draw_blobs, make_batch
from medvid.own.sketches import ProbeResults, Result, draw_noise, perturb, sum_buckets
from medvid.own.stored_fingerprints import VALUES
from medvid.settings.run import ComponentConfig
from medvid.system.progress import Progress
from medvid_core.config.sections import build_section
from medvid_core.data.cases import Array, Case, Source
from medvid_core.data.readers import read_images, read_stream
from medvid_core.errors import PluginError
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.specs import ClipSpec, PreprocessorSpec, resolve

PROBE_CASE_ID = "medvid's made-up video"

_CLIP_FRAMES = 8
_CLIP_SIZE = (64, 96)

_VIDEO = ClipSpec(frames=16, size=(96, 128))

_ROUNDED_FRACTION = 0.01
"""In the perturbed video, this fraction of the pixels is off by one, as if another processor had rounded them."""


def list_preprocessors(info: ModelInfo, extra_streams: Sequence[str] = ()) -> list[str]:
    """Return the full names of a model's video preprocessor, and of the preprocessors that add streams to its clips."""
    specs = list(registry().specs(PreprocessorSpec))
    names: list[str] = []
    available_streams = set(LOADED_STREAMS)
    if video_preprocessor := info.preprocess.get("name"):
        with suppress(PluginError):  # a model can be loaded and saved without it
            available_streams.update(registry().get(PreprocessorSpec, video_preprocessor).provides)
            names.append(video_preprocessor)
    needed_streams = [*info.clip.streams, *extra_streams]
    # A preprocessor may itself require streams, so follow the requirements until all are provided.
    while needed_streams:
        stream = needed_streams.pop()
        if stream not in available_streams:
            available_streams.add(stream)
            for spec in specs:
                if spec.run and stream in spec.provides:
                    names.append(_get_full_name(spec))
                    needed_streams += spec.requires
    return list(dict.fromkeys(names))


def _get_full_name(spec: PreprocessorSpec) -> str:
    return next(entry.full_name for entry in registry().provided["preprocessor"] if entry.spec is spec)


def probe_preprocessor(name: str, info: ModelInfo, perturbation: float) -> ProbeResults:
    """Yield the streams that a preprocessor computes for a model, from a synthetic clip or video."""
    spec = registry().get(PreprocessorSpec, name)
    settings = dict(info.preprocess)
    if settings.pop("name", "") != name:
        # This is not the model's video preprocessor, so it is one that runs on each clip.
        yield from _probe_on_clip(spec, info, perturbation)
        return
    variants = {"settings": settings}
    if spec.trial:  # the model's own settings may need what a synthetic video lacks, such as a person
        variants["trial settings"] = {**settings, **spec.trial}
    for variant, values in variants.items():
        with suppress(Exception):
            chosen = ComponentConfig(name, build_section(spec.config, "preprocess", values))
            yield f"{VALUES}: {variant}", _prepare_video(chosen, spec, info.clip.streams, perturbation)


def _probe_on_clip(spec: PreprocessorSpec, info: ModelInfo, perturbation: float) -> ProbeResults:
    """Probe a per-clip preprocessor. Its inputs are computed by other preprocessors if possible, else synthetic."""
    computable_streams = {
        stream for other in registry().specs(PreprocessorSpec) if other.run for stream in other.provides
    }
    synthetic_streams = [stream for stream in spec.requires if stream not in computable_streams]
    clip = ClipSpec(
        frames=_CLIP_FRAMES, size=_CLIP_SIZE, channels=info.clip.channels, streams=("video", *synthetic_streams)
    )
    batch = make_batch(1, clip, info.outputs)
    batch["video"] = perturb(batch["video"], perturbation)
    sample = tree_map(lambda values: values[0], batch, is_leaf=lambda value: isinstance(value, list))
    for step in plan_steps(registry(), spec.requires, synthetic_streams):
        sample = step(sample)
    sample = resolve(spec.run)(sample, resolve(spec.config)())
    yield f"{VALUES}: clip", _summarise_streams({stream: sample[stream] for stream in ("video", *spec.provides)})


class _SingleProcess:
    """A placeholder for the accelerator, so that one process can take a fingerprint without the others."""

    num_processes = 1
    process_index = local_process_index = 0
    is_main_process = is_local_main_process = True
    device = torch.device("cpu")

    def wait_for_everyone(self) -> None:
        """Return at once."""


def _prepare_video(
    chosen: ComponentConfig, spec: PreprocessorSpec, streams: Sequence[str], perturbation: float
) -> tuple[Result, ...]:
    """Prepare the synthetic video in a temporary cache. Return its streams, and the indices of the frames kept."""
    preparation = plan_preparation(registry(), chosen, streams)
    assert preparation is not None
    video = make_probe_case(spec.requires, is_perturbed=bool(perturbation))
    with TemporaryDirectory() as cache:
        prepared = preparation.prepare([video], cache, cast(Accelerator, _SingleProcess()), Progress(enabled=False))
        case = prepared.cases[video.case_id]
        frames = range(case.frames)
        arrays = {"video": read_images(case.streams["video"], frames)}
        for stream in set(streams).intersection(preparation.provides) - {"video"}:
            arrays[stream] = read_stream(case.streams[stream], frames)
        tensors = {stream: torch.from_numpy(array.astype(np.float32)) for stream, array in arrays.items()}
    return *_summarise_streams(tensors), repr([int(frame) for frame in case.source_frames or frames])


def _summarise_streams(streams: Mapping[str, Any]) -> tuple[Result, ...]:
    """Return the shapes and the values of each stream."""
    results: list[Result] = []
    for name in sorted(streams):
        tensors = [leaf for leaf in tree_leaves(streams[name]) if isinstance(leaf, Tensor)]
        results.append(repr([tuple(tensor.shape) for tensor in tensors]))
        results.append(sum_buckets((f"{name} {index}", tensor) for index, tensor in enumerate(tensors)))
    return tuple(results)


def make_probe_case(streams: Collection[str], is_perturbed: bool = False) -> Case:
    """Return a synthetic case, with masks and joints if these are among the ``streams``."""
    sources = {"video": Source(reader=f"{__name__}:draw_frames", options=is_perturbed)}
    if "mask" in streams:
        sources["mask"] = Source(reader=f"{__name__}:draw_masks", values=(0, 1))
    if "joints" in streams:
        sources["joints"] = Source(reader=f"{__name__}:draw_joints", kind="points")
    return Case(case_id=PROBE_CASE_ID, group_id=PROBE_CASE_ID, frames=_VIDEO.frames, fps=25.0, streams=sources)


def draw_frames(source: Source, frames: Sequence[int]) -> Array:
    """Return frames of the synthetic video, uint8 [T,H,W,3]."""
    return _draw_video(source.options)[list(frames)]


@functools.cache
def _draw_video(is_perturbed: bool) -> Array:
    blobs = draw_blobs("video", 1, _VIDEO, 3)[0]
    pixels = (128 + 70 * blobs + 20 * draw_noise("texture", blobs.shape)).clamp(0, 255).byte()
    if is_perturbed:
        pixels ^= torch.special.ndtr(draw_noise("rounding", pixels.shape)) < _ROUNDED_FRACTION
    return pixels.permute(0, 2, 3, 1).contiguous().numpy()


def draw_masks(source: Source, frames: Sequence[int]) -> Array:
    """Return masks of the synthetic video, uint8 [T,H,W]."""
    return (draw_blobs("mask", 1, _VIDEO, 1)[0, :, 0] > 0).byte().numpy()[list(frames)]


def draw_joints(source: Source, frames: Sequence[int]) -> Array:
    """Return 17 keypoints in the synthetic video, float32 [T,17,2], in pixels."""
    height, width = _VIDEO.size
    points = draw_noise("joints", (17, 2)) + 0.1 * draw_noise("motion of joints", (_VIDEO.frames, 17, 2))
    return (points.sigmoid() * torch.tensor([width, height])).numpy()[list(frames)]
