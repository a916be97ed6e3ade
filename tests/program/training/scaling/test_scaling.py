"""Compiling, gradient checkpointing and the automatic batch size, in one process."""

import json
import os
import shutil
import subprocess
from argparse import Namespace

import pytest
import torch
from safetensors.torch import load_file

from medvid.cohort.training_clips import build_training_clips
from medvid.run import train_resolved
from medvid.settings.composition import resolve_config
from medvid.system.console import open_console
from medvid.system.memory import measure_peak_bytes
from medvid.training import batch_size
from medvid.training.scaling import hosts
from medvid.training.scaling.launch import command_context
from medvid.training.weights import PlanAndWeights
from medvid_core import plugins
from medvid_core.data.batches import collate
from medvid_core.data.sampling import ClipKey
from medvid_core.errors import ConfigError
from medvid_core.training import loop

ECHO = ("preset=tiny", "dataset.cases=7", "dataset.frames=6", "dataset.size=[48,48]", "evaluate.overlays=0")
MANY = (*ECHO, "clip.per_case=26", "train.batch_size=auto")
"""130 clips an epoch: batches of up to 16."""
TRAINERS = {}


@pytest.fixture
def session(tmp_path_factory, monkeypatch):
    """Sets a run up, and returns its session. `TRAINERS` holds its trainer, by its folder."""

    def hand_over(session, trainer):
        TRAINERS[session.run.directory] = trainer
        raise InterruptedError(session)

    def opened(model, *settings):
        composed = resolve_config(plugins.registry(), model, None, settings)
        with monkeypatch.context() as patch, pytest.raises(InterruptedError) as caught:  # noqa: PT012
            patch.setattr("medvid.training.outcome.supervise", hand_over)
            train_resolved(composed, PlanAndWeights(), tmp_path_factory.mktemp("run"))
        return caught.value.args[0]

    yield opened
    TRAINERS.clear()


def one_clip(session):
    config = session.config
    return build_training_clips(session.data.splits["train"], session.items, session.clips, config.augment, 0)[
        ClipKey(0, 0, 0)
    ]


def after_a_step(session):
    session.network.train()
    loop.train_step(TRAINERS[session.run.directory], [collate([one_clip(session)] * 2)], 1e-2, False)
    return session.network.state_dict()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "settings"), [("vivim", ECHO), ("cnn-mamba", ("preset=tiny", "dataset.patients=4"))], ids=["vivim", "cnn"]
)
def test_checkpointing_saves_memory_and_changes_no_weight(session, model, settings):
    """Vivim has dropout in its blocks, and CNN-Mamba batch normalisation, which must count each batch once."""
    plain, saving = session(model, *settings), session(model, *settings, "train.checkpointing=true")
    needed = [batch_size.measure_step_bytes(each, one_clip(each), 4) for each in (plain, saving)]
    assert needed[1] < 0.95 * needed[0]
    torch.testing.assert_close(after_a_step(saving), after_a_step(plain), rtol=0, atol=0)


def test_checkpointing_survives_a_batch_of_damaged_clips(session):
    saving = session("cnn-mamba", "preset=tiny", "dataset.patients=4", "train.checkpointing=true")
    clip, before = one_clip(saving), [buffer.clone() for buffer in saving.network.buffers()]
    saving.state.damaged[clip["case_id"]] = "unreadable"
    saving.network.train()
    assert loop.train_step(TRAINERS[saving.run.directory], [collate([clip] * 2)], 1e-2, False)[0].read()["loss"] == 0
    torch.testing.assert_close(list(saving.network.buffers()), before, rtol=0, atol=0)
    assert all(module.training for module in saving.network.modules())


def test_folds_cannot_choose_their_own_batch_sizes(refused, tmp_path):
    assert "Give a number" in refused("cv", "--model", "unet", *MANY, "--out", tmp_path / "cv")


def test_a_model_without_blocks_is_refused(session):
    settings = ("preset=tiny", "dataset.patients=4")
    with pytest.raises(ConfigError, match=r"train.checkpointing works block by block.*Leave it out"):
        session("unet", *ECHO, "model.residual_units=0", "train.checkpointing=true")
    with pytest.raises(ConfigError, match=r"train.checkpointing saves nothing: only a head is trained"):
        session("probe", *settings, "model.tuning=frozen", "train.checkpointing=true")


def test_the_memory_of_a_step_is_that_of_its_tensors():
    def step():
        kept = torch.zeros(1000)
        for _ in range(5):
            (kept + 1).view(10, 100).add_(1)

    assert measure_peak_bytes(step, torch.device("cpu")) == 8000


def test_auto_takes_the_largest_batch_that_fits(session, monkeypatch):
    roomy = session("unet", *MANY)
    assert roomy.batches.batch_size == 16
    assert any("chose 16: twice as much would leave fewer than 8 steps" in note for note in roomy.run.record["notes"])
    for_four, tried = batch_size.measure_step_bytes(roomy, one_clip(roomy), 4), []
    monkeypatch.setattr(batch_size, "get_usable_bytes", lambda device: 1.5 * for_four)
    real = batch_size.measure_step_bytes
    monkeypatch.setattr(batch_size, "measure_step_bytes", lambda *given: tried.append(given[2]) or real(*given))
    tight = session("unet", *MANY, "train.accumulate=2")
    assert tight.batches.batch_size == 8
    assert tried == [2, 4]  # eight clips at once were never tried
    assert any("chose 8: twice as much would not fit into memory" in note for note in tight.run.record["notes"])


