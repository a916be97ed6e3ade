"""The settings of the models, and the clip settings that follow from the chosen encoder. Imports no torch."""

from dataclasses import dataclass, fields, replace
from typing import Any

from medvid_core.config.sections import build_section
from medvid_core.config.settings import check_setting, require_choice
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.specs import Settings
from medvid_encoders.catalogue import ENCODERS, OUR_OWN, Design, find_design

IMAGE_FRAMES = 16
"""Frames in a clip of an image encoder, by default."""

_FOR_LINEAR_PROBE = "frozen with model.linear_probe=true"


@dataclass(frozen=True, kw_only=True)
class EncoderConfig:
    """An encoder, and how it is trained.

    Attributes:
        encoder: name of the encoder, or of any network of timm; ``--weights`` sets it.
        tuning: ``frozen``, ``lora`` (low-rank adapters; Hu et al., ICLR 2022) or ``full``.
        rank: rank of the low-rank adapters.
        window: frames that a video encoder sees at once; 0: as published. ``clip.frames`` must be a multiple of it.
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
        check_setting(self.design.window > 1 or not self.window, "model.window", self.window, "0 for an image encoder")

    @property
    def design(self) -> Design:
        """The encoder's entry in the catalogue, with the chosen order of colours."""
        design = find_design(self.encoder)
        assert design is not None
        return design if self.colours == "published" else replace(design, bgr=self.colours == "bgr")

    @property
    def frames(self) -> int:
        """Frames in a clip, by default."""
        return self.window or (self.design.window if self.design.window > 1 else IMAGE_FRAMES)


@dataclass(frozen=True, kw_only=True)
class ProbeConfig(EncoderConfig):
    """A head for answers about clips or frames, on an encoder.

    Attributes:
        head: ``linear``, ``attentive``, ``mamba`` or ``tcn`` (dilated convolutions over time).
        features: what the head reads: the encoder's ``tokens``, or the ``pooled`` vector that its authors use.
            ``auto``: the vector for a linear head and for the echo encoders, and otherwise the tokens. If each frame
            needs its own answer and the encoder sees several frames at once, ``auto`` always takes the tokens.
        grid: the tokens of a time step are averaged down to this many rows and columns; 0 keeps all.
        width: features inside the head; 0: as many as the encoder's, as in the published attentive probe.
        layers: depth of the head.
        heads: attention heads of the attentive head.
        crop: crop and resize frames as ``published``, or resize the ``whole`` frame.
        views: for one answer per study, the names of its views; empty: one answer per video.
        clips: clips of each view.
        view_stride: the clips of a view take about every n-th frame; 0: as published.
        view_dropout: probability of hiding a view in training; at least one view is always kept.
        scan_backend: how the Mamba head's scan is computed, see ``medvid-run doctor``.
        linear_probe: after training, fit a linear model on the frozen encoder's features to predict answers about whole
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
        for name, least in (("grid", 0), ("width", 0), ("layers", 1), ("heads", 1), ("clips", 1), ("view_stride", 0)):
            check_setting(getattr(self, name) >= least, f"model.{name}", getattr(self, name), f"at least {least}")
        check_setting(0 <= self.view_dropout < 1, "model.view_dropout", self.view_dropout, "from 0 to below 1")
        check_setting(self.head == "attentive" or not self.views, "model.head", self.head, "attentive with model.views")
        check_setting(self.tuning == "frozen" or not self.linear_probe, "model.tuning", self.tuning, _FOR_LINEAR_PROBE)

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
        mask_ratio: share of the patches that are hidden, the same in all frames.
        normalise_targets: whether each patch is predicted relative to its own mean and deviation, as published.
    """

    encoder: str = "videomae-b"
    window: int = 0
    mask_ratio: float = 0.9
    normalise_targets: bool = True

    def __post_init__(self) -> None:
        able = [name for name, design in ENCODERS.items() if "decoder_hidden_size" in design.sizes]
        check_setting(self.encoder in able, "model.encoder", self.encoder, f"one with a decoder: {', '.join(able)}")
        check_setting(0 < self.mask_ratio < 1, "model.mask_ratio", self.mask_ratio, "between 0 and 1")


@dataclass(frozen=True, kw_only=True)
class UnlabelledConfig:
    """Videos for pretraining.

    Attributes:
        read: how the data are read: the arguments ``dataset=NAME`` and ``dataset.KEY=VALUE`` given to ``pretrain``.
    """

    read: tuple[str, ...] = ()


def _built(kind: type, settings: Settings) -> Any:
    """Return a model's configuration from the settings so far; core reports unknown keys later."""
    own = {item.name: settings[f"model.{item.name}"] for item in fields(kind) if f"model.{item.name}" in settings}
    return build_section(f"{__name__}:{kind.__name__}", "model", own)


def _clips(config: EncoderConfig) -> dict[str, Any]:
    """Return the clip settings that an encoder was trained with. Clips stay RGB until they enter the encoder."""
    design = config.design
    order = -1 if design.bgr else 1
    return {
        "clip.frames": config.frames,
        "clip.size": (design.size, design.size),
        "clip.stride": design.stride,
        "clip.padding": design.padding,
        "clip.mean": design.mean[::order],
        "clip.std": design.std[::order],
    }


def encoder_implies(settings: Settings) -> dict[str, Any]:
    """Return the encoder's clips and, if it is frozen, a sampling with which every epoch finds the same features."""
    config, trained = _built(EncoderConfig, settings), settings.get("weights")
    if config.encoder in OUR_OWN and not trained and "model.tuning" not in settings:
        return _clips(config) | {"model.tuning": "full"}
    if config.tuning == "frozen":
        return _clips(config) | {"augment.preset": "none", "clip.sampling": "all"}
    if config.tuning == "full" and trained and config.encoder not in OUR_OWN:
        return _clips(config) | {"optimizer.lr_scale": {"encoder": 0.05}}  # the head's rate would erase what it knows
    return _clips(config)


def probe_implies(settings: Settings) -> Settings:
    """Return what `encoder_implies` does, and for a study the layout of its clips.

    Raises:
        ConfigError: views are named, but the data are not read as studies.
    """
    config, found = _built(ProbeConfig, settings), encoder_implies(settings)
    if config.design.sector and config.crop == "published":  # its authors' own mask takes the place of ours
        found["clip.black_out"] = False
    if not config.views:
        return found
    found |= {"clip.frames": len(config.views) * config.clips * config.frames, "clip.stride": 1}
    if settings.get("dataset.name", "studies") != "studies":
        raise ConfigError("model.views needs a table with the columns study_id and view: --data TABLE dataset=studies")
    return found | {f"dataset.{key}": value for key, value in config.layout.items()}


def autoencoder_implies(settings: Settings) -> Settings:
    """Return the encoder's clips."""
    config = _built(AutoencoderConfig, settings)
    return _clips(EncoderConfig(encoder=config.encoder, window=config.window))
