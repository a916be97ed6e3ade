"""The report while a run trains, the notebook, and the page of ``predict``; some of them in headless Chromium."""

import importlib.util
import math
import os
import re
import shutil
import signal
import time
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import load_file

import medvid
from medvid.reports import closing, live
from medvid.reports.card import ResultCard
from medvid.reports.gallery import write_gallery
from medvid.reports.render.video import VideoWriter
from medvid.reports.stills import name_phases
from medvid_core.data.cases import Case, Source
from medvid_core.errors import ReportError
from medvid_core.hookspecs import hookimpl
from medvid_core.remarks import Remark

SHORT = ["preset=tiny", "train.max_steps=4", "train.evaluate_every=1", "evaluate.overlays=1", "train.batch_size=8"]
ECHO = [*SHORT, "dataset.cases=7", "dataset.frames=4", "dataset.size=[48,48]", "augment.rotation_deg=10"]
ORDER = [*SHORT, "dataset.patients=8", "dataset.size=[32,32]", "dataset.frames=8", "clip.frames=8"]
QUIET = "--disable-gpu --disable-quic --disable-background-networking --disable-component-update --disable-sync"


@pytest.fixture
def eager(monkeypatch):
    """Update the whole page at every step."""
    for name, value in {
        "_DRAWING_TIME_FRACTION": math.inf,
        "_WRITING_TIME_FRACTION": math.inf,
        "_MIN_UPDATE_INTERVAL_S": 0,
    }.items():
        monkeypatch.setattr(live, name, value)


@pytest.fixture
def page():
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    if not chromium or not importlib.util.find_spec("playwright"):
        end = pytest.fail if os.environ.get("MEDVID_REQUIRE_BROWSER") else pytest.skip
        end("needs Chromium and playwright")
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=QUIET.split())
        page, refused = browser.new_page(viewport={"width": 1280, "height": 800}), []
        page.on("console", lambda message: message.type == "error" and refused.append(message.text))
        page.set_default_timeout(120_000)
        yield page
        assert not refused


class Watcher:
    """Keeps the page after each step, and may press Ctrl-C."""

    def __init__(self, stop_at=None):
        self.pages, self.stop_at = {}, stop_at

    @hookimpl(trylast=True)
    def medvid_step_ended(self, run, step):
        self.pages[step] = run.stored.report.read_text("utf-8")
        if step == self.stop_at:
            signal.raise_signal(signal.SIGINT)


@pytest.mark.slow
def test_one_open_page_follows_a_run_through_ctrl_c_and_resuming(page, eager, tmp_path):
    first, second, out = Watcher(stop_at=2), Watcher(), tmp_path / "run"
    with pytest.raises(KeyboardInterrupt):
        medvid.train("unet", settings=ECHO, out=out, callbacks=[first])
    stopped = (out / "report.html").read_text("utf-8")
    finished = medvid.train(resume=out, callbacks=[second]).report.read_text("utf-8")
    assert not (out / "overlays" / "validation.json").exists()

    def wait_for_reload(content):
        file.write_text(content, "utf-8")
        with page.expect_event("load"):
            page.clock.fast_forward(10_000)
        return page.inner_text("main")

    (file := tmp_path / "report.html").write_text(first.pages[2], "utf-8")
    page.clock.install(time=int(re.search(r'data-written="(\d+)', first.pages[2])[1]))
    page.goto(file.as_uri())
    text = page.inner_text("main")
    assert all(part in text for part in ("Training: step 2 of 4", "What the network gets", "Validation Dice"))
    assert "killed" not in text
    assert page.evaluate("document.images.length > 3 && [...document.images].every(image => image.naturalWidth)")

    page.clock.set_system_time(time.time() + 600)
    assert "Was it killed? Resume with" in wait_for_reload(first.pages[2])
    assert re.search(r"Stopped at step \d of 4\s+Resume with", wait_for_reload(stopped))
    assert re.search(r"step 1 · Dice.*step 3 · Dice", wait_for_reload(second.pages[4]), re.DOTALL)
    assert "Result" in wait_for_reload(finished)
    assert page.locator("script").count() == 0
    picture = page.locator("img").first.bounding_box()
    assert picture["y"] + picture["height"] < 800
    assert page.get_by_label("Training loss over steps").is_visible()
    assert measure_room_for_controls(page) > 64


