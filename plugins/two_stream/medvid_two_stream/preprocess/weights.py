"""Pretrained torchvision networks for preprocessing. Their weights must be in the download folder, or loading fails."""

import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import urlsplit

import torch
import torchvision.models  # names are looked up there
from torch import nn

from medvid_core.errors import CheckpointError, ConfigError, shell_quote
from medvid_core.weights import get_download_folder, read_state

_ZERO_EPSILON_MODELS = ("fasterrcnn_resnet50_fpn", "maskrcnn_resnet50_fpn")
"""Their published weights were trained with a batch norm epsilon of 0, as torchvision also sets it."""

_AUXILIARY_HEAD_MODELS = ("deeplabv3_resnet50", "deeplabv3_mobilenet_v3_large")
"""Their published files contain an auxiliary head, which is used only in training."""


def advise_fetching(url: str, path: Path) -> str:
    """Return the sentence with the command that downloads a missing file."""
    curl = "curl.exe" if os.name == "nt" else "curl"  # in PowerShell, the short name stands for another program
    return f"To fetch it, type `{curl} -fL --create-dirs -o {shell_quote(path)} {shell_quote(url)}`."


@dataclass
class TorchvisionModel:
    """The value of a preprocessing setting: a pretrained torchvision network, or a method that needs no network.

    Attributes:
        key: the ``preprocess`` setting that selects it, for error messages.
        name: the network's name in torchvision, or one of ``weightless_methods``.
        weightless_methods: the values of the setting that need no weights.
    """

    key: str
    name: str
    weightless_methods: Sequence[str]
    _built: dict[torch.device, nn.Module] = field(default_factory=dict, repr=False)

    def __getstate__(self) -> dict[str, Any]:
        """Pickle without the built networks, which another process builds again."""
        return {**self.__dict__, "_built": {}}

    @property
    def needs_weights(self) -> bool:
        """Whether the method is a network, and so needs weights."""
        return self.name not in self.weightless_methods

    @property
    def weights_entry(self) -> Any:
        """torchvision's entry for the published weights."""
        return torchvision.models.get_model_weights(self.name).DEFAULT

    @property
    def file(self) -> str:
        """Name of the published file."""
        return PurePosixPath(urlsplit(self.weights_entry.url).path).name

    def find(self) -> Path:
        """Return the published file.

        Raises:
            ConfigError: the file is missing; the message says how to get it, and which methods need none.
        """
        path = get_download_folder() / self.file
        if path.is_file():
            return path
        substitutes = " or ".join(f"preprocess.{self.key}={name}" for name in self.weightless_methods)
        raise ConfigError(
            f"preprocess.{self.key}={self.name} needs its published weights, the file {self.file} "
            f"({type(self.weights_entry).__module__}.{self.weights_entry}). "
            f"{advise_fetching(self.weights_entry.url, path)} "
            f"A new model can be trained without weights: {substitutes}."
        )

    def settings(self) -> Mapping[str, Any]:
        """Return what the network's outputs depend on besides libraries, for the cache key: the file's hash.

        Raises:
            ConfigError: the file is missing.
        """
        if not self.needs_weights:
            return {}
        with open(self.find(), "rb") as file:
            return {"weights": hashlib.file_digest(file, "sha256").hexdigest()}

    def load_network(self, device: torch.device) -> nn.Module:
        """Return the network in evaluation mode, built once per device.

        Raises:
            ConfigError: the file is missing. CheckpointError: it is damaged, or does not fit.
        """
        if device not in self._built:
            self._built[device] = self._build_pretrained().to(device).eval().requires_grad_(False)
        return self._built[device]

    def _build_pretrained(self) -> nn.Module:
        """Build the network, and load its published weights from the download folder."""
        path = self.find()
        state = read_state(path)
        options: dict[str, Any] = {}
        has_backbone = self.name not in ("raft_large", "raft_small")
        if has_backbone:
            options["weights_backbone"] = None
        if self.name in _AUXILIARY_HEAD_MODELS:
            options["aux_loss"] = True
        model: nn.Module = torchvision.models.get_model(self.name, weights=None, **options)
        for module in model.modules():
            if self.name in _ZERO_EPSILON_MODELS and isinstance(module, nn.BatchNorm2d):
                module.eps = torch.finfo(torch.float32).tiny  # it is rounded away, and PyTorch 2.10 refuses 0
        try:
            model.load_state_dict(state)
        except RuntimeError as error:
            raise CheckpointError(f"The weights in {path} do not fit {self.name}: {error}") from error
        return model

    def get_class_index(self, label: str) -> int:
        """Return the index of the network's class with this name."""
        names: list[str] = self.weights_entry.meta["categories"]
        return names.index(label)
