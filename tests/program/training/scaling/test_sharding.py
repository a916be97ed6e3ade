"""``train.shard`` with two real processes: each holds its part, and the result is that of whole copies."""

import json
import os

import pytest
import torch
from safetensors.torch import load_file

pytestmark = pytest.mark.slow

COMMON = "preset=tiny train.max_steps=4 train.batch_size=4 evaluate.overlays=0 optimizer.clip_norm=0.1"
ECHO = "dataset.cases=9 dataset.frames=6 dataset.size=[48,48]"
MODELS = {
    "vivim": f"{ECHO} train.ema=0.9",
    "medivista-sam": f"{ECHO} model.prompt_rate=0.4",
    "segmenter": f"{ECHO} model.tuning=lora train.accumulate=2",
    "probe": "dataset.patients=9 model.tuning=full train.checkpointing=true optimizer.name=muon",
    "cnn-mamba": "dataset.patients=9 optimizer.name=sgd",  # Adam makes whole steps of gradients that are only rounding
}

DRIVER = """
import itertools, json, os, sys, types, torch
from torch.distributed.tensor import DTensor
from medvid.cli.main import main
from medvid.training import setup
from medvid_core.training import loop

def held(tensors):
    tensors = [each for each in tensors if each.ndim]
    parts = [each.to_local() if isinstance(each, DTensor) else each for each in tensors]
    return {
        "whole": sum(each.nbytes for each in tensors),
        "own": sum(each.untyped_storage().nbytes() for each in parts),
        "dtensors": all(isinstance(each, DTensor) for each in tensors),
        "devices": sorted({each.device.type for each in parts}),
    }

def step(session, batches, lr, stop, real=loop.train_step):
    values, stop = real(session, batches, lr, stop)
    found = {"weights": held(session.network.parameters())}
    found["optimizer"] = held(value for slots in session.optimizer.state.values() for value in slots.values())
    (session.run.directory / f"held-{os.environ['RANK']}.json").write_text(json.dumps(found))
    return values, stop or (session.run.directory.name == "stopped" and session.state.step == 1)

def build_initial_network(start, info, real=setup.build_initial_network):
    network, *others = real(start, info)
    if not start.resolved.config.train.shard:  # laid out as shards are, so that both runs round alike
        network.to(memory_format=torch.contiguous_format)
    return network, *others

if os.environ["RANK"] == "1":  # this clock calls for a checkpoint after every step, the other never
    loop.time = types.SimpleNamespace(perf_counter=itertools.count(0.0, 3600.0).__next__)
loop.train_step = step
setup.build_initial_network = build_initial_network
for line in sys.argv[1:]:
    try:
        main(line.split())
    except SystemExit:
        assert "--out stopped" in line
"""


def by_two(forked, folder, *lines, gpus=False):
    """Run commands one after the other, in the same two processes."""
    devices = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1") if gpus else ""
    forked.run_two(
        "-c", DRIVER, *lines, cwd=folder, env={"XDG_CACHE_HOME": str(folder), "CUDA_VISIBLE_DEVICES": devices}
    )


def training(model, more):
    return f"--model {model} {COMMON} {MODELS[model]} {more}"


@pytest.fixture(scope="module")
def runs(tmp_path_factory, forked):
    folder = tmp_path_factory.mktemp("sharded")
    lines = [training(model, f"train.shard={on} --out {model}-{on}") for model in MODELS for on in ("true", "false")]
    by_two(forked, folder, *lines)
    return folder


def held(run):
    return [json.loads((run / f"held-{rank}.json").read_text("utf-8")) for rank in range(2)]


def logged(run, key):
    lines = map(json.loads, (run / "metrics.jsonl").read_text("utf-8").splitlines())
    return [line[key] for line in lines if key in line]


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("what", ["weights", "optimizer"])
def test_each_process_holds_only_its_part(runs, model, what):
    for process in held(runs / f"{model}-true"):
        assert process[what]["dtensors"]
        assert process[what]["own"] < 0.56 * process[what]["whole"]
    for process in held(runs / f"{model}-false"):
        assert not process[what]["dtensors"]
        assert process[what]["own"] >= process[what]["whole"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", MODELS)
def test_sharding_changes_no_result(runs, model):
    sharded, copies = runs / f"{model}-true", runs / f"{model}-false"
    for key in ("loss", "grad_norm"):
        assert logged(sharded, key) == pytest.approx(logged(copies, key), rel=1e-3)
    records = [json.loads((run / "run.json").read_text("utf-8")) for run in (sharded, copies)]
    assert records[0]["best"] == pytest.approx(records[1]["best"], abs=1e-3)
    for file in ("model.safetensors", "checkpoints/last.safetensors"):
        ours, theirs = (load_file(run / file) for run in (sharded, copies))
        assert {name: each.shape for name, each in ours.items()} == {name: each.shape for name, each in theirs.items()}


@pytest.mark.exhaustive
def test_only_the_weights_that_some_process_uses_are_updated(runs):
    """With prompts in four of ten clips, the processes use different weights, and some steps leave a few unused."""
    slots = (load_file(runs / f"medivista-sam-{on}" / "checkpoints/last.safetensors") for on in ("true", "false"))
    ours, theirs = ({name: int(count) for name, count in each.items() if name.endswith("/step")} for each in slots)
    assert ours == theirs
    assert len(set(ours.values())) > 1


def test_a_sharded_run_resumes_to_the_bit(forked, tmp_path):
    lines = [training("vivim", f"train.shard=true --out {run}") for run in ("straight", "stopped")]
    by_two(forked, tmp_path, *lines, "train --resume stopped")
    assert json.loads((tmp_path / "stopped" / "run.json").read_text("utf-8"))["status"] == "done"
    for file in ("model.safetensors", "checkpoints/last.safetensors"):
        resumed, straight = (load_file(tmp_path / run / file) for run in ("stopped", "straight"))
        torch.testing.assert_close(resumed, straight, rtol=0, atol=0)


@pytest.mark.exhaustive
@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")
def test_on_gpus_the_weights_are_dtensors(tmp_path, forked):
    by_two(forked, tmp_path, training("probe", "train.shard=true train.precision=bf16 --out run"), gpus=True)
    for process in held(tmp_path / "run"):
        assert process["weights"]["dtensors"]
        assert process["weights"]["devices"] == ["cuda"]
        assert process["weights"]["own"] < 0.56 * process["weights"]["whole"]
