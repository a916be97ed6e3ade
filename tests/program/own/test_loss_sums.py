"""A weighted list of losses and functions is one more loss."""

import signal
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from safetensors.torch import load_file
from torch import nn

import medvid
from medvid.fitting.class_weights import average_class_weights
from medvid.own.loss_forms import LossProbe, check_loss, choose_form
from medvid.settings.loss_terms import combine_terms, configure_terms, find_terms
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid_core.optional_methods import find_optional_methods
from medvid_core.plugins import registry
from medvid_core.training import step

QUICK = {"preset": "tiny", "train.max_steps": 3, "train.batch_size": 4, "evaluate.overlays": 0, "metrics": "dice"}
QUICK |= {"optimizer.name": "sgd", "optimizer.lr": 0.5, "train.evaluate_every": 99}
MASK = medvid.OutputSpec(name="mask", task="segmentation", classes=("lesion",))
LABEL = medvid.OutputSpec(name="label", task="classification", classes=("a", "b"))


def build():
    return medvid.FrameByFrame(nn.Conv2d(3, 1, 1))


def smoothness(outputs, batch):
    return outputs["mask"].sigmoid().diff(dim=1).square().mean()


def roughness(logits, target):
    return logits.diff(dim=-1).abs().mean()


def area(logits, target):
    return logits.sigmoid().mean()


