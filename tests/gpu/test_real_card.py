"""The README's commands, experiments and resuming on a real GPU, and its scores beside those of the CPU."""

import math
import signal
import types

import numpy as np
import pytest
from PIL import Image

from medvid import StoredRun
from medvid_core import hookimpl, plugins
from medvid_core.io.tables import read_rows

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

PATIENTS, FRAMES, HEIGHT, WIDTH = 10, 6, 72, 96
TINY = "preset=tiny dataset.cases=8 dataset.frames=6 dataset.size=[48,48] train.workers=0 evaluate.overlays=0"
MAIN_JOB = "--model vivim dataset.cases=8 train.max_steps=60 --out main"
OWN_DATA = "--model vivim --data my_data --weights random train.minutes=0.2 --out mine"
SCORE_TOLERANCE = 0.002


def write_patient(folder, number):
    """Write the frames and masks of a bright disc that moves through noise."""
    generator = np.random.default_rng(number)
    rows, columns = np.mgrid[:HEIGHT, :WIDTH]
    row, column, radius = generator.integers((25, 25, 10), (45, 55, 20))
    for kind in ("frames", "masks"):
        (folder / kind / f"v{number}").mkdir(parents=True)
    for frame in range(FRAMES):
        mask = 255 * (np.hypot(rows - row, columns - column - 2 * frame) < radius)
        image = generator.integers(0, 100, mask.shape) + 0.5 * mask
        Image.fromarray(image.astype(np.uint8)).save(folder / f"frames/v{number}/{frame}.png")
        Image.fromarray(mask.astype(np.uint8)).save(folder / f"masks/v{number}/{frame}.png")


@pytest.fixture
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("card")
    for number in range(PATIENTS):
        write_patient(folder / "my_data", number)
    rows = "".join(f"frames/v{number},masks/v{number},patient{number}\n" for number in range(PATIENTS))
    (folder / "my_data/manifest.csv").write_text(f"file,mask,group_id\n{rows}", "utf-8")
    return folder


def require_finished_on_card(run):
    assert (run.status, run.record["hardware"]["device_type"]) == ("done", "cuda")
    assert not run.record.get("damaged")


def read_losses(run):
    return {line["step"]: line["loss"] for line in run.log if line["kind"] == "train"}


def read_dice(run):
    return {name: value for name, value in run.record["results"].items() if name.startswith("dice")}


def require_scores_of_the_cpu(on_card, folder, name):
    for device in ("cuda", "cpu"):
        on_card(folder, f"evaluate {name} --device {device} --out {name}-{device}")
    expected = read_dice(StoredRun(folder / f"{name}-cpu"))
    assert expected
    for scored in (name, f"{name}-cuda"):
        dice = read_dice(StoredRun(folder / scored))
        assert dice == pytest.approx(expected, abs=SCORE_TOLERANCE, nan_ok=True)


def test_the_main_job_learns_and_scores_as_on_the_cpu(on_card, folder):
    on_card(folder, MAIN_JOB)
    run = StoredRun(folder / "main")
    require_finished_on_card(run)
    assert run.report.is_file()
    losses = list(read_losses(run).values())
    assert np.mean(losses[-5:]) < 0.9 * np.mean(losses[:5])
    require_scores_of_the_cpu(on_card, folder, "main")


def test_own_data_are_learnt_scored_as_on_the_cpu_predicted_and_streamed(on_card, folder):
    on_card(folder, OWN_DATA)
    run = StoredRun(folder / "mine")
    require_finished_on_card(run)
    assert run.record["results"]["dice"] > 0.8
    require_scores_of_the_cpu(on_card, folder, "mine")

    masks = {}
    for device in ("cuda", "cpu"):
        on_card(folder, f"predict mine my_data/frames/v0 --device {device} --out predicted-{device}")
        files = sorted((folder / f"predicted-{device}").glob("*/masks/*.png"))
        masks[device] = np.stack([Image.open(file) for file in files])
    assert masks["cuda"].shape == (FRAMES, HEIGHT, WIDTH)
    assert np.mean(masks["cuda"] != masks["cpu"]) < SCORE_TOLERANCE

    on_card(folder, "stream mine my_data/frames/v0 --idle 0.1 --out live")
    assert len(list(read_rows(folder / "live/stream.csv"))) == FRAMES


@pytest.mark.parametrize("precision", ["fp16", "bf16"])
def test_a_stopped_run_resumes_and_learns_as_an_unbroken_one(on_card, folder, precision):
    steps, stop_step = 40, 15
    command = f"--model vivim {TINY} train.precision={precision} train.max_steps={steps}"
    on_card(folder, f"{command} --out whole-{precision}")

    @hookimpl
    def medvid_step_ended(step):
        if step == stop_step:
            signal.raise_signal(signal.SIGINT)

    interrupter = types.ModuleType("interrupter")
    interrupter.medvid_step_ended = medvid_step_ended
    plugins.registry().manager.register(interrupter)
    try:
        with pytest.raises(SystemExit):
            on_card(folder, f"{command} --out resumed-{precision}")
    finally:
        plugins.registry().manager.unregister(interrupter)
    assert stop_step <= max(read_losses(StoredRun(folder / f"resumed-{precision}"))) < steps
    on_card(folder, f"--resume resumed-{precision}")

    whole, resumed = (StoredRun(folder / f"{name}-{precision}") for name in ("whole", "resumed"))
    require_finished_on_card(resumed)
    assert resumed.record["precision"] == precision
    assert read_losses(resumed) == pytest.approx(read_losses(whole), rel=0.05)  # some kernels add in any order


def test_cross_validation_trains_every_fold_on_the_card(on_card, folder):
    on_card(folder, f"cv --model vivim {TINY} train.max_steps=3 --folds 2 --resamples 100 --out folds")
    folds = StoredRun(folder / "folds")
    assert len(folds.runs) == 2
    for run in folds.runs:
        require_finished_on_card(run)
    assert math.isfinite(folds.summary[0]["value"])


def test_a_comparison_trains_and_times_its_models_on_the_card(on_card, folder):
    on_card(folder, f"compare --models unet,vivim {TINY} train.max_steps=3 --resamples 100 --out compared")
    runs = [run for run in StoredRun.find(folder / "compared") if run.model_file.is_file()]
    assert sorted(run.model_name for run in runs) == ["unet", "vivim"]
    for run in runs:
        require_finished_on_card(run)
    assert runs[0].record["hardware"]["device"] in (folder / "compared/comparison.md").read_text("utf-8")
