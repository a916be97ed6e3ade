"""Folders that hold the frames of several recordings, or other streams beside their frames."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

from medvid import open_dataset, read_images
from medvid.cohort.index import find_loose_videos
from medvid.cohort.pseudonymisation import pseudonymise_id
from medvid.media.whole_folders import keep_folders
from medvid.system.file_names import natural_key
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError
from medvid_standard.annotated.folder import AnnotatedFolder, VideoIdentity
from medvid_standard.annotations.picture_clips import divide_folder
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.frame_series import group_series
from medvid_standard.datasets.recordings import find_recordings
from medvid_standard.tools.stream.live import iterate_live_frames


def name_files(patterns, numbers=range(1, 5)):
    names = (f"{pattern.format(number)}.png" for pattern in patterns.split("|") for number in numbers)
    return list(map(Path, sorted(names, key=natural_key)))


@pytest.mark.parametrize(
    "patterns",
    [
        "case_M_0000_1_001-1_a9_ayy_image{:04}|case_M_0000_1_001-1_a10_ayy_image{:04}",
        "left_{}|right_{}",
        "1_{:04}|2_{:04}",
        "video_1_frame_{}|video_2_frame_{}",
        "frame{:03}_cam1|frame{:03}_cam2",
        "a9_{}_frame|a10_{}_frame",
        "20240131_101500_{}|20240131_103012_{}",
        "bmode_{}|flow_{}",
    ],
)
def test_series_that_count_their_own_frames_are_recordings(patterns):
    paths = name_files(patterns)
    assert drop_other_streams(paths) == paths
    expected = sorted(name_files(pattern) for pattern in patterns.split("|"))
    for is_collection in (False, True):
        assert sorted(find_recordings(paths, is_collection).values()) == expected


@pytest.mark.parametrize(
    "stems",
    [
        [f"{second // 60:02}m{second % 60:02}s" for second in range(50, 130)],
        [f"12-{second // 60:02}-{second % 60:02}" for second in range(130)],
        [f"{frame // 25}_{frame % 25:02}" for frame in range(60)],
        [f"IMG_{123000 + ms // 1000}_{ms % 1000:03}" for ms in range(417, 4000, 170)],
        [f"{frame / 10:.1f}" for frame in range(35)],
        [f"{frame / 30:.3f}" for frame in range(70)],
        [f"part{frame // 4}_{frame}" for frame in range(12)],
        [f"{frame:03}_class{frame % 2}" for frame in range(12)],
        [f"frame{frame}_t{frame * 33}" for frame in range(12)],
        ["img_5", "img_6", "frame_7", "frame_8"],
    ],
    ids=lambda stems: stems[3],
)
def test_a_clock_or_a_count_that_runs_on_is_one_recording(stems):
    assert list(find_recordings([Path(f"{stem}.png") for stem in stems])) == [""]


@pytest.mark.parametrize(
    "stems",
    [
        [f"echo_{second // 60:02}m{second % 60:02}s" for second in range(130)],
        [f"echo_{frame / 25:.2f}s" for frame in range(80)],
        [f"{frame / 25:.2f}s" for frame in range(80)],
        [f"echo_{frame / 25:.2f}" for frame in range(80) if not 30 < frame < 35],
        [f"echo_{frame / 10:.1f}" for frame in range(35)],
        [f"echo_{101551 + ms // 1000}_{ms % 1000:03}" for ms in range(400, 4000, 40)],
        [f"20240131T{101551 + ms // 1000}.{ms % 1000:03}Z" for ms in range(400, 4000, 40)],
        [f"frame_{frame:03}_grade{frame % 3}" for frame in range(30)],
        [f"frame_{frame:03}_beat{frame // 10}" for frame in range(30)],
    ],
    ids=lambda stems: stems[3],
)
def test_times_and_tags_of_frames_divide_no_folder(stems):
    for is_collection in (False, True):
        assert list(find_recordings([Path(f"{stem}.png") for stem in stems], is_collection)) == [""]


@pytest.mark.parametrize(
    ("patterns", "numbers"),
    [
        ("video1_{:03}|video2_{:03}", range(100)),
        ("video1_{:02}|video2_{:02}", range(0, 100, 10)),
        ("case1.{}|case2.{}", range(1, 10)),
        ("case1.{}|case2.{}", range(30)),
        ("post_5min_{:02}|post_10min_{:02}", range(60)),
        ("video1_00m{:02}s|video2_00m{:02}s", range(60)),
    ],
)
def test_counts_that_resemble_times_are_recordings(patterns, numbers):
    assert len(find_recordings(name_files(patterns, numbers))) == 2


def test_a_pause_between_numbered_series_divides_them():
    paths = [*name_files("scan7_{}"), *name_files("scan8_{}", range(100, 104))]
    assert list(find_recordings(paths)) == ["scan7", "scan8"]


@pytest.mark.parametrize(
    ("frames", "others"),
    [
        ("img_{:05}", "flow_x_{:05}|flow_y_{:05}"),
        ("{:04}", "{:04}_flowx|{:04}_flowy"),
        ("a1_{}|a2_{}", "a1_flow_u_{}|a2_flow_u_{}|a1_flow_v_{}|a2_flow_v_{}"),
    ],
)
def test_streams_beside_the_frames_are_left_out(frames, others):
    for numbers in (range(1, 5), range(3)):
        assert drop_other_streams([*name_files(frames), *name_files(others, numbers)]) == name_files(frames)


@pytest.mark.parametrize("patterns", ["img_{}|thermal_{}", "flow_x_{}|flow_y_{}", "us_{}|mask_{}", "a1_{}|a1_{}_edge"])
def test_what_may_be_a_stream_is_no_recording(patterns):
    paths = name_files(patterns)
    assert find_recordings(drop_other_streams(paths)) == {"": paths}


def save(path, pixels):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels.astype(np.uint8)).save(path)


def draw_mask(frame):
    mask = np.zeros((32, 32), np.uint8)
    mask[4:12, 4 : 8 + frame] = 255
    return mask


NAMES = [f"exam_{recording}_image{number}" for recording in ("a9", "a10") for number in (1, 2, 3)]
LAYOUTS = {
    "polyps": ("Frame/{video}/{name}", "GT/{video}/{name}"),
    "vtus": ("Train/{video}/{name}", "Train_GT/{video}/{name}_mask"),
    "vos": ("JPEGImages/{video}/{name}", "Annotations/{video}/{name}"),
    "buv": ("rawframes/benign/{video}/{name}", "masks/benign/{video}/{name}"),
    "paired": ("images/{video}/{name}", "masks/{video}/{name}"),
    "manifest": ("frames/{video}/{name}", "masks/{video}/{name}"),
    "class-folders": ("{label}/{video}/{name}", ""),
    "normal-videos": ("{video}/{name}", ""),
}


def lay_out(root, layout, has_flow=False):
    """Write four folders of two recordings. The first pixel of a frame tells its place in the folder."""
    for video in range(4):
        scene = np.random.default_rng(video).integers(0, 255, (32, 32))
        for frame, name in enumerate(NAMES):
            image, mask = (each.format(video=f"v{video}", name=name, label="ab"[video % 2]) for each in LAYOUTS[layout])
            scene[0, 0] = frame
            save(root / f"{image}.png", scene)
            if has_flow:
                save(root / f"{image.replace('_image', '_flow_x_')}.png", scene)
                save(root / f"{image.replace('_image', '_flow_y_')}.png", scene)
            if mask:
                save(root / f"{mask}.png", draw_mask(frame))
    if layout == "manifest":
        (root / "manifest.csv").write_text("file,mask\n" + "".join(f"frames/v{n},masks/v{n}\n" for n in range(4)))
    return root


def assert_divided(cases):
    read = [read_images(case.streams["video"], range(case.frames))[:, 0, 0, 0].tolist() for case in cases]
    assert read == [[0, 1, 2], [3, 4, 5]] * 4
    assert [case.group_id for case in cases[::2]] == [case.group_id for case in cases[1::2]]
    assert not any("start again" in str(note) for case in cases for note in case.notes)
    for case, frames in zip(cases, read, strict=True):
        if "mask" in case.streams:
            expected = [draw_mask(frame) > 0 for frame in frames]
            np.testing.assert_array_equal(read_masks(case.streams["mask"], range(3)), expected)


@pytest.mark.parametrize("has_flow", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_divides_a_folder(tmp_path, layout, has_flow):
    root = lay_out(tmp_path / ("normal" if layout == "normal-videos" else "data"), layout, has_flow)
    cases = open_dataset(root).cases
    assert_divided(cases)
    assert len({case.group_id for case in cases}) == 4


def test_the_ovarian_layout_divides_its_files_of_classes(tmp_path):
    for video in range(4):
        scene = np.random.default_rng(video).integers(0, 255, (32, 32))
        for frame, name in enumerate(NAMES):
            scene[0, 0] = frame
            save(tmp_path / f"v{video}/{name.replace('_', '-')}_frame.png", scene)
            save(tmp_path / f"v{video}/{name.replace('_', '-')}_solid.png", draw_mask(frame))
    assert_divided(open_dataset(tmp_path, classes=["solid"]).cases)


def test_folders_to_predict_on_are_divided(tmp_path):
    lay_out(tmp_path, "normal-videos", has_flow=True)
    assert_divided(find_loose_videos(tmp_path).cases)
    assert [case.case_id for case in find_loose_videos(tmp_path / "v0").cases] == ["v0/a9", "v0/a10"]


def test_annotations_that_count_the_frames_of_the_folder_follow_them(tmp_path):
    lay_out(tmp_path, "manifest")
    first, *others = (Image.fromarray(draw_mask(frame)) for frame in range(6))
    first.save(tmp_path / "stack.tif", save_all=True, append_images=others)
    (tmp_path / "labels.csv").write_text("frame,label\n" + "".join(f"{n},{'aabbab'[n]}\n" for n in range(6)))
    rows = "".join(f"frames/v{n},stack.tif,labels.csv\n" for n in range(4))
    (tmp_path / "manifest.csv").write_text(f"file,mask,frame_labels\n{rows}")
    cases = open_dataset(tmp_path).cases
    assert_divided(cases)
    assert [list(case.frame_targets.values()) for case in cases[:2]] == [[(0, 0, 1)], [(1, 0, 1)]]


def test_a_list_takes_as_many_frames_as_it_says(tmp_path):
    for video in range(2):
        for path in name_files("img_{:05}|flow_x_{:05}|flow_y_{:05}"):
            save(tmp_path / f"v{video}" / path, np.random.default_rng(video).integers(0, 255, (32, 32)))
    (tmp_path / "train.txt").write_text("v0 4 0\nv1 3 1\n")
    cases = open_dataset(tmp_path / "train.txt").cases
    names = [[Path(Path(path).name) for path in case.streams["video"].paths] for case in cases]
    assert names == [name_files("img_{:05}"), name_files("img_{:05}", range(1, 4))]
    (tmp_path / "train.txt").write_text("v0 4 0\nv1 9 1\n")
    with pytest.raises(DataError, match="line 2: it gives 'v1' 9 frames, but the folder holds 4"):
        open_dataset(tmp_path / "train.txt")


@pytest.mark.parametrize("spell", [str, pseudonymise_id])
def test_a_folder_that_was_annotated_whole_stays_whole(tmp_path, spell):
    folder = AnnotatedFolder(tmp_path / "out", lay_out(tmp_path / "data", "polyps"))
    assert len(folder.list_source().cases) == 8
    folder.videos["gone"] = VideoIdentity(case_id=spell("gone"), recording="")
    assert len(folder.list_source().cases) == 8
    folder.videos["v0"] = VideoIdentity(case_id=spell("v0"), recording="")
    assert [case.frames for case in folder.list_source().cases] == [6] * 4


def write_series(folder, stems, images):
    paths = [folder / f"{stem}.png" for stem in stems]
    for path, image in zip(paths, images, strict=True):
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(path)
    return paths


def draw_scene(seed, shape=(32, 32)):
    return np.random.default_rng(seed).integers(30, 220, shape, np.uint8)


def name_times(seconds, pattern="echo_{:02}-{:02}"):
    return [pattern.format(*divmod(second, 60)) for second in seconds]


def fade(count, seed=0):
    """Return frames that change slowly from one scene into another."""
    weights = np.linspace(0, 1, count)
    return [(draw_scene(seed) * (1 - weight) + draw_scene(seed + 1) * weight).astype(np.uint8) for weight in weights]


@pytest.mark.parametrize("pattern", ["echo_{:02}-{:02}", "echo_{}_{:02}", "{:02}.{:02}", "echo_{:02}m{:02}s"])
@pytest.mark.parametrize("seconds", [range(58, 62), range(50, 190), range(130), range(0, 200, 5)], ids=str)
def test_seconds_that_carry_into_minutes_are_one_video(pattern, seconds):
    paths = [Path(f"{stem}.png") for stem in name_times(seconds, pattern)]
    assert list(find_recordings(paths).values()) == [paths]
    assert list(find_recordings(paths, is_collection=True).values()) == [paths]
    assert list(group_series(paths).values()) == [paths]


@pytest.mark.parametrize("pattern", ["_{:02}-{:02}", "_{:02}m{:02}s"])
def test_recordings_that_are_named_by_times_are_divided_by_their_names(pattern):
    expected = {
        name: [Path(f"{stem}.png") for stem in name_times(range(50, 70), name + pattern)] for name in ("left", "right")
    }
    assert find_recordings([*expected["left"], *expected["right"]]) == expected


@pytest.mark.parametrize("numbers", [range(25), range(1, 60), range(100)], ids=str)
def test_counts_that_do_not_carry_at_sixty_are_recordings(numbers):
    assert list(find_recordings(name_files("echo_00-{:02}|echo_01-{:02}", numbers))) == ["echo_00", "echo_01"]


@pytest.mark.parametrize("count", [90, 120])
def test_the_images_decide_between_minutes_and_recordings_of_sixty_frames(tmp_path, count):
    stems = name_times(range(count))
    assert len(find_recordings(write_series(tmp_path / "one", stems, fade(count)))) == 1
    assert len(find_recordings(write_series(tmp_path / "two", stems, [*fade(60), *fade(count - 60, seed=5)]))) == 2


def test_unclear_times_are_refused_with_advice_that_works(tmp_path):
    scenes = list(map(draw_scene, range(120)))
    write_series(tmp_path / "frames", name_times(range(120)), scenes)
    (tmp_path / "manifest.csv").write_text("file,label\nframes,a\nrenamed,b\n")
    write_series(tmp_path / "renamed", name_times(range(120), "echo_{:02}m{:02}s"), scenes)
    index = open_dataset(tmp_path)
    assert re.search(r"echo_00-59.png and echo_01-00.png may be min.*split.keep_folders=true", index.skipped["frames"])
    assert [(case.case_id, case.frames) for case in index.cases] == [("renamed", 120)]
    with keep_folders():
        assert [case.frames for case in open_dataset(tmp_path).cases] == [120, 120]


def test_a_class_folder_keeps_a_timed_video_whole_unless_a_stored_run_has_divided_it(tmp_path):
    for label in "ab":
        write_series(tmp_path / label, name_times(range(56, 64)), fade(8))

    def list_ids():
        return [case.case_id for case in open_dataset(tmp_path, "class-folders", stills=False).cases]

    assert list_ids() == ["a/echo", "b/echo"]
    with keep_folders():
        assert list_ids() == ["a/echo_00", "a/echo_01", "b/echo_00", "b/echo_01"]


def draw_doppler():
    image = np.stack([draw_scene(0)] * 3, -1)
    image[8:16, 8:16] = (200, 30, 30)
    return image


@pytest.mark.parametrize(
    ("name", "image", "count", "expected"),
    [
        ("scan_flow", draw_doppler(), 4, ["scan", "scan_flow"]),
        ("scan_flow", draw_scene(1), 7, ["scan", "scan_flow"]),
        ("scan_flow", np.full((32, 32, 3), (255, 200, 120), np.uint8), 4, "refused"),
        ("scan_depth", draw_scene(1), 4, "refused"),
        ("scan_x|scan_y", draw_scene(1) // 4, 4, "refused"),
        ("scan_x|scan_y", np.full((32, 32), 128, np.uint8), 4, "left out"),
        ("scan_depth", np.full((32, 32), 4000, np.uint16), 4, "left out"),
    ],
    ids=["doppler", "longer", "colour wheel", "8-bit depth", "two planes", "components", "16-bit depth"],
)
def test_no_series_is_left_out_for_a_word_in_its_name(tmp_path, name, image, count, expected):
    write_series(tmp_path, [f"scan_{number}" for number in range(4)], [draw_scene(0)] * 4)
    for series in name.split("|"):
        write_series(tmp_path, [f"{series}_{number}" for number in range(count)], [image] * count)
    if expected == "refused":
        with pytest.raises(DataError, match="have the same number"):
            find_loose_videos(tmp_path, ["dataset.stills=false"])
        return
    cases = find_loose_videos(tmp_path, ["dataset.stills=false"]).cases
    if expected == "left out":
        assert [case.frames for case in cases] == [4]
    else:
        assert {Path(case.case_id).name: case.frames for case in cases} == dict(zip(expected, (4, count), strict=True))


def test_a_visit_with_several_recordings_equals_one_with_a_row_for_each(tmp_path):
    lay_out(tmp_path, "normal-videos")
    for name, files in {"folders": ["v{}"], "rows": ["v{}/*_a9_*", "v{}/*_a10_*"]}.items():
        rows = [f"{file.format(n)},p{n // 2},2020-0{1 + n}-01,{n}.5,{10 + n}\n" for n in range(4) for file in files]
        rows = [f"c{number},{row}" for number, row in enumerate(rows)]
        (tmp_path / f"{name}.csv").write_text("".join(["case_id,file,group_id,visit_time,size,fps\n", *rows]))
    folders, rows = (open_dataset(tmp_path / f"{name}.csv", progression="size").cases for name in ("folders", "rows"))
    assert [case.case_id for case in folders] == ["p0/visit-2", "p1/visit-2"]
    assert [case.streams["video"] for case in folders] == [case.streams["video"] for case in rows]
    assert [case.times_s for case in folders] == [case.times_s for case in rows]


def test_a_stream_refuses_several_recordings_also_if_one_comes_later(tmp_path):
    write_series(tmp_path, NAMES[:3], fade(3))
    frames = iterate_live_frames(str(tmp_path), idle_s=0.05)
    assert [next(frames).number for _ in range(3)] == [0, 1, 2]
    write_series(tmp_path, NAMES[3:], fade(3))
    for stream in (frames, iterate_live_frames(str(tmp_path), idle_s=0.05)):
        with pytest.raises(DataError, match=r"2 recordings \(exam_a9_image.*exam_a10_image\).*medvid-run predict"):
            next(stream)


def test_a_stream_takes_a_timed_video_without_its_optical_flow(tmp_path):
    write_series(tmp_path / "timed", name_times(range(56, 64)), fade(8))
    assert len(list(iterate_live_frames(str(tmp_path / "timed"), idle_s=0.05))) == 8
    stems = [path.stem for path in name_files("img_{}|flow_x_{}|flow_y_{}")]
    write_series(tmp_path / "flow", stems, fade(12))
    assert len(list(iterate_live_frames(str(tmp_path / "flow"), idle_s=0.05))) == 4


def test_annotate_divides_an_export_as_training_does_unless_it_was_annotated_whole(tmp_path):
    stems = [f"{recording}_{frame}" for recording in (1, 2) for frame in (1, 2, 3)]
    paths = write_series(tmp_path / "data/exam", stems, fade(6))
    shape = {"label": "lesion", "shape_type": "polygon", "points": [[2, 2], [20, 2], [20, 20]]}
    for path in (paths[0], paths[4]):
        drawing = {"imagePath": path.name, "imageHeight": 32, "imageWidth": 32, "shapes": [shape]}
        path.with_suffix(".json").write_text(json.dumps(drawing))
    folder = AnnotatedFolder(tmp_path / "out", tmp_path / "data")

    def list_drawn_frames():
        listed = [case.case_id for case in folder.list_source().cases]
        drawn = {video.case.case_id: list(video.annotation.frames) for video in folder.read_annotations({})}
        assert list(drawn) == listed
        return drawn

    trained = {case.case_id: list(case.labelled) for case in open_dataset(tmp_path / "data").cases}
    assert list_drawn_frames() == trained == {"exam/1": [0], "exam/2": [1]}
    folder.videos["exam"] = VideoIdentity(case_id="exam", recording="")
    assert list_drawn_frames() == {"exam": [0, 4]}


@pytest.mark.parametrize(
    ("stems", "expected", "of_stored_runs"),
    [
        (name_times(range(56, 64)), ["echo"], ["echo_00", "echo_01"]),
        ([f"echo_{frame / 25:.2f}" for frame in range(20, 30)], ["echo"], ["echo_0", "echo_1"]),
        ([f"{video}_mp4-{n}_jpg.rf.ab{n}" for video in ("v-1-", "v") for n in range(3)], ["v-1-", "v"], ["v-1-", "v"]),
    ],
)
def test_the_videos_in_the_split_of_an_export(stems, expected, of_stored_runs):
    media = Media("frames", tuple(Path(f"train/{stem}.png") for stem in stems))
    assert [clip.label for clip in divide_folder(media)] == expected
    with keep_folders():
        assert [clip.label for clip in divide_folder(media)] == of_stored_runs


@pytest.mark.slow
def test_a_run_of_an_earlier_release_keeps_its_cases(medvid, tmp_path):
    data, run = lay_out(tmp_path / "data", "polyps"), tmp_path / "run"
    words = "--model unet preset=tiny train.max_steps=1 train.workers=0 split.keep_folders=true"
    medvid(*words.split(), "--data", data, "--out", run)
    settings = yaml.safe_load((run / "config.yaml").read_text("utf-8"))
    record = json.loads((run / "run.json").read_bytes())
    del settings["split"]["keep_folders"], record["origins"]["split.keep_folders"]
    (run / "config.yaml").write_text(yaml.safe_dump(settings), "utf-8")
    (run / "run.json").write_text(json.dumps(record), "utf-8")
    medvid("evaluate", run, "--out", tmp_path / "again")
    (tested,) = json.loads((run / "splits.json").read_bytes())["test"]
    assert f"\n{tested}," in (tmp_path / "again/cases.csv").read_text("utf-8")
    medvid("predict", run, data, "--out", tmp_path / "predicted")
    assert [case.frames for case in open_dataset(tmp_path / "predicted", videos=str(data)).cases] == [3] * 8
