"""The four systems on a real GPU, and on its stand-in: devices, autocast, and how often the host waits."""

import json
import os
import subprocess
import sys
from pathlib import Path

import av
import numpy as np
import pytest
import torch

from medvid import StoredRun

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux" or not torch.version.cuda, reason="needs PyTorch for CUDA on Linux"),
]

SHORT = "train.max_steps=3 train.workers=0 train.batch_size=2 evaluate.overlays=0 clip.frames=3 clip.size=[32,32]"
PLANNED = f"preset=auto train.measure=false --weights random split.val=0.25 {SHORT}"
ECHO = "dataset.cases=4 dataset.frames=5 dataset.size=[40,40]"
MOTION = "dataset.patients=8 dataset.frames=12 dataset.size=[32,32]"

PLANS = {
    "vivim": f"--model vivim {PLANNED} {ECHO}",
    "medivista-sam": f"--model medivista-sam {PLANNED} {ECHO} model.prompt_rate=1",
    "two-stream": f"--model two-stream {PLANNED} dataset.patients=8 preprocess.person=none",
    "cnn-mamba": f"--model cnn-mamba {PLANNED} {MOTION}",
}
OTHERS = {
    "edges": f"--model vivim preset=tiny {SHORT} {ECHO} train.precision=fp16 train.ema=0.9 train.accumulate=2 "
    "model.edge=true model.edge_head=paper loss.edge=paper",
    "frozen": f"--model medivista-sam preset=tiny {SHORT} {ECHO} train.precision=bf16 model.wiring=sam "
    "model.frozen=true model.jitter=0.7 model.prompt_rate=1 augment.preset=none loss=focal-tversky",
    "paper": f"--model medivista-sam preset=tiny {SHORT} {ECHO} train.precision=bf16 model.prompt_rate=1 "
    "model.checkpointing=true",
    "gaps": f"--model cnn-mamba preset=tiny {SHORT} {MOTION} train.tf32=true model.time_gaps=true model.frozen=true",
    "phases": f"--model cnn-mamba preset=tiny {SHORT} {MOTION} dataset.question=phase split.val=0.25 clip.rate=5 "
    "dataset.beats=1 model.frozen=true model.decoder=true train.temporal_steps=2",
}
USES = {
    **{f"predict-{name}": f"predict {name} clip.mp4" for name in PLANS},
    "evaluate": "evaluate medivista-sam evaluate.prompt=box",
    "stream-phases": "stream phases clip.mp4",
    "stream": "stream cnn-mamba clip.mp4",
}
COMMANDS = PLANS | OTHERS | USES


def write_clip(path):
    with av.open(str(path), "w") as file:
        stream = file.add_stream("mpeg4", rate=25, width=64, height=48)
        for number in range(8):
            picture = np.full((48, 64, 3), 40, np.uint8)
            picture[10:40, 10 + 2 * number : 24 + 2 * number] = 220
            file.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "rgb24")))
        file.mux(stream.encode())


def on_standin(folder, *words, **variables):
    environment = {**os.environ, **variables, "CUDA_VISIBLE_DEVICES": "", "XDG_CACHE_HOME": str(folder / "cache")}
    environment["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")])
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.fixture(scope="module")
def folder(tmp_path_factory, route):
    folder = tmp_path_factory.mktemp("standin")
    write_clip(folder / "clip.mp4")
    return folder


@pytest.fixture
def card_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("card")
    write_clip(folder / "clip.mp4")
    return folder


@pytest.fixture(scope="module")
def seen(folder, route):
    commands = [f"{command} --out {name}" for name, command in COMMANDS.items()]
    return dict(zip(COMMANDS, on_standin(folder, "-m", "on_cuda", *commands, **route), strict=True))


