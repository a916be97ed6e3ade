"""A predictor says about frames in memory what ``predict`` writes for the same video."""

import copy
import json
import pickle
import re
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid import Predictor, predict
from medvid.prediction import arrays
from medvid.prediction.ensemble import Ensemble
from medvid.runs.model_warnings import SYNTHETIC_WARNING
from medvid_core import ConfigError, DataError, MedvidError, OutputSpec, create_model, load_model
from medvid_core.io.tables import write_rows
from medvid_core.models.calibration import Calibration
from medvid_core.runs.stored import StoredRun

FRAMES = np.random.default_rng(0).integers(0, 256, (5, 36, 44, 3), np.uint8)
GREY = FRAMES[..., 0]
MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "<la>"))
SICK = OutputSpec(name="sick", task="classification", classes=("normal", "ill"))
EF = OutputSpec(name="ef", task="regression", classes=("ef",), center=(55.0,), scale=(1.0,))
PHASE = OutputSpec(name="phase", task="frame_classification", classes=("systole", "diastole"))
TIPS = OutputSpec(name="tips", task="points", classes=("apex", "base"))


def built(name, *outputs, seed=0, **settings):
    torch.manual_seed(seed)
    return create_model(name, outputs=outputs, preset="tiny", **settings)


def saved(frames, folder):
    folder.mkdir(parents=True)
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / f"{number:03d}.png")
    return folder


def as_written(model, tmp_path, frames=FRAMES, **options):
    """Return the prediction for an array, having compared it with the files of ``predict``."""
    video = saved(frames, tmp_path / "frames")
    (folder,) = predict(model, video, tmp_path / "out", video=False, cache=tmp_path / "cache", **options)
    found = Predictor.load(model)(frames, **options)
    for name, rows in (("prediction.csv", [found.row]), ("frames.csv", found.frame_rows)):
        assert bool(rows) == (folder / name).exists()
        if rows:
            write_rows(tmp_path / name, rows)
            assert (tmp_path / name).read_bytes() == (folder / name).read_bytes()
    masks = [np.array(Image.open(file)) for file in sorted(folder.glob("masks/*.png"))]
    assert np.array_equal(found.masks, masks) if masks else found.masks is None
    return found


def test_a_run_gives_masks_in_silence_and_leaves_no_file(tiny_run, tmp_path, monkeypatch, capfd):
    written = as_written(StoredRun(tiny_run), tmp_path, overlap=1)
    (empty := tmp_path / "empty").mkdir()
    monkeypatch.chdir(empty)
    capfd.readouterr()
    predictor = Predictor.load(tiny_run)
    found = predictor(tmp_path / "frames", overlap=1, mask_probabilities=True)
    assert (capfd.readouterr(), list(empty.iterdir()), dict(arrays._frames_in_use)) == (("", ""), [], {})
    assert (found.masks.shape, found.masks.dtype, found.cautions[0]) == ((5, 36, 44), np.uint8, SYNTHETIC_WARNING)
    assert np.array_equal(found.masks, written.masks)
    assert np.array_equal(found.mask_probabilities.argmax(1), found.masks)
    estimate = f"estimated_dice={found.quality.dice:.2f}"
    assert repr(found) == f"Prediction(masks=[5, 36, 44], {estimate}, cautions={len(found.cautions)})"


def test_probabilities_numbers_values_of_frames_and_decisions(tmp_path, assert_mentions):
    model = built("cnn", SICK, EF, PHASE)
    half, cuts = (0.5, 0.5), {"ill": {"sensitive": 0.0}}
    fit = Calibration(output="sick", slope=half, intercept=(0, 9), prior=half, cases="9", answers="x", thresholds=cuts)
    model.medvid = replace(model.medvid, calibration=(fit,))
    found = as_written(model, tmp_path)
    assert found.probabilities == {"sick": {name: found.row[f"p/sick/{name}"] for name in SICK.classes}}
    assert (found.labels, found.numbers) == ({"sick": "ill"}, {"ef": found.row["predicted/ef"]})
    assert (found.per_frame["phase"].shape, found.points, found.classes["phase"]) == ((5, 2), {}, PHASE.classes)
    assert [(each.label, each.positive) for each in found.decisions] == [("ill", True)]
    assert_mentions(found.notes[0], "sick", "calibrated on 9")
    assert repr(found).startswith("Prediction(sick=ill (ill 1.00, normal 0.00), ef=")


@pytest.mark.slow
def test_points_are_in_pixels_of_the_frames(tmp_path):
    found = as_written(built("segmenter", TIPS), tmp_path)
    assert (found.points["tips"].shape, found.per_frame) == ((5, 2, 2), {})
    assert ((found.points["tips"] > -1) & (found.points["tips"] < (44, 36))).all()