class Scaled(nn.Module):
    """It has a parameter, and is told about the steps."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))
        self.register_buffer("steps", torch.zeros(2))

    def before_step(self, finished, steps):
        self.steps[0] += 1

    def after_step(self, finished):
        self.steps[1] = finished

    def forward(self, logits, target):
        return F.binary_cross_entropy_with_logits(self.scale * logits, target)


@pytest.fixture
def example():
    torch.manual_seed(0)
    outputs = {"mask": torch.randn(2, 3, 1, 8, 8), "label": torch.randn(2, 2)}
    return outputs, {"mask": torch.randint(2, (2, 3, 8, 8)), "targets": {"label": torch.tensor([0, 1])}}


def test_each_term_reads_the_outputs_of_its_tasks_and_has_its_weight(example):
    outputs, batch = example
    terms = ["dice", ("by-task", 2), ("dice", 0.5), (smoothness, 0.1)]
    loss = medvid.create_loss(terms, [MASK, LABEL], label_smoothing=0.2, **{"dice-2": {"smooth": 9}})
    dice, smooth_dice = (medvid.create_loss("dice", [MASK], smooth=value).mean(*example) for value in (1e-5, 9))
    entropy = F.cross_entropy(outputs["label"], batch["targets"]["label"], label_smoothing=0.2)
    torch.testing.assert_close(loss.mean(*example), dice + 2 * entropy + 0.5 * smooth_dice + 0.1 * smoothness(*example))
    assert list(loss(*example)) == ["dice", "by-task/label", "dice-2", "own-smoothness"]


@pytest.mark.parametrize(
    ("terms", "outputs", "said", "working"),
    [
        (["dice", "by-task"], [MASK], "'by-task' reads no output.*Remove by-task from the loss\\.", ["dice"]),
        (["dice", "tversky"], [LABEL], "Remove dice and tversky from the loss, and add by-task", ["by-task"]),
        (["dice", "tversky"], [MASK, LABEL], r"'label'.*Add by-task.*outputs=\[mask\]", ["dice", "tversky", "by-task"]),
        ([("dice", 0), "by-task"], [MASK, LABEL], "'mask'.*Add dice-ce", [("dice", 0), "by-task", "dice-ce"]),
        (["auto", area], [MASK, LABEL], r"\(outputs, batch\)", ["auto", smoothness]),
        (["dice", area, 0.1], [MASK], r"0.1 is not a loss.*\(my_loss, 0.1\)", ["dice", (area, 0.1)]),
    ],
)
def test_a_sum_that_does_not_fit_is_refused_with_one_that_does(example, terms, outputs, said, working):
    with pytest.raises(medvid.ConfigError, match=said):
        medvid.create_loss(terms, outputs)
    assert medvid.create_loss(working, outputs).mean(*example).isfinite()


def test_a_term_of_weight_0_cannot_spoil_the_sum(example):
    loss = medvid.create_loss(["dice", (lambda outputs, batch: torch.nan * outputs["mask"].mean(), 0)], [MASK])
    assert loss.mean(*example) == medvid.create_loss("dice", [MASK]).mean(*example)


def test_a_sum_needs_what_any_term_needs():
    dice, focal = find_terms(registry(), ["dice", "focal"])
    assert combine_terms([dice, focal])[0].capturable
    demanding = replace(focal, spec=replace(focal.spec, streams=("flow",), unlabelled=True, capturable=False))
    spec, _ = combine_terms([dice, demanding])
    assert (spec.streams, spec.unlabelled, spec.capturable) == (("flow",), True, False)
    spec, _ = combine_terms([dice, replace(demanding, weight=0)])
    assert (spec.streams, spec.unlabelled, spec.capturable) == ((), False, True)
    assert not find_optional_methods(medvid.create_loss(["dice", area], [MASK])).has_step_hooks


def test_each_term_checks_the_network():
    network = medvid.create_model("vivim", outputs=[MASK], preset="tiny")
    with pytest.raises(medvid.ConfigError, match="trains only the middle frame"):
        medvid.create_loss(["dice", "structure"], [MASK]).check_training(network, [])


def test_probabilities_are_corrected_for_the_class_weights_of_all_terms():
    terms = find_terms(registry(), ["dice", "by-task", ("cross-entropy", 3)])
    terms = configure_terms(terms, {"by-task.class_weights": (1, 5)})
    assert average_class_weights(terms, LABEL).tolist() == [1, 2]


@pytest.mark.parametrize("regulariser", [roughness, area, lambda logits, target: -logits.sigmoid().mean()])
@pytest.mark.parametrize("classes", [1, 3])
def test_a_term_that_ignores_the_target_gets_the_plain_logits(regulariser, classes):
    probe = LossProbe(regulariser, (classes, 10, 10), has_class_indices=classes > 1)
    form = choose_form(probe)
    assert not form.adds_background
    assert check_loss(probe, form, is_alone=False) == []


def test_a_loss_for_inverted_labels_is_named_and_a_negated_one_refused():
    probe = LossProbe(lambda logits, target: F.binary_cross_entropy_with_logits(logits, 1 - target), (1, 8, 8))
    assert "learns the opposite" in check_loss(probe, choose_form(probe))[0]
    probe = LossProbe(lambda logits, target: -F.binary_cross_entropy_with_logits(logits, target), (1, 8, 8))
    with pytest.raises(medvid.ConfigError):
        check_loss(probe, choose_form(probe))


@pytest.mark.slow
def test_a_term_without_a_gradient_or_a_value_is_named(vtus, tmp_path):
    def errors(outputs, batch):
        return ((outputs["mask"][:, :, 0] > 0) != batch["mask"]).float().mean()

    data = vtus()
    with pytest.raises(medvid.ConfigError, match="term errors has no effect on the sum"):
        medvid.train(build, data, QUICK, loss=["dice", errors], out=tmp_path / "run")
    with pytest.raises(medvid.ConfigError, match=r"term own-smoothness of the loss is nan.*clip\.frames=2"):
        medvid.train(build, data, QUICK | {"clip.frames": 1}, loss=["dice", smoothness], out=tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize("term", [pytest.param(roughness, marks=pytest.mark.exhaustive), smoothness])
def test_a_sum_is_logged_and_exact_however_it_is_divided_or_resumed(vtus, tmp_path, monkeypatch, term):
    data = vtus()
    loss = ["dice-ce", (term, 0.5), (Scaled(), 0.3), (Scaled(), 0.1)]
    whole = medvid.train(build, data, QUICK, loss=loss, out=tmp_path / "whole")
    weights = load_file(whole / whole.LAST)
    assert [value.tolist() for name, value in weights.items() if name.endswith("steps")] == [[3, 3], [3, 3]]
    assert len({1.0, *(value.item() for name, value in weights.items() if name.endswith("scale"))}) == 3
    line = next(line for line in whole.log if line["kind"] == "train")
    parts = ["dice-ce/dice", "dice-ce/cross_entropy", f"own-{term.__name__}", "own-scaled", "own-scaled--2"]
    assert sum(line[part] for part in parts) == pytest.approx(line["loss"], rel=1e-4)

    def update_and_interrupt(trainer, lr, real=step.update_weights):
        signal.raise_signal(signal.SIGINT)
        monkeypatch.setattr(step, "update_weights", real)
        return real(trainer, lr)

    monkeypatch.setattr(step, "update_weights", update_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        medvid.train(build, data, QUICK | {"train.accumulate": 4, "loss": loss}, out=tmp_path / "divided")
    with pytest.raises(medvid.ConfigError, match=r"not dice-ce \+ 0.6\*own-"):
        medvid.train(build, resume=tmp_path / "divided", loss=[loss[0], (term, 0.6), *loss[2:]])
    resumed = medvid.train(build, resume=tmp_path / "divided", loss=loss)
    torch.testing.assert_close(load_file(resumed / resumed.LAST), weights)


SCRIPT = """
import sys, medvid, torch
class PooledDice(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))
    def forward(self, logits, target):
        marked = (self.scale * logits).sigmoid()
        return 1 - 2 * (marked * target).sum() / (marked.sum() + target.sum() + 500)
