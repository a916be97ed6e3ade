"""Each frame gets its own mask, whatever the format, order, names and orientation; or there is a clear error."""

import functools
import itertools
import random
import re

import av
import nibabel
import numpy as np
import pytest
from PIL import Image
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import DeflatedExplicitVRLittleEndian, ExplicitVRLittleEndian, generate_uid

from medvid.cohort.splits.opening import open_data
from medvid.settings.composition import resolve_config
from medvid.settings.stored import format_config
from medvid.system.hashes import hash_value
from medvid.system.progress import Progress
from medvid_core import limits
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_standard.datasets import manifest
from medvid_standard.datasets.layouts import class_folders, ovarian, videos, vos, vtus
from medvid_standard.datasets.layouts.unlabelled import _find_cases
from medvid_standard.formats import dicom_seg, nifti, series
from medvid_standard.tools.check.findings import check_data
from medvid_standard.tools.check.summary import format_findings

FRAMES, SIZE = 5, (13, 18)  # the bits of a frame do not fill whole bytes
RIGHT, DOWN = np.array([0.6, 0.8, 0]), np.array([0, 0, -1.0])
SPACING, ORIGIN, GAP = (1.5, 1.25), np.array([-20.0, 31, 44]), 8
SPACE = generate_uid()


def find_cases(path, nested=False):
    """Return the cases at a path, and why others cannot be read, under their own names and not under pseudonyms."""
    found, skipped = _find_cases(path, nested)
    return [case for case, _ in found], {name: reason for name, (reason, _) in skipped.items()}


def truth(level=0):
    """Masks of the classes 1 and 2 that differ in every frame and slice, and under every reflection."""
    masks = np.zeros((FRAMES, *SIZE), np.uint8)
    for frame, mask in enumerate(masks):
        mask[1 : 4 + level, 2 : 4 + frame] = 1
        mask[8:10, 11 : 13 + frame // 2] = 2
    return masks


def noise(*shape):
    return np.random.default_rng().integers(40, 200, shape, np.uint8)


def item(**elements):
    made = Dataset()
    made.update(elements)
    return made


def dicom(path, pixels, kind, syntax=ExplicitVRLittleEndian, **elements):
    made = item(SOPClassUID=f"1.2.840.10008.5.1.4.1.1.{kind}", SOPInstanceUID=generate_uid(), PixelRepresentation=0)
    made.update({"Rows": pixels.shape[-2], "Columns": pixels.shape[-1], "SamplesPerPixel": 1, "HighBit": 7})
    made.update({"BitsAllocated": 8, "BitsStored": 8, "PhotometricInterpretation": "MONOCHROME2"})
    made.update({"NumberOfFrames": len(pixels)} if pixels.ndim == 3 else {})
    made.update({"PixelData": pixels.tobytes(), **elements})
    made.file_meta = FileMetaDataset()
    made.file_meta.TransferSyntaxUID = syntax
    path.parent.mkdir(parents=True, exist_ok=True)
    made.save_as(path, enforce_file_format=True)
    return made.SOPInstanceUID


def position(level):
    return ORIGIN + GAP * level * np.cross(RIGHT, DOWN)


def place(origin, right=RIGHT, down=DOWN, spacing=SPACING):
    return {
        "PlanePositionSequence": [item(ImagePositionPatient=np.round(origin, 4).tolist())],
        "PlaneOrientationSequence": [item(ImageOrientationPatient=[*right, *down])],
        "PixelMeasuresSequence": [item(PixelSpacing=list(spacing))],
    }


def cine(root, kind="ultrasound", levels=(0,), rng=None):
    """Write a clip; return its name, and SOP instance and frame number by slice and frame."""
    stored = list(itertools.product(levels, range(FRAMES)))
    (rng or random.Random(0)).shuffle(stored)
    same = {"Modality": "MR", "SeriesInstanceUID": generate_uid(), "FrameOfReferenceUID": SPACE}
    if kind == "ultrasound":
        uid = dicom(root / "a.dcm", noise(FRAMES, *SIZE), "3.1", Modality="US", FrameTime=40)
        return "a.dcm", {(0, frame): (uid, frame + 1) for frame in range(FRAMES)}
    if kind == "enhanced":
        timing = [[item(NominalCardiacTriggerDelayTime=40.0 * frame)] for _, frame in stored]
        groups = [
            item(**place(position(level)), CardiacSynchronizationSequence=time)
            for (level, _), time in zip(stored, timing, strict=True)
        ]
        uid = dicom(root / "a.dcm", noise(len(stored), *SIZE), "4.1", PerFrameFunctionalGroupsSequence=groups, **same)
        return "a.dcm", {key: (uid, number) for number, key in enumerate(stored, 1)}
    same |= {"ImageOrientationPatient": [*RIGHT, *DOWN], "PixelSpacing": list(SPACING)}
    found = {}
    for number, (level, frame) in enumerate(stored, 1):
        own = {"ImagePositionPatient": np.round(position(level), 4).tolist(), "TriggerTime": 40 * frame}
        found[level, frame] = dicom(root / f"a/IM{number}.dcm", noise(*SIZE), "4", **own, **same), None
    return "a", found


def segmentation(path, layers, kind="BINARY", labels=None, **elements):
    """Write layers: segment, pixels, the reference or None, and further functional groups."""
    groups = []
    for segment, _, reference, more in layers:
        groups.append(item(**more))
        if kind != "LABELMAP":
            groups[-1].SegmentIdentificationSequence = [item(ReferencedSegmentNumber=segment)]
        if reference:
            source = item(ReferencedSOPInstanceUID=reference[0])
            source.update({} if reference[1] is None else {"ReferencedFrameNumber": reference[1]})
            groups[-1].DerivationImageSequence = [item(SourceImageSequence=[source])]
    pixels = np.stack([layer[1] for layer in layers]).astype(np.uint8)
    if kind == "BINARY":
        elements |= {"BitsAllocated": 1, "BitsStored": 1, "HighBit": 0}
        elements["PixelData"] = np.packbits(pixels, bitorder="little").tobytes()
    if kind == "FRACTIONAL":
        pixels, elements["MaximumFractionalValue"] = 20 + 60 * pixels, 100
    segments = [item(SegmentNumber=n, SegmentLabel=label) for n, label in (labels or {1: "lv", 2: "la"}).items()]
    elements |= {"SegmentationType": kind, "SegmentSequence": segments, "PerFrameFunctionalGroupsSequence": groups}
    dicom(path, pixels, "66.7" if kind == "LABELMAP" else "66.4", Modality="SEG", **elements)


def volume(masks):
    """Masks [slice,T,H,W] as a NIfTI image in the place of the cine."""
    affine = np.eye(4)
    affine[:3] = np.column_stack([RIGHT * SPACING[1], DOWN * SPACING[0], position(1) - ORIGIN, ORIGIN])
    return nibabel.Nifti1Image(masks.transpose(3, 2, 0, 1), np.diag([-1, -1, 1, 1]) @ affine)


def video(path, frames, rate=25):
    with av.open(str(path), "w") as file:
        stream = file.add_stream("ffv1", rate=rate)
        stream.height, stream.width, stream.pix_fmt = *frames.shape[1:], "gray"
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())


