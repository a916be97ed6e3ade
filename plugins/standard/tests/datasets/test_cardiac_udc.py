"""CardiacUDC: people, sites and views by name, labels in some frames, and nothing that leaks."""

import pickle
import re
import zlib
from pathlib import Path

import nibabel
import numpy as np
import pytest

from medvid.cohort.identity import restore_listed_groups
from medvid_core.data.readers import read_images, read_masks
from medvid_core.errors import ConfigError, DataError
from medvid_standard.datasets.layouts import cardiac_udc
from medvid_standard.datasets.layouts.cardiac_udc import CardiacUDCConfig, fill_contours

SIZE = (6, 8)
FRAMES = 4


def save(path: Path, frames: np.ndarray) -> Path:
    """Write [T,H,W] with axes (x, y, t)."""
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(np.transpose(frames, (2, 1, 0)), np.eye(4)), path)
    return path


def labels(drawn=(1,), value: int = 1, frames: int = FRAMES) -> np.ndarray:
    masks = np.zeros((frames, *SIZE), np.uint8)
    for frame in drawn:
        masks[frame, 1:4, 2:5] = value
    return masks


def film(recording: str) -> np.ndarray:
    """Return frames whose grey tells frame, row, column and recording apart."""
    t, y, x = np.mgrid[:FRAMES, : SIZE[0], : SIZE[1]]
    return 40 * t + 8 * y + x + 1 + zlib.crc32(recording.encode()) % 83


def clip(root: Path, name: str, masks: np.ndarray | None = None, kind=np.uint8, copy_of: str = "") -> None:
    """Write ``name_image`` and ``name_label``. A copy has a line of text that its original lacks."""
    frames = film(copy_of or name)
    frames[:, 0, :4] = 255 if copy_of else 0
    save(root / f"{name}_image.nii.gz", frames.astype(kind))
    if masks is not None:
        save(root / f"{name}_label.nii.gz", masks)


@pytest.fixture
def root(tmp_path) -> Path:
    clip(tmp_path, "Site_G_20/patient-1-4", labels())
    clip(tmp_path, "Site_G_20/patient-1-2", labels())
    clip(tmp_path, "Site_R_52/patient-2-4", labels((0, 2), 3))
    clip(tmp_path, "Site_R_52/patient-10-4", labels((3,)))
    clip(tmp_path, "label_all_frame/patient-2-4", labels(range(FRAMES)), copy_of="Site_R_52/patient-2-4")
    clip(tmp_path, "label_all_frame/normal-1-4", labels(range(FRAMES)))
    return tmp_path


def index(root: Path, **config):
    return cardiac_udc.index(root, CardiacUDCConfig(**config))


def test_labels_edited_in_a_program_that_turns_axes(root):
    """Also a cine shown backwards: which frames are labelled follows."""
    path = root / "Site_G_20/patient-1-4_label.nii.gz"
    place = np.diag([-1.0, -1, -1, 1])
    place[:3, 3] = SIZE[1] - 1, SIZE[0] - 1, FRAMES - 1
    nibabel.save(nibabel.Nifti1Image(np.transpose(labels(), (2, 1, 0))[::-1, ::-1, ::-1].copy(), place), path)
    case = next(case for case in index(root).cases if case.case_id == "Site_G_20/patient-1-4")
    assert case.labelled == (1,)
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [1], SIZE)[0], labels()[1])


def test_people_sites_and_views(root):
    assert cardiac_udc.can_read(root)
    found = index(root)
    table = {case.case_id: (case.group_id, case.metadata["site"], case.view, case.labelled) for case in found.cases}
    assert table == {
        "label_all_frame/normal-1-4": ("normal-1", "label_all_frame", "4", None),
        "label_all_frame/patient-2-4": ("R/patient-2", "Site_R_52", "4", None),
        "Site_G_20/patient-1-4": ("G/patient-1", "Site_G_20", "4", (1,)),
        "Site_R_52/patient-10-4": ("R/patient-10", "Site_R_52", "4", (3,)),
    }
    assert not found.skipped
    (note,) = map(str, found.notes)
    assert note.startswith("1 clip is excluded")
    assert "label_all_frame" in note
    assert note.endswith(": Site_R_52/patient-2-4.")
    assert [(output.name, output.task, output.classes) for output in found.outputs] == [
        ("mask", "segmentation", ("background", "lv", "la", "ra", "rv")),
        ("diagnosis", "classification", ("normal", "patient")),
    ]
    assert [case.targets["diagnosis"] for case in found.cases] == [
        int("patient" in case.group_id) for case in found.cases
    ]
    assert pickle.loads(pickle.dumps(found)) == found


