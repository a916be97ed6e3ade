"""The page without a browser: its tools, two tabs, and who is let in."""

import json
import re
import sys
import threading
import time
from contextlib import nullcontext
from fractions import Fraction
from types import SimpleNamespace

import av
import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid import open_dataset
from medvid.cli.main import main
from medvid.prediction.blocks import FrameBlock
from medvid_annotate import propagation, tracking
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.final_masks import read_final_mask
from medvid_annotate.indexing import open_project
from medvid_annotate.model import Sam2Loader
from medvid_annotate.page.editor import Editor
from medvid_annotate.page.edits import Edit
from medvid_annotate.page.pixels import from_runs, rasterise_stroke, to_runs
from medvid_core.data.readers import read_images, read_masks
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec

SIZE = (48, 64)


def square(frame):
    """Return left, top, right and bottom of the red square."""
    return [10 + frame, 8, 18 + frame, 16]


def write_videos(folder):
    """Write two videos of eight frames without loss, whose pixels are twice as wide as high."""
    folder.mkdir()
    for number in range(2):
        with av.open(str(folder / f"clip{number}.mov"), "w") as file:
            stream = file.add_stream("png", rate=10, width=SIZE[1], height=SIZE[0], pix_fmt="rgb24")
            stream.codec_context.sample_aspect_ratio = Fraction(2)
            for frame in range(8):
                image, (left, top, right, bottom) = np.full((*SIZE, 3), 60 + number, np.uint8), square(frame)
                image[top:bottom, left:right] = 255, 0, 0
                file.mux(stream.encode(av.VideoFrame.from_ndarray(image, "rgb24")))
            file.mux(stream.encode())


def stand_in(monkeypatch, hold):
    """Replace SAM 2 by a model that finds red, is unsure on frame 5, and waits on frame 3 while a file exists.

    It takes a single click beside the red for all that is not red.
    """

    def is_vague(prompt, image):
        if "box" in prompt or len(prompt.get("points", ())) != 1:
            return False
        x, y = prompt["points"][0].int()
        return image[y, x, 0] < 200

    def follow(image, frames, prompts, **_):
        for frame in frames:
            while frame == 3 and hold.exists():
                time.sleep(0.01)
            logits, each = torch.where(image(frame)[..., 0] > 200, 9.0, -9.0), torch.ones(len(prompts))
            quality = each * (0.2 if frame == 5 else 1)
            signs = torch.tensor([-1 if is_vague(prompt, image(frames[0])) else 1 for prompt in prompts])
            yield SimpleNamespace(logits=signs[:, None, None] * logits, present=each * 9, quality=quality)

    monkeypatch.setattr(Sam2Loader, "load", lambda self, *_: SimpleNamespace(follow=follow))


def save_model(path):
    output = OutputSpec(name="mask", task="segmentation", classes=("background", "square", "floor"))
    medvid.save_model(medvid.create_model("unet", outputs=[output]), path)
    return path


def stand_in_for_training(monkeypatch):
    """Let any model find the red square and the lowest rows. It is least sure of frame 4, and more so in clip1."""

    def masks(self, case, windows):
        maps = torch.zeros(case.frames, 3, *SIZE)
        maps[:, 1] = torch.tensor(read_images(case.streams["video"], range(case.frames))[..., 0] > 200)
        maps[:, 2, 40:] = 1
        maps[4] *= 0.55 if case.case_id == "clip1" else 0.9
        maps[:, 0] = 1 - maps.sum(1)
        yield FrameBlock(list(range(case.frames)), maps, torch.eye(3), SIZE)

    monkeypatch.setattr(medvid.Predictor, "masks", masks)


def editor_of(folder):
    return Editor(open_project(folder / "videos", folder / "out"))


@pytest.fixture
def editor(tmp_path, monkeypatch):
    write_videos(tmp_path / "videos")
    stand_in(monkeypatch, tmp_path / "hold")
    editor = editor_of(tmp_path)
    editor.add_class("nodule")
    yield editor
    (tmp_path / "hold").unlink(missing_ok=True)
    editor.propagation_worker.stop(wait=True)


