"""Labels of frames as people write them, in a cell or in a table for each clip."""

import datetime
import math
import random
from pathlib import Path

import numpy as np
import pytest
from openpyxl import Workbook
from PIL import Image

from medvid_core import Case, DataError
from medvid_core.data.readers.info import CineInfo
from medvid_standard.datasets.manifest import index
from medvid_standard.datasets.manifest_parts.events.table_formats import read_cell
from medvid_standard.datasets.manifest_parts.frame_column import add_frame_labels
from medvid_standard.datasets.manifest_parts.frame_labels import read_anomaly
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import ManifestRow
from medvid_standard.tables import ParsedTable

CLIP = CineInfo(8, fps=2.0)


def read(text, clip=CLIP, folder=Path()):
    """The label of each frame as one letter, a dot for none, and the notes."""
    case = Case(case_id="a", group_id="a", frames=clip.frames, fps=clip.fps, times_s=clip.times_s, streams={})
    row = ManifestRow(2, {"file": "a.mp4", "frame_labels": text})
    config = ManifestConfig(frame_classes=("a", "b", "c"), unmarked="unknown")
    (case,), _ = add_frame_labels([case], [row], ParsedTable(folder / "manifest.csv", [], {}, []), config)
    letters = ("." if math.isnan(value) else "abc"[int(value)] for value in case.frame_targets["frame_label"])
    return "".join(letters), " ".join(map(str, case.notes))


def read_file(folder, *lines, clip=CLIP):
    (folder / "a.csv").write_text("\n".join(lines), encoding="utf-8")
    return read("a.csv", clip, folder)


@pytest.mark.parametrize(
    "text",
    [
        "0-2:a;3-7:b",
        "3 \u2013 7 : b ;\u00a00 to 2: a;",
        "0-2:a, 3-7:b",
        "0-2:a|3-7:b",
        "0-2:a 3-7:b",
        "0-2:a\n3-7:b",
        "0:a,1:a,2:a,3-7:b",
        "00:00-00:01.5:a;00:01.5-00:04:b",
        "00:00:00,000 --> 00:00:01,500:a;00:00:01,500 --> 00:00:04,000:b",
        "0-1.5s:a;1,5 s-4 s:b",
        "0-1500ms:a;1.5s-4.4s:b",
        "00:00:00:00-00:00:01:00:a;00:00:01:01-00:00:03:01:b",
    ],
)
def test_forms_of_a_cell(text):
    assert read(text) == ("aaabbbbb", "")


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("0:10;1:20", ["10", "20"]),
        ("0-3:2:1 block;4:stage 1-2", ["2:1 block", "stage 1-2"]),
        ("0:00-0:02:10;0:02-0:04:11", ["10", "11"]),
        ("0-3:cut, then clip;4-5:a\u2013b²", ["cut, then clip", "a\u2013b²"]),
        ("0-3:sweep;4:#REF!", ["sweep"]),
    ],
)
def test_labels_stay_as_written(text, names):
    assert [span.name for span in read_cell(text, "row 2", []).spans] == names


@pytest.mark.parametrize(
    ("text", "labels", "note"),
    [
        ("3-7:b;0-3:a", "aaabbbbb", "overlap in one frame"),
        ("0-3:a;3-8:b", "aaabbbbb", "overlap in one frame"),
        ("0-2:a;1-2:a;3-7:b", "aaabbbbb", "same label twice"),
        ("0-7:a;2-3:b", "aabbaaaa", "label of the inner one"),
        ("2-3:b;0-7:a", "aabbaaaa", "label of the inner one"),
        ("0-6:a;0-4:b;2:a;6:c", "bbabbac.", "label of the inner one"),
        ("0-5:a;1-2:b;5-7:c", "abbaaccc", "overlap in one frame"),
        ("0s-4s:a;1s-2s:b", "aabbaaaa", "label of the inner one"),
        ("0-1.1s:a;1.1-1.3s:c;1.3-4s:b", "aaabbbbb", "between two frames"),
    ],
)
def test_what_is_doubtful_is_noted(text, labels, note):
    found, notes = read(text)
    assert found == labels
    assert note in notes


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2-7:b;0-4:a", "'0-4:a' and '2-7:b' overlap, so frame 2 has two labels"),
        ("0-7:a;3:a;3:b", "frame 3 has two labels"),
        ("0-7:a;1-4:b;3-6:c", "frame 3 has two labels"),
        ("0:00-0:03:a;0:02-0:04:b", "frame 4 has two labels"),
        ("1-3:a;4-8:b", "if yours count from 1"),
        ("0-999999999:a", "frame 999999999 is labelled, but the clip has 8"),
        ("0:03-0:01:a", "ends before it starts"),
        ("0.5-2.5:a", "Write seconds with their unit"),
        ("0-0:03:a", "mixes frames and times"),
        ("00:00-00:04", "lacks its label"),
        ("0:00-0:30:a", "the clip lasts 4 s"),
        ("0:00:00-0:03:00:a", "hours and minutes"),
        ("00:00:00:00-00:00:01:20:a", "does not fit 2 frames a second"),
        ("a:0-3", "is not frames and a label"),
    ],
)
def test_what_cannot_be_right_is_refused(text, cause):
    with pytest.raises(DataError, match=cause):
        read(text)


