"""Tables of time in every form, what the unmarked time means, overlapping actions and instants."""

import csv
import itertools
import math
import random
import re

import av
import numpy as np
import pytest

from medvid import open_dataset
from medvid.cohort.new_data import NewData
from medvid.prediction.timelines import make_timelines
from medvid.settings.composition import resolve_config
from medvid.settings.run import TOP_LEVEL
from medvid.system.progress import Progress
from medvid_core import DataError
from medvid_core.io.tables import write_rows
from medvid_core.plugins import registry
from medvid_core.tasks.scored_case import ScoredCase
from medvid_standard.tools.check.findings import check_data
from medvid_standard.tools.check.page import write_findings

FRAMES, FPS = 40, 10
BORIS = "Observation id,Time offset (s),Media duration (s),FPS,Subject,Behavior,Behavior type,Time,Media file name"


@pytest.fixture
def root(tmp_path):
    (tmp_path / "videos").mkdir()
    for number in range(3):
        with av.open(str(tmp_path / f"videos/v{number}.mkv"), "w") as file:
            stream = file.add_stream("ffv1", rate=FPS, width=16, height=16, pix_fmt="gray")
            for frame in np.random.default_rng(number).integers(0, 255, (FRAMES, 16, 16), np.uint8):
                file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
            file.mux(stream.encode())
    return tmp_path


def write(path, *lines):
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def read(root, *cells, **settings):
    rows = (f"videos/v{number}.mkv,{cell}" for number, cell in enumerate(cells))
    return open_dataset(write(root / "manifest.csv", "file,frame_labels", *rows), **settings)


def list_names(index, number=0, output=0):
    spec = index.outputs[output]
    return ["?" if math.isnan(v) else spec.classes[int(v)] for v in index.cases[number].frame_targets[spec.name]]


def list_runs(names):
    runs = ((name, list(frames)) for name, frames in itertools.groupby(range(FRAMES), names.__getitem__))
    return [(frames[0], frames[-1] + 1, name) for name, frames in runs]


def describe(index, number=0):
    """The runs of each output, without the background."""
    runs = {spec.name: list_runs(list_names(index, number, place)) for place, spec in enumerate(index.outputs)}
    return {key: ";".join(f"{a}-{b - 1}:{n}" for a, b, n in own if n != "background") for key, own in runs.items()}


def list_forms(names):
    """The header and the rows of each form."""
    runs = [run for run in list_runs(names) if run[2] != "background"]
    timed = [(f"{a / FPS:.3f}", f"{b / FPS:.3f}", name) for a, b, name in runs]
    return [
        ("start,end,label", [(a, b - 1, name) for a, b, name in runs]),
        ("start_s,end_s,label", timed),
        ("from,to,behaviour", [(f"0:0{a}", f"0:0{b}", name) for a, b, name in timed]),
        ("onset,duration,event", [(a, b - a, name) for a, b, name in runs]),
        ("start,label", [(a, name) for a, _, name in list_runs(names)]),
        ("start_s,label", [(a / FPS, name) for a, _, name in list_runs(names)]),
        ("frame,label", list(enumerate(names))),
        ("frame,tic,walk", [(frame, int(name == "tic"), int(name == "walk")) for frame, name in enumerate(names)]),
        ("Time,Behavior,Status", [row for a, b, name in timed for row in ((a, name, "START"), (b, name, "STOP"))]),
        ("Start (s),Stop (s),Behavior,Behavior type", [(*row, "STATE") for row in timed]),
        ("Begin Time - ss.msec,End Time - ss.msec,gait", timed),
        ("Begin Time - msec,End Time - msec,gait", [(100 * a, 100 * b, name) for a, b, name in runs]),
        ("", [("gait", "", f"00:00:0{a}", a, f"00:00:0{b}", b, name) for a, b, name in timed]),
        ("", timed),
        ("", [(name,) for name in names]),
    ]


