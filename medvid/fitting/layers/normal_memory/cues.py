"""The features that are compared with the memory bank: the appearance and optical flow of each patch of a frame.

Axes are B clips, T frames, P = `GRID`² patches, and D features of a patch. A *tick* is the unit of time: the typical
interval between the frames of the training videos.
"""

import math
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.fitting.layers.resizing import resize_frames
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError

CUES = ":cues"
"""Suffix of the output's name, for the seven cues from which a score is computed, [B,T,7]. These are the distances of
appearance and of motion to the memory bank, and then five numbers that describe the motion."""

GRID = 8
"""The number of rows, and of columns, of patches in a frame."""

_GREY_SIDE = 8 * GRID + 3  # smoothing and gradients use up three pixels
_FLOW_REGULARISATION = 0.003
"""Added to the squared gradients of normalised frames, which damps the flow of patches with less texture than this."""

_HIDDEN_DISTANCE = 1e9
"""Added to the squared distance of a hidden entry, so that it is never among the nearest."""


class MemoryBank(nn.Module):
    """A fixed number of normal feature vectors, each with a flag that hides it from the search.

    Args:
        size: the number of vectors, the *entries*.
        width: their number of features, D.
        neighbours: the k of the k-nearest-neighbour search.
    """

    entries: Tensor
    is_hidden: Tensor

    def __init__(self, size: int, width: int, neighbours: int) -> None:
        super().__init__()
        self.neighbours = neighbours
        self.register_buffer("entries", torch.zeros(size, width))
        self.register_buffer("is_hidden", torch.zeros(size))

    def forward(self, features: Tensor, weights: Tensor | None = None) -> Tensor:
        """Return the mean distance [...] of features [...,D] from their nearest entries.

        The distance is Euclidean. If ``weights`` [...,D] are given, they multiply the squared differences.
        """
        weights = features.new_ones(1, features.shape[-1]) if weights is None else weights
        # -|f - e|² = 2 f·e - |e|² - |f|², of which the last term is the same for all entries e.
        squared_norms = weights @ self.entries.square().T + _HIDDEN_DISTANCE * self.is_hidden
        closeness = 2 * (weights * features) @ self.entries.T - squared_norms
        nearest = self.entries[closeness.topk(self.neighbours).indices]
        squared_distances = (weights[..., None, :] * (nearest - features[..., None, :]).square()).sum(-1)
        return squared_distances.sqrt().mean(-1)


