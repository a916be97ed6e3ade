"""The measurement of the plugin guide reaches the table, the page and ``serve``."""

from dataclasses import replace
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

import medvid
from medvid.testing.parity import load_module
from medvid_core import OutputSpec, hookimpl
from medvid_core.errors import PluginError
from medvid_core.io.tables import read_rows
from medvid_core.plugins import registry
from medvid_deploy.serve.clips import UploadedClip

api = load_module(Path(__file__).parents[2] / "plugins/deploy/tests/test_serve_api.py")
OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("disc",))


@pytest.fixture
def register():
    plugins = []
    yield lambda plugin: plugins.append(registry().manager.register(plugin))
    for name in plugins:
        registry().manager.unregister(name=name)


@pytest.fixture
def example(docs, register):
    (source,) = [block for block in docs.text("docs/write-a-plugin.md").blocks("python") if "medvid_measure" in block]
    assert len(source.splitlines()) <= 25
    plugin = ModuleType("measurement")
    exec(source, vars(plugin))
    register(plugin)


def build_model(widths):
    """Return a model that marks so many columns in the frames of a window."""

    def mark(batch):
        logits = batch["video"].new_full((*batch["video"].shape[:2], 1, 32, 32), -9.0)
        for place in range(logits.shape[1]):
            logits[:, place, ..., : widths[place]] = 9.0
        return {"mask": logits}

    model = medvid.create_model("unet", outputs=[OUTPUT], preset="tiny").eval()
    model._forward_hooks.clear()
    model.medvid = replace(model.medvid, size=(32, 32), frames=len(widths))
    model.forward = mark
    return model


@pytest.mark.parametrize(
    ("widths", "cell", "words"),
    [((16, 24), "50.0", "50.0 %"), ((0, 24), None, "withheld, because the disc is missing in some frames")],
)
def test_the_example_reaches_the_table_the_page_and_serve(example, tmp_path, widths, cell, words):
    (tmp_path / "clip.mkv").write_bytes(api.VIDEO)
    (folder,) = medvid.predict(build_model(widths), tmp_path / "clip.mkv", tmp_path / "out", progress=False)
    (row,) = read_rows(tmp_path / "out/predictions.csv")
    assert row.get("distension_percent") == cell
    assert (words in row.get("findings", "")) == (cell is None)
    assert words in (tmp_path / "out/predictions.html").read_text("utf-8")

    served = api.Served(tmp_path / "private", build_model(widths))
    answer = served().json
    (distension,) = answer["measurements"]
    assert (distension["name"], distension["value"]) == ("distension", cell and float(cell))
    assert words in served.trial.answer(UploadedClip("clip.mkv", api.VIDEO))
    if cell:
        assert list(read_rows(folder / "events.csv")) == [{"label": "widest", "start_frame": "1", "end_frame": "1"}]
        assert answer["events"] == {"events": [{"label": "widest", "start_frame": 1, "end_frame": 1}]}


def test_an_answer_with_columns_points_to_the_changelog(register):
    class Earlier:
        @hookimpl
        def medvid_measure(self, masks):
            return {"width": int(masks.read(1)[0].sum())}

    register(Earlier())
    with pytest.raises(PluginError, match=r"dict from medvid_measure.* Measurements.* changelog"):
        medvid.Predictor.load(build_model((16, 24)))(np.zeros((2, 32, 32), np.uint8))
