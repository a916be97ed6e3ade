"""The scan and its convolutions in ONNX: standard operators, for any length, step by step or in chunks."""

import subprocess
import sys

import numpy as np
import onnxruntime
import pytest
import torch
from torch import nn

from medvid_deploy.export.graph import _decompose_softmax
from medvid_scan import BidirectionalMixer, MambaMixer, SpatioTemporalMixer, depthwise_conv, selective_scan
from medvid_scan.onnx import translations


class Calls(nn.Module):
    def __init__(self, function, part=None):
        super().__init__()
        self.function, self.part = function, part

    def forward(self, x):
        return self.function(self.part, x)


def padded(mixer, x):
    return mixer(x, torch.arange(x.shape[1]).expand(x.shape[0], -1) < x.shape[1] - 2)


def bare(_, x):
    """Two groups, from a state; without skip, gate, bias and softplus."""
    u = x.mT
    B, C = u.unflatten(1, (2, 4)), u.flip(1).unflatten(1, (2, 4))
    A, start = -torch.arange(1.0, 33).view(8, 4) / 8, u[..., :4].cos()
    return selective_scan(u, u.abs(), A, B, C, return_last_state=True, initial_state=start, backend="torch")


def on_grid(conv, x):
    return depthwise_conv(x.unflatten(1, (-1, 2, 2)), conv.weight[:, 0], conv.bias)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "part", "scans"),
    [
        (lambda mixer, x: mixer(x, x.shape[1] // 4), lambda: SpatioTemporalMixer(8, scan_backend="reference"), 1),
        pytest.param(lambda mixer, x: mixer(x), lambda: MambaMixer(8), 1, marks=pytest.mark.exhaustive),
        slow(padded, lambda: BidirectionalMixer(8, scan_backend="torch"), 1),
        slow(bare, lambda: None, 1),
        slow(on_grid, lambda: nn.Conv3d(8, 8, 3, groups=8), 0),
    ],
)
def test_any_length_and_batch(function, part, scans):
    torch.manual_seed(0)
    module = Calls(function, part()).eval().requires_grad_(False)
    for weight in module.parameters():  # steps large enough for the state to matter
        weight.normal_(std=0.5)
    free = [dict.fromkeys((0, 1), torch.export.Dim.AUTO)]
    program = torch.onnx.export(
        module, (torch.randn(2, 12, 8),), dynamic_shapes=free, custom_translation_table=translations(), verbose=False
    )
    proto = program.model_proto
    nodes = list(program.model.graph.all_nodes())
    assert [node.op_type for node in nodes].count("Scan") == 4 * scans  # one without chunks, three with them
    assert {node.domain for node in nodes} == {""}
    assert not proto.functions
    assert all(len(node.inputs[0].shape or ()) < 5 for node in nodes if node.op_type == "Conv")
    session = onnxruntime.InferenceSession(proto.SerializeToString())
    for clips, length in ((1, 4), (3, 20), (2, 200), (1, 256), (2, 1004)):
        x = torch.randn(clips, length, 8)
        wanted = module(x)
        wanted = wanted if isinstance(wanted, tuple) else (wanted,)
        for found, right in zip(session.run(None, {"x": x.numpy()}), wanted, strict=True):
            np.testing.assert_allclose(found, right, atol=1e-5 * right.abs().max().item())


@pytest.mark.exhaustive
@pytest.mark.slow
def test_chunks_of_a_fixed_length_carry_a_state_that_hardly_decays():
    torch.manual_seed(0)
    module, x = Calls(bare).eval(), torch.randn(1, 301, 8) / 100
    program = torch.onnx.export(module, (x,), custom_translation_table=translations(), verbose=False)
    session = onnxruntime.InferenceSession(program.model_proto.SerializeToString())
    for found, right in zip(session.run(None, {"x": x.numpy()}), module(x), strict=True):
        np.testing.assert_allclose(found, right, atol=1e-5 * right.abs().max().item())


@pytest.mark.exhaustive
@pytest.mark.slow
def test_steps_keep_their_precision_from_tiny_to_huge():
    def steps(_, x):
        ones = torch.ones_like(x[:, :1])
        return selective_scan(torch.ones_like(x), x, -torch.ones(x.shape[1], 1), ones, ones, delta_softplus=True)

    x = torch.cat([torch.linspace(-40, 40, 801), torch.tensor([-torch.inf, 1e4])])[None, :, None]
    program = torch.onnx.export(Calls(steps).eval(), (x,), custom_translation_table=translations(), verbose=False)
    (found,) = onnxruntime.InferenceSession(program.model_proto.SerializeToString()).run(None, {"x": x.numpy()})
    np.testing.assert_allclose(found, nn.functional.softplus(x.double()), rtol=2e-6)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_softmax_over_the_classes_of_maps_is_spelled_out():
    module, x = Calls(lambda _, x: (x.softmax(-3), x.softmax(-1))).eval(), 200 * torch.randn(2, 3, 4, 5)
    program = torch.onnx.export(module, (x,), verbose=False)
    _decompose_softmax(program.model)
    assert [node.op_type for node in program.model.graph].count("Softmax") == 1
    found = onnxruntime.InferenceSession(program.model_proto.SerializeToString()).run(None, {"x": x.numpy()})
    np.testing.assert_allclose(found, np.stack(module(x)), atol=1e-6)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_scan_works_without_onnx():
    code = (
        "import sys; sys.modules.update(onnx=None, onnxscript=None, onnx_ir=None); import torch, medvid_scan;"
        "medvid_scan.MambaMixer(8, scan_backend='torch')(torch.zeros(1, 3, 8))"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
