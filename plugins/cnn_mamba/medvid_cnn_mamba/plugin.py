"""The plugin's entry point: it registers CNN-Mamba and its baselines. Imports no torch.

The models form three families: a timm encoder on each frame with a temporal network behind it (``cnn-mamba``, ``cnn``,
``cnn-gru``, ``cnn-transformer``, ``cnn-tcn``), a 3D network (``r2plus1d``), and spiking networks (``snn``,
``cnn-snn``). Each is described by a `ModelSpec`, which holds among other things:

- the *recipe*, its default training settings;
- *presets*, named changes to the recipe: ``tiny`` for tests, ``small`` for a quick run, and ``full``;
- *candidates*, the configurations from which ``preset=auto`` chooses one that suits the data and the time budget;
- *importers*, the functions that load each kind of pretrained weights;
- a *card* with its summary, paper and licence.

Code is named by references, ``"module:attribute"``, and is imported only when it is used.
"""

from dataclasses import replace

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ClipSpec, ModelSpec, Settings
from medvid_standard.pretrained import IMPORT_TIMM, TIMM

MEDVID_PLUGIN_API = (2, 11)

_CLIP_TASKS = ("classification", "multilabel", "regression", "ordinal")
_TASKS = (*_CLIP_TASKS, "frame_classification", "instants", "anomaly")

# -- Settings ----------------------------------------------------------------------------------------------------------

_CLIP = ClipSpec(frames=32, size=(112, 112))

_RECIPE: Settings = {
    "dataset": "motion-phantom",
    "loss": "by-task",
    "metrics": "auto",
    "optimizer.name": "adamw",
    "optimizer.lr": 3e-4,
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "optimizer.clip_norm": 1.0,
    "schedule.name": "cosine",
    "schedule.warmup": 0.05,
    "schedule.final_lr": 1e-6,
    "train.epochs": 45,
    "train.batch_size": 16,
    "train.ema": 0.999,
}

_IMPORTERS = {
    "timm": IMPORT_TIMM,
    "dinov2": IMPORT_TIMM,  # stored runs and model files refer to this name
    "other-task": "medvid_cnn_mamba.importer:import_other_task",
}

_TINY_PRESET: Settings = {
    "clip.frames": 4,
    "clip.size": (32, 32),
    "optimizer.lr": 1e-2,
    "schedule.warmup": 0.0,
    "train.batch_size": 2,
    "train.ema": 0.0,
}

_SMALL_PRESET: Settings = {
    "clip.frames": 16,
    "clip.size": (64, 64),
    "dataset.patients": 160,
    "optimizer.lr": 1e-3,
    "schedule.warmup": 0.0,
    "train.epochs": 12,
    "train.batch_size": 8,
    "train.ema": 0.0,
    "train.evaluate_every": 3,
}

_TINY_SPIKING: Settings = {"model.widths": (8, 16), "model.width": 16}
_SMALL_SPIKING: Settings = {"model.widths": (16, 32, 64), "model.width": 96}
_TINY_R2PLUS1D: Settings = {"model.width": 4, "model.blocks": (1, 1, 1, 1)}
_SMALL_R2PLUS1D: Settings = {"model.width": 16, "model.blocks": (1, 1, 1, 1)}

_ECHONET_PRESET: Settings = {
    "optimizer.name": "sgd",
    "optimizer.lr": 1e-4,
    "optimizer.momentum": 0.9,
    "optimizer.weight_decay": 1e-4,
    "optimizer.decay": "all",
    "optimizer.clip_norm": 0.0,
    "schedule.name": "step",
    "schedule.every": 15,
    "schedule.gamma": 0.1,
    "schedule.warmup": 0.0,
    "train.epochs": 45,
    "train.batch_size": 20,
    "train.ema": 0.0,
}
"""How EchoNet-Dynamic was trained (Ouyang et al., Nature 2020, and their code), from weights trained on Kinetics."""

_SHARD_UNITS = ("MambaLayer", "BasicBlock", "Bottleneck", "InvertedResidual", "EdgeResidual", "ConvNeXtBlock", "Block")
"""The class names of repeated blocks, by which a network is sharded: ours, and those of timm's common networks."""

# -- Cards -------------------------------------------------------------------------------------------------------------

