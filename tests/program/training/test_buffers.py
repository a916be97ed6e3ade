"""Buffers are saved and shared in groups."""

from types import SimpleNamespace

import torch
from torch import nn

from medvid.training.buffers import BufferBackup, broadcast_buffers


def test_buffers_are_restored_at_their_addresses_and_a_grown_one_shrinks():
    network = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(2))
    network.register_buffer("bank", torch.ones(1, 2))
    network.register_buffer("positions", torch.arange(3).expand(2, 3))
    before = {name: buffer.clone() for name, buffer in network.named_buffers()}
    address = network[0].running_mean.data_ptr()
    backup = BufferBackup([network])
    backup.save()
    for _ in range(2):
        network.bank = torch.cat([network.bank, network(torch.randn(4, 2)).detach()])
        backup.restore()
        torch.testing.assert_close(dict(network.named_buffers()), before, rtol=0, atol=0)
    assert network[0].running_mean.data_ptr() == address
    network.bank = torch.full((3, 2), 7.0)
    backup.save()
    network.bank.zero_()
    backup.restore()
    assert network.bank.tolist() == [[7, 7]] * 3


def test_each_type_of_number_takes_one_broadcast(monkeypatch):
    sent = []

    def receive(tensor, src):
        sent.append(tensor.dtype)
        tensor.copy_(torch.arange(len(tensor)))

    monkeypatch.setattr(torch.distributed, "broadcast", receive)
    network = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(1))
    broadcast_buffers(SimpleNamespace(num_processes=2, device="cpu"), network)
    assert sent == [torch.float32, torch.int64]
    assert [buffer.tolist() for buffer in network.buffers()] == [[0, 1], [2, 3], 0, [4], [5], 1]
