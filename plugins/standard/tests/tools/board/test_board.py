"""The board: all installed models on the same questions; one that fails does not affect the others."""

from pathlib import Path

import pytest

from medvid.cli.main import main
from medvid_core import plugins
from medvid_standard.tools.board import board
from medvid_standard.tools.board.board import write_board
from medvid_standard.tools.board.questions import QUESTIONS, list_eligible_models

TINY = ("preset=tiny", "dataset.patients=8", "train.epochs=1", "evaluate.overlays=0")


def test_models_take_part_where_they_can_answer():
    found = {name: list_eligible_models(question, plugins.registry()) for name, question in QUESTIONS.items()}
    assert {"unet", "vivim", "medivista-sam"} <= set(found["heart"])
    assert {"two-stream", "cnn-mamba"} <= set(found["gait"])
    assert "two-stream" not in found["order"], "it prepares videos of walking people"
    assert "vivim" not in found["order"]
    assert not {"sam2-video", "sam3-video"} & set(found["heart"]), "they cannot start from random weights"
    assert "sam2-video" in list_eligible_models(QUESTIONS["heart"], plugins.registry(), ["sam2-video"])


@pytest.mark.slow
def test_a_model_that_fails_is_named_and_finished_runs_are_kept(tmp_path, monkeypatch, capsys):
    trained = board.train_rows

    def train_rows(rows, *others):
        if rows[0].model == "cnn":
            raise RuntimeError("broken\nby its author")
        return trained(rows, *others)

    monkeypatch.setattr(board, "train_rows", train_rows)
    said: list[str] = []
    arguments = (["order"], ["cnn", "cnn-tcn"], 1, TINY, {}, tmp_path, said.append)
    tables = write_board(*arguments)
    text = (tmp_path / "board.md").read_text("utf-8")
    assert "cnn failed: RuntimeError: broken" in text
    assert "\n| cnn-tcn " in text
    assert "| constant prediction |  |  | 0.333 |" in text
    said.clear()
    assert write_board(*arguments) == tables
    assert any(line.startswith("kept ") for line in said)


def test_a_question_about_real_patients_stays_open(tmp_path, capsys):
    main(["board", "--questions", "camus", "--models", "unet", "--out", str(tmp_path / "board")])
    printed = capsys.readouterr()
    assert "medvid-run board --questions camus --folder camus=FOLDER" in printed.err
    assert not printed.out, "no table without results"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--questions", "hart"], "no question 'hart'. Did you mean 'heart'?"),
        (["--folder", "camus"], "--folder camus names no folder"),
        (["--folder", "heart=here"], "The data of the question 'heart' are built in."),
        (["--models", "unett"], "Did you mean 'unet'?"),
        (["--questions", "gait", "--models", "vivim"], "None of these models can answer the question 'gait'. These"),
        (["--questions", "order", "--models", "cnn", "train.epoch=3"], "No model has a result. The first reason: "),
    ],
)
def test_mistakes(words, text, tmp_path: Path, capsys):
    with pytest.raises(SystemExit) as stopped:
        main(["board", *words, "--out", str(tmp_path)])
    assert stopped.value.code == 2
    assert text in capsys.readouterr().err
