"""Models, losses and metrics in one's own loop, and what they say to a wrong argument."""

import copy
import pickle
import re

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from medvid import create_loss, create_metric
from medvid.plain_loss import PlainLoss
from medvid_core import ConfigError, OutputSpec, PluginError, create_model
from medvid_core.models import build
from medvid_core.plugins import registry
from medvid_core.specs import MetricSpec

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "lv"))
LABEL = OutputSpec(name="label", task="classification", classes=("no", "yes"))
VIDEO = torch.randn(2, 4, 3, 32, 32, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def unet():
    return create_model("unet", outputs=[MASK], preset="tiny").eval()


def logits_of(mask):
    return {"mask": 9.0 * F.one_hot(mask, 2).movedim(-1, 2)}


def test_a_bare_video_is_a_batch(unet):
    assert torch.equal(unet(VIDEO)["mask"], unet({"video": VIDEO})["mask"])
    assert torch.equal(copy.deepcopy(unet)(VIDEO)["mask"], unet(VIDEO)["mask"])


@pytest.mark.slow
def test_frames_are_real_unless_the_batch_says_otherwise():
    model = create_model("cnn-mamba", outputs=[LABEL], preset="tiny").eval()
    whole = model({"video": VIDEO, "frame_real": torch.ones(2, 4, dtype=torch.bool)})["label"]
    assert torch.equal(model(VIDEO)["label"], whole)
    assert torch.equal(model({"video": VIDEO})["label"], whole)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (VIDEO.numpy(), "The video is of the type ndarray: make a tensor of it."),
        ({"image": VIDEO}, "No video was given"),
        (VIDEO[0], "[4, 3, 32, 32], with 4 axes: add the batch axis with video[None]"),
        (VIDEO.transpose(1, 2), "use video.transpose(1, 2)."),
        ({"video": VIDEO.movedim(2, -1)}, "use video.permute(0, 1, 4, 2, 3)."),
        (VIDEO[:, :, :1], "[2, 4, 1, 32, 32], with 1 channel(s)"),
        (VIDEO.byte(), "The video is torch.uint8: scale it"),
        (VIDEO.double(), "use video.float()."),
    ],
)
def test_a_wrong_video_gets_a_sentence(unet, given, said):
    with pytest.raises(ConfigError, match=re.escape(said) + r".* unet .*\[B,T,3,H,W\]"):
        unet(given)


def test_a_replaced_first_layer_gets_its_video(unet):
    model = copy.deepcopy(unet)
    for name, layer in unet.named_modules():
        if isinstance(layer, torch.nn.Conv2d) and layer.in_channels == 3:
            grey = torch.nn.Conv2d(1, layer.out_channels, layer.kernel_size, layer.stride, layer.padding)
            model.set_submodule(name, grey)
    assert model(VIDEO[:, :, :1])["mask"].shape == unet(VIDEO)["mask"].shape


