"""Another key changes the pseudonyms, and nothing else."""

import json
import re
from pathlib import Path

import numpy as np
import pytest

import medvid_core
from medvid import open_dataset, predict
from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.pseudonyms import key_fingerprint, pseudonym
from medvid.cohort.splits.assignment import split_cases
from medvid.runs.weights import hash_weights
from medvid.settings.split import SplitConfig
from medvid.testing.parity import load_module
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.loading import load_model
from medvid_core.training import checkpoint
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.formats import dicom
from medvid_standard.prompts.read import read_prompts

files = load_module(Path(__file__).parents[2] / "plugins/standard/tests/formats/test_dicom.py")
WORDS = ("--model", "cnn", "--data", "manifest.csv", "preset=tiny", "train.max_steps=2", "evaluate.overlays=0")


@pytest.fixture(autouse=True)
def export(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for k in range(24):
        video = np.random.default_rng(k).integers(0, 255, (4, 16, 16), np.uint8)
        files.write(Path(f"export/Doe{k % 8}/{k}.dcm"), video, PatientID=f"p{k % 8}", StudyInstanceUID=f"1.{k}")
    manifest()


def manifest(keyed=False, numbers=range(16), name="manifest.csv"):
    rows = [
        {
            "file": f"export/Doe{k % 8}/{k}.dcm",
            "case_id": pseudonym("file", str(k)) if keyed else k,
            "label": "ab"[k % 2],
        }
        for k in numbers
    ]
    write_rows(Path(name), rows)
    return open_dataset(Path(name))


@pytest.mark.parametrize("keyed", [False, True])
def test_the_split_does_not_depend_on_the_key(change_key, keyed):
    def parts(index):
        drawn = (split_cases(index.cases, SplitConfig(seed=seed), outputs=index.outputs) for seed in range(3))
        return [{case.recording for case in cases} for splits in drawn for cases in splits.values()]

    mine = manifest(keyed)
    change_key()
    theirs = manifest(keyed)
    assert {case.group_id for case in mine.cases}.isdisjoint(case.group_id for case in theirs.cases)
    assert parts(mine) == parts(theirs)
    assert (fingerprint(mine) == fingerprint(theirs)) != keyed


def test_one_id_of_two_issuers_is_two_patients():
    paths = [files.write(Path(issuer), files.ramp(), IssuerOfPatientID=issuer) for issuer in "AB"]
    assert len({dicom.probe(str(path)).patient for path in paths}) == 2


@pytest.mark.slow
def test_an_export_that_looks_like_class_folders_is_predicted_under_pseudonyms(capfd):
    outputs = [medvid_core.OutputSpec(name="label", task="classification", classes=("a", "b"))]
    model = medvid_core.create_model("cnn", outputs=outputs, preset="tiny")
    folders = predict(model, "export", "out", video=False)
    paths = {row["case_id"]: Path(row["path"]) for row in read_rows(Path("out/paths.csv"))}
    assert {paths[folder.name] for folder in folders} == set(Path("export").absolute().glob("*/*"))
    assert "Doe" not in "".join([*capfd.readouterr(), Path("out/predictions.csv").read_text("utf-8")])
    assert predict(model, Path("export").rename("moved"), "out", video=False) == folders


def test_prompts_name_a_file_by_as_much_of_its_path_as_tells_it_apart():
    def pointed_at(name):
        Path("p.json").write_text(json.dumps({"prompts": [{"case": name, "frame": 0, "points": [[4, 4]]}]}))
        (case,) = read_prompts(Path("p.json"), index.cases, output)
        return Path(index.paths[case]).parts[-2:]

    Path("export/Doe3/3.dcm").rename("export/Doe3/2.dcm")
    index = list_videos_at(Path("export"), nested=True)
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=("background", "lv"))
    assert pointed_at("1") == ("Doe1", "1.dcm")  # not 11 or 21
    with pytest.raises(DataError, match=r"2 videos.*Put its folder"):
        pointed_at("2")
    assert pointed_at("Doe3/2") == ("Doe3", "2.dcm")


OWN_KEYS = """
import os, pathlib, pytest
from medvid import predict
from medvid.evaluation.evaluator import score_model
from medvid_core.errors import ConfigError
os.environ["MEDVID_KEY_FILE"] = "key" + os.environ["RANK"]
run = pathlib.Path("run")
for command in (lambda: predict(run, "export", "out"), lambda: score_model(run, None, None, None, (), print)):
    with pytest.raises(ConfigError, match="different pseudonym keys"):
        command()
os.environ["MEDVID_KEY_FILE"] = "shared"
predict("run", "export", "out", video=False)
"""


@pytest.mark.exhaustive
@pytest.mark.slow
def test_processes_must_share_one_key(medvid, forked):
    medvid(*WORDS, "--out", "run")
    forked.run_two("-c", OWN_KEYS)
    assert [Path("out", row["case_id"]).is_dir() for row in read_rows(Path("out/paths.csv"))] == [True] * 24


@pytest.mark.exhaustive
@pytest.mark.slow
def test_evaluate_compare_and_cv_with_another_key(medvid, change_key, capsys):
    def said(*words):
        capsys.readouterr()
        medvid(*words)
        return capsys.readouterr().err

    cv = ("cv", *WORDS, "--folds", 2, "--resamples", 100, "--out", "cv")
    change_key("aa")
    medvid(*WORDS, "--out", "mine")
    medvid(*cv, "--max-folds", 1)
    assert json.loads(Path("mine/run.json").read_text("utf-8"))["key_fingerprint"] == key_fingerprint()
    change_key("bb")
    manifest(numbers=range(12, 24), name="later.csv")
    text = said("evaluate", "mine", "--data", "later.csv", "--out", "without")
    assert "only recordings are compared" in text
    without = int(re.search(r"(\d+) case\(s\) are excluded, as the model", text)[1])
    medvid(*WORDS, "optimizer.lr=0.0123", "--out", "theirs")
    medvid("compare", "mine", "theirs", "--resamples", 100, "--out", "compared")
    medvid(*cv)
    change_key("aa")
    text = said("evaluate", "mine", "--data", "later.csv", "split.same_ids=true", "--out", "with")
    assert int(re.search(r"(\d+) case\(s\) are excluded, as the model", text)[1]) > without
    assert "only recordings" not in text


@pytest.mark.slow
def test_a_run_resumes_to_the_bit_after_all_its_ids_have_changed(medvid, refused, change_key, monkeypatch):
    def save_and_stop(*args, save=checkpoint.save_training, **more):
        save(*args, **more)
        raise KeyboardInterrupt

    words = (*WORDS, "train.max_steps=6", "train.epochs=9", "train.batch_size=4")
    manifest(keyed=True)
    medvid(*words, "--out", "whole")
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "save_training", save_and_stop)
        with pytest.raises(SystemExit):
            medvid(*words, "--out", "stopped")
    change_key()
    manifest(keyed=True)
    medvid("--resume", "stopped")
    assert hash_weights(load_model("stopped")) == hash_weights(load_model("whole"))
    assert "pseudonym key has changed" in Path("stopped/run.json").read_text("utf-8")
    medvid("evaluate", "whole", "--out", "again")
    assert len([*read_rows(Path("again/cases.csv"))]) == len([*read_rows(Path("whole/cases.csv"))])
    medvid(*WORDS, "--out", "theirs")
    assert "pseudonym keys differ too" in refused("compare", "whole", "theirs", "--out", "compared")
