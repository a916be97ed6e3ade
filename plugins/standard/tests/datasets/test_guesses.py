"""Ambiguous labels are refused with their cause, and what the files determine is read without a word."""

import json

import av
import numpy as np
import openpyxl
import pytest
import yaml
from PIL import Image

import medvid
from medvid.cohort.index import index_data
from medvid.cohort.new_data import NewData
from medvid.settings.composition import resolve_config
from medvid_core import OutputSpec, plugins
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError
from medvid_standard.annotated import AnnotatedFolder

RANDOM = np.random.default_rng(0)
SIDE = 32


def write_video(path, frames, fps=30):
    with av.open(str(path), "w") as file:
        stream = file.add_stream("ffv1", rate=fps, width=SIDE, height=SIDE, pix_fmt="gray")
        for frame in RANDOM.integers(20, 200, (frames, SIDE, SIDE), np.uint8):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())


def write_picture(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(RANDOM.integers(20, 200, (SIDE, SIDE), np.uint8)).save(path)


def write_mask(path, row=1, values=(255,)):
    """Write a mask with ten pixels of each value, from a row on."""
    mask = np.zeros((SIDE, SIDE), np.uint8)
    mask[row : row + len(values), 1:11] = np.array(values)[:, None]
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(mask).save(path)


def list_rows(case):
    """Return the rows that the mask of each labelled frame covers."""
    frames = case.labelled or range(case.frames)
    masks = read_masks(case.streams["mask"], frames)
    return {frame: np.flatnonzero(mask.any(1)).tolist() for frame, mask in zip(frames, masks, strict=True)}


def write_numbered(root, numbers, frames=12, name="a"):
    write_video(root / f"{name}.mkv", frames)
    for row, number in enumerate(numbers, 1):
        write_mask(root / f"{name}_mask/{number}.png", row)


@pytest.mark.parametrize(
    ("numbers", "cause"), [((3, 8), "from 0 or from 1"), ((0, 1, 2), "every Nth frame"), ((1, 2, 3), "every Nth frame")]
)
def test_mask_numbers_that_allow_two_readings_need_the_setting(tmp_path, numbers, cause):
    write_numbered(tmp_path, numbers)
    with pytest.raises(DataError, match=cause) as refusal:
        medvid.open_dataset(tmp_path, mask_sparse=True)
    assert "dataset.mask_first_frame" in str(refusal.value)
    first = min(1, *numbers)
    index = medvid.open_dataset(tmp_path, mask_sparse=True, mask_first_frame=first)
    assert list_rows(index.cases[0]) == {number - first: [row] for row, number in enumerate(numbers, 1)}
    assert not index.notes


def test_another_video_shows_where_the_numbers_begin(tmp_path):
    write_numbered(tmp_path, (3, 8))
    write_numbered(tmp_path, (5, 12), name="b")
    assert list_rows(medvid.open_dataset(tmp_path, mask_sparse=True).cases[0]) == {2: [1], 7: [2]}


@pytest.mark.parametrize("numbers", [(100, 101, 102, 103), (0, 33, 67, 100), (5, 10, 15, 20)])
def test_a_mask_for_each_frame_may_be_numbered_in_any_even_steps(tmp_path, numbers):
    write_numbered(tmp_path, numbers, frames=4)
    index = medvid.open_dataset(tmp_path)
    assert list_rows(index.cases[0]) == {0: [1], 1: [2], 2: [3], 3: [4]}
    assert not index.notes


def test_a_missing_mask_beside_a_spare_one_is_refused(tmp_path):
    write_numbered(tmp_path, (0, 1, 3, 4), frames=4)
    with pytest.raises(DataError, match="have gaps"):
        medvid.open_dataset(tmp_path)
    assert "have gaps" in str(medvid.open_dataset(tmp_path, accept_guesses=True).notes[0])


def test_videos_that_are_only_predicted_on_need_no_clear_masks(tmp_path):
    write_numbered(tmp_path, (3, 8))
    with NewData.read_as(NewData((), ("video",), "", {}, frozenset())):
        assert [case.frames for case in medvid.open_dataset(tmp_path).cases] == [12]


def test_a_run_of_an_earlier_release_reads_its_data_as_it_did(tmp_path):
    (data := tmp_path / "data").mkdir()
    write_numbered(data, (3, 8))
    stored = resolve_config(
        plugins.registry(), "unet", str(data), ["preset=tiny", "dataset.mask_sparse=true"]
    ).config.to_dict()
    del stored["dataset"]["accept_guesses"]
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(json.loads(json.dumps(stored))))
    index = index_data(resolve_config(plugins.registry(), config_file=tmp_path / "config.yaml"))
    assert list_rows(index.cases[0]) == {3: [1], 8: [2]}


