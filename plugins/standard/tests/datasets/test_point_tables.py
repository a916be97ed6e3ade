"""Tables of points as annotation tools write them."""

import random

import numpy as np
import pytest
from PIL import Image

from medvid_core import DataError
from medvid_standard.datasets.manifest import index
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

HEADER = "frame,point,x,y"
NAN = [np.nan, np.nan]


def read(folder, *tables, size=(80, 40), **config):
    """A data set with one clip of two frames for each table."""
    (folder / "clip").mkdir(exist_ok=True)
    for frame in range(2):
        Image.new("L", size).save(folder / "clip" / f"{frame}.png")
    for number, lines in enumerate(tables):
        (folder / f"{number}.csv").write_text("\n".join(lines))
    rows = [f"clip,c{number},{number}.csv" for number in range(len(tables))]
    (folder / "manifest.csv").write_text("\n".join(["file,case_id,points", *rows]))
    return index(folder, ManifestConfig(**config))


@pytest.mark.parametrize(
    ("column", "placed", "unplaced", "note"),
    [
        ("visibility", "1", "0,0,0", ""),
        ("Visible", "TRUE", "9,9,FALSE", ""),
        ("outside", "0", "9,9,1", ""),
        ("v", "2", "0,0,0", ""),
        ("confidence", "0.98", "0,0,0", "at 0,0 are treated as missing"),
        ("remark", "", "0,0,", "at 0,0 are treated as missing"),
        ("remark", "", "-1,-1,", "at -1,-1 are treated as missing"),
    ],
)
def test_a_point_that_was_not_placed_is_unknown(tmp_path, column, placed, unplaced, note):
    lines = (f"{HEADER},{column}", f"0,a,30,6,{placed}", f"0,b,{unplaced}", f"1,b,0,7,{placed}")
    (case,) = read(tmp_path, lines).cases
    np.testing.assert_array_equal(case.positions("points"), [[[30, 6], NAN], [NAN, [0, 7]]])
    assert [note in each for each in map(str, case.notes)] == [True] * bool(note)


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ((HEADER, "0,a,0.4,0.7", "1,a,1.02,0.5"), r"1\.csv, row 2: .* not fractions"),
        ((HEADER, "0,a,10,70", "1,a,20,30"), "would fit with x and y swapped"),
        ((HEADER, "0,a,300,200"), r"outside .*80 x 40 .*\(300, 200\) in frame 0"),
        (("frame,point,x (%),y (%)", "0,a,30,20"), "Write it in px"),
        ((HEADER, "1,a,30,20", "2,a,30,20"), "if yours count from 1"),
        ((f"{HEADER},image_width,image_height", "0,a,10,20,40,80"), "40 x 80 .* 80 x 40"),
    ],
)
def test_one_wrong_table_among_sound_ones_is_refused(tmp_path, lines, cause):
    with pytest.raises(DataError, match=cause):
        read(tmp_path, (HEADER, "0,a,30,6"), lines)


@pytest.mark.parametrize(
    ("column", "high", "low", "least"),
    [("likelihood", 0.98, 0.02, 0.5), ("confidence", 98, 0, 50), ("visibility", 0.9, 0.1, 0.5)],
)
def test_unlikely_points_are_named_and_left_out_on_request(tmp_path, column, high, low, least):
    lines = (f"{HEADER},{column}", f"0,a,30,6,{high}", f"1,a,9,9,{low}")
    (case,) = read(tmp_path, lines).cases
    assert list(case.points["points"]) == [0, 1]
    assert str(case.notes[0]).endswith(f"add dataset.min_likelihood={least}.")
    assert list(read(tmp_path, lines, min_likelihood=least).cases[0].points["points"]) == [0]
    with pytest.raises(DataError, match=r"no point is left.* likelihood below 99"):
        read(tmp_path, lines, min_likelihood=99)


@pytest.mark.parametrize(
    ("column", "first", "second", "notes"),
    [("score", 18, 12, 0), ("v", -3.2, 0, 0), ("confidence", "high", "low", 1), ("visibility", "partial", "full", 1)],
)
def test_a_column_of_another_meaning_removes_no_point(tmp_path, column, first, second, notes):
    (case,) = read(tmp_path, (f"{HEADER},{column}", f"0,a,30,6,{first}", f"1,a,9,9,{second}")).cases
    assert (case.points["points"], len(case.notes)) == ({0: ((30, 6),), 1: ((9, 9),)}, notes)


def test_one_point_in_the_first_pixel_is_kept_and_noted(tmp_path):
    (case,) = read(tmp_path, (HEADER, "0,a,0.5,0.5", "0,b,30,6", "1,b,31,6")).cases
    assert case.points["points"][0][0] == (0.5, 0.5)
    assert "not fractions" in str(case.notes[0])


def test_points_of_a_larger_copy_are_scaled_if_the_table_gives_its_size(tmp_path):
    (case,) = read(tmp_path, (f"{HEADER},image_width,image_height", "0,a,100.5,20.5,160,80")).cases
    assert case.points["points"] == {0: ((50, 10),)}


