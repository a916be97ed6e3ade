"""Settings of SAM 2 for video. Nothing here imports torch.

Pretrained weights come in one of two ways, which exclude each other:

- ``model.weights=FOLDER``: a checkpoint of the transformers library, which also defines the network.
- ``--weights FILE_OR_NAME``: medvid builds the network of ``model.variant``, and imports the weights into it.
"""

from dataclasses import dataclass

from medvid_core.config.settings import require_choice
from medvid_core.errors import ConfigError
from medvid_core.specs import Settings

RANDOM_WEIGHTS = "random"
"""The value of ``model.weights`` for a tiny untrained network."""

SMALL_IMAGE_SIZE = 512
"""The ``model.image_size`` of a new run with ``preset=small``."""

PROMPTS = ("mask", "box", "point")

_META_IMAGE_SIZE = 1024  # the size at which Meta's weights were trained
_META_IMPORTERS = ("meta", "hf")  # of SAM 2.1's weights in Meta's format, and in that of transformers
_SMALL_PRESET_CLIP_SIZE = (256, 256)  # the clip.size that preset=small sets


@dataclass(frozen=True, kw_only=True)
class HieraSize:
    """The dimensions of Hiera, SAM 2's hierarchical image encoder with four stages.

    Attributes:
        width: channels of the first stage; each stage doubles them.
        heads: attention heads of the first stage; each stage doubles them.
        blocks: number of blocks in each stage.
        global_blocks: the blocks that attend to the whole frame.
        windows: side of the attention windows in each stage.
        positions: side of the stored position embedding.
    """

    width: int
    heads: int
    blocks: tuple[int, ...]
    global_blocks: tuple[int, ...]
    windows: tuple[int, ...] = (8, 4, 14, 7)
    positions: int = 7


HIERA_SIZES = {
    "tiny": HieraSize(width=96, heads=1, blocks=(1, 2, 7, 2), global_blocks=(5, 7, 9)),
    "small": HieraSize(width=96, heads=1, blocks=(1, 2, 11, 2), global_blocks=(7, 10, 13)),
    "base_plus": HieraSize(width=112, heads=2, blocks=(2, 3, 16, 3), global_blocks=(12, 16, 20), positions=14),
    "large": HieraSize(width=144, heads=2, blocks=(2, 6, 36, 4), global_blocks=(23, 33, 43), windows=(8, 4, 16, 8)),
}


@dataclass
class SAM2Config:
    """SAM 2 or 2.1 for video, as implemented in the transformers library.

    Attributes:
        weights: folder with ``config.json`` and ``model.safetensors`` of a checkpoint for transformers, e.g. those of
            ``facebook/sam2.1-hiera-tiny``; they also determine the size of the network. Or the name of published
            weights that have been downloaded. ``random`` is a tiny untrained network, for tests.
            Not needed with ``--weights``.
        variant: the size of SAM 2.1 that ``--weights`` are loaded into: ``tiny``, ``small``, ``base_plus`` or
            ``large``. Published weights set it. Without ``--weights`` the network is untrained.
        image_size: the side in pixels that frames are resized to; a multiple of 32. Meta's weights were trained at
            1024, and MedSAM2's weights set it to 512. If ``weights`` is set, 1024 means the size that those weights
            were made for.
        prompt_from: the prompt made from the annotation if a batch has no prompts. ``mask`` is the whole mask, as in
            the semi-supervised protocol of video object segmentation; ``box`` its bounding box; ``point`` the pixel
            furthest from its edge. See `medvid_medivista_sam.sam2.SAM2Video`.
    """

    weights: str = ""
    variant: str = ""
    image_size: int = 1024
    prompt_from: str = "mask"

    def __post_init__(self) -> None:
        if self.variant:
            require_choice("model.variant", self.variant, tuple(HIERA_SIZES))
        if self.image_size < 32 or self.image_size % 32:
            raise ConfigError(f"model.image_size={self.image_size} must be a positive multiple of 32, such as 512.")
        if self.weights and self.variant:
            raise ConfigError(
                f"model.weights={self.weights} determines the network, so it cannot be combined with published "
                "weights or model.variant. Leave out one or the other."
            )
        require_choice("model.prompt_from", self.prompt_from, PROMPTS)


def implies(settings: Settings) -> Settings:
    """Return the defaults of ``clip.size`` and ``model.image_size``, so that frames are read at the network's size.

    The first rule that applies decides:

    1. A new training run with ``model.image_size`` reads frames at that size.
    2. A new training run with ``preset=small`` sets both sizes to `SMALL_IMAGE_SIZE`.
    3. With weights in Meta's or transformers' format after ``--weights``, the default is 1024 pixels.
    4. Otherwise nothing is implied.

    Rules 1 and 2 apply neither to the tiny random network, nor to stored configurations, studies and `create_model`.

    Args:
        settings: the settings so far, and four facts about the run (see `ModelSpec.implies`): ``weights``, whether
            ``--weights`` was given; ``source``, the name of their importer; ``preset``, if the user named one; and
            ``command``, which is ``train`` only for a single new run.

    Raises:
        ConfigError: the network cannot be identified from the file given with ``--weights``.
    """
    checkpoint_folder = settings.get("model.weights")
    variant = settings.get("model.variant")
    imports_weights = settings.get("weights")
    is_network_known = checkpoint_folder or variant
    if imports_weights and not is_network_known:
        raise ConfigError(
            "The file given as weights has the keys of no SAM 2.1 for video that medvid knows. Give Meta's "
            "sam2.1_hiera_*.pt, MedSAM2's file, or model.safetensors of transformers' Sam2VideoModel."
        )

    is_new_run = settings.get("command") == "train"
    is_random_network = checkpoint_folder == RANDOM_WEIGHTS
    if is_new_run and not is_random_network:
        if "model.image_size" in settings:
            side = settings["model.image_size"]
            return {"clip.size": (side, side)}
        if _uses_small_preset(settings):
            return {"model.image_size": SMALL_IMAGE_SIZE, "clip.size": (SMALL_IMAGE_SIZE, SMALL_IMAGE_SIZE)}
    if variant and settings.get("source") in _META_IMPORTERS:
        return {"clip.size": (_META_IMAGE_SIZE, _META_IMAGE_SIZE)}
    return {}


def _uses_small_preset(settings: Settings) -> bool:
    """Return whether ``preset=small`` was given, or is the default, as it is on the synthetic ``echo-phantom`` data."""
    if settings.get("preset"):
        return bool(settings["preset"] == "small")
    return settings.get("dataset.name") == "echo-phantom" and settings.get("clip.size") == _SMALL_PRESET_CLIP_SIZE
