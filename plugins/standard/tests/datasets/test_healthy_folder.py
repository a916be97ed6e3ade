"""The advice on healthy videos, followed in every layout: its own cases stay as they are."""

import json

import av
import numpy as np
import pytest
from PIL import Image

import medvid
from medvid.cohort.splits.assignment import split_cases
from medvid.runs.model_warnings import NO_HEALTHY_FRAMES
from medvid.settings.split import SplitConfig
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError
from medvid_standard.annotations import dataset

LAYOUTS = {
    "vtus": ("Train/@/#.png", "Train_GT/@/#.png"),
    "buv": ("rawframes/benign/@/#.png", "masks/benign/@/#.png"),
    "polyps": ("TrainDataset/Frame/@/#.png", "TrainDataset/GT/@/#.png"),
    "ovarian": ("@/#_frame.png", "@/#_mask.png"),
    "vos": ("JPEGImages/@/#.png", "Annotations/@/#.png"),
    "videos": ("@.mkv", "@_mask/#.png"),
    "paired": ("images/@/#.png", "masks/@/#.png"),
    "annotations": ("@.mkv", ""),
}
LESION = np.pad(np.full((3, 8, 8), 255, np.uint8), ((0, 0), (12, 12), (12, 12)))


def write(path, frames=None):
    """Write three frames, by default a drifting texture; ``#`` in the name stands for the number of a picture."""
    if frames is None:
        texture = np.random.default_rng(list(str(path).encode())).integers(20, 200, (8, 9), np.uint8)
        frames = [np.kron(texture, np.ones((4, 4), np.uint8))[:, shift : shift + 32].copy() for shift in range(3)]
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".png":
        for number, frame in enumerate(frames):
            Image.fromarray(frame).save(path.with_name(path.name.replace("#", str(number))))
        return
    with av.open(str(path), "w") as file:
        stream = file.add_stream("ffv1", rate=25, width=32, height=32, pix_fmt="gray")
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "gray")))
        file.mux(stream.encode())


def write_lesions(root, layout, names):
    video, masks = LAYOUTS[layout]
    for name in names:
        write(root / video.replace("@", name))
        if masks:
            write(root / masks.replace("@", name), LESION)
    if not masks:
        images = [{"id": number, "file_name": f"{name}/frame_000000.png"} for number, name in enumerate(names)]
        outline = {"category_id": 1, "segmentation": [[12, 12, 20, 12, 20, 20, 12, 20]]}
        outlines = [outline | {"id": image["id"], "image_id": image["id"]} for image in images]
        coco = {"images": images, "annotations": outlines, "categories": [{"id": 1, "name": "lesion"}]}
        (root / "outlines.json").write_text(json.dumps(coco))


def describe(cases):
    return {case.case_id: (case.group_id, case.split, case.streams) for case in cases}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_folder_of_healthy_videos_is_added_to_the_cases_of_the_layout(tmp_path, layout):
    assert "a folder called healthy" in NO_HEALTHY_FRAMES
    assert "dataset=" not in NO_HEALTHY_FRAMES
    write_lesions(tmp_path, layout, ["p1", "p2"])
    before = medvid.open_dataset(tmp_path, classes=["lesion"])
    write(tmp_path / "healthy/a.mkv")
    write(tmp_path / "healthy/b/frame_#.png")
    write(tmp_path / "healthy/still.png", np.random.default_rng(0).integers(20, 200, (1, 32, 32), np.uint8))
    after = medvid.open_dataset(tmp_path, classes=["lesion"])
    healthy = [case for case in after.cases if case.case_id.startswith("healthy")]
    assert describe(case for case in after.cases if case not in healthy) == describe(before.cases)
    assert sorted(case.mask_count for case in healthy) == [1, 3, 3]
    assert not any(read_masks(case.streams["mask"], range(case.frames)).any() for case in healthy)
    assert {case.split for case in healthy} == {before.cases[0].split}
    assert after.outputs == before.outputs
    assert not after.skipped
    assert not any("excluded" in note or "not read" in note for note in map(str, after.notes))


def test_sun_seg_keeps_its_test_and_no_polyp_is_on_both_sides(tmp_path):
    parts = {"TrainDataset": ["case1_1", "case2"], "Test/Seen": ["case1_2"], "Test/Unseen": ["case3_1", "case3_2"]}
    for part, names in parts.items():
        for name in names:
            write(tmp_path / part / "Frame" / name / "#.png")
            write(tmp_path / part / "GT" / name / "#.png", LESION)
    for name in ("case3", "case9"):
        write(tmp_path / "healthy" / name / "frame_#.png")
    splits = split_cases(medvid.open_dataset(tmp_path).cases, SplitConfig(val=0))
    assert [case.case_id for case in splits["train"]] == ["TrainDataset/case1_1", "TrainDataset/case2", "healthy/case9"]
    assert [case.case_id for case in splits["test"]] == ["Test/Unseen/case3_1", "Test/Unseen/case3_2"]


