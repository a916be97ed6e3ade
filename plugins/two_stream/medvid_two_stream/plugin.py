"""The plugin's entry point: it registers the gait models, their loss and their preprocessor. Imports no torch.

The models are ``two-stream`` and its three baselines: ``cnn-lstm``, ``attention-branch`` and ``cross-attention``.
A *preset* is a fixed set of settings, such as ``tiny``. With ``preset=auto``, the planner instead chooses one of the
model's *candidates* to suit the data and the machine. Strings such as ``module:name`` are imported only when needed.
"""

from typing import Any

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ClipSpec, Head, LossSpec, ModelSpec, PreprocessorSpec, Settings

MEDVID_PLUGIN_API = (2, 11)

_PAPER = "Chen et al., Two-stream 3D CNN with optical flow for adult spinal deformity, from videos of gait, 2023"
_UPSTREAM = "https://github.com/ChenKaiXuSan/Two_Stream_PyTorch"
_BASELINES_UPSTREAM = "https://github.com/ChenKaiXuSan/Skeleton_ASD_PyTorch"

# normalised as PyTorchVideo's Kinetics weights were trained
_CLIP = ClipSpec(frames=17, size=(224, 224), mean=(0.45, 0.45, 0.45), std=(0.225, 0.225, 0.225))

_PHANTOM_SETTINGS: Settings = {
    "preprocess.person": "background",
    "preprocess.mask": "background",
    "preprocess.flow": "dis",
    "preprocess.joints": "data",
    "preprocess.size": 96,
    # one video of each patient: more patients to validate and test on in the same time
    "dataset.patients": 120,
    "dataset.videos_per_patient": (1, 1),
    "split.val": 0.2,
    "split.test": 0.25,
}
"""Settings for the synthetic gait phantom. Its camera is static, so no network has to be downloaded."""

_TINY_PRESET: Settings = {
    "clip.frames": 4,
    "clip.size": (32, 32),
    "optimizer.lr": 1e-2,
    "train.batch_size": 2,
}

_SMALL_PRESET: Settings = {
    "clip.frames": 16,
    "clip.size": (64, 64),
    "optimizer.lr": 1e-3,
    "train.epochs": 20,
    "train.batch_size": 8,
    "train.evaluate_every": 4,
}

_TINY_TRUNK: Settings = {"model.width": 8, "model.blocks": (1, 1, 1, 1), "model.dropout": 0.0}
_SMALL_TRUNK: Settings = {"model.width": 8, "model.blocks": (1, 1, 1, 1)}

_SMALL_LSTM: Settings = {"model.features": 64, "model.hidden": 64}

_SLOW_RESNET_PRESETS = {"tiny": {**_TINY_PRESET, **_TINY_TRUNK}, "small": {**_SMALL_PRESET, **_SMALL_TRUNK}, "full": {}}

_TRUNK_IMPORTERS = {
    "slow": "medvid_two_stream.importer:import_slow",
    "torchvision": "medvid_two_stream.importer:import_torchvision",
    "timm": "medvid_two_stream.importer:import_timm",
}

_RECOGNISE_STREAM_WEIGHTS = "medvid_two_stream.backbones:recognise_for_streams"
_CONFIG_MODULE = "medvid_two_stream.config"


_WEIGHTS_LICENSE = (
    "none included; PyTorchVideo's Kinetics weights are Apache-2.0 and torchvision's BSD-3-Clause, both trained on "
    "data with terms of their own"
)


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """Register the two-stream network and its baselines."""
    return [_make_two_stream_spec(), _make_cnn_lstm_spec(), _make_attention_branch_spec(), _make_cross_attention_spec()]


def _make_spec(**model_fields: Any) -> ModelSpec:
    """Return a spec with the fields that all four models share: they read the same clips, and have the same recipe."""
    from medvid_two_stream.methods import RECIPE

    return ModelSpec(
        tasks=("classification",),
        clip=_CLIP,
        inherits_clips=False,
        recipe={"dataset": "gait-phantom", **RECIPE},
        embedded=_PHANTOM_SETTINGS,
        implies=f"{_CONFIG_MODULE}:get_implied_settings",
        capturable=True,
        **model_fields,
    )


