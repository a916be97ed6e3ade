"""Vivim's settings. Nothing here imports torch.

`VivimConfig` describes one of two networks, depending on ``model.encoder``:

| ``model.encoder`` | network | examples of settings that only it has |
| --- | --- | --- |
| empty | the published Vivim, on SegFormer | ``variant``, ``depths``, ``widths``, ``details`` |
| a timm name | medvid's variant, with a U-Net decoder | ``coarsest``, ``standardise``, ``full_resolution`` |

A *level* is one of the encoder's four resolutions. "The original" is Vivim's released code, and "the ovarian extension"
is a version of that code for several classes.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from medvid_core.config.settings import check_setting, require_choice
from medvid_core.errors import ConfigError

NUM_LEVELS = 4
PYRAMID_WIDTH = 32
"""The default decoder width of a network on a timm encoder."""
SCANS = ("forward", "backward", "spatial")

_TIMM_ONLY_SETTINGS = (
    "standardise",
    "full_resolution",
    "local_contrast",
    "clip_maximum",
    "mamba_start",
    "shuffle_frames",
    "clip_statistics",
)
"""The settings that apply only if ``model.encoder`` names a timm network."""

VARIANT_ADVICE = "set preset=auto, and leave out train.method and SegFormer's weights and settings"
"""Advice for error messages: how to switch from Vivim on SegFormer to medvid's variant on a timm encoder."""


class SegformerSize(NamedTuple):
    """The number of blocks and of channels in each encoder level, and the channels of the decoder."""

    depths: tuple[int, ...]
    widths: tuple[int, ...]
    decoder_width: int


VARIANTS: Mapping[str, SegformerSize] = MappingProxyType(
    {
        "mit_b0": SegformerSize(depths=(2, 2, 2, 2), widths=(32, 64, 160, 256), decoder_width=256),
        "mit_b1": SegformerSize(depths=(2, 2, 2, 2), widths=(64, 128, 320, 512), decoder_width=256),
        "mit_b2": SegformerSize(depths=(3, 4, 6, 3), widths=(64, 128, 320, 512), decoder_width=768),
        "mit_b3": SegformerSize(depths=(3, 4, 18, 3), widths=(64, 128, 320, 512), decoder_width=768),
        "mit_b4": SegformerSize(depths=(3, 8, 27, 3), widths=(64, 128, 320, 512), decoder_width=768),
        "mit_b5": SegformerSize(depths=(3, 6, 40, 3), widths=(64, 128, 320, 512), decoder_width=768),
    }
)
"""SegFormer's sizes (Xie et al., NeurIPS 2021, table 6)."""


