"""Check the statistics on simulated patients, for whom the truth is known, and print Markdown.

Run from the repository: ``python benchmarks/patients.py``. (Not named after the
library's module: a file ``statistics.py`` here would hide Python's own from the other scripts.)
"""

import argparse
import contextlib
import datetime
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import scipy
import torch
from measuring import machine, table

from medvid.evaluation.decisions import compute_f1
from medvid.statistics import permutation
from medvid.statistics.bootstrap import BootstrapDistribution, bootstrap, resample, sample_groups
from medvid.statistics.curves import auroc
from medvid.statistics.intervals import Interval, mean_interval
from medvid_core.metrics import compute_confusion_matrix

Floats = np.ndarray[Any, np.dtype[np.float64]]

MEANS = ("absolute error", "accuracy")
WHOLE = ("AUROC", "macro F1")
SMALL = (10, 20)

NOTES = """
Each simulated patient is ill (y = 1) with a probability of 40 %. A model gives each clip the probability σ(g (2y - 1) +
0.8 u + 0.7 v + 0.7 e). Here, u is the patient's difficulty for both models, v is the patient's difficulty for this
model alone, and e is the noise of the clip. All three are standard normal. To count false positives, both models have g
= 1.2. To measure coverage, the second model has g = 0.9, and the true values come from 200,000 patients. The absolute
error, |p - y|, and the accuracy are means over clips. AUROC and macro F1 are defined only over all clips together.

*False positives* says how often the p-value is at most 0.05 although the models are equally good. *Coverage* says how
often the 95 % interval contains the true value. The column *by* names the method. The column *clips (wrong)* treats
each clip as a separate patient, to show the effect of that mistake. A share of 5 % has a standard error of 0.7 % in
1,000 repeats.

The sign-flip tests and the t-intervals come from `medvid.statistics`. For the bootstrap and the swapped
predictions, that module resamples the patients and computes the intervals and p-values, but this script computes the
metrics, for all resamples at once. As a check, the first repeat of each table is also computed by the module's
`bootstrap` and `swap_test`. If the results do not agree within 1e-12, this page ends with the word WRONG.
"""


class Setting(NamedTuple):
    """Size of the simulation."""

    patients: int = 60
    clips: int = 3
    resamples: int = 2000
    seed: int = 0


Row = tuple[str, str, str]
"""Metric, method, resampled unit."""

Spread = Callable[[Callable[[int], dict[Row, bool]], Iterable[int]], Iterator[dict[Row, bool]]]
"""A function that works like `map`."""


@contextlib.contextmanager
def spread_over(processes: int) -> Iterator[Spread]:
    """Yield a `map` that uses this many processes; if one, the current process."""
    if processes == 1:
        yield map
        return
    with ProcessPoolExecutor(processes) as pool:
        yield partial(pool.map, chunksize=10)


def draw(make: np.random.Generator, patients: int, clips: int, gains: tuple[float, float]) -> Floats:
    """Return illness and both models' probabilities, [patients, clips, 3]."""
    ill = np.broadcast_to(make.random((patients, 1)) < 0.4, (patients, clips)).astype(np.float64)
    shared = 0.8 * make.standard_normal((patients, 1))
    columns = [ill]
    for gain in gains:
        own = 0.7 * make.standard_normal((patients, 1)) + 0.7 * make.standard_normal((patients, clips))
        columns.append(1 / (1 + np.exp(-(gain * (2 * ill - 1) + shared + own))))
    return np.stack(columns, 2)


def per_clip(clips: Floats, model: int) -> dict[str, Floats]:
    """Return the metrics that are defined for each clip, for clips [..., 3]."""
    ill, p = clips[..., 0], clips[..., 1 + model]
    return {"absolute error": np.abs(p - ill), "accuracy": ((p > 0.5) == (ill > 0)).astype(np.float64)}


