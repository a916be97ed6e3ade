"""Errors and notes that say what to do: each test does just that, in the words of the text, and it works."""

import re
import shlex
import shutil
import tomllib
from dataclasses import asdict
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import save_file

from medvid.evaluation.analysis.finished import read_finished
from medvid.evaluation.analysis.stored_predictions import read_pixels
from medvid.settings.composition import resolve_config
from medvid.training.setup_checks import check_data
from medvid_core import OutputSpec, create_model, list_models, load_model, plugins
from medvid_core.data.cases import Case
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.specs import resolve
from medvid_core.weights import read_state

ROOT = Path(__file__).resolve().parents[2]
WORDS = ("preset=tiny", "dataset.cases=5", "dataset.frames=4", "dataset.size=[32,32]", "evaluate.overlays=0")


def ways(text: str) -> list[list[str]]:
    """Return the settings that a text tells to set, one list for each way out that it offers."""
    advice = re.split(r"\b[Ss]et (?=\w+(?:\.\w+)?=)", text, maxsplit=1)[1]
    found = [re.findall(r"\w+(?:\.\w+)?=(?:\[[^]]*\]|[\w-]+)", part) for part in re.split(r",? or ", advice)]
    return [words for words in found if words]


def options(text: str, command: str = "medvid-run ") -> list[str]:
    """Return the words of the command at the end of a text, as a shell takes them apart."""
    return shlex.split(text.partition(command)[2])


def test_every_extra_to_install_exists():
    files = (ROOT / "pyproject.toml", *ROOT.glob("plugins/*/pyproject.toml"))
    projects = [tomllib.loads(path.read_text("utf-8"))["project"] for path in files]
    extras = {project["name"]: project.get("optional-dependencies", {}) for project in projects}
    found = set()
    for path in (*ROOT.glob("medvid*/**/*.py"), *ROOT.glob("plugins/*/medvid_*/**/*.py")):
        found |= set(re.findall(r"(medvid-[\w-]+)\[([\w-]+)\]", path.read_text("utf-8")))
    assert len(found) >= 4
    for name, extra in found:
        assert extra in extras[name]


@pytest.mark.parametrize("model", list_models())
def test_every_model_has_the_full_size_that_the_default_run_points_to(model):
    assert resolve_config(plugins.registry(), model, overrides=["preset=full"]).config.preset == "full"


@pytest.mark.parametrize(
    ("model", "words"),
    [
        ("two-stream", ["model.trunk=r3d_18"]),  # the preset sets the width, not the user
        ("two-stream", ["model.compat=true", "model.fusion=learnt"]),
        ("two-stream", ["preprocess=gait", "clip.fan_crop=estimate"]),
        ("vivim", ["preset=full", "loss.regressor=weights.pth"]),
    ],
)
def test_settings_that_do_not_fit_each_other(model, words):
    with pytest.raises(ConfigError) as error:
        resolve_config(plugins.registry(), model, overrides=words)
    assert ways(str(error.value))
    for way in ways(str(error.value)):
        resolve_config(plugins.registry(), model, overrides=[*words, *way])


def lesson(model: str, output: OutputSpec, words: list[str]) -> list[str]:
    """Return what the loss says of the model that it is to teach, on a normal case."""
    composed = resolve_config(plugins.registry(), model, overrides=["preset=tiny", *words])
    network = create_model(model, outputs=(output,), preset="tiny", **asdict(composed.config.model.config))
    loss = resolve(composed.loss.build)(composed.config.loss.config, (output,))
    case = Case(case_id="a", group_id="a", frames=4, streams={}, targets={output.name: 0})
    return loss.check_training(network, [case])


ONE = OutputSpec(name="mask", task="segmentation", classes=("nodule",))
THREE = OutputSpec(name="mask", task="segmentation", classes=("background", "wall", "cavity"))
ANOMALY = OutputSpec(name="stall", task="anomaly", classes=("stall",))


