"""The routes for programs, behind the guard but without a socket. Every answer is checked against the description."""

import asyncio
import base64
import dataclasses
import errno
import gzip
import io
import json
import os
import re
import shutil
import threading
import zipfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlencode

import jsonschema
import numpy as np
import pytest
import torch
from PIL import Image
from pycocotools import mask as coco

import medvid
import medvid_core
from medvid import Predictor
from medvid.measuring.reasons import Reason
from medvid.runs.model_warnings import SYNTHETIC_WARNING
from medvid.testing.parity import load_module
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows
from medvid_core.models.calibration import Calibration
from medvid_core.plugins import registry
from medvid_deploy.serve import workspace
from medvid_deploy.serve.api import masks, routes, schema
from medvid_deploy.serve.guard import Guard
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.service import InferenceService

made = load_module(Path(__file__).with_name("test_serve.py"))
VIDEO = made.as_video()
FORM = {"content_type": "multipart/form-data; boundary=b"}


def form(*parts, end=b"--b--\r\n") -> bytes:
    head = b'--b\r\nContent-Disposition: form-data; name="%b"; filename="DOE JO.mkv"\r\nContent-Type: x/DOE\r\n\r\n'
    return b"".join(head % name.encode() + content + b"\r\n" for name, content in parts) + end


class Served:
    """A model behind its routes."""

    def __init__(self, folder, model, password="", adapt=None, **limits):
        folder.mkdir()
        self.folder, self.trial = folder, InferenceService(model, folder, Limits(**limits), adapt=adapt)
        api = routes.create_api(self.trial, "Research on adults.", password=bool(password))
        self.app = Guard(None, api, True, password)
        self.document = api.openapi()

    async def call(self, body=VIDEO, path=routes.PREDICT, query=(), leave=None, sent_bytes=None, **headers):
        """Send a request in small pieces, or only its first bytes; hang up once the event ``leave`` is set."""
        method, body, sent = "GET" if body is None else "POST", body or b"", []
        parts = [
            {"type": "http.request", "body": body[at : at + 999], "more_body": at + 999 < len(body)}
            for at in range(0, len(body[:sent_bytes]) or 1, 999)
        ]

        async def receive():
            if parts:
                return parts.pop(0)
            await (leave or asyncio.Event()).wait()
            return {"type": "http.disconnect"}

        async def send(message):
            sent.append(message)

        headers = {"host": "localhost", "content_length": str(len(body)), **headers}
        pairs = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
        scope = {"type": "http", "method": method, "path": path, "headers": pairs}
        await self.app(scope | {"query_string": urlencode(query).encode()}, receive, send)
        return self.checked(method, path, sent)

    def checked(self, method, path, sent):
        status, headers = sent[0]["status"], {name.decode(): value.decode() for name, value in sent[0]["headers"]}
        text, files = b"".join(message["body"] for message in sent[1:]), {}
        assert (int(headers["content-length"]), sent[-1].get("more_body", False)) == (len(text), False)
        assert headers["cache-control"] == "no-store"
        if headers["content-type"] == routes.ZIP:
            with zipfile.ZipFile(io.BytesIO(text)) as archive:
                files = {name: archive.read(name) for name in archive.namelist()}
            text = files.pop("answer.json")
        assert b"DOE" not in text
        assert self.folder.name.encode() not in text
        content = json.loads(text, parse_constant=pytest.fail)
        if status not in (404, 405):
            stated = self.document["paths"][path][method.lower()]["responses"][str(status)]["content"]
            assert headers["content-type"] in stated
            self.validate(content, stated[routes.JSON]["schema"])
        return SimpleNamespace(status=status, headers=headers, json=content, files=files)

    def validate(self, content, stated):
        jsonschema.Draft202012Validator(stated | {"components": self.document["components"]}).validate(content)

    def __call__(self, *arguments, **options):
        answer = asyncio.run(self.call(*arguments, **options))
        assert os.listdir(self.folder) == []
        return answer


@pytest.fixture
def served(tmp_path):
    return lambda model, **options: Served(tmp_path / f"private{len(os.listdir(tmp_path))}", model, **options)


