"""Timers, and the estimate of the remaining training time.

The first epoch is often much slower than later ones, because it fills caches. Extrapolating its speed would
overestimate the time left. So code that fills a cache runs inside `time_cache_filling`, and `TimeLeft` estimates that
time separately from the time of the steps themselves.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

MIN_STEPS_FOR_ESTIMATE = 6
"""Steps before the first estimate. Their first half is ignored, as it includes kernel compilation and worker start."""


@dataclass
class Clock:
    """Measures the seconds since it was made."""

    started: float = field(default_factory=time.perf_counter)

    def seconds(self) -> float:
        """Return the seconds since the clock was made."""
        return time.perf_counter() - self.started


class _CacheTimer(threading.local):
    """The seconds that a thread has spent on filling caches."""

    seconds = 0.0


_CACHE_TIMER = _CacheTimer()


@contextmanager
def time_cache_filling() -> Iterator[None]:
    """Mark work whose result is kept, so that later epochs will not repeat it. May be nested."""
    start_time = time.monotonic()
    seconds_before = _CACHE_TIMER.seconds
    try:
        yield
    finally:
        _CACHE_TIMER.seconds = seconds_before + time.monotonic() - start_time


def read_steady_clock() -> float:
    """Return the seconds on a clock that stands still while this thread fills a cache."""
    return time.perf_counter() - _CACHE_TIMER.seconds


class _Reading(NamedTuple):
    """Seconds that training steps have spent: on their own work, and on filling caches."""

    training_s: float
    cache_s: float


class _ValidationTimes:
    """The time that validations have taken.

    Attributes:
        total_s: the seconds of all validations.
        cache_s: the part of ``total_s`` that was spent on filling caches.
        recent_s: the seconds of each of the last three validations, without cache filling.
    """

    def __init__(self) -> None:
        self.total_s = 0.0
        self.cache_s = 0.0
        self.recent_s: deque[float] = deque(maxlen=3)

    def add(self, seconds: float, cache_s: float) -> None:
        """Record a validation that took ``seconds``, of which ``cache_s`` were cache filling."""
        self.total_s += seconds
        self.cache_s += cache_s
        self.recent_s.append(seconds - cache_s)


class TimeLeft:
    """Estimates the remaining training time as the sum of three terms: training steps, validations and cache filling.

    Args:
        steps: total number of training steps.
        done: steps already completed, if the run is resumed.
        per_epoch: steps of an epoch.
        validate_every: steps between validations; 0 if there are none.
    """

    def __init__(self, steps: int, done: int, per_epoch: int, validate_every: int = 0) -> None:
        self._total_steps = steps
        self._first_step = done
        self._step = done
        self._steps_per_epoch = per_epoch
        self._validate_every = validate_every
        self._validations = _ValidationTimes()
        first_reading = self._read_clocks()
        self._clock_readings = deque([first_reading], maxlen=2000)  # one per step
        self._cache_s_at_epoch_ends = deque([first_reading.cache_s], maxlen=3)

    def _read_clocks(self) -> _Reading:
        """Return the present reading, which excludes validations. Only differences between readings have a meaning."""
        cache_s = _CACHE_TIMER.seconds - self._validations.cache_s
        return _Reading(time.monotonic() - self._validations.total_s - cache_s, cache_s)

    def record_step(self, step: int) -> None:
        """Note that a step has ended."""
        self._step = step
        self._clock_readings.append(self._read_clocks())
        if self._steps_taken % self._steps_per_epoch == 0:
            self._cache_s_at_epoch_ends.append(self._clock_readings[-1].cache_s)

    @contextmanager
    def validation(self) -> Iterator[None]:
        """Time a validation."""
        start_time = time.monotonic()
        cache_s_before = _CACHE_TIMER.seconds
        yield
        seconds = time.monotonic() - start_time
        cache_s = _CACHE_TIMER.seconds - cache_s_before
        self._validations.add(seconds, cache_s)

    @property
    def _steps_taken(self) -> int:
        """The steps since the run was started or resumed."""
        return self._step - self._first_step

    @property
    def _steps_left(self) -> int:
        return self._total_steps - self._step

    def format_estimate(self) -> str:
        """Return ``about 3 min left``; empty while it is too early to tell."""
        if self._steps_taken < MIN_STEPS_FOR_ESTIMATE or self._steps_left <= 0:
            return ""
        per_step = self._average_recent_steps()
        seconds = per_step.training_s * self._steps_left + self._estimate_cache_s_left(per_step.cache_s)
        if self._validate_every:
            if len(self._validations.recent_s) < 2:  # the first one compiles kernels of its own
                return f"about {_format_duration(seconds)} left, plus validation"
            validations_left = math.ceil(self._steps_left / self._validate_every)
            seconds += min(self._validations.recent_s) * validations_left
        return f"about {_format_duration(seconds)} left"

    def _average_recent_steps(self) -> _Reading:
        """Return the mean seconds per step, over the later half of the recorded steps."""
        num_steps = len(self._clock_readings) // 2
        latest = self._clock_readings[-1]
        earlier = self._clock_readings[-1 - num_steps]
        return _Reading(
            training_s=(latest.training_s - earlier.training_s) / num_steps,
            cache_s=(latest.cache_s - earlier.cache_s) / num_steps,
        )

    def _estimate_cache_s_left(self, cache_s_per_step: float) -> float:
        """Estimate the seconds of cache filling still to come, given the recent seconds per step.

        Caches normally fill during the first epoch. They go on filling if new clips are sampled or a cache is too
        small. The *rate*, the seconds of filling per step, is then assumed to fall by the same factor in every epoch.
        """
        epochs_done, steps_into_epoch = divmod(self._steps_taken, self._steps_per_epoch)
        if not epochs_done:
            return cache_s_per_step * min(self._steps_left, self._steps_per_epoch - steps_into_epoch)
        trend = self._find_cache_trend(steps_into_epoch)
        if trend is None:
            return 0.0
        rate, decay = trend
        if decay == 1:
            return rate * self._steps_left
        # The geometric series: this epoch and all later ones add up to 1 / (1 - decay) epochs at this epoch's rate.
        equivalent_steps = self._steps_per_epoch / (1 - decay) - steps_into_epoch
        return rate * min(self._steps_left, equivalent_steps)

    def _find_cache_trend(self, steps_into_epoch: int) -> tuple[float, float] | None:
        """Return the rate of cache filling in this epoch, and its decay from one epoch to the next, at most 1.

        None if the rates of two epochs are not known yet, or if the earlier of them is 0.
        """
        rates = [(end - start) / self._steps_per_epoch for start, end in pairwise(self._cache_s_at_epoch_ends)]
        can_measure_this_epoch = steps_into_epoch >= MIN_STEPS_FOR_ESTIMATE
        if can_measure_this_epoch:
            cache_s_in_epoch = self._clock_readings[-1].cache_s - self._cache_s_at_epoch_ends[-1]
            rates.append(cache_s_in_epoch / steps_into_epoch)
        if len(rates) < 2:
            return None
        earlier_rate, latest_rate = rates[-2:]
        if not earlier_rate:
            return None
        decay = min(latest_rate / earlier_rate, 1.0)
        rate = latest_rate if can_measure_this_epoch else latest_rate * decay
        return rate, decay


def _format_duration(seconds: float) -> str:
    """Return ``40 s``, ``12 min`` or ``3.5 h``."""
    if seconds < 90:
        return f"{max(seconds, 1):.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"
