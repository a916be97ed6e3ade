"""The real server: its page in Chromium, and its routes for programs. They need the groups serve and dev."""

import base64
import http.client
import importlib.util
import io
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import zipfile
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
import medvid_core
from medvid.cli.main import main
from medvid.prediction.colours import palette
from medvid.testing.parity import load_module

pytestmark = pytest.mark.slow
made = load_module(Path(__file__).with_name("test_serve.py"))
PATIENCE_S = 300
QUIET = "--disable-gpu --disable-quic --disable-background-networking --disable-component-update --disable-sync"
ODD = "${7*6} {{value}} <b>"
"""A name that templates and HTML must leave alone."""
WATCHED = """
import socket, sys
def watch(event, what):
    sends = event in ("socket.connect", "socket.sendto") and what[0].family in (socket.AF_INET, socket.AF_INET6)
    if sends or event in ("socket.getaddrinfo", "socket.gethostbyname"):
        print("REACHES OUT", event, what, flush=True)
sys.addaudithook(watch)
from medvid.cli.main import main
main(sys.argv[1:])
"""
"""The command, which reports every connection that it opens and every name that it looks up."""


@pytest.fixture(scope="module")
def browser():
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    missing = [name for name in ("uvicorn", "playwright") if not importlib.util.find_spec(name)]
    if missing := missing + ([] if chromium else ["chromium"]):
        end = pytest.fail if os.environ.get("MEDVID_REQUIRE_BROWSER") else pytest.skip
        end(f"needs {', '.join(missing)}: uv sync --all-groups installs all but Chromium")
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=1000 * PATIENCE_S)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=QUIET.split())


class Server:
    """The command in a process of its own, whose home, cache and temporary folder are watched."""

    def __init__(self, folder: Path, *words):
        self.home, self.said = folder / "home", ""
        self.home.mkdir()
        places = dict.fromkeys(("TMPDIR", "TEMP", "TMP", "HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"), str(self.home))
        own = {name: value for name, value in os.environ.items() if name != "MEDVID_KEY_FILE"}
        libraries = dict.fromkeys(("MPLCONFIGDIR", "TORCHINDUCTOR_CACHE_DIR"), str(folder / "libraries"))
        self.process = subprocess.Popen(
            [sys.executable, "-c", WATCHED, "serve", *map(str, words), "--port", "0"],
            env=own | places | libraries,
            cwd=self.home,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        while not (found := re.search(r"page +http://.*:(\d+)(\S*)/ ", self.said)):
            line = self.process.stdout.readline()
            assert line, self.said
            self.said += line
        self.port = int(found[1])
        self.root = found[2]
        self.url = f"http://127.0.0.1:{self.port}{self.root}/"

    def files(self) -> list[str]:
        return sorted(name for _, _, names in os.walk(self.home) for name in names)

    def ask(self, path: str, body: bytes | None = None, **headers) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)
        connection.request("GET" if body is None else "POST", self.root + path, body, headers)
        with connection.getresponse() as response:
            return response.status, response.read()

    def stop(self, number: int) -> None:
        """Stop it; it must end well, and leave nothing."""
        self.process.send_signal(number)
        self.said += self.process.communicate(timeout=PATIENCE_S)[0]
        assert self.process.returncode == 0, self.said
        assert "Traceback" not in self.said
        assert not re.search(r"\b[DR]OE\b", self.said)
        assert "REACHES OUT" not in self.said
        assert self.files() == []
        assert not list(self.home.glob("medvid-serve-*"))


@contextmanager
def serving(folder: Path, *words):
    server = Server(folder, *words)
    try:
        yield server
    finally:
        server.process.kill()
        server.process.wait()


def visit(browser, server: Server, **options):
    """Return the page, and the list of all that it asks for in vain or elsewhere."""
    page, odd = browser.new_page(viewport={"width": 1280, "height": 1100}, **options), []
    page.set_default_timeout(1000 * PATIENCE_S)
    own = (f"http://127.0.0.1:{server.port}/", "data:", "blob:")
    page.on("request", lambda asked: asked.url.startswith(own) or odd.append(asked.url))
    page.on("console", lambda message: "Content Security Policy" in message.text and odd.append(message.text))
    page.on("pageerror", lambda error: odd.append(error))
    page.goto(server.url)
    return page, odd


