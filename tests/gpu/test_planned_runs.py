"""A short planned run of every task from files, and then ``predict``: on the stand-in, and on any real GPU."""

import csv
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from medvid import StoredRun
from medvid.runs.records import read_unlabelled
from medvid_core.io.tables import read_rows

pytestmark = pytest.mark.slow

needs_standin = pytest.mark.skipif(
    sys.platform != "linux" or not torch.version.cuda, reason="needs PyTorch for CUDA on Linux"
)

PATIENTS, FRAMES, SIDE = 6, 8, 32
SHORT = (
    "--weights random train.measure=false train.workers=0 train.batch_size=4 evaluate.overlays=0 "
    f"clip.size=[{SIDE},{SIDE}]"
)
NO_EXTRAS = "evaluate.changed_cases=0 evaluate.frames_alone=0"
FRAMEWISE = f"preset=auto model.encoder=test_resnet {NO_EXTRAS}"
MOTION = "--model cnn-mamba train.max_steps=2 clip.frames=4"
CLIPS = f"{MOTION} {NO_EXTRAS}"
FROZEN = "preset=auto model.encoder=test_resnet model.frozen=true"
"""Takes the paths that a pretrained encoder would take."""

RUNS = {
    "stage": f"--model vivim {FRAMEWISE} train.max_steps=2 train.temporal_steps=1 train.temporal_clips=2",
    "teacher": f"--model unet {FRAMEWISE} train.max_steps=3 train.unlabelled=true",
    "patches": f"--model unet {FRAMEWISE} train.max_steps=3 train.unlabelled=true clip.patch=[32,32] clip.size=[48,48]",
    "points": f"--model unet-points {FRAMEWISE} train.max_steps=2",
    "classes": MOTION,
    "grades": f"{CLIPS} dataset.ordinal=true dataset.labels=[none,mild,severe]",
    "multilabel": f"{CLIPS} dataset.multilabel=true",
    "numbers": f"{CLIPS} {FROZEN} model.linear_probe=true dataset.targets=[weight]",
    "phases": f"{CLIPS} {FROZEN} train.temporal_steps=1",
    "instants": CLIPS,
    "anomalies": f"--model cnn-mamba {FROZEN} {NO_EXTRAS}",
    "forecasts": f"{CLIPS} dataset.progression=weight",
}
PREDICTED = {
    "stage": "frames/foreground",
    "teacher": "frames/foreground",
    "patches": "frames/foreground",
    "points": "predicted/points/centre/x",
    "classes": "p/label/b",
    "grades": "p/label/>none",
    "multilabel": "p/label/b",
    "numbers": "predicted/weight",
    "phases": "duration_s/frame_label/early",
    "instants": "count/instant/turn",
    "anomalies": "score/anomaly",
    "forecasts": "predicted/next_weight",
}
"""For each run, a column of the prediction's tables that must hold a number."""


def write_video(folder, number):
    """Write the frames of a square that moves to the right, its masks, and its centre."""
    noise = np.random.default_rng(number).integers(0, 60, (FRAMES, SIDE, SIDE))
    for kind in ("videos", "masks"):
        (folder / kind / f"v{number}").mkdir(parents=True)
    for frame in range(FRAMES):
        mask = np.zeros((SIDE, SIDE), np.uint8)
        mask[4 + number : 16 + number, 4 + frame : 16 + frame] = 255
        Image.fromarray(mask).save(folder / f"masks/v{number}/{frame}.png")
        Image.fromarray((noise[frame] + 0.6 * mask).astype(np.uint8)).save(folder / f"videos/v{number}/{frame}.png")
    points = "".join(f"{frame},centre,{10 + frame},{10 + number}\n" for frame in range(FRAMES))
    (folder / f"v{number}.csv").write_text(f"frame,point,x,y\n{points}", "utf-8")


def list_rows(name):
    """Return the manifest of a run. The Mamba layers in a decoder of phases need two validation patients."""
    rows, validated = [], 2 if name == "phases" else 1
    for number, split in enumerate(["train"] * (PATIENTS - 1 - validated) + ["val"] * validated + ["test"]):
        labels = {
            "stage": {"mask": f"masks/v{number}"},
            "teacher": {"mask": f"masks/v{number}" if number >= 2 else ""},
            "patches": {"mask": f"masks/v{number}" if number >= 2 else ""},
            "points": {"points": f"v{number}.csv"},
            "classes": {"label": "ab"[number % 2]},
            "grades": {"label": ("none", "mild", "severe")[number % 3]},
            "multilabel": {"label": ("a", "b", "a|b")[number % 3]},
            "numbers": {"weight": 60 + number},
            "phases": {"frame_labels": f"0-3:early;4-{FRAMES - 1}:late"},
            "instants": {"frame_labels": "2:turn;6:turn"},
            "anomalies": {"anomaly": int(split == "test")},
            "forecasts": {"weight": 60 + number, "visit_time": 0},
        }
        rows.append({"file": f"videos/v{number}", "group_id": f"p{number}", "split": split, "fps": 10, **labels[name]})
        if name == "forecasts":
            rows.append(
                rows[-1] | {"file": f"videos/v{PATIENTS + number}", "weight": 62 + 2 * number, "visit_time": 90}
            )
    return rows


