"""Settings of MediViSTA-SAM, and the sizes of SAM's encoders. This module does not import torch.

The "wiring" selects the architecture, that is, how SAM's modules are connected to the added ones. The "first version"
is MediViSTA-SAM (arXiv 2309.13539), and the "second version" is MediViSTA (IEEE JBHI 2025).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from medvid_core.config.settings import check_setting, require_choice
from medvid_core.errors import ConfigError
from medvid_core.specs import Settings

WIRINGS = ("released", "paper", "fusion", "sam")
UP_PATHS = ("mhca", "sam")
STARTS = ("published", "quick")

PRESETS = ("tiny", "small", "full")
"""The named presets, all of which have ``wiring=paper``."""

PATCH_SIZE = 16
"""Side of a token's patch in pixels; height and width of frames are multiples of it."""


@dataclass(frozen=True, kw_only=True)
class Variant:
    """Sizes of a SAM image encoder and of its decoder.

    Attributes:
        dim: channels D of a token.
        depth: number of blocks.
        heads: attention heads.
        global_blocks: blocks whose attention spans the frame; the others attend within windows.
        window: side of a window, in tokens.
        grid: side of the position embedding, in tokens; other grids are interpolated from it.
        decoder_mlp: hidden width of the mask decoder's feed-forward layers.
    """

    dim: int
    depth: int
    heads: int
    global_blocks: tuple[int, ...]
    window: int = 14
    grid: int = 64
    decoder_mlp: int = 2048


VARIANTS: Mapping[str, Variant] = MappingProxyType(
    {
        "vit_b": Variant(dim=768, depth=12, heads=12, global_blocks=(2, 5, 8, 11)),
        "vit_l": Variant(dim=1024, depth=24, heads=16, global_blocks=(5, 11, 17, 23)),
        "vit_h": Variant(dim=1280, depth=32, heads=16, global_blocks=(7, 15, 23, 31)),
        "small": Variant(dim=96, depth=4, heads=4, global_blocks=(1, 3), window=7, grid=16, decoder_mlp=256),
        "tiny": Variant(dim=32, depth=2, heads=4, global_blocks=(1,), window=3, grid=8, decoder_mlp=64),
    }
)
"""SAM's sizes (Kirillov et al., ICCV 2023), and two of our own without published weights."""


