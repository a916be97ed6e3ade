"""A run with masks and other outputs is trained by the default loss, scored and reported."""

import math
import re
import sys

import pytest
from torch import nn

import medvid
from medvid.reports.overview import list_titles
from medvid.reports.rundata.reading import read_run
from medvid.training.request import TrainingRequest
from medvid_core.tasks import task_of

from .cells import QUICK, Request, Runner, list_choices
from .design import DATASETS, MODELS
from .samples import Samples

SMALL = (*QUICK, "clip.size=[32,32]", "clip.frames=3")


class Heads(nn.Module):
    """A head for each output, on the colours of a pixel, or on their means."""

    def __init__(self, outputs):
        super().__init__()
        self.outputs = outputs
        shapes = (task_of(output).shape(output, (1, 1, 3, 1, 1)) for output in outputs)
        self.heads = nn.ModuleList(nn.Linear(3, math.prod(shape), bias=False) for shape in shapes)
        for weight in self.parameters():
            nn.init.zeros_(weight)

    def forward(self, batch):
        pixels = batch["video"].movedim(2, -1)
        inputs = {"pixel": pixels, "frame": pixels.mean((2, 3)), "clip": pixels.mean((1, 2, 3))}
        predicted = {}
        for output, head in zip(self.outputs, self.heads, strict=True):
            task = task_of(output)
            values = head(inputs[task.belongs_to])
            values = values.movedim(-1, 2) if task.belongs_to == "pixel" else values
            predicted[output.name] = values.reshape(task.shape(output, tuple(batch["video"].shape)))
        return predicted


def build(config, outputs):
    return Heads(outputs)


@pytest.fixture(scope="module")
def samples(tmp_path_factory):
    return Samples(tmp_path_factory.mktemp("samples"))


@pytest.fixture
def model(monkeypatch):
    """A model of all tasks whose recipe names no loss."""
    monkeypatch.setitem(sys.modules, "heads", sys.modules[__name__])
    return medvid.ModelSpec(name="heads", tasks=DATASETS["manifest"], build="heads:build")


@pytest.mark.slow
def test_the_default_loss_trains_all_tasks_at_once(model, samples, tmp_path):
    run = medvid.train(model, None, [*SMALL, *samples.open("manifest", "regression")], out=tmp_path / "run")
    network = medvid.load_model(run, model)
    assert len(network.outputs) == 7
    assert all(head.weight.any() for head in network.heads)
    scored = {row["metric"]: row["value"] for row in run.summary}
    page = (run / "report.html").read_text("utf-8")
    for output in network.outputs:
        first = task_of(output).metrics[0] if output.task != "regression" else "rmse"
        assert math.isfinite(scored[first])
        assert f"{output.name}: {output.task.replace('_', ' ')}" in page
    assert {"dice", "balanced-accuracy", "rmse"} <= list_titles(read_run(run.path)).keys()
    again = medvid.evaluate(run, model=model)
    assert {row["metric"]: row["value"] for row in again.summary} == pytest.approx(scored, nan_ok=True)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["cross-entropy", "focal"])
def test_a_loss_of_classes_trains_the_outputs_that_its_refusal_names(loss, model, samples, tmp_path):
    words = Request("", (*SMALL, *samples.open("manifest", "regression"), f"loss={loss}"))
    with pytest.raises(medvid.ConfigError, match="Set loss=auto, or leave the rest out") as refusal:
        medvid.train(model, None, words.words, out=tmp_path / "run")
    run = medvid.train(model, None, words.change(list_choices(str(refusal.value))[-1]).words, out=tmp_path / "run")
    network = medvid.load_model(run, model)
    assert len(network.outputs) == 5
    assert all(head.weight.any() for head in network.heads)


@pytest.mark.slow
def test_a_comparison_takes_masks_and_a_label(model, samples, tmp_path):
    words = [*SMALL, *samples.open("manifest", "classification"), "outputs=[mask,label]"]
    rows = {"usual": model, "focal": (model, {"loss": "focal"})}
    medvid.compare(rows, None, words, out=tmp_path / "table")
    table = (tmp_path / "table" / "comparison.html").read_text("utf-8")
    assert "dice" in table.lower()
    assert "accuracy" in table.lower()


@pytest.mark.parametrize(
    ("outputs", "loss"), [("[mask]", "dice-ce"), ("[points]", "by-task"), ("[mask,points]", "auto")]
)
def test_the_default_loss_follows_the_outputs(outputs, loss, samples):
    words = [*QUICK, *samples.open("manifest", "points"), f"outputs={outputs}"]
    assert TrainingRequest(model="segmenter", settings=words).compose(None, None).config.loss.name == loss


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [name for name, tasks in MODELS.items() if len(tasks) > 1])
def test_an_installed_model_trains_all_its_tasks_at_once(name, samples, tmp_path):
    Runner(samples, tmp_path).train(Request(name, tuple(samples.open("manifest", "regression"))))


@pytest.mark.parametrize("task", DATASETS["manifest"])
def test_a_model_of_other_tasks_is_refused_with_one_that_has_the_task(task, samples, tmp_path):
    words, _ = samples.select("manifest", task)
    unfit = next(name for name, tasks in MODELS.items() if task not in tasks)
    with pytest.raises(medvid.ConfigError, match=f"^Model {unfit!r} does") as refusal:
        medvid.train(unfit, None, [*QUICK, *words], out=tmp_path / "run")
    assert task in MODELS[re.search(r"such as model='(.+?)'", str(refusal.value))[1]]
