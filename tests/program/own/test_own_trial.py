"""Code from other libraries gives the values that it gives when called directly; what cannot work is refused."""

import math
from collections import namedtuple
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn

import medvid
from medvid import ClipSpec, FrameByFrame, OutputSpec
from medvid.own import specs
from medvid.own.components import register_components
from medvid.own.loss_forms import LossForm, LossProbe, check_loss
from medvid.own.network import build_network
from medvid.training import begin
from medvid_core.training import loop
from medvid_core.weights import unwrap_state

ONE = OutputSpec(name="mask", task="segmentation", classes=("a",))
THREE = OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b"))
QUICK = {"preset": "tiny", "train.max_steps": 3, "train.batch_size": 2, "evaluate.overlays": 0, "metrics": "dice"}


def build(*more):
    return lambda: FrameByFrame(nn.Sequential(nn.Conv2d(3, 1, 1), *more))


def adapt(network, output):
    with specs.register_temporarily("model", "own-trial", network):
        return build_network("own-trial", None, (output,), ClipSpec(frames=2, size=(16, 16)))


def make_masks(output):
    generator, count = torch.Generator().manual_seed(0), len(output.classes)
    logits = torch.randn(3, count, 8, 8, generator=generator)
    return logits, torch.randint(max(2, count), (3, 8, 8), generator=generator)


def compute_loss(function, output, logits, mask, **more):
    with specs.register_temporarily("loss", "own-trial", function):
        return medvid.create_loss("own-trial", [output]).mean({"mask": logits[None], **more}, {"mask": mask[None]})


def compute_metric(function, output, logits, true):
    """Return the value and whether higher is better."""
    batch = {"video": torch.zeros(len(true), 1, 3, 2, 2), "targets": {output.name: true}}
    if output.task == "segmentation":
        logits, batch = logits[None], {"mask": true[None]}
    with specs.register_temporarily("metric", "own-trial", function):
        value = medvid.create_metric("own-trial", [output])({output.name: logits}, batch)["own-trial"]
    return pytest.approx(value, abs=1e-5, nan_ok=True), specs.find_spec("metric", "own-trial").higher_is_better


def one_hot(mask):
    return F.one_hot(mask, 3).movedim(-1, 1).float()


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


@pytest.mark.parametrize(
    "pack",
    [
        lambda x: {"aux": -x, "out": x},
        lambda x: namedtuple("Result", "aux logits")(-x, x),
        lambda x: [x, -x],
        lambda x: torch.stack([x, -x], 1),
    ],
)
def test_the_answer_is_found_in_a_result_and_enlarged(pack):
    video = torch.randn(1, 2, 3, 16, 16)
    found = adapt(FrameByFrame(nn.Sequential(nn.AvgPool2d(4), Apply(pack))), THREE)({"video": video})
    wanted = F.interpolate(F.avg_pool2d(video[0], 4), (16, 16), mode="bilinear")[None]
    torch.testing.assert_close([found["mask"], *found["auxiliary"]], [wanted, -wanted])


def test_two_channels_for_one_structure_keep_their_softmax():
    video = torch.randn(1, 2, 3, 16, 16)
    found = adapt(Apply(lambda x: x[:, :, :2]), ONE)({"video": video})["mask"]
    torch.testing.assert_close(found.sigmoid(), video[:, :, :2].softmax(2)[:, :, 1:])


def test_lazy_layers_find_their_size_and_only_frozen_parts_stay_in_evaluation():
    frozen = nn.Sequential(nn.BatchNorm2d(3), nn.Dropout()).requires_grad_(False)
    module = FrameByFrame(nn.Sequential(frozen, nn.LazyConv2d(1, 1), nn.LazyBatchNorm2d()).eval())
    layers = adapt(module, ONE).eval().train().network.network
    assert [each.training for each in (*layers[0], layers[2])] == [False, False, True]


def test_losses_get_the_target_that_they_are_written_for():
    logits, mask = make_masks(THREE)  # as many frames as classes, so that a wrong target would broadcast
    wanted = F.cross_entropy(logits, mask)
    for loss in (
        lambda logits, target: -(logits.log_softmax(1) * target).sum(1),
        lambda logits, target: F.cross_entropy(logits, target[:, 0].long()),
        lambda y_true, y_pred: F.cross_entropy(y_pred, y_true),
    ):
        torch.testing.assert_close(compute_loss(loss, THREE, logits, mask), wanted)
    logits, mask = make_masks(ONE)
    wanted = F.binary_cross_entropy_with_logits(logits[:, 0], mask.float())
    for loss in (
        nn.CrossEntropyLoss(),
        lambda x, y: F.binary_cross_entropy_with_logits(x.squeeze(1), y),
        lambda x, y: F.binary_cross_entropy_with_logits(x, y.unsqueeze(1)),
    ):
        torch.testing.assert_close(compute_loss(loss, ONE, logits, mask), wanted)


