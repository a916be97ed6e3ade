"""Helpers shared by the SAM 2 and SAM 3 wrappers: importing transformers, loading checkpoints, preparing frames."""

import copy
import importlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.system.packages import install_command
from medvid_core.data.cases import Batch
from medvid_core.errors import CheckpointError, ConfigError, raise_if_unavailable
from medvid_core.specs import OutputSpec

INSTALL_COMMAND = install_command("medvid-medivista-sam[sam2]")
CHECKPOINT_FILES = ("config.json", "model.safetensors")

ABSENT_LOGIT = -1024.0
"""The logit of an absent object. transformers assigns the same value to objects that it predicts to be occluded."""

Network = Any
"""A transformers model. It is untyped because transformers is optional and imported lazily."""


def import_modeling(name: str) -> Any:
    """Import the transformers module that implements a model, such as ``sam2_video``.

    Raises:
        ConfigError: the library is missing, too old or broken.
    """
    try:
        return importlib.import_module(f"transformers.models.{name}.modeling_{name}")
    except Exception as error:  # it imports many optional packages, and each fails in its own way
        cause: BaseException = error
        while cause.__cause__ is not None and "torchaudio" not in str(cause).lower():
            cause = cause.__cause__
        reason = " ".join(str(cause).split()).rstrip(".")
        advice = install_command("-U", "torchaudio") if "torchaudio" in reason.lower() else INSTALL_COMMAND
        raise ConfigError(
            f"This model needs transformers 5 or later, which cannot be imported ({reason}). Type: {advice}"
        ) from error


def require_weights_folder(files: Sequence[str], weights: str, advice: str) -> Path:
    """Return the folder given as ``model.weights``, after checking that it contains ``files``.

    Raises:
        ConfigError: ``model.weights`` is empty.
        CheckpointError: a file is missing.
    """
    if not weights:
        raise ConfigError(f"This model needs weights. {advice}")
    folder = Path(weights).expanduser()
    missing = [name for name in files if not (folder / name).is_file()]
    if missing:
        raise CheckpointError(f"model.weights={weights}: there is no {' and no '.join(missing)}. {advice}")
    return folder


def load_pretrained(
    model_class: Any, folder: Path, name: str, advice: str, edit_config: Callable[[Any], None] | None = None
) -> Network:
    """Load a transformers model from a local folder. On the meta device, only build it, without reading weights.

    ``edit_config`` modifies the folder's configuration in place before the model is built.

    Raises:
        CheckpointError: the files are damaged, incomplete, or those of another model.
    """
    try:
        config = model_class.config_class.from_pretrained(folder, local_files_only=True)
        if edit_config is not None:
            edit_config(config)
        if torch.get_default_device().type == "meta":
            return model_class(config)
        net, report = model_class.from_pretrained(
            folder,
            config=config,
            local_files_only=True,
            use_safetensors=True,
            dtype=torch.float32,
            output_loading_info=True,
        )
    except Exception as error:  # damaged or unrelated files fail in many ways
        raise_if_unavailable(error, f"{name} in {folder}", CheckpointError)
        raise CheckpointError(f"{folder} cannot be read as {name}: {error}. {advice}") from error
    missing_keys = sorted(report["missing_keys"])
    if missing_keys:
        weights_file = folder / CHECKPOINT_FILES[1]
        examples = ", ".join(missing_keys[:3])
        raise CheckpointError(f"{weights_file} lacks {len(missing_keys)} entries of {name}, e.g. {examples}. {advice}")
    # The loaded tensors lie at arbitrary offsets in a memory-mapped file. Copying them to freshly allocated memory
    # makes the results bitwise reproducible.
    return copy.deepcopy(net)


def make_tiny_tracker_config(side: int, width: int) -> dict[str, Any]:
    """Return the library's settings for a tiny tracker; ``width`` is a multiple of 64, at least 128."""
    return {
        "image_size": side,
        "prompt_encoder_config": {"hidden_size": width, "image_size": side},
        "mask_decoder_config": {
            "hidden_size": width,
            "mlp_dim": width,
            "num_attention_heads": 2,
            "iou_head_hidden_dim": width,
        },
        "memory_attention_hidden_size": width,
        "memory_attention_num_layers": 1,
        "memory_attention_feed_forward_hidden_size": width,
        "memory_encoder_hidden_size": width,
        "mask_downsampler_embed_dim": width,
        "memory_fuser_num_layers": 1,
        "memory_fuser_embed_dim": width,
        "memory_fuser_intermediate_dim": width,
    }


def require_single_segmentation(outputs: Sequence[OutputSpec], name: str) -> OutputSpec:
    """Return the only output.

    Raises:
        ConfigError: there are several, or it is not a segmentation.
    """
    if len(outputs) != 1 or outputs[0].task != "segmentation":
        requested = ", ".join(f"{output.name} ({output.task})" for output in outputs) or "none"
        raise ConfigError(f"{name} predicts exactly one segmentation; asked for: {requested}.")
    return outputs[0]


def list_real_frames(batch: Batch, clip_index: int) -> list[int]:
    """Return the indices of a clip's frames that are not padding."""
    if "frame_real" in batch:
        return batch["frame_real"][clip_index].nonzero()[:, 0].tolist()
    return list(range(batch["video"].shape[1]))


class LazyResizedFrames:
    """A sequence of frames, each resized to the network's input size [3,S,S] only when it is accessed.

    ``clip`` holds the normalised frames [T,3,H,W], or is a function that returns the frame at an index. ``frames``
    lists the indices that the sequence exposes.
    """

    def __init__(
        self, clip: Tensor | Callable[[int], Tensor], frames: Sequence[int], side: int, dtype: torch.dtype
    ) -> None:
        self.clip = clip
        self.frames = frames
        self.side = side
        self.dtype = dtype

    def __len__(self) -> int:
        return len(self.frames)

    def __getitem__(self, position: int) -> Tensor:
        frame_index = self.frames[position]
        frame = self.clip[frame_index] if isinstance(self.clip, Tensor) else self.clip(frame_index)
        frame = frame.to(self.dtype)[None]
        size = (self.side, self.side)
        return F.interpolate(frame, size, mode="bilinear", align_corners=False, antialias=True)[0]
