"""``data collect``: what each file is taken for, whose it is, and which labels it gets."""

import os
import shlex
import shutil
import sys
import zlib
from pathlib import Path

import numpy as np
import pytest
from pydicom import Dataset, examples
from pydicom.dataset import FileMetaDataset
from pydicom.uid import ExplicitVRLittleEndian, ImplicitVRLittleEndian, UltrasoundMultiFrameImageStorage

from medvid import open_dataset
from medvid.cli.main import main
from medvid.system.progress import Progress
from medvid.testing.subject import find_heavy_imports
from medvid_clinic.collect import kinds, scan
from medvid_clinic.collect.inspection import read_record
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows
from medvid_standard.datasets import Media, manifest


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def refusal(capsys):
    def run(*words):
        with pytest.raises(SystemExit, match="2"):
            main(words)
        return capsys.readouterr().err

    return run


def item(**elements):
    dataset = Dataset()
    dataset.update(elements)
    return dataset


def noise(seed, frames=10, side=32):
    return np.random.default_rng(seed).integers(40, 200, (frames, side, side), np.uint8)


def write(name, study=1, pixels=None, syntax=ExplicitVRLittleEndian, **elements):
    """Write a cine, or a report if it has content; by default each study has a patient of its own."""
    seed = zlib.crc32(os.fsencode(name))
    dataset = item(SOPInstanceUID=f"1.9.{seed}", StudyInstanceUID=f"1.8.{study}", StudyDate=f"201103{study:02}")
    dataset.update({"PatientID": f"SECRET{study}", "AccessionNumber": f"00{study}"})
    dataset.SOPClassUID = "1.2.840.10008.5.1.4.1.1.88.33"
    dataset.file_meta = FileMetaDataset(item(TransferSyntaxUID=syntax))
    if "ContentSequence" not in elements:
        dataset.SOPClassUID = UltrasoundMultiFrameImageStorage
        pixels = noise(seed) if pixels is None else pixels
        dataset.set_pixel_data(pixels, "RGB" if pixels.ndim == 4 else "MONOCHROME2", 8, generate_instance_uid=False)
    dataset.update(elements)
    path = Path("export", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    dataset.save_as(path, enforce_file_format=True)
    return path


def collect(*words, root="export"):
    """Return the rows of the manifest and of files.csv, both by path."""
    main(["data", "collect", str(root), "--overwrite", *words])
    files = {row["path"]: row for row in read_rows(Path("files.csv"))}
    paths = {row["case_id"]: path for path, row in files.items()}
    return {paths[row["case_id"]]: row for row in read_rows(Path("manifest.csv"))}, files


def column(rows, name):
    return [row[name] for row in rows.values()]


def table(text):
    Path("labels.csv").write_text(text, "utf-8")
    return "--labels", "labels.csv"


def code(value, scheme="DCM"):
    return [item(CodeValue=value, CodingSchemeDesignator=scheme)]


@pytest.mark.slow
def test_every_file_is_what_its_maker_says(hospital, capsys):
    rows, files = collect(root=hospital / "export")
    truth = list(read_rows(hospital / "truth.csv"))
    unknowable = {"listed in DICOMDIR, but not there": "missing", "cut off in the middle": "damaged"}
    assert len(truth) == 26
    for true in truth:
        expected = [unknowable.get(true["why"], true["kind"]), true["use"], true["copy_of"]]
        assert [files[true["file"]][name] for name in ("kind", "used", "copy_of")] == expected, true
    for theirs, ours, count in (("patient", "group_id", 3), ("study", "study_id", 4)):
        pairs = {(true[theirs], rows[true["file"]][ours]) for true in truth if true["use"] == "yes"}
        assert len(pairs) == len({*column(rows, ours)}) == count
    assert {(row["visit_time"], row["ejection_fraction"]) for row in rows.values()} == {("0", ""), ("394", "41")}
    assert "FAKE" not in str(capsys.readouterr()) + str(column(files, "reason"))


def test_a_disc_copied_by_hand_misses_no_more_files(hospital):
    for name in scan.walk(hospital / "export"):
        copy = Path("export", "disc", name.lower() + ";1")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(hospital / "export" / name, copy)
    assert column(collect()[1], "kind").count("missing") == 1
    assert len(open_dataset("manifest.csv", targets=("ejection_fraction",)).cases) == 8


def regions(*specs):
    names = ("RegionSpatialFormat", "RegionDataType", "RegionLocationMinX0", "RegionLocationMaxX1")
    return {"SequenceOfUltrasoundRegions": [item(**dict(zip(names, spec, strict=False))) for spec in specs]}


@pytest.mark.parametrize(
    ("elements", "kind", "against"),
    [
        ({"ImageType": "ORIGINAL", "UltrasoundColorDataPresent": 1}, "cine", []),
        ({"SOPClassUID": "1.2.840.10008.5.1.4.1.1.3"}, "cine", []),
        ({"SOPClassUID": "1.2.840.10008.5.1.4.1.1.7.4", "Modality": "US"}, "capture", [""]),
        ({"SOPClassUID": "1.2.840.10008.5.1.4.1.1.77.1.1.1"}, "other modality", ["other"]),
        ({"ImageType": ["A", "B", "", "0015"]}, "spectral", [""]),
        ({"ImageType": ["A", "B", "", "0020"]}, "m-mode", [""]),
        ({"ImageType": ["A", "B", "", "0040"]}, "3d", [""]),
        ({"ImageType": ["A", "B", "", "0101"]}, "colour", ["colour"]),
        ({"ImageType": ["A", "B", "INVALID"]}, "invalid", [""]),
        (regions((1, 1), (3, 3)), "spectral", [""]),
        (regions((1, 1), (1, 2)), "colour", ["colour"]),
        (regions((1, 1, 0, 15), (1, 1, 16, 31)), "colour", ["colour"]),
        (regions((1, 1, 0, 25), (1, 1, 5, 20), (1, 13, 26, 31), (4, 10)), "cine", []),
        ({"StageNumber": 1, "StageName": "Ruhe"}, "cine", []),
        ({"StageNumber": 2}, "cine", ["stress"]),
        ({"StageName": "Pre Peak"}, "cine", ["stress"]),
        ({"StageNumber": 1, "StageCodeSequence": code("434161005", "SCT")}, "cine", ["stress"]),
        ({"StageCodeSequence": code("F-01604", "SRT")}, "cine", []),
        ({"StageCodeSequence": code("F-01602", "SRT")}, "cine", []),
        ({"StageCodeSequence": code("P5-01201", "SRT")}, "cine", []),
        ({"pixels": noise(0, 9), "FrameTime": 40}, "cine", ["short"]),
        ({"pixels": noise(0, 4), "FrameTime": 100}, "cine", []),
        ({"pixels": noise(0, 1).repeat(10, 0)}, "still", [""]),
        ({"NumberOfFrames": 11}, "damaged", [""]),
    ],
)
def test_kinds(elements, kind, against):
    record = read_record(write("a", **elements))
    assert (record.kind, [*record.exclusions]) == (kind, against)


@pytest.mark.parametrize("tint", [(1, 1, 1), (1, 0.75, 0.4), (0.8, 0.8, 1)])
@pytest.mark.parametrize("jet", [(220, 30, 0), (0, 40, 220)])
def test_flow_is_told_from_tints_logos_and_traces(tint, jet):
    images = (noise(0, 8, 100)[..., None] * tint).astype(np.uint8)
    images[:, 10:25, 10:25] = jet
    for frame in range(8):
        images[frame, 80 + frame] = (0, 255, 0)
    assert kinds.measure_flow_fraction(images) == 0
    images[:4, 40:60, 40:60] = jet
    assert kinds.measure_flow_fraction(images) == pytest.approx(0.04, rel=0.1)
    assert read_record(write("a", pixels=images)).kind == "colour"


def test_a_real_grey_cine_stored_in_colour():
    record = read_record(examples.get_path("ybr_color"))
    assert (record.kind, record.exclusions, record.frames, record.metadata["vendor"]) == ("cine", {}, 30, "sonosite")


def test_files_with_one_fault_have_one_reason_whatever_their_sizes():
    paths = [write(str(frames), pixels=noise(0, frames), NumberOfFrames=20) for frames in (10, 12)]
    (reason,) = {read_record(path).exclusions[""] for path in paths}
    assert reason.startswith("The DICOM file declares more frames than it holds")
    with pytest.raises(DataError, match=f"The DICOM file of {paths[0].stat().st_size:,} bytes declares"):
        Media("dicom", (paths[0],)).read_header()


def test_copies():
    write("a", SOPInstanceUID="1.1")
    write("b", pixels=noise(1, 12), SOPInstanceUID="1.1")
    write("c", pixels=noise(1, 12), syntax=ImplicitVRLittleEndian, DataSetTrailingPadding=bytes(8))
    write("d", pixels=noise(2))
    write("e", pixels=noise(2), StageNumber=3)
    write("f", SOPInstanceUID="1.2", NumberOfFrames=20)  # a damaged copy must not displace the sound one
    write("g", SOPInstanceUID="1.2")
    rows, files = collect()
    assert [*rows] == ["b", "g"]
    assert column(files, "copy_of") == ["b", "", "b", "e", "", "", ""]


def test_patients_are_joined_through_unused_files_and_recordings():
    write("a", 1, IssuerOfPatientID="HERE")
    write("b", 2, noise(0))
    write("c", 3)
    write("d", 4, PatientID="SECRET1", IssuerOfPatientID="ELSEWHERE")
    write("still", 1, noise(1)[0], PatientID="SECRET2")
    write("twin", 3, noise(0))
    rows, _ = collect()
    a, b, c, d = column(rows, "group_id")
    assert a == b == c != d
    assert column(rows, "visit_time") == ["0", "1", "2", "0"]


def test_a_patient_stays_one_if_only_some_studies_name_the_issuer():
    for study, (issuer, born) in enumerate([("", "19610302"), ("PACS", "19610302"), ("ELSEWHERE", "19700101")], 1):
        write(f"{study}", study, PatientID="SECRET", IssuerOfPatientID=issuer, PatientBirthDate=born)
    a, b, c = column(collect()[0], "group_id")
    assert a == b != c


def test_a_missing_issuer_divides_no_patient_without_a_birth_date():
    for study, issuer in enumerate(["", "PACS"], 1):
        write(f"{study}", study, PatientID="SECRET", IssuerOfPatientID=issuer)
    first, second = column(collect()[0], "group_id")
    assert first == second


def test_an_anonymisers_placeholders_join_nobody(capsys):
    for study in range(1, 5):
        write(f"{study}", study, StudyInstanceUID="1.1", SOPInstanceUID="1.2")
        write(f"bare{study}/a", StudyInstanceUID="", PatientID="")
    rows, _ = collect()
    assert [len({*column(rows, name)}) for name in ("case_id", "study_id", "group_id")] == [8, 8, 8]
    assert "no PatientID in 4 cines" in capsys.readouterr().out


def test_metadata_and_no_identifier_outside_the_paths(capsys):
    write("SECRET/a", Manufacturer="GEMS Ultrasound", PatientBirthDate="19610302", ViewName="SECRET", PatientSex="F")
    write("SECRET/b", Manufacturer="GE Vingmed", PatientAge="104Y", ViewName="4CH", StageName="SECRET", StageNumber=1)
    write("SECRET/c", Manufacturer="Philips", PatientAge="018M", ViewCodeSequence=code("399139001", "SCT"))
    write("SECRET/d", NumberOfFrames=99)
    rows, files = collect(*table("MRN,name,EF\nSECRET1,SECRET,50\nSECRET9,SECRET,40"))
    assert column(rows, "vendor") == ["ge", "ge", "philips"]
    assert column(rows, "age_band") == ["40 to 49", "90 and over", "0 to 9"]
    assert column(rows, "view") == ["", "a4c", "plax"]
    text = str([row | {"file": "", "path": ""} for row in (*rows.values(), *files.values())])
    text += str(capsys.readouterr()) + next(Path("cache").rglob("*.jsonl")).read_text("utf-8")
    assert "file fits 1 row of the table (3)" in text
    assert [word for word in ("SECRET", "20110301", "2011-03", "19610302", "1.8.1") if word in text] == []


def modifier(name, value, scheme="DCM"):
    return item(ValueType="CODE", ConceptNameCodeSequence=code(name, scheme), ConceptCodeSequence=code(value))


def number(value, *children, loinc="18043-0", unit="%"):
    made = item(ValueType="NUM", ConceptNameCodeSequence=code(loinc, "LN"), ContentSequence=[*children])
    made.MeasuredValueSequence = [item(NumericValue=value, MeasurementUnitsCodeSequence=code(unit, "UCUM"))]
    return made


def group(*children):
    return item(ValueType="CONTAINER", ContentSequence=[*children])


EF = "ejection_fraction"


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ([number(50), group(group(number(55))), number(0), number(9, unit="cm")], {EF: "52.5"}),
        ([number(50), number(60, modifier("121404", "121410"))], {EF: "60"}),
        ([number(50), number(44, loinc="79991-6")], {EF: "44", f"{EF}_method": "biplane"}),
        ([number(70, modifier("G-C036", "125209", "SRT"))], {EF: None, f"{EF}_teichholz": "70"}),
        ([number(50), group(modifier("18139-6", "434161005"), number(75))], {EF: "50"}),
        ([number(50, loinc="79993-2"), number(44, loinc="79990-8")], {EF: "44", f"{EF}_method": "3d"}),
        ([number(9, loinc=each, unit="mm") for each in ("79969-2", "80031-8")], {"ivsd": "0.9", "lvpwd": "0.9"}),
        ([number(50, modifier("111001", "medvid"))], {EF: None}),
        ([number(48, modifier("370129005", "125209"), loinc="29436-3", unit="mm")], {"lvidd": "4.8"}),
    ],
)
def test_measurements_of_reports(content, expected):
    write("a")
    write("report", ContentSequence=content)
    row = collect()[0]["a"]
    assert {name: row.get(name) for name in expected} == expected


