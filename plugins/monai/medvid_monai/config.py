"""The settings of the networks and losses. They have the names and, where it has any, the defaults of MONAI."""

from dataclasses import dataclass

from medvid_core.config.settings import check_setting, require_choice


@dataclass
class DynUNetConfig:
    """MONAI's DynUNet, the network of nnU-Net, with 3 x 3 convolutions.

    Attributes:
        filters: feature maps at each level. The first has the size of the frame, and each further one halves it.
        res_block: use residual blocks.
    """

    filters: tuple[int, ...] = (32, 64, 128, 256, 512, 512)
    res_block: bool = False

    def __post_init__(self) -> None:
        is_valid = len(self.filters) >= 3 and min(self.filters) > 0
        check_setting(is_valid, "model.filters", self.filters, "three or more positive numbers")


@dataclass
class SegResNetConfig:
    """MONAI's SegResNet, whose decoder has one residual block at each level.

    Attributes:
        init_filters: feature maps at the first level, which has the size of the frame. Each further level doubles them.
        blocks_down: residual blocks at each level of the encoder.
    """

    init_filters: int = 8
    blocks_down: tuple[int, ...] = (1, 2, 2, 4)

    def __post_init__(self) -> None:
        divides_into_norm_groups = self.init_filters > 0 and self.init_filters % 8 == 0
        check_setting(divides_into_norm_groups, "model.init_filters", self.init_filters, "a positive multiple of 8")
        is_valid = len(self.blocks_down) >= 2 and min(self.blocks_down) > 0
        check_setting(is_valid, "model.blocks_down", self.blocks_down, "two or more positive numbers")


@dataclass
class SwinUNETRConfig:
    """MONAI's SwinUNETR: a Swin Transformer with a convolutional decoder.

    Attributes:
        feature_size: feature maps at the first level. Each further level doubles them.
        depths: Transformer blocks at each of the four levels.
        use_v2: begin each level with a residual block, as SwinUNETR-V2 does.
    """

    feature_size: int = 24
    depths: tuple[int, ...] = (2, 2, 2, 2)
    use_v2: bool = False

    def __post_init__(self) -> None:
        divides_into_heads = self.feature_size > 0 and self.feature_size % 12 == 0
        check_setting(divides_into_heads, "model.feature_size", self.feature_size, "a positive multiple of 12")
        is_valid = len(self.depths) == 4 and min(self.depths) > 0
        check_setting(is_valid, "model.depths", self.depths, "four positive numbers")


@dataclass
class LossConfig:
    """A loss of MONAI.

    Attributes:
        include_background: whether the background counts as a class, if there are several classes.
    """

    include_background: bool = True


@dataclass
class FocalConfig(LossConfig):
    """A loss of MONAI with a focal term.

    Attributes:
        include_background: whether the background counts as a class, if there are several classes.
        gamma: the focusing exponent; larger values give less weight to easy pixels.
    """

    gamma: float = 2.0

    def __post_init__(self) -> None:
        check_setting(self.gamma >= 0, "loss.gamma", self.gamma, "0 or more")


@dataclass
class GeneralizedDiceConfig(LossConfig):
    """MONAI's GeneralizedDiceLoss.

    Attributes:
        include_background: whether the background counts as a class, if there are several classes.
        w_type: a class is weighted by the inverse of its area (``simple``), by the ``square`` of that, or not at all
            (``uniform``).
    """

    w_type: str = "square"

    def __post_init__(self) -> None:
        require_choice("loss.w_type", self.w_type, ("square", "simple", "uniform"))


@dataclass
class TverskyConfig(LossConfig):
    """MONAI's TverskyLoss.

    Attributes:
        include_background: whether the background counts as a class, if there are several classes.
        alpha: the weight of false positives.
        beta: the weight of false negatives.
    """

    alpha: float = 0.5
    beta: float = 0.5

    def __post_init__(self) -> None:
        check_setting(self.alpha >= 0, "loss.alpha", self.alpha, "0 or more")
        check_setting(self.beta >= 0, "loss.beta", self.beta, "0 or more")