@pytest.mark.parametrize(
    ("values", "is_clear"), [((128, 255), True), ((100, 200), True), ((76, 255), False), ((29, 150), False)]
)
def test_only_scaled_class_numbers_say_which_class_they_are(tmp_path, values, is_clear):
    write_video(tmp_path / "a.mkv", 1)
    write_mask(tmp_path / "a_mask/0.png", values=values)
    output = OutputSpec(name="mask", task="segmentation", classes=("background", "cyst", "vein"))

    def read(**settings):
        with NewData.read_as(NewData((output,), ("video",), "videos", {}, frozenset())):
            (case,) = medvid.open_dataset(tmp_path, **settings).cases
        return read_masks(case.streams["mask"], [0])[0, 1:3, 1].tolist()

    if is_clear:
        assert read() == [1, 2]
    else:
        with pytest.raises(DataError, match=r"do not say which class.*dataset\.mask_values"):
            read()
        assert read(mask_values=[0, *values[::-1]]) == [2, 1]


@pytest.mark.parametrize(
    ("picture", "mask"),
    [
        ("images/{}.png", "masks/{}.png"),
        ("{}.png", "{}_mask.png"),
        ("images/image_{}.png", "masks/mask_{}.png"),
        ("{}.png", "{}_tumour.png"),
    ],
)
@pytest.mark.parametrize("names", [("P1", "P1_2", "P2", "P2_3"), ("eve", "eve-left", "bob", "bob-left")])
def test_the_mask_of_a_removed_picture_is_not_given_to_another(tmp_path, picture, mask, names):
    for row, name in enumerate(names, 1):
        write_picture(tmp_path / picture.format(name))
        write_mask(tmp_path / mask.format(name), row)
    assert sorted(list_rows(case)[0] for case in medvid.open_dataset(tmp_path, stills=True).cases) == [
        [1],
        [2],
        [3],
        [4],
    ]
    (tmp_path / picture.format(names[1])).unlink()
    with pytest.raises(DataError, match=f"another image.*{names[1]}"):
        medvid.open_dataset(tmp_path, stills=True)


@pytest.mark.parametrize(
    ("pictures", "masks"),
    [
        (("benign (1)", "benign (2)"), ("benign (1)_mask", "benign (1)_mask_1", "benign (2)_mask")),
        (("P1", "P1_2"), ("P1_mask", "P1_mask_2", "P1_2_mask")),
        (("P1", "P1_2"), ("P1_reader1", "P1_reader2", "P1_2_reader1")),
        (("3f2a", "7f1a9"), ("3f2a_1", "3f2a_2", "7f1a9_1")),
    ],
)
def test_masks_of_further_lesions_and_observers_are_joined(tmp_path, pictures, masks):
    for name in pictures:
        write_picture(tmp_path / f"images/{name}.png")
    for row, name in enumerate(masks, 1):
        write_mask(tmp_path / f"masks/{name}.png", row)
    assert sorted(list_rows(case)[0] for case in medvid.open_dataset(tmp_path, stills=True).cases) == [[1, 2], [3]]


def test_a_pattern_in_a_manifest_may_not_catch_the_mask_of_another_row(tmp_path):
    for row, name in enumerate(("a", "a_2"), 1):
        write_picture(tmp_path / f"images/{name}.png")
        write_mask(tmp_path / f"masks/{name}.png", row)
    (tmp_path / "manifest.csv").write_text("file,mask\nimages/a.png,masks/a*.png\nimages/a_2.png,masks/a_2*.png\n")
    with pytest.raises(DataError, match=r"a_2\.png to a\.png"):
        medvid.open_dataset(tmp_path)


