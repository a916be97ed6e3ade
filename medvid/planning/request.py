"""`PlanRequest`: what the user has asked for, which every step of the planner receives. It imports no torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from medvid.settings.resolved import ResolvedConfig
from medvid_core.errors import CheckpointError
from medvid_core.specs import Settings


class Relative(NamedTuple):
    """Another model that will be trained with the same plan, and the ``key=value`` overrides that it adds."""

    model: str
    settings: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class PlanRequest:
    """Everything that a plan is made from, except the data and the machine.

    Attributes:
        draft: the configuration before planning; its ``weights`` are the user's.
        user_settings: the settings that the user has given, which the plan never changes.
        chooses_weights: False if the user has chosen the weights, including random ones.
        download_errors: the errors of the downloads that have failed, by the name of their `Weights`.
        test_ids: the ids of the test cases, which the planner must not inspect.
        folds: the number of folds of a cross-validation; 0 for a single run.
        is_search: whether settings or models are compared, so that all runs must keep the usual validation split.
        relatives: other models that will follow this plan, so that it must leave time and memory for them too.
        is_preview: whether the settings are only printed, so that the machine is not benchmarked.
        indexing_s: the seconds that indexing the data has taken, which count towards the budget.
    """

    draft: ResolvedConfig
    user_settings: Settings
    chooses_weights: bool = True
    download_errors: Mapping[str, CheckpointError] = field(default_factory=dict)
    test_ids: frozenset[str] = frozenset()
    folds: int = 0
    is_search: bool = False
    relatives: tuple[Relative, ...] = ()
    is_preview: bool = False
    indexing_s: float = 0.0
