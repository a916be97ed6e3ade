"""Find the module that makes a model's prompts from annotations."""

from typing import cast

from medvid.prediction.prompts import PromptReader
from medvid.settings.evaluation import EvaluateConfig
from medvid_core.errors import ConfigError
from medvid_core.specs import ModelSpec, load_module


def load_prompt_module(spec: ModelSpec, settings: EvaluateConfig) -> PromptReader | None:
    """Return the module that derives prompts from annotations; None if `EvaluateConfig.prompt` is ``none``.

    Raises:
        ConfigError: the model takes no prompts.
    """
    if settings.prompt == "none":
        return None
    if not spec.prompts:
        raise ConfigError(f"evaluate.prompt={settings.prompt}: model {spec.name!r} takes no prompts. Leave it out.")
    return cast(PromptReader, load_module(spec.prompts))
