"""What is fitted after training: what weights hand on, and who may choose a checkpoint."""

import numpy as np
import pytest
import torch

import medvid
from medvid.fitting.patients import HeldOutGain, split_patients_into_folds
from medvid.runs.weights import hash_weights
from medvid_core.io import checkpoint
from medvid_core.training import validate
from medvid_standard.layers import NormalMemory

QUICK = (
    "preset=tiny model.encoder=none model.motion_size=32 clip.size=[32,32] dataset.size=[32,32] dataset.patients=12 "
    "train.workers=0 evaluate.overlays=0"
)
MEMORY = "dataset.question=stall model.anomaly=memory split.val=0"


def train(out, settings, **options):
    return medvid.train("cnn-mamba", "motion-phantom", f"{QUICK} {settings}".split(), out=out, **options)


def test_each_patient_is_left_out_once():
    assert split_patients_into_folds("cabbed", 2) == [set("ace"), set("bd")]
    assert split_patients_into_folds("aab", 5) == [{"a"}, {"b"}]


def test_the_margins_of_the_comparison():
    assert HeldOutGain.measure(np.array([1.0, 3.0])) == pytest.approx((2, 1))
    assert [HeldOutGain(2, 1).is_sufficient(errors) for errors in (1, 2)] == [True, False]
    assert [HeldOutGain(0, 0).is_sufficient(errors) for errors in (0, 1)] == [True, False]
    assert [HeldOutGain(-0.5, 1).is_sufficient(allowed_loss=loss) for loss in (0.4, 0.6)] == [False, True]
    assert not HeldOutGain.measure(np.array([9.0])).is_sufficient(1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "fit", "part"),
    [(MEMORY, "", "alarms"), ("split.val=0.3", "train.max_steps=1 train.calibrate=true", "calibration")],
)
def test_weights_that_learn_nothing_keep_their_parts(task, fit, part, tmp_path):
    first = medvid.Predictor.load(train(tmp_path / "first", f"{task} {fit}"))
    again = train(tmp_path / "second", f"{task} train.max_steps=0 seed=5", weights=tmp_path / "first")
    second = medvid.Predictor.load(again)
    assert getattr(first.info, part)
    assert getattr(second.info, part) == getattr(first.info, part)
    assert hash_weights(second.model) == hash_weights(first.model)


@pytest.mark.slow
def test_a_resumed_run_keeps_what_its_weights_brought(tmp_path, monkeypatch):
    first = train(tmp_path / "first", MEMORY)
    with monkeypatch.context() as patched:
        patched.setattr("medvid.training.finish.model.run_fitting_steps", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            train(tmp_path / "second", MEMORY, weights=first.path)
    assert medvid.train(resume=tmp_path / "second").record["alarm_thresholds"] == first.record["alarm_thresholds"]
    keen = train(tmp_path / "keen", f"{MEMORY} train.false_alarms_per_hour=3600", weights=first.path)
    lowest, _ = medvid.Predictor.load(first).info.alarm_curves["stall"][-1]
    assert keen.record["alarm_thresholds"]["stall"]["threshold"] == lowest


@pytest.mark.slow
def test_an_overridden_after_training_is_called_once_and_keeps_its_threshold(tmp_path, monkeypatch):
    calls = []

    def after_training(self, session):
        calls.append(session.state.step)
        super(NormalMemory, self).after_training(session)

    monkeypatch.setattr(NormalMemory, "after_training", after_training)
    assert "threshold" in train(tmp_path / "run", MEMORY).record["alarm_thresholds"]["stall"]
    assert calls == [0]


@pytest.mark.slow
@pytest.mark.parametrize("shrinks", [False, True])
def test_patients_who_judge_the_network_do_not_choose_its_checkpoint(shrinks, tmp_path, monkeypatch):
    seen = {}

    def get_worse(session, network):
        seen[session.state.step] = {name: each.clone() for name, each in network.state_dict().items()}
        session.scorer.metrics[0].criterion = lambda summary: summary["mae"]
        return {"mae": float(session.state.step)}

    monkeypatch.setattr(validate, "_score_validation_cases", get_worse)
    settings = f"dataset.question=progression train.epochs=2 train.evaluate_every=1 train.shrink={shrinks}"
    run = train(tmp_path / "run", settings)
    assert len(seen) == 2
    kept = max(seen) if shrinks else min(seen)
    assert run.record["best"]["step"] == kept
    torch.testing.assert_close(checkpoint.read(run.model_file)[0], seen[kept])
