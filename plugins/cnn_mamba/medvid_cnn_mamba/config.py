"""Settings of CNN-Mamba and of the networks it is compared with. Nothing here imports torch.

Each field is a setting such as ``model.width=128``. The models that extend `VideoNetConfig` read a video in up to two
paths, and differ in the temporal network that follows::

    appearance path: an image encoder (``encoder``)      ┐
                                                         ├→ temporal network → pooling → one head per output
    motion path: a small network (``motion_size``)       ┘
"""

from dataclasses import dataclass, field

from medvid_core.config.settings import check_setting, require_choice
from medvid_core.errors import ConfigError

NO_ENCODER = "none"
"""The value of ``model.encoder`` for a network that has no image encoder, and only its motion path."""


@dataclass
class VideoNetConfig:
    """Common settings of all models that encode each frame and then apply a temporal network.

    Attributes:
        encoder: timm image network applied to each frame; ``none``: use only the motion network (``motion_size``).
        width: number of features D with which each frame enters the temporal network.
        layers: layers of the temporal network. CNN-Mamba may have 0, to show what its Mamba layers add.
        motion: also give the network the changes since the previous frame.
        motion_width: number of features of these changes.
        time_gaps: also give the network the time since the previous frame; useful if visits are years apart.
        history: for a forecast of a number at the next visit, also use its values at earlier visits, both as measured
            and as the network estimates them from the videos. The network predicts the change since the last
            measurement.
        pooling: how frames are combined over the clip: ``mean``, or ``attention`` (a learned weight per frame).
        dropout: dropout probability in the temporal layers and before the heads.
        drop_path: probability that a block of the encoder is skipped in training.
        frozen_norm: do not update the statistics of batch normalisation. The frames of a clip are alike, so the
            statistics of a batch would represent only a few patients.
        frozen: do not train the encoder. Its features are then cached, unless clips are augmented.
        linear_probe: after training, fit a linear model on the frozen encoder's features to predict clip-level outputs.
            The temporal network is then used only if it improves the result on the validation patients.
        encoder_size: side of a frame in pixels, for encoders that are built for one size; 0: timm's default size.
        motion_size: if set, a small motion network reads each frame and its normal flow (the motion perpendicular to
            edges), with this side length in pixels. If the encoder is frozen, training then loads the frames at this
            size and may augment them. With a linear probe, the validation patients decide how the probe and the network
            are weighted.
        frame_gain: factor of the frames themselves, relative to their flow, in the input of the motion network.
        probe_stride: if set, the frozen encoder sees only every n-th frame of a clip, and only the linear probe reads
            its features. The temporal network does not get them, because it could use them to memorise a small set of
            patients.
    """

    encoder: str = "resnet18"
    width: int = 256
    layers: int = 4
    motion: bool = False
    motion_width: int = 64
    time_gaps: bool = False
    history: bool = False
    pooling: str = "mean"
    dropout: float = 0.0
    drop_path: float = 0.0
    frozen_norm: bool = False
    frozen: bool = field(default=False, kw_only=True)
    linear_probe: bool = field(default=False, kw_only=True)
    encoder_size: int = field(default=0, kw_only=True)
    motion_size: int = field(default=0, kw_only=True)
    frame_gain: float = field(default=0.1, kw_only=True)
    probe_stride: int = field(default=0, kw_only=True)

    def __post_init__(self) -> None:
        self._check_paths()
        if self.linear_probe and (self.history or not self.frozen):
            raise ConfigError("model.linear_probe=true needs model.frozen=true and model.history=false.")
        for name in ("encoder_size", "probe_stride"):
            check_setting(getattr(self, name) >= 0, f"model.{name}", getattr(self, name), "0 or more")
        require_choice("model.pooling", self.pooling, ("mean", "attention"))
        for name in ("width", "layers", "motion_width"):
            may_be_zero = name == "layers" and type(self) is CNNMambaConfig
            if getattr(self, name) < (0 if may_be_zero else 1):
                raise ConfigError(f"model.{name}={getattr(self, name)} cannot be used: it must be at least 1.")
        for name in ("dropout", "drop_path"):
            check_setting(0 <= getattr(self, name) < 1, f"model.{name}", getattr(self, name), "from 0 to below 1")

    def _check_paths(self) -> None:
        """Check that the settings of the appearance path and of the motion path fit together."""
        if self.motion_size and (self.motion_size < 16 or not self.motion):
            raise ConfigError(f"model.motion_size={self.motion_size} needs at least 16 pixels, and model.motion=true.")
        if self.probe_stride and not (self.linear_probe and self.motion_size):
            raise ConfigError("model.probe_stride needs model.linear_probe=true and a model.motion_size, such as 64.")
        if self.encoder == NO_ENCODER and (self.frozen or not self.motion_size):
            raise ConfigError("model.encoder=none needs model.frozen=false and a model.motion_size, such as 64.")


