"""A model file knows what it was trained on, and says so where a video is something else."""

import json
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset, predict
from medvid.cli.main import main
from medvid.prediction import out_of_distribution as pictures
from medvid.prediction.cautions import detect_distribution_shift
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.loading import note_unused_calibrations
from medvid.prediction.out_of_distribution import compute_image_statistics, find_differing_aspects, fit_summary
from medvid.prediction.stages.base import LiveFrame
from medvid.prediction.stages.judging import OOD_CHECK_INTERVAL, StreamMonitor
from medvid.runs.model_warnings import SYNTHETIC_WARNING
from medvid_core import create_model, load_model, save_model
from medvid_core.data.cases import Case, Source
from medvid_core.errors import CheckpointError
from medvid_core.io import checkpoint
from medvid_core.io.json import write_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.calibration import Calibration
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import FeatureDistribution, OodStatistics
from medvid_core.specs import OutputSpec

LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))


def sector(seed, tint=(1, 1, 1)):
    """A grainy fan of some width and brightness, [32,32,3]."""
    rng, (y, x) = np.random.default_rng(seed), np.mgrid[:32, :32]
    grey = (abs(x - 16) < y * rng.uniform(0.4, 0.5)) * rng.normal(rng.uniform(90, 130), 20, (32, 32))
    return (grey[..., None] * tint).clip(0, 255).astype(np.uint8)


RED = np.full((32, 32, 3), (200, 70, 50), np.uint8)


def summary(frames, patients=None):
    return fit_summary(
        [compute_image_statistics([frame]) for frame in frames], patients or list(map(str, range(len(frames))))
    )


@pytest.fixture(scope="module")
def sectors():
    return summary([sector(seed) for seed in range(30)])


def run(line):
    main(line.split())


def model(**changes):
    made = create_model("cnn", outputs=[LABEL], preset="tiny")
    made.medvid = replace(made.medvid, **changes)
    return made


def test_other_pictures_are_flagged_with_what_differs_and_new_patients_are_not(sectors):
    assert not any(
        find_differing_aspects(sectors, compute_image_statistics([sector(seed)])) for seed in range(100, 150)
    )
    assert find_differing_aspects(sectors, compute_image_statistics([sector(100)[::-1]])) == ["layout"]
    assert "colour" in find_differing_aspects(sectors, compute_image_statistics([sector(100, (1.3, 1, 0.5))]))
    assert "brightness" in find_differing_aspects(sectors, compute_image_statistics([np.zeros((8, 8, 3), np.uint8)]))
    assert len(json.dumps(sectors.to_dict())) < 4000


def test_a_minority_of_the_training_pictures_is_no_cause_for_alarm():
    mixed = summary([sector(seed, (1.3, 1, 0.5) if seed < 3 else (1, 1, 1)) for seed in range(60)])
    assert not find_differing_aspects(mixed, compute_image_statistics([sector(100, (1.3, 1, 0.5))]))


@pytest.mark.parametrize("patients", [1, 4])
def test_of_few_patients_only_the_colour_is_kept_however_many_videos_they_have(patients):
    few = summary([sector(seed) for seed in range(12)], [str(seed % patients) for seed in range(12)])
    assert list(few.statistics) == ["colour"]
    assert not find_differing_aspects(few, compute_image_statistics([sector(100)[::-1]]))
    assert find_differing_aspects(few, compute_image_statistics([RED])) == ["colour"]


def read(source, frames):
    read.frames += len(frames)
    return np.stack([RED if source.options < 0 else sector(source.options)] * len(frames))


def case(number, label=0):
    streams = {"video": Source(reader="test_unlike_reader:read", options=number)}
    return Case(case_id=str(number), group_id=str(number), frames=900, streams=streams, targets={"label": label})


@pytest.fixture
def drawn(monkeypatch):
    monkeypatch.setitem(sys.modules, "test_unlike_reader", SimpleNamespace(read=read))
    read.frames = 0


def test_few_frames_are_read_and_a_rare_class_is_among_them(drawn, monkeypatch):
    monkeypatch.setattr(pictures, "MAX_SUMMARY_VIDEOS", 12)
    info, videos = model().medvid, [*map(case, range(1000)), *(case(-number, 1) for number in (1, 2, 3))]
    found = pictures.summarise_training_images(info, videos)
    assert read.frames == 3 * 12
    assert found == pictures.summarise_training_images(info, videos)
    assert not find_differing_aspects(found, compute_image_statistics([RED]))


def test_one_video_of_a_study_is_enough_for_a_caution(drawn, sectors):
    info = model(pictures=sectors).medvid
    assert detect_distribution_shift(info, replace(case(100), clips=(case(100), case(101)))).caution == ""
    assert detect_distribution_shift(info, replace(case(100), clips=(case(100), case(-1)))).caution.startswith(
        "A video of the study"
    )


def test_predict_cautions_in_console_and_table(assert_mentions, sectors, tmp_path, capsys):
    (tmp_path / "in").mkdir()
    for name, frame in (("like", sector(100)), ("red", RED)):
        Image.fromarray(frame).save(tmp_path / "in" / f"{name}.gif")
    network = model(pictures=sectors, synthetic=True)
    predict(network, tmp_path / "in", tmp_path / "out", video=False)
    like, red = (row["cautions"] for row in read_rows(tmp_path / "out" / "predictions.csv"))
    assert like == SYNTHETIC_WARNING
    assert red.startswith(SYNTHETIC_WARNING)
    assert_mentions(red, "unlike", "training images", "in colour")
    said = capsys.readouterr().err
    assert (said.count(SYNTHETIC_WARNING), said.count("unlike the"), "(1 case: red)" in said) == (1, 1, True)
    predict(network, tmp_path / "in", tmp_path / "out", video=False)
    assert capsys.readouterr().err.splitlines()[-2:] == said.splitlines()[-2:]  # for the cases that are kept, too