@dataclass
class VivimConfig:
    """Vivim: a SegFormer encoder with Mamba layers over the whole clip at the end of every level, and an MLP decoder.

    The defaults are the original's network.

    Attributes:
        variant: SegFormer encoder, ``mit_b0`` to ``mit_b5``; it gives depths, widths and decoder width.
        in_channels: image channels.
        depths: number of SegFormer blocks in each of the four levels; empty: the variant's.
        widths: channels of each level; empty: the variant's.
        heads: attention heads of each level; each must divide the level's width.
        reductions: factor per level by which the grid is reduced for attention's keys and values.
        decoder_width: channels in the decoder; null: the variant's (256 for b0 and b1, 768 for the others).
        mamba_depths: number of Mamba layers at the end of each level.
        state_size: number of states N of the selective scan.
        conv_width: kernel size of the causal convolution before the scan.
        expansion: inner width of a Mamba layer, in multiples of the level's width.
        encoder_drop_path: probability that the last SegFormer block is skipped for a frame in training. The probability
            rises linearly from 0 at the first block to this value.
        mamba_drop_path: the same for the Mamba layers, per clip. (The original has such an argument, without effect.)
        mamba_drop_path_by: how that probability rises. ``layer``: from each Mamba layer to the next. ``stage``: all
            layers of level i get the probability that layer i would have, so it stays well below ``mamba_drop_path``,
            as in Vivim's ovarian extension.
        map_dropout: dropout of each level's feature map before the decoder fuses the maps. In each training batch, it
            is applied to each map with probability 1/2. Vivim's ovarian extension uses 0.15.
        decoder_dropout: dropout of the fused decoder features in training. The ovarian extension applies 0.1 twice,
            which equals 0.19.
        channel_dropout: probability that a whole channel of these features is dropped afterwards. The ovarian extension
            has 0.3.
        edge: also predict object edges from the level at a quarter of the frame's size, as output ``edge``
            [B,T,C,H,W].
        edge_head: ``released``: one 1x1 convolution with one output channel, as in the original code; ``paper``: three
            convolutions with two output channels, for "no edge" and "edge".
        details: channels of the detail branch, which the published network lacks; 0: no branch. The branch sharpens the
            masks with features at half the frames' size, and a small U-Net refines them using motion. It helps with
            thin structures and with those that only motion reveals. For small frames, use 8.
        frames: number of chunks into which the spatial-first scan divides the tokens; null: the clip length, as in the
            paper. The original code always uses 5, which gives different results for clips of any other length.
        scan_backend: how the selective scan is computed; ``auto`` chooses.
        encoder: any network of timm, such as ``resnet18`` or a ViT, in place of SegFormer; empty: SegFormer.
            The Mamba layers then follow its four coarsest levels, and the decoder is U-Net's, with ``decoder_width``
            channels (null: 32) at a quarter of the frame's size. SegFormer's sizes and dropouts have no effect.
        coarsest: the last level of ``encoder`` reduces the frame by this factor: 32; 16, which saves a third of the
            time and suits small frames; or 8, which suits patches.
        standardise: scale each frame to mean 0 and variance 1 before ``encoder``, so that its exposure does not matter.
        full_resolution: add a level at the frames' own resolution to the network on ``encoder``, for thin structures.
            Without it, masks are computed at half that resolution.
        local_contrast: before ``encoder``, subtract from each pixel the mean of the 15 x 15 pixels around it. Like
            ``standardise``, this evens out the exposure, but it suits thin structures and also works with a small
            ``clip.patch``.
        clip_maximum: at every level of ``encoder``, give each pixel the maximum of its features over the clip. This
            gathers the evidence for structures that stand still but show in only some frames.
        mamba_start: how the Mamba layers on ``encoder`` begin: ``published``, with random outputs; or ``identity``,
            with outputs of zero, so that the untrained layers leave the encoder's features unchanged.
        shuffle_frames: in training, a network on ``encoder`` reads the frames of a clip in random order. If masks exist
            only at fixed moments, such as end diastole and end systole, it would otherwise learn a frame's phase from
            its position in the clip, and be wrong in between.
        clip_statistics: give each frame the mean and standard deviation, over the clip, of the features from the finer
            levels of ``encoder`` and from the decoder. These statistics help in frames that show little, and reveal
            what moves.
        temporal_stage: the network on ``encoder`` segments each frame independently, and a small Mamba network then
            refines the masks over all frames of the video. This temporal refinement steadies the masks, and carries
            them through brief disturbances. It is trained last, for ``train.temporal_steps``.
        causal: the temporal stage uses only earlier frames, so that it also works in a live stream. With
            ``preset=auto``, it turns ``temporal_stage`` on, unless you start from a trained model that has none.
        start: the initial weights of the network on SegFormer, where published ones do not replace them: ``published``;
            or ``quick``, with which every block begins as the identity, and the masks begin as background. A short
            run then learns much faster.
        scans: the scans of each Mamba layer: ``forward`` and ``backward`` go through the clip frame by frame, and
            ``spatial`` follows each pixel through time.
        mixer: ``mamba``, or ``attention`` for self-attention over all tokens of the clip in its place. With PyTorch's
            fused kernel, attention's memory grows linearly with the clip, and only its time quadratically.
    """

    # SegFormer and the input
    variant: str = "mit_b3"
    in_channels: int = 3
    depths: tuple[int, ...] = ()
    widths: tuple[int, ...] = ()
    heads: tuple[int, ...] = (1, 2, 5, 8)
    reductions: tuple[int, ...] = (8, 4, 2, 1)
    decoder_width: int | None = None

    # The Mamba layers
    mamba_depths: tuple[int, ...] = (2, 2, 2, 2)
    state_size: int = 16
    conv_width: int = 4
    expansion: int = 2

    # Regularisation
    encoder_drop_path: float = 0.1
    mamba_drop_path: float = 0.0
    mamba_drop_path_by: str = "layer"
    map_dropout: float = 0.0
    decoder_dropout: float = 0.1
    channel_dropout: float = 0.0

    # Optional branches
    edge: bool = False
    edge_head: str = "released"
    details: int = 0

    # The computation of the scan
    frames: int | None = None
    scan_backend: str = "auto"

    # The network on a timm encoder
    encoder: str = ""
    coarsest: int = 32
    standardise: bool = False
    full_resolution: bool = False
    local_contrast: bool = False
    clip_maximum: bool = False
    mamba_start: str = "published"
    shuffle_frames: bool = False
    clip_statistics: bool = False

    # Its temporal stage
    temporal_stage: bool = False
    causal: bool = False

    # Initialisation and ablations
    start: str = "published"
    scans: tuple[str, ...] = SCANS
    mixer: str = "mamba"

    def __post_init__(self) -> None:
        self._check_encoder_settings()
        self._check_sizes()
        self._check_choices()
        for name in ("encoder_drop_path", "mamba_drop_path", "map_dropout", "decoder_dropout", "channel_dropout"):
            check_setting(0 <= getattr(self, name) < 1, f"model.{name}", getattr(self, name), "from 0 to below 1")

    def _check_encoder_settings(self) -> None:
        """Reject settings that do not apply to the chosen encoder, which is either SegFormer or a timm network."""
        check_setting(self.coarsest in (8, 16, 32), "model.coarsest", self.coarsest, "8, 16 or 32")
        for name in _TIMM_ONLY_SETTINGS:
            default = getattr(VivimConfig, name)
            if not self.encoder and getattr(self, name) != default:
                raise ConfigError(
                    f"model.{name} needs a timm network, and the published Vivim is built on SegFormer. Leave "
                    f"model.{name} out. Or, for medvid's variant, {VARIANT_ADVICE}."
                )
        if self.encoder and self.temporal_stage and self.edge:
            raise ConfigError(
                "A Vivim with a temporal stage has no edge branch. Set model.edge=false loss=dice-ce, or "
                "model.temporal_stage=false."
            )
        if self.encoder and self.details:
            raise ConfigError(
                f"model.encoder={self.encoder} needs no detail branch. Set model.details=0, or leave model.encoder "
                "out. If the plan has set it, add --weights segformer-b3 (in Python: weights='segformer-b3')."
            )

    def _check_sizes(self) -> None:
        require_choice("model.variant", self.variant, tuple(VARIANTS))
        _check_per_level("depths", self.depths, minimum=0, may_be_empty=True)
        _check_per_level("widths", self.widths, minimum=1, may_be_empty=True)
        _check_per_level("heads", self.heads, minimum=1)
        _check_per_level("reductions", self.reductions, minimum=1)
        _check_per_level("mamba_depths", self.mamba_depths, minimum=0)
        for width, heads in zip(self.level_widths, self.heads, strict=True):
            if width % heads:
                raise ConfigError(
                    f"model.heads={self.heads} must divide model.widths={self.level_widths} stage by stage."
                )
        for name in ("in_channels", "decoder_width", "state_size", "conv_width", "expansion", "frames"):
            value = getattr(self, name)
            check_setting(value is None or value >= 1, f"model.{name}", value, "at least 1")
        check_setting(self.details >= 0, "model.details", self.details, "0 or more")

    def _check_choices(self) -> None:
        if not self.scans or set(self.scans) - set(SCANS):
            raise ConfigError(
                f"model.scans={list(self.scans)} must name some of {', '.join(SCANS)}. For no scan at all, set "
                "model.mamba_depths=[0,0,0,0]."
            )
        require_choice("model.mixer", self.mixer, ("mamba", "attention"))
        require_choice("model.mamba_drop_path_by", self.mamba_drop_path_by, ("layer", "stage"))
        require_choice("model.edge_head", self.edge_head, ("released", "paper"))
        require_choice("model.mamba_start", self.mamba_start, ("published", "identity"))
        require_choice("model.start", self.start, ("published", "quick"))

    @property
    def level_depths(self) -> tuple[int, ...]:
        """The number of SegFormer blocks in each encoder level."""
        return tuple(self.depths) or VARIANTS[self.variant].depths

    @property
    def level_widths(self) -> tuple[int, ...]:
        """The number of channels in each encoder level."""
        return tuple(self.widths) or VARIANTS[self.variant].widths

    @property
    def fused_width(self) -> int:
        """The number of channels in the decoder."""
        if self.decoder_width:
            return self.decoder_width
        return PYRAMID_WIDTH if self.encoder else VARIANTS[self.variant].decoder_width