def test_neither_stages_nor_sources_of_labels_are_mixed():
    for stage in (1, 2, 3):
        write(f"{stage}", StageNumber=stage)
    write("report", ContentSequence=[number(50)])
    rows, _ = collect(*table("accession,EF,label\n001,60,ill"), "--include", "stress")
    assert len({*column(rows, "study_id")}) == 3
    assert (column(rows, EF), column(rows, f"report_{EF}")) == (["60", "", ""], ["50", "", ""])
    assert column(rows, "label") == ["ill"] * 3


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("StudyInstanceUID,EF\n1.8.2,40\n1.8.1,55.5\n1.8.2,40.0\n1.8.3,NA", ""),
        ("\ufeffEcho lab;\n\nAccession No.;LVEF (%)\r\n'001;55,5 %\r\n002;40\r\n", ""),
        ("Patient ID,date,ef\nSECRET1,1.3.2011,55.5\nSECRET2,2011-03-02 10:00,40\nSECRET3,20120303,9", ""),
        ("MRN\tEcho date\tEF\nsecret1\t01-Mar-11\t55,5\nSECRET2\t2/3/2011\t40\nSECRET3\t25/3/2009\t9", ""),
        ("accession,EF\n1,55.5\n2,40\n3,-1", ""),
        ("file,ef\nx\\1,55.5\n./x/2,40", ""),
        ("Order,Result\n001,55.5\n002,40\n3,9", "--on accession=order --columns ejection_fraction=Result"),
    ],
)
def test_labels_of_a_table(text, words):
    for study in (1, 2, 3):
        write(f"x/{study}", study)
    assert column(collect(*table(text), *words.split())[0], EF) == ["55.5", "40", ""]


