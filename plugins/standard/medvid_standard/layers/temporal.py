"""Temporal networks over a sequence of frame features: Mamba, GRU, Transformer, dilated convolutions, or none.

Each maps features [B,T,D] to [B,T,D]. The mask ``real`` [B,T] is false for padding frames. The causal networks can also
run on a stream, through ``initial_state`` and ``step``.
"""

from typing import Any, cast

import torch
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_scan import BidirectionalMixer, MambaMixer, MixerState, ScanError

State = tuple[Any, ...]
"""The state of a temporal network; its size does not depend on the number of frames."""


class RMSNorm(nn.RMSNorm):
    """RMSNorm that casts its input to the weights' dtype. The fused kernel needs that, and not every autocast does."""

    def forward(self, x: Tensor) -> Tensor:
        """[...,D] -> [...,D]."""
        return super().forward(x if self.weight is None else x.to(self.weight.dtype))


class MambaLayer(nn.Module):
    """``x + mixer(RMSNorm(x))`` (Gu & Dao, 2023), causal or in both directions."""

    def __init__(self, width: int, state: int, bidirectional: bool, dropout: float, scan_backend: str) -> None:
        super().__init__()
        self.norm = RMSNorm(width, eps=1e-5)
        mixer = BidirectionalMixer if bidirectional else MambaMixer
        self.mixer = mixer(width, d_state=state, scan_backend=scan_backend)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor, real: Tensor) -> Tensor:
        """[B,T,D] -> [B,T,D]; frames that are not ``real`` [B,T] come last and do not affect the others."""
        tokens = self.norm(x)
        y = self.mixer(tokens, real) if isinstance(self.mixer, BidirectionalMixer) else self.mixer(tokens)
        return x + cast(Tensor, self.dropout(y))

    def initial_state(self, batch: int) -> MixerState:
        """Return the state from which a stream starts."""
        assert isinstance(self.mixer, MambaMixer)
        return self.mixer.initial_state(batch)

    def step(self, x: Tensor, state: MixerState) -> tuple[Tensor, MixerState]:
        """Process the next frames [B,T,D] of a stream; return their output and the new state."""
        assert isinstance(self.mixer, MambaMixer)
        try:
            y, next_state = self.mixer.step(self.norm(x), state)
        except ScanError as error:  # the backend cannot be used here
            raise ConfigError(f"{error} Choose the backend with model.scan_backend.") from error
        return x + y, next_state


class MambaStack(nn.Module):
    """Mamba layers and a final norm.

    Args:
        width: features D.
        layers: number of layers.
        state: states N of each channel.
        bidirectional: also look ahead; such a network cannot stream.
        dropout: the dropout probability after each mixer.
        scan_backend: see `medvid_scan`.
    """

    def __init__(
        self,
        width: int,
        layers: int = 4,
        state: int = 16,
        bidirectional: bool = False,
        dropout: float = 0.0,
        scan_backend: str = "auto",
    ) -> None:
        super().__init__()
        self.layers = nn.ModuleList(
            MambaLayer(width, state, bidirectional, dropout, scan_backend) for _ in range(layers)
        )
        self.norm = RMSNorm(width, eps=1e-5)
        self.bidirectional = bidirectional

    def forward(self, x: Tensor, real: Tensor) -> Tensor:
        """[B,T,D] -> [B,T,D]."""
        for layer in self.layers:
            x = layer(x, real)
        return cast(Tensor, self.norm(x))

    def initial_state(self, batch: int) -> State:
        """Return the state before the first frame."""
        return tuple(cast(MambaLayer, layer).initial_state(batch) for layer in self.layers)

    def step(self, x: Tensor, state: State) -> tuple[Tensor, State]:
        """Process the next frames [B,T,D] of a stream; return their output and the new state."""
        next_states = []
        for layer, layer_state in zip(self.layers, state, strict=True):
            x, next_state = cast(MambaLayer, layer).step(x, layer_state)
            next_states.append(next_state)
        return cast(Tensor, self.norm(x)), tuple(next_states)