def used(found) -> set[str]:
    return {case.case_id for case in found.cases}


def test_a_labelled_clip_is_not_given_up_for_one_that_is_not(root):
    """Whether the other one lacks its label, cannot be read, or has fewer labelled frames."""
    label = root / "label_all_frame/patient-2-4_label.nii.gz"
    for spoil in (label.unlink, lambda: label.write_bytes(b"nothing"), lambda: save(label, labels((1,)))):
        spoil()
        for masks in (True, False):
            found = index(root, masks=masks)
            assert ("Site_R_52/patient-2-4" in used(found)) == masks
            assert ("label_all_frame/patient-2-4" in used(found)) == (not masks)
        left_out = index(root)
        assert "label_all_frame/patient-2-4" in " ".join([*left_out.skipped, *map(str, left_out.notes)])


def patients(found) -> dict[str, str]:
    return {case.case_id: case.group_id for case in found.cases}


@pytest.mark.parametrize("name", ["patient1-4", "patient_1_4", "Patient-001-4"])
def test_every_spelling_of_a_name_is_read(root, name):
    clip(root, f"Site_G_100/{name}", labels())
    assert patients(index(root))[f"Site_G_100/{name}"] == "G/patient-1"


def test_patients_are_numbered_by_hospital_and_recordings_by_folder(root):
    """The pictures tell which of four clips with one name is repeated in label_all_frame."""
    for folder in ("Site_G_20", "Site_G_29", "Site_R_126"):
        clip(root, f"{folder}/patient-2-4", labels())
    found = index(root)
    assert {name: group for name, group in patients(found).items() if "patient-2" in name} == {
        "label_all_frame/patient-2-4": "R/patient-2",
        "Site_G_20/patient-2-4": "G/patient-2",
        "Site_G_29/patient-2-4": "G/patient-2",
        "Site_R_126/patient-2-4": "R/patient-2",
    }
    earlier = {case.group_id for case in restore_listed_groups(found.cases) if "patient-2" in case.case_id}
    assert earlier == {"patient-2"}  # by which stored runs recognise their data


def test_a_clip_of_no_known_hospital_joins_all_with_its_id(root):
    clip(root, "Site_G_20/patient-2-4", labels())
    clip(root, "label_all_frame/patient-2-4", labels(range(FRAMES)))
    assert {name for name, group in patients(index(root)).items() if group == "patient-2"} == {
        "label_all_frame/patient-2-4",
        "Site_G_20/patient-2-4",
        "Site_R_52/patient-2-4",
    }


def test_frames_stand_upright(root):
    case = next(case for case in index(root).cases if case.case_id == "Site_G_20/patient-1-4")
    np.testing.assert_array_equal(
        read_images(case.streams["video"], [2, 0])[:, 1:, :, 0], film(case.case_id)[[2, 0], 1:]
    )
    masks = read_masks(case.streams["mask"], [1, 0], size=SIZE)
    np.testing.assert_array_equal(masks, labels()[[1, 0]])


def test_grey_does_not_depend_on_the_labels(root):
    """Pictures of other types are scaled by the picture file alone."""
    clip(root, "Site_G_20/patient-7-4", labels((1,), 4), kind=np.float32)
    case = next(case for case in index(root).cases if case.group_id == "G/patient-7")
    images = read_images(case.streams["video"], range(FRAMES))
    assert (images.min(), images.max()) == (0, 255)