def save(path, header, rows, is_german):
    lines = [header.split(",")] * bool(header) + rows
    if is_german:
        lines = [["Scores of the study"], [], header.upper().split(",")] * bool(header)
        lines += [[str(cell).replace(".", ",") for cell in row] for row in rows]
    with path.open("w", newline="", encoding="utf-8-sig") as file:
        csv.writer(file, delimiter=";" if is_german else "\t").writerows(lines)


@pytest.mark.parametrize("seed", range(4))
def test_every_form_gives_the_labels_that_were_written(root, seed):
    rng, videos = random.Random(seed), []
    for _ in range(2):
        names = ["background"] * FRAMES
        for block, name in enumerate(rng.sample(["tic", "walk"] * 2, 4)):
            first, length = 10 * block + rng.randint(3, 5), rng.randint(2, 5)
            names[first : first + length] = [name] * length
        videos.append(names)
    for (header, first), (_, second) in zip(*map(list_forms, videos), strict=True):
        save(root / "a.csv", header, first, seed % 2)
        save(root / "b.csv", header, second, seed % 2)
        found = [read(root, "a.csv", "b.csv")]
        if header:
            rows = [(f"v{number}", *row) for number, own in enumerate((first, second)) for row in own]
            save(root / "all.csv", f"video,{header}", rows, seed % 2)
            found += [read(root, "all.csv", "all.csv"), open_dataset(root / "all.csv")]
        for index in found:
            assert [[name.lower() for name in list_names(index, number)] for number in (0, 1)] == videos, header
            assert [output.classes[0] for output in index.outputs] == ["background"]


@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        ("5-9:a;20-24:b", {"frame_label": "5-9:a;20-24:b"}),
        ("5-29:a", {"frame_label": "5-29:a"}),
        ("5-9:a;30-39:?", {"frame_label": "5-9:a;30-39:?"}),
        ("0-9:a;10-19:b", {"frame_label": "0-9:a;10-19:b;20-39:?"}),
        ("0-4:rest;35-39:b", {"frame_label": "0-4:rest;5-34:?;35-39:b"}),
        ("3-6:normal;35-39:b", {"frame_label": "0-2:?;3-6:normal;7-34:?;35-39:b"}),
        ("0:a;15:a;30:b", {"frame_label": "0-0:a;1-14:?;15-15:a;16-29:?;30-30:b;31-39:?"}),
        ("12:end systole", {"instant": "12-12:end systole"}),
        ("5:a;12:b;25:a", {"instant": "5-5:a;12-12:b;25-25:a"}),
        ("5-9:a;20-24:a;22:b", {"frame_label": "5-9:a;20-24:a", "instant": "22-22:b"}),
        ("0-19:a;10-29:b", {"a": "0-19:a", "b": "10-29:b"}),
        ("0-9:a;10-19:a|b;20-39:b", {"a": "0-19:a", "b": "10-39:b"}),
    ],
)
def test_what_the_marks_show(root, cell, expected):
    assert describe(read(root, cell)) == expected


@pytest.mark.parametrize("cell", ["0-9:a;15-24:b;30-39:c", "0:a;10:b;30:c", "4:a;9:a;30:b", "0-9:a", "0-25:a;20-39:b"])
def test_what_they_leave_open_is_asked_for(root, cell):
    with pytest.raises(DataError, match=r"dataset\.unmarked=background"):
        read(root, cell)
    assert "?" not in list_names(read(root, cell, unmarked="background"))


def test_videos_without_marks(root):
    index = read(root, "5-9:fall", "", "?")
    assert [set(list_names(index, number)) for number in (1, 2)] == [{"background"}, {"?"}]
    assert "without marks is background throughout" in " ".join(map(str, index.notes))
    assert not read(root, "12:end systole", "").cases[1].frame_targets