class PatchCues(nn.Module):
    """Measures how unusual the appearance of each of a frame's P patches is, and how the patch moves.

    Args:
        encoder: a frozen module with a timm network ``net``. If its ``width`` is 0, it has no network: only the motion
            is then measured, and all appearance distances are 0.

    Attributes:
        level: the index of the encoder's feature map from which the patches are taken.
        width: the number of features of a patch, D; 0 without a network.
        bank: the features of normal patches; None without a network.
        tick_s: the length of a tick in seconds. It is None if the memory bank is not filled yet, or was filled by
            release 0.6.0; time is then counted in frames.
    """

    tick_s: Tensor | None

    def __init__(self, encoder: Any) -> None:
        super().__init__()
        self.encoder = encoder
        self.level = 0
        self.width = 0
        if self.encoder.width:
            if not hasattr(self.encoder.net, "forward_intermediates"):
                raise ConfigError(f"model.encoder={encoder.name} gives no patches. Choose another, such as resnet18.")
            levels = self.encoder.net.feature_info
            self.level = max(2, len(levels) // 4)  # late layers tell objects apart, and overlook textures
            self.width = math.gcd(levels[self.level]["num_chs"], 128)
        self.bank = MemoryBank(8192, self.width, neighbours=1) if self.width else None
        self.register_buffer("tick_s", None)

    def encode(self, video: Tensor) -> Tensor:
        """Encode frames [B,T,C,H,W] for the feature cache: a small grey image, then the features of the patches."""
        grey = resize_frames(video.mean(2), _GREY_SIDE).flatten(2)
        if not self.width:
            return grey
        frames = video.flatten(0, 1)
        if hasattr(self.encoder, "fit_frames"):
            frames = self.encoder.fit_frames(frames)
        (maps,) = self.encoder.net.forward_intermediates(
            frames, indices=[self.level], stop_early=True, intermediates_only=True
        )
        patches = resize_frames(maps, GRID).flatten(2).mT  # [B*T,P,C]
        channel_groups = torch.unflatten(patches, 2, (self.width, -1))  # averaged, to get `width` features
        patches = F.normalize(channel_groups.mean(3), dim=2)
        return torch.cat([grey, torch.unflatten(patches.flatten(1), 0, video.shape[:2])], 2)

    def read(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return the grey images [B,T,H,W] and the features [B,T,P,D], from the cache if the batch holds them."""
        encoded = (batch["features"] if "features" in batch else self.encode(batch["video"])).float()
        grey = encoded[..., : _GREY_SIDE**2]
        patches = encoded[..., _GREY_SIDE**2 :]
        return torch.unflatten(grey, 2, (_GREY_SIDE, _GREY_SIDE)), torch.unflatten(patches, 2, (GRID**2, self.width))

    def forward(
        self, batch: Batch, previous_frame: tuple[Tensor, Tensor] | None = None
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Return the appearance distances [B,T,P], the flow [B,T,2P], and the ticks since the previous frame [B,T,1].

        In a stream, ``previous_frame`` is the result of `remember` for the previous batch.
        """
        grey, patches = self.read(batch)
        previous_grey, previous_time_s = previous_frame or (None, None)
        flow = estimate_flow(grey, previous_grey)
        ticks = torch.ones_like(flow[..., :1])
        if self.tick_s is not None:
            times_s = _read_times(batch)
            gaps_s = (times_s - _shift_to_previous(times_s, previous_time_s)).to(flow)[..., None]
            ticks = torch.where(gaps_s > 0, gaps_s / self.tick_s, ticks)  # an unknown gap counts as one tick
        distances = self.bank(patches) if self.bank else torch.zeros_like(flow[..., : GRID**2])
        return distances, flow, ticks

    def remember(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return what the next batch of a stream needs: the last grey image [B,1,H,W] and its time [B,1]."""
        if "features" in batch:
            cached_grey, _ = self.read(batch)
            last_grey = cached_grey[:, -1:]
        else:
            last_grey = batch["video"][:, -1:].mean(2)
        return resize_frames(last_grey, _GREY_SIDE), _read_times(batch)[:, -1:]


def _shift_to_previous(values: Tensor, before_first: Tensor | None) -> Tensor:
    """Shift values [B,T,...] by one frame. The first frame gets ``before_first``, or else keeps its own value."""
    if before_first is None:
        before_first = values[:, :1]
    return torch.cat([before_first, values], 1)[:, :-1]


def _read_times(batch: Batch) -> Tensor:
    return batch["time_s"] if "time_s" in batch else batch["video"].new_zeros(batch["video"].shape[:2])


def estimate_flow(grey: Tensor, previous_grey: Tensor | None = None) -> Tensor:
    """Return the optical flow of each patch of images [B,T,H,W] (Lucas and Kanade, 1981), as [B,T,2P]: all x, all y.

    Each shift is weighted by the fraction of the patch's change that it explains, so that flicker is not motion.
    OpenCV's flow could neither run on a GPU nor be exported with the model.

    The first frame is compared with ``previous_grey`` [B,1,H,W] or, without that, with itself.
    """
    # Differentiate along x, y and time. Space derivatives are central differences in the mean of the two frames.
    previous = _shift_to_previous(grey, previous_grey)
    mean_and_change = torch.stack([(grey + previous) / 2, grey - previous], 2).flatten(0, 1)  # [B*T,2,H,W]
    mean, change = F.avg_pool2d(mean_and_change, 2, stride=1).unbind(1)  # smoothed
    dx = (mean[:, 1:-1, 2:] - mean[:, 1:-1, :-2]) / 2
    dy = (mean[:, 2:, 1:-1] - mean[:, :-2, 1:-1]) / 2
    dt = change[:, 1:-1, 1:-1]

    # Average the products of the derivatives over each patch.
    products = [
        dx * dx + _FLOW_REGULARISATION,
        dx * dy,
        dy * dy + _FLOW_REGULARISATION,
        dx * dt,
        dy * dt,
        dt * dt + 1e-6,
    ]
    xx, xy, yy, xt, yt, tt = F.avg_pool2d(torch.stack(products, 1), _GREY_SIDE // GRID).unbind(1)

    # Solve [[xx, xy], [xy, yy]] @ flow = -[xt, yt] by Cramer's rule.
    determinant = xx * yy - xy * xy
    flow = torch.stack([xy * yt - yy * xt, xy * xt - xx * yt], 1) / determinant[:, None]  # [B*T,2,GRID,GRID]
    explained_fraction = -(flow[:, 0] * xt + flow[:, 1] * yt) / tt
    return torch.unflatten((explained_fraction[:, None] * flow).flatten(1), 0, grey.shape[:2])
