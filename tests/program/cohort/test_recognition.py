"""An id belongs to its data set: the files, or else the user, say whether it means the same patient in another."""

import json
import re
import shutil
from dataclasses import replace

import numpy as np
import pydicom
import pytest
import yaml
from PIL import Image

import medvid
from medvid.cohort import identity
from medvid.cohort.memory import CaseMemory
from medvid.cohort.recognition import NamesakesError, recognise_patients
from medvid.runs.records import read_unlabelled
from medvid_core import StoredRun

QUICK = ["preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0"]
BOTH_ANSWERS = r"same ids.* split\.same_ids=false .* split\.same_ids=true "


def write_hospital(root, patients, prefix="v"):
    """Write a clip with a mask for each seed of its images, and give it the patient that the seed maps to."""
    lines = ["case_id,file,mask,group_id"]
    mask = np.pad(np.full((12, 12), 255, np.uint8), 10)
    for number, (seed, patient) in enumerate(patients.items()):
        name = f"{prefix}{number}"
        for frame, image in enumerate(np.random.default_rng(seed).integers(0, 255, (2, 32, 32), np.uint8)):
            for kind, pixels in (("clips", image), ("masks", mask)):
                (root / kind / name).mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels).save(root / kind / name / f"{frame}.png")
        lines.append(f"{name},clips/{name},masks/{name},{patient}")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


def number_patients(first_seed, count=8):
    return {first_seed + number: f"patient{number}" for number in range(count)}


def write_cines(root, headers, first_seed=0):
    """Write a labelled cine, of a study of its own, for each dictionary of DICOM elements."""
    root.mkdir()
    lines = ["file,label"]
    for seed, elements in enumerate(headers, first_seed):
        cine = pydicom.Dataset()
        cine.SOPClassUID, cine.SOPInstanceUID = pydicom.uid.UltrasoundMultiFrameImageStorage, f"1.2.{seed + 1}"
        cine.StudyInstanceUID, cine.FrameTime = f"1.3.{seed + 1}", 40
        cine.set_pixel_data(np.random.default_rng(seed).integers(0, 255, (2, 32, 32), np.uint8), "MONOCHROME2", 8)
        cine.update(elements)
        cine.save_as(root / f"v{seed - first_seed}.dcm", enforce_file_format=True)
        lines.append(f"v{seed - first_seed}.dcm,{'ab'[seed // 2 % 2]}")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


def recognise(first, second, same_ids=None, is_same_place=False):
    """Return the numbers of the cases in the second folder that are known from the first, and of the namesakes."""
    memory = CaseMemory.from_cases(medvid.open_dataset(first).cases)
    cases = medvid.open_dataset(second).cases
    recognition = recognise_patients(memory, cases, memory.cases, is_same_place, same_ids)
    return tuple(
        [number for number, case in enumerate(cases) if case.case_id in ids]
        for ids in (recognition.known_ids, recognition.namesakes)
    )


@pytest.mark.parametrize(("same_ids", "expected"), [(None, ([0], [1, 2])), (True, ([0, 1, 2], [])), (False, ([0], []))])
def test_the_setting_decides_only_what_the_files_leave_open(tmp_path, same_ids, expected):
    first = write_hospital(tmp_path / "first", number_patients(0, 4))
    second = write_hospital(tmp_path / "second", {0: "patient0", 11: "patient1", 12: "patient2", 13: "new"})
    assert recognise(first, second, same_ids) == expected


def test_data_sets_use_the_same_ids_if_the_files_confirm_most(tmp_path):
    first = write_hospital(tmp_path / "first", number_patients(0, 4))
    second = write_hospital(tmp_path / "second", {0: "patient0", 1: "patient1", 12: "patient2", 13: "new"})
    assert recognise(first, second) == ([0, 1, 2], [])


def test_a_folder_keeps_its_ids_unless_all_its_videos_are_replaced(tmp_path):
    first = write_hospital(tmp_path / "first", number_patients(0, 3))
    grown = write_hospital(tmp_path / "grown", {0: "patient0", 11: "patient1", 12: "patient2"})
    replaced = write_hospital(tmp_path / "replaced", number_patients(10, 3))
    assert recognise(first, grown, is_same_place=True) == ([0, 1, 2], [])
    assert recognise(first, replaced, is_same_place=True) == ([], [0, 1, 2])


