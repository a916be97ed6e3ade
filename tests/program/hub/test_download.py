"""Weights from the Hugging Face Hub, against a mirror that the test serves."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import torch
from huggingface_hub import constants
from safetensors.torch import save

from medvid import create_model
from medvid.hub.published import find_weights
from medvid_core import Card, CheckpointError, ModelSpec, OutputSpec, Weights

CONTENT, COMMIT = save({"w": torch.ones(3)}), "c" * 40
LISTED = Weights(
    name="theirs",
    source="s",
    file="theirs.safetensors",
    repository="lab/net",
    revision=COMMIT,
    megabytes=1,
    sha256=sha256(CONTENT).hexdigest(),
)


class Mirror(BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.server.asked.append((self.command, self.path, self.headers.get("Authorization")))
        self.send_response(self.server.statuses.pop(0) if self.server.statuses else 200)
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", LISTED.sha256)
        self.send_header("Content-Length", str(len(CONTENT)))
        self.end_headers()

    def do_GET(self):
        self.do_HEAD()
        self.wfile.write(self.server.content)

    def log_message(self, *_):
        pass


def use_endpoint(monkeypatch, port):
    """What HF_ENDPOINT does when the client is imported."""
    endpoint = f"http://127.0.0.1:{port}"
    monkeypatch.setattr(constants, "ENDPOINT", endpoint)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", endpoint + "/{repo_id}/resolve/{revision}/{filename}")


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Mirror)
    server.asked, server.statuses, server.content = [], [], CONTENT
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    use_endpoint(monkeypatch, server.server_port)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)  # it would send a request of its own
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setenv("HF_TOKEN", "mine")
    yield server
    server.shutdown()
    server.server_close()


def found(**change):
    card = Card(weights=(replace(LISTED, **change),))
    return find_weights([ModelSpec(name="m", tasks=(), build="", card=card)], Path("theirs"))


def gets(mirror):
    return [request[1:] for request in mirror.asked if request[0] == "GET"]


@pytest.mark.parametrize(
    "change", [{}, {"repository": "", "url": f"https://huggingface.co/lab/net/resolve/{COMMIT}/model.safetensors"}]
)
def test_the_pinned_file_is_downloaded_once_with_the_token(mirror, change):
    assert not found(**change).is_available
    with ThreadPoolExecutor(3) as pool:
        (path,) = set(pool.map(lambda _: found(**change).fetch(), range(3)))
    assert (path.name, path.read_bytes()) == ("theirs.safetensors", CONTENT)
    assert gets(mirror) == [(f"/lab/net/resolve/{COMMIT}/model.safetensors", "Bearer mine")]


@pytest.mark.slow
def test_segformer_arrives_with_consent_and_loads(mirror, monkeypatch, tmp_path):
    output = OutputSpec(name="mask", task="segmentation", classes=("a",))
    ours = create_model("vivim", outputs=[output]).state_dict()
    names = {"encoder.downsample_layers.": "segformer.encoder.", "decoder.": "decode_head."}
    state = {names[part] + key.removeprefix(part): ours[key] for key in ours for part in names if key.startswith(part)}
    torch.save(state, tmp_path / "served.bin")
    mirror.content = (tmp_path / "served.bin").read_bytes()
    monkeypatch.setitem(globals(), "CONTENT", mirror.content)
    with pytest.raises(CheckpointError, match="add accept_terms=True"):
        create_model("vivim", outputs=[output], weights="segformer-b3")
    assert not mirror.asked
    model = create_model("vivim", outputs=[output], weights="segformer-b3", accept_terms=True)
    assert model.medvid.weights["name"] == "segformer-b3"
    assert all(torch.equal(model.state_dict()[key], ours[key]) for key in ours if key.startswith(tuple(names)))


def test_a_file_in_either_cache_needs_neither_network_nor_consent(mirror, monkeypatch, tmp_path):
    wanted = found(restricted=True)
    with pytest.raises(CheckpointError, match="add --yes"):
        wanted.fetch()
    assert not mirror.asked
    wanted.fetch(agreed=True).unlink()
    mirror.asked.clear()
    assert wanted.is_available
    assert wanted.fetch().read_bytes() == CONTENT
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "empty"))
    assert wanted.fetch().read_bytes() == CONTENT
    assert not mirror.asked


@pytest.mark.parametrize("has_links", [True, False])
def test_a_damaged_download_is_refused_and_then_replaced(mirror, monkeypatch, has_links):
    if not has_links:  # as for most users of Windows
        monkeypatch.setattr("huggingface_hub.file_download.are_symlinks_supported", lambda *_, **__: False)
    mirror.content = CONTENT[:-1] + b"x"
    with pytest.raises(CheckpointError, match="checksum is wrong"):
        found().fetch()
    mirror.content = CONTENT
    assert found().fetch().read_bytes() == CONTENT


def test_a_timeout_of_years_is_shortened_to_what_the_system_accepts(mirror, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10**12)
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 10**12)
    assert found().fetch().read_bytes() == CONTENT


def test_a_busy_server_is_asked_again(mirror):
    mirror.statuses = [503, 503]
    assert found().fetch().read_bytes() == CONTENT


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        (401, "set HF_TOKEN"),
        (404, "404.*lab/net"),
        ("offline", "HF_HUB_OFFLINE"),
        ("closed", "refused"),
        ("silent", "timed out.*HF_HUB_ETAG_TIMEOUT"),
    ],
)
def test_a_failure_says_what_why_and_what_to_do(mirror, monkeypatch, fault, said):
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        if fault == "silent":
            dead.listen()
            monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.1)
        if fault in ("closed", "silent"):
            use_endpoint(monkeypatch, dead.getsockname()[1])
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", fault == "offline")
        mirror.statuses = [fault] * 2
        with pytest.raises(CheckpointError, match=f"download of theirs failed: .*{said}.*save it as .*theirs.safe"):
            found().fetch()
    assert not found().is_available


def test_a_file_in_the_hubs_cache_is_used_there_if_nothing_can_be_stored(mirror, monkeypatch, tmp_path):
    found().fetch()
    mirror.asked.clear()
    (tmp_path / "no folder").touch()
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "no folder"))
    path = found().fetch()
    assert path.is_relative_to(tmp_path / "hub")
    assert path.read_bytes() == CONTENT
    assert not mirror.asked


def test_a_folder_that_cannot_be_made_is_named(mirror, monkeypatch, tmp_path):
    (tmp_path / "torch").touch()
    with pytest.raises(CheckpointError, match=r"theirs cannot be stored in .*Set TORCH_HOME"):
        found().fetch()
    assert not mirror.asked


def test_the_variable_for_downloads_applies_to_other_servers_too(mirror, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 123)
    timeouts = []
    monkeypatch.setattr(Mirror, "log_message", lambda *_: timeouts.append(socket.getdefaulttimeout()))
    path = found(repository="", url=f"http://127.0.0.1:{mirror.server_port}/theirs.safetensors").fetch()
    assert (path.read_bytes(), timeouts) == (CONTENT, [123])
