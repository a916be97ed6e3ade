"""Tables for CardioBench, from tables such as evaluate and predict write. Real runs: test_public_data.py."""

import json
from pathlib import Path

import pytest

from medvid.cli.main import main
from medvid.statistics.decisions import YOUDEN


@pytest.fixture
def bench(tmp_path, monkeypatch):
    """Run the command on a table with spaces for line breaks, and return all files in that form."""
    monkeypatch.chdir(tmp_path)

    def run(table, words, file="cases.csv"):
        Path(file).write_text(table.replace(" ", "\n"))
        main(["cardiobench", ".", *words.split()])
        out = Path("cardiobench")
        return {p.relative_to(out).as_posix(): " ".join(p.read_text("utf-8").split()) for p in out.rglob("*.csv")}

    return run


EF = "case_id,predicted/ejection_fraction"
ASD = "case_id,p/label/normal,p/label/ASD ASD/7,0.75,0.25"
GRADES = "case_id,p/label/none,p/label/mild,p/label/severe 13s1_2,0.5,0.25,0.25"
ANY = "--column p/label/mild --column p/label/severe --threshold 0.5"


@pytest.mark.parametrize(
    ("table", "words", "expected"),
    [
        (f"{EF} Videos/0X1.avi,55 0X2,", "EchoNet-Dynamic/EF", "FileName,EF_pred 0X1,55.0"),
        (f"{EF} PSAX/C-D-4,55", "EchoNet-Pediatric/EF", "FileName,EF_pred,view C-D-4.avi,55.0,PSAX"),
        (f"{EF} patient0027/2CH,50 patient0027/4CH,61", "CAMUS/EF", "patient_id,EF_pred patient0027,55.5"),
        ("case_id,predicted/m/lvesd,predicted/m/lvedd 0X,3,4", "EchoNet-LVH/LVIDd", "HashedFileName,LVIDd_pred 0X,4.0"),
        (f"{EF} 0X1,0.5", "EchoNet-Dynamic/EF", "FileName,EF_pred 0X1,50.0"),
        ("case_id,predicted/lvidd_mm 0X,45", "EchoNet-LVH/LVIDd", "HashedFileName,LVIDd_pred 0X,4.5"),
        (GRADES, f"TMED2/AS {ANY}", "study_id,as_pred,prob_as 13s1,1,0.5"),
        (
            "case_id,p/stemi/0,p/stemi/1 ES15_A4C,0.4,0.6",
            "HMCQU/stemi --threshold 0.7",
            "unique_id,stemi_pred,prob_stemi,view ES15_A4C,0,0.6,A4C",
        ),
        (ASD, "CardiacNet/ASD --threshold 0.2", "unique_id,asd_pred,prob_asd 7,1,0.25"),
        (
            "case_id,p/v/4CH,p/v/psax_mv,p/v/psax_av,p/v/SSN 1s1_1,0.375,0.25,0.25,0.125 1s1_2,0.25,0,0,0.75",
            "TMED2/view",
            "query_key,view_pred,prob_A2C,prob_A3C,prob_A4C,prob_PSAX,prob_PLAX "
            "1s1_1.png,PSAX,0.0,0.0,0.375,0.5,0.0 1s1_2.png,Other,0.0,0.0,0.25,0.0,0.0",
        ),
    ],
)
def test_keys_and_columns(bench, table, words, expected):
    assert bench(table, words) == {f"{words.split()[0]}/medvid.csv": expected}


def test_wall_motion_has_a_file_for_each_view(bench):
    assert bench("case_id,p/x/rwma patient148_A2C,0.75 patient148_A4C,0.25", "segrwma/RWMA --threshold 0.5") == {
        "segRWMA/rwma/medvid_a2c.csv": "patient_id,rwma_pred,prob_rwma patient148,1,0.75",
        "segRWMA/rwma/medvid_a4c.csv": "patient_id,rwma_pred,prob_rwma patient148,0,0.25",
    }


