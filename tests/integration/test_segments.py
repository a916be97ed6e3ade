"""Segments: from a model's answer to tables and timelines, and from a corrected table back to labels."""

import csv
import re
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import openpyxl
import pytest
import torch
from PIL import Image

import medvid
from medvid.evaluation.analysis.stored_predictions import read_scored
from medvid.evaluation.tables import write_tables
from medvid.media import video as videos
from medvid.media.remux import copy_for_browser
from medvid.prediction.class_order import find_order, find_orders, read_orders
from medvid.prediction.loading import Ensemble
from medvid.prediction.timelines import make_timelines
from medvid.reports.render.previews import compute_frame_times
from medvid.reports.render.segment_cards import render_cards
from medvid.reports.render.timeline import render_timeline
from medvid_core import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.training_videos import OodStatistics
from medvid_standard.datasets.manifest_parts.frame_column import add_frame_labels
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import ManifestRow
from medvid_standard.tables import ParsedTable

OUTPUT = medvid.OutputSpec(name="phase", task="frame_classification", classes=("cut", "sew", "wash"))
SHADES = (40, 120, 200)
USUAL = np.repeat([2, 0, 1], 10)


def write_video(path, classes, codec="libx264", stamps=None, seed=0, rotation=0):
    """Write a video whose brightness shows the class, with a name in its metadata; stamps are in 25ths of a second."""
    noise = np.random.default_rng(seed).integers(0, 9, (32, 48))
    with av.open(str(path), "w") as file:
        stream = file.add_stream(codec, rate=25, width=48, height=32)
        file.metadata["title"] = stream.metadata["handler_name"] = "DOE JOHN"
        if rotation:
            stream.set_display_rotation(rotation)
        for number, index in enumerate(classes):
            frame = av.VideoFrame.from_ndarray((noise + SHADES[index]).astype(np.uint8), format="gray")
            frame.pts, frame.time_base = stamps[number] if stamps else number, Fraction(1, 25)
            file.mux(stream.encode(frame))
        file.mux(stream.encode())
    return path


def make_model(labels=USUAL):
    """Return a model that reads the class off the brightness, and knows the order of these labels."""
    model = medvid.create_model("cnn-tcn", outputs=[OUTPUT], preset="tiny")
    case = medvid.Case(case_id="a", group_id="a", frames=len(labels), streams={}, frame_targets={"phase": labels})
    clip = replace(model.medvid.clip, mean=(0.0,), std=(1.0,))
    pictures = OodStatistics(class_orders=find_orders([OUTPUT], [case]))
    plain = torch.nn.Linear(1, 1)
    plain.medvid = replace(model.medvid, size=(32, 32), clip=clip, pictures=pictures)
    plain.forward = lambda batch: {
        "phase": -abs(255 * batch["video"].mean((2, 3, 4))[..., None] - torch.tensor(SHADES))
    }
    return plain


def test_the_timeline_of_a_still_misses_no_video(tmp_path):
    Image.new("RGB", (48, 32), (120, 120, 120)).save(tmp_path / "still.png")
    (folder,) = medvid.predict(make_model(), tmp_path / "still.png", tmp_path / "out", progress=False)
    page = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert not list(folder.glob("*.webm"))
    assert f"{folder.name}/overlay.jpg" in page
    assert "is missing" not in page


def train_on(folder, cell) -> Path:
    """Train for one step on videos that all have this cell of frame labels."""
    files = [write_video(folder / f"v{seed}.mp4", USUAL, seed=seed) for seed in range(4)]
    write_rows(folder / "manifest.csv", [{"file": file.name, "frame_labels": cell} for file in files])
    settings = {"preset": "tiny", "train.max_steps": 1, "train.workers": 0, "clip.adapt": False}
    return Path(medvid.train("cnn-tcn", folder / "manifest.csv", settings, out=folder / "run"))


def score(probabilities, **more):
    return medvid.ScoredCase(case_id="a", group_id="a", predicted={"phase": probabilities}, true={}, **more)


def make_timeline(classes, source_frames=(), **timing):
    return make_timelines(score(np.eye(3)[classes], **timing), [OUTPUT], {}, source_frames)[0]


