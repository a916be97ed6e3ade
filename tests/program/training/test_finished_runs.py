"""A finished run stores its weights once, and can still be scored again, trained further and published."""

import shutil

import pytest
import torch

import medvid
from medvid_core.errors import CheckpointError, DataError
from medvid_core.hookspecs import hookimpl
from medvid_core.io import checkpoint
from medvid_core.runs.stored import StoredRun
from medvid_deploy.publish import pack

pytestmark = pytest.mark.slow

QUICK = ["preset=tiny", "train.max_steps=2", "evaluate.overlays=0", "clip.size=[32,32]", "dataset.size=[32,32]"]
HEARTS = [*QUICK, "dataset.cases=7", "dataset.frames=4"]
STAGE = ["model.encoder=test_resnet", "clip.frames=1", "model.temporal_stage=true", "train.temporal_steps=2"]
RUNS = {
    "average": ("unet", [*HEARTS, "train.ema=0.5"]),
    "early stop": ("unet", [*HEARTS, "train.max_steps=40", "train.patience=1", "optimizer.lr=1e-30"]),
    "no steps": ("unet", [*HEARTS, "train.max_steps=0"]),
    "fitted stage": ("vivim", [*HEARTS, *STAGE]),
}


@pytest.fixture(autouse=True)
def default(monkeypatch):
    monkeypatch.delenv("MEDVID_KEEP_CHECKPOINTS")


def list_files(run):
    return sorted(path.relative_to(run).as_posix() for path in run.path.rglob("*.safetensors"))


@pytest.mark.parametrize("name", RUNS)
def test_the_weights_are_stored_once_and_the_run_can_be_scored_again(name, tmp_path):
    model, settings = RUNS[name]
    run = medvid.train(model, settings=settings, out=tmp_path / "run")
    weights = checkpoint.read(run.model_file)[0]
    cases = (run / run.CASES).read_bytes()
    assert list_files(run) == [run.LAST, run.MODEL]
    remnant = checkpoint.read(run / run.LAST)[0]
    assert all(key.startswith("best/temporal_stage.") for key in remnant)
    assert bool(remnant) == (name == "fitted stage")
    assert pack._find_training_record(run, weights, medvid.load_model(run))["results"] == run.record["results"]

    (run / run.CASES).unlink()
    again = medvid.train(resume=run)
    assert (run / run.CASES).read_bytes() == cases
    assert again.record["best"] == run.record["best"]
    torch.testing.assert_close(checkpoint.read(run.model_file)[0], weights, rtol=0, atol=0)
    assert list_files(run) == [run.LAST, run.MODEL]


class Weighted(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.log_scale = torch.nn.Parameter(torch.zeros(()))

    def forward(self, logits, target):
        return logits.square().mean() * self.log_scale.exp()


def test_the_loss_stays_and_the_model_learns_on_but_is_not_replaced_unnoticed(tmp_path):
    run = medvid.train("unet", settings=HEARTS, loss=Weighted(), out=tmp_path / "run")
    assert checkpoint.read(run / run.LAST)[0]["loss/log_scale"] < 0
    further = medvid.train(weights=run, settings=[*HEARTS, "loss=dice"], out=tmp_path / "further")
    assert "kept     all weights of model.safetensors" in further.printed
    shutil.copy(further.model_file, run.model_file)
    assert pack._find_training_record(run, checkpoint.read(run.model_file)[0], medvid.load_model(run)) == {}
    with pytest.raises(CheckpointError, match="is missing or replaced"):
        medvid.train(resume=run, loss=Weighted())


def test_neither_a_failed_report_nor_a_refusal_to_resume_leaves_copies(tmp_path):
    class Broken:
        @hookimpl
        def medvid_scored(self, scored):
            raise ValueError("no page")

    with pytest.raises(ValueError, match="no page"):
        medvid.train("unet", settings=HEARTS, out=tmp_path / "run", callbacks=[Broken()])
    run = StoredRun(tmp_path / "run")
    assert list_files(run) == [run.LAST, run.MODEL]
    run.config_file.write_text(run.config_file.read_text("utf-8").replace("frames: 4\n", "frames: 5\n"), "utf-8")
    with pytest.raises(DataError, match=r"start a new run .*model\.safetensors"):
        medvid.train(resume=run)
    assert list_files(run) == [run.LAST, run.MODEL]


def test_no_step_follows_once_the_optimiser_is_gone(tmp_path):
    run = medvid.train("unet", settings=HEARTS, out=tmp_path / "run")
    model = run.model_file.read_bytes()
    run.config_file.write_text(run.config_file.read_text("utf-8").replace("max_steps: 2\n", "max_steps: 4\n"), "utf-8")
    with pytest.raises(CheckpointError, match="has finished after 2 steps"):
        medvid.train(resume=run)
    assert run.model_file.read_bytes() == model
    assert list_files(run) == [run.LAST, run.MODEL]


def test_checkpoints_that_were_kept_outlast_a_new_scoring(tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MEDVID_KEEP_CHECKPOINTS", "1")
        run = medvid.train("unet", settings=HEARTS, out=tmp_path / "run")
    medvid.train(resume=run)
    assert list_files(run) == [run.BEST, run.LAST, run.MODEL]
    assert "optimizer/0/exp_avg" in checkpoint.read(run / run.LAST)[0]
