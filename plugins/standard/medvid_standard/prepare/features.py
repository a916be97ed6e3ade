"""A feature cache, so that a frozen encoder runs only once for each frame, or for each window of frames.

The data loader calls `CachedFeatures` in place of decoding a clip, so that training a head on a frozen encoder reads
features from disk after the first epoch. Throughout, ``indices`` [T] are the frame numbers of a clip in its video, and
``real`` [T] is the padding mask: false where a frame is only padding.

An encoder in which a derived model has added or modified layers (`is_changed`) is not cached.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from safetensors.torch import load, save
from torch import Tensor, nn

from medvid.media.fan import find_crop
from medvid.own.changes import is_changed
from medvid.prediction.adaptation import Adaptation
from medvid.system.cache_folder import FRAMES_PER_CACHE_BLOCK, find_cache_root
from medvid.system.clocks import time_cache_filling
from medvid.system.hashes import hash_value
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Sample
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import list_spread_starts
from medvid_core.data.transforms import normalise
from medvid_core.errors import ConfigError
from medvid_standard.prepare.cache import Cache, Entry
from medvid_standard.prepare.feature_keys import describe_features

_FEATURES_FILE = "features.safetensors"


class _Window(NamedTuple):
    """The frames of one cache entry: their numbers in the video [T], and which of them are not padding [T]."""

    indices: Array
    real: Array


class CachedFeatures:
    """Reads the features of a clip from the cache, and computes those that are missing.

    A network returns ``CachedFeatures(...).plan()`` from its method ``cached_clips(clips)``. Its batches then hold
    ``features``, unless clips are augmented or come from a stream: without them, it runs its encoder itself.

    What one cache entry holds depends on the encoder:

    - video encoder: one window of ``window`` frames;
    - image encoder: a block of frames at a fixed position in the video, which overlapping clips share; or the clip
      itself, if only a few clips of the video are ever read.

    Each entry is computed alone, so it does not depend on the batch that first needed it. Its key covers the weights,
    the encoder's settings, the precision, the preprocessing, the file's content and the frame numbers; for a plugin's
    encoder, also its output on a synthetic clip.

    Args:
        encoder: the frozen module, in evaluation mode. Its weights may change only through ``load_state_dict``.
        encode: normalised clips [B,T,C,H,W] -> features [B,T/step,...]; the step of an image encoder is 1.
        clips: the `ClipPlan`, which defines how clips are read and preprocessed.
        settings: plain data: whatever else decides the features, such as the encoder's name.
        window: frames that the encoder sees at once; 1 for an image encoder.
        dtype: how features are stored, ``float32`` or ``float16``. If users can choose, it belongs in ``settings`` too.
        every: if set, only every n-th frame of a clip is encoded, and an entry holds those of one clip.
    """

    def __init__(
        self,
        encoder: nn.Module,
        encode: Callable[[Tensor], Tensor],
        clips: ClipPlan,
        settings: Mapping[str, Any],
        window: int = 1,
        dtype: str = "float32",
        every: int = 0,
    ) -> None:
        self.every = every
        self.encoder = encoder
        self.encode = encode
        self.clips = clips
        self.window = window
        self.dtype = dtype
        self.cache = Cache(find_cache_root(clips.cache) / "features")
        self.base_key = hash_value({**describe_features(encoder, encode, clips, window), **settings})

    def plan(self, pixels: bool = False) -> ClipPlan:
        """Return the plan whose clips hold these features; with ``pixels``, also frames, masks and points.

        An encoder that a derived model has changed is not cached: it may learn, and its weights do not identify it.
        """
        if is_changed(self.encoder):
            return self.clips
        return replace(self.clips, features=self, pixels=pixels)

    def __str__(self) -> str:
        return f"the encoder's features are computed when first needed, then read from {self.cache.root}"

    def __call__(self, case: Case, indices: Array, real: Array) -> Sample:
        """Return ``features`` [T/step,...] and ``frame_real`` [T] of a clip.

        Raises:
            DataError: the video cannot be read. CacheError: the cache cannot be written to.
        """
        is_subsampled = bool(self.every)
        if is_subsampled:
            subsampled_clip = _Window(indices[:: self.every], real[:: self.every])
            return {"features": self._read_entries(case, [subsampled_clip])["features"]}
        is_video_encoder = self.window > 1
        if is_video_encoder:
            rows = zip(indices.reshape(-1, self.window), real.reshape(-1, self.window), strict=True)
            return self._read_entries(case, [_Window(*row) for row in rows])
        if self._is_sparsely_sampled(case, indices):
            return self._read_entries(case, [_Window(indices, real)])
        return self._read_from_blocks(case, indices, real)

    def _is_sparsely_sampled(self, case: Case, indices: Array) -> bool:
        """Whether a clip is a single frame, or one of a few that are spread over the video (``clip.windows``).

        Most frames of such a video may never be needed, so encoding whole blocks would be wasteful.
        """
        # With this blending, each frame is predicted from a clip of its own that is centred on it.
        has_clip_for_every_frame = self.clips.config.blend == "centre" and bool(case.frame_targets)
        if has_clip_for_every_frame:
            return False
        is_single_frame = len(indices) == 1
        return is_single_frame or indices[0] in list_spread_starts(case.frames, self.clips.config)

    def _read_from_blocks(self, case: Case, indices: Array, real: Array) -> Sample:
        """Read the fixed blocks of strided frames that cover a clip, and pick the clip's frames from them."""
        # Example: with stride 2, frames 5, 7, 9 are at positions 2, 3, 4 of the strided frames 1, 3, 5, 7, 9, ...
        stride = self.clips.config.stride
        first_frame = indices[real].min()  # a mirrored clip does not begin or end with its extremes
        last_frame = indices[real].max()
        strided_frames = np.arange(first_frame % stride, case.frames, stride)
        first_position = first_frame // stride
        last_position = last_frame // stride
        first_block_start = first_position - first_position % FRAMES_PER_CACHE_BLOCK
        blocks = []
        for start in range(first_block_start, last_position + 1, FRAMES_PER_CACHE_BLOCK):
            block_frames = strided_frames[start : start + FRAMES_PER_CACHE_BLOCK]
            blocks.append(_Window(block_frames, real=np.ones(len(block_frames), bool)))
        cached = self._read_entries(case, blocks)
        unpadded_indices = indices.clip(first_frame, last_frame)
        positions = torch.from_numpy(unpadded_indices // stride - first_block_start)
        return {
            "features": cached["features"][positions],
            "frame_real": cached["frame_real"][positions] & torch.tensor(real),
        }

    def read_augmented(self, sample: Sample) -> Sample:
        """Return ``features`` of an augmented sample, cached by a hash of its pixels; see ``augment.variants``."""
        video = sample["video"]
        key = hash_value([self.base_key, self.every, video.numpy()])
        entry = self.cache.find(key)
        if entry is None:
            is_normalised = video.is_floating_point()  # otherwise it is still uint8
            if not is_normalised:
                video = normalise(video, self.clips.spec)
            frame_step = self.every or 1
            encoder_input = {"video": video[::frame_step], "frame_real": sample["frame_real"]}
            with time_cache_filling():
                entry = self.cache.get(key, lambda folder: self._encode_and_save(encoder_input, folder))
        return {"features": _load_tensors(entry)["features"].float()}

    def _read_entries(self, case: Case, windows: list[_Window]) -> Sample:
        """Return the concatenated features of several windows."""
        source = case.streams["video"]
        # A folder of frames may have thousands of files, so only those of each entry are hashed.
        has_file_per_frame = self._has_file_per_frame(case)
        video_hashes = [] if has_file_per_frame else self.cache.file_hashes(source.paths)
        video_key = hash_value([self.base_key, source, video_hashes, find_crop(case, self.clips.config)])
        entries = []
        for indices, real in windows:
            frame_paths = [source.paths[frame] for frame in indices] if has_file_per_frame else []
            key = hash_value([video_key, self.cache.file_hashes(frame_paths), indices.tolist(), real.tolist()])
            entries.append(self._read_entry(key, case, indices, real))
        features = torch.cat([entry["features"] for entry in entries])
        frame_real = torch.cat([entry["frame_real"] for entry in entries])
        return {"features": features.float(), "frame_real": frame_real}

    def _has_file_per_frame(self, case: Case) -> bool:
        """Whether the video is a folder of frames, or test-time normalisation has replaced it by such a copy."""
        source = case.streams["video"]
        if source.reader == "frames":
            return True
        adaptation = self.clips.adaptation
        is_normalised_copy = isinstance(adaptation, Adaptation) and bool(adaptation.streams)
        return is_normalised_copy and len(source.paths) == case.frames

    def _read_entry(self, key: str, case: Case, indices: Array, real: Array) -> Sample:
        """Return the tensors that are cached under a key; on a cache miss, decode and encode the frames first."""
        entry = self.cache.find(key)
        if entry is None:
            with time_cache_filling():
                # Bypass the cache of decoded frames: once they are encoded, they are not needed again.
                sample = replace(self.clips, frame_cache=None).read(case, indices, real, masks=False)
                entry = self.cache.get(key, lambda folder: self._encode_and_save(sample, folder))
        return _load_tensors(entry)

    def _encode_and_save(self, sample: Sample, folder: Path) -> dict[str, Any]:
        """Write the features of a sample into a folder.

        Raises:
            ConfigError: they do not fit into float16.
        """
        real = sample["frame_real"]
        unrounded = self._run_encoder(sample["video"]) if real.any() else self._make_zero_features(sample["video"])
        features = unrounded.to(getattr(torch, self.dtype)).contiguous()
        has_overflowed = features.isinf().any() and unrounded.isfinite().all()
        if has_overflowed:
            raise ConfigError("This encoder's features are too large for float16. Set model.cache=float32.")
        (folder / _FEATURES_FILE).write_bytes(save({"features": features, "frame_real": real.contiguous()}))
        return {}

    def _run_encoder(self, video: Tensor) -> Tensor:
        device = next(self.encoder.parameters()).device
        uses_autocast = self.clips.feature_precision == "bf16"
        with torch.no_grad(), torch.autocast(device.type, dtype=torch.bfloat16, enabled=uses_autocast):
            return self.encode(video[None].to(device))[0].cpu()

    def _make_zero_features(self, video: Tensor) -> Tensor:
        """Return the features of a window beyond the video's end, or of a view that a study lacks."""
        return torch.zeros_like(self._run_encoder(video))


def _load_tensors(entry: Entry) -> Sample:
    """Return ``features`` and ``frame_real`` of a cache entry."""
    tensors: Sample = load((entry.folder / _FEATURES_FILE).read_bytes())
    return tensors