@pytest.mark.parametrize(
    ("labelled", "expected"),
    [
        (["dbca"], "dbca"),
        (["ca", "ca", "bca", "db"], "dbca"),  # recordings that begin in the middle
        (["dca", "dca", "dbca"], "dbca"),  # a phase that is mostly skipped
        (["dbcbca"], "dbca"),
        (["dbcadbca", "cadbca"], "dbca"),  # a cycle
        (["adacaba"], "adcb"),  # a pause between all actions
        (["d..b.b", "..."], "db"),
    ],
)
def test_the_usual_order(labelled, expected):
    labels = [[np.nan if name == "." else "abcd".index(name) for name in video] for video in labelled]
    assert "".join(find_order("abcd", labels).classes) == expected


@pytest.mark.slow
def test_what_counts_as_an_unusual_order():
    assert not find_order("ab", [[0, 0], [1, 1]]).is_unusual("a", "b")
    order = read_orders(Ensemble([make_model([2, 1]), make_model()]))["phase"]
    assert order.classes == ("wash", "cut", "sew")
    assert [order.is_unusual(*pair) for pair in [("wash", "sew"), ("cut", "sew"), ("sew", "cut")]] == [0, 0, 1]
    old = make_model()
    old.medvid = replace(old.medvid, pictures=OodStatistics())
    assert read_orders(old) == {}


def test_frames_and_seconds_are_the_recordings():
    prepared = make_timeline([2, 2, 0], (10, 15, 20), times_s=np.array([1, 1.5, 2]))
    assert [(each.start_frame, each.end_frame, *each.span) for each in prepared.segments] == [
        (10, 19, 1, 2),
        (20, 20, 2, 2.5),
    ]
    untimed = make_timeline([2, 2, 0])
    assert untimed.segments[0] == medvid.Segment(label="wash", start_frame=0, end_frame=1)
    assert untimed.totals["frames/phase/wash"] == 2
    assert "2 frames" in render_timeline(untimed)
    assert "0.04 s" in render_timeline(make_timeline([1], fps=25))


def test_doubt():
    probabilities = np.eye(3)[USUAL]
    probabilities[9:26] = 0.25 + probabilities[9:26] / 4
    (timeline,) = make_timelines(score(probabilities, fps=10), [OUTPUT], {})
    assert [(each.confidence, each.doubtful) for each in timeline.segments] == [(0.95, False), (0.5, True), (0.7, True)]
    assert timeline.doubts == [(0.9, 2.6)]
    assert "unsure" in next(timeline.list_cautions())


def test_a_flickering_answer_gives_a_small_page():
    timeline = make_timeline(np.arange(3000) % 3, fps=25)
    page = render_timeline(timeline) + render_cards(timeline)
    assert "60 longest of 3000" in page
    assert len(page) < 60_000


def test_frames_are_read_back_in_parts(tmp_path, monkeypatch):
    monkeypatch.setattr("medvid.evaluation.analysis.stored_predictions._LINES_PER_CHUNK", 7)
    row = CaseRow(case_id="a", group_id="a", fps=29.97)
    row.scored = score(np.eye(3)[USUAL], fps=29.97, true_frames={"phase": np.where(USUAL == 2, np.nan, USUAL)})
    write_tables(tmp_path, [row], [OUTPUT])
    np.testing.assert_equal(vars(read_scored(tmp_path, [OUTPUT])[0]), vars(row.scored))


@pytest.mark.slow
@pytest.mark.parametrize("has_video", [True, False])
def test_predict_at_a_variable_rate(tmp_path, has_video):
    video = write_video(tmp_path / "a.mp4", np.repeat([0, 1, 0], 10), stamps=[*range(10), *range(10, 110, 5)])
    (folder,) = medvid.predict(make_model(), video, tmp_path / "out", video=has_video, progress=False)
    rows = [(row["class"], row["end_s"], row["unusual_order"]) for row in read_rows(folder / "segments.csv")]
    assert rows == [("cut", "0.4", "no"), ("sew", "2.4", "no"), ("cut", "4.4", "yes")]
    assert [each.end_s for each in medvid.Predictor.load(make_model())(video).segments["phase"]] == [0.4, 2.4, 4.4]
    (row,) = read_rows(tmp_path / "out/predictions.csv")
    assert (row["duration_s/phase/cut"], row["count/phase/cut"], row["count/phase/wash"]) == ("2.4", "2", "0")
    assert "no training video shows" in row["cautions"]
    page = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert re.findall(r'class="class"><span>(\w+)', page) == ["wash", "cut", "sew"]
    assert bool(list(folder.glob("*.jpg"))) == ("<video" in page) == has_video


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "name"), [("libx264", "recording.mp4"), ("mpeg4", "overlay.webm")])
def test_a_long_recording_is_not_drawn_on_frame_by_frame(tmp_path, codec, name):
    video = write_video(tmp_path / "a.mp4", USUAL.repeat(40), codec)
    (folder,) = medvid.predict(make_model(), video, tmp_path / "out", progress=False)
    assert [file.name for file in folder.iterdir() if file.suffix in (".mp4", ".webm")] == [name]
    assert (videos.probe(str(folder / name)).frames == 1200) == (codec == "libx264")


