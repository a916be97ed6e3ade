"""What is fitted after training is the same on a real GPU as on the CPU, with CUDA graphs and without them."""

import numpy as np
import pytest
import torch
from torch.nn.utils import parameters_to_vector

from medvid.fitting.layers.decoding.probe import FrameProbe
from medvid.fitting.stage_examples import SegmentedClip
from medvid.fitting.stage_training import fit_stage
from medvid.system.devices import choose_backends, cuda_kernels
from medvid.system.graphs import CapturedGraph
from medvid.system.progress import Progress
from medvid_medivista_sam.network.attention import AttentionStage
from medvid_vivim.config import VivimConfig
from medvid_vivim.network.mamba import build_temporal_stage

pytestmark = [pytest.mark.gpu, pytest.mark.slow]


def draw_pulsing_disc(seed):
    random = np.random.default_rng(seed)
    rows, columns = np.indices((96, 96)) - random.uniform(36, 60, (2, 1, 1))
    depth = 16 + 4 * np.sin(np.arange(16) / 3 + seed)[:, None, None, None] - np.hypot(rows, columns)
    pictures = random.uniform(0.15, 0.25, depth.shape) + 0.4 * (depth > 0)
    logits = depth[..., ::2, ::2].clip(-10, 10)
    return SegmentedClip(torch.tensor(pictures).float(), torch.tensor(np.hstack([0 * logits, logits])).float())


def learn(kind, device, is_capturable, steps=24):
    """Return by how much some steps change each weight."""
    torch.manual_seed(0)
    stage = AttentionStage() if kind == "attention" else build_temporal_stage(VivimConfig(causal=kind == "causal"))
    before = parameters_to_vector(stage.parameters()).detach()
    choose_backends(stage.to(device).eval(), torch.device(device))
    clips = [draw_pulsing_disc(seed) for seed in range(4)]
    with cuda_kernels(tf32=False, cudnn_benchmark=None):
        fit_stage(stage, clips, steps, np.random.default_rng(0), Progress(enabled=False), is_capturable)
    stage.strength.data.zero_()
    return parameters_to_vector(stage.parameters()).detach().cpu() - before


@pytest.mark.parametrize("kind", ["mamba", "causal", "attention"])
def test_replayed_steps_teach_the_stage_what_the_cpu_teaches_it(kind, monkeypatch):
    monkeypatch.setenv("MEDVID_EXPERIMENTAL_GPU", "1")
    replays, replay = [], CapturedGraph.replay
    monkeypatch.setattr(CapturedGraph, "replay", lambda graph, inputs: replays.append(replay(graph, inputs)))
    expected = learn(kind, "cpu", is_capturable=False)
    for is_capturable in (False, True):
        assert (learn(kind, "cuda", is_capturable) - expected).norm() < 0.05 * expected.norm()
        assert bool(replays) == is_capturable


def test_the_probe_of_frames_is_that_of_the_cpu():
    torch.manual_seed(0)
    labels = [torch.randint(-1, 3, (length,)) for length in (200, 300)]
    features = [5 + torch.randn(len(classes), 32) + torch.eye(32)[classes] for classes in labels]
    on_cpu, on_gpu = FrameProbe(32, 4), FrameProbe(32, 4).cuda()
    on_cpu.fit(features, labels)
    on_gpu.fit([values.cuda() for values in features], [classes.cuda() for classes in labels])
    torch.testing.assert_close(on_gpu.cpu().state_dict(), on_cpu.state_dict(), rtol=1e-3, atol=1e-4)
