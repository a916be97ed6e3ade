"""The settings that a new run takes from the trained model, or the run, that it goes on from. Imports no torch."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.settings._words import as_word
from medvid.settings.parsing import read_config_file
from medvid_core.config.settings import NO_PREPROCESSOR
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo


def add_clips(of_network: Settings, trained: ModelInfo, given: Settings) -> Settings:
    """Add the settings under which a trained model's clips were made, except for those that suit only its data."""
    preprocess = {"name": NO_PREPROCESSOR, **trained.preprocess} if "preprocess.name" not in given else {}
    settings = {f"clip.{key}": value for key, value in trained.clip_settings.items()}
    settings |= {**{f"preprocess.{key}": value for key, value in preprocess.items()}, **of_network}
    del settings["clip.windows"]
    if trained.fan_crop == "mask":  # the new videos may have no fan masks
        settings["clip.fan_crop"] = "auto"
    return settings


def list_data_settings(run: Path, data: str | None, given: Settings) -> list[str]:
    """Return, as words, how a run has read and divided its data, and its method, loss, metrics and augmentation.

    Nothing is returned if the user names other data. ``run`` may also be a model file in a run's folder.
    """
    earlier = StoredRun.of_model(run) if run.is_file() else StoredRun(run)
    if (file := earlier.config_file) is None or given.keys() & {"dataset.name", "dataset.root"}:
        return []
    stored = read_config_file(file)
    if data and os.path.realpath(data) != stored.get("dataset.root"):
        return []
    kept = [key for key in stored if key.startswith(("dataset.", "split.", "study.", "outputs")) and key not in given]
    kept += [key for key in ("train.unlabelled_data", "train.partial_classes") if stored.get(key) and key not in given]
    if stored.get("train.method") and not given.keys() & {"preset", "train.method"}:
        kept.append("train.method")
    origins, chosen = earlier.record.get("origins") or {}, {key.partition(".")[0] for key in given}
    if origins.get("train.lesions") == "command line" and "train.lesions" not in given:
        kept.append("train.lesions")
    for section in {"loss", "metrics", "augment"} - chosen:
        kept += [key for key in stored if key.partition(".")[0] == section and origins.get(key) == "command line"]
    return [as_word(key, stored[key]) for key in kept]
