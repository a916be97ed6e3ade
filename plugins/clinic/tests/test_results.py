"""``predict --format dicom``, read back by pydicom, highdicom and dcmqi, and judged by dicom3tools."""

import csv
import json
import math
import re
import shutil
import subprocess
import sysconfig
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import highdicom as hd
import numpy as np
import pydicom
import pytest
import torch
from PIL import Image
from pydicom import uid
from pydicom.pixels.encoders.base import RLELosslessEncoder

from medvid.apply import predict
from medvid.cli.main import main
from medvid.measuring.mask_quality import Quality
from medvid.prediction.cautions import DistributionShift
from medvid.prediction.predictor import Predictor
from medvid_clinic.results import overlay as overlays
from medvid_clinic.results import segmentation
from medvid_clinic.results.objects import make_item
from medvid_clinic.results.writer import DicomWriter
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError, DataError, PluginError, StoppedError
from medvid_core.io.tables import read_rows
from medvid_core.models.build import create_model, make_model_info
from medvid_core.models.calibration import Calibration
from medvid_core.models.info import ModelInfo
from medvid_core.models.saving import save_model
from medvid_core.specs import OutputSpec
from medvid_standard.datasets import manifest
from medvid_standard.datasets.layouts import predicted
from medvid_standard.prepare.staged import Staged
from medvid_standard.prepare.stages import Made, Stage

REAL = Path(__file__).resolve().parents[4] / "shared" / "data"
SIZE = (75, 61)  # a frame of bits ends inside a byte
BEAT = (0.9, 1.0, 0.9, 0.8, 0.7, 0.8)
MASKS = OutputSpec(name="mask", task="segmentation", classes=("background", "LV", "clot"))
EF = OutputSpec(name="ef", task="regression", classes=("ef",), center=(55.0,), scale=(10.0,))


class Known(torch.nn.Module):
    """White is the ventricle and grey the clot; other answers are given, plus the first pixel's grey value."""

    def __init__(self, *outputs, **answers):
        super().__init__()
        info = make_model_info("unet", [MASKS], "tiny", {})
        clip = replace(info.clip, mean=(0.0,) * 3, std=(1.0,) * 3)
        self.medvid = ModelInfo(info.name, info.version, info.config, outputs, clip, info.frames, SIZE)
        self.answers = answers

    def forward(self, batch):
        grey = batch["video"][:, :, :1]
        masks = -50 * (grey - torch.tensor([0, 1, 0.5])[:, None, None]).abs()
        return {"mask": masks} | {name: torch.tensor(v) + 255 * grey[:, 0, :, 0, 0] for name, v in self.answers.items()}


def heart(width=20, length=30, beat=BEAT, corner=0):
    """Half an ellipse with these half axes (the long one doubled) in pixels; only its width beats."""
    y, x = np.indices(SIZE)
    inside = [(((x - 30) / (width * b)) ** 2 + ((y - 64.5) / (2 * length)) ** 2 < 1) & (y < 65) for b in beat]
    pixels = 255 * np.array(inside, np.uint8)
    pixels[1:3, 70:, 50:], pixels[:, 0, 0] = 128, corner
    return pixels


def cine(path, pixels=None, **elements):
    made = make_item(
        SOPClassUID=uid.UltrasoundMultiFrameImageStorage,
        Modality="US",
        PatientName="SECRET^ANN",
        PatientID="SECRET1",
        StudyInstanceUID="1.2.826.77",
        SeriesInstanceUID="1.2.826.77.1",
        StudyDate="20010203",
        FrameTime=50,
        PixelSpacing=[1.5, 1.2],
    )
    made.set_pixel_data(heart() if pixels is None else pixels, "MONOCHROME2", 8)
    made.update(elements)
    path.parent.mkdir(parents=True, exist_ok=True)
    made.save_as(path, enforce_file_format=True)
    return made


def tool(name, *words):
    program = shutil.which(name, path=sysconfig.get_path("scripts"))
    if not program:
        pytest.skip(f"needs {name}, from the dev extra")
    return subprocess.run([program, *map(str, words)], capture_output=True, text=True, errors="replace")


def errors(name, *files):
    done = tool(name, *files)
    found = [line for line in (done.stdout + done.stderr).splitlines() if "Error" in line]
    assert found or done.returncode == 0, done.stderr
    return found


def written(out, kind=""):
    return sorted(out.glob(f"_dicom/*/*{kind}.dcm"))


def only(out, kind):
    (path,) = written(out, kind)
    return path


def assert_valid(out):
    assert written(out)
    assert [(path.name, line) for path in written(out) for line in errors("dciodvfy", path)] == []


def groups(out):
    """The report's groups by their titles, in order."""
    found = hd.sr.srread(only(out, "report")).content.get_image_measurement_groups()
    return {group.tracking_identifier: group for group in found}


def numbers(group):
    return {
        (n.name.value if n.name.scheme_designator == "LN" else n.name.meaning): n.value
        for n in group.get_measurements()
    }


