"""The exported script gives the answers of medvid-run predict, with numpy and onnxruntime alone."""

import itertools
import json
import subprocess
import sys
from dataclasses import replace

import av
import numpy as np
import pytest
import torch
from PIL import Image

from medvid import Predictor
from medvid.cli.main import main
from medvid.prediction.arrays import as_video
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.windows import Windows
from medvid_core.config.settings import ClipConfig
from medvid_core.data import transforms
from medvid_core.data.geometry import make_resize_affine
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows
from medvid_core.models.build import create_model
from medvid_core.models.calibration import Calibration
from medvid_core.models.saving import save_model
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_deploy.export import predict
from medvid_deploy.export.golden import make_graph_inputs
from medvid_deploy.export.write import export

ALONE = """
import runpy, sys
class Only:
    def find_spec(self, name, *rest):
        if name.partition(".")[0] not in {*sys.stdlib_module_names, "numpy", "onnxruntime"} and name[0] != "_":
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, Only())
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
"""Runs a script that can import nothing else: no torch, medvid or PIL."""

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "chamber", "wall"))
KIND = OutputSpec(name="kind", task="classification", classes=("a", "b", "c"))
SIGNS = OutputSpec(name="signs", task="multilabel", classes=("a", "b"))
PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b"))
EF = OutputSpec(name="ef", task="regression", classes=("ef",), center=(55.0,), scale=(10.0,))


@pytest.mark.parametrize("source", [(48, 64), (600, 800), (31, 47), (48, 100), (1, 1)])
def test_frames_are_resized_to_the_bit(source):
    frames = np.random.default_rng(0).integers(0, 256, (2, *source, 3), np.uint8)
    wanted = transforms.resize_frames(frames, (48, 64))
    assert np.array_equal(predict.resize(frames.transpose(0, 3, 1, 2), (48, 64)), wanted)


@pytest.mark.parametrize(("count", "size"), [(1, (50, 37)), (3, (50, 37)), (3, (7, 9))])
def test_masks_return_to_the_source_as_in_medvid(count, size):
    maps = torch.rand(2, count, 16, 16, generator=torch.Generator().manual_seed(0))
    wanted = np.stack([mask for _, mask in FrameBlock([0, 1], maps, make_resize_affine(size, (16, 16)), size).masks()])
    assert np.array_equal(predict.classes(maps.numpy(), size), wanted)


def test_windows_are_those_of_medvid():
    for count, frames, stride, way in itertools.product((1, 3, 8, 23), (3, 4), (1, 3), (0, 2, "centre")):
        overlap, blend = (0, way) if way == "centre" else (way, "mean")
        clip = ClipConfig(frames=frames, stride=stride, overlap=overlap, blend=blend)
        found = predict.list_sliding_windows(vars(clip), count, overlap)
        wanted = Windows(ClipPlan(clip, ClipSpec()), 1, torch.device("cpu")).starts(count)
        assert sorted(window[0] for window in found) == wanted


def test_a_limited_number_of_windows_lie_where_medvid_puts_them():
    for count, stride, overlap, most in itertools.product((1, 8, 23, 61), (1, 3), (0, 2), (1, 2, 5)):
        clip = ClipConfig(frames=4, stride=stride, overlap=overlap, windows=most)
        found = predict.list_spread_windows(vars(clip), count, overlap)
        wanted = Windows(ClipPlan(clip, ClipSpec()), 1, torch.device("cpu"), is_video_level=True).starts(count)
        assert [window[0] for window in found] == wanted


def test_what_is_not_a_number_never_agrees():
    assert predict.difference(np.array([np.nan]), np.array([np.nan])) == np.inf
    assert predict.difference(np.zeros(2), np.zeros((1, 2))) == np.inf


def built(name, outputs, settings=None, seed=0, **changes):
    """A tiny model without parts that are zero."""
    torch.manual_seed(seed)
    model = create_model(name, outputs=outputs, preset="tiny", **settings or {})
    with torch.no_grad():
        for weight in model.parameters():
            weight += 0.1 * torch.randn_like(weight)
    model.medvid = replace(model.medvid, **changes)
    return model


def taught(model):
    """A few steps towards telling bright from dark; untrained, a model may see one class everywhere."""
    batch, optimizer = make_graph_inputs(model.medvid, 1, 2), torch.optim.Adam(model.parameters(), 0.01)
    bright = batch["video"].mean(2) > batch["video"].mean(2).median()
    for _ in range(15):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(batch)["mask"][0], bright[0].long()).backward()
        optimizer.step()
    return model


@pytest.fixture
def both(tmp_path, monkeypatch):
    """Export a model and predict on an .mp4 with medvid; return a function that runs the script on its frames."""
    monkeypatch.chdir(tmp_path)
    coarse = np.random.default_rng(0).integers(0, 256, (13, 5, 7, 3), np.uint8)
    with av.open("clip.mp4", "w") as container:
        stream = container.add_stream("mpeg4", rate=25, width=70, height=50)
        for image in coarse.repeat(10, 1).repeat(10, 2):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(image, "rgb24")))
        container.mux(stream.encode())
    with av.open("clip.mp4") as container:
        np.save("frames.npy", np.stack([frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]))

    def run(model, *words, own=()):
        if isinstance(model, torch.nn.Module):
            save_model(model, "model.safetensors")
            model = "model.safetensors"
        main(["export", model])
        main(["predict", model, "clip.mp4", "--no-video", *words])
        subprocess.run([sys.executable, "-c", ALONE, "export/predict.py", "frames.npy", *words, *own], check=True)
        return np.load("answers.npz"), tmp_path / "predictions" / "clip"

    return run


def column(file, *names):
    return np.array([[float(row[name]) for name in names] for row in read_rows(file)])


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "changes", "words"),
    [("unet", {"stride": 2}, ("--overlap", "1")), ("vivim", {"blend": "centre"}, ()), ("medivista-sam", {}, ())],
)
def test_masks(both, name, changes, words, capsys):
    found, folder = both(taught(built(name, [MASK], **changes)), *words)
    wanted = np.stack([Image.open(file) for file in sorted(folder.glob("masks/*.png"))])
    assert np.bincount(wanted.ravel()).max() < 0.99 * wanted.size
    assert found["mask"].shape == wanted.shape
    assert (found["mask"] != wanted).sum() <= 2  # of 45,500: ties
    assert "video [batch, frames, " in capsys.readouterr().out


@pytest.mark.exhaustive
@pytest.mark.slow
def test_masks_of_sam_intact(both):
    found, folder = both(taught(built("medivista-sam", [MASK], {"wiring": "sam"})))
    wanted = np.stack([Image.open(file) for file in sorted(folder.glob("masks/*.png"))])
    assert np.bincount(wanted.ravel()).max() < 0.99 * wanted.size
    assert (found["mask"] != wanted).sum() <= 2


@pytest.mark.exhaustive
@pytest.mark.slow
def test_calibrated_classes_numbers_and_one_causal_pass(both):
    fits = tuple(
        Calibration(output=name, slope=slope, intercept=slope[::-1], prior=slope, cases="", answers="single videos")
        for name, slope in (("kind", (0.5, 0.5, 0.4)), ("signs", (0.3, 0.7)), ("phase", (0.6, 0.2)))
    )
    model = built("cnn-mamba", [KIND, SIGNS, PHASE, EF], {"time_gaps": True}, stride=2, calibration=fits)
    found, folder = both(model, own=("--fps", "25"))
    names = ("p/kind/a", "p/kind/b", "p/kind/c", "p/signs/a", "p/signs/b", "predicted/ef")
    answers = np.concatenate([found["kind"], found["signs"], found["ef"]])
    np.testing.assert_allclose(answers, column(folder / "prediction.csv", *names)[0], atol=1e-4)
    np.testing.assert_allclose(found["phase"], column(folder / "frames.csv", "p/phase/a", "p/phase/b"), atol=1e-5)
    with pytest.raises(ValueError, match="--fps"):
        predict.Model("export/model.onnx").predict({"video": np.load("frames.npy")})


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_linear_probe_on_a_few_windows(both):
    model = built("cnn-mamba", [KIND], {"frozen": True, "linear_probe": True, "motion": True}, stride=2, windows=1)
    model.linear.lines[0].weight.normal_(std=0.1)
    found, folder = both(model)
    wanted = column(folder / "prediction.csv", "p/kind/a", "p/kind/b", "p/kind/c")[0]
    np.testing.assert_allclose(found["kind"], wanted, atol=1e-3)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_points_in_a_video_shorter_than_a_clip(both):
    tip = OutputSpec(name="tip", task="points", classes=("apex",))
    found, folder = both(built("unet-points", [tip], frames=16, padding="zero"))
    wanted = column(folder / "frames.csv", "predicted/tip/apex/x", "predicted/tip/apex/y")
    np.testing.assert_allclose(found["tip"][:, 0], wanted, atol=1e-3)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_folds_of_a_cross_validation_are_averaged(both, tmp_path):
    for seed in range(2):
        (tmp_path / "cv" / str(seed)).mkdir(parents=True)
        save_model(built("cnn", [replace(EF, center=(50.0 + 9 * seed,))], seed=seed), f"cv/{seed}/model.safetensors")
    (tmp_path / "cv" / "cv.json").write_text(json.dumps({"runs": ["0", "1"]}))
    found, folder = both("cv")
    np.testing.assert_allclose(found["ef"], column(folder / "prediction.csv", "predicted/ef")[0], atol=1e-4)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_two_stream_takes_mask_flow_and_joints(tmp_path):
    """The export compares the script with medvid on these streams, which need resizing."""
    model = built("two-stream", [KIND], {"inputs": ("masked-rgb", "flow", "skeleton")}, padding="zero", frames=5)
    done = export(model, tmp_path / "out")
    assert done.metadata["streams"] == {"video": "image", "person_mask": "mask", "flow": "vector", "joints": "points"}
    assert done.shape[:2] == ("batch", "frames")
    assert any("does not compute" in note and "flow" in note for note in done.metadata["notes"])
    with pytest.raises(ValueError, match=r"The data lack .*flow"):
        predict.Model(tmp_path / "out/model.onnx").predict({"video": np.zeros((3, 8, 8), np.uint8)})


@pytest.mark.exhaustive
@pytest.mark.slow
def test_frames_for_an_encoder_are_not_resized_in_another_way(tmp_path):
    done = export(built("probe", [KIND]), tmp_path / "out")
    assert "as the model's encoder does" in done.metadata["preparation"]
    model = predict.Model(tmp_path / "out/model.onnx")
    with pytest.raises(ValueError, match=r"Crop and resize the frames to \[32, 32\]"):
        model.predict({"video": np.zeros((4, 40, 40), np.uint8)})
    assert model.predict({"video": np.zeros((4, 32, 32), np.uint8)})["kind"].sum() == pytest.approx(1)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_causal_model_of_fixed_length_blends_windows_only_on_request(tmp_path):
    export(model := built("snn", [PHASE]), tmp_path / "out")
    exported = predict.Model(tmp_path / "out/model.onnx")
    frames = np.random.default_rng(0).integers(0, 255, (2 * model.medvid.frames, 20, 20, 3), np.uint8)
    with pytest.raises(ValueError, match="add --overlap 1"):
        exported.answer({"video": frames})
    for video, overlap in ((frames, 1), (frames[: model.medvid.frames], None)):
        wanted = Predictor.load(model)(video, overlap=overlap or 0).scored.predicted["phase"]
        np.testing.assert_allclose(exported.answer({"video": video}, overlap).arrays["phase"], wanted, atol=1e-4)


def test_the_script_refuses_every_shape_that_a_predictor_refuses():
    refused = 0
    for shape in (each for axes in (3, 4) for each in itertools.product((1, 3, 4, 9, 20, 48), repeat=axes)):
        video = np.zeros(shape, np.uint8)
        try:
            as_video(video)
        except DataError:
            refused += 1
            with pytest.raises(ValueError, match=r"\[N,H,W,3\]"):
                predict.require_frames(video)
    assert refused > 100
    predict.require_frames(np.zeros((20, 48, 64), np.uint8))


@pytest.mark.parametrize("ending", ["mkv", "avi", "mp4"])
def test_the_script_refuses_half_a_video(tmp_path, ending):
    path = tmp_path / f"clip.{ending}"
    with av.open(str(path), "w", options={"movflags": "faststart"} if ending == "mp4" else {}) as file:
        stream = file.add_stream("mpeg4", rate=25, width=64, height=48)
        for frame in np.random.default_rng(0).integers(0, 255, (40, 48, 64), np.uint8):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())
    assert len(predict.load(path)["video"]) == 40
    with av.open(str(path)) as file:
        end = [packet.pos for packet in file.demux()][20]
    path.write_bytes(path.read_bytes()[:end])
    with pytest.raises(ValueError, match="truncated"):
        predict.load(path)
