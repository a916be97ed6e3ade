"""The folders of other tools: nnU-Net's raw folder, DAVIS, and lists of paths and classes without a header."""

import json
from pathlib import Path

import av
import nibabel
import numpy as np
import pytest
from PIL import Image

import medvid
from medvid.cohort.new_data import NewData
from medvid_core import ConfigError, DataError, OutputSpec
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.readers import read_masks
from medvid_standard.annotated import AnnotatedFolder
from medvid_standard.datasets import manifest
from medvid_standard.datasets.manifest_parts.nnunet_folder import _find_patients

LABELS = {"background": 0, "lv": 1, "la": 2}


def noise(path, *shape):
    path.parent.mkdir(parents=True, exist_ok=True)
    return np.random.default_rng(list("/".join(path.parts[-3:]).encode())).integers(0, 255, shape, np.uint8)


def save(path, frames):
    if path.name.endswith(".nii.gz"):
        nibabel.save(nibabel.Nifti1Image(frames.T, np.eye(4)), path)
    elif path.suffix == ".nrrd":
        header = f"NRRD0004\ntype: uint8\ndimension: 3\nsizes: 24 16 {len(frames)}\nencoding: raw\n\n"
        path.write_bytes(header.encode() + frames.tobytes())
    else:
        Image.fromarray(frames[0]).save(path)


def draw(values, frames=3):
    masks = np.zeros((frames, 16, 24), np.uint8)
    for place, value in enumerate(values, 1):
        masks[:, 4:9, 4 * place : 4 * place + 3] = value
    return masks


def write_raw(root, names="ab", ending=".nii.gz", part="Tr", channel="_0000", values=(1, 2), frames=3, **facts):
    for name in names:
        image = root / f"images{part}" / f"{name}{channel}{ending}"
        save(image, noise(image, frames, 16, 24))
        if values:
            (root / f"labels{part}").mkdir(exist_ok=True)
            save(root / f"labels{part}" / f"{name}{ending}", draw(values, frames))
    (root / "dataset.json").write_text(json.dumps({"labels": LABELS} | facts))


def get_splits(index):
    return {case.case_id: case.split for case in index.cases}


@pytest.mark.parametrize(
    ("ending", "frames"), [(".nii.gz", 3), (".nii.gz", 1), (".nrrd", 3), (".png", 1), (".tif", 1), (".bmp", 1)]
)
def test_raw_folder_pairs_images_and_labels(tmp_path, ending, frames):
    write_raw(tmp_path, ["echo_1", "echo_10"], ending, frames=frames)
    index = medvid.open_dataset(tmp_path)
    assert get_splits(index) == {"echo_1": None, "echo_10": None}
    assert index.outputs[0].classes == ("background", "lv", "la")
    for case in index.cases:
        assert Path(case.streams["mask"].paths[0]).name == case.case_id + ending
        np.testing.assert_array_equal(read_masks(case.streams["mask"], range(frames)), draw((1, 2), frames))


@pytest.mark.parametrize(
    ("labels", "stored", "classes", "read"),
    [
        ({"0": "background", "2": "la", "1": "lv"}, (1, 2), ("background", "lv", "la"), (1, 2)),
        ({"la": "5", "background": "0", "lv": "3"}, (3, 5), ("background", "lv", "la"), (1, 2)),
        ({"background": 0, "polyp": 1, "ignore": 2}, (1, 2), ("polyp",), (1, UNLABELLED)),
        ({"background": 0, "heart": [1, 2], "cavity": [2]}, (1, 2), ("background", "class1", "cavity"), (1, 2)),
    ],
)
def test_classes_come_from_the_description(tmp_path, labels, stored, classes, read):
    write_raw(tmp_path, values=stored, labels=labels)
    index = medvid.open_dataset(tmp_path)
    assert index.outputs[0].classes == classes
    np.testing.assert_array_equal(read_masks(index.cases[0].streams["mask"], range(3)), draw(read))


def test_settings_replace_the_description(tmp_path):
    write_raw(tmp_path)
    index = medvid.open_dataset(tmp_path, classes=["heart"], mask_nonzero=True)
    assert index.outputs[0].classes == ("heart",)
    np.testing.assert_array_equal(read_masks(index.cases[0].streams["mask"], range(3)), draw((1, 1)))


