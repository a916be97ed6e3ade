"""The command export: what it writes, what it says, and what it refuses. A stranger's plugin supplies the oddities."""

import json
import re
import sys
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace

import av
import numpy as np
import onnx
import pytest
import torch

from medvid.cli.main import main
from medvid.media import video
from medvid.prediction import out_of_distribution as pictures
from medvid.prediction.cautions import DistributionShift
from medvid.runs.model_warnings import SYNTHETIC_WARNING
from medvid.testing.installed import install
from medvid_core import plugins
from medvid_core.models.build import create_model
from medvid_core.models.calibration import Calibration
from medvid_core.models.saving import save_model
from medvid_core.models.training_videos import FeatureDistribution, OodStatistics
from medvid_core.specs import OutputSpec
from medvid_deploy.export import predict, write
from medvid_deploy.export.about import build_metadata
from medvid_deploy.export.graph import ExportError
from medvid_deploy.export.write import export

VIEW = OutputSpec(name="view", task="classification", classes=("a", "b", "c"))  # also the name of a node in a graph

PLUGIN = """
from dataclasses import dataclass

import torch
from onnxscript import opset18 as op

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import ClipSpec, ModelSpec, PreprocessorSpec

MEDVID_PLUGIN_API = (2, 1)

@hookimpl
def medvid_models():
    return [ModelSpec(name="odd", tasks=("classification",), build="export_odd:build", config="export_odd:Config",
                      streams="export_odd:streams", clip=ClipSpec(frames=4, size=(12, 16)))]

@hookimpl
def medvid_preprocessors():
    return [PreprocessorSpec(name="edger", requires=("video",), provides=("edges",), run="export_odd:build")]

@dataclass
class Config:
    way: str = "translated"

def streams(config):
    return ("video", config.way) if config.way in ("age", "edges") else ("video",)

@torch.library.custom_op("odd::cube", mutates_args=())
def cube(x: torch.Tensor) -> torch.Tensor:
    return x**3

cube.register_fake(torch.empty_like)

class Untranslated(torch.nn.Module):
    def forward(self, x):
        return cube(x)

class Translated(Untranslated):
    def onnx_translations(self):
        return {torch.ops.odd.cube.default: lambda x: op.Mul(x, op.Mul(x, x))}

class Wrong(Untranslated):
    def onnx_translations(self):
        return {torch.ops.odd.cube.default: lambda x: op.Mul(x, x)}

class Net(torch.nn.Module):
    def __init__(self, way):
        super().__init__()
        self.way, self.cube = way, {"untranslated": Untranslated, "wrong": Wrong}.get(way, Translated)()
        self.wide, self.head = torch.nn.Linear(3, 400), torch.nn.Linear(400, 3)

    def forward(self, batch):
        x = self.cube(batch["video"]).mean((1, 3, 4))
        if self.way == "branch" and x.sum() > 0:
            x = -x
        if self.way == "random":
            x = x + torch.rand(3, generator=torch.Generator().manual_seed(0))
        assert self.way != "asserts", "needs a square"
        if self.way == "len":
            x = x.reshape(len(x), 3)
        if self.way == "even" and batch["video"].shape[1] % 2:
            x = -x
        if self.way == "spacing" and "spacing" in batch:
            x = x * batch["spacing"][:, :1]
        if self.way in ("age", "affine"):
            x = x * batch[self.way]
        saturated = torch.tensor([100.0, 0, 0]) * (self.way == "wrong")
        return {"view": self.head(self.wide(x)) + saturated}

def build(config, outputs):
    return Net(config.way)
"""


@pytest.fixture(scope="module")
def odd(tmp_path_factory):
    folder = install(tmp_path_factory.mktemp("site"), "export-odd", {"export_odd.py": PLUGIN}, {"odd": "export_odd"})

    def build(way="translated", **changes):
        torch.manual_seed(0)
        model = create_model("odd", outputs=[VIEW], way=way)
        model.medvid = replace(model.medvid, **changes)
        return model

    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(folder))
        plugins.registry.cache_clear()
        yield build
    plugins.registry.cache_clear()