def test_times_are_those_of_the_clip():
    uneven = CineInfo(5, fps=1.0, times_s=(10.0, 10.1, 10.2, 12.0, 14.0))
    assert read("0:00-0:01:a;0:01-0:05:b", uneven)[0] == "aaabb"
    with pytest.raises(DataError, match="states no frame rate"):
        read("0:00-0:01:a", CineInfo(5))


def test_a_drop_frame_timecode_skips_two_numbers_a_minute():
    assert read("00:01:00;02-00:01:00;03:a", CineInfo(1803, fps=30000 / 1001))[0][1799:] == ".aa."


@pytest.mark.parametrize(
    "lines",
    [
        ("Phases of clip a", "", "Start Frame;End Frame;Phase", "0;2;a", "3;7;b"),
        ("start,end,label", "0.0,2.0,a", "3,7,b"),
        ("Start (s);End (s);label", "0;1,5;a", "1,5;4;b"),
        ("start_ms,end_ms,label", "0,1500,a", "1500,4000,b"),
        ("from\tto\tlabel", "0:00\t0:01.5\ta", "0:01.5\t0:04\tb"),
        ("Frame Number,Label", *(f"{frame},{'ab'[frame > 2]}" for frame in range(8))),
        ("time,label", *(f"{step / 10},{'ab'[step > 13]}" for step in range(40))),
    ],
)
def test_forms_of_a_table(tmp_path, lines):
    assert read_file(tmp_path, *lines) == ("aaabbbbb", "")


def test_time_cells_of_a_workbook(tmp_path):
    book = Workbook()
    middle = datetime.time(0, 0, 1, 500_000)
    for row in (("start", "end", "label"), (datetime.time(0), middle, "a"), (middle, datetime.time(0, 0, 4), "b")):
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    assert read("a.xlsx", folder=tmp_path) == ("aaabbbbb", "")


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        (("frame,label", "0,a", "1,a", "1,b"), "row 3 and row 4 overlap, so frame 1 has two labels"),
        (("frame,label", "0.04,a"), "may be a time in seconds"),
        (("start,end,label", "0,,a"), "row 2, column end: .* must be filled"),
        (("video,frame,label", "x,0,a", "y,1,b"), "row"),
        (("start,end,label", "0,1.7E-05,a", "1.7E-05,4.6E-05,b"), "no range of times is as long as a frame"),
    ],
)
def test_tables_that_are_refused(tmp_path, lines, cause):
    with pytest.raises(DataError, match=cause):
        read_file(tmp_path, *lines)


@pytest.mark.parametrize("text", ["1-2;6", "1\u20132, 6", "0:00.5-0:01.5;0:03", "0.5-1.5s;3.1s-3.2s"])
def test_abnormal_frames(text):
    assert read_anomaly(text, CLIP, "row 2", []) == (1, (0, 1, 1, 0, 0, 0, 1, 0))


@pytest.mark.parametrize("text", ["2021-01-02", "02-Jan", "Oct-20"])
def test_a_range_that_became_a_date(text):
    with pytest.raises(DataError, match="holds a date"):
        read_anomaly(text, CLIP, "row 2", [])


