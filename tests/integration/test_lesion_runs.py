"""Lesions in a run: which classes they are, their threshold, and its way into evaluations, folds and new weights."""

from collections import Counter
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.fitting import lesions, stage
from medvid.fitting.calibrate_command import calibrate
from medvid.fitting.layers.base import FittedLayer
from medvid.prediction.lesions.classes import find_lesion_classes
from medvid.runs.model_warnings import NO_HEALTHY_FRAMES
from medvid.training.inherited_settings import list_data_settings
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task
from medvid_standard.tasks.pixels import Segmentation

QUICK = [
    "preset=tiny",
    "train.max_steps=1",
    "train.workers=0",
    "evaluate.overlays=0",
    "clip.size=[32,32]",
    "clip.frames=1",
]
FITTED = [*QUICK, "train.lesion_threshold=null", "split.val=0.45"]


class Bright(torch.nn.Module):
    """It is sure of white discs, and unsure of grey ones."""

    def __init__(self):
        super().__init__()
        self.level = torch.nn.Parameter(torch.zeros(()))

    def forward(self, video):
        return 3 * video[:, :, :1] + self.level


class BrightOrGrey(Bright):
    """It is sure that white discs are of the first class, and guesses that grey ones are of the second."""

    def forward(self, video):
        red = video[:, :, :1]
        return torch.cat([0 * red, 20 * (red - 1), 3 * red], 2) + self.level


def write_stills(folder, radii):
    """Write a still for each radius. With a radius of 0, it is healthy, and shows a grey disc."""
    rows, columns = np.mgrid[:32, :32] - 16
    for number, radius in enumerate(radii):
        disc = np.hypot(rows, columns) < (radius or 6)
        noise = np.random.default_rng(number).integers(0, 12, disc.shape)
        Image.fromarray(np.uint8(noise + disc * (240 if radius else 135))).save(folder / f"{number}.png")
        Image.fromarray(np.uint8(255 * disc * bool(radius))).save(folder / f"m{number}.png")
    (folder / "manifest.csv").write_text("\n".join(["file,mask", *(f"{n}.png,m{n}.png" for n in range(len(radii)))]))
    return folder / "manifest.csv"


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return write_stills(tmp_path_factory.mktemp("lesions"), [0, 4, 8, 12] * 10)


@pytest.mark.parametrize(
    ("radii", "setting", "is_lesion"),
    [
        ([3, 6, 12], "dataset.classes=[thing]", True),
        ([8, 9, 10], "dataset.classes=[thing]", False),
        ([8, 9, 10], "dataset.classes=[Colon_Polyps]", True),
        ([8, 9, 10], "dataset.classes=[masseter]", False),
        ([3, 6, 12], "dataset.classes=[lv]", False),
        ([8, 9, 10], "dataset.classes=[non-tumour]", False),
        ([3, 6, 12], "dataset.classes=[thyroid_gland]", False),
        ([3, 6, 12], "train.lesions=[]", False),
    ],
)
def test_names_and_sizes_decide_what_a_lesion_is(radii, setting, is_lesion, tmp_path, capsys):
    main(["--model", "vivim", "--data", str(write_stills(tmp_path, radii * 3)), setting, "--print-config"])
    assert ("metrics=[dice-present,auto]" in capsys.readouterr().out) == is_lesion


@pytest.mark.parametrize(
    ("classes", "are_together", "expected"),
    [
        ("neoplastic_polyp,non_neoplastic_polyp", False, 2),
        ("benign,malign", True, 2),
        ("adenoma,hyperplastic", True, 2),
        ("adenoma,serrated", False, 2),
        ("nodule,trachea", True, 1),
        ("tumour,non_tumour", False, 1),
        ("polyp,no_visible_polyp", False, 1),
    ],
)
def test_every_kind_of_lesion_is_one(classes, are_together, expected, tmp_path):
    data = write_stills(tmp_path, [8] * 8)
    for number in range(8):
        mask = np.zeros((32, 32), np.uint8)
        mask[2:12, 2:12], mask[18:28, 18:28] = are_together or number % 2, 2 * (are_together or 1 - number % 2)
        Image.fromarray(mask).save(tmp_path / f"m{number}.png")
    index = medvid.open_dataset(data, classes=["background", *classes.split(",")])
    assert find_lesion_classes(index.outputs[0], index.cases) == tuple(classes.split(",")[:expected])


