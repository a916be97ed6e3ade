"""A shape comes back on the picture that it was drawn on, and with the right patient."""

import base64
import io
import json

import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset
from medvid.system.progress import Progress
from medvid_core.errors import DataError

FRAMES = 20
NODULE = [("nodule", (5, 5, 10))]

# layout → the name of a saved picture, what is kept beside the annotations, and whether pictures are numbered anew
LAYOUTS = {
    "a folder for each video": ("{video}/{number:04d}.png", "pictures", False),
    "one folder for all": ("images/{video}_{number:04d}.png", "pictures", False),
    "videos alone": ("{video}_frame_{number}.png", "videos", False),
    "numbered anew": ("saved/{video}_{number:04d}.jpg", "pictures and videos", True),
    "numbered anew, in the archive": ("images/{video}-{number:04d}.jpg", "archive and videos", True),
    "numbered anew, beside the videos": ("{video}_{number:04d}.jpg", "pictures and videos", True),
    "dealt into splits": ("{split}/{video}_mp4-{number:04d}_jpg.rf.{hash}.png", "pictures", True),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, pytest.param(1, marks=pytest.mark.exhaustive), pytest.param(2, marks=pytest.mark.exhaustive)]
)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("tool", ["coco", "cvat", "labelme", "label_studio"])
def test_random_drawings_come_back_on_their_frames_and_classes(exports, tmp_path, tool, layout, seed):
    random, (pattern, kept, is_renumbered) = np.random.default_rng(seed), LAYOUTS[layout]
    videos = {
        name: exports.make_frames(FRAMES, 10 * seed + n) for n, name in enumerate(("scan1", "P02", "20240115-A4C"))
    }
    first, step = random.integers(2), random.integers(3, 6) if is_renumbered else 1
    pictures, drawings, wanted = {}, {}, {}
    for video, frames in videos.items():
        saved = range(0, FRAMES, step)
        drawn = {saved[0], saved[-1], *random.choice(saved, 2).tolist()}
        for number, frame in enumerate(saved, first):
            split = ("train", "valid", "test")[number % 3]
            name = pattern.format(video=video, number=number, split=split, hash=random.bytes(16).hex())
            pictures[name], drawings[name] = frames[frame], []
            if frame in drawn:
                left, top, side = random.integers(4, 20, 3).tolist()
                outer, inner = random.permutation(["cyst", "gland", "vein"])[:2].tolist()
                drawings[name] = [(outer, (left, top, side)), (inner, (left + 1, top + 1, 2))][
                    :: random.choice([1, -1])
                ]
                wanted[video, frame] = {outer: (top, left, side**2 - 4), inner: (top + 1, left + 1, 4)}
        if "videos" in kept:
            exports.write_video(tmp_path / f"{video}.mkv", frames)
    place = tmp_path / "export.zip" if "archive" in kept else tmp_path
    if tool == "labelme" and "{video}/" in pattern:  # its files lie beside their pictures
        for name, shapes in drawings.items():
            exports.write(place / name.partition("/")[0], exports.labelme({name: shapes}))
    else:
        exports.write(place, getattr(exports, tool)(drawings))
    exports.write(place, pictures if kept != "videos" else {})

    found, patients = {}, set()
    for case, _, picture, pixels in exports.read(tmp_path):
        (origin,) = [
            (name, n) for name, frames in videos.items() for n in range(FRAMES) if (frames[n] == picture).all()
        ]
        found[origin] = {label: (*np.argwhere(own)[0].tolist(), own.sum()) for label, own in pixels.items()}
        patients.add((case.group_id, origin[0], case.split))
    assert found == wanted
    assert len(patients) == len({patient for patient, _, _ in patients}) == 3


def test_distant_frames_of_a_roboflow_video_stay_one_patient(exports, tmp_path):
    random = np.random.default_rng(0)
    pictures = {}
    for number in range(12):
        split = ("train", "valid", "test")[number % 3]
        name = f"{split}/scan_mp4-{number:04d}_jpg.rf.{random.bytes(16).hex()}.png"
        pictures[name] = exports.make_frames(1, seed=number)[0]
    exports.write(tmp_path, pictures | exports.coco(dict.fromkeys(pictures, NODULE)))
    assert [case.frames for case in open_dataset(tmp_path).cases] == [12]
    assert len(open_dataset(tmp_path, stills="by-name").cases) == 12  # as runs of 0.7.0 have read them