@pytest.mark.parametrize(("name", "codec"), [("a.mp4", "libx264"), ("a.mkv", "libx264"), ("a.webm", "libvpx-vp9")])
def test_a_copy_has_the_pictures_and_nothing_else(tmp_path, name, codec):
    video = write_video(tmp_path / name, USUAL, codec, range(50, 80), rotation=90 * (name == "a.mp4"))
    copy = tmp_path / "copy.mp4"
    assert copy_for_browser(str(video), copy)
    assert b"DOE" in video.read_bytes()
    assert not re.search(b"DOE|x264", copy.read_bytes())
    np.testing.assert_array_equal(videos.read(str(copy), range(30)), videos.read(str(video), range(30)))
    with av.open(str(copy)) as file:
        assert [frame.time for frame in file.decode()] == pytest.approx(np.arange(30) / 25)


def test_frames_that_were_cut_off_are_not_copied(tmp_path):
    video = write_video(tmp_path / "a.mp4", USUAL, stamps=range(-5, 25))
    assert not copy_for_browser(str(video), tmp_path / "copy.mp4")
    assert not (tmp_path / "copy.mp4").exists()


def read_labels(folder, text, clip):
    """Return the first letter of the class that a cell of frame_labels gives each frame, and the notes."""
    case = Case(case_id="a", group_id="a", frames=clip.frames, fps=clip.fps, times_s=clip.times_s, streams={})
    row = ManifestRow(2, {"file": "a.mp4", "frame_labels": text})
    config = ManifestConfig(frame_classes=OUTPUT.classes, unmarked="unknown")
    (case,), _ = add_frame_labels([case], [row], ParsedTable(folder / "manifest.csv", [], {}, []), config)
    (values,) = case.frame_targets.values()
    return "".join("." if np.isnan(index) else "csw"[int(index)] for index in values), " ".join(map(str, case.notes))


def correct(folder, changes, form="csv", fps=2.0, predicted_fps=2.0):
    """Change cells of the table for ``wwwcccsss`` by row; return the initials of the labels, and the notes."""
    rows = dict(enumerate(make_timeline(np.repeat([2, 0, 1], 3), fps=predicted_fps).list_rows()))
    names = list(rows[0])
    lines = [names, *([(rows.get(n, {}) | changes.get(n, {})).get(name, "") for name in names] for n in rows | changes)]
    path = folder / f"mine.{form}"
    if form == "xlsx":
        book = openpyxl.Workbook()
        for line in lines:
            book.active.append(line)
        book.save(path)
    else:
        if form == "txt":  # as a German spreadsheet saves it
            lines = [[f"{c:g}".replace(".", ",") if isinstance(c, float) else c for c in line] for line in lines]
        with path.open("w", newline="", encoding="utf-8-sig") as file:
            csv.writer(file, delimiter=";" if form == "txt" else ",").writerows(lines)
    return read_labels(folder, path.name, CineInfo(9, fps))


@pytest.mark.parametrize("form", ["csv", "txt", "xlsx"])
@pytest.mark.parametrize(
    ("changes", "expected", "note"),
    [
        ({}, "wwwcccsss", "predicted by a model"),
        ({1: {"class": "sew"}}, "wwwssssss", ""),
        ({0: {"end_s": 2.5}}, "wwwwwcsss", ""),
        ({0: {"end_s": "0:00:02"}, 1: {"end_s": 4}}, "wwwwccccs", ""),
        ({0: {"end_s": 1, "duration_s": 1}, 1: {"start_s": 1}}, "wwccccsss", ""),
        ({2: {"start_frame": 4}}, "wwwcsssss", ""),
        ({2: {"start_frame": 4, "start_s": 2}}, "wwwcsssss", ""),
        ({0: {"end_s": 1}}, "ww.cccsss", "gaps"),
        ({1: {"class": ""}}, "www...sss", "gaps"),
        ({0: {"end_s": 3.5}}, "wwwwwwwss", "excluded"),
        ({3: {"class": "wash", "start_s": 2.5, "end_s": 3.5}}, "wwwccwwss", ""),
        ({3: {"class": "sew", "start_frame": 1, "end_frame": 1}}, "wswcccsss", ""),
    ],
)
def test_corrections(tmp_path, changes, expected, note, form):
    labels, notes = correct(tmp_path, changes, form)
    assert labels == expected
    assert note in notes


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({0: {"end_s": 2.5, "end_frame": 1}}, "row 2: end_s and end_frame disagree"),
        ({0: {"duration_s": 2}}, "Correct end_s"),
        ({0: {"end_s": 2.5}, 1: {"start_s": 2}}, "overlap"),
        ({1: {"end_s": 1}}, "start before it ends"),
        ({2: {"end_s": 90}}, "lasts 4.5 s"),
        ({2: {"end_frame": 9}}, "frames 0 to 8"),
        ({3: {"class": "cut", "start_s": 1}}, "no valid end"),
        ({0: {"as_predicted": "sew"}}, "Restore or empty"),
    ],
)
def test_contradictions_are_refused(tmp_path, changes, message):
    with pytest.raises(medvid.DataError, match=message):
        correct(tmp_path, changes)


