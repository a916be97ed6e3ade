"""Collections of stills: pairing, the decision between stills and frames, healthy clips, and near copies."""

import json
import re
import struct

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.cohort.index import find_loose_videos
from medvid.cohort.notes import GUESSED_FRAMES
from medvid.settings.layers import UserLayers
from medvid.system.progress import Progress
from medvid_core.data.readers import read_images, read_masks
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.tables import read_rows
from medvid_core.remarks import as_remark
from medvid_standard.datasets.layouts import paired
from medvid_standard.datasets.layouts.videos import VideosConfig
from medvid_standard.layers.pyramid import Pyramid
from medvid_standard.tools.check.findings import check_data


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path / "data"


def draw_tissue(seed, shift=0):
    coarse = Image.fromarray(np.random.default_rng(seed).integers(40, 220, (7, 7), dtype=np.uint8))
    return np.roll(np.asarray(coarse.resize((48, 48), Image.Resampling.BICUBIC)), shift, 1)


def draw_square(corner, value=255):
    mask = np.zeros((48, 48), np.uint8)
    mask[corner + 1 : corner + 11, corner + 1 : corner + 11] = value
    return mask


def save(path, pixels):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path)


def save_stills(root, picture="images/{}.png", mask="masks/{}.png", numbers=range(8), value=255):
    for number in numbers:
        save(root / picture.format(number), draw_tissue(number))
        if mask:
            save(root / mask.format(number), draw_square(number, value))


def save_video(root, picture, mask, seed, frames=range(8)):
    for frame in frames:
        save(root / picture.format(frame), draw_tissue(seed, frame))
        if mask:
            save(root / mask.format(frame), draw_square(frame))


def count_pixels(case):
    return np.bincount(read_masks(case.streams["mask"], range(case.frames)).ravel())[1:].tolist()


def check(root):
    return "\n".join(check_data(str(root), [], False, Progress(enabled=False)).remarks)


@pytest.mark.parametrize(
    ("picture", "mask", "value"),
    [
        ("images/{}.jpg", "masks/{}.jpg", 255),
        ("Original/{}.tif", "Ground Truth/{}.tif", 255),
        ("scans/image_{}.png", "labels/mask_00{}.png", 1),
        ("train_images/a{}.png", "train_masks/a{}_segmentation.png", 128),
        ("JPEGImages/{}.jpg", "Annotations/{}.png", 1),
        ("benign/benign ({}).png", "benign/benign ({})_mask.png", 255),
        ("case{}.png", "case{}_tumor.png", 1),
        ("{}.png", "masks/{}.png", 255),
        ("p{}/image.png", "p{}/mask.png", 255),
        ("Images/bus_{}-l.png", "Masks/mask_{}-l.png", 255),
        ("polyps/{}.tif", "Ground Truth/p{}.tif", 255),
        ("Task1-2_Input/a{}.jpg", "Task1_GroundTruth/a{}_segmentation.png", 255),
    ],
)
def test_each_still_gets_its_own_mask(data, picture, mask, value):
    save_stills(data, picture, mask, range(12), value)
    cases = medvid.open_dataset(data).cases
    assert len({case.group_id for case in cases}) == 12
    for number, case in enumerate(cases):
        np.testing.assert_array_equal(read_masks(case.streams["mask"], [0])[0], draw_square(number, 1))


@pytest.mark.parametrize(
    "layout",
    ["{part}/{kind}/{{}}.png", "{kind}/{part}/{{}}.png", "{kind}_dir/{part}/{{}}.png", "{part}/{kind}_{part}/{{}}.png"],
)
@pytest.mark.parametrize("parts", [{"Train": "train", "valid": "val"}, {"class1": None, "class2": None}])
def test_stills_in_folders_of_splits_and_classes(data, layout, parts):
    for part, numbers in zip(parts, (range(8), range(8, 16)), strict=True):
        save_stills(data, layout.format(part=part, kind="images"), layout.format(part=part, kind="masks"), numbers)
    found = [(case.split, count_pixels(case)) for case in medvid.open_dataset(data).cases]
    assert found == [(split, [100]) for split in parts.values() for _ in range(8)]