def test_other_views(root):
    with pytest.raises(ConfigError, match=r"dataset\.views=\[2, 4\]: label values mean .* in view 4 only\. Name what"):
        index(root, views=(2, 4))
    found = index(root, views=(2,), classes=("background", "lv", "la"))
    assert [case.case_id for case in found.cases] == ["Site_G_20/patient-1-2"]
    assert [output.name for output in found.outputs] == ["mask"]
    found = index(root, views=(2, 4), masks=False)
    assert [output.name for output in found.outputs] == ["diagnosis"]
    assert {case.group_id for case in found.cases if case.case_id.startswith("Site_G_20")} == {"G/patient-1"}
    assert not any("mask" in case.streams for case in found.cases)


@pytest.mark.parametrize("name", ["Site_R_52", "r_52"])
def test_a_site_held_out(root, name):
    """The test set is that site, wherever its people's clips lie; nobody of it is in training."""
    clip(root, "Site_G_20/patient-10-4", labels())
    clip(root, "Site_R_126/patient-10-4", labels())
    found = index(root, held_out_site=name)
    assert {case.case_id: case.split for case in found.cases} == {
        "label_all_frame/normal-1-4": "train",
        "label_all_frame/patient-2-4": "test",
        "Site_G_20/patient-1-4": "train",
        "Site_G_20/patient-10-4": "train",
        "Site_R_52/patient-10-4": "test",
    }
    reason = f"the patient is also in the held-out site {name}"
    assert f"1 clip is excluded, as {reason}: Site_R_126/patient-10-4." in map(str, found.notes)
    assert {case.split for case in index(root).cases} == {None}


@pytest.mark.parametrize(
    ("name", "tested", "trained"),
    [
        ("R", {"label_all_frame/patient-2-4", "Site_R_52/patient-10-4", "Site_R_126/patient-2-4"}, 2),
        ("Site_G", {"Site_G_20/patient-1-4"}, 4),
        ("label_all_frame", {"label_all_frame/patient-2-4", "label_all_frame/normal-1-4"}, 2),
    ],
)
def test_a_whole_hospital_or_the_dense_clips_held_out(root, name, tested, trained):
    clip(root, "Site_R_126/patient-2-4", labels())
    cases = index(root, held_out_site=name).cases
    training = [case.group_id for case in cases if case.split == "train"]
    assert {case.case_id for case in cases if case.split == "test"} == tested
    assert len(training) == trained
    assert not {case.group_id for case in cases if case.split == "test"} & set(training)


def test_a_stray_mark_labels_no_frame(tmp_path):
    """One chamber alone does, and so do the outlines of a heart that is small throughout."""
    masks = np.zeros((3, 6, 120, 160), np.uint8)
    for value in range(1, 5):
        masks[0, 0, 20:70, 30 * value : 30 * value + 25] = value
        masks[1, :2, 20:23, 30 * value : 30 * value + 3] = value
    masks[0, 1, 20:40, 30:45] = 2
    masks[0, 2, 20:25, 30:35] = 1
    masks[:, 4, 50, 60:62] = 3
    for number, each in enumerate(masks, start=1):
        save(tmp_path / f"Site_R_52/patient-{number}-4_image.nii.gz", each + 9)
        save(tmp_path / f"Site_R_52/patient-{number}-4_label.nii.gz", each)
    found = index(tmp_path)
    assert [case.labelled for case in found.cases] == [(0, 1), (0, 1)]
    first, second = (str(case.notes[-1]) for case in found.cases)
    assert re.search(r"stray mark.* 2 frames\.$", first)
    assert re.search(r"stray mark.* 1 frame\.$", second)
    assert found.skipped == {"Site_R_52/patient-3-4": "no frame is labelled"}


def test_labels_of_another_size_are_named_when_they_are_read(root):
    source = index(root).cases[0].streams["mask"]
    with pytest.raises(DataError, match=r"The mask .*_label\.nii.* pixels while frame 0 of its video is 500x400"):
        read_masks(source, [0], (400, 500))


def test_a_site_that_is_not_there(root):
    with pytest.raises(ConfigError, match=r"held_out_site=Site_R_53: there is no such site\. Did you mean 'Site_R_52'"):
        index(root, held_out_site="Site_R_53")


def test_frames_without_a_label(root):
    case = index(root, empty_is_unlabelled=False).cases[2]
    assert (case.case_id, case.labelled) == ("Site_G_20/patient-1-4", None)