@pytest.mark.parametrize("folds", [1, 2])
def test_a_network_is_tried_once_for_all_videos(folds, monkeypatch):
    models = [built("cnn-gru", PHASE, seed=seed) for seed in range(folds)]
    predictor = Predictor.load(Ensemble(models) if folds > 1 else models[0])
    first = predictor(FRAMES)
    assert all(member.has_state for member in predictor.capabilities.members)
    monkeypatch.setattr("medvid.prediction.capabilities._StreamingProbe", None)  # no further record can be made
    assert np.array_equal(predictor(FRAMES).per_frame["phase"], first.per_frame["phase"])


def test_the_abilities_of_a_copy_follow_its_own_description():
    predictor = Predictor.load(Ensemble([built("cnn", SICK, seed=seed) for seed in (0, 1)]))
    changed = predictor._with_clip_settings({"overlap": 1})
    assert [member.info.overlap for member in changed.capabilities.members] == [1, 1]
    assert [member.info.overlap for member in predictor.capabilities.members] == [0, 0]


def test_an_ensemble_gives_the_mean_and_keeps_its_pooling(tmp_path):
    models = [built("cnn", SICK, seed=seed) for seed in (0, 1)]
    each = [Predictor.load(model)(FRAMES).probabilities["sick"]["ill"] for model in models]
    for model in models:
        model.medvid = replace(model.medvid, pooling={"pool": "mean", "views": []})
    found = as_written(Ensemble(models), tmp_path)
    assert found.probabilities["sick"]["ill"] == pytest.approx(np.mean(each))
    assert [model.medvid.pooling["pool"] for model in models] == ["mean", "mean"]


@pytest.mark.slow
def test_a_preprocessor_and_its_streams_are_applied(tmp_path, monkeypatch):
    from medvid import open_dataset
    from medvid_core.data.readers import read_images

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "own"))
    case = open_dataset("gait-phantom", patients=4, frames=24, size=(80, 120), assistants=0).cases[0]
    model = built("two-stream", SICK)
    gait = {"name": "gait", "person": "background", "mask": "background", "flow": "dis", "size": 48}
    model.medvid = replace(model.medvid, preprocess=gait)
    found = as_written(model, tmp_path, read_images(case.streams["video"], range(case.frames)))
    assert set(model.medvid.clip.streams) <= set(found.case.streams) > {"video"}
    assert len(found.frame_index) == found.case.frames
    assert not (tmp_path / "own" / "medvid").exists()


@pytest.mark.slow
def test_prompts_may_be_a_list_with_arrays(tmp_path):
    model, inside = built("medivista-sam", MASK), np.zeros((36, 44), np.uint8)
    inside[5:20, 8:30] = 255
    Image.fromarray(inside).save(tmp_path / "lv.png")
    entries = [{"frame": 0, "class": "lv", "mask": "lv.png"}, {"frame": 1, "class": "<la>", "points": [[30, 30]]}]
    (file := tmp_path / "prompts.json").write_text(json.dumps({"prompts": entries}))
    written, predictor = as_written(model, tmp_path, prompts=file), Predictor.load(model)
    given = [entries[0] | {"mask": inside > 0}, entries[1] | {"points": torch.tensor([[30, 30]])}]
    listed, filed, bare = (predictor(FRAMES, prompts=each, mask_probabilities=True) for each in (given, file, None))
    assert np.array_equal(listed.masks, written.masks)
    assert np.array_equal(listed.mask_probabilities, filed.mask_probabilities)
    assert not np.array_equal(listed.mask_probabilities, bare.mask_probabilities)
    with pytest.raises(DataError, match=r"^prompts, prompt 0: frame=9 must be from 0 to 4"):
        predictor(FRAMES, prompts=[entries[1] | {"frame": 9}])


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        (GREY, GREY),
        (GREY[:3, None], GREY[:3]),
        (list(GREY[:3]), GREY[:3]),
        (GREY[0], GREY[:1]),
        (FRAMES[0], FRAMES[:1]),
        (FRAMES / 255, FRAMES),
        (torch.tensor(FRAMES / 255, requires_grad=True).permute(0, 3, 1, 2), FRAMES),
        (list(torch.tensor(FRAMES).permute(0, 3, 1, 2)), FRAMES),
        ([Image.fromarray(frame).convert("RGBA") for frame in FRAMES], FRAMES),
    ],
)
def test_layouts(given, meant):
    assert np.array_equal(arrays.as_video(given), meant)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (GREY[:3], "frames[None] for one colour image, or frames[:, None] for three grey frames"),
        (FRAMES.transpose(3, 0, 1, 2), "[C,T,H,W], swap"),
        (FRAMES[None], "one video at a time"),
        (np.zeros((2, 9, 9, 4), np.uint8), "Leave out the alpha channel"),
        (FRAMES.astype(np.float32), "range from 0 to 255"),
        (np.full((9, 9), np.nan), "hold NaN"),
        (GREY.astype(np.uint16), "are uint16"),
        ([], "There are no frames"),
        ([GREY[0], GREY[0, 1:]], "differ in shape: [36, 44] and [35, 44]"),
        ({"video": FRAMES}, "cannot be taken from a dict"),
    ],
)
def test_frames_that_are_ambiguous_or_wrong_get_a_sentence(given, said):
    with pytest.raises(DataError, match=re.escape(said)):
        arrays.as_video(given)


