"""Shards in a bucket, through s3fs and the S3 API of moto on loopback."""

import threading
from types import SimpleNamespace

import fsspec
import pytest
from safetensors.numpy import load_file

from medvid_standard.shards import layout, store

pytestmark = pytest.mark.slow
moto_server = pytest.importorskip("moto.server", reason="needs the dependency group dev")
serving = pytest.importorskip("werkzeug.serving")

URL = "s3://clinic/echo"
CASES = [*(("Train", name) for name in "abcde"), ("Test", "f")]
WORDS = ("--model", "unet", "preset=tiny", "train.max_steps=12", "train.batch_size=2", "evaluate.overlays=0")
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "AKIAHIDDENKEYID",
    "AWS_SECRET_ACCESS_KEY": "HIDDENSECRET",
    "AWS_SESSION_TOKEN": "HIDDENTOKEN",
}


@pytest.fixture
def s3(tmp_path, monkeypatch):
    """An empty bucket. ``asked`` lists the requests for shards; after ``left`` more of them, the store is down."""
    state, moto = (
        SimpleNamespace(asked=[], left=10**9),
        moto_server.DomainDispatcherApplication(moto_server.create_backend_app),
    )

    def serve(request, respond):
        if request["PATH_INFO"].endswith(".tar"):
            state.asked.append(request)
            state.left -= 1
        if state.left >= 0:
            return moto(request, respond)
        request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        respond("503 Service Unavailable", [("Content-Length", "0")])
        return []

    server = serving.make_server("127.0.0.1", 0, serve, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    files = {name: str(tmp_path / "none") for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE")}
    where = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.port}", "AWS_DEFAULT_REGION": "us-east-1"}
    for name, value in {
        **CREDENTIALS,
        **files,
        **where,
        "AWS_MAX_ATTEMPTS": "1",
        store.RETRY_TIMEOUT_VARIABLE: "0",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    state.system = fsspec.filesystem("s3")
    state.system.mkdir("clinic")
    yield state
    state.left = 10**9
    state.system.invalidate_cache()
    state.system.rm("clinic", recursive=True)
    state.system.clear_instance_cache()
    server.shutdown()


@pytest.mark.exhaustive
def test_pack_and_train_through_outages_as_from_the_folder(s3, vtus, medvid, refused, tmp_path, capsys):
    words = ("data", "pack", vtus(CASES), "--cases-per-shard", 2)
    medvid(*words, "--out", "packed")
    s3.left = 1
    said = refused(*words, "--out", URL)
    assert "The same command goes on" in said
    s3.left = 10**9
    medvid(*words, "--out", URL)
    assert "kept     1 of 3 shards" in capsys.readouterr().err
    s3.system.invalidate_cache()
    stored = {name.rpartition("/")[2]: content for name, content in s3.system.cat(f"{URL}/*").items()}
    assert stored == {path.name: path.read_bytes() for path in (tmp_path / "packed").iterdir()}

    medvid(*WORDS, "--data", "vtus", "--out", "folder")
    s3.asked, s3.left = [], 24
    said += refused(*WORDS, "--data", URL, "--out", "bucket")
    assert "No case is counted as damaged" in said
    s3.left = 10**9
    medvid("train", "--resume", "bucket", "train.workers=1")
    said += capsys.readouterr().err
    assert "resumes  at step" in said
    ours, theirs = (load_file(tmp_path / run / "model.safetensors") for run in ("bucket", "folder"))
    assert {name: each.tobytes() for name, each in ours.items()} == {n: each.tobytes() for n, each in theirs.items()}
    assert (tmp_path / "bucket" / "cases.csv").read_text("utf-8") == (tmp_path / "folder" / "cases.csv").read_text(
        "utf-8"
    )

    assert all("HTTP_RANGE" in each for each in s3.asked if each["REQUEST_METHOD"] != "HEAD")  # none is fetched whole
    assert all("AKIAHIDDENKEYID" in request["HTTP_AUTHORIZATION"] for request in s3.asked)
    written = [path.read_bytes() for path in (tmp_path / "bucket").rglob("*") if path.is_file()]
    assert not any(b"HIDDEN" in content for content in (*written, *stored.values(), said.encode()))


@pytest.mark.exhaustive
def test_a_wrong_address_or_a_lost_shard_gets_a_sentence(s3, vtus, medvid, refused):
    root = vtus(CASES)
    assert f"There is no {layout.HEADER_FILE} at {URL}" in refused(*WORDS, "--data", URL)
    assert "Check the address" in refused("data", "pack", root, "--out", "s3://typo/echo")
    assert s3.system.ls("", refresh=True) == ["clinic"]  # no bucket is made: nobody has said who may read it
    medvid("data", "pack", root, "--out", URL)
    s3.system.rm(f"{URL}/{layout.format_shard_name(0)}")
    assert "(it is missing). No case is counted as damaged" in refused(*WORDS, "--data", URL)