@pytest.mark.slow
def test_fine_tuning_on_few_patients_keeps_the_lesions_and_their_threshold(data, tmp_path):
    first = medvid.train(Bright(), data, FITTED, out=tmp_path / "first")
    (tmp_path / "few").mkdir()
    few = write_stills(tmp_path / "few", [8, 9, 10, 9, 8])
    tuned = medvid.train(Bright(), few, QUICK, weights=first.path, out=tmp_path / "tuned")
    assert tuned.record["lesions"] == first.record["lesions"]
    assert any("still needs a peak" in note for note in tuned.notes)
    assert len(medvid.Predictor.load(tuned, model=Bright())(tmp_path / "few/0.png").lesions) == 1


@pytest.mark.slow
def test_validation_videos_set_a_level_for_faint_pieces_and_pass_the_network_once(tmp_path, monkeypatch):
    disc = np.hypot(*np.mgrid[:32, :32] - 16) < 6
    for video in range(30):
        greys = [240, 240, 240, 135] if video % 5 else [150] * 4
        for frame, grey in enumerate(greys):
            noise = np.random.default_rng([video, frame]).integers(0, 6, disc.shape)
            for kind, pixels in (("frames", noise + disc * grey), ("masks", 255 * disc * (grey == 240))):
                (tmp_path / kind / f"v{video}").mkdir(parents=True, exist_ok=True)
                Image.fromarray(np.uint8(pixels)).save(tmp_path / kind / f"v{video}" / f"{frame}.png")
    rows = (f"frames/v{video},masks/v{video},25" for video in range(30))
    (tmp_path / "manifest.csv").write_text("\n".join(["file,mask,fps", *rows]))
    passes = Counter()
    forward = Bright.forward

    def count_passes(network, video):
        passes.update(frame.numpy().tobytes() for frame in video if torch.is_inference_mode_enabled())
        return forward(network, video)

    monkeypatch.setattr(Bright, "forward", count_passes)
    network = Bright()
    network.waiting = FittedLayer()  # it asks for a fit, and changes nothing
    settings = [*FITTED, "split.val=0.6", "clip.adapt=false"]
    uncached = medvid.train(Bright(), tmp_path, [*settings, "train.cache_gb=0"], out=tmp_path / "uncached")
    assert list(passes.values()).count(3) == 18 * 4  # to validate, for the threshold, and for the level
    passes.clear()
    run = medvid.train(network, tmp_path, settings, out=tmp_path / "run")
    assert list(passes.values()).count(1) == 18 * 4
    assert run.record["lesions"] == uncached.record["lesions"]
    assert 0.5 < run.record["lesions"]["level"] <= run.record["lesions"]["threshold"]
    assert (run.record["results"]["dice-present"], run.record["results"]["empty-frames-marked"]) == (1, 0)


def test_a_task_says_whether_its_masks_hold_lesions(data, tmp_path, monkeypatch):
    """A plugin's task that extends `Segmentation` finds lesions. Any other keeps its pixels, whatever is declared."""
    run = medvid.train(Bright(), data, [*QUICK, "train.lesion_threshold=0.95"], out=tmp_path / "run")
    predictor = medvid.Predictor.load(run, model=Bright())
    faint = data.with_name("0.png")
    assert not predictor(faint).masks.any()

    monkeypatch.setitem(registry().tasks, "outlines", type("Outlines", (Segmentation,), {"name": "outlines"})())
    polyp = OutputSpec(name="mask", task="outlines", classes=("polyp",))
    assert find_lesion_classes(polyp, []) == ("polyp",)

    monkeypatch.setattr(Segmentation, "outlines_objects", Task.outlines_objects)
    assert find_lesion_classes(polyp, []) == ()
    assert predictor(faint).masks.any()


