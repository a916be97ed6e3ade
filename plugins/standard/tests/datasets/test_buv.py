"""Breast ultrasound videos, by diagnosis."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import medvid
from medvid.cohort.splits.assignment import split_cases
from medvid.settings.composition import resolve_config
from medvid.settings.split import SplitConfig
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_standard.annotated import AnnotatedFolder
from medvid_standard.datasets.layouts import buv
from medvid_standard.datasets.layouts.buv import BUVConfig


def lesion(root: Path, name: str, frames: int = 3, masks: int | None = None) -> None:
    for kind, count in (("rawframes", frames), ("masks", frames if masks is None else masks)):
        folder = root / kind / name
        folder.mkdir(parents=True)
        for number in range(count):
            picture = np.full((8, 10), 50, np.uint8) if kind == "rawframes" else np.zeros((8, 10), np.uint8)
            picture[2:5, 3:7] = 200
            Image.fromarray(picture).save(folder / f"{number:06d}.png")


def index(root: Path):
    return buv.index(root, BUVConfig())


def test_cases_masks_and_diagnoses(tmp_path):
    lesion(tmp_path, "benign/a1")
    lesion(tmp_path, "malignant/b2", frames=4, masks=2)
    (tmp_path / "train.txt").write_text("malignant/b2\n")
    (tmp_path / "test.txt").write_text("benign/a1\n")
    found = index(tmp_path)
    assert [(output.name, output.task, output.classes) for output in found.outputs] == [
        ("mask", "segmentation", ("lesion",)),
        ("diagnosis", "classification", ("benign", "malignant")),
    ]
    assert [(case.case_id, case.split, case.targets, case.stratum, case.labelled) for case in found.cases] == [
        ("benign/a1", "test", {"diagnosis": 0}, "benign", None),
        ("malignant/b2", "train", {"diagnosis": 1}, "malignant", (0, 1)),
    ]
    assert read_masks(found.cases[0].streams["mask"], [2]).sum() == 12


def test_without_diagnoses_there_are_masks_alone(tmp_path):
    lesion(tmp_path, "a1")
    lesion(tmp_path, "a2")
    found = index(tmp_path)
    assert [output.name for output in found.outputs] == ["mask"]
    assert [(case.case_id, case.split) for case in found.cases] == [("a1", None), ("a2", None)]


def test_it_is_recognised_by_its_folders(tmp_path):
    for name in ("benign/a", "benign/b", "malignant/c"):
        lesion(tmp_path, name)
    assert resolve_config(registry(), "unet", str(tmp_path)).dataset.name == "buv"


def test_what_does_not_fit_is_refused(tmp_path):
    lesion(tmp_path, "benign/a1")
    (tmp_path / "rawframes/benign/a2").mkdir()
    assert index(tmp_path).skipped == {"benign/a2": "the folder holds no images"}
    (tmp_path / "train.txt").write_text("benign/a3\n")
    with pytest.raises(DataError, match=r"names the case 'benign/a3', which is not in .*rawframes"):
        index(tmp_path)
    (tmp_path / "train.txt").unlink()
    for path in (tmp_path / "masks/benign/a1").iterdir():
        path.unlink()
    (tmp_path / "masks/benign/a1").rmdir()
    with pytest.raises(DataError, match=r"No usable clip .* benign/a1: it has no masks: there is no folder"):
        index(tmp_path)
    with pytest.raises(DataError, match="has no folder rawframes with diagnoses or masks"):
        index(tmp_path / "masks")


def download(root: Path, train: list[str], val: list[str], unlisted: tuple[str, ...] = ()) -> Path:
    """Write videos of different noise, whose frames differ in their size in bytes, and COCO files that name them."""
    random = np.random.default_rng(0)
    for name in (*train, *val, *unlisted):
        (root / "rawframes" / name).mkdir(parents=True)
        for number in range(8):
            picture = random.integers(0, 256, (32, 32), np.uint8)
            picture[: random.integers(1, 16)] = 0
            Image.fromarray(picture).save(root / "rawframes" / name / f"{number:06d}.png")
    for part, names in (("train_15frames", train), ("val", val)):
        images = [{"id": number, "file_name": f"{name}/000000.png"} for number, name in enumerate(names)]
        boxes = [
            {"id": image["id"], "image_id": image["id"], "category_id": 1, "bbox": [2, 2, 9, 9]} for image in images
        ]
        coco = {"images": images, "annotations": boxes, "categories": [{"id": 1, "name": "benign"}]}
        (root / f"imagenet_vid_{part}.json").write_text(json.dumps(coco))
    return root


def test_the_download_gives_its_diagnoses_on_the_published_split(tmp_path):
    download(tmp_path, ["benign/a", "malignant/b"], ["benign/c", "malignant/d"], unlisted=("benign/e",))
    assert resolve_config(registry(), "unet", str(tmp_path)).dataset.name == "buv"
    found = index(tmp_path)
    assert [output.name for output in found.outputs] == ["diagnosis"]
    assert {case.case_id: (case.split, case.targets["diagnosis"], list(case.streams)) for case in found.cases} == {
        "benign/a": ("train", 0, ["video"]),
        "benign/c": ("test", 0, ["video"]),
        "malignant/b": ("train", 1, ["video"]),
        "malignant/d": ("test", 1, ["video"]),
    }
    (note,) = map(str, found.notes)
    assert note.startswith("1 clip is excluded")
    assert note.endswith("do not name them: benign/e.")
    shutil.rmtree(tmp_path / "rawframes/benign/c")
    assert index(tmp_path).skipped == {"benign/c": f"there is no folder {tmp_path / 'rawframes/benign/c'}"}


def test_a_cut_of_a_test_video_is_not_trained_on_and_its_other_diagnosis_is_doubted(tmp_path):
    download(tmp_path, ["benign/a", "benign/cut", "malignant/b"], ["benign/c", "malignant/d"])
    frames = tmp_path / "rawframes"
    for number in range(3):  # the end of one video is the beginning of the other
        shutil.copy(frames / f"malignant/d/{number + 5:06d}.png", frames / f"benign/cut/{number:06d}.png")
    for name in ("benign/a", "benign/c"):  # black frames make no copy
        for number in range(2):
            Image.new("L", (32, 32)).save(frames / name / f"{number:06d}.png")
    cases = index(tmp_path).cases
    splits = split_cases(cases, SplitConfig(val=0))
    assert [case.case_id for case in splits["train"]] == ["benign/a", "malignant/b"]
    assert [case.case_id for case in splits["test"]] == ["benign/c", "malignant/d"]
    doubted = [case.case_id for case in cases if any("diagnoses is wrong" in note for note in map(str, case.notes))]
    assert doubted == ["benign/cut", "malignant/d"]


@pytest.mark.parametrize("text", [None, "{", '{"images": [{"id": 1}]}', '{"images": 3}'])
def test_a_missing_or_damaged_list_of_the_split_is_refused_by_name(tmp_path, text):
    download(tmp_path, ["benign/a"], ["malignant/b"])
    path = tmp_path / "imagenet_vid_val.json"
    if text is None:
        path.unlink()
    else:
        path.write_text(text)
    with pytest.raises(DataError, match=r"imagenet_vid_\w+.json is (only one half|damaged)|val.json does not list"):
        index(tmp_path)


@pytest.mark.slow
def test_a_model_of_masks_is_sent_to_annotate_which_reads_the_boxes(tmp_path):
    data = download(tmp_path / "data", ["benign/a", "malignant/b"], ["benign/c"])
    with pytest.raises(ConfigError, match="medvid-run annotate"):
        medvid.train("unet", data, out=tmp_path / "run")
    videos = AnnotatedFolder(tmp_path / "annotated", data).read_annotations({})
    assert [len(video.annotation.frames) for video in videos] == [1, 1, 1]
