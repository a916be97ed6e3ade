"""The hooks that register this package's components; the long lists are in ``catalogue/``. Imports no torch."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import (
    BaselineSpec,
    Card,
    CommandSpec,
    PoolingSpec,
    ReaderSpec,
    TaskSpec,
    TrackerSpec,
    WriterSpec,
)
from medvid_standard.catalogue.common import LICENSE
from medvid_standard.catalogue.datasets import medvid_datasets as medvid_datasets
from medvid_standard.catalogue.losses import medvid_losses as medvid_losses
from medvid_standard.catalogue.metrics import medvid_metrics as medvid_metrics
from medvid_standard.catalogue.models import medvid_models as medvid_models

MEDVID_PLUGIN_API = (2, 11)
MEDVID_FORMERLY = ("medvid-core",)


@hookimpl
def medvid_tasks() -> list[TaskSpec]:
    """The tasks that the data sets, losses and metrics here support."""
    tasks = {
        "segmentation": ("pixels:Segmentation", "A class for every pixel."),
        "classification": ("clips:Classification", "One of several classes for a video."),
        "multilabel": ("clips:Multilabel", "Any number of labels for a video."),
        "frame_classification": ("frames:FrameClassification", "One of several classes for every frame."),
        "instants": ("instants:Instants", "Events without a duration, such as a heel strike."),
        "regression": ("regression:Regression", "One or several numbers for a video."),
        "ordinal": ("clips:Ordinal", "One of several grades, in rising order."),
        "anomaly": ("frames:Anomaly", "How abnormal every frame is."),
        "points": ("points:Points", "Points in every frame: landmarks, joints, the ends of a line."),
    }
    return [
        TaskSpec(name=name, task=f"medvid_standard.tasks.{reference}", card=Card(summary=summary, code_license=LICENSE))
        for name, (reference, summary) in tasks.items()
    ]


@hookimpl
def medvid_readers() -> list[ReaderSpec]:
    """File formats for cines from hospitals and imaging research."""
    readers = {
        "dicom": (".dcm .dicom", "DICOM cines, compressed or not."),
        "nifti": (".nii .nii.gz", "NIfTI volumes whose last axis is time."),
        "nrrd": (".nrrd", "NRRD volumes whose last axis is time, and 3D Slicer's sequences."),
    }
    return [
        ReaderSpec(
            name=name,
            suffixes=tuple(suffixes.split()),
            module=f"medvid_standard.formats.{name}",
            recognises="medvid_standard.formats.dicom:recognises" if name == "dicom" else "",
            notes="medvid_standard.formats.dicom_notes:notes" if name == "dicom" else "",
            recorded="medvid_standard.formats.recorded",
            located=name == "nifti",
            card=Card(summary=summary, code_license=LICENSE),
        )
        for name, (suffixes, summary) in readers.items()
    ]


@hookimpl
def medvid_writers() -> list[WriterSpec]:
    """Formats in which people correct predicted masks, or analyse predicted points."""
    writers = {
        "cvat": ("cvat_writer:CvatWriter", "Masks as XML that CVAT imports."),
        "coco": ("coco_writer:CocoWriter", "Masks as a COCO file for each video."),
        "nifti": ("nifti_writer:NiftiWriter", "Masks in the geometry of their NIfTI cine."),
        "seg-nrrd": ("seg_nrrd_writer:SegNrrdWriter", "Masks and frames as volumes that 3D Slicer opens."),
        "deeplabcut": ("deeplabcut_writer:DeepLabCutWriter", "Points with their likelihood, as DeepLabCut's table."),
    }
    return [
        WriterSpec(
            name=name, build=f"medvid_standard.annotations.{build}", card=Card(summary=summary, code_license=LICENSE)
        )
        for name, (build, summary) in writers.items()
    ]


@hookimpl
def medvid_commands() -> list[CommandSpec]:
    """Commands beyond training, scoring and predicting."""
    summaries = {
        "data": "check a data set before training: unreadable, mismatched, duplicated, imbalanced",
        "calibrate": "calibrate probabilities and choose thresholds on validation cases",
        "explain": "show which parts of a video support a model's prediction",
        "preprocess": "prepare the videos of a data set and cache the result",
        "cv": "cross-validate a model, search settings, train the final one",
        "compare": "compare models on the same cases: results, time, energy",
        "board": "train every installed model on the same questions, and rank them",
        "report": "rewrite the report of a finished run",
        "stream": "predict frame by frame as frames arrive, from a file, folder or camera",
    }
    commands = [
        CommandSpec(
            name=name,
            module=f"medvid_standard.tools.{'check' if name == 'data' else name}.command",
            card=Card(summary=summary, code_license=LICENSE),
        )
        for name, summary in summaries.items()
    ]
    pack_card = Card(summary="pack a data set into tar shards, in a folder or an object store", code_license=LICENSE)
    return [*commands, CommandSpec(name="data pack", module="medvid_standard.tools.pack.command", card=pack_card)]


@hookimpl
def medvid_trackers() -> list[TrackerSpec]:
    """Trackers that Accelerate supports."""
    trackers = {
        "tensorboard": ("TensorBoard", "Event files for TensorBoard, in the run directory."),
        "wandb": ("WandB", "Weights & Biases, offline unless WANDB_MODE says otherwise."),
        "trackio": ("Trackio", "trackio, a tracker without a server."),
    }
    return [
        TrackerSpec(
            name=name, build=f"medvid_standard.trackers:{class_name}", card=Card(summary=summary, code_license=LICENSE)
        )
        for name, (class_name, summary) in trackers.items()
    ]


@hookimpl
def medvid_poolings() -> list[PoolingSpec]:
    """Methods that pool the predictions for the videos of a study into one."""
    fixed = {
        "mean": "The mean of the videos' predictions: for findings that every view shows.",
        "median": "The median of the predictions: for numbers, where some videos are outliers.",
        "top": "The mean of the highest predictions: for a finding that few views show.",
    }
    fitted = {
        "views": "A weight for each view, fitted on the validation studies.",
        "attention": "A weight for each video from its features, fitted on the validation studies.",
    }
    module = "medvid_standard.layers.fitted_pooling"
    return [
        PoolingSpec(
            name=name,
            predict=f"{module}:{name}" if name in fitted else f"medvid.prediction.pooling.bags:{name}",
            fit=f"{module}:fit_{name}" if name in fitted else "",
            card=Card(summary=summary, code_license=LICENSE),
        )
        for name, summary in (fixed | fitted).items()
    ]


@hookimpl
def medvid_baselines() -> list[BaselineSpec]:
    """Baselines that need no network."""
    baselines = {
        "constant": ("trivial:constant", "The same prediction for every video: the best fit to the training cases."),
        "position": ("position:build_position", "The class that is usual at a frame's relative position."),
        "carry-forward": ("history:carry_forward", "The last of the numbers measured before."),
        "trend": ("history:trend", "The straight line through the numbers measured before, extrapolated."),
        "mixed-model": (
            "history:mixed_model",
            "What a linear mixed model, fitted to the training patients, expects from the numbers measured before.",
        ),
    }
    return [
        BaselineSpec(
            name=name,
            build=f"medvid_standard.baselines.{build}",
            card=Card(summary=summary, code_license=LICENSE),
        )
        for name, (build, summary) in baselines.items()
    ]
