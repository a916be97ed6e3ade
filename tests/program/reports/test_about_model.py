"""What a page says of a model."""

import pytest

from medvid.reports.about_model import describe_outputs, describe_training
from medvid_core.models.info import ModelInfo
from medvid_core.specs import ClipSpec, OutputSpec

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "nodule"))


def make_info(**fields):
    return ModelInfo("unet", "1", {}, (MASK,), ClipSpec(), 4, (32, 32), **fields)


def test_a_model_of_masks_outlines_its_classes():
    assert describe_outputs(make_info()) == "This model outlines nodule."


@pytest.mark.parametrize(
    ("weights", "start"),
    [
        ({"name": "resnet18", "trained_on": "ImageNet"}, "the weights resnet18"),
        ({"name": "Doe.pth"}, "earlier weights"),
    ],
)
def test_only_published_weights_are_named(weights, start):
    assert f"Its training began from {start}." in describe_training([make_info(weights=weights)])