@pytest.mark.parametrize(
    ("model", "output", "words"),
    [
        ("vivim", THREE, ["model.edge=true", "loss.edge=released"]),
        ("vivim", ONE, ["loss.edge=paper"]),
        ("cnn-mamba", ANOMALY, ["model.anomaly=forecast", "loss=by-task"]),
        ("cnn-mamba", ANOMALY, ["loss=normal-only"]),
    ],
)
def test_a_loss_and_a_model_that_do_not_fit_each_other(model, output, words):
    with pytest.raises(ConfigError) as error:
        lesson(model, output, words)
    assert ways(str(error.value))
    for way in ways(str(error.value)):
        lesson(model, output, [*words, *way])


def test_models_that_predict_different_things_are_compared_in_what_both_can(refused, tmp_path):
    """r2plus1d has no answer for single frames."""
    lines = ["file,label,frame_labels"]
    for number in range(6):
        (tmp_path / f"{number}").mkdir()
        for frame in range(3):
            picture = np.full((32, 32), 40 * frame, np.uint8)
            Image.fromarray(picture).save(tmp_path / f"{number}" / f"{frame}.png")
        lines.append(f"{number},{'ab'[number % 2]},0-1:x;2-2:y")
    table = tmp_path / "table.csv"
    table.write_text("\n".join(lines))
    text = refused("compare", "--models", "cnn,r2plus1d", "--data", table, "preset=tiny", "--out", tmp_path / "out")
    (word,) = re.findall(r"outputs=\[\w+\]", text)
    both = [
        check_data(resolve_config(plugins.registry(), model, str(table), ["preset=tiny", word])).outputs
        for model in ("cnn", "r2plus1d")
    ]
    assert both[0] == both[1]


class Notes:
    def __reduce__(self):
        return len, ("notes",)


def test_weights_that_call_a_function_are_read_once_they_are_saved_bare(tmp_path):
    torch.save({"state_dict": {"a": torch.ones(2)}, "notes": Notes()}, tmp_path / "theirs.pth")
    with pytest.raises(CheckpointError, match="Save the bare state dict"):
        read_state(tmp_path / "theirs.pth")
    save_file(torch.load(tmp_path / "theirs.pth", weights_only=False)["state_dict"], tmp_path / "bare.safetensors")
    assert read_state(tmp_path / "bare.safetensors")["a"].tolist() == [1, 1]


@pytest.mark.slow
def test_a_run_without_its_model_or_with_a_damaged_table_is_resumed(medvid, tiny_run, tmp_path):
    """One command mends both; it can be pasted though the folder's name holds a space."""
    run = tmp_path / "my run"
    shutil.copytree(tiny_run, run)
    mask = load_model(run).medvid.outputs[0]
    (run / "pixels.csv").write_text("case_id\na")
    (run / "model.safetensors").unlink()
    texts = []
    for error, call in (
        (DataError, lambda: read_pixels(run, mask)),
        (CheckpointError, lambda: load_model(run)),
        (DataError, lambda: read_finished(run)),
    ):
        with pytest.raises(error) as info:
            call()
        texts.append(str(info.value))
    commands = [options(text) for text in texts]
    assert commands == [["train", "--resume", str(run)]] * 3
    medvid(*commands[0])
    assert (run / "pixels.csv").read_bytes() == (tiny_run / "pixels.csv").read_bytes()
    assert read_finished(run).rows == read_finished(tiny_run).rows


@pytest.mark.slow
def test_a_run_whose_loss_is_no_number_is_started_anew(medvid, refused, tmp_path):
    """From the best weights so far: after its first step, which is an epoch, the rate rises beyond all bounds."""
    exploding = ("schedule.final_lr=1e30", "train.batch_size=8")
    text = refused("--model", "unet", *WORDS, *exploding, "train.epochs=3", "--out", tmp_path / "my run")
    assert "train.precision" not in text  # it is float32 already
    (clipped,) = re.findall(r"optimizer\.clip_norm=\d", text)
    weights = shlex.split(re.search(r'--weights "[^"]+"', text)[0])
    new = ("--model", "unet", *WORDS, "train.max_steps=1", "optimizer.lr=1e-5", clipped)
    last = Path(weights[1]).with_name("last.safetensors")
    other = refused(*new, "--weights", last, "--out", tmp_path / "new")
    assert "Give the folder of its run to --weights" in other
    medvid(*new, *weights, "--out", tmp_path / "new")
    assert read_finished(tmp_path / "new").record["begun_from"]["file"] == Path(weights[1]).name
