"""Convolutional spiking neural networks (SNN) with one time step per frame, optionally behind a non-spiking stem.

The neurons are spikingjelly's, called through functions that take and return the membrane voltages. So no state remains
between forward passes, nothing has to be reset, and streaming is the same computation in chunks.
"""

from collections.abc import Mapping
from types import ModuleType
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from medvid.system.packages import install_command
from medvid_cnn_mamba.config import CNNSNNConfig, SNNConfig
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Heads, Pool, PoolState

INSTALL_COMMAND = install_command("medvid-cnn-mamba[snn]")

EXPECTED_RATE = 0.15
"""The fraction of neurons firing per frame that the initialisation assumes: the mean square of a layer's input."""

THRESHOLD = 1.0
"""The membrane voltage at which a neuron fires."""


def _import_spikingjelly() -> tuple[ModuleType, ModuleType]:
    try:
        from spikingjelly.activation_based import functional, surrogate
    except ImportError as error:
        raise ConfigError(
            f"Spiking networks need spikingjelly 2.0 or later ({error}). Type: {INSTALL_COMMAND}"
        ) from error
    if not hasattr(functional, "lif_multi_step"):
        raise ConfigError(
            f"Spiking networks need spikingjelly 2.0 or later; an older one is here. Type: {INSTALL_COMMAND}"
        )
    return functional, surrogate