def test_a_second_mask_with_a_bare_number_needs_a_clear_name(tmp_path):
    write_picture(tmp_path / "images/a.png")
    write_mask(tmp_path / "masks/a.png")
    write_mask(tmp_path / "masks/a_2.png", 2)
    with pytest.raises(DataError, match=r"removed image.*a_2\.png.*NAME_mask_2"):
        medvid.open_dataset(tmp_path)
    (tmp_path / "masks/a_2.png").rename(tmp_path / "masks/a_mask_2.png")
    assert list_rows(medvid.open_dataset(tmp_path).cases[0]) == {0: [1, 2]}


def test_annotate_starts_from_no_guess_but_goes_on_with_its_own_folder(tmp_path):
    (data := tmp_path / "data").mkdir()
    write_numbered(data, (3, 8))
    folder = AnnotatedFolder(tmp_path / "out", data, settings=["dataset.mask_sparse=true"])
    with pytest.raises(DataError, match="from 0 or from 1"):
        folder.list_source()
    folder.videos["a"] = {"case_id": "a", "recording": ""}
    assert folder.list_source().cases[0].labelled == (3, 8)


@pytest.mark.parametrize("mask", ["frame_{}", "mask_{}"])
@pytest.mark.parametrize(("frames", "drawn"), [((0, 7, 30, 31), (0, 7, 30, 31)), (range(1, 9), (1, 2, 3))])
def test_masks_that_have_the_numbers_of_their_pictures_are_no_guess(tmp_path, mask, frames, drawn):
    for number in frames:
        write_picture(tmp_path / f"a/frame_{number}.png")
    for row, number in enumerate(drawn, 1):
        write_mask(tmp_path / f"masks/{mask.format(number)}.png", row)
    (tmp_path / "manifest.csv").write_text("file,mask\na,masks\n")
    (case,) = medvid.open_dataset(tmp_path, mask_sparse=True).cases
    assert list_rows(case) == {frame: [frame + 1] for frame in range(len(drawn))}


def test_a_row_that_is_struck_out_is_not_learnt_from_unasked(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["file", "label"])
    for number, label in enumerate("abab"):
        write_picture(tmp_path / f"{number}.png")
        book.active.append([f"{number}.png", label])
    book.active["A3"].font = openpyxl.styles.Font(strike=True)
    book.save(tmp_path / "manifest.xlsx")
    with pytest.raises(DataError, match="struck out are read too: row 3"):
        medvid.open_dataset(tmp_path)
    assert len(medvid.open_dataset(tmp_path, accept_guesses=True).cases) == 4


def read_timeline(root, spans, data=(), others=(), **settings):
    """Return the first and last frame of each label in a video of 2 s at 30 frames a second."""
    write_video(root / "a.mkv", 60)
    values = [{"ranges": [{"start": start, "end": end}], "timelinelabels": [name]} for name, start, end in spans]
    results = [{"from_name": "phase", "to_name": "video", "value": value} for value in (*values, *others)]
    task = {"data": {"video": "a.mkv", **dict(data)}, "annotations": [{"result": results}]}
    (root / "project.json").write_text(json.dumps([task]))
    labels = np.array(medvid.open_dataset(root, unmarked="unknown", **settings).cases[0].frame_targets["frame_label"])
    return [np.flatnonzero(labels == number)[[0, -1]].tolist() for number in range(2)]


@pytest.mark.parametrize("rate", [24, 25, 30])
def test_a_timeline_that_ends_with_its_video_shows_its_rate(tmp_path, rate):
    assert read_timeline(tmp_path, [("x", 1, rate), ("y", rate + 1, 2 * rate)]) == [[0, 29], [30, 59]]


