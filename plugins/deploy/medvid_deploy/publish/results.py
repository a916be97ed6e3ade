"""The results that a card shows: numbers that ``train`` and ``evaluate`` recorded for these very weights."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from medvid_core.engine.record import read_json
from medvid_core.errors import DataError, counted, quoted
from medvid_core.model_info import ModelInfo

FEWEST = 5
"""A result on fewer cases is left out: it says too much about each of them."""

_PARTS = {"test": "test", "val": "validation", "train": "training", "all": "all"}


@dataclass(frozen=True)
class Result:
    """The scores on one set of cases.

    Attributes:
        dataset: the name of the data set's reader, such as ``camus`` or ``manifest``.
        part: which of its cases, in a word.
        cases: how many were scored.
        unit: ``video`` or ``study``.
        scores: ``model``, or the name of a baseline → metric → value.
        caveats: sentences that belong beside the numbers.
    """

    dataset: str
    part: str
    cases: int
    unit: str
    scores: Mapping[str, Mapping[str, float]]
    caveats: tuple[str, ...]

    @property
    def counted(self) -> str:
        """The cases in words, such as ``8 videos``."""
        return counted(self.cases, self.unit).replace("studys", "studies")


def of_run(record: Mapping[str, Any], info: ModelInfo) -> list[Result]:
    """Return the result at the end of training, with its baselines; none without a record of it."""
    if not record.get("results"):
        return []
    part, studies = record["split"], record.get("studies") or {}
    caveats = {
        "These cases also chose the best weights, so the result is optimistic.": part == "val",
        "The model was trained on these cases, so the result says nothing about others.": part == "train",
        "Measured before the probabilities were calibrated.": bool(info.calibration),
        "Some cases of the run could not be read.": bool(record.get("damaged")),
    }
    scores = {"model": record["results"], **record.get("baselines", {})}
    result = Result(
        dataset=record["dataset"]["name"],
        part=_PARTS[part],
        cases=studies.get("studies", record["dataset"]["cases"][part]),
        unit="study" if studies else "video",
        scores={name: _numbers(values) for name, values in scores.items()},
        caveats=tuple(text for text, holds in caveats.items() if holds),
    )
    return [result]


def of_evaluation(folder: Path, file: Path, info: ModelInfo, weights: str) -> Result:
    """Return the result that ``evaluate`` wrote into a folder.

    Args:
        folder: holds ``summary.json``.
        file: the model file that is published.
        info: its description.
        weights: the hash of its weights.

    Raises:
        DataError: the folder holds no evaluation, or one of another model.
    """
    record = read_json(folder / "summary.json")
    advice = f"Write one with: medvid-run evaluate {quoted(file)} --data FOLDER --out DIR"
    if "results" not in record:
        raise DataError(f"{folder} holds no finished evaluation. {advice}")
    if record.get("weights_hash") != weights or ModelInfo.from_dict(record["model"]).calibration != info.calibration:
        raise DataError(f"{folder} holds the evaluation of other weights, or of another calibration. {advice}")
    data = record["dataset"]
    caveats = {
        "The model was trained or validated on some of these cases.": bool(data.get("learnt_by_the_run")),
        "The model got prompts that were taken from the annotation.": record["evaluate"].get("prompt", "none")
        != "none",
        "The model's classes were mapped to those of these data.": bool(record.get("mapping")),
    }
    return Result(
        dataset=data["name"],
        part=_PARTS[data["split"]],
        cases=data["cases"],
        unit="study" if record.get("studies") else "video",
        scores={"model": _numbers(record["results"])},
        caveats=tuple(text for text, holds in caveats.items() if holds),
    )


def _numbers(values: Mapping[str, Any]) -> dict[str, float]:
    return {name: float(value) for name, value in values.items() if isinstance(value, int | float)}