def drop(page, name: str, content: bytes) -> None:
    page.set_input_files("#drop input", {"name": name, "mimeType": "application/octet-stream", "buffer": content})


def look(page, frame: int) -> np.ndarray:
    """Move the slider to a frame, and return what is on the screen, [128,128,3]."""
    page.wait_for_function("() => document.querySelector('.screen video')?.readyState > 1")
    page.get_by_label("Frame").fill(str(frame))
    page.get_by_text(f"frame {frame} of 0–3").wait_for()
    page.wait_for_function("() => (v => !v.seeking && v.paused && v.readyState > 1)(document.querySelector('video'))")
    picture = Image.open(io.BytesIO(page.locator(".screen").screenshot())).convert("RGB")
    return np.asarray(picture.resize((128, 128), Image.Resampling.BOX)).astype(int)


def read_largest_area(page) -> int:
    areas = page.locator("dt:has-text('Area of') + dd").inner_text()
    return int(re.search(r"to ([\d,]+)", areas)[1].replace(",", ""))


def eventually(holds) -> bool:
    return any(holds() or time.sleep(0.1) for _ in range(10 * PATIENCE_S))


def tinted(picture: np.ndarray) -> np.ndarray:
    """Where a grey picture has the colour of the first class."""
    assert palette(1)[1][2] > palette(1)[1][0] + 100
    return picture[..., 2] - picture[..., 0] > 22


def dice(one: np.ndarray, other: np.ndarray) -> float:
    return 2 * (one & other).sum() / (one.sum() + other.sum())


@pytest.fixture(scope="module")
def pulled(browser, tmp_path_factory) -> Path:
    """A U-Net that has learnt to outline the ellipse, pushed and pulled."""
    home = tmp_path_factory.mktemp("pulled")
    for part, name in (("Train", "a"), ("Test", "b")):
        for folder, frames in ((part, made.cine() * made.SECTOR), (f"{part}_GT", map(made.ellipse, made.WIDTHS))):
            (home / "data" / folder / name).mkdir(parents=True)
            for number, frame in enumerate(frames):
                picture = Image.fromarray(frame if name == "a" else frame[:, ::-1].copy()).convert("L")
                picture.save(home / "data" / folder / name / f"{number}.png")
    short = "preset=tiny train.epochs=80 train.evaluate_every=80 optimizer.lr=0.02 split.val=0 clip.size=[64,64]"
    short += " train.lesions=[]"  # this layout is one of nodules, which get a list in place of areas
    short += " split.keep_shared=true"  # the test clip is the training clip, mirrored
    main(["--model", "unet", "--data", str(home / "data"), *short.split(), "--out", str(home / "run")])
    main(["push", str(home / "run"), str(home / "shared"), "--intended-use", f"Teaching {ODD}"])
    main(["pull", str(home / "shared"), "--out", str(home / "pulled")])
    return home / "pulled"


