"""3D Slicer's files and DICOM Segmentations, and predictions in the formats of other tools."""

import copy
import shutil
import tracemalloc
from types import SimpleNamespace
from unittest.mock import Mock

import nibabel
import nrrd
import numpy as np
import pydicom
import pytest
from PIL import Image

from medvid_core.data.cases import UNLABELLED, Source
from medvid_core.data.readers import read_images, read_masks
from medvid_core.errors import DataError, TransientError
from medvid_standard.annotations import dataset, seg_nrrd_writer
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.files import AnnotationFile, read_annotation_file
from medvid_standard.annotations.videos import read_annotated_videos
from medvid_standard.datasets import manifest
from medvid_standard.datasets.listing import Listing
from medvid_standard.formats import dicom_seg, nrrd_storage
from medvid_standard.formats import nrrd as nrrd_format

FRAMES, SIZE = 6, (14, 18)
LENGTHS = (*SIZE[::-1], FRAMES)
RAS = np.diag([-1.0, -1, 1, 1])
OBLIQUE = np.array([[0.9, 0, 1.6, -20], [1.2, 0, -1.2, 31], [0, -1.25, 0, 44], [0, 0, 0, 1]])
SEQUENCE = {"kinds": ["domain"] * 3 + ["list"], "axis 3 index values": "0 40 80 120 160 200"}


def annotated_videos(root):
    return read_annotated_videos(Listing(root, ""), AnnotationsConfig())


def truth():
    masks = np.zeros((FRAMES, *SIZE), np.uint8)
    for frame in (1, 3):
        masks[frame, 2:7, 3 : 9 + frame] = 1
        masks[frame, 3:5, 4:6] = 2
    return masks


def noise(*more):
    return np.random.default_rng(0).integers(40, 200, (FRAMES, *SIZE, *more), np.uint8)


def placed(affine, before=0, after=0):
    directions = np.vstack([*[[np.nan] * 3] * before, *affine[:3, :3].T, *[[np.nan] * 3] * after])
    return {"space": "left-posterior-superior", "space directions": directions, "space origin": affine[:3, 3]}


def clip(root, kind, affine=OBLIQUE):
    if kind == "nifti":
        nibabel.save(nibabel.Nifti1Image(noise().T, RAS @ affine), root / "clip.nii.gz")
    elif kind == "nrrd":
        nrrd.write(str(root / "clip.nrrd"), noise().T, placed(affine))
    else:
        (root / "clip").mkdir()
        for frame, pixels in enumerate(noise()):
            Image.fromarray(pixels).save(root / f"clip/{frame}.png")


def as_slicer_saves(path, affine, *, crop=False, layers=False, backwards=False, reference=True, masks=None):
    values = (truth() if masks is None else masks).T
    lengths = values.shape
    if backwards:
        values, affine = (
            values[..., ::-1],
            affine @ np.array([[1, 0, 0, 0], [0, 1, 0, 0], [0, 0, -1, FRAMES - 1], [0, 0, 0, 1]]),
        )
    geometry = ";".join(map(str, [*(RAS @ affine).ravel(), *(end for n in lengths for end in (0, n - 1))]))
    shift = np.eye(4)
    if crop:
        shift[:3, 3], values = (2, 1, 1), values[2:14, 1:9, 1:5]
    fields = placed(affine @ shift, layers) | {"kinds": ["list"] * layers + ["domain"] * 3}
    fields["Segmentation_ReferenceImageExtentOffset"] = " ".join(str(int(each)) for each in shift[:3, 3])
    if reference:
        fields["Segmentation_ConversionParameters"] = (
            f"Crop to reference image geometry|0|.&Reference image geometry|{geometry};|.&"
        )
    for number, name in enumerate(("nodule", "cyst")):
        own = {"ID": name[0], "Name": name, "Layer": number * layers, "LabelValue": 1 if layers else number + 1}
        fields |= {f"Segment{number}_{key}": str(value) for key, value in own.items()}
    nrrd.write(str(path), np.uint8([values > 0, values == 2]) if layers else values, fields)


