"""Select and load the SAM 2 model that tracks the objects."""

import threading
from pathlib import Path
from typing import Any

from medvid.hub.published import find_weights
from medvid.system.devices import create_accelerator
from medvid_core import create_model, import_weights, load_model
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.io.files import sha256
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec, OutputSpec
from medvid_standard.annotated import AnnotatedFolder

MODEL = "sam2-video"
"""The model's name in the registry. The package medvid_medivista_sam provides it."""
DEFAULT_WEIGHTS = "sam2.1-hiera-tiny"
DEFAULT_IMAGE_SIZE = 512
_OUTPUTS = (OutputSpec(name="mask", task="segmentation", classes=("object",)),)


class Sam2Loader:
    """SAM 2, loaded when it is first needed.

    Attributes:
        weights: a published name, a file, or a folder for transformers.
        image_size: the side of its square input, in pixels.
        identity: the weights and the size, for cache keys; it names no path.
    """

    def __init__(self, weights: str, image_size: int, agreed: bool = False) -> None:
        if image_size < 32 or image_size % 32:
            raise ConfigError(f"--image-size {image_size} must be a positive multiple of 32, such as 512.")
        path = Path(weights)
        file = path / "model.safetensors" if path.is_dir() else path
        # A symbolic link is not resolved: in the cache of Hugging Face, its target has no file extension.
        self.weights = str(path.parent.resolve() / path.name) if path.exists() else weights
        self.image_size = image_size
        self.identity = {"weights": sha256(file) if file.is_file() else weights, "image_size": image_size}
        self._may_download = agreed
        self._lock = threading.Lock()
        self._model: Any = None

    @classmethod
    def from_options(cls, folder: AnnotatedFolder, weights: str, image_size: int, agreed: bool) -> Sam2Loader:
        """Return the tracker of the options, else of the output folder, else the default. The folder records it.

        Raises:
            ConfigError: the size cannot be used. CheckpointError: there are no such weights.
        """
        if weights and not Path(weights).exists():  # a misspelt name must not be remembered
            find_weights([registry().get(ModelSpec, MODEL)], Path(weights))
        weights = weights or str(folder.model.get("weights", DEFAULT_WEIGHTS))
        tracker = cls(weights, image_size or int(folder.model.get("image_size", DEFAULT_IMAGE_SIZE)), agreed)
        folder.model = {"weights": tracker.weights, "image_size": tracker.image_size}
        return tracker

    def load(self) -> Any:
        """Return the network on the chosen device. Missing weights are downloaded if the user agrees.

        Raises:
            MedvidError: the weights are unavailable, or are not those of SAM 2.
        """
        with self._lock:
            if self._model is None:
                self._model = self._build().to(create_accelerator().device).eval()
            return self._model

    def _build(self) -> Any:
        if Path(self.weights).is_dir():
            return create_model(MODEL, outputs=_OUTPUTS, weights=self.weights, image_size=self.image_size)
        weights_entry = find_weights([registry().get(ModelSpec, MODEL)], Path(self.weights))
        variant = weights_entry.description.settings.get("model.variant") if weights_entry.description else None
        if not variant:
            raise CheckpointError(f"{self.weights} holds no SAM 2.1. For the names, see: medvid-run plugins weights")
        file = weights_entry.fetch(self._may_download)
        model = create_model(MODEL, outputs=_OUTPUTS, variant=variant, image_size=self.image_size)
        if weights_entry.source:
            import_weights(model, file, weights_entry.source)
        else:  # the weights come from a training run
            model.load_state_dict(load_model(file).state_dict())
        return model