def test_outlines_are_filled():
    outline = np.zeros((7, 9), np.uint8)
    outline[1:6, 1:5] = 2
    outline[2:5, 2:4] = 0
    outline[3, 2] = 1  # another structure inside stays
    outline[0, 8] = 4
    filled = np.zeros((7, 9), np.uint8)
    filled[1:6, 1:5] = 2
    filled[3, 2], filled[0, 8] = 1, 4
    np.testing.assert_array_equal(fill_contours(outline), filled)
    np.testing.assert_array_equal(fill_contours(filled), filled)


@pytest.mark.parametrize("angle", [0, 0.8, 1.6, 3])
def test_an_outline_with_a_gap_is_filled(angle):
    y, x = np.mgrid[-50:50, -50:50]
    disc = np.hypot(y, x) < 40
    outline = disc & (np.hypot(y, x) > 36) & (np.hypot(y - 38 * np.sin(angle), x - 38 * np.cos(angle)) > 5)
    filled = fill_contours(outline.astype(np.uint8)) == 1
    assert not filled[~disc].any()
    assert filled[disc].mean() > 0.98
    dented = (disc & (np.hypot(y, x - 40) > 25)).astype(np.uint8)
    np.testing.assert_array_equal(fill_contours(dented), dented)


def test_filling_is_an_option(root):
    ring = labels()
    ring[1, 2, 3] = 0
    clip(root, "Site_G_20/patient-5-4", ring)
    for fill, value in ((True, 1), (False, 0)):
        case = next(case for case in index(root, fill_contours=fill).cases if case.group_id == "G/patient-5")
        assert read_masks(case.streams["mask"], [1], size=SIZE)[0, 2, 3] == value


def test_labels_with_a_value_that_is_no_class_give_way_to_their_copy(root):
    """As those of label_all_frame/patient-5-4 do in the download."""
    path = save(root / "label_all_frame/patient-2-4_label.nii.gz", labels(range(FRAMES), 6))
    found = index(root)
    assert (
        f"{path} (frame 0) holds the values 6, which belong to no class" in found.skipped["label_all_frame/patient-2-4"]
    )
    assert "Site_R_52/patient-2-4" in used(found)


def test_clips_that_cannot_be_used_are_skipped_by_name(tmp_path):
    clip(tmp_path, "Site_G_20/patient-1-4", labels())
    clip(tmp_path, "Site_G_20/patient-2-4", None)
    clip(tmp_path, "Site_G_20/patient-3-4", labels(()))
    clip(tmp_path, "Site_G_20/patient-4-4", labels(frames=3))
    clip(tmp_path, "Site_G_20/patient-5-4", labels())
    path = tmp_path / "Site_G_20/patient-5-4_label.nii.gz"
    path.write_bytes(path.read_bytes()[:-20])
    (tmp_path / "Site_G_20/patient-6-4_image.nii.gz").write_bytes(b"nothing")
    found = index(tmp_path)
    assert [case.case_id for case in found.cases] == ["Site_G_20/patient-1-4"]
    assert [output.name for output in found.outputs] == ["mask"]  # there are no normals to tell apart from
    reasons = {name.removeprefix("Site_G_20/patient-"): reason for name, reason in found.skipped.items()}
    assert reasons["2-4"] == "there is no patient-2-4_label.nii.gz"
    assert reasons["3-4"] == "no frame is labelled"
    assert re.search(r"\(6, 8, 3\).*\(6, 8, 4\)", reasons["4-4"])
    assert "patient-5-4_label.nii.gz cannot be read" in reasons["5-4"]
    assert "patient-6-4_image.nii.gz cannot be read" in reasons["6-4"]


def test_folders_that_are_wrong(tmp_path):
    with pytest.raises(DataError, match=r"No folder was given"):
        cardiac_udc.index(None, CardiacUDCConfig())
    (tmp_path / "Site_G_20").mkdir()
    assert not cardiac_udc.can_read(tmp_path)
    with pytest.raises(DataError, match=r"No usable clip in .* Expected: Site_\*/patient"):
        index(tmp_path)
    clip(tmp_path, "Site_G_20/patient-1-4", labels())
    with pytest.raises(DataError, match=r"holds only patient clips and dataset\.masks is false: there is nothing"):
        index(tmp_path, masks=False)
