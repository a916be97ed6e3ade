"""Hyperparameter grid search: settings with several values span a grid, and each combination is a *point* of it.

``train.epochs=20 optimizer.lr=1e-3,1e-4 clip.frames=8,16`` gives the shared override ``train.epochs=20`` and four
points, from ``optimizer.lr=1e-3 clip.frames=8`` to ``optimizer.lr=1e-4 clip.frames=16``. Every point is
cross-validated, and the one with the best mean validation score is chosen.
"""

import fnmatch
import itertools
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.settings.resolved import ResolvedConfig
from medvid.system.file_names import make_safe_names
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, DataError
from medvid_core.limits import GRID_POINTS

FIXED_KEYS = {
    "dataset": "the points would not be scored on the same cases",
    "split": "the points would not be scored on the same cases",
    "train.method": "each method needs a plan of its own, as the rows of compare get",
    "metrics": "the points would not be scored alike",
    "outputs": "the points would not predict the same",
    "evaluate": "the points would not be scored alike",
    "model.name": "models are compared with medvid-run compare --models",
    "model": "models are compared with medvid-run compare --models",
    "seed": "the best of several seeds is chance; medvid-run compare --seeds shows how much they differ",
}
"""Settings that the user may not search over, with the reason that the error gives."""
_FIXED_SECTIONS = ("dataset", "split", "evaluate")
"""The entries of `FIXED_KEYS` that also cover every setting below them, such as ``split.seed``."""

_EVALUATION_KEYS = ("metrics", "outputs", "evaluate.at", "evaluate.prompt", "dataset.*", "split.*")
"""Patterns of keys whose resolved value must be the same at every point. A preset may set them indirectly."""
_MODEL_INPUT_KEYS = ("clip.size", "clip.fan_crop")
"""Further such keys if ``evaluate.at=model``, since they then determine which pixels are scored."""
_CLOSING_BRACKETS = {"[": "]", "{": "}", "(": ")"}


@dataclass(frozen=True)
class GridPoint:
    """One combination of hyperparameter values.

    Attributes:
        name: usable as a folder name; empty without a grid.
        overrides: the ``key=value`` overrides of the settings that are searched over.
    """

    name: str
    overrides: tuple[str, ...]


@dataclass(frozen=True)
class PointScore:
    """The first metric of a grid point on the validation cases: per fold (``of_folds``), and its mean."""

    name: str
    settings: tuple[str, ...]
    metric: str
    higher_is_better: bool
    of_folds: tuple[float, ...]
    validation: float


def expand_grid(settings: Sequence[str]) -> tuple[list[str], list[GridPoint]]:
    """Return the settings common to all points, and the points of the grid; without a grid, a single point.

    Commas outside brackets and quotes separate several values: ``[64,64]`` is one, ``[64,64],[96,96]`` are two.

    Raises:
        ConfigError: a duplicate value, an empty one, or a key that must be the same everywhere; too many points.
    """
    values_by_key: dict[str, list[str]] = {}
    shared_overrides = []
    for override in settings:
        key, _, text = override.partition("=")
        values = split_values(text)
        if len(values) == 1:
            shared_overrides.append(override)
            continue
        _check_searchable(override, key, values)
        if key in values_by_key:
            raise ConfigError(f"{key} is given twice; give all its values at once, separated by commas.")
        values_by_key[key] = values
    if not values_by_key:
        return shared_overrides, [GridPoint("", ())]
    num_points = math.prod(map(len, values_by_key.values()))
    if num_points > GRID_POINTS:
        raise ConfigError(f"The grid has {num_points:,} points; the limit is {GRID_POINTS:,}. Give fewer values.")
    return shared_overrides, _list_points(values_by_key)


def _check_searchable(override: str, key: str, values: Sequence[str]) -> None:
    """Raise a `ConfigError` if a setting must be the same at every point, or if a value is empty or repeated."""
    section = key.split(".")[0]  # "split" for split.seed
    reason = FIXED_KEYS.get(section if section in _FIXED_SECTIONS else key)
    if reason:
        raise ConfigError(f"{override!r} cannot be searched over: {reason}. Give {key} one value, a list in brackets.")
    if "" in values or len(set(values)) < len(values):
        raise ConfigError(f"{override!r}: the values to search over must be different, and none empty.")