def test_an_unknown_class_is_refused(data, tmp_path):
    with pytest.raises(ConfigError, match="no class 'polyp'"):
        medvid.train(Bright(), data, [*QUICK, "train.lesions=[polyp]"], out=tmp_path / "run")


@pytest.mark.slow
def test_validation_patients_set_a_threshold_that_clears_healthy_pictures(data, tmp_path):
    plain = medvid.train(Bright(), data, QUICK, out=tmp_path / "plain")
    fitted = medvid.train(Bright(), data, FITTED, out=tmp_path / "fitted")
    for run, marked in ((plain, 1), (fitted, 0)):
        results = run.record["results"]
        assert (results["dice-present"], results["lesions-found"], results["empty-frames-marked"]) == (1, 1, marked)
    report = fitted.report.read_text("utf-8")
    assert "false alarms a still" in report
    assert "<video" not in report
    unchanged = [*QUICK, "train.max_steps=0"]
    for name in ("foreground", "cyst"):
        settings = [*unchanged, f"dataset.classes=[{name}]"]
        again = medvid.train(Bright(), data, settings, weights=fitted.path, out=tmp_path / name)
        assert again.record["lesions"] == fitted.record["lesions"]
    larger = medvid.train(Bright(), data, [*unchanged, "clip.size=[48,48]"], weights=fitted.path, out=tmp_path / "48")
    assert larger.record["lesions"]["threshold"] == 0
    assert any("threshold of lesions of --weights" in note for note in larger.notes)


def test_a_dropped_class_gives_no_candidates(tmp_path):
    data = write_stills(tmp_path, [0, 8] * 3)
    classes = ["dataset.classes=[background,polyp,cyst]", "dataset.mask_values=[0,255,100]"]
    run = medvid.train(BrightOrGrey(), data, [*QUICK, *classes, "train.lesion_threshold=0.9"], out=tmp_path / "run")
    for rules, false_alarms in (("", 3), ("cyst:-", 0)):
        scored = medvid.evaluate(run, settings=[f"evaluate.map=[{rules}]"], split="all", model=BrightOrGrey())
        counts = Counter()
        for row in scored.table(scored.CURVES):
            counts[row["curve"]] += float(row["0"])
        assert counts["lesions-found/curve"] == 3
        assert counts["false-alarms-a-minute/curve"] == counts["empty-frames-marked/curve"] == false_alarms


@pytest.mark.parametrize(("strength", "kept"), [(0, {"threshold": 0.6}), (1, {})])
def test_a_threshold_lasts_only_while_its_stage_is_unchanged(strength, kept, monkeypatch):
    session = mock.MagicMock()
    session.accelerator.gather_objects = lambda own: [own]
    output = OutputSpec(name="mask", task="segmentation", classes=("polyp",))
    info = medvid.create_model("unet", outputs=[output], preset="tiny").medvid
    session.info = replace(info, lesions={"threshold": 0.6})
    session.network.medvid = replace(session.info, constants=("grade",))  # as a probe that was fitted before leaves it
    monkeypatch.setattr(stage, "_fit_and_validate", lambda layer, *_: torch.nn.init.constant_(layer.strength, strength))
    stage.fit_temporal_stage(stage.TemporalStage(torch.nn.Identity()), session)
    assert session.network.medvid.lesions == kept
    assert session.network.medvid.constants == ("grade",)


@pytest.mark.slow
def test_a_refitted_stage_gets_a_new_threshold(data, tmp_path, monkeypatch):
    network = ["model.encoder=test_resnet", "model.coarsest=8", "model.temporal_stage=true"]
    monkeypatch.setattr(lesions, "_fit_on_validation", lambda session: {"threshold": 0.6})
    first = medvid.train("vivim", data, [*FITTED, *network], out=tmp_path / "first")
    monkeypatch.setattr(lesions, "_fit_on_validation", lambda session: {"threshold": 0.8})
    settings = ["train.max_steps=0", "train.temporal_steps=2", "evaluate.overlays=0", "evaluate.changed_cases=0"]
    without_videos = medvid.train(settings=settings, weights=first, out=tmp_path / "same")
    monkeypatch.setattr(stage, "_fit_and_validate", lambda layer, *_: torch.nn.init.ones_(layer.strength))
    refitted = medvid.train(settings=settings, weights=first, out=tmp_path / "refitted")
    assert [run.record["lesions"]["threshold"] for run in (without_videos, refitted)] == [0.6, 0.8]