def test_pictures_that_are_no_frames_of_the_video_keep_their_shapes(exports, tmp_path):
    exports.write_video(tmp_path / "scan.mkv", exports.make_frames(FRAMES))
    pictures = {f"saved/scan_{n}.png": frame for n, frame in enumerate(exports.make_frames(3, seed=1))}
    files = pictures | exports.coco(dict.fromkeys(pictures, NODULE))
    exports.write(tmp_path / "export.zip", files)
    with pytest.raises(DataError, match=r"saved/scan_0\.png is no frame of the video scan.*dataset\.mask_first_frame"):
        open_dataset(tmp_path)
    assert list(exports.areas(tmp_path, mask_first_frame=0)) == [("scan", 0), ("scan", 1), ("scan", 2)]
    (tmp_path / "export.zip").unlink()
    exports.write(tmp_path, files)
    (case,) = open_dataset(tmp_path).cases
    assert (case.case_id, case.frames, "differ from the frames" in str(case.notes[-1])) == ("saved", 3, True)


def test_without_pictures_numbers_that_may_be_renumbered_are_refused(exports, tmp_path):
    exports.write_video(tmp_path / "scan.mkv", exports.make_frames(FRAMES))
    exports.write(tmp_path, exports.coco({f"scan_{n}.png": NODULE * (n == 3) for n in range(1, 6)}))
    with pytest.raises(DataError, match=r"every Nth frame.*dataset\.mask_first_frame=1"):
        open_dataset(tmp_path)
    assert list(exports.areas(tmp_path, mask_first_frame=1)) == [("scan", 2)]
    assert [frame for _, frame in exports.areas(tmp_path, mask_first_frame=1, mask_empty="absent")] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("tool", ["coco", "label_studio"])
@pytest.mark.parametrize("first", [0, 1])
def test_pictures_that_nobody_drew_on_tell_how_frames_are_counted(exports, tmp_path, first, tool):
    exports.write_video(tmp_path / "scan.mkv", exports.make_frames(FRAMES))
    exports.write(tmp_path, getattr(exports, tool)({f"scan_{n + first}.png": NODULE * (n == 7) for n in range(FRAMES)}))
    assert list(exports.areas(tmp_path)) == [("scan", 7)]


@pytest.mark.parametrize(
    ("place", "member"),
    [
        ("task_{}_annotations_2026_01_01_10_00_00_coco 1.0.zip", "annotations/instances_default.json"),
        ("task_{}.mkv-2021_12_01_14_24_31-coco 1.0.zip", "annotations/instances_default.json"),
        ("task_{}_annotations_2026_01_01_10_00_00_coco 1.0", "annotations/instances_default.json"),
        ("all.zip", "{}/annotations/instances_default.json"),
    ],
)
def test_an_export_is_matched_by_the_name_of_its_archive_or_folder(exports, tmp_path, place, member):
    for frame, name in enumerate(("scan1", "scan2"), 3):
        exports.write_video(tmp_path / f"{name}.mkv", exports.make_frames(FRAMES, frame))
        (text,) = exports.coco({f"frame_{n:06d}.png": NODULE * (n == frame) for n in range(FRAMES)}).values()
        exports.write(tmp_path / place.format(name), {member.format(name): text})
    assert list(exports.areas(tmp_path)) == [("scan1", 3), ("scan2", 4)]


def test_the_saved_frames_of_a_project_are_divided_into_its_videos(exports, tmp_path):
    tasks = exports.describe_task("a.mp4", 4) + exports.describe_task("b.mp4", 6, number=2)
    shape = exports.polygon((5, 5, 10), label="nodule")
    images = exports.image(3, shape), exports.image(6, shape, task=2)
    exports.write(tmp_path, {f"images/default/frame_{n:06d}.PNG": f for n, f in enumerate(exports.make_frames(10))})
    exports.write(tmp_path, exports.xml(f"<project><tasks>{tasks}</tasks></project>", *images))
    found = [(case.group_id, case.frames, frame) for case, frame, _, _ in exports.read(tmp_path)]
    assert found == [("a", 4, 3), ("b", 6, 2)]


def test_two_readers_in_one_project_are_named(exports, tmp_path):
    exports.write_video(tmp_path / "a.mkv", exports.make_frames(4))
    tasks = "".join(exports.describe_task("a.mkv", 4, n, f"reader {n}") for n in (1, 2))
    images = [exports.image(4 * n - 3, exports.polygon((n, 5, 9), label="cyst"), task=n) for n in (1, 2)]
    exports.write(tmp_path, exports.xml(f"<project><tasks>{tasks}</tasks></project>", *images))
    with pytest.raises(DataError, match="the tasks 'reader 1' and 'reader 2' say different things"):
        open_dataset(tmp_path)