def test_a_run_names_its_calibrated_file(tmp_path, assert_mentions):
    save_model(model(), tmp_path / "model.safetensors")
    save_model(model(), tmp_path / "copy.safetensors")
    assert note_unused_calibrations(tmp_path) == []
    ones = (1.0, 1.0)
    fit = Calibration(output="label", slope=ones, intercept=ones, prior=ones, cases="", answers="single videos")
    save_model(model(calibration=(fit,)), file := tmp_path / "screening.safetensors")
    assert_mentions(note_unused_calibrations(tmp_path)[0], "calibrate", file)
    assert note_unused_calibrations(file) == note_unused_calibrations(tmp_path / "model.safetensors") == []


def test_a_stream_is_flagged_while_it_is_unlike(sectors):
    said = []
    watch = StreamMonitor(model(pictures=sectors).medvid, said.append)
    frames = [
        LiveFrame(0, image, None) for image in [sector(100), RED, *[sector(100)] * 3] for _ in range(OOD_CHECK_INTERVAL)
    ]
    flags = [bool(watched.cautions) for frame in frames for watched in watch.push(frame)]
    assert flags[::OOD_CHECK_INTERVAL] == [False, True, False, False, False]
    assert len(said) == 1
    assert next(StreamMonitor(model().medvid, print).push(frames[OOD_CHECK_INTERVAL])).cautions is None


def test_files_and_ensembles_keep_both_where_older_versions_do_not_look(sectors, tmp_path):
    save_model(model(pictures=sectors, synthetic=True), tmp_path / "m.safetensors")
    loaded = load_model(tmp_path / "m.safetensors")
    for info in (loaded.medvid, Ensemble([model(), loaded]).medvid):
        assert (info.pictures, info.synthetic) == (sectors, True)
    assert ModelInfo.from_dict(checkpoint.read_header(tmp_path / "m.safetensors")["model"]).pictures == OodStatistics()


@pytest.mark.parametrize(
    ("data", "synthetic"),
    [({"root": ""}, True), ({"root": "x", "synthetic": True}, True), ({"root": "x"}, False), (3, False)],
)
def test_an_older_file_is_known_by_its_run(data, synthetic, tmp_path):
    save_model(older := model(), tmp_path / "model.safetensors")
    write_json(tmp_path / "run.json", {"model": {"name": older.medvid.name}, "dataset": data})
    assert load_model(tmp_path).medvid.synthetic is synthetic


@pytest.mark.parametrize("synthetic", [True, False])
def test_an_older_published_file_is_known_by_its_manifest(synthetic, tmp_path):
    save_model(model(), tmp_path / "model.safetensors")
    write_json(tmp_path / "medvid.json", {"synthetic": synthetic})
    assert load_model(tmp_path).medvid.synthetic is synthetic


def test_a_damaged_summary_is_named():
    with pytest.raises(CheckpointError, match="summary of its training images is damaged"):
        find_differing_aspects(
            OodStatistics({"colour": FeatureDistribution((0, 0), ((1,),), 2)}), compute_image_statistics([RED])
        )


@pytest.mark.exhaustive
@pytest.mark.slow
def test_from_packed_phantoms_to_other_pictures(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("medvid_standard.shards.dataset._PHANTOMS", ())
    run("data pack motion-phantom --out packed dataset.question=ejection_fraction dataset.patients=10")
    assert open_dataset("packed").synthetic
    tiny = "--model cnn preset=tiny evaluate.overlays=0"
    run(f"{tiny} --data packed --out run train.max_steps=1 train.batch_size=6")
    info = load_model("run").medvid
    assert info.synthetic
    assert load_model("run/checkpoints/best.safetensors").medvid.pictures == info.pictures
    assert list(info.pictures.statistics) == ["colour", "brightness", "layout", "texture"]

    for number in range(6):
        Image.fromarray(RED + np.uint8(number)).save(f"{number}.gif")
    write_rows(Path("red.csv"), [{"file": f"{n}.gif", "ejection_fraction": 50 + n} for n in range(6)])
    run("evaluate run --data red.csv --out scored evaluate.overlays=0 dataset.targets=[ejection_fraction]")
    record = json.loads(Path("scored/summary.json").read_text("utf-8"))
    assert SYNTHETIC_WARNING in record["notes"]
    assert len(record["unlike_training"]) == 6
    run("explain run 0.gif")
    assert len(json.loads(Path("explanations/0/explanation.json").read_text("utf-8"))["cautions"]) == 2
    run("stream run 0.gif --out live")
    assert "unlike" in next(read_rows(Path("live/stream.csv")))["cautions"]

    tiny += " dataset.targets=[ejection_fraction]"
    run(f"{tiny} --data red.csv --out same --weights run/model.safetensors train.max_steps=0")
    run("push same shared")
    kept = load_model("shared").medvid
    assert (kept.synthetic, kept.pictures) == (True, info.pictures)
