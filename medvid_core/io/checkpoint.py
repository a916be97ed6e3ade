"""Read and write training checkpoints and model files: safetensors with a JSON header, written atomically.

No pickle is written or read. Only the functions that touch tensors import torch.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError, safe_open

from medvid_core.caller import spell_option
from medvid_core.errors import CheckpointError, find_remedy, raise_if_unavailable
from medvid_core.io.files import atomic_write
from medvid_core.io.json import parse_json
from medvid_core.io.versions import upgrade_header

if TYPE_CHECKING:
    from torch import Tensor

HEADER_KEY = "medvid"
FORMAT = 1


def write(path: Path, tensors: Mapping[str, Tensor], header: Mapping[str, Any]) -> None:
    """Write a file atomically: a reader sees the old one or the new one, never half of it.

    Raises:
        CheckpointError: the file cannot be written (a full disk, a read-only folder); the old one is unchanged.
    """
    from safetensors.torch import save_file

    path.parent.mkdir(parents=True, exist_ok=True)
    contiguous = {name: tensor.detach().cpu().contiguous().clone() for name, tensor in tensors.items()}
    try:
        with atomic_write(path) as temporary:
            save_file(contiguous, temporary, metadata={HEADER_KEY: json.dumps({"format": FORMAT, **header})})
            with open(temporary, "rb+") as file:
                os.fsync(file.fileno())
            with suppress(OSError):  # not every file system has permissions
                temporary.chmod(temporary.parent.stat().st_mode & 0o666)  # safetensors lets only the owner read
    except (SafetensorError, OSError) as error:
        remedy = find_remedy(error) or "Make room, or choose another folder"
        raise CheckpointError(f"{path} cannot be written: {getattr(error, 'strerror', error)}. {remedy}.") from error


def read(path: Path) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the tensors and the header of a file written by `write`, of this or any earlier version.

    Raises:
        CheckpointError: the file is absent, damaged, not medvid's, or of a later version.
    """
    from safetensors.torch import load

    if not path.is_file():
        raise CheckpointError(f"There is no file {path}.")
    try:
        data = path.read_bytes()  # at once: a run may replace the file while it is read
        tensors: dict[str, Tensor] = load(data)
        header_length = int.from_bytes(data[:8], "little")  # a safetensors file begins with the length of its JSON
        metadata = parse_json(data[8 : 8 + header_length]).get("__metadata__", {})
    except (SafetensorError, OSError, ValueError) as error:
        raise_if_unavailable(error, str(path), CheckpointError)
        raise CheckpointError(f"{path} is damaged or not a safetensors file: {error}.") from error
    try:
        header = parse_json(metadata[HEADER_KEY])
    except (KeyError, ValueError) as error:
        raise CheckpointError(
            f"{path} was not written by medvid. To start from weights published elsewhere, add "
            f"{spell_option('source', 'KIND')}; to convert them: medvid-run import."
        ) from error
    header = upgrade_header(
        "checkpoint", header if isinstance(header, dict) else {}, FORMAT, path, CheckpointError, tensors
    )
    return tensors, header


def read_header(path: Path) -> dict[str, Any]:
    """Return the header of a file written by `write`, without reading its tensors; empty for any other file."""
    try:
        with safe_open(path, "numpy") as file:
            header = dict(parse_json(file.metadata()[HEADER_KEY]))
    except SafetensorError, OSError, KeyError, TypeError, ValueError:
        return {}
    try:
        return upgrade_header("checkpoint", header, FORMAT, path, CheckpointError)
    except CheckpointError:  # it is still medvid's own file, and `read` will report what is wrong with it
        return header
