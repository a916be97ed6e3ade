"""Helpers for case-level metrics: stack the values of many cases into arrays, and cache them across resamples."""

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, overload

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Floats, Integers
from medvid_core.metrics import ScoredCase, ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class ResampledCases(Sequence[ScoredCase]):
    """A resample of cases, such as a bootstrap sample, stored as indices into a pool.

    It behaves like a normal sequence. A bootstrap evaluates thousands of resamples of one pool, so `stack_predictions`
    and `stack_case_values` compute their arrays once for the pool and then only index them.

    Args:
        pool: all cases.
        indices: the indices of the sampled cases, in order and with repetition; None for all cases.
        cache: results computed for the whole pool, shared by all its resamples.
    """

    def __init__(
        self,
        pool: Sequence[ScoredCase],
        indices: npt.NDArray[np.int64] | None = None,
        cache: dict[Hashable, Any] | None = None,
    ) -> None:
        self.pool = pool
        self.indices = np.arange(len(pool)) if indices is None else indices
        self._cache: dict[Hashable, Any] = {} if cache is None else cache

    def resample(self, indices: Sequence[int]) -> ResampledCases:
        """Return the cases at some indices of this resample, sharing its pool and cache."""
        return ResampledCases(self.pool, self.indices[np.asarray(indices, np.int64)], self._cache)

    def compute_for_pool[T](self, key: Hashable, compute: Callable[[Sequence[ScoredCase]], T]) -> T:
        """Return the result of ``compute`` for the pool, computed at the first request for ``key``."""
        if key not in self._cache:
            self._cache[key] = compute(self.pool)
        value: T = self._cache[key]
        return value

    def __len__(self) -> int:
        """Return the number of sampled cases."""
        return len(self.indices)

    @overload
    def __getitem__(self, index: int) -> ScoredCase: ...

    @overload
    def __getitem__(self, index: slice) -> ResampledCases: ...

    def __getitem__(self, index: int | slice) -> ScoredCase | ResampledCases:
        """Return one case, or those of a slice."""
        if isinstance(index, slice):
            return ResampledCases(self.pool, self.indices[index], self._cache)
        return self.pool[int(self.indices[index])]


def stack_predictions(cases: Sequence[ScoredCase], output: OutputSpec, weighted: bool = False) -> tuple[Floats, Floats]:
    """Return prediction [N,...] and ground truth [N,...] for the N cases in which this output is known.

    To choose a class from the prediction, set ``weighted``; see `ScoredCase.get_weighted`.
    """
    if isinstance(cases, ResampledCases):
        compute = partial(_stack_with_rows, output=output, weighted=weighted)
        predicted, true, rows = cases.compute_for_pool(("together", output.name, weighted), compute)
        sampled_rows = rows[cases.indices]
        sampled_rows = sampled_rows[sampled_rows >= 0]
        return predicted[sampled_rows], true[sampled_rows]
    name = output.name
    labelled_cases = [case for case in cases if name in case.true]
    predictions = [case.get_weighted(name) if weighted else case.predicted[name] for case in labelled_cases]
    predicted = np.array(predictions, np.float64)
    true = np.array([case.true[name] for case in labelled_cases], dtype=np.float64)
    if labelled_cases:
        return predicted, true
    width = len(task_of(output).labels(output))
    return predicted.reshape(0, width), true.reshape((0, width) if task_of(output).several else (0,))


def _stack_with_rows(
    cases: Sequence[ScoredCase], output: OutputSpec, weighted: bool
) -> tuple[Floats, Floats, Integers]:
    """Return the result of `stack_predictions`, and the row of each case in it; -1 for cases without this output."""
    is_labelled = np.array([output.name in case.true for case in cases], dtype=bool)
    return *stack_predictions(cases, output, weighted), np.where(is_labelled, is_labelled.cumsum() - 1, -1)


def stack_case_values(
    cases: Sequence[ScoredCase], key: Hashable, get_value: Callable[[ScoredCase], npt.ArrayLike]
) -> npt.NDArray[Any]:
    """Stack ``get_value(case)`` of all cases, [N,...]. It is computed once per case and cached under ``key``."""
    if isinstance(cases, ResampledCases):
        values = cases.compute_for_pool(("stacked", key), lambda pool: stack_case_values(pool, key, get_value))
        return values[cases.indices]
    return np.array([compute_cached(case, key, partial(get_value, case)) for case in cases])


def compute_cached[T](scored: ScoredCase | ScoredFrames | ResampledCases, key: Hashable, compute: Callable[[], T]) -> T:
    """Return the result of ``compute`` for this case, these frames or this resample, cached under ``key``.

    A bootstrap summarises the same cases thousands of times, and several metrics measure the same frames; results that
    depend only on these are computed once. They are stored on these objects and deleted with them.
    """
    cache: dict[Hashable, Any] = vars(scored).setdefault("_remembered", {})
    if key not in cache:
        cache[key] = compute()
    value: T = cache[key]
    return value
