"""The parts of the page that need no browser: answers, limits, the guard, and what stays on disk."""

import asyncio
import base64
import gzip
import html
import io
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path

import av
import nibabel
import numpy as np
import psutil
import pytest
import torch
from PIL import Image, ImageDraw
from pydicom import uid

import medvid
import medvid_core
from medvid.cli.main import main
from medvid.media.formats import list_clip_suffixes
from medvid.media.text import iterate_redacted_frames
from medvid.prediction.colours import palette
from medvid.testing.parity import load_module
from medvid_core import Task
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_deploy.serve import command, server, workspace
from medvid_deploy.serve.clips import UploadedClip
from medvid_deploy.serve.guard import Guard
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.page import add_gesture, read_gestures, render_heading
from medvid_deploy.serve.page_routes import RESULT, STATUS, create_page
from medvid_deploy.serve.service import InferenceService
from medvid_standard.formats import nifti

ROOT = Path(__file__).parents[3]
write_dicom = load_module(ROOT / "plugins/standard/tests/formats/test_dicom.py").write
Y, X = np.mgrid[:128, :128]
SECTOR = (np.hypot(Y - 20, X - 64) < 100) & (abs(np.arctan2(X - 64, Y - 20)) < 0.6)
WIDTHS = (16, 14, 12, 14)
"""Half the width of a bright ellipse in each frame, in pixels; half its height is 28."""


def ellipse(width: int) -> np.ndarray:
    return np.hypot((X - 64) / width, (Y - 80) / 28) < 1


def cine(widths=WIDTHS) -> np.ndarray:
    """Speckle in a sector, a beating ellipse, and a name in the corner."""
    video = np.random.default_rng(0).integers(20, 90, (len(widths), 128, 128), np.uint8) * SECTOR
    for frame, width in zip(video, widths, strict=True):
        frame[ellipse(width)] = 220
    name = Image.new("1", (128, 128))
    ImageDraw.Draw(name).text((2, 2), "DOE JO", fill=1, font_size=11)
    video[:, np.asarray(name)] = 140
    return video


def as_video(kind: str = "matroska", codec: str = "ffv1", frames: np.ndarray | None = None) -> bytes:
    frames, file = cine() if frames is None else frames, io.BytesIO()
    with av.open(file, "w", format=kind) as container:
        stream = container.add_stream(codec, rate=25)
        stream.height, stream.width = frames.shape[1:]
        for frame in (*(av.VideoFrame.from_ndarray(each, format="gray") for each in frames), None):
            container.mux(stream.encode(frame))
    return file.getvalue()


def as_dicom(folder: Path, widths=WIDTHS, **tags) -> bytes:
    file = write_dicom(folder / "cine", cine(widths), **{"Modality": "US", "FrameTime": 100, **tags})
    content = file.read_bytes()
    file.unlink()
    return content


def finder(name: str = "lv") -> torch.nn.Module:
    """A model that outlines what is bright."""
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=(name,))
    model = medvid_core.create_model("unet", outputs=[output], preset="tiny")
    model.medvid = replace(model.medvid, size=(128, 128), clip=replace(model.medvid.clip, mean=(0.7,), std=(1.0,)))
    model.forward = lambda batch: {"mask": 50 * batch["video"][:, :, :1]}
    return model


def words(page: str) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", page)).split())


def frames_of(page: str) -> np.ndarray:
    content = base64.b64decode(re.search(r'base64,([^"]+)', page)[1])
    with av.open(io.BytesIO(content)) as container:
        return np.stack([frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]).astype(int)


@pytest.fixture
def answer(tmp_path):
    """Answer a clip; whatever happens, no file may stay."""

    def answer(model, clip: UploadedClip, **limits) -> str:
        try:
            return InferenceService(model, tmp_path, Limits(**limits)).answer(clip)
        finally:
            assert os.listdir(tmp_path) == []

    return answer


