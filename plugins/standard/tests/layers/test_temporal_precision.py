"""Temporal networks under autocast."""

import torch

from medvid_standard.layers.temporal import GRUStack, MambaStack

REAL = torch.ones(2, 3, dtype=torch.bool)


def test_mambas_norms_get_the_type_of_their_weights(monkeypatch):
    """Otherwise PyTorch warns, once in a process, that it cannot use the fused kernel."""
    seen, norm = [], torch.rms_norm
    monkeypatch.setattr(torch, "rms_norm", lambda x, *rest: seen.append(x.dtype) or norm(x, *rest))
    with torch.autocast("cpu", torch.bfloat16):
        MambaStack(8, layers=1, scan_backend="torch")(torch.randn(2, 3, 8).bfloat16(), REAL)
    assert seen == [torch.float32] * 2


def test_the_gru_leaves_cudas_autocast():
    stack, seen = GRUStack(8), []
    stack.gru.register_forward_pre_hook(lambda _, x: seen.append((x[0].dtype, torch.is_autocast_enabled("cuda"))))
    torch.set_autocast_enabled("cuda", True)
    try:
        stack(torch.randn(2, 3, 8).bfloat16(), REAL)
    finally:
        torch.set_autocast_enabled("cuda", False)
    assert seen == [(torch.float32, False)]
