"""Operation counts of a network: multiply-accumulates (MACs) and, in spiking layers, accumulates (ACs).

A layer receives spikes if every value of its input is 0 or 1. Its products are then sums of weights, with one addition
for each spike and each output that it reaches (a synaptic operation). This is detected from real input, layer by layer,
so it works for any network. After an average of spikes, a normalisation or a residual sum, the input is no longer
binary, and the next layer needs multiplications again.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils.rnn import PackedSequence
from torch.utils.flop_counter import FlopCounterMode

from medvid.own.network import set_to_evaluation

MAC_J = 4.6e-12
"""Joules per multiplication with addition: 3.7 + 0.9 pJ, 45 nm, 32-bit float (Horowitz, ISSCC 2014)."""

AC_J = 0.9e-12
"""Joules per addition, from the same source."""

ENERGY_CAVEAT = (
    "Estimated, not measured: 4.6 pJ for each multiply-accumulate operation and 0.9 pJ for each addition "
    "caused by a spike (45 nm, 32-bit float; Horowitz, ISSCC 2014). Memory traffic, control, membrane "
    "updates, normalisations and activations are excluded, and memory alone may cost more than everything "
    "counted here. With data movement included, a spiking network of 5 to 10 steps needs spike rates below "
    "about 6 % to beat an equally accurate quantised network (Yan et al., arXiv 2409.08290). On CPUs and GPUs "
    "spikes save nothing."
)

_WEIGHTED_LAYERS = nn.Linear | nn.modules.conv._ConvNd


@dataclass(frozen=True)
class OperationCounts:
    """The operations of some work, such as a forward pass.

    Attributes:
        macs: multiply-accumulates of attention, selective scans, and all layers that do not receive spikes.
        acs: accumulates (additions) caused by spikes.
        spike_rates: for each layer that receives spikes, the fraction of its inputs that are 1; empty for networks
            without spiking neurons. A layer that receives only zeros is listed with 0, but counted in ``macs``: a
            network that never fires must not look efficient.
        dense_flops: floating-point operations on ordinary hardware, two per multiply-accumulate. There, products with
            spikes cost the same as all others.
    """

    macs: int
    acs: int
    spike_rates: Mapping[str, float]
    dense_flops: int = field(default=0, compare=False)

    @property
    def estimated_joules(self) -> float:
        """The energy of these operations. Show `ENERGY_CAVEAT` with every such number."""
        return MAC_J * self.macs + AC_J * self.acs


def count_operations(model: nn.Module, work: Callable[[], object]) -> OperationCounts:
    """Count the operations of some work that uses a model, in evaluation mode. Other networks that it calls count too.

    Counted: convolutions, matrix products, attention, recurrent layers, and selective scans (9 floating-point
    operations for each element of u and state). Not counted: element-wise operations such as activations,
    normalisations, pooling and membrane updates.
    """
    hooks = _OperationCounter()
    with ExitStack() as stack:
        _prepare_for_counting(model, stack)
        for module in model.modules():
            if isinstance(module, _WEIGHTED_LAYERS | nn.RNNBase) or _is_mamba_mixer(module):
                stack.enter_context(module.register_forward_pre_hook(hooks.begin_call))
                stack.enter_context(module.register_forward_hook(hooks.end_call, with_kwargs=True))
        with hooks.counter:
            work()
    total_flops = hooks.counter.get_total_flops() + hooks.missed_flops
    return _separate_spiking_operations(model, hooks.layers, total_flops)


def _separate_spiking_operations(
    model: nn.Module, layers: Mapping[nn.Module, _LayerStatistics], total_flops: int
) -> OperationCounts:
    """Divide a model's floating-point operations into the accumulates of its spiking layers, and MACs for the rest."""
    layers_by_name = {name: layers[module] for name, module in model.named_modules() if module in layers}
    spike_rates = {name: layer.spike_rate for name, layer in layers_by_name.items() if layer.binary_inputs}
    spiking_layers = [layers_by_name[name] for name, rate in spike_rates.items() if rate > 0]
    has_spiking_neurons = any(hasattr(module, "v_threshold") for module in model.modules())
    if not spiking_layers and not has_spiking_neurons:
        spike_rates = {}  # in an ordinary network, an input of only zeros is not a spike train
    macs = (total_flops - sum(layer.flops for layer in spiking_layers)) // 2
    acs = sum(layer.count_additions() for layer in spiking_layers)
    return OperationCounts(macs, acs, spike_rates, total_flops)