@pytest.mark.slow
def test_losses_and_metrics_of_monai():
    losses, metrics = pytest.importorskip("monai.losses"), pytest.importorskip("monai.metrics")
    usual, (logits, mask) = losses.DiceCELoss(to_onehot_y=True, softmax=True), make_masks(ONE)
    assert compute_loss(usual, ONE, logits, mask).allclose(usual(torch.cat([0 * logits, logits], 1), mask[:, None]))

    class Activated(losses.DiceLoss):
        def forward(self, logits, target):
            return super().forward(logits.sigmoid(), target)

    for loss in (Activated(), losses.MaskedDiceLoss(sigmoid=True)):
        assert not check_loss(LossProbe(loss, logits.shape[1:]), LossForm())
    assert compute_metric(metrics.DiceMetric(), ONE, logits, 0 * mask) == (math.nan, True)
    logits, mask = make_masks(THREE)
    assert compute_loss(usual, THREE, logits, mask).allclose(usual(logits, mask[:, None]))
    deep = losses.DeepSupervisionLoss(losses.TverskyLoss(softmax=True))
    found = compute_loss(deep, THREE, logits, mask, auxiliary=[-logits[None]])
    assert found.allclose(deep([logits, -logits], one_hot(mask)))
    for metric, higher in ((metrics.DiceMetric(False), True), (metrics.HausdorffDistanceMetric(percentile=95), False)):
        metric(one_hot(logits.argmax(1)), one_hot(mask))
        assert compute_metric(metric, THREE, logits, mask) == (metric.aggregate().item(), higher)


def test_metrics_of_scikit_learn():
    metrics = pytest.importorskip("sklearn.metrics")
    label = OutputSpec(name="label", task="classification", classes=("a", "b"))
    logits, true = torch.randn(20, 2, generator=torch.Generator().manual_seed(0)), (torch.arange(20) % 3 == 0).long()
    for metric, answer, higher in (
        (metrics.roc_auc_score, logits.softmax(1)[:, 1], True),
        (metrics.recall_score, logits.argmax(1), True),
        (metrics.cohen_kappa_score, logits.argmax(1), True),
        (metrics.log_loss, logits.softmax(1), False),
    ):
        assert compute_metric(metric, label, logits, true) == (metric(true.numpy(), answer.numpy()), higher)
    assert compute_metric(metrics.log_loss, label, logits, 0 * true) == (math.nan, False)
    size, (predicted, true) = OutputSpec(name="size", task="regression", classes=("size",)), logits.split(1, 1)
    assert compute_metric(metrics.r2_score, size, predicted, true) == (metrics.r2_score(true, predicted), True)
    macro, (logits, mask) = partial(metrics.recall_score, average="macro"), make_masks(ONE)
    wanted = np.mean([macro(true.flatten(), each.flatten() > 0) for each, true in zip(logits, mask, strict=True)])
    for metric in (macro, lambda y_true, y_pred: macro(y_true, y_pred)):
        assert compute_metric(metric, ONE, logits, mask) == (wanted, True)


def test_the_direction_is_found_unless_it_is_stated_and_partial_functions_are_told_apart():
    def missed(predicted, true, number=1):
        return ((true == number) & (predicted != number)).sum()

    assert not compute_metric(missed, THREE, *make_masks(THREE))[1]
    missed.higher_is_better = True
    assert compute_metric(missed, THREE, *make_masks(THREE))[1]
    with register_components(None, [partial(missed, number=1), partial(missed, number=2)]):
        assert specs.get_registered_object("metric", "own-missed-number-2").keywords == {"number": 2}


def test_metrics_keep_their_names_and_may_overload_equality():
    class Composable(nn.Module):
        __hash__ = nn.Module.__hash__

        def __eq__(self, other):
            return self

    macro = partial(pytest.importorskip("sklearn.metrics").f1_score, average="macro")
    with register_components(None, ["auto", Composable(), macro]):
        assert specs.get_registered_object("metric", "own-partial") is macro


def test_a_metric_may_be_written_for_numpy():
    logits, mask = make_masks(THREE)
    wanted = (logits.argmax(1) != mask).float().mean().item()
    assert compute_metric(lambda a, b: (a != b).astype(float).mean(), THREE, logits, mask) == (wanted, False)


def test_a_loss_that_learns_nothing_stays_the_users_object_and_sees_no_trial():
    loss, (logits, mask) = Weighted().requires_grad_(False), make_masks(ONE)
    compute_loss(loss, ONE, logits, mask)
    assert loss.calls == 1