def test_names_of_the_decathlon_have_no_channel(tmp_path):
    write_raw(tmp_path, ["la_0001", "la_0002"], channel="", modality={"0": "MRI"})
    write_raw(tmp_path, ["la_0003", "la_0004"], part="Ts", channel="", values=(), modality={"0": "MRI"})
    (tmp_path / "imagesTr/._la_0001.nii.gz").touch()
    assert list(get_splits(medvid.open_dataset(tmp_path))) == ["la_0001", "la_0002"]
    write_raw(tmp_path, [], modality={"0": "T2", "1": "ADC"})
    with pytest.raises(DataError, match="several channels"):
        medvid.open_dataset(tmp_path)


def test_a_second_channel_and_damaged_labels_are_refused(tmp_path):
    write_raw(tmp_path, labels={"background": 0, "lv": "one"})
    with pytest.raises(DataError, match=r"dataset\.json"):
        medvid.open_dataset(tmp_path)
    write_raw(tmp_path, "b", channel="_0001")
    with pytest.raises(DataError, match=r"b_0001\.nii\.gz.*several channels"):
        medvid.open_dataset(tmp_path)
    (tmp_path / "imagesTr/b_0000.nii.gz").unlink()
    assert list(get_splits(medvid.open_dataset(tmp_path))) == ["a", "b"]


def test_test_images_fix_the_split_only_with_labels(tmp_path):
    write_raw(tmp_path, "abc")
    write_raw(tmp_path, "ax", part="Ts", values=())
    index = medvid.open_dataset(tmp_path)
    assert get_splits(index) == dict.fromkeys("abc")
    assert index.skipped == dict.fromkeys(("imagesTs/a", "x"), "it has no label")
    assert not any("not read" in note for note in map(str, index.notes))
    to_predict = manifest.unlabelled(tmp_path, manifest.ManifestConfig())
    assert get_splits(to_predict) == dict.fromkeys("abc", "train") | {"imagesTs/a": "test", "x": "test"}
    write_raw(tmp_path, "ax", part="Ts")
    (tmp_path / "splits_final.json").write_text('[{"train": ["a", "c"], "val": ["b"]}, {"val": ["a"]}]')
    splits = get_splits(medvid.open_dataset(tmp_path))
    assert splits == {"a": "train", "b": "val", "c": "train", "imagesTs/a": "test", "x": "test"}


def test_images_that_are_annotated_later_join_the_drawn_split(tmp_path):
    write_raw(tmp_path / "raw", "ab")
    write_raw(tmp_path / "raw", "c", values=())
    write_raw(tmp_path / "raw", "x", part="Ts", values=())
    assert get_splits(AnnotatedFolder(tmp_path / "out", tmp_path / "raw").list_source()) == dict.fromkeys("abcx")


@pytest.mark.parametrize(
    ("names", "patients"),
    [
        ("patient001_frame01 patient001_frame12 patient002_frame01", "patient001 patient001 patient002"),
        ("Site1_Patient_7_2CH Site1_Patient_7_4CH Site2_Patient_7", "Site1_Patient_7 Site1_Patient_7 Site2_Patient_7"),
        ("A0S9V9_frame00 ann_frame_1 ann_frame_2", "A0S9V9 ann ann"),
        ("US24_0X1A_ED US24_0X1A_ES US24_0X2B_ED", "US24_0X1A US24_0X1A US24_0X2B"),
        ("scan_1_001 scan_1_002 scan_2_001", "scan_1 scan_1 scan_2"),
        ("site1_7_ED site1_7_ES site1_8_ED", "site1_7 site1_7 site1_8"),
        ("007_2CH_frame1 007_4CH_frame1 008_2CH_frame1", "007 007 008"),
    ],
)
def test_patients_are_found_in_names(names, patients):
    found = _find_patients(names.split())
    assert [found[name] for name in names.split()] == patients.split()


@pytest.mark.parametrize(
    "forms",
    [
        "case_{:03}",
        "liver_{}",
        "ID_{:04}",
        "{}",
        "BraTS2021_{:05}",
        "case1_{}",
        "img_frame_{}",
        "FLARE22_Tr_{:04} FLARETs_{:04}",
        "site1_{} site2_{} site3_{}",
        "2CH_{} 4CH_{}",
        "kvasir_{} etis_{} clinic_{} colon_{} sun_{} CVC-300_{}",
    ],
)
def test_cases_that_are_only_numbered_are_separate_patients(forms):
    names = [form.format(number) for form in forms.split() for number in range(100)]
    assert _find_patients(names) == {name: name for name in names}