class LIF(nn.Module):
    """Leaky integrate-and-fire neurons with a hard reset, and the arc tangent as surrogate (Fang et al., ICCV 2021).

    h[t] = v[t-1] - v[t-1]/tau + x[t]; s[t] = 1 where h[t] >= 1, else 0; v[t] = h[t] (1 - s[t]). In the backward pass
    ds/dh = 1 / (1 + (pi (h - 1))^2), and the reset is held fixed. The input is not divided by tau: after normalisation
    to unit variance such neurons fire, whereas they hardly would with a divided input.
    """

    def __init__(self, tau: float) -> None:
        super().__init__()
        functional, surrogate = _import_spikingjelly()
        self.tau = tau
        self._run = functional.lif_multi_step
        self.surrogate = surrogate.ATan(alpha=2.0)

    def forward(self, current: Tensor, voltage: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return spikes and the voltage after them.

        Args:
            current: [T,B,...].
            voltage: [B,...] float32; None: at rest.

        Returns:
            Spikes, 0 or 1, [T,B,...]; voltage [B,...].
        """
        if voltage is None:
            voltage = torch.zeros_like(current[0], dtype=torch.promote_types(current.dtype, torch.float32))
        decay_input = False
        reset_voltage = 0.0
        spikes, new_voltage, _ = self._run(
            current, voltage, self.tau, decay_input, THRESHOLD, reset_voltage, self.surrogate, detach_reset=True
        )
        return spikes, new_voltage


def _initialise(weight: Tensor, mean_square: float) -> None:
    """Sample weights that give unit variance for inputs of this mean square, so that neurons fire before training."""
    nn.init.normal_(weight, std=(weight[0].numel() * mean_square) ** -0.5)


class SpikingConv(nn.Module):
    """Convolution, batch normalisation, neurons. The output is binary."""

    def __init__(self, in_channels: int, out_channels: int, stride: int, tau: float, mean_square: float) -> None:
        super().__init__()
        self.conv = nn.Conv2d(in_channels, out_channels, 3, stride, 1, bias=False)
        _initialise(self.conv.weight, mean_square)
        self.norm = nn.BatchNorm2d(out_channels)
        self.neurons = LIF(tau)

    def forward(self, x: Tensor, voltage: Tensor | None) -> tuple[Tensor, Tensor]:
        """[T,B,C,H,W] and voltages -> spikes and voltages."""
        current = self.norm(self.conv(x.flatten(0, 1)))
        return cast(tuple[Tensor, Tensor], self.neurons(torch.unflatten(current, 0, x.shape[:2]), voltage))


class OutputLayerState(NamedTuple):
    """Voltages and spikes of the last layer after a frame, both [B,D]."""

    voltage: Tensor
    spikes: Tensor


class SpikingOutputLayer(nn.Module):
    """The last spiking layer. Its input is the whole frame and, optionally, its own spikes from the previous frame.

    Currents are averaged over the frame after the weights, not spikes before them: an average of spikes is not binary
    and would cost multiplications.
    """

    def __init__(self, in_channels: int, width: int, recurrent: bool, tau: float) -> None:
        super().__init__()
        self.project = nn.Conv2d(in_channels, width, 1, bias=False)
        # the mean over the frame keeps little more than the rate of a channel's spikes
        _initialise(self.project.weight, 2 * EXPECTED_RATE**2)
        self.norm = nn.BatchNorm1d(width)
        self.recurrent = nn.Linear(width, width, bias=False) if recurrent else None
        if self.recurrent is not None:
            _initialise(self.recurrent.weight, 10 * EXPECTED_RATE)  # a tenth of the input's variance
        self.neurons = LIF(tau)

    def forward(self, x: Tensor, state: OutputLayerState | None) -> tuple[Tensor, OutputLayerState]:
        """Spikes [T,B,C,H,W] -> spikes [T,B,D]."""
        currents = self.norm(self.project(x.flatten(0, 1)).mean((2, 3)))
        currents = torch.unflatten(currents, 0, x.shape[:2])
        if self.recurrent is None:
            spikes, voltage = self.neurons(currents, None if state is None else state.voltage)
            return spikes, OutputLayerState(voltage, spikes[-1])
        voltage, last_spikes = (None, torch.zeros_like(currents[0])) if state is None else state
        spike_train = []
        for current in currents:
            spikes, voltage = self.neurons((current + self.recurrent(last_spikes))[None], voltage)
            last_spikes = spikes[0]
            spike_train.append(last_spikes)
        return torch.stack(spike_train), OutputLayerState(voltage, last_spikes)


class Readout(nn.Module):
    """Membranes that integrate and leak but never fire: m[t] = m[t-1] + (s[t] - m[t-1]) / tau, a running spike rate."""

    def __init__(self, tau: float) -> None:
        super().__init__()
        self.tau = tau

    def forward(self, spikes: Tensor, membrane: Tensor | None) -> tuple[Tensor, Tensor]:
        """Spikes [T,B,D] -> membranes [T,B,D], and the last of them."""
        if membrane is None:
            membrane = torch.zeros_like(spikes[0])
        membranes = []
        for frame_spikes in spikes:
            membrane = membrane + (frame_spikes - membrane) / self.tau
            membranes.append(membrane)
        return torch.stack(membranes), membrane


class SpikingState(NamedTuple):
    """The state of a stream: a voltage for every neuron, and the pool. None means at rest, before any frame.

    Its size depends on the size of the frames, not on their number.
    """

    voltages: tuple[Tensor | None, ...]
    last: OutputLayerState | None
    membrane: Tensor | None
    pool: PoolState


class SpikingNet(nn.Module):
    """A spiking network: levels of spiking convolutions, a last spiking layer, a leaky readout, and the task heads.

    The first convolution sees analog input: the frame, or the features of an analog stem. All others see spikes.

    Args:
        config: sizes.
        outputs: the requested outputs.

    Raises:
        ConfigError: spikingjelly is not installed.
    """

    def __init__(self, config: SNNConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        num_analog_levels = config.analog_stages if isinstance(config, CNNSNNConfig) else 0
        self.stem = nn.Sequential()
        self.body = nn.ModuleList()
        in_channels = 3
        mean_square = 1.0 if num_analog_levels == 0 else 0.5  # a normalised frame, or ReLU of normalised features
        for level, out_channels in enumerate(config.widths):
            strides = [2] + [1] * (config.depth - 1)
            for stride in strides:
                if level < num_analog_levels:
                    conv = nn.Conv2d(in_channels, out_channels, 3, stride, 1, bias=False)
                    nn.init.kaiming_normal_(conv.weight, nonlinearity="relu")
                    self.stem.extend([conv, nn.BatchNorm2d(out_channels), nn.ReLU(inplace=True)])
                else:
                    self.body.append(SpikingConv(in_channels, out_channels, stride, config.tau, mean_square))
                    mean_square = EXPECTED_RATE
                in_channels = out_channels
        self.last = SpikingOutputLayer(config.widths[-1], config.width, config.recurrent, config.tau)
        self.readout = Readout(config.readout_tau)
        self.pool = Pool(config.width)
        self.heads = Heads(config.width, outputs, config.dropout)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch with ``video`` [B,T,C,H,W] and ``frame_real`` [B,T]."""
        video = batch["video"]
        return self._run(video, batch["frame_real"], self.initial_state(video.shape[0]))[0]

    def initial_state(self, batch: int) -> SpikingState:
        """Return the state from which ``batch`` streams start: all neurons at rest."""
        reference_parameter = next(self.heads.parameters())
        pool_state = self.pool.initial_state(batch, reference_parameter)
        return SpikingState(voltages=(None,) * len(self.body), last=None, membrane=None, pool=pool_state)

    def step(self, frames: Mapping[str, Any], state: SpikingState) -> tuple[dict[str, Tensor], SpikingState]:
        """Continue a stream by one or more frames. Chunk by chunk, this equals `forward` of the whole clip.

        Args:
            frames: a batch with the new frames, all of them real.
            state: returned by the previous step, or `initial_state`.

        Returns:
            Outputs for the new frames and for all frames so far; and the new state.
        """
        video = frames["video"]
        is_real = torch.ones(video.shape[:2], dtype=torch.bool, device=video.device)
        return self._run(video, is_real, state)

    def _run(self, video: Tensor, is_real: Tensor, state: SpikingState) -> tuple[dict[str, Tensor], SpikingState]:
        """Run the network from a state, and return its outputs and the new state. The layers take time first."""
        frames = video.transpose(0, 1).flatten(0, 1)
        x = torch.unflatten(self.stem(frames), 0, (video.shape[1], video.shape[0]))
        voltages = []
        for layer, previous_voltage in zip(self.body, state.voltages, strict=True):
            x, voltage = layer(x, previous_voltage)
            voltages.append(voltage)
        spikes, output_state = self.last(x, state.last)
        membranes, membrane = self.readout(spikes, state.membrane)
        features = membranes.transpose(0, 1)
        pooled, pool_state = self.pool.step(features, is_real, state.pool)
        return self.heads(features, pooled), SpikingState(tuple(voltages), output_state, membrane, pool_state)
