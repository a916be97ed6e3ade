"""The components of MONAI work in whole runs, and pass the conformance suite."""

import math

import pytest

import medvid

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_the_conformance_suite_passes(forked, tmp_path):
    forked.run("-m", "pytest", "-q", "-p", "no:cacheprovider", "--medvid-plugin", "medvid-monai", cwd=tmp_path)


def test_a_planned_run_is_scored_by_monai(tmp_path):
    settings = {
        "preset": "auto",
        "dataset.cases": 6,
        "dataset.frames": 4,
        "dataset.size": [48, 48],
        "train.max_steps": 2,
        "evaluate.overlays": 0,
        "metrics": ["monai-dice", "dice-present", "monai-hd95", "hd95"],
    }
    results = medvid.train("monai-dynunet", "echo-phantom", settings, out=tmp_path / "run").record["results"]
    assert math.isfinite(results["monai-hd95"])
    assert results["monai-hd95"] == pytest.approx(results["hd95"], rel=1e-5)
    assert results["monai-dice"] == pytest.approx(results["dice-present"], rel=1e-5)