def save(path, array, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(array).save(path, **options)


def opened(root, *rows, **settings):
    (root / "manifest.csv").write_text("\n".join(["file,mask", *rows]))
    return manifest.index(root, manifest.ManifestConfig(**settings))


def masks_of(case):
    hash_value(case.streams), hash(case.streams["mask"])  # runs and caches need both
    return read_case_masks(case, range(case.frames), SIZE)[0]


def only(masks, drawn, other=UNLABELLED):
    return np.where(np.isin(range(FRAMES), drawn)[:, None, None], masks, np.uint8(other))


CLASSES = {"classes": ("background", "lv", "la")}


def as_segmentation(root, rng, drawn):
    kind, stored = rng.choice(["ultrasound", "classic", "enhanced"]), rng.choice(["BINARY", "FRACTIONAL", "LABELMAP"])
    levels = (0,) if kind == "ultrasound" else (0, 1)
    name, references = cine(root, kind, levels, rng)
    numbers = dict(zip((1, 2), rng.sample([1, 2, 5], 2), strict=True))
    flip, swap, top = (rng.random() < 0.5 and kind != "ultrasound" for _ in range(3))
    by_plane = kind != "ultrasound" and len(drawn) > 1 and rng.random() < 0.3
    layers = []
    for level, frame in itertools.product(levels, drawn):
        mask, origin = truth(level)[frame][int(top) :], position(level) + top * SPACING[0] * DOWN
        axes, spacing = [RIGHT, DOWN], SPACING
        if flip:
            mask, origin, axes = mask[:, ::-1], origin + RIGHT * SPACING[1] * (SIZE[1] - 1), [-RIGHT, DOWN]
        if swap:
            mask, axes, spacing = mask.T, axes[::-1], spacing[::-1]
        more = {} if kind == "ultrasound" else place(origin, *axes, spacing)
        more |= {"FrameContentSequence": [item(TemporalPositionIndex=frame + 1)]} if by_plane else {}
        parts = {number: mask == known for known, number in numbers.items()}
        parts = {0: sum(n * inside for n, inside in parts.items())} if stored == "LABELMAP" else parts
        layers += [(n, pixels, None if by_plane else references[level, frame], more) for n, pixels in parts.items()]
    rng.shuffle(layers)
    syntax = rng.choice([ExplicitVRLittleEndian, DeflatedExplicitVRLittleEndian])
    segmentation(root / "m.dcm", layers, stored, {numbers[1]: "Left ventricle", numbers[2]: "LA"}, syntax=syntax)
    return f"{name},m.dcm", levels


def as_volume(root, rng, drawn):
    levels = rng.choice([(0,), (1,), (0, 1, 2)])
    name, _ = cine(root, rng.choice(["classic", "enhanced"]), levels, rng)
    image = volume(np.stack([only(truth(level), drawn, 0) for level in range(3)]))
    image = image.slicer[1:17, 1:12] if rng.random() < 0.3 else image
    image = image.as_reoriented(np.array([[axis, rng.choice([-1, 1])] for axis in rng.sample(range(3), 3)]))
    nibabel.save(image, root / "m.nii")
    return f"{name},m.nii", levels


def as_phases(root, rng, drawn):
    levels = rng.choice([(1,), (0, 1, 2)])
    name, _ = cine(root, rng.choice(["classic", "enhanced"]), levels, rng)
    image = volume(np.stack([truth(level) for level in range(3)]))
    image = image.as_reoriented(np.array([[axis, rng.choice([-1, 1])] for axis in rng.sample(range(3), 3)]))
    first = rng.choice([0, 1])
    for frame in drawn:
        nibabel.save(image.slicer[..., frame], root / f"patient7_frame{frame + first:02}_gt.nii.gz")
    return f"{name},patient7_frame*_gt.nii.gz", levels


def as_dicom_images(root, rng, drawn):
    name, _ = cine(root, rng.choice(["classic", "enhanced"]), rng=rng)
    same = {"Modality": "MR", "SeriesInstanceUID": generate_uid(), "PixelSpacing": list(SPACING)}
    same |= {"ImageOrientationPatient": [*RIGHT, *DOWN], "ImagePositionPatient": ORIGIN.tolist()}
    for number, frame in enumerate(rng.sample(drawn, len(drawn))):
        dicom(root / f"m/{number}.dcm", truth()[frame], "4", TriggerTime=40 * frame, **same)
    return f"{name},m", (0,)


def as_images(root, rng, drawn):
    first, pattern = rng.choice([0, 1]), rng.choice(["{}", "m_{:04}", "p7_{:02}_v2", "id{1}-frame-{0}-a{1}"])
    if kind := rng.choice(["a.mkv", ""]):
        video(root / kind, noise(FRAMES, *SIZE))
    for frame in range(0 if kind else FRAMES):
        save(root / f"a/{frame + first:03}.png", noise(*SIZE))
    for frame in drawn:
        save(root / f"m/{pattern.format(frame + first, rng.randrange(9))}.png", truth()[frame])
    return f"{kind or 'a'},m", (0,)


def as_stack(root, rng, drawn):
    video(root / "a.mkv", noise(FRAMES, *SIZE))
    masks, name = only(truth(), drawn, 0), rng.choice(["m.mkv", "m.tif", "m.nii", "m.dcm"])
    {
        "m.mkv": lambda: video(root / name, masks, rate=10),
        "m.tif": lambda: save(root / name, masks[0], save_all=True, append_images=[*map(Image.fromarray, masks[1:])]),
        "m.nii": lambda: nibabel.save(nibabel.Nifti1Image(masks.T, np.eye(4)), root / name),
        "m.dcm": lambda: dicom(root / name, masks, "7.2"),
    }[name]()
    return f"a.mkv,{name}", (0,)


@pytest.mark.parametrize(
    "seeds",
    [range(6), pytest.param(range(6, 60), marks=[pytest.mark.slow, pytest.mark.exhaustive])],
    ids=["few", "more"],
)
@pytest.mark.parametrize("write", [as_segmentation, as_volume, as_phases, as_dicom_images, as_images, as_stack])
def test_each_frame_gets_its_own_mask(tmp_path, write, seeds):
    for seed in seeds:
        root, rng = tmp_path / str(seed), random.Random(seed)
        root.mkdir()
        drawn = sorted(rng.sample(range(FRAMES), rng.randint(1, FRAMES)))
        row, levels = write(root, rng, drawn)
        try:
            cases = opened(root, row, mask_sparse=True, **CLASSES).cases
        except DataError:
            assert [path.name[:3] for path in root.glob("m/*")] == ["p7_"], seed  # one name, and several numbers in it
            continue
        if any("count frames from 0 or from 1" in note for note in map(str, cases[0].notes)):
            continue
        wanted = {only(truth(level), drawn).tobytes() for level in levels}
        assert {masks_of(case).tobytes() for case in cases} == wanted, seed
        for case in cases if levels == (0, 1, 2) else ():
            (plane,) = {frame.position for frame in series.list_frames_metadata(case.streams["video"])}
            level = round(np.linalg.norm(plane - ORIGIN) / GAP)
            np.testing.assert_array_equal(masks_of(case), only(truth(level), drawn))


# --- DICOM Segmentations -------------------------------------------------------------------------------------------


def layers_of(references, frames=range(FRAMES), segments=(1, 2)):
    return [(n, truth()[frame] == n, references[0, frame], {}) for n in segments for frame in frames]


def test_labels_become_classes_and_frames_without_reference_are_unlabelled(tmp_path):
    _, references = cine(tmp_path)
    segmentation(tmp_path / "m.dcm", layers_of(references, (3, 0)))
    found = opened(tmp_path, "a.dcm,m.dcm")
    assert (found.outputs[0].classes, found.cases[0].labelled) == (("background", "lv", "la"), (0, 3))
    assert "mask_empty=absent" in str(found.cases[0].notes[-1])
    (case,) = opened(tmp_path, "a.dcm,m.dcm", mask_empty="absent").cases
    np.testing.assert_array_equal(masks_of(case), only(truth(), (0, 3), 0))
    (case,) = opened(tmp_path, "a.dcm,m.dcm", classes=("la",)).cases
    np.testing.assert_array_equal(masks_of(case), only(truth() == 2, (0, 3)))
    with pytest.raises(DataError, match=r"\(1 'lv', 2 'la'\) fit .* neither by label nor by number"):
        opened(tmp_path, "a.dcm,m.dcm", classes=("background", "la", "ra"))


def test_a_file_for_each_segment_and_nested_segments(tmp_path):
    _, references = cine(tmp_path)
    segmentation(tmp_path / "m/1.dcm", layers_of(references, segments=(1,)), labels={1: "inner"})
    outer = [(1, mask > 0, references[0, frame], {}) for frame, mask in enumerate(truth())]
    segmentation(tmp_path / "m/2.dcm", outer, labels={1: "outer"})
    (case,) = opened(tmp_path, "a.dcm,m").cases
    np.testing.assert_array_equal(masks_of(case), truth())
    assert any("overlap" in note for note in map(str, case.notes))


def test_two_readers_are_noted(tmp_path):
    _, references = cine(tmp_path)
    for number in (1, 2):
        segmentation(tmp_path / f"m/{number}.dcm", layers_of(references, segments=(number,)))
    assert not opened(tmp_path, "a.dcm,m", mask_nonzero=True).cases[0].notes
    segmentation(tmp_path / "m/3.dcm", layers_of(references, (2,)))
    assert "their union is used" in str(opened(tmp_path, "a.dcm,m").cases[0].notes[-1])


@pytest.mark.parametrize(
    ("reference", "message"),
    [
        (lambda uid: (generate_uid(), 1), "another cine"),
        (lambda uid: (uid, 0), "refers to frame 0 of a file whose frames are numbered 1 to 5"),
        (lambda uid: (uid, None), "does not say which they belong to"),
    ],
)
def test_references_that_lead_nowhere(tmp_path, reference, message):
    _, references = cine(tmp_path)
    segmentation(tmp_path / "m.dcm", [(1, truth()[0] == 1, reference(references[0, 0][0]), {})])
    with pytest.raises(DataError, match=f"row 2: .*{message}"):
        opened(tmp_path, "a.dcm,m.dcm")


def test_a_segmentation_is_no_clip(tmp_path):
    _, references = cine(tmp_path)
    segmentation(tmp_path / "b.dcm", layers_of(references))
    cases, skipped = find_cases(tmp_path)
    assert [case.case_id for case in cases] == ["a"]
    assert "DICOM Segmentation" in skipped["b.dcm"]


def test_limits_come_from_the_header(tmp_path, monkeypatch):

    segmentation(tmp_path / "m.dcm", [(1, truth()[0] == 1, None, {})])
    nibabel.save(volume(truth()[None]), tmp_path / "m.nii")
    monkeypatch.setattr(limits, "FRAME_PIXELS", 200)
    for read, name in (
        (dicom_seg.read_segmentation_header, "m.dcm"),
        (nifti.probe, "m.nii"),
        (nifti.read_geometry, "m.nii"),
    ):
        with pytest.raises(DataError, match="the limit is 200 pixels"):
            read(str(tmp_path / name))


# --- NIfTI ---------------------------------------------------------------------------------------------------------


def test_a_volume_elsewhere(tmp_path):
    cine(tmp_path, "classic", (1,))
    image = volume(truth()[None])
    nibabel.save(image, tmp_path / "m.nii")
    nibabel.save(volume(noise(3, FRAMES, *SIZE)).slicer[:, :, 1:2], tmp_path / "b.nii")
    for clip in ("a", "b.nii"):
        with pytest.raises(DataError, match="on another slice"):
            opened(tmp_path, f"{clip},m.nii", **CLASSES)
    nibabel.save(volume(np.stack([truth()] * 3)).slicer[..., 0], tmp_path / "m.nii")
    with pytest.raises(DataError, match="a stack of 3 slices at one time"):
        opened(tmp_path, "a,m.nii", **CLASSES)


def test_masks_of_one_slice_beside_a_stack(tmp_path):
    cine(tmp_path, "classic", (0, 1))
    nibabel.save(volume(truth()[None]), tmp_path / "m.nii")
    assert sorted("mask" in case.streams for case in opened(tmp_path, "a,m.nii", **CLASSES).cases) == [False, True]
    nibabel.save(volume(np.stack([truth()] * 3)).slicer[:, :, 2:], tmp_path / "far.nii")
    with pytest.raises(DataError, match="on another slice"):
        opened(tmp_path, "a,far.nii", **CLASSES)
    nibabel.save(nibabel.Nifti1Image(truth().T, np.eye(4)), tmp_path / "unplaced.nii")
    with pytest.raises(DataError, match="the row describes one slice"):
        opened(tmp_path, "a,unplaced.nii", **CLASSES)


def test_time_as_third_axis_and_forms_that_disagree(tmp_path):
    cine(tmp_path, "classic")
    image = nibabel.Nifti1Image(truth().T, volume(truth()[None]).affine)
    flipped = image.as_reoriented(np.array([[0, -1], [1, 1], [2, -1]]))
    nibabel.save(flipped, tmp_path / "m.nii")
    (case,) = opened(tmp_path, "a,m.nii", **CLASSES).cases
    np.testing.assert_array_equal(masks_of(case), truth())
    flipped.set_qform(image.affine, 1, update_affine=False)
    nibabel.save(flipped, tmp_path / "n.nii")
    with pytest.raises(DataError, match="qform and sform contradict"):
        opened(tmp_path, "a,n.nii", **CLASSES)


@pytest.mark.parametrize(("sign", "said"), [(-1, "orientation is assumed"), (1, "may be upside down")])
def test_without_a_position_the_assumption_is_said(tmp_path, sign, said):
    cine(tmp_path)
    nibabel.save(nibabel.Nifti1Image(truth().T, np.diag([-0.3, sign * 0.3, 1, 1])), tmp_path / "m.nii")
    (case,) = opened(tmp_path, "a.dcm,m.nii", **CLASSES).cases
    np.testing.assert_array_equal(masks_of(case), truth())
    assert said in str(case.notes[-1])


@pytest.mark.parametrize(
    ("units", "zooms", "fps", "spacing", "notes"),
    [
        (("meter", "msec"), (0.001, 0.002, 1, 40), 25, (2, 1), 0),
        (("mm", "hz"), (1, 2, 1, 40), None, (2, 1), 0),
        (("meter", "unknown"), (0.3, 0.3, 1, 40), None, None, 2),
    ],
)
def test_units(tmp_path, units, zooms, fps, spacing, notes):
    image = volume(truth()[None])
    image.header.set_xyzt_units(*units)
    image.header.set_zooms(zooms)
    nibabel.save(image, tmp_path / "a.nii")
    info = nifti.probe(str(tmp_path / "a.nii"))
    assert (info.fps, info.spacing, len(info.notes)) == (pytest.approx(fps), pytest.approx(spacing), notes)


# --- numbers in names ----------------------------------------------------------------------------------------------


def beside(root, name, masks):
    video(root / f"{name}.mkv", noise(FRAMES, *SIZE))
    for mask in masks:
        save(root / f"{name}_mask/{mask}.png", 255 * np.uint8(truth()[0] > 0))


@pytest.mark.parametrize(
    "names",
    [("0_a", "0_b", 1, 2, 4), (0, 1, 2, 3, "3 (1)"), ("frame3_0", "frame3_1"), ("0-0", "0-1", "1-0", "3-0", "4-0")],
)
def test_two_masks_of_a_frame(tmp_path, names):
    beside(tmp_path, "a", names)
    with pytest.raises(DataError, match="the frame numbers of the masks repeat"):
        videos.index(tmp_path, videos.VideosConfig(mask_sparse=True))


def test_gaps_are_said_and_numbers_past_the_end_refused(tmp_path):
    beside(tmp_path, "a", (0, 1, 2, 4, 5))
    assert "have gaps" in str(videos.index(tmp_path, videos.VideosConfig()).cases[0].notes[0])
    (tmp_path / "a_mask/2.png").unlink()
    with pytest.raises(DataError, match=r"numbered 0 to 4: there is no frame for 5\.png"):
        videos.index(tmp_path, videos.VideosConfig(mask_sparse=True))


@pytest.mark.parametrize(
    ("areas", "labelled"),
    [
        ((900, 2, 0, 800, 6), (0, 3)),
        ((3000, 400, 60, 9, 0), (0, 1, 2, 3)),  # it dwindles
        ((3000, 400, 3, 0, 0), (0, 1, 2)),  # it dwindles quickly
        ((2000, 1500, 700, 40, 0), (0, 1, 2, 3)),  # the tip of a nodule
        ((4000, 0, 12, 0, 0), (0, 2)),  # more than a slip of the mouse
        ((6, 0, 2, 0, 0), (0, 2)),
    ],
)
@pytest.mark.parametrize("is_at_edge", [False, True])
def test_stray_marks_in_a_sparse_volume(tmp_path, areas, labelled, is_at_edge):
    masks = np.uint8(np.arange(64 * 80) < np.array(areas)[:, None]).reshape(FRAMES, 64, 80)
    if is_at_edge:  # the object enters the view
        labelled = tuple(np.flatnonzero(areas))
    else:
        masks = np.pad(masks, ((0, 0), (1, 1), (1, 1)))
    nibabel.save(nibabel.Nifti1Image(noise(*masks.shape).T, np.eye(4)), tmp_path / "a.nii")
    nibabel.save(nibabel.Nifti1Image(masks.T, np.eye(4)), tmp_path / "m.nii")
    (tmp_path / "manifest.csv").write_text("file,mask\na.nii,m.nii\n")
    (case,) = manifest.index(tmp_path, manifest.ManifestConfig(mask_sparse=True)).cases
    assert case.labelled == labelled
    has_note = any(re.search(r"stray mark.* 2 frames\.$", str(note)) for note in case.notes)
    assert has_note == (labelled == (0, 3))
    assert manifest.index(tmp_path, manifest.ManifestConfig()).cases[0].labelled is None


def test_where_numbers_begin(tmp_path):
    def first(**settings):
        case = videos.index(tmp_path, videos.VideosConfig(mask_sparse=True, **settings)).cases[0]
        return case.labelled, len(case.notes)

    beside(tmp_path, "a", (1, 3))
    assert (first(), first(mask_first_frame=1)) == (((1, 3), 1), ((0, 2), 0))
    beside(tmp_path, "b", (2, 5))
    assert first() == ((0, 2), 0)


def test_masks_of_every_second_frame_that_are_numbered_anew(tmp_path):
    beside(tmp_path, "a", (0, 1, 2))
    beside(tmp_path, "b", (0, 2, 4))
    renumbered, sound = videos.index(tmp_path, videos.VideosConfig(mask_sparse=True)).cases
    assert "If they are its first frames" in str(renumbered.notes[0])
    assert not sound.notes


def test_the_number_of_a_clip_is_no_frame(tmp_path):
    beside(tmp_path, "clip3", ["clip3_0"])
    assert videos.index(tmp_path, videos.VideosConfig(mask_sparse=True)).cases[0].labelled == (0,)
    beside(tmp_path, "clip2", ["clip2_lv"])
    with pytest.raises(DataError, match="named by the number of its frame"):
        videos.index(tmp_path, videos.VideosConfig(mask_sparse=True))


def test_masks_named_after_dicom_files_follow_them_into_order_of_time(tmp_path):
    cine(tmp_path, "classic")
    stored = list(range(FRAMES))
    random.Random(0).shuffle(stored)
    for number, frame in enumerate(stored, 1):
        save(tmp_path / f"m/IM{number}_mask.png", truth()[frame])
    np.testing.assert_array_equal(masks_of(opened(tmp_path, "a,m", **CLASSES).cases[0]), truth())


def test_other_count_and_rate(tmp_path):
    video(tmp_path / "a.mkv", noise(6, *SIZE), 30)
    video(tmp_path / "a_mask.mkv", truth()[:3], 15)
    with pytest.raises(DataError, match=r"3 masks do not match the 6 .* 15 frames a second, the clip 30"):
        videos.index(tmp_path, videos.VideosConfig(**CLASSES))
    video(tmp_path / "a.mkv", noise(3, *SIZE), 30)
    assert "another frame rate" in str(videos.index(tmp_path, videos.VideosConfig(**CLASSES)).cases[0].notes[0])


def test_frames_turned_by_exif_alone(tmp_path):
    exif = Image.Exif()
    exif[274] = 3
    save(tmp_path / "a.jpg", noise(*SIZE), exif=exif)
    save(tmp_path / "m/a.png", truth()[0])
    assert "EXIF" in str(opened(tmp_path, "a.jpg,m", **CLASSES).cases[0].notes[0])


# --- empty masks ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("layout", "config", "frames", "masks"),
    [
        (vos, vos.VOSConfig, "JPEGImages/a/{}.png", "Annotations/a/{}.png"),
        (vtus, vtus.VTUSConfig, "Train/a/{}.png", "Train_GT/a/{}.png"),
        (ovarian, ovarian.OvarianConfig, "a/{}_frame.png", "a/{}_lv.png"),
    ],
)
def test_black_files(tmp_path, layout, config, frames, masks):
    def labelled(**settings):
        return layout.index(tmp_path, config(classes=("lv",), **settings)).cases[0].labelled

    for frame, mask in enumerate(only(truth(), (0, 3), 0)):
        save(tmp_path / frames.format(frame), noise(*SIZE))
        save(tmp_path / masks.format(frame), 255 * np.uint8(mask > 0))
    assert labelled() is labelled(mask_sparse=True, mask_empty="absent") is None
    assert labelled(mask_sparse=True) == (0, 3)
    (tmp_path / masks.format(4)).unlink()
    assert labelled(mask_sparse=True) == (0, 1, 2, 3)
    assert labelled(mask_sparse=True, mask_empty="unlabelled") == (0, 3)


