"""Code is recognised by what it computes: edits show however they arrive, and rewrites do not."""

import json
import random
import shutil
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import medvid
from medvid.own import naming, sketches, specs
from medvid.own.components import register_components
from medvid.own.fingerprints import checking, model_files, recording, single
from medvid.own.models import register_model_temporarily
from medvid.own.stored_fingerprints import have_same_code
from medvid.settings.loss_terms import configure_terms, find_terms
from medvid_core import plugins
from medvid_core.errors import CheckpointError, DataError, MedvidError
from medvid_core.models.build import build_model, make_model_info
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec

MASK = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b", "c"))
QUICK = {"preset": "tiny", "train.max_steps": 2, "train.workers": 0, "evaluate.overlays": 0, "metrics": "dice"}

SCRIPT = """
OPTIONS = {"dropout": 0.1, "slope": 0.1, "weight": 2.0, "threshold": 0}

class Net(nn.Module):
    def __init__(self, classes):
        super().__init__()
        self.first = nn.Conv2d(3, 8, 3, padding=1)
        self.norm = nn.BatchNorm2d(8)
        self.branch = nn.Conv2d(8, 8, 1)
        self.gate = nn.Parameter(torch.zeros(()))
        self.last = nn.Conv2d(8, classes, 1)

    def forward(self, x):
        x = F.leaky_relu(self.norm(self.first(x)), OPTIONS["slope"])
        x = x + self.gate * self.branch(x).tanh()
        return self.last(F.dropout(x, OPTIONS["dropout"], self.training))

def build(outputs):
    return medvid.FrameByFrame(Net(len(outputs[0].classes)))

class Loss(nn.Module):
    def before_step(self, step, steps):
        self.ramp = min(1, step / 100)

    def forward(self, logits, target):
        entropy = F.binary_cross_entropy_with_logits(logits, target, pos_weight=torch.tensor(OPTIONS["weight"]))
        p = logits.sigmoid()
        dice = 1 - (2 * (p * target).sum() + 1e-5) / (p.sum() + target.sum() + 1e-5)
        return entropy + getattr(self, "ramp", 1) * dice

def overlap(predicted, true):
    return float(((predicted > OPTIONS["threshold"]) & (true > 0)).sum() / max(1, (true > 0).sum()))
"""


def find_loss(name):
    return configure_terms(find_terms(registry(), name), {})


def run_script(*edit):
    """Return the variables of the script, after replacing a text in it."""
    assert not edit or edit[0] in SCRIPT
    variables = {"nn": nn, "F": F, "torch": torch, "medvid": medvid, "__name__": "__main__"}
    exec(SCRIPT.replace(*edit) if edit else SCRIPT, variables)
    return variables


def bring_script(stack, script):
    stack.enter_context(register_model_temporarily(script["build"]))
    stack.enter_context(register_components(script["Loss"](), [script["overlap"]]))


def record_script(folder, script):
    with ExitStack() as stack:
        bring_script(stack, script)
        info = make_model_info("own-build", [MASK], "tiny", {})
        stored = recording.fingerprint_code(info, find_loss("own-loss"), ["own-overlap", "dice"])
    (folder / StoredRun.RECORD).write_text(json.dumps({"format": 2, "fingerprints": stored}))
    return StoredRun(folder)


def find_changes(run, script, is_resumed=False):
    with ExitStack() as stack:
        bring_script(stack, script)
        return [(change.kind, change.aspect) for change in checking.find_changed_code(run, is_resumed)]


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    return record_script(tmp_path_factory.mktemp("run"), run_script())