def test_a_stored_configuration_keeps_its_meaning(root):
    read(root, "5-9:a;20-24:b")
    lines = ["dataset: {name: manifest, frame_classes: []}"]
    for more, meaning in (((), "auto"), (TOP_LEVEL, "unknown")):
        values = resolve_config(registry(), "unet", str(root), ["preset=tiny"]).settings
        file = write(root / "config.yaml", *lines, *(f"{key}: {values[key]!r}" for key in more))
        assert resolve_config(registry(), "unet", str(root), config_file=file).settings["dataset.unmarked"] == meaning
    assert list_names(read(root, "5-9:a;20-24:b", unmarked="unknown"))[0] == "?"


def test_new_data_get_the_outputs_of_the_model(root):
    outputs = read(root, "0-19:a;10-29:b;35:c").outputs
    with NewData.read_as(NewData(outputs, ("video",), "manifest", {}, frozenset())):
        assert describe(read(root, "0-9:a")) == {"a": "0-9:a", "b": "", "instant": ""}


def test_the_clock_of_boris_has_an_offset_and_runs_through_its_videos(root):
    events = ["walk,START,13.0,C:\\lab\\v1.avi", "walk,STOP,15.0,C:\\lab\\v0.avi", "tic,POINT,16.0,C:\\lab\\v0.avi"]
    index = open_dataset(write(root / "e.csv", BORIS, *(f"o,10,4.0;4.0,10;10,,{each}" for each in events)))
    assert {case.case_id: describe(index, number) for number, case in enumerate(index.cases)} == {
        "videos/v1": {"frame_label": "30-39:walk", "instant": ""},
        "videos/v0": {"frame_label": "0-9:walk", "instant": "20-20:tic"},
    }
    with pytest.raises(DataError, match="run through several videos"):
        open_dataset(write(root / "e.csv", BORIS, f"o,10,4.0;4.0,10;10,,{events[2]}"))


def test_observers_subjects_and_another_recording_are_noticed(root):
    rows = ["A,0,9,10,cat,tic,POINT,1,v0.mkv", "A,0,9,10,dog,tic,POINT,2,v0.mkv", "B,0,9,10,cat,tic,POINT,3,v0.mkv"]
    table = write(root / "e.csv", BORIS, *rows)
    with pytest.raises(DataError, match=r"dataset\.observers"):
        open_dataset(table)
    notes = " ".join(map(str, open_dataset(table, observers=["A"]).notes))
    assert "dataset.subjects" in notes
    assert "another length" in notes
    assert describe(open_dataset(table, observers=["A"], subjects=["dog"], group_column="Subject")) == {
        "instant": "20-20:tic"
    }
    with pytest.raises(DataError, match="Check the names"):
        open_dataset(table, observers=["C"])


def test_each_tier_of_elan_is_an_output(root):
    rows = ["task\t\t0.0\t2.0\t2.0\tstart", "task\t\t2.0\t4.0\t2.0\tturn", "freezing\t\t1.5\t2.5\t1.0\t"]
    write(root / "a.txt", '"#file:///v0.mkv -- offset: 0, duration: 00:00:04.000 / 4.000, ms per sample: 100"', *rows)
    assert describe(read(root, "a.txt")) == {"task": "0-19:start;20-39:turn", "frame_label": "15-24:freezing"}


def test_columns_of_actions_on_sampled_frames(root):
    write(root / "a.txt", "Frame\tGrasper\tHook", "0\t1\t1", "25\t0\t1")
    assert describe(read(root, "a.txt"))["Grasper"] == "0-0:Grasper;1-24:?;26-39:?"


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        (("time,label,status", "1,a,START"), "row 2: 'a' has a START but no STOP"),
        (("time,label,status", "1,a,STOP"), "a STOP after a START"),
        (("a", "b") * 10, "20 lines of labels, but the clip has 40"),
        ([f"{frame} a" for frame in range(FRAMES)], "has no header"),
        (("start_frame,duration_s,label", "1,2,a"), "mixes frames and times"),
        (("0,10,a", "20,30,b"), "has no header"),
        (("file,start,end,label", "v0,1,5,a", "w1,1,5,a"), "row 3, column file: .*'w1' is none"),
        (("file,start,end,label", "v0,1,5,a", ",7,9,a"), "name the video of this row"),
        (("recording,start,end,label", "v0,1,5,a", "v1,7,9,a"), "'recording' names several videos. Call it 'video'"),
        (("onset,label", "5,a", "15,a"), "if these are instants"),
        (("start,label", "0,a", "50,b"), "frame 50 is labelled"),
    ],
)
def test_rows_that_reach_no_video_or_time(root, lines, cause):
    write(root / "a.csv", *lines)
    with pytest.raises(DataError, match=cause):
        read(root, "a.csv", "a.csv")