def over_clips(parts: Sequence[Floats]) -> dict[str, float]:
    """Return the metrics that are defined only over many clips, for parts [n,2]: illness and a model's probability."""
    clips = np.concatenate(parts)
    ill, p = clips[:, 0] > 0, clips[:, 1]
    return {
        "AUROC": auroc(p, ill),
        "macro F1": float(np.nanmean(compute_f1(compute_confusion_matrix(ill, p > 0.5, 2)))),
    }


class Weighted:
    """The same metrics for many weightings of the groups at once.

    AUROC is a quadratic form in the weights: concordant pairs are counted once for each pair of groups. Each group
    occurs twice, with the first model's probabilities and with the second's, so weights are [R,2G].
    """

    def __init__(self, clips: Floats) -> None:
        groups, size, _ = clips.shape
        models = np.concatenate([clips[:, :, :2], clips[:, :, ::2]])  # [2G,n,2]
        ill, p = models[..., 0], models[..., 1]
        wins = (p.reshape(-1, 1) > p.reshape(1, -1)) + 0.5 * (p.reshape(-1, 1) == p.reshape(1, -1))
        wins *= ill.reshape(-1, 1) * (1 - ill.reshape(1, -1))
        self.wins = wins.reshape(2 * groups, size, 2 * groups, size).sum((1, 3))
        self.counts = np.stack(
            [compute_confusion_matrix(y, q > 0.5, 2).ravel() for y, q in zip(ill, p, strict=True)]
        ).astype(float)

    def __call__(self, weights: Floats) -> dict[str, Floats]:
        """Return AUROC and macro F1, [R] each."""
        counts = (weights @ self.counts).reshape(-1, 2, 2)
        healthy, ill = counts.sum(2).T
        occurring = counts.sum(1) + counts.sum(2)
        with np.errstate(invalid="ignore"):  # 0 / 0 gives the intended NaN where a class is missing
            area = ((weights @ self.wins) * weights).sum(1) / (healthy * ill)
            f1 = np.nanmean(2 * np.diagonal(counts, axis1=1, axis2=2) / occurring, axis=1)
        return {"AUROC": area, "macro F1": f1}

    def alone(self, weights: Floats) -> dict[str, Floats]:
        """Return the first model's metrics for weights [R,G]."""
        return self(np.concatenate([weights, np.zeros_like(weights)], 1))

    def lead(self, first: Floats, second: Floats) -> dict[str, Floats]:
        """Return the lead of a mix: the first model in the groups ``first`` [R,G], the second one elsewhere."""
        one, other = self(np.concatenate([first, second], 1)), self(np.concatenate([second, first], 1))
        return {name: one[name] - other[name] for name in one}


def units(data: Floats) -> dict[str, Floats]:
    """Return the clips [groups, clips, 3] grouped by patient, as they should be, and each as its own group."""
    return {"patients": data, "clips": data.reshape(-1, 1, 3)}


def grouped(values: Floats) -> dict[str, Sequence[float]]:
    """Return values [groups, clips] by group, with ids that sort in the order of the groups."""
    return {f"{number:06}": value for number, value in enumerate(values.tolist())}


def pairs(clips: Floats) -> dict[str, list[tuple[Floats, Floats]]]:
    """Return both models' results for each group's clips, one part [n,2] per model."""
    return {f"{number:06}": [(part[:, :2], part[:, ::2])] for number, part in enumerate(clips)}


def by_swapping(clips: Floats, setting: Setting, seed: int) -> dict[str, float]:
    """Return the p-values of `permutation.swap_test`."""
    signs, exact = permutation.make_sign_patterns(len(clips), setting.resamples, seed)
    first = (signs > 0).astype(float)
    weighted = Weighted(clips)
    actual, permuted = (
        weighted.lead(np.ones((1, len(clips))), np.zeros((1, len(clips)))),
        weighted.lead(first, 1 - first),
    )
    return {
        name: permutation.summarise_permutations(value.item(), permuted[name], len(clips), len(clips), exact).p_value
        for name, value in actual.items()
    }


