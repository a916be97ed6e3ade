"""What this distribution offers. Imports no torch."""

from dataclasses import replace

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ClipSpec, ModelSpec, Settings
from medvid_standard.pretrained import IMPORT_TIMM, TIMM

MEDVID_PLUGIN_API = (2, 11)

_CLIP_TASKS = ("classification", "multilabel", "regression", "ordinal")
_TASKS = (*_CLIP_TASKS, "frame_classification", "instants", "anomaly")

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
    "dinov2": IMPORT_TIMM,  # runs and model files name it
    "other-task": "medvid_cnn_mamba.importer:import_other_task",
}

_TINY: Settings = {
    "clip.frames": 4,
    "clip.size": (32, 32),
    "optimizer.lr": 1e-2,
    "schedule.warmup": 0.0,
    "train.batch_size": 2,
    "train.ema": 0.0,
}

_SMALL: Settings = {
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

_ECHONET: Settings = {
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

_BLOCKS = ("MambaLayer", "BasicBlock", "Bottleneck", "InvertedResidual", "EdgeResidual", "ConvNeXtBlock", "Block")
"""The repeated blocks: ours, and those of timm's common networks."""

_CNN_MAMBA = Card(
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
_CNN = Card(
    summary="An image network on each frame and the mean over frames: a baseline that ignores frame order.",
    code_license="Apache-2.0",
)
_GRU = Card(
    summary="An image network on each frame and gated recurrent units over the sequence.",
    paper="Cho et al., EMNLP 2014",
    code_license="Apache-2.0",
)
_ATTENTION = Card(
    summary="An image network on each frame and a Transformer encoder over the sequence.",
    paper="Vaswani et al., NeurIPS 2017",
    code_license="Apache-2.0",
)
_TCN = Card(
    summary=(
        "An image network on each frame and temporal convolutions in several stages, each of which "
        "corrects the one before: for the phases of long videos."
    ),
    paper="Farha and Gall, MS-TCN, CVPR 2019",
    code_license="Apache-2.0",
)
_R2PLUS1D = Card(
    summary="R(2+1)D-18, space and time convolved in turn: the network of EchoNet-Dynamic.",
    paper="Tran et al., CVPR 2018; Ouyang et al., Nature 2020",
    upstream="https://github.com/echonet/dynamic",
    code_license="Apache-2.0",
)
_SNN = Card(
    summary="Spiking network: leaky integrate-and-fire neurons, with one time step per frame.",
    paper="Fang et al., ICCV 2021 and Science Advances 2023 (SpikingJelly)",
    code_license="Apache-2.0",
)
_CNN_SNN = Card(
    summary="Hybrid: non-spiking (analog) convolutions on each frame, followed by spiking layers.",
    paper="Fang et al., Science Advances 2023 (SpikingJelly)",
    code_license="Apache-2.0",
)


def _on_encoder(name: str, build: str, config: str, card: Card, streaming: bool = False, **sizes: int) -> ModelSpec:
    """Describe a network on a timm encoder.

    Args:
        name: of the model.
        build: its function in ``network``.
        config: its class in ``config``.
        card: what it is.
        streaming: whether it can answer frame by frame.
        sizes: of its temporal network, in the presets ``tiny`` and ``small`` and in plans. A small one also sees what
            changes between frames, or it would need far more videos.
    """
    from medvid_cnn_mamba.candidates import WEIGHTS, on_encoder

    temporal = {f"model.{key}": value for key, value in sizes.items()}
    small = {"model.width": 96, **temporal, "model.motion": bool(sizes)}
    return ModelSpec(
        name=name,
        tasks=_TASKS,
        build=f"medvid_cnn_mamba.network:{build}",
        config=f"medvid_cnn_mamba.config:{config}",
        presets={
            "tiny": {**_TINY, "model.encoder": "test_resnet", "model.width": 16, **temporal},
            "small": {**_SMALL, "model.encoder": "test_resnet", **small},
            "full": {},
        },
        candidates=on_encoder(small, has_decoder=name == "cnn-mamba"),
        implies="medvid_cnn_mamba.candidates:implies",
        recognises=TIMM,
        inherits_clips=False,
        streaming=streaming,
        shard_units=_BLOCKS,
        capturable=True,
        clip=_CLIP,
        recipe=_RECIPE,
        importers=_IMPORTERS,
        card=replace(card, weights=WEIGHTS),
    )


def _spiking(name: str, config: str, cost: float, card: Card) -> ModelSpec:
    """Describe a spiking network; ``cost`` is that of its small form, see `Candidate`."""
    from medvid_cnn_mamba.candidates import from_scratch

    return ModelSpec(
        name=name,
        tasks=_TASKS,
        build="medvid_cnn_mamba.network.spiking:SpikingNet",
        config=f"medvid_cnn_mamba.config:{config}",
        presets={"tiny": {**_TINY, **_TINY_SPIKING}, "small": {**_SMALL, **_SMALL_SPIKING}, "full": {}},
        candidates=(from_scratch(_SMALL_SPIKING, cost),),
        clip=_CLIP,
        recipe=_RECIPE,
        streaming=True,
        card=card,
    )


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """CNN-Mamba, and what it is compared with."""
    from medvid_cnn_mamba.candidates import from_scratch
    from medvid_cnn_mamba.tables import TABLES

    cnn_mamba = _on_encoder("cnn-mamba", "build_cnn_mamba", "CNNMambaConfig", _CNN_MAMBA, streaming=True, layers=2)
    return [
        replace(cnn_mamba, variant="medvid_cnn_mamba.candidates:describe_variant", tables=TABLES),
        _on_encoder("cnn", "build_cnn", "CNNConfig", _CNN, streaming=True),
        _on_encoder("cnn-gru", "build_cnn_gru", "CNNGRUConfig", _GRU, streaming=True, layers=1),
        _on_encoder("cnn-transformer", "build_cnn_transformer", "CNNTransformerConfig", _ATTENTION, layers=2, heads=4),
        _on_encoder("cnn-tcn", "build_cnn_tcn", "CNNTCNConfig", _TCN, layers=6, stages=2, stage_width=32),
        ModelSpec(
            name="r2plus1d",
            tasks=_CLIP_TASKS,
            build="medvid_cnn_mamba.network.r2plus1d:R2Plus1D",
            config="medvid_cnn_mamba.config:R2Plus1DConfig",
            presets={
                "tiny": {**_TINY, **_TINY_R2PLUS1D},
                "small": {**_SMALL, **_SMALL_R2PLUS1D},
                "full": {},
                "echonet": _ECHONET,
            },
            candidates=(from_scratch(_SMALL_R2PLUS1D, 1.8),),
            shard_units=_BLOCKS,
            clip=_CLIP,
            recipe=_RECIPE,
            importers={
                "kinetics": "medvid_cnn_mamba.importer:import_kinetics",
                "echonet": "medvid_cnn_mamba.importer:import_echonet",
            },
            card=_R2PLUS1D,
        ),
        _spiking("snn", "SNNConfig", 0.45, _SNN),
        _spiking("cnn-snn", "CNNSNNConfig", 0.4, _CNN_SNN),
    ]