def test_a_table_of_time_keeps_its_patients_and_a_manifest_its_meaning(root):
    lines = ["file,group_id,start,end,label", "videos/v0.mkv,p,5,9,a", "videos/v1.mkv,p,5,9,b"]
    assert open_dataset(write(root / "e.csv", *lines)).outputs[0].task == "classification"
    index = open_dataset(write(root / "e.csv", *lines, "videos/v1.mkv,,20,24,b"))
    assert [(case.group_id, *case.frame_targets) for case in index.cases] == [("p", "frame_label")] * 2


@pytest.mark.parametrize("cell", ["0-19:arm swing;10-29:b;35:c", "5-9:a;20-24:b;35:c", "35:c"])
def test_corrected_segments_of_actions_and_instants(root, cell):
    index = read(root, cell)
    targets = index.cases[0].frame_targets
    predicted = {each.name: np.eye(len(each.classes))[np.array(targets[each.name], int)] for each in index.outputs}
    case = ScoredCase(case_id="v0", group_id="v0", predicted=predicted, true={}, fps=FPS)
    rows = [row for timeline in make_timelines(case, index.outputs, {}) for row in timeline.list_rows()]
    write_rows(root / "segments.csv", [*rows[:-1], rows[-1] | {"start_s": 3.7}])
    for again in (read(root, "segments.csv"), read(root, "segments.csv", cell)):
        assert again.outputs == index.outputs
        assert describe(again) == describe(index) | {"instant": "37-37:c"}


def test_the_check_draws_timelines_and_refuses_a_single_answer(root):
    read(root, *["5-9:a;20:b"] * 3)
    page = write_findings(root / "check", check_data(str(root), [], True, Progress(False)))
    assert page.read_text("utf-8").count('<div class="timeline"') == 6
    read(root, *["0-39:a"] * 3, frame_classes=["a", "b"])
    write(root / "clips.csv", "file,label", *(f"videos/v{number}.mkv,a" for number in range(3)))
    for data, setting in ((root, "frame_classes"), (root / "clips.csv", "labels")):
        (problem,) = check_data(str(data), [f"dataset.{setting}=[a,b]"], True, Progress(False)).problems
        assert "Only one label" in problem


@pytest.mark.parametrize("cells", [("3:a;10:b;30:c",), ("5-9:a;10-13:b", "5-9:a;10-13:b", "0-39:a")])
def test_starts_of_phases_and_a_bout_that_fills_its_video_decide_nothing(root, cells):
    with pytest.raises(DataError, match="do not show what that means"):
        read(root, *cells)


@pytest.mark.parametrize("variable", ["Phase", "Class", "Status", "Video"])
def test_the_variables_of_boris_may_have_any_name(root, variable):
    rows = [f"pre,o{n},0,4,10,No focal subject,tic,{row},v{n}.mkv" for n in range(3) for row in ("START,1", "STOP,2")]
    index = open_dataset(write(root / "e.csv", f"{variable},{BORIS}", *rows))
    assert describe(index) == {"frame_label": "10-19:tic"}
    assert "Subject" not in " ".join(map(str, index.notes))


