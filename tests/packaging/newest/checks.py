"""What ``.ci/newest`` checks outside the clone, where the built wheels have got the newest libraries.

Checks with ``monai`` in their name or parameters run in an environment with medvid-monai, and the others without it.
"""

import importlib
import importlib.metadata
import importlib.util
import json
import math
import pkgutil
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import numpy as np
import pytest
from PIL import Image

from medvid import list_losses, list_metrics
from medvid.cli.main import main
from medvid_core import ModelSpec, plugins
from medvid_core.io.tables import read_rows

PACKAGES = sorted(name for name in importlib.metadata.packages_distributions() if name.startswith("medvid"))
MODELS = [spec.name for spec in plugins.registry().specs(ModelSpec)]
PYTHON_WITHOUT_MEDVID = Path(__file__).with_name("without-medvid") / "bin" / "python"
QUICK = "preset=tiny train.max_steps=2 train.workers=0 evaluate.overlays=1"
FEW = "dataset.cases=6 dataset.frames=6"

# A library warns the module that calls it. What is deprecated today may be gone when the next user installs medvid.
pytestmark = [
    pytest.mark.filterwarnings("error::DeprecationWarning:medvid"),
    pytest.mark.filterwarnings("error::FutureWarning:medvid"),
]


def medvid(command):
    main([*command.split(), "--strict-plugins"])


def read_json(path):
    return json.loads(Path(path).read_bytes())


@pytest.fixture(autouse=True)
def clip(tmp_path, monkeypatch):
    """Work in a folder that holds only the video ``clip.gif``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path.parent / "cache"))
    first, *others = map(Image.fromarray, np.random.default_rng(0).integers(0, 256, (6, 48, 48), np.uint8))
    first.save("clip.gif", save_all=True, append_images=others, duration=40)


@pytest.fixture(scope="module")
def train(tmp_path_factory):
    """Return a function that gives the run of a model. Each model is trained once."""
    folder = tmp_path_factory.mktemp("runs")

    def train_once(model):
        if not (folder / model).exists():
            medvid(f"--model {model} {QUICK} --out {folder / model}")
        return folder / model

    return train_once


@pytest.mark.parametrize("name", PACKAGES)
def test_every_module_is_imported_from_the_environment(name):
    package = importlib.import_module(name)
    assert Path(package.__file__).is_relative_to(sys.prefix)
    for module in pkgutil.walk_packages(package.__path__, f"{name}."):
        if not module.name.endswith("__main__") and not module.name.startswith("medvid.template."):
            importlib.import_module(module.name)


def test_all_plugins_are_loaded():
    assert plugins.registry().problems == []
    assert {"vivim", "unet", "snn", "sam2-video", "probe", "two-stream", "pulse"} <= set(MODELS)


def test_a_model_of_the_missing_plugin_says_what_to_install():
    assert importlib.util.find_spec("monai") is None
    command = [sys.executable, "-m", "medvid", "--model", "monai-dynunet"]
    refusal = subprocess.run(command, capture_output=True, text=True).stderr
    assert "The model 'monai-dynunet' is in the package medvid-monai." in refusal


def test_all_losses_and_metrics_of_monai():
    losses = [name for name in list_losses() if name.startswith("monai-")]
    metrics = [name for name in list_metrics() if name.startswith("monai-")]
    assert losses
    medvid(f"--model unet {QUICK} {FEW} loss=[{','.join(losses)}] metrics=[{','.join(metrics)}] --out run")
    results = read_json("run/run.json")["results"]
    assert all(math.isfinite(results[name]) for name in metrics)


@pytest.mark.parametrize("model", MODELS)
def test_a_model_takes_steps(model, train):
    record = read_json(train(model) / "run.json")
    assert record["status"] == "done"
    assert any(math.isfinite(value) for value in record["results"].values() if value is not None)


def test_a_planned_u_net_is_trained_by_worker_processes():
    settings = f"{FEW} preset=auto train.max_steps=2 train.workers=1"
    command = [Path(sys.executable).with_name("medvid-run"), "--model", "unet", "--weights", "random"]
    subprocess.run([*command, *settings.split(), "--out", "run"], check=True)
    assert read_json("run/run.json")["status"] == "done"


@pytest.mark.parametrize("method", ["grad-cam", "integrated-gradients"])
def test_explain(method, train):
    medvid(f"explain {train('cnn-mamba')} clip.gif --method {method} --out why")
    assert list(Path("why").rglob(f"*-{method}.webm"))


def test_compare():
    medvid(f"compare --models vivim,unet {QUICK} {FEW} --resamples 100 --out comparison")
    assert len(read_json("comparison/comparison.json")["entries"]) >= 2


def test_predict(train):
    medvid(f"predict {train('vivim')} clip.gif --out found")
    assert len(list(Path("found").glob("*/masks/*.png"))) == 6


def test_stream(train):
    medvid(f"stream {train('unet')} clip.gif --out live")
    assert len(list(read_rows(Path("live/stream.csv")))) == 6


@pytest.mark.parametrize(
    "model", ["unet", "vivim", "cnn-mamba", "pulse", "monai-dynunet", "monai-segresnet", "monai-swinunetr"]
)
def test_export(model, train):
    medvid(f"export {train(model)} --out export")
    script = [PYTHON_WITHOUT_MEDVID, "-W", "error::DeprecationWarning", "export/predict.py"]
    subprocess.run([*script, "--check"], check=True)
    subprocess.run([*script, "clip.gif"], check=True)
    with np.load("answers.npz") as answers:
        assert answers.files


def test_serve(train):
    command = [sys.executable, "-m", "medvid", "serve", train("unet"), "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as server:
        try:
            url = next(found[0] for line in server.stdout if (found := re.search(r"http://127\.0\.0\.1:\S+", line)))
            with urlopen(url) as page:
                assert b"<html" in page.read()
            with urlopen(f"{url}api/v1/predict", Path("clip.gif").read_bytes()) as answer:
                assert json.load(answer)["clip"]["frames"] == 6
        finally:
            server.send_signal(signal.SIGINT)
            server.communicate(timeout=120)