@pytest.mark.slow
def test_stored_runs_keep_their_empty_images_and_the_header_counts_masks(tmp_path):
    for name in "abcdef":
        for frame, mask in enumerate(only(truth(), (0, 3), 0)):
            save(tmp_path / f"{name}/{frame}.png", noise(*SIZE))
            save(tmp_path / f"{name}_m/{frame}.png", 255 * np.uint8(mask > 0))
    opened(tmp_path, *(f"{name},{name}_m" for name in "abcdef"))
    written = format_config(
        resolve_config(registry(), "unet", str(tmp_path), ["dataset.mask_sparse=true", "preset=tiny"]).config
    )

    def notes(text, *settings):
        (tmp_path / "config.yaml").write_text(text)
        return open_data(resolve_config(registry(), overrides=settings, config_file=tmp_path / "config.yaml")).notes

    assert notes(written)[-1] == "12 of 30 frames have masks; the others are unlabelled."
    earlier = re.sub(r" *(mask_empty|mask_first_frame|format):.*\n", "", written)
    assert notes(earlier)[-1].startswith("18 of 30 masks are empty")
    assert notes(earlier, "dataset.mask_empty=unlabelled") == notes(written)


def checked(root, *settings):
    return "\n".join(format_findings(check_data(str(root), settings, False, Progress(enabled=False))))