def test_corrections_without_a_rate_or_at_another(tmp_path):
    assert correct(tmp_path, {0: {"end_frame": 3}}, fps=None, predicted_fps=np.nan)[0] == "wwwwccsss"
    assert correct(tmp_path, {0: {"end_frame": 3}}, fps=0.5)[0] == "wwwwccsss"
    with pytest.raises(medvid.DataError, match="another frame rate"):
        correct(tmp_path, {0: {"end_s": 2}}, fps=0.5)


@pytest.mark.slow
def test_train_on_corrected_segments(tmp_path):
    (folder,) = medvid.predict(make_model(), write_video(tmp_path / "a.mp4", USUAL), tmp_path / "out", progress=False)
    first, second, third = read_rows(folder / "segments.csv")
    write_rows(folder / "segments.csv", [first | {"end_s": 0.6}, second, third | {"class": "<glue>"}])
    run = train_on(tmp_path, "out/a/segments.csv")
    rows = list(read_rows(run / "frames.csv"))[:30]
    assert [row["true/frame_label"] for row in rows] == ["wash"] * 15 + ["cut"] * 5 + ["<glue>"] * 10
    assert rows[15]["time_s"] == "0.6"
    assert read_orders(medvid.Predictor.load(run).model)["frame_label"].classes == ("wash", "cut", "<glue>")
    page = (run / "report.html").read_text("utf-8")
    assert page.index(">labelled<") < page.index(">predicted<") < page.index("data:video/webm")
    assert "<glue>" not in page


@pytest.mark.slow
def test_masks_and_segments_share_one_video(tmp_path):
    model, mask = make_model(), medvid.OutputSpec(name="mask", task="segmentation", classes=("tool",))
    classify = model.forward
    model.medvid = replace(model.medvid, outputs=(mask, OUTPUT))
    model.forward = lambda batch: classify(batch) | {"mask": batch["video"][:, :, :1] - 0.6}
    (folder,) = medvid.predict(model, write_video(tmp_path / "a.mp4", USUAL), tmp_path / "out", progress=False)
    assert {"time_s", "predicted/phase", "area_pixels/tool"} <= next(read_rows(folder / "frames.csv")).keys()
    page = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert page.count("<video") == page.count('class="timeline"') == 1


def test_a_users_own_segments_csv_is_no_prediction(tmp_path):
    (tmp_path / "segments.csv").write_text("label,start_frame,end_frame,start_s,end_s\ncut,0,1,0,1\nsew,2,2,1,1.5\n")
    labels, notes = read_labels(tmp_path, "segments.csv", CineInfo(3, None))
    assert labels == "ccs"
    assert "predicted" not in notes


def test_the_page_of_an_hour_gets_few_times():
    case = medvid.Case(case_id="a", group_id="a", frames=90_000, fps=25.0, streams={})
    positions, times = compute_frame_times(case, range(case.frames))
    assert positions == times
    assert (len(times), times[0], times[-1]) == (1001, 0, 3600)


def test_the_error_of_a_duration_is_that_of_the_segments():
    case = score(np.eye(3)[[0, 0, 0, 1]], times_s=np.array([0.0, 1, 2, 7]), true_frames={"phase": np.zeros(4)})
    assert make_timelines(case, [OUTPUT], {})[0].totals["duration_s/phase/sew"] == 5
    assert medvid.create_metric("duration-error", [OUTPUT]).summarise([case])["duration-error"] == 5