@pytest.fixture
def held(tmp_path, monkeypatch):
    """The files that are open or mapped whenever their folder is about to be removed."""
    found, cleanup, me = [], tempfile.TemporaryDirectory.cleanup, psutil.Process()

    def looking(folder):
        if folder.name.startswith(str(tmp_path)):
            files = (*me.open_files(), *getattr(me, "memory_maps", tuple)())  # macOS lists no maps
            found.append([file.path for file in files if Path(folder.name).name in file.path])
        cleanup(folder)

    monkeypatch.setattr(tempfile.TemporaryDirectory, "cleanup", looking)
    return found


def as_nifti(frames: np.ndarray) -> bytes:
    return nibabel.Nifti1Image(frames.T, np.eye(4)).to_bytes()


@pytest.mark.parametrize("name", ["clip.mkv", "clip.nii", "clip.nii.gz", "clip.dcm"])
def test_no_clip_stays_open(answer, held, tmp_path, monkeypatch, name):
    monkeypatch.setattr("medvid_deploy.serve.view.MIN_SIDE_PX", 128)
    volume = as_nifti(cine())
    made = {".mkv": as_video(), ".nii": volume, ".gz": gzip.compress(volume), ".dcm": as_dicom(tmp_path)}
    answer(finder(), UploadedClip(name, made[Path(name).suffix]))
    assert held == [[]]
    assert nifti.opening.open_volume.cache_info().currsize == 0


def test_nor_after_an_error_in_its_reader(answer, held, monkeypatch):
    monkeypatch.setattr(
        "medvid_deploy.serve.view.iterate_redacted_frames", lambda case, _: iterate_redacted_frames(case, [99])
    )
    with pytest.raises(DataError):
        answer(finder(), UploadedClip("clip.nii", as_nifti(cine())))
    assert held == [[]]


@pytest.mark.parametrize(
    ("widths", "milliseconds", "reason"),
    [
        ((16, 15, 14, 13), 40, "too short to hold a whole beat"),
        ((16, 15, 14, 13, 12, 11), 40, "only part of a beat"),
        ((16, 16, 16, 15, 14, 13, 12, 11, 11, 11), 25, ""),  # from end diastole to end systole, as in CAMUS
        ((14, 15, 16, 15, 13, 12, 13, 14), None, ""),
        ((14, 15, 16, 14, 12, 13, 14, 15), None, "does not change as"),
    ],
)
def test_an_ejection_fraction_needs_a_beat(answer, tmp_path_factory, monkeypatch, widths, milliseconds, reason):
    monkeypatch.setattr("medvid_deploy.serve.view.MIN_SIDE_PX", 128)
    timing = {"FrameTime": milliseconds} if milliseconds else {}
    file = write_dicom(tmp_path_factory.mktemp("beat") / "cine", cine(widths), Modality="US", **timing)
    text = words(answer(finder(), UploadedClip("clip", file.read_bytes())))
    assert reason in text
    assert ("% Ejection fraction" in text) == (not reason)


def test_what_unpacks_to_much_is_refused_before_it_is_read(answer, tmp_path, monkeypatch):
    monkeypatch.setattr("medvid_deploy.serve.clips.find_loose_videos", lambda path: pytest.fail("It was read."))
    large, small = as_nifti(np.zeros((8, 128, 128))), as_nifti(cine())
    deflated = as_dicom(tmp_path, syntax=uid.DeflatedExplicitVRLittleEndian)
    padded = deflated[:144] + b"\2\0\2\1OB\0\0" + (70_000).to_bytes(4, "little") + bytes(70_000) + deflated[144:]
    model = finder()
    for name, content, sentence in [
        ("clip.nii.gz", gzip.compress(large[:9999]), "Unpacked, the file has more than 1 MB"),
        ("clip.nii.gz", gzip.compress(small + bytes(10**6)), "Unpacked, the file has more than 1 MB"),
        ("clip.nii.gz", gzip.compress(small)[:-99], "truncated"),
        ("clip.dcm", padded, "deflated"),
        ("clip.dcm", padded[132:], "deflated"),  # without a preamble
    ]:
        with pytest.raises(DataError, match=sentence):
            answer(model, UploadedClip(name, content), megabytes=1)


