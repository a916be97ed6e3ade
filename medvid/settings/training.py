"""The settings ``optimizer.…``, ``schedule.…`` and ``train.…``."""

import math
from dataclasses import dataclass, field

from medvid_core.config.settings import LoopConfig, check_setting, require_choice
from medvid_core.errors import ConfigError


@dataclass
class TrainConfig(LoopConfig):
    """The settings ``train.…``: the planning before the training loop, the loop, and what is fitted after it.

    The attributes are listed by topic. Those of the loop itself, such as ``epochs``, are in `LoopConfig`. In a
    configuration, ``null`` stands for None.

    **Planning.** With ``preset=auto``, a planner chooses settings that suit the data and the time budget.

    Attributes:
        minutes: the time budget from which ``preset=auto`` plans; null: 15 on a CPU, 30 on Apple's GPU and
            120 on other GPUs.
        measure: whether ``preset=auto`` benchmarks this machine. With false, the plan does not depend on timings.
            null: it does, unless you set ``epochs`` or ``max_steps`` on a CPU and give no ``minutes``.
        method: the published training method to follow, such as ``paper``; empty: medvid's variant. The run lists each
            difference from the paper.
        short_run: whether ``method`` uses its settings for a short run instead of the paper's. null: it does, unless
            there is time for a quarter of the paper's epochs.

    **What is trained, saved and logged.**

    Attributes:
        trainable: which parameters to train: ``all``, or a selection that the model names, such as ``decoder``.
        save: save ``all`` weights, or only the ``trained`` ones. With ``trained``, the other weights are read from
            their published file, which must be available whenever the model is loaded.
        trackers: experiment trackers that follow the run: ``tensorboard``, ``wandb``, ``trackio``, or a plugin's.

    **Speed and disk space.**

    Attributes:
        tf32: whether training on a CUDA GPU uses the less precise TF32 format for float32 products; null: PyTorch's
            default, which is TF32 in convolutions but not in matrix products.
        cudnn_benchmark: whether training lets cuDNN time its kernels and take the fastest; null: PyTorch's default,
            which is off.
        cache_gb: gigabytes of disk on each host for decoded frames, and half as many for outputs computed on a CPU;
            0 for none; null for half of the free space, up to 100.
        feature_precision: the precision of a frozen encoder while it caches the features of training videos: ``no``
            (float32) or ``bf16``.

    **The data that are used.** A *case* is one video with its labels.

    Attributes:
        max_train_cases: the maximum number of training cases, spread over the patients; 0 for all.
        max_val_cases: the maximum number of validation cases; 0 for all. The videos of a study stay together.
        max_windows: the maximum number of a training video's ``clip.windows`` that are read; 0 for all.
        max_clips_per_case: the maximum number of training clips from one case, evenly spread; 0 for all.
        unlabelled: whether a segmentation model is also trained on videos without masks. null: ``preset=auto``
            decides, and other presets do so only with ``unlabelled_data``.
        unlabelled_data: a further folder or manifest of unlabelled videos. Any labels in it are ignored.
        partial_classes: the mask classes that were annotated in only some videos. In a video whose masks lack such a
            class, it is neither trained as background nor scored.

    **Classification and regression, after training.**

    Attributes:
        calibrate: whether case-level probabilities are calibrated on the validation cases once training ends.
        refit_probe: whether a linear probe is refitted with the validation cases, after they have decided its weight in
            the prediction. These cases can then no longer be used to calibrate or evaluate the model.
        motion_share: the weight, from 0 to 1, of the motion network in the prediction; the linear probe gets the rest.
            null: it is chosen on the validation cases.
        shrink: whether regression outputs are shrunk towards their baseline after training, by a factor fitted on
            held-out patients.
        video_shares: with ``shrink``, the network's weight in each regression output, from 0 to 1. Empty: fitted on
            held-out patients.

    **Temporal refinement of masks.**

    Attributes:
        temporal_steps: the steps for which ``model.temporal_stage`` is trained, after the rest of the network; null:
            as many as the rest has had, up to 600. It also sets the steps of Mamba in ``model.decoder``; null: 200.
        temporal_clips: the maximum number of clips, of 16 frames each, on which ``model.temporal_stage`` is trained.

    **Detection of anomalies and lesions.**

    Attributes:
        false_alarms_per_hour: how often an anomaly detector may raise an alarm in normal video. If the held-out normal
            video cannot support so low a rate, the model lists its most unusual moments, and raises no alarm.
        lesions: the mask classes that are tracked, listed and scored as lesions. ``null``: chosen from the data.
        lesion_threshold: the peak probability that a lesion needs; 0 keeps all. ``null``: chosen on the validation
            cases.
        lesion_level: the peak probability that each connected component of such a lesion needs. It is fitted, or set,
            with the threshold.
    """

    trainable: str = "all"
    save: str = "all"
    trackers: tuple[str, ...] = ()
    minutes: float | None = None
    calibrate: bool = False
    tf32: bool | None = None
    cudnn_benchmark: bool | None = None
    measure: bool | None = None
    refit_probe: bool = False
    motion_share: float | None = None
    shrink: bool = False
    video_shares: tuple[float, ...] = ()
    cache_gb: float | None = None
    temporal_steps: int | None = None
    temporal_clips: int = 32
    unlabelled: bool | None = None
    unlabelled_data: str = ""
    partial_classes: tuple[str, ...] = ()
    false_alarms_per_hour: float = 1.0
    lesions: tuple[str, ...] | None = None
    lesion_threshold: float | None = 0.0
    lesion_level: float = 0.0
    feature_precision: str = "no"
    max_train_cases: int = 0
    max_val_cases: int = 0
    max_windows: int = 0
    max_clips_per_case: int = 0
    method: str = ""
    short_run: bool | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_setting(self.minutes is None or 0 < self.minutes < math.inf, "train.minutes", self.minutes, "above 0")
        check_setting(self.temporal_clips >= 1, "train.temporal_clips", self.temporal_clips, "at least 1")
        for name in ("max_train_cases", "max_val_cases", "max_windows", "max_clips_per_case", "temporal_steps"):
            check_setting((getattr(self, name) or 0) >= 0, f"train.{name}", getattr(self, name), "0 or more")
        require_choice("train.save", self.save, ("all", "trained"))
        require_choice("train.feature_precision", self.feature_precision, ("no", "bf16"))
        check_setting(0 <= (self.motion_share or 0) <= 1, "train.motion_share", self.motion_share, "from 0 to 1")
        is_finite = self.cache_gb is None or 0 <= self.cache_gb < math.inf
        check_setting(is_finite, "train.cache_gb", self.cache_gb, "0 or more")
        for name, peak in (("threshold", self.lesion_threshold or 0), ("level", self.lesion_level)):
            check_setting(0 <= peak < 1, f"train.lesion_{name}", peak, "at least 0 and below 1")
        rate = self.false_alarms_per_hour
        check_setting(0 < rate <= 3600, "train.false_alarms_per_hour", rate, "above 0 and at most 3600")