def use(editor, tool, *path, frame=0, label=1, shown=None, **more):
    """Use a tool on the first video, as a tab that shows the frame would, and return what it shows next."""
    shown = shown or editor.frame(0, frame)
    seen = {number: layer["runs"] or [] for number, layer in enumerate(shown["layers"], 1)}
    editor.edit(Edit(tool, label, list(path), seen=seen, revision=shown["revision"], **more), 0, frame)
    return editor.frame(0, frame)["layers"][label - 1]


def finish(editor):
    while editor.propagation_worker.is_running:
        time.sleep(0.01)
    assert editor.propagation_worker.state()["problem"] == ""
    return editor.state("", 0)["origins"]


def followed(editor):
    use(editor, "box", (10, 8), (18, 16))
    editor.follow(0)
    return finish(editor)


def test_runs_lose_nothing():
    random = np.random.default_rng(0)
    for share in (0, 0.3, 0.9, 1):
        mask = random.random((5, 7)) < share
        assert np.array_equal(from_runs(to_runs(mask), mask.shape), mask)
    assert to_runs(np.array([[True, False, False]])) == [0, 1, 2]
    with pytest.raises(DataError, match="does not fit"):
        from_runs([1, 10**12], SIZE)


def test_the_brush_is_round_on_the_screen():
    rows, columns = np.nonzero(rasterise_stroke([(10.5, 10.5)], 4, SIZE, 2))
    assert (rows.min(), rows.max(), columns.min(), columns.max()) == (6, 14, 8, 12)
    assert np.argwhere(rasterise_stroke([(-9, 3.5), (2.5, 3.5)], 0.5, SIZE, 1)).tolist() == [[3, 0], [3, 1], [3, 2]]
    assert np.argwhere(rasterise_stroke([(5.01, 7.01)], 0.5, SIZE, 1)).tolist() == [[7, 5]]


def test_clicks_are_stored_before_the_model_answers(editor, tmp_path):
    assert editor.video(0) == {"width": 64, "height": 48, "aspect": 2, "fps": 10}
    with pytest.raises(DataError, match="Click inside the object first"):
        use(editor, "outside", (1, 1))
    assert use(editor, "inside", (12.5, 9.5))["pending"]
    assert editor_of(tmp_path).project.drawing("clip0", 0).marks[0].points == ((12, 9),)
    editor.segment(0, 0)
    layer = editor.frame(0, 0)["layers"][0]
    assert (layer["pending"], layer["origin"], from_runs(layer["runs"], SIZE).sum()) == (False, "prompted", 64)
    use(editor, "box", (9, 7), (20, 20))
    use(editor, "box", (40, 30), (50, 40))
    assert sorted(use(editor, "box", (10, 8), (18, 16))["boxes"]) == [[10, 8, 18, 16], [40, 30, 50, 40]]
    assert use(editor, "clear")["origin"] == "none"


def test_what_is_drawn_while_following_stays(editor, tmp_path):
    use(editor, "box", (10, 8), (18, 16))
    (tmp_path / "hold").touch()
    editor.follow(0)
    with pytest.raises(ConfigError, match="clip0 is still being followed"):
        editor.follow(0)
    drawn = use(editor, "brush", (40.5, 30.5), frame=7)["runs"]
    (tmp_path / "hold").unlink()
    assert finish(editor)[::7] == "pd"
    assert editor.frame(0, 7)["layers"][0]["runs"] == drawn
    with pytest.raises(DataError, match="clicks do not replace it"):
        use(editor, "inside", (20, 10), frame=7)


