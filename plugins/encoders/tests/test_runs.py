"""From a published file, a folder of clips or a table of studies to a trained model, by the command."""

import csv
import functools
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import av
import numpy as np
import pytest
import torch

from medvid.cli.main import main
from medvid.testing.parity import load_module
from medvid_core import load_model
from medvid_core.training import loop
from medvid_core.weights import read_state
from medvid_encoders.backbones import build_encoder
from medvid_encoders.catalogue import ENCODERS
from medvid_encoders.features import EncoderModel

golden = load_module(Path(__file__).with_name("golden.py"))

QUICK = ("train.max_steps=4", "train.batch_size=2", "evaluate.overlays=0")
TINY = ("preset=tiny", *QUICK)


@pytest.fixture(autouse=True)
def apart(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def run(*words):
    main([str(word) for word in words])


@pytest.fixture
def refused(capsys):
    def said(*words):
        with pytest.raises(SystemExit):
            run(*words)
        return capsys.readouterr().err.partition("error: ")[2].strip()

    return said


def write_video(name, seed, level=128, size=32):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with av.open(name, "w") as file:
        stream = file.add_stream("ffv1", rate=50, width=size, height=size, pix_fmt="gray")
        for image in np.random.default_rng(seed).integers(level - 20, level + 20, (6, size, size), np.uint8):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(image, "gray")))
        file.mux(stream.encode())


@pytest.fixture
def echonet():
    rows = ["FileName,EF,ESV,EDV,FrameHeight,FrameWidth,FPS,NumberOfFrames,Split"]
    for number, part in enumerate(["TRAIN"] * 3 + ["VAL", "TEST"]):
        write_video(f"echonet/Videos/0X{number}.avi", number, size=112)
        rows.append(f"0X{number},{40 + 5 * number},40,100,112,112,50,6,{part}")
    Path("echonet/FileList.csv").write_text("\n".join(rows))
    Path("echonet/VolumeTracings.csv").write_text("FileName,X1,Y1,X2,Y2,Frame\n")
    return "echonet"


def record(folder):
    return json.loads(Path(folder, "run.json").read_text("utf-8"))


@pytest.mark.slow
def test_pretraining_leaves_out_test_patients_and_starts_a_probe(echonet, capsys):
    run("pretrain", "--data", echonet, "--out", "first", *TINY)
    assert sum(record("first")["dataset"]["cases"].values()) == 3
    assert Path("first/reconstruction.webp").is_file()
    for number in range(10, 15):
        write_video(f"unlabelled/{number}.avi", number, size=112)
    run("pretrain", "--data", "unlabelled", "--weights", "first/encoder.safetensors", "--out", "more", *QUICK)
    advice = "".join(capsys.readouterr()).rpartition("next     medvid-run ")[2].splitlines()[0]
    run(*advice.replace("LABELLED", echonet).split(), "--out", "probe", "train.save=trained", *QUICK)
    run("import", "more/encoder.safetensors", "--model", "probe")
    assert load_model("model.safetensors").medvid.name == "medvid-encoders/probe"
    learnt = load_model("more").encoder.network.videomae.state_dict()
    torch.testing.assert_close(load_model("probe").encoder.network.state_dict(), learnt, atol=0, rtol=0)


@pytest.mark.slow
def test_own_files_bring_their_settings(echonet, refused):
    run("pretrain", "--data", echonet, "--out", "first", *TINY, "model.window=4", "clip.size=[48,48]", "clip.stride=2")
    words = ("--model", "probe", "--data", echonet, *QUICK, "--weights")
    own = ("model.tuning=lora", "model.colours=bgr", "model.crop=whole", "train.save=trained")
    run(*words, "first/model.safetensors", *own, "--out", "lora")
    words += ("lora/model.safetensors",)
    assert "add --source encoder" in refused(*words, "model.head=linear")
    assert "Set model.tuning=lora" in refused(*words, "model.tuning=full", "--source", "encoder")
    run(*words, "model.head=linear", "train.max_steps=0", "--source", "encoder", "--out", "linear")
    before, after = load_model("lora"), load_model("linear")
    assert (after.encoder.window, after.medvid.size, after.medvid.stride) == (4, (48, 48), 2)
    assert after.medvid.config == {**before.medvid.config, "head": "linear"}
    torch.testing.assert_close(after.encoder.state_dict(), before.encoder.state_dict(), atol=0, rtol=0)


def test_only_trained_encoders_learn_more_slowly(capsys):
    for start, scale in (("encoder=dinov2-s", "{}"), ("--weights=dinov2-s", "{'encoder': 0.05}")):
        run("--model", "probe", "model.tuning=full", start, "--print-config")
        assert f"optimizer.lr_scale={scale}" in capsys.readouterr().out