def write_manifest(path, rows):
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)


def write_inputs(folder):
    """Write the videos and manifests, and return the commands that train and predict, by name."""
    for number in range(2 * PATIENTS):
        write_video(folder, number)
    commands = {}
    for name, words in RUNS.items():
        write_manifest(folder / f"{name}.csv", list_rows(name))
        write_manifest(
            folder / f"new-{name}.csv", list_rows(name)[-2:] if name == "forecasts" else list_rows(name)[-1:]
        )
        commands[name] = f"--data {name}.csv {SHORT} {words} --out {name}"
        commands[f"predict-{name}"] = f"predict {name} new-{name}.csv --no-video --out predicted-{name}"
    return commands


@pytest.fixture(
    scope="module",
    params=[pytest.param("0", id="plain"), pytest.param("1", id="experimental", marks=pytest.mark.exhaustive)],
)
def on_standin(request, tmp_path_factory):
    """Train and predict in one process. Return the folder, and what `on_cuda.run` saw of each command."""
    folder = tmp_path_factory.mktemp("standin")
    commands = write_inputs(folder)
    environment = {**os.environ, "XDG_CACHE_HOME": str(folder / "cache"), "CUDA_VISIBLE_DEVICES": ""}
    environment["MEDVID_EXPERIMENTAL_GPU"] = request.param
    script = [sys.executable, Path(__file__).with_name("on_cuda.py"), *commands.values()]
    done = subprocess.run(script, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return folder, dict(zip(commands, json.loads(done.stdout.splitlines()[-1]), strict=True))


@needs_standin
@pytest.mark.parametrize("name", RUNS)
def test_a_planned_run_trains_and_predicts_on_the_standin(on_standin, name):
    folder, seen = on_standin
    for command in (seen[name], seen[f"predict-{name}"]):
        assert not command["error"], command["said"] + command["error"]
        assert not re.search("same device|cuda:0|excluded [^ ]+:", command["said"])  # as the reason for skipping a part
        assert command["elsewhere"]  # the stand-in has seen the network's products
    require_run_and_prediction(folder, name)


@pytest.mark.gpu
@pytest.mark.parametrize("name", RUNS)
def test_a_planned_run_trains_and_predicts_on_a_real_gpu(on_card, tmp_path, enough_steps, name):
    commands = write_inputs(tmp_path)
    on_card(tmp_path, f"{commands[name]} {enough_steps}")
    on_card(tmp_path, commands[f"predict-{name}"])
    require_run_and_prediction(tmp_path, name)


def require_run_and_prediction(folder, name):
    record = json.loads((folder / name / "run.json").read_text("utf-8"))
    assert (record["status"], record["hardware"]["device_type"]) == ("done", "cuda")
    assert any(origin.startswith("plan") for origin in record["origins"].values())
    assert not record.get("damaged")
    tables = (folder / f"predicted-{name}").glob("*/*.csv")
    rows = [row for table in tables for row in read_rows(table) if PREDICTED[name] in row]
    assert rows
    for row in rows:  # a forecast that is NaN cannot equal the last measurement
        assert "only repeat" in row.get("withheld/next_weight", "") or np.isfinite(float(row[PREDICTED[name]]))


@needs_standin
def test_the_plans_hold_the_parts_that_are_meant(on_standin):
    folder, seen = on_standin
    assert "temporal_stage: true" in (folder / "stage/config.yaml").read_text("utf-8")
    assert read_unlabelled(StoredRun(folder / "teacher"))
    assert "a Markov chain follows their order" in seen["phases"]["said"]
    assert "Mamba over the whole recording is not used: it takes" not in seen["phases"]["said"]
    assert "anomaly: memory" in (folder / "anomalies/config.yaml").read_text("utf-8")
    assert "history: true" in (folder / "forecasts/config.yaml").read_text("utf-8")


@needs_standin
@pytest.mark.parametrize("name", [name for name in RUNS if name not in ("teacher", "patches", "anomalies")])
def test_a_planned_step_does_not_wait_for_the_device(on_standin, name):
    waits = on_standin[1][name]["waits"][-1]  # the first step checks the network's outputs
    assert sum(count for where, count in waits.items() if "features" not in where) == 0, waits  # these are cached


@needs_standin
@pytest.mark.parametrize("name", ["teacher", "patches"])
def test_a_step_with_the_teacher_waits_no_more_often_than_one_without(on_standin, name):
    _, *taught = on_standin[1][name]["waits"]
    plain = on_standin[1]["stage"]["waits"][-1]
    assert max(sum(step.values()) for step in taught) <= sum(plain.values()), taught