def test_a_stray_point_is_left_out_and_one_at_the_edge_is_kept(tmp_path):
    (case,) = read(tmp_path, (HEADER, "0,a,500,6", "0,b,83,6", *(f"0,{name},9,9" for name in "cdef"))).cases
    np.testing.assert_array_equal(case.positions("points")[0, :2], [NAN, [83, 6]])
    assert "outside the image" in str(case.notes[0])


def test_percent_in_one_table_is_noted(tmp_path):
    sound, odd = read(tmp_path, (HEADER, "0,a,300,60"), (HEADER, "0,a,46.9,12.5"), size=(640, 480)).cases
    assert sound.notes == ()
    assert "not percent" in str(odd.notes[0])


def test_spellings_are_one_point_unless_a_frame_has_both(tmp_path):
    usual = (HEADER, "0,apex,3,4", "1,apex,3,4", "0,N,5,6", "0,n,7,8")
    found = read(tmp_path, usual, (HEADER, "0,Apex,9,9", "0,Apex,9,9"))
    assert sorted(found.outputs[0].classes) == ["N", "apex", "n"]
    assert found.cases[1].points["points"][0][0] == (9, 9)
    assert [len(case.notes) for case in found.cases] == [0, 2]


@pytest.mark.parametrize("seed", range(20))
def test_any_form_gives_the_points_that_were_placed(tmp_path, seed):
    rng = random.Random(seed)
    truth = np.array([[[rng.randint(8, 316) / 4, rng.randint(8, 156) / 4] for _ in "abc"] for _ in range(2)])
    truth[rng.randrange(2), rng.randrange(3)] = np.nan
    separator, unplaced = rng.choice(",;\t"), rng.choice(["", "NA", "0", "-1", "#N/A", None])
    rows = []
    for frame, point in np.ndindex(2, 3):
        x, y = (unplaced if np.isnan(value) else str(value) for value in truth[frame, point])
        if x is not None:
            mark = "," if separator == ";" else "."
            rows.append([str(frame), "abc"[point], x.replace(".", mark), y.replace(".", mark)])
    header = rng.choice([HEADER, "Frame Number,Landmark,X (px),Y (px)"]).split(",")
    order = rng.sample(range(4), 4)
    lines = [separator.join(row[place] for place in order) for row in (header, *rng.sample(rows, len(rows)))]
    np.testing.assert_array_equal(read(tmp_path, lines).cases[0].positions("points"), truth)


def read_shared(folder, *lines, files=("a", "b", "c")):
    """The points of clips that all name one table."""
    for clip in "abc":
        (folder / clip).mkdir()
        Image.new("L", (80, 40)).save(folder / clip / "0.png")
    (folder / "all.csv").write_text("\n".join(lines))
    (folder / "manifest.csv").write_text("\n".join(["file,points", *(f"{file},all.csv" for file in files)]))
    return [case.points.get("points") for case in index(folder, ManifestConfig()).cases]


@pytest.mark.parametrize(
    "lines",
    [
        (f"file,{HEADER}", "b,0,tip,7,8", "a,0,tip,5,6"),
        (f"Video,{HEADER}", "D:\\lab\\a.avi,0,tip,5,6", "B,0,tip,7,8"),
        (f"path,{HEADER}", "a/0.png,0,tip,5,6", "b/0.png,0,tip,7,8"),
        (f"clip,{HEADER},image_width,image_height", "a,0,tip,5,6,80,40", "b,0,tip,14.5,16.5,160,80"),
        ("scorer,me,me", "bodyparts,tip,tip", "coords,x,y", "a/0.png,5,6", "b/0.png,7,8"),
    ],
)
def test_rows_reach_only_their_own_video(tmp_path, lines):
    assert read_shared(tmp_path, *lines) == [{0: ((5, 6),)}, {0: ((7, 8),)}, None]


def test_rows_reach_only_their_own_picture(tmp_path):
    lines = (f"filename,{HEADER}", "a/0.png,0,tip,5,6", "b/0.png,0,tip,7,8", "c/0.png,0,tip,9,9")
    assert read_shared(tmp_path, *lines, files=("a/0.png", "b/0.png", "c/0.png"))[1] == {0: ((7, 8),)}


@pytest.mark.parametrize(
    ("column", "name", "cause"),
    [("file", "x", "'x' is none"), ("file", "", "name the video"), ("take", "b", "Call it")],
)
def test_rows_that_reach_no_video_are_refused(tmp_path, column, name, cause):
    with pytest.raises(DataError, match=cause):
        read_shared(tmp_path, f"{column},{HEADER}", "a,0,tip,5,6", f"{name},0,base,7,8")


def test_a_threshold_without_likelihoods_is_named(tmp_path):
    assert "has no effect" in str(read(tmp_path, (HEADER, "0,a,30,6"), min_likelihood=0.5).cases[0].notes[0])