def test_a_dicom_cine_gets_overlay_and_measurements_in_units_and_loses_its_name(answer, tmp_path):
    beat = (16, 16, 15, 13, 12, 14, 15)
    page = answer(finder(), UploadedClip("clip", as_dicom(tmp_path, beat, PixelSpacing=[1.5, 1.0])))
    text, first = words(page), frames_of(page)[0]
    assert f"Area of lv {ellipse(12).sum() * 1.5:,.0f} to {ellipse(16).sum() * 1.5:,.0f} mm²" in text
    fraction, largest = re.search(r"(\d+) % Ejection fraction (\d+) ml End-diastolic volume", text).groups()
    assert int(fraction) == pytest.approx(100 * (1 - (12 / 16) ** 2), abs=3)
    assert int(largest) == pytest.approx(4 / 3 * np.pi * 16**2 * 42 / 1000, rel=0.06)
    assert "end diastole, frame 0 end systole, frame 4" in text
    assert "does not name its view" in text
    assert re.search(r"biased: ejection fraction, end-diastolic volume[^.]*, area of lv\.", text)
    assert re.search(r"blacked out\. They cover [\d.]+ % of the image, and include", text)
    assert np.abs(first[480, 256] - (0.68 * 220 + 0.32 * palette(1)[1])).max() < 12
    assert np.abs(first[768 + 480, 256] - 220).max() < 12  # the lower half has no overlay
    assert max(first[:90, :180].max(), first[774:855, :180].max()) < 40


def test_without_a_scale_there_are_no_units_and_names_are_only_text(answer):
    page = answer(finder(), UploadedClip("clip.mkv", as_video()))
    assert f"lv {ellipse(12).sum():,} to {ellipse(16).sum():,} pixels" in words(page)
    assert not re.search(r"[cm]m²|\bml\b|\bmm\b", words(page))
    assert cine()[0, :10, :45].max() > 100  # the name
    assert frames_of(page)[0, :60, :180].max() < 40
    model = finder("<img src=x>")
    for page in (
        answer(model, UploadedClip("clip.mkv", as_video())),
        render_heading(model.medvid, "<img src=x>", False),
    ):
        assert "<img" not in page
        assert "ejection" not in page


class Strangers(Task):
    """Says nothing about itself but its columns."""

    numeric = True

    def columns(self, output, case):
        return {"true/it": np.nan, "predicted/it": float(case.predicted[output.name].sum())}

    def frame_columns(self, output, predicted, true):
        return {"true/it": float(true), "predicted/it": float(predicted[0])}


@pytest.mark.parametrize(
    ("task", "classes", "raw", "shown"),
    [
        ("classification", "ab", [[0.0, 1.0]], "b Predicted it b 73 % a 27 %"),
        ("multilabel", "ab", [[0.0, 1.0]], "b 73 % a 50 %"),
        ("ordinal", "abc", [[9.0, -9.0]], "b Predicted it"),
        ("regression", "a", [[57.5]], "57.5 Predicted it"),
        ("anomaly", "a", [[0.0, 1, 2, 3]], "-cursor"),
        ("frame_classification", "ab", [[[0.0, 1.0]] * 4], "b 0 s to 0.16 s"),
        ("points", "a", [[[[0.5, 0.5]]] * 4], "-cursor"),
        ("of-a-clip", "a", [[4.25]], "4.25 Predicted it"),
        ("of-a-frame", "a", [[[1.0], [2], [3], [4]]], "-cursor"),
    ],
)
def test_every_task_is_shown(answer, monkeypatch, task, classes, raw, shown):
    for name, belongs_to in (("of-a-clip", "clip"), ("of-a-frame", "frame")):
        monkeypatch.setitem(registry().tasks, name, type("Own", (Strangers,), {"belongs_to": belongs_to})())
    model = finder()
    model._forward_hooks.clear()  # they check for masks
    output = medvid_core.OutputSpec(name="it", task=task, classes=tuple(classes))
    model.medvid = replace(model.medvid, outputs=(output,), frames=4)
    model.forward = lambda batch: {"it": torch.tensor(raw)}
    monkeypatch.setattr("medvid_deploy.serve.view.MIN_SIDE_PX", 128)
    page = answer(model, UploadedClip("clip.mkv", as_video()))
    assert shown in (page if shown == "-cursor" else words(page))
    assert (np.ptp(frames_of(page)[0, 64, 64]) > 60) == (task == "points")


