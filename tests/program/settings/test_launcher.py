"""The settings of ``accelerate launch`` are honoured and recorded, or refused."""

import json
import os
import subprocess
import sys

import pytest

from medvid import clips
from medvid.settings.composition import resolve_config
from medvid.settings.launcher import parse_launcher_options, read_launcher_settings
from medvid.settings.origins import FROM_LAUNCHER
from medvid.system import devices
from medvid_core import plugins

UNET = ("--model", "unet", "preset=tiny", "dataset.cases=4", "dataset.frames=5", "dataset.size=[40,40]")
SHORT = ("train.max_steps=2", "train.batch_size=2", "evaluate.overlays=0")


@pytest.fixture
def launch(monkeypatch):
    def set_variables(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(f"ACCELERATE_{name}", value)

    return set_variables


def test_the_launchers_defaults_choose_nothing(launch):
    launch(MIXED_PRECISION="no", DYNAMO_BACKEND="NO", DYNAMO_MODE="default", DYNAMO_USE_DYNAMIC="None")
    assert read_launcher_settings() == {}


def test_its_settings_become_ours(launch):
    launch(MIXED_PRECISION="bf16", DYNAMO_BACKEND="INDUCTOR", GRADIENT_ACCUMULATION_STEPS="2", GRADIENT_CLIPPING="0.5")
    composed = resolve_config(plugins.registry(), "unet")
    wanted = {"train.precision": "bf16", "train.compile": True, "train.accumulate": 2, "optimizer.clip_norm": 0.5}
    assert {key: composed.settings[key] for key in wanted} == wanted
    assert {composed.origins[key] for key in wanted} == {FROM_LAUNCHER}
    accelerator = devices.create_accelerator()  # or the loss would be divided, and the network compiled, a second time
    assert (accelerator.gradient_accumulation_steps, accelerator.state.dynamo_plugin.backend) == (1, "NO")


@pytest.mark.parametrize(
    ("variables", "advice"),
    [
        ({"MIXED_PRECISION": "fp8"}, "cannot train in fp8"),
        ({"DYNAMO_BACKEND": "TENSORRT"}, "does not compile with tensorrt"),
        ({"DYNAMO_BACKEND": "INDUCTOR", "DYNAMO_MODE": "max-autotune"}, "does not compile with --dynamo_mode"),
        ({"USE_DEEPSPEED": "true"}, "train.shard=true"),
        ({"USE_PARALLELISM_CONFIG": "true"}, "train.shard=true"),
        ({"GRADIENT_ACCUMULATION_STEPS": "auto"}, "a number for --gradient_accumulation_steps"),
        ({"MIXED_PRECISION": "fp16"}, "--mixed_precision fp16, which contradicts train.precision=bf16 (command line)"),
    ],
)
def test_the_rest_is_refused(launch, refused, variables, advice):
    launch(**variables)
    assert advice in refused(*UNET, "train.precision=bf16", "--print-config")


@pytest.mark.parametrize("variables", [{"USE_FSDP": "true"}, {"MIXED_PRECISION": "fp8"}, {"DYNAMO_BACKEND": "EAGER"}])
def test_a_program_with_its_own_loop_may_be_launched_in_any_way(launch, variables):
    launch(**variables)
    assert clips(model="unet", settings=UNET[2:])[0]["video"].ndim == 4


def test_only_sharding_is_refused_without_training(launch, refused, medvid, tiny_run, tmp_path):
    launch(DYNAMO_BACKEND="INDUCTOR", DYNAMO_MODE="max-autotune")
    medvid("evaluate", tiny_run, "evaluate.overlays=0", "--out", tmp_path / "scores")
    assert "does not compile with --dynamo_mode" in refused("train", "--resume", tiny_run)
    launch(USE_FSDP="true")
    assert "train.shard=true" in refused("evaluate", tiny_run, "--out", tmp_path / "again")


def test_a_stored_run_is_not_changed_by_it(launch, refused, medvid, tiny_run, tmp_path, capsys):
    launch(MIXED_PRECISION="bf16")
    assert "Give the launcher --mixed_precision no" in refused("train", "--resume", tiny_run)
    medvid("evaluate", tiny_run, "evaluate.overlays=0", "--out", tmp_path / "scores")
    assert "evaluate computes in float32" in capsys.readouterr().err


@pytest.mark.parametrize(
    "program",
    [
        ["python", "/home/accelerate/bin/accelerate", "launch"],
        [r"C:\env\Scripts\accelerate.exe", "launch"],
        ["python", "/env/bin/accelerate-launch"],
        ["python", "-m", "accelerate.commands.launch"],
    ],
)
def test_its_command_line_is_read(program):
    words = ["--gradient-accumulation-steps=4", "--mixed_precision", "no", "-m", "medvid", "--gradient_clipping=1"]
    assert parse_launcher_options([*program, *words]) == {"gradient_accumulation_steps": "4", "mixed_precision": "no"}
    assert parse_launcher_options(["torchrun", *words]) is None


@pytest.mark.slow
def test_the_real_launcher_trains_as_our_own_settings_do(medvid, tmp_path):
    (tmp_path / "accelerate.yaml").write_text("distributed_type: 'NO'\nmixed_precision: bf16\nnum_processes: 1\n")
    launcher = ["-m", "accelerate.commands.launch", "--config_file", "accelerate.yaml", "--cpu"]
    words = [*launcher, "--gradient_accumulation_steps", "2", "-m", "medvid", *UNET, *SHORT, "--out", "theirs"]
    subprocess.run([sys.executable, *words], cwd=tmp_path, env={**os.environ, "OMP_NUM_THREADS": "1"}, check=True)
    medvid(*UNET, *SHORT, "train.precision=bf16", "train.accumulate=2", "--device", "cpu", "--out", tmp_path / "ours")
    theirs, ours = (
        [
            json.loads(line).get("grad_norm")
            for line in (tmp_path / name / "metrics.jsonl").read_text("utf-8").splitlines()
        ]
        for name in ("theirs", "ours")
    )
    assert theirs == ours
    record = json.loads((tmp_path / "theirs" / "run.json").read_text("utf-8"))
    origins = record["origins"]["train.precision"], record["origins"]["train.accumulate"]
    assert {*origins, record["hardware"]["device_origin"]} == {"accelerate launch"}
