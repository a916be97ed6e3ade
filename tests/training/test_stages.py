"""A network may train in stages and communicate, and a plugin's loss is trained like the user's own."""

import os
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

import medvid
from medvid.fitting.session import FittingState
from medvid.testing.installed import install
from medvid.training.loss_module import describe_loss_parameters, prepare_loss_module
from medvid.training.pretrained.frozen import find_unchanged_modules, record_initial_hashes
from medvid_core.optional_methods import find_optional_methods
from medvid_core.runs.record import Run

PLUGIN = """
from medvid_core import LossSpec, ModelSpec, hookimpl

MEDVID_PLUGIN_API = (2, 6)
TINY = {"clip.frames": 2, "clip.size": (16, 16), "train.batch_size": 2, "optimizer.lr": 0.05, "loss": "weighed"}

@hookimpl
def medvid_models():
    return [ModelSpec(name="staged", tasks=("segmentation",), build="staged_code:Network", recipe=TINY)]

@hookimpl
def medvid_losses():
    return [LossSpec(name="weighed", tasks=("segmentation",), build="staged_code:Loss")]
"""

CODE = """
import datetime, os, time
import torch
from torch import distributed, nn
import medvid

class Network(nn.Module):
    def __init__(self, config, outputs):
        super().__init__()
        self.name, self.layer = outputs[0].name, nn.Conv3d(3, len(outputs[0].classes), 1)
        self.early, self.late = nn.Parameter(torch.ones(1)), nn.Parameter(torch.ones(1), requires_grad=False)
        self.calls = 0

    def forward(self, batch):
        if self.training and distributed.is_initialized():
            self.calls += 1
            distributed.all_reduce(torch.ones(1), async_op=True).wait(datetime.timedelta(seconds=120))
            time.sleep(0.3 * (self.calls == 3) * distributed.get_rank())
        return {self.name: self.early * self.late * self.layer(batch["video"].transpose(1, 2)).transpose(1, 2)}

    def after_step(self, step):
        if step == 2:
            self.early.requires_grad_(False), self.late.requires_grad_(True)
        if step == 5 and os.environ.get("KILL"):
            raise SystemExit(9)
        values = torch.cat([self.early, self.late]).tolist()
        with open(f"values{os.environ.get('RANK', 0)}.txt", "a") as file:
            print(step, *values, file=file)

class Loss(nn.Module):
    def __init__(self, config, outputs):
        super().__init__()
        self.plain, self.log_scale = medvid.create_loss("dice-ce", outputs), nn.Parameter(torch.zeros(()))
        self.register_buffer("steps", torch.zeros(2))
        self.register_buffer("bank", None)

    def before_step(self, step, steps):
        self.bank = torch.ones(1 + step % 2 * int(os.environ.get("RANK", 0)))  # its size differs between processes
        self.steps = torch.tensor([float(step), steps])

    def counts(self, batch):
        return self.plain.counts(batch)

    def forward(self, outputs, batch):
        return {part: self.log_scale.exp() * value for part, value in self.plain(outputs, batch).items()}
"""

DATA = ("dataset.cases=5", "dataset.frames=2", "dataset.size=[32,32]")
WORDS = ("-m", "medvid", "--model", "staged", *DATA, "evaluate.overlays=0")
LENGTH = ("train.epochs=6", "train.max_steps=6", "train.save_every_s=0.000001")


@pytest.fixture
def place(tmp_path):
    site = install(tmp_path / "site", "medvid-staged", {"staged.py": PLUGIN, "staged_code.py": CODE}, {"s": "staged"})
    return {"cwd": tmp_path, "env": {"PYTHONPATH": os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])}}


@pytest.mark.slow
@pytest.mark.parametrize("processes", [pytest.param(1, marks=pytest.mark.exhaustive), 2])
def test_stages_and_the_loss_learn_and_resume_to_the_bit(forked, place, tmp_path, processes):
    run = forked.run if processes == 1 else forked.run_two
    planned = ("preset=auto", "train.measure=true", "train.minutes=1") if processes == 2 else ()
    run(*WORDS, *LENGTH, *planned, "--out", "whole", **place)
    texts = {path.read_text("utf-8") for path in tmp_path.glob("values*.txt")}
    (text,) = texts  # all processes have the same weights
    steps, early, late = zip(*(map(float, line.split()) for line in text.splitlines()), strict=True)
    assert steps == (1, 2, 3, 4, 5, 6)  # a rehearsal calls no after_step
    assert early[0] != early[1] == early[5]
    assert 1 == late[1] != late[2]
    whole = load_file(tmp_path / "whole/checkpoints/last.safetensors")
    assert (whole["loss/log_scale"] < 0, whole["loss/steps"].tolist()) == (True, [5, 6])

    killing = {**place, "env": {**place["env"], "KILL": "1"}}
    assert run("-m", "medvid", "--config", "whole/config.yaml", "--out", "killed", check=False, **killing).returncode
    run("-m", "medvid", "train", "--resume", "killed", **place)
    torch.testing.assert_close(load_file(tmp_path / "killed/checkpoints/last.safetensors"), whole, rtol=0, atol=0)


