"""The settings of the standard losses."""

from dataclasses import dataclass

from medvid_core.config.settings import check_setting
from medvid_core.errors import ConfigError


@dataclass
class CrossEntropyConfig:
    """Cross-entropy.

    Attributes:
        class_weights: one weight per class, empty for equal weights. With a single class, or with several labels, each
            is the weight of the positives against the negatives.
    """

    class_weights: tuple[float, ...] = ()


@dataclass
class DiceConfig:
    """Soft Dice loss.

    Attributes:
        smooth: added to numerator and denominator, to avoid 0 / 0. Keep it small. With 1, clips that lack a class push
            its probability to zero everywhere, so the network unlearns a rare class. With a small value, Dice ignores
            such clips; use ``dice-ce`` to penalise false positives in them.
    """

    smooth: float = 1e-5


@dataclass
class DiceCEConfig:
    """Sum of soft Dice and cross-entropy.

    Attributes:
        dice_weight: factor of the Dice term.
        cross_entropy_weight: factor of the cross-entropy term.
        smooth: as in the Dice loss.
    """

    dice_weight: float = 1.0
    cross_entropy_weight: float = 1.0
    smooth: float = 1e-5


@dataclass
class FocalConfig:
    """Focal loss.

    Attributes:
        gamma: exponent, 0 or at least 1. A higher value gives less weight to predictions that are nearly correct.
        alpha: one weight per class. For masks, the background comes first (two for a single class), and empty means
            0.05 for the background, the rest shared evenly. For other outputs, as ``class_weights`` of cross-entropy.
        balance: how classes are weighted. ``alpha``: by the setting ``alpha``. ``frequency``, only for masks: in each
            clip, by one over the number of pixels of each class, scaled to add up to 1.
    """

    gamma: float = 2.0
    alpha: tuple[float, ...] = ()
    balance: str = "alpha"

    def __post_init__(self) -> None:
        check_setting(self.balance in ("alpha", "frequency"), "loss.balance", self.balance, "alpha or frequency")
        if self.balance == "frequency" and self.alpha:
            raise ConfigError("loss.alpha has no effect with loss.balance=frequency. Leave one of them out.")
        if 0 < self.gamma < 1 or self.gamma < 0:
            raise ConfigError(f"loss.gamma={self.gamma} must be 0, or 1 or more: between them gradients are infinite.")
        if any(weight < 0 for weight in self.alpha):
            raise ConfigError(f"loss.alpha={self.alpha} must not hold a number below 0.")


@dataclass
class TverskyConfig:
    """Tversky loss: soft Dice with different weights for false negatives and false positives.

    Attributes:
        false_positive: weight of false positives.
        false_negative: weight of false negatives.
        smooth: added to numerator and denominator.
    """

    false_positive: float = 0.3
    false_negative: float = 0.7
    smooth: float = 1e-6

    def __post_init__(self) -> None:
        if min(self.false_positive, self.false_negative) < 0:
            raise ConfigError(
                f"loss.false_positive={self.false_positive} and loss.false_negative={self.false_negative} must not be "
                "below 0."
            )
        if self.smooth <= 0:
            raise ConfigError(f"loss.smooth={self.smooth} must be above 0: a frame may lack a class.")


@dataclass
class FocalTverskyConfig(FocalConfig, TverskyConfig):
    """Sum of the class-balanced focal loss and the Tversky loss; the defaults favour recall.

    Attributes:
        gamma: as in the focal loss.
        alpha: as in the focal loss.
        balance: as in the focal loss.
        false_positive: as in the Tversky loss.
        false_negative: as in the Tversky loss.
        smooth: as in the Tversky loss.
        focal_weight: factor of the focal term.
        tversky_weight: factor of the Tversky term.
    """

    focal_weight: float = 0.4
    tversky_weight: float = 0.6

    def __post_init__(self) -> None:
        FocalConfig.__post_init__(self)
        TverskyConfig.__post_init__(self)


@dataclass
class RecallConfig:
    """The recall loss has no settings."""


@dataclass
class BoundaryCEConfig:
    """Cross-entropy with more weight on the outlines of the classes.

    Attributes:
        boundary_weight: factor of the boundary term.
    """

    boundary_weight: float = 0.5


@dataclass
class ByTaskConfig:
    """Settings of the loss that uses the usual loss for the task of each output.

    Attributes:
        label_smoothing: fraction of the probability spread over all classes (classification).
        class_weights: one factor per class, for classification of clips and frames; for multilabel and anomaly, the
            factor of positives. Empty: all 1.
        regression: ``mse`` or ``huber``.
        huber_delta: where the Huber loss becomes linear, in standard deviations of the training cases.
        smoothing: factor of the truncated smoothing (frame_classification).
        mil_smoothness: factor of the squared change of the score from frame to frame (videos labelled as a whole).
        mil_sparsity: factor of the sum of the scores of abnormal videos.
    """

    label_smoothing: float = 0.0
    class_weights: tuple[float, ...] = ()
    regression: str = "mse"
    huber_delta: float = 1.0
    smoothing: float = 0.15
    mil_smoothness: float = 8e-4
    mil_sparsity: float = 8e-4

    def __post_init__(self) -> None:
        check_setting(self.regression in ("mse", "huber"), "loss.regression", self.regression, "mse or huber")
        if not 0 <= self.label_smoothing < 1:
            raise ConfigError(f"loss.label_smoothing={self.label_smoothing} must be at least 0 and below 1.")


@dataclass
class NormalOnlyConfig:
    """The loss that makes the anomaly score of normal videos small has no settings."""