def indexed(root, **settings):
    assert dataset.can_read(root)
    index = dataset.index(root, dataset.AnnotationsConfig(**settings))
    assert not index.skipped
    (case,) = index.cases
    return case, index.outputs[0].classes, read_masks(case.streams["mask"], range(case.frames))


def assert_truth(root, classes=("background", "nodule", "cyst")):
    case, found, masks = indexed(root)
    assert (case.labelled, case.model_labelled, found) == ((1, 3), (), classes)
    np.testing.assert_array_equal(masks[[1, 3]], truth()[[1, 3]])
    assert (masks[0] == UNLABELLED).all()


@pytest.mark.parametrize("kind", ["nifti", "nrrd", "frames"])
@pytest.mark.parametrize("options", range(8))
def test_segmentations_lie_on_their_frames(tmp_path, kind, options):
    clip(tmp_path, kind)
    chosen = {name: bool(options >> bit & 1) for bit, name in enumerate(("crop", "layers", "backwards"))}
    as_slicer_saves(tmp_path / "clip.seg.nrrd", np.diag([0.3, -0.3, 1, 1]) if kind == "frames" else OBLIQUE, **chosen)
    assert_truth(tmp_path)


def test_the_offset_places_a_segmentation_without_a_reference(tmp_path):
    clip(tmp_path, "frames")
    as_slicer_saves(tmp_path / "Segmentation.seg.nrrd", np.eye(4), crop=True, reference=False)
    assert_truth(tmp_path)


def test_a_segmentation_for_each_frame(tmp_path):
    clip(tmp_path, "nrrd")
    for frame in (1, 3):
        as_slicer_saves(tmp_path / f"clip_{frame:03}.seg.nrrd", np.eye(4), masks=truth()[frame : frame + 1])
    assert_truth(tmp_path)


@pytest.mark.parametrize("layout", ["sequence", "old sequence", "time first", "turned"])
def test_label_maps(tmp_path, layout):
    clip(tmp_path, "nifti")
    turn = np.array([[0, 1, 0, 0], [0, 0, -1, SIZE[0] - 1], [1, 0, 0, 0], [0, 0, 0, 1]])
    values, fields = {
        "sequence": (truth().T[:, :, None], placed(OBLIQUE, after=1) | SEQUENCE),
        "old sequence": (truth().transpose(0, 2, 1)[..., None], placed(OBLIQUE, before=1)),
        "time first": (truth(), {}),
        "turned": (truth().transpose(0, 2, 1)[..., ::-1], placed(OBLIQUE @ turn)),
    }[layout]
    nrrd.write(str(tmp_path / "clip-label.nrrd"), values, fields)
    assert_truth(tmp_path, ("background", "Segment_1", "Segment_2"))


@pytest.mark.parametrize("by_manifest", [False, True])
def test_the_gaps_in_a_sequence_are_unlabelled(tmp_path, by_manifest):
    fields = placed(OBLIQUE, after=1) | SEQUENCE
    nrrd.write(str(tmp_path / "clip.seq.nrrd"), noise().T[:, :, None], fields)
    items = truth()[[1, 3]].T[:, :, None]
    nrrd.write(str(tmp_path / "clip-label.seq.nrrd"), items, fields | {"axis 3 index values": "40 120"})
    if not by_manifest:
        return assert_truth(tmp_path, ("background", "Segment_1", "Segment_2"))
    (tmp_path / "manifest.csv").write_text("file,mask\nclip.seq.nrrd,clip-label.seq.nrrd")
    (case,) = manifest.index(tmp_path, manifest.ManifestConfig(classes=("background", "a", "b"))).cases
    assert case.labelled == (1, 3)
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [1, 3]), truth()[[1, 3]])


def test_each_sequence_gets_the_label_map_of_its_name(tmp_path):
    fields = placed(OBLIQUE, after=1) | SEQUENCE
    for name, time in (("a", "40"), ("b", "120")):
        nrrd.write(str(tmp_path / f"{name}.seq.nrrd"), noise().T[:, :, None], fields)
        items = truth()[[0, 1]].T[:, :, None]
        nrrd.write(str(tmp_path / f"{name}-label.seq.nrrd"), items, fields | {"axis 3 index values": f"0 {time}"})
    assert [case.labelled for case in dataset.index(tmp_path, dataset.AnnotationsConfig()).cases] == [(1,), (3,)]


