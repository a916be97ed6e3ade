"""A network, a loss, a metric and a callback that are Python objects go through the loops as a plugin's do."""

import pickle

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import medvid
from medvid import AsVolume, ClipSpec, ConfigError, FrameByFrame, OutputSpec, PluginError, Predictor
from medvid.own import specs
from medvid.own.network import build_network

FRAMES = np.random.default_rng(0).integers(0, 256, (5, 36, 44), np.uint8)
MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b"))
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b", "c"))
QUICK = {"preset": "tiny", "train.max_steps": 2, "train.batch_size": 2, "evaluate.overlays": 0}
CASES = [*(("Train", name) for name in "abcde"), ("Test", "f")]


def build(outputs):
    """It needs sides that are multiples of 8."""
    layers = nn.Conv2d(3, 4, 8, 8), nn.BatchNorm2d(4), nn.ConvTranspose2d(4, len(outputs[0].classes), 8, 8)
    return FrameByFrame(nn.Sequential(*layers))


def agreement(predicted, true):
    return (predicted == true).float().mean()


def adapted(network, output, frames=5, size=(30, 21)):
    with specs.register_temporarily("model", "own-trial", network):
        return build_network("own-trial", None, (output,), ClipSpec(frames=frames, size=size))


@pytest.mark.slow
def test_a_planned_run_with_functions_for_everything(vtus, capsys, monkeypatch):
    def on_validation(step, summary):
        print(step, sorted(summary)[0])

    data = vtus(CASES)
    settings = {"train.max_steps": 2, "split.val": 0.2, "clip.size": [30, 21], "evaluate.overlays": 0}
    loss, metrics = nn.BCEWithLogitsLoss(), [agreement, "auto"]
    run = medvid.train(
        build, data, settings, out=data.parent / "run", loss=loss, metrics=metrics, callbacks=[on_validation]
    )
    assert capsys.readouterr().out == "2 dice\n"
    assert (run.record["preset"], list(run.record["metrics"])[:2]) == ("auto", ["own-agreement", "dice"])
    assert not any(map(specs.is_custom_name, medvid.list_models()))
    for _ in ("in this process", "in a new one"):
        with pytest.raises(PluginError, match=r"files hold no code\. Pass it again in Python, as model=build"):
            Predictor.load(run)
        monkeypatch.setattr(specs, "_specs", {})
    assert Predictor.load(run, model=lambda outputs: build(outputs))(FRAMES).masks.shape == FRAMES.shape
    assert medvid.evaluate(run, model=build, metrics=metrics).record["results"] == run.record["results"]
    with pytest.raises(PluginError, match=r"metrics=\[my_metric\]"):
        medvid.evaluate(run, model=build)
    assert medvid.train(build, resume=run, loss=loss, metrics=metrics).record["results"] == run.record["results"]


def test_a_module_is_copied_and_a_spec_has_its_own_clips(vtus, tmp_path):
    class Plain(nn.Conv3d):
        def forward(self, batch):
            return {"mask": super().forward(batch["video"].transpose(1, 2)).transpose(1, 2)}

    data, module = vtus(), Plain(3, 1, 1)
    before = module.weight.clone()
    run = medvid.train(module, data, QUICK, out=tmp_path / "module")
    assert 0 < (medvid.load_model(run, module).network.weight - before).abs().max() < 0.01
    assert torch.equal(module.weight, before)
    clip = ClipSpec(frames=3, size=(16, 16))
    spec = medvid.ModelSpec(
        name="plain", tasks=("segmentation",), build=lambda config, outputs: Plain(3, 1, 1), clip=clip
    )
    run = medvid.train(spec, data, QUICK, out=tmp_path / "spec")
    assert Predictor.load(run, model=spec).info.size == (16, 16)


def test_a_module_from_ones_own_loop_is_saved_and_predicts(vtus, tmp_path):
    module = FrameByFrame(nn.Conv2d(3, 1, 1))
    with pytest.raises(medvid.CheckpointError, match=r"not made by.*medvid\.clips\(data, module\)"):
        medvid.save_model(module, tmp_path / "model.safetensors")
    data = vtus()
    assert module(medvid.clips(data, module, QUICK)[0]["video"][None]).shape == (1, 2, 1, 32, 32)
    medvid.save_model(module, tmp_path / "model.safetensors")
    stored = Predictor.load(tmp_path / "model.safetensors", model=FrameByFrame(nn.Conv2d(3, 1, 1)))
    assert np.array_equal(stored(FRAMES).masks, Predictor.load(module)(FRAMES).masks)
    clips = medvid.clips(data, lambda: module, {**QUICK, "train.cache_gb": 0})
    assert clips.create_model().network is not module  # or all folds of a cross-validation would share its weights
    assert len(pickle.loads(pickle.dumps(clips))) == len(clips)


def test_padding_is_the_least_that_works_and_moves_no_pixel():
    network = adapted(AsVolume(nn.Sequential(nn.MaxPool3d((4, 2, 2)), nn.Upsample(scale_factor=(4, 2, 2)))), MASK)
    assert network.multiples == (4, 2)
    video = torch.zeros(1, 5, 3, 30, 21)
    video[0, 4, 1, 28:, 20] = 1
    assert torch.equal(network({"video": video})["mask"], video)


