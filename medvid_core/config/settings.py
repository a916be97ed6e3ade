"""The settings of clips and of the training loop, as typed dataclasses. Their docstrings are the reference."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from medvid_core.errors import ConfigError, did_you_mean

DEFAULT_PRESET = "small"
FULL_PRESET = "full"
PRESETS = ("tiny", DEFAULT_PRESET, FULL_PRESET)
"""The presets that every model accepts. One that a model does not define changes nothing."""


def check_setting(holds: bool, key: str, value: object, allowed: str) -> None:
    """Raise a `ConfigError` unless the condition ``holds``; ``allowed`` ends the sentence "it must be …"."""
    if not holds:
        end = "" if allowed.endswith("?") else "."
        raise ConfigError(f"{key}={value!r} cannot be used: it must be {allowed}{end}")


def require_choice(key: str, value: str, choices: Sequence[str]) -> None:
    """Refuse a value that is not among the choices, and suggest the closest."""
    if value not in choices:  # the search for the closest is slow
        allowed = f"one of {', '.join(choices)}.{did_you_mean(value, choices)}"
        check_setting(False, key, value, allowed.rstrip("."))


MAX_CLIP_PIXELS = 2**28
"""The most pixels in a clip: 256 frames of 1024x1024, or 3 GB in float32. More would be a mistake, or malicious."""


@dataclass
class ClipConfig:
    """How clips are cut out of videos.

    Attributes:
        frames: clip length T.
        size: height and width in pixels to which a frame is resized.
        stride: take every n-th frame of the video.
        sampling: which clips a training epoch sees: ``random`` or ``equispaced`` (``per_case`` clips per case),
            ``dense`` (one clip around every frame), or ``all`` (consecutive clips that cover the video).
        per_case: clips per case and epoch for ``random`` and ``equispaced``.
        blend: how evaluation and prediction combine the windows that contain a frame. ``mean`` averages them, with less
            weight near the ends of a window. ``centre`` gives each frame its own window, in which it has position ``(T
            - 1) // 2`` counted from zero. ``centre`` is for models trained on the middle frame only, and takes
            ``frames`` times as long.
        overlap: frames that neighbouring windows share with ``blend: mean``. Windows of one frame share none.
        padding: what fills a clip if the video is too short: ``repeat`` repeats the nearest frame; ``zero`` adds grey
            frames, which are 0 after normalisation.
        mean: mean subtracted from images scaled to [0, 1], one number or one per channel; empty: that of the model,
            or of the weights it starts from.
        std: standard deviation by which images are then divided, given in the same way as ``mean``.
        fan_crop: crop to the sector of an ultrasound image: ``none``, ``mask`` (use the fan mask that is stored beside
            the clip), ``estimate`` (from the clip) or ``auto`` (a fan mask where there is one, else the estimate).
        black_out: whether the model reads ultrasound DICOM with the text outside the sector blacked out. Images and
            videos that medvid writes are blacked out either way.
        max_numerosity: largest number of clips per patient in a training epoch, over all of the patient's cases; 0: no
            limit.
        numerosity: how these clips are chosen: ``equispaced``, the same in every epoch, or ``random``, sampled again
            every epoch.
        windows: the largest number of evenly spread windows used for a video-level prediction; with
            ``sampling=all``, training uses the same windows. 0: enough to cover every frame, even with a stride.
        patch: height and width of the random crops that training sees; empty: whole frames. It makes a
            large ``size`` affordable for segmentation. Validation and prediction always see whole frames.
        adapt: test-time normalisation: whether a video is matched to the appearance of the training videos. null: yes,
            if the model stores their statistics. ``true`` also normalises videos for a model that stores none. In
            training, ``false`` gives a model that stores none, and does not estimate the quality of its masks.
        balance_positions: if only some frames of a video have labels, whether training shows these at every position
            of a clip. Beyond its ends, the video is then mirrored in time. This applies to ``sampling`` ``random`` and
            ``all``, with ``blend=mean``. Commands turn it on, except for a published method or a run's configuration.
        rate: the frames per second to which videos are subsampled; 0: all frames. ``frames`` and ``stride`` count only
            these. Labels and predictions keep the video's own frames. It does not support masks, points or instants.
        rare_share: with ``sampling=random``, the fraction of clips that oversample a video's rare frame labels.
        per_still: with ``sampling=random``, the clips per epoch of a case with a single frame; 0: ``per_case``.
    """

    frames: int = 5
    size: tuple[int, int] = (256, 256)
    stride: int = 1
    sampling: str = "random"
    per_case: int = 1
    blend: str = "mean"
    overlap: int = 0
    padding: str = "repeat"
    mean: tuple[float, ...] = ()
    std: tuple[float, ...] = ()
    fan_crop: str = "none"
    black_out: bool = True
    max_numerosity: int = 0
    numerosity: str = "equispaced"
    windows: int = 0
    patch: tuple[int, ...] = ()
    adapt: bool | None = None
    balance_positions: bool = False
    rate: float = 0.0
    rare_share: float = 0.0
    per_still: int = 0

    def __post_init__(self) -> None:
        check_setting(len(self.mean) == len(self.std), "clip.mean", self.mean, "as many numbers as clip.std")
        check_setting(all(map(math.isfinite, self.mean)), "clip.mean", self.mean, "finite")
        check_setting(all(value > 0 for value in self.std), "clip.std", self.std, "above 0")
        check_setting(self.frames >= 1, "clip.frames", self.frames, "at least 1")
        check_setting(len(self.size) == 2 and min(self.size) >= 1, "clip.size", self.size, "two positive integers")
        if self.patch:
            is_valid_patch = len(self.patch) == 2 and all(
                0 < patch_side <= frame_side for patch_side, frame_side in zip(self.patch, self.size, strict=True)
            )
            check_setting(is_valid_patch, "clip.patch", self.patch, f"a height and a width up to {list(self.size)}")
        pixels = self.frames * self.size[0] * self.size[1]
        check_setting(pixels <= MAX_CLIP_PIXELS, "clip.frames · clip.size", pixels, f"at most {MAX_CLIP_PIXELS} pixels")
        check_setting(self.stride >= 1, "clip.stride", self.stride, "at least 1")
        check_setting(0 <= self.rate < math.inf, "clip.rate", self.rate, "0 or more frames a second")
        check_setting(0 <= self.rare_share <= 1, "clip.rare_share", self.rare_share, "from 0 to 1")
        check_setting(self.per_case >= 1, "clip.per_case", self.per_case, "at least 1")
        check_setting(self.per_still >= 0, "clip.per_still", self.per_still, "0 or more")
        if self.frames == 1:  # single frames have no seams that an overlap could hide
            self.overlap = min(self.overlap, 0)  # a negative one is still refused
        check_setting(0 <= self.overlap < self.frames, "clip.overlap", self.overlap, "from 0 to clip.frames - 1")
        require_choice("clip.blend", self.blend, ("mean", "centre"))
        if self.blend == "centre":
            allowed = "0 with clip.blend=centre, where every frame has a window of its own"
            check_setting(not self.overlap, "clip.overlap", self.overlap, allowed)
        require_choice("clip.sampling", self.sampling, ("random", "equispaced", "dense", "all"))
        require_choice("clip.padding", self.padding, ("repeat", "zero"))
        require_choice("clip.fan_crop", self.fan_crop, ("none", "mask", "estimate", "auto"))
        check_setting(self.max_numerosity >= 0, "clip.max_numerosity", self.max_numerosity, "0 or more")
        check_setting(self.windows >= 0, "clip.windows", self.windows, "0 or more")
        require_choice("clip.numerosity", self.numerosity, ("equispaced", "random"))


@dataclass
class LoopConfig:
    """The settings ``train.…`` of the training loop.

    Attributes:
        epochs: passes over the training cases.
        max_steps: stop after this many optimiser steps; null for all epochs; 0 scores the weights as they are.
        batch_size: clips per optimiser step, over all processes; ``auto``: as many as fit into memory.
        accumulate: gradient accumulation: number of micro-batches into which each process splits its batch.
        precision: of the network in training steps: ``no`` (float32), ``bf16`` or ``fp16``.
        compile: whether training runs the network through ``torch.compile``.
        checkpointing: gradient checkpointing: saves memory by recomputing activations in the backward pass.
        shard: whether weights, gradients and the optimiser's state are divided among the processes (FSDP2).
        ema: decay of the moving average of the weights that is evaluated and kept; 0 for none.
        evaluate_every: epochs between evaluations on the validation cases.
        patience: evaluations without improvement after which training stops; 0 for never.
        save_every_s: seconds between checkpoints, besides one at every evaluation.
        workers: processes that load data; null: 0 on a CPU, and on a GPU as many as cores and memory allow.
    """

    epochs: int = 100
    max_steps: int | None = None
    batch_size: int | str = 8
    accumulate: int = 1
    precision: str = "no"
    compile: bool = False
    checkpointing: bool = False
    shard: bool = False
    ema: float = 0.0
    evaluate_every: int = 1
    patience: int = 0
    save_every_s: float = 300.0
    workers: int | None = None

    def __post_init__(self) -> None:
        is_valid_size = self.batch_size == "auto" or (isinstance(self.batch_size, int) and self.batch_size >= 1)
        check_setting(is_valid_size, "train.batch_size", self.batch_size, "at least 1, or auto")
        require_choice("train.precision", self.precision, ("no", "bf16", "fp16"))
        check_setting(0 <= self.ema < 1, "train.ema", self.ema, "from 0 to below 1")
        check_setting(self.patience >= 0, "train.patience", self.patience, "0 or more")
        check_setting(self.save_every_s >= 0, "train.save_every_s", self.save_every_s, "0 or more")
        for name in ("epochs", "accumulate", "evaluate_every"):
            check_setting(getattr(self, name) >= 1, f"train.{name}", getattr(self, name), "at least 1")
        for name in ("max_steps", "workers"):
            check_setting((getattr(self, name) or 0) >= 0, f"train.{name}", getattr(self, name), "0 or more")


COMPONENT_SECTIONS = ("model", "dataset", "loss", "preprocess")
"""The sections whose ``name`` selects a plugin's component, which then defines the section's other settings."""


def tuples_to_lists(value: Any) -> Any:
    """Turn tuples into lists at every level, as YAML and JSON need."""
    if isinstance(value, Mapping):
        return {key: tuples_to_lists(item) for key, item in value.items()}
    return [tuples_to_lists(item) for item in value] if isinstance(value, list | tuple) else value
