"""A measurement in masks says that it is unchecked until enough other patients have checked it, and if it is biased."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

from medvid import Predictor, StoredRun, evaluate, load_model, predict, save_model
from medvid.prediction.agreement import collect_agreement, measure_agreement, warn_of_measurements
from medvid.runs.weights import hash_weights
from medvid_core.io import checkpoint
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.training_videos import AppearanceStatistics, TrainingStatistics

EF, AREA = "ejection_fraction_percent", "area/lv"
UNCHECKED = "Not checked on enough other patients (a check needs 20), so possibly biased: "


def write_evaluation(folder, errors, *, views=1, dataset=None, **record):
    """Write an evaluation with an error of the ejection fraction for each patient, and areas 10 % too large."""
    folder.mkdir()
    cases = [
        {"case_id": f"p{number}-{view}", "group_id": f"p{number}"}
        | {"ejection-fraction/true": 55, "ejection-fraction/predicted": 55 + error}
        for number, error in enumerate(errors)
        for view in range(views)
    ]
    pixels = [
        {"case_id": case["case_id"], "true": true, "frames": 2, "pixels/background": outside, "pixels/lv": inside}
        for case in cases
        for true, outside, inside in (("background", 880, 20), ("lv", 10, 90))
    ]
    write_rows(folder / "cases.csv", cases)
    write_rows(folder / "pixels.csv", pixels)
    dataset = {"root": "data", "learnt_by_the_run": [], **(dataset or {})}
    (folder / "summary.json").write_text(json.dumps({"dataset": dataset, "evaluate": {}, **record}), "utf-8")
    return StoredRun(folder)


@pytest.mark.parametrize(
    ("errors", "views", "said"),
    [
        ([-8, 8] * 10, 1, []),
        ([-3.5, -2.5] * 10, 1, []),  # certain, but small
        ([-25, 15] * 10, 1, []),  # large, but uncertain
        ([-19, -3] * 10, 1, ["On 20 other patients, the ejection fraction was 11 points too low on average."]),
        ([0] * 19, 2, [f"{UNCHECKED}ejection fraction."]),
        ([-11] * 4, 2, [f"{UNCHECKED}ejection fraction."]),
        (
            [9] * 5,
            1,
            [
                "On 5 other patients, the ejection fraction was 9 points too high on average.",
                f"{UNCHECKED}ejection fraction.",
            ],
        ),
    ],
)
def test_patients_are_counted_and_only_a_clear_bias_is_named(tmp_path, errors, views, said):
    agreement = measure_agreement([write_evaluation(tmp_path / "test", errors, views=views)])
    assert warn_of_measurements(agreement, [EF, "beats"]) == said


def test_each_measurement_has_its_own_check(tmp_path):
    agreement = measure_agreement([write_evaluation(tmp_path / "test", [-8, 8] * 10)])
    assert agreement[EF] == {"patients": 20, "bias": 0, "margin": 3.8}
    assert warn_of_measurements(agreement, [EF, "edv_ml", f"biplane/{EF}", AREA]) == [
        "On 20 other patients, the area of lv was 10 % too high on average.",
        f"{UNCHECKED}end-diastolic volume, biplane ejection fraction.",
    ]


@pytest.mark.parametrize(
    ("record", "patients"),
    [
        ({"dataset": {"learnt_by_the_run": ["p0-0", "p1-0"]}}, 18),
        ({"dataset": {"synthetic": True}}, 0),
        ({"flaws": {"model_labelled": ["in any words"]}}, 0),
        ({"flaws": {"skipped_cases": ["in any words"]}}, 20),
        ({"notes": ["the model has seen the patients of 3 case(s) in training, but without labels: p0-0"]}, 0),
        ({"flaws": {"unknown_patients": ["in any words"]}}, 0),
        ({"evaluate": {"prompt": "box"}}, 0),
        ({"evaluate": {"map": ["lv+myo:lv"]}}, 0),
        ({"evaluate": "damaged"}, 0),
    ],
)
def test_only_a_fair_test_counts(tmp_path, record, patients):
    agreement = measure_agreement([write_evaluation(tmp_path / "test", [0] * 20, **record)])
    assert [agreement.get(name, {}).get("patients", 0) for name in (EF, AREA)] == [patients] * 2


@pytest.mark.parametrize(
    ("errors", "adapt", "wanted"),
    [([-12] * 15, None, -12), ([2] * 15, None, 0), ([2] * 20, None, 2), ([-12] * 20, False, 0)],
)
def test_a_later_check_counts_if_it_is_large_or_finds_a_bias(tiny_run, tmp_path, errors, adapt, wanted):
    model = load_model(tiny_run)
    model.medvid = replace(model.medvid, form=TrainingStatistics(scanner=AppearanceStatistics()))
    write_evaluation(tmp_path / "b", [0] * 30, weights_hash=hash_weights(model), finished="2027-01-01")
    write_evaluation(tmp_path / "a", errors, weights_hash=hash_weights(model), finished="2027-01-02", adapt=adapt)
    assert collect_agreement(model, [], tmp_path)[EF]["bias"] == wanted


def test_small_checks_undo_neither_a_large_one_nor_a_bias(tiny_run, tmp_path):
    model = load_model(tiny_run)
    for day, errors in enumerate(([0] * 30, [-12] * 5, [-9] * 6, [0] * 7), 1):
        write_evaluation(tmp_path / str(day), errors, weights_hash=hash_weights(model), finished=f"2027-01-0{day}")
    assert warn_of_measurements(collect_agreement(model, [], tmp_path), [EF]) == [
        "On 6 other patients, the ejection fraction was 9 points too low on average."
    ]


@pytest.mark.slow
def test_a_model_knows_the_checks_of_its_run_and_of_its_evaluations(medvid, vtus, tmp_path, capsys):
    def count_patients(model):
        return [each["patients"] for each in Predictor.load(model).info.agreement.values()]

    def write_patients(name, trained, tested, seed):
        cases = [("Train", f"{name}{n}") for n in range(trained)] + [("Test", f"{name}-{n}") for n in range(tested)]
        return vtus(cases, frames=2, seed=seed).rename(tmp_path / name)

    own, others, run = write_patients("own", 3, 5, 0), write_patients("other", 1, 20, 1), tmp_path / "run"
    medvid("--model", "unet", "--data", own, "preset=tiny", "train.max_steps=1", "evaluate.overlays=0", "--out", run)
    (tmp_path / "alone").mkdir()
    alone = shutil.copy(run / "model.safetensors", tmp_path / "alone")
    assert count_patients(alone) == [5]

    tensors, header = checkpoint.read(run / "model.safetensors")
    del header["training"]["agreement"]  # as in the files of earlier releases
    for folder in (run, tmp_path / "alone"):
        checkpoint.write(folder / "model.safetensors", tensors, header)
    for model in (run, alone):  # both see the training patients, but only the run can recognise them
        evaluate(model, data=own, split="all", settings={"evaluate.overlays": 0})
    assert (count_patients(run), count_patients(alone)) == ([5], [])

    capsys.readouterr()
    (folder,) = predict(run, own / "Test" / "own-0", tmp_path / "out", video=False)
    (row,) = read_rows(folder / "prediction.csv")
    assert float(row["largest_area_pixels/nodule"]) > 0
    for text in (row["caveats"], (tmp_path / "out/predictions.html").read_text("utf-8"), capsys.readouterr().err):
        assert f"{UNCHECKED}area of nodule" in " ".join(text.split())

    check = evaluate(run, data=others, settings={"evaluate.overlays": 0})
    found = Predictor.load(run)(np.full((2, 36, 40), 128, np.uint8))
    assert (count_patients(run), UNCHECKED in " ".join(found.caveats)) == ([20], False)

    changed = load_model(run)
    next(changed.parameters()).data += 1
    save_model(changed, run / "changed.safetensors")
    assert count_patients(run / "changed.safetensors") == []

    (check / "summary.json").write_text(json.dumps({**check.record, "blend": "centre"}), "utf-8")  # as without a stage
    assert count_patients(run) == [5]
