"""Mamba mixers over token sequences, with the parameter names of mamba-ssm (and, for three scan orders, of Vivim).

    mixer                  scan orders                         suffixes of their parameters
    MambaMixer             forward                             none
    BidirectionalMixer     forward, reversed                   none, _b
    SpatioTemporalMixer    forward, reversed, interleaved      none, _b, _s

Each scan order is a *branch* with its own parameters. Backend ``triton`` computes everything between in_proj and
out_proj in one *fused* operator. The other backends run the convolution and the scan separately.

Letters in brackets are sizes: batch B, length L, state size N, d_model C, the expanded width d_inner E, the width of
the convolution W, and the number of branches K. Outside brackets, A, B, C and D are the matrices of the Mamba paper.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_scan.backends import BACKENDS, BackendChoice, choose_backend, has_cached_kernels, is_fusing_enabled
from medvid_scan.conv import grouped_causal_conv
from medvid_scan.errors import ScanError
from medvid_scan.mixer_op import MAX_RANK, MAX_STATES, run_fused_mixer
from medvid_scan.orders import ScanOrder
from medvid_scan.scan import grouped_scan
from medvid_scan.scan_op import scan_flops


class MixerState(NamedTuple):
    """The recurrent state of a causal mixer in streaming inference; its size does not grow with the sequence.

    Attributes:
        recent: the last inputs of the convolution [B,E,W-1].
        hidden: the SSM state [B,E,N].
    """

    recent: Tensor
    hidden: Tensor


class ScanMixer(nn.Module):
    """Common base of the mixers: [B,L,C] -> [B,L,C].

        x, z = in_proj(tokens)
        for each branch, along its scan order:
            u = silu(causal conv1d(x))
            low-rank delta, B, C = x_proj(u)
            y = selective scan of u, with delta = dt_proj(low-rank delta), A = -exp(A_log), B, C and D
        output = out_proj(mean of the branches' y * silu(z))

    Attributes:
        branches: suffixes of the parameters that each scan order owns (``conv1d``, ``x_proj``, ``dt_proj``, ``A_log``,
            ``D``).
        orders: the order of each branch.
    """

    branches: tuple[str, ...] = ("",)
    orders: tuple[ScanOrder, ...] = (ScanOrder.FORWARD,)

    def __init__(
        self,
        d_model: int,
        d_state: int = 16,
        d_conv: int = 4,
        expand: int = 2,
        dt_rank: int | None = None,
        scan_backend: str = "auto",
    ) -> None:
        super().__init__()
        self.d_inner = expand * d_model
        self.d_state = d_state
        self.d_conv = d_conv
        self.dt_rank = dt_rank if dt_rank is not None else math.ceil(d_model / 16)
        self.scan_backend = scan_backend
        self.in_proj = nn.Linear(d_model, 2 * self.d_inner, bias=False)
        for suffix in self.branches:
            self._add_branch(suffix)
        self.out_proj = nn.Linear(self.d_inner, d_model, bias=False)

    def place(self, device: torch.device, dtype: torch.dtype, trained: bool = False) -> tuple[str, str, bool]:
        """Choose the scan backend. Return its name, the reason, and whether the choice is routine (not worth a note).

        Args:
            device: where the mixer will run.
            dtype: type of its inputs.
            trained: whether a trained model is loaded for use: if the backend it was trained with cannot be used here,
                another one replaces it. Backends differ by rounding alone.

        Raises:
            ScanError: the backend is unknown, not available, or does not take such tensors.
        """
        try:
            choice = choose_backend(self.scan_backend, device, dtype)
        except ScanError:
            if not trained or self.scan_backend not in BACKENDS:
                raise
            choice = self._switch_to_auto_backend(device, dtype)
        if choice.name == "cpu" and not has_cached_kernels():
            compile_note = "its kernels are compiled and cached on first use, which takes up to half a minute"
            return choice.name, f"{choice.reason}; {compile_note}", False
        return choice.name, choice.reason, choice.is_routine

    def _switch_to_auto_backend(self, device: torch.device, dtype: torch.dtype) -> BackendChoice:
        """Replace the backend that the model was trained with by ``auto``, and return what that chooses."""
        choice = choose_backend("auto", device, dtype)
        reason = f"{choice.reason}; trained with {self.scan_backend}, which cannot be used here"
        self.scan_backend = "auto"
        return BackendChoice(choice.name, reason)

    def onnx_translations(self) -> dict[Callable[..., Any], Callable[..., Any]]:
        """Return how the mixer's operators are written in ONNX, see `medvid_scan.onnx`. Needs onnxscript."""
        from medvid_scan.onnx import translations

        return translations()

    def count_scan_flops(self, x: Tensor) -> int:
        """Return the floating-point operations of the scans for an input [B,L,C], whichever backend runs them."""
        elements = x.numel() // x.shape[-1] * self.d_inner * len(self.branches)
        return scan_flops((elements,), self.d_state)

    def _add_branch(self, suffix: str) -> None:
        d_inner = self.d_inner
        # These modules only hold parameters: `_convolve` and `_scan` apply those of all branches at once.
        conv = nn.Conv1d(d_inner, d_inner, self.d_conv, groups=d_inner, padding=self.d_conv - 1)
        self.add_module(f"conv1d{suffix}", conv)
        self.add_module(f"x_proj{suffix}", nn.Linear(d_inner, self.dt_rank + 2 * self.d_state, bias=False))
        dt_proj = nn.Linear(self.dt_rank, d_inner)
        _init_step_size(dt_proj)
        _exempt_from_weight_decay(dt_proj.bias)
        self.add_module(f"dt_proj{suffix}", dt_proj)
        A_log = torch.arange(1, self.d_state + 1, dtype=torch.float32).log().repeat(d_inner, 1)  # S4D-Real
        self.register_parameter(f"A{suffix}_log", _exempt_from_weight_decay(nn.Parameter(A_log)))
        self.register_parameter(f"D{suffix}", _exempt_from_weight_decay(nn.Parameter(torch.ones(d_inner))))

    def _stack_parameter(self, template: str) -> Tensor:
        """Stack one parameter of every branch, [K, ...]: ``"A{}_log"`` stacks A_log, A_b_log and A_s_log."""
        paths = (template.format(suffix).split(".") for suffix in self.branches)
        return torch.stack([cast(Tensor, functools.reduce(getattr, path, self)) for path in paths])

    def _convolve(self, x: Tensor, order: Tensor | None = None) -> Tensor:
        """x [B,E,L] -> u [B,K,E,L], for each branch along its order."""
        weight = self._stack_parameter("conv1d{}.weight").squeeze(2)
        bias = self._stack_parameter("conv1d{}.bias")
        return grouped_causal_conv(x, weight, bias, order, self.scan_backend)

    def _scan(
        self,
        u: Tensor,
        order: Tensor | None = None,
        valid_mask: Tensor | None = None,
        gate: Tensor | None = None,
        hidden: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Scan the sequences of all branches at once, each along its order.

        Args:
            u: [B,K,E,L], in memory [K,B,L,E], because all matrix products here take tokens with contiguous features.
            order: int32 [K,L].
            valid_mask: bool [B,L]; False for padding, which leaves the states as they are.
            gate: [B,K,E,L].
            hidden: initial state [B,K,E,N].

        Returns:
            [B,K,E,L] and the last state [B,K,E,N].
        """
        batch, num_branches, d_inner, length = u.shape
        tokens = u.permute(1, 0, 3, 2).flatten(1, 2)  # [K,B*L,E]
        projected = tokens @ self._stack_parameter("x_proj{}.weight").transpose(1, 2)
        dt_low_rank, B, C = torch.split(projected, [self.dt_rank, self.d_state, self.d_state], dim=2)
        dt_weight = self._stack_parameter("dt_proj{}.weight")
        delta = (dt_low_rank @ dt_weight.transpose(1, 2)).view(num_branches, batch, length, d_inner)
        if valid_mask is not None:
            delta = delta.masked_fill(~valid_mask[None, ..., None], -math.inf)  # softplus makes it 0
        B, C = (torch.unflatten(x, 1, (batch, length)).permute(1, 0, 3, 2) for x in (B, C))  # [B,K,N,L]
        needs_torch_backend = hidden is not None and self.scan_backend == "mamba_ssm"  # see `MambaMixer.place`
        return grouped_scan(
            u,
            delta.permute(1, 0, 3, 2),
            -torch.exp(_promote_to_float32(self._stack_parameter("A{}_log"))),
            B,
            C,
            D=self._stack_parameter("D{}"),
            z=gate,
            delta_bias=self._stack_parameter("dt_proj{}.bias"),
            delta_softplus=True,
            initial_state=hidden,
            order=order,
            backend="torch" if needs_torch_backend else self.scan_backend,
        )

    def _list_positions(self, x: Tensor, chunks: int) -> Tensor:
        """The positions of x [B,E,L] as each branch visits them, int32 [K,L]."""
        return torch.stack([order.list_positions(x.shape[2], chunks, x.device) for order in self.orders])

    def _mix(self, tokens: Tensor, chunks: int = 1, valid_mask: Tensor | None = None) -> Tensor:
        """Tokens [B,L,C] -> [B,L,C], by the mean of the branches' scans.

        Args:
            tokens: the input.
            chunks: the number of equal chunks that the interleaved order alternates between.
            valid_mask: bool [B,L]; False for padding.
        """
        xz = self.in_proj(tokens)
        if self._is_fused(xz):
            gated, _ = run_fused_mixer(xz, self._list_branch_parameters(), self.orders, chunks, valid_mask)
        elif self.orders == (ScanOrder.FORWARD,):
            gated = self._run_forward_branch(xz, valid_mask)
        else:
            gated = self._average_branches(xz, chunks, valid_mask)
        return cast(Tensor, self.out_proj(gated))

    def _run_forward_branch(self, xz: Tensor, valid_mask: Tensor | None) -> Tensor:
        """in_proj's output [B,L,2E] -> [B,L,E], by a single forward scan, which also applies the gate."""
        x, z = _split_input_and_gate(xz, valid_mask)
        y, _ = self._scan(self._convolve(x), valid_mask=valid_mask, gate=z[:, None])
        return y[:, 0].transpose(1, 2)

    def _average_branches(self, xz: Tensor, chunks: int, valid_mask: Tensor | None) -> Tensor:
        """in_proj's output [B,L,2E] -> [B,L,E], the gated mean of all branches."""
        x, z = _split_input_and_gate(xz, valid_mask)
        order = self._list_positions(x, chunks)
        y, _ = self._scan(self._convolve(x, order), order, valid_mask)
        # Unbind in memory order, so that the stacked gradients have contiguous features too.
        first_branch, *other_branches = y.permute(1, 0, 3, 2).unbind()
        mean = sum(other_branches, first_branch) / len(self.branches)
        return mean * F.silu(z.transpose(1, 2))

    def _is_fused(self, xz: Tensor) -> bool:
        """Whether `run_fused_mixer` is used. Exports, ``torch.func`` and tensor subclasses need separate operators."""
        if not is_fusing_enabled() or torch.compiler.is_exporting():
            return False
        if choose_backend(self.scan_backend, xz.device, xz.dtype).name != "triton":
            return False
        fits_shared_memory = self.d_state <= MAX_STATES and self.dt_rank <= MAX_RANK
        is_plain_tensor = type(xz) is Tensor
        return fits_shared_memory and is_plain_tensor and not torch._C._are_functorch_transforms_active()

    def _list_branch_parameters(self) -> list[Tensor]:
        """Return the parameters of all branches, in the order in which `run_fused_mixer` takes them."""
        parameters = []
        for suffix in self.branches:
            conv, x_proj, dt_proj = (getattr(self, name + suffix) for name in ("conv1d", "x_proj", "dt_proj"))
            parameters += [conv.weight, conv.bias, x_proj.weight, dt_proj.weight, dt_proj.bias]
            parameters += [getattr(self, f"A{suffix}_log"), getattr(self, f"D{suffix}")]
        return parameters


class MambaMixer(ScanMixer):
    """The Mamba block's mixer (Gu and Dao, 2023, section 3.4): one causal scan, whole or as a stream."""

    def place(self, device: torch.device, dtype: torch.dtype, trained: bool = False) -> tuple[str, str, bool]:
        """As `ScanMixer.place`. mamba-ssm's kernel cannot start from a state, so `step` then uses backend ``torch``."""
        name, reason, is_routine = super().place(device, dtype, trained)
        if name == "mamba_ssm":
            return name, f"{reason}; streams use torch, which can start from a state", False
        return name, reason, is_routine

    def forward(self, tokens: Tensor) -> Tensor:
        """Tokens [B,L,C] -> [B,L,C]."""
        return self._mix(tokens)

    def initial_state(self, batch: int) -> MixerState:
        """The state from which a stream of `batch` sequences starts."""
        weight = self.in_proj.weight
        return MixerState(
            weight.new_zeros(batch, self.d_inner, self.d_conv - 1),
            _promote_to_float32(weight).new_zeros(batch, self.d_inner, self.d_state),
        )

    def step(self, tokens: Tensor, state: MixerState) -> tuple[Tensor, MixerState]:
        """Continue a stream by one or more tokens. Chunk by chunk, this equals `forward` of the whole sequence.

        Args:
            tokens: [B,L,C].
            state: returned by the previous step, or `initial_state`.

        Returns:
            [B,L,C] and the state after it.

        Raises:
            ValueError: the state belongs to another mixer or batch.
        """
        for name, actual, expected in zip(state._fields, state, self.initial_state(tokens.shape[0]), strict=True):
            if actual.shape != expected.shape:
                raise ValueError(f"state.{name} must have shape {tuple(expected.shape)}; got {tuple(actual.shape)}.")
        xz = self.in_proj(tokens)
        gated, next_state = self._step_fused(xz, state) if self._is_fused(xz) else self._step_unfused(xz, state)
        return cast(Tensor, self.out_proj(gated)), next_state

    def _step_unfused(self, xz: Tensor, state: MixerState) -> tuple[Tensor, MixerState]:
        """in_proj's output [B,L,2E] -> the gated scan [B,L,E], and the next state."""
        # The convolution needs the last W-1 inputs of the previous step as context. Their outputs are dropped.
        context_length = self.d_conv - 1
        x, z = _split_input_and_gate(xz)
        x = torch.cat([state.recent.to(x.dtype), x], dim=2)
        u = self._convolve(x)[..., context_length:]
        y, hidden = self._scan(u, gate=z[:, None], hidden=state.hidden[:, None])
        recent = x[..., x.shape[2] - context_length :]
        return y[:, 0].transpose(1, 2), MixerState(recent, hidden[:, 0])

    def _step_fused(self, xz: Tensor, state: MixerState) -> tuple[Tensor, MixerState]:
        """As `_step_unfused`, with the fused operator."""
        num_new_tokens = xz.shape[1]
        context_length = self.d_conv - 1
        context = F.pad(state.recent.to(xz.dtype).mT, (0, self.d_inner))  # [B,W-1,2E], with zeros as its gate z
        xz = torch.cat([context, xz], dim=1)
        gated, hidden = run_fused_mixer(xz, self._list_branch_parameters(), self.orders, hidden=state.hidden)
        recent = xz[:, num_new_tokens:, : self.d_inner].mT
        return gated[:, context_length:], MixerState(recent, hidden)


class BidirectionalMixer(ScanMixer):
    """Vision Mamba's mixer (Zhu et al., ICML 2024): one scan forward, one backward (``_b``), averaged.

    Both share in_proj, out_proj and the gate. If sequences of different lengths are padded at their ends, the backward
    scan of each begins at its own last token.
    """

    branches = ("", "_b")
    orders = (ScanOrder.FORWARD, ScanOrder.REVERSED)

    def forward(self, tokens: Tensor, real: Tensor | None = None) -> Tensor:
        """Tokens [B,L,C] -> [B,L,C], meaningless where padded; `real` [B,L] (bool) is False for padding."""
        return self._mix(tokens, valid_mask=real)


def spatio_temporal_orders(length: int, chunks: int, device: torch.device | str = "cpu") -> Tensor:
    """The three orders of Vivim's scans over `length` tokens in (t, row, column) order, column fastest: int32 [3,L].

    They are forward; reversed; and interleaved from `chunks` equal chunks. With one chunk per frame, the third scan
    follows one pixel through time, then the next pixel: for 6 tokens in 2 chunks, it visits 0, 3, 1, 4, 2, 5.
    """
    return torch.stack([order.list_positions(length, chunks, device) for order in SpatioTemporalMixer.orders])


class SpatioTemporalMixer(ScanMixer):
    """Vivim's mixer (Yang et al., 2024): three scans over a clip's tokens, averaged.

    Each follows one of `spatio_temporal_orders` with its own convolution, projections, A and D (suffixes: none, ``_b``,
    ``_s``); all share in_proj and out_proj. The tokens stay in place; only the scans differ in their order. The gate is
    applied once, after averaging, because each branch would multiply by the same number.

    Args:
        frames: fixed number of chunks of the third order; None follows the clip. The original always uses 5, which
            equals the clip length only for clips of 5.
        scans: which of ``forward``, ``backward`` and ``spatial`` are used. The others get no parameters.
    """

    branches: tuple[str, ...] = ("", "_b", "_s")
    orders: tuple[ScanOrder, ...] = (ScanOrder.FORWARD, ScanOrder.REVERSED, ScanOrder.INTERLEAVED)
    SCANS = ("forward", "backward", "spatial")

    def __init__(
        self,
        d_model: int,
        d_state: int = 16,
        d_conv: int = 4,
        expand: int = 2,
        dt_rank: int | None = None,
        frames: int | None = None,
        scan_backend: str = "auto",
        scans: Sequence[str] = SCANS,
    ) -> None:
        if not scans or set(scans) - set(self.SCANS):
            raise ScanError(f"scans={list(scans)} must name at least one of {', '.join(self.SCANS)}, and no other.")
        indices = [index for index, name in enumerate(self.SCANS) if name in scans]
        self.branches = tuple(self.branches[index] for index in indices)
        self.orders = tuple(self.orders[index] for index in indices)
        super().__init__(d_model, d_state, d_conv, expand, dt_rank, scan_backend)
        self.frames = frames

    def scan_orders(self, x: Tensor, chunks: int) -> Tensor:
        """x [B,E,L] -> ungated outputs of the scans [B,K,E,L], in the order of the tokens."""
        order = self._list_positions(x, chunks)
        return self._scan(self._convolve(x, order), order)[0]

    def forward(self, tokens: Tensor, frames: int) -> Tensor:
        """Tokens [B,L,C] of a clip of `frames` frames -> [B,L,C]."""
        chunks = self.frames if self.frames is not None else frames
        length = tokens.shape[1]
        if length % chunks:
            raise ScanError(
                f"The spatial-first scan cuts {length} tokens in {chunks} equal chunks, which is impossible. "
                "Choose a number of frames that divides them, or none to follow the clip."
            )
        return self._mix(tokens, chunks)


def _split_input_and_gate(xz: Tensor, valid_mask: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """in_proj's output [B,L,2E] -> x [B,E,L], zero where padded, and the gate z [B,E,L]."""
    x, z = (half.transpose(1, 2) for half in xz.chunk(2, dim=2))
    return (x if valid_mask is None else x.masked_fill(~valid_mask[:, None], 0)), z


def _promote_to_float32(x: Tensor) -> Tensor:
    """The tensor, in float32 at least."""
    return x.to(torch.promote_types(x.dtype, torch.float32))


def _exempt_from_weight_decay(parameter: nn.Parameter) -> nn.Parameter:
    """Exempt a parameter from ``optimizer.decay=weights``, whatever its shape, by mamba-ssm's marker attribute."""
    parameter._no_weight_decay = True  # type: ignore[attr-defined]
    return parameter


def _init_step_size(dt_proj: nn.Linear, dt_min: float = 1e-3, dt_max: float = 0.1, dt_init_floor: float = 1e-4) -> None:
    """Initialise dt_proj as Mamba does: the step sizes softplus(bias) are log-uniform in [dt_min, dt_max]."""
    bound = dt_proj.in_features**-0.5
    nn.init.uniform_(dt_proj.weight, -bound, bound)
    log_dt = torch.rand(dt_proj.out_features) * math.log(dt_max / dt_min) + math.log(dt_min)
    dt = log_dt.exp().clamp(min=dt_init_floor)
    with torch.no_grad():
        dt_proj.bias.copy_(dt + torch.log(-torch.expm1(-dt)))  # inverse of softplus
