"""Saturated models of every task give the same answers by predict, by the exported script and in a stream."""

from dataclasses import replace

import numpy as np
import onnxruntime
import pytest
import torch
import torch.nn.functional as F

from medvid import Predictor
from medvid_core import OutputSpec, create_model
from medvid_core.models.calibration import Calibration
from medvid_core.tasks import task_of
from medvid_deploy.export import predict
from medvid_deploy.export.graph import convert_to_onnx
from medvid_deploy.export.write import export
from medvid_standard.tools import Streamer

FORMULAS = {
    "added": lambda x, small: (x.relu() + 1e-12).log(),
    "added first": lambda x, small: (small + x.relu()).log(),
    "subtracted": lambda x, small: 1 / (x.relu() - 1e-9),
    "computed": lambda x, small: (x.relu() + small * small).log(),
    "double": lambda x, small: (x.double().relu() + 1e-12).log(),
    "factor": lambda x, small: (1 - x.sign() * (1 - 1e-6)).log(),
    "divisor": lambda x, small: (1 - x.sign() / (1 + 1e-6)).log(),
    "odds": lambda x, small: (x.sigmoid() + 1e-30).log(),
    "log odds": lambda x, small: F.logsigmoid(x),
}


class Formulas(torch.nn.Module):
    names = tuple(FORMULAS)

    def __init__(self):
        super().__init__()
        self.register_buffer("small", torch.tensor(1e-10))

    def forward(self, batch):
        return [formula(batch["video"], self.small) for formula in FORMULAS.values()]


def test_any_network_keeps_its_tiny_constants_and_probabilities():
    module, x = Formulas().eval(), torch.tensor([[-300.0, -30, -16, 0, 16, 300]])
    session = onnxruntime.InferenceSession(
        convert_to_onnx(module, {"video": x}, {"video": ()}).model_proto.SerializeToString()
    )
    for name, found, wanted in zip(
        FORMULAS, session.run(None, {"video": x.numpy()}), module({"video": x}), strict=True
    ):
        np.testing.assert_allclose(found, wanted, rtol=1e-5, atol=1e-6, err_msg=name)