def describe(name=None, born=None, issuer=""):
    """Return the headers of five patients. A name or a birth date is made from the patient's number."""
    return [
        {
            "PatientID": f"70{number}",
            "PatientName": name.format("ABCDE"[number], number) if name else "",
            "PatientBirthDate": born.format(number) if born else "",
            "IssuerOfPatientID": issuer,
        }
        for number in range(5)
    ]


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        (describe(), describe(), "namesakes"),
        (describe("Family{0}^Ann"), describe("FAMILY{0}^ANN"), "known"),
        (describe("Family{0}^Ann"), describe("Other{0}^Bob"), "namesakes"),
        (describe("Doe^Jane", "19500102"), describe("Doe^Jane", "19500102"), "namesakes"),
        (describe("Patient^{1}", "195{0}0101"), describe("Patient^{1}", "195{0}0101"), "namesakes"),
        (describe(born="195{0}0302"), describe(born="195{0}0302", issuer="North"), "known"),
        (describe(issuer="North"), describe(issuer="North"), "known"),
        (describe(issuer="North"), describe(), "namesakes"),
        (describe(), describe(issuer="North"), "namesakes"),
        (describe(issuer="North"), describe(issuer="South"), "strangers"),
    ],
)
def test_a_dicom_id_needs_its_issuer_a_name_or_a_birth_date(tmp_path, first, second, verdict):
    everyone = list(range(5))
    expected = {"known": (everyone, []), "namesakes": ([], everyone), "strangers": ([], [])}[verdict]
    assert recognise(write_cines(tmp_path / "first", first), write_cines(tmp_path / "second", second, 10)) == expected


def test_an_id_in_a_header_and_in_a_manifest_are_namesakes(tmp_path):
    cines = write_cines(tmp_path / "cines", describe(), 10)
    clips = write_hospital(tmp_path / "clips", {0: "700", 1: "701", 2: "new"})
    assert recognise(cines, clips) == recognise(clips, cines) == ([], [0, 1])


def test_an_id_without_issuer_joins_those_with_one_and_a_birth_date_joins_nobody(tmp_path):
    ids = [("1", ""), ("1", "North"), ("1", "South"), ("2", "North"), ("2", "South"), ("3", ""), ("4", ""), ("5", "")]
    headers = [{"PatientID": patient_id, "IssuerOfPatientID": issuer} for patient_id, issuer in ids]
    headers[-1]["PatientBirthDate"] = headers[-2]["PatientBirthDate"] = "19610302"
    groups = [case.group_id for case in medvid.open_dataset(write_cines(tmp_path / "data", headers)).cases]
    assert list(map(groups.index, groups)) == [0, 0, 0, 3, 4, 5, 6, 7]


def test_a_memory_restores_the_patients_of_its_run(tmp_path):
    cases = medvid.open_dataset(write_hospital(tmp_path, number_patients(0, 4))).cases

    def join(number, group):
        return tuple(replace(c, group_id=group, listed_group=c.group_id) if c is cases[number] else c for c in cases)

    then, now = join(0, "patient1"), join(3, "patient2")
    assert CaseMemory.from_cases(then).restore_groups(now) == then


@pytest.fixture(scope="module")
def first_run(tmp_path_factory):
    home = tmp_path_factory.mktemp("first")
    return medvid.train("unet", write_hospital(home / "data", number_patients(0)), QUICK, out=home / "run")


@pytest.fixture
def second_hospital(tmp_path):
    return write_hospital(tmp_path / "second", number_patients(100), "w")


def list_scored(result):
    return [row["case_id"] for row in result.table()]


@pytest.mark.slow
def test_an_evaluation_asks_once_and_follows_either_answer(first_run, second_hospital):
    with pytest.raises(NamesakesError, match=BOTH_ANSWERS):
        medvid.evaluate(first_run, second_hospital, QUICK[-1:])
    strangers = medvid.evaluate(first_run, second_hospital, [*QUICK[-1:], "split.same_ids=false"])
    assert (len(list_scored(strangers)), strangers.record["flaws"]) == (8, {})
    same = medvid.evaluate(first_run, second_hospital, [*QUICK[-1:], "split.same_ids=true"])
    assert list_scored(same) == [name.replace("v", "w") for name in first_run.splits["test"]]
    assert same.record["dataset"]["left_out_as_learnt"] == 8 - len(first_run.splits["test"])