@dataclass
class MediViSTAConfig:
    """MediViSTA-SAM: SAM's encoder and decoder, extended with attention across the frames of a clip.

    Attributes:
        wiring: how SAM's modules are connected to the new ones. ``sam`` keeps SAM intact; commands choose it if you
            give SAM's weights and no preset. ``paper`` follows the abstract and figure of the first version of
            MediViSTA-SAM. ``released`` follows that version's published code exactly, in which only the last encoder
            block has an effect and the order of frames is unknown to the network. Both lose what SAM has learned.
            ``fusion`` is the second version, which keeps SAM's encoder but not its mask head.
        variant: ``vit_b``, ``vit_l`` or ``vit_h`` (SAM's), ``small`` or ``tiny``.
        grid: side of the stored position embedding, in patches of 16 pixels; null: the variant's own, which is 64 for
            SAM. Frames may have any size. For a checkpoint trained at another size, give its grid to keep its
            embedding.
        temporal: attention over the frames of the clip; with ``fusion`` and ``sam``, temporal-fusion attention.
        cross_frame: attention to the previous frame (``paper`` only).
        adapter: a bottleneck beside each block's feed-forward layer (``paper`` only).
        mlp_residual: a skip connection around the feed-forward layer, which the published figure and code lack
            (``paper`` only).
        sam_positions: keep SAM's patch embedding, positions and windows in addition to the convolutional stem
            (``paper`` only).
        up_path: how tokens are upsampled to pixels: ``mhca`` (cross-attention with the stem's features) or ``sam``
            (transposed convolutions). Only the wiring ``paper`` has this choice; ``released`` always uses ``mhca``, and
            the other wirings use ``sam``.
        cross_branch: a convolutional branch on the pixels. With ``fusion`` it sees the frame's wavelet detail, and the
            global blocks attend to it; with ``sam`` it is light, and adds to SAM's embedding and upscaling.
        low_rank: rank of the factors added to queries and values; 0: none (``fusion`` and ``sam``).
        prompt_rate: fraction of training clips that get a random prompt, so that the network learns to follow them. The
            prompt is a point inside one class, or a box around it, in one labelled frame.
        checkpointing: recompute activations in the backward pass rather than keep them. Training takes a third longer,
            but needs only a fraction of the memory.
        frozen: leave SAM's image encoder as it is, without additions, and cache its features unless clips are
            augmented; only the convolutional branch then looks across frames (``sam`` only).
        jitter: strength, from 0 (none) to 2, of random rotation, zoom and shift of frames and their features inside the
            network, in training. Unlike ``augment``, it works with cached features (``sam`` only).
        full_resolution: add a light path that corrects the masks at the frames' own resolution. Without it, the masks
            are four times coarser than the frames, which loses thin structures (``sam`` only).
        pixel_attention: in the path of ``full_resolution``, each pixel attends to the same pixel in all frames of the
            clip. This suits structures that stand still. It has no effect without ``temporal``.
        colour: read RGB frames instead of grey ones (``sam`` only).
        temporal_stage: SAM segments each frame independently, and a small temporal refinement stage then attends over
            the frames of the whole video. It stabilises the masks, and propagates them through brief disturbances. It
            is trained last, for ``train.temporal_steps``, and is skipped if there are prompts (``sam`` only).
        start: the initialisation of the modules that SAM lacks: ``published``, at random; or ``quick``, from which a
            short run learns much faster. With ``paper``, the adapters then pass an eighth of the channels on, so that
            the image signal does not vanish from block to block, and one channel of the head acts as a bias. With
            ``fusion``, the new upscaling layers repeat each pixel.
    """

    wiring: str = "paper"
    variant: str = "vit_b"
    grid: int | None = None
    temporal: bool = True
    cross_frame: bool = True
    adapter: bool = True
    mlp_residual: bool = False
    sam_positions: bool = False
    up_path: str = "mhca"
    cross_branch: bool = True
    low_rank: int = 32
    prompt_rate: float = 0.0
    checkpointing: bool = False
    frozen: bool = False
    jitter: float = 0.0
    full_resolution: bool = False
    pixel_attention: bool = False
    colour: bool = False
    temporal_stage: bool = False
    start: str = "published"

    def __post_init__(self) -> None:
        require_choice("model.wiring", self.wiring, WIRINGS)
        require_choice("model.variant", self.variant, tuple(VARIANTS))
        require_choice("model.up_path", self.up_path, UP_PATHS)
        require_choice("model.start", self.start, STARTS)
        check_setting(self.grid is None or self.grid >= 1, "model.grid", self.grid, "at least 1")
        check_setting(self.low_rank >= 0, "model.low_rank", self.low_rank, "0 (none) or more")
        check_setting(0 <= self.prompt_rate <= 1, "model.prompt_rate", self.prompt_rate, "a fraction from 0 to 1")
        check_setting(0 <= self.jitter <= 2, "model.jitter", self.jitter, "from 0 (none) to 2")
        if self.frozen and self.low_rank not in (0, MediViSTAConfig.low_rank):
            raise ConfigError(
                f"model.low_rank={self.low_rank} has no effect with model.frozen=true, which adds nothing to the "
                "encoder. Leave out one of the two."
            )
        if self.pixel_attention and not self.full_resolution:
            raise ConfigError("model.pixel_attention=true needs model.full_resolution=true.")
        if self.temporal_stage and not self.temporal:
            raise ConfigError("model.temporal_stage=true needs model.temporal=true.")
        self._check_switches()

    def _check_switches(self) -> None:
        """Reject an ablation switch that does not apply to the wiring, unless it has its default value."""
        for name, wirings in WIRINGS_BY_SWITCH.items():
            if self.wiring not in wirings and getattr(self, name) != getattr(MediViSTAConfig, name):
                raise ConfigError(
                    f"model.{name}={getattr(self, name)!r} has no effect with model.wiring={self.wiring}: "
                    f"it belongs to {' and '.join(wirings)}."
                )

    @property
    def shape(self) -> Variant:
        """Sizes of the encoder."""
        return VARIANTS[self.variant]

    @property
    def position_grid_size(self) -> int:
        """Side of the stored position embedding, in tokens."""
        return self.shape.grid if self.grid is None else self.grid


WIRINGS_BY_SWITCH: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {
        "temporal": ("paper", "fusion", "sam"),
        "cross_frame": ("paper",),
        "adapter": ("paper",),
        "start": ("released", "paper", "fusion"),
        "mlp_residual": ("paper",),
        "sam_positions": ("paper",),
        "up_path": ("paper",),
        "cross_branch": ("fusion", "sam"),
        "low_rank": ("fusion", "sam"),
        "frozen": ("sam",),
        "jitter": ("sam",),
        "full_resolution": ("sam",),
        "pixel_attention": ("sam",),
        "colour": ("sam",),
        "temporal_stage": ("sam",),
    }
)
"""Ablation switches and the wirings that have them."""

SAM_SOURCES = ("meta", "hf", "timm")
"""The importers of SAM's own weights."""


def describe_variant(config: Settings) -> str:
    """Describe how a network differs from the published MediViSTA-SAM; see `ModelSpec.variant`."""
    if config.get("variant") in ("tiny", "small"):
        difference = "a small network of SAM's design"
    elif config.get("wiring") == "sam":
        difference = "with layers of our own around an intact SAM"
    else:
        return ""
    return f"medvid's variant of MediViSTA-SAM, {difference}. The published method is train.method=paper"


def count_channels(config: MediViSTAConfig) -> int:
    """Return the channels of the frames that the network reads."""
    return 3 if config.colour else 1


def implies(settings: Settings) -> Settings:
    """Return the defaults implied by the user's settings; see `ModelSpec.implies`.

    A run that is planned automatically or starts from SAM's weights defaults to ``wiring=sam``, unless a preset or a
    setting selects another wiring.
    """
    prefers_intact_sam = settings.get("source") in SAM_SOURCES or settings.get("preset") == "auto"
    has_chosen_wiring = settings.get("preset") in PRESETS or "model.wiring" in settings
    needs_other_wiring = any(
        f"model.{name}" in settings for name, wirings in WIRINGS_BY_SWITCH.items() if "sam" not in wirings
    )
    if not prefers_intact_sam or has_chosen_wiring or needs_other_wiring:
        return {}
    return {"model.wiring": "sam", "train.trainable": "adapters", "optimizer.lr": 3e-4}