def test_drop_a_clip_and_look(browser, pulled, tmp_path):
    from playwright.sync_api import expect

    with serving(tmp_path, pulled, "--max-megabytes", 1) as server:
        assert re.fullmatch(r"page +http://127\.0\.0\.1:.*\n", server.said)
        page, odd = visit(browser, server)
        expect(page.get_by_role("note")).to_contain_text("Not a medical device")
        expect(page.locator("header")).to_contain_text(f"Intended use: Teaching {ODD}")
        drop(page, "ROE JANE", made.as_dicom(tmp_path, PixelSpacing=[2, 2]))
        wide, narrow = look(page, 0), look(page, 2)
        assert dice(tinted(wide), made.ellipse(16)) > 0.92 > dice(tinted(wide), made.ellipse(12))
        assert dice(tinted(narrow), made.ellipse(12)) > 0.92
        assert wide[3:14, 3:44].max() < 30 < made.cine()[0, 3:14, 3:44].max()  # the burned-in name
        assert read_largest_area(page) == pytest.approx(made.ellipse(16).sum() * 2 * 2, rel=0.1)
        span, cursor = (page.locator(f"[id$='-{name}']").bounding_box() for name in ("span", "cursor"))
        assert (cursor["x"] + cursor["width"] / 2 - span["x"]) / span["width"] == pytest.approx(2 / 3, abs=0.02)
        page.get_by_label("Show outlines").uncheck()
        plain = look(page, 2)
        assert not tinted(plain).any()
        assert dice(plain[..., 0] > 150, made.ellipse(12)) > 0.95
        expect(page.locator("#pointing")).to_be_hidden()
        assert server.files() == ["key", "lock"]
        expect(page.locator(".clip-name")).to_have_text("ROE JANE")
        assert "DOE" not in re.sub(r"base64,[\w+/]+", "", page.content())  # the name in the header
        assert not re.search("DOE|ROE", json.dumps(page.context.storage_state()))

        for name, content, sentence in [
            ("DOE.mp4", made.as_video()[:99], "damaged"),
            ("DOE.avi", bytes(10**6 + 1), "more than 1 MB"),
            ("DOE.txt", b"a letter", "cannot read this kind of file"),
        ]:
            drop(page, name, content)
            expect(page.locator(".problem")).to_contain_text(sentence)
            expect(page.locator(".clip-name")).to_have_text(name)
            expect(page.locator("video")).to_have_count(0)
        assert server.files() == ["key", "lock"]
        assert odd == []

        assert server.ask("/", Host="rebound.example")[0] == 403
        server.root = ""  # another user of the machine knows only the port
        assert {server.ask(path)[0] for path in ("/", "/page/status", "/api/v1/model", "/guess/api/v1/model")} == {403}
        server.stop(signal.SIGINT)


def test_a_killed_server_is_said_and_the_result_stays(browser, pulled, tmp_path):
    from playwright.sync_api import expect

    with serving(tmp_path, pulled) as server:
        page, odd = visit(browser, server)
        drop(page, "short.mkv", made.as_video())
        look(page, 1)
        drop(page, "long.mkv", made.as_video(frames=np.tile(made.cine(), (250, 1, 1))))
        expect(page.locator(".waiting")).to_contain_text("With the model")
        server.process.kill()
        expect(page.get_by_text("The connection to the server is lost")).to_be_visible()
        expect(page.locator(".waiting")).to_contain_text("Waiting for the connection")
        page.locator(".choose", has_text="short.mkv").click()
        assert dice(tinted(look(page, 2)), made.ellipse(12)) > 0.92
        assert odd == []