def by_bootstrap(clips: Floats, setting: Setting, seed: int) -> dict[str, Interval]:
    """Return the intervals of `bootstrap` for the first model and for its lead over the second."""
    count, weighted = len(clips), Weighted(clips)
    drawn = sample_groups(count, setting.resamples, seed)
    flat = (drawn + count * np.arange(len(drawn))[:, None]).ravel()
    weights = np.bincount(flat, minlength=drawn.size).reshape(drawn.shape).astype(float)
    sets = (np.ones((1, count)), weights, 1 - np.eye(count))
    alone = [weighted.alone(each) for each in sets]
    leads = [weighted.lead(each, np.zeros_like(each)) for each in sets]
    return {
        prefix + name: BootstrapDistribution(found[0][name].item(), found[1][name], found[2][name]).estimate_interval()
        for prefix, found in (("", alone), ("difference of ", leads))
        for name in WHOLE
    }


def false_positives(setting: Setting, repeat: int) -> dict[Row, bool]:
    """Compare two models that are equally good: is p ≤ 0.05?"""
    make = np.random.default_rng((setting.seed, 0, repeat))
    data = draw(make, setting.patients, setting.clips, (1.2, 1.2))
    found: dict[Row, float] = {}
    for unit, clips in units(data).items():
        first, second = per_clip(clips, 0), per_clip(clips, 1)
        for name in MEANS:
            differences = grouped(first[name] - second[name])
            found[name, "sign flips", unit] = permutation.sign_flip_test(differences, setting.resamples, repeat).p_value
        for name, p in by_swapping(clips, setting, repeat).items():
            found[name, "swapped predictions", unit] = p
    return {row: p <= 0.05 for row, p in found.items()}


def coverage(setting: Setting, truth: Mapping[str, float], repeat: int) -> dict[Row, bool]:
    """For the first model and its lead over a worse one: does the interval contain the truth?"""
    make = np.random.default_rng((setting.seed, 1, repeat))
    data = draw(make, setting.patients, setting.clips, (1.2, 0.9))
    found = {}
    for unit, clips in units(data).items():
        first, second = per_clip(clips, 0), per_clip(clips, 1)
        for name in MEANS:
            found[name, "t", unit] = mean_interval(grouped(first[name]))
            found[f"difference of {name}", "t", unit] = mean_interval(grouped(first[name] - second[name]))
        for name, interval in by_bootstrap(clips, setting, repeat).items():
            found[name, "BCa bootstrap", unit] = interval
    return {row: interval.low <= truth[row[0]] <= interval.high for row, interval in found.items()}


def disagreements(setting: Setting) -> Iterator[str]:
    """Compute the first repeat with the library's functions; yield every difference."""
    for number, gains in enumerate(((1.2, 1.2), (1.2, 0.9))):
        clips = draw(np.random.default_rng((setting.seed, number, 0)), setting.patients, setting.clips, gains)
        both = pairs(clips)
        tests = permutation.swap_test(both, over_clips, setting.resamples, 0)
        for name, p in by_swapping(clips, setting, 0).items():
            if abs(tests[name].p_value - p) > 1e-12:
                yield f"{name}: p = {p}, by swap_test {tests[name].p_value}"
        alone = {group: [one for one, _ in parts] for group, parts in both.items()}
        slow = bootstrap(alone, over_clips, setting.resamples, 0)
        sides = [[[pair[side] for pair in both[group]] for group in sorted(both)] for side in (0, 1)]
        first, second = (resample(groups, over_clips, setting.resamples) for groups in sides)
        slow |= {f"difference of {name}": (first[name] - second[name]).estimate_interval() for name in first}
        for name, interval in by_bootstrap(clips, setting, 0).items():
            ends = [interval.low, interval.high], [slow[name].low, slow[name].high]
            if not np.allclose(*ends, rtol=0, atol=1e-12, equal_nan=True):
                yield f"{name}: {interval}, by bootstrap {slow[name]}"


