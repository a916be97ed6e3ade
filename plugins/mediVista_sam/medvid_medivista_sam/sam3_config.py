"""Settings of SAM 3 for video. Nothing here imports torch."""

from dataclasses import dataclass

from medvid_core.errors import ConfigError
from medvid_core.specs import Settings


@dataclass
class SAM3Config:
    """SAM 3 for video, as implemented in the transformers library.

    Attributes:
        weights: folder with ``config.json``, ``model.safetensors`` and ``tokenizer.json`` of ``facebook/sam3``.
            ``random`` is a tiny untrained network, for tests.
        words: what to look for: a short noun phrase for each class except the background, in the order of the classes.
            Empty: the class names, with spaces for underscores.
    """

    weights: str = ""
    words: tuple[str, ...] = ()


def implies(settings: Settings) -> Settings:
    """Return no defaults. Raises ConfigError for ``--weights`` alone: SAM 3 needs the other files of their folder."""
    if settings.get("weights") and not settings.get("model.weights"):
        raise ConfigError(
            "One file is not enough for SAM 3, which reads config.json and tokenizer.json beside model.safetensors. "
            "Give model.weights=FOLDER instead of --weights (in Python: `weights`)."
        )
    return {}