@pytest.mark.gpu
@pytest.mark.parametrize("name", PLANS | OTHERS)
def test_a_system_trains_and_is_used_on_a_real_gpu(on_card, card_folder, enough_steps, name):
    on_card(card_folder, f"{COMMANDS[name]} {enough_steps} --out {name}")
    run = StoredRun(card_folder / name)
    assert (run.status, run.record["hardware"]["device_type"]) == ("done", "cuda")
    assert np.isfinite([line["loss"] for line in run.log if line["kind"] == "train"]).all()
    for use, command in USES.items():
        if command.split()[1] == name:
            on_card(card_folder, f"{command} --out {use}")
            assert list((card_folder / use).glob("*.csv"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", COMMANDS)
def test_the_command_runs_on_the_gpu(seen, name):
    assert not seen[name]["error"], seen[name]["said"] + seen[name]["error"]
    assert "same device" not in seen[name]["said"]  # as the reason for leaving out a case or a baseline
    assert seen[name]["elsewhere"] == [["torch.float32", False, False]]  # only steps take the faster kernels


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", PLANS | OTHERS)
def test_a_step_does_not_wait_for_the_gpu(seen, name):
    _, *later = seen[name]["waits"]  # the first step checks the network's outputs
    if name in ("frozen", "gaps", "phases"):  # features that go into the cache are fetched from the GPU
        later = [{where: count for where, count in each.items() if "features" not in where} for each in later]
    if name in ("medivista-sam", "paper"):  # prompts are drawn from masks that the GPU may have augmented
        later = [{where: count for where, count in each.items() if "network/model" not in where} for each in later]
    assert [sum(each.values()) for each in later] == [0, 0], later
    assert seen[name]["summed_on"] == ["cuda"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", PLANS)
def test_plans_take_bf16(seen, folder, name):
    record = json.loads((folder / name / "run.json").read_text("utf-8"))
    assert (record["precision"], record["origins"]["train.precision"]) == ("bf16", "plan: precision")
    assert record["hardware"]["device_type"] == "cuda"
    assert ["torch.bfloat16", False, False] in seen[name]["in_steps"]
    assert "validation" in seen[name]["said"].partition("\nstep ")[2]


@pytest.mark.exhaustive
def test_other_settings_reach_the_kernels(seen):
    assert ["torch.float16", False, False] in seen["edges"]["in_steps"]
    assert ["torch.float32", True, False] in seen["gaps"]["in_steps"]


REHEARSAL = """
import json, sys, on_cuda, standin
from medvid.settings.composition import resolve_config
from medvid.training.benchmark import benchmark_run
from medvid_core import plugins
from medvid.planning.dataset_statistics import compute_dataset_statistics

with standin.cuda():
    composed = resolve_config(plugins.registry(), sys.argv[1], None, sys.argv[2:])
    costs = benchmark_run(composed, compute_dataset_statistics(composed).benchmark_cases, 0.01)
    print(json.dumps([costs, [*standin.PRODUCTS], [*standin.WAITS]]))
"""


@pytest.mark.exhaustive
def test_a_rehearsal_takes_the_kernels_of_the_run_and_waits_for_the_gpu(tmp_path):
    settings = f"preset=tiny {SHORT} {MOTION} model.frozen=true train.precision=bf16 train.cudnn_benchmark=true"
    costs, products, waits = on_standin(tmp_path, "-c", REHEARSAL, "cnn-mamba", *settings.split())
    assert min(costs[name] for name in ("training_s", "forward_s", "encoding_s", "clip_gb")) > 0
    assert ["torch.bfloat16", False, True] in products
    assert any(each.endswith("synchronize") for each in waits)


def test_a_rehearsal_of_masks_times_a_smaller_batch_and_the_scoring(tmp_path):
    settings = f"preset=tiny {ECHO} clip.size=[32,32] train.batch_size=8 train.precision=fp16"
    costs, products, _ = on_standin(tmp_path, "-c", REHEARSAL, "unet", *settings.split())
    assert min(costs["scoring_s"], costs["testing_s"]) > 0
    assert 0 <= costs["overhead_s"] <= 8.001 * costs["training_s"]
    assert {dtype for dtype, *_ in products} == {"torch.float16", "torch.float32"}


MISTAKES = """
import json, torch, standin
from medvid_core import send
from medvid_standard.losses.segmentation import WeightedSum

def waits(work):
    standin.WAITS.clear()
    try:
        work()
    except (RuntimeError, TypeError):
        return "refused"
    return standin.WAITS.total()

import on_cuda
counts = WeightedSum.counts
WeightedSum.counts = lambda *given: {name: torch.tensor(7) for name in counts(*given)}
with standin.cuda():
    x = torch.ones(3, device="cuda")
    found = [waits(work) for work in (
        lambda: x + torch.ones(3), x.numpy, lambda: x[x > 0], lambda: float(x.sum()), lambda: x.new_tensor([1, 2]),
        lambda: torch.ones(3).to("cuda", non_blocking=True), lambda: send([1, 2], x.device), lambda: x * 2,
    )]
    print(json.dumps([found, on_cuda.run(%r)]))
"""


@pytest.mark.exhaustive
def test_the_standin_notices_mistakes_and_counts_from_the_host_reach_the_gpu(tmp_path):
    found, run = on_standin(tmp_path, "-c", MISTAKES % f"--model unet preset=tiny loss=dice-ce {SHORT} {ECHO}")
    assert found == ["refused", "refused", 1, 1, 1, 1, 0, 0]
    assert (run["error"], run["summed_on"]) == ("", ["cuda"])
    assert sum(run["waits"][-1].values()) == 0
