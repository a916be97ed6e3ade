"""Plugin entry point: registers the encoder models, and the data sets, task and commands that go with them.

Classes and functions are referenced by ``module:name`` strings, so that this module does not import torch.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import (
    Card,
    ClipSpec,
    CommandSpec,
    DatasetSpec,
    LossSpec,
    MetricSpec,
    ModelSpec,
    Settings,
    TaskSpec,
)

if TYPE_CHECKING:
    from medvid.evaluation.scored import Scored

MEDVID_PLUGIN_API = (2, 4)

_CLIP_TASKS = ("classification", "multilabel", "regression", "ordinal")
_RECONSTRUCTION = ("reconstruction",)

_RECIPE: Settings = {
    "optimizer.lr": 1e-3,
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "optimizer.clip_norm": 1.0,
    "schedule.warmup": 0.05,
    "train.epochs": 20,
    "train.evaluate_every": 5,
}
_TINY: Settings = {"model.encoder": "videomae-tiny", "optimizer.lr": 1e-2, "train.batch_size": 2}
_SMALL: Settings = {"model.encoder": "videomae-mini"}
_PUBLISHED: Settings = {"model.grid": 0, "model.width": 0, "model.layers": 4, "model.heads": 16, "optimizer.lr": 1e-4}
"""The attentive probe as V-JEPA 2 and EchoJEPA train it."""

_BLOCK_CLASSES = (
    *("VJEPA2Layer", "VideoMAELayer"),  # transformers
    *("Block", "EvaBlock", "ConvNeXtBlock", "MetaFormerBlock"),  # timm
    *("MultiscaleBlock", "CNBlock", "BasicBlock"),  # torchvision
)
"""Class names of the repeated blocks of all encoders, which are the units for sharding."""

_POOLING_LAYERS = ("head", "classifier", "fc_norm", "attn_pool", "conv_head", "norm_head", "pre_logits")
"""The layers that make an encoder's pooled vector, which a head that reads the tokens does not use."""


def _make_card(summary: str) -> Card:
    return Card(summary=summary, code_license="Apache-2.0")


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """Register two heads for any encoder, and VideoMAE's pretraining."""
    from medvid_encoders.weights import WEIGHTS

    shared_card = Card(
        code_license="Apache-2.0",
        weights_license="none included; each has its own terms: medvid-run plugins weights",
        reproduced="the features and preprocessing of the original code, on test inputs; no published score",
        weights=WEIGHTS,
    )
    probe = _declare_probe(shared_card)
    return [probe, _declare_segmenter(probe), _declare_autoencoder(probe)]


def _declare_probe(card: Card) -> ModelSpec:
    """Declare ``probe``: an encoder with a head for the labels of clips, frames or studies."""
    from medvid_encoders.candidates import PROBE_CANDIDATES

    return ModelSpec(
        name="probe",
        tasks=(*_CLIP_TASKS, "frame_classification", "instants", "anomaly"),
        build="medvid_encoders.probe:Probe",
        config="medvid_encoders.config:ProbeConfig",
        implies="medvid_encoders.config:probe_implies",
        framing="medvid_encoders.framing:build_probe_framing",
        presets={
            # in clips of two frames, smoothing would outweigh any change of class
            "tiny": {**_TINY, "model.width": 16, "loss.smoothing": 0.0},
            "small": {**_SMALL, "model.head": "tcn", "model.grid": 8, "model.width": 32, "clip.sampling": "all"},
            "published": _PUBLISHED,
        },
        candidates=PROBE_CANDIDATES,
        clip=ClipSpec(frames=16, size=(224, 224), fixed_frames=True, fixed_size=True),
        recipe={**_RECIPE, "dataset": "motion-phantom", "loss": "by-task"},
        embedded={"dataset.question": "phase"},
        importers={"encoder": "medvid_encoders.importer:import_encoder"},
        recognises="medvid_encoders.importer:recognise",
        shard_units=_BLOCK_CLASSES,
        unused_parameters=(*(f"encoder.network.{layer}.*" for layer in _POOLING_LAYERS), "encoder.fc_norm.*"),
        card=replace(card, summary="A published encoder with a small head: predictions for clips, frames or studies."),
    )


def _declare_segmenter(probe: ModelSpec) -> ModelSpec:
    """Declare ``segmenter``, which shares its encoders, clips and loading of weights with ``probe``."""
    from medvid_encoders.candidates import SEGMENTER_CANDIDATES

    return replace(
        probe,
        name="segmenter",
        tasks=("segmentation", "points"),
        build="medvid_encoders.segmenter:Segmenter",
        config="medvid_encoders.config:SegmenterConfig",
        implies="medvid_encoders.config:encoder_implies",
        framing="",
        presets={"tiny": {**_TINY, "model.width": 32}, "small": _SMALL},
        recipe={**_RECIPE, "optimizer.lr": 3e-3, "train.batch_size": 2},
        candidates=SEGMENTER_CANDIDATES,
        embedded={},
        card=replace(probe.card, summary="A published encoder with a decoder over its tokens: masks and points."),
    )