@pytest.mark.parametrize(
    ("old", "new", "kind", "aspect"),
    [
        ('"slope": 0.1', '"slope": 0.11', "network", "evaluation"),
        (".tanh()", ".sigmoid()", "network", "evaluation"),  # behind a gate that starts at zero
        ("padding=1", "padding=1, padding_mode='reflect'", "network", "evaluation"),
        ('"dropout": 0.1', '"dropout": 0.2', "network", "training"),
        ("self.branch(x)", "self.branch(x.detach())", "network", "training"),
        ("nn.BatchNorm2d(8)", "nn.BatchNorm2d(8).requires_grad_(False)", "network", "training"),
        ("nn.BatchNorm2d(8)", "nn.BatchNorm2d(8, momentum=0.01)", "network", "training"),
        ("nn.Conv2d(8, classes, 1)", "nn.Conv2d(8, classes, 1, bias=False)", "network", "layout"),
        ("torch.zeros(())", "torch.ones(())", "network", "initial weights"),
        ('"weight": 2.0', '"weight": 2.1', "loss", "values"),
        ("1e-5", "1", "loss", "values"),
        ("logits.sigmoid()", "logits.sigmod()", "loss", "failure"),
        ("step / 100", "step / 200", "loss", "values"),
        ("(p.sum() +", "(p.sum().detach() +", "loss", "values"),
        ("max(1, (true > 0).sum())", "max(1, (predicted > 0).sum())", "metric", "values"),
    ],
)
def test_an_edit_is_named(recorded, old, new, kind, aspect):
    assert find_changes(recorded, run_script(old, new)) == [(kind, aspect)]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("OPTIONS = {", "UNUSED = 3  # a comment\nOPTIONS = {\n'unused': 1,"),
        ("self.branch(x).tanh()", "(2 * torch.sigmoid(2 * self.branch(x)) - 1)"),
        ("self.first(x)", "F.conv2d(x.double(), self.first.weight.double(), self.first.bias.double(), 1, 1).float()"),
        ("logits.sigmoid()", "1 - (-logits).sigmoid()"),
    ],
)
def test_a_rewrite_is_no_edit(recorded, old, new):
    assert find_changes(recorded, run_script(old, new)) == []


def test_other_kernels_and_the_modes_of_the_program_are_no_edit(recorded):
    with torch.backends.mkldnn.flags(enabled=False), torch.inference_mode(), torch.autocast("cpu"):
        assert find_changes(recorded, run_script()) == []


def test_random_results_of_another_build_of_pytorch_are_not_compared(recorded, monkeypatch):
    monkeypatch.setattr(sketches, "identify_build", lambda: "another build")
    other_draws = run_script("return self.last(", "torch.rand(int(self.training))\n        return self.last(")
    assert find_changes(recorded, other_draws) == []
    assert find_changes(recorded, run_script(".tanh()", ".sin()")) == [("network", "evaluation")]


def test_code_that_is_absent_or_needs_the_gpu_of_another_machine_is_not_compared(recorded, monkeypatch):
    assert checking.find_changed_code(recorded) == []
    monkeypatch.setattr(single, "identify_machine", lambda: "another machine")
    assert find_changes(recorded, run_script("logits.sigmoid()", "logits.sigmoid().to('meta')")) == []


def test_a_resumed_run_needs_no_initial_weights(recorded):
    assert find_changes(recorded, run_script("torch.zeros(())", "torch.ones(())"), is_resumed=True) == []


def test_records_are_compared_without_their_code(recorded, tmp_path):
    same, edited = (record_script(tmp_path, run_script(*edit)).record for edit in ((), ("1e-5", "1")))
    assert have_same_code(recorded.record, same)
    assert not have_same_code(recorded.record, edited)
    assert have_same_code(recorded.record, edited, ["network"])
    assert have_same_code(edited, {})


@pytest.mark.parametrize(
    ("output", "old", "new"),
    [
        (LABEL, nn.CrossEntropyLoss(torch.tensor([1.0, 1, 1])), nn.CrossEntropyLoss(torch.tensor([1.0, 1, 2]))),
        (replace(LABEL, task="frame_classification"), nn.CrossEntropyLoss(), nn.CrossEntropyLoss(label_smoothing=0.01)),
        (replace(LABEL, task="multilabel"), nn.BCEWithLogitsLoss(), nn.BCEWithLogitsLoss(pos_weight=torch.tensor(2))),
        (replace(LABEL, task="regression", center=(60,) * 3, scale=(9,) * 3), nn.HuberLoss(), nn.HuberLoss(delta=2)),
    ],
)
def test_the_options_of_a_loss_show_for_any_task(output, old, new):
    def record(loss):
        with specs.register_temporarily("loss", "own-trial", loss):
            info = make_model_info("cnn-gru", [output], "tiny", {})
            return {"fingerprints": recording.fingerprint_code(info, find_loss("own-trial"), [])}

    assert have_same_code(record(old), record(old))
    assert not have_same_code(record(old), record(new))


def score_overlap(predicted, true, miss=0.0, false_alarm=0.0, least_predicted=0, least_true=0):
    predicted, true = predicted > 0, true > 0
    if predicted.sum() < least_predicted or true.sum() < least_true:
        return 0.0 if true.any() else 1.0
    if predicted.any() != true.any():
        return miss if true.any() else false_alarm
    return (predicted & true).sum() / (predicted | true).sum() if true.any() else 1.0


