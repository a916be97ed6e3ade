"""``medvid.train`` and ``medvid.evaluate``: they do what the commands do, and leave the caller's program alone."""

import dataclasses
import io
import logging
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState

import medvid
import medvid_core
from medvid import api
from medvid.cohort import index
from medvid.hub import published, weights_file
from medvid.hub.download import create_download_error
from medvid.settings.parsing import parse_overrides
from medvid.system.isolation import capture_output
from medvid.system.progress import Progress
from medvid_core.caller import address_python_caller, bind_caller, spell_argument, spell_invocation, spell_option

TINY = {
    "preset": "tiny",
    "dataset": {"cases": np.int64(7), "frames": 6, "size": (48, 48)},
    "train.max_steps": 4,
    "evaluate.overlays": 1,
}
"""The settings of ``tiny_run``."""


def table(run):
    return (Path(run) / "cases.csv").read_bytes()


def callers_state():
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]
    streams = sys.stdin, sys.stdout, sys.stderr
    watching = [thread for thread in threading.enumerate() if thread.name == "watchdog"]
    flags = torch.is_grad_enabled(), torch.get_default_dtype(), torch.get_rng_state().tolist()
    return handlers, streams, watching, flags, dict(AcceleratorState._shared_state), sys.modules["__main__"].__spec__


def test_the_short_name_offers_all_public_names():
    added = {"AsVolume", "FrameByFrame", "Lesion", "Remark", "Segment", "compare", "cross_validate", "export"}
    added |= {"Clips", "PlainLoss", "Prediction", "Predictor", "Videos", "add_device", "clips", "evaluate", "predict"}
    added |= {"create_loss", "create_metric", "list_datasets", "list_losses", "list_metrics", "open_dataset", "train"}
    added |= {"StopTraining", "derive"}
    assert dir(medvid) == sorted({*medvid_core.__all__, *added})
    assert (medvid.OutputSpec, medvid.__version__) == (medvid_core.OutputSpec, medvid_core.__version__)
    with pytest.raises(AttributeError, match="trian"):
        _ = medvid.trian


@pytest.mark.slow
def test_a_call_trains_as_the_command_does_and_leaves_no_trace(tiny_run, tmp_path, capfd):
    capfd.readouterr()
    with torch.no_grad():
        before = callers_state()
        run = medvid.train("unet", settings=TINY, out=tmp_path / "run", device=torch.device("cpu"))
        assert callers_state() == before
    assert tuple(capfd.readouterr()) == ("", "")
    assert table(run) == table(tiny_run)
    assert run.summary == medvid.StoredRun(tiny_run).summary
    assert run.notes == medvid.StoredRun(tiny_run).notes != []
    assert run.report.is_file()
    assert run.printed.startswith("training unet on echo-phantom, preset tiny\n")
    assert run.record["command"][:5] == ["medvid-run", "train", "--model=unet", f"--out={run}", 'preset="tiny"']


def test_evaluating_twice_keeps_both_results(tiny_run, tmp_path, capsys):
    run = shutil.copytree(tiny_run, tmp_path / "run", ignore=shutil.ignore_patterns("evaluation-*"))
    capsys.readouterr()
    first = medvid.evaluate(medvid.StoredRun(run), settings={"evaluate.overlays": 0})
    assert tuple(capsys.readouterr()) == ("", "")
    assert table(first) == table(run)
    second = medvid.evaluate(run, settings=["metrics=[dice]", "evaluate.overlays=0"], by="split", verbose=True)
    assert second.path.name == f"{first.path.name}-1"
    assert second.summary[0] == first.summary[0]
    assert f"{second.summary[0]['value']:.4f}" in capsys.readouterr().out
    assert (second / "by_split.csv").is_file()


def test_a_run_that_has_moved_says_so(tiny_run, tmp_path):
    run = medvid.StoredRun(shutil.copytree(tiny_run, tmp_path / "run"))
    ids = [row["case_id"] for row in run.cases]
    moved = medvid.StoredRun(run.path.rename(tmp_path / "moved"))
    assert [row["case_id"] for row in moved.cases] == ids
    with pytest.raises(medvid.DataError, match="run has moved"):
        _ = run.cases


def test_clips_are_taken_one_at_a_time(tiny_run):
    clips = medvid.clips(model=tiny_run)
    assert torch.equal(clips[-1]["video"], clips[np.int64(len(clips) - 1)]["video"])
    with pytest.raises(IndexError, match=f"There is no clip {len(clips)}"):
        clips[len(clips)]
    with pytest.raises(medvid.ConfigError, match="one clip at a time"):
        clips[:2]


