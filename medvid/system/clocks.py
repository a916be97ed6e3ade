"""Timers, and the estimate of the remaining training time.

The first epoch is often much slower than later ones, because it fills caches. Extrapolating its speed would
overestimate the time left. So code that fills a cache runs inside `time_cache_filling`, and `TimeLeft` estimates that
time separately from the time of the steps themselves.
"""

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
    """The seconds that training steps have taken so far: on their own work, and on filling caches."""

    training_s: float
    cache_s: float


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
        self._recent_validation_s: list[float] = []
        self._total_validation_s = 0.0
        self._cache_s_in_validation = 0.0
        first_reading = self._read_clocks()
        self._clock_readings = deque([first_reading], maxlen=2000)  # one per step
        self._cache_s_at_epoch_ends = deque([first_reading.cache_s], maxlen=3)

    def _read_clocks(self) -> _Reading:
        """Return the present reading, which excludes validations. Only differences between readings have a meaning."""
        cache_s = _CACHE_TIMER.seconds - self._cache_s_in_validation
        return _Reading(time.monotonic() - self._total_validation_s - cache_s, cache_s)

    def record_step(self, step: int) -> None:
        """Note that a step has ended."""
        self._step = step
        self._clock_readings.append(self._read_clocks())
        if (step - self._first_step) % self._steps_per_epoch == 0:
            self._cache_s_at_epoch_ends.append(self._clock_readings[-1].cache_s)

    @contextmanager
    def validation(self) -> Iterator[None]:
        """Time a validation."""
        start_time = time.monotonic()
        cache_s_before = _CACHE_TIMER.seconds
        yield
        seconds = time.monotonic() - start_time
        cache_s = _CACHE_TIMER.seconds - cache_s_before
        self._total_validation_s += seconds
        self._cache_s_in_validation += cache_s
        self._recent_validation_s = [*self._recent_validation_s[-2:], seconds - cache_s]

    def format_estimate(self) -> str:
        """Return ``about 3 min left``; empty while it is too early to tell."""
        if self._step - self._first_step < MIN_STEPS_FOR_ESTIMATE or self._step >= self._total_steps:
            return ""
        # Average both clocks over the later half of the recorded steps.
        num_recent_steps = len(self._clock_readings) // 2
        latest = self._clock_readings[-1]
        earlier = self._clock_readings[-1 - num_recent_steps]
        training_s_per_step = (latest.training_s - earlier.training_s) / num_recent_steps
        cache_s_per_step = (latest.cache_s - earlier.cache_s) / num_recent_steps
        steps_left = self._total_steps - self._step
        seconds = training_s_per_step * steps_left + self._estimate_cache_s_left(cache_s_per_step)
        if self._validate_every:
            if len(self._recent_validation_s) < 2:  # the first one compiles kernels of its own
                return f"about {_format_duration(seconds)} left, plus validation"
            validations_left = -((self._step - self._total_steps) // self._validate_every)  # rounded up
            seconds += min(self._recent_validation_s) * validations_left
        return f"about {_format_duration(seconds)} left"

    def _estimate_cache_s_left(self, cache_s_per_step: float) -> float:
        """Estimate the seconds of cache filling still to come, given the recent seconds per step.

        Caches normally fill during the first epoch. If they go on filling, because new clips are sampled or a cache is
        too small, the time per step is assumed to decay geometrically, by the ratio between the last two epochs.
        """
        steps_left = self._total_steps - self._step
        epochs_done, steps_into_epoch = divmod(self._step - self._first_step, self._steps_per_epoch)
        if not epochs_done:
            return cache_s_per_step * min(steps_left, self._steps_per_epoch - steps_into_epoch)
        # Seconds of cache filling per step, for each recent epoch.
        rates = [(end - start) / self._steps_per_epoch for start, end in pairwise(self._cache_s_at_epoch_ends)]
        has_current_rate = steps_into_epoch >= MIN_STEPS_FOR_ESTIMATE
        if has_current_rate:
            cache_s_in_epoch = self._clock_readings[-1].cache_s - self._cache_s_at_epoch_ends[-1]
            rates.append(cache_s_in_epoch / steps_into_epoch)
        if len(rates) < 2 or not rates[-2]:
            return 0.0
        decay = min(rates[-1] / rates[-2], 1.0)
        rate = rates[-1] if has_current_rate else rates[-1] * decay
        if decay < 1:
            # The geometric series: this epoch and all later ones add up to 1 / (1 - decay) epochs at this rate.
            return rate * min(steps_left, self._steps_per_epoch / (1 - decay) - steps_into_epoch)
        return rate * steps_left


def _format_duration(seconds: float) -> str:
    """Return ``40 s``, ``12 min`` or ``3.5 h``."""
    if seconds < 90:
        return f"{max(seconds, 1):.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"