def test_the_check_doubts_mostly_empty_masks(tmp_path):
    said = functools.partial(checked, tmp_path)
    for shift, name in enumerate("abcdef"):
        video(tmp_path / f"{name}.mkv", noise(FRAMES, *SIZE))
        video(tmp_path / f"{name}_mask.mkv", 255 * np.uint8(np.roll(only(truth(), (0, 3), 0), shift, -1) > 0))
    assert "18 of 30 masks are empty" in (text := said())
    assert "dataset.mask_sparse=true" in text
    assert "safe" not in text
    assert "on 12 of the frames; the others are unlabelled" in (text := said("dataset.mask_sparse=true"))
    assert text.endswith("Training is safe.")
    assert said("dataset.mask_empty=absent").endswith("Training is safe.")
    video(tmp_path / "a.mkv", 255 * np.uint8(truth() > 0))
    assert "of 1 case look like masks" in said("dataset.mask_empty=absent")


# --- masks among clips ---------------------------------------------------------------------------------------------


def test_masks_are_not_taken_for_clips(tmp_path):
    drawn = truth().repeat(3, 1).repeat(3, 2)
    for folder in ("patient01", "patient02"):
        (tmp_path / folder).mkdir()
        pictures = {"a": noise(*drawn.shape), "a_seg2": noise(*drawn.shape), "a_gt": drawn, "a_manual": drawn}
        for name, values in (pictures | {"label_b": drawn}).items():
            nibabel.save(nibabel.Nifti1Image(values.T, np.eye(4)), tmp_path / folder / f"{name}.nii")
    assert [case.case_id for case in find_cases(tmp_path / "patient01")[0]] == ["a", "a_seg2"]
    with pytest.raises(DataError, match="look like patients, not like classes"):
        class_folders.index(tmp_path, class_folders.ClassFoldersConfig())
    found = class_folders.index(tmp_path, class_folders.ClassFoldersConfig(classes=("patient01", "patient02")))
    assert len(found.cases) == 4
    assert "6 masks among the clips" in str(found.notes[0])