@pytest.mark.parametrize("seed", range(30))
def test_any_form_gives_the_labels_that_were_written(tmp_path, seed):
    """Random phases with gaps, in any order, as frames or as times rounded to the millisecond."""
    rng = random.Random(seed)
    frames, fps = rng.randint(20, 200), rng.choice([15, 25, 30000 / 1001, 50, 120])
    steps = [rng.choice([1, 2, 3]) / fps if seed % 2 else 1 / fps for _ in range(frames)]
    times = np.cumsum([0, *steps]).tolist()
    clip = CineInfo(frames, fps=fps, times_s=tuple(times[:-1]) if seed % 2 else ())
    cuts = sorted(rng.sample(range(frames), 8))
    spans = [(first, after, rng.choice("abc.") if first > cuts[0] else "a") for first, after in zip(cuts, cuts[1:])]  # noqa: B905, RUF007
    expected = ("." * cuts[0] + "".join(name * (after - first) for first, after, name in spans)).ljust(frames, ".")
    spans = [span for span in rng.sample(spans, len(spans)) if span[2] != "."]
    for form in (str, lambda frame: f"{times[frame]:.3f}s", lambda frame: f"00:00:{times[frame]:06.3f}"):
        rows = [(form(first), form(after - (form is str)), name) for first, after, name in spans]
        dash, between = rng.choice(["-", " - ", "\u2013"]), rng.choice([";", "; ", "\n"])
        assert read(between.join(f"{start}{dash}{end}:{name}" for start, end, name in rows), clip) == (expected, "")
        lines = map(rng.choice(",;\t").join, [("Start", "End", "Label"), *rows])
        assert read_file(tmp_path, *lines, clip=clip) == (expected, "")


def manifest(folder, *cells, **config):
    (folder / "clip").mkdir()
    for frame in range(20):
        Image.new("L", (4, 4)).save(folder / "clip" / f"{frame}.png")
    rows = [f"clip,c{number},5,{cell}" for number, cell in enumerate(cells)]
    (folder / "manifest.csv").write_text("\n".join(["file,case_id,fps,frame_labels", *rows]))
    return index(folder, ManifestConfig(**config))


def test_spellings_across_clips_are_one_class(tmp_path):
    (tmp_path / "b.csv").write_text("start,end,label\n0:00,0:02,Rest\n0:02,0:03,walk\n0:03,0:04,?")
    found = manifest(tmp_path, "0-9:rest;10-19:walk", "0-19:rest", "b.csv")
    assert (found.outputs[0].classes, found.notes, found.cases[0].notes) == (("rest", "walk"), (), ())
    np.testing.assert_array_equal(found.cases[2].frame_targets["frame_label"], [0] * 10 + [1] * 5 + [np.nan] * 5)
    assert "'rest' and 'Rest' are treated as one class" in str(found.cases[2].notes[0])


@pytest.mark.parametrize(("cell", "note"), [("0-1:a;2-4:b", "if seconds are meant"), ("1-5:a;6-15:b", "count from 0")])
def test_what_all_clips_share_is_noted(tmp_path, cell, note):
    assert note in str(manifest(tmp_path, cell, cell, cell).notes[0])


@pytest.mark.parametrize(
    ("lines", "note"),
    [
        (("frame,time,label", "0,0,a", "50,10,b"), "disagree"),
        (("start,end,start_s,end_s,label", "0,49,0,10,a", "50,99,10,20,b"), "disagree"),
        (("frame,time,label", "0,0,a", "60,2,b"), ""),
        (("frame,timestamp,label", "0,1700000000000,a", "50,1700000002000,b"), ""),
        (("frame,time,label", "0,10:30:00,a", "50,10:30:02,b"), ""),
        (("frame,time,label", "0,early,a", "50,late,b"), ""),
        (("frame,label", "0,a", "30,b", "60,a"), ""),
    ],
)
def test_frame_numbers_that_may_mean_something_else(tmp_path, lines, note):
    labels, notes = read_file(tmp_path, *lines, clip=CineInfo(100, fps=25.0))
    assert labels[0] == "a"
    assert note in notes if note else not notes
