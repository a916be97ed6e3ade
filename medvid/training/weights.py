"""The initial weights of a run, and the settings that come with them. Imports no torch."""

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
    """The plan and the initial weights, from which a run's settings are resolved. Folds and seeds share them.

    Attributes:
        weights: the file of the initial weights; None for random initialisation.
        source: the name of the importer that reads the file; None for a model file of medvid.
        listed: the origin, licence terms and settings of the weights, as a model card lists them.
        plan: the settings that were chosen automatically for ``preset=auto``.
        continues_training: whether the weights are a trained model, whose clip settings are kept while the rest
            may be planned.
    """

    weights: Path | None = None
    source: str | None = None
    listed: Weights | None = None
    plan: Plan | None = None
    continues_training: bool = False

    def describe_initial_weights(self) -> dict[str, str | None] | None:
        """Return the entry ``begun_from`` of the run's record; None for random initialisation."""
        from medvid.training.pretrained.network import describe_weights_file

        return describe_weights_file(self.weights, self.source)

    def build_dry_session(self, resolved: ResolvedConfig) -> Session:
        """Return the session that a training would start with, without creating a run or writing any files of one."""
        from medvid.system.devices import create_accelerator
        from medvid.training.cohort import load_cohort, prepare_cohort
        from medvid.training.run_setup import RunSetup
        from medvid.training.setup import assemble_session, build_learner
        from medvid_core.runs.record import Run

        accelerator = create_accelerator(resolved.config.train.precision)
        setup = RunSetup(
            resolved=replace(resolved, weights_file=self.weights),
            run=Run(Path(), main=accelerator.is_main_process),
            accelerator=accelerator,
            progress=Progress(enabled=accelerator.is_main_process),
            weights=self.weights,
            source=self.source,
        )
        cohort = prepare_cohort(setup, load_cohort(setup))
        return assemble_session(setup, cohort, build_learner(setup, cohort))


def add_clip_settings(network_settings: Settings, trained_info: ModelInfo, user_settings: Settings) -> Settings:
    """Return ``network_settings`` plus a trained model's clip and preprocessing settings, to fine-tune it.

    Settings that suit only the data on which it was trained are dropped.
    """
    preprocess = {"name": NO_PREPROCESSOR, **trained_info.preprocess} if "preprocess.name" not in user_settings else {}
    settings = {f"clip.{key}": value for key, value in trained_info.clip_settings.items()}
    settings |= {f"preprocess.{key}": value for key, value in preprocess.items()}
    settings |= network_settings
    del settings["clip.windows"]
    if trained_info.fan_crop == "mask":  # the new videos may have no fan masks
        settings["clip.fan_crop"] = "auto"
    return settings
