"""Each hook has a use for a third party. A test is named after the hook whose effect it shows.

Two plugins are installed: ``acme_video/`` and ``acme_hooks.py``.
"""

import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from medvid import create_model, load_model, predict, train
from medvid.media.formats import get_reader_specs
from medvid.testing.installed import install
from medvid_core import OutputSpec, hookspecs, plugins
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.io.tables import read_rows

HERE = Path(__file__).parent
PLUGINS = {"acme-video": "acme_video.plugin", "acme-hooks": "acme_hooks"}
SHORT = ["preset=tiny", "train.max_steps=2", "train.workers=0", "evaluate.overlays=0"]
BLOBS = ["dataset.cases=5", "dataset.frames=3", "metrics=[acme-volume]", "clip.adapt=false"]


def forget_plugins():
    for cached in (plugins.registry, get_reader_specs, get_format_spec, load_format):
        cached.cache_clear()


@pytest.fixture(scope="module", autouse=True)
def home(tmp_path_factory):
    """The working directory, in which the plugins are installed."""
    home = tmp_path_factory.mktemp("hooks")
    for distribution, module in PLUGINS.items():
        install(home / "site", distribution, {}, {"plugin": module})
    shutil.copy(HERE / "acme_hooks.py", home / "site")
    with pytest.MonkeyPatch.context() as patch:
        for folder in (home / "site", HERE / "acme_video", HERE.parent / "integration" / "ninth"):
            patch.syspath_prepend(folder)
        patch.chdir(home)
        forget_plugins()
        assert not plugins.registry().problems
        yield home
    forget_plugins()
    for name in [name for name in sys.modules if name.startswith(("acme_video", "acme_hooks", "medvid_level"))]:
        del sys.modules[name]


@pytest.fixture(scope="module")
def blobs():
    """A run that segments."""
    return train("wide-4", "acme-blobs", [*SHORT, *BLOBS], out="blobs")


@pytest.fixture(scope="module")
def levels():
    """A run of a task that medvid does not know."""
    return train("meter", settings=[*SHORT, "train.trackers=[diary]"], out="levels")


@pytest.fixture(scope="module")
def predicted(blobs):
    """The folder of the prediction for a file of three frames."""
    np.save("clip.npy", np.full((3, 20, 24), 100, np.uint8))
    (folder,) = predict(blobs, "clip.npy", "predicted", video=False, format="playlist", progress=False)
    return folder


@pytest.fixture(scope="module")
def log(blobs):
    return (Path(blobs) / "observed.txt").read_text().splitlines()


def test_all_hooks_are_shown_and_they_are_few():
    hooks = {name for name in vars(hookspecs) if name.startswith("medvid_")}
    assert hooks == {name.removeprefix("test_") for name in globals() if name.startswith("test_medvid_")}
    assert len(hooks) <= 22


def test_medvid_datasets(blobs):
    assert all(name.startswith("blob-") for name in blobs.splits["train"])


def test_medvid_models(levels):
    assert load_model(levels).medvid.name == "acme-hooks/meter"


def test_medvid_losses(blobs):
    assert "acme-focal" in (Path(blobs) / "config.yaml").read_text("utf-8")


def test_medvid_metrics(blobs):
    assert blobs.summary[0]["metric"] == "acme-volume"


def test_medvid_preprocessors(blobs):
    assert "difference" in load_model(blobs).medvid.clip.streams  # without it, the network could not have run


def test_medvid_tasks(levels):
    assert "predicted/level" in next(iter(read_rows(Path(levels) / "frames.csv")))


def test_medvid_readers(predicted):
    assert [Image.open(mask).size for mask in predicted.glob("masks/*.png")] == [(24, 20)] * 3


def test_medvid_writers(predicted):
    assert (predicted / "masks.m3u").read_text().split() == ["00000.png", "00001.png", "00002.png"]


def test_medvid_commands(levels, medvid, capsys):
    medvid("loudest", Path(levels))
    assert capsys.readouterr().out.strip() in levels.splits["test"]


def test_medvid_trackers(levels):
    assert (Path(levels) / "diary.txt").read_text().split() == ["1", "2"]


def test_medvid_poolings():
    np.save("short.npy", np.zeros((2, 32, 32), np.uint8))
    np.save("long.npy", np.full((4, 32, 32), 255, np.uint8))
    Path("study.csv").write_text("file,study_id\nshort.npy,s\nlong.npy,s\n")
    output = OutputSpec(name="label", task="classification", classes=("no", "yes"))
    model = create_model("cnn", outputs=[output], preset="tiny").eval()
    (folder,) = predict(model, "study.csv", "pooled", video=False, settings=["study.pool=longest"], progress=False)
    weights = {row["case_id"]: float(row["weight/label/yes"]) for row in read_rows(folder / "clips.csv")}
    assert weights == {"short": 0, "long": 1}


def test_medvid_baselines(levels):
    assert levels.record["baselines"]["middle-grey"]["frame-mae"] > 20


def test_medvid_unlisted(blobs):
    assert load_model(blobs).layers[0].out_channels == 4


def test_medvid_method(log):
    assert [line for line in log if line.startswith("step")][1] == "step 2: loss 0.000"  # of a batch without labels


def test_medvid_measure(predicted):
    (row,) = read_rows(predicted / "prediction.csv")
    assert row["first_width_px"] == "24"


def test_medvid_run_started(log):
    assert log[0] == "started with 5 cases in clips of 3 frames"


def test_medvid_step_ended(log):
    assert [line.partition(":")[0] for line in log if line.startswith("step")] == ["step 1", "step 2"]


def test_medvid_evaluated(log):
    assert {"validated by acme-volume", "tested by acme-volume"} <= {*log}


def test_medvid_run_ended(log):
    assert log[-1] == "done"


def test_medvid_scored(levels):
    assert (Path(levels) / "scored.txt").read_text().split() == levels.splits["test"]


def test_medvid_predicted(predicted):
    assert {"prediction.csv", "areas.svg"} <= {*(predicted / "seen.txt").read_text().split()}  # it comes last