def comments(group):
    return " ".join(each.TextValue for each in group[0].ContentSequence if each.name.meaning == "Comment")


def by_dcmqi(report, tmp_path):
    done = tool("tid1500reader", "--inputDICOM", report, "--outputMetadata", tmp_path / "read.json")
    assert done.returncode == 0, done.stderr
    found = json.loads((tmp_path / "read.json").read_text("utf-8"))["Measurements"]
    return [(n["quantity"]["CodeValue"], float(n["value"])) for g in found for n in g.get("measurementItems") or ()]


def assert_masks(path, source, masks):
    """Frame by frame, through the references: by pydicom, then by highdicom."""
    seg = pydicom.dcmread(path)
    found = np.zeros_like(masks)
    for frame, pixels in zip(seg.PerFrameFunctionalGroupsSequence, seg.pixel_array, strict=True):
        image = frame.DerivationImageSequence[0].SourceImageSequence[0]
        assert image.ReferencedSOPInstanceUID == source.SOPInstanceUID
        binary = seg.SegmentationType == "BINARY"
        value = frame.SegmentIdentificationSequence[0].ReferencedSegmentNumber if binary else 1
        found[image.ReferencedFrameNumber - 1] += value * pixels
    np.testing.assert_array_equal(found, masks)
    frames = list(range(1, len(masks) + 1))
    found = hd.seg.segread(path).get_pixels_by_source_frame(source.SOPInstanceUID, frames, combine_segments=True)
    np.testing.assert_array_equal(found, masks)


def read_back(data, out):
    """The masks of each cine, as a manifest reads the Segmentations."""
    folder = out.with_name("drawn")
    folder.mkdir()
    for number, path in enumerate(written(out, "seg")):
        shutil.copy(path, folder / f"{number}.dcm")
    first, *others = data.iterdir()
    (folder / "manifest.csv").write_text(f"file,mask\n{data if others else first},*.dcm\n")
    cases = manifest.index(folder, manifest.ManifestConfig()).cases
    return [read_masks(case.streams["mask"], range(case.frames)) for case in cases]


def classes(pixels):
    return ((pixels == 255) + 2 * (pixels == 128)).astype(np.uint8)


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


@pytest.fixture(scope="module")
def unet(tmp_path_factory):
    torch.manual_seed(0)
    model, path = create_model("unet", outputs=[MASKS], preset="tiny"), tmp_path_factory.mktemp("m") / "m.safetensors"
    for name, values in model.named_parameters():
        if name.endswith("bias"):
            values.data.zero_()  # so that the picture decides
    save_model(model, path)
    return path


@pytest.mark.slow
@pytest.mark.parametrize("format", ["dicom", "dicom-labelmap"])
def test_objects_of_a_cine(data, out, format):
    source = cine(data / "a.dcm", FrameTimeVector=[7, 40, 80, 40, 80, 40], ViewName="A4C")
    predict(Known(MASKS), data, out, format=format)
    assert_masks(only(out, "seg"), source, classes(heart()))
    np.testing.assert_array_equal(read_back(data, out), [classes(heart())])
    kinds = [s.SegmentedPropertyTypeCodeSequence[0] for s in pydicom.dcmread(only(out, "seg")).SegmentSequence]
    assert (kinds[-2].CodeValue, kinds[-1].CodingSchemeDesignator) == ("87878005", "99MEDVID")
    overlay = pydicom.dcmread(only(out, "overlay"))
    assert overlay.FrameTimeVector == [0, 40, 80, 40, 80, 40]
    pixels = overlay.pixel_array.astype(int)
    assert (pixels[:, -9, -9, 0] - pixels[:, -9, -9, 2] > 40).tolist() == [0, 1, 1, 0, 0, 0]  # the orange clot
    rows, columns = np.nonzero(pixels[1, -469:, :, 2] - pixels[1, -469:, :, 0] > 40)
    assert np.ptp(rows) / np.ptp(columns) == pytest.approx(60 * 1.5 / (39 * 1.2), rel=0.02)  # as in the patient
    for path in out.rglob("*.*"):
        assert not re.search("SECRET|1.2.826", str(path))
        assert bool(re.search(rb"SECRET|1\.2\.826|20010203", path.read_bytes())) == (path.suffix == ".dcm")
    assert_valid(out)
    assert errors("dcentvfy", data / "a.dcm", *written(out)) == []


def test_a_label_map_is_not_compressed_by_gdcm(data, out, monkeypatch):
    """The extra ``dicom`` installs GDCM, which pydicom prefers, and which aborts the process on some masks."""
    gdcm = Mock(side_effect=RuntimeError)
    others = {name: encode for name, encode in RLELosslessEncoder._available.items() if name != "gdcm"}
    monkeypatch.setattr(RLELosslessEncoder, "_available", {"gdcm": gdcm, **others})
    cine(data / "SECRET.dcm")
    predict(Known(MASKS), data, out, format="dicom-labelmap", video=False)
    assert written(out)
    gdcm.assert_not_called()


