"""Our switches for TF32 work beside PyTorch's newer ones, and trial steps get those of the run."""

import pytest
import torch

from medvid.planning.dataset_statistics import compute_dataset_statistics
from medvid.settings.composition import resolve_config
from medvid.system.devices import cuda_kernels
from medvid.training.benchmark import benchmark_run
from medvid_core import plugins

MATMUL, CUDNN = torch.backends.cuda.matmul, torch.backends.cudnn


def read_precisions():
    return [operation.fp32_precision for operation in (MATMUL, CUDNN.conv, CUDNN.rnn)]


@pytest.fixture
def usual_switches():
    yield
    torch.backends.fp32_precision = "none"
    MATMUL.allow_tf32, CUDNN.allow_tf32 = False, True
    MATMUL.fp32_precision = "none"


@pytest.mark.usefixtures("usual_switches")
@pytest.mark.parametrize("tf32", [True, False])
@pytest.mark.parametrize("precision", ["tf32", "ieee"])
@pytest.mark.parametrize("owner", [torch.backends, MATMUL, CUDNN.conv], ids=["all", "matmul", "conv"])
def test_our_switch_overrules_the_newer_ones_and_restores_them(owner, precision, tf32):
    owner.fp32_precision = precision
    before = read_precisions()
    with cuda_kernels(tf32, None):
        assert read_precisions() == ["tf32" if tf32 else "ieee"] * 3
        assert (MATMUL.allow_tf32, CUDNN.allow_tf32) == (tf32, tf32)
    assert read_precisions() == before


@pytest.mark.usefixtures("usual_switches")
def test_the_older_switches_and_the_general_one_still_work_afterwards():
    with cuda_kernels(True, True):
        pass
    assert (MATMUL.allow_tf32, CUDNN.allow_tf32, CUDNN.benchmark) == (False, True, False)
    torch.backends.fp32_precision = "tf32"
    assert MATMUL.fp32_precision == "tf32"


def test_the_tuner_is_on_in_every_trial_step():
    composed = resolve_config(
        plugins.registry(), "unet", None, ("preset=tiny", "dataset.cases=6", "train.cudnn_benchmark=true")
    )
    seen = set()

    def note(module, inputs):
        if isinstance(module, torch.nn.Conv2d) and torch.is_grad_enabled():
            seen.add(CUDNN.benchmark)

    with torch.nn.modules.module.register_module_forward_pre_hook(note):
        benchmark_run(composed, compute_dataset_statistics(composed).benchmark_cases, 0.02)
    assert seen == {True}