@pytest.mark.parametrize(
    ("picture", "mask"),
    [
        ("Test/images/#/{}.jpg", "Test/masks/#/{}.jpg"),
        ("v#/images/{}.png", "v#/masks/{}.png"),
        ("v#_{}.png", "gt/v#_{}.png"),
    ],
)
def test_frames_stay_together_even_as_stills(data, picture, mask):
    for video in "123":
        save_video(data, picture.replace("#", video), mask.replace("#", video), int(video))
    assert [count_pixels(case) for case in medvid.open_dataset(data).cases] == [[800]] * 3
    stills = medvid.open_dataset(data, stills=True).cases
    assert (len(stills), len({case.group_id for case in stills})) == (24, 3)


def test_several_masks_of_a_picture_are_joined(data):
    for number, name in enumerate(("a", "a_1", "b", "c")):
        save_stills(data, f"{name}.png", f"{name}_mask.png", [number], value=1)
    save(data / "a_mask_1.png", draw_square(30, 1))
    areas = {case.case_id: count_pixels(case) for case in medvid.open_dataset(data).cases}
    assert areas == {"a": [200], "a_1": [100], "b": [100], "c": [100]}
    assert "are joined: if they are versions of one outline, keep only one (1 case: a)" in check(data)
    (data / "manifest.csv").write_text("file,mask\na.png,a_mask.png\n")
    assert "unused: a_mask_1.png" in check(data)
    (data / "manifest.csv").write_text("file,mask\na.png,a_mask*.png\nb.png,c_mask.png\n")
    assert [count_pixels(case) for case in medvid.open_dataset(data).cases] == [[200], [100]]


@pytest.mark.parametrize(
    ("classes", "areas"),
    [([], [[200], [100]]), (["tumor"], [[100], []]), (["background", "tumor", "cyst"], [[100, 100], [0, 100]])],
)
def test_suffixes_can_be_classes(data, classes, areas):
    save_stills(data, "case{}.png", "case{}_cyst1.png", range(2))
    save(data / "case0_tumor.png", draw_square(30))
    index = medvid.open_dataset(data, classes=classes)
    assert [count_pixels(case) for case in index.cases] == areas
    assert any("cyst match no class" in note for note in map(str, index.notes)) == (classes == ["tumor"])


def test_numbers_alone_pair_nothing_unless_all_match(data):
    save_stills(data, "images/scan{}.png", "masks/p{}.png")
    (data / "masks/p0.png").rename(data / "masks/p9.png")
    with pytest.raises(DataError, match=r"No image .* 8 masks"):
        paired.index(data, VideosConfig())


@pytest.mark.parametrize(("file", "text"), [("masks/10.png", "No image was found"), ("gt/1.png", "several places")])
def test_masks_in_doubt_are_refused(data, file, text):
    save_stills(data)
    save(data / file, draw_square(0))
    with pytest.raises(DataError, match=text):
        medvid.open_dataset(data)


@pytest.mark.parametrize("folder", ["healthy", "images/Normal"])
def test_healthy_clips_need_no_masks(data, folder):
    save_stills(data, value=1)
    save(data / "images/9.png", draw_tissue(9))
    save(data / folder / "1.png", draw_tissue(20))
    save_video(data / folder, "sweep/{}.png", "", 21)
    index = medvid.open_dataset(data, mask_sparse=True)
    assert [case.mask_count for case in index.cases if not count_pixels(case)] == [1, 8]
    assert list(index.skipped) == ["images/9"]
    assert sum("healthy or normal" in note for note in map(str, index.notes)) == 1


def test_a_normal_heart_without_a_mask_is_unlabelled(data):
    save_stills(data)
    save(data / "normal/1.png", draw_tissue(20))
    assert list(medvid.open_dataset(data, classes=["lv"]).skipped) == ["normal/1"]


