"""On a real GPU, a step that is replayed as a CUDA graph computes what the eager step does."""

import json
import shlex

import pytest
import torch

from medvid.cli.main import main
from medvid.system.graphs import CapturedGraph, CaptureError, warm_up
from medvid.training import finish, replay
from medvid_core.training import loop

pytestmark = pytest.mark.gpu

STEPS = 10
SHORT = f"train.max_steps={STEPS} train.workers=0 train.batch_size=4 clip.frames=3 clip.size=[32,32] optimizer.lr=1e-4"
PLANNED = f"preset=auto train.measure=false --weights random split.val=0.25 {SHORT}"
ECHO = "dataset.cases=8 dataset.frames=5 dataset.size=[40,40]"
MOTION = "dataset.patients=8 dataset.frames=12 dataset.size=[32,32]"
VIVIM = f"--model vivim preset=tiny {SHORT} {ECHO}"
EDGES = "model.edge=true model.edge_head=paper loss.edge=paper"
COMMANDS = {
    "planned vivim": f"--model vivim {PLANNED} {ECHO} optimizer.name=muon",
    "accumulated edges": f"{VIVIM} train.accumulate=2 train.ema=0.9 {EDGES}",
    "fp16 and muon": f"{VIVIM} train.precision=fp16 optimizer.name=muon optimizer.clip_norm=1",
    "ovarian": f"{VIVIM} loss=focal-tversky model.map_dropout=0.15 train.checkpointing=true train.precision=bf16",
    "medivista-sam": f"--model medivista-sam preset=tiny {SHORT} {ECHO} model.prompt_rate=0 model.checkpointing=true",
    "cnn-mamba": f"--model cnn-mamba preset=tiny {SHORT} {MOTION}",
    "cnn-gru": f"--model cnn-gru preset=tiny {SHORT} {MOTION}",
    "two-stream": f"--model two-stream {PLANNED} dataset.patients=8 preprocess.person=none",
    "unet": f"--model unet preset=tiny {SHORT} {ECHO} train.precision=fp16",
}


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that takes a command's steps, and gives their log and the number of replays."""
    monkeypatch.setenv("MEDVID_EXPERIMENTAL_GPU", "1")
    for name in ("load_best_weights", "choose_scored_cases", "fit_after_training", "evaluate", "write_report"):
        monkeypatch.setattr(finish, name, lambda *_: None)
    monkeypatch.setattr(loop, "validate", lambda *_: None)
    replays, real_replay = [], CapturedGraph.replay
    monkeypatch.setattr(
        CapturedGraph, "replay", lambda graph, *inputs: replays.append(1) or real_replay(graph, *inputs)
    )

    def take_steps(command, name):
        replays.clear()
        main([*shlex.split(command), "--out", str(tmp_path / name), "--verbose"])
        lines = map(json.loads, (tmp_path / name / "metrics.jsonl").read_text("utf-8").splitlines())
        return [line for line in lines if line["kind"] == "train"], len(replays)

    return take_steps


@pytest.mark.parametrize("name", COMMANDS)
def test_a_run_with_graphs_has_the_losses_of_an_eager_one(train, monkeypatch, capsys, name):
    replayed, replays = train(COMMANDS[name], "replayed")
    shown = "".join(capsys.readouterr())
    assert "pass is replayed" in shown, shown
    assert "step is replayed" in shown, shown
    assert replays >= STEPS
    monkeypatch.setattr(replay, "_may_capture", lambda *_: False)
    eager, _ = train(COMMANDS[name], "eager")
    assert [line["step"] for line in replayed] == list(range(1, STEPS + 1))
    assert [line["loss"] for line in replayed] == pytest.approx([line["loss"] for line in eager], rel=5e-3)


def test_random_prompts_keep_the_steps_eager(train, capsys):
    log, _ = train(f"--model medivista-sam preset=tiny {SHORT} {ECHO} model.prompt_rate=0.01", "run")
    assert len(log) == STEPS
    assert "pass is not replayed" in "".join(capsys.readouterr())


def test_a_graph_follows_its_inputs_and_the_seed():
    def compute(values):
        return torch.nn.functional.dropout(2 * values)

    values = torch.arange(99.0, device="cuda")
    with warm_up() as obstacles:
        compute(values)
    graph = CapturedGraph(compute, [values])
    assert not obstacles
    for seed in (1, 2):
        torch.cuda.manual_seed(seed)
        expected = compute(values + seed)
        torch.cuda.manual_seed(seed)
        assert torch.equal(graph.replay([values + seed]), expected)


def test_a_failed_capture_leaves_the_gpu_usable():
    values = torch.ones(99, device="cuda")
    with pytest.raises(CaptureError):
        CapturedGraph(lambda values: torch.nn.functional.dropout(values).sum().item(), [values])
    assert torch.cuda.current_stream() == torch.cuda.default_stream()
    assert 0 < torch.nn.functional.dropout(values).count_nonzero() < 99
    assert CapturedGraph(torch.neg, [values]).replay([values]).sum() == -99
