"""Warn if a planned run will take clearly more or less time than its budget, ``train.minutes``.

A plan (``preset=auto``) times a few steps, and chooses the number of steps that fits the budget. If the machine is
slower or faster during the run, that number stays the same, so `PaceWatcher` tells the user why the duration differs.
"""

from collections.abc import Callable, Mapping
from typing import Any

from medvid.fitting.session import Session
from medvid.system.clocks import Clock, read_steady_clock
from medvid_core.hookspecs import hookimpl

_TOLERANCE = 0.2
"""The fraction by which a run may miss its time budget without a note."""

# The speed is averaged over windows of at least this many seconds and steps.
_MIN_WINDOW_S = 15.0
_MIN_WINDOW_STEPS = 6

_MIN_COMPLETED_FRACTION = 0.9
"""A run that ends before this fraction of its planned steps was stopped early, which has its own note."""


class PaceWatcher:
    """An observer that compares the duration of a run's steps with what was measured for its plan.

    Args:
        expected: the plan's estimates, the entry ``expected`` of `Plan.timings`. Besides the number of ``steps``, it
            holds these seconds: ``budget_s``, the user's budget; ``run_s``, the whole run; ``step_s``, one step;
            ``ending_s``, the work after the last step; ``around_s``, the work before the set-up and after the test,
            which ``clock`` misses; ``warm_up_s``, the start, whose steps are slow while the frame cache is filled.
        note: shows a message and records it.
        clock: measures the time since the run's set-up began.
    """

    def __init__(self, expected: Mapping[str, Any], note: Callable[[str], None], clock: Clock) -> None:
        self.expected = expected
        self.note = note
        self.clock = clock
        self.durations: list[float] = []
        self.last_step_at: float | None = None
        self.delay_s = 0.0  # the time lost against the plan so far
        self.announced_s = max(expected["budget_s"], expected["run_s"])  # the duration that the user was last told

    @hookimpl
    def medvid_step_ended(self, step: int) -> None:
        """Record the duration of a step, and check the speed whenever a window of steps is complete."""
        previous_step_at = self.last_step_at
        self.last_step_at = read_steady_clock()
        if previous_step_at is not None and self.clock.seconds() > self.expected["warm_up_s"]:
            self.durations.append(self.last_step_at - previous_step_at)
        if len(self.durations) >= _MIN_WINDOW_STEPS and sum(self.durations) >= _MIN_WINDOW_S:
            self._check_pace(max(0, self.expected["steps"] - step))
            self.durations.clear()

    def skip_pause(self) -> None:
        """Exclude from the timing the pause for a checkpoint, and for the validation before it."""
        self.last_step_at = None

    def _check_pace(self, steps_left: int) -> None:
        """Extrapolate the run's duration from the last window, and warn if it exceeds what was last announced."""
        planned_s = self.expected["step_s"]
        step_s = sum(self.durations) / len(self.durations)
        self.delay_s += (step_s - planned_s) * len(self.durations)
        remaining_s = steps_left * planned_s + self.expected["ending_s"]
        # The planned duration, plus the delay so far, plus the delay to come if all remaining work is equally slow.
        run_s = self.expected["run_s"] + self.delay_s + (step_s / planned_s - 1) * remaining_s
        if run_s > (1 + _TOLERANCE) * self.announced_s:
            self.announced_s = run_s
            self.note(
                f"Steps take {step_s / planned_s:.1f} times as long as was measured for the plan, perhaps because the "
                f"machine is busy. At this pace, the run takes {run_s / 60:.1f} min instead of "
                f"train.minutes={self.expected['budget_s'] / 60:g}."
            )

    @hookimpl
    def medvid_evaluated(self, step: int, final: bool) -> None:
        """Explain why the run ends well within its budget, unless the plan or an early stop has already done so."""
        expected = self.expected
        run_s = self.clock.seconds() + expected["around_s"]
        min_run_s = (1 - _TOLERANCE) * expected["budget_s"]
        was_budget_needed = expected["run_s"] >= min_run_s
        took_all_steps = step >= _MIN_COMPLETED_FRACTION * expected["steps"]
        if not (final and run_s < min_run_s and was_budget_needed and took_all_steps):
            return
        saved_s = expected["run_s"] - run_s
        saved_by_steps_s = -self.delay_s
        if saved_by_steps_s > saved_s / 2:
            reason = "its steps were quicker than was measured for the plan"
        else:
            reason = "reading and scoring were quicker than planned, perhaps thanks to the cache"
        self.note(f"The run ends before train.minutes={expected['budget_s'] / 60:g} is over, because {reason}.")


def watch_pace(session: Session) -> PaceWatcher | None:
    """Return a `PaceWatcher` for a new run whose plan has measured its steps; else None."""
    plan = session.composed.plan
    expected = plan.timings.get("expected") if plan and not session.is_resumed else None
    return PaceWatcher(expected, session.note, session.clock) if expected else None