def test_a_label_map_beside_its_segmentation_is_read_once(tmp_path):
    clip(tmp_path, "nifti")
    as_slicer_saves(tmp_path / "clip.seg.nrrd", OBLIQUE)
    nrrd.write(str(tmp_path / "clip-label.nrrd"), truth().T, placed(OBLIQUE))
    assert_truth(tmp_path)


def test_a_manifest_may_name_a_segmentation(tmp_path):
    clip(tmp_path, "nifti")
    as_slicer_saves(tmp_path / "m.seg.nrrd", OBLIQUE, crop=True)
    (tmp_path / "manifest.csv").write_text("file,mask\nclip.nii.gz,m.seg.nrrd")
    config = manifest.ManifestConfig(classes=("background", "a", "b"))
    (case,) = manifest.index(tmp_path, config).cases
    assert case.labelled == (1, 3)
    np.testing.assert_array_equal(read_masks(case.streams["mask"], range(FRAMES)), truth())
    as_slicer_saves(tmp_path / "m.seg.nrrd", OBLIQUE, layers=True)
    with pytest.raises(DataError, match="overlap"):
        manifest.index(tmp_path, config)


@pytest.mark.parametrize(
    ("kind", "fault", "message"),
    [
        ("nifti", "elsewhere", "does not lie on the 6 frames"),
        ("frames", "short", "has 5 frames of 18 x 14"),
        ("nrrd", "short", "does not lie on the 6 frames"),
        ("frames", "value", "Frame 1 of .* holds the value 4"),
        ("frames", "cut", "truncated"),
    ],
)
def test_what_does_not_fit_is_refused(tmp_path, kind, fault, message):
    clip(tmp_path, kind)
    affine, path = OBLIQUE.copy(), tmp_path / "clip.seg.nrrd"
    affine[:3, 3] += 40 * (fault == "elsewhere")
    as_slicer_saves(path, affine, masks={"short": truth()[:5], "value": 2 * truth()}.get(fault))
    if fault == "cut":
        path.write_bytes(path.read_bytes()[:-6])
    with pytest.raises(DataError, match=message) as error:
        indexed(tmp_path)
    assert "clip.seg.nrrd" in str(error.value)


@pytest.mark.parametrize("encoding", ["raw", "gzip"])
def test_nrrd_cines(tmp_path, encoding):
    grey, order = noise(), [4, 0, 4, 5]
    grey[0, 0, :2] = 0, 255
    timed = placed(OBLIQUE, after=1) | SEQUENCE | {"units": ["", "", "", "ms"]}
    files = {
        "a": (grey.T.astype(">i2") * 3 - 9, {}, grey[..., None]),
        "b": (grey.T[:, :, None], timed, grey[..., None]),
        "c": (noise(3).T, {"kinds": ["RGB-color"] + ["domain"] * 3}, noise(3)),
    }
    for name, (values, fields, expected) in files.items():
        nrrd.write(path := str(tmp_path / f"{name}.nrrd"), values, fields | {"encoding": encoding})
        found = read_images(Source(reader="nrrd", paths=(path,)), order)
        np.testing.assert_array_equal(found, np.broadcast_to(expected[order], found.shape))
    info = nrrd_format.probe(str(tmp_path / "b.nrrd"))
    assert (info.frames, info.fps, *info.spacing) == pytest.approx((FRAMES, 25, 1.25, 1.5))


def test_a_long_volume_is_never_in_memory(tmp_path):
    path = tmp_path / "long.nrrd"
    tracemalloc.start()
    try:
        nrrd_storage.write(path, (np.full((400, 400), n, np.uint8) for n in range(250)), (250, 400, 400), (1, 1), {})
        found = [nrrd_format.read(str(path), [n])[0, -1, -1, 0] for n in (249, 3, 120, 121, 0)]
        assert tracemalloc.get_traced_memory()[1] < 250 * 400 * 400 / 4
    finally:
        tracemalloc.stop()
    assert found == [249, 3, 120, 121, 0]