@pytest.mark.parametrize(
    ("text", "message", "advice"),
    [
        ("Order,EF\n001,5", "--on accession=COLUMN", "--on accession=Order"),
        ("accession,Finding\n001,a", "--columns label=COLUMN", "--columns label=Finding"),
        ("accession,EF,LVEF\n001,5,6", "second column", "--columns EF other=LVEF"),
        ("accession,MRN,EF\n7,SECRET1,5", "Ids must match", "--on patient=MRN"),
        ("MRN,day,EF\nSECRET1,20110301,5\nSECRET1,20120301,6", "rows 2 and 3", "--on patient date=day"),
        ("accession,MRN,EF\n002,SECRET2,5", "fits 2 patients", "--on accession patient"),
        ("MRN,date,EF\nSECRET1,03/01/2011,5", "ambiguous", ""),
        ("accession,EF\n1.23E+15,5", "rounded", ""),
        ("accession,EF\n001,50-55", "row 2", ""),
    ],
)
def test_doubtful_tables_are_refused_with_advice_that_works(refusal, text, message, advice):
    write("a"), write("b", 2), write("c", 3, AccessionNumber="002")
    said = refusal("data", "collect", "export", *table(text))
    assert message in said
    assert "SECRET" not in said
    if advice:
        main(["data", "collect", "export", *table(text), *advice.split()])


