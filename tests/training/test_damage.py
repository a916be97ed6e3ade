"""A training case that cannot be read is left out by name; order and resumed runs stay as they are."""

import json
import re
import shutil

import numpy as np
import pytest
from PIL import Image

from medvid import run as runs
from medvid.evaluation.scorer import Scorer
from medvid_core.errors import DataError
from medvid_core.io import checkpoint
from medvid_core.training import validate
from medvid_core.training.trainer import Trainer

WORDS = (
    "--model",
    "unet",
    "preset=tiny",
    "clip.frames=2",
    "clip.sampling=all",
    "train.batch_size=2",
    "train.epochs=1000",
    "train.max_steps=24",
    "train.evaluate_every=4",
    "train.save_every_s=0",
    "evaluate.overlays=0",
    "split.val=0.1",
)
POINTER = "version https://git-lfs.github.com/spec/v1\n"


@pytest.fixture
def damaged(vtus):
    """A data set in which a frame of the training case ``c`` is a Git LFS pointer."""
    root = vtus([("Train", name) for name in "abcdef"] + [("Test", "t")])
    (root / "Train" / "c" / "004.jpg").write_text(POINTER)
    return root


def tensors(run) -> dict[str, np.ndarray]:
    found, _ = checkpoint.read(run / "checkpoints" / "last.safetensors")
    return {name: tensor.numpy() for name, tensor in found.items()}


def same(one, other) -> bool:
    a, b = tensors(one), tensors(other)
    return a.keys() == b.keys() and all(np.array_equal(a[name], b[name]) for name in a)


@pytest.mark.slow
def test_a_damaged_frame_costs_its_case_and_no_run(medvid, damaged, tmp_path, capsys):
    medvid(*WORDS, "--data", damaged, "--out", tmp_path / "run")
    notes = json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))["notes"]
    (said,) = [note for note in notes if note.startswith("The case c is excluded from step ")]
    assert "004.jpg" in said
    assert said in capsys.readouterr().err
    _, header = checkpoint.read(tmp_path / "run" / "checkpoints" / "last.safetensors")
    assert list(header["state"]["damaged"]) == ["c"]


@pytest.mark.slow
def test_a_resumed_run_leaves_out_the_same_clips(medvid, damaged, tmp_path, monkeypatch):
    """To the bit, whether the case is still damaged, whole again, or gone."""
    medvid(*WORDS, "--data", damaged, "--out", tmp_path / "whole")
    save = Trainer.save

    def killed_after(session):
        save(session)
        if session.state.step == 12:
            raise SystemExit(9)

    with monkeypatch.context() as patch:
        patch.setattr(Trainer, "save", killed_after)
        with pytest.raises(SystemExit):
            medvid(*WORDS, "--data", damaged, "--out", tmp_path / "killed")
    for remedy in ("none", "restored", "removed"):
        run = shutil.copytree(tmp_path / "killed", tmp_path / remedy)
        if remedy == "restored":  # the last frame, which tells recordings apart
            shutil.copy(damaged / "Train" / "c" / "002.jpg", damaged / "Train" / "c" / "004.jpg")
        if remedy == "removed":
            shutil.rmtree(damaged / "Train" / "c")
            shutil.rmtree(damaged / "Train_GT" / "c")
        medvid("train", "--resume", run)
        assert same(run, tmp_path / "whole"), remedy


@pytest.mark.slow
def test_a_batch_without_a_readable_clip_teaches_nothing(medvid, damaged, tmp_path):
    """With one clip per step, a damaged clip leaves the weights as they are, apart from the optimiser's momentum."""
    words = (*WORDS, "train.batch_size=1", "optimizer.name=sgd", "optimizer.momentum=0", "optimizer.weight_decay=0")
    medvid(*words, "--data", damaged, "--out", tmp_path / "run")
    lines = [json.loads(line) for line in (tmp_path / "run" / "metrics.jsonl").read_text("utf-8").splitlines()]
    nothing = [line for line in lines if line["kind"] == "train" and line["loss"] == 0]
    assert nothing
    assert all(line["grad_norm"] == 0 for line in nothing)


@pytest.mark.slow
def test_damaged_validation_cases_do_not_stop_a_run(medvid, vtus, tmp_path):
    """Neither one of several, nor all: then the last weights are kept, as without validation."""
    root = vtus([("Train", name) for name in "abcdef"] + [("Test", "t")])
    medvid(*WORDS, "--data", root, "--out", tmp_path / "first", "train.max_steps=1", "split.val=0.4")
    val = json.loads((tmp_path / "first" / "splits.json").read_text("utf-8"))["val"]
    assert len(val) == 2
    for number, name in enumerate(val):
        (root / "Train" / name / "001.jpg").write_text(POINTER)
        run = tmp_path / f"run{number}"
        medvid(*WORDS, "--data", root, "--out", run, "train.max_steps=4", "split.val=0.4")
        notes = json.loads((run / "run.json").read_text("utf-8"))["notes"]
        said = (
            "Validation is not possible, so the last weights are kept" if number else f"The case {name} is excluded: "
        )
        assert any(note.startswith(said) for note in notes), notes


