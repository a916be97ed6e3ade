"""What a training run records, tried with small networks that really learn."""

import numpy as np
import pytest
from PIL import Image

import medvid as api
from medvid.fitting import clip_tester, quality_estimator
from medvid.prediction.adapting.anatomy import measure_anatomy
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid_core.models.training_videos import QualityFit

SETTINGS = {"preset": "tiny", "clip.size": [32, 32], "clip.frames": 1, "augment.preset": "none", "optimizer.lr": 0.01}
SETTINGS |= {"train.epochs": 80, "train.evaluate_every": 80, "train.max_steps": None, "train.batch_size": 4}
SETTINGS |= {"model.channels": [8, 16, 16, 16]}  # enough levels to see on which side a disc is


def draw_pair(seed, noise=10):
    """Return frames with two discs that look alike, and masks that tell them apart by their side."""
    random, (y, x) = np.random.default_rng(seed), np.indices((32, 32))
    discs = [np.hypot(x - side - random.uniform(-1, 1), y - random.uniform(12, 20)) < 5 for side in (7, 24)]
    masks = np.stack([discs[0] + 2 * discs[1]] * 2).astype(np.uint8)
    return random.normal(np.where(masks, 180, 100), noise).clip(0, 255).astype(np.uint8), masks


def write_pairs(folder, seeds, noise=10):
    for seed in seeds:
        for kind, pictures in zip(("frames", "masks"), draw_pair(seed, noise), strict=True):
            (folder / kind / str(seed)).mkdir(parents=True)
            for number, picture in enumerate(pictures):
                Image.fromarray(picture).save(folder / kind / str(seed) / f"{number}.png")
    (folder / "manifest.csv").write_text("\n".join(["file,mask", *(f"frames/{n},masks/{n}" for n in seeds)]))
    return str(folder)


@pytest.mark.parametrize(
    ("name", "missing", "in_one_piece"),
    [("rv", "0/*", [1, 2]), ("rv", "*/0.png", [1, 2]), ("rv", "[012]/*", [1]), ("lesion", "0/*", [1])],
)
def test_anatomy_has_one_piece_even_if_some_slices_miss_it(tmp_path, name, missing, in_one_piece):
    write_pairs(tmp_path, range(4))
    for file in tmp_path.glob(f"masks/{missing}"):
        Image.fromarray(np.asarray(Image.open(file)) % 2).save(file)
    data = api.open_dataset(str(tmp_path), classes=["background", "lv", name, "la"])
    anatomy = measure_anatomy(data.cases, data.outputs[0])
    assert (anatomy.always, anatomy.in_one_piece) == ((1,), tuple(in_one_piece))


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder, tried, segment = tmp_path_factory.mktemp("pairs"), set(), clip_tester.segment_case
    settings = SETTINGS | {"dataset.classes": ["background", "one", "other"], "split.val": 0.2}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clip_tester, "segment_case", lambda *given: tried.add(given[2].case_id) or segment(*given))
        return api.train(
            "unet", data=write_pairs(folder / "data", range(20)), out=folder / "run", settings=settings
        ), tried


@pytest.mark.slow
def test_a_model_of_a_left_and_a_right_structure_is_not_turned_round(trained):
    predictor = api.Predictor.load(trained[0])
    assert get_appearance_statistics(predictor.info).is_sided  # although no name says so
    for seed in range(100, 110):
        found = predictor(draw_pair(seed, noise=10 + 3 * (seed - 100))[0][:, :, ::-1])
        assert "mirrored" not in found.adaptation.steps
        assert np.nonzero(found.masks == 1)[2].mean() < 16 < np.nonzero(found.masks == 2)[2].mean()


@pytest.mark.slow
def test_the_estimate_is_fitted_on_validation_patients_alone(trained):
    run, tried = trained
    assert tried == set(run.splits["val"])
    assert get_appearance_statistics(api.Predictor.load(run).info).quality.patients == 4


@pytest.mark.slow
def test_the_caution_finds_the_failures_and_evaluate_agrees(trained, tmp_path):
    predictor = api.Predictor.load(trained[0])
    for noise, fails in ((10, False), (250, True)):
        seeds = range(100, 108)
        rows = api.evaluate(trained[0], data=write_pairs(tmp_path / str(noise), seeds, noise)).cases
        assert [(row["dice"] < 0.7, row["doubtful"] == "yes") for row in rows] == [(fails, fails)] * 8
        estimates = [predictor(draw_pair(seed, noise)[0]).quality.dice for seed in seeds]
        assert [row["estimated_dice"] for row in rows] == pytest.approx(estimates, abs=1e-3)


def test_the_weights_follow_the_data_and_keep_their_default_without_any():
    random, start = np.random.default_rng(0), QualityFit(usual=(0, 0, 0))
    symptoms = random.uniform(0, 0.1, (2000, 3)) * (1, 1, np.nan)
    trials = [clip_tester.ClipResult(each, 0.9 * np.exp(-2 * each[0] - 0.7 * each[1])) for each in symptoms]
    assert quality_estimator._fit_weights(start, trials).weights == pytest.approx([2, 0.7, start.weights[2]], abs=0.03)