def test_other_arguments(tmp_path):
    predictor = Predictor.load(built("unet", MASK))
    found = predictor(GREY[0], fps=25, spacing=0.3)
    assert (found.case.fps, found.case.spacing, found.masks.shape) == (25, (0.3, 0.3), (1, 36, 44))
    for wrong in ({"fps": 0}, {"fps": "fast"}, {"spacing": (1, 2, 3)}, {"overlap": 99}, {"prompts": [{"frame": 0}]}):
        with pytest.raises(ConfigError, match=next(iter(wrong))):
            predictor(GREY, **wrong)
    for name in "ab":
        saved(GREY[:2], tmp_path / name)
    with pytest.raises(DataError, match="holds 2 videos"):
        predictor(tmp_path)
    with pytest.raises(ConfigError, match="device='gpu' cannot be used"):
        Predictor.load(predictor.model, device="gpu")


def test_a_copied_or_pickled_predictor_gives_the_same_masks(tiny_run):
    predictor = Predictor.load(tiny_run, device="auto")
    expected = predictor(FRAMES, mask_probabilities=True).mask_probabilities
    for other in (copy.deepcopy(predictor), pickle.loads(pickle.dumps(predictor))):
        assert other.model is not predictor.model
        assert np.array_equal(other(FRAMES, mask_probabilities=True).mask_probabilities, expected)


def test_a_model_that_goes_on_training_answers_in_evaluation_mode():
    predictor = Predictor.load(model := built("cnn", SICK))
    expected, state = predictor(FRAMES).probabilities, copy.deepcopy(model.state_dict())
    next(model.train().children()).eval()
    modes = [module.training for module in model.modules()]
    seen = []
    model.register_forward_pre_hook(lambda own, _: seen.extend(module.training for module in own.modules()))
    assert (predictor(FRAMES).probabilities, set(seen)) == (expected, {False})
    assert [module.training for module in model.modules()] == modes
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)


def test_ordinary_mistakes_get_a_sentence(tmp_path):
    predictor = Predictor.load(model := built("unet", MASK))
    for call, said in (
        (lambda: Predictor(model), "Predictor.load(run)."),
        (lambda: Predictor.load(model, "cpu"), "Predictor.load(run, device='cpu')"),
        (lambda: Predictor.load(predictor), "A Predictor is not a model"),
        (lambda: create_model(model, outputs=[MASK]), "Give the model by its name"),
        (lambda: load_model(None), "Give the path of a run directory"),
        (lambda: predictor(""), "The path is empty"),
        (lambda: predictor(FRAMES, overlap=0.5), "overlap=0.5 cannot be used"),
        (lambda: predictor(GREY.transpose(1, 2, 0)), "If that is [H,W,T]"),
        (lambda: predictor(np.zeros((40, 40, 30), np.uint8)), "If that is [H,W,T]"),
        (lambda: predictor(FRAMES, prompts=[{"points": {1}}]), "points has the type set"),
        (lambda: predict(model, FRAMES, tmp_path), "For frames in memory"),
    ):
        with pytest.raises(MedvidError, match=re.escape(said)):
            call()
    assert arrays.as_video(np.zeros((40, 40, 30), np.uint8)[:, None]).shape == (40, 40, 30)


def test_a_notebook_shows_a_few_small_frames():
    page = Predictor.load(built("unet", MASK))(FRAMES)._repr_html_()
    assert (re.findall(r"<figcaption>frame (\d)", page), "&lt;la&gt;" in page) == (["0", "1", "3", "4"], True)
    assert len(page) < 100_000


def test_a_command_gets_batches_and_resumable_folders(tmp_path):
    for name in "ab":
        saved(GREY, tmp_path / "videos" / name)
    predictor = Predictor.load(built("cnn", SICK))
    videos = predictor.open(tmp_path / "videos", batch_size=1)

    def write(case, folder):
        if case.case_id == "b" and not (tmp_path / "mended").exists():
            raise DataError("torn")
        frames = [batch["frame_index"][batch["frame_real"]] for batch in videos.batches(case)]
        (folder / "frames.txt").write_text(str(torch.cat(frames).unique().tolist()))

    with pytest.raises(DataError, match="b: torn"):
        videos.write_folders(tmp_path / "out", "list", write, depth=1)
    (tmp_path / "mended").touch()
    assert videos.write_folders(tmp_path / "out", "list", write, depth=1) == [tmp_path / "out" / "b"]
    assert (tmp_path / "out" / "a" / "frames.txt").read_text("utf-8") == "[0, 1, 2, 3, 4]"
    with pytest.raises(DataError, match="already holds a list made with other settings"):
        videos.write_folders(tmp_path / "out", "list", write, depth=2)