@pytest.mark.parametrize(
    ("form", "videos"), [("scan_{}_{:03}", 5), ("p{}_{}", 2), ("site1_{}_{}", 5), ("{}_frame{}", 2)]
)
def test_many_frames_of_a_video_are_one_patient(form, videos):
    names = {form.format(video, frame): video for video in range(videos) for frame in range(30)}
    found = _find_patients(names)
    assert len({(found[name], video) for name, video in names.items()}) == len(set(found.values())) == videos


def test_frames_of_a_patient_stay_together_and_a_table_corrects_them(tmp_path):
    write_raw(tmp_path, ["p1_frame01", "p1_frame12", "p2_frame01", "p3"], ".png")
    assert [case.group_id for case in medvid.open_dataset(tmp_path).cases] == ["p1", "p1", "p2", "p3"]
    (tmp_path / "cases.csv").write_text("case_id,group_id\np3,p2\n")
    assert [case.group_id for case in medvid.open_dataset(tmp_path).cases] == ["p1", "p1", "p2", "p2"]


def test_the_parent_of_the_raw_folders_gives_its_only_one(tmp_path):
    write_raw(tmp_path / "Dataset001_Echo")
    assert list(get_splits(medvid.open_dataset(tmp_path))) == ["a", "b"]
    write_raw(tmp_path / "Dataset002_Lung")
    for given in (tmp_path, tmp_path / "Dataset001_Echo/imagesTr"):
        with pytest.raises(ConfigError, match=r"--data \S*Dataset001_Echo"):
            medvid.open_dataset(given)


@pytest.mark.parametrize(
    ("lists", "line"),
    [("2017", "{0}\n"), ("480p", "/JPEGImages/480p/{0}/00000.jpg /Annotations/480p/{0}/00000.png \n" * 2)],
)
def test_davis_is_read_as_downloaded_with_its_split(tmp_path, lists, line):
    root = tmp_path / "DAVIS"
    for level in ("480p", "1080p"):
        for name in ("bear", "boat", "camel", "unlisted"):
            for folder, file in (("JPEGImages", "00000.jpg"), ("Annotations", "00000.png")):
                path = root / folder / level / name / file
                picture = noise(path, 1, 16, 24)
                save(path, picture if folder == "JPEGImages" else draw([1]))
    (root / "ImageSets" / lists).mkdir(parents=True)
    (root / "ImageSets" / lists / "train.txt").write_text(line.format("bear") + line.format("boat"))
    (root / "ImageSets" / lists / "val.txt").write_text(line.format("camel"))
    (root / "train.txt").write_text("bear 82\nboat 75\n")
    for given in (root, tmp_path):
        index = medvid.open_dataset(given)
        assert get_splits(index) == {"bear": "train", "boat": "train", "camel": "val"}
        assert Path(index.cases[0].streams["mask"].paths[0]).match("Annotations/480p/bear/00000.png")
        (note,) = map(str, index.notes)
        assert note.startswith("1 clip is excluded")
        assert note.endswith("names them: unlisted.")


def test_a_raw_folder_without_masks_is_only_predicted_on(tmp_path):
    write_raw(tmp_path, values=())
    with pytest.raises(DataError, match="Put masks into labelsTr"):
        medvid.open_dataset(tmp_path)
    assert get_splits(manifest.unlabelled(tmp_path, manifest.ManifestConfig())) == dict.fromkeys("ab")


def film(root, *names):
    for path in (root / name for name in names):
        frames = noise(path, 2, 16, 16)
        with av.open(str(path), "w") as file:
            stream = file.add_stream("ffv1", rate=25, width=16, height=16, pix_fmt="gray")
            for frame in frames:
                file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "gray")))
            file.mux(stream.encode())


def get_labels(index):
    return {case.case_id: index.outputs[0].classes[case.targets["label"]] for case in index.cases}


