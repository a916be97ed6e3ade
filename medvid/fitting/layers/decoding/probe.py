"""Score single frames by linear discriminant analysis of a frozen encoder's features.

scikit-learn's version takes no sample weights, without which the longest recording would dominate each class.
"""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

_SHRINKAGE = 1.5
"""Added to the variance of each standardised feature. There are many frames, but they come from few patients."""

_RUNNING_MEAN_FRACTION = 2 / 3
"""The fraction of a recording's running mean that is attributed to the patient and camera, and not to the classes."""

_UNSEEN_CLASS_LOGIT = -2.0
"""The logit of a class that no training frame has."""


def subtract_running_mean(features: Tensor, total: Tensor | float = 0.0, count: Tensor | float = 0.0) -> Tensor:
    """Return features [...,T,D] relative to their mean so far; ``total`` and ``count`` are those of earlier frames."""
    counts = count + torch.ones_like(features[..., :1]).cumsum(-2)
    return features - _RUNNING_MEAN_FRACTION * (total + features.cumsum(-2)) / counts


class FrameProbe(nn.Module):
    """Maps features [...,D] to logits [...,K], as if all classes were equally common. It is 0 until it is fitted."""

    weight: Tensor
    bias: Tensor

    def __init__(self, width: int, classes: int) -> None:
        super().__init__()
        self.register_buffer("weight", torch.zeros(classes, width))
        self.register_buffer("bias", torch.zeros(classes))

    def forward(self, features: Tensor) -> Tensor:
        """Return the logits."""
        return F.linear(features, self.weight, self.bias)

    def scale(self, factor: float) -> None:
        """Multiply all logits by a factor, in place."""
        self.weight *= factor
        self.bias *= factor

    def fit(self, features: Sequence[Tensor], labels: Sequence[Tensor]) -> None:
        """Fit the features [T,D] of some recordings to their labels [T], which are -1 where unknown."""
        classes, width = self.weight.shape
        device = features[0].device if features[0].is_cuda else torch.device("cpu")
        x = torch.cat([values[frame_labels >= 0] for values, frame_labels in zip(features, labels, strict=True)])
        x = x.to(device)
        y, frame_weights = (tensor.to(device) for tensor in weigh_frames(labels))

        # Standardise the features in place, since the frames may take much of a GPU's memory.
        mean = frame_weights @ x
        x -= mean
        std = (frame_weights @ x.square()).sqrt()
        std = std.clamp(min=0.1 * float(std.mean()) + 1e-6)  # what is constant here may vary in new patients
        x /= std

        # Estimate the mean of each class, and the covariance within the classes.
        weights_by_class = F.one_hot(y, classes).T * frame_weights  # [K,N]
        is_seen = weights_by_class.sum(1) > 0
        class_means = F.normalize(weights_by_class, p=1) @ x
        residuals = x.sub_(class_means[y]).mul_(frame_weights[:, None].sqrt())
        covariance = (residuals.T @ residuals).cpu() + _SHRINKAGE * torch.eye(width)

        # Solve for the discriminants on the CPU, which is quicker than loading a GPU's solver.
        directions = torch.linalg.solve(covariance, class_means.T.cpu()).T.to(device)
        squared_distances = (directions * class_means).sum(1)  # Mahalanobis, from the overall mean
        scale = squared_distances[is_seen].mean().clamp(min=1e-6)  # so that fits to different patients are comparable
        weight = directions / std / scale
        bias = -squared_distances / 2 / scale - weight @ mean
        self.weight.copy_(weight)
        self.bias.copy_(torch.where(is_seen, bias, _UNSEEN_CLASS_LOGIT))


def weigh_frames(labels: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Return the known labels of some recordings [N] and their weights [N], which sum to 1, on the CPU.

    All classes have the same total weight. Within a class, a recording's weight grows with the square root of its
    number of frames, since these are highly correlated.
    """
    known_labels = [frame_labels[frame_labels >= 0].cpu() for frame_labels in labels]
    classes = torch.cat(known_labels)
    weights = torch.cat([frame_labels.bincount()[frame_labels].rsqrt() for frame_labels in known_labels])
    weights /= classes.bincount(weights)[classes]
    return classes, weights / weights.sum()