# --- the verdict ---------------------------------------------------------------------------------------------------


def test_empty_slices_of_a_drawn_stack_are_no_doubt(tmp_path):
    cine(tmp_path, "enhanced", (0, 1))
    nibabel.save(volume(np.stack([255 * np.uint8(truth() > 0), 0 * truth()])), tmp_path / "m.nii")
    opened(tmp_path, "a.dcm,m.nii")
    assert "cases       2 of" in (text := checked(tmp_path))
    assert "masks are empty" not in text


def test_only_doubts_change_the_verdict(tmp_path):
    for shift, name in enumerate("abcdef", 1):
        video(tmp_path / f"{name}.mkv", noise(FRAMES, *SIZE))
        video(tmp_path / f"{name}_mask.mkv", 255 * np.uint8(np.roll(truth(), shift, -1) > 0))
    rows = [f"{name}.mkv,{name}_mask.mkv" for name in "abcdeff"]
    (tmp_path / "manifest.csv").write_text("\n".join(["file,mask", *rows]))
    assert "repeats of earlier rows" in (text := checked(tmp_path))
    assert text.endswith("Training is safe.")
    nibabel.save(nibabel.Nifti1Image(255 * np.uint8(truth() > 0).T, np.eye(4)), tmp_path / "m.nii")
    opened(tmp_path, *rows[:5], "f.mkv,m.nii")
    assert "good to know\n  The NIfTI mask or its clip gives no position" in (text := checked(tmp_path))
    assert "check the first note" in text