def _declare_autoencoder(probe: ModelSpec) -> ModelSpec:
    """Declare ``masked-autoencoder``, which can start only from checkpoints that include VideoMAE's decoder."""
    weights_with_decoder = tuple(
        weights for weights in probe.card.weights if any("encoder_to_decoder" in key for key in weights.keys)
    )
    return ModelSpec(
        name="masked-autoencoder",
        tasks=_RECONSTRUCTION,
        build="medvid_encoders.pretrain.network:MaskedAutoencoder",
        config="medvid_encoders.config:AutoencoderConfig",
        implies="medvid_encoders.config:autoencoder_implies",
        presets={
            "tiny": _TINY,
            "small": {
                "model.encoder": "videomae-mini",
                "model.mask_ratio": 0.75,
                "model.normalise_targets": False,
                "optimizer.lr": 2e-3,
            },
        },
        clip=probe.clip,
        recipe={
            **_RECIPE,
            "dataset": "unlabelled-videos",
            "optimizer.lr": 1e-4,
            "optimizer.betas": (0.9, 0.95),
            "train.epochs": 100,
            "augment.crop": 0.5,
            "split.val": 0.05,
            "split.test": 0.05,
            "evaluate.overlays": 0,
        },
        importers=probe.importers,
        shard_units=_BLOCK_CLASSES,
        card=replace(
            probe.card,
            summary="VideoMAE's pretraining, which needs no labels: see medvid-run pretrain.",
            paper="Tong et al., VideoMAE, NeurIPS 2022",
            weights=weights_with_decoder,
        ),
    )


@hookimpl
def medvid_datasets() -> list[DatasetSpec]:
    """Register the data sets for studies of several views, and for videos without labels."""
    studies = "medvid_encoders.studies"
    return [
        DatasetSpec(
            name="studies",
            tasks=_CLIP_TASKS,
            can_read=f"{studies}:can_read",
            index=f"{studies}:index",
            unlabelled=f"{studies}:unlabelled",
            config=f"{studies}:StudiesConfig",
            defaults={"dataset.views": ()},  # a model must name its views
            card=_make_card(
                "A table studies.csv with the columns of a manifest, study_id and view: one case per study."
            ),
        ),
        DatasetSpec(
            name="unlabelled-videos",
            tasks=_RECONSTRUCTION,
            index="medvid_encoders.pretrain.task:index",
            urls=True,
            config="medvid_encoders.config:UnlabelledConfig",
            card=_make_card("All videos of a folder or table, for pretraining; labels are ignored."),
        ),
    ]


@hookimpl
def medvid_tasks() -> list[TaskSpec]:
    """Register the task of pretraining."""
    card = _make_card("Reconstruct the masked patches of a clip; needs no labels.")
    return [TaskSpec(name="reconstruction", task="medvid_encoders.pretrain.task:Reconstruction", card=card)]


@hookimpl
def medvid_losses() -> list[LossSpec]:
    """Register the loss of pretraining."""
    build = "medvid_encoders.pretrain.task:ReconstructionLoss"
    card = _make_card("The network's error in reconstructing masked patches.")
    return [LossSpec(name="reconstruction", tasks=_RECONSTRUCTION, build=build, card=card)]


@hookimpl
def medvid_metrics() -> list[MetricSpec]:
    """Register the metric of pretraining."""
    build = "medvid_encoders.pretrain.task:ReconstructionError"
    card = _make_card("Mean squared error of masked patches.")
    return [
        MetricSpec(name="reconstruction-error", tasks=_RECONSTRUCTION, build=build, higher_is_better=False, card=card)
    ]


@hookimpl
def medvid_commands() -> list[CommandSpec]:
    """Register the commands ``pretrain`` and ``features``."""
    pretrain_card = _make_card("train an encoder on videos without labels")
    features_card = _make_card("cache a frozen encoder's features")
    return [
        CommandSpec(name="pretrain", module="medvid_encoders.pretrain.command", card=pretrain_card),
        CommandSpec(name="features", module="medvid_encoders.precompute", card=features_card),
    ]


@hookimpl
def medvid_scored(scored: Scored) -> None:
    """Write the results of pretraining."""
    if scored.trained and scored.scorer.outputs[0].task in _RECONSTRUCTION:
        from medvid_encoders.pretrain.results import write_results

        write_results(scored)