@pytest.mark.parametrize(
    "form",
    [
        "videos/{name}.avi {label}\n",
        "videos/{name}.avi,{label}\r\n\r\n",
        "{name}.avi\t{label}\n",
        '"videos/{name}.avi"  {label} \n',
        "{root}/videos/{name}.avi {label}\n",
        "/scratch/of another/videos/{name}.avi;{label}\n",
        "D:\\data\\videos\\{name}.avi, {label}\n",
    ],
)
@pytest.mark.parametrize("ending", [".csv", ".txt"])
def test_every_form_of_a_list_gives_all_videos(tmp_path, form, ending):
    labels = {"my video 1": "10", "b,c": "2", "d": "2"}
    film(tmp_path / "videos", *(f"{name}.avi" for name in labels))
    text = "".join(form.format(root=tmp_path, name=name, label=label) for name, label in labels.items())
    (tmp_path / f"train{ending}").write_text(text, "utf-8-sig", newline="")
    for given in (tmp_path, tmp_path / f"train{ending}"):
        index = medvid.open_dataset(given)
        assert get_labels(index) == {f"videos/{name}": label for name, label in labels.items()}
        assert (index.outputs[0].task, index.outputs[0].classes) == ("classification", ("2", "10"))
        assert {case.split for case in index.cases} == {None}


def test_a_video_in_several_lists_is_only_tested(tmp_path):
    film(tmp_path, "a.avi", "b.avi", "c.avi", "d.avi")
    (tmp_path / "train.csv").write_text("a.avi 0\nb.avi 1\nc.avi 1\n")
    (tmp_path / "val.csv").write_text("c.avi 1\nd.avi 0\n")
    (tmp_path / "test.csv").write_text("c.avi 1\nd.avi 0\n")
    (tmp_path / "train_log.txt").write_text("epoch,loss\n1,0.5\n")
    index = medvid.open_dataset(tmp_path)
    assert get_splits(index) == {"a": "train", "b": "train", "c": "test", "d": "test"}
    assert any("(3 repeats)" in note for note in map(str, index.notes))
    assert list(get_splits(medvid.open_dataset(tmp_path / "test.csv"))) == ["c", "d"]


@pytest.mark.parametrize("line", ["d.avi", "d.avi -1"])
def test_a_test_list_without_classes_is_only_predicted_on(tmp_path, line):
    film(tmp_path, "a.avi", "b.avi", "c.avi", "d.avi")
    for name, text in {"train": "a.avi ill\nb.avi well", "val": "c.avi ill", "test": line}.items():
        (tmp_path / f"{name}.csv").write_text(text)
    assert get_labels(medvid.open_dataset(tmp_path)) == {"a": "ill", "b": "well", "c": "ill"}
    assert get_splits(manifest.unlabelled(tmp_path, manifest.ManifestConfig()))["d"] == "test"
    assert list(get_splits(manifest.unlabelled(tmp_path / "test.csv", manifest.ManifestConfig()))) == ["d"]


def test_folders_of_frames_have_their_number_before_the_class(tmp_path):
    for name in "abc":
        for number in range(3):
            path = tmp_path / "rawframes" / name / f"img_{number:05}.png"
            save(path, noise(path, 1, 16, 16))
    (tmp_path / "echo_train_list_rawframes.txt").write_text("a 3 0\nb 3 1\n")
    (tmp_path / "echo_val_list_rawframes.txt").write_text("/elsewhere/c 3 1\n")
    index = medvid.open_dataset(tmp_path)
    assert get_labels(index) == {"rawframes/a": "0", "rawframes/b": "1", "rawframes/c": "1"}
    assert [(case.frames, case.split) for case in index.cases] == [(3, "val"), (3, "train"), (3, "train")]