@pytest.mark.slow
def test_a_run_encodes_each_window_once_and_resumes_to_the_bit(echonet, monkeypatch, refused, capsys):
    calls, encode, step = [], EncoderModel.encode, loop.train_step
    spy = functools.wraps(encode)(lambda self, video: calls.append(len(video)) or encode(self, video))
    monkeypatch.setattr(EncoderModel, "encode", spy)  # it must pass for medvid's own code
    words = (
        "--model",
        "probe",
        "--data",
        echonet,
        *TINY,
        "model.tuning=frozen",
        "train.max_steps=12",
        "train.workers=1",
    )
    run(*words, "--out", "whole")
    other = ("--config", "whole/config.yaml", "encoder=echoprime", "--print-config")
    advice = shlex.split(refused(*other).partition("yourself: ")[2])
    assert "clip.stride=2" in advice
    run(*other, *advice)
    run("evaluate", "whole")
    run("predict", "whole", "echonet/Videos/0X0.avi", "--no-video")
    assert sum(calls) == 5 * 3
    with monkeypatch.context() as patch:
        patch.setattr(loop, "train_step", lambda session, *rest: (step(session, *rest)[0], session.state.step == 2))
        refused(*words, "--out", "stopped", "cache=elsewhere")
    run("train", "--resume", "stopped", "cache=empty")
    assert Path("stopped/cases.csv").read_bytes() == Path("whole/cases.csv").read_bytes()
    calls.clear()
    run(*words, "--out", "augmented", "augment.horizontal_flip=0.5", "train.workers=0")
    assert sum(calls) == 12 * 2
    assert "unless augment.preset=none" in capsys.readouterr().err
    assert not any("features" in note for note in record("augmented")["notes"])


@pytest.mark.slow
@pytest.mark.exhaustive
def test_one_answer_per_study_from_the_view_that_holds_it(refused):
    """View A is noise, and often missing; only B is bright or dark."""
    rows = ["file,study_id,view,label"]
    for study in range(20):
        for view, level, size in (("A", 128, 32), ("B", 60 + 130 * (study % 2), 48))[study % 3 == 0 :]:
            write_video(f"data/{study}{view}.avi", len(rows), level, size)
            rows.append(f"{study}{view}.avi,s{study},{view},{('dark', 'bright')[study % 2]}")
    Path("data/studies.csv").write_text("\n".join(rows))
    words = ("--model", "probe", "--data", "data", *TINY, "model.tuning=frozen", "model.clips=2", "metrics=[accuracy]")
    assert 'give --model probe "model.views=[B,A]"' in refused(*words)
    assert "column view: B, A" in refused(*words, "model.views=[a,B]")
    run("data", "check", "data")
    run(*words, "model.views=[A,B]", "model.view_stride=2", "train.max_steps=40", "evaluate.overlays=1", "--out", "run")
    assert sum(record("run")["dataset"]["cases"].values()) == 20
    assert record("run")["results"]["accuracy"] == 1
    run("pretrain", "--data", "data", *TINY, "dataset.group_column=study_id")
    shutil.copy("run/model.safetensors", "alone.safetensors")
    run("evaluate", "alone.safetensors", "--data", "data", "evaluate.overlays=0")
    assert "view_stride" in refused("predict", "alone.safetensors", "data", "dataset.stride=1", "--out", "other")
    run("predict", "alone.safetensors", "data", "--no-video")
    with open("predictions/predictions.csv", newline="") as file:
        assert [row["predicted/label"] for row in csv.DictReader(file)] == ["dark", "bright"] * 10
    assert "reads a table of studies" in refused("predict", "run", "data/1A.avi", "--out", "one")
    Path("data/studies.csv").write_text("\n".join([*rows, "0B.avi,s1,C,dark"]).replace("0B.avi,s0,B,dark\n", ""))
    assert "study s1 differ in label" in refused(*words, "model.views=[A,B]")


class Runs:
    def __reduce__(self):
        return os.mkdir, ("executed",)


