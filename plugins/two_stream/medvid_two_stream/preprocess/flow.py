"""Optical flow between neighbouring frames of the prepared video."""

import itertools
import math
from collections.abc import Iterator, Sequence

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.arrays import Array
from medvid_standard.prepare import Made, Work
from medvid_two_stream.preprocess.config import GaitConfig
from medvid_two_stream.preprocess.weights import TorchvisionModel

NUM_RAFT_UPDATES = 12
"""Number of RAFT's refinement steps (Teed & Deng, ECCV 2020)."""

_MIN_RAFT_SIDE = 128
_RAFT_SIDE_MULTIPLE = 8
_CHUNK_PAIRS = 8  # pairs of frames computed together


def make_flow(config: GaitConfig, flow_model: TorchvisionModel, work: Work) -> Made:
    """Write the stream ``flow``, float [2,size,size] per frame: dx and dy to the next frame, in pixels; 0 for the last.

    Raises:
        DataError: a vector is too long to be stored.
    """
    if flow_model.needs_weights:
        fields = _estimate_with_raft(flow_model.load_network(work.device), work)
    else:
        fields = _estimate_with_opencv(config.flow, work)
    last_field = np.zeros((2, *work.read([0]).shape[1:3]), np.float32)
    vectors: Iterator[Array] = itertools.chain(fields, [last_field])
    if config.rate:
        vectors = _rescale_to_rate(vectors, work.details["person"]["gaps"])
    work.write("flow", "vector", vectors)
    return Made()


def _rescale_to_rate(vectors: Iterator[Array], gaps: Sequence[float]) -> Iterator[Array]:
    """Scale each flow field to one time step of ``preprocess.rate``.

    ``gaps`` holds the time from each frame to the next, in such steps. A gap of 0 means that a frame is repeated, and
    all its copies then get the field of the last one.
    """
    repeats = 0
    for field, gap in zip(vectors, [*gaps, 1], strict=True):
        repeats += 1
        if gap:
            yield from [field / np.float32(gap)] * repeats
            repeats = 0


def compute_raft_flow(network: nn.Module, video: Tensor) -> Tensor:
    """Return the flow from each frame to the next, float [T-1,2,H,W] in pixels, dx and dy.

    RAFT needs height and width to be multiples of 8, at least 128; other frames are resized and the vectors scaled
    back.

    Args:
        network: torchvision's ``raft_large`` or ``raft_small``.
        video: float [T,3,H,W] from 0 to 1.
    """
    size = (video.shape[-2], video.shape[-1])
    raft_size = tuple(max(_MIN_RAFT_SIDE, math.ceil(side / _RAFT_SIDE_MULTIPLE) * _RAFT_SIDE_MULTIPLE) for side in size)
    images = 2 * video - 1
    if raft_size != size:
        images = F.interpolate(images, size=raft_size, mode="bilinear", align_corners=False)
    with torch.inference_mode():
        flow: Tensor = network(images[:-1], images[1:], num_flow_updates=NUM_RAFT_UPDATES)[-1]
    if raft_size != size:
        scale = flow.new_tensor([size[1] / raft_size[1], size[0] / raft_size[0]]).view(2, 1, 1)
        flow = F.interpolate(flow, size=size, mode="bilinear", align_corners=False, antialias=True) * scale
    return flow


def _estimate_with_raft(network: nn.Module, work: Work) -> Iterator[Array]:
    for start in range(0, work.case.frames - 1, _CHUNK_PAIRS):
        images = work.read(range(start, min(start + _CHUNK_PAIRS + 1, work.case.frames)))
        video = torch.from_numpy(images).to(work.device).permute(0, 3, 1, 2).float() / 255
        yield from compute_raft_flow(network, video).float().cpu().numpy()


def _estimate_with_opencv(method: str, work: Work) -> Iterator[Array]:
    """Yield the flow by dense inverse search (Kroeger et al., ECCV 2016), or by Farnebäck's method (SCIA 2003)."""
    search = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    greys = (cv2.cvtColor(work.read([frame])[0], cv2.COLOR_RGB2GRAY) for frame in range(work.case.frames))
    for previous_frame, next_frame in itertools.pairwise(greys):
        if method == "dis":
            flow = search.calc(previous_frame, next_frame, None)  # type: ignore[call-overload]
        else:  # four levels, windows of 15 pixels, three passes
            flow = cv2.calcOpticalFlowFarneback(previous_frame, next_frame, None, 0.5, 4, 15, 3, 5, 1.2, 0)
        yield np.ascontiguousarray(flow.transpose(2, 0, 1))