def test_point_at_it_behind_a_password(browser, tmp_path):
    from playwright.sync_api import expect

    model, clip = tmp_path / "model.safetensors", tmp_path / "clip.mkv"
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=(ODD,))
    torch.manual_seed(3)  # random weights whose masks depend much on prompts
    medvid_core.save_model(medvid_core.create_model("medivista-sam", outputs=[output], preset="tiny"), model)
    clip.write_bytes(made.as_video())

    def expected(*prompts) -> np.ndarray:
        """The mask of the second frame according to predict."""
        file, out = tmp_path / "prompts.json", tmp_path / f"out{len(prompts)}"
        file.write_text(json.dumps({"prompts": [{"frame": 1, **prompt} for prompt in prompts]}))
        (folder,) = medvid.predict(model, clip, out, video=False, prompts=file if prompts else None)
        return np.stack([Image.open(mask) for mask in sorted(folder.glob("masks/*.png"))]) > 0

    def shows(masks: np.ndarray) -> None:
        assert read_largest_area(page) == pytest.approx(masks.sum((1, 2)).max(), rel=0.01)

    with serving(tmp_path, model, "--password") as server:
        password = re.search(r"password (\S+);", server.said)[1]
        assert (
            server.ask("/")[0]
            == server.ask("/page/status", Authorization=f"Basic {base64.b64encode(b'a:b').decode()}")[0]
            == 401
        )
        page, odd = visit(browser, server, http_credentials={"username": "anyone", "password": password})
        drop(page, "clip.mkv", clip.read_bytes())
        expect(page.locator("#pointing")).to_be_visible()
        expect(page.locator(".outlines li")).to_have_text(ODD)
        look(page, 1)

        def at(x: float, y: float) -> tuple[float, float]:
            screen = page.locator(".screen").bounding_box()
            return screen["x"] + (x + 0.5) / 128 * screen["width"], screen["y"] + (y + 0.5) / 128 * screen["height"]

        def mark(selector: str, *names: str) -> list[float]:
            return [float(page.locator(f".screen {selector}[data-frame='1']").get_attribute(name)) for name in names]

        page.mouse.click(*at(40, 90))
        point = mark("circle", "cx", "cy")
        assert point == pytest.approx([40, 90], abs=0.5)
        none, one = expected(), expected({"points": [point]})
        assert abs(int(one.sum((1, 2)).max()) - int(none.sum((1, 2)).max())) > 0.03 * none.sum((1, 2)).max()
        shows(one)
        expect(page.get_by_text("frame 1 of 0–3")).to_be_visible()
        assert np.abs(look(page, 1)[90, 40] - palette(1)[1]).max() < 30
        assert np.abs(look(page, 3)[90, 40] - palette(1)[1]).max() > 60

        look(page, 1)
        page.mouse.move(*at(100, 110))
        page.mouse.down()
        page.mouse.move(*at(30, 50))
        page.mouse.up()
        left, top, width, height = mark("rect", "x", "y", "width", "height")
        assert [left, top, width, height] == pytest.approx([30, 50, 70, 60], abs=0.5)
        shows(expected({"points": [point]}, {"box": [left, top, left + width, top + height]}))
        page.get_by_role("button", name="Undo").click()
        expect(page.locator(".screen [data-frame]")).to_have_count(1)
        shows(one)
        page.get_by_label("outside it").check()
        page.mouse.click(*at(10, 10))
        expect(page.locator(".screen path")).to_have_count(1)
        page.get_by_role("button", name="Clear all").click()
        expect(page.locator(".screen [data-frame]")).to_have_count(0)
        shows(none)
        assert server.files() == ["key", "lock"]
        assert odd == []

        drop(page, "long.mkv", made.as_video(frames=np.tile(made.cine(), (250, 1, 1))))
        assert eventually(lambda: "00000.png" in server.files())
        server.stop(signal.SIGTERM)


def test_the_examples_of_the_manual_call_the_model(tmp_path):
    if not importlib.util.find_spec("uvicorn") or not shutil.which("curl"):
        (pytest.fail if os.environ.get("MEDVID_REQUIRE_BROWSER") else pytest.skip)("needs uvicorn and curl")
    from pycocotools import mask as coco

    manual = (made.ROOT / "docs/how-to/deploy.md").read_text("utf-8").partition("### Call the model")[2]
    blocks, names = dict(reversed(re.findall(r"(?s)```(\w+)\n(.*?)```", manual))), {}
    exec(blocks["python"], names)
    torch.manual_seed(3)  # untrained weights with which prompts change the masks
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=("lv",))
    model, clip, large = tmp_path / "model.safetensors", tmp_path / "clip.mp4", tmp_path / "large.mp4"
    medvid_core.save_model(medvid_core.create_model("medivista-sam", outputs=[output], preset="tiny"), model)
    clip.write_bytes(made.as_video("mp4", "mpeg4"))
    large.write_bytes(bytes(2 * 10**7))
    prompts = [{"frame": 0, "box": [48, 52, 80, 108]}]
    plain, prompted = (medvid.Predictor.load(model)(clip, prompts=each).masks for each in (None, prompts))
    assert (plain != prompted).any()

    def masks(answer):
        found = np.zeros_like(plain)
        for each in answer["masks"]:
            found[each["frame"]] += each["category_id"] * coco.decode(each["segmentation"])
        return found

    with serving(tmp_path, model, "--max-megabytes", 1) as server:
        address, idle = server.url.rstrip("/"), server.files()
        announced = re.match(r"api +(\S+)", server.process.stdout.readline())[1]
        assert json.loads(server.ask(announced.removeprefix(address))[1])["servers"] == [{"url": server.root}]
        for line in blocks["bash"].replace("ADDRESS/", server.url).splitlines():
            subprocess.run([*shlex.split(line), "--noproxy", "*"], cwd=tmp_path, check=True, capture_output=True)
        assert (masks(json.loads((tmp_path / "answer.json").read_bytes())) == plain).all()
        with zipfile.ZipFile(tmp_path / "answer.zip") as archive:
            assert (np.stack([Image.open(archive.open(f"masks/{n:05d}.png")) for n in range(4)]) == plain).all()
        assert (masks(names["predict"](clip, server.url)) == plain).all()
        assert (masks(names["predict"](clip, server.url, prompts)) == prompted).all()
        with pytest.raises(RuntimeError, match="more than 1 MB"):  # although it is refused while it is being sent
            names["predict"](large, server.url)
        status, answer = server.ask("/api/v1/predict", made.as_dicom(tmp_path, PatientName="DOE^JO", PatientID="DOE1"))
        assert (status, b"DOE" in answer.partition(b'"masks"')[0]) == (200, False)
        for length in (clip.stat().st_size, 10**5):  # callers who leave after the upload, and during it
            with closing(http.client.HTTPConnection("127.0.0.1", server.port)) as connection:
                connection.request(
                    "POST", f"{server.root}/api/v1/predict", clip.read_bytes(), {"Content-Length": str(length)}
                )
        assert server.ask("/api/v1/model")[0] == 200
        assert any(time.sleep(0.05) or server.files() == idle for _ in range(20 * PATIENCE_S))
        server.stop(signal.SIGINT)