def test_python_values_arrive_as_they_are():
    given = {
        "optimizer": {"lr": 1e-5, "lr_scale": {"a.b": np.float32(0.5)}},
        "cache": Path("a b #1"),
        "split.file": "no",
    }
    assert parse_overrides(api.to_overrides(given)) == {
        "optimizer.lr": 1e-5,
        "optimizer.lr_scale": {"a.b": 0.5},
        "cache": "a b #1",
        "split.file": "no",
    }


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda: medvid.train(3), r"model has the type int.*'unet'"),
        (lambda: medvid.train("unet", data=[1]), "data has the type list. Give a text or a path"),
        (lambda: medvid.train("unet", settings="seed=1"), r"'seed=1' cannot be used. Give \{'train.epochs': 20\} or"),
        (lambda: medvid.train("unet", settings={"seed": torch.nn.MSELoss()}), "seed has the type MSELoss"),
        (lambda: medvid.train("unet", settings={"train.epoch": 1}), r"\(value 1, settings\).*train.epochs"),
        (lambda: medvid.train("unet", device="tpu"), "Give `device` one of auto"),
        (lambda: medvid.train(), "Choose one with model=NAME"),
        (lambda: medvid.train("unet", settings={"x": 1}), r"'x'.*medvid-run train --print-config"),
        (lambda: medvid.evaluate("run", by=3), r"by=3 .*column"),
        (lambda: medvid.evaluate("run", split="tests"), "no split 'tests'. Give 'train', "),
    ],
)
def test_a_wrong_argument_gets_a_sentence(call, said):
    with pytest.raises(medvid.ConfigError, match=said):
        call()


@pytest.mark.parametrize(
    ("spell", "command", "call"),
    [
        (lambda: spell_option("out"), "--out", "`out`"),
        (lambda: spell_option("weights", "FILE"), "--weights FILE", "weights=FILE"),
        (lambda: spell_argument("weights", "a b/c.pt"), '--weights "a b/c.pt"', "weights='a b/c.pt'"),
        (spell_invocation, "command", "call"),
    ],
)
def test_messages_name_arguments(spell, command, call):
    with address_python_caller(), ThreadPoolExecutor(1) as pool:
        assert spell() == call
        assert pool.submit(spell).result() == call
        for_worker = bind_caller(spell)
    assert for_worker() == call
    assert spell() == command


def test_a_failed_download_is_stored_alike_for_every_caller(tmp_path):
    weights = SimpleNamespace(file="a.pt", address="", page="its page", source="upstream")
    with address_python_caller():
        error = create_download_error("It failed.", weights, tmp_path)
    assert "weights=FILE" in str(error)
    assert error.stored_text == str(create_download_error("It failed.", weights, tmp_path))


def test_nobody_is_asked_a_question_that_is_not_shown(monkeypatch, tmp_path):
    class Keyboard(io.StringIO):
        def isatty(self):
            return True

    listed = medvid.Weights(
        name="theirs", source="s", file="a.pth", url="http://127.0.0.1/a.pth", terms="research only"
    )
    found = weights_file.WeightsFile(
        tmp_path / "a.pth", "s", dataclasses.replace(listed, restricted=True), is_named=True
    )
    monkeypatch.setattr(published, "find_weights", lambda *_: found)
    monkeypatch.setattr(weights_file, "download", lambda *_: pytest.fail("nobody has agreed"))
    monkeypatch.setattr(sys, "stdin", Keyboard("y\n"))
    with pytest.raises(medvid.CheckpointError, match=r"(?s)add accept_terms=True.*terms: research only"):
        medvid.train("unet", weights="theirs")


def test_muted_lines_are_logged_and_a_kept_stream_speaks_again(caplog, capsys):
    with caplog.at_level(logging.INFO, "medvid"), capture_output():
        kept = sys.stderr
        print("a plugin's line")
        Progress().say("a note")
    print("later", file=kept)
    assert caplog.messages == ["a plugin's line", "a note"]
    assert tuple(capsys.readouterr()) == ("", "later\n")


@pytest.mark.slow
def test_ctrl_c_leaves_a_run_that_resumes(tiny_run, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Progress, "show_step", lambda _, step, loss: step == 1 and signal.raise_signal(signal.SIGINT))
        with pytest.raises(KeyboardInterrupt, match=r"Stopped at step [12]\. Resume with: medvid\.train\(resume='"):
            medvid.train("unet", settings=TINY, out=tmp_path / "run")
    assert medvid.StoredRun(tmp_path / "run").status == "stopped"
    assert table(medvid.train(resume=tmp_path / "run")) == table(tiny_run)


@pytest.mark.slow
def test_a_planned_run_indexes_once_beside_the_callers_accelerator(vtus, tmp_path, monkeypatch):
    indexed, real = [], index.index_dataset
    monkeypatch.setattr(index, "index_dataset", lambda *given, **named: indexed.append(given) or real(*given, **named))
    AcceleratorState._reset_state(reset_partial_state=True)
    theirs = Accelerator(cpu=True)
    settings = {"train.max_steps": 1, "train.precision": "bf16", "clip.size": [32, 32], "evaluate.overlays": 0}
    run = medvid.train("unet", vtus(), settings, weights="random", out=tmp_path / "run")
    assert (run.record["preset"], run.record["precision"], len(indexed)) == ("auto", "bf16", 1)
    assert theirs.mixed_precision == "no"


@pytest.mark.slow
def test_a_script_needs_no_main_guard(tiny_run, tmp_path):
    settings = [*api.to_overrides(TINY), "train.workers=1"]
    (tmp_path / "script.py").write_text(
        f"import medvid\nprint('begun')\nmedvid.train('unet', None, {settings}, out='run')"
    )
    done = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert (done.returncode, done.stdout, done.stderr) == (0, "begun\n", "")
    assert table(tmp_path / "run") == table(tiny_run)
