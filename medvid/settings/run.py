"""All settings of a run. The docstring of each section documents its settings and their values."""

import dataclasses
import typing
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from medvid.media.augmenting.settings import AugmentConfig
from medvid.settings.evaluation import EvaluateConfig, StudyConfig
from medvid.settings.loss_terms import LossSumConfig
from medvid.settings.split import SplitConfig
from medvid.settings.training import OptimizerConfig, ScheduleConfig, TrainConfig
from medvid_core.config.settings import ClipConfig, tuples_to_lists
from medvid_core.specs import NoSettings, Settings

AUTO_PRESET = "auto"
NO_PREPROCESSOR = "none"


@dataclass
class ComponentConfig:
    """A selected component (model, data set, loss or preprocessor): its name, and its typed configuration."""

    name: str
    config: Any

    @property
    def settings(self) -> dict[str, Any]:
        """The configuration as plain data."""
        return self.config.to_dict() if isinstance(self.config, LossSumConfig) else dataclasses.asdict(self.config)


@dataclass
class RunConfig:
    """Everything that determines a run.

    Attributes:
        preset: the name of the preset, a set of settings that the model defines.
        seed: seed of initialisation, order, augmentation and dropout.
        metrics: names of the metrics; the first decides which checkpoint is best. ``auto``: what is usual for the task.
        outputs: names of the outputs to predict, out of those the data offer; empty: all that the model can predict.
        cache: folder of prepared videos, cached features and decoded frames; empty: the user's cache folder, and for
            decoded frames the temporary folder.
        data_root: the data folder or file, empty for generated data.
        preprocess: the preprocessor applied to whole videos first; ``none`` for none.
    """

    preset: str
    seed: int
    metrics: tuple[str, ...]
    outputs: tuple[str, ...]
    data_root: str
    model: ComponentConfig
    dataset: ComponentConfig
    loss: ComponentConfig
    cache: str = ""
    preprocess: ComponentConfig = field(default_factory=lambda: ComponentConfig(NO_PREPROCESSOR, NoSettings()))
    clip: ClipConfig = field(default_factory=ClipConfig)
    augment: AugmentConfig = field(default_factory=AugmentConfig)
    split: SplitConfig = field(default_factory=SplitConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    schedule: ScheduleConfig = field(default_factory=ScheduleConfig)
    train: TrainConfig = field(default_factory=TrainConfig)
    evaluate: EvaluateConfig = field(default_factory=EvaluateConfig)
    study: StudyConfig = field(default_factory=StudyConfig)

    @property
    def prepares_videos(self) -> bool:
        """Whether a preprocessor is applied to whole videos first."""
        return self.preprocess.name != NO_PREPROCESSOR

    def to_dict(self) -> dict[str, Any]:
        """Return plain nested data that ``--config`` reads back."""
        values: dict[str, Any] = {}
        for config_field in dataclasses.fields(self):
            value = getattr(self, config_field.name)
            if isinstance(value, ComponentConfig):
                values[config_field.name] = {"name": value.name, **value.settings}
            else:
                values[config_field.name] = dataclasses.asdict(value) if config_field.name in SECTIONS else value
        values["dataset"]["root"] = values.pop("data_root")
        return typing.cast("dict[str, Any]", tuples_to_lists(values))


# The config class of each section that every run has, and the defaults of the settings outside any section.
SECTIONS: Mapping[str, type] = {
    name: field_type
    for name, field_type in typing.get_type_hints(RunConfig).items()
    if isinstance(field_type, type) and dataclasses.is_dataclass(field_type) and field_type is not ComponentConfig
}
TOP_LEVEL: Settings = {"preset": "", "seed": 0, "metrics": ("auto",), "outputs": (), "cache": ""}
