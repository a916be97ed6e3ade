"""The detector, RAFT and the Kinetics weights: files of their shape, from a server that the test runs."""

import functools
import hashlib
import http.server
import importlib.util
import re
import shlex
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torchvision

import medvid
from medvid.hub.published import find_weights
from medvid.training.request import TrainingRequest
from medvid_core import CheckpointError, ConfigError, OutputSpec
from medvid_core.models.build import get_model_info, get_model_spec
from medvid_core.weights import get_download_folder
from medvid_two_stream.network.slow import SlowResNet
from medvid_two_stream.network.stream import PooledClassifier
from medvid_two_stream.preprocess.weights import TorchvisionModel
from medvid_two_stream.pretrained import DETECTOR, KINETICS, RAFT

_SPEC = importlib.util.spec_from_file_location("two_stream_walkers", Path(__file__).with_name("walkers.py"))
assert _SPEC is not None
assert _SPEC.loader is not None
walkers = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(walkers)

LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Return a function that serves a state in place of published weights, and returns their entry."""
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)

    def serve(weights, state):
        torch.save(state, tmp_path / weights.file)
        digits = hashlib.sha256((tmp_path / weights.file).read_bytes()).hexdigest()[: len(weights.sha256)]
        return replace(weights, url=f"http://127.0.0.1:{server.server_port}/{weights.file}", sha256=digits)

    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield serve
        server.shutdown()


def test_the_parts_are_listed_without_torch():
    code = "import sys; sys.modules['torch'] = None; import medvid_two_stream.pretrained"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("weights", [DETECTOR, RAFT], ids=lambda each: each.name)
def test_the_files_are_those_that_torchvision_names(weights):
    published = TorchvisionModel("flow", weights.name, ())
    assert (weights.url, weights.file) == (published.weights_entry.url, published.file)
    assert weights.sha256 == torch.hub.HASH_REGEX.search(published.file)[1]
    assert weights.megabytes == round(published.weights_entry.meta["_file_size"] * 2**20 / 1e6)


@pytest.mark.parametrize("weights", [DETECTOR, KINETICS], ids=lambda each: each.name)
def test_a_large_file_needs_consent(serve, weights):
    served = serve(weights, {"w": torch.ones(1)})
    with pytest.raises(CheckpointError, match="add --yes"):
        TrainingRequest().fetch(served)
    assert not get_download_folder().exists()
    assert TrainingRequest(yes=True).fetch(served) == get_download_folder() / weights.file


def test_the_first_digits_of_a_checksum_refuse_another_file(serve):
    served = serve(RAFT, {"w": torch.ones(1)})
    wrong = replace(served, sha256=RAFT.sha256)
    with pytest.raises(CheckpointError, match="failed: its checksum is wrong"):
        TrainingRequest().fetch(wrong)
    assert not (get_download_folder() / RAFT.file).exists()
    TrainingRequest().fetch(served)
    with pytest.raises(CheckpointError, match="is not the published file"):
        TrainingRequest().fetch(wrong)


@pytest.mark.slow
@pytest.mark.parametrize(("weights", "options"), [(RAFT, {}), (DETECTOR, {"weights_backbone": None})])
def test_the_preprocessor_loads_what_was_downloaded(serve, weights, options):
    state = torchvision.models.get_model(weights.name, weights=None, **options).state_dict()
    state = {key: value for key, value in state.items() if not key.endswith("num_batches_tracked")}
    TrainingRequest(yes=True).fetch(serve(weights, state))
    loaded = TorchvisionModel("flow", weights.name, ()).load_network(torch.device("cpu")).state_dict()
    assert all(torch.equal(loaded[key], value) for key, value in state.items())


@pytest.mark.slow
def test_kinetics_weights_are_known_by_name_and_by_their_keys(serve, tmp_path):
    state = SlowResNet(3, PooledClassifier(2048, 400), (3, 4, 6, 3), 64).state_dict()
    path = TrainingRequest(yes=True).fetch(serve(KINETICS, {"model_state": state}))
    assert find_weights([get_model_spec("two-stream")], path).description == KINETICS
    model = medvid.create_model("two-stream", outputs=[LABEL], weights=KINETICS.name)
    key = "blocks.4.res_blocks.2.branch2.conv_c.weight"
    assert all(torch.equal(model.state_dict()[f"streams.{name}.{key}"], state[key]) for name in ("rgb", "flow"))

    deeper = {name: state[name] for name in state if re.search(r"^blocks\.[05]\.|3\.res_blocks\.5", name)}
    torch.save({**deeper, "blocks.3.res_blocks.6.branch2.conv_a.weight": torch.ones(1)}, tmp_path / "deeper.pyth")
    assert not find_weights([get_model_spec("two-stream")], tmp_path / "deeper.pyth", "slow").description.settings


@pytest.mark.slow
def test_prediction_on_another_machine_says_how_to_get_a_part(serve, tmp_path):
    TrainingRequest().fetch(serve(RAFT, torchvision.models.optical_flow.raft_large().state_dict()))
    model = medvid.create_model("two-stream", outputs=[LABEL], preset="tiny")
    preprocess = {"name": "medvid-two-stream/gait", "person": "none", "flow": RAFT.name, "size": 32}
    model.medvid = replace(get_model_info(model), preprocess=preprocess)
    medvid.save_model(model, tmp_path / "model.safetensors")
    (get_download_folder() / RAFT.file).unlink()
    video = walkers.write(tmp_path / "walk.mp4", walkers.scene(count=6))
    with pytest.raises(ConfigError, match="needs its published weights") as error:
        medvid.predict(tmp_path / "model.safetensors", video, tmp_path / "first", progress=False)
    assert "A new model can be trained without" in str(error.value)
    *_, place, address = shlex.split(str(error.value).split("`")[1].replace("\\", "/"))
    assert address == RAFT.url
    (tmp_path / RAFT.file).rename(Path(place))
    medvid.predict(tmp_path / "model.safetensors", video, tmp_path / "second", progress=False)
    assert (tmp_path / "second" / "predictions.csv").is_file()