def test_masks_appear_while_they_are_followed(editor, tmp_path):
    use(editor, "box", (10, 8), (18, 16))
    (tmp_path / "hold").touch()
    editor.follow(0)
    while editor.propagation_worker.state()["done"] < 3:
        time.sleep(0.01)
    state = editor.state("", 0)
    assert state["origins"] == "pmmuuuuu"
    assert re.fullmatch(r"clip0: 3 of 8 frames, about \d+ \w+ left", state["job"]["text"])
    assert from_runs(editor.frame(0, 2)["layers"][0]["runs"], SIZE)[8:16, 12:20].all()
    assert editor.frame(1, 2)["layers"][0]["runs"] is None
    with pytest.raises(DataError, match="before you delete a class"):
        editor.delete_class(1)


def test_masks_stay_in_view_while_they_are_replaced(editor):
    followed(editor)
    before = editor.frame(0, 2)
    editor.project.store("clip0").update_record(unfinished=True)
    assert editor.frame(0, 2) == before


def test_a_click_waits_for_the_frame_that_is_being_followed(editor, monkeypatch):
    inside, counts = set(), []

    def follow(image, frames, prompts):
        for _ in frames:
            inside.add(threading.get_ident())
            time.sleep(0.03)
            counts.append(len(inside))
            inside.discard(threading.get_ident())
            yield SimpleNamespace(logits=torch.ones(1, *SIZE), present=torch.ones(1), quality=torch.ones(1))

    monkeypatch.setattr(Sam2Loader, "load", lambda self: SimpleNamespace(follow=follow))
    use(editor, "box", (10, 8), (18, 16))
    editor.follow(0)
    while editor.propagation_worker.is_running:
        editor.segment(0, 0)
    assert len(counts) > 8
    assert set(counts) == {1}


def test_an_edit_for_a_deleted_class_does_not_go_to_the_next(editor):
    editor.add_class("vessel")
    stale = editor.frame(0, 0)
    editor.delete_class(1)
    with pytest.raises(DataError, match="just been deleted"):
        use(editor, "brush", (5.5, 5.5), shown=stale)
    assert use(editor, "brush", (5.5, 5.5))["origin"] == "drawn"


def test_a_stale_tab_neither_deletes_nor_renames_the_next_class(editor):
    editor.add_class("vessel")
    stale = editor.state("", 0)["revision"]
    editor.delete_class(1, stale)
    for change in (lambda: editor.delete_class(1, stale), lambda: editor.rename_class("cyst", 1, stale)):
        with pytest.raises(DataError, match="just been deleted"):
            change()
    assert editor.project.classes == ("vessel",)


def test_accepting_says_nothing_of_a_class_that_the_tab_has_not_seen(editor):
    followed(editor)
    stale = editor.frame(0, 2)
    editor.add_class("vessel")
    use(editor, "accept", frame=2, shown=stale)
    assert [layer["origin"] for layer in editor.frame(0, 2)["layers"]] == ["drawn", "none"]


def test_a_click_that_selects_most_of_the_picture_gives_no_mask(editor):
    use(editor, "inside", (40, 30))
    with pytest.raises(DataError, match="Drag a box"):
        propagation.propagate_video(editor.project, "clip0")
    with pytest.raises(DataError, match=r"was not kept\. Drag a box"):
        editor.segment(0, 0)
    assert (editor.state("", 0)["origins"], editor.state("", 0)["undo"]) == ("u" * 8, False)
    followed(editor)
    use(editor, "inside", (60, 44), frame=3)  # far from the model's mask, it stands for another object
    with pytest.raises(DataError, match="Drag a box"):
        editor.segment(0, 3)
    assert editor.frame(0, 3)["layers"][0]["origin"] == "model"


def test_following_withdraws_a_vague_click_and_goes_on(editor):
    use(editor, "box", (10, 8), (18, 16))
    use(editor, "inside", (40, 30), frame=6)
    editor.follow(0)
    editor.propagation_worker._thread.join()
    problem = editor.propagation_worker.state()["problem"]
    assert all(fact in problem for fact in ("frame 6", "most of the image", "not kept"))
    assert editor.state("", 0)["origins"] == "pmmmm?mm"
    assert editor.undo_or_redo("", is_undo=True) == {"video": 0, "frame": 0}


