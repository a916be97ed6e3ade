"""What a plan is made for. Imports no torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from medvid.settings.resolved import ResolvedConfig
from medvid_core.errors import CheckpointError
from medvid_core.specs import Settings


class Relative(NamedTuple):
    """A model that follows the plan of another, with the ``key=value`` words of the settings that it has added."""

    model: str
    settings: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class PlanRequest:
    """All that the planner is told.

    Attributes:
        draft: the configuration without a plan; its ``weights`` are the user's.
        given: the user's own settings, which the plan leaves alone.
        chooses_weights: false if the user has chosen the weights, random ones included.
        lacking: the errors of the downloads that have failed, by the name of their `Weights`.
        tested: the ids of the test cases, at which the plan does not look.
        folds: of a cross-validation; 0 for a single run.
        searches: whether settings or models are compared, so that all must keep the usual validation part.
        relatives: other models that will follow this plan, so that it must leave time and memory for them too.
        is_preview: whether the settings are only printed, so that the machine is not timed.
        indexing_s: how long listing and checking the cases has taken. The budget pays for that too.
    """

    draft: ResolvedConfig
    given: Settings
    chooses_weights: bool = True
    lacking: Mapping[str, CheckpointError] = field(default_factory=dict)
    tested: frozenset[str] = frozenset()
    folds: int = 0
    searches: bool = False
    relatives: tuple[Relative, ...] = ()
    is_preview: bool = False
    indexing_s: float = 0.0
