"""On varied videos, an exported script gives the answers of ``predict``, or refuses them."""

import subprocess
import sys
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import av
import cv2
import numpy as np
import pytest
import torch

from medvid import Predictor, create_model
from medvid.prediction import out_of_distribution as pictures
from medvid.prediction.adapting.appearance import measure_frames
from medvid.prediction.adapting.changes import PERTURBATIONS, _build_warp
from medvid.prediction.adapting.form import summarise_appearances
from medvid.prediction.arrays import as_case
from medvid.testing.parity import load_module
from medvid_core import OutputSpec
from medvid_core.models.training_videos import QualityFit, StorageStatistics, TrainingStatistics
from medvid_deploy.export import predict
from medvid_deploy.export.graph import ExportError
from medvid_deploy.export.write import export

pytestmark = pytest.mark.slow
ALONE = load_module(Path(__file__).with_name("test_export_script.py")).ALONE.replace('"numpy"', '"numpy", "cv2"')
MASK = OutputSpec(name="mask", task="segmentation", classes=("lv",))
TIP = OutputSpec(name="tip", task="points", classes=("apex",))
PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b"))
NUMBERS = OutputSpec(name="x", task="regression", classes=("ef", "age", "esv"), center=(50, 40, 60), scale=(1, 1, 1))


def film(seed, count=20):
    """Return a speckled sector with a beating bright disc on its left, and a speck; uint8 [T,96,112,3]."""
    random = np.random.default_rng(seed)
    y, x = np.indices((96, 112))
    sector = (abs(x - 56) < 0.7 * (y - 3)) & (np.hypot(x - 56, y - 3) < 88)
    frames = random.integers(50, 90, (count, 96, 112))
    for number, frame in enumerate(frames):
        frame[np.hypot(x - 42 - seed % 3, y - 60) < 12 + 2 * np.sin(number / 2)] = 215
        frame[np.hypot(x - 48, y - 32) < 4] = 215
    return np.repeat((frames * sector)[..., None], 3, -1).astype(np.uint8)


def change(frames, name, seed=0):
    warp = _build_warp(PERTURBATIONS[name], frames.shape[1:3], seed)
    return np.stack([PERTURBATIONS[name].paint(warp.move(frame), seed) for frame in frames])


