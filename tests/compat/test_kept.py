"""What was stored once is found for good: a run is resumed, a model file read, prepared videos are in the cache.

The files in ``kept`` were written by ``python tests/compat/test_kept.py``. Write them again only when those of users
cannot be read any more either (`medvid_core.runs.stored.FORMAT`).
"""

import csv
import os
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.cli.main import main
from medvid_core import load_model
from medvid_core.data.cases import Case, Source
from medvid_core.io import checkpoint
from medvid_core.training.trainer import Trainer
from medvid_standard.prepare.cache import Cache
from medvid_standard.prepare.runner import prepare_case
from medvid_standard.prepare.stages import Made, Stage, Work

KEPT = Path(__file__).with_name("kept")
WORDS = ("--model", "unet", "preset=tiny", "dataset.cases=5", "dataset.frames=4", "dataset.size=[32,32]")
STEPS = ("train.max_steps=4", "train.batch_size=2", "train.save_every_s=0", "evaluate.overlays=0")


def _halve(work: Work) -> Made:
    taken = range(0, work.case.frames, 2)
    work.write("video", "image", (frame.transpose(2, 0, 1) for frame in work.read(list(taken))))
    return Made(frames=tuple(taken))


HALVE = Stage(name="halve", provides=("video",), requires=("video",), run=_halve, settings={"every": 2})


def _cases() -> list[Case]:
    """A drawn video, and one of files."""
    from medvid import open_dataset

    (drawn,) = open_dataset("echo-phantom", cases=1, frames=4, size=(32, 32)).cases
    paths = tuple(str(KEPT / f"{number}.png") for number in range(2))
    return [drawn, Case(case_id="a", group_id="a", frames=2, streams={"video": Source(reader="frames", paths=paths)})]


def _weights(file: Path) -> dict[str, np.ndarray]:
    return {name: tensor.numpy() for name, tensor in checkpoint.read(file)[0].items()}


@pytest.fixture
def run(tmp_path) -> Path:
    """A run that was killed after two of four steps."""
    return shutil.copytree(KEPT / "run", tmp_path / "run")


def test_a_run_is_resumed(medvid, run):
    medvid("train", "--resume", run)
    mine, kept = _weights(run / "model.safetensors"), _weights(KEPT / "model.safetensors")
    assert mine.keys() == kept.keys()
    for name, tensor in kept.items():
        np.testing.assert_allclose(mine[name], tensor, atol=1e-3, err_msg=name)


def test_a_model_file_and_its_run_are_evaluated(medvid, run, tmp_path):
    """On the cases that the run has not learnt from, which its own folder names."""
    shutil.copy(KEPT / "model.safetensors", run)
    medvid("evaluate", run, "--out", tmp_path / "e")
    mine, kept = (list(csv.DictReader(path.open())) for path in (tmp_path / "e" / "cases.csv", KEPT / "cases.csv"))
    assert [row["case_id"] for row in mine] == [row["case_id"] for row in kept]
    assert [float(row["dice"]) for row in mine] == pytest.approx([float(row["dice"]) for row in kept], abs=0.01)
    assert load_model(KEPT / "model.safetensors").medvid.outputs[0].task == "segmentation"


@pytest.mark.parametrize("number", [0, 1])
def test_prepared_videos_are_found(tmp_path, number):
    cache = Cache(shutil.copytree(KEPT / "prepared", tmp_path / "cache"))
    found = prepare_case(_cases()[number], [HALVE], cache, torch.device("cpu"))
    assert (found.computed, found.case.frames) == (0, (2, 1)[number])


def test_a_run_of_an_earlier_version_is_not_resumed(refused, medvid, run, tmp_path):
    """It still evaluates."""
    record = run / "run.json"
    record.write_text(record.read_text("utf-8").replace('"format": ', '"other": '))
    text = refused("train", "--resume", run)
    assert text.startswith(f"{run} was begun by an earlier version of medvid. It can be evaluated and used for predic")
    for command, place in (("cv", "fold0"), ("compare", "unet/seed0")):  # before anything else is done there
        shutil.copytree(run, tmp_path / command / place)
        models = ("--models", "unet,unet") if command == "compare" else ("--model", "unet")
        assert refused(command, *models, "--out", tmp_path / command) == text.replace(
            str(run), str(tmp_path / command / place)
        )
    shutil.copy(KEPT / "model.safetensors", run)
    medvid("evaluate", run, "--out", tmp_path / "e")


def write() -> None:
    """Write the files again."""
    shutil.rmtree(KEPT, ignore_errors=True)
    KEPT.mkdir()
    os.chdir(KEPT)  # records name their folder
    for number in range(2):
        Image.fromarray(np.full((8, 8), 90 * number, np.uint8)).save(KEPT / f"{number}.png")
    for case in _cases():
        prepare_case(case, [HALVE], Cache(KEPT / "prepared"), torch.device("cpu"))
    for folder in ("locks", "hashes", "unfinished"):
        shutil.rmtree(KEPT / "prepared" / folder, ignore_errors=True)
    main([*WORDS, *STEPS, "--out", "whole"])
    for name in ("model.safetensors", "cases.csv"):
        shutil.copy(KEPT / "whole" / name, KEPT)
    shutil.rmtree(KEPT / "whole")
    save = Trainer.save

    def killed(session: Trainer) -> None:
        save(session)
        if session.state.step == 2:
            raise SystemExit(0)

    Trainer.save = killed
    sys.exit(main([*WORDS, *STEPS, "--out", "run"]))


if __name__ == "__main__":
    write()
