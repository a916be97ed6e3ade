"""All settings of a run. The docstring of each section says what its settings mean, and what values they take."""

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
from medvid_core.config.settings import ClipConfig, with_lists
from medvid_core.specs import NoSettings, Settings

AUTO_PRESET = "auto"
NO_PREPROCESSOR = "none"


@dataclass
class Chosen:
    """A plugin's component by name, with its own configuration."""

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
        preset: the model's named partial settings in force.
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
    model: Chosen
    dataset: Chosen
    loss: Chosen
    cache: str = ""
    preprocess: Chosen = field(default_factory=lambda: Chosen(NO_PREPROCESSOR, NoSettings()))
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
        plain: dict[str, Any] = {}
        for item in dataclasses.fields(self):
            value = getattr(self, item.name)
            if isinstance(value, Chosen):
                plain[item.name] = {"name": value.name, **value.settings}
            else:
                plain[item.name] = dataclasses.asdict(value) if item.name in SECTIONS else value
        plain["dataset"]["root"] = plain.pop("data_root")
        return typing.cast("dict[str, Any]", with_lists(plain))


SECTIONS: Mapping[str, type] = {
    name: kind
    for name, kind in typing.get_type_hints(RunConfig).items()
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and kind is not Chosen
}
TOP_LEVEL: Settings = {"preset": "", "seed": 0, "metrics": ("auto",), "outputs": (), "cache": ""}