def test_split_folders_count_only_if_they_keep_patients_apart(exports, tmp_path, capsys):
    names = [
        f"{split}/{video}_{n}.png" for split, video in (("train", "a"), ("train", "b"), ("test", "c")) for n in "01"
    ]
    exports.write(tmp_path, dict(zip(names, exports.make_frames(6), strict=True)))
    exports.write(tmp_path, exports.coco(dict.fromkeys(names, NODULE)))
    found = {case.group_id: case.split for case in open_dataset(tmp_path).cases}
    assert found == {"a": "train", "b": "train", "c": "test"}
    (tmp_path / "cases.csv").write_text("case_id,group_id\ntrain/b,p\ntest/c,p")
    index = open_dataset(tmp_path)
    assert {case.split for case in index.cases} == {None}
    Progress().note(index.notes[0])
    assert "are no splits" in capsys.readouterr().err


def test_two_views_in_the_folder_of_a_patient_stay_one_patient(exports, tmp_path):
    names = [f"p1/{view}_{n}.png" for view in ("long", "short") for n in range(3)]
    exports.write(tmp_path, dict(zip(names, exports.make_frames(6), strict=True)))
    exports.write(tmp_path, exports.coco(dict.fromkeys(names, NODULE)))
    assert {case.case_id: case.group_id for case in open_dataset(tmp_path).cases} == {"p1/long": "p1", "p1/short": "p1"}


def test_a_picture_that_only_resembles_the_frames_is_none_of_them(exports, tmp_path):
    frames = exports.make_frames(1) * 0.85 + np.stack([exports.make_frames(1, n + 1)[0] for n in range(8)]) * 0.15
    exports.write_video(tmp_path / "scan.mkv", frames[:6].astype(np.uint8))
    pictures = {f"scan_{n}.png": frames[n].astype(np.uint8) for n in (0, 3, 7)}
    exports.write(tmp_path / "export.zip", pictures | exports.coco(dict.fromkeys(pictures, NODULE)))
    with pytest.raises(DataError, match=r"scan_7\.png is no frame of the video"):
        open_dataset(tmp_path)


def test_numbers_decide_among_repeated_frames(exports, tmp_path):
    exports.write_video(tmp_path / "scan.mkv", frames := exports.make_frames(4).repeat(2, 0))
    exports.write(tmp_path, {f"saved/scan_{n + 1}.png": frame for n, frame in enumerate(frames)})
    exports.write(tmp_path, exports.coco({f"scan_{n + 1}.png": [("cyst", (5, 5, n + 2))] for n in range(8)}))
    assert exports.areas(tmp_path) == {("scan", n): {"cyst": (n + 2) ** 2} for n in range(8)}


def test_the_picture_inside_a_labelme_file_is_compared(exports, tmp_path):
    exports.write_video(tmp_path / "scan.mkv", frames := exports.make_frames(FRAMES))
    Image.fromarray(frames[15]).save(picture := io.BytesIO(), "PNG")
    ((name, text),) = exports.labelme({"scan_3.png": NODULE}).items()
    content = json.loads(text) | {"imageData": base64.b64encode(picture.getvalue()).decode()}
    exports.write(tmp_path, {name: json.dumps(content)})
    assert list(exports.areas(tmp_path)) == [("scan", 15)]


def test_one_odd_name_leaves_the_videos_of_a_split_apart(exports, tmp_path):
    names = ["train/a_0.png", "train/a_1.png", "train/b_0.png", "train/a_1 copy.png", "test/a_2.png", "test/c_0.png"]
    exports.write(tmp_path, dict(zip(names, exports.make_frames(6), strict=True)))
    exports.write(tmp_path, exports.coco(dict.fromkeys(names, NODULE)))
    found = {case.group_id: (case.frames, case.split) for case in open_dataset(tmp_path).cases}
    assert found == {"a": (3, None), "b": (1, None), "c": (1, None), "a_1 copy": (1, None)}


def test_two_spellings_of_a_class_cannot_contradict_each_other(exports, tmp_path):
    exports.write_video(tmp_path / "scan.mkv", exports.make_frames(4))
    exports.write(tmp_path, exports.coco({"scan_0.png": NODULE}))
    exports.write(tmp_path, exports.cvat({"scan_0.png": [("Nodule", (30, 5, 10))]}))
    with pytest.raises(DataError, match="say different things"):
        open_dataset(tmp_path)