def _is_mamba_mixer(module: nn.Module) -> bool:
    """Return whether a module runs a selective scan, whose operations it can count itself."""
    return hasattr(module, "count_scan_flops")


def _prepare_for_counting(model: nn.Module, stack: ExitStack) -> None:
    """Until the stack closes, put a model into evaluation mode, and disable the kernels that the counter misses."""
    stack.enter_context(set_to_evaluation(model))
    for parameter in model.parameters():
        stack.callback(parameter.requires_grad_, parameter.requires_grad)
    model.requires_grad_(False)  # the counter accesses the gradient of anything that seems to have one
    stack.enter_context(torch.no_grad())
    stack.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
    torch.backends.mha.set_fastpath_enabled(False)  # fused attention is not counted, but matrix products are
    stack.enter_context(sdpa_kernel(SDPBackend.MATH))


@dataclass
class _LayerStatistics:
    """The operations of one linear or convolutional layer, and its inputs as long as all of them are binary."""

    module: nn.Module
    flops: int = 0
    is_analog: bool = False
    binary_inputs: list[Tensor] = field(default_factory=list)

    def add_call(self, x: Tensor, flops: int) -> None:
        self.flops += flops
        if self.is_analog:
            return
        is_binary = bool(((x == 0) | (x == 1)).all())
        if is_binary:
            self.binary_inputs.append(x.bool())
        else:
            self.is_analog = True
            self.binary_inputs = []

    @property
    def spike_rate(self) -> float:
        """The fraction of the layer's inputs that are 1."""
        return sum(int(x.sum()) for x in self.binary_inputs) / sum(x.numel() for x in self.binary_inputs)

    def count_additions(self) -> int:
        """Return the additions of weights: the summed output of the layer if every weight were 1."""
        dtype = self.module.get_parameter("weight").dtype
        ones = {
            name: torch.full_like(parameter, 1.0 if name == "weight" else 0.0)  # the bias is 0
            for name, parameter in self.module.named_parameters()
        }
        with torch.no_grad():
            counts = (functional_call(self.module, ones, (x.to(dtype),)) for x in self.binary_inputs)
            return sum(int(count.cpu().sum(dtype=torch.float64)) for count in counts)


class _OperationCounter:
    """PyTorch's FLOP counter, plus forward hooks that record layer inputs and the operations that it misses.

    Attributes:
        counter: PyTorch's counter, which counts while it is entered as a context.
        layers: the statistics of each linear or convolutional layer that was called.
        missed_flops: the operations of recurrent layers and selective scans that ``counter`` did not see.
    """

    def __init__(self) -> None:
        self.counter = FlopCounterMode(display=False)
        self.layers: dict[nn.Module, _LayerStatistics] = {}
        self.missed_flops = 0
        self._flops_before_call: dict[nn.Module, int] = {}

    def _read_counter(self, module: nn.Module) -> int:
        """Return the operations so far; for a Mamba mixer, only those of scans."""
        if not _is_mamba_mixer(module):
            return self.counter.get_total_flops()
        counts = self.counter.get_flop_counts().get("Global", {})
        return sum(flops for operator, flops in counts.items() if str(operator).endswith("_scan"))

    def begin_call(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        self._flops_before_call[module] = self._read_counter(module)

    def end_call(self, module: nn.Module, inputs: tuple[Any, ...], options: Mapping[str, Any], output: Any) -> None:
        first_input = inputs[0] if inputs else next(iter(options.values()))
        x = first_input.data if isinstance(first_input, PackedSequence) else first_input
        counted_flops = self._read_counter(module) - self._flops_before_call[module]
        if isinstance(module, _WEIGHTED_LAYERS):
            self.layers.setdefault(module, _LayerStatistics(module)).add_call(x, counted_flops)
        elif isinstance(module, nn.RNNBase):  # how much of it the counter sees depends on the device
            self.missed_flops += _count_rnn_flops(module, x) - counted_flops
        elif counted_flops == 0:  # a Mamba mixer whose scan ran as plain tensor operations, which are not counted
            self.missed_flops += cast(Any, module).count_scan_flops(x)


def _count_rnn_flops(rnn: nn.RNNBase, x: Tensor) -> int:
    """Return the operations of a recurrent layer on an input: one multiply-accumulate per weight and time step."""
    num_weights = sum(parameter.numel() for name, parameter in rnn.named_parameters() if name.startswith("weight"))
    num_steps = x.numel() // rnn.input_size
    return 2 * num_steps * num_weights
