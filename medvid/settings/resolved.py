"""The settings of a run after all their sources were merged."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from medvid.measuring.names import match_names
from medvid.settings.compatibility import require_tasks
from medvid.settings.loss_terms import LossTerm
from medvid.settings.origins import Origin
from medvid.settings.plan import Plan
from medvid.settings.run import RunConfig
from medvid_core.config.model import resolve_clip_spec
from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.specs import (
    ClipSpec,
    DatasetSpec,
    LossSpec,
    ModelSpec,
    OutputSpec,
    PublishedMethod,
    Weights,
)


@dataclass
class ResolvedConfig:
    """The settings of a run after merging and validation, with the specs that they name.

    Attributes:
        config: the typed settings.
        origins: where the value of each dotted key came from.
        model: the spec of the chosen model.
        dataset: the spec of the chosen data set.
        loss: the spec of the chosen loss, which may be a sum.
        loss_terms: its terms, with their settings.
        weights: the published weights that the run starts from, if any.
        original: the name of the data set or, if it is a copy such as shards, of its original.
        plan: what ``preset=auto`` has chosen, and why; None for any other preset.
        weights_file: the file that a new run starts from. Patients it was trained on are excluded from the test split.
        method: the published method that ``train.method`` names.
        given_data: the path after ``--data``, which may lie above the data set's folder.
        inherited_loss: the name of the loss that the run would have if the user had named none.
        joins_earlier_runs: whether other runs of its cross-validation or comparison have begun. It must then be
            trained as they were.
    """

    config: RunConfig
    origins: dict[str, Origin]
    model: ModelSpec
    dataset: DatasetSpec
    loss: LossSpec
    loss_terms: tuple[LossTerm, ...]
    weights: Weights | None = None
    original: str = ""
    plan: Plan | None = None
    weights_file: Path | None = None
    method: PublishedMethod | None = None
    given_data: Path | None = None
    inherited_loss: str = ""
    joins_earlier_runs: bool = False

    @property
    def input_spec(self) -> ClipSpec:
        """The model's input, with the streams and normalisation of these settings; see `resolve_clip_spec`."""
        return resolve_clip_spec(self.model, self.config.model.config, self.config.clip.mean, self.config.clip.std)

    @property
    def settings(self) -> dict[str, Any]:
        """All values by dotted key, as plain data."""
        return flatten(self.config.to_dict())

    def outputs(self, available_outputs: Sequence[OutputSpec]) -> tuple[OutputSpec, ...]:
        """Return those outputs of the data that the run predicts; see `select_usable_outputs`."""
        return select_usable_outputs(self.model, available_outputs, self.config.outputs)


def select_usable_outputs(
    spec: ModelSpec, outputs: Sequence[OutputSpec], requested_names: Sequence[str] = ()
) -> tuple[OutputSpec, ...]:
    """Return the outputs whose task the model supports, e.g. the masks of data that hold masks and labels.

    Args:
        spec: the model.
        outputs: the outputs for which the data have labels.
        requested_names: the names of the outputs to select; empty for all.

    Raises:
        ConfigError: no output is usable, or a requested one does not exist or is not supported.
    """
    names = [output.name for output in outputs]
    if not set(requested_names) <= set(names):
        matched_names = match_names(requested_names, names)
        requested_names = [matched_names.get(name, name) for name in requested_names]
    for name in requested_names:
        if name not in names:
            raise ConfigError(
                f"outputs={list(requested_names)}: the data offer no {name!r}.{did_you_mean(name, names)} "
                f"They offer: {', '.join(names)}."
            )
    if requested_names:
        outputs = [output for output in outputs if output.name in requested_names]
        require_tasks(spec, outputs)
    usable = tuple(output for output in outputs if output.task in spec.tasks)
    if not usable:
        require_tasks(spec, outputs)
        raise ConfigError("The data name nothing to predict.")
    return usable