def measure_room_for_controls(page):
    """Play the first video, and return the height of its player below the picture."""
    page.locator("video").first.evaluate("video => video.play()")
    return page.locator("video").first.evaluate("v => v.clientHeight - v.clientWidth * v.videoHeight / v.videoWidth")


@pytest.mark.slow
def test_the_page_of_predict_plays_new_and_earlier_videos(page, tiny_run, tmp_path, capsys):
    for name in ("früh", "later"):
        with VideoWriter(tmp_path / "videos" / f"{name}.webm") as writer:
            for image in np.random.default_rng(len(name)).integers(0, 255, (4, 48, 64, 3), np.uint8):
                writer.append(image)
        medvid.predict(tiny_run, tmp_path / "videos", tmp_path / "out")
    assert str(tmp_path / "out" / "predictions.html") in capsys.readouterr().err
    page.goto((tmp_path / "out" / "predictions.html").as_uri())
    assert sorted(page.locator("h3").all_inner_texts()) == ["früh", "later"]
    assert "Area of" in page.inner_text("article")
    assert measure_room_for_controls(page) > 64


def test_hundreds_of_predictions_begin_with_the_doubtful_ones(tmp_path):
    rows = [{"folder": f"v{number}", "case_id": f"<v{number}>", "model": "m"} for number in range(200)]
    for row in rows:
        (folder := tmp_path / row["folder"]).mkdir()
        Image.new("RGB", (8, 8)).save(folder / "overlay.jpg")
        (folder / "overlay.webm").touch()
        remarks = [Remark("caution", "Always.", of_model=True), *[Remark("caution", "Too dark.")] * (row is rows[150])]
        ResultCard(answers={"grade": "01"}, probabilities={"grade": {"01": 0.75}}, remarks=remarks).write(folder)
    text = write_gallery(tmp_path, rows, {"cut": "damaged"}).read_text("utf-8")
    assert text.index("<h3>&lt;v150&gt;") < text.index("Too dark.") < text.index("<h3>&lt;v0&gt;")
    parts = (' src="v', ' data-src="v', "Always", "<b>01<", ">75 %<")
    assert [text.count(part) for part in parts] == [60, 140, 1, 200, 200]
    assert "No prediction for cut: damaged" in text


@pytest.mark.slow
def test_watching_changes_no_weight(eager, tmp_path, monkeypatch):
    watched = medvid.train("unet", settings=ECHO, out=tmp_path / "watched")
    monkeypatch.setattr("medvid.training.trainer.LiveReport", lambda session: None)
    plain = medvid.train("unet", settings=ECHO, out=tmp_path / "plain")
    ours, theirs = (load_file(run / run.LAST) for run in (watched, plain))
    np.testing.assert_equal(ours, theirs)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "settings", "shown", "missing"),
    [
        ("unet", [*ECHO, "evaluate.overlays=0"], "Validation Dice", "<img"),
        ("unet", [*ECHO, "split.val=0"], "no validation cases.*<img.*Training loss", "Validation cases"),
        ("cnn-mamba", ORDER, "Validation cases.*truly.*gets", "dashed c"),
    ],
)
def test_other_kinds_of_runs(eager, tmp_path, model, settings, shown, missing):
    medvid.train(model, settings=settings, out=tmp_path / "run", callbacks=[watcher := Watcher()])
    assert re.search(shown, watcher.pages[4], re.DOTALL)
    assert missing not in watcher.pages[4]


@pytest.mark.slow
def test_burned_in_text_is_never_read_for_the_page(eager, tmp_path, monkeypatch):
    from medvid_core.data.loader import ClipPlan

    decode, as_recorded = ClipPlan.decode, []

    def record(plan, case, *arguments):
        as_recorded.append(case.streams["video"].as_recorded)
        return decode(plan, case, *arguments)

    def draw_and_end(session, dataset):
        monkeypatch.setattr(ClipPlan, "decode", record)
        live.TrainingSnapshots(session).draw()
        raise ZeroDivisionError

    monkeypatch.setattr("medvid.training.trainer.cache_frames", draw_and_end)
    with pytest.raises(ZeroDivisionError):
        medvid.train("unet", settings=[*ECHO, "clip.black_out=false"], out=tmp_path / "run")
    assert set(as_recorded) == {False}


