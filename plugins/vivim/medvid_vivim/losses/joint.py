"""The structure loss together with the terms that train the edge branch, as released and as in the paper.

Vivim's edge branch predicts the outlines of the masks. It is trained with a cross-entropy, and with an "affine" term
from InverseForm (Borse et al., CVPR 2021): a pretrained `Regressor` estimates the affine transform between predicted
and annotated outlines, and the term is that transform's distance from the identity.

    term         weight    `ReleasedEdgeLoss`                `PaperEdgeLoss`
    bce, iou     1         the structure loss of the masks   the same
    edge         0.3       edges by distance, one logit      edges by Sobel filters, two logits
    affine       0.3       a constant                        the distance to the annotated outlines
    attention/…  0.1       see the class                     none

A pixel is *known* if the annotation decides whether it lies on an edge, which it does not near unlabelled pixels.

A loss returns the sum of each term, and ``counts`` returns the denominators by which the trainer divides the sums.
Shapes: B clips of T frames, of which M frames are supervised, with H x W pixels.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.data.cases import UNLABELLED, Batch, Case
from medvid_core.errors import ConfigError
from medvid_standard.losses.frames import FrameSelection
from medvid_vivim.losses.edges import find_edges_by_distance, find_edges_by_sobel
from medvid_vivim.losses.regressor import Regressor
from medvid_vivim.losses.structure import StructureLoss
from medvid_vivim.network.edge import EDGE_OUTPUT

EDGE_WEIGHT = 0.3
AFFINE_WEIGHT = 0.3
ATTENTION_WEIGHT = 0.1
ATTENTION_LOGIT_THRESHOLD = 0.8
"""Logit of the edge branch above which a pixel keeps its label in the attention term."""
FIRST_FRAME_WEIGHT = 0.01
"""Weight of the distance to the first frame's outline, relative to the distance to the frame's own outline."""


class EdgeMaps(NamedTuple):
    """The predicted and the annotated edges of the supervised frames.

    Attributes:
        frames: which M of the batch's frames these are.
        logits: the output of the edge head, [M,C,H,W].
        edges: the annotated edges, bool [M,H,W].
        is_known: the pixels at which ``edges`` is known, bool [M,H,W].
    """

    frames: FrameSelection
    logits: Tensor
    edges: Tensor
    is_known: Tensor


class EdgeLoss:
    """Base class of both edge losses: the structure loss plus a class-balanced cross-entropy of the edge map.

    Each pixel on an edge has the weight n_off / n, every other pixel n_on / n, with n_on, n_off and n the numbers of
    pixels on edges, off edges and in total. The released code counts pixels over a whole batch, we count them per clip:
    this is the same for batches of one clip, and independent of accumulation and processes.

    Args:
        structure: the loss of the masks; it determines which frames are supervised.
        regressor: measures the distance between outlines; None: no affine term.
    """

    form = ""
    """The value of ``loss.edge`` that selects the subclass."""
    channels = 0
    """The number of channels that the network's edge head must have."""

    def __init__(self, structure: StructureLoss, regressor: Regressor | None) -> None:
        self.structure = structure
        self.regressor = regressor
        self.num_classes = max(2, structure.num_classes)  # masks of one class also have a background

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Check the network's edge head, and return a warning if the affine term is switched off.

        Raises:
            ConfigError: the edge head is missing or has the wrong channels, or the structure loss's check fails.
        """
        self.structure.check_training(model, cases)
        channels = getattr(model, "edge_channels", 0)
        if channels != self.channels:
            raise ConfigError(
                f"loss.edge={self.form} trains an edge head of {self.channels} channel(s), and the network has "
                f"{channels or 'none'}. Set model.edge=true and model.edge_head={self.form}."
            )
        if self.regressor is None:
            return [
                f"With loss.edge={self.form} and no loss.regressor, the affine term is switched off, and the others "
                "stay. It needs the pretrained regressor of InverseForm (distance_measures_regressor.pth)."
            ]
        return []

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return each term's denominator: the structure loss's, the pixels with known edges, and their frames."""
        mask = self.structure.select_supervised(batch).take_masks(batch["mask"])
        _, is_known = self.find_edges(mask)
        known_pixel_counts = is_known.flatten(1).sum(1)
        term_counts = {**self.structure.counts(batch), "edge": known_pixel_counts.sum()}
        if self.regressor is not None:
            term_counts["affine"] = (known_pixel_counts > 0).sum()
        return term_counts

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sum of each loss term. ``outputs`` must also contain the logits ``edge`` [B,T,C,H,W]."""
        frames = self.structure.select_supervised(batch)
        mask = frames.take_masks(batch["mask"])
        logits = frames.take(outputs[EDGE_OUTPUT]).float()
        edges, is_known = self.find_edges(mask)
        terms = self.structure(outputs, batch)
        edge_logit = self.compute_edge_logit(logits)
        num_clips = len(batch["mask"])
        cross_entropy = compute_balanced_cross_entropy(edge_logit, edges, is_known, frames.clips, num_clips)
        terms["edge"] = EDGE_WEIGHT * cross_entropy
        if self.regressor is not None:
            frame_losses = self.compute_affine_term(self.regressor, EdgeMaps(frames, logits, edges, is_known), batch)
            has_known_pixels = is_known.flatten(1).any(1)
            terms["affine"] = AFFINE_WEIGHT * (frame_losses * has_known_pixels).sum()
        return terms

    def find_edges(self, mask: Tensor) -> tuple[Tensor, Tensor]:
        """Return the edge map of masks [M,H,W], and the pixels at which it is known; both are bool [M,H,W]."""
        raise NotImplementedError

    def compute_edge_logit(self, logits: Tensor) -> Tensor:
        """Return the logit of being on an edge, [M,H,W]."""
        raise NotImplementedError

    def compute_affine_term(self, regressor: Regressor, maps: EdgeMaps, batch: Batch) -> Tensor:
        """Return the affine term of each supervised frame, [M]."""
        raise NotImplementedError


class ReleasedEdgeLoss(EdgeLoss):
    """Structure + 0.3 edges + 0.1 attention + 0.3 affine, as the released code computes them, for one class.

    Two terms reproduce oddities of the released code:

    - The attention term is the structure loss against an altered mask. That mask keeps its labels where the edge
      branch's logit is above 0.8, and is **foreground everywhere else**. No gradient reaches the edge branch.
    - The affine term is a constant **without gradient**. It takes the log-softmax of the edge logits, and over a single
      channel that is 0 everywhere.
    """

    form = "released"
    channels = 1

    def __init__(self, structure: StructureLoss, regressor: Regressor | None) -> None:
        super().__init__(structure, regressor)
        if structure.num_classes > 1:
            raise ConfigError(
                f"loss.edge=released is for one class, as the released code; the data have {structure.num_classes}. "
                "Set loss.edge=paper and model.edge_head=paper."
            )

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """As in `EdgeLoss`; also warn that the affine term has no gradient.

        Raises:
            ConfigError: the network has no edge head, or another one.
        """
        warnings = super().check_training(model, cases)
        if self.regressor is None:  # there is no affine term, as these warnings say
            return warnings
        return [
            "With loss.edge=released, the affine term is constant and has no gradient. Set loss.edge=paper to give it "
            "one."
        ]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """As in `EdgeLoss`, plus the counts of the attention term."""
        edge_counts = super().counts(batch)
        return edge_counts | {f"attention/{name}": count for name, count in self.structure.counts(batch).items()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """As in `EdgeLoss`, plus the attention term."""
        attention_terms = self._compute_attention_terms(outputs, batch)
        return super().__call__(outputs, batch) | attention_terms

    def _compute_attention_terms(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return ``attention/bce`` and ``attention/iou``: the structure loss against the altered mask."""
        frames = self.structure.select_supervised(batch)
        mask = frames.take_masks(batch["mask"])
        logits = frames.take(outputs[self.structure.output_name]).float()
        edge_logits = frames.take(outputs[EDGE_OUTPUT]).float()
        is_predicted_edge = edge_logits.detach() > ATTENTION_LOGIT_THRESHOLD
        target = torch.where(is_predicted_edge, self.structure.make_targets(mask), 1.0)
        is_labelled = (mask != UNLABELLED)[:, None].float()
        attention = self.structure.compute_terms(logits, target, is_labelled)
        return {f"attention/{name}": ATTENTION_WEIGHT * total for name, total in attention.items()}

    def find_edges(self, mask: Tensor) -> tuple[Tensor, Tensor]:
        """Find edges by their distance to another class."""
        return find_edges_by_distance(mask, self.num_classes)

    def compute_edge_logit(self, logits: Tensor) -> Tensor:
        """Return the logit of the only channel."""
        return logits[:, 0]

    def compute_affine_term(self, regressor: Regressor, maps: EdgeMaps, batch: Batch) -> Tensor:
        """Return the distance between the annotated edges and a prediction that is 0 everywhere."""
        zeros = maps.logits.log_softmax(1)  # over a single channel
        return regressor.compute_distance(zeros, (maps.edges & maps.is_known)[:, None])


