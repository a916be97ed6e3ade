"""Register the plugin's data sets, commands and writers. This module does not import torch."""

from typing import Any

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, CommandSpec, DatasetSpec, WriterSpec

MEDVID_PLUGIN_API = (2, 1)

_PHASE_TASKS = ("frame_classification",)


def _make_dataset_spec(name: str, tasks: tuple[str, ...], summary: str, folders: str, **references: str) -> DatasetSpec:
    """Return the spec of a public data set. ``references`` are ``module:name`` strings within this package."""
    module = "datasets." + name.replace("-", "_")
    references = {"can_read": f"{module}:can_read", "index": f"{module}:index", **references}
    import_paths: dict[str, Any] = {key: f"medvid_clinic.{reference}" for key, reference in references.items()}
    card = Card(summary=summary, code_license="Apache-2.0")
    return DatasetSpec(name=name, tasks=tasks, folders=tuple(folders.split()), card=card, **import_paths)


PUBLIC_DATASETS = (
    _make_dataset_spec(
        "mimic-iv-echo",
        ("regression", "classification", "ordinal"),
        "MIMIC-IV-ECHO 1.0: echo-record-list.csv, files/; DICOM studies, labelled by their reports.",
        folders="files",
        config="datasets.mimic_iv_echo:MimicConfig",
        hint="collect.summary:hint",
        unlabelled="datasets.mimic_iv_echo:unlabelled",
    ),
    _make_dataset_spec(
        "echonet-lvh",
        ("points", "regression"),
        "EchoNet-LVH: MeasurementsList.csv, Batch*/*.avi; walls and diameters, as lines and in cm.",
        folders="[Bb]atch*",
    ),
    _make_dataset_spec(
        "echonet-pediatric",
        ("regression",),
        "EchoNet-Pediatric: A4C/ and PSAX/ with FileList.csv and Videos/; the EF of each study.",
        folders="A4C PSAX",
        config="datasets.echonet_pediatric:PediatricConfig",
    ),
    _make_dataset_spec(
        "cholec80",
        _PHASE_TASKS,
        "Cholec80: videos/ or frames/, phase_annotations/, tool_annotations/; phases and tools, one frame a second.",
        folders="videos frames phase_annotations tool_annotations",
        config="datasets.cholec80:Cholec80Config",
        unlabelled="datasets.cholec80:unlabelled",
    ),
    _make_dataset_spec(
        "cholect50",
        _PHASE_TASKS,
        "CholecT50: videos/VID*/*.png, labels/VID*.json; phases, divided like Cholec80.",
        folders="videos labels",
        config="datasets.operations:VideoSplitConfig",
        unlabelled="datasets.cholect50:unlabelled",
    ),
    _make_dataset_spec(
        "autolaparo",
        _PHASE_TASKS,
        "AutoLaparo, task 1: videos/*.mp4, labels/label_*.txt; phases, one frame a second.",
        folders="videos labels",
        config="datasets.autolaparo:AutoLaparoConfig",
        unlabelled="datasets.operations:unlabelled",
    ),
)


@hookimpl
def medvid_datasets() -> list[DatasetSpec]:
    """Public data sets of echocardiograms and operations."""
    return [*PUBLIC_DATASETS]


@hookimpl
def medvid_commands() -> list[CommandSpec]:
    """Register ``cardiobench`` and ``data collect``."""
    collect_card = Card(summary="list the cines of a hospital's DICOM export in a manifest", code_license="Apache-2.0")
    cardiobench_card = Card(
        summary="write predictions as a table that CardioBench can score", code_license="Apache-2.0"
    )
    return [
        CommandSpec(name="cardiobench", module="medvid_clinic.cardiobench.command", card=cardiobench_card),
        CommandSpec(name="data collect", module="medvid_clinic.collect.command", card=collect_card),
    ]


@hookimpl
def medvid_writers() -> list[WriterSpec]:
    """Register the writers of DICOM results for the PACS."""
    return [
        WriterSpec(
            name="dicom",
            build="medvid_clinic.results.writer:DicomWriter",
            card=Card(summary="For the PACS: a Segmentation and an overlay of each cine, and a report of each study."),
        ),
        WriterSpec(
            name="dicom-labelmap",
            build="medvid_clinic.results.writer:LabelMapWriter",
            card=Card(summary="The same with masks as label maps: smaller, but fewer viewers read them."),
        ),
    ]