@pytest.fixture
def clip(tmp_path):
    (tmp_path / "clip.mkv").write_bytes(VIDEO)
    return tmp_path / "clip.mkv"


def painted(answer) -> np.ndarray:
    found = np.zeros([answer["clip"][key] for key in ("frames", "height", "width")], np.uint8)
    for each in answer["masks"]:
        inside = coco.decode(each["segmentation"])
        rows, columns = np.nonzero(inside)
        assert each["bbox"] == [columns.min(), rows.min(), np.ptp(columns) + 1, np.ptp(rows) + 1]
        assert (each["area"], each["class"]) == (len(rows), answer["classes"]["mask"][each["category_id"]])
        found[each["frame"]] += each["category_id"] * inside
    return found


def answering(task, classes, raw, name="it", **info):
    model = made.finder()
    model._forward_hooks.clear()  # they check for masks
    output = medvid_core.OutputSpec(name=name, task=task, classes=tuple(classes))
    model.medvid = replace(model.medvid, outputs=(output,), frames=4, **info)
    model.forward = lambda batch: {name: torch.tensor(raw)}
    return model


def test_masks_are_those_of_predict_at_the_size_of_the_source(served, clip, tmp_path):
    model = made.finder()
    model._forward_hooks.clear()
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=("background", "dark", "none", "bright"))
    model.medvid = replace(model.medvid, outputs=(output,))
    model.forward = lambda batch: {
        "mask": torch.cat([0 * (x := batch["video"][:, :, :1]), -x - 0.6, 0 * x - 1, x], dim=2) * 50
    }
    clip.write_bytes(made.as_video(frames=made.cine()[:, 8:, 20:110].copy()))
    (folder,) = medvid.predict(model, clip, tmp_path / "out", video=False, progress=False)
    files = sorted(folder.glob("masks/*"))
    expected, api = np.stack([Image.open(file) for file in files]), served(model)
    assert (expected.shape, np.unique(expected).tolist()) == ((4, 120, 90), [0, 1, 3])

    answer = api(clip.read_bytes()).json
    assert (painted(answer) == expected).all()
    assert answer["areas"]["values"]["bright"] == (expected == 3).sum((1, 2)).tolist()
    assert (answer["areas"]["unit"], answer["measurements"]) == ("pixels", [])
    (row,) = read_rows(folder / "prediction.csv")
    numbers = {name: float(value) for name, value in row.items() if name not in ("case_id", "caveats")}
    assert numbers | {"caveats": row["caveats"]} == answer["row"]

    zipped = api(form(("clip", clip.read_bytes())), query={"masks": "png"}, **FORM)
    assert zipped.files == {f"masks/{file.name}": file.read_bytes() for file in files}
    assert zipped.json == api(clip.read_bytes(), query={"masks": "none"}).json == answer | {"masks": None}


def test_alarms_are_segments_without_a_probability(served, clip):
    model = answering("anomaly", "a", [[0.0, 1, 2, 3]])
    name, rule = model.medvid.outputs[0].name, {"threshold": 0.5, "false_alarms_per_hour": 1, "patients": 12}
    model.medvid = dataclasses.replace(model.medvid, alarms={name: rule})
    segments = served(model)().json["segments"][name]
    assert [(each["label"], each["confidence"]) for each in segments] == [("normal", None), ("abnormal", None)]