@pytest.mark.parametrize("classes", [("lesion",), ("background", "wall", "cavity")])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {"miss": np.nan}),
        ({}, {"false_alarm": 0.1}),
        ({"least_predicted": 10}, {"least_predicted": 20}),
        ({"least_true": 1500}, {"least_true": 2000}),
    ],
)
def test_a_metric_s_rules_for_misses_false_alarms_and_sizes_show(classes, old, new):
    outputs = (replace(MASK, classes=classes),)

    def bring(options):
        return specs.register_temporarily(
            "metric", "own-trial", lambda predicted, true: score_overlap(predicted, true, **options)
        )

    with bring(old):
        stored = recording.fingerprint_metrics(outputs, ["own-trial"])
        assert checking.find_changed_metrics(stored, outputs) == []
    with bring(new):
        assert [change.aspect for change in checking.find_changed_metrics(stored, outputs)] == ["values"]


def test_a_loss_s_limit_on_the_weight_of_a_small_structure_shows():
    def record(limit):
        def loss(logits, target):
            weight = (1 - target).sum() / target.sum().clamp(min=1)
            return F.binary_cross_entropy_with_logits(logits, target, pos_weight=weight.clamp(max=limit))

        with specs.register_temporarily("loss", "own-trial", loss):
            info = make_model_info("unet", [MASK], "tiny", {})
            return {"fingerprints": recording.fingerprint_code(info, find_loss("own-trial"), [])}

    assert have_same_code(record(50), record(50))
    assert not have_same_code(record(50), record(100))


def test_our_own_components_have_no_fingerprints():
    assert recording.fingerprint_code(make_model_info("unet", [MASK], "tiny", {}), find_loss("dice-ce"), ["dice"]) == {}


def test_a_network_that_cannot_be_tried_is_named():
    class NeedsData(nn.Linear):
        def forward(self, batch):
            return batch["something else"]

    with register_model_temporarily(NeedsData(1, 1)) as name:
        stored = recording.fingerprint_code(make_model_info(name, [MASK], "tiny", {}), find_loss("dice-ce"), [])
    (note,) = recording.describe_unchecked_code(stored)
    assert "network needsdata does not run" in note


def save_script(file, script):
    with register_model_temporarily(script["build"]) as name:
        network = build_model(make_model_info(name, [MASK], "tiny", {}))
    nn.init.constant_(network.network.network.first.bias, 30.0)
    medvid.save_model(network, file)
    return file


def test_weights_are_refused_by_a_network_that_predicts_something_else(tmp_path):
    file = save_script(tmp_path / "model.safetensors", run_script())
    limited = run_script("self.norm(self.first(x))", "self.norm(self.first(x).clamp(max=25))")["build"]
    for load in (medvid.load_model, medvid.Predictor.load):
        with pytest.raises(CheckpointError, match=r"code has changed.*network build computes something else"):
            load(file, model=limited)
        load(file, model=run_script('"dropout": 0.1', '"dropout": 0.5')["build"])


def test_the_check_leaves_no_trace(tmp_path):
    script = run_script("self.training", "True")
    file = save_script(tmp_path / "model.safetensors", script)
    network = medvid.load_model(file, script["build"]).train()
    weights = {name: value.clone() for name, value in network.state_dict().items()}
    states = torch.get_rng_state(), np.random.get_state()[1].copy(), random.getstate()
    model_files.require_same_network(network, file)
    assert torch.equal(torch.get_rng_state(), states[0])
    assert np.array_equal(np.random.get_state()[1], states[1])
    assert random.getstate() == states[2]
    assert network.training
    torch.testing.assert_close(network.state_dict(), weights, rtol=0, atol=0)


def test_a_file_opens_without_a_fingerprint_or_after_a_new_version(tmp_path, monkeypatch):
    edited = run_script("return self.last(", "return -self.last(")
    file = save_script(tmp_path / "model.safetensors", run_script())
    with monkeypatch.context() as patch:
        patch.setattr("medvid.own.models.fingerprint_model", lambda network: {})
        earlier = save_script(tmp_path / "earlier.safetensors", run_script())
    medvid.load_model(earlier, edited["build"])
    with pytest.raises(CheckpointError):
        medvid.load_model(file, edited["build"])
    find = plugins.Registry.find
    monkeypatch.setattr(plugins.Registry, "find", lambda *arguments: replace(find(*arguments), version="2"))
    medvid.load_model(file, edited["build"])