@pytest.mark.slow
def test_a_validation_that_fails_once_leaves_the_best_weights(medvid, vtus, tmp_path, monkeypatch):
    """The drive was away for a minute; what came before was better than what comes after."""
    summarise = Scorer.summarise
    results = []

    def summarised(scorer, rows):
        if len(results) == 1:
            results.append(None)
            raise DataError("The drive is away.")
        results.append(0.9 - 0.1 * len(results))
        return {**summarise(scorer, rows), "dice": results[-1]}

    def validated(*given, real=validate._score_validation_cases):
        with monkeypatch.context() as patch:
            patch.setattr(Scorer, "summarise", summarised)
            return real(*given)

    monkeypatch.setattr(validate, "_score_validation_cases", validated)
    kept = []
    keep = validate.save_best_weights
    monkeypatch.setattr(validate, "save_best_weights", lambda *given: kept.append(given[0].state.step) or keep(*given))
    root = vtus([("Train", name) for name in "abcdef"])
    medvid(*WORDS, "train.evaluate_every=1", "--data", root, "--out", tmp_path / "run")
    assert len(results) > 2
    assert len(kept) == 1
    record = json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))
    assert record["best"] == {"step": kept[0], "value": 0.9}
    assert "Validation is not possible, so those of earlier steps stay the best: The drive is away." in record["notes"]


@pytest.mark.slow
def test_a_case_damaged_while_a_run_is_stopped_costs_no_more_than_itself(medvid, vtus, tmp_path):
    """And where the last test case has gone, the result is said to be another."""
    root, run = vtus([("Train", name) for name in "abcdefgh"]), tmp_path / "run"
    medvid(*WORDS, "--data", root, "--out", run, "train.max_steps=2")
    splits = json.loads((run / "splits.json").read_text("utf-8"))
    (root / "Train" / splits["train"][0] / "004.jpg").write_text(POINTER)
    for name in splits["test"]:
        shutil.rmtree(root / "Train" / name)
        shutil.rmtree(root / "Train_GT" / name)
    config = run / "config.yaml"
    config.write_text(config.read_text("utf-8").replace("max_steps: 2", "max_steps: 12"))
    medvid("train", "--resume", run)
    record = json.loads((run / "run.json").read_text("utf-8"))
    assert list(record["damaged"]) == [splits["train"][0]]
    assert record["split"] == "val"
    assert "There are no test cases: the result is that of the val cases, and too optimistic." in record["notes"]


@pytest.mark.slow
def test_a_frame_damaged_during_a_cross_validation_costs_its_case(medvid, refused, vtus, tmp_path, monkeypatch):
    """Folds trained before and after it are pooled; and once it is mended, nothing is trained again."""
    root = vtus([("Train", name) for name in "abcdef"])
    frame = root / "Train" / "c" / "004.jpg"
    whole = frame.read_bytes()
    real = runs.train_resolved

    def trained(*words, **named):
        run = real(*words, **named)
        frame.write_text(POINTER)
        return run

    words = ("cv", *WORDS, "--data", root, "--folds", 3, "train.max_steps=8", "--resamples", 100, "--out", tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("medvid.experiments.train_one.train_resolved", trained)
        medvid(*words)
    records = [json.loads((tmp_path / f"fold{number}" / "run.json").read_text("utf-8")) for number in range(3)]
    assert any("c" in record.get("damaged", ()) for record in records)
    frame.write_bytes(whole)
    medvid(*words)
    assert [json.loads((tmp_path / f"fold{number}" / "run.json").read_text("utf-8")) for number in range(3)] == records
    Image.fromarray(np.zeros((36, 40), np.uint8)).save(root / "Train" / "d" / "004.jpg")
    assert "was trained on other recordings of d. Choose another --out, or remove this run" in refused(*words)


def test_where_nothing_can_be_read_the_run_stops(refused, damaged, tmp_path):
    for name in "abdef":
        for path in (damaged / "Train" / name).iterdir():
            path.write_text(POINTER)
    text = refused(*WORDS, "--data", damaged, "--out", tmp_path / "run")
    assert ".jpg cannot be read" in text


def test_data_of_others_under_the_same_names_do_not_resume_a_run(assert_mentions, medvid, refused, vtus, tmp_path):
    root = vtus()
    run = tmp_path / "run"
    medvid(*WORDS, "--data", root, "--out", run, "train.max_steps=1")
    root.rename(tmp_path / "first")
    vtus(seed=1)
    assert_mentions(
        refused("train", "--resume", run),
        run,
        "other recordings",
        "a, b, c, d",
        f"--weights {run / 'model.safetensors'}",
    )


@pytest.mark.slow
def test_cases_that_come_and_go_change_no_part(medvid, vtus, tmp_path, capsys):
    """A case added in between would move others from test to train, were the data divided again."""
    root = vtus([("Train", name) for name in "abcdefgh"])
    run = tmp_path / "run"
    medvid(*WORDS, "--data", root, "--out", run, "train.max_steps=2")
    splits = json.loads((run / "splits.json").read_text("utf-8"))
    image = Image.fromarray(np.random.default_rng(7).integers(0, 255, (36, 40), np.uint8))
    for kind in ("Train", "Train_GT"):
        shutil.copytree(root / kind / "a", root / kind / "new")
        shutil.rmtree(root / kind / splits["train"][0])
    image.save(root / "Train" / "new" / "000.jpg")
    config = run / "config.yaml"
    config.write_text(config.read_text("utf-8").replace("max_steps: 2", "max_steps: 4"))
    capsys.readouterr()
    medvid("train", "--resume", run)
    said = capsys.readouterr().err
    assert f"1 case(s) of the run are gone, and the run continues without them: {splits['train'][0]}.\n" in said
    assert re.search(r"1 case.* came after the run began.*: new\.\n", said)
    assert json.loads((run / "splits.json").read_text("utf-8")) == splits
