"""The page in headless Chromium, with a stand-in for SAM 2. These tests need the dependency groups serve and dev."""

import importlib.util
import io
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset
from medvid.testing.parity import load_module
from medvid_core.data.readers import read_masks

pytestmark = pytest.mark.slow
HELPERS = Path(__file__).with_name("test_page.py")
QUIET = "--disable-gpu --disable-quic --disable-background-networking --disable-component-update --disable-sync"
PROGRAM = """
import pathlib, sys, pytest
from medvid.cli.main import main
from medvid.testing.parity import load_module
helpers = load_module(pathlib.Path(sys.argv[1]))
helpers.stand_in(pytest.MonkeyPatch(), pathlib.Path(sys.argv[2]))
helpers.stand_in_for_training(pytest.MonkeyPatch())
main(sys.argv[3:])
"""


@pytest.fixture(scope="module")
def browser():
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    missing = [name for name in ("starlette", "uvicorn", "playwright") if not importlib.util.find_spec(name)]
    if missing := missing + ([] if chromium else ["chromium"]):
        end = pytest.fail if os.environ.get("MEDVID_REQUIRE_BROWSER") else pytest.skip
        end(f"needs {', '.join(missing)}: uv sync --all-groups installs all but Chromium")
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=120_000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=QUIET.split())


@contextmanager
def serving(folder, *more):
    """Yield the address of the command's page; end it with Ctrl-C."""
    words = [HELPERS, folder / "hold", "annotate", folder / "videos", "--out", folder / "out", "--page", "--port", "0"]
    words += more
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([sys.executable, "-c", PROGRAM, *map(str, words)], **pipes) as process:
        try:
            said = ""
            while not (found := re.search(r"http://127\.0\.0\.1:\S+", said)):
                said += (line := process.stdout.readline())
                assert line, said
            yield found[0]
            process.send_signal(signal.SIGINT)
            said += process.communicate(timeout=120)[0]
            assert process.returncode == 0, said
            assert "Traceback" not in said
        finally:
            process.kill()


class Tab:
    def __init__(self, browser, url, opens=(0, 0), size=(1283, 801), **options):
        self.page = browser.new_page(viewport={"width": size[0], "height": size[1]}, **options)
        self.url, self.odd = url, []
        self.page.on("request", lambda asked: asked.url.startswith((url, "data:")) or self.odd.append(asked.url))
        self.page.on("pageerror", self.odd.append)
        self.page.goto(url)
        self.shows(*opens)

    def expect(self, selector):
        from playwright.sync_api import expect

        return expect(self.page.locator(selector))

    def shows(self, video, frame):
        self.expect("#stage").to_have_attribute("data-shows", f"{video}/{frame}")

    def keys(self, *keys):
        for key in keys:
            self.page.keyboard.press(key)

    def get(self, path):
        self.expect("#kept").to_have_text("Your edits are stored")
        return self.page.request.get(f"{self.url}api/{path}").json()

    def layer(self, video, frame):
        return self.get(f"videos/{video}/frames/{frame}")["layers"][0]

    def layers(self, video=0, frame=0):
        """Return the origin and the runs of each class."""
        return [(each["origin"], each["runs"]) for each in self.get(f"videos/{video}/frames/{frame}")["layers"]]

    def add_class(self, name):
        self.page.fill("#class-name", name)
        self.keys("Enter")
        self.expect("#classes [aria-current=true]").to_have_text(name)

    def drag(self, *places):
        """Move the pressed mouse through places, which are shares of the width and height of the stage."""
        stage = self.page.locator("#stage").bounding_box()
        for number, (x, y) in enumerate(places):
            self.page.mouse.move(stage["x"] + x * stage["width"], stage["y"] + y * stage["height"])
            if not number:
                self.page.mouse.down()
        self.page.mouse.up()

    def point(self, *pixels):
        """Drag through pixels of a frame of the test videos, which is shown whole."""
        stage = self.page.locator("#stage").bounding_box()
        scale = min(stage["width"] / 128, stage["height"] / 48)
        self.drag(
            *(
                (0.5 + (x - 32) * 2 * scale / stage["width"], 0.5 + (y - 24) * scale / stage["height"])
                for x, y in pixels
            )
        )

    def go(self, video, frame):
        self.page.fill("#frame", str(frame))
        self.keys("Enter")
        self.shows(video, frame)
        self.page.focus("#stage")

    def choose(self, name):
        self.page.click(f"#classes span:text-is('{name}')")
        self.expect("#classes [aria-current=true]").to_have_text(name)

    def accept(self):
        self.page.click("#accept")
        self.expect("#accept").to_be_disabled()

    def follow(self):
        """Follow the marks of this video, and wait for the end."""
        turn = self.get("state")["job"]["turn"]
        self.page.click("#follow")
        while (job := self.get("state")["job"])["running"] or job["turn"] == turn:
            self.page.wait_for_timeout(50)
        self.expect("#following").not_to_contain_text("latest marks")
        self.expect("#follow").to_be_visible()

    def save(self):
        """Return what Save says."""
        self.page.click("#save")
        self.expect("#saved").to_be_visible()
        summary = self.page.inner_text("#summary")
        self.keys("Escape")
        return summary

    def close(self):
        assert self.odd == []
        self.page.close()

    def red(self):
        """Return left, top, right and bottom of the red area in a screenshot, in CSS pixels."""
        pixels = np.asarray(Image.open(io.BytesIO(self.page.screenshot())).convert("RGB")).astype(int)
        rows, columns = np.nonzero((pixels[..., 0] > 127) & (pixels[..., 1:].max(-1) < 30))
        edges = np.array([columns.min(), rows.min(), columns.max() + 1, rows.max() + 1])
        return edges / self.page.evaluate("devicePixelRatio")