def test_a_click_on_a_timeline_plays_the_video_from_there(browser, tmp_path):
    phases = load_module(Path(__file__).parents[3] / "tests/integration/test_segments.py")

    def click(page, target, **options) -> float:
        """Return the time at which the video starts to play."""
        video = page.locator("video").first
        video.evaluate("v => { v.pause(); v.playbackRate = v.defaultPlaybackRate = 0; }")
        target.click(**options)
        assert eventually(lambda: video.evaluate("v => !v.paused && !v.seeking && v.readyState > 1"))
        return video.evaluate("v => v.currentTime")

    def read_shade() -> int:
        """Seek to the same time first: at a speed of 0, Chromium sometimes keeps showing the earlier frame."""
        repaint = "v => new Promise(done => { v.pause(); v.onseeked = () => done(); v.currentTime = v.currentTime; })"
        page.locator("video").evaluate(repaint)
        shown = Image.open(io.BytesIO(page.locator("video").screenshot())).convert("L")
        return shown.getpixel((shown.width // 2, shown.height // 4))

    page, errors = browser.new_page(), []
    page.on("pageerror", lambda error: errors.append(error))
    for name, codec, length in [("copy", "libx264", 400), ("time-lapse", "mpeg4", 400), ("short", "libx264", 10)]:
        video = phases.write_video(tmp_path / f"{name}.mp4", np.repeat([2, 0, 1], length), codec)
        medvid.predict(phases.make_model(), video, tmp_path / name, progress=False)
        page.goto((tmp_path / name / "predictions.html").as_uri())
        time_s = click(page, page.get_by_role("button", name="sew"))
        assert name == "time-lapse" or time_s == pytest.approx(2 * length / 25, abs=0.01)
        page.locator("button.now", has_text="sew").wait_for()
        assert eventually(lambda: abs(read_shade() - phases.SHADES[1]) <= 25), name
        click(page, page.locator(".clock .lane"))
        page.locator("button.now", has_text="cut").wait_for()
    run = phases.train_on(tmp_path, "0-9:wash;10-19:cut;20-29:sew")
    page.goto((run / "report.html").as_uri())
    assert click(page, page.locator(".lane").first) == pytest.approx(0.6, abs=0.02)
    with serving(tmp_path, run) as server:
        page, odd = visit(browser, server)
        drop(page, "clip.mp4", video.read_bytes())
        page.wait_for_function("() => document.querySelector('.screen video')?.readyState > 1")
        assert click(page, page.locator(".clock .lane")) == pytest.approx(0.6, abs=0.02)
        _, answer = server.ask("/api/v1/predict", video.read_bytes())
        assert json.loads(answer)["segments"]["frame_label"][-1]["end_s"] == 1.2
    assert errors + odd == []