@pytest.mark.parametrize(
    ("task", "classes", "raw"),
    [
        ("classification", "ab", [[0.0, 1.0]]),
        ("multilabel", "ab", [[0.0, 1.0]]),
        ("ordinal", "abc", [[2.0, -2.0]]),
        ("regression", "ab", [[57.5, 1]]),
        ("anomaly", "a", [[0.0, 1, 2, 3]]),
        ("frame_classification", "ab", [[[0.0, 1.0]] * 4]),
        ("points", "a", [[[[0.25, 0.5]]] * 4]),
        ("of-a-clip", "a", [[4.25]]),
        ("of-a-frame", "a", [[[1.0], [2], [3], [4]]]),
    ],
)
def test_every_task_gets_the_answers_of_predict(served, clip, monkeypatch, task, classes, raw):
    for name, belongs_to in (("of-a-clip", "clip"), ("of-a-frame", "frame")):
        monkeypatch.setitem(registry().tasks, name, type("Own", (made.Strangers,), {"belongs_to": belongs_to})())
    model = answering(task, classes, raw)
    answer, expected = served(model)().json, medvid.Predictor.load(model)(clip)
    assert any(answer[name] for name in ("probabilities", "numbers", "per_frame", "points"))
    for name in ("probabilities", "numbers", "labels"):
        assert answer[name] == getattr(expected, name)
    for name in ("per_frame", "points"):
        assert answer[name] == {key: values.tolist() for key, values in getattr(expected, name).items()}
    assert [answer["row"], *answer["frame_rows"]] == [
        {name: value if value == value else None for name, value in row.items() if name != "case_id"}
        for row in (expected.row, *expected.frame_rows)
    ]


def test_decisions_cautions_and_the_description_of_the_model(served):
    cuts = {"b": {"balanced": 0.8}}
    plain = {"slope": (1, 1), "intercept": (0, 0), "prior": (0.5, 0.5)}
    fit = Calibration(output="it", cases="9 cases", answers="single videos", thresholds=cuts, **plain)
    api = served(answering("classification", "ab", [[0.0, 1.0]], calibration=(fit,), synthetic=True), frames=7)
    answer = api().json
    model = api(None, routes.MODEL).json
    (decision,) = answer["decisions"]
    assert (decision["threshold"], round(decision["probability"], 3), decision["positive"]) == (0.8, 0.731, False)
    assert answer["cautions"] == model["cautions"] == [SYNTHETIC_WARNING]
    (note,) = answer["notes"]
    assert re.search(r"\bit\b.*calibrated.* 9 cases\W*$", note)
    (output,) = model["outputs"]
    assert (output["task"], output["classes"], output["thresholds"]) == ("classification", ["a", "b"], cuts)
    assert (model["intended_use"], model["limits"]["frames"], model["prompts"]) == ("Research on adults.", 7, False)


@pytest.mark.parametrize(
    ("raw", "value", "withheld"),
    [(57.5, 57.5, None), (140.0, None, Reason.IMPOSSIBLE), (np.nan, None, Reason.NO_ANSWER)],
)
def test_a_predicted_number_passes_the_gate(served, raw, value, withheld):
    (measured,) = served(answering("regression", ["ef (%)"], [[raw]], "ef"))().json["measurements"]
    assert (measured["value"], measured["withheld"]) == (value, withheld)


def test_a_ventricle_is_measured_in_units_or_withheld(served, tmp_path):
    api, widths = served(made.finder()), (16, 16, 15, 13, 12, 14, 15)
    tags = {"FrameTime": 100, "PixelSpacing": [1.5, 1.0], "PatientName": "DOE^JO", "PatientID": "DOE1"}
    answer = api(made.as_dicom(tmp_path, widths, **tags)).json
    ef, edv, esv = answer["measurements"][:3]
    assert (ef["value"], ef["unit"]) == (pytest.approx(100 * (1 - (12 / 16) ** 2), abs=3), "%")
    assert (edv["value"], edv["unit"]) == (pytest.approx(4 / 3 * np.pi * 16**2 * 42 / 1000, rel=0.06), "ml")
    assert (ef["frames"], esv["frames"], answer["clip"]["spacing_mm"]) == ([0, 4], [4], [1.5, 1.0])
    assert "method of discs" in ef["caveats"][0]
    unchecked = [each["caveats"][-1].partition("so possibly biased: ")[2] for each in (ef, esv, answer["areas"])]
    assert unchecked == ["ejection fraction.", "end-systolic volume.", "area of lv."]
    assert answer["areas"]["values"]["lv"] == pytest.approx([made.ellipse(each).sum() * 0.015 for each in widths])
    assert {(each["value"], each["withheld"]) for each in api().json["measurements"]} == {(None, Reason.SHORT)}


def test_formats_are_recognised_without_a_name(served):
    api, volume = served(made.finder()), made.as_nifti(made.cine())
    videos = (made.as_video(*kind) for kind in (("avi", "ffv1"), ("mpegts", "mpeg2video"), ("mp4", "mpeg4")))
    for content in (volume, gzip.compress(volume), *videos):
        assert [each["frame"] for each in api(content).json["masks"]] == [0, 1, 2, 3]