def test_from_videos_without_annotations_to_a_data_set(browser, tmp_path):
    made = load_module(HELPERS)
    made.write_videos(tmp_path / "videos")
    size, hold = made.SIZE, tmp_path / "hold"
    with serving(tmp_path) as url:
        tab = Tab(browser, url, device_scale_factor=1.5)
        page = tab.page
        page.click("#stage")
        tab.expect("#problem").to_contain_text("Name a class first")
        page.keyboard.type("nodule <b>\n")
        tab.expect("#classes [aria-current=true]").to_have_text("nodule <b>")

        page.fill("#class-name", "mistake")
        tab.keys("Enter")
        tab.expect("#classes [aria-current=true]").to_have_text("mistake")
        page.click("#rename")
        page.keyboard.type("vessel\n")
        tab.expect("#classes [aria-current=true]").to_have_text("vessel")
        page.click("#delete")
        page.click("#agree")
        tab.expect("#classes button").to_have_text(["nodule <b>"])

        def background():
            screen = Image.open(io.BytesIO(page.locator("#stage").screenshot())).convert("RGB")
            return screen.getpixel((screen.width * 3 // 4, screen.height // 2))

        page.fill("#contrast", "150")
        assert background() == pytest.approx((26,) * 3, abs=2)
        page.fill("#contrast", "100")
        assert background() == pytest.approx((60,) * 3, abs=2)
        page.focus("#stage")

        # Where the square is seen, it is hit: with pixels twice as wide as high, zoomed and moved.
        left, top, right, bottom = tab.red()
        assert (right - left) / (bottom - top) == pytest.approx(2, abs=0.05)
        page.mouse.move(left, top)
        tab.keys("+")
        page.keyboard.down("Shift")
        page.mouse.down()
        page.mouse.move(left - 31, top - 17)
        page.mouse.up()
        page.keyboard.up("Shift")
        assert tab.red() == pytest.approx(
            np.array([left, top, left + 1.5 * (right - left), top + 1.5 * (bottom - top)]) - [31, 17, 31, 17], abs=2
        )
        left, top, right, bottom = tab.red()
        tab.keys("x")
        page.mouse.move(right, bottom)
        page.mouse.down()
        page.mouse.move(left, top)
        page.mouse.up()
        tab.expect("#accept").to_be_enabled()
        assert tab.layer(0, 0)["boxes"][0] == pytest.approx(made.square(0), abs=0.15)
        page.mouse.click(left + (right - left) * 10.5 / 8, top + (bottom - top) * 1.5 / 8, button="right")
        x, y = made.square(0)[:2]
        assert tab.layer(0, 0)["points"] == [pytest.approx([x + 10.5, y + 1.5, False], abs=0.15)]
        tab.expect("#origin").to_contain_text("Prompted")

        hold.touch()
        tab.keys("f")
        tab.expect("#following").to_contain_text("frames")
        page.click("#stop")
        tab.expect("#following").to_contain_text("stopping")
        hold.unlink()
        tab.expect("#follow").to_be_visible()
        tab.keys("f")
        tab.expect("#review button").not_to_have_count(0)
        tab.expect("#follow").to_be_visible()
        assert re.fullmatch(r"p[m?]{7}", tab.get("state")["origins"])

        tab.keys("r")
        worst = tab.get("state")["review"][0]["frame"]
        tab.shows(0, worst)
        tab.expect("#origin").to_contain_text("Unreliable")
        tab.keys("n")
        tab.expect("#origin").to_contain_text("Drawn: nothing here")
        timeline = page.locator("#timeline").bounding_box()
        page.mouse.click(timeline["x"] + timeline["width"] * 1.5 / 8, timeline["y"] + 9)
        tab.shows(0, 1)

        # A second tab paints on the same frame, with the keyboard alone.
        other = Tab(browser, url)
        other.keys("ArrowRight")
        other.shows(0, 1)
        before = made.from_runs(tab.layer(0, 1)["runs"], size)
        tab.keys("e", *"[" * 8)
        page.mouse.click(left + (right - left) * 4.5 / 8, top + (bottom - top) * 4.5 / 8)
        tab.expect("#origin").to_contain_text("Drawn")
        other.keys("b", *"[" * 8, "Shift+Alt+ArrowRight", "Enter", "Shift+Alt+ArrowDown", "Enter")
        wanted, (row, column) = before.copy(), (size[0] // 2, size[1] // 2 + 1)
        wanted[y + 4, x + 4], wanted[row : row + 2, column] = False, True
        assert np.count_nonzero(wanted != before) == 3
        assert np.array_equal(made.from_runs(other.layer(0, 1)["runs"], size), wanted)
        page.reload()
        tab.shows(0, 1)
        tab.keys("Control+z")
        tab.expect("#problem").to_contain_text("another tab")

        tab.keys("ArrowRight")
        tab.shows(0, 2)
        tab.keys("a")
        tab.expect("#origin").to_contain_text("Drawn")
        tab.keys("End")
        tab.shows(0, 7)
        tab.keys("Control+z")
        tab.shows(0, 2)
        tab.expect("#origin").to_contain_text("Model-labelled")
        tab.keys(" ")
        tab.expect("#play").to_have_text("Pause")
        tab.expect("#frame").not_to_have_value("2")
        tab.keys(" ", "PageDown")
        tab.shows(1, 0)
        tab.keys("f")
        tab.expect("#problem").to_contain_text("Click or box")
        tab.keys("Control+s")
        tab.expect("#command").to_contain_text(f"--data {tmp_path / 'out'}")
        assert tab.odd == other.odd == []
        other.page.close()
        tab.keys("Escape", "n")
        tab.expect("#origin").to_contain_text("Drawn")
    tab.expect("#problem").to_contain_text("lost its server")
    page.close()
    project = made.editor_of(tmp_path)
    assert np.array_equal(made.from_runs(project.frame(0, 1)["layers"][0]["runs"], size), wanted)
    assert project.frame(1, 0)["layers"][0]["origin"] == "drawn"


ACROSS = ((0.4, 0.5), (0.8, 0.5))
DOWN = ((0.6, 0.35), (0.6, 0.65))


def test_a_class_comes_back_from_under_another_and_nothing_here_stays(browser, tmp_path):
    load_module(HELPERS).write_videos(tmp_path / "videos")
    with serving(tmp_path) as url:
        tab = Tab(browser, url)
        tab.add_class("wall")
        tab.keys("b", *"[" * 5)
        tab.drag(*ACROSS)
        (wall,) = tab.layers()
        tab.add_class("needle")
        for take_away in (lambda: (tab.keys("e"), tab.drag(*DOWN)), lambda: tab.page.click("#clear")):
            tab.keys("b")
            tab.drag(*DOWN)
            assert tab.layers()[0] != wall
            take_away()
            assert tab.layers()[0] == wall
        tab.keys("Control+z")
        assert tab.layers()[0] != wall

        tab.keys("ArrowRight", "1")
        tab.shows(0, 1)
        tab.keys("n", "2")
        tab.drag(*DOWN)
        tab.expect("#origin").to_contain_text("Following never changes it")
        tab.page.click("#clear")
        tab.expect("#origin").to_contain_text("Unlabelled")
        tab.keys("1")
        tab.expect("#origin").to_contain_text("Partly drawn: nothing here")
        tab.page.close()

    with serving(tmp_path) as url:
        tab = Tab(browser, url)
        other = Tab(browser, url)
        tab.add_class("vessel")
        other.expect("#classes button").to_have_count(3)
        other.keys("3")
        tab.keys("2")
        tab.page.click("#delete")
        tab.page.click("#agree")
        other.expect("#classes button").to_have_text(["wall", "vessel"])
        other.expect("#classes [aria-current=true]").to_have_text("vessel")
        assert tab.layers()[0] == wall
        assert tab.odd == other.odd == []
        tab.page.close()
        other.page.close()


def test_a_vague_click_asks_for_a_box_and_a_new_class_keeps_undo(browser, tmp_path):
    load_module(HELPERS).write_videos(tmp_path / "videos")
    with serving(tmp_path) as url:
        tab = Tab(browser, url)
        tab.add_class("cavity")
        tab.drag((0.6, 0.5))
        tab.expect("#problem").to_contain_text("Drag a box around the object")
        tab.expect("#accept").to_be_disabled()
        assert tab.layers() == [("none", None)]
        tab.keys("x")
        tab.drag((0.1, 0.35), (0.7, 0.65))
        tab.expect("#accept").to_be_enabled()
        tab.expect("#problem").to_be_hidden()
        tab.keys("a", "f")
        tab.expect("#following").to_have_text("The masks are up to date.")

        tab.add_class("wall")
        tab.expect("#origin").to_contain_text("Unlabelled")
        tab.keys("Control+s")
        tab.expect("#summary").to_contain_text("1 drawn and 7 model-labelled frames")
        tab.expect("#summary").to_contain_text("Nobody has looked for wall in clip0")
        tab.keys("Escape")
        tab.page.click("#undo")
        assert tab.layers()[0][0] == "prompted"
        tab.page.click("#redo")
        assert [origin for origin, _ in tab.layers()] == ["drawn", "none"]
        assert tab.odd == []
        tab.page.close()


def read_data_set(folder, name="clip0"):
    """Return a video of the saved data set, and its masks."""
    case = next(case for case in open_dataset(folder / "out").cases if case.case_id == name)
    return case, read_masks(case.streams["mask"], range(case.frames))


def test_a_boxed_or_followed_class_is_whole_again_and_a_new_class_stays_unknown(browser, tmp_path):
    made = load_module(HELPERS)
    made.write_videos(tmp_path / "videos")
    with serving(tmp_path) as url:
        tab = Tab(browser, url)
        tab.add_class("nodule")
        tab.add_class("needle")

        def cross(frame):
            """Brush the needle across the nodule, accept the frame, and return the nodule as it was."""
            tab.expect("#accept").to_be_enabled()
            runs = tab.layers(0, frame)[0][1]
            tab.choose("needle")
            tab.keys("b")
            tab.point((14 + frame, 4), (14 + frame, 20))
            tab.expect("#origin").to_contain_text("rawn")
            tab.accept()
            origin, crossed = tab.layers(0, frame)[0]
            assert origin == "drawn"
            assert 0 < made.from_runs(crossed, made.SIZE).sum() < made.from_runs(runs, made.SIZE).sum() == 64
            return runs

        tab.choose("nodule")
        tab.keys("x", *"[" * 6)
        tab.point((9, 7), (19, 17))
        boxed = cross(0)
        tab.keys("e", "]")
        tab.point((14, 4), (14, 20))
        assert tab.layers(0, 0)[0] == ("drawn", boxed)

        tab.keys("[")
        tab.follow()
        tab.go(0, 3)
        followed = cross(3)
        tab.page.click("#delete")
        tab.page.click("#agree")
        tab.expect("#classes button").to_have_text(["nodule"])
        assert tab.layers(0, 3) == [("drawn", followed)]
        tab.follow()
        assert tab.save() == "1 video: 2 drawn and 6 model-labelled frames."
        assert read_data_set(tmp_path)[1].sum((1, 2)).tolist() == [64] * 8

        tab.add_class("vessel")
        tab.choose("nodule")
        tab.go(0, 6)
        tab.accept()
        tab.expect("#origin b").to_have_text("Drawn")
        tab.follow()
        summary = tab.save()
        assert "3 drawn and 5 model-labelled frames" in summary
        assert "Nobody has looked for vessel in clip0" in summary
        case, _ = read_data_set(tmp_path)
        assert (case.unknown_classes, case.model_labelled) == ((2,), (1, 2, 4, 5, 7))
        tab.close()


def test_the_hint_is_whole_and_a_refused_click_does_not_block_following(browser, tmp_path):
    load_module(HELPERS).write_videos(tmp_path / "videos")
    with serving(tmp_path) as url:
        tab = Tab(browser, url, size=(1280, 800))
        tab.add_class("ventricle")
        stage = tab.page.locator("#stage").bounding_box()
        for tool in "oxbei":
            tab.keys(tool)
            hint = tab.page.locator("#hint")
            assert hint.evaluate(
                "hint => hint.scrollWidth <= hint.clientWidth && hint.scrollHeight <= hint.clientHeight"
            )
            assert tab.page.locator("#stage").bounding_box() == stage
        tab.expect("#hint").to_contain_text("In ultrasound, begin with a box")
        tab.expect("#hint").to_be_in_viewport(ratio=1)

        tab.point((40, 30))
        tab.expect("#problem").to_contain_text("was not kept. Drag a box")
        tab.expect("#origin b").to_have_text("Unlabelled")
        tab.expect("#undo").to_be_disabled()
        tab.go(0, 2)
        tab.keys("x")
        tab.point((11, 7), (21, 17))
        tab.follow()
        tab.expect("#problem").to_be_hidden()
        assert tab.get("state")["origins"] == "mmpmm?mm"
        tab.close()


LEAST_SURE = (1, 4)
"""The video and the frame of which the stand-in for a trained model is least sure."""


@pytest.fixture
def model(tmp_path):
    """The words that let a model propose a square and a floor for the test videos."""
    made = load_module(HELPERS)
    made.write_videos(tmp_path / "videos")
    return "--model", made.save_model(tmp_path / "model.safetensors")


def test_proposals_open_at_the_least_sure_video_and_outlast_a_new_name(browser, tmp_path, model):
    with serving(tmp_path, *model) as url:
        tab = Tab(browser, url, opens=LEAST_SURE)
        tab.expect("#videos span").to_have_text(["clip1", "clip0"])
        tab.keys("PageDown")
        tab.shows(0, 4)
        tab.page.reload()
        tab.shows(0, 4)
        proposed = tab.layers()
        tab.page.click("#rename")
        tab.page.keyboard.type("lesion\n")
        tab.expect("#classes button").to_have_text(["lesion", "floor"])
        tab.close()
    masks = read_data_set(tmp_path)[1]
    with serving(tmp_path, *model) as url:
        tab = Tab(browser, url, opens=LEAST_SURE)
        tab.expect("#classes button").to_have_text(["lesion", "floor"])
        assert tab.layers() == proposed
        tab.close()
    assert (masks == 1).sum() == 8 * 64
    assert np.array_equal(read_data_set(tmp_path)[1], masks)


def test_a_proposal_is_corrected_and_gains_a_class(browser, tmp_path, model):
    with serving(tmp_path, *model) as url:
        tab = Tab(browser, url, opens=LEAST_SURE)
        tab.keys("b", *"[" * 6)
        tab.point((22, 12), (26, 12))
        tab.expect("#origin").to_contain_text("Partly drawn")
        tab.expect("#origin").to_contain_text("floor")
        summary = tab.save()
        assert "0 drawn and 16 model-labelled frames" in summary
        assert "until you accept it: clip1 frame 4" in summary
        assert read_data_set(tmp_path, "clip1")[1][4, 12, 25] == 1
        tab.accept()
        tab.expect("#origin b").to_have_text("Drawn")
        tab.keys("PageDown")
        tab.shows(0, 4)
        tab.accept()
        content = "2 videos: 2 drawn and 14 model-labelled frames."
        assert tab.save() == content
        before = [read_data_set(tmp_path, name)[1] for name in ("clip0", "clip1")]

        tab.add_class("needle")
        assert "Nobody has looked for needle in clip0, clip1" in tab.save()
        tab.point((50, 20), (56, 20))
        assert tab.save().startswith(content)  # no frame leaves the data set while it waits to be followed
        tab.follow()
        tab.keys("PageUp")
        tab.shows(1, 0)
        tab.go(1, 1)
        tab.page.click("#nothing")
        tab.accept()
        assert tab.save() == "2 videos: 3 drawn and 13 model-labelled frames."
        tab.close()
    (drawn_on, masks), (absent_from, others) = (read_data_set(tmp_path, name) for name in ("clip0", "clip1"))
    assert [(case.unknown_classes, case.labelled) for case in (drawn_on, absent_from)] == [((), None)] * 2
    assert (masks == 3).any((1, 2)).all()
    assert np.array_equal(masks[masks != 3], before[0][masks != 3])
    assert np.array_equal(others, before[1])
