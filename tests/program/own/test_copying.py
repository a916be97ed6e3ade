"""A copy of a module computes what the original does, with its own layers and weights."""

import functools
import logging
import threading
import types
import weakref

import pytest
import torch
from torch import nn

from medvid import ConfigError
from medvid.own.copying import copy_module

INPUT = torch.linspace(-1, 1, 6).view(3, 2)


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(2, 2), nn.Linear(2, 2)
        self.encode = torch.tanh

    def forward(self, x):
        return self.second(self.encode(x))


class Helper:
    def __init__(self, layer):
        self.layer = layer


def use_lambda(network):
    network.encode = lambda x: network.first(x)


def use_defaults(network):
    network.encode = lambda x, layer=network.first, *, weight=network.first.weight: layer(x) @ weight


def use_hook(network):
    network.second.register_forward_hook(lambda _, inputs, output: network.first(output))


def patch_method(network):
    original = network.second.forward
    network.second.forward = types.MethodType(lambda self, x: original(network.first(x)) + self.bias, network.second)


def use_partial(network):
    network.encode = functools.partial(lambda call, x: call[0](network.first(x)), (lambda x: network.second(x),))


def use_containers(network):
    steps = [Helper(network.first), weakref.ref(network.first)]
    network.encode = lambda x: steps[1]()(steps[0].layer(x))


def use_recursion(network):
    def repeat(x, times=2):
        return repeat(network.first(x), times - 1) if times else x

    network.encode = repeat


def keep_features(network):
    network.features = features = []
    network.first.register_forward_hook(lambda _, inputs, output: features.append(output))
    pop = features.pop
    network.encode = lambda x: network.first(x) + pop()
    network.first(INPUT)  # leaves a tensor with a graph behind


def use_globals(network):
    exec("network.encode = lambda x: abs(network.first(x))", {"network": network, "__name__": "__main__"})


@pytest.mark.parametrize(
    "wire",
    [
        *(use_lambda, use_defaults, use_hook, patch_method, use_partial),
        *(use_containers, use_recursion, keep_features, use_globals),
    ],
)
def test_functions_follow_the_copy(wire):
    wire(original := Network())
    expected = original(INPUT)
    between = copy_module(original)
    copied = copy_module(between)
    assert torch.equal(copied(INPUT), expected)
    copied(INPUT).sum().backward()
    assert all(weight.grad is not None for weight in copied.parameters())
    assert all(weight.grad is None for network in (original, between) for weight in network.parameters())
    assert torch.equal(original(INPUT), expected)


def test_what_lies_outside_the_module_stays_shared():
    network, calls, logger = Network(), [], logging.getLogger("trial")
    network.register_forward_hook(lambda *_: calls.append((network.first, logger)))
    program = {"network": network, "factor": 1, "__name__": "__main__"}
    exec("network.encode = lambda x: factor * network.first(x)", program)
    copied = copy_module(network)
    program["factor"] = 0
    assert torch.equal(copied(INPUT)[0], copied.second.bias)
    assert calls == [(copied.first, logger)]


def test_parameters_keep_their_attributes_and_hooks():
    network = Network()
    network.second.weight._no_weight_decay = True
    network.register_buffer("mask", torch.zeros(2))
    network.second.bias.register_hook(lambda gradient: gradient * network.mask)
    copied = copy_module(network)
    copied.mask[0] = 1
    copied(INPUT).sum().backward()
    assert copied.second.weight._no_weight_decay
    assert copied.second.bias.grad.tolist() == [3, 0]


def test_a_traced_module_keeps_its_mode_and_hooks():
    traced = torch.fx.symbolic_trace(nn.Sequential(nn.Linear(2, 2), nn.Dropout())).eval()
    traced.factor = 2
    traced.register_forward_hook(lambda _, inputs, output: traced.factor * output)
    copied = copy_module(traced)
    assert not any(layer.training for layer in copied.modules())
    copied.factor = 4
    assert torch.equal(copied(INPUT), 2 * traced(INPUT))


def test_what_cannot_be_copied_is_named():
    network = Network()
    network.second.lock = threading.Lock()
    with pytest.raises(ConfigError, match=r"cannot copy its attribute second\.lock.*outside the module"):
        copy_module(network)
