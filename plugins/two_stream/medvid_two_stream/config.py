"""Settings of the two-stream networks, of their baselines and of their loss. Nothing here imports torch.

A *stream* is one branch of a network: a backbone (the setting ``trunk``) and a classifier. Its *input* is one
*modality*, or several that are concatenated as channels. Each modality is computed from tensors of the batch.
For example, ``model.inputs=[masked-rgb,flow+mask]`` gives two streams:

| the stream's input | modalities | channels | batch keys |
| --- | --- | --- | --- |
| ``masked-rgb`` | ``masked-rgb`` | 3 | ``video``, ``person_mask`` |
| ``flow+mask`` | ``flow``, ``mask`` | 2 + 1 | ``flow``, ``person_mask`` |

"The original" is the published code of the two-stream paper, Two_Stream_PyTorch.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple

from medvid_core.config.settings import check_setting, require_choice
from medvid_core.errors import ConfigError, did_you_mean

PAIRED_JOINTS = ("shoulder", "elbow", "wrist", "hip", "knee", "ankle", "heel", "toe")
JOINTS = ("nose", *(f"{side} {name}" for name in PAIRED_JOINTS for side in ("left", "right")))
"""The order of the body joints in ``batch["joints"]``."""


class Modality(NamedTuple):
    """One kind of network input: the keys of the batch from which it is computed, and its number of channels."""

    batch_keys: tuple[str, ...]
    num_channels: int


MODALITIES: Mapping[str, Modality] = MappingProxyType(
    {
        "rgb": Modality(batch_keys=("video",), num_channels=3),
        "masked-rgb": Modality(batch_keys=("video", "person_mask"), num_channels=3),
        "mask": Modality(batch_keys=("person_mask",), num_channels=1),
        "flow": Modality(batch_keys=("flow",), num_channels=2),
        "skeleton": Modality(batch_keys=("joints",), num_channels=1 + len(PAIRED_JOINTS)),
    }
)
RGB_MODALITIES = frozenset({"rgb", "masked-rgb"})

PUBLISHED_WIDTH = 64
"""The number of stem channels in the published weights of the slow networks."""

SLOW_BLOCKS: Mapping[str, tuple[int, ...]] = MappingProxyType(
    {"slow_r50": (3, 4, 6, 3), "slow_r101": (3, 4, 23, 3), "slow_r152": (3, 8, 36, 3)}
)
"""Residual blocks of each stage of the slow pathway of SlowFast (Feichtenhofer et al., ICCV 2019)."""

TORCHVISION_VIDEO = ("r3d_18", "r2plus1d_18", "mvit_v2_s", "swin3d_t")
TORCHVISION_IMAGE = ("resnet18", "resnet50")
"""Networks of single frames that torchvision builds. timm builds all others."""

COMPACT = "compact"
"""Our own small network for clips, which has no published weights."""

CLIP_TRUNKS = (*SLOW_BLOCKS, *TORCHVISION_VIDEO)
TRUNKS = (*CLIP_TRUNKS, *TORCHVISION_IMAGE)
ORIGINAL_TRUNKS = ("slow_r50", "resnet50")
FUSIONS = ("separate", "sum", "concat", "learnt")


def split_modalities(input_name: str) -> tuple[str, ...]:
    """Return the modalities of an input: ``rgb+flow`` gives ``rgb`` and ``flow``."""
    return tuple(input_name.split("+"))


def count_channels(input_name: str) -> int:
    """Return the number of channels of an input."""
    return sum(MODALITIES[modality].num_channels for modality in split_modalities(input_name))


def list_batch_keys(inputs: Sequence[str]) -> tuple[str, ...]:
    """Return the keys that a batch must have for these inputs, without repeats. It always has ``video``."""
    batch_keys = ["video"]
    for input_name in inputs:
        for modality in split_modalities(input_name):
            batch_keys += MODALITIES[modality].batch_keys
    return tuple(dict.fromkeys(batch_keys))


def is_image_trunk(trunk: str) -> bool:
    """Return whether a trunk is a 2D network, which processes each frame independently."""
    return trunk not in (*CLIP_TRUNKS, COMPACT)


def _check_trunk(key: str, trunk: str, builtin_trunks: Sequence[str]) -> None:
    """Raise a `ConfigError` unless the trunk is built in or is a timm network."""
    if trunk in builtin_trunks:
        return
    import timm  # takes seconds

    if not timm.is_model(trunk):
        raise ConfigError(
            f"model.{key}={trunk!r} cannot be used: it must be one of {', '.join(builtin_trunks)}, "
            "or a network of timm."
            f"{did_you_mean(trunk, [*builtin_trunks, *timm.list_models()])}"
        )


def _check_input(key: str, input_name: str) -> None:
    """Raise a `ConfigError` unless the input consists of known modalities, none of them twice."""
    modalities = split_modalities(input_name)
    for modality in modalities:
        if modality not in MODALITIES:
            raise ConfigError(
                f"model.{key}: {modality!r} is not a known input.{did_you_mean(modality, MODALITIES)} "
                f"Known: {', '.join(MODALITIES)}, or several of them joined by '+', channel by channel."
            )
    has_duplicates = len(set(modalities)) != len(modalities)
    has_rgb_twice = RGB_MODALITIES.issubset(modalities)
    if has_duplicates or has_rgb_twice:
        raise ConfigError(f"model.{key}: {input_name!r} names the same input twice.")


@dataclass
class TrunkConfig:
    """The backbone network (trunk) that computes the features of a clip.

    Attributes:
        trunk: ``slow_r50``, ``slow_r101``, ``slow_r152`` (PyTorchVideo's layout), torchvision's ``r3d_18``,
            ``r2plus1d_18``, ``mvit_v2_s`` or ``swin3d_t``; or any network of timm, such as ``resnet18``, which looks
            at each frame alone.
        width: channels of the stem of a ``slow_…`` trunk; its levels have 4, 8, 16 and 32 times as many. Published
            weights need 64.
        blocks: residual blocks of the four levels of a ``slow_…`` trunk; empty: the usual numbers for that trunk.
        scratch: build a ``slow_…`` trunk as PyTorchVideo does for training from scratch: its stem spans three frames,
            and with ``compat`` its head pools 4 frames instead of 8.
        dropout: dropout probability before the classifier.
        compat: compute the same as the original code. Two classes then come from one logit, and the pretrained stem is
            discarded. The head averages over windows of 8x7x7, which gives the middle frames more weight.
            Use the preset ``original``, which also sets the clip and its normalisation.
    """

    trunk: str = "slow_r50"
    width: int = PUBLISHED_WIDTH
    blocks: tuple[int, ...] = ()
    scratch: bool = False
    dropout: float = 0.5
    compat: bool = False

    def __post_init__(self) -> None:
        _check_trunk("trunk", self.trunk, self.builtin_trunks)
        check_setting(self.width >= 1, "model.width", self.width, "at least 1")
        if self.blocks and (len(self.blocks) != 4 or min(self.blocks) < 1):
            raise ConfigError(f"model.blocks={self.blocks} cannot be used: it must be four numbers of at least 1.")
        check_setting(0 <= self.dropout < 1, "model.dropout", self.dropout, "from 0 to below 1")
        has_slow_trunk = any(trunk in SLOW_BLOCKS for trunk in self.active_trunks)
        sets_slow_options = self.width != PUBLISHED_WIDTH or self.blocks or self.scratch
        if sets_slow_options and not has_slow_trunk:
            raise ConfigError(
                f"model.width, model.blocks and model.scratch apply to slow networks only; {self.trunk} "
                "cannot be changed. Set model.width=64, model.blocks=[] and model.scratch=false."
            )
        non_original_trunks = [trunk for trunk in self.active_trunks if trunk not in ORIGINAL_TRUNKS]
        if self.compat and non_original_trunks:
            raise ConfigError(
                f"model.compat=true needs a trunk of the original: {', '.join(ORIGINAL_TRUNKS)}, "
                f"not {non_original_trunks[0]}."
            )

    @property
    def builtin_trunks(self) -> tuple[str, ...]:
        """The trunks that this model supports, besides those of timm."""
        return TRUNKS

    @property
    def active_trunks(self) -> tuple[str, ...]:
        """The trunk of each stream."""
        return (self.trunk,)


@dataclass
class TwoStreamConfig(TrunkConfig):
    """Networks with different inputs from the same clip, and the fusion of their predictions.

    Attributes:
        trunk: the backbone: any ``trunk`` that the model ``attention-branch`` accepts; or ``compact``, a small network
            that learns from random weights within minutes. The predictions of a 2D backbone are averaged over the
            clip.
        inputs: the input of each stream: ``rgb``, ``masked-rgb`` (the person alone), ``flow``, ``mask`` or ``skeleton``
            (the joints alone). ``+`` joins inputs as channels of one stream (early fusion), as in ``[rgb+flow+mask]``.
            A list with one entry gives a single stream.
        flow_trunk: trunk of the stream ``flow``; empty: the same as ``trunk``.
        fusion: how streams are combined. ``separate`` trains each stream separately and averages their probabilities
            (the original's different_loss). ``sum`` trains on the mean of their logits (sum_loss), and ``learnt`` on a
            mean with learnt weights. ``concat`` trains one classifier on the features of all streams.
        shuffled: look at the frames of a clip in random order, to find out how much can be recognised without their
            order.
    """

    inputs: tuple[str, ...] = ("rgb", "flow")
    flow_trunk: str = ""
    fusion: str = "separate"
    shuffled: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.inputs or len(set(self.inputs)) != len(self.inputs):
            raise ConfigError(f"model.inputs={self.inputs} cannot be used: name one or more different inputs.")
        for name in self.inputs:
            _check_input("inputs", name)
        if self.flow_trunk:
            _check_trunk("flow_trunk", self.flow_trunk, self.builtin_trunks)
            if "flow" not in self.inputs:
                raise ConfigError("model.flow_trunk is set, but model.inputs has no 'flow'. Leave it out.")
        require_choice("model.fusion", self.fusion, FUSIONS)
        if self.compat and self.fusion not in ("separate", "sum"):
            raise ConfigError(f"model.fusion={self.fusion} does not exist in the original. Set model.compat=false.")

    @property
    def builtin_trunks(self) -> tuple[str, ...]:
        """The trunks that this model supports, besides those of timm."""
        return (*TRUNKS, COMPACT)

    @property
    def active_trunks(self) -> tuple[str, ...]:
        """The trunk of each stream."""
        return tuple(self.get_trunk(name) for name in self.inputs)

    def get_trunk(self, input_name: str) -> str:
        """Return the trunk of the stream that reads an input."""
        if input_name == "flow" and self.flow_trunk:
            return self.flow_trunk
        return self.trunk


@dataclass
class AttentionBranchConfig(TrunkConfig):
    """A 3D network with an attention branch that weights its features by position (Fukui et al., CVPR 2019).

    Attributes:
        input: the input of the network: any one entry that ``inputs`` of the model ``two-stream`` accepts.
    """

    input: str = "rgb"

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_input("input", self.input)


@dataclass
class CrossAttentionConfig(TrunkConfig):
    """A 3D network whose features query a map of the same clip, by cross-attention over space and time.

    Attributes:
        input: the input of the network: any one entry that ``inputs`` of the model ``two-stream`` accepts.
        context: the map that the network attends to: ``mask`` (where the person is) or ``flow`` (how the person moves).
    """

    input: str = "rgb"
    context: str = "mask"

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_input("input", self.input)
        require_choice("model.context", self.context, ("mask", "flow"))


@dataclass
class CNNLSTMConfig:
    """An image network on each frame and an LSTM over the sequence, with a prediction at every frame.

    Attributes:
        trunk: any network of timm, such as ``resnet50`` or ``resnet18``.
        input: the input of the network: any one entry that ``inputs`` of the model ``two-stream`` accepts.
        features: number of features per frame.
        hidden: hidden size of the LSTM.
        layers: number of LSTM layers.
    """

    trunk: str = "resnet50"
    input: str = "rgb"
    features: int = 300
    hidden: int = 512
    layers: int = 2

    def __post_init__(self) -> None:
        _check_trunk("trunk", self.trunk, TORCHVISION_IMAGE)
        _check_input("input", self.input)
        for name in ("features", "hidden", "layers"):
            check_setting(getattr(self, name) >= 1, f"model.{name}", getattr(self, name), "at least 1")


@dataclass
class TwoStreamLossConfig:
    """Cross-entropy of all logits that a network trains.

    Attributes:
        average: take the mean over the streams, not their sum. The original does so only where a 3D and a 2D network
            are trained separately.
        class_weights: one factor per class; empty: all 1.
    """

    average: bool = False
    class_weights: tuple[float, ...] = ()


def list_two_stream_inputs(config: TwoStreamConfig) -> tuple[str, ...]:
    """Return the batch keys that the two-stream network reads."""
    return list_batch_keys(config.inputs)


def list_single_stream_inputs(config: AttentionBranchConfig | CNNLSTMConfig) -> tuple[str, ...]:
    """Return the batch keys that a single-stream network reads."""
    return list_batch_keys((config.input,))


def list_cross_attention_inputs(config: CrossAttentionConfig) -> tuple[str, ...]:
    """Return the batch keys that the cross-attention network reads, for its input and its context."""
    return list_batch_keys((config.input, config.context))


UPSTREAM_MODELS: Mapping[str, tuple[str, str]] = MappingProxyType(
    {"multi": ("slow_r50", ""), "single": ("resnet50", ""), "multi_single": ("slow_r50", "resnet50")}
)
"""For each value of the original's ``--model``: the trunk, and the flow stream's trunk if it differs."""

UPSTREAM_FUSIONS: Mapping[str, str] = MappingProxyType({"different_loss": "separate", "sum_loss": "sum"})


def from_upstream(arguments: Mapping[str, Any]) -> TwoStreamConfig:
    """Translate the original's ``model``, ``fusion`` and ``transfor_learning`` into settings, with ``compat`` on.

    Raises:
        ConfigError: an unknown argument, a value that the original does not have, or its fusion ``concat``, which has
            no code there.
    """
    valid_values = {"model": UPSTREAM_MODELS, "fusion": UPSTREAM_FUSIONS, "transfor_learning": (True, False)}
    for name, value in arguments.items():
        if name not in valid_values:
            raise ConfigError(
                f"{name!r} does not change the original's network.{did_you_mean(name, valid_values)} "
                f"These do: {', '.join(valid_values)}."
            )
        if value not in valid_values[name]:
            raise ConfigError(
                f"{name}={value!r} is not one of the original's: {', '.join(map(str, valid_values[name]))}."
            )
    trunk, flow_trunk = UPSTREAM_MODELS[arguments.get("model", "multi")]
    return TwoStreamConfig(
        trunk=trunk,
        flow_trunk=flow_trunk,
        fusion=UPSTREAM_FUSIONS[arguments.get("fusion", "different_loss")],
        scratch=not arguments.get("transfor_learning", True) and trunk in SLOW_BLOCKS,
        compat=True,
    )


def describe_variant(config: Mapping[str, Any]) -> str:
    """Describe how a network differs from the published two-stream network; see `ModelSpec.variant`."""
    trunk = config.get("trunk", TrunkConfig.trunk)
    has_published_size = config.get("width", PUBLISHED_WIDTH) == PUBLISHED_WIDTH and not config.get("blocks")
    if trunk == TrunkConfig.trunk and has_published_size:
        return ""
    difference = f"with the trunk {trunk}" + ("" if has_published_size else " at another size")
    return f"medvid's variant of two-stream, {difference}. The published method is train.method=paper"


def get_implied_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Limit a trial run with ``preset=tiny`` to the phantom's first patients: rendering one takes most of a second.

    Cross-validations and comparisons keep all patients, as their statistics need them.
    """
    is_trial = (
        settings.get("command") == "train"
        and settings.get("preset") == "tiny"
        and settings.get("dataset.name") == "gait-phantom"
    )
    return {"dataset.patients": 16} if is_trial else {}
