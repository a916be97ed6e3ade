"""How much of a run's time budget each kind of work besides training may take.

Such work is repeated as often as fits into its allowance. For example, with a budget of 600 s, validations may take
3 %, or 18 s. If one takes 5 s, there are three.
"""

from typing import NamedTuple

from medvid.planning.workload import Workload


class _Allowance(NamedTuple):
    """The limits on one kind of work, which is repeated as often as fits into its fraction of the budget."""

    budget_fraction: float
    min_count: int
    max_count: int


_ALLOWANCES = {
    "decoder": _Allowance(budget_fraction=0.04, min_count=50, max_count=400),
    "validations": _Allowance(budget_fraction=0.03, min_count=1, max_count=5),
    "augment.variants": _Allowance(budget_fraction=0.5, min_count=0, max_count=8),
    "train.temporal_steps": _Allowance(budget_fraction=0.07, min_count=300, max_count=1500),
    "train.temporal_clips": _Allowance(budget_fraction=0.035, min_count=6, max_count=96),
    "evaluate.frames_alone": _Allowance(budget_fraction=0.1, min_count=0, max_count=1_000_000),
    "evaluate.changed_cases": _Allowance(budget_fraction=0.04, min_count=0, max_count=24),
}
"""The allowance of each kind of work besides training.

A dotted key is the setting that holds the count, so a user can override it. ``decoder`` counts training steps, and
``validations`` counts passes over the validation split.
"""


def count_allowed(workload: Workload, name: str, unit_s: float, spent_s: float = 0.0) -> int:
    """Return how often a kind of work is done: as the user has set it, or as often as its allowance permits.

    Args:
        workload: it gives the budget and the fixed settings.
        name: a key of `_ALLOWANCES`.
        unit_s: the seconds to do the work once.
        spent_s: the seconds of its allowance that other work has already used.
    """
    allowance = _ALLOWANCES[name]
    fixed_count = workload.fixed.get(name)
    affordable_count = int((allowance.budget_fraction * workload.budget_s - spent_s) / unit_s)
    if isinstance(fixed_count, int) and fixed_count >= 0:
        return fixed_count
    return max(allowance.min_count, min(allowance.max_count, affordable_count))