def test_classes_are_named_by_their_folders_or_a_label_map(tmp_path):
    film(tmp_path / "videos", "stable/1.avi", "stable/2.avi", "growing/1.avi")
    (tmp_path / "lists").mkdir()
    path = tmp_path / "lists/train.csv"
    path.write_text("stable/1.avi 0\ngrowing/1.avi 1\n")
    index = medvid.open_dataset(path)
    assert index.outputs[0].classes == ("stable", "growing")
    assert get_labels(index) == {"videos/stable/1": "stable", "videos/growing/1": "growing"}
    numbered = OutputSpec(name="label", task="classification", classes=("0", "1"))
    with NewData.read_as(NewData((numbered,), ("video",), "manifest", {}, frozenset())):
        assert manifest.index(path, manifest.ManifestConfig()).outputs[0].classes == ("0", "1")
    path.write_text("stable/1.avi 0\ngrowing/1.avi 1\nstable/2.avi 1\n")
    assert medvid.open_dataset(path).outputs[0].classes == ("0", "1")
    (tmp_path / "lists/label_map.txt").write_text("no effusion\neffusion\n")
    assert medvid.open_dataset(path).outputs[0].classes == ("no effusion", "effusion")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("x/c.avi 1", "no video of its own"),
        ("y/a.avi 0", "no video of its own"),
        ("x/b.avi 1 35", "'1 35' is not one class"),
        ("x/b.avi 55.3", "'55.3' is not one class"),
        ("x/a.avi 1", "another line gives 'x/a.avi' another class"),
    ],
)
def test_bad_lines_are_refused_with_their_file(tmp_path, line, message):
    film(tmp_path, "x/a.avi", "x/b.avi")
    (tmp_path / "train.csv").write_text("x/b.avi 1\n")
    (tmp_path / "val.csv").write_text(f"x/a.avi 0\n\n{line}\n")
    with pytest.raises(DataError, match=rf"val\.csv, line 3: {message}"):
        medvid.open_dataset(tmp_path)


@pytest.mark.parametrize("header", ["file,label,Reader 2", "Study 2021\nfile,label,2", "file label 2"])
def test_a_table_with_a_header_is_no_list(tmp_path, header):
    film(tmp_path, "a.avi", "b.avi")
    rows = "a.avi,0,7\nb.avi,1,8\n".replace(",", "," if "," in header else " ")
    (tmp_path / "train.csv").write_text(f"{header}\n{rows}")
    assert get_labels(medvid.open_dataset(tmp_path / "train.csv")) == {"a": "0", "b": "1"}
    with pytest.raises(ConfigError, match="No data set knows"):
        medvid.open_dataset(tmp_path)


@pytest.mark.parametrize(
    "text", ["epochs 50\nbatch 8\n", "ill/p1/a.avi\n", "ill/p1/a.avi 1\nwell/p3/c.avi 0\n", "a.avi 1\nc.avi 0\n"]
)
def test_class_folders_keep_their_patients_beside_a_stray_list(tmp_path, text):
    film(tmp_path, "ill/p1/a.avi", "ill/p1/b.avi", "ill/p2/e.avi", "well/p3/c.avi", "well/p4/d.avi")
    without_list = medvid.open_dataset(tmp_path).cases
    (tmp_path / "train.txt").write_text(text)
    assert medvid.open_dataset(tmp_path).cases == without_list


def test_a_list_is_read_if_it_says_more_than_the_folders(tmp_path):
    film(tmp_path, "ann/a.avi", "ann/b.avi", "bo/c.avi")
    (tmp_path / "train.txt").write_text("ann/a.avi 0\nann/b.avi 1\nbo/c.avi 1\n")
    assert get_labels(medvid.open_dataset(tmp_path)) == {"ann/a": "0", "ann/b": "1", "bo/c": "1"}
    (tmp_path / "train.txt").write_text("ann/a.avi 0\nbo/c.avi 1\n")
    (tmp_path / "test.txt").write_text("ann/b.avi 0\n")
    assert get_splits(medvid.open_dataset(tmp_path)) == {"ann/a": "train", "ann/b": "test", "bo/c": "train"}


def test_each_list_may_have_a_folder_of_its_name(tmp_path):
    film(tmp_path, "train/1.avi", "train/2.avi", "train/3.avi", "val/1.avi")
    (tmp_path / "train.csv").write_text("1.avi ill\n2.avi well\n3.avi ill\n")
    (tmp_path / "val.csv").write_text("1.avi Ill\n")
    (tmp_path / "train_val.csv").write_text("train/1.avi ill\nval/1.avi ill\n")
    index = medvid.open_dataset(tmp_path)
    assert get_labels(index) == {"train/1": "ill", "train/2": "well", "train/3": "ill", "val/1": "ill"}
    assert [case for case, split in get_splits(index).items() if split == "val"] == ["val/1"]