def test_a_normal_folder_is_doubted_until_the_class_is_named_as_a_lesion(data):
    save_stills(data)
    save(data / "normal/1.png", draw_tissue(20))
    doubt, remark = (medvid.open_dataset(data, classes=names).cases[-1].notes[-1] for names in ([], ["lesion"]))
    assert (as_remark(doubt).kind, remark.kind) == ("doubt", "note")
    assert "wrong for an organ: rename the folder" in doubt
    (data / "normal").rename(data / "volunteers")
    assert list(medvid.open_dataset(data).skipped) == ["volunteers/1"]


@pytest.mark.parametrize("with_regions", [[], [3]])
def test_patients_with_a_folder_for_each_file_are_no_classes(data, with_regions):
    picture, mask = "IMD00{0}/IMD00{0}_Dermoscopic_Image/IMD00{0}.bmp", "IMD00{0}/IMD00{0}_lesion/IMD00{0}_lesion.bmp"
    save_stills(data, picture, mask)
    save_stills(data, picture, "IMD00{0}/IMD00{0}_roi/IMD00{0}_R1_Label4.bmp", with_regions)
    with pytest.raises(DataError, match=r"IMD000_lesion.bmp.*look like patients.*write a manifest"):
        medvid.open_dataset(data)
    (data / "manifest.csv").write_text("\n".join(["file,mask", *map(f"{picture},{mask}".format, range(8))]))
    assert [count_pixels(case) for case in medvid.open_dataset(data).cases] == [[100]] * 8


def test_ground_glass_is_no_ground_truth(data):
    save_stills(data, "ground_glass/a{}.png", "ground_glass/a{}_mask.png")
    save_stills(data, "solid/b{}.png", "solid/b{}_mask.png")
    assert [count_pixels(case) for case in medvid.open_dataset(data, stills=True).cases] == [[100]] * 16


def test_none_in_a_manifest_means_healthy(data):
    save_stills(data, value=2)
    save_video(data, "sweep/{}.png", "", 21)
    (data / "manifest.csv").write_text("file,mask\nimages/0.png,masks/0.png\nsweep,none\nimages/1.png,\n")
    index = medvid.open_dataset(data, classes=["background", "cyst", "solid"], mask_empty="unlabelled")
    assert [(case.mask_count, count_pixels(case)) for case in index.cases] == [(1, [0, 100]), (8, [])]
    assert "empty masks" not in check(data)


def test_stills_with_an_annotation_file(data):
    save_stills(data, mask="")
    images = [{"id": n, "file_name": f"{n}.png", "width": 48, "height": 48} for n in range(8)]
    shapes = [
        {"id": n, "image_id": n, "category_id": 1, "segmentation": [[5, 5, 15, 5, 15, 15, 5, 15]]} for n in range(6)
    ]
    coco = {"images": images, "annotations": shapes, "categories": [{"id": 1, "name": "polyp"}]}
    (data / "coco.json").write_text(json.dumps(coco))
    cases = medvid.open_dataset(data, mask_empty="absent").cases
    assert [count_pixels(case) for case in cases] == [[100]] * 6 + [[]] * 2
    assert len({case.group_id for case in cases}) == 8
    assert [case.frames for case in medvid.open_dataset(data, stills=False).cases] == [8]


def test_a_run_without_the_setting_keeps_its_frames(tmp_path, monkeypatch):
    monkeypatch.setattr("medvid.settings.stored.TOP_LEVEL", {})  # so that the file counts as complete
    (tmp_path / "config.yaml").write_text("dataset:\n  name: annotations\n")
    assert UserLayers((), tmp_path / "config.yaml").to_dict().get("dataset.stills") is False


