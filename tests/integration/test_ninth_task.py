"""A plugin adds a kind of prediction that core has never heard of; every command works with it, and one more."""

import csv
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

pytestmark = pytest.mark.slow

HERE = Path(__file__).with_name("ninth")
COMMANDS = """
import numpy as np
from PIL import Image
from medvid.cli.main import main
short = ["preset=tiny", "evaluate.overlays=1"]
main(["--model", "meter", *short, "train.trackers=[diary]", "--out", "run"])
main(["evaluate", "run", "--split", "all", "--out", "evaluation"])
for number in range(3):
    Image.fromarray(np.full((16, 16), 60 * number + 40, np.uint8)).save(f"{number}.png")
main(["predict", "run", ".", "--out", "predictions"])
np.save("clip.npy", np.stack([np.full((16, 16), level, np.uint8) for level in (40, 100, 160)]))
main(["predict", "run", "clip.npy", "--out", "of-array"])
main(["compare", "--models", "meter,deaf-meter", "--no-cost", *short, "train.epochs=30", "--out", "comparison"])
"""


@pytest.fixture(scope="module")
def done(tmp_path_factory, forked) -> Path:
    """The folder in which all commands have run, the plugin installed as an installer leaves it."""
    home = tmp_path_factory.mktemp("ninth")
    info = home / "site" / "medvid_level-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: medvid-level\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[medvid.plugins]\nlevel = medvid_level.plugin\n")
    forked.run("-c", COMMANDS, cwd=home, env=installed(home))
    return home


def installed(home: Path) -> dict[str, str]:
    return {"PYTHONPATH": os.pathsep.join([str(HERE), str(home / "site"), os.environ.get("PYTHONPATH", "")])}


def call(home: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run Python with the plugin installed."""
    environment = {**os.environ, **installed(home)}
    return subprocess.run([sys.executable, *words], cwd=home, env=environment, capture_output=True, text=True)


def table(path: Path) -> list[dict[str, str]]:
    with open(path, newline="") as file:
        return list(csv.DictReader(file))


def test_it_is_trained_and_scored_with_its_own_loss_and_metric(done):
    """The metric is what the task measures by default."""
    record = json.loads((done / "run" / "run.json").read_text("utf-8"))
    assert record["results"]["frame-mae"] < 5
    assert record["baselines"]["constant"]["frame-mae"] > 20


def test_the_network_is_told_of_steps_and_of_its_device(done):
    """What a teacher needs that follows its student, and a scan that has several kernels."""
    record = json.loads((done / "run" / "run.json").read_text("utf-8"))
    assert record["scan"] == {"backend": "lamp", "reason": "it is dark on a cpu"}
    assert load_file(done / "run" / "model.safetensors")["steps"] == record["best"]["step"] > 0
    summary = json.loads((done / "evaluation" / "summary.json").read_text("utf-8"))
    assert summary["scan"] == {"backend": "lamp", "reason": "it has been trained"}


def test_its_tracker_baseline_and_reports(done):
    record = json.loads((done / "run" / "run.json").read_text("utf-8"))
    steps = [line["step"] for line in map(json.loads, (done / "run" / "metrics.jsonl").read_text("utf-8").splitlines())]
    assert (done / "run" / "diary.txt").read_text("utf-8").split() == [str(step + 1) for step in range(max(steps))]
    assert record["baselines"]["middle-grey"]["frame-mae"] > 20
    for folder in ("run", "evaluation"):
        worst = max(table(done / folder / "cases.csv"), key=lambda row: float(row["frame-mae"]))["case_id"]
        assert (done / folder / "worst.txt").read_text("utf-8") == worst
    assert all((folder / "shown").is_dir() for folder in (done / "predictions").glob("*/"))


def test_tables_hold_every_frame(done):
    frames = table(done / "run" / "frames.csv")
    cases = json.loads((done / "run" / "splits.json").read_text("utf-8"))["test"]
    assert [row["case_id"] for row in frames] == [name for name in cases for _ in range(6)]
    errors = [abs(float(row["true/level"]) - float(row["predicted/level"])) for row in frames]
    assert sum(errors) / len(errors) == pytest.approx(
        json.loads((done / "run" / "run.json").read_text("utf-8"))["results"]["frame-mae"]
    )
    assert len(table(done / "evaluation" / "cases.csv")) == 10


@pytest.mark.parametrize("of", ["predictions", "of-array"])
def test_a_new_video_is_predicted(done, of):
    """Images, and a file that the plugin itself reads."""
    (folder,) = (done / of).glob("*/")
    levels = [float(row["predicted/level"]) for row in table(folder / "frames.csv")]
    assert levels == pytest.approx([40, 100, 160], abs=8)
    assert (folder / "overlay.webm").is_file()


def test_its_pictures_are_in_the_report(done):
    report = (done / "run" / "report.html").read_text("utf-8")
    assert "Predicted against true level of frames" in report
    assert "level: frame-number" in report
    assert list((done / "run" / "overlays").glob("*.webm"))


def test_models_are_compared_in_it(done):
    found = json.loads((done / "comparison" / "comparison.json").read_text("utf-8"))
    text = (done / "comparison" / "comparison.md").read_text("utf-8")
    assert "frame-mae" in json.dumps(found)
    assert "deaf-meter" in text


def test_its_command_is_one_of_medvid_run(done):
    program = ("-m", "medvid")
    rows = table(done / "run" / "frames.csv")
    loudest = max(rows, key=lambda row: float(row["predicted/level"]))["case_id"]
    assert call(done, *program, "loudest", "run").stdout == f"{loudest}\n"
    assert call(done, *program, "medvid-level/train", "run").stdout == f"{loudest}\n"
    assert "error: There is no nowhere" in call(done, *program, "loudest", "nowhere").stderr
    assert "Name the case of a run" in call(done, *program, "loudest", "--help").stdout


def test_a_command_that_cannot_be_loaded_costs_itself_alone(done):
    program = ("-m", "medvid")
    ended = call(done, *program, "absent")
    assert ended.returncode == 2
    assert "error: Cannot import 'medvid_level.absent'" in ended.stderr
    assert call(done, *program, "--help").returncode == 0
