"""Cardiac MR, classic or enhanced: one cine a slice, in order of time, whatever the order of files and frames."""

import builtins
import errno
import random
import shutil
from dataclasses import replace
from pathlib import Path

import nibabel
import numpy as np
import pydicom
import pytest
from pydicom import uid
from pydicom.dataset import Dataset, FileMetaDataset

from medvid import open_dataset
from medvid.cohort import fingerprints
from medvid.cohort.identity import identify_patients
from medvid.cohort.index import find_loose_videos
from medvid.cohort.pseudonyms import pseudonym
from medvid.cohort.recordings import video_fingerprint
from medvid_core.data.readers import read_images, read_masks
from medvid_core.errors import DataError
from medvid_standard.datasets import manifest
from medvid_standard.datasets.layouts import class_folders
from medvid_standard.datasets.layouts.unlabelled import _find_cases, list_videos_at
from medvid_standard.formats import cines, dicom, series
from medvid_standard.formats.dicom_frames import Frame, instance_name
from medvid_standard.formats.dicom_notes import patient_id_notes
from medvid_standard.formats.joined import join
from medvid_standard.tools.stream.live import iterate_live_frames

AXIAL, SAGITTAL = (1, 0, 0, 0, 1, 0), (0, 1, 0, 0, 0, -1)
WINDOW = {"WindowCenter": 128, "WindowWidth": 256}  # shows each value as it is
STACK = [[50 * z + t for t in range(4)] for z in range(3)]


def find_cases(path, nested=False):
    """Return the cases at a path, and why others cannot be read, under their own names and not under pseudonyms."""
    found, skipped = _find_cases(path, nested)
    return [case for case, _ in found], {name: reason for name, (reason, _) in skipped.items()}


def item(**elements) -> Dataset:
    made = Dataset()
    made.update(elements)
    return made


def write(path: Path, values, dtype=np.uint16, **tags) -> Path:
    """Write an MR file with a frame of 2 × 4 equal pixels for each value."""
    made = item(SOPClassUID=uid.MRImageStorage, SOPInstanceUID=uid.generate_uid(), Modality="MR", PatientID="P1")
    made.file_meta = FileMetaDataset()
    made.StudyInstanceUID, made.SeriesInstanceUID = "1.2", "1.2.3"
    pixels = np.array(values, dtype)[:, None, None] * np.ones((2, 4), dtype)
    made.set_pixel_data(pixels if len(pixels) > 1 else pixels[0], "MONOCHROME2", 8 * pixels.itemsize)
    made.update(tags)
    path.parent.mkdir(parents=True, exist_ok=True)
    made.save_as(path, enforce_file_format=True)
    return path


def classic(folder: Path, slices=3, **tags) -> Path:
    """Write `STACK` with a file for each frame; names and InstanceNumber say nothing of the order."""
    frames = [(z, t) for z in range(slices) for t in range(4)]
    random.Random(0).shuffle(frames)
    for number, (z, t) in enumerate(frames):
        place = {"ImagePositionPatient": [0, t / 100, 8 * z], "ImageOrientationPatient": list(AXIAL)}
        own = {"TriggerTime": 40 * t, "InstanceNumber": number, "RescaleSlope": 1 / 2**t, **place, **WINDOW}
        write(folder / f"{number}.dcm", [STACK[z][t] * 2**t], **own | tags)
    return folder


def enhanced(path: Path, frames=None, **tags) -> Path:
    """Write frames (slice, phase) of `STACK` into one file, each with its own slope."""
    frames = frames or [(z, t) for t in (2, 3, 0, 1) for z in (1, 0, 2)]
    groups = [
        item(
            PlanePositionSequence=[item(ImagePositionPatient=[0, 0, 8 * z])],
            CardiacSynchronizationSequence=[item(NominalCardiacTriggerDelayTime=40.0 * t)],
            PixelValueTransformationSequence=[item(RescaleSlope=1 / 2**t)],
            PixelMeasuresSequence=[item(PixelSpacing=[1 + z, 2])],
        )
        for z, t in frames
    ]
    shared = [item(FrameVOILUTSequence=[item(**WINDOW)])]
    both = {"PerFrameFunctionalGroupsSequence": groups, "SharedFunctionalGroupsSequence": shared}
    return write(path, [STACK[z][t] * 2**t for z, t in frames], **both | tags)