class GRUStack(nn.Module):
    """Gated recurrent units (Cho et al., EMNLP 2014), causal."""

    def __init__(self, width: int, layers: int = 2, dropout: float = 0.0) -> None:
        super().__init__()
        self.gru = nn.GRU(width, width, layers, batch_first=True, dropout=dropout if layers > 1 else 0.0)

    def forward(self, x: Tensor, real: Tensor) -> Tensor:
        """[B,T,D] -> [B,T,D]."""
        if not torch.is_autocast_enabled("cuda"):
            return cast(Tensor, self.gru(x)[0])
        with torch.autocast("cuda", enabled=False):  # cuDNN would take float16 even for bf16, and underflow
            return cast(Tensor, self.gru(x.float())[0])

    def initial_state(self, batch: int) -> State:
        """Return the state before the first frame."""
        like = cast(Tensor, self.gru.weight_hh_l0)
        return (like.new_zeros(self.gru.num_layers, batch, self.gru.hidden_size),)

    def step(self, x: Tensor, state: State) -> tuple[Tensor, State]:
        """Process the next frames [B,T,D] of a stream; return their output and the new state."""
        y, hidden = self.gru(x, state[0])
        return y, (hidden,)


class TransformerStack(nn.Module):
    """Transformer encoder (Vaswani et al., 2017) with learned position embeddings and non-causal attention.

    Positions of clips longer than ``longest`` are interpolated.
    """

    def __init__(self, width: int, layers: int = 4, heads: int = 8, longest: int = 128, dropout: float = 0.0) -> None:
        super().__init__()
        self.positions = nn.Parameter(torch.zeros(1, longest, width))
        nn.init.trunc_normal_(self.positions, std=0.02)
        layer = nn.TransformerEncoderLayer(
            width, heads, 2 * width, dropout, activation="gelu", batch_first=True, norm_first=True
        )
        # the nested-tensor path shortens the result if the last frames of all clips are padding
        self.encoder = nn.TransformerEncoder(layer, layers, nn.LayerNorm(width), enable_nested_tensor=False)

    def forward(self, x: Tensor, real: Tensor) -> Tensor:
        """[B,T,D] -> [B,T,D]; no frame looks at those that are not ``real`` [B,T]."""
        length = x.shape[1]
        positions = self.positions[:, :length]
        if length > self.positions.shape[1]:
            positions = nn.functional.interpolate(
                self.positions.transpose(1, 2), size=length, mode="linear", align_corners=True
            ).transpose(1, 2)
        is_attended = real | ~real.any(1, keepdim=True)  # a clip of padding alone would give NaN
        return cast(Tensor, self.encoder(x + positions, src_key_padding_mask=~is_attended))


class DilatedStack(nn.Module):
    """One stage of MS-TCN: residual temporal convolutions with growing dilation (Farha & Gall, CVPR 2019, 3.1).

    Args:
        width: features D.
        layers: number of layers; the l-th, from 0, sees the frames 2^l before and after.
        dropout: the dropout probability after each layer.
    """

    def __init__(self, width: int, layers: int = 8, dropout: float = 0.0) -> None:
        super().__init__()
        self.layers = nn.ModuleList(
            nn.Sequential(
                nn.Conv1d(width, width, 3, padding=2**layer, dilation=2**layer),
                nn.ReLU(),
                nn.Conv1d(width, width, 1),
                nn.Dropout(dropout),
            )
            for layer in range(layers)
        )

    def forward(self, x: Tensor, real: Tensor) -> Tensor:
        """[B,T,D] -> [B,T,D]; frames that are not ``real`` [B,T] count as zero, as those beyond the ends do."""
        real_mask = real[:, None].to(x)
        x = x.transpose(1, 2) * real_mask
        for layer in self.layers:
            x = (x + layer(x)) * real_mask
        return x.transpose(1, 2)


class Refinement(nn.Module):
    """A further stage of MS-TCN: it sees only the previous stage's probabilities, and corrects them (3.2).

    Args:
        labels: logits K of each frame.
        width: channels of the stage.
        layers: see `DilatedStack`.
    """

    def __init__(self, labels: int, width: int, layers: int) -> None:
        super().__init__()
        self.enter = nn.Linear(labels, width)
        self.leave = nn.Linear(width, labels)
        self.stack = DilatedStack(width, layers)

    def forward(self, logits: Tensor, real: Tensor) -> Tensor:
        """Logits [B,T,K] of the previous stage -> corrected logits [B,T,K]."""
        probabilities = logits.softmax(2) if logits.shape[2] > 1 else logits.sigmoid()
        return cast(Tensor, self.leave(self.stack(self.enter(probabilities), real)))


class NoStack(nn.Module):
    """The identity: the baseline without temporal modelling."""

    def forward(self, x: Tensor, real: Tensor) -> Tensor:
        """[B,T,D], unchanged."""
        return x

    def initial_state(self, batch: int) -> State:
        """Return nothing, as there is nothing to remember."""
        return ()

    def step(self, x: Tensor, state: State) -> tuple[Tensor, State]:
        """Return the next frames of a stream unchanged."""
        return x, ()
