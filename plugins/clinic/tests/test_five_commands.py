"""From an export to results in DICOM, by the commands of the guide."""

import shlex
import shutil
from pathlib import Path

import highdicom
import pydicom
import pytest

from medvid.cli.main import main
from medvid_core.io.tables import read_rows

GUIDE = Path(__file__).parents[3] / "docs/how-to/hospital.md"


@pytest.mark.slow
def test_each_study_gets_a_report_with_its_answer(hospital, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(hospital / "export", "export")
    used = [row for row in read_rows(hospital / "truth.csv") if row["use"] == "yes"]
    labels = {
        f"{pydicom.dcmread(Path('export', r['file'])).AccessionNumber},{r['resting_ejection_fraction']}" for r in used
    }
    Path("labels.csv").write_text("\n".join(["AccessionNumber,EF", *labels]))
    for line in GUIDE.read_text("utf-8").split("```")[1].splitlines()[1:]:
        main([*shlex.split(line)[1:], *["preset=small"] * ("--model" in line)])  # no download
    uids = {row["study_id"]: pydicom.dcmread(row["file"]).StudyInstanceUID for row in read_rows(Path("manifest.csv"))}
    rows = read_rows(Path("predictions/predictions.csv"))
    predicted = {uids[row["case_id"]]: float(row["predicted/ejection_fraction"]) for row in rows}
    reported = {
        report.StudyInstanceUID: report.content.get_image_measurement_groups()[0].get_measurements()[0].value
        for report in map(highdicom.sr.srread, Path("predictions").rglob("report.dcm"))
    }
    assert len(reported) == 4
    assert reported == pytest.approx(predicted, abs=0.05)
