"""Save a model as one safetensors file: its weights, with its `ModelInfo` in the header.

To save space, a file may omit its frozen tensors, and refer to the file of pretrained weights that holds them
(`FrozenWeightsFile`). Its header then has this entry::

    "base": {"file": "encoder.pth", "sha256": "9f2c…", "source": "timm", "entries": ["encoder.stem.weight", …]}
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from medvid_core.errors import (
    CheckpointError,
    join_truncated,
)
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.io.json import restore_dataclass
from medvid_core.models.build import get_model_info
from medvid_core.models.edited_layers import list_edited_layers
from medvid_core.runs.stored import StoredRun
from medvid_core.weights import get_download_folder

FROZEN_WEIGHTS_KEY = "base"
"""The key under which a model file's header and a run's record store a `FrozenWeightsFile`."""


def save_model(
    model: nn.Module, path: Path | str, extra: Mapping[str, Any] | None = None, base: FrozenWeightsFile | None = None
) -> None:
    """Write a model's weights and metadata to one safetensors file that `load_model` reads.

    ``extra`` holds further entries of the header. The frozen tensors that ``base`` lists are omitted.

    Raises:
        CheckpointError: layers were added, removed or replaced after the model was built.
    """
    model = getattr(model, "_orig_mod", model)  # unwrap torch.compile
    if isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel):
        model = model.module
    edited = list_edited_layers(model)
    if edited:
        raise CheckpointError(
            f"This network was edited after it was built, at {join_truncated(edited)}, "
            "so its file could not be loaded. Make the edit in a function, "
            "and give create_model the result of medvid.derive(MODEL, name=NAME, change=FUNCTION)."
        )
    write_model(model, path, extra, base)


def write_model(
    model: nn.Module, path: Path | str, extra: Mapping[str, Any] | None, base: FrozenWeightsFile | None
) -> None:
    """Like `save_model`, but without checking that the layers are still those that were built."""
    header = {"kind": "model", **get_model_info(model).to_header(), **(extra or {})}
    tensors = model.state_dict()
    if base is not None:
        header[FROZEN_WEIGHTS_KEY] = {key: value for key, value in dataclasses.asdict(base).items() if key != "folder"}
        tensors = {name: tensor for name, tensor in tensors.items() if name not in base.entries}
    checkpoint.write(Path(path), tensors, header)


@dataclass(frozen=True)
class FrozenWeightsFile:
    """A file of pretrained weights that holds the frozen tensors which a model file omits to save space.

    Attributes:
        file: its file name.
        sha256: the checksum of its content.
        source: the name of the importer that reads it.
        entries: the keys of the state dict that the model file omits.
        folder: where it was when training began; stored only in the run's record.
    """

    file: str
    sha256: str
    source: str
    entries: tuple[str, ...]
    folder: str = ""

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> FrozenWeightsFile:
        """Restore it from plain data.

        Raises:
            CheckpointError: a field is missing or unknown.
        """
        try:
            return restore_dataclass(FrozenWeightsFile, data)
        except TypeError as error:
            raise CheckpointError(f"The description of the weights a model starts from is damaged: {error}.") from error

    def find(self, model_path: Path) -> Path:
        """Return the file: next to the model file, where the run had it, or in PyTorch's cache of checkpoints.

        Raises:
            CheckpointError: it is in none of these places, or a different file has its name.
        """
        training_record = StoredRun.of_model(model_path).training_record
        training_folder = training_record.get(FROZEN_WEIGHTS_KEY, {}).get("folder")
        folders = [model_path.parent]
        if training_folder:
            folders.append(Path(training_folder))
        folders.append(get_download_folder())
        candidates = [folder / self.file for folder in folders if (folder / self.file).is_file()]
        for path in candidates:
            if sha256(path) == self.sha256:
                return path
        problem = f"{candidates[0]} has different content" if candidates else "it was not found"
        raise CheckpointError(
            f"{model_path} holds only the trained weights, and takes the rest from {self.file} "
            f"(sha256 {self.sha256}); {problem}. Put that file into {model_path.parent}."
        )
