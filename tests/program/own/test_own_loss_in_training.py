"""A plain loss means the same however its batch is divided, and is named if it fails."""

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn

import medvid
from medvid.own.loss_forms import LossProbe, choose_form, is_mean_of_samples
from medvid_core.training import counting, step

QUICK = {"preset": "tiny", "train.max_steps": 3, "train.batch_size": 4, "evaluate.overlays": 0, "metrics": "dice"}
QUICK |= {"optimizer.name": "sgd", "optimizer.lr": 0.5, "train.evaluate_every": 99}
RUNAWAY = {"optimizer.lr": 1e30, "optimizer.clip_norm": 1}


def build():
    return medvid.FrameByFrame(nn.Conv2d(3, 1, 1))


def pooled_dice(logits, target):
    return 1 - (2 * (logits.sigmoid() * target).sum() + 1) / (logits.sigmoid().sum() + target.sum() + 1)


def spread(outputs, batch):
    errors = (outputs["mask"][:, :, 0].sigmoid() - batch["mask"].clamp(max=1)).square()
    return errors.flatten(1).mean(1).std() + errors.mean()


def hardest_pixels(logits, target):
    """A mean for up to eight frames of 8 x 8."""
    errors = nn.functional.binary_cross_entropy_with_logits(logits, target, reduction="none").flatten()
    return errors.topk(min(len(errors), 512)).values.mean()


@pytest.mark.parametrize(
    ("loss", "shape", "is_mean"),
    [
        (nn.CrossEntropyLoss(label_smoothing=0.1), (3,), True),
        (nn.CrossEntropyLoss(), (3, 64, 64), True),
        (nn.BCEWithLogitsLoss(pos_weight=torch.tensor(9.0)), (1, 256, 256), True),
        (nn.CrossEntropyLoss(torch.tensor([1.0] * 39 + [2.0])), (40,), False),
        (nn.CrossEntropyLoss(torch.tensor([1.0, 1.0, 2.0])), (3, 8, 8), False),
        (nn.CrossEntropyLoss(ignore_index=0), (3,), False),
        (nn.BCEWithLogitsLoss(reduction="sum"), (1,), False),
        (pooled_dice, (1, 8, 8), False),
        (hardest_pixels, (1, 8, 8), False),
    ],
)
def test_only_a_mean_of_samples_is_added_up(loss, shape, is_mean):
    probe = LossProbe(loss, shape, has_class_indices=shape[0] > 1)
    assert is_mean_of_samples(probe, choose_form(probe), 16) == is_mean


@pytest.fixture
def train(vtus, tmp_path):
    data = vtus()

    def run(name, loss, settings=(), model=build):
        medvid.train(model, data, QUICK | dict(settings), loss=loss, out=tmp_path / name)
        return load_file(tmp_path / name / medvid.StoredRun.LAST)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("loss", [pooled_dice, spread])
def test_accumulation_and_a_lack_of_memory_train_what_the_whole_batch_does(train, loss, monkeypatch):
    whole = train("whole", loss)
    torch.testing.assert_close(train("accumulated", loss, {"train.accumulate": 4}), whole)

    def compute_loss(trainer, batch, counts, real=step._compute_loss):
        if len(batch["case_id"]) > 2:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return real(trainer, batch, counts)

    monkeypatch.setattr(step, "_compute_loss", compute_loss)
    torch.testing.assert_close(train("divided", loss), whole)


@pytest.mark.slow
def test_the_second_pass_repeats_dropout_and_does_not_count_for_batch_normalisation(train, monkeypatch):
    def build_noisy():
        return medvid.FrameByFrame(nn.Sequential(nn.BatchNorm2d(3), nn.Dropout(), nn.Conv2d(3, 1, 1)))

    arguments = F.binary_cross_entropy_with_logits, {"train.accumulate": 2}, build_noisy
    added_up = train("added", *arguments)
    monkeypatch.setattr("medvid.own.functions.losses.is_mean_of_samples", lambda *_: False)
    torch.testing.assert_close(train("cached", *arguments), added_up)


SCRIPT = """
import os, sys, medvid, torch
class PooledDice(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))
    def forward(self, logits, target):
        marked = (self.scale * logits).sigmoid()
        return 1 - 2 * (marked * target).sum() / (marked.sum() + target.sum() + 500)
def build():  # the idle layer makes micro-batches of one clip overlap
    layers = torch.nn.Conv2d(3, 1, 1), torch.nn.BatchNorm2d(1, affine=False, track_running_stats=False)
    layers[1].forward = lambda logits: logits
    return medvid.FrameByFrame(torch.nn.Sequential(*layers))
settings = ["preset=tiny", "train.max_steps=3", "evaluate.overlays=0", "optimizer.name=sgd", "optimizer.lr=0.5"]
medvid.train(build, sys.argv[1], [*settings, "train.batch_size=4", sys.argv[3]], out=sys.argv[2], loss=PooledDice())
"""


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [pytest.param(1, marks=pytest.mark.exhaustive), 2])
def test_two_processes_train_what_the_whole_batch_does(vtus, forked, tmp_path, monkeypatch, accumulate):
    (tmp_path / "script.py").write_text(SCRIPT)
    forked.run_two(tmp_path / "script.py", data := vtus(), tmp_path / "two", f"train.accumulate={accumulate}")
    monkeypatch.setattr("sys.argv", ["", data, tmp_path / "one", "train.accumulate=1"])
    exec(SCRIPT, {})
    torch.testing.assert_close(*(load_file(tmp_path / name / medvid.StoredRun.LAST) for name in ("one", "two")))


class FailsLater(nn.Module):
    def __init__(self, spoil):
        super().__init__()
        self.spoil, self.finished = spoil, 0

    def before_step(self, finished, steps):
        self.finished = finished

    def forward(self, logits, target):
        return pooled_dice(logits, target) + (self.spoil(0 * logits.sum()) if self.finished == 1 else 0)


@pytest.mark.slow
@pytest.mark.parametrize(("spoil", "said"), [(torch.log, "no finite value"), (torch.sqrt, "no finite gradient")])
def test_a_loss_that_fails_on_finite_outputs_is_named(train, spoil, said):
    with pytest.raises(medvid.MedvidError, match=f"at step 2 .*outputs were finite.*your loss 'own-.*{said}") as caught:
        train("run", FailsLater(spoil))
    assert "optimizer" not in str(caught.value)


@pytest.mark.slow
def test_a_rate_that_is_too_high_is_not_blamed_on_the_loss(train):
    with pytest.raises(medvid.MedvidError, match=r"lower optimizer\.lr \(here 1e\+30\)\.$"):
        train("run", lambda x, y: (x.sigmoid() - y).square().mean() + x.pow(4).mean() / 1e9, RUNAWAY)


@pytest.mark.slow
def test_unreadable_clips_are_left_out_of_the_whole_batch(train, monkeypatch):
    def drop_clips(batch, lost, real=counting.drop_clips):
        return real(batch, {case_id for case_id in batch["case_id"] if case_id.endswith("a")})

    complete = train("complete", pooled_dice)
    monkeypatch.setattr(counting, "drop_clips", drop_clips)
    whole = train("whole", pooled_dice)
    torch.testing.assert_close(train("accumulated", pooled_dice, {"train.accumulate": 4}), whole)
    assert any(not value.allclose(complete[name]) for name, value in whole.items())