@dataclass
class CNNMambaConfig(VideoNetConfig):
    """CNN-Mamba: Mamba layers over the content of each frame and the changes since the previous one.

    Attributes:
        state_size: states N of the selective scan.
        bidirectional: use later frames as well as earlier ones; the command ``stream`` cannot run such a network.
        anomaly: how the anomaly score is computed. ``head`` learns it from labels. ``forecast`` predicts the features
            of the next frame and takes the error as the score; it learns from normal videos alone (loss
            ``normal-only``). ``memory`` takes the distance to the nearest normal appearance and motion in a memory
            bank, and weights the two using any abnormal videos; it has no Mamba layers, and needs no training steps.
        scan_backend: how the selective scan is computed; ``auto`` chooses.
        decoder: after training, fit a decoder that follows the classes of frames through whole recordings. It adds a
            linear probe of a frozen encoder, Mamba over the recording, and the order and length of the classes.
    """

    motion: bool = True
    state_size: int = 16
    bidirectional: bool = False
    anomaly: str = "head"
    scan_backend: str = "auto"
    decoder: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        require_choice("model.anomaly", self.anomaly, ("head", "forecast", "memory"))
        if self.anomaly == "forecast":
            self._check_forecast()
        conflicts_with_decoder = self.bidirectional or self.history or self.linear_probe or self.anomaly != "head"
        if self.decoder and conflicts_with_decoder:
            raise ConfigError(
                "model.decoder=true needs model.bidirectional=false, model.history=false, model.linear_probe=false and "
                "model.anomaly=head."
            )
        check_setting(self.state_size >= 1, "model.state_size", self.state_size, "at least 1")

    def _check_forecast(self) -> None:
        """Check that the other settings allow ``model.anomaly=forecast``."""
        if self.history:
            raise ConfigError("model.anomaly=forecast scores frames; it cannot use model.history=true.")
        if self.encoder == NO_ENCODER or self.probe_stride:
            raise ConfigError(
                "model.anomaly=forecast predicts the encoder's features of every frame. Name a model.encoder, such as "
                "resnet18, and set model.probe_stride=0."
            )
        if self.bidirectional:
            raise ConfigError("model.anomaly=forecast predicts the next frame, so model.bidirectional must be false.")


@dataclass
class CNNConfig(VideoNetConfig):
    """The pooled features of frames: a baseline without a temporal network. ``layers`` has no effect."""


@dataclass
class CNNGRUConfig(VideoNetConfig):
    """Gated recurrent units over the features of frames."""

    layers: int = 2


@dataclass
class CNNTransformerConfig(VideoNetConfig):
    """A Transformer over the features of frames.

    Attributes:
        heads: attention heads; they must divide ``width``.
        longest: number of frames with learned position embeddings; for longer clips they are interpolated.
    """

    heads: int = 8
    longest: int = 128

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.heads < 1 or self.width % self.heads:
            raise ConfigError(f"model.heads={self.heads} cannot be used: it must divide model.width={self.width}.")


@dataclass
class CNNTCNConfig(VideoNetConfig):
    """A multi-stage temporal convolutional network (MS-TCN) over the features of frames.

    Attributes:
        layers: layers of each stage; layer l, counted from 0, sees the frames 2^l before and after.
        stages: number of stages. The first stage labels the frames, and each later stage corrects the labels of the
            stage before it. Outputs for whole clips come from the first stage.
        stage_width: channels of the stages after the first.
    """

    layers: int = 8
    stages: int = 4
    stage_width: int = 64

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("stages", "stage_width"):
            check_setting(getattr(self, name) >= 1, f"model.{name}", getattr(self, name), "at least 1")


@dataclass
class R2Plus1DConfig:
    """R(2+1)D-18, as EchoNet-Dynamic uses it.

    Attributes:
        width: channels of the stem and of the first level; each later level has twice as many. 64 is the original.
        blocks: residual blocks of each level. (2, 2, 2, 2) is the original.
        dropout: dropout probability before the heads.
    """

    width: int = 64
    blocks: tuple[int, int, int, int] = (2, 2, 2, 2)
    dropout: float = 0.0

    def __post_init__(self) -> None:
        check_setting(self.width >= 1, "model.width", self.width, "at least 1")
        if len(self.blocks) != 4 or min(self.blocks) < 1:
            raise ConfigError(f"model.blocks={self.blocks} cannot be used: it must be four numbers of at least 1.")
        check_setting(0 <= self.dropout < 1, "model.dropout", self.dropout, "from 0 to below 1")


@dataclass
class SNNConfig:
    """A convolutional spiking network; a frame of the video is a time step of the neurons.

    Attributes:
        widths: channels of each level; each halves height and width.
        depth: convolutions of a level.
        width: neurons of the last layer, which sees the whole frame.
        recurrent: the last layer also sees its own spikes from the previous frame.
        tau: time constant of the membrane voltage, in frames; it must be above 1.
        readout_tau: time constant of the readout neurons, which do not fire; it must be at least 1.
        dropout: dropout probability before the heads.
    """

    widths: tuple[int, ...] = (32, 64, 128, 256)
    depth: int = 1
    width: int = 256
    recurrent: bool = True
    tau: float = 2.0
    readout_tau: float = 4.0
    dropout: float = 0.0

    def __post_init__(self) -> None:
        if not self.widths or min(self.widths) < 1:
            raise ConfigError(f"model.widths={self.widths} cannot be used: it must be numbers of at least 1.")
        for name in ("depth", "width"):
            check_setting(getattr(self, name) >= 1, f"model.{name}", getattr(self, name), "at least 1")
        check_setting(self.tau > 1, "model.tau", self.tau, "above 1")
        check_setting(self.readout_tau >= 1, "model.readout_tau", self.readout_tau, "at least 1")
        check_setting(0 <= self.dropout < 1, "model.dropout", self.dropout, "from 0 to below 1")


@dataclass
class CNNSNNConfig(SNNConfig):
    """A spiking network whose first levels are analog: convolution, normalisation and ReLU on each frame.

    Attributes:
        analog_stages: number of analog (non-spiking) levels; at least one spiking level must remain.
    """

    analog_stages: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        allowed = f"at least 1 and below the number of stages, {len(self.widths)} (model.widths)"
        check_setting(1 <= self.analog_stages < len(self.widths), "model.analog_stages", self.analog_stages, allowed)