def _make_two_stream_spec() -> ModelSpec:
    """Return the spec of ``two-stream``."""
    from medvid_two_stream.backbones import STREAM_BACKBONES
    from medvid_two_stream.candidates import list_two_stream_candidates
    from medvid_two_stream.methods import METHODS, ORIGINAL
    from medvid_two_stream.pretrained import KINETICS
    from medvid_two_stream.tables import TABLES

    return _make_spec(
        name="two-stream",
        build="medvid_two_stream.network.two_stream:TwoStream",
        config=f"{_CONFIG_MODULE}:TwoStreamConfig",
        presets={**_SLOW_RESNET_PRESETS, "original": ORIGINAL},
        candidates=list_two_stream_candidates(),
        methods=METHODS,
        variant=f"{_CONFIG_MODULE}:describe_variant",
        streams=f"{_CONFIG_MODULE}:list_two_stream_inputs",
        tables=TABLES,
        importers={**_TRUNK_IMPORTERS, "upstream": "medvid_two_stream.upstream_importer:import_upstream"},
        recognises=_RECOGNISE_STREAM_WEIGHTS,
        shard_units=("Block",),
        upstream_config=f"{_CONFIG_MODULE}:from_upstream",
        trainable={"heads": ("streams.*.head.*", "streams.*.blocks.5.*", "joint", "weights")},
        card=Card(
            summary=(
                "3D networks for a walking person's appearance (frames, masked or not) and motion (optical flow), "
                "trained separately or together. Single streams, early fusion and 2D networks are also possible."
            ),
            paper=f"{_PAPER}; the idea: Simonyan and Zisserman, NeurIPS 2014; the network: Feichtenhofer et al., "
            "SlowFast, ICCV 2019",
            upstream=_UPSTREAM,
            code_license="Apache-2.0",
            weights_license=_WEIGHTS_LICENSE,
            weights=(*STREAM_BACKBONES, KINETICS),
            reproduced=(
                "logits, losses and gradients of the original code, in all six of its combinations, on random "
                "weights (preset=original). The paper's scores are not reproduced, because its videos are private"
            ),
        ),
    )


def _make_cnn_lstm_spec() -> ModelSpec:
    """Return the spec of ``cnn-lstm``."""
    from medvid_two_stream.backbones import LSTM_BACKBONES
    from medvid_two_stream.candidates import list_cnn_lstm_candidates

    return _make_spec(
        name="cnn-lstm",
        build="medvid_two_stream.network.recurrent:CNNLSTM",
        config=f"{_CONFIG_MODULE}:CNNLSTMConfig",
        presets={
            "tiny": {
                **_TINY_PRESET,
                "model.trunk": "resnet18",
                "model.features": 8,
                "model.hidden": 8,
                "model.layers": 1,
                "optimizer.lr": 1e-3,
            },
            "small": {**_SMALL_PRESET, "model.trunk": "resnet18", **_SMALL_LSTM},
            "full": {},
        },
        candidates=list_cnn_lstm_candidates(model_settings=_SMALL_LSTM),
        streams=f"{_CONFIG_MODULE}:list_single_stream_inputs",
        importers={source: _TRUNK_IMPORTERS[source] for source in ("torchvision", "timm")},
        recognises="medvid_two_stream.backbones:recognise_for_lstm",
        card=Card(
            summary="An image network on each frame and an LSTM, with a prediction for every frame: a baseline.",
            paper="Donahue et al., CVPR 2015",
            upstream=_BASELINES_UPSTREAM,
            code_license="Apache-2.0",
            weights_license=_WEIGHTS_LICENSE,
            weights=LSTM_BACKBONES,
            reproduced="logits of the upstream code on random weights",
        ),
    )