def greys(case) -> list[int]:
    return read_images(case.streams["video"], range(case.frames))[:, 0, 0, 0].tolist()


def rows(folder: Path, *lines: str):
    (folder / "table.csv").write_text("\n".join(lines))
    return manifest.unlabelled(folder / "table.csv", manifest.ManifestConfig())


def spread(folder: Path, **tags) -> Path:
    """Write `STACK` as a disc does that begins a new folder after five files."""
    for number, path in enumerate(sorted(classic(folder, **tags).iterdir())):
        (folder / str(number // 5)).mkdir(exist_ok=True)
        path.rename(folder / str(number // 5) / path.name)
    return folder


def as_nifti(path: Path, affine, values=STACK) -> Path:
    """Write values [slice, time], or [slice], as pictures of 2 × 4 equal pixels."""
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(np.multiply.outer(np.ones((4, 2)), values).astype(np.uint8), affine), path)
    return path


def test_a_series_in_several_folders_is_joined(tmp_path):
    for name in "xy":
        spread(tmp_path / name / "a", PatientID=name)
    shutil.copytree(tmp_path / "x" / "a" / "0", tmp_path / "x" / "a" / "copy")
    in_classes = class_folders.index(tmp_path, class_folders.ClassFoldersConfig()).cases
    for cases in (list_videos_at(tmp_path).cases, in_classes, rows(tmp_path, "file", "x/a", "y/a").cases):
        assert [greys(case) for case in cases] == STACK + STACK
        assert len({case.case_id for case in cases}) == 6


def test_whole_cines_in_two_folders_are_not_joined(tmp_path):
    classic(tmp_path / "a", slices=1)
    classic(tmp_path / "b", slices=1)
    assert {case.case_id: greys(case) for case in find_cases(tmp_path)[0]} == {"a": STACK[0], "b": STACK[0]}


@pytest.mark.parametrize("affine", [np.eye(4), np.diag([1.5, 1.5, 8, 1])])
def test_a_nifti_stack_is_one_cine_a_slice_with_its_masks(tmp_path, affine):
    drawn = np.eye(3, 4)
    for name in "xy":
        as_nifti(tmp_path / name / "a.nii.gz", affine)
        as_nifti(tmp_path / name / "a_gt.nii.gz", affine, 255 * drawn)
    as_nifti(tmp_path / "x" / "frame01.nii", affine, [1, 2, 3])
    found, skipped = find_cases(tmp_path / "x")
    assert skipped == {"frame01.nii": cines.VOLUME_FAULT}
    in_classes = class_folders.index(tmp_path, class_folders.ClassFoldersConfig()).cases[:3]
    (tmp_path / "table.csv").write_text("file,mask\nx/a.nii.gz,x/a_gt.nii.gz")
    in_table = manifest.index(tmp_path / "table.csv", manifest.ManifestConfig()).cases
    for cases in (found, in_classes, in_table):
        assert [greys(case) for case in cases] == STACK
        assert [case.case_id[-10:] for case in cases] == ["a/slice-01", "a/slice-02", "a/slice-03"]
        assert (len({case.group_id for case in cases}), len(set(map(video_fingerprint, cases)))) == (1, 3)
    masks = [read_masks(case.streams["mask"], range(4), (2, 4))[:, 0, 0] for case in in_table]
    np.testing.assert_array_equal(masks, drawn)
    for frame in (0, 2):
        as_nifti(tmp_path / f"frame{frame}_gt.nii", affine, 255 * drawn[:, frame])
    (tmp_path / "table.csv").write_text("file,mask\nx/a.nii.gz,frame*_gt.nii")
    cases = manifest.index(tmp_path / "table.csv", manifest.ManifestConfig(mask_sparse=True)).cases
    masks = [read_masks(case.streams["mask"], case.labelled, (2, 4))[:, 0, 0] for case in cases]
    np.testing.assert_array_equal(masks, drawn[:, [0, 2]])


@pytest.mark.parametrize("make", [classic, enhanced])
def test_a_stack_is_one_cine_a_slice_everywhere(tmp_path, make):
    path = make(tmp_path / "x" / "a", PatientID="")
    make(tmp_path / "y" / "a")
    in_classes = class_folders.index(tmp_path, class_folders.ClassFoldersConfig()).cases[:3]
    in_table = rows(tmp_path, "file", "x/a").cases
    for cases in (find_cases(path)[0], list_videos_at(path.parent).cases, in_classes, in_table):
        assert [greys(case) for case in cases] == STACK
        assert {(case.fps, case.notes, case.group_id) for case in cases} == {(25, (), cases[0].group_id)}
        assert len({case.case_id for case in cases}) == len(set(map(video_fingerprint, cases))) == 3
    assert [case.case_id for case in in_table] == ["x/a/slice-01", "x/a/slice-02", "x/a/slice-03"]
    assert [greys(case) for case in rows(tmp_path, "file,cine", "x/a,slice-02").cases] == STACK[1:2]
    both = join([case.streams["video"] for case in in_table[1:]], [4, 4])
    assert read_images(both, range(8))[:, 0, 0, 0].tolist() == STACK[1] + STACK[2]
    with pytest.raises(DataError, match=r"holds 3 cines \(slice-01"):
        next(iterate_live_frames(str(path)))
    with pytest.raises(DataError, match="has no cine 'slice-07', but slice-01"):
        rows(tmp_path, "file,cine", "x/a,slice-07")
    with pytest.raises(DataError, match="names 3 cines, but the row describes one slice"):
        rows(tmp_path, "file,slice", "x/a,2")


def test_each_frame_knows_where_it_is_stored(tmp_path):
    path = enhanced(tmp_path / "a.dcm", SOPInstanceUID="1.5")
    case = find_cases(path)[0][2]
    frames = series.list_frames_metadata(case.streams["video"])
    assert [frame.stored for frame in frames] == [8, 11, 2, 5]
    assert {(frame.instance, frame.position) for frame in frames} == {(instance_name("1.5"), (0, 0, 16))}
    assert (case.spacing, case.pixel_aspect) == ((3, 2), 2 / 3)


def test_a_slice_is_recognised_under_another_name(tmp_path):
    one, other = (find_cases(enhanced(tmp_path / name, PatientID=name))[0] for name in ("a", "another"))
    assert list(map(video_fingerprint, one)) == list(map(video_fingerprint, other))


def test_equal_frames_of_an_ungated_series_are_kept(tmp_path):
    for number in range(3):
        write(tmp_path / f"{number}.dcm", [7], TriggerTime=0, InstanceNumber=number, ImagePositionPatient=[0, 0, 0])
    assert [case.frames for case in find_cases(tmp_path)[0]] == [3]


def test_one_slice_keeps_its_name_and_reader(tmp_path):
    enhanced(tmp_path / "a.dcm", [(1, t) for t in range(4)])
    classic(tmp_path / "b", slices=1)
    sources = {case.case_id: case.streams["video"] for case in find_cases(tmp_path)[0]}
    assert {name: (each.reader, each.options) for name, each in sources.items()} == {
        "a": ("dicom", None),
        "b": (series.READER, None),
    }
    assert [frame.image[0, 0, 0] for frame in iterate_live_frames(str(tmp_path / "b"))] == STACK[0]


def test_a_file_for_each_slice_or_for_each_time(tmp_path):
    for z in range(3):
        enhanced(tmp_path / "slices" / f"{2 - z}.dcm", [(z, t) for t in range(4)])
    for t in range(4):
        enhanced(tmp_path / "times" / f"{3 - t}.dcm", [(z, t) for z in range(3)])
    assert [greys(case) for case in rows(tmp_path, "file", "slices", "times").cases] == STACK + STACK
    assert [greys(case) for case in find_cases(tmp_path / "times")[0]] == STACK


def test_a_folder_for_each_series_is_a_study_and_no_classes(tmp_path):
    for number in range(2):
        classic(tmp_path / f"series{number}", slices=1, SeriesInstanceUID=f"1.{number}", FrameTime=20)
    assert not class_folders.can_read(tmp_path)
    enhanced(tmp_path / "series2" / "a.dcm")
    cases = find_cases(tmp_path)[0]
    assert [greys(case) for case in cases] == [STACK[0], STACK[0], *STACK]
    assert (cases[0].fps, ["disagree" in note for note in map(str, cases[0].notes)]) == (25, [True])


def test_other_ways_to_say_slice_and_time(tmp_path):
    stored = [(z, t) for t in (2, 3, 0, 1) for z in (1, 0, 2)]
    values, pointers = [STACK[z][t] for z, t in stored], ("NominalCardiacTriggerDelayTime", "InStackPositionNumber")
    indexed = {
        "DimensionIndexSequence": [item(DimensionIndexPointer=pydicom.tag.Tag(each)) for each in pointers],
        "PerFrameFunctionalGroupsSequence": [
            item(FrameContentSequence=[item(DimensionIndexValues=[t + 1, z + 1])]) for z, t in stored
        ],
    }
    vectors = {"SliceVector": [z + 1 for z, _ in stored], "TimeSlotVector": [t + 1 for _, t in stored]}
    for name, tags in {"indexed": indexed, "vectors": vectors}.items():
        assert [greys(case) for case in find_cases(write(tmp_path / name, values, **tags, **WINDOW))[0]] == STACK
    for part in (0, 1):
        enhanced(tmp_path / "parts" / str(part), stored[6 * part :][:6], ConcatenationUID="1.4")
    assert [greys(case) for case in find_cases(tmp_path / "parts")[0]] == STACK
    with pytest.raises(DataError, match="slices of a volume"):
        find_cases(write(tmp_path / "3d", [1, 2, 3], SOPClassUID=uid.EnhancedUSVolumeStorage))


def test_each_file_has_its_own_modality_table(tmp_path):
    for t in range(3):
        table = Dataset()
        table.add_new("LUTDescriptor", "SS", [2, -5 - t, 16])
        table.add_new("LUTData", "OW", words(0, 55))
        tags = {"ModalityLUTSequence": [table], "PhotometricInterpretation": "MONOCHROME1", **WINDOW}
        write(tmp_path / f"{t}.dcm", [-4 - t], np.int16, TriggerTime=40 * t, **tags)
    assert greys(find_cases(tmp_path)[0][0]) == [200] * 3


def test_a_truncated_frame_costs_only_its_slice(tmp_path):
    file = classic(tmp_path / "a") / "0.dcm"
    file.write_bytes(file.read_bytes()[:-4])
    found = rows(tmp_path, "file", "a")
    assert (len(found.cases), ["truncated" in why for why in found.skipped.values()]) == (2, [True])


def test_localisers_copies_and_volumes(tmp_path):
    folder = classic(tmp_path / "a")
    (folder / "copy.dcm").write_bytes((folder / "0.dcm").read_bytes())
    for z in range(3):
        for where in (folder, tmp_path / "volume"):
            write(where / f"s{z}.dcm", [z], SeriesInstanceUID="1.9", ImagePositionPatient=[0, 0, z], **WINDOW)
    cases, skipped = find_cases(folder)
    assert ([greys(case) for case in cases], list(skipped.values())) == (STACK, [cines.VOLUME_FAULT])
    assert sum("twice" in note for case in cases for note in map(str, case.notes)) == 1
    for path in (tmp_path / "volume", enhanced(tmp_path / "b.dcm", [(z, 0) for z in range(3)])):
        with pytest.raises(DataError, match="slices of a volume"):
            find_cases(path)


def test_a_localiser_beside_a_cine_is_told_of_once(tmp_path):
    write(classic(tmp_path / "a") / "s.dcm", [0], SeriesInstanceUID="1.9", **WINDOW)
    (tmp_path / "manifest.csv").write_text("file,label\na,ill")
    notes = map(str, open_dataset(tmp_path, classes=["ill", "well"]).notes)
    assert ["localisers" in note for note in notes if "not used" in note or "not read" in note] == [True]


def test_each_header_is_read_once(tmp_path, monkeypatch):
    folder, file, read, real = classic(tmp_path / "a"), enhanced(tmp_path / "b.dcm"), [], pydicom.dcmread
    monkeypatch.setattr(pydicom, "dcmread", lambda *words, **more: read.append(1) or real(*words, **more))
    list_videos_at(folder)
    assert len(read) == 12
    for case in find_cases(file)[0]:
        for frame in range(4):
            read_images(case.streams["video"], [frame])
    assert len(read) <= 12 + 3


def run(triggers, start=0, **fields) -> list[Frame]:
    """Return frames of one slice, whose paths are their numbers from ``start``; a list gives each its own value."""
    made = []
    for place, trigger in enumerate(triggers):
        own = {name: value[place] if isinstance(value, list) else value for name, value in fields.items()}
        usual = {"number": start + place, "position": (0, 0, 0), "orientation": AXIAL, "trigger_ms": trigger}
        made.append(Frame(path=str(start + place), **usual | own))
    return made


BEAT, NONE = [0, 40, 80, 120], [None] * 4
TWO = [[0, 1, 2, 3], [4, 5, 6, 7]]
SITUATIONS = {
    "no numbers": (run(BEAT, number=None), TWO[:1], ""),
    "interleaved numbers": (run(BEAT, number=[0, 2, 1, 3]), TWO[:1], ""),
    "phases only": (run(NONE, phase=[1, 2, 3, 4], number=[9, 3, 5, 1]), TWO[:1], ""),
    "perfusion past midnight": (run([150] * 4, clock_s=[86398, 86399, 0, 1], number=1), TWO[:1], ""),
    "two beats in real time": (run(BEAT * 2, clock_s=[t / 25 for t in range(8)]), [list(range(8))], ""),
    "long axes through one point": (run(BEAT) + run(BEAT, 4, orientation=SAGITTAL), TWO, ""),
    "magnitude and phase": (run(BEAT, kind=("M",)) + run(BEAT, 4, kind=("P",)), TWO, ""),
    "two echoes": (run(BEAT, echo_ms=[1.44, 1.45, 1.46, 1.44]) + run(BEAT, 4, echo_ms=2.4), TWO, ""),
    "two series": (run(BEAT, series="a") + run(BEAT, 4, series="b"), TWO, ""),
    "locations only": (run(BEAT, position=(), level=1) + run(BEAT, 4, position=(), level=9), TWO, ""),
    "repeated": (run(BEAT) + run(BEAT, 4), TWO, "more than once"),
    "repeated at another heart rate": (run(BEAT) + run([3, 45, 87, 129], 4), TWO, "more than once"),
    "repeated, numbered anew": (run(BEAT, clock_s=1) + run(BEAT, 4, clock_s=30, number=[0, 1, 2, 3]), TWO, "once"),
    "a gap": (run([0, 40, 120, 160]), TWO[:1], "missing"),
    "a missing end": (run(BEAT, phases=5), TWO[:1], "missing"),
    "contradiction": (run(BEAT, phase=[2, 1, 3, 4]), TWO[:1], "different orders"),
    "no time": (run(NONE), TWO[:1], "InstanceNumber"),
}


@pytest.mark.parametrize(("frames", "expected", "note"), SITUATIONS.values(), ids=SITUATIONS)
def test_frames_are_arranged_alike_in_any_order(frames, expected, note):
    for seed in range(5):
        found = cines.arrange(random.Random(seed).sample(frames, len(frames)), lambda frame: frame.path)
        assert sorted([int(frame.path) for frame in cine.frames] for cine in found) == expected
        assert len({cine.label for cine in found}) == len(found)
        for cine in found:
            assert (cine.fault, [note in each for each in map(str, cine.notes)]) == ("", [True] if note else [])


@pytest.mark.parametrize("frames", [run(NONE, number=1), run([0, 40, 40, 80], number=None)])
def test_an_unknown_order_is_refused(frames):
    (found,) = cines.arrange(frames, lambda frame: frame.path)
    assert "order" in found.fault


def test_frames_of_8_bits_are_rescaled_if_they_differ(tmp_path):
    for t, slope in enumerate((1, 2, 4)):
        write(tmp_path / f"{t}.dcm", [200 // slope], np.uint8, TriggerTime=40 * t, RescaleSlope=slope)
    assert greys(find_cases(tmp_path)[0][0]) == [50] * 3


def words(*values) -> bytes:
    return np.array(values, "<u2").tobytes()


@pytest.mark.parametrize(
    ("descriptor", "keyword", "data", "values", "expected"),
    [
        ([3, 0, 8], "", words(0, 100, 255), [0, 1, 2], [0, 100, 255]),
        ([3, 0, 16], "", words(0, 100, 255), [0, 1, 2], [0, 100, 255]),
        ([3, 0, 8], "", words(0, 100 << 8, 255 << 8), [0, 1, 2], [0, 100, 255]),
        ([3, 10, 8], "", bytes([5, 100, 255, 0]), [0, 11, 99], [5, 100, 255]),
        ([512, 0, 8], "", bytes(n // 2 for n in range(512)), [2, 300, 511], [1, 150, 255]),
        ([0, 0, 16], "", words(*range(2**16)), [0, 512, 65535], [0, 2, 255]),
        ([5, 1, 16], "Segmented", words(0, 1, 0, 1, 4, 200 << 8), [0, 3, 5], [0, 100, 200]),
        ([5, 0, 8], "Segmented", words(0, 1, 0, 1, 4, 200), [0, 2, 4], [0, 100, 200]),
        ([5, 0, 8], "Segmented", bytes([0, 1, 0, 1, 4, 200]), [0, 2, 4], [0, 100, 200]),
    ],
    ids=range(9),
)
def test_palettes(tmp_path, descriptor, keyword, data, values, expected):
    tags = {"PhotometricInterpretation": "PALETTE COLOR"}
    for colour in ("Red", "Green", "Blue"):
        tags[f"{colour}PaletteColorLookupTableDescriptor"] = descriptor
        tags[f"{keyword}{colour}PaletteColorLookupTableData"] = data
    assert greys(find_cases(write(tmp_path / "a.dcm", values, **tags))[0][0]) == expected


@pytest.mark.parametrize(
    ("tags", "fps", "note"),
    [
        ({"FrameTime": 40, "CineRate": 25, "RecommendedDisplayFrameRate": 10}, 25, ""),
        ({"FrameTime": 40, "CineRate": 50}, 25, "FrameTime and CineRate give different"),
        ({"FrameTime": 40, "FrameTimeVector": [0, 20, 20]}, 50, "FrameTimeVector is used"),
        ({"FrameTime": 40, "FrameTimeVector": [0, 40, 80], "FrameIncrementPointer": 0x181063}, 25, "FrameTime is used"),
        ({"FrameTime": 40, "FrameTimeVector": [0, 20]}, 25, "is ignored"),
        ({"RecommendedDisplayFrameRate": 10}, 10, "may not be that of the recording"),
        ({"NumberOfFrames": 2}, None, "more frames than its NumberOfFrames"),
    ],
)
def test_headers_that_contradict_themselves(tmp_path, tags, fps, note):
    info = dicom.probe(str(write(tmp_path / "a.dcm", [1, 2, 3], **tags)))
    assert (info.fps, [note in each for each in map(str, info.notes)]) == (fps, [True] if note else [])


@pytest.mark.parametrize("tags", [{"Rows": 60_000, "Columns": 60_000}, {"NumberOfFrames": 2 * 10**9}])
def test_limits_are_checked_in_the_header(tmp_path, tags):
    with pytest.raises(DataError, match="limit"):
        dicom.read(str(write(tmp_path / "a.dcm", [1, 2], **tags)), [0])


def test_an_id_with_two_issuers(tmp_path):
    write(tmp_path / "c.dcm", [1, 2], IssuerOfPatientID="South")
    write(tmp_path / "d.dcm", [1, 2], IssuerOfPatientID="North")
    cases = find_cases(tmp_path)[0]
    assert len({case.group_id for case in cases}) == 2
    assert ["IssuerOfPatientID" in note for note in patient_id_notes(cases)] == [True]
    assert patient_id_notes(rows(tmp_path, "file,group_id", "c.dcm,2", "d.dcm,2").cases) == []


def test_a_placeholder_is_one_patient_unless_nobody_else_is_left(tmp_path):
    for number, (name, patient) in enumerate(zip("abcde", ["Anonymous"] * 3 + ["P1", "P2"], strict=True)):
        write(tmp_path / name, [0, number + 1], PatientID=patient, StudyInstanceUID=f"1.{max(number, 1)}", **WINDOW)
    cases = identify_patients(rows(tmp_path, "file", *"abcde")).cases
    assert {case.group_id for case in cases[:3]} == {pseudonym("patient", "Anonymous")}
    assert [["one patient" in note for note in map(str, case.notes)] for case in cases] == [[True]] * 3 + [[]] * 2
    cases = identify_patients(rows(tmp_path, "file", *"abc")).cases
    assert cases[0].group_id == cases[1].group_id != cases[2].group_id
    assert [["both sides of a split" in note for note in map(str, case.notes)] for case in cases] == [[True]] * 3
    cases = identify_patients(rows(tmp_path, "file,group_id", "a,1", "c,1")).cases
    assert [(case.group_id, case.notes) for case in cases] == [("1", ())] * 2


def test_trigger_times_within_a_file_leave_the_fingerprint_of_stored_runs(tmp_path):
    enhanced(tmp_path / "a.dcm", [(0, t) for t in (0, 1, 3)])
    found = rows(tmp_path, "file", "a.dcm")
    assert found.cases[0].times_s == (0, 0.04, 0.12)
    untimed = replace(found, cases=(replace(found.cases[0], times_s=()),))
    assert fingerprints.fingerprint(found) == fingerprints.fingerprint(untimed)


def beat(z: int, t: int, **fields) -> Frame:
    """Return phase ``t`` of slice ``z``."""
    usual = {"position": (0, 0, 8 * z), "orientation": AXIAL, "thickness": 8, "trigger_ms": 40 * t, "number": t}
    return Frame(path=f"{z} {t}", **usual | fields)


@pytest.mark.parametrize("folder", ["", "{t}/"])
def test_a_series_for_each_phase_is_joined(tmp_path, folder):
    for z in range(2):
        for t in range(5):
            tags = {"SeriesInstanceUID": f"1.{9 - t}", "ImagePositionPatient": [0, 0, 8 * z], "InstanceNumber": z}
            write(tmp_path / f"{folder.format(t=t)}{9 - t}{z}.dcm", [50 * z + t], TriggerTime=40 * t, **tags, **WINDOW)
    cases, skipped = find_cases(tmp_path)
    assert [greys(case) for case in cases] == [[0, 1, 2, 3, 4], [50, 51, 52, 53, 54]]
    assert not skipped
    assert all("series of its own" in " ".join(map(str, case.notes)) and case.fps == 25 for case in cases)


@pytest.mark.parametrize(
    "fields", [lambda t: {"scan": str(t)}, lambda t: {"trigger_ms": 600 + 10 * t}], ids=["scans", "late"]
)
def test_stills_of_several_series_are_not_joined(fields):
    found = cines.arrange([beat(0, t, series=str(t), **fields(t)) for t in range(6)], id)
    assert [cine.fault for cine in found] == [cines.SINGLE_FRAME_FAULT] * 6


def test_a_drifting_slice_is_one_cine():
    frames = [beat(z, t, position=(0.3 * t, 0, 8 * z - 0.4 * t)) for z in range(2) for t in range(6)]
    found = cines.arrange(frames[::-1], id)
    assert [cine.frames for cine in found] == [tuple(frames[:6]), tuple(frames[6:])]
    assert all("position varies" in str(cine.notes[0]) for cine in found)


@pytest.mark.parametrize("step", [2, 8])
def test_a_volume_with_a_trigger_time_for_each_slice_is_no_drift(step):
    found = cines.arrange([beat(0, t, position=(0, 0, step * t)) for t in range(8)], id)
    assert [cine.fault for cine in found] == [cines.VOLUME_FAULT]


def test_a_t1_mapping_is_no_cine(tmp_path):
    for t in range(5):
        tags = {"InversionTime": 100 + 900 * t, "AcquisitionTime": f"10000{t}", "ImagePositionPatient": [0, 0, 0]}
        write(tmp_path / f"{t}.dcm", [t], **tags, **WINDOW)
    with pytest.raises(DataError, match="T1 mapping"):
        find_cases(tmp_path)
    assert not cines.arrange([beat(0, t, inversion_ms=100) for t in range(5)], id)[0].fault


@pytest.mark.parametrize("suffix", [".dcm", ""])
def test_a_read_that_fails_once_cuts_no_frame_out_of_a_cine(tmp_path, monkeypatch, suffix):
    for path in list(classic(tmp_path, slices=1).iterdir()):
        path.rename(path.with_suffix(suffix))
    failing, real = {str(tmp_path / f"2{suffix}")}, builtins.open

    def open_or_fail(file, *arguments, **named):
        if str(file) in failing:
            failing.clear()
            raise OSError(errno.EIO, "Input/output error")
        return real(file, *arguments, **named)

    monkeypatch.setattr(builtins, "open", open_or_fail)
    assert ([case.frames for case in find_loose_videos(tmp_path).cases], failing) == ([4], set())
