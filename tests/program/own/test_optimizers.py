"""A program's optimiser gets medvid's groups and schedule, resumes exactly, and is recognised by what it computes."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim import SGD, AdamW

import medvid
from medvid import ConfigError, PluginError
from medvid.own.optimizers import check_optimizer, probe_optimizer
from medvid.own.sketches import run_probe, take_sketches
from medvid.own.stored_fingerprints import find_differing_aspect
from medvid.own.training_components import register_optimizer_and_transform
from medvid.settings.training import OptimizerConfig
from medvid.training.optimizer import build_optimizer

QUICK = {"preset": "tiny", "train.max_steps": 4, "train.batch_size": 2, "evaluate.overlays": 0}
QUICK |= {"evaluate.changed_cases": 0}
CPU = torch.device("cpu")


class Averaging(torch.optim.Optimizer):
    """It keeps a list, a plain number, a tensor of another shape, and a value in each group."""

    def __init__(self, params, lr=0.03, decay=0.5):
        super().__init__(params, {"lr": lr, "decay": decay, "calls": 0})

    def count(self, group):
        group["calls"] += 1
        return group["calls"]

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            calls = self.count(group)
            for weight in (weight for weight in group["params"] if weight.grad is not None):
                state = self.state[weight]
                state["recent"] = [*state.get("recent", [])[-1:], weight.grad.clone()]
                state["factor"] = state.get("factor", 1.0) * group["decay"] + 0.1
                state["size"] = weight.grad.norm()[None]
                weight -= group["lr"] * state["factor"] * sum(state["recent"]) / calls


class Forgetful(Averaging):
    calls = 0

    def count(self, group):
        self.calls += 1
        return self.calls


def by_shape(params):
    groups = [{"params": [p for p in params if p.ndim > 1]}, {"params": [p for p in params if p.ndim == 1]}]
    groups[1] |= {"lr": 0.1, "weight_decay": 0.0}
    return SGD(groups, lr=0.2, weight_decay=0.01)


def list_groups(optimizer, **given):
    """Return the size, the learning rate and the decay of each group of a small network."""
    given = {f"optimizer.{key}": value for key, value in given.items()}
    with register_optimizer_and_transform(optimizer, None, given) as added:
        config = OptimizerConfig(**{key.removeprefix("optimizer."): value for key, value in (given | added).items()})
        built = build_optimizer(config, nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)))
    return [
        (len(group["params"]), config.lr * group["lr_scale"], group["weight_decay"]) for group in built.param_groups
    ]


def test_its_own_rates_count_unless_the_settings_give_others():
    assert list_groups(AdamW) == [(4, 1e-3, 0.01)]
    assert list_groups(partial(SGD, lr=0.5)) == [(4, 0.5, 0.0)]
    assert list_groups(partial(SGD, lr=0.5), lr=0.25, weight_decay=0.1) == [(4, 0.25, 0.1)]
    assert list_groups(AdamW, decay="weights") == [(2, 1e-3, 0.01), (2, 1e-3, 0.0)]


def test_its_own_groups_keep_their_ratios_within_medvids():
    assert list_groups(by_shape, lr_scale={"0": 0.5}) == [(1, 0.1, 0.01), (1, 0.2, 0.01), (1, 0.05, 0), (1, 0.1, 0)]
    assert list_groups(by_shape, lr=0.4, weight_decay=0.5) == [(2, 0.4, 0.5), (2, 0.2, 0)]


@pytest.mark.parametrize(
    ("make", "given", "said"),
    [
        (lambda: SGD([nn.Parameter(torch.ones(1))]), {}, "already has its parameters"),
        (lambda: 3, {}, "is not an optimiser"),
        (lambda: lambda params, lr: SGD(params, lr), {}, "cannot be built from a list.*'lr'"),
        (lambda: lambda params: (SGD(params), None), {}, "returns a tuple"),
        (lambda: lambda _: SGD(nn.Linear(1, 1).parameters()), {}, "exactly the parameters"),
        (lambda: partial(SGD, lr=0), {}, "no learning rate above 0"),
        (lambda: SGD, {"momentum": 0.5}, "Give it to your own"),
        (lambda: SGD, {"name": "adam"}, "given twice"),
        (lambda: torch.optim.Rprop, {"weight_decay": 0.1}, "has no weight_decay"),
    ],
)
def test_what_is_no_usable_optimiser_is_refused(make, given, said):
    with pytest.raises(ConfigError, match=said):
        list_groups(make(), **given)


def test_one_that_cannot_step_or_resume_is_refused():
    for optimizer in (Averaging, by_shape, torch.optim.Adafactor, torch.optim.NAdam, torch.optim.Adagrad):
        check_optimizer(optimizer, CPU)
    with pytest.raises(ConfigError, match=r"fails in a step.*closure"):
        check_optimizer(torch.optim.LBFGS, CPU)
    with pytest.raises(ConfigError, match="takes other steps once it is restored"):
        check_optimizer(Forgetful, CPU)


@pytest.mark.parametrize(
    ("other", "is_edited"),
    [
        (lambda params: AdamW(params, lr=0.001, foreach=True), False),
        (partial(AdamW, betas=(0.9, 0.9999)), True),
        (partial(AdamW, amsgrad=True), True),
        (partial(torch.optim.Adam, weight_decay=0.01), True),
    ],
)
def test_an_edit_shows_in_what_it_computes(other, is_edited):
    stored = take_sketches(partial(probe_optimizer, AdamW))
    assert bool(find_differing_aspect(stored, run_probe(partial(probe_optimizer, other)))) == is_edited


class StopAfterTwo:
    @medvid.hookimpl
    def medvid_step_ended(self, step):
        if step == 2:
            raise InterruptedError


def shake(video, mask):
    shift = int(torch.randint(-4, 5, ()))
    return video.roll(shift, -1), mask.roll(shift, -1)


@pytest.mark.slow
def test_a_run_with_an_optimiser_and_a_transform_resumes_exactly(vtus, tmp_path, monkeypatch):
    monkeypatch.setenv("MEDVID_KEEP_CHECKPOINTS", "1")
    data, out = vtus(), tmp_path / "run"
    settings = QUICK | {"schedule.name": "poly", "schedule.power": 1, "schedule.unit": "step", "schedule.warmup": 0}
    settings |= {"schedule.final_lr": 0, "augment.preset": "none"}
    own = {"optimizer": Averaging, "transform": shake}
    whole = medvid.train("unet", data, settings, out=tmp_path / "whole", **own)
    assert [line["lr"] for line in whole.log if "lr" in line] == pytest.approx([0.03, 0.0225, 0.015, 0.0075])
    with pytest.raises(InterruptedError):
        medvid.train("unet", data, settings, out=out, callbacks=[StopAfterTwo()], **own)
    with pytest.raises(PluginError, match="Pass it again in Python, as optimizer="):
        medvid.train(resume=out, transform=shake)
    with pytest.raises(ConfigError, match="the optimizer averaging computes something else"):
        medvid.train(resume=out, optimizer=partial(Averaging, decay=0.6), transform=shake)

    def edited(video, mask):
        return video, mask

    edited.__name__ = "shake"
    with pytest.raises(ConfigError, match="the transform shake computes something else"):
        medvid.train(resume=out, optimizer=Averaging, transform=edited)
    runs = whole, medvid.train(resume=out, **own)
    weights = [{k: v for k, v in load_file(run / run.LAST).items() if k.startswith("model/")} for run in runs]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_rows_have_their_own_and_are_reused_until_these_are_edited(vtus, tmp_path):
    def compare(momentum):
        own = {"optimizer": partial(SGD, lr=0.2, momentum=momentum), "transform": shake}
        rows = {"shared": "unet", "own": ("unet", own)}
        return medvid.compare(rows, data, QUICK, out=tmp_path / "out", optimizer=partial(SGD, lr=0.1))

    data = vtus([*(("Train", name) for name in "abc"), *(("Test", name) for name in "de")])
    differing = compare(0.9).differing_settings
    assert differing["optimizer.lr"] == {"shared": "0.1", "own": "0.2"}
    assert differing["augment.transform"]["own"] == "own-shake"
    assert "reusing  2 of 2" in compare(0.9).printed
    with pytest.raises(ConfigError, match="the optimizer sgd computes something else"):
        compare(0.8)
    for row, said in (({"optimizer.name": "adam"}, "at the rates of your"), ({"optimizer": Forgetful}, "other steps")):
        with pytest.raises(ConfigError, match=said):
            medvid.compare({"a": "unet", "b": ("unet", row)}, data, QUICK, out=tmp_path / "refused", optimizer=SGD)
    assert not medvid.StoredRun.find(tmp_path / "refused")


SCRIPT = """
import sys, torch, medvid
from torchvision.transforms import v2

optimizer = lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9)
flip = v2.RandomHorizontalFlip()
own = dict(optimizer=optimizer, transform=lambda video, mask: flip(video, mask))
medvid.cross_validate(lambda outputs: medvid.FrameByFrame(torch.nn.Conv2d(3, 1, 1)), sys.argv[1], {settings},
                      out=sys.argv[2], folds=2, **own)
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_two_processes_with_workers_train_what_one_does_alone(vtus, forked, tmp_path):
    data = vtus([("Train", name) for name in "abcdef"])
    for name, run, workers in (("one", forked.run, 0), ("two", forked.run_two, 1)):
        (tmp_path / "script.py").write_text(SCRIPT.format(settings=QUICK | {"train.workers": workers}))
        run(tmp_path / "script.py", data, tmp_path / name)
    models = [medvid.StoredRun(tmp_path / name).runs[1].model_file for name in ("one", "two")]
    torch.testing.assert_close(*map(load_file, models))