def test_a_vague_click_in_the_users_file_is_named_and_stays(editor, tmp_path):
    prompt = {"case": "clip0", "frame": 2, "class": "nodule", "points": [[40, 30]]}
    (tmp_path / "prompts.json").write_text(json.dumps({"prompts": [prompt]}))
    editor = Editor(open_project(tmp_path / "out", prompts=tmp_path / "prompts.json"))
    editor.follow(0)
    editor.propagation_worker._thread.join()
    problem = editor.propagation_worker.state()["problem"]
    assert all(fact in problem for fact in ("frame 2", "most of the image", "not one object"))
    assert editor.project.keyframes("clip0") == [2]


@pytest.mark.parametrize("margin", [0, 40])
@pytest.mark.parametrize(("side", "is_refused"), [(11, False), (22, True)])
def test_a_small_sector_on_a_large_screen_is_most_of_the_picture(margin, side, is_refused):
    image = torch.full((*SIZE, 3), margin, dtype=torch.uint8)
    image[10:34, 10:34] = 120
    logits = torch.full((1, *SIZE), -9.0)
    logits[0, 11 : 11 + side, 11 : 11 + side] = 9
    answer = SimpleNamespace(logits=logits, present=torch.ones(1), quality=torch.ones(1))
    model = SimpleNamespace(follow=lambda *_: iter([answer]))
    click = Drawing((ObjectMark(1, points=((15, 15),), positive=(True,)),))
    with pytest.raises(DataError, match="Drag a box") if is_refused else nullcontext():
        next(tracking.track_objects(model, lambda _: image, range(1), click))


def test_corrections_and_undo(editor):
    assert followed(editor) == "pmmmm?mm"
    assert [item["frame"] for item in editor.state("", 0)["review"]] == [5]
    before = from_runs(editor.frame(0, 2)["layers"][0]["runs"], SIZE)
    assert use(editor, "outside", (19.5, 15.5), frame=2)["points"] == [(19.5, 15.5, False)]
    editor.segment(0, 2)
    changed = from_runs(editor.frame(0, 2)["layers"][0]["runs"], SIZE) != before
    assert (changed[15, 19], changed[:13].any(), changed[:, :17].any()) == (True, False, False)
    spread = editor.frame(0, 5)["layers"][0]["runs"]
    assert use(editor, "accept", frame=5)["runs"] == spread
    assert use(editor, "nothing", frame=5)["runs"] == [48 * 64]
    assert editor.undo_or_redo("", is_undo=True) == {"video": 0, "frame": 5}
    assert editor.frame(0, 5)["layers"][0]["runs"] == spread
    editor.undo_or_redo("", is_undo=False)
    assert not read_final_mask(editor.project, "clip0", 5)[0].any()
    saved = editor.save()["summary"]
    assert "1 drawn and 7 model-labelled frames" in saved
    assert "not been followed in clip0" in saved


@pytest.mark.parametrize("tool", ["accept", "nothing", "brush", "inside"])
def test_undo_brings_back_the_mask_of_the_model(editor, tool):
    origins, before = followed(editor), editor.frame(0, 5)
    use(editor, tool, (30.5, 30.5), frame=5)
    for back in (True, False, True):
        editor.undo_or_redo("", is_undo=back)
    assert editor.frame(0, 5) == before | {"revision": editor.state("", 0)["revision"]}
    assert editor.state("", 0)["origins"] == origins
    assert "are up to date" in editor.state("", 0)["advice"]
    assert "0 drawn and 8 model-labelled frames" in editor.save()["summary"]


def test_the_shown_command_reads_what_was_saved(editor):
    followed(editor)
    assert "accept or correct some in clip0" in editor.save()["summary"]
    drawn = use(editor, "brush", (40.5, 30.5), frame=3)["runs"]
    folder = editor.save()["command"].partition("--data ")[2].strip("'\"")
    (case,) = open_dataset(folder).cases
    assert list(case.model_labelled) == [0, 1, 2, 4, 5, 6, 7]
    assert to_runs(read_masks(case.streams["mask"], [3], SIZE)[0] == 1) == drawn


