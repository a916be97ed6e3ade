"""Settings of the encoder models, and the defaults that the chosen encoder implies. Does not import torch."""

from dataclasses import dataclass, fields, replace
from typing import Any

from medvid_core.caller import spell_option
from medvid_core.config.sections import build_section
from medvid_core.config.settings import check_setting, require_choice
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.specs import Settings
from medvid_encoders.catalogue import ENCODERS, ENCODERS_WITHOUT_WEIGHTS, Design, find_design

IMAGE_ENCODER_CLIP_FRAMES = 16
"""Frames in a clip of an image encoder, by default."""


@dataclass(frozen=True, kw_only=True)
class EncoderConfig:
    """An encoder, and how it is trained.

    Attributes:
        encoder: name of the encoder, or of any network of timm; ``--weights`` sets it.
        tuning: ``frozen``, ``lora`` (low-rank adapters; Hu et al., ICLR 2022) or ``full``.
        rank: rank of the low-rank adapters.
        window: frames that a video encoder reads at once; 0: as published. ``clip.frames`` must be a multiple of it.
        colours: order of the channels that the encoder gets: ``published``, ``rgb`` or ``bgr``.
        target_encoder: which of the two encoders in a V-JEPA 2 file is loaded. True: the moving average, which its
            authors evaluate. False: the trained encoder, which they converted for the transformers library.
        cache: keep the features of a frozen encoder on disk as ``float32`` or ``float16``, or not at all: ``none``.
    """

    encoder: str = "dinov2-s"
    tuning: str = "frozen"
    rank: int = 8
    window: int = 0
    colours: str = "published"
    target_encoder: bool = True
    cache: str = "float32"

    def __post_init__(self) -> None:
        if find_design(self.encoder) is None:
            raise ConfigError(
                f"model.encoder={self.encoder!r} is unknown.{did_you_mean(self.encoder, ENCODERS)} Name a network of "
                f"timm, or one of: {', '.join(ENCODERS)}."
            )
        require_choice("model.tuning", self.tuning, ("frozen", "lora", "full"))
        require_choice("model.colours", self.colours, ("published", "rgb", "bgr"))
        require_choice("model.cache", self.cache, ("float32", "float16", "none"))
        check_setting(self.rank >= 1, "model.rank", self.rank, "at least 1")
        check_setting(self.window == 0 or self.window > 1, "model.window", self.window, "0, or at least 2")
        if self.design.is_image_encoder:
            check_setting(self.window == 0, "model.window", self.window, "0 for an image encoder")

    @property
    def design(self) -> Design:
        """The encoder's entry in the catalogue, with the chosen order of colours."""
        design = find_design(self.encoder)
        assert design is not None
        return design if self.colours == "published" else replace(design, bgr=self.colours == "bgr")

    @property
    def frames(self) -> int:
        """Frames in a clip, by default."""
        if self.design.is_image_encoder:
            return IMAGE_ENCODER_CLIP_FRAMES
        return self.window or self.design.window


@dataclass(frozen=True, kw_only=True)
class ProbeConfig(EncoderConfig):
    """An encoder with a head for predictions about clips or frames.

    Attributes:
        head: ``linear``, ``attentive``, ``mamba`` or ``tcn`` (dilated convolutions over time).
        features: what the head reads: the encoder's ``tokens``, or the ``pooled`` vector that its authors use.
            ``auto``: the vector for a linear head and for the echo encoders, and otherwise the tokens. If each frame
            needs its own prediction and the encoder reads several frames at once, ``auto`` always takes the tokens.
        grid: the tokens of a time step are averaged down to this many rows and columns; 0 keeps all.
        width: features inside the head; 0: as many as the encoder's, as in the published attentive probe.
        layers: depth of the head.
        heads: attention heads of the attentive head.
        crop: crop and resize frames as ``published``, or resize the ``whole`` frame.
        views: for one prediction per study, the names of its views; empty: one prediction per video.
        clips: clips of each view.
        view_stride: the clips of a view take about every n-th frame; 0: as published.
        view_dropout: probability of dropping a view in training; at least one view is always kept.
        scan_backend: how the Mamba head's scan is computed, see ``medvid-run doctor``.
        linear_probe: after training, fit a linear model on the frozen encoder's features to predict labels of whole
            clips. The head is then used only if it improves the result on the validation patients.
    """

    head: str = "attentive"
    features: str = "auto"
    grid: int = 4
    width: int = 128
    layers: int = 2
    heads: int = 4
    crop: str = "published"
    views: tuple[str, ...] = ()
    clips: int = 1
    view_stride: int = 0
    view_dropout: float = 0.1
    scan_backend: str = "auto"
    linear_probe: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        require_choice("model.head", self.head, ("linear", "attentive", "mamba", "tcn"))
        require_choice("model.features", self.features, ("auto", "tokens", "pooled"))
        require_choice("model.crop", self.crop, ("published", "whole"))
        minimums = {"grid": 0, "width": 0, "layers": 1, "heads": 1, "clips": 1, "view_stride": 0}
        for name, minimum in minimums.items():
            value = getattr(self, name)
            check_setting(value >= minimum, f"model.{name}", value, f"at least {minimum}")
        check_setting(0 <= self.view_dropout < 1, "model.view_dropout", self.view_dropout, "from 0 to below 1")
        if self.views:
            check_setting(self.head == "attentive", "model.head", self.head, "attentive with model.views")
        if self.linear_probe:
            check_setting(self.tuning == "frozen", "model.tuning", self.tuning, "frozen with model.linear_probe=true")

    @property
    def layout(self) -> dict[str, Any]:
        """The settings of the data set ``studies`` that give this model its clips."""
        stride = self.view_stride or self.design.stride
        return {"views": tuple(self.views), "clips": self.clips, "frames": self.frames, "stride": stride}