_CNN_MAMBA_CARD = Card(
    summary=(
        "An image network on each frame, optionally a second one on the changes between frames, and Mamba "
        "layers over time. It predicts classes, grades, numbers, frame labels and anomaly scores."
    ),
    paper=(
        "Gu and Dao, Mamba, COLM 2024 (the layers); the whole is a design of our own. The project it follows "
        "(CNN-Mamba for action, anomaly and disease progression) published only a README and a block diagram, but no "
        "model, training code, weights or results"
    ),
    upstream="https://github.com/shadynagy111-eng/Mamba-Accelerated-Medical-Video-Analysis",
    code_license="Apache-2.0",
    weights_license="none included; those of timm have terms of their own",
    reproduced="nothing: there is nothing published to reproduce",
)
_CNN_CARD = Card(
    summary="An image network on each frame and the mean over frames: a baseline that ignores frame order.",
    code_license="Apache-2.0",
)
_GRU_CARD = Card(
    summary="An image network on each frame and gated recurrent units over the sequence.",
    paper="Cho et al., EMNLP 2014",
    code_license="Apache-2.0",
)
_TRANSFORMER_CARD = Card(
    summary="An image network on each frame and a Transformer encoder over the sequence.",
    paper="Vaswani et al., NeurIPS 2017",
    code_license="Apache-2.0",
)
_TCN_CARD = Card(
    summary=(
        "An image network on each frame and temporal convolutions in several stages, each of which "
        "corrects the one before: for the phases of long videos."
    ),
    paper="Farha and Gall, MS-TCN, CVPR 2019",
    code_license="Apache-2.0",
)
_R2PLUS1D_CARD = Card(
    summary="R(2+1)D-18, space and time convolved in turn: the network of EchoNet-Dynamic.",
    paper="Tran et al., CVPR 2018; Ouyang et al., Nature 2020",
    upstream="https://github.com/echonet/dynamic",
    code_license="Apache-2.0",
)
_SNN_CARD = Card(
    summary="Spiking network: leaky integrate-and-fire neurons, with one time step per frame.",
    paper="Fang et al., ICCV 2021 and Science Advances 2023 (SpikingJelly)",
    code_license="Apache-2.0",
)
_CNN_SNN_CARD = Card(
    summary="Hybrid: non-spiking (analog) convolutions on each frame, followed by spiking layers.",
    paper="Fang et al., Science Advances 2023 (SpikingJelly)",
    code_license="Apache-2.0",
)


# -- Specs -------------------------------------------------------------------------------------------------------------


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """Register CNN-Mamba and the baselines that it is compared with."""
    return [
        _make_cnn_mamba_spec(),
        _make_encoder_spec(
            "cnn", build="build_cnn", config="CNNConfig", card=_CNN_CARD, small_sizes={}, streaming=True
        ),
        _make_encoder_spec(
            "cnn-gru",
            build="build_cnn_gru",
            config="CNNGRUConfig",
            card=_GRU_CARD,
            small_sizes={"model.layers": 1},
            streaming=True,
        ),
        _make_encoder_spec(
            "cnn-transformer",
            build="build_cnn_transformer",
            config="CNNTransformerConfig",
            card=_TRANSFORMER_CARD,
            small_sizes={"model.layers": 2, "model.heads": 4},
        ),
        _make_encoder_spec(
            "cnn-tcn",
            build="build_cnn_tcn",
            config="CNNTCNConfig",
            card=_TCN_CARD,
            small_sizes={"model.layers": 6, "model.stages": 2, "model.stage_width": 32},
        ),
        _make_r2plus1d_spec(),
        _make_spiking_spec("snn", config="SNNConfig", cost=0.45, card=_SNN_CARD),
        _make_spiking_spec("cnn-snn", config="CNNSNNConfig", cost=0.4, card=_CNN_SNN_CARD),
    ]


def _make_cnn_mamba_spec() -> ModelSpec:
    """Return the spec of CNN-Mamba, which also has predefined comparisons (``compare --table``)."""
    from medvid_cnn_mamba.tables import TABLES

    spec = _make_encoder_spec(
        "cnn-mamba",
        build="build_cnn_mamba",
        config="CNNMambaConfig",
        card=_CNN_MAMBA_CARD,
        small_sizes={"model.layers": 2},
        streaming=True,
        has_decoder=True,
    )
    return replace(spec, variant="medvid_cnn_mamba.candidates:describe_variant", tables=TABLES)