@pytest.mark.parametrize("format", ["dicom", "dicom-labelmap"])
def test_training_reads_the_results_as_model_labelled(data, out, format):
    cine(data / "SECRET.dcm")
    predict(Known(MASKS), data, out, format=format, video=False)
    read_back(data, out)
    for index in (
        predicted.index(out, predicted.PredictedConfig()),
        manifest.index(out.with_name("drawn"), manifest.ManifestConfig()),
    ):
        (case,) = index.cases
        assert case.model_labelled == tuple(range(case.frames))
        np.testing.assert_array_equal(read_masks(case.streams["mask"], range(case.frames)), classes(heart()))
    (case,) = predicted.index(out, predicted.PredictedConfig(videos=str(data))).cases
    assert predicted.can_read(out)
    assert "SECRET" not in case.case_id + case.group_id


@pytest.mark.slow
def test_volumes_are_those_of_half_an_ellipsoid_and_stages_stay_apart(data, out, tmp_path):
    cine(data / "a.dcm", heart(20), ViewName="4CH", StageNumber=1, StageName="Baseline")
    cine(data / "b.dcm", heart(15), ViewCodeSequence=[make_item(CodeValue="399232001", CodingSchemeDesignator="SCT")])
    cine(data / "c.dcm", heart(18, 25), ViewName="A2C")  # foreshortened
    cine(data / "d.dcm", heart(12, 32), ViewName="A2C", StageNumber=3, StageName="Peak")
    shutil.copy(data / "a.dcm", data / "copy.dcm")
    predict(Known(MASKS), data, out, format="dicom", video=False)
    assert len(written(out)) == 5
    measured = {title.partition("masks, ")[2]: group for title, group in groups(out).items() if "masks" in title}
    assert list(measured) == ["A4C", "A2C", "A2C, stress stage 3 Peak", "A2C+A4C"]
    for title, other, codes in (("A4C", 20, "79993-2 79999-9 80004-5"), ("A2C+A4C", 15, "79991-6 79996-5 80001-1")):
        edv = 2 / 3 * math.pi * (20 * 1.2) * (other * 1.2) * (60 * 1.5) / 1000
        expected = dict(zip(codes.split(), (51, edv, 0.49 * edv), strict=True))
        assert numbers(measured[title]) == pytest.approx(expected, rel=0.03)
    (study,) = read_rows(out / "biplane.csv")
    in_table = [float(study[column]) for column in ("ejection_fraction_percent", "edv_ml", "esv_ml")]
    assert in_table == pytest.approx(list(numbers(measured["A2C+A4C"]).values()))
    both = measured["A2C+A4C"].get_measurements()
    assert [(n.unit.value, n.method.value) for n in both] == [("%", "125207"), ("mL", "125207"), ("mL", "125207")]
    assert "largest in frame 2, smallest in frame 5" in comments(measured["A4C"])
    assert "so possibly biased: ejection fraction, end-diastolic volume" in comments(measured["A4C"])
    assert "so possibly biased: biplane ejection fraction" in comments(measured["A2C+A4C"])
    assert by_dcmqi(only(out, "report"), tmp_path) == [n for g in groups(out).values() for n in numbers(g).items()]
    assert errors("dciodvfy", only(out, "report")) == []


@pytest.mark.parametrize(
    ("elements", "why"),
    [
        ({"ViewName": ""}, "view is unknown"),
        ({"ViewName": "PLAX"}, "not an apical"),
        ({"Modality": "XA"}, "not an ultrasound"),
        ({"FrameTime": 10}, "too short"),
        ({"pixels": 0 * heart()}, "not found in some or all frames"),
        ({"pixels": heart(beat=(1, 0.9, 0.2, 0.8, 0.9))}, "jumps"),
        ({"pixels": heart() * (np.arange(SIZE[1]) != 30)}, "fragmented"),
        ({"pixels": heart(beat=(1,) * 6)}, "does not move"),
        ({"pixels": heart(beat=(1, 0.94, 0.88, 0.82, 0.76, 0.7))}, "part of a beat"),
        ({"pixels": heart(beat=(0.99, 1, 0.99, 0.985, 0.98, 0.99))}, "as it does in a heartbeat"),
    ],
)
def test_what_cannot_be_measured_is_said(data, out, capsys, elements, why):
    cine(data / "a.dcm", **{"ViewName": "A4C", **elements})
    predict(Known(MASKS), data, out, format="dicom", video=False)
    (group,) = groups(out).values()
    assert numbers(group) == {}
    assert why in comments(group)
    assert why in capsys.readouterr().err


