"""Anomaly detection without frame labels: a frozen frame encoder, and a memory bank of normal appearance and motion."""

from typing import cast

from torch import Tensor

from medvid_cnn_mamba.config import VideoNetConfig
from medvid_cnn_mamba.network.encoder import FrameEncoder
from medvid_core import Batch
from medvid_core.specs import OutputSpec
from medvid_standard.layers import NormalMemory, Video, as_batch
from medvid_standard.prepare import CachedFeatures, ClipPlan


class MemoryNet(NormalMemory):
    """A `NormalMemory` on a frozen `FrameEncoder`."""

    def __init__(self, config: VideoNetConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(FrameEncoder(config.encoder, size=config.encoder_size, frozen=True), outputs)

    def features(self, video: Video) -> Tensor:
        """Return the seven cues per frame [B,T,7] that are weighted and combined into the anomaly score."""
        return self.describe_frames(cast(Batch, as_batch(self, video)))

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Read the features from the cache. The frames are loaded too, because patch positions need their geometry."""
        if not self.frames.width:
            return clips
        settings = {"encoder": f"patches of timm {self.frames.encoder.name}"}
        return CachedFeatures(self.frames.encoder, self.frames.encode, clips, settings).plan(pixels=True)