def test_what_cannot_be_used_gets_a_sentence(answer, tmp_path, tmp_path_factory):
    volume = nibabel.Nifti1Image(np.zeros((8, 8, 9), np.uint8), np.eye(4)).to_bytes()
    neighbour = tmp_path_factory.mktemp("private") / "other.ts"
    neighbour.write_bytes(as_video("mpegts", "mpeg2video"))
    playlist = f"#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXTINF:1,\n{neighbour}\n#EXT-X-ENDLIST\n"
    model = finder()
    for name, content, limits, sentence in [
        ("clip", b"%PDF-1.7", {}, "cannot read this kind of file"),
        ("clip.mp4", b"", {}, "damaged, or is no video"),
        ("clip.mp4", playlist.encode(), {}, "damaged, or is no video"),
        ("clip.mp4", b"ffconcat version 1.0\nfile clip.mp4\n", {}, "damaged, or is no video"),
        ("clip.mp4", as_video("nut"), {}, "damaged, or is no video"),  # FFmpeg reads it, but the page need not
        ("clip.dcm", as_dicom(tmp_path)[:-9999], {}, "DICOM"),
        ("clip.dcm", as_dicom(tmp_path, syntax=uid.DeflatedExplicitVRLittleEndian), {}, "deflated"),
        ("clip.dcm", as_dicom(tmp_path), {"side": 127}, "128 × 128 pixels"),
        ("clip.mkv", as_video(), {"side": 127}, "Scale it down"),
        ("clip.mkv", as_video(), {"frames": 3}, "Shorten it"),
        ("clip.nii.gz", gzip.compress(volume), {"frames": 8}, "more than 8 frames"),
        ("clip.nii", volume[:400], {}, "The NIfTI file "),
        ("clip.nii", as_nifti(np.zeros((4, 3, 8, 8), np.uint8)), {}, "holds 3 slices"),
        ("clip.dcm", as_dicom(tmp_path, SliceVector=[1, 2] * (len(WIDTHS) // 2)), {}, "holds 2 slices"),
    ]:
        with pytest.raises(DataError, match=sentence) as refusal:
            answer(model, UploadedClip(name, content), **limits)
        assert str(tmp_path) not in str(refusal.value)
    assert "4 frames" in answer(model, UploadedClip("clip.mkv", as_video()), frames=4, side=128)


def test_a_long_video_is_refused_before_it_is_decoded(answer, monkeypatch):
    monkeypatch.setattr("medvid_deploy.serve.clips.find_loose_videos", lambda path: pytest.fail("It was read."))
    with pytest.raises(DataError, match="more than 5 frames"):
        answer(
            finder(),
            UploadedClip("clip.ts", as_video("mpegts", "mpeg2video", np.zeros((40, 16, 16), np.uint8))),
            frames=5,
        )


def test_reasons_are_in_words_for_one_clip(answer, tmp_path):
    video, model = as_video(frames=np.tile(cine(), (10, 1, 1))), finder()
    copy = "Copy it again from its source, or leave it out."
    for name, content, limits, ending in [
        ("clip.mkv", video[: len(video) // 2], {}, "has no end: it is truncated. Copy it again from its source."),
        ("clip.dcm", as_dicom(tmp_path)[:-9999], {}, f"it is truncated or damaged. {copy}"),
        ("clip.dcm", as_dicom(tmp_path, (16,)), {}, "or a cine as a video."),
        ("clip.dcm", as_dicom(tmp_path, SliceVector=[1, 2, 1, 2]), {}, "takes one cine. Export one slice."),
        (
            "clip.nii",
            as_nifti(cine())[:999],
            {},
            f"ends before its 4 frames do: it is truncated. {copy}",
        ),
        ("clip.nii", bytes(999), {}, f"cannot be read: it is truncated, damaged or not a NIfTI file. {copy}"),
        ("clip.mkv", as_video(), {"frames": 3}, "The clip has more than 3 frames. Shorten it."),
        ("clip.mkv", as_video(), {"side": 99}, "the server takes 99 a side. Scale it down."),
        ("clip", b"%PDF-1.7", {}, " ".join(list_clip_suffixes())),
    ]:
        with pytest.raises(DataError) as refusal:
            answer(model, UploadedClip(name, content), **limits)
        assert str(refusal.value).endswith(ending)
        assert "clip." not in str(refusal.value)


def test_a_program_gets_the_advice_that_a_visitor_does_not(tmp_path):
    trial = InferenceService(finder(), tmp_path, Limits(frames=3))
    with pytest.raises(DataError, match=r"Shorten it\.$"):
        trial.answer(UploadedClip("clip.mkv", as_video()))
    with pytest.raises(DataError, match="raise --max-frames"), trial.acquire_model(threading.Event()):
        trial.limits.check(4, 8, 8)


def test_remarks_are_in_words_for_one_clip(answer, monkeypatch):
    monkeypatch.setattr("medvid_deploy.serve.view.MIN_SIDE_PX", 128)
    model = finder()
    model.medvid = replace(model.medvid, fps=(1.0,))
    text = words(answer(model, UploadedClip("clip.mkv", as_video(frames=0 * cine()))))
    assert "far from the rate of this clip (25)" in text
    assert "The frames are black" in text
    assert not re.search("dataset=|data set|255", text)


@pytest.mark.slow
def test_prepared_videos_and_features_are_not_kept(answer, held, tmp_path_factory, monkeypatch):
    cache = tmp_path_factory.mktemp("cache")
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    label = medvid_core.OutputSpec(name="label", task="classification", classes=("a", "b"))
    probe = medvid_core.create_model("probe", outputs=[label], preset="tiny", tuning="frozen")
    walker = medvid_core.create_model("cnn", outputs=[label], preset="tiny")
    gait = {"name": "medvid-two-stream/gait", "person": "background", "size": 48}
    walker.medvid = replace(walker.medvid, preprocess=gait)
    case = medvid.open_dataset("gait-phantom", patients=2).cases[0]
    frames = medvid_core.data.readers.read_images(case.streams["video"], range(case.frames))[..., 1].copy()
    file = tmp_path_factory.mktemp("clip") / "clip.mkv"
    file.write_bytes(as_video(frames=frames))
    for model in (probe, walker):
        assert "<meter" in answer(model, UploadedClip("clip.mkv", file.read_bytes()))
        assert not list(cache.glob("medvid/prepared"))
        medvid.predict(model, file, tmp_path_factory.mktemp("out"), video=False)
        shutil.rmtree(cache / "medvid/prepared")  # the control: predict itself keeps them
    assert held
    assert not any(held)


@pytest.mark.slow
def test_a_model_that_needs_prompts_shows_the_clip_to_point_at(answer):
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=("lv",))
    model, clip = (
        medvid_core.create_model("sam2-video", outputs=[output], preset="tiny"),
        UploadedClip("clip.mkv", as_video()),
    )
    page = answer(model, clip)
    assert "pointable" in page
    assert "No result yet" in page
    assert "medvid-run" not in page
    page = answer(model, replace(clip, prompts=add_gesture((), {"frame": 1, "point": [64, 80]}, "lv", True)))
    assert "No result yet" not in page
    assert "Area of lv" in page
    with pytest.raises(DataError, match="damaged"):
        answer(model, replace(clip, content=b"no video"))


def test_a_new_box_replaces_the_old_one():
    prompts = ()
    for gesture in ({"box": [0, 0, 5, 5]}, {"point": [1, 2]}, {"box": [1, 1, 9, 9]}):
        prompts = add_gesture(prompts, {"frame": 2, **gesture}, "lv", False)
    where = {"frame": 2, "class": "lv"}
    assert prompts == (where | {"points": [[1, 2]], "labels": [0]}, where | {"box": [1, 1, 9, 9]})
    with pytest.raises(DataError, match="neither a point nor a box"):
        add_gesture((), {"frame": 0, "mask": "../other.png"}, "lv", True)


@pytest.mark.parametrize("structure", [None, -1, 2, "lv", 0.5])
def test_a_gesture_names_a_structure_of_the_model_and_no_file(structure):
    gesture = {"frame": 0, "point": [1, 2], "inside": True, "mask": "../other.png"}
    prompt = {"frame": 0, "class": "la", "points": [[1, 2]], "labels": [1]}
    assert read_gestures([gesture | {"structure": 1}], ["lv", "la"]) == (prompt,)
    with pytest.raises(DataError, match="no such structure"):
        read_gestures([gesture | {"structure": structure}], ["lv", "la"])


def test_a_stop_ends_the_running_prediction_and_waits_for_its_files(tmp_path):
    model, running, failed = finder(), threading.Event(), []

    def for_ever(batch):
        running.set()
        while True:
            torch.nn.Identity()(batch)

    def visitor():
        with pytest.raises(DataError, match="stopped") as error:
            trial.answer(UploadedClip("clip.mkv", as_video()))
        failed.append(error)

    model.forward, trial = for_ever, InferenceService(model, tmp_path, Limits())
    thread = threading.Thread(target=visitor, daemon=True)
    thread.start()
    assert running.wait(300)
    assert os.listdir(tmp_path)
    trial.stop()
    assert os.listdir(tmp_path) == []
    thread.join()
    assert failed


def test_folders_of_killed_servers_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / "medvid-serve-killed/uploads").mkdir(parents=True)
    with workspace.open_workspace() as first, workspace.open_workspace() as second:
        assert sorted(os.listdir(tmp_path)) == sorted([first.name, second.name])
    assert os.listdir(tmp_path) == []


def test_a_killed_server_leaves_no_file(tmp_path):
    program = (
        "from medvid_deploy.serve.workspace import open_workspace\n"
        "with open_workspace() as folder: (folder / 'clip').touch(); print(flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], env=os.environ | {"TMPDIR": str(tmp_path)}, **pipes) as page:
        page.stdout.readline()
        assert list(tmp_path.glob("*/clip"))
        page.kill()
    assert any(time.sleep(0.02) or not os.listdir(tmp_path) for _ in range(5000))


@pytest.fixture
def ask(tmp_path):
    """Send a request through the guard to the page's routes, and return the status; no file may stay."""
    trial = InferenceService(finder(), tmp_path, Limits(megabytes=1))
    page, fingerprint = create_page(trial, ""), trial.fingerprint_model()

    def ask(path: str, body=None, password="", loopback=True, token="", model=fingerprint, **headers) -> int:
        messages, sent = [{"type": "http.request", "body": body or b""}], []

        async def receive():
            return messages.pop() if messages else await asyncio.Future()

        async def send(message):
            sent.append(message)

        headers = {"host": "localhost:7860", "content_length": str(len(body or b"")), **headers}
        pairs = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
        scope = {"type": "http", "method": "GET" if body is None else "POST", "path": path, "headers": pairs}
        scope["query_string"] = f"model={model}".encode()
        asyncio.run(Guard(page, None, loopback, password, token)(scope, receive, send))
        assert os.listdir(tmp_path) == []
        return sent[0]["status"]

    return ask


def test_the_guard(ask):
    for path in ("/page.html", "/scripts/queue.js", "/static/../key", "/docs", "/openapi.json"):
        assert ask(path) == 404
    assert ask("/", host="[::1]:1") == 200
    assert ask("/", host="rebound.example:7860") == 403
    assert ask("/", host="ward.example", loopback=False) == 200
    assert ask(RESULT, b"no clip", origin="http://localhost:7860") == 422
    assert ask(RESULT, b"no clip", origin="http://localhost:8000") == 403
    assert ask(RESULT, b"", content_length="2000000") == 413
    assert ask(RESULT, bytes(10**6 + 1)) == 413
    assert ask(RESULT, b"no clip", transfer_encoding="chunked") == 411
    assert ask(RESULT, b'{"path": "clip.mp4"}', content_type="application/json") == 415
    assert ask(RESULT, b"no clip", model="another") == ask(STATUS, model="another") == 409
    for given, code in (("me:sésame", 200), ("me:sesame", 401), ("sésame:", 401)):
        basic = f"Basic {base64.b64encode(given.encode()).decode()}"
        assert ask(STATUS, password="sésame", authorization=basic) == code
    assert ask("/", password="sésame") == ask(RESULT, b"no clip", password="sésame") == 401


def test_every_route_needs_the_token(ask):
    for path, body, status in (("/", None, 200), (STATUS, None, 200), (RESULT, b"no clip", 422)):
        assert ask(f"/secret{path}", body, token="secret") == status
        for start in ("", "/", "/secre", "/secrets", "/sécret", "/x/secret"):
            assert ask(start + path, body, token="secret") == 403


def test_the_network_gets_the_page_only_on_request_and_with_a_warning(monkeypatch):
    def started(*words):
        found = []
        monkeypatch.setattr(server, "serve", lambda _, at, __, *rest, **k: found.extend([at.getsockname()[0], *rest]))
        main(["serve", "run", "--port", "0", *words])
        return found

    monkeypatch.setattr(command, "_LIBRARIES", ())
    monkeypatch.delenv(command.PASSWORD_VARIABLE, raising=False)
    host, password, said = started()
    assert (host, password, "warning" in said) == ("127.0.0.1", "", False)
    tokens = [re.search(r"page +http://127.0.0.1:\d+/(\S{32})/ ", text)[1] for text in (said, started()[2])]
    assert tokens[0] != tokens[1]
    assert f"/{tokens[0]}/api/v1/openapi.json" in said
    assert re.match(r"warning .* nothing is encrypted.*\npage .*:\d+/\S{32}/ ", started("--host", "0.0.0.0")[2])
    _, password, said = started("--host", "0.0.0.0", "--password")
    assert len(password) >= 16
    assert re.match(f"warning .* nothing is encrypted.*\npassword {password};", said)
    monkeypatch.setenv(command.PASSWORD_VARIABLE, "sesame")
    _, password, said = started()
    assert password == "sesame"
    assert password not in said
    assert re.search(r":\d+/api/v1/openapi.json", said)  # programs get an address that stays the same


def test_a_taken_port_gets_advice_that_works():
    with command.listen("127.0.0.1", 0) as taken:
        with pytest.raises(ConfigError, match="--port 0"):
            command.listen("127.0.0.1", taken.getsockname()[1])
        command.listen("127.0.0.1", 0).close()
    with pytest.raises(ConfigError, match="--max-frames 0"):
        Limits(frames=0)


def test_without_its_extra_the_command_says_how_to_install_it(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(SystemExit, match="2"):
        main(["serve", "runs/mine"])
    assert re.search(r'needs uvicorn.*. Type: .*pip install .*"medvid-deploy\[serve\]"$', capsys.readouterr().err)