def _check_per_level(name: str, values: tuple[int, ...], *, minimum: int, may_be_empty: bool = False) -> None:
    """Check a setting that has one number for each encoder level."""
    if may_be_empty and not values:
        return
    if len(values) != NUM_LEVELS or min(values) < minimum:
        alternative = ", or be empty to follow model.variant" if may_be_empty else ""
        raise ConfigError(
            f"model.{name}={tuple(values)} must hold {NUM_LEVELS} numbers of at least {minimum}, one per stage"
            f"{alternative}."
        )


@dataclass
class StructureLossConfig:
    """Structure loss: cross-entropy plus a region-weighted intersection over union; optionally the edge branch's loss.

    Attributes:
        frames: ``centre`` supervises the middle frame of each clip, number (T - 1) // 2 counted from zero, as the
            original does for odd T; ``all`` supervises every labelled frame.
        form: ``released``: unweighted cross-entropy, as in the original's code; ``intended``: weighted, as in the
            loss's paper; ``ovarian``: as in the original's ovarian extension, for several classes.
        edge: terms that train the edge branch (model.edge): ``none``; ``released``, as in the original code (for one
            class; its affine term has no gradient); or ``paper``, as in Vivim's paper (model.edge_head=paper).
        regressor: file of InverseForm's pretrained regressor (distance_measures_regressor.pth), for the affine term of
            ``edge``, or a checkpoint that contains it; null: no affine term.
    """

    frames: str = "centre"
    form: str = "released"
    edge: str = "none"
    regressor: str | None = None

    def __post_init__(self) -> None:
        require_choice("loss.frames", self.frames, ("centre", "all"))
        require_choice("loss.form", self.form, ("released", "intended", "ovarian"))
        require_choice("loss.edge", self.edge, ("none", "released", "paper"))
        if self.regressor and self.edge == "none":
            raise ConfigError(
                "loss.regressor has no effect with loss.edge=none. Leave it out, or set loss.edge=paper, "
                "model.edge=true and model.edge_head=paper."
            )