class PaperEdgeLoss(EdgeLoss):
    """Structure + 0.3 edges + 0.3 affine, as in the paper, for any number of classes.

    Edges are found by Sobel filters, and predicted as one of two classes. With d(f, g) the
    `Regressor.compute_distance` between the predicted outlines of frame f and the annotated ones of frame g, the affine
    term of frame t is

        1.00 d(t, t) - 0.01 d(t, 1),

    our reading of the paper's mean(1.00 |θ_t - I| - 0.01 |θ_1 - I|): the outline of a frame should match its own
    annotation, not that of the clip's first annotated frame. For that first frame only the first term applies.
    """

    form = "paper"
    channels = 2

    def find_edges(self, mask: Tensor) -> tuple[Tensor, Tensor]:
        """Find edges by Sobel filters."""
        return find_edges_by_sobel(mask, self.num_classes)

    def compute_edge_logit(self, logits: Tensor) -> Tensor:
        """Return the logit of the class "edge" against the class "no edge"."""
        return logits[:, 1] - logits[:, 0]

    def compute_affine_term(self, regressor: Regressor, maps: EdgeMaps, batch: Batch) -> Tensor:
        """Return the distance to the frame's own outlines, minus a small fraction of that to the first frame's."""
        predicted = maps.logits.log_softmax(1)
        own_frame_distance = _compute_edge_distance(regressor, predicted, maps.edges, maps.is_known)

        first_masks, is_first_frame = _find_first_annotated(batch, maps.frames)
        first_edges, is_known_in_first = self.find_edges(first_masks)
        is_known_in_both = is_known_in_first & maps.is_known
        first_frame_distance = _compute_edge_distance(regressor, predicted, first_edges, is_known_in_both)
        return own_frame_distance - FIRST_FRAME_WEIGHT * first_frame_distance * ~is_first_frame