def _make_encoder_spec(
    name: str,
    *,
    build: str,
    config: str,
    card: Card,
    small_sizes: Settings,
    streaming: bool = False,
    has_decoder: bool = False,
) -> ModelSpec:
    """Return the spec of a model that consists of a timm encoder and a temporal network.

    Args:
        name: the model's name.
        build: the name of its builder function in the module ``network``.
        config: the name of its settings class in the module ``config``.
        card: its model card.
        small_sizes: the size of its temporal network in the presets ``tiny`` and ``small`` and in its candidates; empty
            if it has no temporal network.
        streaming: whether it can predict frame by frame.
        has_decoder: whether it supports ``model.decoder``, which revises the frames' classes over a whole recording.
    """
    from medvid_cnn_mamba.candidates import WEIGHTS, list_encoder_candidates

    has_temporal_network = bool(small_sizes)
    # A small temporal network also gets the changes between frames, because it would otherwise need far more videos.
    small_settings = {"model.width": 96, **small_sizes, "model.motion": has_temporal_network}
    return ModelSpec(
        name=name,
        tasks=_TASKS,
        build=f"medvid_cnn_mamba.network:{build}",
        config=f"medvid_cnn_mamba.config:{config}",
        presets={
            "tiny": {**_TINY_PRESET, "model.encoder": "test_resnet", "model.width": 16, **small_sizes},
            "small": {**_SMALL_PRESET, "model.encoder": "test_resnet", **small_settings},
            "full": {},
        },
        candidates=list_encoder_candidates(small_settings, has_decoder=has_decoder),
        implies="medvid_cnn_mamba.candidates:get_implied_settings",
        recognises=TIMM,  # --weights also takes timm's weights that the card does not list
        inherits_clips=False,  # a preset's clip settings override those of a model file in --weights
        streaming=streaming,
        shard_units=_SHARD_UNITS,
        capturable=True,  # training may replay it as a CUDA graph
        clip=_CLIP,
        recipe=_RECIPE,
        importers=_IMPORTERS,
        card=replace(card, weights=WEIGHTS),
    )


def _make_spiking_spec(name: str, config: str, cost: float, card: Card) -> ModelSpec:
    """Return the spec of a spiking network. ``cost`` is its small size's CPU seconds per million training pixels."""
    from medvid_cnn_mamba.candidates.general import make_scratch_candidate

    return ModelSpec(
        name=name,
        tasks=_TASKS,
        build="medvid_cnn_mamba.network.spiking:SpikingNet",
        config=f"medvid_cnn_mamba.config:{config}",
        presets={"tiny": {**_TINY_PRESET, **_TINY_SPIKING}, "small": {**_SMALL_PRESET, **_SMALL_SPIKING}, "full": {}},
        candidates=(make_scratch_candidate(_SMALL_SPIKING, cost),),
        clip=_CLIP,
        recipe=_RECIPE,
        streaming=True,
        card=card,
    )


def _make_r2plus1d_spec() -> ModelSpec:
    from medvid_cnn_mamba.candidates.general import make_scratch_candidate

    return ModelSpec(
        name="r2plus1d",
        tasks=_CLIP_TASKS,
        build="medvid_cnn_mamba.network.r2plus1d:R2Plus1D",
        config="medvid_cnn_mamba.config:R2Plus1DConfig",
        presets={
            "tiny": {**_TINY_PRESET, **_TINY_R2PLUS1D},
            "small": {**_SMALL_PRESET, **_SMALL_R2PLUS1D},
            "full": {},
            "echonet": _ECHONET_PRESET,
        },
        candidates=(make_scratch_candidate(_SMALL_R2PLUS1D, cost=1.8),),
        shard_units=_SHARD_UNITS,
        clip=_CLIP,
        recipe=_RECIPE,
        importers={
            "kinetics": "medvid_cnn_mamba.importer:import_kinetics",
            "echonet": "medvid_cnn_mamba.importer:import_echonet",
        },
        card=_R2PLUS1D_CARD,
    )