def test_refusals(refused, echonet):
    words = ("--model", "probe", "--data", echonet, *TINY, "--weights")
    torch.save({"conv1.weight": torch.zeros(999)}, "other.pt")
    assert "its keys (conv1.weight) are not" in refused(*words, "other.pt")
    assert "does not hold the encoder videomae-tiny" in refused(*words, "other.pt", "--source", "encoder")
    Path("half.pt").write_bytes(Path("other.pt").read_bytes()[:2000])
    assert "its end is missing" in refused(*words, "half.pt")
    torch.save({"weights": Runs()}, "runs.pt")
    assert "nothing was executed" in refused(*words, "runs.pt")
    assert not Path("executed").exists()
    state = build_encoder(ENCODERS["videomae-tiny"]).network.state_dict()
    torch.save({f"videomae.{key}": value for key, value in state.items() if key != "layernorm.bias"}, "part.pt")
    assert "missing from the file: encoder.network.layernorm.bias" in refused(*words, "part.pt", "--source", "encoder")
    assert "one with a decoder: videomae-s" in refused("pretrain", "encoder=echoprime")


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("name", ["echoprime", "panecho", "echonet"])
def test_from_a_published_file_to_the_ejection_fraction(name, echonet):
    state = golden.drawn("echoprime_encoder" if name == "echoprime" else name)
    parallel = {f"module.{key}": value for key, value in state.items()}
    torch.save(
        {"echoprime": state, "panecho": {"weights": state}, "echonet": {"state_dict": parallel}}[name], "file.pt"
    )
    run("--model", "probe", "--weights", "file.pt", "--data", echonet, "--out", "run", *QUICK)
    run("import", "file.pt")
    assert record("run")["weights"]["name"] == f"file.pt, with the keys of {name}"
    assert any("trained on echonet-dynamic" in note for note in record("run")["notes"]) == (name == "echonet")
    assert np.isfinite(record("run")["results"]["mae"])
    trained, imported = load_model("run"), load_model("model.safetensors")
    assert trained.medvid.weights == imported.medvid.weights
    assert (trained.medvid.clip, trained.medvid.stride) == (imported.medvid.clip, ENCODERS[name].stride)
    torch.testing.assert_close(trained.encoder.state_dict(), imported.encoder.state_dict(), atol=0, rtol=0)
    assert torch.equal(next(trained.parameters()), next(iter(read_state("file.pt").values())))


@pytest.mark.exhaustive
@pytest.mark.slow
def test_sizes_are_the_published_ones():
    millions = {"vjepa2-l": 304, "vjepa2-h": 632, "vjepa2-g": 1012, "videomae-s": 22, "videomae-b": 86, "echoclip": 88}
    millions |= {"videomae-g-finetuned": 1012, "dinov3-l": 303, "surgenet-xl": 23, "surgenet-pvtv2": 25, "endovit": 86}
    for name, count in millions.items():
        with torch.device("meta"):
            assert round(sum(weight.numel() for weight in build_encoder(ENCODERS[name]).parameters()) / 1e6) == count


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_plugin_conforms():
    subprocess.run([sys.executable, "-m", "pytest", "-q", "--medvid-plugin", "medvid-encoders"], check=True)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_folds_and_processes_share_the_cache_and_explanations_bypass_it(echonet, forked):
    def entries():
        return len(list(Path("cache").rglob("features.safetensors")))

    run("pretrain", "--data", echonet, "--out", "first", *TINY)
    words = ("--model", "probe", "--weights", "first/encoder.safetensors", *TINY, "dataset.patients=8")
    words += ("dataset.question=ejection_fraction", "dataset.size=[32,32]", "train.max_steps=20")
    forked.run_two("-m", "medvid", *words, "--expect-processes", "2", "--out", "two")
    assert entries() == 8 * 8
    run(*words, "--out", "one")
    assert record("one")["results"]["mae"] == pytest.approx(record("two")["results"]["mae"], abs=0.05)
    run("cv", *words, "--folds", "2", "--resamples", "100", "--out", "cv")
    assert record("cv/fold0")["weights"]["name"] == "encoder.safetensors"
    assert entries() == 8 * 8
    run("predict", "cv", "echonet/Videos/0X0.avi", "--no-video")
    run("explain", "one", "echonet/Videos/0X1.avi", "--method", "integrated-gradients")
    run("compare", "one", "--resamples", "100", "--out", "compared")


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("sampling", ["random", "all"])
def test_features_computes_exactly_what_the_training_reads(refused, sampling):
    words = ("--model", "probe", *TINY, "dataset.patients=5", f"clip.sampling={sampling}")
    assert "with model.tuning=frozen" in refused("features", *words)
    words = (*words, "model.tuning=frozen")
    run("features", *words, "cache=ahead")
    assert not Path("runs").exists()
    run(*words, "cache=on-demand", "--out", "run")
    ahead, on_demand = (
        {file.relative_to(cache): file.read_bytes() for file in Path(cache).rglob("features.safetensors")}
        for cache in ("ahead", "on-demand")
    )
    assert ahead == on_demand != {}


@pytest.mark.slow
def test_features_of_deep_values_are_those_that_the_training_reads():
    nibabel = pytest.importorskip("nibabel")
    for number in range(10):
        (folder := Path("data", "ab"[number % 2])).mkdir(parents=True, exist_ok=True)
        values = np.random.default_rng(number).integers(0, 900, (32, 32, 8), np.int16)
        nibabel.save(nibabel.Nifti1Image(values, np.eye(4)), folder / f"{number}.nii")
    words = ("--model", "probe", "--data", "data", *TINY, "model.tuning=frozen", "cache=ahead")
    run("features", *words)
    ahead = set(Path("ahead").rglob("features.safetensors"))
    run(*words, "--out", "run")
    assert set(Path("ahead").rglob("features.safetensors")) == ahead != set()