def test_auto_survives_a_full_gpu(session, monkeypatch):
    def limited(samples):
        if len(samples) > 4:
            raise torch.OutOfMemoryError
        return collate(samples)

    monkeypatch.setattr(batch_size, "collate", limited)
    assert session("unet", *MANY).batches.batch_size == 4


def test_trying_sizes_leaves_no_trace(session):
    settings = ("preset=tiny", "dataset.patients=4", "clip.per_case=8")
    auto = session("cnn-mamba", *settings, "train.batch_size=auto")
    assert auto.batches.batch_size > 1
    fixed = session("cnn-mamba", *settings, f"train.batch_size={auto.batches.batch_size}")
    torch.testing.assert_close(after_a_step(auto), after_a_step(fixed), rtol=0, atol=0)


@pytest.mark.slow
def test_a_resumed_run_keeps_its_batch_size(medvid, tmp_path, monkeypatch):
    run = tmp_path / "run"
    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(loop, "train_step", lambda *given, real=loop.train_step: (real(*given)[0], True))
        medvid("--model", "unet", *MANY, "train.max_steps=2", "--out", run)
    monkeypatch.setattr(batch_size, "get_usable_bytes", lambda device: 0)
    medvid("train", "--resume", run)
    record = json.loads((run / "run.json").read_text("utf-8"))
    assert (record["status"], record["batch_size"]) == ("done", 16)


@pytest.mark.parametrize("value", ["0", "many", "2.5"])
def test_other_batch_sizes_are_refused(refused, value):
    assert "train.batch_size=" in refused("--model", "unet", f"train.batch_size={value}", "--print-config")


def test_one_process_says_that_it_does_not_shard(session):
    notes = session("unet", *ECHO, "train.shard=true").run.record["notes"]
    assert any("train.shard has no effect" in note for note in notes)


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("g++"), reason="needs a C++ compiler")
def test_a_compiled_run_learns_the_same_and_saves_the_same_names(medvid, tmp_path):
    from torch._dynamo.utils import counters

    words = ("--model", "unet", *ECHO, "train.max_steps=4")
    medvid(*words, "--out", tmp_path / "plain")
    counters.clear()
    medvid(*words, "train.compile=true", "train.checkpointing=true", "--out", tmp_path / "compiled")
    assert 2 <= counters["stats"]["unique_graphs"] <= 4  # the compiler's trial and the network, but not every step
    losses = [
        [
            line["loss"]
            for line in map(json.loads, (run / "metrics.jsonl").read_text("utf-8").splitlines())
            if "loss" in line
        ]
        for run in (tmp_path / "plain", tmp_path / "compiled")
    ]
    assert losses[1] == pytest.approx(losses[0], abs=1e-4)
    assert (
        load_file(tmp_path / "compiled/model.safetensors").keys()
        == load_file(tmp_path / "plain/model.safetensors").keys()
    )


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_missing_compiler_is_a_sentence(command, tmp_path):
    words = [*command, "--model", "unet", *ECHO, "train.max_steps=1", "--out", tmp_path / "run"]
    bare = {**os.environ, "CXX": "absent", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path), "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run([*words, "train.compile=true"], env=bare, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "It needs a C++ compiler" in done.stderr
    assert "Traceback" not in done.stderr
    subprocess.run(words, env=bare, check=True)


def test_accelerates_own_sharding_is_refused(refused, monkeypatch):
    monkeypatch.setenv("ACCELERATE_USE_FSDP", "true")
    assert "shard the network with train.shard=true" in refused("--model", "unet", "--print-config")


@pytest.mark.parametrize(
    ("environment", "advice"),
    [
        ({"ACCELERATE_DYNAMO_BACKEND": "NO", "MASTER_PORT": "29500"}, "--multi_gpu instead of --cpu"),
        ({"SLURM_STEP_NUM_TASKS": "4"}, "let srun start torchrun"),
    ],
)
def test_a_launcher_that_joins_no_processes_is_pointed_out(monkeypatch, capsys, environment, advice):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    with open_console("train") as printer, command_context(Namespace(from_python=True), printer):
        assert advice in capsys.readouterr().err


def test_hosts_with_other_versions_are_refused():
    alder, birch = (hosts.ProcessInfo(name, {"torch": "2.15.0", "command": "train"}) for name in ("alder", "birch"))
    hosts._require_matching_hosts([alder, birch])
    birch.must_match["medvid-vivim"] = "0.2"
    with pytest.raises(ConfigError, match=r"differ in medvid-vivim: absent on alder, 0\.2 on birch"):
        hosts._require_matching_hosts([alder, birch])