def test_a_segmentation_on_a_converted_clip(tmp_path):
    video(tmp_path / "a.mkv", noise(FRAMES, *SIZE))
    segmentation(tmp_path / "m.dcm", layers_of(cine(tmp_path)[1], (3, 1)))
    (case,) = opened(tmp_path, "a.mkv,m.dcm").cases
    np.testing.assert_array_equal(masks_of(case), only(truth(), (1, 3)))
    assert "not the DICOM file" in str(case.notes[0])
    segmentation(tmp_path / "m.dcm", layers_of(cine(tmp_path, "classic")[1], (3, 1)))
    with pytest.raises(DataError, match="Pair it with the DICOM files"):
        opened(tmp_path, "a.mkv,m.dcm")


@pytest.mark.parametrize(
    ("axes", "said"), [((1, 2, 0), "first two axes are swapped"), ((0, 1, 2), "time as its first")]
)
def test_a_volume_with_the_axes_of_numpy(tmp_path, axes, said):
    cine(tmp_path)
    nibabel.save(nibabel.Nifti1Image(truth().transpose(axes), np.eye(4)), tmp_path / "m.nii")
    with pytest.raises(DataError, match=said):
        masks_of(opened(tmp_path, "a.dcm,m.nii", **CLASSES).cases[0])


