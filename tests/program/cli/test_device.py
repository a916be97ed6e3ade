"""``--device``, with GPUs that are pretended."""

import json
import os
from types import SimpleNamespace

import pytest
import torch

from medvid.cli.parser import find_commands, parse
from medvid.system import devices
from medvid.system.device_scope import on_device
from medvid_core.errors import ConfigError

RUN_A_NETWORK = "train pretrain evaluate predict stream explain calibrate cv compare board preprocess features serve"
RUN_A_NETWORK += " doctor annotate"


@pytest.fixture
def gpus(monkeypatch):
    """Pretend that there are so many CUDA cards; returns what Accelerate and CUDA are then told."""

    def pretend(count):
        told = SimpleNamespace(card=None)
        for name in ("MEDVID_DEVICE", "ACCELERATE_USE_CPU", "WORLD_SIZE"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
        monkeypatch.setattr(torch.cuda, "is_available", lambda: count > 0)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda card: (8, 0))
        monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
        monkeypatch.setattr(torch.cuda, "set_device", lambda card: setattr(told, "card", card))

        def build_accelerator(cpu, mixed_precision):
            told.cpu = cpu
            return SimpleNamespace(device=torch.device("cpu"))

        monkeypatch.setattr(devices, "Accelerator", build_accelerator)
        return told

    return pretend


def choose(*words, precision="no"):
    with on_device(parse(["train", *words]).medvid_device):
        devices.create_accelerator(precision)


def test_every_command_that_runs_a_network_has_it(capsys):
    def read_help(name):
        with pytest.raises(SystemExit, match="0"):
            parse([name, "--help"])
        return capsys.readouterr().out

    having = {name for name in find_commands() if "--device NAME" in read_help(name)}
    assert having == set(RUN_A_NETWORK.split())


@pytest.mark.parametrize(
    ("count", "name", "cpu", "card"),
    [
        (0, "auto", True, None),
        (2, "auto", False, None),
        (2, "cpu", True, None),
        (2, "CUDA", False, None),
        (2, "cuda:1", False, 1),
    ],
)
def test_the_choice(gpus, count, name, cpu, card):
    told = gpus(count)
    choose("--device", name)
    assert (told.cpu, told.card) == (cpu, card)
    assert "MEDVID_DEVICE" not in os.environ


def test_the_variable_chooses_too_and_the_option_wins(gpus, monkeypatch):
    told = gpus(1)
    monkeypatch.setenv("MEDVID_DEVICE", "cpu")
    choose("--device", "cuda")
    assert not told.cpu
    devices.create_accelerator()
    assert told.cpu


def test_accelerates_own_switch_still_holds(gpus, monkeypatch):
    told = gpus(1)
    monkeypatch.setenv("ACCELERATE_USE_CPU", "true")
    choose()
    assert told.cpu
    with pytest.raises(ConfigError, match="fp16 needs a GPU"):
        choose(precision="fp16")
    with pytest.raises(ConfigError, match=r"^Unset ACCELERATE_USE_CPU, or leave out --device cuda"):
        choose("--device", "cuda")


def test_a_later_command_in_the_same_process_changes_device(gpus):
    devices.create_accelerator()
    gpus(int(devices.PartialState().device.type == "cpu"))
    choose()
    assert not devices.PartialState._shared_state


@pytest.mark.parametrize(
    ("count", "processes", "name", "facts"),
    [
        (0, 1, "cuda", ("no CUDA GPU", "--device auto or cpu")),
        (1, 1, "mps", ("no Apple GPU", "--device auto or cpu")),
        (2, 1, "cuda:2", ("2 GPUs", "no cuda:2", "--device cuda:0 to cuda:1")),
        (2, 2, "cuda:1", ("cannot share cuda:1", "--device cuda")),
        (1, 1, "gpu", ("no device 'gpu'", "--device", "auto, cpu, cuda, cuda:N or mps")),
    ],
)
def test_a_device_that_is_not_there_is_refused_first(
    assert_mentions, gpus, refused, monkeypatch, count, processes, name, facts
):
    gpus(count)
    monkeypatch.setenv("WORLD_SIZE", str(processes))
    assert_mentions(refused("predict", "no-run", "no-video", "--device", name), *facts)


@pytest.mark.slow
def test_a_run_is_evaluated_on_the_cpu(medvid, tiny_run, tmp_path):
    medvid("evaluate", tiny_run, "--device", "cpu", "--out", tmp_path, "evaluate.overlays=0")
    assert json.loads((tmp_path / "summary.json").read_text("utf-8"))["hardware"]["device_type"] == "cpu"