@pytest.mark.parametrize("tier", ["Event", "Phase", "Type", "Participant"])
def test_the_tiers_of_elan_may_have_any_name(root, tier):
    write(root / "a.csv", f"Begin Time - msec,End Time - msec,{tier},gait", "1000,2000,a,", "1500,3000,,b")
    assert describe(read(root, "a.csv")) == {tier: "10-19:a", "gait": "15-29:b"}


@pytest.mark.parametrize(
    ("lines", "name"),
    [
        (("time,behavior,event", "1,a,start", "2,a,stop"), "a"),
        (("Time,Behavior,Event_Type", "1,a,State start", "2,a,State stop"), "a"),
        (("start_timestamp,stop_timestamp,trial_type", "0:01,0:02,a"), "a"),
        (("start_s,end_s", "1,2"), "event"),
        (("grade,,1.0,2.0,3,v0.eaf",), "3"),
        (("frame;a", *(f"{frame};{'WAHR' if 10 <= frame < 20 else 'FALSCH'}" for frame in range(FRAMES))), "a"),
    ],
)
def test_other_ways_to_write_a_bout_beside_an_empty_export(root, lines, name):
    write(root / "a.csv", *lines)
    (root / "b.txt").touch()
    index = read(root, "a.csv", "b.txt")
    assert [describe(index, number)["frame_label"] for number in (0, 1)] == [f"10-19:{name}", ""]


def test_unused_durations_and_rows_without_a_video_are_noted(root):
    write(root / "a.csv", "time,duration,label", "1,1,a", "2,1,a")
    notes = " ".join(map(str, read(root, "a.csv", "a.csv").notes))
    assert "call this column start" in notes
    assert "every row labels all the videos" in notes


@pytest.mark.parametrize(
    "lines",
    [
        ("video,start,end,label", "v0,0.5,1.5,a", "v1,1,2,a"),
        ("video,onset,duration,label", "v0,1,0.5,a", "v1,1,1,a"),
        ("video,start,end,label", "v0,0:01,0:03,a", "v1,1,2,a"),
        ("video;start_s;end_s;label", "v0;0,5;1,5;a", "v1;1;1,500;a", "v1;1,500;2;a"),
        ("video,start,end,label,status", "v1,1,2,a,STATE", "v0,0.5,,b,POINT"),
        ("video,start,end,label,tier", "v0,0.5,1.5,a,x", "v1,1,2,,a"),
    ],
)
def test_all_rows_decide_the_unit_of_a_table(root, lines):
    write(root / "a.csv", *lines)
    assert describe(read(root, "a.csv", "a.csv"), 1)["frame_label"] == "10-19:a"


def test_whole_numbers_beside_a_table_of_seconds_need_a_unit(root):
    write(root / "a.csv", "start,end,label", "0.5,1.5,a")
    write(root / "b.csv", "start,end,label", "1,2,a")
    with pytest.raises(DataError, match=r"b\.csv: .* start_s and end_s"):
        read(root, "a.csv", "b.csv")
    for lines in (("start_s,end_s,label", "1,2,a"), ("start,end,label", "10,19,a")):
        write(root / "b.csv", *lines)
        assert describe(read(root, "a.csv", "b.csv"), 1) == {"frame_label": "10-19:a"}


def test_all_rows_decide_what_a_column_of_flags_means(root):
    write(root / "a.csv", "video,start,end,a,grade", "v0,0,9,1,1", "v0,10,39,,0", "v1,0,9,1,2", "v1,10,39,0,3")
    assert describe(read(root, "a.csv", "a.csv")) == {"frame_label": "0-9:a;10-39:?"}