@pytest.mark.parametrize("name", ["patient3_ED", "A4C_ES", "p01_2CH_ED_gt"])
def test_the_number_of_a_patient_or_view_is_no_frame(tmp_path, name):
    beside(tmp_path, "a", [name])
    config = videos.VideosConfig(mask_sparse=True, mask_first_frame=0)
    with pytest.raises(DataError, match="named by the number of its frame"):
        videos.index(tmp_path, config)
    (tmp_path / f"a_mask/{name}.png").rename(tmp_path / f"a_mask/{name}_0.png")
    assert videos.index(tmp_path, config).cases[0].labelled == (0,)


@pytest.mark.parametrize("images", [True, False])
def test_masks_in_the_folder_of_their_frames(tmp_path, images):
    for frame in range(FRAMES):
        save(tmp_path / f"a/{frame}_mask.png", truth()[frame])
        if images:
            save(tmp_path / f"a/{frame}.png", noise(*SIZE))
    if not images:
        cine(tmp_path, "classic")
    (case,) = opened(tmp_path, "a,a/*_mask.png", **CLASSES).cases
    np.testing.assert_array_equal(masks_of(case), truth())
    assert not set(case.streams["video"].paths) & set(case.streams["mask"].paths)
    assert manifest.unlabelled(tmp_path, manifest.ManifestConfig()).cases[0].streams["video"] == case.streams["video"]


def test_a_segmentation_in_the_folder_of_its_series_is_no_stray(tmp_path):
    segmentation(tmp_path / "a/m.dcm", layers_of(cine(tmp_path, "classic")[1]))
    assert opened(tmp_path, "a,a/m.dcm").cases[0].notes == ()


@pytest.mark.parametrize("empty", [False, True])
def test_one_mask_for_two_patients(tmp_path, empty):
    for name in "ab":
        video(tmp_path / f"{name}.mkv", noise(FRAMES, *SIZE))
    video(tmp_path / "m.mkv", truth() * (not empty))
    cases = opened(tmp_path, "a.mkv,m.mkv", "b.mkv,m.mkv", **CLASSES).cases
    assert [any("same mask files" in note for note in map(str, case.notes)) for case in cases] == [not empty] * 2