def film(count):
    """Return noise with a bright bar that moves on after every third frame."""
    frames = np.random.default_rng(0).integers(40, 110, (count, 32, 32, 3), np.uint8)
    for number, frame in enumerate(frames):
        top = 8 * (number // 3 % 4)
        frame[top : top + 8, 2 : 8 + top] = 230
    return frames


def build(name, tasks, classes=("background", "a", "b"), **settings):
    """Return a tiny model whose outputs are named after their tasks."""
    torch.manual_seed(0)
    outputs = [OutputSpec(name=task, task=task, classes=("odd",) if task == "anomaly" else classes) for task in tasks]
    model = create_model(name, outputs=outputs, preset="tiny", **settings).eval()
    for parameter in model.parameters():
        parameter.data += 0.05 * torch.randn_like(parameter)
    model.medvid = replace(model.medvid, frames=4, size=(32, 32))
    return model


@torch.no_grad()
def saturate(model, last_layers):
    """Scale the last layers until their largest result is 60, which leaves nothing of the other classes in float32."""
    results = {}
    hooks = [
        layer.register_forward_hook(lambda layer, _, result: results.update({layer: result})) for layer in last_layers
    ]
    Predictor.load(model, device="cpu")(film(4))
    for hook, layer in zip(hooks, last_layers, strict=True):
        hook.remove()
        if results[layer].ndim == 4:  # without this, one class may win in all pixels
            layer.bias -= (means := results[layer].mean((0, 2, 3)))
            results[layer] = results[layer] - means[:, None, None]
        for parameter in layer.parameters():
            parameter *= 60 / float(results[layer].abs().max())


def find_last_layers(module):
    """Return the layers that give one value, or one for each of three classes."""
    layers = (each for each in module.modules() if isinstance(each, torch.nn.Linear | torch.nn.Conv2d))
    return [layer for layer in layers if len(layer.weight) in (1, 3)]


def answer_by_all_routes(model, folder, counts=(4, 27)):
    """Yield the answers of predict, of the script and of a stream, for one window and for many."""
    assert not export(model, folder).fixed_axis_notes
    script, predictor = predict.Model(folder / "model.onnx"), Predictor.load(model, device="cpu")
    for frames in map(film, counts):
        times_s, streamer = np.arange(len(frames)) / 25, Streamer(model, torch.device("cpu"))
        pushed = [streamer.push(*frame) for frame in zip(frames, times_s, strict=True)]
        live = {name: np.stack([each[name] for each in pushed]) for name in pushed[0]}
        yield predictor(frames, fps=25), script.predict({"video": frames, "time_s": times_s}), live


def assert_same_values(model, folder):
    for prediction, exported, live in answer_by_all_routes(model, folder):
        wanted = prediction.scored.predicted
        for output in model.medvid.outputs:
            name, task = output.name, task_of(output)
            assert predict.difference(exported[name], wanted[name]) < 1e-3, name
            if task.belongs_to == "frame":
                found = task.conclude(live[name]) if task.is_instant else live[name]
                assert predict.difference(found, wanted.get(f"{name}:live", wanted[name])) < 1e-3, name
            elif len(live[name]) == model.medvid.frames:  # predict averages windows, and a stream has none
                assert predict.difference(live[name][-1], wanted[name]) < 1e-3, name
    return wanted


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cnn", exhaustive("cnn-mamba")])
def test_classes_findings_grades_numbers_instants_and_scores(name, tmp_path):
    calibrated = {"classification": 3, "multilabel": 3, "ordinal": 2}
    model = build(name, [*calibrated, "regression", "frame_classification", "instants", "anomaly"])
    saturate(model, find_last_layers(model.heads))
    fits = (  # a flat slope brings the least probabilities back into sight
        Calibration(output=task, slope=(0.1,) * n, intercept=(0,) * n, prior=(1 / n,) * n, cases="", answers="videos")
        for task, n in calibrated.items()
    )
    model.medvid = replace(model.medvid, calibration=tuple(fits))
    assert assert_same_values(model, tmp_path)["frame_classification"].min() < 1e-9


@pytest.mark.slow
def test_all_routes_correct_for_class_weights_and_keep_the_decisions(tmp_path):
    tasks = ["classification", "multilabel", "frame_classification"]
    model = build("cnn", tasks)
    before = Predictor.load(model, device="cpu")(film(27), fps=25).scored.predicted
    model.medvid = replace(model.medvid, class_weights=dict.fromkeys(tasks, (1.0, 9.0, 3.0)))
    after = assert_same_values(model, tmp_path)
    for task in tasks:
        np.testing.assert_array_equal(after[f"{task}:weighted"], before[task])
    odds = before["classification"] / [1, 9, 3]
    assert after["classification"] == pytest.approx(odds / odds.sum())


@pytest.mark.slow
@pytest.mark.parametrize("share_of_mamba", [0.0, exhaustive(0.5)])
def test_phases_with_a_decoder(share_of_mamba, tmp_path):
    model = build("cnn-mamba", ["frame_classification"], decoder=True, frozen=True, layers=0, motion=False)
    model.medvid = replace(model.medvid, rate=10.0)
    saturate(model, find_last_layers(model.heads))
    ((_, decoder),) = model.decoders.items()
    decoder.chain.transitions.copy_(0.7 * torch.eye(6) + 0.294 * torch.eye(6).roll(1, 1) + 0.001)
    decoder.blend.copy_(torch.tensor([1, 1, 1, share_of_mamba, 2]))
    for probe in (decoder.plain, decoder.relative):
        probe.weight.normal_()
    assert assert_same_values(model, tmp_path)["frame_classification"].min() < 1e-9


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["memory", "forecast"])
def test_anomalies(kind, tmp_path):
    model = build("cnn-mamba", ["anomaly"], anomaly=kind)
    if kind == "memory":
        model.gains.data *= 100
        for bank in (model.motions, model.frames.bank):
            bank.entries.normal_(std=0.1)
    assert np.ptp(assert_same_values(model, tmp_path)["anomaly"]) > 0


@pytest.mark.slow
def test_points(tmp_path):
    model = build("unet-points", ["points"])
    model.medvid = replace(model.medvid, locates_peaks=True)
    saturate(model, find_last_layers(model)[-1:])
    assert np.ptp(assert_same_values(model, tmp_path)["points"], axis=0).max() > 8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "classes"),
    [
        ("unet", ("a",)),
        exhaustive("unet", ("background", "a", "b")),
        exhaustive("vivim", ("a",)),
        exhaustive("vivim", ("background", "a", "b")),
    ],
)
def test_masks_with_and_without_a_temporal_stage(name, classes, tmp_path):
    stage = {"encoder": "test_resnet", "temporal_stage": True, "causal": True} if name == "vivim" else {}
    model = build(name, ["segmentation"], classes, **stage)
    saturate(model, [model.out] if stage else find_last_layers(model)[-1:])
    if stage:
        model.temporal_stage.strength.data.fill_(1)
    for prediction, exported, live in answer_by_all_routes(model, tmp_path, counts=(4, 60)):
        assert len(np.unique(prediction.masks)) > 1
        assert exported["segmentation"].max() > 0.999
        assert np.mean(predict.classes(exported["segmentation"], (32, 32)) != prediction.masks) < 1e-3
        assert np.mean(live["segmentation"] != prediction.masks) < 1e-3