def _find_first_annotated(batch: Batch, frames: FrameSelection) -> tuple[Tensor, Tensor]:
    """Return, for each frame, the first annotated mask of its clip [M,H,W], and whether that mask is its own [M]."""
    is_annotated = batch["frame_real"] & batch["mask_labelled"]  # [B,T]; padding frames are not real
    first_position_by_clip = is_annotated.int().argmax(1)  # [B]
    first_positions = first_position_by_clip[frames.clips]  # [M]; ``clips`` is the clip index of each frame
    own_positions = frames.indices % frames.clip_length  # [M]; ``indices`` count through all B*T frames
    return batch["mask"][frames.clips, first_positions], own_positions == first_positions


def _compute_edge_distance(regressor: Regressor, predicted: Tensor, edges: Tensor, is_known: Tensor) -> Tensor:
    """Return the distance [M] of log-probabilities [M,2,H,W] to edges [M,H,W]. Unknown pixels are 0 in both."""
    target = torch.stack([~edges, edges], 1)
    return regressor.compute_distance(predicted * is_known[:, None], target & is_known[:, None])


def compute_balanced_cross_entropy(
    logits: Tensor, edges: Tensor, is_known: Tensor, clip_indices: Tensor, num_clips: int
) -> Tensor:
    """Return the cross-entropy of the edges, summed over pixels and class-balanced within each clip.

    All maps are [M,H,W]. ``clip_indices`` [M] gives the clip to which each frame belongs.
    """
    edge_counts = (edges & is_known).flatten(1).sum(1)
    non_edge_counts = (~edges & is_known).flatten(1).sum(1)
    zeros = logits.new_zeros(num_clips)
    clip_edge_counts = zeros.index_add(0, clip_indices, edge_counts.float())
    clip_pixel_counts = zeros.index_add(0, clip_indices, (edge_counts + non_edge_counts).float())
    clip_edge_fractions = clip_edge_counts / clip_pixel_counts.clamp(min=1)  # [B]

    edge_fraction = clip_edge_fractions[clip_indices][:, None, None]  # [M,1,1]: that of each frame's clip
    weight = torch.where(edges, 1 - edge_fraction, edge_fraction) * is_known
    return (F.binary_cross_entropy_with_logits(logits, edges.float(), reduction="none") * weight).sum()