@pytest.mark.slow
def test_no_failure_leaves_a_page_that_seems_to_train(tmp_path, monkeypatch):
    out = tmp_path / "run"
    with monkeypatch.context() as patch:
        patch.setattr("medvid.training.finish.fit_after_training", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            medvid.train("unet", settings=ECHO, out=out)
    assert "Failed at step 4 of 4" in (out / "report.html").read_text("utf-8")
    monkeypatch.setattr("medvid.reports.show.write_report", lambda *_: 1 / 0)
    with pytest.raises(ReportError):
        medvid.train(resume=out)
    assert not (out / "report.html").exists()


@pytest.mark.parametrize("cost_s", [0.05, 0.3, 4.0])
def test_drawing_keeps_to_its_share(monkeypatch, cost_s):
    drawn, steps = [], 0
    monkeypatch.setattr(live, "perf_counter", lambda: steps + sum(drawn))
    queue = live.DrawingQueue(lambda: drawn.append(cost_s))
    while (steps := steps + 1) < 900:
        queue.advance()
        assert len(drawn) == 1 or sum(drawn) < 0.03 * steps
        assert drawn or steps < 20
    assert 0.004 * steps < sum(drawn) < 0.007 * steps


@pytest.mark.slow
def test_a_notebook_ends_with_curves_and_result_in_one_output(tmp_path, monkeypatch):
    display, shown = pytest.importorskip("IPython.display"), []
    handle = SimpleNamespace(update=lambda bundle, raw: shown.append(bundle["text/html"]))
    handles = iter([handle])
    monkeypatch.setattr("IPython.get_ipython", lambda: SimpleNamespace(kernel=None))
    monkeypatch.setattr(display, "display", lambda *_, **__: next(handles))
    run = medvid.train("unet", settings=ECHO, out=tmp_path / "run")
    assert "<progress" in shown[0]
    assert re.search(f"Training loss.*Validation Dice.*Result.*{run.summary[0]['value']:.3f}", shown[-1], re.DOTALL)
    assert "<img" not in "".join(shown)


def read_growing(source, frames):
    return np.stack([np.arange(100).reshape(10, 10) < 30 + 5 * frame for frame in frames]).astype(np.uint8)


@pytest.mark.parametrize(
    ("structure", "labelled", "metadata", "ends"),
    [
        ("lv", (1, 4), {}, (4, 1)),
        ("lv", None, {"ed_frame": "0", "es_frame": "3"}, (3, 0)),
        ("wall", None, {"ed_frame": "0", "es_frame": "3"}, (0, 3)),
        ("lv", (1, 2, 4), {}, ()),
        ("glottis", (1, 4), {}, ()),
    ],
)
def test_the_ends_of_a_beat_are_named_only_where_known(structure, labelled, metadata, ends):
    reader = f"{__name__}:read_growing"
    streams = {"video": Source(reader=reader), "mask": Source(reader=reader, values=(0, 1))}
    case = Case(case_id="a", group_id="a", frames=6, labelled=labelled, streams=streams, metadata=metadata)
    assert name_phases(case, [structure]) == dict(zip(ends, ("end diastole", "end systole"), strict=False))


@pytest.mark.slow
@pytest.mark.parametrize(("model", "settings"), [("unet", ECHO), ("cnn-mamba", ORDER)])
def test_reports_show_each_class_beside_the_baseline_of_the_console(page, tmp_path, monkeypatch, model, settings):
    tables = []
    monkeypatch.setattr(closing, "as_plain_text", lambda table, width: tables.append(table.rows))
    run = medvid.train(model, settings=settings, out=tmp_path / "run")
    medvid.evaluate(tmp_path / "run", out=tmp_path / "scores")
    for path, rows in zip((run.report, tmp_path / "scores" / "evaluation.html"), tables, strict=True):
        page.goto(path.as_uri())
        table = page.locator("table:visible", has=page.locator("th", has_text="baseline")).first
        head, *lines = (row.locator("th, td").all_inner_texts() for row in table.locator("tr").all())
        assert head[-1] == "baseline"
        shown = {line[0]: (line[1], line[-1]) for line in lines}
        assert all(shown[title] == (result, baseline) for title, result, *_, baseline in rows)
        classes = [row for row in rows if ": " in row[0]]
        assert len(classes) >= 2
        assert all(0 <= float(baseline) <= 1 for *_, baseline in classes[:2])