def pane(left, right, cm):
    corners = {"MinX0": left, "MinY0": 0, "MaxX1": right, "MaxY1": SIZE[0] - 1}
    units = {"PhysicalUnitsXDirection": 3, "PhysicalUnitsYDirection": 3, "PhysicalDeltaX": cm, "PhysicalDeltaY": cm}
    located = {f"RegionLocation{name}": value for name, value in corners.items()}
    return make_item(RegionSpatialFormat=1, RegionDataType=1, **units, **located)


@pytest.mark.parametrize(("border", "measured"), [(14, True), (30, False)])
def test_volumes_have_the_scale_of_their_pane(data, out, border, measured):
    panes = [pane(0, border, 0.3), pane(border + 1, SIZE[1] - 1, 0.15)]
    cine(data / "a.dcm", heart(14), ViewName="A4C", PixelSpacing=None, SequenceOfUltrasoundRegions=panes)
    predict(Known(MASKS), data, out, format="dicom", video=False)
    last = list(groups(out).values())[-1]
    if measured:
        assert numbers(last)["79999-9"] == pytest.approx(2 / 3 * math.pi * 14**2 * 60 * 1.5**3 / 1000, rel=0.04)
    else:
        assert (numbers(last), "regions" in comments(last)) == ({}, True)


@pytest.mark.parametrize("unlike", [False, True])
def test_cautions_accompany_every_result_and_strange_pictures_get_no_measurement(data, out, monkeypatch, unlike):
    for module in ("medvid.apply.case_files", "medvid.prediction.predictor.concluding"):
        monkeypatch.setattr(f"{module}.detect_distribution_shift", lambda *_: DistributionShift(["colour"] * unlike))
    cine(data / "a.dcm", ViewName="A4C")
    model = Known(MASKS, EF, ef=[60])
    model.medvid = replace(model.medvid, synthetic=True)
    predict(model, data, out, format="dicom", video=False)
    found = list(groups(out).values())
    assert [len(numbers(group)) for group in found] == ([0] if unlike else [1, 3])
    assert all("synthetic" in comments(group) for group in found)
    assert comments(found[0]).count("the video is unlike") == 2 * unlike
    assert ("training images in colour" in comments(found[0])) == unlike
    assert "synthetic" in pydicom.dcmread(only(out, "seg")).ImageComments
    assert_valid(out)


@pytest.mark.parametrize(
    ("task", "classes", "raw", "label", "expected"),
    [
        ("classification", ("normal", "ill"), [1, 0], "ill", ["ill"]),
        ("multilabel", ("a", "b"), [-1, -1], "a", ["Present", "Absent"]),
        ("ordinal", ("none", "mild", "severe"), [-1, -3], ">none", ["mild"]),
    ],
)
def test_calibrated_thresholds_decide(data, out, task, classes, raw, label, expected):
    cine(data / "a.dcm")
    model = Known(OutputSpec(name="x", task=task, classes=classes), x=raw)
    fit = {"slope": (1, 1), "intercept": (0, 0), "prior": (0.5, 0.5), "thresholds": {label: {"a rule": 0.2}}}
    model.medvid = replace(model.medvid, calibration=(Calibration(output="x", cases="40", answers="videos", **fit),))
    predict(model, data, out, format="dicom", video=False)
    (group,) = groups(out).values()
    assert [each.value.meaning for each in group.get_qualitative_evaluations()] == expected
    assert "positive at the threshold 0.2" in comments(group)


def test_no_volumes_without_spacing(data, out):
    for view in ("A4C", "A2C"):
        cine(data / f"{view}.dcm", ViewName=view, PixelSpacing=None)
    predict(Known(MASKS), data, out, format="dicom", video=False)
    found = {code: value for group in groups(out).values() for code, value in numbers(group).items()}
    assert found == pytest.approx({"79993-2": 51, "79992-4": 51}, rel=0.03)


@pytest.mark.parametrize(
    ("output", "value", "modality", "expected"),
    [
        (EF, 61.5, "US", {"18043-0": 61.5}),
        (EF, 61.5, "MR", {"ef": 61.5}),  # that code says "by US"
        (replace(EF, center=(0.55,)), 0.6, "US", {"ef": 0.6}),
        (replace(EF, classes=("LVIDd",), center=(4.8,)), 5.0, "US", {"29436-3": 5}),
        (replace(EF, name="LVIDd", classes=("LVIDd",), center=(48.0,)), 50.0, "US", {"LVIDd": 50}),
        (replace(EF, name="la_volume", classes=("la_volume",)), 50.0, "US", {"la_volume": 50}),
        (EF, 104.0, "US", {}),
        (EF, 2.0, "US", {"ef": 2}),  # unusual, but possible
        (replace(EF, center=(0.55,)), 1.4, "US", {}),
        (replace(EF, classes=("IVSd",), center=(2.2,)), 30.0, "US", {"ef": 30}),  # it may be in mm
        (EF, math.nan, "US", {}),
    ],
)
def test_codes_of_learnt_numbers_claim_only_what_is_known(data, out, output, value, modality, expected):
    cine(data / "a.dcm", Modality=modality, ViewName="A4C")
    predict(Known(output, **{output.name: [value]}), data, out, format="dicom", video=False)
    (group,) = groups(out).values()
    assert numbers(group) == expected
    assert expected or comments(group)
    assert all(number.method is None for number in group.get_measurements())