VARIATIONS = {
    "ordinary": lambda frames: frames,
    "half the gain": lambda frames: frames // 2,
    "turned": lambda frames: np.rot90(frames, axes=(1, 2)).copy(),
    "switched": lambda frames: np.concatenate([frames[:10], change(frames[10:], "smaller") // 2]),
    "one picture": lambda frames: frames[:1] // 2,
    "black": lambda frames: 0 * frames,
    **{name: lambda frames, name=name: change(frames, name) for name in PERTURBATIONS},
}


class Network(torch.nn.Module):
    """It outlines what is bright, and is sure of that only on the left. Its other answers depend on place and time."""

    def __init__(self, outputs):
        super().__init__()
        self.names = [output.name for output in outputs]

    def initial_state(self, clips):
        return None

    def forward(self, batch):
        grey = batch["video"][:, :, :1]
        across = torch.linspace(0, 1, grey.shape[-1])
        left = (grey * (1 - across)).mean((3, 4))
        steps = 40 * (left - left.mean(1, keepdim=True))
        answers = {
            "mask": torch.minimum(12 * (grey - 0.6), torch.where(across < 0.52, 9, 0.3)),
            "tip": (grey.clamp(min=0) * 9).exp(),
            "phase": torch.cat([steps, -steps], -1),
            "x": left.mean(1) + torch.tensor([50, 40, -60]),
        }
        return {name: answers[name] for name in self.names}


def build(outputs, **changes):
    """Return a model that has the form and the statistics of some ordinary videos."""
    videos = [film(seed) for seed in range(100, 108)]
    looks = []
    for frames in videos:
        with as_case(frames) as case:
            looks.append((replace(case, fps=25), measure_frames(frames[:4])))
    quality = QualityFit(dice=0.95, usual=(0.02, 0.1, 0), unsure=0.9, always=(1,), patients=8)
    form = replace(summarise_appearances(looks, outputs), quality=quality, in_one_piece=(1,), turns=("mirror",))
    summary = pictures.fit_summary(
        [pictures.compute_image_statistics(frames[[3, 10, 16]]) for frames in videos], list("abcdefgh")
    )
    settings = {
        "size": (48, 48),
        "frames": 2,
        "form": TrainingStatistics(scanner=form),
        "pictures": summary,
        "fps": (25, 25),
    }
    model = Network(outputs)
    info = create_model("unet", outputs=[MASK], preset="tiny").medvid
    model.medvid = replace(info, outputs=tuple(outputs), **settings | changes)
    return model


def export_both(folder, outputs, **changes):
    """Return a predictor and the script's model for the same network."""
    model = build(outputs, **changes)
    export(model, folder / "export")
    return Predictor.load(model), predict.Model(folder / "export/model.onnx")


def compare(both, frames, fps=25):
    """Assert that the script answers as predict does, and return that prediction."""
    wanted = both[0](frames, fps=fps)
    assert_same(both[1].answer({"video": frames, "time_s": np.arange(len(frames)) / fps}), wanted)
    return wanted


def assert_same(found, wanted):
    assert found.adaptation == (wanted.adaptation.summary if wanted.adaptation else "")
    assert found.doubt == (wanted.quality.caution if wanted.quality else "")
    for name, values in found.arrays.items():
        if name == "mask":
            assert np.count_nonzero(values != wanted.masks) <= 0.003 * np.count_nonzero(wanted.masks)
        else:
            np.testing.assert_allclose(values, wanted.scored.predicted[name], atol=2e-3)


def run_script(folder, *words, program=ALONE):
    command = [sys.executable, "-c", program, "export/predict.py", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


def write_video(file, frames, fps=25, aspect=1):
    with av.open(str(file), "w") as container:
        stream = container.add_stream("mpeg4", rate=fps, width=frames.shape[2], height=frames.shape[1])
        stream.codec_context.sample_aspect_ratio = Fraction(aspect)
        stream.bit_rate = 10**7
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb24")))
        container.mux(stream.encode())
    return file


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("masks")


@pytest.fixture(scope="module")
def of_masks(folder):
    return export_both(folder, [MASK])


def test_masks_are_those_of_predict_however_the_video_is_adapted(of_masks):
    found = {name: compare(of_masks, vary(film(seed))) for seed, (name, vary) in enumerate(VARIATIONS.items())}
    assert found["ordinary"].adaptation.summary == ""
    assert found["half the gain"].masks.any()
    assert not found["ordinary"].masks[:, :40].any()  # the speck
    steps = {step for each in found.values() for step in each.adaptation.steps}
    assert steps >= {
        "matched in brightness",
        "converted to greyscale",
        "cropped to the imaging area",
        "divided into temporal segments",
    }
    assert steps >= {"mirrored", "flipped vertically", "rotated by 90 degrees", "straightened"}
    assert "frame rate" in compare(of_masks, film(0, 30), fps=75).adaptation.summary


def test_oblong_pixels_count_as_in_predict(of_masks, tmp_path):
    frames = np.stack([cv2.resize(frame, (84, 124)) for frame in change(film(0), "on a whole screen")])
    wanted = [of_masks[0](write_video(tmp_path / f"{aspect}.mp4", frames, aspect=aspect)) for aspect in (1, 2)]
    assert wanted[0].adaptation.matrix != wanted[1].adaptation.matrix
    assert_same(of_masks[1].answer(predict.load(tmp_path / "2.mp4")), wanted[1])


def test_the_script_needs_opencv_but_neither_medvid_nor_pytorch(of_masks, folder):
    np.save(folder / "dark.npy", dark := film(0) // 2)
    refused = run_script(folder, "dark.npy", program=ALONE.replace('"cv2", ', ""))
    assert (refused.returncode, "pip install opencv" in refused.stderr) == (2, True)
    assert not (folder / "answers.npz").exists()
    assert "matched in brightness" in run_script(folder, "dark.npy").stderr
    with np.load(folder / "answers.npz") as found:
        np.testing.assert_array_equal(found["mask"], of_masks[0](dark).masks)
    assert run_script(folder, "--check").stdout.startswith("ok")


def test_an_export_is_checked_against_predict_with_its_adaptation(tmp_path, monkeypatch):
    monkeypatch.setattr("medvid_deploy.export.about._describe_normalisation", lambda info: None)
    with pytest.raises(ExportError, match="the script's prediction"):
        export(build([MASK]), tmp_path / "export")


def test_classes_of_frames_follow_the_pace_and_numbers_are_withheld_as_in_predict(tmp_path):
    shrinkage = {"x": {"shares": [1.0, 0.0, 1.0]}}
    settings = {"frames": 4, "blends_passes": True, "shrinkage": shrinkage, "class_weights": {"phase": (1.0, 4.0)}}
    both = export_both(tmp_path, [PHASE, NUMBERS], **settings)
    assert np.isnan(compare(both, film(0)).scored.predicted["x"]).tolist() == [False, True, True]
    assert "frame rate" in compare(both, film(1, 40), fps=75).adaptation.summary
    assert np.isnan(compare(both, 255 - film(2)).scored.predicted["x"]).all()
    for seed, name in enumerate(("on a whole screen", "tinted", "upside down", "switched")):
        compare(both, VARIATIONS[name](film(seed)))
    np.save(tmp_path / "frames.npy", film(0))
    assert "x/esv is withheld, because the value is impossible" in run_script(tmp_path, "frames.npy").stderr


@pytest.mark.exhaustive
def test_points_return_to_their_place_in_each_stretch(tmp_path):
    both = export_both(tmp_path, [TIP])
    for seed, name in enumerate(("ordinary", "tilted", "turned", "switched")):
        compare(both, VARIATIONS[name](film(seed)))


@pytest.mark.exhaustive
def test_a_model_with_a_rate_is_adapted_by_frames_that_it_does_not_analyse(tmp_path):
    predictor, model = export_both(tmp_path, [PHASE], rate=5.0)
    for name in ("ordinary", "on a whole screen"):
        file = write_video(tmp_path / f"{name}.mp4", VARIATIONS[name](film(0, 40)))
        assert_same(model.answer(predict.read_subsampled(model.clip, file, None), file=file), wanted := predictor(file))
    assert wanted.adaptation.matrix


@pytest.mark.exhaustive
@pytest.mark.parametrize("changes", [{}, {"form": TrainingStatistics()}], ids=["adapting", "plain"])
def test_a_model_with_a_rate_withholds_by_the_frames_that_predict_compares(tmp_path, changes):
    predictor, model = export_both(tmp_path, [NUMBERS], rate=5.0, **changes)
    for odd_frames, is_withheld in (([6, 33], True), ([5, 30], False)):  # every fifth frame is analysed
        frames = film(0, 40)
        frames[odd_frames] = 255 - frames[odd_frames]
        assert np.isnan(compare((predictor, model), frames).scored.predicted["x"][0]) == is_withheld
        file = write_video(tmp_path / f"{is_withheld}.mp4", frames)
        assert_same(model.answer(predict.read_subsampled(model.clip, file, None), file=file), predictor(file))


@pytest.mark.exhaustive
def test_the_sector_is_cropped_and_a_fan_mask_is_refused(tmp_path):
    both = export_both(tmp_path, [MASK], fan_crop="auto")
    for name in ("ordinary", "on a whole screen", "switched"):
        compare(both, VARIATIONS[name](film(0)))
    write_video(tmp_path / "clip.mp4", film(0))
    (tmp_path / "clip_fan.png").touch()
    done = subprocess.run([sys.executable, "export/predict.py", "clip.mp4"], cwd=tmp_path, capture_output=True)
    assert (done.returncode, b"--prepared" in done.stderr, (tmp_path / "answers.npz").exists()) == (2, True, False)


@pytest.mark.exhaustive
def test_videos_are_stretched_from_black_to_white_if_the_training_videos_were(tmp_path):
    form = replace(build([MASK]).medvid.form, reading=StorageStatistics(stretches=True))
    assert compare(export_both(tmp_path, [MASK], form=form), 60 + film(0) // 4).masks.any()


@pytest.mark.exhaustive
def test_other_streams_are_moved_with_the_video(tmp_path):
    class Streams(Network):
        def forward(self, batch):
            others = batch["flow"].mean((2, 3, 4)) + batch["person_mask"].mean((2, 3, 4))
            others = others + batch["joints"].nan_to_num().mean((2, 3))
            return {"phase": super().forward(batch)["phase"] + torch.stack([others, -others], -1)}

    info = build([PHASE]).medvid
    model = Streams([PHASE])
    model.medvid = replace(info, clip=replace(info.clip, streams=("video", "flow", "person_mask", "joints")))
    export(model, tmp_path / "export")  # it compares with predict
    with np.load(tmp_path / "export/golden.npz") as golden:
        assert predict.difference(golden["answer/phase"], golden["out/phase"]) > 1e-3  # the video was adapted


@pytest.mark.exhaustive
def test_lesions_are_judged_in_the_adapted_video(tmp_path):
    both = export_both(tmp_path, [replace(MASK, lesions=("lv",))], lesions={"threshold": 0.9})
    for name in ("ordinary", "half the gain", "switched"):
        assert compare(both, VARIATIONS[name](film(0))).masks.any()


@pytest.mark.exhaustive
def test_a_model_with_a_temporal_stage_chooses_the_orientation_by_single_frames(tmp_path):
    torch.manual_seed(0)
    settings = {"encoder": "test_resnet", "temporal_stage": True, "mamba_depths": (0, 0, 0, 0)}
    model = create_model("vivim", outputs=[MASK], preset="tiny", **settings).eval()
    model.medvid = replace(model.medvid, size=(48, 48), frames=1, form=build([MASK]).medvid.form)
    model.temporal_stage.strength.data.fill_(1)
    model._segment = lambda video, real: Network([MASK]).forward({"video": video})
    export(model, tmp_path / "export")
    both = Predictor.load(model), predict.Model(tmp_path / "export/model.onnx")
    found = {name: compare(both, VARIATIONS[name](film(0))) for name in ("ordinary", "mirrored", "switched")}
    assert found["mirrored"].adaptation.summary == "mirrored"