def test_a_run_of_release_0_7_keeps_its_clips_and_patients(data, tmp_path, monkeypatch):
    monkeypatch.setattr("medvid.settings.stored.TOP_LEVEL", {})
    (tmp_path / "config.yaml").write_text("dataset:\n  stills: null\ntrain:\n  lesions: []\n")
    stills = UserLayers((), tmp_path / "config.yaml").to_dict().get("dataset.stills")
    folders = [f"{kind}/p{patient}" for kind in ("train/a", "train/b") for patient in range(2)]
    for number, folder in enumerate(folders):
        save_stills(data / folder, numbers=range(3 * number, 3 * number + 3))
    index = medvid.open_dataset(data, stills=stills)
    assert [(case.group_id, case.frames) for case in index.cases] == [(folder, 3) for folder in folders]
    assert any("as different patients" in note for note in map(str, index.notes))


@pytest.mark.parametrize("count", [2, 3, 5, 12])
def test_content_decides_in_numbered_folders_however_few_the_pictures(data, count):
    for seed in range(6):
        save_stills(data, f"p{seed}/{{}}.png", "", range(20 * seed, 20 * seed + count))
        save_video(data, f"p{10 + seed}/{{}}.png", "", seed, range(count))
    assert [case.frames for case in find_loose_videos(data).cases] == [1] * 6 * count + [count] * 6
    assert len(find_loose_videos(data / "p0").cases) == count


def test_a_guess_reaches_the_table_and_the_page(tiny_run, data, tmp_path):
    for number in range(3):
        save(data / f"{number}.png", (0.58 * draw_tissue(9) + 0.42 * draw_tissue(number)).astype(np.uint8))
    for settings, is_guess in (([], True), (["dataset.stills=false"], False)):
        out = tmp_path / str(is_guess)
        main(["predict", str(tiny_run), str(data), *settings, "--no-video", "--out", str(out)])
        for name in ("predictions.csv", "predictions.html"):
            assert (GUESSED_FRAMES.text[1:] in (out / name).read_text("utf-8")) == is_guess


@pytest.mark.parametrize("mask", ["masks/#/{}.png", ""])
def test_a_patient_in_several_class_folders_is_one(data, mask):
    folders = [
        "benign/patient1",
        "benign/patient2",
        "benign/patient3",
        "cyst/patient2",
        "cyst/patient3",
        "fat/patient1",
    ]
    for number, folder in enumerate(folders):
        picture = f"images/{folder}/{{}}.png" if mask else f"{folder}/{{}}.png"
        save_stills(data, picture, mask.replace("#", folder), range(3 * number, 3 * number + 3))
    index = medvid.open_dataset(data)
    assert [case.group_id[-1] for case in index.cases] == [folder[-1] for folder in folders for _ in range(3)]
    assert len({case.group_id for case in index.cases}) == 3
    assert any("treated as one patient" in note for note in map(str, index.notes))


@pytest.mark.parametrize(("places", "name"), [(("train", "test"), "case"), (("anna", "bert", "cleo"), "visit")])
def test_folders_of_one_name_that_stay_apart_are_named(data, places, name):
    for number, folder in enumerate(f"{place}/{name}{count}" for place in places for count in (1, 2)):
        save_stills(data, f"images/{folder}/{{}}.png", f"masks/{folder}/{{}}.png", [number])
    index = medvid.open_dataset(data)
    assert len({case.group_id for case in index.cases}) == 2 * len(places)
    assert any("as different patients" in str(note) and as_remark(note).needs_action for note in index.notes)


@pytest.mark.parametrize(("places", "patients"), [(("site_A", "site_B"), 4), (("hospital1", "home"), 2)])
def test_each_hospital_numbers_its_own_patients(data, places, patients):
    for number, folder in enumerate(f"{place}/p{count}" for place in places for count in (1, 2)):
        save_stills(data, f"images/{folder}/{{}}.png", f"masks/{folder}/{{}}.png", [number])
    cases = medvid.open_dataset(data).cases
    assert len({case.group_id for case in cases}) == patients
    assert len({case.listed_group or case.group_id for case in cases}) == 2