def test_layers_taken_from_a_network_in_evaluation_are_trained():
    pretrained = nn.Sequential(nn.Conv2d(3, 1, 1), nn.BatchNorm2d(1)).eval()
    assert all(each.training for each in adapt(FrameByFrame(nn.Sequential(*pretrained)), ONE).train().modules())


class SigmoidInEvaluation(nn.Module):
    def forward(self, x):
        return x if self.training else x.sigmoid()


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"model": build(nn.Sigmoid())}, "returns probabilities"),
        ({"model": build(SigmoidInEvaluation())}, "returns probabilities"),
        ({"model": build(Apply(torch.detach))}, "no gradient"),
        ({"loss": nn.BCELoss()}, "BCEWithLogitsLoss"),
        ({"loss": nn.NLLLoss()}, "CrossEntropyLoss"),
        ({"loss": lambda x, y: 1 - 2 * (x * y).sum() / (x + y).sum()}, "expects probabilities"),
        ({"loss": lambda x, y: ((x > 0) != y).float().mean().requires_grad_()}, "no gradient"),
        ({"loss": lambda x, y: (x.sigmoid().round() - y).abs().mean()}, "no gradient"),
        ({"metrics": [lambda predicted, true, option: 0]}, "'option'.*functools.partial"),
    ],
)
def test_what_cannot_work_is_refused_before_the_run_begins(vtus, tmp_path, given, said):
    with pytest.raises(medvid.ConfigError, match=said):
        medvid.train(**{"model": build(), **given}, data=vtus(), settings=QUICK, out=tmp_path / "run")
    assert not medvid.StoredRun(tmp_path / "run").is_run


class Weighted(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_variance = nn.Parameter(torch.zeros(()))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, logits, target):
        self.calls += 1
        return F.binary_cross_entropy_with_logits(logits, target) / self.log_variance.exp() + self.log_variance


@pytest.mark.slow
def test_a_loss_learns_and_resumes_and_the_trial_leaves_no_trace(vtus, tmp_path, monkeypatch):
    data, loss, step = vtus(), Weighted(), loop.train_step
    model = build(nn.BatchNorm2d(1), nn.Dropout())
    medvid.train(model, data, QUICK, loss=loss, out=tmp_path / "whole")
    monkeypatch.setattr(begin, "try_custom_code", lambda session: [])
    monkeypatch.setattr(loop, "train_step", lambda session, *rest: (step(session, *rest)[0], session.state.step == 0))
    with pytest.raises(KeyboardInterrupt):
        medvid.train(model, data, QUICK, loss=loss, out=tmp_path / "stopped")
    medvid.train(model, loss=loss, resume=tmp_path / "stopped")
    whole, resumed = (load_file(tmp_path / name / medvid.StoredRun.LAST) for name in ("whole", "stopped"))
    torch.testing.assert_close(whole, resumed, rtol=0, atol=0)
    assert whole["loss/log_variance"] != 0
    assert (whole["loss/calls"], loss.calls, loss.log_variance) == (3, 0, 0)


SCRIPT = """
import os, sys, medvid, torch
class Scaled(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.tensor(1.0 + int(os.environ.get("RANK", 0))))
    def forward(self, logits, target):
        return torch.nn.functional.binary_cross_entropy_with_logits(self.scale * logits, target)
settings = ["preset=tiny", "train.max_steps=3", "train.batch_size=2", "evaluate.overlays=0", "optimizer.name=sgd"]
build = lambda: medvid.FrameByFrame(torch.nn.Conv2d(3, 1, 1))
medvid.train(build, sys.argv[1], [*settings, "optimizer.lr=0.5"], out=sys.argv[2], loss=Scaled())
"""


@pytest.mark.slow
def test_two_processes_train_a_loss_as_one_does(vtus, forked, tmp_path, monkeypatch):
    (tmp_path / "script.py").write_text(SCRIPT)
    forked.run_two(tmp_path / "script.py", data := vtus(), tmp_path / "two")
    monkeypatch.setattr("sys.argv", ["", data, tmp_path / "one"])
    exec(SCRIPT, {})
    torch.testing.assert_close(*(load_file(tmp_path / name / medvid.StoredRun.LAST) for name in ("one", "two")))


@pytest.mark.slow
def test_weights_saved_from_wrappers_load(vtus, tmp_path):
    state = nn.Sequential(nn.Conv2d(3, 1, 1), nn.PReLU()).state_dict()
    wrapped = {f"_orig_mod.module.{key}": value for key, value in state.items()}
    assert list(unwrap_state(wrapped)) == list(state)
    torch.save(wrapped, file := tmp_path / "weights.pt")
    model = build(nn.PReLU())
    run = medvid.train(model, vtus(), {**QUICK, "train.max_steps": 0}, weights=file, out=tmp_path / "run")
    torch.testing.assert_close(medvid.load_model(run, model).network.network.state_dict(), state)