def test_a_damaged_fingerprint_is_named(tmp_path):
    (tmp_path / StoredRun.RECORD).write_text(json.dumps({"format": 2, "fingerprints": {"network": 3}}))
    with pytest.raises(DataError, match="fingerprint of the code is damaged"):
        checking.find_changed_code(StoredRun(tmp_path))


def test_a_loss_gets_its_buffers_back():
    loss = nn.CrossEntropyLoss(torch.ones(3))
    with register_components(loss, []):
        loss.weight *= 2
    assert loss.weight.tolist() == [1, 1, 1]


def write_run(folder, model):
    folder.mkdir(parents=True)
    (folder / StoredRun.RECORD).write_text("{}")
    (folder / StoredRun.CONFIG).write_text(f"model:\n  name: {model}\n")


def test_namesakes_are_numbered_and_rows_keep_their_names(tmp_path):
    one, other = (lambda: nn.Linear(1, 1)), (lambda: nn.Linear(1, 2))
    with (
        register_model_temporarily(one) as first,
        register_model_temporarily(other) as second,
        register_model_temporarily(one) as third,
    ):
        assert (first, second, third) == ("own-lambda", "own-lambda--2", "own-lambda")
    assert specs.shorten_name(second) == "lambda"
    write_run(tmp_path / "A" / "seed0", first)
    write_run(tmp_path / "B" / "seed0", second)
    assert naming.choose_free_name("model", other, tmp_path, tmp_path / "B") == second
    assert naming.choose_free_name("model", other, tmp_path, tmp_path / "C") == "own-lambda--3"


@pytest.mark.parametrize("label", ["unet_128128", "unet_facade", "unet_2", "decade"])
def test_a_table_shows_the_whole_name_whichever_release_has_stored_it(tmp_path, label):
    module = type(label, (nn.Identity,), {})()
    earlier = naming._make_legacy_name(specs.choose_name(module), module)
    write_run(tmp_path / "fold0", earlier)
    with register_model_temporarily(module) as new, register_model_temporarily(module, out=tmp_path) as continued:
        assert continued == earlier
        assert specs.shorten_name(new) == specs.shorten_name(continued) == label.replace("_", "-")


def test_the_name_in_a_folder_of_an_earlier_release_is_kept_unless_the_module_differs(tmp_path):
    module = nn.Dropout(0.1)
    write_run(tmp_path / "fold0", "own-dropout-bbc5fd")
    assert naming.choose_free_name("model", module, tmp_path) == "own-dropout-bbc5fd"
    assert naming.choose_free_name("model", nn.Dropout(0.2), tmp_path) == "own-dropout"


@pytest.mark.slow
def test_a_run_is_refused_by_an_edited_network_in_every_use(tmp_path, monkeypatch):
    monkeypatch.setenv("MEDVID_KEEP_CHECKPOINTS", "1")
    run = medvid.train(run_script()["build"], None, QUICK, out=tmp_path / "run")
    rewritten = run_script("self.branch(x).tanh()", "torch.tanh(self.branch(x))")["build"]
    assert medvid.evaluate(run, model=rewritten).summary == run.summary
    edited = run_script('"slope": 0.1', '"slope": 0.3')["build"]
    uses = [
        lambda: medvid.evaluate(run, model=edited),
        lambda: medvid.Predictor.load(run, model=edited),
        lambda: medvid.train(edited, resume=run),
        lambda: medvid.load_model(run / StoredRun.BEST, edited),
        lambda: medvid.load_model(shutil.copy(run.model_file, tmp_path), edited),
    ]
    for use in uses:
        with pytest.raises(MedvidError, match="network build computes something else"):
            use()
    medvid.load_model(run / StoredRun.BEST, rewritten)
    medvid.train(edited, None, QUICK, weights=run.model_file, out=tmp_path / "as advised")


@pytest.mark.slow
def test_no_refusal_of_other_layers_advises_the_old_weights(tmp_path):
    run = medvid.train(run_script()["build"], None, QUICK, out=tmp_path / "run")
    edited = run_script("nn.Conv2d(3, 8, 3, padding=1)", "nn.Conv2d(3, 8, 5, padding=2)")["build"]
    with pytest.raises(MedvidError, match=r"other names or shapes\. Undo the change, or start a new run\.$"):
        medvid.train(edited, resume=run)
    with pytest.raises(CheckpointError, match="restore its code or train it again"):
        medvid.load_model(run, edited)
    with pytest.raises(CheckpointError, match="Give the network that they were trained in, or leave out `weights`"):
        medvid.train(edited, None, QUICK, weights=run.model_file, out=tmp_path / "other")
