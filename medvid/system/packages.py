"""A catalogue of medvid's own plugin packages, used to suggest the command that installs a missing one.

They are not published on a package index, so a missing one is installed from the same source as the core.
"""

import importlib.metadata
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from medvid_core.errors import shell_quote
from medvid_core.installer import CORE, pip_command, read_core_metadata, shorten_path
from medvid_core.io.json import parse_json

SCAN = "medvid-scan"
STANDARD = "medvid-standard"


@dataclass(frozen=True)
class Package:
    """A package of this repository.

    Attributes:
        folder: its folder under ``plugins``.
        offers: kind of component → the names it offers, separated by commas. For medvid-standard, only the models and
            commands are listed, so any other missing component may be in that package.
        needs: the other plugins that it depends on.
    """

    folder: str
    offers: Mapping[str, str]
    needs: tuple[str, ...] = (SCAN, STANDARD)


PACKAGES = {
    SCAN: Package("scan", {"command": "doctor"}, needs=()),
    STANDARD: Package(
        "standard",
        {
            "model": "unet, unet-points",
            "command": "board, calibrate, compare, cv, data, data pack, explain, preprocess, report, stream",
        },
        needs=(SCAN,),
    ),
    "medvid-vivim": Package("vivim", {"model": "vivim", "loss": "structure"}),
    "medvid-cnn-mamba": Package(
        "cnn_mamba", {"model": "cnn-mamba, cnn, cnn-gru, cnn-transformer, cnn-tcn, r2plus1d, snn, cnn-snn"}
    ),
    "medvid-medivista-sam": Package("mediVista_sam", {"model": "medivista-sam, sam2-video, sam3-video"}),
    "medvid-two-stream": Package(
        "two_stream",
        {
            "model": "two-stream, cnn-lstm, attention-branch, cross-attention",
            "loss": "two-stream",
            "preprocessor": "gait",
        },
    ),
    "medvid-encoders": Package(
        "encoders",
        {
            "model": "probe, segmenter, masked-autoencoder",
            "command": "pretrain, features",
            "dataset": "studies, unlabelled-videos",
            "task": "reconstruction",
            "loss": "reconstruction",
            "metric": "reconstruction-error",
        },
    ),
    "medvid-monai": Package(
        "monai",
        {
            "model": "monai-dynunet, monai-segresnet, monai-swinunetr",
            "loss": "monai-dice, monai-dice-ce, monai-dice-focal, monai-focal, monai-generalized-dice, monai-tversky",
            "metric": "monai-dice, monai-iou, monai-surface-dice, monai-hausdorff, monai-hd95, monai-assd",
        },
    ),
    "medvid-clinic": Package(
        "clinic",
        {
            "command": "cardiobench, data collect",
            "dataset": "mimic-iv-echo, echonet-lvh, echonet-pediatric, cholec80, cholect50, autolaparo",
            "writer": "dicom, dicom-labelmap",
        },
    ),
    "medvid-annotate": Package("annotate", {"command": "annotate"}, needs=(SCAN, STANDARD, "medvid-medivista-sam")),
    "medvid-deploy": Package("deploy", {"command": "export, push, pull, serve"}),
}


def suggest_missing_package(kind: str, name: str) -> str:
    """Return a sentence that names the missing package for a component, and its install command; else an empty string.

    Args:
        kind: ``model``, ``command``, ``dataset``, …
        name: as users type it, or ``distribution/name`` as model files store it.
    """
    stored_distribution, _, short_name = name.rpartition("/")
    for distribution, package in PACKAGES.items():
        is_listed = short_name in package.offers.get(kind, "").split(", ")
        is_offered = is_listed and stored_distribution in ("", CORE, distribution)
        if short_name and is_offered and not _is_installed(distribution):
            return f"The {kind} {short_name!r} is in the package {distribution}. Type: {install_command(distribution)}"
    if kind not in ("model", "command") and not _is_installed(STANDARD):
        return f"The {kind} {short_name!r} may be in the package {STANDARD}. Type: {install_command(STANDARD)}"
    return ""


def install_command(*requirements: str) -> str:
    """Return the command that installs into this environment, with the installer that installed medvid.

    Args:
        requirements: as pip takes them, such as ``medvid-vivim``, ``medvid-standard[dicom]`` or ``timm``; and options.
    """
    arguments: list[str] = []
    for requirement in requirements:
        name, extras = re.findall(r"([\w.-]*)(\[.*\])?", requirement)[0]
        if name in PACKAGES and not _is_installed(name):
            for needed in PACKAGES[name].needs:  # pip does not find them by itself
                if not _is_installed(needed):
                    arguments += _build_install_arguments(needed)
            arguments += _build_install_arguments(name, extras)
        else:  # an installed package is not looked up, so its name is enough to add an extra
            arguments.append(shell_quote(requirement))
    return " ".join([pip_command(), *dict.fromkeys(arguments)])


def _build_install_arguments(name: str, extras: str = "") -> list[str]:
    """Return pip's arguments for a missing package: from the core's git repository or checkout, or from wheels."""
    # Installers record a package's origin in ``direct_url.json`` (PEP 610), unless they found it by its name.
    origin = parse_json(read_core_metadata("direct_url.json") or "{}")
    folder = f"plugins/{PACKAGES[name].folder}"
    if "vcs_info" in origin:
        commit = origin["vcs_info"]["commit_id"]
        return [shell_quote(f"{name}{extras} @ git+{origin['url']}@{commit}#subdirectory={folder}")]
    if "dir_info" in origin and (checkout := Path.from_uri(origin["url"]) / folder).is_dir():
        editable_flag = "-e " if origin["dir_info"].get("editable") else ""
        return [editable_flag + shell_quote(f"{shorten_path(checkout)}{extras}")]
    return ["--find-links FOLDER_OF_WHEELS", shell_quote(f"{name}{extras}")]  # installers do not record that folder


def _is_installed(name: str) -> bool:
    return any(importlib.metadata.distributions(name=name))
