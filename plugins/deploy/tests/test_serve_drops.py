"""The page of serve takes every drop, in Chromium. Its server runs in a thread, where tests can hold it up."""

import asyncio
import io
import os
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from PIL import Image

import medvid_core
from medvid.testing.parity import load_module
from medvid_deploy.serve.guard import Guard
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.page import render_heading
from medvid_deploy.serve.page_routes import RESULT, create_page
from medvid_deploy.serve.service import InferenceService
from medvid_standard.hosting import listen

pytestmark = pytest.mark.slow
pages = load_module(Path(__file__).with_name("test_serve_page.py"))
made, browser, eventually = pages.made, pages.browser, pages.eventually
READY, PREDICTING, QUEUED = "Ready", "With the model …", "Waiting for its turn …"
OFFLINE = "Waiting for the connection …"


class Server:
    """The page of one model. It can be started again on its port, with other options.

    Attributes:
        may_predict, may_receive, may_load: while cleared, a prediction, an upload or the page's second half waits.
        cuts: how many uploads are still to be cut off after their first bytes.
        uploads: how many have begun.
    """

    def __init__(self, folder: Path):
        self.folder, self.port, self.thread, self.cuts, self.uploads = folder, 0, None, 0, 0
        self.may_predict, self.may_receive, self.may_load = (threading.Event() for _ in range(3))
        self.release()
        self.model = self.make_holdable(made.finder())

    def release(self):
        for event in (self.may_predict, self.may_receive, self.may_load):
            event.set()

    def make_holdable(self, model):
        forward = model.forward

        def wait_and_predict(batch):
            while not self.may_predict.wait(0.01):
                torch.nn.Identity()(batch)  # a prediction that is given up ends at its next layer
            return forward(batch)

        model.forward = wait_and_predict
        return model

    def start(self, token="token", password="", **limits):
        import uvicorn

        self.trial = InferenceService(self.model, self.folder, Limits(**limits))
        self.app = Guard(
            create_page(self.trial, render_heading(self.trial.info, "", False)), None, True, password, token
        )
        listener = listen("127.0.0.1", self.port)
        self.port = listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}/{token}"
        config = uvicorn.Config(self.answer, interface="asgi3", log_config=None, timeout_graceful_shutdown=0)
        self.uvicorn = uvicorn.Server(config)
        self.thread = threading.Thread(target=self.uvicorn.run, args=([listener],), daemon=True)
        self.thread.start()

    def stop(self):
        self.uvicorn.should_exit = True
        self.thread.join()
        self.trial.stop()

    async def answer(self, scope, receive, send):
        is_upload = scope.get("path", "").endswith(RESULT)
        is_cut = is_upload and self.cuts > 0
        self.uploads += is_upload
        self.cuts -= is_cut

        async def receive_slowly():
            message = await receive()
            if is_cut:
                for connection in list(self.uvicorn.server_state.connections):
                    connection.transport.abort()
            while is_upload and not self.may_receive.is_set():
                await asyncio.sleep(0.01)
            return message

        async def send_slowly(message):
            if not self.may_load.is_set() and b"</main>" in message.get("body", b""):
                start, tag, rest = message["body"].partition(b"</main>")
                await send(message | {"body": start + tag, "more_body": True})
                await asyncio.to_thread(self.may_load.wait)
                message = message | {"body": rest}
            await send(message)

        await self.app(scope, receive_slowly, send_slowly)