def test_ids_without_their_zeros_and_dates_that_are_not_compared(refusal, capsys):
    write("a"), write("b", 2), write("c", 3, AccessionNumber="02")
    assert "row 3 fits 2 patients whose ids differ" in refusal(
        "data", "collect", "export", *table("accession,EF\n1,5\n2,6")
    )
    collect(*table("accession,EF\n1,50"))
    assert "only in case or leading zeros: they were joined" in capsys.readouterr().out
    collect(*table("MRN,DOB,seen,EF\nSECRET1,1950-01-01,2009-01-01,50"))
    assert "add --on patient date=seen" in capsys.readouterr().out


def test_a_column_may_name_the_usual_unit():
    write("a")
    row = collect(*table("accession,EDV (ml),IVSd_cm,LVIDd [mm]\n001,120,0.9,48"))[0]["a"]
    assert [row.get(name) for name in ("edv", "ivsd", "lvidd")] == ["120", "0.9", None]


def test_a_split_need_not_cover_the_export():
    write("a"), write("b", 2), write("c", 3)
    rows, files = collect(*table("accession,EF,split\n001,50,train\n002,60,test"))
    assert column(rows, "split") == ["train", "test"]
    assert "no split" in files["c"]["reason"]


def test_odd_labels_are_pointed_out(capsys):
    write("a"), write("b", 2), write("c", 3)
    collect(*table("accession,label,EF\n001,l\xe9ger,0.5\n002,le\u0301ger,0.6\n003,LEGER,0.7"))
    said = capsys.readouterr().out
    assert "LEGER (1 cine), léger (2 cines)" in said
    assert "is 0.6: is it in %?" in said


