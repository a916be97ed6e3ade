"""Convolutional spiking neural networks (SNN) with one time step per frame, optionally behind a non-spiking stem.

The neurons are spikingjelly's, called through functions that take and return the membrane voltages. So no state remains
between forward passes, nothing has to be reset, and streaming is the same computation in chunks. `SpikingNet` is::

    video → stem → SpikingConv layers → SpikingOutputLayer → Readout → mean over frames → task heads
            analog  spikes [T,B,C,H,W]   spikes [T,B,D]       rates [T,B,D]

*Analog* means real-valued, as in an ordinary network. A neuron's input is its *current*, its state is its *voltage*,
and its output is a *spike* (1) or none (0). Batches are [B,T,…], with B clips of T frames, but the spiking layers take
time first, [T,B,…], as spikingjelly does. D is the number of features of a frame.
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

    For the current x, the voltage v and the spikes s, a time step is::

        h[t] = v[t-1] - v[t-1] / tau + x[t]         leak and integrate
        s[t] = 1 if h[t] >= THRESHOLD else 0        fire
        v[t] = h[t] * (1 - s[t])                    reset to 0 after a spike

    The backward pass uses the surrogate gradient ds/dh = 1 / (1 + (pi (h - 1))^2), and none flows through the reset.
    The current is not divided by tau: normalised to unit variance, it would then hardly make a neuron fire.
    """

    def __init__(self, tau: float) -> None:
        super().__init__()
        functional, surrogate = _import_spikingjelly()
        self.tau = tau
        self._lif_multi_step = functional.lif_multi_step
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
        spikes, new_voltage, _ = self._lif_multi_step(
            current, voltage, self.tau, decay_input, THRESHOLD, reset_voltage, self.surrogate, detach_reset=True
        )
        return spikes, new_voltage


def _initialise(weight: Tensor, mean_square: float) -> None:
    """Sample weights that give unit variance for inputs of this mean square, so that neurons fire before training.

    An output's variance is fan_in * std^2 * mean_square. For spikes, which are 0 or 1, the mean square is their rate.
    """
    fan_in = weight[0].numel()
    nn.init.normal_(weight, std=(fan_in * mean_square) ** -0.5)


def _make_analog_block(in_channels: int, out_channels: int, stride: int) -> list[nn.Module]:
    conv = nn.Conv2d(in_channels, out_channels, kernel_size=3, stride=stride, padding=1, bias=False)
    nn.init.kaiming_normal_(conv.weight, nonlinearity="relu")
    return [conv, nn.BatchNorm2d(out_channels), nn.ReLU(inplace=True)]


class SpikingConv(nn.Module):
    """Convolution, batch normalisation, neurons. The output is binary."""

    def __init__(self, in_channels: int, out_channels: int, stride: int, tau: float, mean_square: float) -> None:
        super().__init__()
        self.conv = nn.Conv2d(in_channels, out_channels, kernel_size=3, stride=stride, padding=1, bias=False)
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
        # Averaged over the frame, a channel's spikes become about their rate. So the mean square is of order rate^2.
        _initialise(self.project.weight, 2 * EXPECTED_RATE**2)
        self.norm = nn.BatchNorm1d(width)
        self.recurrent = nn.Linear(width, width, bias=False) if recurrent else None
        if self.recurrent is not None:
            # Assuming ten times the mean square gives the feedback a tenth of the variance of the frame's current.
            _initialise(self.recurrent.weight, 10 * EXPECTED_RATE)
        self.neurons = LIF(tau)

    def forward(self, x: Tensor, state: OutputLayerState | None) -> tuple[Tensor, OutputLayerState]:
        """Spikes [T,B,C,H,W] -> spikes [T,B,D]."""
        currents = self.norm(self.project(x.flatten(0, 1)).mean((2, 3)))
        currents = torch.unflatten(currents, 0, x.shape[:2])
        voltage: Any = None if state is None else state.voltage
        if self.recurrent is None:  # without feedback, all frames can go through the neurons in one call
            spikes, voltage = self.neurons(currents, voltage)
            return spikes, OutputLayerState(voltage, spikes[-1])

        last_spikes = torch.zeros_like(currents[0]) if state is None else state.spikes
        spike_train = []
        for frame_current in currents:
            total_current = frame_current + self.recurrent(last_spikes)
            spikes, voltage = self.neurons(total_current.unsqueeze(0), voltage)  # a sequence of one time step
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
    """The state of a stream, whose size does not grow with the number of frames. None means at rest, before any frame.

    Attributes:
        voltages: the voltages of each `SpikingConv`, [B,C,H,W].
        last: the state of the `SpikingOutputLayer`.
        membrane: the running spike rates of the `Readout`, [B,D].
        pool: the running mean of these rates over the frames.
    """

    voltages: tuple[Tensor | None, ...]
    last: OutputLayerState | None
    membrane: Tensor | None
    pool: PoolState


def _build_convolutions(config: SNNConfig) -> tuple[nn.Sequential, nn.ModuleList]:
    """Return the analog layers, of which a pure SNN has none, and the spiking layers that follow them.

    A *level* is ``config.depth`` convolutions of one width, the first of which halves the height and width.
    """
    num_analog_levels = config.analog_stages if isinstance(config, CNNSNNConfig) else 0
    analog_layers = nn.Sequential()
    spiking_layers = nn.ModuleList()
    in_channels = 3
    input_mean_square = 1.0  # of a normalised frame
    strides = [2] + [1] * (config.depth - 1)
    for level, out_channels in enumerate(config.widths):
        for stride in strides:
            if level < num_analog_levels:
                analog_layers.extend(_make_analog_block(in_channels, out_channels, stride))
                input_mean_square = 0.5  # of normalised features after a ReLU
            else:
                spiking_layers.append(SpikingConv(in_channels, out_channels, stride, config.tau, input_mean_square))
                input_mean_square = EXPECTED_RATE  # of spikes
            in_channels = out_channels
    return analog_layers, spiking_layers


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
        self.stem, self.body = _build_convolutions(config)
        self.last = SpikingOutputLayer(config.widths[-1], config.width, config.recurrent, config.tau)
        self.readout = Readout(config.readout_tau)
        self.pool = Pool(config.width)
        self.heads = Heads(config.width, outputs, config.dropout)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch with ``video`` [B,T,C,H,W] and ``frame_real`` [B,T] (false: padding)."""
        video = batch["video"]
        outputs, _ = self._run(video, batch["frame_real"], self.initial_state(video.shape[0]))
        return outputs

    def initial_state(self, batch: int) -> SpikingState:
        """Return the state from which ``batch`` streams start: all neurons at rest."""
        reference_parameter = next(self.heads.parameters())  # gives the device and dtype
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
        """Run the network on a video [B,T,C,H,W] from a state, and return its outputs and the new state."""
        batch_size, num_frames = video.shape[:2]
        frames = video.transpose(0, 1).flatten(0, 1)  # [T*B,C,H,W]
        x = torch.unflatten(self.stem(frames), 0, (num_frames, batch_size))
        voltages = []
        for layer, previous_voltage in zip(self.body, state.voltages, strict=True):
            x, voltage = layer(x, previous_voltage)
            voltages.append(voltage)
        spikes, output_state = self.last(x, state.last)
        membranes, membrane = self.readout(spikes, state.membrane)

        features = membranes.transpose(0, 1)  # [B,T,D]
        pooled, pool_state = self.pool.step(features, is_real, state.pool)
        return self.heads(features, pooled), SpikingState(tuple(voltages), output_state, membrane, pool_state)