def _list_points(values_by_key: Mapping[str, Sequence[str]]) -> list[GridPoint]:
    """Return every combination of the values, each with a name such as ``lr=1e-3_frames=8``."""
    names = []
    overrides = []
    for combination in itertools.product(*values_by_key.values()):
        settings = dict(zip(values_by_key, combination, strict=True))
        names.append("_".join(f"{_shorten_key(key, values_by_key)}={value}" for key, value in settings.items()))
        overrides.append(tuple(f"{key}={value}" for key, value in settings.items()))
    return list(map(GridPoint, make_safe_names(names), overrides, strict=True))


def check_points_comparable(points: Sequence[GridPoint], configs: Sequence[ResolvedConfig]) -> None:
    """Check that all grid points are evaluated in the same way, so that their scores are comparable.

    Args:
        points: the points of the grid.
        configs: the resolved config of each point.

    Raises:
        ConfigError: naming two points and the setting.
    """
    settings = [resolved.settings for resolved in configs]
    first_settings = settings[0]
    patterns = [*_EVALUATION_KEYS, *(_MODEL_INPUT_KEYS if first_settings["evaluate.at"] == "model" else ())]
    for point, other_settings in zip(points[1:], settings[1:], strict=True):
        for key in sorted({*first_settings, *other_settings}):
            must_be_equal = any(fnmatch.fnmatchcase(key, pattern) for pattern in patterns)
            if must_be_equal and first_settings.get(key) != other_settings.get(key):
                hint = " (evaluate.at=model scores the pixels the model sees)" if key in _MODEL_INPUT_KEYS else ""
                raise ConfigError(
                    f"The points {points[0].name} and {point.name} cannot be compared: {key} is "
                    f"{first_settings.get(key)} in one and {other_settings.get(key)} in the other{hint}. "
                    f"Give {key} one value for all."
                )


def score_point(point: GridPoint, folds: Sequence[FinishedRun]) -> PointScore:
    """Return the result of a point on the validation cases of its folds."""
    metric, is_higher_better = next(iter(folds[0].metrics.items()))
    scores = tuple(run.best_validation_score for run in folds)
    return PointScore(point.name, point.overrides, metric, is_higher_better, scores, statistics.fmean(scores))


def choose_point(scores: Mapping[GridPoint, PointScore]) -> GridPoint:
    """Return the point with the best mean over folds; the first of equal ones.

    Raises:
        DataError: there are several points and none has a value.
    """
    first_score = next(iter(scores.values()))
    if len(scores) == 1:
        return next(iter(scores))
    candidates = [point for point, score in scores.items() if not math.isnan(score.validation)]
    if not candidates:
        raise DataError(
            f"No point of the grid has a validation {first_score.metric} in every fold, so none can be chosen. Choose "
            "another first metric (metrics=[…]) or more validation cases (split.val), "
            f"in another {spell_option('out')}."
        )
    choose = max if first_score.higher_is_better else min
    return choose(candidates, key=lambda point: scores[point].validation)


def split_values(text: str) -> list[str]:
    """Split a value at commas outside brackets and quotes."""
    values = [""]
    expected_closers = list[str]()
    open_quote = ""
    for character in text:
        if open_quote:
            open_quote = "" if character == open_quote else open_quote
        elif character in "'\"":
            open_quote = character
        elif character in _CLOSING_BRACKETS:
            expected_closers.append(_CLOSING_BRACKETS[character])
        elif expected_closers and character == expected_closers[-1]:
            expected_closers.pop()
        if character == "," and not expected_closers and not open_quote:
            values.append("")
        else:
            values[-1] += character
    return [value.strip() for value in values]


def _shorten_key(key: str, keys: Iterable[str]) -> str:
    """Return the last component of a dotted key, or the whole key if that would be ambiguous among ``keys``."""
    last = key.rpartition(".")[2]
    return last if sum(other.rpartition(".")[2] == last for other in keys) == 1 else key