def test_a_timeline_that_ends_early_needs_a_stated_rate(tmp_path):
    spans = [("x", 1, 12), ("y", 13, 24)]
    with pytest.raises(DataError, match=r"24 by default.*dataset\.timeline_fps"):
        read_timeline(tmp_path, spans)
    assert read_timeline(tmp_path, spans, timeline_fps=0) == [[0, 11], [12, 23]]
    box = {"frame": 12, "time": 0.5, "x": 1, "y": 1, "width": 9, "height": 9, "enabled": False}
    for stated in ({"timeline_fps": 24}, {"data": {"fps": 24}}, {"others": [{"sequence": [box], "labels": ["z"]}]}):
        assert read_timeline(tmp_path, spans, **stated) == [[0, 14], [15, 29]]


@pytest.mark.parametrize(
    ("columns", "cells", "cause"),
    [
        ("score", ["41", "52", "47", "999"], "999 in row 5 is far from all other values"),
        ("score", ["41", "52", "47", "0.55"], "fractions among percentages"),
        ("score,exclude", ["41,", "52,", "47,", "44,x"], "uses every row"),
    ],
)
def test_a_table_with_a_doubtful_row_is_read_once_that_is_gone(tmp_path, columns, cells, cause):
    rows = [f"file,{columns}"]
    for number, cell in enumerate(cells):
        write_picture(tmp_path / f"{number}.png")
        rows.append(f"{number}.png,{cell}")
    (tmp_path / "manifest.csv").write_text("\n".join(rows))
    with pytest.raises(DataError, match=cause):
        medvid.open_dataset(tmp_path, targets=["score"])
    (tmp_path / "manifest.csv").write_text("\n".join(rows[:-1]))
    assert len(medvid.open_dataset(tmp_path, targets=["score"]).cases) == 3


def open_table(root, columns, cells):
    """Open a manifest with a video of 4 s for each row of cells."""
    for number in range(len(cells)):
        write_video(root / f"{number}.mkv", 20, fps=5)
    rows = [f"{number}.mkv,{cell}" for number, cell in enumerate(cells)]
    (root / "manifest.csv").write_text("\n".join([f"file,{columns}", *rows]))
    return medvid.open_dataset(root, **({"targets": ["score"]} if "score" in columns else {}))


@pytest.mark.parametrize(
    ("columns", "ambiguous", "cause", "clear"),
    [
        ("score", ["0", "2", "4", "99"], "99 in row 5 is far from", ["5", "12", "20", "99"]),
        ("score", ["30", "45", "61", "-1"], "-1 in row 5 is far from", ["-3", "0", "12", "-1"]),
        ("score", ["41", "52", "47", "0.4"], "fractions among", ["7", "22", "60", "0.4"]),
        ("score,comment", ["41,", "52,5", "47,", "44,"], "decimal comma", ["41,", "52.5,", "47,", "44,"]),
        ("score,site", ["41,x", '52,"', '47,"', "44,y"], "quotation marks", ["41,x", '52,"x, y,\nand z, too"', "47,x"]),
        ("score,fps", ["41,0.2", "52,0.2"], "give frames per second", ["41,5", "52,5"]),
        ("frame_labels", ["0-1:rest 2-3:walk"], "write them as 4s-9s", ["0s-2s:rest 2s-4s:walk"]),
    ],
)
def test_a_table_is_refused_only_if_it_is_ambiguous(tmp_path, columns, ambiguous, cause, clear):
    with pytest.raises(DataError, match=f"ambiguous.*{cause}"):
        open_table(tmp_path, columns, ambiguous)
    assert len(open_table(tmp_path, columns, clear).cases) == len(clear)


def test_points_in_a_corner_are_no_percent_if_others_lie_beyond(tmp_path):
    def count_cases(*places):
        for number, place in enumerate(places):
            Image.fromarray(RANDOM.integers(20, 200, (320, 320), np.uint8)).save(tmp_path / f"{number}.png")
            (tmp_path / f"{number}.csv").write_text(f"frame,name,x,y\n0,tip,{place},{place}\n")
        (tmp_path / "manifest.csv").write_text("file,points\n0.png,0.csv\n1.png,1.csv\n")
        return len(medvid.open_dataset(tmp_path).cases)

    with pytest.raises(DataError, match="must be pixels"):
        count_cases(40, 70)
    assert count_cases(40, 250) == 2