@pytest.mark.parametrize("seed", range(6))
def test_seg_nrrd_round_trip(tmp_path, seed):
    rng = np.random.default_rng(seed)
    clip(tmp_path, ["nifti", "nrrd", "frames"][seed % 3])
    classes = [("Läsion: a\\n|b",), ("background", "b", "a", "unused")][seed % 2]
    masks = rng.integers(0, min(3, len(classes) + 1), (FRAMES, *SIZE), np.uint8)
    masks[0] = 0
    case, path = annotated_videos(tmp_path)[0].case, tmp_path / "clip.seg.nrrd"
    seg_nrrd_writer.write_masks(path, case, lambda: masks, classes)
    read, names, found = indexed(tmp_path)
    assert (read.labelled, read.model_labelled, names) == (None, tuple(range(FRAMES)), classes)
    np.testing.assert_array_equal(found, masks)
    values, fields = nrrd.read(str(path))
    np.testing.assert_array_equal(values.T, masks)
    values[0, 0, 2], values[..., 4] = not values[0, 0, 2], 0  # a correction, and a frame that is wiped
    nrrd.write(str(path), values, fields)
    read, _, found = indexed(tmp_path)
    assert (read.labelled, read.model_labelled) == (None, (0, 1, 3, 5))
    np.testing.assert_array_equal(found, values.T)
    (tmp_path / "manifest.csv").write_text(f"file,mask\n{['clip.nii.gz', 'clip.nrrd', 'clip'][seed % 3]},clip.seg.nrrd")
    (listed,) = manifest.index(tmp_path, manifest.ManifestConfig(mask_nonzero=True)).cases
    assert listed.model_labelled == read.model_labelled


def item(**elements):
    made = pydicom.Dataset()
    made.update(elements)
    return made


def ultrasound(path, pixels, **elements):
    made = pydicom.Dataset()
    made.update({f"{level}InstanceUID": pydicom.uid.generate_uid() for level in ("Study", "Series", "SOP")})
    made.update({"SOPClassUID": pydicom.uid.UltrasoundMultiFrameImageStorage, "Modality": "US", "FrameTime": 40})
    made.update(
        dict.fromkeys(("PatientBirthDate", "PatientSex", "StudyID", "StudyDate", "StudyTime", "AccessionNumber"), "")
    )
    made.update({"PatientID": "P4711", "PatientName": "Doe^Jane", **elements})
    made.file_meta = pydicom.dataset.FileMetaDataset()
    made.set_pixel_data(pixels, "MONOCHROME2", 8, generate_instance_uid=False)
    made.save_as(path, enforce_file_format=True)
    return pydicom.dcmread(path)