@dataclass
class OptimizerConfig:
    """The optimiser.

    Attributes:
        name: ``adam``, ``adamw``, ``sgd`` with momentum, ``madgrad`` from the timm library, or ``muon``, which
            orthogonalises the updates of weight matrices and leaves the other parameters to AdamW. An optimiser that
            you give in Python has a name that begins with ``own-``.
        lr: learning rate at the start of the schedule.
        lr_scale: learning-rate factors by parameter name: ``{frames.encoder: 0.1}`` applies to names that begin like
            this, ``{"*.bias": 2}`` to names that end like this. If several patterns match, the longest is used.
        weight_decay: decoupled decay (adamw, muon), L2 penalty (all others).
        decay: which parameters get weight decay: ``all``, or only ``weights`` with two or more dimensions. The latter
            excludes biases, normalisation layers and what a layer exempts, such as the scan's matrix A.
        betas: decay rates of the running averages of adam and adamw.
        momentum: the momentum of sgd, madgrad and muon.
        clip_norm: largest gradient norm; larger ones are scaled down. 0: no clipping.
    """

    name: str = "adamw"
    lr: float = 1e-4
    lr_scale: dict[str, float] = field(default_factory=dict)
    weight_decay: float = 0.01
    decay: str = "all"
    betas: tuple[float, float] = (0.9, 0.999)
    momentum: float = 0.9
    clip_norm: float = 0.0

    @property
    def is_custom(self) -> bool:
        """Whether the optimiser is a custom one, passed as a Python object."""
        return self.name.startswith("own-")

    def __post_init__(self) -> None:
        if not self.is_custom:
            require_choice("optimizer.name", self.name, ("adam", "adamw", "sgd", "madgrad", "muon"))
        check_setting(0 < self.lr < math.inf, "optimizer.lr", self.lr, "above 0")
        factors = self.lr_scale.values()  # not checked to be numbers yet: a nested mapping comes through
        are_positive = all(isinstance(factor, int | float) and 0 < factor < math.inf for factor in factors)
        check_setting(are_positive, "optimizer.lr_scale", self.lr_scale, "names of parameters with factors above 0")
        require_choice("optimizer.decay", self.decay, ("all", "weights"))
        check_setting(all(0 <= beta < 1 for beta in self.betas), "optimizer.betas", self.betas, "from 0 to below 1")
        check_setting(0 <= self.momentum < 1, "optimizer.momentum", self.momentum, "from 0 to below 1")
        check_setting(self.weight_decay >= 0, "optimizer.weight_decay", self.weight_decay, "0 or more")
        check_setting(self.clip_norm >= 0, "optimizer.clip_norm", self.clip_norm, "0 or more")