def test_only_changed_files_are_read_again(monkeypatch, change_key):
    write("a"), write("b"), write("report", ContentSequence=[number(50)])
    first, read = collect(), []
    with next(Path("cache").rglob("*.jsonl")).open("a") as cache:
        cache.write('\n["torn", {"ki')
    monkeypatch.setattr(scan, "read_record", lambda path: read.append(path.name) or read_record(path))
    assert collect() == first
    write("b", StageNumber=2)
    assert [*collect()[0]] == [*collect()[0]] == ["a"]
    assert read == ["b"]
    change_key()
    assert collect()[0]["a"]["group_id"] != first[0]["a"]["group_id"]


@pytest.mark.exhaustive
@pytest.mark.slow
def test_several_processes_without_a_cache_find_the_same(monkeypatch, capsys):
    names = [write(f"{k}", 1 + k % 9).name for k in range(40)]
    alone = scan.scan(Path("export"), names, Progress())
    monkeypatch.setenv("XDG_CACHE_HOME", "export/0")
    monkeypatch.setattr(scan, "FILES_PER_WORKER", 1)
    assert scan.scan(Path("export"), names, Progress(), 2) == alone
    assert "not cached" in capsys.readouterr().err


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's file names")
def test_odd_files_cost_only_themselves():
    for name in ("-a [1],ü", "1.2.840.5", "b.jpg", "c ", "d\udcfc"):
        write(name)
    os.mkfifo("export/pipe")
    Path("export/loop").symlink_to(".")
    Path("export/link").symlink_to("gone")
    Path("export/DICOMDIR").write_text("rubbish")
    assert len(collect(*table("accession,EF\n001,50"))[1]) == 8
    main(["data", "collect", "export", "--labels", "labels.csv", "--out", "export/manifest.csv"])
    index = open_dataset("export", targets=(EF,))
    assert (len(index.cases), index.skipped) == (2, {})


def test_nothing_is_overwritten(refusal):
    write("a", StageNumber=2)
    assert "files.csv says why" in refusal("data", "collect", "export")
    assert "--overwrite" in refusal("data", "collect", "export", "--include", "stress")
    assert [*collect("--include", "stress")[0]] == ["a"]
    assert "holds the labels" in refusal("data", "collect", "export", "--labels", "files.csv", "--overwrite")


def test_a_raw_export_points_to_collect(refusal):
    write("deep/in/here/IM1")
    main(shlex.split(refusal("--model", "unet", "--data", "export").splitlines()[1].rpartition("medvid-run")[2]))
    assert Path("manifest.csv").is_file()


