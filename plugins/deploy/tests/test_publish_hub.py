"""Push and pull through huggingface_hub itself, against a small hub on loopback."""

import base64
import hashlib
import json
import os
import re
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from huggingface_hub import constants

import medvid_core
from medvid import Predictor
from medvid.cli.main import main

FILES = ["README.md", "medvid.json", "model.safetensors"]
TOKEN = "hf_of_this_test"


class Hub(ThreadingHTTPServer):
    """One repository, ``lab/heart``: whether it is ``private`` (None: absent), and the files of its ``commits``."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.private, self.commits, self.large, self.fetched = None, {}, {}, []


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        hub, path = self.server, self.path.partition("?")[0]
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.command == "PUT":
            hub.large[hashlib.sha256(body).hexdigest()] = body
            return self.send({})
        if self.headers.get("authorization") != f"Bearer {TOKEN}":
            return self.send({"error": "Invalid credentials"}, 401)
        if self.command == "POST":
            return self.posted(path, body)
        named = re.search("[0-9a-f]{40}", path)
        commit = named[0] if named else next(reversed(hub.commits), None)
        files = hub.commits.get(commit, {})
        if "/resolve/" not in path:
            siblings = [{"rfilename": name, "size": len(content)} for name, content in files.items()]
            return self.send({"id": "lab/heart", "private": hub.private, "sha": commit, "siblings": siblings})
        hub.fetched.append(path)
        content = files[path.rpartition("/")[2]]
        return self.send(content, ETag=hashlib.sha256(content).hexdigest(), **{"X-Repo-Commit": commit})

    def posted(self, path, body):
        hub = self.server
        if path == "/api/repos/create":
            exists, asked = hub.private is not None, json.loads(body)
            if not exists:
                hub.private = asked.get("private", asked.get("visibility") == "private")
            return self.send({"url": f"{hub.url}/lab/heart"}, 409 if exists else 200)
        if path == "/api/validate-yaml":
            wrong = b"license: my own" in body
            return self.send(
                {"errors": [{"message": "license must be one of"}] if wrong else []}, 400 if wrong else 200
            )
        if "/preupload/" in path:
            modes = {name: "lfs" if name.endswith(".safetensors") else "regular" for name in FILES}
            return self.send({"files": [{"path": k, "uploadMode": v, "shouldIgnore": False} for k, v in modes.items()]})
        if path.endswith("/objects/batch"):
            upload = {"actions": {"upload": {"href": f"{hub.url}/large"}}}
            return self.send({"objects": [each | upload for each in json.loads(body)["objects"]]})
        values = [json.loads(line)["value"] for line in body.splitlines()[1:]]
        files = {v["path"]: hub.large[v["oid"]] if "oid" in v else base64.b64decode(v["content"]) for v in values}
        commit = hashlib.sha1(body).hexdigest()
        hub.commits[commit] = files
        return self.send({"commitUrl": f"{hub.url}/lab/heart/commit/{commit}", "commitOid": commit})

    def send(self, content, status=200, **headers):
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        kind = {} if isinstance(content, bytes) else {"Content-Type": "application/json"}
        self.send_response(status)
        for name, value in {"Content-Length": len(data), **kind, **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else data)

    do_GET = do_HEAD = do_POST = do_PUT = answer

    def log_message(self, *_):
        pass


def loopback_only(host, *rest, look_up=socket.getaddrinfo, **named):
    if host != "127.0.0.1":
        pytest.fail(f"The test has asked for {host}.")
    return look_up(host, *rest, **named)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = medvid_core.OutputSpec(name="label", task="classification", classes=("a", "b"))
    medvid_core.save_model(medvid_core.create_model("cnn", outputs=[output], preset="tiny"), "model.safetensors")
    with Hub() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        files = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, server.url)
        settings = {"ENDPOINT": server.url, "HUGGINGFACE_CO_URL_TEMPLATE": files}  # what HF_ENDPOINT sets at import
        for name, value in (settings | {"HF_HUB_DISABLE_XET": True, "HF_HUB_OFFLINE": False}).items():
            monkeypatch.setattr(constants, name, value)
        monkeypatch.setattr(socket, "getaddrinfo", loopback_only)
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield server
        server.shutdown()


@pytest.fixture
def refused(capsys):
    def refused(*words: str) -> str:
        with pytest.raises(SystemExit, match="2"):
            main(words)
        return capsys.readouterr().err

    return refused


PUSH = ("push", "model.safetensors", "hf://lab/heart", "--yes")


def files_in(folder: str) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def test_the_hub_gets_what_a_folder_gets_and_gives_it_back(hub):
    main([*PUSH, "--dry-run"])
    assert hub.private is None
    main(PUSH)
    main(["push", "model.safetensors", "looked-at"])
    ((first, sent),) = hub.commits.items()
    assert hub.private is True
    assert sent == files_in("looked-at")
    Path("looked-at/README.md").write_bytes(sent["README.md"] + b"Edited.")
    Path("looked-at/patients.csv").write_text("Zyxwell")
    main(["push", "looked-at", "hf://lab/heart", "--yes"])
    second = list(hub.commits.values())[1]
    assert sorted(second) == FILES
    second["modeling.py"] = b"raise SystemExit"
    main(["pull", "hf://lab/heart"])
    assert files_in("runs/heart") == sent | {"README.md": sent["README.md"] + b"Edited."}
    main(["pull", f"hf://lab/heart@{first}", "--out", "first"])
    assert files_in("first") == sent
    assert all(re.fullmatch(rf"/lab/heart/resolve/[0-9a-f]{{40}}/({'|'.join(FILES)})", path) for path in hub.fetched)


def test_nothing_goes_into_a_public_repository_unasked(hub, refused):
    hub.private = False
    assert "is public; nothing was sent. Add --public" in refused(*PUSH)
    assert hub.commits == hub.large == {}
    main([*PUSH, "--public"])
    assert hub.commits
    hub.private = True
    assert "Leave out --public" in refused(*PUSH, "--public")


def test_troubles_with_the_hub_get_a_sentence(hub, refused, monkeypatch):
    main(PUSH)
    next(iter(hub.commits.values()))["model.safetensors"] += b" "
    assert "checksum is wrong" in refused("pull", "hf://lab/heart")
    main(["push", "model.safetensors", "edited"])
    Path("edited/README.md").write_text("---\nlicense: my own\n---\n")
    assert "license must be one of" in refused("push", "edited", "hf://lab/heart", "--yes")
    monkeypatch.setenv("HF_TOKEN", "hf_wrong")
    assert "hf auth login" in refused(*PUSH)
    assert "hf auth login" in refused("pull", "hf://lab/heart")
    hub.shutdown()
    hub.server_close()
    assert "Check the connection" in refused("pull", "hf://lab/heart")
    assert os.listdir("runs") == []


@pytest.mark.filterwarnings("ignore:.*is subject to the terms")
def test_a_predictor_fetches_each_commit_of_an_address_once(hub, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    main(PUSH)
    (commit,) = hub.commits
    with pytest.warns(UserWarning, match="terms of its training data"):
        file = Predictor.load("hf://lab/heart").stored.file
    assert file.read_bytes() == hub.commits[commit]["model.safetensors"]
    hub.fetched.clear()
    assert Predictor.load("hf://lab/heart").stored.file == file
    hub.commits["f" * 40] = hub.commits[commit] | {"model.safetensors": b"damaged"}
    assert Predictor.load([f"hf://lab/heart@{commit}", "model.safetensors"]).is_ensemble
    assert not hub.fetched
    with pytest.raises(medvid_core.CheckpointError, match="checksum is wrong"):
        Predictor.load("hf://lab/heart")
    file.write_bytes(b"damaged")
    with pytest.raises(medvid_core.CheckpointError, match=r"is damaged\. Remove"):
        Predictor.load(f"hf://lab/heart@{commit}")
