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

from medvid.testing.parity import load_module

pytestmark = pytest.mark.slow
HELPERS = Path(__file__).with_name("test_page.py")
QUIET = "--disable-gpu --disable-quic --disable-background-networking --disable-component-update --disable-sync"
PROGRAM = """
import pathlib, sys, pytest
from medvid.cli.main import main
from medvid.testing.parity import load_module
load_module(pathlib.Path(sys.argv[1])).stand_in(pytest.MonkeyPatch(), pathlib.Path(sys.argv[2]))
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
def serving(folder):
    """Yield the address of the command's page; end it with Ctrl-C."""
    words = [HELPERS, folder / "hold", "annotate", folder / "videos", "--out", folder / "out", "--page", "--port", "0"]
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
    def __init__(self, browser, url, **options):
        self.page, self.url, self.odd = browser.new_page(viewport={"width": 1283, "height": 801}, **options), url, []
        self.page.on("request", lambda asked: asked.url.startswith((url, "data:")) or self.odd.append(asked.url))
        self.page.on("pageerror", self.odd.append)
        self.page.goto(url)
        self.shows(0, 0)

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
        tab.expect("#origin").to_contain_text("Doubtful")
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
        tab.expect("#origin").to_contain_text("Drawn: nothing here")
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
        assert tab.layers() == [("prompted", None)]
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
