"""Apple's GPU (``mps``), by a stand-in: no such machine is at hand.

Tensors of the stand-in lie in ordinary memory, but say that they are on ``mps``, and refuse what Apple's refuse:
float64, numpy, to be mixed with tensors of the processor, operators for which PyTorch declares no kernel there, and
adaptive pooling of sizes that do not divide.
"""

import contextlib
import functools
import json
from importlib.resources import files
from types import SimpleNamespace

import pytest
import timm  # noqa: F401  (its import fails while the stand-in is active)
import torch
import torch.nn.functional as F
import yaml
from accelerate.state import AcceleratorState
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from medvid.system.devices import choose_backends, create_accelerator
from medvid.testing.batches import compute_total_loss, make_random_outputs
from medvid.testing.models import ModelUnderTest
from medvid.testing.samples import make_sample
from medvid.testing.subject import make_test_outputs
from medvid_cnn_mamba.network.encoder import average_pool
from medvid_core.data.batches import collate, to_device
from medvid_core.models.build import create_model
from medvid_core.plugins import registry
from medvid_core.specs import LossSpec, ModelSpec, OutputSpec, resolve
from medvid_scan.backends import choose_backend

MPS, CPU = torch.device("mps"), torch.device("cpu")
MIXED = {"to", "type_as", "copy_", "__getitem__", "__setitem__", "__get__", "__set__"}
"""What takes tensors of several devices."""


class OnMps(Tensor):
    """A tensor on the stand-in."""

    device = property(lambda self: MPS)


@functools.cache
def without_kernel() -> set[str]:
    """Return the operators that PyTorch implements for CUDA, but neither for Apple's GPU nor for all devices."""
    text = (files("torchgen") / "packaged/ATen/native/native_functions.yaml").read_text("utf-8")
    devices = {}
    for entry in yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
        name = entry["func"].partition("(")[0].partition(".")[0]
        devices.setdefault(name, set()).update(", ".join(entry.get("dispatch", ())).split(", "))
    anywhere = {"MPS", "CompositeExplicitAutograd", "CompositeExplicitAutogradNonFunctional"}
    return {name for name, found in devices.items() if "CUDA" in found and not found & anywhere}


class Kernels(TorchDispatchMode):
    """Refuses the operators that Apple's GPU lacks, also in the backward pass."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        name = function.overloadpacket.__name__
        if name in without_kernel():
            raise NotImplementedError(f"The operator {name} is not implemented for the MPS device.")
        if name in ("_adaptive_avg_pool2d", "adaptive_max_pool2d"):
            sizes = list(zip(args[0].shape[-2:], args[1], strict=True))
            if any(old % new for old, new in sizes) and any(new % old for old, new in sizes):
                raise NotImplementedError(f"Adaptive pool MPS: input sizes must be divisible by output sizes: {sizes}.")
        return function(*args, **(kwargs or {}))


class AppleGpu(TorchFunctionMode):
    """Puts tensors where PyTorch is told to, and refuses what Apple's GPU refuses."""

    backward = False  # autograd hands tensors on without their class
    kernels = False  # checking every operator is too slow for whole runs

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        name = getattr(function, "__name__", "")
        if function is torch.device or name in ("_parse_to", "_has_compatible_shallow_copy_type"):
            return function(*args, **kwargs)
        given = pytree.tree_leaves((args, kwargs))
        tensors = [value for value in given if isinstance(value, Tensor)]
        here = self.backward or any(isinstance(tensor, OnMps) for tensor in tensors)
        if here and not self.backward and name not in MIXED:
            others = [tensor for tensor in tensors if tensor.dim() and not isinstance(tensor, OnMps)]
            assert not others, f"{name}: expected all tensors on one device, found {others[0].shape} on the CPU"
        if here and name in ("numpy", "__array__"):
            raise TypeError("can't convert mps:0 device type tensor to numpy. Use Tensor.cpu() first.")
        named = [value for value in given if _is_device(value)]
        args, kwargs = pytree.tree_map(lambda value: CPU if _is_device(value) else value, (args, kwargs))
        texts = [value for value in given if isinstance(value, str)]
        is_copy_to_host = name == "cpu" or (name == "to" and "cpu" in texts)
        there = torch.device(named[0]).type == "mps" if named else here and not is_copy_to_host
        outer, self.backward = self.backward, self.backward or name in ("backward", "grad")
        try:
            with Kernels() if here and self.kernels else contextlib.nullcontext():
                found = function(*args, **kwargs)
        finally:
            self.backward = outer
        return found if isinstance(found, torch.Size) else pytree.tree_map(lambda value: _put(value, there), found)


def _is_device(value) -> bool:
    return isinstance(value, torch.device) or (isinstance(value, str) and value == "mps")


def _put(value, there: bool):
    if there and isinstance(value, Tensor) and value.dtype == torch.float64:
        raise TypeError("Cannot convert a MPS Tensor to float64 dtype: MPS does not support it.")
    if not isinstance(value, Tensor) or isinstance(value, OnMps) == there:
        return value
    return value.as_subclass(OnMps if there else Tensor)


@pytest.fixture
def apple(monkeypatch):
    """A Mac with a GPU."""
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: True)
    monkeypatch.setattr("torch.backends.mps.is_built", lambda: True)
    monkeypatch.setattr("torch.accelerator.current_accelerator", lambda check_available=False: MPS)
    monkeypatch.setattr("torch.accelerator.current_stream", lambda: SimpleNamespace(is_capturing=lambda: False))
    monkeypatch.setattr("torch.mps.driver_allocated_memory", lambda: 7 * 2**20)
    AcceleratorState._reset_state(reset_partial_state=True)
    before = torch.__future__.get_overwrite_module_params_on_conversion()
    torch.__future__.set_overwrite_module_params_on_conversion(True)
    with AppleGpu() as gpu:
        yield gpu
    torch.__future__.set_overwrite_module_params_on_conversion(before)
    AcceleratorState._reset_state(reset_partial_state=True)