def test_strips_stills_and_stress_do_not_pass_for_cines_at_rest(data, out, capsys, monkeypatch):
    cine(data / "a.dcm", StageName="Peak")
    cine(data / "b.dcm", SequenceOfUltrasoundRegions=[make_item(RegionSpatialFormat=3, RegionDataType=3)])
    box = {"RegionLocationMinX0": 0, "RegionLocationMinY0": 0, "RegionLocationMaxX1": 60, "RegionLocationMaxY1": 74}
    cine(
        data / "c.dcm",
        heart()[0],
        SequenceOfUltrasoundRegions=[make_item(RegionSpatialFormat=1, RegionDataType=1, **box)],
    )
    captions = Mock(wraps=overlays.make_captions)
    monkeypatch.setattr(overlays, "make_captions", captions)
    predict(Known(EF, ef=[50]), data, out, format="dicom")
    found = {title.partition(", ")[2]: [*numbers(group)] for title, group in groups(out).items()}
    assert found == {"stress stage Peak": ["18043-0"], "one frame": ["ef"]}
    assert {call.args[0][1] for call in captions.call_args_list} == {*found}
    assert re.search("No DICOM results .* 1 case of spectral Doppler", capsys.readouterr().err)


@pytest.mark.parametrize(("bits", "mode"), [("0002", "M-mode"), ("0004", "spectral Doppler")])
def test_other_modes_get_no_dicom_results_unless_the_manifest_expects_them(data, out, bits, mode):
    cine(data / "a.dcm", ImageType=["ORIGINAL", "PRIMARY", "", bits])
    for _ in range(2):
        predict(Known(MASKS), data, out / "unexpected", format="dicom")
    assert not list(out.rglob("*.dcm"))
    (data / "manifest.csv").write_text(f"file,view\na.dcm,{mode}\n")
    predict(Known(EF, ef=[50]), data, out / "expected", format="dicom", video=False)
    (group,) = groups(out / "expected").values()
    assert numbers(group) == {"ef": 50}


def test_doppler_is_not_pooled_with_cines(data, out):
    cine(data / "a.dcm")
    cine(data / "b.dcm", heart(corner=1), ImageType=["ORIGINAL", "PRIMARY", "", "0004"])
    (data / "manifest.csv").write_text("file,study_id\na.dcm,s\nb.dcm,s\n")
    with pytest.raises(DataError, match="would mix cines with spectral Doppler"):
        predict(Known(EF, ef=[50]), data, out, format="dicom", settings=["study.pool=mean"])


@pytest.mark.parametrize("pool", ["mean", "median"])
def test_a_calibrated_answer_says_so(data, out, pool):
    for n in range(2):
        cine(data / f"{n}.dcm", heart(corner=n))
    (data / "manifest.csv").write_text("file,study_id\n0.dcm,s\n1.dcm,s\n")
    model = Known(OutputSpec(name="x", task="classification", classes=("a", "b")), x=[0, math.log(9)])
    fit = {"slope": (0.5, 0.5), "intercept": (0, 0), "prior": (0.5, 0.5), "answers": "studies pooled by mean"}
    model.medvid = replace(model.medvid, calibration=(Calibration(output="x", cases="40 cases", **fit),))
    predict(model, data, out, format="dicom", video=False, settings=[f"study.pool={pool}"])
    (group,) = groups(out).values()
    assert numbers(group)["Probability of b (x)"] == 0.75
    assert "calibrated on 40 cases" in comments(group)
    assert ("may not hold" in comments(group)) == (pool == "median")
    assert "calibration" in pydicom.dcmread(only(out, "report")).DeviceSerialNumber
    assert_valid(out)


def test_classes_grades_and_labels(data, out, tmp_path):
    cine(data / "a.dcm")
    outputs = (
        OutputSpec(name="gait", task="classification", classes=("normal", "ASD")),
        OutputSpec(name="aortic_stenosis", task="ordinal", classes=("none", "mild", "severe")),
        OutputSpec(name="seen", task="multilabel", classes=("pericardial effusion", "a\\b" + "ü" * 70)),
    )
    model = Known(*outputs, gait=[0, math.log(3)], aortic_stenosis=[2, -2], seen=[1, -1])
    predict(model, data, out, format="dicom", video=False)
    (group,) = groups(out).values()
    gait, grade, effusion, other = group.get_qualitative_evaluations()
    assert (gait.value.meaning, gait.value.scheme_designator) == ("ASD", "99MEDVID")
    assert (grade.name.value, grade.value.meaning) == ("60573004", "mild")
    assert (effusion.name.value, effusion.value.meaning, other.value.meaning) == ("373945007", "Present", "Absent")
    assert numbers(group)["Probability of ASD (gait)"] == 0.75
    assert len(by_dcmqi(only(out, "report"), tmp_path)) == 6
    assert_valid(out)