@pytest.mark.slow
def test_a_model_of_organs_stays_one_unless_it_is_given_a_threshold(data, tmp_path):
    organ = medvid.train(Bright(), data, [*QUICK, "train.lesions=[]"], out=tmp_path / "organ")
    assert "train.lesions=[]" in list_data_settings(organ.path, None, {})
    settings = [*QUICK, "train.max_steps=0", "train.lesions=null", "train.lesion_threshold=0.9"]
    lesion = medvid.train(Bright(), data, settings, weights=organ.path, out=tmp_path / "lesion")
    assert lesion.record["lesions"]["threshold"] == 0.9


@pytest.mark.slow
def test_a_model_that_saw_no_healthy_frame_says_so(tmp_path, capsys):
    data = write_stills(tmp_path, [3, 6, 12] * 3)
    main(["data", "check", str(data), "--out", str(tmp_path / "check")])
    assert "Add healthy videos" in " ".join(capsys.readouterr().out.split())
    run = medvid.train(Bright(), data, QUICK, out=tmp_path / "run")
    assert "Add healthy videos" in run.report.read_text("utf-8")
    found = medvid.Predictor.load(run, model=Bright())(tmp_path / "0.png")
    assert medvid.Remark("note", NO_HEALTHY_FRAMES, of_model=True) in found.remarks
    assert not found.cautions
    capsys.readouterr()
    medvid.predict(run, data, tmp_path / "out", video=False, model=Bright())
    assert " ".join(capsys.readouterr().err.split()).count("Add healthy videos") == 1
    assert (tmp_path / "out/predictions.html").read_text("utf-8").count("Add healthy videos") == 1
    assert "Add healthy videos" not in (tmp_path / "out/predictions.csv").read_text("utf-8")


@pytest.mark.slow
def test_two_processes_count_the_same_lesions(data, forked, tmp_path):
    first = medvid.train(
        "unet", data, [*QUICK, "train.max_steps=20", "optimizer.lr=0.01", "train.epochs=9"], out=tmp_path / "first"
    )
    words = ["--model", "unet", "--data", str(data), "--weights", str(first), *FITTED, "train.max_steps=0"]
    main([*words, "--out", str(tmp_path / "one")])
    forked.run_two("-m", "medvid", *words, "--out", tmp_path / "two")
    one, two = (
        [note for note in type(first)(tmp_path / name).notes if "needs a peak" in note] for name in ("one", "two")
    )
    assert one == two != []


@pytest.mark.slow
def test_the_folds_of_a_cv_share_their_lesions_and_one_can_get_another_threshold(data, tmp_path):
    words = [
        "--model",
        "unet",
        "--data",
        str(data),
        *QUICK,
        "metrics=[dice-present,auto]",
        "train.lesion_threshold=0.6",
    ]
    main(["cv", "--folds", "2", "--resamples", "100", *words, "--out", str(tmp_path / "cv")])
    assert "Fraction of lesions found" in (tmp_path / "cv/cv.html").read_text("utf-8")
    assert medvid.Predictor.load(tmp_path / "cv").info.lesions["threshold"] == 0.6
    with pytest.raises(ConfigError, match="for its lesions, give --threshold"):
        calibrate(tmp_path / "cv/fold0")
    main(["calibrate", str(tmp_path / "cv/fold0"), "--threshold", "0.99999"])
    assert not medvid.Predictor.load(tmp_path / "cv/fold0/calibrated.safetensors")(data.with_name("3.png")).masks.any()
