"""The weights that a run starts from, and the settings that they bring. Imports no torch."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR
from medvid.system.progress import Progress
from medvid_core.specs import Settings, Weights

if TYPE_CHECKING:
    from medvid.fitting.session import Session
    from medvid_core.models.info import ModelInfo


@dataclass(frozen=True)
class PlanAndWeights:
    """What must be settled before the settings of a run can be composed. Folds and seeds share it.

    Attributes:
        weights: the file of its initial weights; None for random ones.
        source: the importer that reads it; None for a model file of medvid.
        listed: their origin, terms and settings.
        plan: of ``preset=auto``.
        goes_on: whether the weights are a trained model that keeps its clips, while the rest may be planned.
    """

    weights: Path | None = None
    source: str | None = None
    listed: Weights | None = None
    plan: Plan | None = None
    goes_on: bool = False

    def begun_from(self) -> dict[str, str | None] | None:
        """Return the weights as a run records them; None for random ones."""
        from medvid.training.pretrained import start_of

        return start_of(self.weights, self.source)

    def dry_session(self, composed: ResolvedConfig) -> Session:
        """Return the data and the network that a training would start with, for work outside any run."""
        from medvid.system.devices import create_accelerator
        from medvid.training.cohort import load_cohort, prepare_cohort
        from medvid.training.setup import assemble_session, build_learner
        from medvid.training.start import Start

        accelerator = create_accelerator(composed.config.train.precision)
        start = Start(
            composed=replace(composed, weights_file=self.weights),
            directory=Path(),
            accelerator=accelerator,
            progress=Progress(enabled=accelerator.is_main_process),
            weights=self.weights,
            source=self.source,
        )
        cohort = prepare_cohort(start, load_cohort(start))
        return assemble_session(start, cohort, build_learner(start, cohort))


def add_clips(of_network: Settings, trained: ModelInfo, given: Settings) -> Settings:
    """Add the settings under which a trained model's clips were made, except for those that suit only its data."""
    preprocess = {"name": NO_PREPROCESSOR, **trained.preprocess} if "preprocess.name" not in given else {}
    settings = {f"clip.{key}": value for key, value in trained.clip_settings.items()}
    settings |= {**{f"preprocess.{key}": value for key, value in preprocess.items()}, **of_network}
    del settings["clip.windows"]
    if trained.fan_crop == "mask":  # the new videos may have no fan masks
        settings["clip.fan_crop"] = "auto"
    return settings