def test_content_tells_stills_from_frames(data):
    save_stills(data, "many/{}.png", "")
    save_video(data, "one/{}.png", "", 30)
    (data / "many/9.png").write_text("damaged")
    assert [case.frames for case in find_loose_videos(data).cases] == [1] * 9 + [8]
    assert [case.frames for case in find_loose_videos(data / "one/*.png").cases] == [8]
    assert len(find_loose_videos(data / "many/*.png").cases) == 9


@pytest.mark.parametrize(("settings", "names"), [([], ["case0", "case1"]), (["dataset.stills=false"], ["data"])])
def test_predict_takes_several_paths(tiny_run, data, tmp_path, settings, names):
    save_stills(data, "case{}.png", "case{}_mask.png", range(3))
    main(["predict", str(tiny_run), *map(str, data.glob("case[01]*")), *settings, "--no-video"])
    assert sorted(row["case_id"] for row in read_rows(tmp_path / "predictions/predictions.csv")) == names


def test_a_folder_called_healthy_can_be_predicted_on(tiny_run, data):
    save_stills(data, "healthy/case{}.png", "", range(2))
    assert [folder.name for folder in medvid.predict(tiny_run, data / "healthy", video=False)] == ["case0", "case1"]


def test_near_copies_across_the_split_leave_training(data):
    save_stills(data)
    save(data / "again.jpg", (0.8 * draw_tissue(0)).astype(np.uint8).repeat(2, 0).repeat(2, 1))
    save_video(data, "whole/{}.png", "", 30, range(16))
    save_video(data, "trimmed/{}.jpg", "", 30, range(6, 16))
    rows = [f"images/{n}.png,masks/{n}.png,{'train' if n < 5 else 'val'}" for n in range(8)]
    rows += ["again.jpg,none,test", "whole,none,train", "trimmed,none,test"]
    (data / "manifest.csv").write_text("\n".join(["file,mask,split", *rows]))
    assert re.search(r"2 case\(s\) are excluded.*: images/0, whole\..*split\.keep_shared=true", check(data))


@pytest.mark.parametrize(
    ("file", "text"), [("labels/0.txt", "0 0.5 0.5 0.2 0.2\n"), ("Annotations/0.xml", "<annotation><bndbox>")]
)
def test_boxes_are_named(data, file, text):
    save_stills(data, "JPEGImages/{}.jpg", "")
    (data / file).parent.mkdir()
    (data / file).write_text(text)
    with pytest.raises(ConfigError, match=r"boxes.*medvid-run annotate"):
        medvid.open_dataset(data)


def test_colour_tiff_that_states_grey(data):
    pixels, path = np.dstack([draw_tissue(seed) for seed in range(3)]), data / "a.tif"
    save(path, pixels)
    path.write_bytes(path.read_bytes().replace(*(struct.pack("<HHII", 262, 3, 1, kind) for kind in (2, 1))))
    np.testing.assert_array_equal(read_images(find_loose_videos(path).cases[0].streams["video"], [0])[0], pixels)


@pytest.mark.slow
def test_videos_keep_their_temporal_stage_beside_stills(data, capsys):
    save_stills(data, numbers=range(30))
    for seed in (41, 42, 43):
        save_video(data, f"images/v{seed}/{{}}.png", f"masks/v{seed}/{{}}.png", seed)
    main(["--model", "vivim", "--data", str(data), "--print-config"])
    assert "model.temporal_stage=true" in capsys.readouterr().out


@pytest.mark.slow
def test_encoders_of_a_fixed_size_adapt_or_name_it():
    frames = torch.zeros(2, 3, 64, 96)
    assert Pyramid("swin_tiny_patch4_window7_224", 3, 8)(frames)[0].shape == (2, 8, 16, 24)
    with pytest.raises(ConfigError, match=r"clip.size=\[256,256\]"):
        Pyramid("maxvit_pico_rw_256", 3, 8)(frames)
