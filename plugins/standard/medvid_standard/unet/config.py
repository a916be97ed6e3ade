"""The settings of the U-Net."""

from dataclasses import dataclass

from medvid_core.config.settings import check_setting

TIME_MODES = ("none", "channels", "convolutions")


@dataclass
class UNetConfig:
    """A U-Net with residual units, applied to every frame separately unless ``time`` says otherwise.

    Attributes:
        in_channels: image channels.
        channels: feature maps at each level. The first has half the height and width of the image; each further level
            except the last halves them again.
        residual_units: convolutions in each residual unit.
        dropout: dropout probability.
        time: how the network sees other frames. ``none``: not at all. ``channels``: the ``neighbours`` before and after
            each frame are extra image channels. ``convolutions``: it is a 3D U-Net, whose convolutions span three
            frames.
        neighbours: number of frames on either side for ``time=channels``; at the ends of a clip, the first or last
            frame is repeated.
        encoder: any network of timm, such as ``resnet18`` or a ViT, to use as the encoder; empty: residual
            units. With a timm network, the first value of ``channels`` is the decoder's width at a quarter of the
            image's size, and its other values, ``residual_units`` and ``dropout`` have no effect.
        coarsest: the last level of ``encoder`` reduces the frame by this factor: 32; 16, which saves a third of the
            time and suits small frames; or 8, which suits patches.
        standardise: scale each frame to mean 0 and variance 1 before ``encoder``, so that its exposure does not matter.
        full_resolution: add a level at the frames' own resolution to the network on ``encoder``, for thin structures.
            Without it, masks are computed at half that resolution.
        local_contrast: before ``encoder``, subtract from each pixel the mean of the 15 x 15 pixels around it. Like
            ``standardise``, this evens out the exposure, but it suits thin structures and also works with a small
            ``clip.patch``.
    """

    in_channels: int = 3
    channels: tuple[int, ...] = (32, 64, 128, 256, 512)
    residual_units: int = 2
    dropout: float = 0.0
    time: str = "none"
    neighbours: int = 2
    encoder: str = ""
    coarsest: int = 32
    standardise: bool = False
    full_resolution: bool = False
    local_contrast: bool = False

    def __post_init__(self) -> None:
        check_setting(self.coarsest in (8, 16, 32), "model.coarsest", self.coarsest, "8, 16 or 32")
        check_setting(not self.encoder or self.time == "none", "model.time", self.time, "none with model.encoder")
        for name in ("standardise", "full_resolution", "local_contrast"):
            is_valid = bool(self.encoder) or not getattr(self, name)
            check_setting(is_valid, f"model.{name}", True, "false without an encoder")
        check_setting(self.time in TIME_MODES, "model.time", self.time, f"one of {', '.join(TIME_MODES)}")
        check_setting(self.neighbours >= 0, "model.neighbours", self.neighbours, "0 or more")