def _make_attention_branch_spec() -> ModelSpec:
    """Return the spec of ``attention-branch``."""
    from medvid_two_stream.backbones import STREAM_BACKBONES
    from medvid_two_stream.candidates import list_attention_candidates

    return _make_spec(
        name="attention-branch",
        build="medvid_two_stream.network.attention:AttentionBranch",
        config=f"{_CONFIG_MODULE}:AttentionBranchConfig",
        heads=(Head(name="attention branch", output="*/branch", trained_by=({"loss": "two-stream"},)),),
        presets=_SLOW_RESNET_PRESETS,
        candidates=list_attention_candidates(model_settings={}),
        streams=f"{_CONFIG_MODULE}:list_single_stream_inputs",
        importers=_TRUNK_IMPORTERS,
        recognises=_RECOGNISE_STREAM_WEIGHTS,
        shard_units=("Block",),
        card=Card(
            summary="A 3D network with a branch that shows where to look and is also trained to classify.",
            paper="Fukui et al., Attention Branch Network, CVPR 2019",
            upstream=_BASELINES_UPSTREAM,
            code_license="Apache-2.0",
            weights_license=_WEIGHTS_LICENSE,
            weights=STREAM_BACKBONES,
            reproduced="number and shapes of the parameters of the upstream code",
        ),
    )


def _make_cross_attention_spec() -> ModelSpec:
    """Return the spec of ``cross-attention``."""
    from medvid_two_stream.backbones import STREAM_BACKBONES
    from medvid_two_stream.candidates import list_attention_candidates

    return _make_spec(
        name="cross-attention",
        build="medvid_two_stream.network.attention:CrossAttention",
        config=f"{_CONFIG_MODULE}:CrossAttentionConfig",
        presets=_SLOW_RESNET_PRESETS,
        candidates=list_attention_candidates(model_settings={"model.context": "flow"}),
        streams=f"{_CONFIG_MODULE}:list_cross_attention_inputs",
        importers=_TRUNK_IMPORTERS,
        recognises=_RECOGNISE_STREAM_WEIGHTS,
        shard_units=("Block",),
        card=Card(
            summary="A 3D network with cross-attention to the person's mask or optical flow.",
            paper="Vaswani et al., NeurIPS 2017 (attention)",
            upstream="https://github.com/ChenKaiXuSan/ClinicalGait-CrossAttention",
            code_license="Apache-2.0",
            weights_license=_WEIGHTS_LICENSE,
            weights=STREAM_BACKBONES,
            reproduced="output of the upstream fusion module, which there attends to a clinician's map instead",
        ),
    )


@hookimpl
def medvid_losses() -> list[LossSpec]:
    """Register the loss of the streams."""
    return [
        LossSpec(
            name="two-stream",
            tasks=("classification",),
            build="medvid_two_stream.losses:TwoStreamLoss",
            capturable=True,
            config="medvid_two_stream.config:TwoStreamLossConfig",
            card=Card(
                summary="Cross-entropy of every stream separately or of their fusion, as the network requires.",
                paper=_PAPER,
                code_license="Apache-2.0",
            ),
        )
    ]


@hookimpl
def medvid_preprocessors() -> list[PreprocessorSpec]:
    """Register ``gait``, which turns the video of a walking person into the networks' inputs."""
    return [
        PreprocessorSpec(
            name="gait",
            requires=("video",),
            provides=("video", "person_mask", "flow", "joints"),
            prepare="medvid_two_stream.preprocess.stages:prepare",
            config="medvid_two_stream.preprocess.config:GaitConfig",
            trial={
                "person": "background",
                "mask": "background",
                "flow": "dis",
                "joints": "data",
                "size": 64,
                "stride": 1,
            },
            card=Card(
                summary="The walking person in a steady square, every n-th frame, with mask, optical flow and joints.",
                paper="Ren et al., Faster R-CNN, NeurIPS 2015; He et al., Mask R-CNN, ICCV 2017; Teed and Deng, RAFT, "
                "ECCV 2020; Kroeger et al., DIS, ECCV 2016; Bazarevsky et al., BlazePose, CVPR workshop 2020",
                upstream="https://github.com/ChenKaiXuSan/Walk_Video_PyTorch",
                code_license="Apache-2.0",
                weights_license="none included; torchvision's are BSD-3-Clause, their training data have own terms",
            ),
        )
    ]