@dataclass
class ScheduleConfig:
    """The learning-rate schedule.

    Attributes:
        name: ``cosine`` (half a cosine from ``optimizer.lr`` to ``final_lr``), ``poly`` (falls to ``final_lr`` with the
            remaining fraction of steps, raised to ``power``), ``step`` (multiplies the rate by ``gamma`` at intervals
            of ``every`` epochs), or ``constant``.
        final_lr: learning rate at the end of ``cosine`` and ``poly``.
        power: the exponent of ``poly``; 1 gives a straight line.
        gamma: the factor of ``step``.
        every: the number of epochs after which ``step`` applies its factor.
        warmup: fraction of all steps over which the rate rises linearly from 0.
        warmup_steps: length of that warm-up in steps; only one of ``warmup`` and ``warmup_steps`` may be above 0.
        unit: ``step`` changes the rate at every step; ``epoch`` holds it for a whole epoch.
    """

    name: str = "cosine"
    final_lr: float = 1e-6
    power: float = 1.0
    gamma: float = 0.1
    every: int = 30
    warmup: float = 0.0
    warmup_steps: int = 0
    unit: str = "step"

    def __post_init__(self) -> None:
        require_choice("schedule.name", self.name, ("cosine", "poly", "step", "constant"))
        require_choice("schedule.unit", self.unit, ("step", "epoch"))
        check_setting(self.power > 0, "schedule.power", self.power, "above 0")
        check_setting(0 < self.gamma <= 1, "schedule.gamma", self.gamma, "above 0, up to 1")
        check_setting(self.every >= 1, "schedule.every", self.every, "at least 1")
        check_setting(self.final_lr >= 0, "schedule.final_lr", self.final_lr, "0 or more")
        check_setting(0 <= self.warmup < 1, "schedule.warmup", self.warmup, "from 0 to below 1")
        check_setting(self.warmup_steps >= 0, "schedule.warmup_steps", self.warmup_steps, "0 or more")
        if self.warmup and self.warmup_steps:
            raise ConfigError(
                f"schedule.warmup={self.warmup:g} and schedule.warmup_steps={self.warmup_steps} both set the "
                "length of the warm-up. Set one of them to 0."
            )
