"""The losses and metrics give MONAI's own values, and the networks are MONAI's at any frame size."""

import math
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from monai import losses, metrics

import medvid
from medvid_core import ConfigError, OutputSpec, ScoredFrames

LESION = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
HEART = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myocardium"))
MODELS = ("monai-dynunet", "monai-segresnet", "monai-swinunetr")
SPACING = (0.5, 0.8)

for_outputs = pytest.mark.parametrize("output", [LESION, HEART], ids=["binary", "multiclass"])


def draw_masks(output, shift=0):
    """Return three frames with a bar for each class, long [3,24,32]."""
    masks = torch.zeros(3, 24, 32, dtype=torch.long)
    for frame, mask in enumerate(masks):
        for number in range(1, len(output.mask_classes)):
            mask[8 * number - 4 : 8 * number + frame, 4 + shift : 20 + number * shift] = number
    return masks


def encode(masks, output):
    return F.one_hot(masks, len(output.mask_classes)).movedim(-1, 1).float()


def make_batch(masks, labelled):
    video = torch.zeros(1, len(masks), 3, *masks.shape[1:])
    return {"video": video, "mask": masks[None], "mask_labelled": torch.tensor([labelled])}


@for_outputs
@pytest.mark.parametrize(
    ("name", "loss_class", "options"),
    [
        ("monai-dice", losses.DiceLoss, {}),
        ("monai-dice-ce", losses.DiceCELoss, {}),
        ("monai-dice-focal", losses.DiceFocalLoss, {"gamma": 1.0}),
        ("monai-focal", losses.FocalLoss, {}),
        ("monai-generalized-dice", losses.GeneralizedDiceLoss, {"w_type": "simple"}),
        ("monai-tversky", losses.TverskyLoss, {"alpha": 0.3, "beta": 0.7}),
    ],
)
def test_a_loss_is_monais_on_the_annotated_frames(output, name, loss_class, options):
    masks = draw_masks(output)
    logits = torch.randn(3, len(output.classes), 24, 32, generator=torch.Generator().manual_seed(0))
    if output is LESION:
        activation = {} if name == "monai-focal" else {"sigmoid": True}
        expected = loss_class(**activation, **options)(logits[::2], masks[::2, None].float())
    else:
        activation = {"use_softmax": True} if name == "monai-focal" else {"softmax": True}
        reference = loss_class(include_background=False, **activation, **options)
        expected = reference(logits[::2], encode(masks[::2], output))
    loss = medvid.create_loss(name, [output], include_background=False, **options)
    value = loss.mean({"mask": logits[None]}, make_batch(masks, [True, False, True]))
    assert value.item() == pytest.approx(expected.item(), rel=1e-6)


def test_unlabelled_pixels_cost_no_dice_in_a_large_empty_frame():
    masks = torch.full((1, 512, 512), 255)
    masks[0, 0, 0] = 0
    logits = torch.full((1, 1, 1, 512, 512), -30.0)
    assert medvid.create_loss("monai-dice", [LESION]).mean({"mask": logits}, make_batch(masks, [True])) < 0.01


def score(name, output, predicted, annotated, spacing=None):
    probabilities = encode(predicted, output)[:, -len(output.classes) :]
    frames = ScoredFrames(probabilities, annotated, torch.ones(len(annotated), dtype=torch.bool), spacing)
    return medvid.create_metric(name, [output]).per_frame(frames)


@for_outputs
@pytest.mark.parametrize(
    ("name", "metric_class", "options"),
    [
        ("monai-dice", metrics.DiceMetric, {}),
        ("monai-iou", metrics.MeanIoU, {}),
        ("monai-surface-dice", metrics.SurfaceDiceMetric, {}),
        ("monai-hausdorff", metrics.HausdorffDistanceMetric, {"spacing": SPACING}),
        ("monai-hd95", partial(metrics.HausdorffDistanceMetric, percentile=95), {"spacing": SPACING}),
        ("monai-assd", partial(metrics.SurfaceDistanceMetric, symmetric=True), {"spacing": SPACING}),
    ],
)
def test_a_metric_is_monais(output, name, metric_class, options):
    predicted = draw_masks(output, shift=3)
    annotated = draw_masks(output)
    tolerances = {"class_thresholds": [2.0] * len(output.mask_classes[1:])} if name == "monai-surface-dice" else {}
    reference = metric_class(include_background=False, **tolerances)
    by_class = reference(encode(predicted, output), encode(annotated, output), **options)
    values = score(name, output, predicted, annotated, SPACING)
    assert values[name].mean().item() == pytest.approx(reference.aggregate().item(), rel=1e-6)
    if output is HEART:
        assert values[f"{name}/myocardium"].tolist() == pytest.approx(by_class[:, 1].tolist(), rel=1e-6)


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("name", ["monai-hausdorff", "monai-hd95", "monai-assd"])
def test_a_missed_or_invented_structure_is_as_far_away_as_the_diagonal(name):
    predicted = draw_masks(LESION)
    annotated = draw_masks(LESION)
    predicted[[0, 2]] = 0
    annotated[[1, 2]] = 0
    values = score(name, LESION, predicted, annotated)
    assert values[f"{name}/pixels"].tolist() == pytest.approx([40, 40, math.nan], nan_ok=True)


@pytest.mark.parametrize("size", [(1, 1), (33, 70)])
@pytest.mark.parametrize("name", MODELS)
def test_a_network_trains_on_frames_of_any_size(name, size):
    model = medvid.create_model(name, outputs=[HEART], preset="tiny").train()
    assert model({"video": torch.randn(1, 1, 3, *size)})["mask"].shape == (1, 1, 3, *size)


def test_padding_leaves_the_pixels_in_place():
    model = medvid.create_model("monai-dynunet", outputs=[HEART], preset="tiny")
    model.network = torch.nn.Identity()
    video = torch.randn(2, 2, 3, 33, 70)
    assert torch.equal(model({"video": video})["mask"], video)


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("monai-dynunet", "filters", (8, 16)),
        ("monai-segresnet", "init_filters", 12),
        ("monai-swinunetr", "depths", (2,)),
    ],
)
def test_a_setting_that_monai_cannot_build_is_named(name, key, value):
    with pytest.raises(ConfigError, match=f"model.{key}="):
        medvid.create_model(name, outputs=[HEART], **{key: value})