@pytest.fixture(scope="module")
def folder(odd, tmp_path_factory):
    """The export of a model with an operator of its own, whose description holds what must stay in."""
    fit = Calibration(
        output="view", slope=(0.5,) * 3, intercept=(0, 1, 0), prior=(0.2, 0.3, 0.5), cases="SECRET", answers="videos"
    )
    model = odd(
        calibration=(fit,),
        pooling={"pool": "attention", "views": [], "fitted": "SECRET"},
        preprocess={"name": "gait", "pose": "/data/SECRET/pose.task", "more": ["C:\\SECRET", "SECRET.pth", "raft"]},
        weights={"name": "runs/SECRET.safetensors"},
        version="1.0+SECRET",
        fps=(49.873, 61.204),
    )
    home = tmp_path_factory.mktemp("exported")
    save_model(model, home / "model.safetensors")
    main(["export", str(home / "model.safetensors"), "--format", "onnx", "--out", str(home / "new" / "out")])
    return home / "new" / "out"


@pytest.fixture
def script(folder, monkeypatch, tmp_path, capsys):
    """Run the script's command line in this process; return its exit code and what it said."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(predict, "__file__", str(folder / "predict.py"))

    def run(*words, options=("--prepared",)):
        monkeypatch.setattr(sys, "argv", ["predict.py", *words, *options])
        code = 0
        try:
            predict.main()
        except SystemExit as end:
            code = end.code
        return code, "".join(capsys.readouterr())

    return run


@pytest.mark.slow
def test_the_file_is_valid_and_describes_the_model(folder):
    assert [path.name for path in folder.parent.iterdir()] == ["out"]
    assert sorted(path.name for path in folder.iterdir()) == ["golden.npz", "model.onnx", "predict.py"]
    proto = onnx.load(folder / "model.onnx")
    onnx.checker.check_model(proto, full_check=True)
    (video,) = proto.graph.input
    assert [d.dim_param or d.dim_value for d in video.type.tensor_type.shape.dim] == ["batch", "frames", 3, 12, 16]
    assert [output.name for output in proto.graph.output] == ["view", "view/raw"]
    about = json.loads({entry.key: entry.value for entry in proto.metadata_props}["medvid"])
    assert (about["clip"]["size"], about["clip"]["mean"]) == ([12, 16], [0.485, 0.456, 0.406])
    assert about["preprocess"] == {"name": "gait", "pose": "(a file)", "more": ["(a file)", "(a file)", "raft"]}
    assert about["clip"]["fps"] == [50, 61]  # an exact rate tells one recording from all others
    (output,) = about["outputs"]
    assert (output["classes"], output["activation"]) == (["a", "b", "c"], "softmax")
    assert output["calibration"]["intercept"] == [0, 1, 0]


def test_the_file_holds_no_path_stack_trace_or_case(folder):
    assert re.findall(rb"SECRET|\.py\b|pkg\.torch|site-packages|pytest", (folder / "model.onnx").read_bytes()) == []


def test_the_script_replays_the_golden_video_and_notices_a_change(script, monkeypatch):
    assert script("--check")[0] == 0
    right = predict.resize
    monkeypatch.setattr(predict, "resize", lambda images, size: right(images, size, antialias=False))
    code, text = script("--check")
    assert (code, text[:8]) == (1, "MISMATCH")


def test_the_script_says_what_it_leaves_out_and_what_it_cannot_take(script):
    frames = np.zeros((5, 20, 20), np.uint8)
    for wrong in (frames.astype(float), frames[0], frames[:0], np.zeros((5, 3, 20, 20), np.uint8)):
        np.save("frames.npy", wrong)
        code, text = script("frames.npy")
        assert (code, "uint8 [N,H,W,3] or [N,H,W]" in text) == (2, True)
    np.savez("frames.npz", other=frames)
    assert "The data lack video" in script("frames.npz")[1]
    assert script("absent.npy")[0] == 2
    np.save("frames.npy", frames)
    assert "--overlap must be from 0 to 3" in script("frames.npy", "--overlap", "4")[1]
    code, text = script("frames.npy", "--overlap", "3")
    assert (code, np.load("answers.npz")["view"].shape) == (0, (3,))
    assert "does not pool a study" in text


def test_earlier_answers_are_replaced_only_in_a_file_that_is_named(script):
    answers = []
    for grey in (20, 120, 220):
        np.save("frames.npy", np.full((5, 20, 20), grey, np.uint8))
        _, text = script("frames.npy")
        answers.append(Path("answers.npz").read_bytes())
    assert "kept the earlier answers.npz as answers-2.npz" in text
    assert script("frames.npy", "--out", "answers.npz")[0] == 0
    assert [file.read_bytes() for file in sorted(Path().glob("answers-*.npz"))] == answers[:2]


def test_a_video_that_medvid_would_preprocess_is_refused(script):
    np.save("frames.npy", np.zeros((5, 20, 20), np.uint8))
    code, text = script("frames.npy", options=())
    assert (code, "the preprocessor gait" in text, "add --prepared" in text) == (2, True, True)
    assert not Path("answers.npz").exists()


@pytest.mark.parametrize("channels", [1, 3, 4])
def test_one_picture_is_not_taken_for_a_narrow_video(script, channels):
    picture = np.zeros((20, 20, channels), np.uint8)
    np.save("frames.npy", picture)
    code, text = script("frames.npy")
    assert (code, "image[None]" in text) == (2, True)
    np.save("frames.npy", picture[None, ..., [0, 0, 0]])
    assert script("frames.npy")[0] == 0


def write_video(name, degrees=0, mirrored=False, stamps=range(0, 200, 40)):
    """Write five frames of coloured noise at these milliseconds, to be shown turned."""
    with av.open(name, "w") as container:
        stream = container.add_stream("mpeg4", rate=25, width=32, height=16)
        stream.codec_context.time_base = Fraction(1, 1000)
        stream.set_display_rotation(degrees, hflip=mirrored)
        for stamp in stamps:
            frame = av.VideoFrame.from_ndarray(
                np.random.default_rng(stamp).integers(0, 255, (16, 32, 3), np.uint8), "rgb24"
            )
            frame.pts, frame.time_base = stamp, Fraction(1, 1000)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())


@pytest.mark.parametrize("mirrored", [False, True])
@pytest.mark.parametrize("degrees", [0, 90, 180, -90])
def test_the_script_sees_a_turned_video_as_medvid_does(degrees, mirrored, tmp_path):
    write_video(file := str(tmp_path / "clip.mp4"), degrees, mirrored)
    found = predict.load(Path(file))
    assert found["video"].shape[1] == (32 if degrees % 180 else 16)
    np.testing.assert_array_equal(found["video"], video.read(file, range(5)))
    np.testing.assert_allclose(found["time_s"], np.arange(5) / 25, atol=0.01)


def test_the_script_keeps_uneven_times(tmp_path):
    write_video(str(tmp_path / "clip.mkv"), stamps=(0, 40, 80, 300, 340))
    np.testing.assert_allclose(predict.load(tmp_path / "clip.mkv")["time_s"], [0, 0.04, 0.08, 0.3, 0.34])


def test_a_video_file_needs_pyav_and_other_files_are_refused(script, monkeypatch):
    write_video("clip.mp4")
    assert script("clip.mp4")[0] == 0
    Path("text.npy").write_text("no array")
    Path("cine.dcm").write_bytes(bytes(128) + b"DICM")
    for name, reason in (("text.npy", "no video that can be read"), ("cine.dcm", "DICOM is not read")):
        code, text = script(name)
        assert (code, reason in text) == (2, True)
    monkeypatch.setitem(sys.modules, "av", None)
    code, text = script("clip.mp4")
    assert (code, "pip install av" in text) == (2, True)


def test_the_script_decides_and_cautions_as_medvid_does(odd, script, monkeypatch):
    grey = np.random.default_rng(0).integers(0, 255, (8, 7, 90, 70), np.uint8)
    colours = np.stack([grey[0], grey[1] // 4, grey[2] // 2], -1)
    ours = pictures.compute_image_statistics(colours[[1, 3, 5]])
    for aspect, values in predict.statistics(colours).items():
        np.testing.assert_allclose(values, ours[aspect], atol=0.005)
    described = [pictures.compute_image_statistics(clip[..., None].repeat(3, -1)[[1, 3, 5]]) for clip in grey]
    cuts, ones = {"a": {"low": 0.001, "high": 0.999}}, (1.0,) * 3
    fit = Calibration(
        output="view", slope=ones, intercept=ones, prior=ones, cases="", answers="single videos", thresholds=cuts
    )
    model = odd(synthetic=True, calibration=(fit,), pictures=pictures.fit_summary(described, list("abcdefgh")))
    about = json.loads(json.dumps(build_metadata(model, None)))
    monkeypatch.setattr(predict, "json", SimpleNamespace(loads=lambda _: about))
    unlike = DistributionShift(pictures.find_differing_aspects(model.medvid.pictures, ours)).caution
    for frames, cautions in ((grey[0], [SYNTHETIC_WARNING]), (colours, [SYNTHETIC_WARNING, unlike])):
        np.save("frames.npy", frames)
        assert "view/a/low: positive at the threshold 0.001" in script("frames.npy")[1]
        with np.load("answers.npz") as found:
            assert found["cautions"].tolist() == cautions
            assert (found["decision/view/a/low"], found["decision/view/a/high"]) == (True, False)


def test_classes_that_ignore_the_video_get_neither_probabilities_nor_decisions(odd, script, monkeypatch):
    ones = (1.0,) * 3
    cuts = {"a": {"low": 0.001}}
    fit = Calibration(output="view", slope=ones, intercept=ones, prior=ones, cases="", answers="", thresholds=cuts)
    model = odd(calibration=(fit,), constants=("view",), class_weights={"view": (1.0, 2.0, 3.0)})
    about = json.loads(json.dumps(build_metadata(model, None)))
    monkeypatch.setattr(predict, "json", SimpleNamespace(loads=lambda _: about))
    np.save("frames.npy", np.full((5, 20, 20), 90, np.uint8))
    assert script("frames.npy")[1].count("view is withheld") == 1
    with np.load("answers.npz") as found:
        assert set(found) == {"view", "view:weighted", "cautions"}
        assert np.isnan([found["view"], found["view:weighted"]]).all()


def test_of_frames_cropped_for_an_encoder_only_the_colour_is_compared():
    probe = create_model("probe", outputs=[VIEW], preset="tiny", tuning="frozen")
    probe.medvid = replace(
        probe.medvid,
        pictures=OodStatistics({"colour": FeatureDistribution((), (), 2), "layout": FeatureDistribution((), (), 3)}),
    )
    assert build_metadata(probe, None)["pictures"] == {"colour": {"mean": (), "whitening": (), "limit": 2}}


def test_the_place_of_the_answers_is_checked_first_and_named(script, folder, monkeypatch):
    np.savez("frames.npz", video=np.full((5, 20, 20), 90, np.uint8))
    code, text = script("frames.npz", "--out", "a.npy")
    assert (code, "wrote a.npy.npz\n" in text, list(np.load("a.npy.npz"))) == (0, True, ["view"])
    monkeypatch.delattr(predict.Model, "predict")
    for out in ("no/a.npz", "frames.npz", "frames", str(folder / "golden.npz")):
        code, text = script("frames.npz", "--out", out)
        assert (code, "--out" in text) == (2, True)


def test_a_class_named_like_an_identifier_is_refused(odd, tmp_path):
    model = odd(outputs=(replace(VIEW, classes=("a", "b", "1.2.840.113619.2.55")),))
    with pytest.raises(ExportError, match="looks like a DICOM UID"):
        export(model, tmp_path / "out")


def test_a_folder_in_use_is_left_alone(folder, capsys):
    before = (folder / "model.onnx").read_bytes()
    with pytest.raises(SystemExit):
        main(["export", str(folder.parents[1] / "model.safetensors"), "--out", str(folder)])
    assert "choose another --out" in capsys.readouterr().err
    assert (folder / "model.onnx").read_bytes() == before


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("way", "words"),
    [
        ("affine", "the network reads 'affine', but a graph is given only video"),
        ("asserts", "AssertionError: needs a square"),
        ("edges", "the preprocessor edger computes edges for each clip"),
        slow("wrong", "in view/raw of video"),  # the probabilities are saturated, and agree
        slow("untranslated", "odd.cube has no translation to ONNX"),
        slow("branch", "depends on the values in its input"),
        slow("random", "draws random numbers"),
        slow("spacing", "in the script's prediction"),
    ],
)
def test_a_refusal_is_one_line_and_leaves_nothing(odd, way, words, tmp_path, capfd, caplog):
    save_model(odd(way), tmp_path / "model.safetensors")
    with pytest.raises(SystemExit, match="2"):
        main(["export", str(tmp_path / "model.safetensors"), "--out", str(tmp_path / "out")])
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith("medvid-run: error: export-odd/odd cannot be exported: ")
    assert words in line
    assert [record for record in caplog.records if record.levelname != "DEBUG"] == []
    assert [path.name for path in tmp_path.iterdir()] == ["model.safetensors"]


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "shape", "words"), [("len", "1, 4", "batch size is fixed"), ("even", "batch, 4", "clip length is fixed")]
)
def test_an_axis_that_cannot_vary_is_fixed_and_named(odd, way, shape, words, tmp_path, capsys):
    save_model(odd(way, weights={"name": "big", "terms": "research only"}), tmp_path / "model.safetensors")
    main(["export", str(tmp_path / "model.safetensors"), "--out", str(tmp_path / "out")])
    text = capsys.readouterr().out
    assert f"video [{shape}, 3, 12, 16]" in text
    assert words in text
    assert "research only" in text


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_tolerance_can_be_chosen(odd, tmp_path, capsys):
    save_model(odd("wrong"), tmp_path / "model.safetensors")
    words = ["export", str(tmp_path / "model.safetensors"), "--out", str(tmp_path / "out"), "--tolerance"]
    with pytest.raises(SystemExit):
        main([*words, "nan"])
    assert "between 0 and 1" in capsys.readouterr().err
    main([*words, "0.1"])
    assert predict.Model(tmp_path / "out/model.onnx").about["tolerance"] == 0.1


@pytest.mark.exhaustive
@pytest.mark.slow
def test_large_weights_lie_beside_the_graph_and_covariates_are_inputs(odd, tmp_path, monkeypatch):
    monkeypatch.setattr(write, "MAX_EMBEDDED_WEIGHT_BYTES", 1000)
    assert export(odd("age"), tmp_path / "out").metadata["streams"] == {"video": "image", "age": "numbers"}
    moved = (tmp_path / "out").rename(tmp_path / "moved")
    assert (moved / "model.onnx.data").stat().st_size > 9000
    assert predict.Model(moved / "model.onnx").check(moved / "golden.npz") < 1e-5


@pytest.mark.slow
def test_a_shrunk_number_is_exported_and_a_forecast_is_refused(tmp_path):
    output = OutputSpec(name="x", task="regression", classes=("a", "b"), center=(50.0, 5.0), scale=(9.0, 2.0))
    model = create_model("cnn", outputs=[output], preset="tiny")
    model.medvid = replace(model.medvid, shrinkage={"x": {"shares": [0.5, 0.0]}})
    assert "/b is withheld" in export(model, tmp_path / "out").metadata["cautions"][0]  # it compares the answers
    model.medvid = replace(model.medvid, shrinkage={"x": {"shares": [0.5, 0.0], "forecast": {}}})
    with pytest.raises(ExportError, match="earlier values"):
        export(model, tmp_path / "forecast")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "task", "settings", "words"),
    [
        ("sam2-video", "segmentation", {}, "a graph takes no prompts"),
        ("cnn", "regression", {"history": True}, "the network reads 'history'"),
        ("probe", "classification", {"views": ("a4c",)}, "reads a table of studies"),
    ],
)
def test_models_that_need_more_than_a_video_are_refused(name, task, settings, words, tmp_path):
    model = create_model(name, outputs=[OutputSpec(name="x", task=task, classes=("a",))], preset="tiny", **settings)
    with pytest.raises(ExportError, match=words):
        export(model, tmp_path / "out")