@dataclass(frozen=True, kw_only=True)
class SegmenterConfig(EncoderConfig):
    """A decoder for masks on an encoder.

    Attributes:
        width: channels of the decoder, a multiple of 16.
        details: whether the decoder's last level also sees the frame itself, to find edges finer than a token.
    """

    width: int = 64
    details: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_setting(self.width > 0 and self.width % 16 == 0, "model.width", self.width, "a multiple of 16")


@dataclass(frozen=True, kw_only=True)
class AutoencoderConfig:
    """Masked video modelling (Tong et al., VideoMAE, NeurIPS 2022).

    Attributes:
        encoder: a VideoMAE with its decoder; ``--weights`` sets it.
        window: frames of a clip; 0: as published.
        mask_ratio: fraction of the patches that are masked, the same in all frames.
        normalise_targets: whether each patch is predicted relative to its own mean and deviation, as published.
    """

    encoder: str = "videomae-b"
    window: int = 0
    mask_ratio: float = 0.9
    normalise_targets: bool = True

    def __post_init__(self) -> None:
        encoders_with_decoder = [name for name, design in ENCODERS.items() if "decoder_hidden_size" in design.sizes]
        check_setting(
            self.encoder in encoders_with_decoder,
            "model.encoder",
            self.encoder,
            f"one with a decoder: {', '.join(encoders_with_decoder)}",
        )
        check_setting(0 < self.mask_ratio < 1, "model.mask_ratio", self.mask_ratio, "between 0 and 1")


@dataclass(frozen=True, kw_only=True)
class UnlabelledConfig:
    """Videos for pretraining.

    Attributes:
        read: how the data are read: the arguments ``dataset=NAME`` and ``dataset.KEY=VALUE`` given to ``pretrain``.
    """

    read: tuple[str, ...] = ()


def _build_config(config_class: type, settings: Settings) -> Any:
    """Build a model's configuration from the settings so far. Unknown keys are ignored here, and reported later."""
    model_settings = {
        item.name: settings[f"model.{item.name}"] for item in fields(config_class) if f"model.{item.name}" in settings
    }
    return build_section(f"{__name__}:{config_class.__name__}", "model", model_settings)


def _get_clip_settings(config: EncoderConfig) -> dict[str, Any]:
    """Return the clip settings that an encoder was trained with. Clips stay RGB until they enter the encoder."""
    design = config.design
    channel_order = slice(None, None, -1 if design.bgr else 1)
    return {
        "clip.frames": config.frames,
        "clip.size": (design.size, design.size),
        "clip.stride": design.stride,
        "clip.padding": design.padding,
        "clip.mean": design.mean[channel_order],
        "clip.std": design.std[channel_order],
    }


def encoder_implies(settings: Settings) -> dict[str, Any]:
    """Return the defaults that the encoder implies; see `ModelSpec.implies`.

    These are its clip settings and, if it is frozen, a fixed sampling, so that every epoch can use cached features.
    """
    config = _build_config(EncoderConfig, settings)
    clip_settings = _get_clip_settings(config)
    loads_weights = bool(settings.get("weights"))
    has_published_weights = config.encoder not in ENCODERS_WITHOUT_WEIGHTS
    starts_from_scratch = not has_published_weights and not loads_weights
    if starts_from_scratch and "model.tuning" not in settings:
        return clip_settings | {"model.tuning": "full"}
    if config.tuning == "frozen":
        return clip_settings | {"augment.preset": "none", "clip.sampling": "all"}
    if config.tuning == "full" and loads_weights and has_published_weights:
        # The head's learning rate would destroy the pretrained features.
        return clip_settings | {"optimizer.lr_scale": {"encoder": 0.05}}
    return clip_settings


def probe_implies(settings: Settings) -> Settings:
    """Return what `encoder_implies` does, and for a study the layout of its clips.

    Raises:
        ConfigError: views are named, but the data are not read as studies.
    """
    config = _build_config(ProbeConfig, settings)
    implied = encoder_implies(settings)
    if config.design.sector and config.crop == "published":  # the authors' sector mask replaces medvid's
        implied["clip.black_out"] = False
    if not config.views:
        return implied
    implied |= {"clip.frames": len(config.views) * config.clips * config.frames, "clip.stride": 1}
    if settings.get("dataset.name", "studies") != "studies":
        raise ConfigError(
            "model.views needs a table with the columns study_id and view: "
            f"{spell_option('data', 'TABLE')} dataset=studies"
        )
    return implied | {f"dataset.{key}": value for key, value in config.layout.items()}


def autoencoder_implies(settings: Settings) -> Settings:
    """Return the clip settings that the encoder implies."""
    config = _build_config(AutoencoderConfig, settings)
    return _get_clip_settings(EncoderConfig(encoder=config.encoder, window=config.window))