@pytest.mark.parametrize("layout", ["ovarian", "annotations"])
def test_the_table_of_cases_names_the_patients_of_healthy_videos(tmp_path, layout):
    write_lesions(tmp_path, layout, ["p1", "p2"])
    write(tmp_path / "healthy/a.mkv")
    (tmp_path / "cases.csv").write_text("case_id,group_id\np1,x\np2,y\nhealthy/a,y\n")
    cases = medvid.open_dataset(tmp_path, classes=["lesion"]).cases
    assert {case.case_id: case.group_id for case in cases} == {"p1": "x", "p2": "y", "healthy/a": "y"}


def test_an_organ_is_not_absent_from_healthy_videos_and_a_damaged_video_is_named(tmp_path):
    write_lesions(tmp_path, "vtus", ["p1", "p2"])
    write(tmp_path / "healthy/a.mkv")
    (tmp_path / "healthy/b.mkv").write_text("no video")
    assert [case.case_id for case in medvid.open_dataset(tmp_path, classes=["thyroid"]).cases] == ["p1", "p2"]
    assert "b.mkv" in medvid.open_dataset(tmp_path).skipped["healthy/b"]


@pytest.mark.parametrize("layout", ["vos", "videos"])
@pytest.mark.parametrize(
    ("folder", "classes", "is_added"),
    [("normal", None, False), ("normal", ["lesion"], True), ("healthy", None, True), ("healthy", ["heart"], False)],
)
def test_normal_people_may_have_what_is_outlined(tmp_path, layout, folder, classes, is_added):
    write_lesions(tmp_path, layout, ["p1", "p2"])
    write(tmp_path / folder / "a.mkv")
    cases = medvid.open_dataset(tmp_path, **({"classes": classes} if classes else {})).cases
    assert (f"{folder}/a" in [case.case_id for case in cases if case.mask_count]) == is_added


@pytest.mark.parametrize("masks", ["Normal_GT/a/#.png", "Normal/masks/a/#.png", "Normal/a/#_mask.png"])
def test_a_folder_with_masks_of_its_own_is_not_declared_empty(tmp_path, masks):
    write_lesions(tmp_path, "vtus", ["p1", "p2"])
    write(tmp_path / "Normal/a/#.png")
    write(tmp_path / masks, LESION)
    index = medvid.open_dataset(tmp_path)
    assert [case.case_id for case in index.cases] == ["p1", "p2"]
    assert any("Normal" in note for note in map(str, index.notes))


@pytest.mark.parametrize("clip", ["p1.mkv", "p1/left.mkv"])
@pytest.mark.parametrize("layout", ["buv", "videos", "annotations", "ovarian"])
def test_a_healthy_clip_stays_with_its_patient(tmp_path, layout, clip):
    write_lesions(tmp_path, layout, ["p1", "p2"])
    first, second = (case.group_id for case in medvid.open_dataset(tmp_path).cases)
    write(tmp_path / "healthy" / clip)
    assert sorted(case.group_id for case in medvid.open_dataset(tmp_path).cases) == [first, first, second]


def test_polyps_are_numbered_within_their_hospital(tmp_path):
    for clip in ("center1/case1_1", "center1/case1_2", "center2/case1_1"):
        write(tmp_path / clip / "Frame/#.png")
        write(tmp_path / clip / "GT/#.png", LESION)
    patients = [case.group_id for case in medvid.open_dataset(tmp_path).cases]
    assert patients == ["center1/case1", "center1/case1", "center2/case1"]


def test_the_test_sets_of_paired_stills_are_parts(tmp_path):
    for part in (
        "TrainDataset",
        "TestDataset/CVC-300",
        "TestDataset/Kvasir",
        "TestDataset/Clinic/p1",
        "TestDataset/Clinic/p2",
    ):
        write(tmp_path / part / "images/#.png")
        write(tmp_path / part / "masks/#.png", LESION)
    parts = {case.metadata["part"] for case in medvid.open_dataset(tmp_path).cases if case.split == "test"}
    assert parts == {"TestDataset/CVC-300", "TestDataset/Kvasir", "TestDataset/Clinic"}


def test_healthy_videos_do_not_turn_annotated_ones_into_a_class(tmp_path):
    write_lesions(tmp_path / "lesions", "annotations", ["p1", "p2"])
    write(tmp_path / "healthy/a.mkv")
    with pytest.raises(ConfigError, match="Say which: dataset=annotations"):
        medvid.open_dataset(tmp_path)
    cases = dataset.index(tmp_path, dataset.AnnotationsConfig()).cases
    assert {case.case_id: case.mask_count for case in cases} == {"lesions/p1": 1, "lesions/p2": 1, "healthy/a": 3}