class Visitor:
    """A tab, and the files of its user. Drops are the browser's own, as if they came from a file manager."""

    def __init__(self, page, server: Server, folder: Path):
        self.page, self.server, self.folder = page, server, folder
        self.devtools = page.context.new_cdp_session(page)

    def open(self, **options):
        self.server.start(**options)
        self.page.goto(self.server.url)

    def write(self, name: str, content: bytes) -> Path:
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        return file

    def write_clip(self, name: str, frames: int = 4, padding: int = 0) -> Path:
        """Its result can be told from others by the number of frames."""
        return self.write(name, made.as_video(frames=made.cine((16,) * frames)) + bytes(padding))

    def drop(self, *files: Path, at=(5, 5), items=()):
        data = {"items": list(items), "files": list(map(str, files)), "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            self.devtools.send("Input.dispatchDragEvent", {"type": kind, "x": at[0], "y": at[1], "data": data})

    def expect(self, selector: str):
        from playwright.sync_api import expect

        return expect(self.page.locator(selector))

    def expect_states(self, *states: str):
        self.expect("#clips .state").to_have_count(len(states))
        self.expect("#clips .state").to_contain_text(list(states))

    def expect_results(self, frames_by_name: dict[str, int]):
        """Each of these clips has its own result, under its own name."""
        for name, frames in frames_by_name.items():
            self.page.locator("#clips").get_by_text(name, exact=True).last.click()
            self.expect(".clip-name").to_have_text(name)
            self.expect(".viewer").to_have_attribute("data-frames", str(frames))

    @contextmanager
    def offline(self):
        self.page.context.set_offline(True)
        yield
        self.page.context.set_offline(False)


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setattr("medvid_deploy.serve.view.MIN_SIDE_PX", 128)
    (tmp_path / "server").mkdir()
    server = Server(tmp_path / "server")
    yield server
    server.release()
    if server.thread:
        server.stop()
    assert os.listdir(server.folder) == []


@pytest.fixture
def visitor(browser, server, tmp_path):
    """Whatever happens, no script fails, no other tab opens, and nothing is asked of another server."""
    credentials = {"username": "me", "password": "sesame"}
    with browser.new_context(viewport={"width": 1280, "height": 800}, http_credentials=credentials) as context:
        page, faults, requests = context.new_page(), [], []
        page.on("pageerror", lambda error: faults.append(error))
        page.on("request", lambda request: requests.append(request.url))
        yield Visitor(page, server, tmp_path / "files")
        assert faults == []
        assert context.pages == [page]
        assert all(url.startswith((f"http://127.0.0.1:{server.port}/", "data:")) for url in requests)


def test_a_clip_is_taken_anywhere_on_the_page(visitor):
    visitor.open()
    visitor.drop(visitor.write_clip("below.mkv", 2), at=(640, 790))
    visitor.expect("video").to_be_visible()
    targets = {"video.mkv": ".screen", "strip.mkv": "#drop", "heading.mkv": "h1", "list.mkv": "#clips"}
    for frames, (name, selector) in enumerate(targets.items(), 3):
        box = visitor.page.locator(selector).bounding_box()
        visitor.drop(visitor.write_clip(name, frames), at=(box["x"] + 20, box["y"] + 20))
        visitor.expect(".viewer").to_have_attribute("data-frames", str(frames))
    visitor.expect_results({"below.mkv": 2, "video.mkv": 3, "strip.mkv": 4, "heading.mkv": 5, "list.mkv": 6})
    visitor.expect(".dragging").to_have_count(0)


def test_each_file_of_a_drop_gets_its_result_or_its_reason(visitor, tmp_path):
    visitor.open(megabytes=1, frames=6)
    whole, image = made.as_video(), io.BytesIO()
    Image.new("L", (8, 8)).save(image, "png")
    visitor.drop(
        visitor.write_clip("first.mkv", 2),
        visitor.write("empty.mp4", b""),
        visitor.write("large.mp4", bytes(10**6 + 1)),
        visitor.write("cut.mkv", whole[: len(whole) // 2]),
        visitor.write("cut.dcm", made.as_dicom(tmp_path)[:-9999]),
        visitor.write("letter.txt", b"a letter"),
        visitor.write("still.png", image.getvalue()),
        visitor.write_clip("long.mkv", 7),
        visitor.write_clip("last.mkv", 3),
    )
    reasons = ["is empty", "more than 1 MB", "truncated", "truncated", "this kind of file", "an image", "than 6 frames"]
    visitor.expect_states(READY, *reasons, READY)
    visitor.expect(".clip-name").to_have_text("first.mkv")
    visitor.expect("#summary").to_have_text("2 ready, 7 failed")
    visitor.expect_results({"first.mkv": 2, "last.mkv": 3})
    text = visitor.page.locator("#clips").inner_text()
    assert [word for word in ("--", "ffmpeg", "case", "the data", "clip.mkv", "connection") if word in text] == []
    visitor.page.locator(".choose", has_text="cut.mkv").click()
    visitor.expect(".problem").to_have_text("The video has no end: it is truncated. Copy it again from its source.")
    visitor.expect("video").to_have_count(0)
    assert visitor.server.uploads == 6


def test_drops_during_an_upload_and_a_prediction_wait_their_turn(visitor, server):
    visitor.open()
    server.may_receive.clear()
    server.may_predict.clear()
    visitor.drop(visitor.write_clip("a.mkv", 2, padding=3 * 10**7))
    assert eventually(lambda: server.uploads == 1)
    visitor.drop(visitor.write_clip("b.mkv", 3))
    visitor.expect_states("Sending", QUEUED)
    server.may_receive.set()
    visitor.expect_states(PREDICTING, QUEUED)
    visitor.drop(visitor.write_clip("c.mkv", 4), visitor.write("empty.mkv", b""))
    visitor.expect_states(PREDICTING, QUEUED, QUEUED, "is empty")
    server.may_predict.set()
    visitor.expect_results({"a.mkv": 2, "b.mkv": 3, "c.mkv": 4})
    assert server.uploads == 3


def test_a_drop_while_the_page_loads(visitor, server):
    server.start()
    server.may_load.clear()
    visitor.page.goto(server.url, wait_until="commit")
    visitor.page.locator("#drop").hover()
    visitor.drop(visitor.write_clip("dropped.mkv", 2))
    visitor.page.set_input_files("#drop input", visitor.write_clip("chosen.mkv", 3))
    assert visitor.page.evaluate("document.readyState") == "loading"
    server.may_load.set()
    visitor.expect_results({"dropped.mkv": 2, "chosen.mkv": 3})


def test_a_folder_gives_its_files(visitor):
    visitor.open()
    for name, frames in {"study/10.mkv": 2, "study/9.mkv": 3, "study/more/9.mkv": 4}.items():
        visitor.write_clip(name, frames)
    for index in range(120):  # a browser lists 100 at a time
        visitor.write(f"study/frames/{index}.png", b"an image")
    (visitor.folder / "nothing").mkdir()
    visitor.drop(visitor.folder / "study", visitor.folder / "nothing", visitor.write_clip("beside.mkv", 5))
    visitor.expect_states(READY, READY, "holds 120 images", READY, "This folder is empty", READY)
    names = ["study/9.mkv", "study/10.mkv", "study/frames/", "study/more/9.mkv", "nothing/", "beside.mkv"]
    visitor.expect("#clips .name").to_have_text(names)
    visitor.expect_results({"study/9.mkv": 3, "study/10.mkv": 2, "study/more/9.mkv": 4, "beside.mkv": 5})
    visitor.expect("#lost").to_be_hidden()


def test_the_chooser_takes_several_files_and_the_same_name_again(visitor):
    visitor.open()
    files = [visitor.write_clip("monday/a.mkv", 2), visitor.write_clip("friday/a.mkv", 3)]
    for chosen in (files, files[:1], files[:1]):
        with visitor.page.expect_file_chooser() as chooser:
            visitor.page.locator("#drop").click()
        chooser.value.set_files(chosen)
    visitor.expect_states(READY, READY, READY, READY)
    visitor.expect_results({"a.mkv (2)": 3, "a.mkv (3)": 2, "a.mkv (4)": 2})
    visitor.page.locator(".choose").first.click()
    visitor.expect(".clip-name").to_have_text("a.mkv")
    visitor.expect(".viewer").to_have_attribute("data-frames", "2")


def test_names_stay_text_and_in_the_browser(visitor, server):
    visitor.open()
    visitor.page.set_viewport_size({"width": 375, "height": 700})
    names = ["<img src=x onerror=fail()>.mkv", f'{pages.ODD} "&amp;.MKV', "مريض\u202e.mkv", "DOE" * 70 + ".mkv"]
    bodies = []
    visitor.page.route(
        "**/page/result*", lambda route: (bodies.append(route.request.post_data_buffer), route.fallback())
    )
    for name in names:
        pages.drop(visitor.page, name, made.as_video())
    visitor.expect_states(*[READY] * 4)
    assert visitor.page.locator("#clips .name").all_text_contents() == names
    visitor.expect(".clip-name").to_have_text(names[-1])
    visitor.expect("img, #clips b").to_have_count(0)
    assert [b'filename="clip.mkv"' in body and b"DOE" not in body for body in bodies] == [True] * 4
    assert visitor.page.evaluate("document.documentElement.scrollWidth") <= 375


@pytest.mark.parametrize("kind", ["text/plain", "text/uri-list"])
def test_a_text_or_a_link_is_explained_and_not_followed(visitor, server, kind):
    visitor.open()
    visitor.drop(items=[{"mimeType": kind, "data": f"{server.url}/clip.mp4"}])
    visitor.expect("#hint").to_contain_text("a text or a link, not a file")
    assert (visitor.page.url, server.uploads) == (server.url, 0)
    visitor.drop(visitor.write_clip("a.mkv"))
    visitor.expect_states(READY)
    visitor.expect("#hint").to_be_hidden()


def test_a_file_that_goes_or_changes_while_it_waits_is_no_network_failure(visitor, server):
    visitor.open()
    server.may_predict.clear()
    files = [visitor.write_clip(f"{name}.mkv") for name in ("first", "moved", "changed", "last")]
    visitor.drop(*files)
    visitor.expect_states(PREDICTING, QUEUED, QUEUED, QUEUED)
    files[1].unlink()
    os.utime(files[2], (0, 10**9))
    server.may_predict.set()
    visitor.expect_states(READY, "moved or changed", "moved or changed", READY)


def test_the_page_outlasts_a_time_offline(visitor):
    visitor.open()
    visitor.drop(visitor.write_clip("before.mkv", 2))
    visitor.expect_states(READY)
    with visitor.offline():
        visitor.expect("#lost").to_contain_text("The connection to the server is lost")
        visitor.expect("#drop").to_be_visible()
        visitor.drop(visitor.write_clip("during.mkv", 3))
        visitor.expect_states(READY, OFFLINE)
        visitor.page.wait_for_timeout(3500)  # longer than all attempts for a clip would take
        visitor.expect_results({"before.mkv": 2})
    visitor.expect_results({"during.mkv": 3})
    visitor.expect("#lost").to_be_hidden()


def test_an_upload_that_is_cut_off_is_repeated(visitor, server):
    visitor.open()
    server.cuts = 1
    visitor.drop(visitor.write_clip("a.mkv", 2, padding=10**7))
    visitor.expect_results({"a.mkv": 2})
    assert server.uploads == 2


def test_a_clip_that_never_gets_through_does_not_hold_up_the_next(visitor, server):
    visitor.open()
    visitor.page.route("**/page/result*", lambda route: route.abort(), times=3)
    visitor.drop(visitor.write_clip("a.mkv", 2), visitor.write_clip("b.mkv", 3))
    visitor.expect_states("The connection broke off 3 times", READY)
    visitor.page.get_by_role("button", name="Try again").click()
    visitor.expect_results({"a.mkv": 2, "b.mkv": 3})


def test_a_busy_server_is_waited_for(visitor, server, monkeypatch):
    monkeypatch.setattr("medvid_deploy.serve.calls.MAX_CONCURRENT_REQUESTS", 1)
    visitor.open()
    server.may_predict.clear()
    visitor.drop(visitor.write_clip("a.mkv", 2))
    assert eventually(lambda: visitor.page.wait_for_timeout(1) or server.uploads == 1)
    with visitor.page.context.new_page() as tab:
        other = Visitor(tab, server, visitor.folder)
        tab.goto(server.url)
        other.drop(other.write_clip("b.mkv", 3))
        assert eventually(lambda: tab.wait_for_timeout(1) or server.uploads > 4)
        server.may_predict.set()
        other.expect_results({"b.mkv": 3})
    visitor.expect_results({"a.mkv": 2})


def test_a_failure_of_the_model_concerns_one_clip(visitor, server):
    forward, failures = server.model.forward, [ZeroDivisionError()]

    def fail_once(batch):
        if failures:
            raise failures.pop()
        return forward(batch)

    server.model.forward = fail_once
    visitor.open()
    visitor.drop(visitor.write_clip("a.mkv"), visitor.write_clip("b.mkv"))
    visitor.expect_states("The model failed on this clip (ZeroDivisionError)", READY)


def test_removing_a_clip_ends_its_prediction(visitor, server):
    visitor.open()
    server.may_predict.clear()
    visitor.drop(*(visitor.write_clip(f"{frames}.mkv", frames) for frames in (2, 3, 4)))
    visitor.expect_states(PREDICTING, QUEUED, QUEUED)
    visitor.page.get_by_role("button", name="Remove 2.mkv").click()
    visitor.expect_states(PREDICTING, QUEUED)
    visitor.expect(".clip-name").to_have_text("3.mkv")
    visitor.page.get_by_role("button", name="Remove all").click()
    assert eventually(lambda: os.listdir(server.folder) == [])
    visitor.expect("#shown").to_be_hidden()
    server.may_predict.set()
    visitor.drop(visitor.write_clip("5.mkv", 5))
    visitor.expect_results({"5.mkv": 5})


def test_leaving_with_unfinished_clips_is_asked_about(visitor, server):
    visitor.open()
    server.may_predict.clear()
    visitor.drop(visitor.write_clip("a.mkv"))
    visitor.page.locator(".choose").click()
    with visitor.page.expect_event("dialog") as dialog:
        visitor.page.close(run_before_unload=True)
    dialog.value.dismiss()
    server.may_predict.set()
    visitor.expect_states(READY)


def test_after_a_restart_at_the_same_address_the_queue_goes_on_with_the_new_limits(visitor, server):
    visitor.open(token="", password="sesame", megabytes=1)
    server.may_predict.clear()
    clips = [visitor.write_clip("a.mkv", 2), visitor.write_clip("b.mkv", 3), visitor.write_clip("c.mkv", 4, 10**6)]
    visitor.drop(*clips)
    visitor.expect_states(PREDICTING, QUEUED, "more than 1 MB")
    server.stop()
    visitor.expect_states(OFFLINE, OFFLINE, "more than 1 MB")
    server.may_predict.set()
    server.start(token="", password="sesame", megabytes=2)
    visitor.expect("#limits").to_contain_text("2 MB")
    visitor.page.get_by_role("button", name="Try again").click()
    visitor.expect_results({"a.mkv": 2, "b.mkv": 3, "c.mkv": 4})


@pytest.mark.parametrize("change", ["address", "password", "model"])
def test_a_restart_that_this_page_cannot_follow_is_the_reason_for_each_clip(visitor, server, change):
    options = {"token": "", "password": "sesame"} if change == "password" else {}
    visitor.open(**options)
    visitor.drop(visitor.write_clip("before.mkv", 2))
    visitor.expect_states(READY)
    server.stop()
    visitor.drop(visitor.write_clip("during.mkv"))
    visitor.expect_states(READY, OFFLINE)
    if change == "model":
        server.model = made.finder()  # under the same name, with other weights
    server.start(**options | {"address": {"token": "new"}, "password": {"password": "new"}, "model": {}}[change])
    reason = "another model" if change == "model" else f"new {change}"
    visitor.expect("#lost").to_contain_text(reason)
    visitor.drop(visitor.write_clip("after.mkv"))
    visitor.expect_states(READY, reason, reason)
    visitor.expect_results({"before.mkv": 2})
    assert server.uploads == 1


def test_prompts_belong_to_their_clip_and_outlast_a_restart(visitor, server):
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=("lv",))
    server.model = server.make_holdable(medvid_core.create_model("medivista-sam", outputs=[output], preset="tiny"))
    visitor.open()
    visitor.drop(visitor.write_clip("a.mkv", 2), visitor.write_clip("b.mkv", 3))
    visitor.expect_states(READY, READY)
    screen = visitor.page.locator(".screen")
    server.may_predict.clear()
    screen.click(position={"x": 100, "y": 100})
    visitor.expect_states(PREDICTING, READY)
    server.stop()
    screen.click(position={"x": 200, "y": 200})
    visitor.expect_results({"b.mkv": 3})
    server.may_predict.set()
    server.start()
    visitor.expect_states(READY, READY)
    visitor.expect(".screen circle").to_have_count(0)
    visitor.expect_results({"a.mkv": 2})
    visitor.expect(".screen circle").to_have_count(2)