@pytest.mark.parametrize("slip", [1, 2])
@pytest.mark.parametrize("unmarked", ["auto", "background"])
def test_a_slip_between_two_labels_changes_nothing(root, slip, unmarked):
    def list_tables(end):
        return [
            ("start,end,label", f"0,{end - 1},a", "20,39,b"),
            ("start_s,end_s,label", f"0,{end / FPS},a", "2,4,b"),
            ("time,label,status", "0,a,START", "2,b,START", f"{end / FPS},a,STOP", "4,b,STOP"),
            ("frame,a,b", *(f"{frame},{int(frame < end)},{int(frame >= 20)}" for frame in range(FRAMES))),
        ]

    for tables in zip(list_tables(20), list_tables(20 + slip), strict=True):
        exact, slipped = (read(root, write(root / "a.csv", *lines).name, unmarked=unmarked) for lines in tables)
        assert slipped.outputs == exact.outputs
        assert describe(slipped) == {"frame_label": "0-19:a;20-39:b"}
        assert "get the next label" in " ".join(map(str, slipped.notes))


def test_a_slip_in_rows_of_single_frames(root):
    write(root / "a.csv", "frame,label", *(f"{n},a" for n in range(5, 11)), *(f"{n},b" for n in range(10, 15)))
    assert describe(read(root, "a.csv", unmarked="background")) == {"frame_label": "5-9:a;10-14:b"}


def test_instants_stay_instants_after_a_slip(root):
    assert describe(read(root, "5:a;15-16:a;25:a")) == {"instant": "5-5:a;15-16:a;25-25:a"}
    write(root / "a.csv", "frame,a", *(f"{frame},{int(frame == 5)}" for frame in range(FRAMES - 1)))
    assert describe(read(root, "a.csv")) == {"instant": "5-5:a;39-39:?"}


@pytest.mark.parametrize("column", ["observer", "subject"])
def test_a_choice_of_rows_is_applied_or_refused(root, column):
    rows, setting = ("v0,Eva,1,2,a", "v0,Max,2.5,3.5,a"), f"{column}s"
    with pytest.raises(DataError, match=f"Call their column '{column}'"):
        open_dataset(write(root / "e.csv", "video,who,start,end,label", *rows), **{setting: ["Eva"]})
    table = write(root / "e.csv", f"video,{column},start,end,label", *rows)
    assert describe(open_dataset(table, **{setting: ["eva"]})) == {"frame_label": "10-19:a"}
    with pytest.raises(DataError, match=r"no row has 'Mux'.*Eva, Max"):
        open_dataset(table, **{setting: ["Eva", "Mux"]})
    with pytest.raises(DataError, match=r"dataset\.observers and dataset\.subjects .*none is read"):
        read(root, "5-9:a", **{setting: ["Eva"]})


@pytest.mark.parametrize(
    "setting", [{"labels": ["a"]}, {"classes": ["a"]}, {"ordinal": True}, {"mask_ignore": 0}, {"min_likelihood": 0.5}]
)
def test_a_setting_without_its_column_is_named(root, setting):
    notes = [note for note in map(str, read(root, "5-9:a", **setting).notes) if "no effect" in note]
    assert [re.findall(r"dataset\.(\w+)", note) for note in notes] == [[name] for name in setting]


@pytest.mark.parametrize("header", ["tier,start_ms,end_ms,label", "tier,start_ms,end_ms"])
def test_a_tier_without_text_is_its_own_label(root, header):
    write(root / "a.csv", header, "tremor,1000,2000")
    assert describe(read(root, "a.csv")) == {"frame_label": "10-19:tremor"}


@pytest.mark.parametrize(
    "lines",
    [
        ("tier,start_s,end_s,label", "tremor,1,2,a", "tremor,3,4,"),
        ("Begin Time - msec,End Time - msec,task,tremor", "1000,2000,a,", "3000,4000,,"),
    ],
)
def test_ranges_without_a_text_are_named(root, lines):
    write(root / "a.csv", *lines)
    assert "tremor) are excluded: fill row 3" in " ".join(map(str, read(root, "a.csv").notes))


def test_a_start_ends_only_the_label_of_its_own_tier(root):
    write(root / "a.csv", "tier,start,label", "x,0,a", "y,0,c", "y,10,d", "x,20,b")
    assert describe(read(root, "a.csv")) == {"x": "0-19:a;20-39:b", "y": "0-9:c;10-39:d"}
