"""A cross-validation or comparison continues after a move or an upgrade, but never on other data or settings."""

import dataclasses
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from PIL import Image

from medvid.evaluation.analysis.finished import read_finished
from medvid.experiments.compare.grouping import group_seeds
from medvid.experiments.resuming import restore_original_defaults
from medvid.settings.composition import resolve_config
from medvid.settings.origins import COMMAND_LINE
from medvid_core import plugins
from medvid_core.errors import ConfigError
from medvid_core.io import checkpoint
from medvid_core.runs.stored import StoredRun

STUDIES = pytest.mark.parametrize("study", ["cv", "comparison"])


def edit(run, section, key, value=None):
    """Change a setting in a run's file; without a value, remove it, as if it were newer than the run."""
    path = Path(run, "config.yaml")
    settings = yaml.safe_load(path.read_text("utf-8"))
    del settings[section][key]
    settings[section] |= {} if value is None else {key: value}
    path.write_text(yaml.safe_dump(settings))


def plans(checks, *more):
    """Return what the stored comparison's command asks for today."""
    words = [word for word in checks["comparison"]["words"] if "=" in word]
    return {
        Path(f"comparison/unet/seed{seed}"): resolve_config(
            plugins.registry(), "unet", "data/masks", [*words, f"seed={seed}", *more]
        )
        for seed in (0, 2)
    }


@pytest.mark.slow
@STUDIES
def test_other_recordings_in_the_new_place_are_refused(study, checks, refused):
    Image.fromarray(np.eye(32, dtype=np.uint8)).save("data/masks/JPEGImages/case3/0.png")
    assert "was trained on other recordings of case3" in refused(*checks[study]["words"])


@pytest.mark.slow
@STUDIES
def test_other_annotations_in_the_new_place_are_refused(study, checks, refused):
    Path("data/masks/Annotations/case3/1.png").unlink()
    message = refused(*checks[study]["words"])
    assert "was trained on different data" in message or "The masks of 1 case(s), e.g. 'case3', are not" in message


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize(("study", "metric"), [("cv", "hd95"), ("phases-cv", "phase-recall")])
def test_a_metric_is_added_to_the_stored_weights(study, metric, checks, medvid):
    if study not in checks:
        pytest.skip("the release had no such task")
    fold = read_finished(Path(study, "fold0"))
    weights = checkpoint.read(fold.stored.model_file)[0]
    medvid(*checks[study]["words"], f"metrics=[{','.join(dict.fromkeys([*fold.metrics, metric]))}]")
    scored = read_finished(Path(study, "fold0"))
    first = next(iter(fold.metrics))
    assert scored.record["results"][first] == pytest.approx(fold.record["results"][first], abs=1e-3)
    assert metric in StoredRun(study).record["pooled"]
    torch.testing.assert_close(checkpoint.read(scored.stored.model_file)[0], weights, rtol=0, atol=0)


@STUDIES
def test_a_setting_that_is_no_longer_given_is_refused(study, checks, refused):
    words = [word for word in checks[study]["words"] if word != "train.max_steps=4"]
    assert "was trained with train.max_steps=4, not " in refused(*words)


def test_defaults_that_have_changed_are_kept_for_the_remaining_runs(checks):
    edit("comparison/unet/seed0", "optimizer", "weight_decay", 0.123)
    said = []
    found = list(restore_original_defaults(plans(checks), said.append).values())
    assert [(each.config.seed, each.config.optimizer.weight_decay) for each in found] == [(0, 0.123), (2, 0.123)]
    assert found[1].config.data_root == str(Path("data/masks").resolve())
    assert found[1].origins["optimizer.lr"] == COMMAND_LINE != found[1].origins["optimizer.weight_decay"]
    assert "optimizer.weight_decay=0.123" in said[0]
    with pytest.raises(ConfigError, match=r"trained with optimizer.weight_decay=0.123, not 0.5"):
        restore_original_defaults(plans(checks, "optimizer.weight_decay=0.5"), said.append)


def test_a_setting_that_is_newer_than_a_run_counts_with_its_default(checks):
    edit("comparison/unet/seed0", "train", "accumulate")
    with pytest.raises(ConfigError, match=r"trained with train.accumulate=1, not 2"):
        restore_original_defaults(plans(checks, "train.accumulate=2"), print)


def test_runs_from_before_and_after_a_new_setting_are_repetitions(stored):
    shutil.copytree("comparison/unet/seed0", "later")
    edit("comparison/unet/seed0", "train", "accumulate")
    edit("comparison/unet/seed0", "model", next(iter(read_finished(Path("later")).info.config)))
    edit("later", "split", "file", "moved.json")
    before, after = read_finished(Path("comparison/unet/seed0")), read_finished(Path("later"))
    after = dataclasses.replace(after, settings={**after.settings, "seed": 1})
    assert [len(group) for group in group_seeds([before, after]).values()] == [2]