def test_folders_of_patients_are_not_taken_for_classes(refusal):
    for k in range(6):
        write(f"p{k // 2}/{k}.dcm", 1 + k // 2)
    assert "data collect" in refusal("--model", "unet", "--data", "export")
    assert len(open_dataset("export", classes=("p0", "p1", "p2")).cases) == 6


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("name", ["EF", "label"])
def test_the_printed_commands_work(name, capsys):
    def printed(*starts):
        lines = capsys.readouterr().out.splitlines()
        return [shlex.split(line)[2:] for line in lines if line.startswith(starts)]

    for k in range(14):
        write(f"{k}", 1 + k // 2)
    labels = table(f"accession,{name}\n" + "".join(f"00{k},{40 + k % 2}\n" for k in range(1, 7)))
    main(["data", "collect", "export", *labels, "--out", "my tables/all.csv"])
    check, train = printed("next", "then")
    main(check)
    main([*train, "train.max_steps=1", "--out", "RUN"])
    collect()
    main(*printed("or "))
    assert len([path for path in Path("predictions").iterdir() if path.is_dir()]) == 7


@pytest.mark.slow
def test_processes_that_read_files_import_no_torch():
    assert "torch" not in find_heavy_imports(("medvid_clinic.collect.inspection",))


def test_slices_of_cardiac_mr_read_back_as_they_were_listed(capsys):
    mr = {"SOPClassUID": "1.2.840.10008.5.1.4.1.1.4", "Modality": "MR", "SeriesInstanceUID": "1.7"}
    slices = [noise(seed, 3) for seed in range(4)]
    for z, t in np.ndindex(2, 3):
        write(f"flat/{t}{z}", 1, slices[z][2 - t], TriggerTime=400 - 200 * t, ImagePositionPatient=[0, 0, z], **mr)
    shutil.copy("export/flat/00", "export/flat/copy")
    write("flat/localiser", 1, noise(9)[0], ImagePositionPatient=[0, 50, 0], **mr)
    stored = [(z, t) for t in (1, 2, 0) for z in (2, 3)]
    groups = [
        item(
            PlanePositionSequence=[item(ImagePositionPatient=[0, 0, z])],
            CardiacSynchronizationSequence=[item(NominalCardiacTriggerDelayTime=200 * t)],
        )
        for z, t in stored
    ]
    write("flat/many", 2, np.array([slices[z][t] for z, t in stored]), PerFrameFunctionalGroupsSequence=groups, **mr)
    write("echo", 3)
    collect()
    said = capsys.readouterr().out
    assert "9 other modality: not ultrasound (--include other)" in said
    assert "omits 9 MR files" in said
    assert "--include other" in said
    Path("labels.csv").write_text("PatientID,label\nSECRET1,a\nSECRET2,b\nSECRET3,a\n")
    main(["data", "collect", "export", "--overwrite", "--include", "other", "--labels", "labels.csv"])
    assert [row["path"] for row in read_rows(Path("files.csv")) if row["used"] == "no"] == [
        "flat/localiser",
        "flat/copy",
    ]
    cases = open_dataset("manifest.csv").cases[1:]
    found = {read_images(case.streams["video"], range(3))[..., 0].tobytes(): case for case in cases}
    ordered = [found[pixels.tobytes()] for pixels in slices]
    assert [(case.targets["label"], case.fps, case.notes) for case in ordered[1:]] == [
        (0, 5, ()),
        (1, 5, ()),
        (1, 5, ()),
    ]
    assert ordered[0].group_id == ordered[1].group_id != ordered[2].group_id == ordered[3].group_id


def test_an_export_of_mr_alone_needs_no_option_and_may_spread_a_series():
    mr = {"SOPClassUID": "1.2.840.10008.5.1.4.1.1.4", "Modality": "MR", "SeriesInstanceUID": "1.7"}
    slices = [noise(seed, 3) for seed in range(2)]
    for number, (z, t) in enumerate(np.ndindex(2, 3)):
        tags = {"TriggerTime": 200 * t, "ImagePositionPatient": [0, 0, z], "InstanceNumber": number}
        write(f"disc/{number // 4}/{number}", 1, slices[z][t], **tags, **mr)
    Path("labels.csv").write_text("PatientID,label\nSECRET1,a\n")
    main(["data", "collect", "export", "--labels", "labels.csv"])
    assert [row["cine"] for row in read_rows(Path("manifest.csv"))] == ["frame-1", "frame-1-up-1"]
    cases = manifest.unlabelled(Path("manifest.csv"), manifest.ManifestConfig()).cases
    np.testing.assert_array_equal([read_images(case.streams["video"], range(3))[..., 0] for case in cases], slices)