def test_the_answer_for_a_clip_is_the_mean_over_its_real_frames():
    network = adapted(FrameByFrame(nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten())), LABEL)
    video = torch.tensor([1.0, 3, 100]).view(1, 3, 1, 1, 1).expand(1, 3, 3, 4, 4)
    assert network({"video": video, "frame_real": torch.tensor([[True, True, False]])})["label"].tolist() == [[2] * 3]


@pytest.mark.parametrize(
    ("network", "said"),
    [
        (nn.Conv2d(3, 3, 1), r"\[B,T,C,H,W\].* medvid\.FrameByFrame"),
        (FrameByFrame(nn.Conv2d(3, 2, 1)), r"as \[1, 5, 2, 30, 21\].*here \[1, 5, 3, 30, 21\]"),
        (lambda outputs: None, "returned nothing"),
        (lambda width, depth: None, r"must take \(outputs\)"),
    ],
)
def test_a_mistake_gets_a_sentence(network, said):
    with pytest.raises(medvid.MedvidError, match=said):
        adapted(network, MASK)


def test_a_plain_loss_learns_nothing_from_what_is_unlabelled():
    logits, mask = torch.randn(1, 3, 3, 2, 2, requires_grad=True), torch.ones(1, 3, 2, 2, dtype=torch.long)
    mask[0, 0, 0] = 255
    batch = {"mask": mask, "mask_labelled": torch.tensor([[True, True, False]])}
    with specs.register_temporarily("loss", "own-trial", F.cross_entropy):
        loss = medvid.create_loss("own-trial", [MASK]).mean({"mask": logits}, batch)
    wanted = F.cross_entropy(logits[0, :2], mask[0, :2], ignore_index=255, reduction="sum") / 8
    torch.testing.assert_close(loss, wanted)
    torch.testing.assert_close(*(torch.autograd.grad(each, logits) for each in (loss, wanted)))


def test_functions_of_labels_see_only_the_known_ones():
    outputs = {"label": torch.eye(3)}
    batch = {
        "video": torch.zeros(3, 1, 3, 2, 2),
        "targets": {"label": torch.tensor([0, 0, 0])},
        "targets_present": {"label": torch.tensor([True, True, False])},
    }
    with specs.register_temporarily(
        "metric", "own-trial", lambda predicted, true: agreement(predicted.argmax(1), true)
    ):
        assert medvid.create_metric("own-trial", [LABEL])(outputs, batch) == {"own-trial": 0.5}
    with specs.register_temporarily("loss", "own-trial", lambda logits, target: logits[:, 0].mean()):
        assert medvid.create_loss("own-trial", [LABEL]).mean(outputs, batch) == 0.5
    with specs.register_temporarily("loss", "own-trial", lambda outputs, batch: outputs["label"].sum()):
        assert medvid.create_loss("own-trial", [LABEL]).mean(outputs, batch) == 3


@pytest.mark.slow
def test_cross_validation_and_comparison_take_it_and_notice_edited_code(vtus, tmp_path):
    data, settings = vtus(CASES), {**QUICK, "metrics": "dice"}
    folds = medvid.cross_validate(build, data, settings, folds=2, out=tmp_path / "cv")
    assert len(Predictor.load(folds, model=build).members) == 2
    edited = FrameByFrame(nn.Conv2d(3, 1, 1))
    edited.__name__ = "build"
    with pytest.raises(ConfigError, match=r"was trained with other code for build, which you have edited"):
        medvid.cross_validate(edited, data, settings, folds=2, out=tmp_path / "cv")
    comparison = medvid.compare([build, "unet"], data, settings, out=tmp_path / "both")
    assert "| build |" in str(comparison)
    assert all(float(row[name]) > 0 for row in comparison.rows[:2] for name in ("GFLOP per frame", "frames/s"))


SCRIPT = """
import sys, medvid, torch
network = medvid.FrameByFrame(torch.nn.Conv2d(3, 1, 1))
network.idle = torch.nn.Linear(1, 1)
settings = ["preset=tiny", "train.max_steps=2", "train.batch_size=2", "evaluate.overlays=0", "train.workers=1"]
medvid.train(network, sys.argv[1], settings, out=sys.argv[2], loss=lambda x, y: (x - y).square().mean())
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_two_processes_with_loader_workers(vtus, forked, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    forked.run_two(tmp_path / "script.py", vtus(), tmp_path / "run")
    run = medvid.StoredRun(tmp_path / "run")
    assert (run.finished, run.record["hardware"]["processes"]) == (True, 2)


def test_annotations_may_name_what_only_type_checkers_import():
    class Annotated(nn.Conv3d):
        def forward(self, video: Tensor) -> Tensor:  # noqa: F821
            return super().forward(video.transpose(1, 2)).transpose(1, 2)

    def make(outputs: Sequence[OutputSpec]) -> nn.Module:  # noqa: F821
        return Annotated(3, len(outputs[0].classes), 1)

    network = adapted(make, MASK)
    assert network({"video": torch.zeros(1, 5, 3, 30, 21)})["mask"].shape == (1, 5, 3, 30, 21)