def build():
    return medvid.FrameByFrame(torch.nn.Conv2d(3, 1, 1))
settings = ["preset=tiny", "train.max_steps=3", "evaluate.overlays=0", "optimizer.name=sgd", "optimizer.lr=0.5"]
loss = ["dice-ce", (PooledDice(), 0.5)]
medvid.train(build, sys.argv[1], [*settings, "train.batch_size=4", sys.argv[3]], out=sys.argv[2], loss=loss)
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_two_processes_train_what_one_does(vtus, forked, tmp_path, monkeypatch):
    (tmp_path / "script.py").write_text(SCRIPT)
    forked.run_two(tmp_path / "script.py", data := vtus(), tmp_path / "two", "train.accumulate=2")
    monkeypatch.setattr("sys.argv", ["", data, tmp_path / "one", "train.accumulate=1"])
    exec(SCRIPT, {})
    torch.testing.assert_close(*(load_file(tmp_path / name / medvid.StoredRun.LAST) for name in ("one", "two")))


@pytest.mark.slow
def test_a_row_has_its_own_loss_and_is_kept_until_a_term_or_a_weight_changes(vtus, tmp_path):
    data = vtus()

    def compare(power, weight):
        rows = {
            "area": (build, {"loss": ["dice", lambda logits, target: logits.sigmoid().mean()]}),
            "ours": (build, {"loss": ["dice", (lambda logits, target: logits.abs().pow(power).mean(), weight)]}),
        }
        return medvid.compare(rows, data, QUICK, out=tmp_path / "comparison")

    names = compare(2, 0.1).differing_settings["loss.name"]
    assert names == {"area": "dice + own-lambda", "ours": "dice + 0.1*own-lambda--2"}
    assert "reusing  2 of 2" in compare(2, 0.1).printed
    with pytest.raises(medvid.ConfigError, match="the loss lambda computes something else"):
        compare(3, 0.1)
    with pytest.raises(medvid.ConfigError, match=r"0.1\*own-lambda--2, not dice \+ 0.2\*own-lambda--2"):
        compare(2, 0.2)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_plan_weighs_the_classes_of_an_extended_loss(tmp_path):
    for number in range(24):
        pixels = np.random.default_rng(number).integers(0, 255, (32, 32), np.uint8)
        Image.fromarray(pixels).save(tmp_path / f"{number}.png")
    rows = "".join(f"{number}.png,{'aaab'[number % 4]}\n" for number in range(24))
    (tmp_path / "manifest.csv").write_text("file,label\n" + rows)

    def plan_weights(*words):
        request = TrainingRequest(
            model="cnn-mamba", data=str(tmp_path), settings=["train.measure=false", *words], print_config=True
        )
        composed = request.compose(None, Planner(request).resolve().plan)
        return [getattr(term.config, "class_weights", None) for term in composed.loss_terms]

    (usual,) = plan_weights()
    assert usual[1] > usual[0]
    assert plan_weights("loss=[focal,by-task]") == [None, usual]
    assert plan_weights("loss=[focal,cross-entropy]") == [None, ()]