@pytest.mark.slow
def test_pooled_answers_never_mix_stages(data, out, tmp_path):
    sources = [cine(data / f"{n}.dcm", heart(corner=10 * n), StageNumber=1 + n // 2) for n in range(3)]
    table, model = data / "manifest.csv", Known(EF, ef=[50])
    table.write_text("file,study_id\n0.dcm,s\n1.dcm,s\n2.dcm,s\n")
    with pytest.raises(DataError, match="would mix 2 stress stages"):
        predict(model, table, out, format="dicom", settings=["study.pool=mean"])
    assert not out.exists()
    predict(model, table, tmp_path / "each", format="dicom", settings=["study.pool=none"], video=False)
    assert [numbers(group)["18043-0"] for group in groups(tmp_path / "each").values()] == [50, 60, 70]
    table.write_text("file,study_id\n0.dcm,s\n1.dcm,s\n2.dcm,t\n")
    predict(model, table, out, format="dicom", settings=["study.pool=mean"])
    rest, stress = groups(out).values()
    assert (numbers(rest), numbers(stress)) == ({"18043-0": 55}, {"18043-0": 70})
    assert [i.referenced_sop_instance_uid for i in rest.source_images] == [s.SOPInstanceUID for s in sources[:2]]
    assert_valid(out)


@pytest.mark.parametrize(
    ("declared", "name", "label", "expected"),
    [
        ("ISO_IR 100", "Müller^Jörg", "Höhle", "ISO_IR 100"),
        ("ISO_IR 100", "Müller^Jörg", "血栓", "ISO_IR 192"),
        (["", "ISO 2022 IR 87"], "Yamada^Tarou=山田^太郎", "clot", ["", "ISO 2022 IR 87"]),
        ("", "Müller^Jörg", "clot", "ISO_IR 192"),
        ("", "Łukasz^Ż".encode(), "clot", "ISO_IR 192"),
    ],
)
def test_names_in_any_script(data, out, declared, name, label, expected):
    cine(data / "a.dcm", SpecificCharacterSet=declared, PatientName=name)
    predict(Known(replace(MASKS, classes=("background", "lv", label))), data, out, format="dicom", video=False)
    for made in map(pydicom.dcmread, written(out)):
        assert made.PatientName == (name.decode() if isinstance(name, bytes) else name)
        assert made.SpecificCharacterSet == expected
    assert pydicom.dcmread(only(out, "seg")).SegmentSequence[1].SegmentLabel == label
    assert_valid(out)


@pytest.mark.slow
def test_series_of_a_file_per_frame(data, out):
    mr = {"SOPClassUID": uid.MRImageStorage, "Modality": "MR", "FrameOfReferenceUID": "1.2.826.5", "SliceThickness": 8}
    mr |= {"ImagePositionPatient": [0, 0, 0], "ImageOrientationPatient": [1, 0, 0, 0, 1, 0]}
    files = [
        cine(data / f"{9 - n}.dcm", p, InstanceNumber=n + 1, TriggerTime=30 * n, **mr) for n, p in enumerate(heart())
    ]
    predict(Known(MASKS), data, out, format="dicom")
    seg = hd.seg.segread(only(out, "seg"))
    found = seg.get_pixels_by_source_instance([file.SOPInstanceUID for file in files], combine_segments=True)
    np.testing.assert_array_equal(found, classes(heart()))
    np.testing.assert_array_equal(read_back(data, out), [classes(heart())])
    assert seg.FrameOfReferenceUID == "1.2.826.5"
    assert pydicom.dcmread(only(out, "overlay")).FrameTime == 30
    assert_valid(out)


@pytest.mark.slow
def test_slices_of_an_enhanced_file_refer_to_their_stored_frames(data, out):
    stored = [(z, t) for t in (3, 4, 5, 0, 1, 2) for z in range(2)]
    groups = [
        make_item(
            PlanePositionSequence=[make_item(ImagePositionPatient=[0, 0, 8 * z])],
            CardiacSynchronizationSequence=[make_item(NominalCardiacTriggerDelayTime=30 * t)],
        )
        for z, t in stored
    ]
    mr = {"SOPClassUID": uid.EnhancedMRImageStorage, "Modality": "MR", "FrameTime": None, "SliceThickness": 8}
    mr |= {"FrameOfReferenceUID": "1.2.826.5", "ImageOrientationPatient": [1, 0, 0, 0, 1, 0]}
    pixels = np.array([heart(width=20 - 5 * z)[t] for z, t in stored])
    cine(data / "a.dcm", pixels, PerFrameFunctionalGroupsSequence=groups, **mr)
    predict(Known(MASKS), data, out, format="dicom")
    taken = {}
    for seg in map(pydicom.dcmread, written(out, "seg")):
        sources = [
            each.DerivationImageSequence[0].SourceImageSequence[0] for each in seg.PerFrameFunctionalGroupsSequence
        ]
        numbers = [each.ReferencedFrameNumber for each in sources[:6]]
        np.testing.assert_array_equal(seg.pixel_array[:6], pixels[np.array(numbers) - 1] == 255)
        taken[seg.SharedFunctionalGroupsSequence[0].PlanePositionSequence[0].ImagePositionPatient[2]] = numbers
    wanted = [classes(heart(width=20 - 5 * z)[:6]) for z in range(2)]
    np.testing.assert_array_equal(read_back(data, out), wanted)
    assert taken == {0: [7, 9, 11, 1, 3, 5], 8: [8, 10, 12, 2, 4, 6]}
    overlays = [pydicom.dcmread(path).SourceImageSequence[0] for path in written(out, "overlay")]
    assert sorted(list(each.ReferencedFrameNumber) for each in overlays) == sorted(taken.values())
    report = pydicom.dcmread(only(out, "report"))
    named = {tuple(each.value) for each in report.iterall() if each.keyword == "ReferencedFrameNumber"}
    assert named == set(map(tuple, taken.values()))


@pytest.mark.slow
def test_stopped_predictions_resume_and_reports_grow(data, out, tmp_path, monkeypatch):
    model, write, done = Known(MASKS), DicomWriter.write, []

    def stopping(self, predicted):
        write(self, predicted)
        done.append(predicted.case.case_id)
        if len(done) == 2:
            raise KeyboardInterrupt

    def run(path=data, to=out):
        predict(model, path, to, format="dicom", video=False)
        return {path: path.read_bytes() for path in written(to)}

    monkeypatch.setattr(DicomWriter, "write", stopping)
    cine(data / "a.dcm", ViewName="A4C")
    cine(data / "b.dcm", ViewName="A2C")
    with pytest.raises(StoppedError):
        run()
    assert not written(out, "report")
    assert run() == run()
    assert (done, len(written(out))) == ([done[0], done[1], done[1]], 3)
    assert "5: Measured in masks, A2C+A4C" in groups(out)
    first = pydicom.dcmread(only(out, "report"))
    added = cine(data / "c.dcm")
    with pytest.raises(DataError, match="covers other cines"):
        run(data / "c.dcm")
    run()
    second = pydicom.dcmread(only(out, "report"))
    before = second.PredecessorDocumentsSequence[0].ReferencedSeriesSequence[0].ReferencedSOPSequence[0]
    assert before.ReferencedSOPInstanceUID == first.SOPInstanceUID != second.SOPInstanceUID
    cine(data / "c.dcm", SOPInstanceUID=added.SOPInstanceUID, PatientName="CORRECTED^ANN")
    with pytest.raises(DataError, match="before the video's files were changed"):
        run()
    monkeypatch.setattr("medvid.cohort.recordings.CaseFiles.differ_from", lambda *_: False)  # as in folders of 0.2.0
    with pytest.raises(DataError, match="another header"):
        run()
    assert run(to=tmp_path / "other")
    next(tmp_path.glob("other/*/findings.json")).unlink()  # only a refused video may lack it
    with pytest.raises(DataError, match="Choose another --out"):
        run(to=tmp_path / "other")
    assert errors("dciodvfy", only(out, "report")) == []


def test_refusals_come_before_any_work(data, out):
    with pytest.raises(PluginError, match="Did you mean 'dicom'"):
        predict("no such model", data, out, format="dicon")
    cine(data / "a.dcm")
    cine(data / "b.dcm", PatientID="SECRET2", PatientName="SECRET^BOB")
    with pytest.raises(DataError, match="one study but several patients"):
        predict(Known(MASKS), data, out, format="dicom")
    cine(data / "b.dcm", StudyInstanceUID="")
    with pytest.raises(DataError, match="has no StudyInstanceUID"):
        predict(Known(MASKS), data, out, format="dicom")
    (data / "pictures").mkdir()
    Image.fromarray(heart()[0]).save(data / "pictures" / "0.png")
    with pytest.raises(DataError, match="not DICOM: pictures"):
        predict(Known(MASKS), data, out, format="dicom")
    assert not out.exists()
    assert len(predict(Known(MASKS), data, out, video=False)) == 3


def test_prepared_videos_and_values_of_frames(data, out, tmp_path, monkeypatch):
    def crop(work):
        work.write("video", "image", (image[:40, :40].T for image in work.read(range(work.case.frames))))
        return Made()

    stages = (Stage(name="crop", provides=("video",), requires=("video",), run=crop),)
    cropping = Staged(name="crop", settings={}, version="1", stages=stages)
    monkeypatch.setattr("medvid.prediction.videos.plan_preparation", lambda *_: cropping)
    source = cine(data / "a.dcm")
    with pytest.raises(ConfigError, match="masks of prepared videos"):
        predict(Known(MASKS), data, out, format="dicom")
    model = Known(OutputSpec(name="phase", task="frame_classification", classes=("systole", "diastole")))
    model.forward = lambda batch: {"phase": batch["video"][:, :, :2, 0, 0]}
    predict(model, data, out, format="dicom", cache=tmp_path / "cache")
    overlay = pydicom.dcmread(only(out, "overlay"))
    assert (overlay.Columns, overlay.SourceImageSequence[0].ReferencedSOPInstanceUID) == (280, source.SOPInstanceUID)
    assert "phase" in comments(*groups(out).values())
    assert_valid(out)


def test_too_many_bits(data, out, monkeypatch):
    monkeypatch.setattr(segmentation, "_MAX_PIXEL_DATA_BITS", 1000)
    cine(data / "a.dcm")
    with pytest.raises(DataError, match="Use --format dicom-labelmap"):
        predict(Known(MASKS), data, out, format="dicom")
    assert predict(Known(MASKS), data, out, format="dicom-labelmap", video=False)


@pytest.mark.slow
def test_the_command_on_a_still_and_a_cine_without_times(data, out, unet):
    cine(data / "a.dcm", FrameTime=None)
    cine(data / "b.dcm", heart()[0], SOPClassUID=uid.MRImageStorage, Modality="MR")
    main(["predict", str(unet), str(data), "--out", str(out), "--format", "dicom"])
    assert len(written(out)) == 5
    assert_valid(out)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_two_processes_write_one_report(data, out, unet, forked):
    for name in "abc":
        cine(data / f"{name}.dcm")
    forked.run_two("-m", "medvid", "predict", unet, data, "--out", out, "--format", "dicom")
    assert (len(written(out)), len(groups(out))) == (7, 3)


def check_all(files, unet, tmp_path, format):
    """Predict on files and read everything back; return the errors of dciodvfy and of dcentvfy."""
    table, out = tmp_path / "manifest.csv", tmp_path / "out"
    table.write_text("case_id,file,view\n" + "".join(f"c{n},{file},A4C\n" for n, file in enumerate(files)))
    main(["predict", str(unet), str(table), "--out", str(out), "--format", format])
    sources = [pydicom.dcmread(file, stop_before_pixels=True) for file in files]
    segs = {hd.seg.segread(path).get_source_image_uids()[0][2]: path for path in written(out, "seg")}
    for number, source in enumerate(sources):
        masks = np.array([Image.open(path) for path in sorted(out.glob(f"c{number}/masks/*.png"))])
        assert (masks != masks[0]).any()
        assert_masks(segs[source.SOPInstanceUID], source, masks)
    assert len(written(out)) == 2 * len(files) + len({source.StudyInstanceUID for source in sources})
    for path in written(out, "report"):
        read = hd.sr.srread(path).content.get_image_measurement_groups()
        assert by_dcmqi(path, tmp_path) == [pair for group in read for pair in numbers(group).items()]
    return [line for path in written(out) for line in errors("dciodvfy", path)], errors(
        "dcentvfy", *files, *written(out)
    )


@pytest.mark.slow
@pytest.mark.parametrize("format", ["dicom", pytest.param("dicom-labelmap", marks=pytest.mark.exhaustive)])
def test_the_synthetic_export(hospital, unet, tmp_path, format):
    rows = csv.DictReader((hospital / "truth.csv").read_text("utf-8").splitlines())
    files = [hospital / "export" / row["file"] for row in rows if row["use"] == "yes"]
    assert len(files) == 8
    alone, together = check_all(files, unet, tmp_path, format)
    assert alone == []
    assert all("PatientID" in line and "FAKE0003" in line for line in together)  # the export spells one id in two ways
    assert "Different PatientID" in errors("dcentvfy", *files)[0]


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.skipif(not REAL.is_dir(), reason="needs ../shared/data beside the repository")
def test_real_cines(unet, tmp_path):
    files = [*sorted(REAL.glob("*dicom*/I_00000[1378].dcm")), REAL / "dicom_cine" / "examples_ybr_color.dcm"]
    assert check_all(files, unet, tmp_path, "dicom") == ([], [])


def test_results_hold_the_estimate_the_doubt_and_the_notes(data, out, monkeypatch):
    def conclude_doubted(self, case, windows, masks, conclude=Predictor.conclude):
        masks.blocks.quality = Quality(0.41, "the outlines jump")
        return replace(conclude(self, case, windows, masks), notes=("The video was mirrored.",))

    monkeypatch.setattr(Predictor, "conclude", conclude_doubted)
    cine(data / "a.dcm", ViewName="A4C")
    predict(Known(MASKS, EF, ef=[60]), data, out, format="dicom", video=False)
    (group,) = groups(out).values()
    assert (len(numbers(group)), comments(group).count("the outlines jump")) == (0, 3)
    for text in (comments(group), pydicom.dcmread(only(out, "seg")).ImageComments):
        assert "estimated Dice of 0.41" in text
        assert "mirrored" in text