def test_missing_rows_are_counted_and_the_split_is_lowered(bench, capsys):
    Path("list.csv").write_text("FileName,EF,Split\n0XA,50,TEST\n0XB,51,TEST\n0XC,52,TRAIN")
    with pytest.raises(SystemExit):
        bench(f"{EF} 0XC,55", "EchoNet-Dynamic/EF --truth list.csv", "predictions.csv")
    files = bench(f"{EF} 0XA,55 0XC,55", "EchoNet-Dynamic/EF --truth list.csv", "predictions.csv")
    assert files["EchoNet-Dynamic/FileList.csv"] == "FileName,EF,Split 0XA,50,test 0XB,51,test 0XC,52,train"
    said = capsys.readouterr().out
    assert "1 of the 2 test keys of list.csv" in said
    assert "missing: 0XB" in said
    assert "tests 1277 rows, not 2" in said


def test_the_threshold_from_validation_holds_for_the_same_kind_of_answer(bench):
    fit = {"output": "label", "answers": "single videos", "thresholds": {"normal": {YOUDEN: 0.8}, "ASD": {YOUDEN: 0.2}}}
    Path("summary.json").write_text(
        json.dumps({"model": {"calibration": [fit], "pooling": {"pool": "top", "views": []}}})
    )
    with pytest.raises(SystemExit):
        bench(ASD, "CardiacNet/ASD")
    Path("summary.json").write_text(json.dumps({"model": {"calibration": [fit], "pooling": {}}}))
    assert bench(ASD, "CardiacNet/ASD")["CardiacNet/ASD/medvid.csv"].endswith(" 7,1,0.25")


def test_a_renamed_class_keeps_its_threshold_and_a_merged_one_has_none(bench, capsys):
    def mapped(*names):
        fit = {"output": "label", "answers": "single videos", "thresholds": {"hole": {YOUDEN: 0.2}, "ASD": {YOUDEN: 1}}}
        mapping = {"outputs": {"label": {"classes": {"ASD": {"model": names}}}}}
        Path("summary.json").write_text(
            json.dumps({"model": {"calibration": [fit], "pooling": {}}, "mapping": mapping})
        )
        return bench(ASD, "CardiacNet/ASD")["CardiacNet/ASD/medvid.csv"]

    with pytest.raises(SystemExit):
        mapped("hole", "ASD")
    assert "merged classes" in capsys.readouterr().err
    assert mapped("hole").endswith(" 7,1,0.25")


def test_nothing_is_overwritten(bench):
    first = bench(f"{EF} patient1,50", "CAMUS/EF")
    with pytest.raises(SystemExit):
        bench(f"{EF} patient1,60", "CAMUS/EF")
    assert bench(f"{EF} patient1,60", "CAMUS/EF --name my-model").items() > first.items()


@pytest.mark.parametrize(
    ("table", "words", "said"),
    [
        (ASD, "CardiacNet/ASD", "no threshold from validation"),
        (ASD, "CardiacNet/ASD --threshold 50", "from 0 to 1"),
        (ASD, "CardiacNet/EF", "CardiacNet/PAH"),
        (ASD, "CardiacNet/view", "needs one output"),
        (GRADES, "TMED2/AS", "Name it with --column"),
        (GRADES, "TMED2/AS --name my_model", "underscore"),
        (f"{GRADES} 13s1_3,1,0,0", f"TMED2/AS {ANY}", "study.pool=mean"),
        (f"{EF} a/x,1 b/x,2", "EchoNet-Dynamic/EF", "the same FileName"),
        (f"{EF} x,1", "EchoNet-Pediatric/EF", "one of the views"),
        (f"{EF},model x,1,a y,2,b", "EchoNet-Dynamic/EF", "several models"),
        (f"{EF},true/ef x,1,2", "EchoNet-Dynamic/EF --column true/ef", "no such prediction"),
    ],
)
def test_refusals(bench, capsys, table, words, said):
    with pytest.raises(SystemExit):
        bench(table, words)
    assert said in capsys.readouterr().err
    assert not Path("cardiobench").exists()