def test_one_class_says_nothing_about_the_others(editor):
    editor.add_class("vessel")
    use(editor, "brush", (5.5, 5.5), radius=0.5)
    assert [layer["origin"] for layer in editor.frame(0, 0)["layers"]] == ["drawn", "none"]
    assert "Nobody has looked for vessel" in editor.save()["summary"]
    use(editor, "brush", (7.5, 5.5), radius=0.5, label=2)
    mask, origin = read_final_mask(editor.project, "clip0", 0)
    assert (origin, mask[5, 5:8].tolist(), mask.sum()) == ("drawn", [1, 0, 2], 3)
    use(editor, "clear", label=2)
    assert [layer["origin"] for layer in editor.frame(0, 0)["layers"]] == ["drawn", "none"]


def test_a_tab_does_not_replace_what_it_has_not_seen(editor):
    stale = editor.frame(0, 0)
    use(editor, "brush", (5.5, 5.5), radius=0.5, tab="a")
    with pytest.raises(DataError, match="another tab"):
        use(editor, "nothing", shown=stale, tab="b")
    layer = use(editor, "brush", (9.5, 5.5), radius=0.5, shown=stale, tab="b")
    assert np.argwhere(from_runs(layer["runs"], SIZE)).tolist() == [[5, 5], [5, 9]]
    with pytest.raises(DataError, match="another tab"):
        editor.undo_or_redo("a", is_undo=True)


def test_a_mask_that_was_edited_in_another_program_is_kept(editor):
    followed(editor)
    path = editor.project.folder.mask_path("clip0", 4)
    with Image.open(path) as image:
        image.putpixel((60, 40), 1)
        image.save(path)
    use(editor, "nothing", frame=4)
    editor.undo_or_redo("", is_undo=True)
    assert read_final_mask(editor.project, "clip0", 4)[0][40, 60] == 1


def test_only_the_page_itself_is_answered(editor):
    for name in ("starlette", "httpx2"):
        pytest.importorskip(name)
    from starlette.testclient import TestClient

    from medvid_annotate.page.routes import create_app

    client = TestClient(create_app(editor, "secret"), "http://127.0.0.1:7861")
    for path in ("/", "/api/state", "/secre/", "/secret2/api/state", "/é/"):
        assert client.get(path).status_code == 403
    for headers in ({"host": "rebound.example"}, {"origin": "http://127.0.0.1:8000"}):
        assert client.post("/secret/api/stop", headers=headers).status_code == 403
    assert client.get("/secret/routes.py").status_code == 404
    assert client.get("/secret/page.js").headers["content-type"].startswith("text/javascript")
    image = client.get("/secret/api/videos/0/frames/7/image")
    assert (image.content[1:4], image.headers["cache-control"]) == (b"PNG", "no-store")
    assert "no frame 8" in client.get("/secret/api/videos/0/frames/8").text
    for body, said in (
        ({"tool": "knife", "label": 1}, "cannot be understood"),
        ({"tool": "box", "label": 1}, "needs a position"),
        ({"tool": "nothing", "label": 2}, "no such class"),
        ({"tool": "inside", "label": 1, "path": [[99, 1]]}, "outside the frame"),
    ):
        answer = client.post("/secret/api/videos/0/frames/0", json=body)
        assert answer.is_client_error
        assert said in answer.text
    assert "No frame has a mask" in client.post("/secret/api/save").text


def test_without_its_libraries_the_page_says_how_to_install_them(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(SystemExit):
        main(["annotate", str(tmp_path), "--page"])
    assert "[page]" in capsys.readouterr().err


def test_a_record_of_another_form_is_named(editor):
    store = editor.project.store("clip0")
    store.update_record(drawn="all")
    with pytest.raises(DataError, match=r"record\.json is damaged: Expected `array`"):
        store.record()