def test_prompts_give_the_masks_of_predict(served, clip):
    torch.manual_seed(3)  # untrained weights with which prompts change the masks
    output = medvid_core.OutputSpec(name="mask", task="segmentation", classes=("lv",))
    model = medvid_core.create_model("medivista-sam", outputs=[output], preset="tiny")
    api, predictor = served(model, megabytes=1), medvid.Predictor.load(model)
    rle = coco.encode(np.asfortranarray(made.ellipse(16), np.uint8))
    drawn = {"frame": 0, "mask": rle | {"counts": rle["counts"].decode()}}
    point = {"frame": 1, "class": "lv", "points": [[64, 80]], "labels": [1]}
    api.validate([drawn, point], {"items": {"$ref": "#/components/schemas/Prompt"}})
    fields = api.document["components"]["schemas"]["Prompt"]["properties"]
    point |= {name: each["default"] for name, each in fields.items() if "default" in each}  # as generated clients do
    file = json.dumps({"prompts": [drawn | {"case": "DOE JO"}, point]}).encode()
    expected = predictor(clip, prompts=[drawn | {"mask": made.ellipse(16)}, point]).masks
    assert (painted(api(form(("prompts", file), ("clip", VIDEO)), **FORM).json) == expected).all()
    assert (predictor(clip).masks != expected).any()
    for prompt, status, sentence in [
        (point | {"frame": 4}, 422, "from 0 to 3"),
        (point | {"points": [[640, 80]]}, 422, "outside the video"),
        (drawn | {"mask": {"size": [2, 3], "counts": [1, 5]}}, 422, "3 x 2 pixels"),
        (drawn | {"mask": {"size": [128, 128], "counts": [1, 5]}}, 422, "do not add up"),
        (drawn | {"mask": {"path": "mask.png"}}, 422, "not COCO RLE"),
        (drawn | {"mask": {"size": [2000, 2000], "counts": [1, 3_999_999]}}, 413, "more than 1 MB"),
        (drawn | {"mask": str(clip)}, 400, "no path is read"),
    ]:
        answer = api(query={"prompts": json.dumps([prompt])})
        assert (answer.status, sentence in answer.json["error"]) == (status, True), answer.json


def test_rle_is_read_as_pycocotools_writes_it():
    rng = np.random.default_rng(0)
    for share in (0, 0.001, 0.1, 0.5, 0.999, 1):
        mask = np.asfortranarray(rng.random(rng.integers(1, 200, 2)) < share, np.uint8)
        assert (
            masks.decode_rle(schema.Rle(size=mask.shape, counts=coco.encode(mask)["counts"].decode())) == mask
        ).all()
    for counts in ("4o", "4 ", "o" * 99, "", [5, -1], [5]):
        with pytest.raises(ValueError, match="runs"):
            masks.decode_rle(schema.Rle(size=[2, 2], counts=counts))


