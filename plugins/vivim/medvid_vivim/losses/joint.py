"""The structure loss together with the terms that train the edge branch, as released and as in the paper."""

from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.data.cases import UNLABELLED, Batch, Case
from medvid_core.errors import ConfigError
from medvid_standard.losses.frames import FrameSelection
from medvid_vivim.losses.edges import edges_by_distance, edges_by_sobel
from medvid_vivim.losses.regressor import Regressor
from medvid_vivim.losses.structure import StructureLoss
from medvid_vivim.network.edge import EDGE_OUTPUT

EDGE_WEIGHT, AFFINE_WEIGHT, ATTENTION_WEIGHT = 0.3, 0.3, 0.1
ATTENTION_THRESHOLD = 0.8
"""Logit of the edge branch above which a pixel keeps its label in the attention term."""
FIRST_WEIGHT = 0.01
"""Weight of differing from the first frame's outline, relative to matching the frame's own."""


class EdgeLoss:
    """Common base of both forms: the structure loss, and the class-balanced cross-entropy of the edges.

    Each pixel on an edge has the weight n_off / n, every other pixel n_on / n, with n_on, n_off and n the numbers of
    pixels on edges, off edges and in total. The released code counts pixels over a whole batch, we count them per clip:
    this is the same for batches of one clip, and independent of accumulation and processes.

    Args:
        structure: the loss of the masks; it determines which frames are supervised.
        regressor: measures the distance between outlines; None: no affine term.
    """

    form = ""
    channels = 0

    def __init__(self, structure: StructureLoss, regressor: Regressor | None) -> None:
        self.structure, self.regressor = structure, regressor
        self.classes = max(2, structure.classes)

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Refuse a network without the right edge head; return a note if the affine term is off or has no effect.

        Raises:
            ConfigError: the network has no edge head, or another one; or frames are scored that are not trained.
        """
        self.structure.check_training(model, cases)
        channels = getattr(model, "edge_channels", 0)
        if channels != self.channels:
            raise ConfigError(
                f"loss.edge={self.form} teaches an edge head of {self.channels} channel(s), and the network has "
                f"{channels or 'none'}. Set model.edge=true and model.edge_head={self.form}."
            )
        if self.regressor is None:
            return [
                f"loss.edge={self.form} without loss.regressor: its affine term is switched off, the others stay. It "
                "needs the pretrained regressor of InverseForm (distance_measures_regressor.pth)."
            ]
        return []

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts of the structure loss, pixels with known edges, and frames."""
        mask = self.structure.select_supervised(batch).take_masks(batch["mask"])
        known = self.edges(mask)[1].flatten(1).sum(1)
        found = {**self.structure.counts(batch), "edge": known.sum()}
        return found if self.regressor is None else {**found, "affine": (known > 0).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sums of all parts; this also needs the logits ``edge`` [B,T,C,H,W]."""
        frames = self.structure.select_supervised(batch)
        mask, logits = frames.take_masks(batch["mask"]), frames.take(outputs[EDGE_OUTPUT]).float()
        edges, known = self.edges(mask)
        found = self.structure(outputs, batch)
        entropy = balanced_entropy(self.edge_logit(logits), edges, known, frames.clips, len(batch["mask"]))
        found["edge"] = EDGE_WEIGHT * entropy
        if self.regressor is not None:
            each = self.affine(self.regressor, logits, edges, known, batch, frames)
            found["affine"] = AFFINE_WEIGHT * (each * known.flatten(1).any(1)).sum()
        return found

    def edges(self, mask: Tensor) -> tuple[Tensor, Tensor]:
        """Return edges and where they are known, bool [M,H,W], of masks [M,H,W]."""
        raise NotImplementedError

    def edge_logit(self, logits: Tensor) -> Tensor:
        """Return the logit of being on an edge, [M,H,W]."""
        raise NotImplementedError

    def affine(
        self, regressor: Regressor, logits: Tensor, edges: Tensor, known: Tensor, batch: Batch, frames: FrameSelection
    ) -> Tensor:
        """Return the affine term of each supervised frame, [M]."""
        raise NotImplementedError


class ReleasedEdgeLoss(EdgeLoss):
    """Structure + 0.3 edges + 0.1 attention + 0.3 affine, as the released code computes them, for one class.

    Attention: the structure loss against a mask that keeps its labels where the edge branch's logit is above 0.8 and is
    **foreground everywhere else**; it has no gradient into the edge branch. Affine: `Regressor.distance` of the
    log-softmax of the edge logits, which over a single channel is 0 everywhere: a constant **without gradient**.
    """

    form = "released"
    channels = 1

    def __init__(self, structure: StructureLoss, regressor: Regressor | None) -> None:
        super().__init__(structure, regressor)
        if structure.classes > 1:
            raise ConfigError(
                f"loss.edge=released is for one class, as the released code; the data have {structure.classes}. "
                "Set loss.edge=paper and model.edge_head=paper."
            )

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """As in `EdgeLoss`; also note that the affine term has no gradient.

        Raises:
            ConfigError: the network has no edge head, or another one.
        """
        notes = super().check_training(model, cases)
        idle = "loss.edge=released: the affine term is constant, without gradient. loss.edge=paper gives it one."
        return notes or [idle]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """As in `EdgeLoss`, plus the counts of the attention term."""
        found = super().counts(batch)
        return found | {f"attention/{name}": count for name, count in self.structure.counts(batch).items()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """As in `EdgeLoss`, plus the attention term."""
        frames = self.structure.select_supervised(batch)
        mask = frames.take_masks(batch["mask"])
        logits, edge = (frames.take(outputs[name]).float() for name in (self.structure.output_name, EDGE_OUTPUT))
        target = torch.where(edge.detach() > ATTENTION_THRESHOLD, self.structure.targets(mask), 1.0)
        attention = self.structure.parts(logits, target, (mask != UNLABELLED)[:, None].float())
        weighted = {f"attention/{name}": ATTENTION_WEIGHT * total for name, total in attention.items()}
        return super().__call__(outputs, batch) | weighted

    def edges(self, mask: Tensor) -> tuple[Tensor, Tensor]:
        """By distance."""
        return edges_by_distance(mask, self.classes)

    def edge_logit(self, logits: Tensor) -> Tensor:
        """The logit of the only channel."""
        return logits[:, 0]

    def affine(
        self, regressor: Regressor, logits: Tensor, edges: Tensor, known: Tensor, batch: Batch, frames: FrameSelection
    ) -> Tensor:
        """Return the distance of a map that is 0 everywhere."""
        return regressor.distance(logits.log_softmax(1), (edges & known)[:, None])


class PaperEdgeLoss(EdgeLoss):
    """Structure + 0.3 edges + 0.3 affine, as in the paper, for any number of classes.

    Edges are drawn by Sobel filters, and predicted as one of two classes. With d(f, g) the `Regressor.distance` between
    the predicted outlines of frame f and the annotated ones of frame g, the affine term of frame t is

        1.00 d(t, t) - 0.01 d(t, 1),

    our reading of the paper's mean(1.00 |θ_t - I| - 0.01 |θ_1 - I|): the outline of a frame should match its own
    annotation, not that of the clip's first annotated frame. For that first frame only the first part applies.
    """

    form = "paper"
    channels = 2

    def edges(self, mask: Tensor) -> tuple[Tensor, Tensor]:
        """Find edges by Sobel filters."""
        return edges_by_sobel(mask, self.classes)

    def edge_logit(self, logits: Tensor) -> Tensor:
        """The logit of the second class against the first."""
        return logits[:, 1] - logits[:, 0]

    def affine(
        self, regressor: Regressor, logits: Tensor, edges: Tensor, known: Tensor, batch: Batch, frames: FrameSelection
    ) -> Tensor:
        """Return the distance to the frame's own outlines, minus a small share of that to the first frame's."""
        predicted = logits.log_softmax(1)
        own = _distance(regressor, predicted, edges, known)
        first = (batch["frame_real"] & batch["mask_labelled"]).int().argmax(1)[frames.clips]
        is_later = frames.indices % frames.clip_length != first
        at_first, known_there = self.edges(batch["mask"][frames.clips, first])
        apart = _distance(regressor, predicted, at_first, known_there & known)
        return own - FIRST_WEIGHT * apart * is_later


def _distance(regressor: Regressor, predicted: Tensor, edges: Tensor, known: Tensor) -> Tensor:
    """Distance of log-probabilities [M,2,H,W] to edges [M,H,W], both 0 where edges are unknown, [M]."""
    true = torch.stack([~edges, edges], 1)
    return regressor.distance(predicted * known[:, None], true & known[:, None])


def balanced_entropy(logits: Tensor, edges: Tensor, known: Tensor, clips: Tensor, count: int) -> Tensor:
    """Sum over pixels of the cross-entropy of edges, balanced within each of ``count`` clips; all maps [M,H,W]."""
    on, off = ((each & known).flatten(1).sum(1) for each in (edges, ~edges))
    zeros = logits.new_zeros(count)
    share = (zeros.index_add(0, clips, on.float()) / zeros.index_add(0, clips, (on + off).float()).clamp(min=1))[clips]
    weight = torch.where(edges, 1 - share[:, None, None], share[:, None, None]) * known
    return (F.binary_cross_entropy_with_logits(logits, edges.float(), reduction="none") * weight).sum()