def test_the_stand_in_refuses_what_apple_refuses(apple):
    there = torch.ones(3, device="mps")
    assert (there.device, (there + 1).device, there.cpu().device) == (MPS, MPS, CPU)
    for refused in (there.double, there.numpy, lambda: torch.ones(3, dtype=torch.float64).to(MPS)):
        with pytest.raises(TypeError, match=r"(?i)mps"):
            refused()
    with pytest.raises(AssertionError, match="one device"):
        there + torch.ones(3)


def test_the_stand_in_refuses_missing_operators(apple):
    apple.kernels = True
    there = torch.ones(1, 1, 6, 6, device="mps")
    assert F.adaptive_avg_pool2d(there, 3).shape == (1, 1, 3, 3)
    for refused in (lambda: F.adaptive_avg_pool2d(there, 4), lambda: F.adaptive_avg_pool3d(there, (1, 2, 2))):
        with pytest.raises(NotImplementedError, match="MPS"):
            refused()


def output_of(task):
    return next(iter(make_test_outputs(task)), None) or OutputSpec(name="answer", task=task, classes=("error",))


PLANNED = [
    ("cnn-mamba", {"motion": True, "pooling": "attention", "time_gaps": True}),
    ("medivista-sam", {"wiring": "sam", "frozen": True, "jitter": 0.7}),
    ("medivista-sam", {"wiring": "fusion"}),
]
"""Parts that the preset ``tiny`` leaves out."""


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(("name", "settings"), [*((spec.name, {}) for spec in registry().specs(ModelSpec)), *PLANNED])
def test_every_model_runs_at_sizes_that_do_not_divide(apple, name, settings):
    entry = registry().find("model", name)
    model, clip = ModelUnderTest(registry(), entry, output_of(entry.spec.tasks[0])), entry.spec.clip
    size = None if clip.fixed_size else tuple(-(-side // clip.multiple) * clip.multiple for side in (56, 40))
    network = create_model(name, outputs=(model.output,), preset="tiny", **settings).eval()
    batch = model.batch(size=size)
    with torch.no_grad():
        expected = network(batch)
    network, batch, apple.kernels = network.to(MPS), to_device(batch, MPS), True
    choose_backends(network, MPS)
    with torch.no_grad():
        found = network(batch)
    torch.testing.assert_close({key: value.cpu() for key, value in found.items()}, expected, rtol=1e-4, atol=1e-4)
    if name != "sam3-video":  # its gradient takes longer than all the others together
        sum(value.sum() for value in network.train()(batch).values()).backward()


@pytest.mark.parametrize("spec", registry().specs(LossSpec), ids=lambda spec: spec.name)
def test_every_loss_runs(apple, spec):
    for task in spec.tasks:
        output = output_of(task)
        batch = collate([make_sample(number, output, 2, (20, 28)) for number in range(2)])
        loss, outputs = resolve(spec.build)(resolve(spec.config)(), (output,)), make_random_outputs(output, batch)
        expected, apple.kernels = compute_total_loss(loss, outputs, batch), True
        found = compute_total_loss(loss, to_device(outputs, MPS), to_device(batch, MPS))
        found.backward()
        assert found.item() == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize("size", [(112, 112), (64, 96), (20, 45)])
def test_motion_is_pooled_as_on_the_processor(apple, size):
    images, apple.kernels = torch.rand(2, 3, *size), True
    torch.testing.assert_close(average_pool(images.to(MPS), 32).cpu(), F.adaptive_avg_pool2d(images, 32))


def test_the_gpu_is_used_with_the_portable_scan(apple):
    assert create_accelerator().device == MPS
    assert choose_backend("auto", "mps").name == "torch"


def test_several_processes_share_the_processor(apple, monkeypatch):
    """Accelerate would let each train by itself on the GPU, and say nothing."""
    asked = []
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr("medvid.system.devices.Accelerator", lambda **words: asked.append(words))
    create_accelerator()
    assert asked == [{"cpu": True, "mixed_precision": "no"}]


def test_times_keep_their_fractions_of_a_second(apple):
    years = torch.tensor([[3e8, 3e8 + 0.04]], dtype=torch.float64)
    batch = to_device({"time_s": years, "targets": {"ef": years}}, MPS)
    assert (batch["time_s"][0, 1] - batch["time_s"][0, 0]).item() == pytest.approx(0.04, abs=1e-6)
    assert (batch["targets"]["ef"].device, batch["targets"]["ef"].dtype) == (MPS, torch.float32)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "settings"),
    [
        ("vivim", ("dataset.cases=4", "dataset.frames=5", "dataset.size=[40,40]")),
        pytest.param(
            "cnn-gru",
            ("dataset.patients=6", "dataset.frames=12", "dataset.size=[48,48]", "model.time_gaps=true"),
            marks=pytest.mark.exhaustive,
        ),
    ],
)
def test_training_evaluating_and_predicting(medvid, apple, tmp_path, model, settings):
    run = tmp_path / "run"
    words = ("preset=tiny", "train.max_steps=2", "train.workers=0", "evaluate.overlays=1")
    medvid("--model", model, *words, *settings, "--out", run)
    medvid("evaluate", run, "--out", tmp_path / "e")
    record, again = (
        json.loads(path.read_text("utf-8")) for path in (run / "run.json", tmp_path / "e" / "summary.json")
    )
    assert record["hardware"]["device_type"] == again["hardware"]["device_type"] == "mps"
    assert record["peak_memory_mib"] == 7
    assert again["results"] == pytest.approx(record["results"], nan_ok=True)
