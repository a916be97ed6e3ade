"""MIMIC-IV-ECHO: the join, the labels and the split."""

import gzip
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
from pydicom import Dataset
from pydicom.uid import UltrasoundMultiFrameImageStorage

from medvid import open_dataset
from medvid.cli.main import main
from medvid_clinic.collect.mimic_tables import get_measurement
from medvid_clinic.datasets import mimic_iv_echo as mimic
from medvid_core.errors import DataError
from medvid_standard.formats import dicom

EF = "ejection_fraction"


@pytest.fixture
def root(tmp_path, monkeypatch):
    """Twelve studies of twelve people, with tables as third parties keep them."""
    monkeypatch.chdir(tmp_path)
    root = tmp_path / "1.0"
    (root / "meta").mkdir(parents=True)
    (root / "files").mkdir()
    records, studies = "dicom_filepath,study_id,subject_id\n", "measurement_id,study_id\n"
    measured = "result,measurement,test_type,measurement_id\n"
    for k in range(12):
        dataset = Dataset()
        dataset.SOPClassUID = UltrasoundMultiFrameImageStorage
        dataset.set_pixel_data(np.random.default_rng(k).integers(0, 255, (10, 32, 32), np.uint8), "MONOCHROME2", 8)
        dataset.save_as(root / "files" / f"9{k}_1.dcm", enforce_file_format=True)
        records += f"9{k}_1.dcm,9{k},{k}\n"
        studies += f"7{k}.0,9{k}\n"
        measured += f"{40 + k},lvef,tte,7{k}\n{('Severe', 'None', 'Mild-mod [1-2+]', '')[k % 4]},regurg,tte,7{k}\n"
    (root / "meta/echo_record_list.csv").write_text(records)
    (root / "meta/echo_study_list.csv").write_text(studies)
    (root / "structured-measurement.csv.gz").write_bytes(gzip.compress(measured.encode()))
    return root


@pytest.mark.slow
def test_the_synthetic_data_set(hospital):
    root = hospital / "mimic-iv-echo" / "1.0"
    index = open_dataset(root)
    assert [case.targets[EF] for case in index.cases] == [62, 62, 42.5, 42.5]
    assert "1 of type stress (see dataset.test_types), 1 without a report" in str(index.notes[0])
    both = open_dataset(root, test_types=("tte", "stress"))
    assert [case.targets[EF] for case in both.cases[4:]] == [58, 58]
    assert open_dataset(root, test_types=("tte", "stress")) == both  # from the cache
    assert len(mimic.unlabelled(root, mimic.MimicConfig()).cases) == 8
    probed = [dicom.probe(case.streams["video"].paths[0]) for case in both.cases]
    assert [case.regions for case in both.cases] == [info.regions for info in probed]


@pytest.mark.parametrize(
    ("report", "name", "value"),
    [
        ({"lvef": "40", "lvef_3d": "47", "biplane_lvef": "51"}, EF, 51),
        ({"lvef": "40", "lvef_3d": "47", "biplane_lvef": "510"}, EF, 47),
        ({"lvef": "40", "lvef_upper": "45"}, EF, 42.5),
        ({"lvef_upper": "45"}, EF, 45),
        ({"lvef": ">55"}, EF, None),
        ({"septal_thickness": "11"}, "ivsd", 1.1),
        ({"septal_thickness": "1.1"}, "ivsd", 1.1),
        ({"tr_mmhg": "31"}, "tr_mmhg", 31),
    ],
)
def test_numbers(report, name, value):
    assert get_measurement(report, name)[0] == value


def test_the_split_follows_sha256sum():
    """The digests begin with 6b86, 4e07, 4b22 and 2c62; the limits are 3333 and 4ccc."""
    assert [*map(mimic.assign_split, "1348")] == ["train", "train", "val", "test"]


def test_a_partial_download(root):
    (root / "files/90_1.dcm").unlink()
    (root / "files/91_1.dcm").write_bytes((root / "files/91_1.dcm").read_bytes()[:2000])
    index = open_dataset(root)
    assert {case.group_id: case.targets[EF] for case in index.cases} == {f"{k}": 40 + k for k in range(2, 12)}
    assert [*index.skipped] == ["91_1"]
    assert any(re.search(r"files .*excluded: 1 \(the file is missing\)\.$", str(note)) for note in index.notes)
    table = root / "structured-measurement.csv.gz"
    table.write_bytes(table.read_bytes()[:-20])
    with pytest.raises(DataError, match="Download it again"):
        open_dataset(root)


def test_grades_and_views(root):
    settings = {"label": "regurg", "grades": "grades.csv", "ordinal": True, "views": "views.csv"}
    Path("views.csv").write_text("file,view\nfiles/90_1.dcm,4CH")
    Path("grades.csv").write_text("result,label\nNone,low\nSevere,high\n")
    with pytest.raises(DataError, match=r"lacks \['Mild-mod"):
        open_dataset(root, **settings)
    Path("grades.csv").write_text("result,label\nNone,low\nSevere,high\nMild-mod [1-2+],")
    index = open_dataset(root, **settings)
    assert index.outputs[0].classes == ("low", "high")
    assert {int(case.group_id): case.targets["label"] for case in index.cases} == {0: 1, 1: 0, 4: 1, 5: 0, 8: 1, 9: 0}
    assert [case.view for case in index.cases[:2]] == ["a4c", ""]


def test_collect_points_to_the_labels_of_the_data_set(root, capsys):
    main(["data", "collect", root.name])
    main(shlex.split(capsys.readouterr().out.rpartition("medvid-run")[2]))
    assert "40 to 51" in capsys.readouterr().out


def test_mistakes(root):
    with pytest.raises(DataError, match="Did you mean 'regurg'"):
        open_dataset(root, label="regurk")
    with pytest.raises(DataError, match=r"use dataset\.label"):
        open_dataset(root, targets=("regurg",))
    (root / "meta/echo_study_list.csv").write_text("study_id,note_id\n")
    with pytest.raises(DataError, match="no column measurement_id; it has study_id, note_id"):
        open_dataset(root)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_training_and_prediction(root):
    main(["--model", "cnn", "--data", str(root), "preset=tiny", "train.max_steps=1", "--out", "run"])
    main(["predict", "run", str(root), "--out", "predicted"])
    assert len([path for path in Path("predicted").iterdir() if path.is_dir()]) == 12