class TwoParts(torch.nn.ModuleDict):
    def before_step(self, step, steps):
        self.requires_grad_(False)


def test_a_part_that_has_learnt_before_it_froze_stays_out_of_the_untrained_baseline(tmp_path):
    network = TwoParts({"early": torch.nn.Linear(1, 1), "encoder": torch.nn.Linear(1, 1).requires_grad_(False)})
    session = SimpleNamespace(network=network, run=Run(tmp_path, main=False), fitting_state=FittingState())
    record_initial_hashes(session)
    network.before_step(1, 2)
    network["early"].weight += 1
    assert list(find_unchanged_modules(session)) == ["encoder"]


class FreedHalfway(torch.nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.layer = medvid.FrameByFrame(torch.nn.Conv2d(3, len(outputs[0].classes), 1))
        self.late = torch.nn.Parameter(torch.ones(()), requires_grad=False)
        self.register_buffer("history", torch.zeros(4))

    def forward(self, video):
        return self.late * self.layer(video)

    def before_step(self, step, steps):
        self.late.requires_grad_(step >= steps // 2)

    def after_step(self, step):
        self.history[step - 1] = self.late.detach()


@pytest.mark.slow
def test_a_network_that_is_passed_in_python_trains_in_stages_too(tmp_path):
    settings = (*DATA, "evaluate.overlays=0", "clip.frames=2", "clip.size=[16,16]", "train.max_steps=4", "split.val=0")
    run = medvid.train(FreedHalfway, "echo-phantom", settings, out=tmp_path / "run")
    history = medvid.load_model(run, FreedHalfway).network.history
    assert (history == 1).tolist() == [True, True, False, False]


class WithOwnLoop(FreedHalfway):
    @torch.no_grad()
    def before_step(self, batch):
        raise AssertionError("only the author's own loop calls this")


@pytest.mark.slow
def test_a_method_with_the_name_of_a_hook_and_other_arguments_is_left_alone(tmp_path):
    settings = (*DATA, "evaluate.overlays=0", "clip.frames=2", "clip.size=[16,16]", "train.max_steps=4", "split.val=0")
    with pytest.warns(UserWarning, match=r"cannot call WithOwnLoop\.before_step: too many positional arguments"):
        run = medvid.train(WithOwnLoop, "echo-phantom", settings, out=tmp_path / "run")
    assert medvid.load_model(run, WithOwnLoop).network.history.tolist() == [1, 1, 1, 1]


class FreedForGood(FreedHalfway):
    is_late = False

    def before_step(self, step, steps):
        self.is_late |= bool(torch.linspace(0, 1, steps)[step] > 0.5)
        self.late.requires_grad_(self.is_late)


class CountingLoss(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, outputs, batch):
        self.calls += 1
        return sum(logits.square().mean() for logits in outputs.values())


@pytest.mark.slow
def test_the_search_for_a_batch_size_skips_no_stage_and_leaves_the_loss_alone(tmp_path):
    settings = (*DATA, "evaluate.overlays=0", "clip.frames=2", "clip.size=[16,16]", "train.max_steps=4", "split.val=0")
    search = ("train.batch_size=auto", "clip.sampling=random", "clip.per_case=8")
    run = medvid.train(FreedForGood, "echo-phantom", (*settings, *search), loss=CountingLoss(), out=tmp_path / "run")
    assert run.record["batch_size"] > 1
    assert (medvid.load_model(run, FreedForGood).network.history == 1).tolist() == [True, True, False, False]
    assert load_file(run / run.LAST)["loss/calls"] == 4


def place_alone(loss):
    return prepare_loss_module(loss, SimpleNamespace(device=torch.device("cpu")), None, is_shared=False)


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_a_loss_may_hold_torchscript():
    scripted = torch.jit.script(torch.nn.Linear(1, 1).eval())
    loss = place_alone(torch.nn.Sequential(scripted, torch.jit.freeze(scripted), torch.nn.Linear(1, 1)))
    loss.load_state_dict(loss.state_dict())
    assert [weight.requires_grad for weight in loss.parameters()] == [False, False, True, True]


def test_a_buffer_that_begins_as_none_is_restored():
    loss = torch.nn.Module()
    loss.register_buffer("bank", None)
    place_alone(loss).load_state_dict({"bank": torch.ones(2)})
    assert loss.bank.tolist() == [1, 1]


class WithExtraState(torch.nn.Linear):
    def get_extra_state(self):
        return {"seen": 1}


@pytest.mark.parametrize(
    ("loss", "reason"), [(torch.nn.LazyLinear(1), "weight is lazy"), (WithExtraState(1, 1), "is not a tensor")]
)
def test_a_loss_that_no_checkpoint_can_hold_is_used_as_it_is(loss, reason):
    assert place_alone(loss) is None
    (note,) = describe_loss_parameters(loss)
    assert "neither trained nor stored" in note
    assert reason in note


def test_a_submodule_that_is_named_like_an_optional_method_is_none():
    names = ("place", "before_step", "after_step", "after_training")
    network = torch.nn.ModuleDict({name: torch.nn.Identity() for name in names})
    methods = find_optional_methods(network)
    assert (methods.place, methods.after_training, methods.has_step_hooks) == (None, None, False)
