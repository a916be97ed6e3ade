"""The layers that only planned runs switch on give the same answers in ONNX."""

import onnxruntime
import pytest
import torch

from medvid import create_model
from medvid_core import OutputSpec
from medvid_deploy.export.write import export

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "vessel"))
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))
PYRAMID = dict.fromkeys(
    ("full_resolution", "local_contrast", "clip_maximum", "clip_statistics", "shuffle_frames"), True
)
TWO_PATHS = {"frozen": True, "linear_probe": True, "probe_stride": 2, "motion": True, "motion_size": 16}


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "output", "settings"),
    [
        (
            "vivim",
            MASK,
            {"encoder": "test_resnet", "coarsest": 8, "details": 0, "mamba_depths": (0, 0, 0, 0), **PYRAMID},
        ),
        (
            "medivista-sam",
            MASK,
            {"wiring": "sam", "frozen": True, "cross_branch": False, "full_resolution": True, "pixel_attention": True},
        ),
        ("cnn-mamba", LABEL, TWO_PATHS),
    ],
)
def test_planned_networks_are_exported(tmp_path, name, output, settings):
    torch.manual_seed(0)
    model = create_model(name, preset="tiny", outputs=(output,), **settings)
    for weight in model.parameters():
        if not weight.any():  # layers that start at zero would hide their input
            torch.nn.init.normal_(weight, std=0.1)
    export(model, tmp_path / "onnx")  # it refuses a graph whose answers differ from PyTorch's
    (file,) = (tmp_path / "onnx").glob("*.onnx")
    assert [each.name for each in onnxruntime.InferenceSession(file).get_outputs()] == [
        output.name,
        f"{output.name}/raw",
    ]