def test_bad_requests_get_a_status_and_a_sentence(served):
    api, point = served(made.finder(), megabytes=1, frames=3, side=128), '[{"frame": 0, "points": [[9, 9]]}]'
    wide = made.as_video(frames=np.zeros((1, 16, 144), np.uint8))
    for body, options, status, sentence in [
        (b"", {}, 400, "holds no clip"),
        (VIDEO, {"query": {"masks": "DOE"}}, 400, "rle png none"),
        (VIDEO, {"query": {"ending": "/DOE.mp4"}}, 400, ".mp4"),
        (VIDEO, {"query": {"DOE": "DOE"}}, 400, "only parameters"),
        (VIDEO, {"query": {"prompts": "[{"}}, 400, "not valid JSON"),
        (VIDEO, {"query": {"prompts": "[1]"}}, 400, "must be a list"),
        (VIDEO, {"query": {"prompts": '[{"case": "DOE"}, {"case": "b"}]'}}, 400, "several cases"),
        (VIDEO, FORM, 400, "malformed"),
        (VIDEO, {"content_type": "multipart/form-data"}, 400, "malformed"),
        (form(("clip", VIDEO), end=b""), FORM, 400, "incomplete"),
        (form(("clip", VIDEO), ("prompts", b"[]"), end=b""), FORM, 400, "incomplete"),
        (form(("DOE", VIDEO)), FORM, 400, "one part named clip"),
        (form(("clip", VIDEO), ("clip", VIDEO)), FORM, 400, "one part named clip"),
        (form(("prompts", b"[]")), FORM, 400, "holds no clip"),
        (form(("clip", VIDEO), ("prompts", b"[]")), FORM | {"query": {"prompts": point}}, 400, "Give them once"),
        (VIDEO, {"host": "ward.example"}, 403, "localhost"),
        (VIDEO, {"origin": "http://localhost:8000"}, 403, "Other sites"),
        (VIDEO, {"path": "/api/v2/DOE"}, 404, "openapi.json"),
        (None, {}, 405, "takes POST"),
        (VIDEO, {"transfer_encoding": "chunked"}, 411, "state its length"),
        (bytes(10**6 + 1), {}, 413, "--max-megabytes"),
        (form(("clip", bytes(10**6 + 1))), FORM, 413, "--max-megabytes"),
        (form(("prompts", bytes(10**6 + 1))), FORM, 413, "The prompts have more"),
        (gzip.compress(bytes(10**6 + 1)), {}, 413, "Unpacked"),
        (VIDEO, {}, 413, "--max-frames"),
        (wide, {}, 413, "--max-side"),
        (b'{"path": "DOE.mp4"}', {"content_type": "application/json"}, 415, "no address or path"),
        (VIDEO, {"content_encoding": "gzip"}, 415, "nor encoded"),
        (b"%PDF-1.7", {}, 422, "is no video"),
        (b"ffconcat version 1.0\nfile clip.mp4\n", {}, 422, "is no video"),
        (VIDEO, {"query": {"ending": ".nii"}}, 422, "clip.nii"),
        (VIDEO, {"query": {"prompts": point}}, 422, "takes no prompts"),
    ]:
        answer = api(body, **options)
        assert (answer.status, sentence in answer.json["error"]) == (status, True), answer.json


def test_a_form_is_refused_before_its_parts_fill_the_memory(served, monkeypatch):
    monkeypatch.setattr("medvid_deploy.serve.calls._DRAIN_TIMEOUT_S", 0)
    monkeypatch.setattr(workspace, "ABANDONED_S", 1)
    api = served(made.finder(), megabytes=5)
    text = b'--b\r\nContent-Disposition: form-data; name="prompts"\r\n\r\n' + bytes(4 * 10**6) + b"\r\n--b--\r\n"
    answer = api(text, sent_bytes=10**6 + 2000, **FORM)
    assert (answer.status, "more than 1,000,000 bytes" in answer.json["error"]) == (413, True)
    assert api(form(*[("clip", bytes(10**4))] * 400), sent_bytes=10**5, **FORM).status == 400


def test_a_full_disk_gets_a_sentence_too(served, monkeypatch):
    def fill_disk(source, target):
        raise OSError(errno.ENOSPC, "No space left on device", target.name)

    monkeypatch.setattr(shutil, "copyfileobj", fill_disk)
    answer = served(made.finder())(form(("clip", VIDEO)), **FORM)
    assert answer.status == 500
    assert "cannot keep the clip" in answer.json["error"]
    assert "/" not in answer.json["error"]  # the server's paths stay private


def test_every_described_route_exists_and_needs_the_password(served):
    api = served(made.finder(), password="sesame")
    known = {"authorization": f"Basic {base64.b64encode(b'me:sesame').decode()}"}
    document = api(None, routes.OPENAPI, **known).json
    assert {path: "".join(item).upper() for path, item in document["paths"].items()} == {
        routes.MODEL: "GET",
        routes.PREDICT: "POST",
        routes.OPENAPI: "GET",
    }
    assert document["security"] == [{"password": []}]
    assert "://" not in json.dumps(document)
    for each in document["components"]["schemas"].values():
        jsonschema.Draft202012Validator.check_schema(each)
    for path, item in document["paths"].items():
        body = VIDEO if "post" in item else None
        refused = api(body, path)
        assert (refused.status, refused.headers["www-authenticate"][:5]) == (401, "Basic")
        assert api(body, path, **known).status == 200