@pytest.mark.slow
def test_other_videos_under_the_runs_own_path_and_names_are_not_taken_for_its_test(tmp_path):
    run = medvid.train("unet", write_hospital(tmp_path / "data", number_patients(0)), QUICK, out=tmp_path / "run")
    write_hospital(tmp_path / "data", number_patients(100))
    with pytest.raises(NamesakesError, match=BOTH_ANSWERS):
        medvid.evaluate(run, None, QUICK[-1:])
    assert len(list_scored(medvid.evaluate(run, None, [*QUICK[-1:], "split.same_ids=false"]))) == 8
    assert list_scored(medvid.evaluate(run, None, [*QUICK[-1:], "split.same_ids=true"])) == run.splits["test"]


@pytest.mark.slow
def test_fine_tuning_asks_once_and_its_answer_holds_for_its_own_data(first_run, second_hospital, tmp_path):
    words = [*QUICK, "split.test=0.5"]
    with pytest.raises(NamesakesError, match=BOTH_ANSWERS):
        medvid.train("unet", second_hospital, words, weights=first_run, out=tmp_path / "run")
    with pytest.raises(NamesakesError, match=BOTH_ANSWERS):
        medvid.cross_validate("unet", second_hospital, QUICK, weights=first_run, folds=2, out=tmp_path / "cv")
    run = medvid.train(
        "unet", second_hospital, [*words, "split.same_ids=false"], weights=first_run, out=tmp_path / "run"
    )
    assert (len(run.splits["test"]), run.record["flaws"]) == (4, {})
    for data in (None, shutil.copytree(second_hospital, tmp_path / "moved")):
        scored = medvid.evaluate(run, data, QUICK[-1:])
        assert (list_scored(scored), scored.record["flaws"]) == (run.splits["test"], {})
    with pytest.raises(NamesakesError):
        medvid.evaluate(run, write_hospital(tmp_path / "third", number_patients(200), "x"), QUICK[-1:])


@pytest.mark.slow
def test_a_comparison_asks_before_it_trains_and_counts_who_is_not_scored(medvid, refused, second_hospital, tmp_path):
    data, out = write_hospital(tmp_path / "data", number_patients(0)), tmp_path / "out"
    words = ("compare", "--models", "unet", "--data", data, "--test-data", second_hospital, "--no-cost", *QUICK)
    assert "--test-setting split.same_ids=true " in refused(*words, "--out", out)
    assert not list(out.rglob(StoredRun.RECORD))
    medvid(*words, "--test-setting", "split.same_ids=true", "--out", out)
    assert re.search(r"\d case\(s\) are not scored", (out / "test-data" / "comparison.md").read_text("utf-8"))


@pytest.mark.slow
def test_unlabelled_namesakes_are_learnt_from_only_if_they_are_others(second_hospital, tmp_path):
    data = write_hospital(tmp_path / "data", number_patients(0))
    words = [*QUICK, f"train.unlabelled_data={second_hospital}"]
    with pytest.raises(NamesakesError, match=BOTH_ANSWERS):
        medvid.train("unet", data, words, out=tmp_path / "others")
    others = medvid.train("unet", data, [*words, "split.same_ids=false"], out=tmp_path / "others")
    assert len(read_unlabelled(others)) == 8
    same = medvid.train("unet", data, [*words, "split.same_ids=true"], out=tmp_path / "same")
    assert list(read_unlabelled(same)) == [name.replace("v", "unlabelled/w") for name in same.splits["train"]]


@pytest.mark.slow
def test_a_run_that_divided_a_patient_by_the_issuer_keeps_its_test_and_is_marked(tmp_path, monkeypatch):
    data = write_cines(tmp_path / "data", [*describe(), *describe(issuer="North")])
    with monkeypatch.context() as earlier:
        earlier.setattr(identity, "pair_across_issuers", lambda cases: ())
        run = medvid.train("cnn", data, QUICK, out=tmp_path / "run")
    stored = yaml.safe_load(run.config_file.read_text("utf-8"))
    del stored["split"]["same_ids"]
    run.config_file.write_text(yaml.safe_dump(stored))
    scored = medvid.evaluate(run, None, QUICK[-1:])
    assert list_scored(scored) == run.splits["test"]
    assert "learnt_before" in scored.record["flaws"]
    medvid.train(resume=run.path)
    assert json.loads((run / "splits.json").read_text("utf-8"))["test"] == list_scored(scored)