def truths() -> dict[str, float]:
    """Return every metric of the simulated models, from 200,000 patients."""
    data = draw(np.random.default_rng(1), 200_000, 3, (1.2, 0.9))
    models = []
    for model in (0, 1):
        values = {name: float(value.mean()) for name, value in per_clip(data, model).items()}
        models.append(values | over_clips([data[:, :, [0, 1 + model]].reshape(-1, 2)]))
    leads = {f"difference of {name}": value - models[1][name] for name, value in models[0].items()}
    return models[0] | leads


def shares(spread: Spread, one: partial[dict[Row, bool]], repeats: int) -> dict[Row, float]:
    """Return the share of repeats in which each row is true."""
    rows = list(spread(one, range(repeats)))
    return {row: float(np.mean([found[row] for found in rows])) for row in rows[0]}


def percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def report(found: Mapping[Row, float], head: str) -> str:
    """A table that compares patients with clips."""
    of_patients = {row[:2]: share for row, share in found.items() if row[2] == "patients"}
    rows = [[*row, percent(share), percent(found[(*row, "clips")])] for row, share in of_patients.items()]
    return table([head, "by", "patients", "clips (wrong)"], rows)


def small(spread: Spread, setting: Setting, truth: Mapping[str, float], repeats: int) -> str:
    """Coverage with fewer patients, the basis for the library's MIN_RELIABLE_GROUPS."""
    found = [shares(spread, partial(coverage, setting._replace(patients=count), truth), repeats) for count in SMALL]
    rows = [
        [name, method, *(percent(each[name, method, unit]) for each in found)]
        for name, method, unit in found[0]
        if unit == "patients"
    ]
    return table(["coverage", "by", *(f"{count} patients" for count in SMALL)], rows)


def parser() -> argparse.ArgumentParser:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    options.add_argument("--quick", action="store_true", help="few repeats, to check that everything runs")
    options.add_argument("--repeats", type=int, default=1000, help="simulated experiments")
    options.add_argument("--resamples", type=int, default=2000, help="of each experiment")
    options.add_argument("--seed", type=int, default=0)
    options.add_argument("--processes", type=int, default=os.cpu_count(), help="that share the repeats")
    return options


def main(words: list[str] | None = None) -> int:
    args = parser().parse_args(words)
    setting = Setting(resamples=99 if args.quick else args.resamples, seed=args.seed)
    repeats = 4 if args.quick else args.repeats
    print(
        f"# Statistics of patients with several clips\n\n{datetime.date.today()}, {machine(torch.device('cpu'))}\n"
        f"numpy {np.__version__}, scipy {scipy.__version__}, {os.cpu_count()} cores, {args.processes} processes.\n"
        f"{setting.patients} patients with {setting.clips} clips each, {setting.resamples:,} resamples, "
        f"{repeats:,} repeats, seed {setting.seed}.\n"
    )
    began, truth = time.perf_counter(), truths()
    with spread_over(args.processes) as spread:
        wrong = shares(spread, partial(false_positives, setting), repeats)
        held = shares(spread, partial(coverage, setting, truth), repeats)
        few = small(spread, setting, truth, repeats)
    print(f"## Two models that are equally good\n\n{report(wrong, 'false positives')}\n")
    print(f"## Intervals of 95 %\n\n{report(held, 'coverage')}\n")
    print(f"## Fewer patients\n\n{few}\n\nmedvid's limit for reporting `n too small` is based on this table.")
    print(f"{NOTES}\nIt took {(time.perf_counter() - began) / 60:.1f} minutes.")
    different = list(disagreements(setting))
    for line in different:
        print(f"\n**WRONG: {line}**")
    return 1 if different else 0


if __name__ == "__main__":
    sys.exit(main())