def test_a_failing_model_is_the_servers_fault_and_frees_its_turn(served, monkeypatch):
    api = served(model := made.finder())
    with monkeypatch.context() as patch:
        patch.setattr(model, "forward", lambda batch: 1 / 0)
        answer = api()
    assert (answer.status, "ZeroDivisionError" in answer.json["error"]) == (500, True)
    assert api().status == 200


def test_a_clip_that_the_model_refuses_gets_its_sentence(served):
    def refusing(batch):
        raise DataError("Give it prompts.")

    (model := made.finder()).forward = refusing
    answer = served(model)()
    assert (answer.status, answer.json) == (422, {"error": "Give it prompts."})


def test_an_upload_that_stalls_or_breaks_off_is_removed(served, monkeypatch):
    api, left = served(made.finder()), asyncio.Event()
    left.set()
    assert api(sent_bytes=2000, leave=left).status == 400
    monkeypatch.setattr(workspace, "ABANDONED_S", 0.05)
    assert api(sent_bytes=2000).status == 408


def test_callers_wait_in_a_bounded_line_and_hanging_up_ends_a_prediction(served, monkeypatch):
    model, running, calls = made.finder(), threading.Event(), []
    usual = model.forward

    def first_for_ever(batch):
        calls.append(batch)
        running.set()
        while len(calls) == 1 and not threading.Event().wait(0.01):
            torch.nn.Identity()(batch)
        return usual(batch)

    model.forward = first_for_ever
    monkeypatch.setattr("medvid_deploy.serve.calls.MAX_CONCURRENT_REQUESTS", 3)
    api = served(model)

    async def in_line(**options):
        before, call = len(api.trial._queue), asyncio.create_task(api.call(**options))
        while len(api.trial._queue) == before:
            await asyncio.sleep(0.01)
        return call

    async def callers():
        first_leaves, second_leaves = asyncio.Event(), asyncio.Event()
        first = await in_line(leave=first_leaves)
        assert await asyncio.to_thread(running.wait, 300)
        second, third = await in_line(leave=second_leaves), await in_line()
        full = await api.call()
        assert (full.status, full.headers["retry-after"], "3 other" in full.json["error"]) == (503, "10", True)
        second_leaves.set()
        await second
        api.trial.limits = Limits(wait=1)
        late = await api.call()
        assert (late.status, "--max-wait" in late.json["error"]) == (503, True)
        assert len(calls) == 1
        first_leaves.set()
        assert [(await each).status for each in (first, third)] == [503, 200]

    asyncio.run(callers())
    assert os.listdir(api.folder) == []
    api.trial.stop()
    assert api().status == 503


@pytest.mark.parametrize("adapt", [True, False])
def test_an_adapted_clip_gets_the_masks_of_predict_with_a_note_and_an_estimate(served, clip, adapt):
    answer = served(made.finder(), adapt=adapt)().json
    found = Predictor.load(made.finder())(clip, settings={"clip.adapt": adapt})
    assert np.array_equal(painted(answer), found.masks)
    assert ["imaging area" in step for step in answer["adapted"]] == [True] * adapt
    assert answer["notes"] == list(found.notes)
    assert answer["quality"] == ({"estimated_dice": found.row["estimated_dice"], "doubt": None} if adapt else None)


def test_doubt_is_the_reason_for_a_withheld_measurement(served):
    server, frozen = served(made.finder(), adapt=True), made.as_video(frames=made.cine()[[0] * 4])
    answer = server(frozen).json
    assert {answer["quality"]["doubt"], *(one["withheld"] for one in answer["measurements"])} == {"the video is frozen"}
    page = made.words(server.trial.answer(made.UploadedClip("clip.mkv", frozen)))
    assert page.count("the video is frozen") == 1
    assert "Withheld because of the caution Ejection fraction" in page
    assert "Estimated Dice 0." in page or "Estimated Dice 1.00" in page