def test_a_networks_own_hook_may_convert_the_video(unet, monkeypatch):
    class Channels(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.register_forward_pre_hook(lambda _, given: {"video": given[0]["video"].mean(2, keepdim=True)})

        def forward(self, batch):
            return {name: torch.full_like(like, batch["video"].shape[2]) for name, like in unet(VIDEO).items()}

    monkeypatch.setattr(build, "build_network", lambda *_: Channels())
    assert build.build_model(unet.medvid)({"video": VIDEO})["mask"].unique().tolist() == [1]


@pytest.mark.slow
def test_the_check_breaks_no_graph(unet):
    compiled = torch.compile(unet, backend="eager", fullgraph=True)
    assert torch.equal(compiled(VIDEO)["mask"], unet(VIDEO)["mask"])
    assert torch.equal(compiled({"video": VIDEO})["mask"], unet(VIDEO)["mask"])
    assert torch.equal(torch.export.export(unet, (VIDEO,)).module()(VIDEO)["mask"], unet(VIDEO)["mask"])


def test_the_mean_of_a_loss_is_the_usual_one():
    logits, labels = torch.tensor([[1.0, 2.0], [0.5, -1.0]], requires_grad=True), torch.tensor([1, 1])
    loss = create_loss("by-task", [LABEL])
    for each in (loss, copy.deepcopy(loss), pickle.loads(pickle.dumps(loss))):
        value = each.mean({"label": logits}, {"targets": {"label": labels}})
        assert value.item() == pytest.approx(F.cross_entropy(logits, labels).item())
    with pytest.raises(ConfigError, match=r"Call loss\.mean\(outputs, batch\) instead"):
        loss({"label": logits}, {"targets": {"label": labels}}).backward()


def test_a_function_can_be_a_loss():
    def loss(outputs, batch):
        return {"sum": outputs["label"].sum(), "none": outputs["label"].sum() * 0}

    loss.counts = lambda batch: {"sum": torch.tensor(4), "none": torch.tensor(0)}
    assert PlainLoss.of(loss, "sum", (LABEL,)).mean({"label": torch.ones(3, 2)}, {}) == 1.5


@pytest.mark.parametrize("create", [create_loss, create_metric])
def test_wrong_arguments_of_a_loss_or_metric_get_a_sentence(create):
    mask = torch.zeros(2, 4, 32, 32, dtype=torch.long)
    dice, outputs, batch = create("dice", [MASK]), logits_of(mask), {"video": VIDEO, "mask": mask}
    for arguments, said in [
        ((batch, outputs), "Swap them."),
        ((outputs["mask"], mask), "It was given (Tensor, Tensor)."),
        (({"logits": outputs["mask"]}, batch), "The first holds no 'mask', only logits."),
        ((outputs, {"mask": mask[:, :, None]}), "not [2, 4, 2, 32, 32] and [2, 4, 1, 32, 32]."),
    ]:
        with pytest.raises(ConfigError, match=r"'dice' takes \(outputs, batch\).*" + re.escape(said)):
            dice(*arguments)
    with pytest.raises(KeyError, match=r"^The batch holds no 'mask', only video\."):
        dice(outputs, {"video": VIDEO})
    with pytest.raises(ConfigError, match="outputs must be a list of OutputSpec"):
        create("dice", MASK)
    with pytest.raises(PluginError, match="Did you mean 'dice'"):
        create("dicee", [MASK])


def test_a_metric_of_masks_skips_frames_without_annotation():
    true = torch.zeros(2, 2, 4, 4, dtype=torch.long)
    true[:, :, :2] = 1
    predicted = true.clone()
    predicted[0, 0, 0] = predicted[1, 1] = 0
    batch = {"mask": true, "mask_labelled": torch.tensor([[True, True], [True, False]])}
    dice = create_metric("dice", [MASK])
    assert dice(logits_of(predicted), batch)["dice"] == pytest.approx(((2 / 3 + 1) / 2 + 1) / 2)


def test_a_metric_summarises_all_batches_at_once():
    auc = create_metric("auroc", [LABEL])
    for scores, labels, known in (
        ([0.1, 0.4], [0, 0], [True, True]),
        ([0.35, 0.8, 9.0], [1, 1, 0], [True, True, False]),
    ):
        logits = F.pad(torch.tensor(scores)[:, None], (1, 0))
        batch = {"targets": {"label": torch.tensor(labels)}, "targets_present": {"label": torch.tensor(known)}}
        auc.update({"label": logits}, batch)
    assert auc.compute()["auroc"] == 0.75
    auc.reset()
    with pytest.raises(ConfigError, match="has seen no batch"):
        auc.compute()


def test_every_metric_of_masks_and_classes_takes_a_batch():
    mask = F.pad(torch.ones(2, 3, 6, 4, dtype=torch.long), (4, 4, 3, 3))
    batch, outputs = {"mask": mask, "targets": {"label": torch.arange(2)}}, {**logits_of(mask), "label": torch.eye(2)}
    values = {}
    for spec in registry().specs(MetricSpec):
        if fitting := [output for output in (MASK, LABEL) if output.task in spec.tasks]:
            values[spec.name] = create_metric(spec.name, fitting[:1])(outputs, batch)
    assert (values["dice"]["dice"], values["hausdorff"]["hausdorff"], values["accuracy"]["accuracy"]) == (1, 0, 1)
    assert all(np.isscalar(value) for each in values.values() for value in each.values())


def test_the_trained_clip_has_the_length_and_size_of_the_model(unet):
    info = unet.medvid
    assert (info.clip.frames, info.clip.size) == (info.spec.clip.frames, info.spec.clip.size)
    assert (info.trained_clip.frames, info.trained_clip.size) == (info.frames, info.size)
    assert info.trained_clip.size != info.clip.size