@pytest.mark.parametrize(
    ("algorithm", "kind"), [("MANUAL", "FRACTIONAL"), ("SEMIAUTOMATIC", "LABELMAP"), ("AUTOMATIC", "FRACTIONAL")]
)
def test_cines_and_their_dicom_segmentations(tmp_path, algorithm, kind):
    cine = ultrasound(tmp_path / "IM1", noise())
    seg, pixels = copy.deepcopy(cine), truth() if kind == "LABELMAP" else np.uint8([*(truth() > 0), *(truth() == 2)])
    seg.set_pixel_data(pixels, "MONOCHROME2", 8)
    seg.update(
        {
            "SOPClassUID": pydicom.uid.SegmentationStorage,
            "Modality": "SEG",
            "SegmentationType": kind,
            "MaximumFractionalValue": 1,
        }
    )
    seg.SegmentSequence = [
        item(SegmentNumber=n, SegmentLabel=name, SegmentAlgorithmType=algorithm)
        for n, name in ((1, "nodule"), (2, "cyst"))
    ]
    sources = [item(ReferencedSOPInstanceUID=cine.SOPInstanceUID, ReferencedFrameNumber=n + 1) for n in range(FRAMES)]
    seg.PerFrameFunctionalGroupsSequence = [
        item(
            DerivationImageSequence=[item(SourceImageSequence=[sources[layer % FRAMES]])],
            SegmentIdentificationSequence=[item(ReferencedSegmentNumber=layer // FRAMES + 1)],
        )
        for layer in range(len(pixels))
    ]
    seg.save_as(tmp_path / "IM2", enforce_file_format=True)
    if algorithm != "AUTOMATIC":
        assert_truth(tmp_path)
        for source in sources:
            source.ReferencedSOPInstanceUID = "1.2.3"
        seg.save_as(tmp_path / "Doe.dcm", enforce_file_format=True)
        (skipped,) = dataset.index(tmp_path, dataset.AnnotationsConfig()).skipped.items()
        assert "Doe" not in str(skipped)
        return
    case, _, masks = indexed(tmp_path)
    assert case.model_labelled == tuple(range(FRAMES))
    np.testing.assert_array_equal(masks, truth())


@pytest.mark.parametrize("crop", [False, True])
def test_a_dicom_series_that_slicer_has_loaded_as_a_volume(tmp_path, crop):
    (tmp_path / "clip").mkdir()
    same = {"SOPClassUID": pydicom.uid.MRImageStorage, "Modality": "MR", "PixelSpacing": [1.25, 1.5]}
    same |= {"StudyInstanceUID": "1.2", "SeriesInstanceUID": "1.3", "ImagePositionPatient": [-20, 31, 44]}
    for frame, pixels in enumerate(noise()):
        own = {"ImageOrientationPatient": [0.6, 0.8, 0, 0, 0, -1], "TriggerTime": 40 * frame}
        ultrasound(tmp_path / f"clip/{frame}.dcm", pixels, **same, **own)
    as_slicer_saves(tmp_path / "clip.seg.nrrd", OBLIQUE, crop=crop)
    assert_truth(tmp_path)


@pytest.mark.parametrize("name", ["coco", "seg-nrrd"])
def test_predictions_are_read_back(tmp_path, medvid, tiny_run, name):
    data, out = tmp_path / "data", tmp_path / "out"
    data.mkdir()
    ultrasound(data / "Doe.dcm", noise())
    medvid("predict", tiny_run, data, "--format", name, "--out", out, "--no-video")
    nrrd.write(str(data / "clip.nrrd"), noise(3).T, {"kinds": ["RGB-color"] + ["domain"] * 3})
    medvid("predict", tiny_run, data / "clip.nrrd", "--format", name, "--out", out, "--no-video")
    cases = dataset.index(data, dataset.AnnotationsConfig(annotations=str(out))).cases
    assert len(cases) == 2
    for case in cases:
        folder = out / case.case_id
        predicted = [np.asarray(Image.open(path)) for path in sorted(folder.glob("masks/*.png"))]
        np.testing.assert_array_equal(read_masks(case.streams["mask"], range(FRAMES)), predicted)
        assert case.model_labelled == tuple(range(FRAMES))
        for path in folder.glob("*.*"):
            assert not any(word in path.read_bytes() for word in (b"Doe^", b"Doe.", b"P4711"))
        if name == "seg-nrrd":  # the pair is a data set by itself
            pair = shutil.copytree(folder, tmp_path / case.case_id, ignore=shutil.ignore_patterns("masks", "*.json"))
            twin, _, masks = indexed(pair)
            np.testing.assert_array_equal(masks, predicted)
            np.testing.assert_array_equal(*(read_images(each.streams["video"], range(FRAMES)) for each in (twin, case)))


def test_a_dicom_segmentation_that_is_out_of_reach_for_a_moment_is_read_again(tmp_path, monkeypatch):
    found = SimpleNamespace(labels={1: "nodule"}, instances={"cine"})
    monkeypatch.setattr(
        dicom_seg, "read_segmentation_header", Mock(side_effect=[TransientError("The drive is away."), found])
    )
    (annotation,) = read_annotation_file(AnnotationFile(tmp_path / "IM2"), "dicom_seg")
    assert annotation.classes == ("nodule",)
